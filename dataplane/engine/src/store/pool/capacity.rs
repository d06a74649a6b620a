//! How much a pool can hold of segments with a given replica count.

use std::collections::BTreeMap;

use ashlar_env::{Disk, Env};
use uuid::Uuid;

use super::Pool;
use super::lane_ops::LANES_PER_SLICE;
use super::reservation::{max_additional_segments, max_segments};
use crate::chunks::Chunks;
use crate::ids::{ChunkId, DeviceClass, LaneId, LaneKey, SegmentId};
use crate::slices::pace;
use crate::store::table::first_of;

/// The number of places at which a large lane is sampled, and the number of consecutive chunks at each.
const SAMPLES: u64 = 32;
const SAMPLE_CHUNKS: usize = 32;

/// The capacity of a pool for one replica count, in raw device bytes (all replicas counted). It excludes the
/// part of a large device for which the other devices cannot hold the remaining replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capacity {
    /// The capacity of the empty pool, including the compaction reserve.
    pub total_bytes: u64,
    /// The space that thin volumes can still fill without touching the reservations of thick volumes.
    pub free_bytes: u64,
}

impl<E: Env, D: Disk> Pool<E, D> {
    /// Returns the capacity of the devices of `class` that accept new chunks, for segments with `replicas` replicas, or
    /// with one on each device if there are fewer devices. `reclaimable_bytes` counts as free, by device.
    #[must_use]
    pub fn capacity(
        &self,
        class: DeviceClass,
        replicas: u8,
        reclaimable_bytes: &BTreeMap<Uuid, u64>,
    ) -> Capacity {
        let infos_of = |class| -> Vec<_> {
            self.inner
                .members(class)
                .iter()
                .filter(|store| store.is_open())
                .map(|store| store.info())
                .collect()
        };
        let infos = infos_of(class);
        let Some(chunk_bytes) = infos.first().map(|info| u64::from(info.chunk_bytes)) else {
            return Capacity::default();
        };
        let replicas = usize::from(replicas).clamp(1, infos.len());
        let slots = infos.iter().map(|info| u64::from(info.slots)).collect();
        let free_in = |class| {
            let free = infos_of(class).into_iter().map(|info| {
                let reclaimable = reclaimable_bytes.get(&info.device).map_or(0, |bytes| bytes / chunk_bytes);
                (u64::from(info.free) + reclaimable).min(info.slots.into())
            });
            max_additional_segments(&self.inner.demands(class), replicas as u8, &free.collect::<Vec<_>>())
        };
        // The reservations of a wider class may need these devices too.
        let wider = self.inner.reserved_classes().into_iter().filter(|it| *it != class && it.includes(class));
        let free = wider.map(free_in).fold(free_in(class), u64::min);
        let segment_bytes = replicas as u64 * chunk_bytes;
        Capacity {
            total_bytes: max_segments(replicas, slots) * segment_bytes,
            free_bytes: free * segment_bytes,
        }
    }

    /// Apportions each lane's bytes to the devices, by the number of the lane's chunks on each. Of a large lane, only
    /// a sample of the chunks is visited.
    pub async fn apportion(&self, bytes_by_lane: &BTreeMap<LaneKey, u64>) -> BTreeMap<Uuid, u64> {
        let mut bytes_by_device = BTreeMap::new();
        for (at, (&key, bytes)) in bytes_by_lane.iter().filter(|(_, bytes)| **bytes > 0).enumerate() {
            let lane = LaneId { key, index: 0 };
            let samples =
                [lane, lane.shards()].map(|lane| (self.chunk_count(lane), self.sample_devices(lane)));
            let chunks: usize = samples.iter().map(|(count, _)| count).sum();
            for (count, devices) in samples {
                for device in &devices {
                    let share =
                        (u128::from(*bytes) * count as u128).div_ceil((chunks * devices.len()) as u128);
                    *bytes_by_device.entry(*device).or_default() += share as u64;
                }
            }
            pace(at, LANES_PER_SLICE).await;
        }
        bytes_by_device
    }

    /// Returns the devices of all chunks of `lane`, or of a sample that is spread over its segment numbers.
    fn sample_devices(&self, lane: LaneId) -> Vec<Uuid> {
        let locations = self.inner.locations.borrow();
        let bound = |segment| ChunkId { lane, segment: SegmentId(segment), ..first_of(lane.key) };
        let from = |segment| locations.range(bound(segment)..bound(u64::MAX));
        if self.chunk_count(lane) <= SAMPLES as usize * SAMPLE_CHUNKS {
            return from(0).map(|(_, location)| location.device()).collect();
        }
        let number = |found: Option<(&ChunkId, _)>| found.map_or(0, |(id, _)| id.segment.0);
        let first = number(from(0).next());
        let last = number(from(0).next_back());
        let starts = (0..SAMPLES).map(|nth| first + (last - first) / SAMPLES * nth);
        starts
            .flat_map(|start| from(start).take(SAMPLE_CHUNKS))
            .map(|(_, location)| location.device())
            .collect()
    }
}
