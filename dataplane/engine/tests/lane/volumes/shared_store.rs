//! Several lanes share one store. Each recovers its own data after crashes, space freed by one lane is not
//! lost to the others, and deleting one lane does not affect the others.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::{LaneId, LaneKey};
use ashlar_engine::lane::Lane;
use ashlar_env::units::VolumeId;
use ashlar_env::{Clock, Rng};
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim, SimEnv};

use crate::harness::host::{Host, Tolerance};
use crate::harness::world::{SimLane, World, tiny};
use crate::seeds::{reproducible, seeds};

const LANES: u16 = 3;

/// Returns the id of lane `at`.
fn lane_id(at: u16) -> LaneId {
    LaneId { key: LaneKey(0x70 + u64::from(at)), index: 0 }
}

/// Runs writers on all lanes, and waits until they finish or `time` has passed.
async fn work(world: &World, env: &SimEnv, pairs: &[(SimLane, Host)], time: Duration) {
    let busy = Rc::new(Cell::new(0));
    for (lane, host) in pairs {
        for writer in 0..2 {
            busy.set(busy.get() + 1);
            let (host, lane, busy) = (host.clone(), lane.clone(), Rc::clone(&busy));
            world.control.spawn_on(world.node, world.reactor, move |_| async move {
                for _ in 0..15 {
                    host.step(&lane, writer).await;
                }
                busy.set(busy.get() - 1);
            });
        }
    }
    let end = env.now().plus(time);
    while busy.get() > 0 && env.now() < end {
        env.sleep_until(env.now().plus(Duration::from_micros(500))).await;
    }
}

async fn audit(world: &World, pairs: &[(SimLane, Host)]) {
    for (lane, host) in pairs {
        host.read_all(lane).await;
        match lane.check().await {
            Ok(report) if report.is_valid() => {}
            other => world.control.fail("lane", format!("{other:?}")),
        }
    }
}

async fn live(world: World, env: SimEnv) {
    let stores = world.format().await;
    let mut pairs = Vec::new();
    for at in 0..LANES {
        let lane = world.create_lane(&stores, lane_id(at)).await;
        let host = Host::new(&world, 1, 4096, 30);
        host.first_writer.set(16 * u32::from(at));
        host.tolerance.set(Tolerance { full: true, ..Tolerance::default() });
        let id = VolumeId(uuid::Uuid::from_u128(1 + u128::from(at)));
        assert_eq!(lane.create_volume(id, host.size_bytes()).await, Ok(1));
        pairs.push((lane, host));
    }
    let mut last = None;
    drop(stores);
    for _ in 0..3 {
        let time = Duration::from_micros(env.random_below(60_000));
        work(&world, &env, &pairs, time).await;
        drop(last.take());
        let hosts: Vec<Host> = pairs.drain(..).map(|(_, host)| host).collect();
        world.restart(if env.random_below(2) == 0 { Crash::Power } else { Crash::Process });
        let pool = world.open_pool().await;
        let stores = world.lane_stores(pool.clone()).await;
        for (at, host) in (0..).zip(hosts) {
            host.note_crash();
            host.active.set(0);
            let opened = Lane::open(world.env(), stores.clone(), lane_id(at), world.config).await;
            match opened {
                Ok((lane, _)) => pairs.push((lane, host)),
                Err(error) => world.control.fail("lane", format!("open: {error}")),
            }
        }
        audit(&world, &pairs).await;
        last = Some(pool);
    }
    // Delete one lane. The others must remain.
    let (gone, _) = pairs.remove(1);
    gone.abandon().await;
    let epoch = gone.epoch();
    drop(gone);
    let pool = last.expect("it was opened");
    pool.discard(lane_id(1).key, epoch).await.expect("the disk is healthy");
    let left = |lane: LaneId| pool.list(None).iter().filter(|stat| stat.id.lane == lane).count();
    assert!(left(lane_id(1)) == 0 && left(lane_id(0)) > 0 && left(lane_id(2)) > 0);
    work(&world, &env, &pairs, Duration::from_secs(600)).await;
    audit(&world, &pairs).await;
}

#[test]
fn lanes_on_one_store_are_isolated() {
    for seed in seeds(0..12) {
        let mut profile = Profile::swarm(seed);
        profile.pool = Profile::fault_free().pool;
        let sim = reproducible(Sim::new(seed, profile));
        let control = sim.control();
        let geometry = DiskGeometry::of_bytes(((160 * 64) << 10) + (64 << 10));
        let world = World::new(&control, tiny(seed), geometry);
        let chaos = control.node("chaos", 1);
        control.goal_on(chaos, 0, |env| live(world, env));
        sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    }
}
