//! The clients of one reactor: a link to each node on which its lanes have stores.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_engine::chunks::Indexes;
use ashlar_engine::ids::LaneId;
use ashlar_engine::remote::{PeerPools, PeerStore, UnblockDrain};
use ashlar_env::Env;
use ashlar_peer::Client;
use futures_lite::future::or;

use crate::link::Link;
use crate::store::{Store, StoreHandle};
use crate::wire::Request;

/// The interval at which an idle link asks for the status of the node's pool.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// The interval while a node that is running does not offer its pool.
const RETRY_INTERVAL: Duration = Duration::from_millis(80);

/// The least interval between two such requests, however many errors occur.
const STATUS_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// What [`Clients`] needs to know about the cluster.
pub trait Cluster<E>: 'static {
    /// Returns true if `node` is this node.
    fn is_local(&self, node: u64) -> bool;

    /// Returns true if `node` is known not to be running. Its requests then fail at once.
    fn is_down(&self, node: u64) -> bool;

    /// Returns a new client of the endpoint at which `node` serves its pool, or `None` if this node cannot
    /// reach others.
    fn connect(&self, node: u64) -> Option<Rc<Client<E>>>;
}

/// One reactor's access to the pools of other nodes. It connects to a node on first use.
pub struct Clients<E> {
    env: E,
    chunk_bytes: u32,
    cluster: Box<dyn Cluster<E>>,
    nodes: RefCell<BTreeMap<u64, Rc<Node<E>>>>,
}

/// A link and the stores that use it. It is never replaced: the requests of another client could overtake
/// those that are still in the network.
struct Node<E> {
    link: Rc<Link<E>>,
    stores: RefCell<Vec<Weak<Store<E>>>>,
}

impl<E: Env> Clients<E> {
    /// Creates the clients for lanes with chunks of `chunk_bytes`. A node whose pool has another chunk size, or
    /// an alignment above 4 KiB, counts as unreachable.
    pub fn new(env: E, chunk_bytes: u32, cluster: impl Cluster<E>) -> Self {
        Self { env, chunk_bytes, cluster: Box::new(cluster), nodes: RefCell::default() }
    }

    /// Must be called whenever [`Cluster::is_down`] may have changed.
    pub fn update_liveness(&self) {
        for (id, node) in self.nodes.borrow().iter() {
            node.link.set_down(self.cluster.is_down(*id));
        }
    }

    fn start_node(&self, id: u64) -> Rc<Node<E>> {
        let link = Rc::new(Link::new(self.env.clone(), id, self.chunk_bytes, self.cluster.connect(id)));
        let node = Rc::new(Node { link, stores: RefCell::default() });
        let task = Rc::clone(&node);
        self.env.spawn(async move { or(task.link.receive_replies(), task.keep_current()).await });
        node
    }
}

impl<E: Env> PeerPools for Clients<E> {
    fn chunk_bytes(&self) -> u32 {
        self.chunk_bytes
    }

    fn store(
        &self,
        id: u64,
        lane: LaneId,
        replica_index: u8,
        indexes: Indexes,
        unblock: UnblockDrain,
    ) -> Option<Rc<dyn PeerStore>> {
        if self.cluster.is_local(id) {
            return None;
        }
        let node = Rc::clone(self.nodes.borrow_mut().entry(id).or_insert_with(|| self.start_node(id)));
        // The lane may be opened because of a change that `update_liveness` has not seen yet.
        node.link.set_down(self.cluster.is_down(id));
        let store = Rc::new(Store::new(Rc::clone(&node.link), lane, replica_index, indexes, unblock));
        node.stores.borrow_mut().push(Rc::downgrade(&store));
        node.link.request_update();
        Some(Rc::new(StoreHandle(store)))
    }
}

impl<E: Env> Node<E> {
    /// Polls the node's status while lanes use it, and reloads outdated listings. Never completes.
    async fn keep_current(&self) {
        let (link, env) = (&self.link, &self.link.env);
        loop {
            self.stores.borrow_mut().retain(|store| store.strong_count() > 0);
            if self.stores.borrow().is_empty() {
                link.update_requested().await;
                continue;
            }
            let timeout = env.sleep_until(env.now().plus(STATUS_INTERVAL));
            or(link.connected(), timeout).await;
            if let Ok(status) = link.request(Request::Status, |response| response.map(|it| it.status)).await {
                let stores = self.stores.borrow().clone();
                for store in stores.iter().filter_map(Weak::upgrade) {
                    store.synchronize(status.generation).await;
                }
            }
            env.sleep_until(env.now().plus(STATUS_INTERVAL_MIN)).await;
            let interval = if link.is_waiting_for_node() { RETRY_INTERVAL } else { STATUS_INTERVAL };
            or(link.update_requested(), env.sleep_until(env.now().plus(interval))).await;
        }
    }
}
