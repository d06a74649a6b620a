//! Measures the cost of reaching devices by message: compares a group on the devices' reactor with a remote
//! one.
//!
//! `cargo bench --profile dist -p ashlar-perf --bench engine -- reactors [--seconds N]`
//!
//! Prints the kIOPS of a volume on a memory device for a lane that uses the pool directly (the single-reactor
//! baseline), a group on the pool's reactor, and a group on another reactor. `--test` runs only a smoke test.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::time::{Duration, Instant};

use ashlar_engine::ids::{Epoch, LaneId, LaneKey};
use ashlar_engine::lane::{Compression, Lane, LaneConfig};
use ashlar_engine::lane_set::LanePlacement;
use ashlar_engine::lane_set::LaneSet;
use ashlar_engine::log::LocalCoordinator;
use ashlar_engine::remote::{AnyPool, PoolServer};
use ashlar_engine::store::pool::ReplicaStore;
use ashlar_engine::store::{ChunkStore, Driver, FormatOptions, Pool, StoreMessage};
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::units::VolumeId;
use ashlar_env::{Env, Rng, Spawn};
use ashlar_runtime::{Device, MeshEnd, ReactorEnv, ReactorHandle};

use super::{Arguments, two_reactors, value};

const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(2));

/// The cases: name, whether it writes, I/O size in bytes, queue depth.
const CASES: [(&str, bool, usize, usize); 5] = [
    ("4 KiB random write, depth 32", true, 4096, 32),
    ("4 KiB random read, depth 1", false, 4096, 1),
    ("4 KiB random read, depth 32", false, 4096, 32),
    ("128 KiB random write, depth 8", true, 128 << 10, 8),
    ("128 KiB random read, depth 8", false, 128 << 10, 8),
];

type ReactorState = LaneSet<ReactorEnv, Device>;

thread_local! {
    static REACTOR_STATE: RefCell<Option<ReactorState>> = const { RefCell::new(None) };
    static SERVER: RefCell<Option<Rc<PoolServer<ReactorEnv, Device>>>> = const { RefCell::new(None) };
}

#[derive(Clone, Copy)]
struct Size {
    seconds: f64,
    volume_bytes: u64,
}

pub fn main(mut arguments: Arguments) {
    let mut size = Size { seconds: 1.0, volume_bytes: 256 << 20 };
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--seconds" => size.seconds = value(&mut arguments),
            "--test" => size = Size { seconds: 0.02, volume_bytes: 16 << 20 },
            _ => {}
        }
    }
    let Some(runtime) = two_reactors::<StoreMessage>() else { return };
    let [here, there] = runtime.reactors() else { unreachable!("two were started") };
    let direct = here.call(move |env, mesh| begin(env, mesh, size)).wait().expect("the reactor is running");
    there.call(|env, mesh| async move { join(&env, &mesh) }).wait().expect("the reactor is running");
    let (local, remote) = (measure(here, 7, size), measure(there, 8, size));
    println!("{:<32} {:>8} {:>8} {:>8}", "kIOPS", "pool", "local", "remote");
    for (at, (name, ..)) in CASES.iter().enumerate() {
        println!("{name:<32} {:>8.1} {:>8.1} {:>8.1}", direct[at], local[at], remote[at]);
    }
    runtime.shutdown();
}

/// Creates the pool and returns the kIOPS per case of a lane that uses it directly.
async fn begin(env: ReactorEnv, mesh: MeshEnd<StoreMessage>, size: Size) -> Vec<f64> {
    let pool = Pool::with_driver(start_driver(&env, &mesh), uuid::Uuid::nil());
    let groups = ReactorState::with_pool(env.clone(), AnyPool::Local(pool.clone()), LaneConfig::default());
    let options = FormatOptions::new(uuid::Uuid::from_u128(1), uuid::Uuid::nil());
    let device = Device::memory(size.volume_bytes * 8 + (2 << 30));
    let store = ChunkStore::format(env.clone(), device, options).await.expect("an empty device");
    groups.add(store).await.expect("the first one");
    SERVER.set(Some(PoolServer::start(&env, pool, |_| Epoch(0))));
    let stores = ReplicaStore::all(groups.pool(), 1);
    REACTOR_STATE.set(Some(groups));
    let id = LaneId { key: LaneKey(6), index: 0 };
    let lane = Lane::create(env.clone(), stores, id, LaneConfig::default()).await.expect("there is space");
    let number = lane.create_volume(VOLUME, size.volume_bytes).await.expect("there is space");
    let rates = run_all(&env, &lane.disk(number, 4096), size).await;
    lane.abandon().await;
    rates
}

/// Connects another reactor to the pool.
fn join(env: &ReactorEnv, mesh: &MeshEnd<StoreMessage>) {
    let pool = AnyPool::remote(env, &start_driver(env, mesh));
    REACTOR_STATE.set(Some(ReactorState::with_pool(env.clone(), pool, LaneConfig::default())));
}

fn start_driver(env: &ReactorEnv, mesh: &MeshEnd<StoreMessage>) -> Rc<Driver<ReactorEnv, Device>> {
    let driver = Driver::new(env, mesh, ReactorId(0));
    let (receiver, mesh) = (Rc::clone(&driver), mesh.clone());
    env.spawn(async move {
        loop {
            receiver.handle_message(poll_fn(|cx| mesh.poll_recv(cx)).await.1);
        }
    });
    driver
}

/// Creates a group on `reactor` and returns its kIOPS per case.
fn measure(reactor: &ReactorHandle<StoreMessage>, key: u64, size: Size) -> Vec<f64> {
    let run = reactor.call(move |env, _| async move {
        let groups = REACTOR_STATE.with_borrow(Clone::clone).expect("the reactor is set up");
        let key = LaneKey(key);
        groups.declare(key, LanePlacement::in_one_pool(1, Rc::new(LocalCoordinator::default())));
        groups
            .create_volume(key, VOLUME, size.volume_bytes, Compression::None)
            .await
            .expect("there is space");
        let disk = groups.disk(key, VOLUME, 4096).expect("the volume was created");
        let rates = run_all(&env, &disk, size).await;
        groups.delete_volume(key, VOLUME).await.expect("the device I/O succeeds");
        groups.reclaim_space(None).await;
        groups.take_offline(key).await;
        rates
    });
    run.wait().expect("the reactor is running")
}

async fn run_all<D: Disk + Clone>(env: &ReactorEnv, disk: &D, size: Size) -> Vec<f64> {
    let data = env.buffers().alloc(128 << 10).await.freeze();
    for start in (0..size.volume_bytes).step_by(data.len()) {
        disk.write(start, data.clone(), Durability::Fua).await.expect("the device I/O succeeds");
    }
    let mut rates = Vec::new();
    for (_, writes, bytes, depth) in CASES {
        rates.push(run(env, disk, writes, bytes, depth, size).await);
    }
    rates
}

/// Runs one case and returns its kIOPS.
async fn run<D: Disk + Clone>(
    env: &ReactorEnv,
    disk: &D,
    writes: bool,
    bytes: usize,
    depth: usize,
    size: Size,
) -> f64 {
    let (count, live) = (Rc::new(Cell::new(0u64)), Rc::new(Cell::new(depth)));
    let mut data = env.buffers().alloc(bytes).await;
    data.as_chunks_mut::<8>().0.iter_mut().for_each(|word| *word = env.random_u64().to_le_bytes());
    let (data, begun) = (data.freeze(), Instant::now());
    let end = begun + Duration::from_secs_f64(size.seconds);
    for _ in 0..depth {
        let (env_there, disk, data) = (env.clone(), disk.clone(), data.clone());
        let (count, live) = (Rc::clone(&count), Rc::clone(&live));
        env.spawn(async move {
            while Instant::now() < end {
                let start = env_there.random_below(size.volume_bytes / bytes as u64) * bytes as u64;
                if writes {
                    disk.write(start, data.clone(), Durability::Fua).await.expect("the device I/O succeeds");
                } else {
                    let buf = env_there.buffers().alloc(bytes).await;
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
    count.get() as f64 / begun.elapsed().as_secs_f64() / 1e3
}
