//! Checkpoints with valid checksums but impossible contents. Recovery reports corruption and modifies
//! no chunk.

use ashlar_engine::format::checkpoint::Checkpoint;
use ashlar_engine::format::control::Control;
use ashlar_engine::ids::{Birth, SegmentId, SnapshotNumber};
use ashlar_engine::lane::{LaneConfig, LaneError};
use ashlar_engine::lane_set::LaneSet;
use ashlar_engine::store::ChunkStore;
use ashlar_env::Env;
use ashlar_env::disk::{Disk, Durability};
use ashlar_sim::SimEnv;

use super::{CLUSTER, KEY, SIZE_BYTES, World, run};
use crate::harness::cold_start::place_of;
use crate::harness::faulty_disk::TestDisk;
use crate::harness::helpers::declare;

const ALIGN: usize = 512;

impl World {
    /// Returns the device offset, in bytes, and the contents of the newest checkpoint.
    pub fn checkpoint(&self) -> (usize, Checkpoint) {
        let image = self.control.image(self.disk);
        let bytes = image.read(0, SIZE_BYTES as usize);
        // This skips the duplicates, which are valid only for the offset of their originals.
        let decode = |at: usize| {
            Checkpoint::length(&bytes[at..])?;
            let (label, offset) = place_of(&image, at as u64)?;
            Some((at, Checkpoint::decode(&bytes[at..], label.secret.at(offset))?))
        };
        let all =
            (0..bytes.len()).step_by(ALIGN).filter_map(decode).filter(|(_, state)| state.lane.key == KEY);
        all.max_by_key(|(_, state)| state.sequence).expect("there is one")
    }

    /// Overwrites the checkpoint at byte `at` with `state` and its duplicate record.
    pub async fn put(&self, at: usize, state: &Checkpoint) {
        let (label, _) = place_of(&self.control.image(self.disk), at as u64).unwrap();
        let mut bytes = state.encode(label.secret);
        bytes.resize(bytes.len().next_multiple_of(ALIGN), 0);
        self.overwrite(at as u64, &[&bytes[..], &bytes[..]].concat()).await;
    }

    /// Writes `bytes` at device offset `at`, bypassing the store.
    pub async fn overwrite(&self, at: u64, bytes: &[u8]) {
        let start = at / ALIGN as u64 * ALIGN as u64;
        let end = (at + bytes.len() as u64).next_multiple_of(ALIGN as u64);
        let mut all = self.control.image(self.disk).read(start, (end - start) as usize);
        all[(at - start) as usize..][..bytes.len()].copy_from_slice(bytes);
        for (sector, start) in all.chunks(ALIGN).zip((start..).step_by(ALIGN)) {
            let mut buf = self.env.buffers().alloc(ALIGN).await;
            buf.copy_from_slice(sector);
            self.open().write(start, buf.freeze(), Durability::Fua).await.unwrap();
        }
    }

    async fn start(&self) -> Result<(), LaneError> {
        let lane_set = self.opened().await?;
        lane_set.lane(KEY).unwrap().abandon().await;
        Ok(())
    }

    pub async fn opened(&self) -> Result<LaneSet<SimEnv, TestDisk>, LaneError> {
        let store = ChunkStore::open(self.env.clone(), self.open()).await.unwrap();
        let lane_set = LaneSet::new(self.env.clone(), CLUSTER, LaneConfig::default());
        declare(&lane_set, KEY);
        lane_set.add(store).await.unwrap();
        lane_set.open(KEY).await?;
        Ok(lane_set)
    }
}

/// Encodes a metadata delta with one volume or snapshot change.
fn control(control: &Control) -> Vec<u8> {
    let bytes = control.encode();
    [&[5][..], &(bytes.len() as u32).to_le_bytes(), &bytes].concat()
}

/// Encodes a metadata delta that clears `count` blocks of a volume.
fn clear(volume: u32, first: u64, count: u32) -> Vec<u8> {
    [&[4][..], &volume.to_le_bytes(), &first.to_le_bytes(), &count.to_le_bytes()].concat()
}

#[test]
fn inconsistent_checkpoint_is_reported_as_corrupt() {
    run(|world| async move {
        world.fill(true).await;
        let (at, state) = world.checkpoint();
        let delta = |delta: Vec<u8>| Checkpoint { delta, ..state.clone() };
        let mut short = state.clone();
        short.volumes[0].size_bytes = u64::MAX;
        let mut high = state.clone();
        high.volumes[0].root.level = 63;
        for (what, state) in [
            ("blocks beyond all volumes", delta(clear(1, u64::MAX, 9))),
            ("no such volume", delta(clear(7, 0, 9))),
            ("no such snapshot", delta(control(&Control::Restore { number: SnapshotNumber(77) }))),
            (
                "a number after the last",
                delta(control(&Control::Snapshot { number: SnapshotNumber(u32::MAX) })),
            ),
            ("a snapshot that contains future writes", Checkpoint { birth: Birth(1), ..state.clone() }),
            ("a birth that no map entry can hold", Checkpoint { birth: Birth::MAX, ..state.clone() }),
            ("a map that is too small", short),
            ("a map that is too large", high),
        ] {
            world.put(at, &state).await;
            // The takeover raises the fence, which is in front of the slots.
            let slots = || world.control.image(world.disk).read(32 << 10, SIZE_BYTES as usize - (32 << 10));
            let before = slots();
            let started = world.start().await;
            assert!(matches!(started, Err(LaneError::Corrupt(_))), "{what}: {started:?}");
            assert!(slots() == before, "{what}");
        }
        world.put(at, &delta(clear(1, 3, 9))).await;
        assert_eq!(world.start().await, Ok(()), "a valid delta is accepted");
    });
}

/// Concurrently requested snapshots can be logged out of order.
#[test]
fn lane_with_out_of_order_snapshots_opens() {
    run(|world| async move {
        world.fill(true).await;
        let (at, state) = world.checkpoint();
        let changes = [4, 3].map(|number| control(&Control::Snapshot { number: SnapshotNumber(number) }));
        let delta = [&changes[0][..], &clear(1, 3, 9), &changes[1]].concat();
        world.put(at, &Checkpoint { delta, ..state }).await;
        let lane_set = world.opened().await.unwrap();
        let lane = lane_set.lane(KEY).unwrap();
        assert_eq!(
            lane.diff(1, SnapshotNumber(3), Some(SnapshotNumber(4)), 0, 9).await.unwrap(),
            (vec![], None)
        );
        assert_eq!(lane.diff(1, SnapshotNumber(3), None, 0, 9).await.unwrap(), (vec![(3, 9)], None));
        assert!(lane.check().await.unwrap().is_valid());
        world.fragment_and_compact(&lane_set).await;
        world.churn(&lane_set).await;
        assert!(lane.check().await.unwrap().is_valid(), "once segments were compacted");
        assert_eq!(lane.snapshot().await, Ok(SnapshotNumber(5)));
        for number in [4, 1, 3, 5] {
            lane.delete_snapshot(SnapshotNumber(number)).await.unwrap();
            assert!(lane.check().await.unwrap().is_valid(), "without {number}");
        }
    });
}

/// Checkpoints, map entries, deltas, relocation indexes and slot headers all store segment numbers.
#[test]
fn lane_works_with_the_highest_segment_numbers() {
    // The numbers pass each boundary between the three words of a map entry, and come close to the end.
    for first in [(1 << 32) - 3, (1 << 38) - 3, SegmentId::MAX.0 - 100_000] {
        run(move |world| async move {
            world.fill(true).await;
            let (at, state) = world.checkpoint();
            world.put(at, &Checkpoint { next_segment: first, ..state }).await;
            let lane_set = world.opened().await.unwrap();
            world.churn(&lane_set).await;
            world.fragment_and_compact(&lane_set).await;
            lane_set.lane(KEY).unwrap().abandon().await;
            drop(lane_set);
            let report = world.check().await;
            assert!(report.is_healthy() && report.lanes[0].blocks > 128, "{report:?}");
            assert!(world.checkpoint().1.next_segment > first + 60);
        });
    }
}

#[test]
fn snapshot_after_the_last_number_is_refused() {
    run(|world| async move {
        world.fill(true).await;
        let (at, state) = world.checkpoint();
        world.put(at, &Checkpoint { birth: SnapshotNumber::LAST.birth(), ..state }).await;
        let lane_set = world.opened().await.unwrap();
        let lane = lane_set.lane(KEY).unwrap();
        assert_eq!(lane.snapshot().await, Ok(SnapshotNumber::LAST));
        assert!(matches!(lane.snapshot().await, Err(LaneError::InUse(_))));
        world.churn(&lane_set).await;
        lane_set.close().await;
        drop((lane, lane_set));
        assert!(world.check().await.is_healthy());
    });
}
