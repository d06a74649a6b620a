//! Shorthands for scripted tests: a fault-free simulation with one disk, and reads and writes of patterns.

use std::future::Future;
use std::rc::Rc;

use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane_set::{LanePlacement, LaneSet};
use ashlar_engine::log::LocalCoordinator;
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::units::VolumeId;
use ashlar_env::{Buf, BufPool, buf::PoolPlan};
use ashlar_sim::{DiskGeometry, NodeId, Profile, Sim, SimEnv};

use crate::body::{Body, boxed};
use crate::harness::faulty_disk::TestDisk;
use crate::harness::world::{SimLane, World, tiny};
use crate::seeds::reproducible;

pub fn id(number: u128) -> VolumeId {
    VolumeId(uuid::Uuid::from_u128(number))
}

pub fn run<F: Future<Output = ()> + 'static>(body: impl FnOnce(World) -> F) {
    run_boxed(|world| world.node, boxed(body));
}

/// Runs `body` on a separate node, so that it survives crashes of the lane's node.
pub fn run_on_driver_node<F: Future<Output = ()> + 'static>(body: impl FnOnce(World) -> F) {
    run_boxed(|world| world.control.node("chaos", 1), boxed(body));
}

fn run_boxed(node: fn(&World) -> NodeId, body: Body<'_, World>) {
    let sim = reproducible(Sim::new(7, Profile::fault_free()));
    let control = sim.control();
    let mut world = World::new(&control, tiny(7), DiskGeometry::of_bytes(8 << 20));
    world.slot_bytes = 128 << 10;
    control.goal_on(node(&world), 0, |_| body(world));
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

/// Declares an unreplicated lane whose coordinator knows nothing, like that of an offline tool.
pub fn declare(lanes: &LaneSet<SimEnv, TestDisk>, key: LaneKey) {
    lanes.declare(key, LanePlacement::in_one_pool(1, Rc::new(LocalCoordinator::default())));
}

pub fn pool() -> BufPool {
    BufPool::on_heap(PoolPlan::for_bytes(4 << 20))
}

pub fn filled(len: usize, with: u8) -> Buf {
    let mut buf = pool().try_alloc(len).unwrap();
    for (at, byte) in buf.iter_mut().enumerate() {
        *byte = with ^ (at / 512) as u8;
    }
    buf.freeze()
}

pub async fn write(lane: &SimLane, volume: u32, start: u64, len: usize, with: u8) {
    lane.disk(volume, 512).write(start, filled(len, with), Durability::Fua).await.unwrap();
}

pub async fn read(lane: &SimLane, volume: u32, start: u64, len: usize) -> Vec<u8> {
    let buf = pool().try_alloc(len).unwrap();
    lane.disk(volume, 512).read(start, buf).await.unwrap().to_vec()
}

/// Returns a block that has the checksum of a block of zeros if the checksum seed is 0.
pub fn colliding_with_zeros() -> Vec<u8> {
    // A search for these last 8 bytes takes a few seconds.
    [&[0; 4096 - 8][..], &0x4956_894B_u64.to_le_bytes()].concat()
}
