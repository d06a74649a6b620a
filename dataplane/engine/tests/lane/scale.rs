//! The work of a status, of an opening and of compaction, which must not grow with the size of a lane.

use std::future::Future;

use ashlar_engine::chunks::{Chunks, Inventory};
use ashlar_engine::ids::StoreSet;
use ashlar_engine::lane::{LaneConfig, ReplicationStatus};
use ashlar_engine::log::{Coordinator, Doubt};
use ashlar_engine::map::Shape;
use ashlar_engine::store::pool::Pool;
use ashlar_engine::stripe::Code;
use ashlar_env::Rng;
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim, SimEnv};

use crate::body::{Body, boxed};
use crate::harness::faulty_disk::TestDisk;
use crate::harness::helpers::{filled, id, read, write};
use crate::harness::world::{LANE, SimLane, World, tiny};
use crate::replication::device_loss::{fail, rebuild_all};
use crate::seeds::reproducible;

/// They fill about 500 segments.
const BLOCKS: u64 = 6000;

/// The size of the map cache, in leaves of 1 KiB. The map has 94.
const CACHED_LEAVES: usize = 32;

/// A lane with 2 replicas on 4 devices, whose only volume has been written, partly overwritten and compacted.
struct Aged {
    world: World,
    env: SimEnv,
    pool: Pool<SimEnv, TestDisk>,
    lane: SimLane,
    patterns: Vec<u8>,
}

fn run<F: Future<Output = ()> + 'static>(code: Option<Code>, body: impl FnOnce(Aged) -> F + 'static) {
    run_boxed(code, boxed(body));
}

fn run_boxed(code: Option<Code>, body: Body<'static, Aged>) {
    let sim = reproducible(Sim::new(5, Profile::fault_free()));
    let control = sim.control();
    let config = LaneConfig {
        shape: Shape::new(6).unwrap(),
        leaves_max: CACHED_LEAVES,
        checkpoint_bytes: 1 << 20,
        checkpoint_bytes_max: 4 << 20,
        free_share_min: 8,
        relocated_ratio_max: 2,
        // Only the tracking of changes keeps the status current.
        sample_segments: 0,
        ..tiny(2)
    };
    let mut world = World::with_disks(&control, config, &[DiskGeometry::of_bytes(64 << 20); 4]);
    (world.replicas, world.codes) = (2, Vec::from_iter(code));
    world.code.set(code);
    control.goal_on(control.node("driver", 1), 0, move |env| async move {
        let lane = world.create(&world.format().await).await;
        assert_eq!(lane.create_volume(id(1), BLOCKS * 4096).await, Ok(1));
        drop(lane);
        let (pool, lane) = reopen(&world).await;
        let mut aged = Aged { world, env, pool, lane, patterns: vec![0; BLOCKS as usize] };
        for block in 0..BLOCKS {
            aged.write(block).await;
        }
        aged.overwrite(BLOCKS / 4).await;
        aged.lane.optimize().await.unwrap();
        body(aged).await;
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

async fn reopen(world: &World) -> (Pool<SimEnv, TestDisk>, SimLane) {
    world.restart(Crash::Power);
    let pool = world.open_pool().await;
    let (lane, _) = world.open_on(&pool).await.unwrap();
    (pool, lane)
}

impl Aged {
    async fn write(&mut self, block: u64) {
        self.patterns[block as usize] = 1 + self.env.random_below(255) as u8;
        write(&self.lane, 1, block * 4096, 4096, self.patterns[block as usize]).await;
    }

    async fn overwrite(&mut self, count: u64) {
        for _ in 0..count {
            self.write(self.env.random_below(BLOCKS)).await;
        }
    }

    /// Has the lane save its table in parts of about 30 entries, write a little more, and be taken over.
    async fn take_over_in_parts(mut self) -> Self {
        (self.world.config.table_bytes_max, self.world.config.recent_segments) = (1000, 4);
        (self.pool, self.lane) = reopen(&self.world).await;
        self.lane.optimize().await.unwrap();
        self.write(17).await;
        (self.pool, self.lane) = reopen(&self.world).await;
        assert!(!self.lane.is_loaded());
        self
    }

    async fn verify(&self, blocks: impl Iterator<Item = u64>) {
        for block in blocks {
            let expected = filled(4096, self.patterns[block as usize]);
            assert_eq!(read(&self.lane, 1, block * 4096, 4096).await, &expected[..], "block {block}");
        }
    }

    /// Returns the status after comparing it with a recount, and the number of segments that were visited for it.
    fn checked_status(&self) -> (ReplicationStatus, u64) {
        let status = || {
            let status = self.lane.replication_status();
            let exact = ReplicationStatus {
                compacted_bytes: 0,
                shard_bytes: 0,
                reclaimable_shard_bytes: 0,
                ..status
            };
            (exact, self.lane.lost_segments())
        };
        let (before, tracked) = (self.lane.activity().summarized, status());
        let visited = self.lane.activity().summarized - before;
        self.lane.forget_status();
        assert_eq!(tracked, status());
        (tracked.0, visited)
    }
}

#[test]
fn status_equals_a_recount_but_visits_only_what_has_changed() {
    for code in [None, Code::new(2, 1)] {
        run(code, async move |mut aged: Aged| {
            let (status, all) = aged.checked_status();
            assert_eq!((status.degraded_segments, status.shards.stripes > 0), (0, code.is_some()));
            assert!(all > 800, "{all}");
            assert_eq!(aged.checked_status().1, 0);
            aged.write(0).await;
            assert!(aged.checked_status().1 <= all / 2);

            fail(&aged.world, &aged.pool, 0).await;
            assert!(aged.checked_status().0.rebuildable_segments > 100);
            aged.overwrite(300).await;
            aged.lane.reclaim_space().await.unwrap();
            aged.checked_status();
            let mut copies = 0;
            let compare = |_, _| {
                copies += 1;
                (copies % 16 == 0).then(|| aged.checked_status());
            };
            aged.lane.rebuild(compare).await.unwrap();
            rebuild_all(&aged.env, &aged.lane).await;
            assert_eq!(aged.checked_status().0.rebuild_bytes, 0);
        });
    }
}

#[test]
fn relocation_indexes_are_loaded_on_demand_and_evicted() {
    for code in [None, Code::new(2, 1)] {
        run(code, async |Aged { world, lane, patterns, .. }: Aged| {
            assert!(lane.activity().victims > 200, "{:?}", lane.activity());
            lane.close().await.unwrap();
            drop(lane);
            let (_pool, lane) = reopen(&world).await;
            assert!(lane.activity().targets_loaded() < 4, "only map pages need one: {:?}", lane.activity());
            for (block, pattern) in (0..).zip(patterns) {
                assert_eq!(
                    read(&lane, 1, block * 4096, 4096).await,
                    &filled(4096, pattern)[..],
                    "block {block}"
                );
                assert!(lane.map_memory().translation_bytes <= CACHED_LEAVES * 1024 / 2);
            }
            assert!(lane.activity().targets_loaded() > 100, "{:?}", lane.activity());
        });
    }
}

#[test]
fn inner_map_pages_are_loaded_on_demand_and_take_memory_by_their_contents() {
    const PLACES: u64 = 400;
    run(None, async |Aged { world, lane, .. }: Aged| {
        // Each place has an inner node of its own, which covers 16 MiB.
        let start = |place: u64| place << 24;
        let volume = lane.create_volume(id(2), start(PLACES)).await.unwrap();
        for place in 0..PLACES {
            write(&lane, volume, start(place), 4096, 1).await;
        }
        lane.optimize().await.unwrap();
        write(&lane, volume, start(7) + 4096, 4096, 2).await;
        drop(lane);

        let (_pool, lane) = reopen(&world).await;
        assert!(lane.map_memory().inner <= 4, "the replay needs one path: {:?}", lane.map_memory());
        for place in 0..PLACES {
            write(&lane, volume, start(place) + 8192, 4096, 3).await;
        }
        lane.optimize().await.unwrap();
        lane.set_leaves_max(0);
        let memory = lane.map_memory();
        assert!(memory.inner > PLACES as usize && memory.bytes < memory.inner * 256, "{memory:?}");
        let expected = [1, 2, 3].map(|pattern| filled(4096, pattern).to_vec()).concat();
        assert_eq!(read(&lane, volume, start(7), 3 * 4096).await, expected);
    });
}

#[test]
fn a_takeover_serves_before_it_has_loaded_the_segment_table() {
    for code in [None, Code::new(2, 1)] {
        run(code, async |aged: Aged| {
            let mut aged = aged.take_over_in_parts().await;
            let (at_opening, live_bytes) =
                (aged.lane.activity().entries_loaded, aged.lane.report().live_bytes);
            aged.lane.update_status().await;
            assert!(!aged.lane.replication_status().incomplete.is_empty(), "unknown is not healthy");
            // With its leaf in memory, the write releases a block of a segment that need not be loaded.
            aged.verify([BLOCKS - 1].into_iter()).await;
            aged.write(BLOCKS - 40).await;
            assert!(!aged.lane.is_loaded(), "the host has waited for the whole table");

            aged.lane.loaded().await.unwrap();
            let all = aged.lane.activity().entries_loaded;
            assert!(at_opening <= 150 && all > 800, "{at_opening} of {all} entries");
            assert!(aged.lane.report().live_bytes.abs_diff(live_bytes) < 64 << 10);
            aged.verify(0..BLOCKS).await;
            let report = aged.lane.check().await.unwrap();
            assert!(report.is_valid(), "{report:?}");
            assert_eq!(aged.checked_status().0.degraded_segments, 0);
        });
    }
}

#[test]
fn a_lane_that_loses_devices_while_it_loads_deletes_nothing() {
    run(None, async |aged: Aged| {
        let mut aged = aged.take_over_in_parts().await;
        aged.write(5).await;
        aged.pool.set_inventory_source(|| Some(Inventory::Partial));
        for device in &aged.pool.devices()[1..] {
            aged.pool.remove(device.device(), true).unwrap();
        }
        let chunks = aged.pool.list(None);
        // The outcome depends on which devices have the parts of the table.
        let _ = aged.lane.loaded().await;
        assert_eq!(aged.lane.activity().checkpoints, 0);
        assert!(chunks.iter().all(|stat| stat.sealed.is_none() || aged.pool.stat(stat.id).is_some()));

        (aged.pool, aged.lane) = reopen(&aged.world).await;
        assert!(!aged.lane.is_loaded());
        aged.verify(0..BLOCKS).await;
    });
}

#[test]
fn neither_an_interrupted_takeover_nor_a_missing_device_makes_the_next_takeover_load_the_whole_table() {
    run(None, async |aged: Aged| {
        let mut aged = aged.take_over_in_parts().await;
        for missing in [None, Some(0), Some(3), None] {
            assert!(!aged.lane.is_loaded(), "the crash interrupts the loading");
            *aged.world.absent.borrow_mut() = missing.into_iter().collect();
            (aged.pool, aged.lane) = reopen(&aged.world).await;
            let entries = aged.lane.activity().entries_loaded;
            assert!(entries <= 150, "{entries} entries without {missing:?}");
        }
        aged.verify(0..BLOCKS).await;
    });
}

#[test]
fn a_takeover_after_a_recovery_of_the_control_state_reads_only_the_end_of_the_log() {
    run(None, async |aged: Aged| {
        let mut aged = aged.take_over_in_parts().await;
        let mut reads = Vec::new();
        for is_in_doubt in [false, true] {
            if is_in_doubt {
                aged.world
                    .commits
                    .set_doubt(LANE, Doubt::Outdated { min_replicas: 2, lost: StoreSet::EMPTY });
            }
            aged.world.restart(Crash::Power);
            aged.pool = aged.world.open_pool().await;
            let count_reads = || aged.world.disk_states.iter().map(|disk| disk.reads.get()).sum::<u64>();
            let before = count_reads();
            aged.lane = aged.world.open_on(&aged.pool).await.unwrap().0;
            reads.push(count_reads() - before);
            let entries = aged.lane.activity().entries_loaded;
            assert!(!aged.lane.is_loaded() && entries <= 150, "{entries} entries");
        }
        assert_eq!(aged.world.commits.doubt(LANE), None);
        // The search for markers reads the replicas of the last few of about 500 segments.
        assert!((reads[0] + 1..=reads[0] + 16).contains(&reads[1]), "{reads:?}");
        aged.verify(0..BLOCKS).await;
    });
}

#[test]
fn compaction_without_writes_does_not_lengthen_a_takeover() {
    run(None, async |aged: Aged| {
        let mut aged = aged.take_over_in_parts().await;
        aged.overwrite(BLOCKS / 4).await;
        aged.lane.optimize().await.unwrap();
        assert!(aged.lane.activity().victims > 300, "{:?}", aged.lane.activity());
        aged.lane.prepare_close().await;
        aged.lane.close().await.unwrap();
        (aged.pool, aged.lane) = reopen(&aged.world).await;
        // The log has kept its segment, and then the preallocated one, for 64 others each.
        assert!(aged.lane.activity().entries_loaded <= 200, "{:?}", aged.lane.activity());
    });
}

#[test]
fn neither_a_status_nor_a_close_visits_all_segments() {
    run(None, async |mut aged: Aged| {
        aged.world.config.status_segments_max = 100;
        (aged.pool, aged.lane) = reopen(&aged.world).await;
        assert!(aged.lane.replication_status().is_unknown);
        assert!(aged.lane.activity().summarized <= 100 + 512, "{:?}", aged.lane.activity());
        aged.lane.prepare_close().await;
        aged.lane.update_status().await;
        assert!(!aged.lane.replication_status().is_unknown);

        aged.write(3).await;
        let before = aged.lane.activity().checkpoints;
        aged.lane.close().await.unwrap();
        assert_eq!(aged.lane.activity().checkpoints, before, "the last checkpoint is incremental");
        (aged.pool, aged.lane) = reopen(&aged.world).await;
        aged.verify(0..8).await;
    });
}
