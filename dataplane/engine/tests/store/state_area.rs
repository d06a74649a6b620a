//! The state area, with a crash at every disk operation and with damage in every sector.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::store::{ChunkStore, FormatOptions, StateArea, StateError, read_state_area};
use ashlar_env::{Clock, Disk};
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim, SimEnv};

use super::{fault_free_on, options};
use crate::harness::faulty_disk::{FaultSchedule, InjectedFault, TestDisk};

const STATE_BYTES: u32 = 32 << 10;

/// The size of each payload in bytes, and whether it replaces the earlier ones.
const STEPS: [(usize, bool); 6] =
    [(9000, true), (100, false), (5000, false), (200, true), (300, false), (50, true)];

fn geometry() -> DiskGeometry {
    DiskGeometry::of_bytes(1 << 20)
}

async fn format(env: SimEnv, disk: TestDisk) -> ChunkStore<SimEnv, TestDisk> {
    ChunkStore::format(env, disk, FormatOptions { state_bytes: STATE_BYTES, ..options() }).await.unwrap()
}

fn payload(step: usize) -> Vec<u8> {
    vec![0xa0 + step as u8; STEPS[step].0]
}

/// Returns the payloads after the first `steps` steps.
fn expected(steps: usize) -> Vec<Vec<u8>> {
    ((0..steps).rfind(|step| STEPS[*step].1).unwrap_or(0)..steps).map(payload).collect()
}

async fn write<D: Disk>(area: &mut StateArea<SimEnv, D>, step: usize) -> Result<(), StateError> {
    if STEPS[step].1 { area.replace(&payload(step)).await } else { area.append(&payload(step)).await }
}

/// Crashes at operation `at` of the steps. Returns true if they were completed first.
fn crash_at(at: u64, how: Crash) -> bool {
    let sim = Sim::new(at, Profile::fault_free());
    let (node, disk, count) =
        (sim.node("node", 1), sim.disk("disk", geometry()), Rc::<FaultSchedule>::default());
    let go = || drop(sim.run().unwrap_or_else(|failure| panic!("{how:?} at operation {at}: {failure}")));
    sim.goal_on(node, 0, |env| async move { drop(format(env.clone(), TestDisk::open(&env, disk)).await) });
    go();
    count.arm(Some((at, InjectedFault::Crash(how))));
    let faulty = TestDisk::open(&sim.env(node, 0), disk).scheduled(&count);
    let done = Rc::new(Cell::new(0));
    let steps = Rc::clone(&done);
    sim.spawn_on(node, 0, |env| async move {
        let (mut area, _) = StateArea::open(&ChunkStore::open(env, faulty).await.unwrap()).await;
        while steps.get() < STEPS.len() && write(&mut area, steps.get()).await.is_ok() {
            steps.update(|steps| steps + 1);
        }
    });
    sim.goal_on(sim.node("time", 1), 0, |env| async move {
        env.sleep_until(env.now().plus(Duration::from_secs(5))).await;
    });
    go();
    if sim.is_up(node) {
        sim.crash(node, Crash::Power);
    }
    sim.restart(node);
    let steps = done.get();
    sim.goal_on(node, 0, |env| async move {
        assert!(!read_state_area(&TestDisk::open(&env, disk)).await.unwrap().is_cut_short);
        let store = ChunkStore::open(env.clone(), TestDisk::open(&env, disk)).await.unwrap();
        let (mut area, found) = StateArea::open(&store).await;
        assert!(
            found == expected(steps) || found == expected(STEPS.len().min(steps + 1)),
            "after {steps} steps"
        );
        area.replace(b"next").await.unwrap();
        assert_eq!(read_state_area(&TestDisk::open(&env, disk)).await.unwrap().payloads, [b"next"]);
    });
    go();
    steps == STEPS.len()
}

#[test]
fn crash_leaves_the_earlier_or_the_later_payloads() {
    for how in [Crash::Process, Crash::Power] {
        assert!((1..200).find(|at| crash_at(*at, how)).is_some_and(|operations| operations > 12));
    }
}

#[test]
fn one_bad_sector_loses_nothing_and_a_replacement_erases_earlier_payloads() {
    let sim = Sim::new(1, Profile::fault_free());
    let (node, disk) = (sim.node("node", 1), sim.disk("disk", geometry()));
    let (control, images) = (sim.control(), Rc::new(RefCell::new(Vec::new())));
    let taken = Rc::clone(&images);
    sim.goal_on(node, 0, |env| async move {
        let (mut area, _) = StateArea::open(&format(env.clone(), TestDisk::open(&env, disk)).await).await;
        for step in 0..STEPS.len() {
            write(&mut area, step).await.unwrap();
            if step == 2 {
                for sector in 0..256 {
                    control.break_sectors(disk, sector * 512, 512);
                    assert!(
                        read_state_area(&TestDisk::open(&env, disk)).await.unwrap().payloads == expected(3),
                        "{sector}"
                    );
                    control.heal_disk(disk);
                }
            }
            taken.borrow_mut().push(control.image(disk).read(0, 1 << 20));
        }
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    let has =
        |image: usize, step: usize| images.borrow()[image].windows(32).any(|it| it == &payload(step)[..32]);
    assert_eq!(
        [0, 1, 2, 3].map(|step| (has(2, step), has(3, step))),
        [(true, false), (true, false), (true, false), (false, true)]
    );
}

#[test]
fn payload_that_does_not_fit_changes_nothing() {
    fault_free_on(geometry(), |env, disk| async move {
        let (mut area, _) = StateArea::open(&format(env.clone(), TestDisk::open(&env, disk)).await).await;
        write(&mut area, 0).await.unwrap();
        let large = vec![1; STATE_BYTES as usize];
        assert_eq!(area.append(&large[9000..]).await, Err(StateError::NoRoom(STATE_BYTES)));
        assert_eq!(area.replace(&large).await, Err(StateError::NoRoom(STATE_BYTES)));
        assert_eq!(read_state_area(&TestDisk::open(&env, disk)).await.unwrap().payloads, expected(1));
    });
}

#[test]
fn damage_in_the_middle_of_both_halves_is_not_taken_for_the_end() {
    let sim = Sim::new(1, Profile::fault_free());
    let (node, disk, control) = (sim.node("node", 1), sim.disk("disk", geometry()), sim.control());
    sim.goal_on(node, 0, |env| async move {
        let (mut area, _) = StateArea::open(&format(env.clone(), TestDisk::open(&env, disk)).await).await;
        for step in 0..3 {
            write(&mut area, step).await.unwrap();
        }
        let image = control.image(disk).read(0, 1 << 20);
        for (sector, _) in
            (0..).zip(image.chunks(512)).filter(|(_, it)| it.windows(100).any(|it| it == payload(1)))
        {
            control.break_sectors(disk, sector * 512, 512);
        }
        let stored = read_state_area(&TestDisk::open(&env, disk)).await.unwrap();
        assert!(stored.payloads == expected(1) && stored.is_cut_short);
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}
