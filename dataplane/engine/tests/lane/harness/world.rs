//! The test environment: a simulated node with one or more disks, and lanes on them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::{Chunks, Reserve, StoreError, StoreNumbers};
use ashlar_engine::encryption::XtsKey;
use ashlar_engine::ids::{
    ChunkId, DeviceClass, Epoch, LaneId, LaneKey, SegmentId, SegmentKind, SegmentSecret,
};
use ashlar_engine::lane::{DefragmentationConfig, Lane, LaneConfig, LaneError, Recovery, Stores};
use ashlar_engine::log::{Commit, Coordinator, Doubt, Inventory, LaneRecord, LocalCoordinator, LogConfig};
use ashlar_engine::map::Shape;
use ashlar_engine::remote::{AnyPool, AnyStore, PoolServer};
use ashlar_engine::store::pool::Pool;
use ashlar_engine::store::{ChunkStore, Driver, FormatOptions, OpenError, StoreMessage, reserve_slots};
use ashlar_engine::stripe::Code;
use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::{Clock, Rng, Spawn};
use ashlar_sim::{Control, Crash, DiskGeometry, DiskId, NodeId, SimEnv};
use uuid::Uuid;

use crate::harness::faulty_disk::{DiskState, FaultSchedule, TestDisk};

pub type Store = AnyStore<SimEnv, TestDisk>;
pub type SimLane = Lane<SimEnv, Store>;

/// Number of reactors per node. Reactor 0 has the pool.
pub const REACTORS: u16 = 3;

thread_local! {
    static LANE_REACTOR: Cell<u16> = const { Cell::new(0) };
}

/// Runs `test` with the lanes of every `World` placed on `reactor`.
pub fn on_reactor<T>(reactor: u16, test: impl FnOnce() -> T) -> T {
    LANE_REACTOR.set(reactor);
    let result = test();
    LANE_REACTOR.set(0);
    result
}

const CLUSTER: Uuid = Uuid::from_u128(99);

fn device_of(disk: u16) -> Uuid {
    Uuid::from_u128(1 + u128::from(disk))
}

pub const LANE: LaneId = LaneId { key: LaneKey(0x11), index: 0 };

/// Allocates all slots that a checkpoint may take to another lane.
pub async fn take_all_slots(chunks: &impl Chunks) -> Vec<ChunkId> {
    take_slots(chunks, LaneId { key: LaneKey(0x99), index: 0 }, SegmentKind::Checkpoint, Reserve::FreeingGc)
        .await
}

/// Allocates all slots that chunks of `kind` may take of `reserve` to `lane`, which must be in its first epoch, and does not list them.
pub async fn take_slots(
    chunks: &impl Chunks,
    lane: LaneId,
    kind: SegmentKind,
    reserve: Reserve,
) -> Vec<ChunkId> {
    let mut taken = Vec::new();
    for segment in (100_000 + chunks.list(Some(lane.key)).len() as u64..).map(SegmentId) {
        let id = ChunkId::original(lane, segment, kind, 0);
        let created = chunks.create_reserved(id, Epoch(1), SegmentSecret::NONE, reserve).await.map(drop);
        if created == Err(StoreError::Full) {
            break;
        }
        created.unwrap();
        taken.push(id);
    }
    taken
}

/// Returns a configuration with sizes so small that checkpoints, compaction and eviction happen often.
pub fn tiny(seed: u64) -> LaneConfig {
    let log = LogConfig {
        window: 1 + (seed % 4) as usize,
        record_bytes_max: 12 << 10,
        zero_copy_bytes_min: 8 << 10,
        ..LogConfig::default()
    };
    LaneConfig {
        log,
        shape: Shape::new(2 + (seed % 3) as u32).unwrap(),
        checkpoint_bytes: 48 << 10,
        checkpoint_bytes_max: 160 << 10,
        leaves_max: 4,
        scratch_bytes: 8 << 20,
        batch_bytes: 16 << 10,
        delta_bytes_max: [400, 4 << 10, 64 << 10][(seed % 3) as usize],
        slots_per_stream: 32,
        relocated_ratio_max: (seed % 2) as usize * 2,
        table_bytes_max: [1500, 4 << 20, 400, 4 << 20][(seed / 2 % 4) as usize],
        recent_segments: [2, 0, 4096][(seed % 3) as usize],
        slice_items: [3, 512, 7][(seed / 4 % 3) as usize],
        free_share_min: 64,
        victims_max: 4,
        encode_delay: Duration::from_millis(5),
        ..LaneConfig::default()
    }
}

/// Returns [`tiny`], for 3 of 5 seeds with ranges so small that any read of a random workload may cause a rewrite.
pub fn tiny_defragmenting(seed: u64) -> LaneConfig {
    let defragmentation = DefragmentationConfig { range_blocks: 4, fragments_min: 2, ..Default::default() };
    if seed % 5 < 3 { LaneConfig { defragmentation, ..tiny(seed) } } else { tiny(seed) }
}

/// A coordinator with random latency, whose commits survive crashes.
struct SlowCoordinator {
    env: SimEnv,
    inner: LocalCoordinator,
    key: Option<XtsKey>,
}

async fn simulate_latency(env: SimEnv) {
    let time = Duration::from_micros(env.random_below(2000));
    env.sleep_until(env.now().plus(time)).await;
}

impl SlowCoordinator {
    fn request<T: 'static>(&self, apply: impl FnOnce(&LocalCoordinator) -> Commit<T> + 'static) -> Commit<T> {
        let (env, inner) = (self.env.clone(), self.inner.clone());
        Box::pin(async move {
            simulate_latency(env.clone()).await;
            let done = apply(&inner).await;
            simulate_latency(env).await;
            done
        })
    }
}

impl Coordinator for SlowCoordinator {
    fn issue_epoch(&self, lane: LaneId, above: Epoch) -> Commit<Epoch> {
        self.request(move |inner| inner.issue_epoch(lane, above))
    }

    fn reserve_segments(&self, lane: LaneId, epoch: Epoch, first: SegmentId) -> Commit<Range<u64>> {
        self.request(move |inner| inner.reserve_segments(lane, epoch, first))
    }

    fn newest_epoch(&self, lane: LaneId) -> Option<Epoch> {
        self.inner.newest_epoch(lane)
    }

    fn commit(&self, lane: LaneId, record: LaneRecord) -> Commit<()> {
        self.request(move |inner| inner.commit(lane, record))
    }

    fn record(&self, lane: LaneId) -> Option<LaneRecord> {
        self.inner.record(lane)
    }

    fn required_objects(&self, lane: LaneId) -> ashlar_engine::log::Objects {
        self.inner.required_objects(lane)
    }

    fn doubt(&self, lane: LaneId) -> Option<Doubt> {
        self.inner.doubt(lane)
    }

    fn end_doubt(&self, lane: LaneId, epoch: Epoch) -> Commit<()> {
        self.request(move |inner| inner.end_doubt(lane, epoch))
    }

    fn data_key(&self, _: LaneId) -> Result<Option<XtsKey>, String> {
        Ok(self.key.clone())
    }
}

#[derive(Clone)]
pub struct World {
    pub control: Control,
    pub node: NodeId,
    pub disks: Vec<DiskId>,
    pub fault_schedule: Rc<FaultSchedule>,
    /// The injected faults of each disk.
    pub disk_states: Vec<Rc<DiskState>>,
    /// Disks that are missing when the stores are opened.
    pub absent: Rc<RefCell<BTreeSet<usize>>>,
    /// Replacement disks that have not been formatted yet.
    blank: Rc<RefCell<BTreeSet<usize>>>,
    /// The identity of the device on each disk.
    devices: Rc<RefCell<Vec<Uuid>>>,
    /// Number of replicas of each segment.
    pub replicas: usize,
    /// The erasure codes that the lane may use. If there are none, it has no store for shards.
    pub codes: Vec<Code>,
    /// The erasure code that is set whenever the lane is opened.
    pub code: Rc<Cell<Option<Code>>>,
    pub commits: LocalCoordinator,
    /// The key of all lanes, if they are encrypted.
    pub key: Option<XtsKey>,
    pub config: LaneConfig,
    pub slot_bytes: u32,
    /// If true, an unreadable store is skipped, as on a real node.
    pub may_be_unreadable: bool,
    /// True if the lane is verified concurrently with its writers.
    pub verifies: bool,
    /// True if the administrator restores any snapshot, deletes those with clones, and flattens.
    pub branches: bool,
    /// Counter for allocating writer ids.
    pub next_writer: Rc<Cell<u32>>,
    /// The reactor that runs lanes and hosts.
    pub reactor: u16,
    /// True if the disks are spread over all reactors although the lanes of this view are on reactor 0. They always
    /// are if the lanes are on another one.
    pub is_spread: bool,
    /// Each reactor's part in the last pool, if its disks are spread.
    reactors: Rc<RefCell<Vec<Reactor>>>,
}

struct Reactor {
    driver: Rc<Driver<SimEnv, TestDisk>>,
    pool: AnyPool<SimEnv, TestDisk>,
    /// Disk `at` has the driver of the reactor whose `turn` is `at` modulo their number.
    turn: usize,
}

impl World {
    pub fn new(control: &Control, config: LaneConfig, geometry: DiskGeometry) -> Self {
        Self::with_disks(control, config, &[geometry])
    }

    pub fn with_disks(control: &Control, config: LaneConfig, disks: &[DiskGeometry]) -> Self {
        let node = control.node("node", REACTORS);
        let disks: Vec<_> = disks.iter().map(|geometry| control.disk("disk", *geometry)).collect();
        Self {
            control: control.clone(),
            node,
            fault_schedule: Rc::default(),
            disk_states: disks.iter().map(|_| Rc::default()).collect(),
            absent: Rc::default(),
            blank: Rc::default(),
            devices: Rc::new(RefCell::new(disks.iter().map(|disk| device_of(disk.0)).collect())),
            replicas: 1,
            codes: Vec::new(),
            code: Rc::default(),
            commits: LocalCoordinator::default(),
            key: None,
            disks,
            config,
            slot_bytes: 64 << 10,
            may_be_unreadable: false,
            verifies: false,
            branches: false,
            next_writer: Rc::default(),
            reactor: LANE_REACTOR.get(),
            is_spread: false,
            reactors: Rc::default(),
        }
    }

    /// Encrypts the lanes for 2 of 7 seeds. That draws no random number, and changes the size of no I/O.
    pub fn encrypt_some_seeds(&mut self, seed: u64) {
        self.key = matches!(seed % 7, 3 | 4).then(|| XtsKey::derive(&seed.to_le_bytes()));
    }

    /// Copies this world into another simulation: a node that has not started, with the current disk
    /// contents.
    pub fn copy_to(&self, control: &Control) -> Self {
        let mut copy = Self::with_disks(control, self.config, &[]);
        for (disk, device) in self.disks.iter().zip(&*self.devices.borrow()) {
            let image = self.control.image(*disk);
            copy.disks.push(control.disk_from("disk", DiskGeometry::of_bytes(image.size_bytes), &image));
            copy.disk_states.push(Rc::default());
            copy.devices.borrow_mut().push(*device);
        }
        copy.absent.borrow_mut().clone_from(&self.absent.borrow());
        copy.replicas = self.replicas;
        copy.key.clone_from(&self.key);
        copy.codes.clone_from(&self.codes);
        copy.code.set(self.code.get());
        copy.may_be_unreadable = self.may_be_unreadable;
        copy.commits = LocalCoordinator::with_records(self.commits.records());
        copy.reactor = 0;
        copy
    }

    /// Returns the environment of the reactor that runs lanes and hosts.
    pub fn env(&self) -> SimEnv {
        self.control.env(self.node, self.reactor)
    }

    /// Returns the environment of the reactor that has the pool.
    fn disk_env(&self) -> SimEnv {
        self.control.env(self.node, 0)
    }

    /// Returns a view of this node with lanes and hosts on `reactor`.
    pub fn on(&self, reactor: u16) -> Self {
        Self { reactor, ..self.clone() }
    }

    pub fn disk(&self, at: usize) -> TestDisk {
        self.disk_on(at, self.disk_env())
    }

    /// Opens disk `at` on the reactor of `env`.
    pub fn disk_on(&self, at: usize, env: SimEnv) -> TestDisk {
        let (fault_schedule, disk_state) =
            (Rc::clone(&self.fault_schedule), Rc::clone(&self.disk_states[at]));
        TestDisk { disk: env.open_disk(self.disks[at]), node: self.node, env, fault_schedule, disk_state }
    }

    /// Crashes the node if it is still up, and restarts it.
    pub fn restart(&self, how: Crash) {
        if self.control.is_up(self.node) {
            self.control.crash(self.node, how);
        }
        self.control.restart(self.node);
        self.fault_schedule.injected.set(None);
        self.fault_schedule.is_dead.set(false);
    }

    pub fn coordinator(&self) -> Rc<dyn Coordinator> {
        Rc::new(SlowCoordinator { env: self.env(), inner: self.commits.clone(), key: self.key.clone() })
    }

    /// Returns the stores of [`LANE`] in `pool`, local or remote depending on the lane's reactor.
    pub async fn lane_stores(&self, pool: Pool<SimEnv, TestDisk>) -> Vec<Store> {
        let pool = if self.reactor == 0 { AnyPool::Local(pool) } else { self.remote() };
        stores_in(&pool, LANE, self.replicas).await
    }

    /// Creates an empty pool. If its disks are to be spread, connects the node's reactors to it.
    fn new_pool(&self) -> Pool<SimEnv, TestDisk> {
        self.reactors.take();
        if self.reactor == 0 && !self.is_spread {
            return Pool::new(&self.disk_env(), CLUSTER);
        }
        let (mut pool, first_turn) = (None, self.disk_env().random_below(REACTORS.into()) as usize);
        for (at, end) in (0..).zip(self.control.mesh::<StoreMessage>(self.node)) {
            let env = self.control.env(self.node, at);
            let driver = Driver::new(&env, &end, ReactorId(0));
            let own_pool = (at == 0).then(|| Pool::with_driver(Rc::clone(&driver), CLUSTER));
            let server = own_pool.clone().map(|pool| PoolServer::start(&env, pool, |_| Epoch(0)));
            pool = pool.or(own_pool.clone());
            self.reactors.borrow_mut().push(Reactor {
                driver: Rc::clone(&driver),
                pool: own_pool.map_or_else(|| AnyPool::remote(&env, &driver), AnyPool::Local),
                turn: (first_turn + usize::from(at)) % usize::from(REACTORS),
            });
            env.spawn(async move {
                let _server = server;
                loop {
                    driver.handle_message(std::future::poll_fn(|cx| end.poll_recv(cx)).await.1);
                }
            });
        }
        pool.expect("there is a reactor")
    }

    /// Returns the reactor that drives disk `at`, and its environment.
    fn driver_of(&self, at: usize) -> (usize, SimEnv) {
        let reactors = self.reactors.borrow();
        let reactor = reactors.iter().position(|it| it.turn == at % reactors.len()).unwrap_or(0);
        (reactor, self.control.env(self.node, reactor as u16))
    }

    /// Returns the last pool, whose disks must be spread, as the lanes' reactor reaches it.
    pub fn remote(&self) -> AnyPool<SimEnv, TestDisk> {
        self.reactors.borrow()[usize::from(self.reactor)].pool.clone()
    }

    async fn register_remote(&self, lane: LaneId) -> Vec<Store> {
        stores_in(&self.remote(), lane, self.replicas).await
    }

    /// Returns the stores for `lane`, which shares its disks with [`LANE`]. `stores` are the stores of the
    /// latter.
    async fn stores_for(&self, stores: &[Store], lane: LaneId) -> Vec<Store> {
        if self.reactor == 0 || lane == LANE { stores.to_vec() } else { self.register_remote(lane).await }
    }

    /// Adds the stores for the shards of `lane` to its `replicas`, if it may have any.
    async fn with_shards(&self, replicas: Vec<Store>, lane: LaneId) -> Stores<Store> {
        let Some(count) = self.codes.iter().map(|code| code.shards()).max() else { return replicas.into() };
        let pool = match &replicas[0] {
            AnyStore::Local(store) => AnyPool::Local(store.pool().clone()),
            _ => self.remote(),
        };
        let (shards, stores) = (stores_in(&pool, lane.shards(), count).await, Stores::from(replicas));
        let node = stores.layout.stores[0].nodes[0];
        Stores { layout: stores.layout.with_shards_on(vec![node; count]), shards, ..stores }
    }

    /// Formats all disks and returns the stores of [`LANE`].
    pub async fn format(&self) -> Vec<Store> {
        self.lane_stores(self.format_pool().await).await
    }

    pub async fn format_pool(&self) -> Pool<SimEnv, TestDisk> {
        let pool = self.new_pool();
        for at in 0..self.disks.len() {
            self.add(&pool, at, self.format_disk(at).await).await;
        }
        pool
    }

    async fn format_disk(&self, at: usize) -> ChunkStore<SimEnv, TestDisk> {
        let device = self.devices.borrow()[at];
        let options = FormatOptions {
            slot_bytes: self.slot_bytes,
            fence_entries: 4,
            ..FormatOptions::new(device, CLUSTER)
        };
        let (_, env) = self.driver_of(at);
        let store = ChunkStore::format(env.clone(), self.disk_on(at, env), options).await;
        store.expect("the disk is blank")
    }

    /// Replaces disk `at` with a blank device, which the next startup formats.
    pub fn replace(&self, at: usize) {
        self.control.replace_disk(self.disks[at]);
        self.blank.borrow_mut().insert(at);
        let mut devices = self.devices.borrow_mut();
        devices[at] = Uuid::from_u128(devices[at].as_u128() + 1000);
    }

    async fn open_disk(&self, at: usize) -> Result<ChunkStore<SimEnv, TestDisk>, OpenError> {
        let (_, env) = self.driver_of(at);
        ChunkStore::open(env.clone(), self.disk_on(at, env)).await
    }

    /// Adds the store of disk `at` to the last pool, and lets the other reactors read that disk.
    async fn add(&self, pool: &Pool<SimEnv, TestDisk>, at: usize, store: ChunkStore<SimEnv, TestDisk>) {
        store.set_reserve(reserve_slots(store.info().slots));
        let (mut driver, (own, _)) = (Rc::clone(pool.driver()), self.driver_of(at));
        for (number, reactor) in self.reactors.borrow().iter().enumerate() {
            if number == own {
                driver = Rc::clone(&reactor.driver);
            } else {
                let disk = self.disk_on(at, self.control.env(self.node, number as u16));
                reactor.driver.set_read_handle(store.device(), Some(disk));
            }
        }
        pool.adopt(driver.attach(store), DeviceClass::SSD).await.expect("the disks have the same geometry");
    }

    pub async fn create(&self, stores: &[Store]) -> SimLane {
        self.create_lane(stores, LANE).await
    }

    pub async fn create_lane(&self, stores: &[Store], lane: LaneId) -> SimLane {
        let stores = self.with_shards(self.stores_for(stores, lane).await, lane).await;
        let created = Lane::create_with(self.env(), stores, lane, self.coordinator(), self.config).await;
        created.inspect(|lane| self.set_code(lane)).expect("there is space")
    }

    pub fn set_code(&self, lane: &SimLane) {
        if !self.codes.is_empty() {
            lane.set_erasure_code(self.code.get());
        }
    }

    pub async fn open_lane(&self, stores: &[Store], lane: LaneId) -> Result<SimLane, LaneError> {
        let stores = self.stores_for(stores, lane).await;
        Lane::open_with(self.env(), stores, lane, self.coordinator(), self.config).await.map(|(lane, _)| lane)
    }

    /// Opens the disks as at startup and returns the stores of [`LANE`].
    pub async fn stores(&self) -> Vec<Store> {
        self.lane_stores(self.open_pool().await).await
    }

    pub async fn open_pool(&self) -> Pool<SimEnv, TestDisk> {
        let pool = self.new_pool();
        for at in 0..self.disks.len() {
            if self.blank.borrow_mut().remove(&at) {
                self.add(&pool, at, self.format_disk(at).await).await;
            } else if !self.absent.borrow().contains(&at) {
                match self.open_disk(at).await {
                    Ok(store) => self.add(&pool, at, store).await,
                    Err(_) if self.may_be_unreadable => self.control.marks().hit("a store was unreadable"),
                    Err(error) => panic!("the store was formatted: {error}"),
                }
            }
        }
        self.take_inventory(&pool);
        pool
    }

    /// Tells `pool` whether it has all devices, as a node does whenever they change.
    pub fn take_inventory(&self, pool: &Pool<SimEnv, TestDisk>) {
        let is_partial = pool.devices().len() < self.disks.len();
        pool.set_inventory_source(move || {
            Some(if is_partial { Inventory::Partial } else { Inventory::Complete })
        });
    }

    /// Returns disk `at`, which was absent, to `pool` while [`LANE`] is open.
    pub async fn rejoin(&self, pool: &Pool<SimEnv, TestDisk>, at: usize) {
        self.absent.borrow_mut().remove(&at);
        let store = self.open_disk(at).await.expect("the store was formatted");
        self.add(pool, at, store).await;
        self.take_inventory(pool);
    }

    pub async fn open(&self) -> Result<(SimLane, Recovery), LaneError> {
        let pool = self.open_pool().await;
        self.open_on(&pool).await
    }

    /// Opens the lane on the stores of `pool`.
    pub async fn open_on(&self, pool: &Pool<SimEnv, TestDisk>) -> Result<(SimLane, Recovery), LaneError> {
        let stores = self.with_shards(self.lane_stores(pool.clone()).await, LANE).await;
        let opened = Lane::open_with(self.env(), stores, LANE, self.coordinator(), self.config).await;
        opened.inspect(|(lane, _)| self.set_code(lane))
    }
}

/// Returns the first `count` stores of `lane`, which are all in `pool`.
pub async fn stores_in(pool: &AnyPool<SimEnv, TestDisk>, lane: LaneId, count: usize) -> Vec<Store> {
    let mut stores = Vec::new();
    for number in 0..count as u8 {
        stores.push(pool.store(lane, number, StoreNumbers::first(count), None).await);
    }
    stores
}
