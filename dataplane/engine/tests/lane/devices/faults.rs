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

use crate::harness::admin::{Admin, Books, Pending};
use crate::harness::faulty_disk::Trouble;
use crate::harness::host::{Host, Tolerance};
use crate::harness::world::{SimLane, World, tiny};
use crate::seeds::repeatable;
use crate::workload::random::Story;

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
    Rot,
}

impl Fault {
    pub fn begin(self, trouble: &Trouble, env: &SimEnv) {
        match self {
            Self::Failing => trouble.failing.set(true),
            Self::Gone => trouble.gone.set(true),
            Self::Hangs => trouble.hangs.set(true),
            Self::Slow => trouble.slow.set(Duration::from_millis(1 + env.random_below(80))),
            Self::Rot => trouble.rot.set(1 + env.random_below(12)),
        }
    }

    pub fn end(trouble: &Trouble) {
        trouble.failing.set(false);
        trouble.gone.set(false);
        trouble.hangs.set(false);
        trouble.slow.set(Duration::ZERO);
        trouble.rot.set(0);
    }

    /// Returns true if the fault can cause host-visible errors.
    pub fn shows(self) -> bool {
        !matches!(self, Self::Hangs | Self::Slow)
    }
}

/// Spawns writers on every volume. Returns a counter of those still running.
pub fn work(story: &Story, lane: &SimLane) -> Rc<Cell<u32>> {
    let busy = Rc::new(Cell::new(0));
    for host in story.admin.hosts() {
        for writer in 0..WRITERS {
            busy.set(busy.get() + 1);
            let (host, lane, busy) = (host.clone(), lane.clone(), Rc::clone(&busy));
            story.world.control.spawn_on(story.world.node, story.world.reactor, move |_| async move {
                for _ in 0..STEPS {
                    host.step(&lane, writer).await;
                }
                busy.set(busy.get() - 1);
            });
        }
    }
    busy
}

async fn live(story: Story, env: SimEnv, fault: Fault) {
    let (world, hosts) = (story.world.clone(), story.admin.hosts());
    let mut lane = world.create(&world.format().await).await;
    for host in &hosts {
        let id = VolumeId(uuid::Uuid::from_u128(u128::from(host.number)));
        assert_eq!(lane.create_volume(id, host.size_bytes()).await, Ok(host.number));
    }
    for _ in 0..3 {
        let busy = work(&story, &lane);
        env.sleep_until(env.now().plus(Duration::from_micros(env.random_below(30_000)))).await;
        for host in &hosts {
            host.tolerance.set(Tolerance { full: true, faults: fault.shows(), ..Tolerance::default() });
        }
        fault.begin(&world.troubles[0], &env);
        env.sleep_until(env.now().plus(Duration::from_micros(env.random_below(3_000_000)))).await;
        if !fault.shows() {
            Fault::end(&world.troubles[0]);
        }
        story.rest(&env, &lane, &busy).await;
        if fault == Fault::Gone {
            // The error must not report a failed device, because the device may return.
            let write = lane.disk(hosts[0].number, 512).write(0, Buf::zeroes(512), Durability::Cached).await;
            assert!(matches!(write, Err(DiskError::Gone | DiskError::NoSpace)), "{write:?}");
        }
        if env.random_below(2) == 0 {
            let _ = lane.close().await;
        }
        story.note(&lane);
        drop(lane);
        Fault::end(&world.troubles[0]);
        world.restart(if env.random_below(2) == 0 { Crash::Power } else { Crash::Process });
        for host in &hosts {
            host.ledger.borrow_mut().power_failed();
            host.active.set(0);
            host.tolerance.set(Tolerance { full: true, ..Tolerance::default() });
        }
        let Some(found) = story.open().await else { return };
        lane = found;
        story.audit(&lane, &env).await;
    }
}

/// Runs one seed. Returns the number of errors that hosts saw and the number of corrupt reads.
fn run(seed: u64, fault: Fault, change: impl Fn(&mut LaneConfig)) -> Result<(u64, u64), Failure> {
    let mut rng = Prng::split(seed, "faults", 0);
    let mut profile = Profile::swarm(seed);
    profile.pool = Profile::fault_free().pool;
    let sim = repeatable(Sim::new(seed, profile));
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
    let trouble = Rc::clone(&world.troubles[0]);
    let books = Books {
        hosts,
        kept: Vec::new(),
        next_id: 1000,
        pending: Pending::None,
        may_fill: true,
        may_fail: true,
        snapshots_max: 0,
        resizes: false,
        mirror: None,
    };
    let admin = Admin { world: world.clone(), books: Rc::new(RefCell::new(books)) };
    let story = Story { world, admin, steps: 0 };
    let chaos = control.node("chaos", 1);
    control.goal_on(chaos, 0, |env| live(story, env, fault));
    sim.run()?;
    Ok((errors.iter().map(|errors| errors.get()).sum(), trouble.rotten.get()))
}

pub fn seeds() -> std::ops::Range<u64> {
    crate::seeds::seeds(0..12)
}

fn all(fault: Fault) -> (u64, u64) {
    let mut sum = (0, 0);
    for seed in seeds() {
        let (errors, rotten) = run(seed, fault, |_| {}).unwrap_or_else(|failure| panic!("{failure}"));
        sum = (sum.0 + errors, sum.1 + rotten);
    }
    sum
}

#[test]
fn a_device_that_fails_every_write() {
    assert!(all(Fault::Failing).0 > 0, "nobody noticed");
}

#[test]
fn a_device_that_disappears() {
    assert!(all(Fault::Gone).0 > 0, "nobody noticed");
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
fn reads_that_return_rot() {
    let (errors, rotten) = all(Fault::Rot);
    assert!(errors > 0 && rotten > errors, "{errors} errors of {rotten} rotten reads");
}

/// The planted bug that skips checksum verification must be detected within this many seeds.
const SKIPPED_CHECKSUMS_SEEDS: u64 = 5;

#[test]
fn skipped_checksums_are_found() {
    let skip = |config: &mut LaneConfig| config.planted.skip_checksums = true;
    let found = (0..SKIPPED_CHECKSUMS_SEEDS).find(|seed| run(*seed, Fault::Rot, skip).is_err());
    assert!(found.is_some(), "not found in {SKIPPED_CHECKSUMS_SEEDS} seeds");
}
