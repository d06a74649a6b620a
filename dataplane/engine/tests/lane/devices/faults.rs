//! Device faults under a lane with one replica. Hosts see errors but never wrong data, nothing hangs forever,
//! and all acknowledged writes are present once the device is healthy again.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::lane::LaneConfig;
use ashlar_env::buf::Buf;
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::units::VolumeId;
use ashlar_env::{Clock, Rng};
use ashlar_sim::{Crash, DiskGeometry, Failure, Prng, Profile, Sim, SimEnv};

use crate::harness::admin::{Admin, Model, Pending};
use crate::harness::faulty_disk::DiskState;
use crate::harness::host::{Host, Tolerance};
use crate::harness::world::{SimLane, World, tiny};
use crate::seeds::reproducible;
use crate::workload::random::Workload;

const WRITERS: u32 = 2;
const STEPS: u32 = 14;

/// A device fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Every write fails.
    Failing,
    /// Every operation fails.
    Gone,
    /// Operations temporarily do not complete.
    Hangs,
    /// Operations temporarily have high latency.
    Slow,
    /// Reads return corrupt data.
    Corrupting,
}

impl Fault {
    pub fn begin(self, disk_state: &DiskState, env: &SimEnv) {
        match self {
            Self::Failing => disk_state.failing.set(true),
            Self::Gone => disk_state.gone.set(true),
            Self::Hangs => disk_state.hangs.set(true),
            Self::Slow => disk_state.slow.set(Duration::from_millis(1 + env.random_below(80))),
            Self::Corrupting => disk_state.corrupt_one_in.set(1 + env.random_below(12)),
        }
    }

    pub fn end(disk_state: &DiskState) {
        disk_state.failing.set(false);
        disk_state.gone.set(false);
        disk_state.hangs.set(false);
        disk_state.slow.set(Duration::ZERO);
        disk_state.corrupt_one_in.set(0);
    }

    /// Returns true if the fault can cause host-visible errors.
    pub fn is_visible_to_hosts(self) -> bool {
        !matches!(self, Self::Hangs | Self::Slow)
    }
}

/// Spawns writers on every volume. Returns a counter of those still running.
pub fn work(workload: &Workload, lane: &SimLane) -> Rc<Cell<u32>> {
    let busy = Rc::new(Cell::new(0));
    for host in workload.admin.hosts() {
        for writer in 0..WRITERS {
            busy.set(busy.get() + 1);
            let (host, lane, busy) = (host.clone(), lane.clone(), Rc::clone(&busy));
            workload.world.control.spawn_on(
                workload.world.node,
                workload.world.reactor,
                move |_| async move {
                    for _ in 0..STEPS {
                        host.step(&lane, writer).await;
                    }
                    busy.set(busy.get() - 1);
                },
            );
        }
    }
    busy
}

async fn live(workload: Workload, env: SimEnv, fault: Fault) {
    let (world, hosts) = (workload.world.clone(), workload.admin.hosts());
    let mut lane = world.create(&world.format().await).await;
    for host in &hosts {
        let id = VolumeId(uuid::Uuid::from_u128(u128::from(host.number)));
        assert_eq!(lane.create_volume(id, host.size_bytes()).await, Ok(host.number));
    }
    for _ in 0..3 {
        let busy = work(&workload, &lane);
        env.sleep_until(env.now().plus(Duration::from_micros(env.random_below(30_000)))).await;
        for host in &hosts {
            host.tolerance.set(Tolerance {
                full: true,
                faults: fault.is_visible_to_hosts(),
                ..Tolerance::default()
            });
        }
        fault.begin(&world.disk_states[0], &env);
        env.sleep_until(env.now().plus(Duration::from_micros(env.random_below(3_000_000)))).await;
        if !fault.is_visible_to_hosts() {
            Fault::end(&world.disk_states[0]);
        }
        workload.wait_idle(&env, &lane, &busy).await;
        if fault == Fault::Gone {
            // The error must not report a failed device, because the device may return.
            let write = lane.disk(hosts[0].number, 512).write(0, Buf::zeroes(512), Durability::Cached).await;
            assert!(matches!(write, Err(DiskError::Gone | DiskError::NoSpace)), "{write:?}");
        }
        if env.random_below(2) == 0 {
            let _ = lane.close().await;
        }
        workload.record_activity(&lane);
        drop(lane);
        Fault::end(&world.disk_states[0]);
        world.restart(if env.random_below(2) == 0 { Crash::Power } else { Crash::Process });
        for host in &hosts {
            host.note_crash();
            host.active.set(0);
            host.tolerance.set(Tolerance { full: true, ..Tolerance::default() });
        }
        let Some(found) = workload.open().await else { return };
        lane = found;
        workload.audit(&lane, &env).await;
    }
}

/// Runs one seed. Returns the number of errors that hosts saw and the number of corrupt reads.
fn run(seed: u64, fault: Fault, change: impl Fn(&mut LaneConfig)) -> Result<(u64, u64), Failure> {
    let mut rng = Prng::split(seed, "faults", 0);
    let mut profile = Profile::swarm(seed);
    profile.pool = Profile::fault_free().pool;
    let sim = reproducible(Sim::new(seed, profile));
    let geometry = DiskGeometry {
        volatile_cache: rng.below(2) == 0,
        ..DiskGeometry::of_bytes(((96 * 64) << 10) + (64 << 10))
    };
    let mut config = tiny(seed);
    config.free_share_min = [64, 256][rng.below(2) as usize];
    change(&mut config);
    let control = sim.control();
    let world = World::new(&control, config, geometry);
    let hosts = vec![Host::new(&world, 1, 512, 8 * 30), Host::new(&world, 2, 4096, 40)];
    for host in &hosts {
        host.first_writer.set(u32::from(host.number == 2) * 16);
        host.tolerance.set(Tolerance { full: true, ..Tolerance::default() });
    }
    world.next_writer.set(32);
    let errors: Vec<_> = hosts.iter().map(|host| Rc::clone(&host.errors)).collect();
    let disk_state = Rc::clone(&world.disk_states[0]);
    let model = Model {
        hosts,
        snapshots: Vec::new(),
        next_id: 1000,
        pending: Pending::None,
        may_fill: true,
        may_fail: true,
        snapshots_max: 0,
        resizes: false,
        mirror: None,
    };
    let admin = Admin { world: world.clone(), model: Rc::new(RefCell::new(model)) };
    let workload = Workload { world, admin, steps: 0 };
    let chaos = control.node("chaos", 1);
    control.goal_on(chaos, 0, |env| live(workload, env, fault));
    sim.run()?;
    Ok((errors.iter().map(|errors| errors.get()).sum(), disk_state.corrupt_reads.get()))
}

/// The default seeds include encrypted ones.
pub fn seeds() -> std::ops::Range<u64> {
    crate::seeds::seeds(0..5)
}

fn all(fault: Fault) -> (u64, u64) {
    let mut sum = (0, 0);
    for seed in seeds() {
        let (errors, corrupt_reads) = run(seed, fault, |_| {}).unwrap_or_else(|failure| panic!("{failure}"));
        sum = (sum.0 + errors, sum.1 + corrupt_reads);
    }
    sum
}

#[test]
fn a_device_that_fails_every_write() {
    assert!(all(Fault::Failing).0 > 0, "hosts saw no errors");
}

#[test]
fn a_device_that_disappears() {
    assert!(all(Fault::Gone).0 > 0, "hosts saw no errors");
}

#[test]
fn a_device_that_hangs() {
    assert_eq!(all(Fault::Hangs).0, 0);
}

#[test]
fn a_slow_device() {
    assert_eq!(all(Fault::Slow).0, 0);
}

#[test]
fn a_device_that_returns_corrupt_data() {
    let (errors, corrupt_reads) = all(Fault::Corrupting);
    assert!(errors > 0 && corrupt_reads > errors, "{errors} errors from {corrupt_reads} corrupt reads");
}

/// The planted bug that skips checksum verification must be detected within this many seeds.
const SKIPPED_CHECKSUMS_SEEDS: u64 = 5;

#[test]
fn skipped_checksum_verification_is_detected() {
    let skip = |config: &mut LaneConfig| config.planted.skip_checksums = true;
    let found = (0..SKIPPED_CHECKSUMS_SEEDS).find(|seed| run(*seed, Fault::Corrupting, skip).is_err());
    assert!(found.is_some(), "not found in {SKIPPED_CHECKSUMS_SEEDS} seeds");
}
