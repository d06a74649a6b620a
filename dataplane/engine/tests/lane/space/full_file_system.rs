//! Devices that are sparse files on a file system that fills up: writes fail for lack of space, no device
//! fails, all acknowledged data stays readable, and writes resume once there is space.

use std::future::Future;
use std::time::Duration;

use ashlar_engine::lane::LaneError;
use ashlar_engine::store::pool::Pool;
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::timeout::within;
use ashlar_env::units::ByteRange;
use ashlar_env::{Clock, Rng};
use ashlar_sim::{Allocator, Crash, DiskGeometry, Profile, Sim, SimEnv};

use crate::body::{Body, boxed};
use crate::harness::faulty_disk::TestDisk;
use crate::harness::helpers::{filled, id, read};
use crate::harness::world::{SimLane, World, tiny};
use crate::seeds::reproducible;

const PIECE_BYTES: usize = 8 << 10;
const DEVICE_BYTES: u64 = 16 << 20;
const FILE_SYSTEM_BYTES: u64 = 6 << 20;

/// A lane with one volume that is written sequentially in pieces of `PIECE_BYTES`.
struct Bench {
    world: World,
    pool: Pool<SimEnv, TestDisk>,
    lane: SimLane,
    volume: u32,
    /// The pieces that were acknowledged and not discarded.
    written: std::ops::Range<u64>,
}

fn run<F: Future<Output = ()> + 'static>(
    seed: u64,
    allocator: Allocator,
    replicas: usize,
    body: impl FnOnce(Bench, SimEnv) -> F + 'static,
) {
    run_boxed(seed, allocator, replicas, boxed(|(bench, env)| body(bench, env)));
}

fn run_boxed(seed: u64, allocator: Allocator, replicas: usize, body: Body<'static, (Bench, SimEnv)>) {
    let sim = reproducible(Sim::new(seed, Profile::fault_free()));
    let control = sim.control();
    let mut world =
        World::with_disks(&control, tiny(seed), &vec![DiskGeometry::of_bytes(DEVICE_BYTES); replicas]);
    world.replicas = replicas;
    world.disks.iter().for_each(|disk| control.put_on_file_system(*disk, allocator, FILE_SYSTEM_BYTES));
    control.goal_on(control.node("host", 1), 0, |env| async move {
        let pool = world.format_pool().await;
        let lane = world.create(&world.lane_stores(pool.clone()).await).await;
        let volume = lane.create_volume(id(1), 1 << 30).await.unwrap();
        body((Bench { world, pool, lane, volume, written: 0..0 }, env)).await;
    });
    sim.run().unwrap_or_else(|failure| panic!("{allocator:?}, {replicas} replicas: {failure}"));
}

impl Bench {
    /// Writes `count` more pieces. Stops at the first error and returns it.
    async fn write(&mut self, count: u64) -> Result<(), DiskError> {
        for _ in 0..count {
            let (piece, disk) = (self.written.end, self.lane.disk(self.volume, 4096));
            disk.write(piece * PIECE_BYTES as u64, filled(PIECE_BYTES, piece as u8), Durability::Fua).await?;
            self.written.end += 1;
        }
        Ok(())
    }

    async fn verify(&self) {
        for piece in self.written.clone() {
            let found = read(&self.lane, self.volume, piece * PIECE_BYTES as u64, PIECE_BYTES).await;
            assert!(found == filled(PIECE_BYTES, piece as u8)[..], "piece {piece}");
        }
        assert!(self.pool.stores().iter().all(|store| store.failure().is_none()));
    }

    fn set_full(&self, devices: usize, is_full: bool) {
        self.world.disks[..devices]
            .iter()
            .for_each(|disk| self.world.control.set_file_system_full(*disk, is_full));
    }

    /// Refreshes the stores, as the node does every second. Returns how many are full.
    async fn refresh(&self) -> usize {
        for store in self.pool.stores() {
            store.refresh(0).await.unwrap();
        }
        self.pool.stores().iter().filter(|store| store.backing().is_full).count()
    }

    async fn restart(&mut self) -> Result<(), LaneError> {
        self.world.restart(Crash::Power);
        self.pool = self.world.open_pool().await;
        self.lane = self.world.open_on(&self.pool).await?.0;
        Ok(())
    }
}

#[test]
fn with_preallocation_a_full_file_system_acts_as_a_full_device() {
    for allocator in [Allocator::Preallocating, Allocator::Quota] {
        for (seed, (replicas, affected)) in (0..).zip([(1, 1), (2, 1), (2, 2)]) {
            run(seed, allocator, replicas, move |mut bench, env| async move {
                for restarts in [false, true] {
                    bench.write(20 + env.random_below(20)).await.unwrap();
                    bench.set_full(affected, true);
                    assert_eq!(bench.write(1000).await, Err(DiskError::NoSpace));
                    assert_eq!(bench.refresh().await, affected);
                    bench.verify().await;
                    if restarts {
                        bench.restart().await.unwrap();
                        bench.verify().await;
                        assert_eq!(bench.write(1000).await, Err(DiskError::NoSpace));
                    }
                    assert_eq!(bench.lane.failure(), None);
                    bench.set_full(affected, false);
                    assert_eq!(bench.refresh().await, 0);
                }
                bench.write(40).await.unwrap();
                assert_eq!(bench.lane.replication_status().degraded_segments, 0);
                bench.restart().await.unwrap();
                bench.verify().await;
            });
        }
    }
}

#[test]
fn writers_do_not_wait_for_a_checkpoint_that_finds_no_space() {
    run(1, Allocator::Preallocating, 1, |mut bench, env| async move {
        bench.write(1).await.unwrap();
        env.sleep_until(env.now().plus(Duration::from_secs(15))).await;
        let config = &mut bench.world.config;
        (config.checkpoint_bytes, config.checkpoint_bytes_max) = (4096, 8192);
        // The reopened lane has room in its log, but no segment for checkpoints.
        bench.restart().await.unwrap();
        env.sleep_until(env.now().plus(Duration::from_secs(1))).await;
        bench.set_full(1, true);
        assert_eq!(
            within(&env, Duration::from_secs(20), bench.write(1000)).await,
            Some(Err(DiskError::NoSpace))
        );
        bench.verify().await;
    });
}

#[test]
fn a_lane_opens_on_full_file_systems_although_one_replica_is_shorter() {
    for (seed, allocator) in (0..).zip([Allocator::Preallocating, Allocator::Quota, Allocator::OnWrite]) {
        run(seed, allocator, 2, move |mut bench, env| async move {
            bench.write(20).await.unwrap();
            // This write reaches only the first device before the power fails.
            let (world, disk) = (bench.world.clone(), bench.lane.disk(bench.volume, 4096));
            world.disk_states[1].gone.set(true);
            world.disk_states[1].slow.set(Duration::from_secs(1));
            world.control.spawn_on(world.node, world.reactor, move |_| async move {
                let _ = disk.write(1 << 29, filled(4096, 1), Durability::Fua).await;
            });
            env.sleep_until(env.now().plus(Duration::from_millis(10))).await;
            world.disk_states[1].gone.set(false);
            world.disk_states[1].slow.set(Duration::ZERO);
            bench.set_full(2, true);
            bench.restart().await.unwrap();
            bench.verify().await;
        });
    }
}

#[test]
fn without_preallocation_the_lane_is_reopened_when_there_is_space() {
    for allocator in [Allocator::OnWrite, Allocator::CopyOnWrite] {
        for seed in 0..6 {
            let replicas = 1 + seed as usize % 2;
            run(seed, allocator, replicas, move |mut bench, env| async move {
                bench.write(20 + env.random_below(40)).await.unwrap();
                // Let background segment creation finish.
                env.sleep_until(env.now().plus(Duration::from_millis(100))).await;
                bench.set_full(replicas, true);
                assert_eq!(bench.write(1000).await, Err(DiskError::NoSpace));
                assert_eq!(bench.refresh().await, replicas);
                bench.verify().await;
                bench.set_full(replicas, false);
                assert_eq!(bench.refresh().await, 0);
                assert!(bench.pool.stores().iter().all(|store| store.backing().recoveries == 1));
                let _ = bench.lane.close().await;
                bench.lane = bench.world.open_on(&bench.pool).await.unwrap().0;
                bench.write(40).await.unwrap();
                bench.verify().await;
                bench.restart().await.unwrap();
                bench.verify().await;
            });
        }
    }
}

#[test]
fn a_replica_that_ran_out_of_space_in_a_write_is_rebuilt() {
    for (seed, allocator) in (0..).zip([Allocator::OnWrite, Allocator::CopyOnWrite].repeat(2)) {
        run(seed, allocator, 2, move |mut bench, env| async move {
            bench.write(20 + env.random_below(40)).await.unwrap();
            bench.set_full(1, true);
            let written = bench.write(100).await;
            assert!(matches!(written, Ok(()) | Err(DiskError::NoSpace)), "{written:?}");
            bench.verify().await;
            bench.set_full(1, false);
            env.sleep_until(env.now().plus(Duration::from_secs(1))).await;
            assert_eq!(bench.refresh().await, 0);
            if bench.lane.failure().is_some() {
                let _ = bench.lane.close().await;
                bench.lane = bench.world.open_on(&bench.pool).await.unwrap().0;
            }
            bench.write(10).await.unwrap();
            for _ in 0..4 {
                bench.lane.rebuild(|_, _| {}).await.unwrap();
                env.sleep_until(env.now().plus(Duration::from_millis(50))).await;
            }
            assert_eq!(bench.lane.replication_status().degraded_segments, 0);
            // The device that was full must now hold all data.
            bench.world.absent.borrow_mut().insert(1);
            bench.restart().await.unwrap();
            bench.verify().await;
        });
    }
}

#[test]
fn data_that_fills_the_file_system_leaves_headroom_to_reclaim_space() {
    for (seed, allocator) in (0..).zip([Allocator::Preallocating, Allocator::OnWrite]) {
        run(seed, allocator, 1, move |mut bench, _| async move {
            assert_eq!(bench.write(10_000).await, Err(DiskError::NoSpace));
            assert!(bench.written.end * PIECE_BYTES as u64 > FILE_SYSTEM_BYTES / 4, "{:?}", bench.written);
            assert_eq!(bench.refresh().await, 1);
            assert!(bench.pool.stores()[0].backing().file.unwrap().free_bytes > 0);
            bench.restart().await.unwrap();
            bench.written.start = bench.written.end / 2;
            let first_half = ByteRange { start: 0, len: bench.written.start * PIECE_BYTES as u64 };
            bench.lane.disk(bench.volume, 4096).discard(first_half).await.unwrap();
            bench.write(bench.written.start / 2).await.unwrap();
            bench.verify().await;
        });
    }
}
