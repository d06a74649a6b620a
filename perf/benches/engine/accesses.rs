//! Benchmarks the storage engine on one reactor, without networking: random and sequential reads and writes
//! of a volume on a memory device, compared with the same I/O on the raw device.
//!
//! `cargo bench --profile dist -p ashlar-perf --bench engine -- [--seconds N] [--volume GiB] [--device PATH]
//! [--compress lz4|zstd] [--only TEXT]`
//!
//! Prints kIOPS, GB/s and reactor CPU time per I/O in microseconds. `--test` runs only a smoke test.
//!
//! `--wear PERCENT` instead measures the write amplification of random overwrites at that device utilization:
//!
//! * `--slot MiB`: the slot size. Small slots model a real device, which has far more slots than fit in
//!   memory.
//! * `--overwrites N`: overwrites the volume N times to warm up, then N more times while measuring.
//! * `--as-of TiB`: models a volume of that size by scaling memory and checkpoint limits down in proportion.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::device::{NoDiscard, pattern, touched};
use super::{Arguments, one_reactor, value};
use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::{LaneId, LaneKey};
use ashlar_engine::lane::{Compression, Lane, LaneConfig};
use ashlar_engine::store::reserve_slots;
use ashlar_engine::store::{ChunkStore, FormatOptions};
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::units::VolumeId;
use ashlar_env::{Env, Rng, Spawn};
use ashlar_runtime::{Device, OpenDevice, OpenOptions, ReactorEnv};

#[derive(Clone, Debug)]
struct Options {
    seconds: f64,
    volume_bytes: u64,
    device: Option<String>,
    compression: Compression,
    only: String,
    wear: Option<u64>,
    slot_bytes: u32,
    /// Number of full-volume overwrites before, and again during, the write amplification measurement.
    overwrites: u64,
    /// Size in bytes of the volume that this one models.
    as_of_bytes: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    name: &'static str,
    write: bool,
    random: bool,
    bytes: usize,
    depth: usize,
}

const CASES: [Case; 9] = [
    Case {
        name: "fill, 128 KiB sequential, depth 8",
        write: true,
        random: false,
        bytes: 128 << 10,
        depth: 8,
    },
    Case { name: "4 KiB random write, depth 1", write: true, random: true, bytes: 4096, depth: 1 },
    Case { name: "4 KiB random write, depth 32", write: true, random: true, bytes: 4096, depth: 32 },
    Case { name: "4 KiB random write, depth 128", write: true, random: true, bytes: 4096, depth: 128 },
    Case { name: "4 KiB random read, depth 1", write: false, random: true, bytes: 4096, depth: 1 },
    Case { name: "4 KiB random read, depth 32", write: false, random: true, bytes: 4096, depth: 32 },
    Case { name: "4 KiB random read, depth 128", write: false, random: true, bytes: 4096, depth: 128 },
    Case {
        name: "128 KiB sequential read, depth 8",
        write: false,
        random: false,
        bytes: 128 << 10,
        depth: 8,
    },
    Case {
        name: "128 KiB sequential write, depth 8",
        write: true,
        random: false,
        bytes: 128 << 10,
        depth: 8,
    },
];

/// The result of one case.
struct CaseResult {
    count: u64,
    elapsed: Duration,
    cpu: Duration,
}

pub fn main(mut arguments: Arguments) {
    let mut options = Options {
        seconds: 2.0,
        volume_bytes: 1 << 30,
        device: None,
        compression: Compression::None,
        only: String::new(),
        wear: None,
        slot_bytes: 16 << 20,
        overwrites: 3,
        as_of_bytes: None,
    };
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--seconds" => options.seconds = value(&mut arguments),
            "--volume" => options.volume_bytes = value::<u64>(&mut arguments) << 30,
            "--device" => options.device = Some(value(&mut arguments)),
            "--compress" => {
                let name: String = value(&mut arguments);
                let named = |compression: &Compression| compression.as_str() == name;
                options.compression =
                    Compression::ALL.into_iter().find(named).expect("expected none, lz4 or zstd");
            }
            "--wear" => options.wear = Some(value(&mut arguments)),
            "--slot" => options.slot_bytes = value::<u32>(&mut arguments) << 20,
            "--overwrites" => options.overwrites = value(&mut arguments),
            "--as-of" => options.as_of_bytes = Some(value::<u64>(&mut arguments) << 40),
            "--only" => options.only = value(&mut arguments),
            "--test" => options = Options { seconds: 0.05, volume_bytes: 64 << 20, ..options },
            _ => {}
        }
    }
    let runtime = one_reactor(256 << 20);
    let reactor = runtime.reactors()[0].clone();
    let run = reactor.call(move |env, _| async move {
        match options.wear {
            Some(percent) => Box::pin(wear(env, options, percent)).await,
            None => Box::pin(compare(env, options)).await,
        }
    });
    run.wait().expect("the reactor is running");
    runtime.shutdown();
}

/// Opens a device with space for the volume and its garbage.
async fn open(env: &ReactorEnv, options: &Options, name: &str) -> Device {
    let bytes = options.volume_bytes * 3 + (512 << 20);
    let Some(path) = &options.device else { return touched(Device::memory(bytes), env).await };
    let path = format!("{path}.{name}");
    let _ = std::fs::remove_file(&path);
    let opened =
        OpenDevice::create(Path::new(&path), bytes, OpenOptions::default()).expect("the file is created");
    opened.attach(env).expect("the reactor opens the device")
}

async fn compare(env: ReactorEnv, options: Options) {
    println!("{:<34} {:>22} {:>22}", "", "engine kIOPS GB/s us", "device kIOPS GB/s us");
    let bare = open(&env, &options, "bare").await;
    let store = open(&env, &options, "engine").await;
    let formatting =
        FormatOptions { overwrite: true, ..FormatOptions::new(uuid::Uuid::from_u128(1), uuid::Uuid::nil()) };
    let store = ChunkStore::format(env.clone(), NoDiscard(store, Rc::default()), formatting)
        .await
        .expect("an empty device");
    store.set_reserve(reserve_slots(store.info().slots));
    let lane = LaneId { key: LaneKey(1), index: 0 };
    let lane =
        Lane::create(env.clone(), vec![store], lane, LaneConfig::default()).await.expect("there is space");
    lane.set_compression(options.compression).await.expect("the log I/O succeeds");
    let id = VolumeId(uuid::Uuid::from_u128(2));
    let number = lane.create_volume(id, options.volume_bytes).await.expect("there is space");
    let volume = lane.disk(number, 4096);
    for case in CASES.into_iter().filter(|case| options.only.split(",").any(|only| case.name.contains(only)))
    {
        let engine = run(&env, volume.clone(), case, &options).await;
        let device = run(&env, bare.clone(), case, &options).await;
        println!("{:<34} {:>22} {:>22}", case.name, show(&engine, case), show(&device, case));
    }
    let report = lane.report();
    println!("live {} MiB in {} MiB of segments", report.live_bytes >> 20, report.physical_bytes >> 20);
}

fn show(figures: &CaseResult, case: Case) -> String {
    let seconds = figures.elapsed.as_secs_f64();
    let rate = figures.count as f64 / seconds;
    let each_us = figures.cpu.as_secs_f64() * 1e6 / figures.count.max(1) as f64;
    format!("{:.1}  {:.2}  {each_us:.2}", rate / 1e3, rate * case.bytes as f64 / 1e9)
}

/// Returns the reactor thread's CPU time.
fn cpu() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

async fn run<D: Disk + Clone>(env: &ReactorEnv, disk: D, case: Case, options: &Options) -> CaseResult {
    let slots = options.volume_bytes / case.bytes as u64;
    let (count, live, next) =
        (Rc::new(Cell::new(0u64)), Rc::new(Cell::new(case.depth)), Rc::new(Cell::new(0u64)));
    let (fills, over) = (case.name.starts_with("fill"), Rc::new(Cell::new(false)));
    let end = Instant::now() + Duration::from_secs_f64(options.seconds);
    let (begun, cpu_before) = (Instant::now(), cpu());
    let data = pattern(env, case.bytes).await;
    for _ in 0..case.depth {
        let (env, disk, data) = (env.clone(), disk.clone(), data.clone());
        let (count, live, next) = (Rc::clone(&count), Rc::clone(&live), Rc::clone(&next));
        let (task_env, over) = (env.clone(), Rc::clone(&over));
        env.spawn(async move {
            loop {
                let at = next.replace(next.get() + 1);
                // Reading the clock costs 10 % of a read, so do it rarely.
                if if fills { at >= slots } else { at.is_multiple_of(64) && Instant::now() >= end } {
                    over.set(true);
                }
                if over.get() {
                    break;
                }
                let slot = if case.random { task_env.random_below(slots) } else { at % slots };
                let start = slot * case.bytes as u64;
                if case.write {
                    disk.write(start, data.clone(), Durability::Fua).await.expect("the device I/O succeeds");
                } else {
                    let buf = task_env.buffers().alloc(case.bytes).await;
                    drop(disk.read(start, buf).await.expect("the device I/O succeeds"));
                }
                count.set(count.get() + 1);
            }
            live.set(live.get() - 1);
        });
    }
    while live.get() > 0 {
        ashlar_env::spawn::yield_now().await;
    }
    CaseResult { count: count.get(), elapsed: begun.elapsed(), cpu: cpu() - cpu_before }
}

/// Measures write amplification under uniform and Zipfian random overwrites of a volume that fills `percent`
/// of its device.
async fn wear(env: ReactorEnv, options: Options, percent: u64) {
    for (name, skew) in [("uniform", None), ("zipf 0.99", Some(0.99))] {
        let bytes = (options.volume_bytes * 100 / percent).next_multiple_of(16 << 20);
        let written = Rc::new(Cell::new(0));
        let formatting = FormatOptions {
            slot_bytes: options.slot_bytes,
            ..FormatOptions::new(uuid::Uuid::from_u128(1), uuid::Uuid::nil())
        };
        let device = NoDiscard(Device::memory(bytes), Rc::clone(&written));
        let store = ChunkStore::format(env.clone(), device, formatting).await.expect("an empty device");
        store.set_reserve(reserve_slots(store.info().slots));
        let lane = LaneId { key: LaneKey(1), index: 0 };
        let lane =
            Lane::create(env.clone(), vec![store], lane, scaled(&options)).await.expect("there is space");
        let id = VolumeId(uuid::Uuid::from_u128(2));
        let number = lane.create_volume(id, options.volume_bytes).await.expect("there is space");
        let volume = lane.disk(number, 4096);
        run(&env, volume.clone(), CASES[0], &options).await;
        let blocks = options.volume_bytes / 4096;
        overwrite(&env, &volume, (blocks, options.overwrites), skew).await;
        written.set(0);
        let (begun, before) = (Instant::now(), lane.activity());
        overwrite(&env, &volume, (blocks, options.overwrites), skew).await;
        let host = blocks * options.overwrites * 4096;
        println!(
            "{percent} % full, {name}: write amplification {:.2}, host throughput {:.0} MB/s",
            written.get() as f64 / host as f64,
            host as f64 / 1e6 / begun.elapsed().as_secs_f64(),
        );
        let after = lane.activity();
        println!(
            "  {:.2} blocks and pages relocated per block, {} full and {} incremental checkpoints, {} segments compacted, {} of them empty",
            (after.relocated - before.relocated) as f64 / (blocks * options.overwrites) as f64,
            after.checkpoints - before.checkpoints,
            after.incremental_checkpoints - before.incremental_checkpoints,
            after.victims + after.empty_victims - before.victims - before.empty_victims,
            after.empty_victims - before.empty_victims,
        );
        let _ = lane.close().await;
    }
}

/// Returns the default lane configuration, scaled down to the volume's size if `--as-of` is given.
fn scaled(options: &Options) -> LaneConfig {
    let defaults = LaneConfig::default();
    let Some(as_of) = options.as_of_bytes else { return defaults };
    let part = |of: u64| of * (options.volume_bytes >> 20) / (as_of >> 20);
    LaneConfig {
        checkpoint_bytes: part(defaults.checkpoint_bytes),
        checkpoint_bytes_max: part(defaults.checkpoint_bytes_max),
        leaves_max: part(defaults.leaves_max as u64) as usize,
        delta_bytes_max: part(defaults.delta_bytes_max as u64) as usize,
        ..defaults
    }
}

/// Issues `blocks` * `times` random single-block writes at queue depth 64.
async fn overwrite<D: Disk + Clone>(
    env: &ReactorEnv,
    disk: &D,
    (blocks, times): (u64, u64),
    skew: Option<f64>,
) {
    let zipf = skew.map(|skew| Rc::new(Zipf::new(blocks, skew)));
    let (left, live) = (Rc::new(Cell::new(blocks * times)), Rc::new(Cell::new(64)));
    let data = pattern(env, 4096).await;
    for _ in 0..64 {
        let (env, disk, data, zipf) = (env.clone(), disk.clone(), data.clone(), zipf.clone());
        let (left, live, task_env) = (Rc::clone(&left), Rc::clone(&live), env.clone());
        env.spawn(async move {
            while left.get() > 0 {
                left.set(left.get() - 1);
                let block = match &zipf {
                    Some(zipf) => zipf.draw(task_env.random_u64()),
                    None => task_env.random_below(blocks),
                };
                disk.write(block * 4096, data.clone(), Durability::Fua)
                    .await
                    .expect("the device I/O succeeds");
            }
            live.set(live.get() - 1);
        });
    }
    while live.get() > 0 {
        ashlar_env::spawn::yield_now().await;
    }
}

/// A Zipfian generator: rank k has a probability proportional to 1 / k^s (Gray et al., "Quickly Generating
/// Billion-Record Synthetic Databases", SIGMOD 1994, section 3.2). Ranks are then scattered over the volume.
struct Zipf {
    count: u64,
    alpha: f64,
    eta: f64,
    zeta: f64,
    second: f64,
}

impl Zipf {
    fn new(count: u64, skew: f64) -> Self {
        let sum = |count: u64| (1..=count).map(|k| (k as f64).powf(-skew)).sum::<f64>();
        let zeta = sum(count);
        let alpha = 1.0 / (1.0 - skew);
        let eta = (1.0 - (2.0 / count as f64).powf(1.0 - skew)) / (1.0 - sum(2) / zeta);
        Self { count, alpha, eta, zeta, second: 1.0 + 0.5f64.powf(skew) }
    }

    fn draw(&self, random: u64) -> u64 {
        let u = (random >> 11) as f64 / (1u64 << 53) as f64;
        let scaled = u * self.zeta;
        let rank = if scaled < 1.0 {
            0
        } else if scaled < self.second {
            1
        } else {
            (self.count as f64 * (self.eta * u - self.eta + 1.0).powf(self.alpha)) as u64
        };
        // Multiplying by an odd number permutes the 64-bit integers; after the modulo it is nearly a
        // permutation.
        rank.min(self.count - 1).wrapping_mul(0x9E37_79B9_7F4A_7C15) % self.count
    }
}
