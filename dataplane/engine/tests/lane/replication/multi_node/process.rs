//! The process of one node: a pool, the chunk service, and the links of its lanes to all pools.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use ashlar_chunk_service::{Connection, serve, serve_pulls, services};
use ashlar_engine::chunks::{Chunks, Inventory, StoreNumbers};
use ashlar_engine::ids::Epoch;
use ashlar_engine::lane::RebuildBudget;
use ashlar_engine::layout::{StoreKind, StoreRecord};
use ashlar_engine::protocol::Transport;
use ashlar_engine::puller::Puller;
use ashlar_engine::remote::{Link, PeerPools, PoolServer, RemoteStore};
use ashlar_engine::store::{ChunkStore, Pool, reserve_slots};
use ashlar_env::{Net, Spawn};
use ashlar_peer::{
    ClusterCa, ClusterId, Config, Encryption, Endpoint, Identity, JoinFuture, JoinRequest, Membership,
    PrivateKey, PublicKey, Refusal,
};
use ashlar_sim::{NodeId, SimEnv};
use uuid::Uuid;

use super::auditor::Auditor;
use super::faults::{Faulty, Wire};
use crate::harness::faulty_disk::TestDisk;
use crate::harness::world::LANE;

const PORT: u16 = 4421;

struct Everyone;

impl Membership for Everyone {
    fn is_member(&self, _: ashlar_peer::NodeId) -> bool {
        true
    }

    fn is_key_of(&self, _: ashlar_peer::NodeId, _: &PublicKey) -> bool {
        true
    }

    fn join(&self, _: JoinRequest) -> JoinFuture<'_> {
        Box::pin(async { Err(Refusal::UnknownToken) })
    }
}

/// What all processes have in common.
pub struct Network {
    pub nodes: Vec<NodeId>,
    pub wire: Rc<Wire>,
    pub auditor: Rc<Auditor>,
    pub chunk_bytes: u32,
}

/// One run of a node's process.
pub struct Process {
    pub pool: Pool<SimEnv, TestDisk>,
    /// The budget of the pulls that it executes.
    pub budget: RebuildBudget,
    network: Network,
    env: SimEnv,
    /// Its index among the nodes.
    at: usize,
    endpoint: Endpoint<SimEnv>,
    /// By the index of the node, from the first use.
    links: RefCell<BTreeMap<usize, Rc<Link>>>,
    /// By the index of the node, the kind and the number of the store, and the version in which it has joined. A test sees the same
    /// listing as the lane.
    stores: RefCell<BTreeMap<(usize, StoreKind, u8, u64), RemoteStore>>,
}

impl Process {
    /// Starts node `at`, which serves the stores on `disks` until it crashes.
    pub fn start(env: SimEnv, at: usize, disks: Vec<TestDisk>, network: Network) -> Rc<Self> {
        let key = |number: usize| PrivateKey::from_secret_bytes([number as u8 + 1; 32]);
        let credentials = ClusterCa::create(ClusterId(1), key(99)).issue(peer_id(at), &key(at).public_key());
        let identity = Identity::new(credentials, key(at)).expect("the key is that of the certificate");
        let backoff = Duration::from_millis(5)..=Duration::from_millis(20);
        let config = Config { services: services(Encryption::Optional).into(), backoff, ..Config::default() };
        let endpoint = Endpoint::new(env.clone(), &identity, Rc::new(Everyone), config);

        let (pool, inventory) = (Pool::new(&env, Uuid::nil()), Rc::new(Cell::new(None)));
        let (source, server) = (Rc::clone(&inventory), PoolServer::start(&env, pool.clone(), |_| Epoch(0)));
        pool.set_inventory_source(move || source.get());
        let (links, stores) = Default::default();
        let budget =
            if network.wire.is_unpaced.get() { RebuildBudget::default() } else { RebuildBudget::new(0) };
        budget.set_devices(disks.len());
        let process = Rc::new(Self { pool, budget, network, env, at, endpoint, links, stores });
        let this = Rc::clone(&process);
        process.env.spawn(async move {
            let (Self { pool, env, endpoint, .. }, _server) = (&*this, server);
            for disk in disks {
                let store = ChunkStore::open(env.clone(), disk).await.expect("it was formatted");
                store.set_reserve(reserve_slots(store.info().slots));
                pool.add(store).await.expect("the pool lacks it");
            }
            inventory.set(Some(Inventory::Complete));
            let listener = env.listen(([0, 0, 0, 0], PORT).into()).expect("a fresh node has its ports free");
            let acceptor = endpoint.clone();
            env.spawn(async move { acceptor.serve(listener).await });
            let (driver, budget, pulls) = (Rc::clone(pool.driver()), this.budget.clone(), endpoint.clone());
            let puller = Puller { env: env.clone(), driver, pools: this.clone(), budget };
            env.spawn(async move { serve_pulls(&pulls, &puller).await });
            serve(env, endpoint, pool.driver(), &AtomicU64::new(0)).await;
        });
        process
    }

    /// Returns the link to the pool of node `to`.
    pub fn link_to(&self, to: usize) -> Rc<Link> {
        let Network { nodes, wire, auditor, .. } = &self.network;
        let start = |inner: Rc<dyn Transport>| {
            let faulty = Faulty {
                env: self.env.clone(),
                wire: Rc::clone(wire),
                auditor: Rc::clone(auditor),
                from: nodes[self.at],
                node: nodes[to],
                inner,
            };
            Link::start(&self.env, Rc::new(faulty))
        };
        let connect = || {
            if to == self.at {
                return start(self.pool.driver().clone());
            }
            let client =
                self.endpoint.client(peer_id(to), &[(nodes[to].ip(0), PORT).into()], Encryption::Optional);
            let connection = Connection::start(&self.env, Some(Rc::new(client)));
            let link = start(connection.clone());
            connection.report_to(&link);
            link
        };
        Rc::clone(self.links.borrow_mut().entry(to).or_insert_with(connect))
    }

    /// Returns the part of the store `record` on node `to`.
    pub fn store_on(&self, to: usize, kind: StoreKind, record: &StoreRecord) -> RemoteStore {
        let (store_numbers, link) =
            (StoreNumbers { active: 1 << record.number, retained: 0 }, self.link_to(to));
        let create = || {
            RemoteStore::new(
                &link,
                kind.lane_id(LANE),
                record.number,
                store_numbers,
                Some(self.chunk_bytes()),
            )
        };
        self.stores
            .borrow_mut()
            .entry((to, kind, record.number, record.joined))
            .or_insert_with(create)
            .clone()
    }
}

impl PeerPools for Process {
    fn chunk_bytes(&self) -> u32 {
        self.network.chunk_bytes
    }

    fn link(&self, node: u64) -> Option<Rc<Link>> {
        (node != self.at as u64).then(|| self.link_to(node as usize))
    }
}

fn peer_id(at: usize) -> ashlar_peer::NodeId {
    ashlar_peer::NodeId(at as u64 + 1)
}
