//! Several lanes share the space of a pool. No write may fail as long as any lane can reclaim space.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::ids::{LaneId, LaneKey};
use ashlar_engine::lane::LaneConfig;
use ashlar_env::disk::Disk;
use ashlar_env::units::ByteRange;
use ashlar_env::{Clock, Rng};
use ashlar_sim::{DiskGeometry, Profile, Sim, SimEnv};

use crate::harness::helpers::{id, write};
use crate::harness::world::{SimLane, World, on_reactor};
use crate::seeds::reproducible;

const SLOT_BYTES: u64 = 256 << 10;

/// A lane with one volume.
#[derive(Clone, Copy)]
struct LaneLoad {
    /// Volume size in 4 KiB blocks.
    blocks: u64,
    writers: u64,
    /// Amount overwritten after the initial fill, in percent of the volume size.
    percent: u64,
}

impl LaneLoad {
    async fn fill(self, lane: &SimLane) {
        for block in (0..self.blocks).step_by(4) {
            write(lane, 1, block * 4096, 16 << 10, 1).await;
        }
    }

    /// Spawns writers that overwrite random blocks. `left` counts those still running.
    fn overwrite(self, world: &World, lane: &SimLane, left: &Rc<Cell<u64>>) {
        for with in 0..self.writers {
            left.set(left.get() + 1);
            let (lane, left) = (lane.clone(), Rc::clone(left));
            world.control.spawn_on(world.node, world.reactor, move |env| async move {
                for _ in 0..self.blocks * self.percent / 100 / self.writers {
                    write(&lane, 1, env.random_below(self.blocks) * 4096, 4096, with as u8).await;
                }
                left.set(left.get() - 1);
            });
        }
    }
}

/// Runs `body` with one lane per entry of `loads`, on a device sized at `percent` % of their total volume
/// size.
fn run<F>(
    seed: u64,
    loads: &[LaneLoad],
    percent: u64,
    body: impl FnOnce(World, SimEnv, Vec<SimLane>) -> F + 'static,
) where
    F: Future<Output = ()> + 'static,
{
    let sim = reproducible(Sim::new(seed, Profile::fault_free()));
    let control = sim.control();
    let config = LaneConfig {
        checkpoint_bytes: 2 << 20,
        checkpoint_bytes_max: 8 << 20,
        batch_bytes: 64 << 10,
        slots_per_stream: 32,
        ..LaneConfig::default()
    };
    let blocks: u64 = loads.iter().map(|load| load.blocks).sum();
    let slots = blocks * 4096 / SLOT_BYTES * percent / 100;
    let mut world = World::new(&control, config, DiskGeometry::of_bytes(slots * SLOT_BYTES + (1 << 20)));
    world.slot_bytes = SLOT_BYTES as u32;
    let (node, reactor, loads) = (world.node, world.reactor, loads.to_vec());
    control.goal_on(node, reactor, move |env| async move {
        let stores = world.format().await;
        let mut lanes = Vec::new();
        for (at, load) in (0..).zip(&loads) {
            let id_of_lane = LaneId { key: LaneKey(0x70 + at), index: 0 };
            let lane = world.create_lane(&stores, id_of_lane).await;
            assert_eq!(lane.create_volume(id(1), load.blocks * 4096).await, Ok(1));
            lanes.push(lane);
        }
        body(world, env, lanes).await;
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

/// Concurrently overwrites volumes that together fill 62.5 % of a device.
fn share(seed: u64, loads: Vec<LaneLoad>) {
    run(seed, &loads.clone(), 160, |world, env, lanes| async move {
        for (lane, load) in lanes.iter().zip(&loads) {
            load.fill(lane).await;
        }
        let left = Rc::default();
        for (lane, load) in lanes.iter().zip(&loads) {
            load.overwrite(&world, lane, &left);
        }
        while left.get() > 0 {
            env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
        }
    });
}

/// The quiet lane has little garbage by the time the busy lane has taken all free space.
fn busy_and_quiet(seed: u64) {
    let quiet = LaneLoad { blocks: 2400, writers: 1, percent: 30 };
    share(seed, vec![quiet, LaneLoad { blocks: 2048, writers: 64, percent: 400 }]);
}

#[test]
fn busy_and_quiet_lanes_do_not_run_out_of_space() {
    (0..2).for_each(busy_and_quiet);
}

#[test]
fn remote_lanes_do_not_run_out_of_space() {
    on_reactor(1, || busy_and_quiet(1));
}

#[test]
fn five_busy_lanes_do_not_run_out_of_space() {
    share(7, vec![LaneLoad { blocks: 1600, writers: 16, percent: 200 }; 5]);
}

/// The idle lane has no need of its own to reclaim the space.
#[test]
fn space_unmapped_in_an_idle_lane_is_available_to_others() {
    let load = LaneLoad { blocks: 4096, writers: 8, percent: 50 };
    run(1, &[load; 2], 80, move |world, env, lanes| async move {
        load.fill(&lanes[0]).await;
        let all = ByteRange { start: 0, len: load.blocks * 4096 };
        lanes[0].disk(1, 512).discard(all).await.unwrap();
        load.fill(&lanes[1]).await;
        let left = Rc::default();
        load.overwrite(&world, &lanes[1], &left);
        while left.get() > 0 {
            env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
        }
    });
}
