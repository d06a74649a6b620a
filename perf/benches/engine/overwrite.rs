//! Measures throughput and latency per second during sustained random overwrites of a log-structured volume.
//! The volume fills a given share of its device, so that compaction and checkpoints run concurrently
//! throughout.
//!
//! `perf/overwrite [--seconds N] [--depth N] [--volume GiB] [--full PERCENT] [--device PATH | --sparse CACHE]
//! [--snapshot] [--svg FILE]`
//!
//! Prints one line per second and a summary, and plots the run to the `--svg` file. `--snapshot` takes a
//! snapshot after 1/3 of the run and deletes it after 2/3. `--test` runs only a smoke test.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::device::sparse::{FILL_PATTERN, SparseDisk};
use super::device::{NoDiscard, pattern, touched};
use super::plot::{self, Interval};
use super::{Arguments, one_reactor, value};
use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::{LaneId, LaneKey};
use ashlar_engine::lane::{Lane, LaneConfig};
use ashlar_engine::log::LocalCoordinator;
use ashlar_engine::store::reserve_slots;
use ashlar_engine::store::{ChunkStore, FormatOptions};
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::units::VolumeId;
use ashlar_env::{Buf, Clock, Env, Rng, Spawn};
use ashlar_runtime::{Device, OpenDevice, OpenOptions, ReactorEnv};
use hdrhistogram::Histogram;

const BLOCK_BYTES: u64 = 4096;
const FILL_BYTES: usize = 128 << 10;
const SLOT_BYTES: u64 = 16 << 20;
const LEAF_BYTES: usize = 8 << 10;
const LANE: LaneId = LaneId { key: LaneKey(1), index: 0 };

#[derive(Clone, Debug)]
struct Options {
    seconds: u64,
    depth: usize,
    volume_bytes: u64,
    full: u64,
    device: Option<String>,
    /// If set, uses a device that does not store host data, with a map cache of this many bytes.
    sparse: Option<usize>,
    snapshot: bool,
    svg: Option<String>,
}

/// Latency statistics of the writers.
struct LatencyRecorder {
    now: Histogram<u64>,
    all: Histogram<u64>,
    seconds: Vec<Interval>,
}

pub fn main(mut arguments: Arguments) {
    let mut options = Options {
        seconds: 60,
        depth: 32,
        volume_bytes: 1 << 30,
        full: 50,
        device: None,
        sparse: None,
        snapshot: false,
        svg: None,
    };
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--seconds" => options.seconds = value(&mut arguments),
            "--depth" => options.depth = value(&mut arguments),
            "--volume" => options.volume_bytes = value::<u64>(&mut arguments) << 30,
            "--full" => options.full = value::<u64>(&mut arguments).clamp(1, 90),
            "--device" => options.device = Some(value(&mut arguments)),
            "--sparse" => options.sparse = Some(value::<usize>(&mut arguments) << 20),
            "--snapshot" => options.snapshot = true,
            "--svg" => options.svg = Some(value(&mut arguments)),
            "--test" => options = Options { seconds: 1, volume_bytes: 64 << 20, full: 5, ..options },
            _ => {}
        }
    }
    let runtime = one_reactor(64 << 20);
    let reactor = runtime.reactors()[0].clone();
    let run = options.clone();
    let seconds = reactor.call(move |env, _| async move {
        let bytes = (run.volume_bytes * 100 / run.full).next_multiple_of(SLOT_BYTES);
        let coordinator = LocalCoordinator::default();
        let Some(cache_bytes) = run.sparse else {
            let device = NoDiscard(open(&env, &run, bytes).await, Rc::default());
            let data = pattern(&env, FILL_BYTES).await;
            return overwrite(env, device, coordinator, data, LaneConfig::default(), run).await;
        };
        let mut data = env.buffers().alloc(FILL_BYTES).await;
        data.as_chunks_mut().0.fill(FILL_PATTERN);
        let config = LaneConfig { leaves_max: cache_bytes / LEAF_BYTES, ..LaneConfig::default() };
        let device = SparseDisk::new(bytes);
        let seconds =
            overwrite(env.clone(), device.clone(), coordinator.clone(), data.freeze(), config, run).await;
        println!("{} MiB of the device stored in memory", device.stored_bytes() >> 20);
        start(env, device, coordinator, config).await;
        seconds
    });
    let seconds = seconds.wait().expect("the reactor is running");
    runtime.shutdown();
    if let Some(path) = &options.svg {
        let title = format!(
            "4 KiB random overwrites, depth {}, {} GiB on a device {} % full",
            options.depth,
            options.volume_bytes >> 30,
            options.full
        );
        std::fs::write(path, plot::svg(&title, &seconds)).expect("the plot can be written");
        println!("plot written to {path}");
    }
}

async fn open(env: &ReactorEnv, options: &Options, bytes: u64) -> Device {
    let Some(path) = &options.device else { return touched(Device::memory(bytes), env).await };
    let _ = std::fs::remove_file(path);
    let opened = OpenDevice::create(Path::new(path), bytes, OpenOptions::default()).expect("a file");
    opened.attach(env).expect("the reactor opens the device")
}

/// Measures the lane's recovery time after a simulated kill.
async fn start(env: ReactorEnv, device: SparseDisk, coordinator: LocalCoordinator, config: LaneConfig) {
    let begun = Instant::now();
    device.take_reads();
    let store = ChunkStore::open(env.clone(), device.clone()).await.expect("the store opens");
    store.set_reserve(reserve_slots(store.info().slots));
    let (lane, recovery) =
        Lane::open_with(env, vec![store], LANE, Rc::new(coordinator), config).await.expect("the lane opens");
    let (took, reads) = (begun.elapsed().as_secs_f64(), device.take_reads());
    println!(
        "recovered in {took:.1} s after {} reads of {} MiB, with {} operations since the last checkpoint",
        reads.count,
        reads.bytes >> 20,
        recovery.replayed
    );
    let _ = lane.close().await;
}

async fn overwrite<D: Disk + Clone>(
    env: ReactorEnv,
    device: D,
    coordinator: LocalCoordinator,
    data: Buf,
    config: LaneConfig,
    options: Options,
) -> Vec<Interval> {
    let formatting =
        FormatOptions { overwrite: true, ..FormatOptions::new(uuid::Uuid::from_u128(1), uuid::Uuid::nil()) };
    let store = ChunkStore::format(env.clone(), device, formatting).await.expect("an empty device");
    store.set_reserve(reserve_slots(store.info().slots));
    let lane = Lane::create_with(env.clone(), vec![store], LANE, Rc::new(coordinator), config)
        .await
        .expect("there is space");
    let volume = lane.create_volume(VolumeId(uuid::Uuid::from_u128(2)), options.volume_bytes).await;
    let disk = lane.disk(volume.expect("there is space"), BLOCK_BYTES as u32);
    let begun = Instant::now();
    for start in (0..options.volume_bytes).step_by(FILL_BYTES) {
        disk.write(start, data.clone(), Durability::Fua).await.expect("the device I/O succeeds");
    }
    println!("filled in {:.0} s", begun.elapsed().as_secs_f64());
    let tally =
        Rc::new(RefCell::new(LatencyRecorder { now: histogram(), all: histogram(), seconds: Vec::new() }));
    let live = Rc::new(Cell::new(options.depth));
    let end = Instant::now() + Duration::from_secs(options.seconds);
    let data = data.slice(0, BLOCK_BYTES as usize);
    for _ in 0..options.depth {
        let (disk, data, tally, live) = (disk.clone(), data.clone(), Rc::clone(&tally), Rc::clone(&live));
        let (env, blocks) = (env.clone(), options.volume_bytes / BLOCK_BYTES);
        env.clone().spawn(async move {
            let mut begun = Instant::now();
            while begun < end {
                let start = env.random_below(blocks) * BLOCK_BYTES;
                disk.write(start, data.clone(), Durability::Fua).await.expect("the device I/O succeeds");
                let ended = Instant::now();
                let took_ns = (ended - begun).as_nanos() as u64;
                tally.borrow_mut().now.saturating_record(took_ns);
                begun = ended;
            }
            live.set(live.get() - 1);
        });
    }
    if options.snapshot {
        env.spawn(snapshot(env.clone(), lane.clone(), Duration::from_secs(options.seconds) / 3));
    }
    let stall = watch(&env, &live);
    println!(
        "{:>6} {:>9} {:>9} {:>9} {:>9} {:>9}",
        "second", "kIOPS", "p50 us", "p99 us", "p99.9 us", "stall ms"
    );
    let mut next = env.now();
    while live.get() > 0 {
        next = next.plus(Duration::from_secs(1));
        env.sleep_until(next).await;
        tally.borrow_mut().close(stall.take());
    }
    tally.borrow().print_all(options.seconds);
    if options.sparse.is_some() {
        lane.abandon().await;
    } else {
        let _ = lane.close().await;
    }
    std::mem::take(&mut tally.borrow_mut().seconds)
}

/// Takes a snapshot after `pause`, deletes it after another `pause`, and times its reclamation.
async fn snapshot<C: Chunks>(env: ReactorEnv, lane: Lane<ReactorEnv, C>, pause: Duration) {
    env.sleep_until(env.now().plus(pause)).await;
    let number = lane.snapshot().await.expect("there is space");
    env.sleep_until(env.now().plus(pause)).await;
    let (begun, reclaimed) = (Instant::now(), lane.activity().snapshots_reclaimed);
    lane.delete_snapshot(number).await.expect("the lane exists");
    while lane.activity().snapshots_reclaimed == reclaimed {
        env.sleep_until(env.now().plus(Duration::from_millis(10))).await;
    }
    println!("the snapshot was reclaimed in {:.1} s", begun.elapsed().as_secs_f64());
}

/// Spawns a task that tracks the longest reactor stall since the returned cell was last reset.
fn watch(env: &ReactorEnv, live: &Rc<Cell<usize>>) -> Rc<Cell<Duration>> {
    let (live, stall) = (Rc::clone(live), Rc::new(Cell::new(Duration::ZERO)));
    let longest = Rc::clone(&stall);
    env.spawn(async move {
        let mut last = Instant::now();
        while live.get() > 0 {
            ashlar_env::spawn::yield_now().await;
            let now = Instant::now();
            longest.set(longest.get().max(now - last));
            last = now;
        }
    });
    stall
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000_000, 3).expect("valid bounds")
}

impl LatencyRecorder {
    /// Ends the current one-second interval and prints it.
    fn close(&mut self, stall: Duration) {
        let at = |part: f64| self.now.value_at_quantile(part) as f64 / 1e3;
        let second = Interval {
            count: self.now.len(),
            p50_us: at(0.5),
            p99_us: at(0.99),
            p999_us: at(0.999),
            stall_ms: stall.as_secs_f64() * 1e3,
        };
        if second.count > 0 || !self.seconds.is_empty() {
            second.print(&(self.seconds.len() + 1).to_string());
            self.seconds.push(second);
        }
        self.all.add(&self.now).expect("the same bounds");
        self.now.reset();
    }

    fn print_all(&self, seconds: u64) {
        let at = |part: f64| self.all.value_at_quantile(part) as f64 / 1e3;
        let count = self.all.len() / seconds.max(1);
        let stall_ms = self.seconds.iter().map(|second| second.stall_ms).fold(0.0, f64::max);
        Interval { count, p50_us: at(0.5), p99_us: at(0.99), p999_us: at(0.999), stall_ms }.print("all");
        println!("max latency {:.1} ms", self.all.max() as f64 / 1e6);
    }
}
