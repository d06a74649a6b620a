//! Large and sequential reads of volumes that were written in random order.

mod defragmentation;
mod reads;

use std::future::Future;
use std::ops::Range;
use std::time::Duration;

use ashlar_engine::lane::LaneConfig;
use ashlar_engine::stripe::Code;
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::join::join;
use ashlar_env::{BufPool, Clock};
use ashlar_sim::{DiskGeometry, Profile, Sim, SimEnv};

use crate::body::{Body, boxed};
use crate::harness::helpers::{id, pool};
use crate::harness::world::{SimLane, World};
use crate::seeds::reproducible;

const BLOCK: usize = 4096;
/// The blocks of one read of a scan: 512 KiB.
const RANGE: usize = 128;
const RANGES: usize = 8;
const BLOCKS: usize = RANGES * RANGE;

/// A lane with the default configuration and one volume.
struct Fixture {
    world: World,
    env: SimEnv,
    lane: SimLane,
    buffers: BufPool,
    /// The expected contents of the volume.
    contents: Vec<u8>,
    writes: u64,
}

/// Runs `body` on a lane with `disks` devices of 48 slots, after `configure` has changed its world.
fn run<F: Future<Output = ()> + 'static>(
    disks: usize,
    configure: impl FnOnce(&mut World),
    body: impl FnOnce(Fixture) -> F + 'static,
) {
    run_boxed(disks, Box::new(configure), boxed(body));
}

fn run_boxed(disks: usize, configure: Box<dyn FnOnce(&mut World) + '_>, body: Body<'static, Fixture>) {
    let sim = reproducible(Sim::new(7, Profile::fault_free()));
    let control = sim.control();
    let config = LaneConfig { batch_bytes: 256 << 10, ..LaneConfig::default() };
    let mut world = World::with_disks(&control, config, &vec![DiskGeometry::of_bytes(49 << 20); disks]);
    world.slot_bytes = 1 << 20;
    configure(&mut world);
    control.goal_on(control.node("driver", 1), 0, move |env| async move {
        let lane = world.create(&world.format().await).await;
        assert_eq!(lane.create_volume(id(1), (BLOCKS * BLOCK) as u64).await, Ok(1));
        body(Fixture { world, env, lane, buffers: pool(), contents: vec![0; BLOCKS * BLOCK], writes: 0 })
            .await;
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

fn four_plus_two(world: &mut World) {
    (world.replicas, world.codes) = (3, Vec::from_iter(Code::new(4, 2)));
    world.code.set(Code::new(4, 2));
}

impl Fixture {
    /// Returns a write that gives `blocks` contents which no block has had.
    fn write(&mut self, blocks: Range<usize>) -> impl Future<Output = ()> + use<> {
        let contents = &mut self.contents[blocks.start * BLOCK..blocks.end * BLOCK];
        for block in contents.as_chunks_mut::<BLOCK>().0 {
            self.writes += 1;
            block[..8].copy_from_slice(&self.writes.to_le_bytes());
        }
        let mut buf = self.buffers.alloc_now(contents.len());
        buf.copy_from_slice(contents);
        let (disk, start) = (self.lane.disk(1, 4096), (blocks.start * BLOCK) as u64);
        async move { disk.write(start, buf.freeze(), Durability::Fua).await.unwrap() }
    }

    /// Writes the volume sequentially, `blocks` at a time.
    async fn fill(&mut self, blocks: usize) {
        for first in (0..BLOCKS).step_by(blocks) {
            self.write(first..first + blocks).await;
        }
    }

    /// Writes every `step`th block, in an order that stores no two blocks of a range close to each other.
    async fn scatter(&mut self, step: usize) {
        for at in (0..RANGE).step_by(step) {
            join((at..BLOCKS).step_by(RANGE).map(|block| self.write(block..block + 1))).await;
        }
    }

    /// Reads `blocks` and checks their contents.
    async fn read(&self, blocks: Range<usize>) {
        let buf = self.buffers.alloc_now(blocks.len() * BLOCK);
        let read = self.lane.disk(1, 4096).read((blocks.start * BLOCK) as u64, buf).await.unwrap();
        assert!(
            read[..] == self.contents[blocks.start * BLOCK..blocks.end * BLOCK],
            "blocks {blocks:?} are wrong"
        );
    }

    /// Reads all ranges at once, and returns the number of device reads.
    async fn scan(&self) -> usize {
        let before = self.device_reads();
        join((0..BLOCKS).step_by(RANGE).map(|first| self.read(first..first + RANGE))).await;
        self.device_reads() - before
    }

    fn device_reads(&self) -> usize {
        self.world.disk_states.iter().map(|disk| disk.reads.get() as usize).sum()
    }

    fn set_latency(&self, latency: Duration) {
        self.world.disk_states.iter().for_each(|disk| disk.slow.set(latency));
    }

    async fn sleep(&self, time: Duration) {
        self.env.sleep_until(self.env.now().plus(time)).await;
    }
}
