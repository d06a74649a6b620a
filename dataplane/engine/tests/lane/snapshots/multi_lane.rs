//! Atomic operations on all lanes of a group, concurrent with host writes, with a crash or an I/O error
//! injected at each disk operation.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::ids::{LaneId, LaneKey};
use ashlar_engine::lane::multi_lane::{self, RestoreError};
use ashlar_engine::lane::{LaneError, RestorePoint, VolumeNumber};
use ashlar_env::{Clock, Rng, Spawn};
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim, SimEnv};

use crate::harness::faulty_disk::InjectedFault;
use crate::harness::helpers::{id, read, write};
use crate::harness::world::{SimLane, World, tiny};
use crate::seeds::reproducible;

const LANES: usize = 3;

fn lane_id(at: usize) -> LaneId {
    LaneId { key: LaneKey(0x70 + at as u64), index: 0 }
}

/// Creates the lanes of a group, each with one volume.
async fn create(world: &World) -> Vec<SimLane> {
    let stores = world.format().await;
    let mut lanes = Vec::new();
    for at in 0..LANES {
        let lane = world.create_lane(&stores, lane_id(at)).await;
        assert_eq!(lane.create_volume(id(1), 64 << 10).await, Ok(1));
        lanes.push(lane);
    }
    lanes
}

async fn open(world: &World) -> Vec<SimLane> {
    let stores = world.stores().await;
    let mut lanes = Vec::new();
    for at in 0..LANES {
        lanes.push(world.open_lane(&stores, lane_id(at)).await.expect("the disk is healthy"));
    }
    lanes
}

/// Returns the first byte of a volume in each lane.
async fn first_bytes(lanes: &[SimLane], volume: impl Fn(&SimLane) -> VolumeNumber) -> Vec<u8> {
    let mut bytes = Vec::new();
    for lane in lanes {
        bytes.push(read(lane, volume(lane), 0, 512).await[0]);
    }
    bytes
}

fn simulate(seed: u64, body: impl AsyncFnOnce(World, SimEnv) + 'static) {
    let sim = reproducible(Sim::new(seed, Profile::fault_free()));
    let control = sim.control();
    let world = World::new(&control, tiny(seed), DiskGeometry::of_bytes(((200 * 64) << 10) + (64 << 10)));
    let chaos = control.node("chaos", 1);
    control.goal_on(chaos, 0, |env| async move { body(world, env).await });
    sim.run().unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
}

/// Writes increasing numbers to the lanes in turn, each after the previous one is durable. A consistent
/// snapshot of all lanes therefore has no gaps.
async fn count(lanes: Vec<SimLane>, stop: Rc<Cell<bool>>) {
    for number in 1..=200_u8 {
        if stop.get() {
            return;
        }
        write(&lanes[usize::from(number) % LANES], 1, 0, 512, number).await;
    }
}

#[test]
fn multi_lane_snapshot_is_consistent() {
    for seed in 0..10 {
        simulate(seed, async |world: World, env: SimEnv| {
            let lanes = create(&world).await;
            let stop = Rc::new(Cell::new(false));
            let (writes, done) = (lanes.clone(), Rc::clone(&stop));
            world.control.spawn_on(world.node, world.reactor, |_| count(writes, done));
            let mut latest = 0;
            for _ in 0..5 {
                env.sleep_until(env.now().plus(Duration::from_micros(env.random_below(20_000)))).await;
                let number = multi_lane::snapshot(&lanes).await.expect("there is space");
                let clone = id(u128::from(number.0) + 100);
                for lane in &lanes {
                    lane.clone_volume(clone, number, 1).await.expect("the snapshot is there");
                }
                let seen = first_bytes(&lanes, |lane| lane.number_of(clone).unwrap()).await;
                let last = *seen.iter().max().unwrap();
                let mut sorted = seen.clone();
                sorted.sort_unstable();
                let expected: Vec<_> = (0..LANES as u8).rev().map(|back| last.saturating_sub(back)).collect();
                if sorted != expected {
                    world.control.fail("group", format!("snapshot {number} has {seen:?}"));
                }
                assert!(last >= latest);
                latest = last;
            }
            stop.set(true);
            if latest == 0 {
                world.control.fail("group", "nothing was written");
            }
        });
    }
}

#[test]
fn a_snapshot_that_waits_for_a_hung_lane_does_not_stall_the_others() {
    simulate(0, async |world: World, env: SimEnv| {
        let hung = World::new(&world.control, world.config, DiskGeometry::of_bytes(201 << 16));
        let lanes = [create(&world).await.remove(0), create(&hung).await.remove(1)];
        world.control.set_disk_hung(hung.disks[0], true);
        let stuck = lanes[1].clone();
        env.spawn(async move { write(&stuck, 1, 0, 512, 1).await });
        env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
        let taken = Rc::new(Cell::new(false));
        let (all, is_taken) = (lanes.clone(), Rc::clone(&taken));
        env.spawn(async move { is_taken.set(multi_lane::snapshot(&all).await.is_ok()) });
        env.sleep_until(env.now().plus(Duration::from_millis(1))).await;

        let start = env.now();
        write(&lanes[0], 1, 0, 512, 2).await;
        assert!(env.now().since(start) < Duration::from_millis(300));
        assert!(!taken.get());

        world.control.set_disk_hung(hung.disks[0], false);
        env.sleep_until(env.now().plus(Duration::from_secs(1))).await;
        assert!(taken.get());
    });
}

/// The outcome of restoring all lanes from pattern 2 to pattern 1.
#[derive(Clone, Debug, Default)]
struct Outcome {
    issued: u64,
    /// The result returned to the caller, if the call completed.
    result: Option<Result<(), RestoreError>>,
}

/// Restores two volumes, or only the first if `is_partial`.
fn restore(injected: Option<(u64, InjectedFault)>, is_partial: bool) -> Outcome {
    let outcome = Rc::new(RefCell::new(Outcome::default()));
    let shared = Rc::clone(&outcome);
    simulate(5, async move |world: World, env: SimEnv| {
        let lanes = create(&world).await;
        for lane in &lanes {
            assert_eq!(lane.create_volume(id(2), 4096).await, Ok(2));
            write(lane, 1, 0, 512, 1).await;
            write(lane, 2, 0, 512, 1).await;
        }
        let number = multi_lane::snapshot(&lanes).await.expect("there is space");
        for lane in &lanes {
            write(lane, 1, 0, 512, 2).await;
            write(lane, 2, 0, 512, 2).await;
        }
        // Recovery must not mistake a later snapshot for the one that is being restored.
        if injected.is_none_or(|(k, _)| k % 3 > 0) {
            multi_lane::snapshot(&lanes).await.expect("there is space");
        }
        world.fault_schedule.issued.set(0);
        world.fault_schedule.injected.set(injected);
        let result = Rc::new(RefCell::new(None));
        let (all, result_slot) = (lanes.clone(), Rc::clone(&result));
        world.control.spawn_on(world.node, world.reactor, move |_| async move {
            let point = RestorePoint { snapshot: number, volume: is_partial.then_some(id(1)) };
            let restored = multi_lane::restore(&all, point).await;
            *result_slot.borrow_mut() = Some(restored);
        });
        while result.borrow().is_none() && world.control.is_up(world.node) {
            env.sleep_until(env.now().plus(Duration::from_micros(200))).await;
        }
        let result = result.take();
        *shared.borrow_mut() = Outcome { issued: world.fault_schedule.issued.get(), result: result.clone() };
        drop(lanes);
        // Also crash the first startup, while it completes the restore.
        for again in [true, false] {
            world.restart(if again { Crash::Power } else { Crash::Process });
            let lanes = open(&world).await;
            if again && let Some((k, _)) = injected {
                world.fault_schedule.issued.set(0);
                world.fault_schedule.injected.set(Some((1 + k % 7, InjectedFault::Crash(Crash::Power))));
            }
            let (all, done) = (lanes.clone(), Rc::new(Cell::new(false)));
            let (ended, fault_schedule) = (Rc::clone(&done), Rc::clone(&world.fault_schedule));
            world.control.spawn_on(world.node, world.reactor, move |_| async move {
                multi_lane::finish(&all).await.expect("the disk is healthy");
                fault_schedule.injected.set(None);
                ended.set(true);
            });
            while !done.get() && world.control.is_up(world.node) {
                env.sleep_until(env.now().plus(Duration::from_micros(200))).await;
            }
            if !done.get() {
                world.control.marks().hit("crashed again while it was finished");
                continue;
            }
            let seen = first_bytes(&lanes, |_| 1).await;
            let allowed = match &result {
                Some(Ok(())) => seen == [1; LANES],
                Some(Err(RestoreError::NotStarted(_))) => seen == [2; LANES],
                _ => seen == [1; LANES] || seen == [2; LANES],
            };
            if !allowed {
                world.control.fail("group", format!("{injected:?}, {result:?}: {seen:?}"));
            }
            assert_eq!(first_bytes(&lanes, |_| 2).await, if is_partial { vec![2; LANES] } else { seen });
            // The lanes accept writes, and the restore is not repeated.
            for lane in &lanes {
                write(lane, 1, 0, 512, 3).await;
            }
            multi_lane::finish(&lanes).await.expect("the disk is healthy");
            assert_eq!(first_bytes(&lanes, |_| 1).await, [3; LANES]);
            return;
        }
    });
    outcome.take()
}

#[test]
fn restore_is_atomic_with_a_crash_at_every_operation() {
    for is_partial in [false, true] {
        let baseline = restore(None, is_partial);
        assert_eq!(baseline.result, Some(Ok(())));
        assert!(baseline.issued > 10, "{baseline:?}");
        for k in 1..=baseline.issued {
            restore(
                Some((k, InjectedFault::Crash(if k % 2 == 0 { Crash::Power } else { Crash::Process }))),
                is_partial,
            );
        }
    }
}

#[test]
fn restore_interrupted_by_an_io_error_completes_at_startup() {
    let mut halfway = 0;
    for k in 1..=restore(None, false).issued {
        let result = restore(Some((k, InjectedFault::Fail { done: k % 2 == 0 })), k % 3 == 0).result;
        halfway += u64::from(matches!(result, Some(Err(RestoreError::Incomplete(_)))));
    }
    assert!(halfway > 0);
}

#[test]
fn rejected_restore_changes_nothing_and_writes_continue() {
    simulate(3, async |world: World, _| {
        let lanes = create(&world).await;
        let number = multi_lane::snapshot(&lanes).await.expect("there is space");
        // One lane has another snapshot instead.
        let later = lanes[1].snapshot().await.expect("there is space");
        lanes[1].delete_snapshot(number).await.expect("it has no clones");
        let rejected = multi_lane::restore(&lanes, number.into()).await;
        assert!(matches!(rejected, Err(RestoreError::NotStarted(LaneError::NoSnapshot))), "{rejected:?}");
        for lane in &lanes {
            write(lane, 1, 0, 512, 7).await;
        }
        assert_eq!(first_bytes(&lanes, |_| 1).await, [7; LANES]);
        // A group snapshot's number exceeds the snapshot numbers of every lane.
        assert!(multi_lane::snapshot(&lanes).await.unwrap() > later);
    });
}

/// Deletes a volume that 3 snapshots and a clone share blocks with, and crashes at disk operation `k`. Returns false if
/// the reclamation has ended before that.
fn delete_with_crash(k: u64) -> bool {
    let has_crashed = Rc::new(Cell::new(false));
    let shared = Rc::clone(&has_crashed);
    simulate(7, async move |world: World, env: SimEnv| {
        let lane = world.create(&world.format().await).await;
        let mut snapshots = Vec::new();
        for number in 1..=2 {
            lane.create_volume(id(number), 16 << 10).await.unwrap();
        }
        for with in 1..=3 {
            write(&lane, 1, 0, 16 << 10, with).await;
            write(&lane, 2, 0, 4096, with).await;
            snapshots.push(lane.snapshot().await.unwrap());
        }
        let clone = lane.clone_volume(id(3), snapshots[1], 1).await.unwrap();
        world.fault_schedule.issued.set(0);
        world.fault_schedule.injected.set(Some((k, InjectedFault::Crash(Crash::Power))));
        let done = Rc::new(Cell::new(false));
        let ended = Rc::clone(&done);
        world.control.spawn_on(world.node, world.reactor, move |_| async move {
            lane.delete_volume(1).await.unwrap();
            lane.optimize().await.unwrap();
            ended.set(true);
        });
        while !done.get() && world.control.is_up(world.node) {
            env.sleep_until(env.now().plus(Duration::from_micros(200))).await;
        }
        shared.set(!done.get());
        world.fault_schedule.injected.set(None);
        world.restart(Crash::Power);
        let lane = world.open().await.unwrap().0;
        if lane.number_of(id(1)).is_some() {
            assert!(!done.get(), "an acknowledged deletion was lost");
            lane.delete_volume(1).await.unwrap();
        }
        let report = lane.check().await.unwrap();
        assert!(report.is_valid() && report.blocks == 4 + 3, "crash at {k}: {report:?}");
        assert_eq!(read(&lane, clone, 0, 512).await[0], 2);
        lane.restore(snapshots[0]).await.unwrap();
        assert_eq!(read(&lane, 2, 0, 512).await[0], 1);
    });
    has_crashed.get()
}

#[test]
fn a_deleted_volume_leaves_its_snapshots_with_a_crash_at_every_operation() {
    let crashes = (1..).take_while(|k| delete_with_crash(*k)).count();
    assert!(crashes >= 3, "{crashes}");
}
