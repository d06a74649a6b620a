//! Snapshot deletion: its interaction with restores and crashes, and reclamation under constant deletion.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::lane::{LaneError, multi_lane};
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::{Clock, Rng};
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim, SimEnv};

use crate::harness::helpers::{filled, id, read, write};
use crate::harness::world::{SimLane, World, tiny};
use crate::seeds::{reproducible, seeds};

/// Runs `body` on a separate node, against a `World` with one 4 MiB device.
fn run<F: Future<Output = ()> + 'static>(seed: u64, body: impl FnOnce(World, SimEnv) -> F) {
    let sim = reproducible(Sim::new(seed, Profile::fault_free()));
    let control = sim.control();
    let world = World::new(&control, tiny(seed), DiskGeometry::of_bytes(4 << 20));
    control.goal_on(control.node("chaos", 1), 0, |env| body(world, env));
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

async fn tick(env: &SimEnv) {
    env.sleep_until(env.now().plus(Duration::from_micros(5))).await;
}

async fn crash_and_open(world: &World) -> SimLane {
    world.restart(Crash::Power);
    world.open().await.unwrap().0
}

/// After a restore to S1, the later snapshot S2 is an abandoned branch. If a recovered lane still lists S2
/// and compares S1 with it, it frees blocks that the restored volume uses.
#[test]
fn restored_data_survives_two_crashes_and_the_deletion_of_both_snapshots() {
    const BYTES: usize = 32 << 10;
    for seed in seeds(0..12) {
        run(seed, |world, env| async move {
            let lane = world.create(&world.format().await).await;
            let volume = lane.create_volume(id(1), BYTES as u64).await.unwrap();
            let sparse = lane.create_volume(id(2), 1 << 30).await.unwrap();
            write(&lane, volume, 0, BYTES, 0xa).await;
            let first = lane.snapshot().await.unwrap();
            write(&lane, volume, 0, BYTES, 0xb).await;
            let second = lane.snapshot().await.unwrap();
            lane.persist_snapshot(second).await.unwrap();

            lane.delete_snapshot(second).await.unwrap();
            // Scattered writes give the checkpoint that drops S2 many map pages to write.
            for nth in 0..8 {
                let lane = lane.clone();
                world.control.spawn_on(world.node, world.reactor, move |_| async move {
                    write(&lane, sparse, nth << 27, 4096, 1).await;
                });
            }
            loop {
                match lane.restore(first).await {
                    Err(LaneError::InUse(_)) => tick(&env).await,
                    restored => break restored.unwrap(),
                }
            }
            lane.delete_snapshot(first).await.unwrap();
            drop(lane);

            let lane = crash_and_open(&world).await;
            while lane.activity().checkpoints == 0 {
                tick(&env).await;
            }
            drop(lane);

            let lane = crash_and_open(&world).await;
            let report = lane.check().await.unwrap();
            assert!(report.is_valid(), "{report:?}");
            assert!(lane.report().snapshots.is_empty());
            assert!(read(&lane, volume, 0, BYTES).await == filled(BYTES, 0xa)[..]);
        });
    }
}

#[test]
fn a_restore_waits_for_the_deletion_of_later_snapshots() {
    run(1, |world, _| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 4096).await.unwrap();
        write(&lane, volume, 0, 4096, 0xa).await;
        let first = lane.snapshot().await.unwrap();
        write(&lane, volume, 0, 4096, 0xb).await;
        let second = lane.snapshot().await.unwrap();
        lane.persist_snapshot(second).await.unwrap();
        lane.delete_snapshot(second).await.unwrap();
        lane.restore(first).await.unwrap();
        drop(lane);
        let lane = crash_and_open(&world).await;
        let listed: Vec<_> = lane.report().snapshots.iter().map(|snapshot| snapshot.number).collect();
        assert_eq!(listed, [first]);
    });
}

/// The end of a clone releases its deleted origin at any moment of a restore, also after the restore has waited for
/// the other deletions.
#[test]
fn a_restore_waits_for_later_snapshots_that_are_released_meanwhile() {
    for (delay_us, is_group) in (0..12_000).step_by(500).flat_map(|delay| [(delay, false), (delay, true)]) {
        run(1, move |world, _| async move {
            let lane = world.create(&world.format().await).await;
            let volume = lane.create_volume(id(1), 4096).await.unwrap();
            write(&lane, volume, 0, 4096, 0xa).await;
            let first = lane.snapshot().await.unwrap();
            write(&lane, volume, 0, 4096, 0xb).await;
            let origin = lane.snapshot().await.unwrap();
            let clone = lane.clone_volume(id(2), origin, volume).await.unwrap();
            lane.flatten(clone).await.unwrap();
            lane.retire_snapshot(origin).await.unwrap();
            lane.delete_snapshot(lane.snapshot().await.unwrap()).await.unwrap();

            let detaching = lane.clone();
            world.control.spawn_on(world.node, world.reactor, move |env| async move {
                env.sleep_until(env.now().plus(Duration::from_micros(delay_us))).await;
                assert_eq!(detaching.detach(clone).await, Ok(true));
            });
            if is_group {
                multi_lane::restore(std::slice::from_ref(&lane), first.into()).await.unwrap();
            } else {
                lane.restore(first).await.unwrap();
            }
            assert!(read(&lane, volume, 0, 4096).await == filled(4096, 0xa)[..]);
            assert!(lane.check().await.unwrap().is_valid());
        });
    }
}

/// A backup schedule without pauses: a deletion is pending at every checkpoint, while a host overwrites
/// several times the capacity of the device.
#[test]
fn space_is_reclaimed_under_continuous_snapshot_deletion() {
    const BLOCKS: u64 = 200;
    const WRITES: u64 = 3000;
    // In these, the records of the snapshots used up the reserve, so that no checkpoint could free anything.
    const REGRESSION_SEEDS: [u64; 2] = [1020, 1053];
    for seed in seeds(0..2).chain(REGRESSION_SEEDS) {
        run(seed, |world, env| async move {
            let lane = world.create(&world.format().await).await;
            let volume = lane.create_volume(id(1), BLOCKS * 4096).await.unwrap();
            let (stop, deleted) = (Rc::new(Cell::new(false)), Rc::new(Cell::new(0)));
            let schedule = (lane.clone(), Rc::clone(&stop), Rc::clone(&deleted));
            world.control.spawn_on(world.node, world.reactor, move |_| async move {
                let (lane, stop, deleted) = schedule;
                while !stop.get() {
                    let number = lane.snapshot().await.unwrap();
                    lane.delete_snapshot(number).await.unwrap();
                    deleted.set(deleted.get() + 1);
                }
                stop.set(false);
            });

            let disk = lane.disk(volume, 4096);
            let mut patterns = [None; BLOCKS as usize];
            for nth in 0..WRITES {
                let block = env.random_below(BLOCKS);
                let written = disk.write(block * 4096, filled(4096, nth as u8), Durability::Fua).await;
                assert_eq!(written, Ok(()), "write {nth}");
                patterns[block as usize] = Some(nth as u8);
            }
            stop.set(true);
            while stop.get() {
                tick(&env).await;
            }
            assert!(deleted.get() > WRITES / 10, "{} deletions", deleted.get());
            assert!(lane.activity().relocated > 0, "compaction never ran");
            drop((disk, lane));

            let lane = crash_and_open(&world).await;
            assert!(lane.check().await.unwrap().is_valid());
            for (block, pattern) in (0..).zip(patterns) {
                let Some(pattern) = pattern else { continue };
                assert!(read(&lane, volume, block * 4096, 4096).await == filled(4096, pattern)[..]);
            }
        });
    }
}
