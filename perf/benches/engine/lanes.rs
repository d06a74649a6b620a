//! Compares a volume on one reactor with one striped over two, under load from both.
//!
//! `cargo bench --profile dist -p ashlar-perf --bench engine -- lanes [--seconds N] [--file PATH]`
//!
//! Prints the combined kIOPS of both reactors on a log-structured volume. The device is either memory, which
//! only one reactor accesses, or a file created at PATH, which both read. A file in `/dev/shm` shows the
//! CPU-bound rate. `--test` runs only a smoke test.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use ashlar_engine::ids::{Epoch, LaneKey};
use ashlar_engine::lane::{Compression, LaneConfig, VolumeDisk};
use ashlar_engine::lane_set::LanePlacement;
use ashlar_engine::lane_set::LaneSet;
use ashlar_engine::log::LocalCoordinator;
use ashlar_engine::remote::{AnyPool, AnyStore, PoolServer};
use ashlar_engine::store::{ChunkStore, Driver, FormatOptions, Pool, StoreMessage};
use ashlar_env::disk::Durability;
use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::reservation::HostId;
use ashlar_env::stripes::{Stripes, part_id};
use ashlar_env::units::{BlockRange, BlockSize, Lba, VolumeId};
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo};
use ashlar_env::{Buf, Env, Rng, Spawn, Volume};
use ashlar_runtime::{Device, MeshEnd, OpenDevice, OpenOptions, ReactorEnv, ReactorHandle};
use ashlar_volume::remote::Event;
use ashlar_volume::striped::{Components, assembly_pool, info_of};
use ashlar_volume::{
    BlockVolume, Exchange, OperationFuture, OperationResult, Remote, Reservations, Settings, Start, Striped,
    VolumeMessage, future_enum, scratch_pool,
};

use super::{Arguments, two_reactors, value};

const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(2));

/// The cases: name, whether it writes, blocks per I/O, queue depth per reactor.
const CASES: [(&str, bool, u64, usize); 4] = [
    ("4 KiB random read, depth 2 x 32", false, 1, 32),
    ("4 KiB random write, depth 2 x 32", true, 1, 32),
    ("128 KiB random read, depth 2 x 8", false, 32, 8),
    ("128 KiB random write, depth 2 x 8", true, 32, 8),
];

enum Message {
    Volume(VolumeMessage),
    Store(StoreMessage),
}

impl From<VolumeMessage> for Message {
    fn from(message: VolumeMessage) -> Self {
        Self::Volume(message)
    }
}

impl From<StoreMessage> for Message {
    fn from(message: StoreMessage) -> Self {
        Self::Store(message)
    }
}

impl TryFrom<Message> for VolumeMessage {
    type Error = Message;

    fn try_from(message: Message) -> Result<Self, Message> {
        match message {
            Message::Volume(message) => Ok(message),
            other => Err(other),
        }
    }
}

type LogDisk = VolumeDisk<ReactorEnv, AnyStore<ReactorEnv, Device>>;
type LaneLocation = (ReactorId, VolumeInfo);

/// A part of a volume, as one reactor reaches it.
#[derive(Clone)]
enum Part {
    Here(BlockVolume<ReactorEnv, LogDisk>),
    Remote(Remote<MeshEnd<Message>, Message>),
}

impl Start for Part {
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<> {
        future_enum!(Started { Here, Remote });
        match self {
            Self::Here(part) => Started::Here(part.start(issuer, operation)),
            Self::Remote(part) => Started::Remote(part.start(issuer, operation)),
        }
    }
}

impl Volume for Part {
    fn info(&self) -> VolumeInfo {
        match self {
            Self::Here(part) => part.info(),
            Self::Remote(part) => part.info(),
        }
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = OperationResult> + 'static {
        self.start(issuer, operation)
    }
}

/// A whole volume, as one reactor reaches it.
#[derive(Clone)]
enum Handle {
    OnePart(Part),
    Striped(Striped<ReactorEnv, Part>),
}

impl Handle {
    fn info(&self) -> VolumeInfo {
        match self {
            Self::OnePart(volume) => volume.info(),
            Self::Striped(volume) => volume.info(),
        }
    }

    fn execute(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<> {
        future_enum!(Started { OnePart, Striped });
        match self {
            Self::OnePart(volume) => Started::OnePart(volume.start(issuer, operation)),
            Self::Striped(volume) => Started::Striped(volume.start(issuer, operation)),
        }
    }
}

/// Per-reactor state: the engine, and the volume parts exported to other reactors.
#[derive(Clone)]
struct ReactorState {
    groups: LaneSet<ReactorEnv, Device>,
    exchange: Exchange<MeshEnd<Message>, Message, BlockVolume<ReactorEnv, LogDisk>>,
    parts: Rc<RefCell<Vec<BlockVolume<ReactorEnv, LogDisk>>>>,
    _server: Option<Rc<PoolServer<ReactorEnv, Device>>>,
}

thread_local! {
    static REACTOR_STATE: RefCell<Option<ReactorState>> = const { RefCell::new(None) };
}

fn reactor_state() -> ReactorState {
    REACTOR_STATE.with_borrow(Clone::clone).expect("the reactor is set up")
}

#[derive(Clone, Copy)]
struct Size {
    seconds: f64,
    volume_bytes: u64,
}

pub fn main(mut arguments: Arguments) {
    let mut size = Size { seconds: 1.0, volume_bytes: 512 << 20 };
    let mut file = None::<PathBuf>;
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--seconds" => size.seconds = value(&mut arguments),
            "--file" => file = arguments.next().map(PathBuf::from),
            "--test" => size = Size { seconds: 0.02, volume_bytes: 16 << 20 },
            _ => {}
        }
    }
    let Some(runtime) = two_reactors::<Message>() else { return };
    let size_bytes = size.volume_bytes * 4 + (2 << 30);
    let device = file.as_ref().map(|path| {
        OpenDevice::create(path, size_bytes, OpenOptions::default()).expect("the file does not exist yet")
    });
    for reactor in runtime.reactors() {
        let device = device.clone();
        let set_up = move |env: ReactorEnv, mesh| {
            let device = device.map(|device| device.attach(&env).expect("the reactor has a ring"));
            set_up(env, mesh, device, size_bytes)
        };
        reactor.call(set_up).wait().expect("the reactor is running");
    }
    let one = measure(&runtime.reactors()[..1], runtime.reactors(), 10, size);
    let two = measure(runtime.reactors(), runtime.reactors(), 20, size);
    println!("{:<36} {:>8} {:>8}", "kIOPS", "1 lane", "2 lanes");
    for (at, (name, ..)) in CASES.iter().enumerate() {
        println!("{name:<36} {:>8.1} {:>8.1}", one[at], two[at]);
    }
    runtime.shutdown();
    file.map(std::fs::remove_file);
}

/// Sets up one reactor's engine. The first reactor owns the devices.
async fn set_up(env: ReactorEnv, mesh: MeshEnd<Message>, device: Option<Device>, size_bytes: u64) {
    let exchange = Exchange::new(mesh.clone());
    let driver = Driver::new(&env, &mesh, ReactorId(0));
    let (groups, server) = if mesh.local_id() == ReactorId(0) {
        let pool = Pool::with_driver(Rc::clone(&driver), uuid::Uuid::nil());
        let groups = LaneSet::with_pool(env.clone(), AnyPool::Local(pool.clone()), LaneConfig::default());
        let options = FormatOptions::new(uuid::Uuid::from_u128(1), uuid::Uuid::nil());
        let device = device.unwrap_or_else(|| Device::memory(size_bytes));
        let store = ChunkStore::format(env.clone(), device, options).await.expect("an empty device");
        groups.add(store).await.expect("the first one");
        (groups, Some(PoolServer::start(&env, pool, |_| Epoch(0))))
    } else {
        driver.set_read_handle(uuid::Uuid::from_u128(1), device);
        (LaneSet::with_pool(env.clone(), AnyPool::remote(&env, &driver), LaneConfig::default()), None)
    };
    env.spawn(exchange.clone().run(move |event| {
        if let Event::Other(_, Message::Store(message)) = event {
            driver.handle_message(message);
        }
    }));
    REACTOR_STATE.set(Some(ReactorState { groups, exchange, parts: Rc::default(), _server: server }));
}

/// Creates a volume with parts on the reactors `on` and returns its kIOPS per case under load from `all`.
fn measure(
    on: &[ReactorHandle<Message>],
    all: &[ReactorHandle<Message>],
    first: u64,
    size: Size,
) -> Vec<f64> {
    let share = size.volume_bytes / on.len() as u64;
    let place = |(at, reactor): (usize, &ReactorHandle<Message>)| {
        let part = reactor.call(move |env, _| part(env, LaneKey(first + at as u64), at, share));
        (reactor.id(), part.wait().expect("the reactor is running"))
    };
    let locations: Vec<LaneLocation> = on.iter().enumerate().map(place).collect();
    let run = |case: usize| {
        let load = |reactor: &ReactorHandle<Message>| {
            let locations = locations.clone();
            reactor.call(move |env, mesh| async move {
                let volume = open_volume(&env, mesh.local_id(), &locations);
                if case == 0 {
                    fill(&env, &volume, mesh.local_id() == ReactorId(0)).await;
                }
                run(&env, &volume, CASES[case], size.seconds).await
            })
        };
        let loads: Vec<_> = all.iter().map(load).collect();
        loads.into_iter().map(|load| load.wait().expect("the reactor is running")).sum()
    };
    let rates = (0..CASES.len()).map(run).collect();
    for reactor in all {
        let clear = reactor.call(move |_, _| async move {
            let reactor_state = reactor_state();
            reactor_state.parts.borrow_mut().clear();
            for key in reactor_state.groups.open_lanes() {
                reactor_state.groups.take_offline(key).await;
            }
        });
        clear.wait().expect("the reactor is running");
    }
    let discard = all[0].call(move |_, _| async move {
        let groups = reactor_state().groups;
        for key in groups.stored_lanes() {
            groups.pool().discard(key, groups.pool().fence_of(key)).await.expect("the device I/O succeeds");
        }
    });
    discard.wait().expect("the reactor is running");
    rates
}

/// Creates one part of the volume on this reactor.
async fn part(env: ReactorEnv, key: LaneKey, at: usize, size_bytes: u64) -> VolumeInfo {
    let reactor_state = reactor_state();
    reactor_state.groups.declare(key, LanePlacement::in_one_pool(1, Rc::new(LocalCoordinator::default())));
    let made = reactor_state.groups.create_volume(key, VOLUME, size_bytes, Compression::None).await;
    made.expect("there is space");
    let disk = reactor_state.groups.disk(key, VOLUME, 4096).expect("the volume was created");
    let settings = Settings {
        id: part_id(VOLUME, at + key.0 as usize),
        block_size: BlockSize::B4096,
        read_only: false,
        reservations: Reservations::default().into(),
        scratch: scratch_pool(),
    };
    let part = BlockVolume::new(env, disk, settings, ashlar_volume::NoStore).expect("it has blocks");
    reactor_state.exchange.publish(part.clone());
    let info = part.info();
    reactor_state.parts.borrow_mut().push(part);
    info
}

/// Returns this reactor's handle for the volume.
fn open_volume(env: &ReactorEnv, here: ReactorId, locations: &[LaneLocation]) -> Handle {
    let reactor_state = reactor_state();
    let open_volume = |&(at, info): &LaneLocation| match reactor_state
        .parts
        .borrow()
        .iter()
        .find(|part| part.info().id == info.id)
    {
        Some(part) if at == here => Part::Here(part.clone()),
        _ => Part::Remote(reactor_state.exchange.remote(at, info)),
    };
    let mut parts: Vec<_> = locations.iter().map(open_volume).collect();
    if parts.len() == 1 {
        return Handle::OnePart(parts.remove(0));
    }
    let stripes = Stripes::of_blocks(parts.len(), BlockSize::B4096);
    let info =
        info_of(VOLUME, stripes.stripe_len(), &locations.iter().map(|(_, info)| *info).collect::<Vec<_>>());
    Handle::Striped(Striped::new(
        env.clone(),
        Components { info, stripes, parts, coordinator: None, assembly_pool: assembly_pool() },
    ))
}

const ISSUER: Issuer = Issuer::new(HostId([1; 16]), 1);

async fn data(env: &ReactorEnv, blocks: u64) -> Buf {
    let mut data = env.buffers().alloc((blocks << 12) as usize).await;
    data.as_chunks_mut::<8>().0.iter_mut().for_each(|word| *word = env.random_u64().to_le_bytes());
    data.freeze()
}

/// Writes one half of the volume. Each reactor fills a different half.
async fn fill(env: &ReactorEnv, volume: &Handle, first_half: bool) {
    let (data, half) = (data(env, 32).await, volume.info().blocks / 2);
    let start = if first_half { 0 } else { half };
    for first in (start..start + half).step_by(32) {
        let (range, data) = (BlockRange::new(Lba(first), 32).expect("the lane exists"), data.clone());
        let write = Operation::Write { range, data, durability: Durability::Fua };
        volume.execute(ISSUER, write).await.expect("the device I/O succeeds");
    }
}

/// Runs one case and returns its kIOPS.
async fn run(
    env: &ReactorEnv,
    volume: &Handle,
    (_, writes, blocks, depth): (&str, bool, u64, usize),
    seconds: f64,
) -> f64 {
    let (count, live) = (Rc::new(Cell::new(0u64)), Rc::new(Cell::new(depth)));
    let (data, begun) = (data(env, blocks).await, Instant::now());
    let end = begun + Duration::from_secs_f64(seconds);
    for _ in 0..depth {
        let (env_there, volume, data) = (env.clone(), volume.clone(), data.clone());
        let (count, live) = (Rc::clone(&count), Rc::clone(&live));
        env.spawn(async move {
            while Instant::now() < end {
                let first = env_there.random_below(volume.info().blocks / blocks) * blocks;
                let range = BlockRange::new(Lba(first), blocks).expect("the lane exists");
                let operation = if writes {
                    Operation::Write { range, data: data.clone(), durability: Durability::Fua }
                } else {
                    Operation::Read { range }
                };
                let done: Outcome = volume.execute(ISSUER, operation).await.expect("the device I/O succeeds");
                drop(done);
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
