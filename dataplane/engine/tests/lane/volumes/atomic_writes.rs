//! Writes of the advertised atomic write size, with a production store configuration. After a crash, each
//! write must be present completely or not at all.

use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::lane::LaneConfig;
use ashlar_engine::log::{LogConfig, Planted};
use ashlar_env::disk::Disk;
use ashlar_env::units::VolumeId;
use ashlar_env::{Clock, Rng};
use ashlar_sim::{Crash, DiskGeometry, Failure, Profile, Sim, SimEnv};

use crate::harness::host::Host;
use crate::harness::world::{SimLane, World};
use crate::seeds::{reproducible, seeds};

const MIB: u64 = 1 << 20;
const WRITERS: u32 = 2;
const CRASHES: u32 = 2;

/// Issues maximum-size atomic writes at random offsets, forever.
async fn write(env: SimEnv, host: Host, lane: SimLane, writer: u32) {
    let atomic_bytes = lane.disk(host.number, host.block).info().atomic_write_bytes;
    assert!(atomic_bytes >= 512 << 10, "{atomic_bytes} bytes");
    let count = u64::from(atomic_bytes / host.block);
    loop {
        let first = env.random_below(host.blocks - count + 1);
        host.write(&lane, writer, first, count, 0..0).await;
    }
}

async fn live(world: World, env: SimEnv, hosts: Vec<Host>) {
    let mut lane = world.create(&world.format().await).await;
    for host in &hosts {
        let id = VolumeId(uuid::Uuid::from_u128(host.number.into()));
        assert_eq!(lane.create_volume(id, host.size_bytes()).await, Ok(host.number));
    }
    for _ in 0..CRASHES {
        for (host, writer) in hosts.iter().flat_map(|host| (0..WRITERS).map(move |writer| (host, writer))) {
            let (host, lane) = (host.clone(), lane.clone());
            world.control.spawn_on(world.node, 0, move |env| write(env, host, lane, writer));
        }
        env.sleep_until(env.now().plus(Duration::from_micros(env.random_below(50_000)))).await;
        drop(lane);
        world.restart(if env.random_below(2) == 0 { Crash::Power } else { Crash::Process });
        hosts.iter().for_each(Host::note_crash);
        match world.open().await {
            Ok((found, _)) => lane = found,
            Err(error) => return world.control.fail("lane", format!("open: {error}")),
        }
        for host in &hosts {
            host.read_all(&lane).await;
        }
    }
}

/// Runs one seed. Returns the number of blocks checked for atomicity in writes that were in flight at a
/// crash.
fn run(seed: u64, planted: Planted) -> Result<u64, Failure> {
    let mut profile = Profile::swarm(seed);
    profile.pool = Profile::fault_free().pool;
    let sim = reproducible(Sim::new(seed, profile));
    let control = sim.control();
    let geometry =
        DiskGeometry { volatile_cache: seed.is_multiple_of(2), ..DiskGeometry::of_bytes(1024 * MIB) };
    let log = LogConfig { planted, ..LogConfig::default() };
    let mut world = World::new(&control, LaneConfig { log, ..LaneConfig::default() }, geometry);
    world.encrypt_some_seeds(seed);
    world.slot_bytes = 16 << 20;
    let hosts = vec![Host::new(&world, 1, 512, 2 * MIB / 512), Host::new(&world, 2, 4096, 4 * MIB / 4096)];
    hosts[1].first_writer.set(WRITERS);
    let ledgers: Vec<_> = hosts.iter().map(|host| Rc::clone(&host.ledger)).collect();
    let chaos = control.node("chaos", 1);
    control.goal_on(chaos, 0, |env| live(world, env, hosts));
    sim.run()?;
    Ok(ledgers.iter().map(|ledger| ledger.borrow().atomicity_checks()).sum())
}

#[test]
fn maximum_size_atomic_writes_are_never_torn() {
    let compared = seeds(0..4).map(|seed| run(seed, Planted::default()));
    let compared: u64 = compared.map(|ran| ran.unwrap_or_else(|failure| panic!("{failure}"))).sum();
    assert!(compared > 0, "no write was in flight at a crash");
}

#[test]
fn skipped_payload_verification_is_detected() {
    let planted = Planted { skip_payload: true, skip_assertions: true, ..Planted::default() };
    assert!((0..32).any(|seed| run(seed, planted).is_err()), "the planted bug was not detected");
}
