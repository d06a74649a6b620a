//! How much a pool can hold of segments with a given replica count.

use std::collections::BTreeMap;

use ashlar_env::{Disk, Env};
use uuid::Uuid;

use super::Pool;
use super::reservation::{max_additional_segments, max_segments};
use crate::ids::{LaneId, LaneKey};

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
    /// Returns the capacity of the devices that accept new chunks, for segments with `replicas` replicas, or
    /// with one on each device if there are fewer devices. `reclaimable_bytes` counts as free, by device.
    #[must_use]
    pub fn capacity(&self, replicas: u8, reclaimable_bytes: &BTreeMap<Uuid, u64>) -> Capacity {
        let stores = self.inner.stores.borrow();
        let open = stores.iter().filter(|store| store.is_open());
        let infos: Vec<_> = open.map(|store| store.info()).collect();
        let Some(chunk_bytes) = infos.first().map(|info| u64::from(info.chunk_bytes)) else {
            return Capacity::default();
        };
        let replicas = usize::from(replicas).clamp(1, infos.len());
        let slots = infos.iter().map(|info| u64::from(info.slots)).collect();
        let free = infos.iter().map(|info| {
            let reclaimable = reclaimable_bytes.get(&info.device).map_or(0, |bytes| bytes / chunk_bytes);
            (u64::from(info.free) + reclaimable).min(info.slots.into())
        });
        let free = max_additional_segments(&self.inner.demands(), replicas as u8, &free.collect::<Vec<_>>());
        let segment_bytes = replicas as u64 * chunk_bytes;
        Capacity {
            total_bytes: max_segments(replicas, slots) * segment_bytes,
            free_bytes: free * segment_bytes,
        }
    }

    /// Apportions each lane's bytes to the devices, by the number of the lane's chunks on each. Visits
    /// every chunk of the pool.
    #[must_use]
    pub fn apportion(&self, bytes_by_group: &BTreeMap<LaneKey, u64>) -> BTreeMap<Uuid, u64> {
        let locations = self.inner.locations.borrow();
        let mut bytes_by_device = BTreeMap::new();
        for (id, location) in locations.iter() {
            let Some(bytes) = bytes_by_group.get(&id.lane.key) else { continue };
            let lane = LaneId { index: 0, ..id.lane };
            let count = |lane| locations.chunk_count(lane, u32::MAX);
            let share = bytes.div_ceil((count(lane) + count(lane.shards())).into());
            *bytes_by_device.entry(location.device()).or_default() += share;
        }
        bytes_by_device
    }
}
