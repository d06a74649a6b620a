//! Runs a fixed script with a crash or an I/O error injected at each disk operation. Acknowledged writes must
//! survive, and all other data must be in either its old or its new state.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Clock;
use ashlar_env::units::VolumeId;
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim, SimEnv};

use crate::harness::admin::{Admin, Model, Pending};
use crate::harness::faulty_disk::InjectedFault;
use crate::harness::host::{Host, Tolerance};
use crate::harness::world::{SimLane, World, tiny};
use crate::seeds::reproducible;
use crate::workload::random::Workload;

/// A lower bound on the number of disk operations in the script.
const OPERATIONS_MIN: u64 = 60;

/// Disk layout: the slot count, then sizes and offsets in bytes.
const SLOTS: u64 = 64;
const SLOT_BYTES: u64 = 32 << 10;
const SLOTS_START: u64 = 64 << 10;
const HEADERS_BYTES: u64 = 8 << 10;

/// Writes in pieces that fit a record of these small segments.
async fn write(host: &Host, lane: &SimLane, writer: u32, first: u64, count: u64) {
    for at in (first..first + count).step_by(4) {
        host.write(lane, writer, at, 4.min(first + count - at), 0..0).await;
    }
}

/// Exercises each operation: write, snapshot, overwrite, unmap, checkpoint, compaction and snapshot deletion.
async fn script(admin: Admin, lane: SimLane, done: Rc<Cell<bool>>) {
    let hosts = admin.hosts();
    for first in [0, 8, 16, 24] {
        write(&hosts[0], &lane, 0, first, 8).await;
    }
    write(&hosts[1], &lane, 0, 3, 5).await;
    admin.snapshot(&lane).await;
    write(&hosts[0], &lane, 1, 4, 12).await;
    hosts[0].clear(&lane, 20, 6, true).await;
    write(&hosts[1], &lane, 1, 0, 12).await;
    // Two checkpoints, which also compact old segments: with this configuration compaction is always due.
    let _ = lane.roll().await;
    write(&hosts[0], &lane, 2, 0, 24).await;
    admin.snapshot(&lane).await;
    hosts[0].clear(&lane, 0, 3, false).await;
    write(&hosts[1], &lane, 2, 5, 7).await;
    admin.delete_oldest_snapshot(&lane).await;
    let _ = lane.roll().await;
    write(&hosts[0], &lane, 3, 9, 5).await;
    // Data around a hole.
    hosts[0].write(&lane, 3, 16, 8, 18..23).await;
    let _ = lane.close().await;
    done.set(true);
}

struct Outcome {
    issued: u64,
    compacted: bool,
    reclaimed: bool,
}

/// Runs the script on one disk until the injected fault, if any, and checks the recovered state.
fn run(injected: Option<(u64, InjectedFault)>) -> Outcome {
    run_on(1, injected, None)
}

/// Runs the script with one replica on each of `disks` disks. After a crash, the chunk data on disk
/// `unreadable` cannot be read.
fn run_on(disks: usize, injected: Option<(u64, InjectedFault)>, unreadable: Option<usize>) -> Outcome {
    let sim = reproducible(Sim::new(11, Profile::fault_free()));
    let control = sim.control();
    let geometry =
        DiskGeometry { volatile_cache: true, ..DiskGeometry::of_bytes(SLOTS * SLOT_BYTES + SLOTS_START) };
    let mut config = tiny(2);
    config.free_share_min = 256;
    let mut world = World::with_disks(&control, config, &vec![geometry; disks]);
    world.slot_bytes = SLOT_BYTES as u32;
    world.replicas = disks;
    let hosts = vec![Host::new(&world, 1, 4096, 40), Host::new(&world, 2, 4096, 20)];
    for host in &hosts {
        host.first_writer.set(u32::from(host.number == 2) * 16);
        host.tolerance.set(Tolerance { faults: injected.is_some(), ..Tolerance::default() });
    }
    world.next_writer.set(32);
    let model = Model {
        hosts,
        snapshots: Vec::new(),
        next_id: 1000,
        pending: Pending::None,
        may_fill: false,
        may_fail: matches!(injected, Some((_, InjectedFault::Fail { .. }))),
        snapshots_max: 4,
        resizes: false,
        mirror: None,
    };
    let admin = Admin { world: world.clone(), model: Rc::new(RefCell::new(model)) };
    let workload = Workload { world, admin, steps: 0 };
    let outcome = Rc::new(RefCell::new(None));
    let (chaos, result) = (control.node("chaos", 1), Rc::clone(&outcome));
    control.goal_on(chaos, 0, |env| async move {
        *result.borrow_mut() = Some(live(workload, env, injected, unreadable).await);
    });
    sim.run().unwrap_or_else(|failure| panic!("{injected:?}: {failure}"));
    let outcome = outcome.take();
    outcome.expect("the goal was reached")
}

/// Makes every slot of a disk unreadable, except for the slot headers.
fn make_unreadable(world: &World, disk: usize) {
    for slot in 0..SLOTS {
        let start = SLOTS_START + slot * SLOT_BYTES + HEADERS_BYTES;
        world.control.break_sectors(world.disks[disk], start, SLOT_BYTES - HEADERS_BYTES);
    }
}

async fn live(
    workload: Workload,
    env: SimEnv,
    injected: Option<(u64, InjectedFault)>,
    unreadable: Option<usize>,
) -> Outcome {
    let (world, admin) = (workload.world.clone(), workload.admin.clone());
    let lane = world.create(&world.format().await).await;
    for host in admin.hosts() {
        let id = VolumeId(uuid::Uuid::from_u128(u128::from(host.number)));
        let created = lane.create_volume(id, host.size_bytes()).await;
        assert_eq!(created, Ok(host.number));
    }
    world.fault_schedule.issued.set(0);
    world.fault_schedule.injected.set(injected);
    let done = Rc::new(Cell::new(false));
    let (script_admin, on, end) = (admin.clone(), lane.clone(), Rc::clone(&done));
    world.control.spawn_on(world.node, world.reactor, |_| script(script_admin, on, end));
    let deadline = env.now().plus(Duration::from_secs(600));
    while !done.get() && world.control.is_up(world.node) {
        if env.now() > deadline {
            workload.fail(format!("the script did not finish: {:?}", lane.report()));
            break;
        }
        env.sleep_until(env.now().plus(Duration::from_micros(200))).await;
    }
    let issued = world.fault_schedule.issued.get();
    let activity = lane.activity();
    drop(lane);
    for crash in [Crash::Power, Crash::Process] {
        world.restart(crash);
        unreadable.into_iter().for_each(|disk| make_unreadable(&world, disk));
        for host in admin.hosts() {
            host.note_crash();
            host.tolerance.set(Tolerance::default());
        }
        admin.model.borrow_mut().may_fail = false;
        let Some(lane) = workload.open().await else { break };
        admin.reconcile(&lane).await;
        workload.audit(&lane, &env).await;
        // The recovered lane accepts new writes.
        for host in admin.hosts() {
            write(&host, &lane, 5, 1, 9).await;
        }
        workload.audit(&lane, &env).await;
    }
    Outcome { issued, compacted: activity.relocated > 0, reclaimed: activity.snapshots_reclaimed > 0 }
}

/// Returns the operations at which to inject a fault: every ninth, offset by `phase` so that tests differ, or
/// all of them with `ASHLAR_EVERY=1`.
fn injection_points(baseline: u64, phase: u64) -> impl Iterator<Item = u64> {
    let every = std::env::var("ASHLAR_EVERY").ok().and_then(|value| value.parse().ok());
    let stride: u64 = every.unwrap_or(9);
    (1 + phase % stride..=baseline).step_by(stride as usize)
}

#[test]
fn a_crash_at_every_operation_loses_nothing() {
    let baseline = run(None);
    assert!(baseline.issued > OPERATIONS_MIN, "the script has only {} operations", baseline.issued);
    assert!(baseline.compacted && baseline.reclaimed, "the script did not compact and reclaim");
    for k in injection_points(baseline.issued, 0) {
        let how = if k % 3 == 0 { Crash::Process } else { Crash::Power };
        run(Some((k, InjectedFault::Crash(how))));
    }
}

#[test]
fn a_failure_at_every_operation_loses_nothing() {
    let baseline = run(None);
    for k in injection_points(baseline.issued, 4) {
        run(Some((k, InjectedFault::Fail { done: k % 2 == 0 })));
    }
}

#[test]
fn a_crash_at_every_operation_leaves_each_replica_complete() {
    let baseline = run_on(2, None, None);
    assert!(baseline.compacted && baseline.reclaimed, "the script did not compact and reclaim");
    for k in injection_points(baseline.issued, 2) {
        for disk in 0..2 {
            let how = if k % 3 == 0 { Crash::Process } else { Crash::Power };
            run_on(2, Some((k, InjectedFault::Crash(how))), Some(disk));
        }
    }
}
