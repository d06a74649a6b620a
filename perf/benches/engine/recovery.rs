//! Measures a group's recovery time after its node was killed: the log tail after the last checkpoint is
//! read, verified and replayed.
//!
//! `cargo bench --profile dist -p ashlar-perf --bench engine -- recovery [--tail MiB] [--volume GiB] [--bytes N]
//! [--device PATH]`
//!
//! The options set the data written since the last checkpoint (default 256 MiB), the volume size (1 GiB), the
//! size of the random writes (4096 bytes) and the device file (memory if omitted). The writer is abandoned as
//! by `kill -9`: nothing is flushed or closed. `--test` runs only a smoke test.

use std::path::Path;
use std::rc::Rc;
use std::time::Instant;

use super::device::NoDiscard;
use super::{Arguments, one_reactor, value};
use ashlar_engine::chunks::Chunks;
use ashlar_engine::ids::{LaneId, LaneKey};
use ashlar_engine::lane::{Lane, LaneConfig};
use ashlar_engine::log::LocalCoordinator;
use ashlar_engine::store::reserve_slots;
use ashlar_engine::store::{ChunkStore, FormatOptions};
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::units::VolumeId;
use ashlar_env::{Env, Rng};
use ashlar_runtime::{Device, OpenDevice, OpenOptions, ReactorEnv};

const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(2));
const LANE: LaneId = LaneId { key: LaneKey(1), index: 0 };
const FILL_BYTES: usize = 128 << 10;
/// Number of most recent writes to read back.
const VERIFIED_WRITES: usize = 1000;

#[derive(Clone, Debug)]
struct Options {
    tail_bytes: u64,
    volume_bytes: u64,
    write_bytes: usize,
    device: Option<String>,
}

pub fn main(mut arguments: Arguments) {
    let mut options =
        Options { tail_bytes: 256 << 20, volume_bytes: 1 << 30, write_bytes: 4096, device: None };
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--tail" => options.tail_bytes = value::<u64>(&mut arguments) << 20,
            "--volume" => options.volume_bytes = value::<u64>(&mut arguments) << 30,
            "--bytes" => options.write_bytes = value(&mut arguments),
            "--device" => options.device = Some(value(&mut arguments)),
            "--test" => options = Options { tail_bytes: 4 << 20, volume_bytes: 16 << 20, ..options },
            _ => {}
        }
    }
    let runtime = one_reactor(64 << 20);
    let reactor = runtime.reactors()[0].clone();
    let run = reactor.call(move |env, _| async move { measure(env, options).await });
    run.wait().expect("the reactor is running");
    runtime.shutdown();
}

fn device(env: &ReactorEnv, options: &Options) -> NoDiscard {
    let bytes = options.volume_bytes + 2 * options.tail_bytes + (512 << 20);
    let Some(path) = &options.device else { return NoDiscard(Device::memory(bytes), Rc::default()) };
    let _ = std::fs::remove_file(path);
    let opened = OpenDevice::create(Path::new(path), bytes, OpenOptions::default()).expect("a file");
    NoDiscard(opened.attach(env).expect("the reactor opens the device"), Rc::default())
}

async fn measure(env: ReactorEnv, options: Options) {
    let device = device(&env, &options);
    let coordinator = LocalCoordinator::default();
    let written = write(&env, &device, &coordinator, &options).await;
    let begun = Instant::now();
    let store = ChunkStore::open(env.clone(), device).await.expect("the store opens");
    let store_ms = begun.elapsed().as_secs_f64() * 1e3;
    store.set_reserve(reserve_slots(store.info().slots));
    let opened =
        Lane::open_with(env.clone(), vec![store], LANE, Rc::new(coordinator), LaneConfig::default()).await;
    let (lane, recovery) = opened.expect("the lane opens");
    let all_ms = begun.elapsed().as_secs_f64() * 1e3;
    println!(
        "{} MiB in {} operations since the checkpoint: {all_ms:.0} ms, {store_ms:.0} ms of them for the store",
        options.tail_bytes >> 20,
        recovery.replayed
    );
    let volume = lane.number_of(VOLUME).expect("the volume exists");
    let disk = lane.disk(volume, 4096);
    for (start, word) in written.into_iter().rev().take(VERIFIED_WRITES) {
        let buf = disk.read(start, env.buffers().alloc(4096).await).await.expect("written data is readable");
        assert!(u64::from_le_bytes(buf[..8].try_into().expect("8 bytes")) >= word, "lost a write at {start}");
    }
    let _ = lane.close().await;
}

/// Fills a volume, checkpoints it, then writes the tail at random offsets. Returns each tail write's offset
/// and the ascending sequence number stored in its first bytes.
async fn write(
    env: &ReactorEnv,
    device: &NoDiscard,
    coordinator: &LocalCoordinator,
    options: &Options,
) -> Vec<(u64, u64)> {
    let formatting = FormatOptions::new(uuid::Uuid::from_u128(1), uuid::Uuid::nil());
    let store = ChunkStore::format(env.clone(), device.clone(), formatting).await.expect("an empty device");
    store.set_reserve(reserve_slots(store.info().slots));
    let no_checkpoints =
        LaneConfig { checkpoint_bytes: u64::MAX, checkpoint_bytes_max: u64::MAX, ..LaneConfig::default() };
    let lane =
        Lane::create_with(env.clone(), vec![store], LANE, Rc::new(coordinator.clone()), no_checkpoints)
            .await
            .expect("there is space");
    let volume = lane.create_volume(VOLUME, options.volume_bytes).await.expect("there is space");
    let disk = lane.disk(volume, 4096);
    let mut data = vec![0; FILL_BYTES.max(options.write_bytes)];
    for word in data.as_chunks_mut::<8>().0 {
        *word = env.random_u64().to_le_bytes();
    }
    for start in (0..options.volume_bytes).step_by(FILL_BYTES) {
        let mut buf = env.buffers().alloc(FILL_BYTES).await;
        buf.copy_from_slice(&data[..FILL_BYTES]);
        buf[..8].fill(0);
        disk.write(start, buf.freeze(), Durability::Fua).await.expect("the device I/O succeeds");
    }
    // A clean close writes a checkpoint, from which the next writer continues.
    lane.close().await.expect("there is space");
    let store = ChunkStore::open(env.clone(), device.clone()).await.expect("the store opens");
    store.set_reserve(reserve_slots(store.info().slots));
    let (lane, _) =
        Lane::open_with(env.clone(), vec![store], LANE, Rc::new(coordinator.clone()), no_checkpoints)
            .await
            .expect("the lane opens");
    let disk = lane.disk(lane.number_of(VOLUME).expect("the volume exists"), 4096);
    let bytes = options.write_bytes as u64;
    let mut written = Vec::new();
    for number in 1..=options.tail_bytes / bytes {
        let start = env.random_below(options.volume_bytes / bytes) * bytes;
        let mut buf = env.buffers().alloc(options.write_bytes).await;
        buf.copy_from_slice(&data[..options.write_bytes]);
        buf[..8].copy_from_slice(&number.to_le_bytes());
        disk.write(start, buf.freeze(), Durability::Fua).await.expect("the device I/O succeeds");
        written.push((start, number));
    }
    written
}
