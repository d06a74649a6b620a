//! Buffer exhaustion must not deadlock: every wait for a buffer ends.

use std::cell::Cell;
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::lane::{Compression, LaneConfig};
use ashlar_engine::log::LogConfig;
use ashlar_env::units::ByteRange;
use ashlar_env::{Clock, Spawn};
use ashlar_sim::{DiskGeometry, Profile, Sim, SimEnv};

use crate::harness::helpers::{filled, id, read, write};
use crate::harness::world::{SimLane, World, tiny};
use crate::seeds::reproducible;

/// Runs `body` on a lane with the minimum number of buffers, of production size.
fn run(config: LaneConfig, body: impl AsyncFnOnce(SimEnv, SimLane) + 'static) {
    let sim = reproducible(Sim::new(7, Profile::fault_free()));
    let control = sim.control();
    let config = LaneConfig { log: LogConfig::default(), scratch_bytes: 1, batch_bytes: 256 << 10, ..config };
    let mut world = World::new(&control, config, DiskGeometry::of_bytes(256 << 20));
    world.slot_bytes = 8 << 20;
    let node = world.node;
    control.goal_on(node, 0, |env| async move {
        let lane = world.create(&world.format().await).await;
        body(env, lane).await;
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

/// Runs `count` concurrent instances of `act`, passing each its index, and waits for all of them.
async fn run_concurrently<F: Future<Output = ()> + 'static>(
    env: &SimEnv,
    count: u64,
    act: impl Fn(u64) -> F,
) {
    let left = Rc::new(Cell::new(count));
    for at in 0..count {
        let (task, left) = (act(at), Rc::clone(&left));
        env.spawn(async move {
            task.await;
            left.set(left.get() - 1);
        });
    }
    while left.get() > 0 {
        env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
    }
}

#[test]
fn concurrent_large_unaligned_io_completes() {
    let config = LaneConfig { checkpoint_bytes: 8 << 20, checkpoint_bytes_max: 64 << 20, ..tiny(7) };
    run(config, async |env, lane| {
        let volume = lane.create_volume(id(1), 64 << 20).await.unwrap();
        lane.set_compression(Compression::Zstd).await.unwrap();
        run_concurrently(&env, 60, |at| {
            let (lane, start, len) = (lane.clone(), (at << 20) + 512, 500 << 10);
            async move {
                write(&lane, volume, start, len, at as u8).await;
                assert!(read(&lane, volume, start, len).await == filled(len, at as u8)[..]);
            }
        })
        .await;
    });
}

#[test]
fn checkpoint_may_exceed_the_buffer_pool() {
    let (checkpoint_bytes, checkpoint_bytes_max) = (1 << 30, 2 << 30);
    let (delta_bytes_max, leaves_max) = (32 << 20, 1 << 20);
    let config =
        LaneConfig { checkpoint_bytes, checkpoint_bytes_max, delta_bytes_max, leaves_max, ..tiny(7) };
    run(config, async |env, lane| {
        let volume = lane.create_volume(id(1), 2 << 30).await.unwrap();
        lane.set_compression(Compression::Zstd).await.unwrap();
        run_concurrently(&env, 64, |worker| {
            let lane = lane.clone();
            async move {
                for at in 0..2000 {
                    write(&lane, volume, (worker * 4000 + at * 2) << 12, 4096, 1).await;
                }
            }
        })
        .await;
        lane.reclaim_space().await.unwrap();
        assert!(lane.activity().incremental_checkpoints > 0, "{:?}", lane.activity());
    });
}

/// Partial-block copies hold buffers while they wait for a snapshot, which in turn waits for full-block
/// copies.
#[test]
fn snapshot_concurrent_with_copies_does_not_deadlock() {
    run(tiny(7), async |env, lane| {
        let volume = lane.create_thick_volume(id(1), 32 << 20).await.unwrap();
        write(&lane, volume, 0, 1 << 20, 1).await;
        let snapshots = lane.clone();
        env.spawn(async move {
            loop {
                let number = snapshots.snapshot().await.unwrap();
                snapshots.delete_snapshot(number).await.unwrap();
            }
        });
        run_concurrently(&env, 80, |at| {
            let lane = lane.clone();
            async move {
                let from = ByteRange { start: (at % 2) * 512, len: 128 << 10 };
                for _ in 0..10 {
                    lane.copy(volume, &[from], volume, (2 << 20) + (at << 17)).await.unwrap();
                }
            }
        })
        .await;
    });
}
