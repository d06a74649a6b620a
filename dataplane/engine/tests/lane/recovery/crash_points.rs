//! Runs a fixed script with a crash or an I/O error injected at each disk operation. Acknowledged writes must
//! survive, and all other data must be in either its old or its new state.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Clock;
use ashlar_env::units::VolumeId;
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim, SimEnv};

use crate::harness::admin::{Admin, Books, Pending};
use crate::harness::faulty_disk::Blow;
use crate::harness::host::{Host, Tolerance};
use crate::harness::world::{SimLane, World, tiny};
use crate::seeds::repeatable;
use crate::workload::random::Story;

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
    admin.forget_first(&lane).await;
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
    let_go: bool,
}

/// Runs the script on one disk until the injected fault, if any, and checks the recovered state.
fn run(blow: Option<(u64, Blow)>) -> Outcome {
    run_on(1, blow, None)
}

/// Runs the script with one replica on each of `disks` disks. After a crash, the chunk data on disk
/// `unreadable` cannot be read.
fn run_on(disks: usize, blow: Option<(u64, Blow)>, unreadable: Option<usize>) -> Outcome {
    let sim = repeatable(Sim::new(11, Profile::fault_free()));
    let control = sim.control();
    let geometry =
        DiskGeometry { volatile_cache: true, ..DiskGeometry::of_bytes(SLOTS * SLOT_BYTES + SLOTS_START) };
    let mut config = tiny(2);
    config.free_share_min = 256;
    let mut world = World::with_disks(&control, config, &vec![geometry; disks]);
    world.slot_bytes = SLOT_BYTES as u32;
    world.copies = disks;
    let hosts = vec![Host::new(&world, 1, 4096, 40), Host::new(&world, 2, 4096, 20)];
    for host in &hosts {
        host.first_writer.set(u32::from(host.number == 2) * 16);
        host.tolerance.set(Tolerance { faults: blow.is_some(), ..Tolerance::default() });
    }
    world.next_writer.set(32);
    let books = Books {
        hosts,
        kept: Vec::new(),
        next_id: 1000,
        pending: Pending::None,
        may_fill: false,
        may_fail: matches!(blow, Some((_, Blow::Fail { .. }))),
        snapshots_max: 4,
        resizes: false,
        mirror: None,
    };
    let admin = Admin { world: world.clone(), books: Rc::new(RefCell::new(books)) };
    let story = Story { world, admin, steps: 0 };
    let outcome = Rc::new(RefCell::new(None));
    let (chaos, told) = (control.node("chaos", 1), Rc::clone(&outcome));
    control.goal_on(chaos, 0, |env| async move {
        *told.borrow_mut() = Some(live(story, env, blow, unreadable).await);
    });
    sim.run().unwrap_or_else(|failure| panic!("{blow:?}: {failure}"));
    let outcome = outcome.take();
    outcome.expect("the goal was reached")
}

/// Makes every slot of a disk unreadable, except for the slot headers.
fn spoil(world: &World, disk: usize) {
    for slot in 0..SLOTS {
        let start = SLOTS_START + slot * SLOT_BYTES + HEADERS_BYTES;
        world.control.break_sectors(world.disks[disk], start, SLOT_BYTES - HEADERS_BYTES);
    }
}

async fn live(story: Story, env: SimEnv, blow: Option<(u64, Blow)>, unreadable: Option<usize>) -> Outcome {
    let (world, admin) = (story.world.clone(), story.admin.clone());
    let lane = world.create(&world.format().await).await;
    for host in admin.hosts() {
        let id = VolumeId(uuid::Uuid::from_u128(u128::from(host.number)));
        let made = lane.create_volume(id, host.size_bytes()).await;
        assert_eq!(made, Ok(host.number));
    }
    world.fate.issued.set(0);
    world.fate.blow.set(blow);
    let done = Rc::new(Cell::new(false));
    let (acts, on, end) = (admin.clone(), lane.clone(), Rc::clone(&done));
    world.control.spawn_on(world.node, world.reactor, |_| script(acts, on, end));
    let late = env.now().plus(Duration::from_secs(600));
    while !done.get() && world.control.is_up(world.node) {
        if env.now() > late {
            story.fail(format!("the script does not end: {:?}", lane.report()));
            break;
        }
        env.sleep_until(env.now().plus(Duration::from_micros(200))).await;
    }
    let issued = world.fate.issued.get();
    let activity = lane.activity();
    drop(lane);
    for trouble in [Crash::Power, Crash::Process] {
        world.restart(trouble);
        unreadable.into_iter().for_each(|disk| spoil(&world, disk));
        for host in admin.hosts() {
            host.ledger.borrow_mut().power_failed();
            host.tolerance.set(Tolerance::default());
        }
        admin.books.borrow_mut().may_fail = false;
        let Some(lane) = story.open().await else { break };
        admin.reconcile(&lane).await;
        story.audit(&lane, &env).await;
        // The recovered lane accepts new writes.
        for host in admin.hosts() {
            write(&host, &lane, 5, 1, 9).await;
        }
        story.audit(&lane, &env).await;
    }
    Outcome { issued, compacted: activity.relocated > 0, let_go: activity.snapshots_reclaimed > 0 }
}

/// Returns the operations at which to inject a fault: every ninth, offset by `phase` so that tests differ, or
/// all of them with `ASHLAR_EVERY=1`.
fn tried(whole: u64, phase: u64) -> impl Iterator<Item = u64> {
    let every = std::env::var("ASHLAR_EVERY").ok().and_then(|value| value.parse().ok());
    let stride: u64 = every.unwrap_or(9);
    (1 + phase % stride..=whole).step_by(stride as usize)
}

#[test]
fn a_crash_at_every_operation_loses_nothing() {
    let whole = run(None);
    assert!(whole.issued > OPERATIONS_MIN, "the script is {} operations", whole.issued);
    assert!(whole.compacted && whole.let_go, "the script does not do what it should");
    for k in tried(whole.issued, 0) {
        let how = if k % 3 == 0 { Crash::Process } else { Crash::Power };
        run(Some((k, Blow::Crash(how))));
    }
}

#[test]
fn a_failure_at_every_operation_loses_nothing() {
    let whole = run(None);
    for k in tried(whole.issued, 4) {
        run(Some((k, Blow::Fail { done: k % 2 == 0 })));
    }
}

#[test]
fn a_crash_at_every_operation_leaves_all_on_each_disk() {
    let whole = run_on(2, None, None);
    assert!(whole.compacted && whole.let_go, "the script does not do what it should");
    for k in tried(whole.issued, 2) {
        for disk in 0..2 {
            let how = if k % 3 == 0 { Crash::Process } else { Crash::Power };
            run_on(2, Some((k, Blow::Crash(how))), Some(disk));
        }
    }
}
