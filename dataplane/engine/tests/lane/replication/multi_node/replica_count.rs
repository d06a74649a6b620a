//! Changing the number of stores, or replacing one, between closing a lane and opening it again.

use ashlar_engine::ids::Epoch;

use super::rebuild::{LARGE_SEGMENTS, unique, with_default_sizes};
use super::switch::{A, B, SEED};
use super::takeover::{read, write};
use super::*;
use crate::harness::world::take_all_slots;
use crate::lane::recovery::corrupt_checkpoints::{DISK_BYTES, flip_bits, newest};

impl Cluster {
    /// Gives node `at` an empty store.
    pub async fn replace_node(&self, at: usize) {
        if self.world.control.is_up(self.nodes[at]) {
            self.crash(at);
        }
        self.control_state.auditor.note_replacement(at);
        for index in self.disks_of(at) {
            self.world.control.replace_disk(self.world.disks[index]);
        }
        self.world.control.restart(self.nodes[at]);
        self.format_node(at).await;
        self.start(at);
    }

    /// Changes the replica count at random, with a crash at a random point of each change and replacement.
    async fn change_replicas(mut self) {
        let (mut lane, mut count) = (self.create_on(1).await, 1);
        for _ in 0..5 {
            self.wait_idle(&self.work(&lane)).await;
            let wanted = 1 + self.env.random_below(3) as usize;
            if wanted == count || (wanted < count && self.env.random_below(2) == 0) {
                self.rebuild_all(&lane).await;
            }
            if wanted < count {
                self.mark("the replica count was lowered");
            }
            if wanted < count && self.env.random_below(2) == 0 {
                lane.close().await.expect("all nodes are up");
            } else {
                // The next owner replays the log, and the interrupted writes, onto the new stores.
                let _interrupted = self.work(&lane);
                self.pause(Duration::from_millis(30)).await;
                self.crash(self.owner);
                self.restart(self.owner);
                self.reset_ledgers();
            }
            if wanted == count && count > 1 {
                self.mark("a store was replaced");
                self.replace_node(self.env.random_below(count as u64) as usize).await;
            }
            count = wanted;
            self.planner().set_replica_count(count);
            let is_local = count == 1 && self.env.random_below(2) == 0;
            self.set_owner(if is_local { 0 } else { self.random_node_except(None) });
            if self.env.random_below(2) == 0 {
                self.crash_during_open().await;
            }
            self.notice_crashes().await;
            lane = match self.open_on(count, None).await {
                Ok(lane) => lane,
                Err(error) => return self.fail(format!("open with {count} stores: {error}")),
            };
            self.audit(&lane).await;
            if self.env.random_below(2) == 0 {
                self.vacate(&lane).await;
                self.release().await;
            }
        }
        self.end_seed(lane, &Members::of(self.planner())).await;
    }

    /// Crashes the owner while it opens and rebuilds the lane.
    async fn crash_during_open(&self) {
        self.stores(None).await;
        let stores = self.stores_of(self.planner().layout());
        let (coordinator, config) = (self.coordinator(self.owner), self.world.config);
        self.world.control.spawn_on(self.world.node, 0, move |env| async move {
            if let Ok((lane, _)) = Lane::open_with(env, stores, LANE, coordinator, config).await {
                let _ = lane.rebuild(|_, _| {}).await;
            }
        });
        self.pause(Duration::from_millis(100)).await;
        self.crash(self.owner);
        self.restart(self.owner);
    }
}

#[test]
fn replica_count_changes_lose_nothing() {
    scenario::all(crate::seeds::seeds(0..6), |seed, marks| {
        simulate(seed, Profile::fault_free(), marks, as_on_a_node, Cluster::change_replicas)
    });
}

#[test]
fn empty_stores_are_no_evidence() {
    script(1, as_on_a_node, |mut cluster| async move {
        let local = cluster.create_on(1).await;
        write(&local, 0, 1).await.unwrap();
        local.abandon().await;
        for round in 0..2 {
            // The second time, the new stores have the end of the log, but not its beginning.
            cluster.crash(0);
            cluster.set_owner(1);
            assert!(matches!(cluster.open(Some(0)).await, Err(LaneError::Unavailable(_))));
            cluster.restart(0);
            let lane = cluster.open(None).await.unwrap();
            assert_eq!(read(&lane, 0).await, Ok(1));
            write(&lane, 1, 2).await.unwrap();
            lane.update_status().await;
            assert_eq!(lane.replication_status().incomplete, StoreSet(0b110));
            if round == 1 {
                cluster.rebuild_all(&lane).await;
            }
            lane.abandon().await;
        }
        cluster.crash(0);
        let lane = cluster.open(Some(0)).await.unwrap();
        assert_eq!((read(&lane, 0).await, read(&lane, 1).await), (Ok(1), Ok(2)));
    });
}

#[test]
fn duplicate_of_a_checkpoint_is_used_after_a_raise() {
    let size = Size { slots: DISK_BYTES as u32 / THREE_NODES.slot_bytes, ..THREE_NODES };
    script_on(size, 1, as_on_a_node, |mut cluster| async move {
        let local = cluster.create_on(1).await;
        write(&local, 0, 1).await.unwrap();
        local.abandon().await;
        let offsets = newest(&cluster.world).await;
        assert_eq!(offsets.len(), 2);
        flip_bits(&cluster.world, &offsets[..1], 0).await;

        // This owner crashes before it writes a checkpoint of its own.
        cluster.set_owner(1);
        drop(cluster.open(None).await.unwrap());
        cluster.crash(1);
        cluster.restart(1);
        assert_eq!(read(&cluster.open(None).await.unwrap(), 0).await, Ok(1));
    });
}

/// A recovery that sees one replica searches for the duplicate of a corrupt record. The next record is not that.
#[test]
fn next_checkpoint_does_not_pass_for_the_duplicate_of_a_corrupt_one() {
    let size = Size { slots: DISK_BYTES as u32 / THREE_NODES.slot_bytes, ..THREE_NODES };
    let configure = |config: &mut Setup| {
        **config = config.across_nodes();
        (config.checkpoint_bytes, config.checkpoint_bytes_min) = (4096, 4096);
    };
    script_on(size, 2, configure, |cluster| async move {
        let lane = cluster.create_on(2).await;
        write(&lane, 0, 1).await.unwrap();
        lane.roll().await.unwrap();
        let base = newest(&cluster.world).await;
        // Checkpoints of the same aligned length follow, but the root stays.
        cluster.control_state.refuses_checkpoints.set(true);
        for _ in 0..2 {
            let previous = newest(&cluster.world).await;
            while newest(&cluster.world).await == previous {
                write(&lane, 1, 2).await.unwrap();
            }
        }
        lane.abandon().await;
        flip_bits(&cluster.world, &base, 0).await;

        cluster.crash(1);
        let error = cluster.open_on(2, Some(1)).await.map(drop).unwrap_err();
        assert!(matches!(&error, LaneError::Unavailable(why) if why.contains("was committed")), "{error}");
        cluster.restart(1);
        let lane = cluster.open_on(2, None).await.unwrap();
        assert_eq!((read(&lane, 0).await, read(&lane, 1).await), (Ok(1), Ok(2)));
    });
}

#[test]
fn lowering_keeps_the_other_stores_until_the_remaining_one_is_complete() {
    script(2, as_on_a_node, |mut cluster| async move {
        cluster.set_owner(1);
        let lane = cluster.create().await;
        cluster.crash(0);
        write(&lane, 0, 1).await.unwrap();
        cluster.restart(0);
        cluster.wait_for("the store is back", || lane.replication_status().absent.is_empty()).await;
        lane.abandon().await;

        let lane = cluster.open_on(1, None).await.unwrap();
        lane.update_status().await;
        assert_eq!(lane.replication_status().vacated, StoreSet::EMPTY);
        cluster.vacate(&lane).await;
        lane.abandon().await;
        assert_eq!(cluster.release().await, [1, 2]);
        assert_eq!(read(&cluster.open_on(1, None).await.unwrap(), 0).await, Ok(1));
    });
}

#[test]
fn lowering_repairs_a_corrupt_remaining_replica_before_it_drops_the_surplus() {
    script_on(LARGE_SEGMENTS, 2, with_default_sizes, |cluster| async move {
        let (lane, data) = (cluster.create_on(2).await, unique(3));
        lane.disk(2, 4096).write(0, data.clone(), Durability::Fua).await.unwrap();
        lane.roll().await.unwrap();
        lane.close().await.unwrap();
        cluster.corrupt(A, &data).await;

        let lane = cluster.open_on(1, None).await.unwrap();
        cluster.vacate(&lane).await;
        assert_eq!(lane.replication_status().repaired, 1);
        lane.abandon().await;
        assert_eq!(cluster.release().await, [B]);
        let lane = cluster.open_on(1, None).await.unwrap();
        let buf = crate::harness::helpers::pool().alloc(data.len()).await;
        assert!(lane.disk(2, 4096).read(0, buf).await.unwrap()[..] == data[..]);
    });
}

/// A new replica on B is short of space. Compacting the segments that only A has would fill B, and free nothing there.
#[test]
fn store_that_is_short_of_space_gets_no_data_by_compaction() {
    const COLD_BLOCKS: u64 = 8;
    async fn fill_a_segment_with_garbage(lane: &SimLane) {
        for _ in 0..16 {
            write(lane, COLD_BLOCKS, 2).await.unwrap();
        }
    }
    script(SEED, as_on_a_node, |cluster| async move {
        let local = cluster.create_on(1).await;
        for block in 0..COLD_BLOCKS {
            write(&local, block, 1).await.unwrap();
            fill_a_segment_with_garbage(&local).await;
        }
        local.abandon().await;
        let lane = cluster.open_on(2, None).await.unwrap();
        lane.roll().await.unwrap();

        // The low watermark is at 30 free slots.
        let process = cluster.process(B);
        for id in take_all_slots(&process.pool).await.into_iter().take(24) {
            process.pool.delete(id, Epoch(1)).await.unwrap();
        }
        let victims = |lane: &SimLane| lane.activity().victims + lane.activity().empty_victims;
        let before = victims(&lane);
        for block in 0..COLD_BLOCKS {
            write(&lane, COLD_BLOCKS + 1 + block, 3).await.unwrap();
            fill_a_segment_with_garbage(&lane).await;
        }
        assert!(victims(&lane) > before, "the lane has not compacted the segments that B has");
        let only_on_a = &cluster.segments_on(A).await - &cluster.segments_on(B).await;
        assert!(only_on_a.len() as u64 >= COLD_BLOCKS, "only {only_on_a:?} are left to the rebuild");
    });
}

/// After some writes, the preallocated segment of the log has a replica on the third device, which pins that device.
#[test]
fn an_idle_log_gains_a_replica_on_the_last_device_of_its_node() {
    for blocks in (0..48).step_by(3) {
        script_on(Size { devices: 3, ..THREE_NODES }, 1, as_on_a_node, move |cluster| async move {
            cluster.planner().set_min_replicas(1);
            cluster.planner().set_replica_count(1);
            cluster.planner().add_device_replica(0);
            let lane = cluster.create_planned().await;
            for block in 0..blocks {
                write(&lane, block % 4, 7).await.unwrap();
            }
            cluster.sleep(SHORT).await;
            cluster.planner().add_device_replica(0);
            lane.await_layout().await;
            // Only one pass, because the markers of many checkpoints would fill the small segment, and roll the log.
            lane.rebuild(|_, _| {}).await.unwrap();
            lane.update_status().await;
            assert_eq!(lane.replication_status().replicas_min, 3, "after {blocks} writes");
        });
    }
}
