//! Three nodes that each serve a pool of two devices, and have clients for the others. Reactor 0 has the pool and
//! the clients. Any reactor may receive a connection. Node 1 drives its devices on reactors 1 and 2, and the other nodes
//! drive one of theirs on reactor 0.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use ashlar_chunk_service::{Clients, serve, serve_pulls, services};
use ashlar_engine::chunks::{Chunks, Inventory};
use ashlar_engine::format::store::SLOT_HEADERS_BYTES;
use ashlar_engine::ids::{DeviceClass, Epoch};
use ashlar_engine::lane::{LaneConfig, RebuildBudget};
use ashlar_engine::lane_set::LaneSet;
use ashlar_engine::puller::Puller;
use ashlar_engine::remote::{AnyPool, PoolServer};
use ashlar_engine::store::{ChunkStore, Driver, FormatOptions, Pool, StoreMessage, reserve_slots};
use ashlar_env::timeout::within;
use ashlar_env::{Clock, Listener, Mesh, Net, ReactorId, Rng, Spawn};
use ashlar_peer::{
    Client, ClusterCa, ClusterId, Config, Encryption, Endpoint, Identity, JoinFuture, JoinRequest,
    Membership, NodeId, PrivateKey, Refusal,
};
use ashlar_sim::conformance::sleep;
use ashlar_sim::{Control, Crash, DiskGeometry, DiskId, Profile, Sim, SimDisk, SimEnv, SimMesh};
use uuid::Uuid;

pub const NODES: usize = 3;
pub const SLOT_BYTES: u32 = 128 << 10;
pub const CHUNK_BYTES: u32 = SLOT_BYTES - SLOT_HEADERS_BYTES;
pub const REACTORS: u16 = 4;
const PORT: u16 = 7000;

pub fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

struct Everyone;

impl Membership for Everyone {
    fn is_member(&self, _: NodeId) -> bool {
        true
    }

    fn is_key_of(&self, _: NodeId, _: &ashlar_peer::PublicKey) -> bool {
        true
    }

    fn join(&self, _: JoinRequest) -> JoinFuture<'_> {
        Box::pin(async { Err(Refusal::UnknownToken) })
    }
}

/// A node's view of the cluster. Nodes are numbered from 0.
#[derive(Clone)]
pub struct View {
    local: u64,
    machines: [ashlar_sim::NodeId; NODES],
    endpoint: Endpoint<SimEnv>,
    down: Rc<RefCell<BTreeSet<u64>>>,
}

impl ashlar_chunk_service::Cluster<SimEnv> for View {
    fn is_local(&self, node: u64) -> bool {
        node == self.local
    }

    fn is_down(&self, node: u64) -> bool {
        self.down.borrow().contains(&node)
    }

    fn connect(&self, node: u64) -> Option<Rc<Client<SimEnv>>> {
        let address = (self.machines[node as usize].ip(0), PORT).into();
        Some(Rc::new(self.endpoint.client(NodeId(node + 1), &[address], Encryption::Optional)))
    }
}

/// One run of a node's process.
pub struct Node {
    pub env: SimEnv,
    pub view: View,
    pub lanes: LaneSet<SimEnv, SimDisk>,
    pub clients: Rc<Clients<SimEnv>>,
    pub inventory: Rc<Cell<Option<Inventory>>>,
    /// The newest epoch that the node's control state knows of.
    pub epoch_min: Rc<Cell<Epoch>>,
    pub routing: Rc<Routing>,
    /// The budget of the pulls that it executes.
    pub budget: RebuildBudget,
    /// Indexed by reactor.
    pub drivers: Vec<Rc<Driver<SimEnv, SimDisk>>>,
    _server: Rc<PoolServer<SimEnv, SimDisk>>,
}

/// The way of a node's incoming requests.
#[derive(Default)]
pub struct Routing {
    /// The reactor for new connections. By default it is random.
    pub reactor: Cell<Option<u16>>,
    /// The links between reactors, as source and destination, on which no message arrives for now.
    pub held_links: RefCell<BTreeSet<(u16, u16)>>,
    /// The number of requests from other nodes.
    pub received: AtomicU64,
}

impl Node {
    pub fn pool(&self) -> &Pool<SimEnv, SimDisk> {
        self.lanes.pool()
    }

    /// Returns the stores of all reactors.
    pub fn stores(&self) -> Vec<ChunkStore<SimEnv, SimDisk>> {
        self.drivers.iter().flat_map(|driver| driver.stores()).collect()
    }
}

pub struct Cluster {
    pub control: Control,
    /// The environment of the test, which no fault affects.
    pub env: SimEnv,
    pub machines: [ashlar_sim::NodeId; NODES],
    pub disks: [[DiskId; 2]; NODES],
    nodes: RefCell<Vec<Rc<Node>>>,
    down: Rc<RefCell<BTreeSet<u64>>>,
}

/// Returns the UUID of a device.
pub fn device(node: usize, index: usize) -> Uuid {
    Uuid::from_u64_pair(node as u64 + 1, index as u64)
}

/// Returns the reactor that drives a device.
pub fn driver_of(node: usize, index: usize) -> u16 {
    (node + index) as u16 % 3
}

/// Runs `test` on a cluster whose devices are open.
pub fn run(seed: u64, test: impl AsyncFnOnce(&Cluster) + 'static) {
    run_with_slots(seed, 100, test);
}

/// Runs `test` on a cluster whose devices are open, and have about `slots` slots each.
pub fn run_with_slots(seed: u64, slots: u64, test: impl AsyncFnOnce(&Cluster) + 'static) {
    let sim = Sim::new(seed, Profile::fault_free());
    let control = sim.control();
    sim.goal_on(sim.node("test", 1), 0, move |env| async move {
        let machines = [(); NODES].map(|()| control.node("node", REACTORS));
        // The devices of node 2 have another alignment than the others.
        let disks = [512, 512, 4096].map(|block_bytes| {
            let geometry =
                DiskGeometry { block_bytes, ..DiskGeometry::of_bytes(slots * u64::from(SLOT_BYTES)) };
            [(); 2].map(|()| control.disk("disk", geometry))
        });
        let cluster =
            Cluster { control, env, machines, disks, nodes: RefCell::default(), down: Rc::default() };
        for index in 0..NODES {
            let node = cluster.start(index);
            cluster.nodes.borrow_mut().push(Rc::clone(&node));
            for (at, disk) in cluster.disks[index].iter().enumerate() {
                let options = FormatOptions::new(device(index, at), Uuid::nil());
                let options = FormatOptions { slot_bytes: SLOT_BYTES, ..options };
                let env = cluster.control.env(cluster.machines[index], driver_of(index, at));
                let store = ChunkStore::format(env.clone(), env.open_disk(*disk), options).await;
                cluster.add(index, driver_of(index, at), store.unwrap()).await;
            }
            node.inventory.set(Some(Inventory::Complete));
        }
        test(&cluster).await;
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

impl Cluster {
    pub fn node(&self, index: usize) -> Rc<Node> {
        Rc::clone(&self.nodes.borrow()[index])
    }

    /// Starts the process of a node, without devices.
    fn start(&self, index: usize) -> Rc<Node> {
        let key = |number: usize| PrivateKey::from_secret_bytes([number as u8; 32]);
        let (env, local) = (self.control.env(self.machines[index], 0), index as u64);
        let credentials =
            ClusterCa::create(ClusterId(1), key(NODES)).issue(NodeId(local + 1), &key(index).public_key());
        let config = Config {
            services: services(Encryption::Optional).into(),
            backoff: ms(10)..=ms(200),
            ..Config::default()
        };
        let identity = Identity::new(credentials, key(index)).unwrap();
        let (meshes, routing) =
            (self.control.mesh::<StoreMessage>(self.machines[index]), Rc::<Routing>::default());
        let (mut endpoints, mut drivers, budget) = (Vec::new(), Vec::new(), RebuildBudget::new(0));
        let view_from = |endpoint: &Endpoint<SimEnv>| View {
            local,
            machines: self.machines,
            endpoint: endpoint.clone(),
            down: Rc::clone(&self.down),
        };
        for mesh in meshes {
            let env = self.control.env(self.machines[index], mesh.local_id().0);
            let endpoint = Endpoint::new(env.clone(), &identity, Rc::new(Everyone), config.clone());
            let driver = Driver::new(&env, &mesh, ReactorId(0));
            endpoints.push((env.clone(), endpoint.clone()));
            drivers.push(Rc::clone(&driver));
            env.spawn(receive(env.clone(), mesh, Rc::clone(&driver), Rc::clone(&routing)));
            let pools = Rc::new(Clients::new(env.clone(), CHUNK_BYTES, view_from(&endpoint)));
            let puller =
                Puller { env: env.clone(), driver: Rc::clone(&driver), pools, budget: budget.clone() };
            let pulls = endpoint.clone();
            env.spawn(async move { serve_pulls(&pulls, &puller).await });
            let routing = Rc::clone(&routing);
            env.clone().spawn(async move { serve(&env, &endpoint, &driver, &routing.received).await });
        }
        let view = view_from(&endpoints[0].1);
        let pool = Pool::with_driver(Rc::clone(&drivers[0]), Uuid::nil());
        let config = LaneConfig { scrub_bytes_per_second: 0, ..LaneConfig::default() };
        let lanes = LaneSet::with_pool(env.clone(), AnyPool::Local(pool.clone()), config);
        let clients = Rc::new(Clients::new(env.clone(), CHUNK_BYTES, view.clone()));
        lanes.set_peer_pools(clients.clone());
        let (inventory, epoch_min) = (Rc::new(Cell::new(None)), Rc::new(Cell::new(Epoch(0))));
        let (source, min) = (Rc::clone(&inventory), Rc::clone(&epoch_min));
        pool.set_inventory_source(move || source.get());
        let server = PoolServer::start(&env, pool, move |_| min.get());
        Self::distribute(endpoints, Rc::clone(&routing));
        Rc::new(Node {
            env,
            view,
            lanes,
            clients,
            inventory,
            epoch_min,
            routing,
            budget,
            drivers,
            _server: server,
        })
    }

    /// Passes the connections of a node to its reactors.
    fn distribute(reactors: Vec<(SimEnv, Endpoint<SimEnv>)>, routing: Rc<Routing>) {
        let env = reactors[0].0.clone();
        let listener = env.listen(([0, 0, 0, 0], PORT).into()).unwrap();
        env.clone().spawn(async move {
            loop {
                let Ok((accepted, _)) = listener.accept().await else { continue };
                let reactor =
                    routing.reactor.get().unwrap_or_else(|| env.random_below(REACTORS.into()) as u16);
                let (env, endpoint) = &reactors[usize::from(reactor)];
                if let Ok(stream) = env.adopt(accepted) {
                    endpoint.accept(stream);
                }
            }
        });
    }

    /// Kills the process of a node and starts a new one, which has not opened its devices.
    pub fn restart(&self, index: usize) {
        self.control.crash(self.machines[index], Crash::Process);
        self.control.restart(self.machines[index]);
        let node = self.start(index);
        self.nodes.borrow_mut()[index] = node;
    }

    /// Opens a device and adds it to its node's pool. The inventory is complete once both are there.
    pub async fn open_device(&self, index: usize, at: usize) {
        self.open_device_on(index, at, driver_of(index, at)).await;
    }

    /// Opens a device like [`Self::open_device`], on the reactor `driver`.
    pub async fn open_device_on(&self, index: usize, at: usize, driver: u16) {
        let node = self.node(index);
        let env = self.control.env(self.machines[index], driver);
        let store = ChunkStore::open(env.clone(), env.open_disk(self.disks[index][at])).await;
        self.add(index, driver, store.unwrap()).await;
        node.inventory.set(Some(if node.pool().devices().len() == 2 {
            Inventory::Complete
        } else {
            Inventory::Partial
        }));
    }

    async fn add(&self, index: usize, driver: u16, store: ChunkStore<SimEnv, SimDisk>) {
        let node = self.node(index);
        store.set_reserve(reserve_slots(store.info().slots));
        node.pool().adopt(node.drivers[usize::from(driver)].attach(store), DeviceClass::SSD).await.unwrap();
    }

    /// Removes a device from its node's pool, as after a hot removal.
    pub fn lose_device(&self, index: usize, at: usize) {
        self.node(index).inventory.set(Some(Inventory::Partial));
        self.node(index).pool().remove(device(index, at), true).unwrap();
    }

    /// Tells all nodes whether a node is down.
    pub fn set_down(&self, index: usize, is_down: bool) {
        match is_down {
            true => self.down.borrow_mut().insert(index as u64),
            false => self.down.borrow_mut().remove(&(index as u64)),
        };
        self.nodes.borrow().iter().for_each(|node| node.clients.update_liveness());
    }

    /// Waits until `condition` holds, for at most 30 s of simulated time.
    pub async fn until(&self, what: &str, condition: impl Fn() -> bool) {
        let deadline = self.env.now().plus(Duration::from_secs(30));
        while !condition() {
            assert!(self.env.now() < deadline, "timed out waiting until {what}");
            sleep(&self.env, ms(5)).await;
        }
    }
}

/// Passes the messages of a reactor to its driver, in the order of each link, unless that link is held.
async fn receive(
    env: SimEnv,
    mesh: SimMesh<StoreMessage>,
    driver: Rc<Driver<SimEnv, SimDisk>>,
    routing: Rc<Routing>,
) {
    let mut links: [VecDeque<StoreMessage>; REACTORS as usize] = Default::default();
    loop {
        let next = poll_fn(|cx| mesh.poll_recv(cx));
        let received = if links.iter().all(VecDeque::is_empty) {
            Some(next.await)
        } else {
            within(&env, ms(5), next).await
        };
        if let Some((from, message)) = received {
            links[usize::from(from.0)].push_back(message);
        }
        for (from, link) in (0..).zip(&mut links) {
            if !routing.held_links.borrow().contains(&(from, mesh.local_id().0)) {
                link.drain(..).for_each(|message| driver.handle_message(message));
            }
        }
    }
}
