//! Scripted takeovers from an owner that is still running.

use std::collections::BTreeSet;

use ashlar_engine::chunks::{ChunkStat, StoreError};
use ashlar_engine::ids::{ChunkId, CreationNumber, Epoch, SegmentId, SegmentKind, SegmentSecret};
use ashlar_engine::log::Coordinator;

use super::*;
use crate::harness::helpers::pool;

pub async fn write(lane: &SimLane, block: u64, with: u8) -> Result<(), DiskError> {
    let data = filled(4096, with);
    let check = watch_write(2, block * 4096, &data);
    lane.disk(2, 4096).write(block * 4096, data, Durability::Fua).await.inspect(|()| check())
}

/// Returns the first byte of `block`.
pub async fn read(lane: &SimLane, block: u64) -> Result<u8, DiskError> {
    lane.disk(2, 4096).read(block * 4096, pool().alloc(4096).await).await.map(|data| data[0])
}

impl Cluster {
    /// Returns the byte offset of the first sector that starts with `prefix` on the disk of node `at`.
    fn find_sector(&self, at: usize, prefix: &[u8]) -> u64 {
        let image = self.world.control.image(self.world.disks[at]);
        let bytes = image.read(0, image.size_bytes as usize);
        512 * bytes.chunks(512).position(|sector| sector.starts_with(prefix)).expect("it was written") as u64
    }

    /// Returns the segments of which node `at` has a chunk.
    pub async fn segments_on(&self, at: usize) -> BTreeSet<SegmentId> {
        self.stores(None).await;
        self.chunks_on(at).iter().map(|stat| stat.id.segment).collect()
    }
}

#[test]
fn fenced_owner_stops_with_path_errors() {
    script(
        1,
        |_| {},
        |mut cluster| async move {
            let old = cluster.create().await;
            write(&old, 0, 1).await.unwrap();
            // An earlier attempt has used up an epoch, and left no trace on the stores.
            let unused = cluster.control_state.commits.issue_epoch(LANE, Epoch(0)).await.unwrap();
            cluster.set_owner(1);
            let new = cluster.open(None).await.unwrap();
            assert_eq!(new.epoch().0, unused.0 + 1);
            write(&new, 0, 2).await.unwrap();

            assert_eq!(write(&old, 0, 3).await, Err(DiskError::Gone));
            assert!(old.failure().is_some_and(|failure| failure.is_fenced()));
            assert_eq!(read(&old, 0).await, Err(DiskError::Gone));
            assert_eq!(read(&old, 9).await, Err(DiskError::Gone), "a hole is stale too");
            assert_eq!(read(&new, 0).await, Ok(2));
        },
    );
}

#[test]
fn deposed_owner_cannot_recreate_the_lane() {
    script(
        2,
        |_| {},
        |mut cluster| async move {
            let old = cluster.create().await;
            write(&old, 0, 1).await.unwrap();
            let (env, config) = (cluster.world.env(), cluster.world.config);
            cluster.set_owner(1);
            let _new = cluster.open(None).await.unwrap();
            for node in [0, 1] {
                let stores = cluster.stores(None).await;
                let created =
                    Lane::create_with(env.clone(), stores, LANE, cluster.coordinator(node), config).await;
                assert!(matches!(created, Err(LaneError::Unavailable(_) | LaneError::InUse(_))));
            }

            let new = cluster.open(None).await.unwrap();
            assert_eq!(read(&new, 0).await, Ok(1));
        },
    );
}

#[test]
fn returning_store_is_fenced_and_receives_only_what_it_missed() {
    script(
        3,
        |config| config.free_share_min = 0,
        |mut cluster| async move {
            let old = cluster.create().await;
            for block in 0..40 {
                write(&old, block, 1).await.unwrap();
            }
            old.close().await.unwrap();
            let own_store = cluster.stores(None).await.remove(0);
            cluster.set_partitioned(0, true);
            cluster.set_owner(1);
            let new = cluster.open(Some(0)).await.unwrap();
            let missing = new.replication_status().degraded_segments;

            // The old owner can still create segments on its own node.
            let stray = |segment| ChunkId::original(LANE, segment, SegmentKind::Map, 0);
            own_store.create(stray(SegmentId(900)), old.epoch(), SegmentSecret::NONE).await.unwrap();
            cluster.set_partitioned(0, false);
            let end = cluster.env.now().plus(Duration::from_secs(60));
            while cluster.segments_on(0).await.contains(&SegmentId(900)) {
                assert!(cluster.env.now() < end, "the segment is not deleted");
                cluster.sleep(Duration::from_millis(100)).await;
            }
            let created = own_store.create(stray(SegmentId(901)), old.epoch(), SegmentSecret::NONE).await;
            assert_eq!(created.err(), Some(StoreError::Fenced { fence: new.epoch().0 }));
            assert!(
                new.replication_status().degraded_segments + 3 <= missing,
                "3 full log segments are adopted"
            );
            cluster.rebuild_all(&new).await;
            assert!(new.replication_status().repaired < missing - 3);
        },
    );
}

#[test]
fn unreachable_replicas_do_not_end_the_log() {
    script(
        4,
        |_| {},
        |cluster| async move {
            let mut lane = cluster.create().await;
            for nth in 0.. {
                write(&lane, 0, nth).await.unwrap();
                lane.abandon().await;
                // All 3 replicas are briefly unreachable, at each point of the recovery in turn.
                let first = cluster.wire.reads.get() + u32::from(nth);
                cluster.wire.lost_reads.replace(first..first + 3);
                let opened = cluster.open(None).await;
                let is_last = cluster.wire.reads.get() <= first;
                cluster.wire.lost_reads.take();
                lane = match opened {
                    Ok(lane) => lane,
                    Err(error @ LaneError::Corrupt(_)) => panic!("{error}"),
                    Err(_) => cluster.open(None).await.unwrap(),
                };
                assert_eq!(read(&lane, 0).await, Ok(nth));
                if is_last {
                    break;
                }
                lane.roll().await.unwrap();
            }
        },
    );
}

#[test]
fn unreadable_record_is_not_the_end_of_the_log() {
    script(
        1,
        |_| {},
        |mut cluster| async move {
            let old = cluster.create_on(2).await;
            write(&old, 0, 1).await.unwrap();
            write(&old, 0, 0xA7).await.unwrap();
            let (control, disk) = (cluster.world.control.clone(), cluster.world.disks[1]);
            control.break_sectors(disk, cluster.find_sector(1, &[0xA7; 512]), 512);
            cluster.crash(0);
            cluster.set_owner(1);
            assert!(cluster.open_on(2, Some(0)).await.is_err(), "only node 0 has the last write");

            cluster.restart(0);
            let lane = cluster.open_on(2, None).await.unwrap();
            assert_eq!(read(&lane, 0).await, Ok(0xA7));
            cluster.rebuild_all(&lane).await;
            write(&lane, 0, 0xB8).await.unwrap();
            lane.abandon().await;
            let image = control.image(disk);
            let bytes = image.read(0, image.size_bytes as usize);
            let last = 512 * bytes.chunks(512).rposition(|sector| sector == [0xB8; 512]).unwrap() as u64;
            // A bad sector after the end does not matter.
            control.break_sectors(disk, last + 8192, 512);
            cluster.crash(0);
            assert_eq!(read(&cluster.open_on(2, Some(0)).await.unwrap(), 0).await, Ok(0xB8));
        },
    );
}

#[test]
fn corrupt_open_segment_without_live_data_leaves_no_lane_degraded() {
    script(
        1,
        |_| {},
        |mut cluster| async move {
            let old = cluster.create_on(2).await;
            write(&old, 0, 1).await.unwrap();
            old.check().await.unwrap();
            old.delete_volume(2).await.unwrap();
            old.check().await.unwrap();
            let (control, disk) = (cluster.world.control.clone(), cluster.world.disks[1]);
            control.break_sectors(disk, cluster.find_sector(1, b"ASHLbat\n"), 512);
            cluster.crash(0);
            cluster.set_owner(1);
            let lane = cluster.open_on(2, Some(0)).await.unwrap();

            cluster.restart(0);
            cluster.wait_for("the store is back", || lane.replication_status().absent.is_empty()).await;
            cluster.rebuild_all(&lane).await;
        },
    );
}

#[test]
fn read_of_a_damaged_block_is_no_media_error_while_the_intact_replica_returns() {
    for offset_us in (0..2000).step_by(100) {
        script(
            1,
            |_| {},
            move |mut cluster| async move {
                let old = cluster.create_on(2).await;
                write(&old, 0, 0xA7).await.unwrap();
                old.roll().await.unwrap();
                cluster.crash(0);
                cluster.set_owner(1);
                let lane = cluster.open_on(2, Some(0)).await.unwrap();
                let (control, disk) = (cluster.world.control.clone(), cluster.world.disks[1]);
                control.break_sectors(disk, cluster.find_sector(1, &[0xA7; 512]), 512);

                cluster.restart(0);
                cluster.sleep(Duration::from_micros(offset_us)).await;
                let mut result = read(&lane, 0).await;
                while result == Err(DiskError::Gone) {
                    result = read(&lane, 0).await;
                }
                assert_eq!(result, Ok(0xA7));
            },
        );
    }
}

/// The first takeover lacks a replica of a sealed segment that the second one replays again.
#[test]
fn complete_replica_that_missed_a_takeover_still_repairs_damage() {
    script(
        1,
        |config| (config.checkpoint_bytes, config.checkpoint_bytes_max) = (32 << 20, 32 << 20),
        |mut cluster| async move {
            let old = cluster.create_on(2).await;
            for block in 0..24 {
                write(&old, block, if block == 0 { 0xA7 } else { 1 }).await.unwrap();
            }
            cluster.crash(0);
            cluster.set_owner(1);
            cluster.open_on(2, Some(0)).await.unwrap().abandon().await;
            cluster.restart(0);
            let lane = cluster.open_on(2, None).await.unwrap();

            let (control, disk) = (cluster.world.control.clone(), cluster.world.disks[1]);
            control.break_sectors(disk, cluster.find_sector(1, &[0xA7; 512]), 512);
            let early = read(&lane, 0).await;
            assert!(matches!(early, Ok(0xA7) | Err(DiskError::Gone)), "{early:?}");
            cluster.rebuild_all(&lane).await;
            assert_eq!(read(&lane, 0).await, Ok(0xA7));
        },
    );
}

#[test]
fn damaged_last_record_does_not_pass_for_a_torn_one() {
    script(
        1,
        |_| {},
        |mut cluster| async move {
            cluster.world.control.record_writes(cluster.world.disks[1]);
            let old = cluster.create_on(2).await;
            write(&old, 0, 1).await.unwrap();
            write(&old, 0, 0xA7).await.unwrap();
            let (control, disk) = (cluster.world.control.clone(), cluster.world.disks[1]);
            control.damage(disk, cluster.find_sector(1, &[0xA7; 512]), ashlar_sim::Damage::BitRot).unwrap();
            cluster.crash(0);
            cluster.set_owner(1);
            assert!(cluster.open_on(2, Some(0)).await.is_err(), "only node 0 has the last write");

            cluster.restart(0);
            assert_eq!(read(&cluster.open_on(2, None).await.unwrap(), 0).await, Ok(0xA7));
        },
    );
}

/// The new owner has restarted. Only another node remembers that the damaged record was written completely.
#[test]
fn another_node_shows_that_a_damaged_last_record_is_not_torn() {
    script(
        1,
        |_| {},
        |mut cluster| async move {
            let (control, disks) = (cluster.world.control.clone(), cluster.world.disks.clone());
            disks.iter().for_each(|disk| control.record_writes(*disk));
            let old = cluster.create().await;
            write(&old, 0, 1).await.unwrap();
            write(&old, 0, 0xA7).await.unwrap();
            for at in [1, 2] {
                let sector = cluster.find_sector(at, &[0xA7; 512]);
                control.damage(disks[at], sector, ashlar_sim::Damage::BitRot).unwrap();
            }
            cluster.crash(0);
            cluster.crash(1);
            cluster.restart(1);
            cluster.set_owner(1);
            assert!(cluster.open(Some(0)).await.is_err(), "only node 0 has the last write");

            cluster.restart(0);
            assert_eq!(read(&cluster.open(None).await.unwrap(), 0).await, Ok(0xA7));
        },
    );
}

#[test]
fn rebuild_deletes_an_unsealed_chunk_next_to_a_complete_replica() {
    script(1, as_on_a_node, |cluster| async move {
        let lane = cluster.create().await;
        write(&lane, 0, 1).await.unwrap();
        lane.roll().await.unwrap();
        let store = cluster.stores(None).await.remove(1);
        let is_sealed_log = |stat: &ChunkStat| stat.sealed.is_some() && stat.id.kind == SegmentKind::Log;
        let replica = store.list(None).into_iter().rfind(is_sealed_log).unwrap().id;
        // An interrupted copy leaves such a chunk. A drain can neither seal nor move it.
        let partial = ChunkId { creation: CreationNumber::MAX, ..replica };
        store.create(partial, lane.epoch(), SegmentSecret::NONE).await.unwrap();
        lane.rebuild(|_, _| {}).await.unwrap();
        assert!(store.stat(partial).is_none() && store.stat(replica).is_some());
        assert_eq!(read(&lane, 0).await, Ok(1));
    });
}

#[test]
fn idle_lane_deletes_the_chunk_of_a_create_whose_response_was_lost() {
    script(1, as_on_a_node, |cluster| async move {
        let lane = cluster.create().await;
        write(&lane, 0, 1).await.unwrap();
        let store = cluster.stores(None).await.remove(1);
        let needed = store.list(None);
        let orphan = ChunkId { segment: SegmentId(1 << 20), kind: SegmentKind::Checkpoint, ..needed[0].id };
        store.create(orphan, lane.epoch(), SegmentSecret::NONE).await.unwrap();
        cluster.sleep(Duration::from_secs(61)).await;
        store.refresh_listing(LANE.key).await.unwrap();
        assert!(store.stat(orphan).is_none());
        assert_eq!((read(&lane, 0).await, lane.replication_status().degraded_segments), (Ok(1), 0));
    });
}

#[test]
fn takeover_of_a_large_lane_lists_on_demand_and_survives_the_loss_of_a_store() {
    let configure = |config: &mut Setup| {
        as_on_a_node(config);
        (config.table_bytes_max, config.recent_segments, config.free_share_min) = (100, 0, 0);
    };
    script(1, configure, |mut cluster| async move {
        let old = cluster.create().await;
        for block in 0..20 {
            write(&old, block, 1 + block as u8).await.unwrap();
            old.roll().await.unwrap();
        }
        cluster.set_owner(1);
        let stores = cluster.clients();
        cluster.wait_for("the stores", || stores.iter().all(|store| store.can_hold(0))).await;
        let (env, coordinator) = (cluster.world.env(), cluster.coordinator(1));
        let (new, _) =
            Lane::open_with(env, stores.clone(), LANE, coordinator, cluster.world.config).await.unwrap();
        assert!(stores[2].chunk_count(LANE) + 10 < cluster.chunks_on(2).len());
        assert!(!new.is_loaded());
        // The previous owner exits after a planned move.
        cluster.crash(0);
        for block in 0..20 {
            assert_eq!(read(&new, block).await, Ok(1 + block as u8));
        }
        assert_eq!(new.loaded().await, Ok(()));
        cluster.restart(0);
        cluster.wait_for("the store's return", || new.replication_status().absent.is_empty()).await;
        assert!(new.check().await.unwrap().is_valid());
    });
}
