//! Sustained random overwrites by several lanes, on a device of 1024 slots that is 80 % full of live data.
//!
//! Sizes and the device's throughput are 1/64 of those of a real SSD, so compacting a slot takes as long as
//! it does there. `--nocapture` shows the latencies and the write amplification.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::{Compression, LaneConfig};
use ashlar_engine::lane_set::LaneSet;
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::join::join;
use ashlar_env::{Clock, Rng};
use ashlar_sim::{DiskGeometry, Profile, Sim, SimEnv};

use crate::harness::faulty_disk::TestDisk;
use crate::harness::helpers::{declare, filled, id};
use crate::harness::world::World;
use crate::seeds::reproducible;

const SCALE: u64 = 64;
const SLOTS: u64 = 1024;
const SLOT_BYTES: u64 = (16 << 20) / SCALE;
const LANES: u64 = 4;
const BLOCKS: u64 = SLOTS * SLOT_BYTES / 4096 / 5 * 4 / LANES / 16 * 16;
const WRITERS_PER_LANE: u64 = 4;

/// The results of one phase of the workload.
#[derive(Debug)]
struct Phase {
    p999: Duration,
    latency_max: Duration,
    free_slots_min: u32,
    write_amplification: f64,
}

struct Bench {
    world: World,
    lanes: LaneSet<SimEnv, TestDisk>,
}

impl Bench {
    fn disk(&self, lane: u64) -> impl Disk + use<> {
        self.lanes.disk(LaneKey(lane), id(1), 4096).unwrap()
    }

    /// Overwrites `percent` % of the volumes of the first `lanes` lanes. Each writer pauses for `pause` on average.
    async fn overwrite(&self, lanes: u64, percent: u64, pause: Duration) -> Phase {
        let (env, device) = (self.world.env(), &self.world.disk_states[0]);
        let (latencies, free_slots_min) = (RefCell::new(Vec::new()), Cell::new(u32::MAX));
        let (start, written, data) = (env.now(), device.written_bytes.get(), filled(4096, 2));
        let writes = (lanes * BLOCKS * percent / 100) as usize;
        let write = async |writer: u64| {
            let disk = self.disk(writer % lanes);
            while latencies.borrow().len() < writes {
                let delay = env.random_below(2 * pause.as_micros() as u64 + 1);
                env.sleep_until(env.now().plus(Duration::from_micros(delay))).await;
                let start = env.now();
                disk.write(env.random_below(BLOCKS) * 4096, data.clone(), Durability::Fua).await.unwrap();
                latencies.borrow_mut().push(env.now().since(start));
                free_slots_min.update(|free| free.min(self.lanes.pool().info().free));
            }
        };
        join((0..lanes * WRITERS_PER_LANE).map(write)).await;
        let mut latencies = latencies.take();
        latencies.sort_unstable();
        let phase = Phase {
            p999: latencies[writes * 999 / 1000],
            latency_max: latencies[latencies.len() - 1],
            free_slots_min: free_slots_min.get(),
            write_amplification: (device.written_bytes.get() - written) as f64 / (writes * 4096) as f64,
        };
        println!(
            "{lanes} lanes, pause {pause:?}: {writes} writes in {:?}, {phase:?}",
            env.now().since(start)
        );
        phase
    }
}

#[test]
fn writes_do_not_wait_for_compaction_at_80_percent() {
    let mut profile = Profile::fault_free();
    profile.schedule.steps_max *= 10;
    let sim = reproducible(Sim::new(1, profile));
    let control = sim.control();
    let real = LaneConfig::default();
    let config = LaneConfig {
        checkpoint_bytes: real.checkpoint_bytes / SCALE,
        checkpoint_bytes_max: real.checkpoint_bytes_max / SCALE,
        burst_bytes: real.burst_bytes / SCALE,
        batch_bytes: 128 << 10,
        ..real
    };
    let size_bytes = SLOTS * SLOT_BYTES + (1 << 20);
    let geometry = DiskGeometry { volatile_cache: false, ..DiskGeometry::of_bytes(size_bytes) };
    let mut world = World::new(&control, config, geometry);
    world.slot_bytes = SLOT_BYTES as u32;
    control.goal_on(world.node, 0, move |env| async move {
        let lanes = LaneSet::new(env, uuid::Uuid::nil(), config);
        for store in world.format_pool().await.stores() {
            lanes.add(store).await.unwrap();
        }
        let (bench, data) = (Bench { world, lanes }, filled(16 * 4096, 1));
        for lane in 0..LANES {
            declare(&bench.lanes, LaneKey(lane));
            bench.lanes.create_volume(LaneKey(lane), id(1), BLOCKS * 4096, Compression::None).await.unwrap();
            for block in (0..BLOCKS).step_by(16) {
                bench.disk(lane).write(block * 4096, data.clone(), Durability::Fua).await.unwrap();
            }
        }
        bench.world.disk_states[0].bytes_per_second.set((2 << 30) / SCALE);
        bench.overwrite(LANES, 50, Duration::ZERO).await;
        let saturated = bench.overwrite(LANES, 30, Duration::ZERO).await;
        // Half of the lanes fall idle, and the others leave the device some spare time.
        let pause = Duration::from_millis(25);
        bench.overwrite(LANES / 2, 30, pause).await;
        let moderate = bench.overwrite(LANES / 2, 30, pause).await;

        assert!(saturated.latency_max < Duration::from_secs(1));
        assert!(saturated.write_amplification < 9.5);
        assert!(moderate.p999 < Duration::from_millis(50) && moderate.free_slots_min > 16);
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}
