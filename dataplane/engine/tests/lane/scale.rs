//! The work of a status, of an opening and of compaction, which must not grow with the size of a lane.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;

use ashlar_engine::lane::{LaneConfig, ReplicationStatus};
use ashlar_engine::map::Shape;
use ashlar_engine::store::pool::Pool;
use ashlar_engine::stripe::Code;
use ashlar_env::Rng;
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim, SimEnv};

use crate::harness::faulty_disk::TestDisk;
use crate::harness::helpers::{filled, id, read, write};
use crate::harness::world::{SimLane, World, tiny};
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

fn run<F: Future<Output = ()>>(code: Option<Code>, body: impl FnOnce(Aged) -> F + 'static) {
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

    /// Returns the status after comparing it with a recount, and the number of segments that were visited for it.
    fn checked_status(&self) -> (ReplicationStatus, u64) {
        let status = || {
            let status = self.lane.replication_status();
            (ReplicationStatus { compacted_bytes: 0, shard_bytes: 0, ..status }, self.lane.lost_segments())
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
fn a_device_takes_no_chunk_while_it_is_being_found_empty() {
    run(None, async |Aged { pool, .. }: Aged| {
        let device = pool.devices()[0].device();
        let mut closing = pin!(pool.close_if_empty(device));
        assert!(
            poll_fn(|cx| Poll::Ready(closing.as_mut().poll(cx).is_pending())).await,
            "the walk has slices"
        );
        assert!(!pool.accepts_chunks(device));
        assert_eq!((closing.await.unwrap(), pool.accepts_chunks(device)), (1, true));
    });
}
