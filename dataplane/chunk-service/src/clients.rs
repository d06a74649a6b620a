//! The clients of one reactor: a link to each node on which its lanes have stores.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_engine::remote::{Link, PeerPools};
use ashlar_env::Env;
use ashlar_peer::Client;

use crate::Connection;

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
    nodes: RefCell<BTreeMap<u64, Node<E>>>,
}

struct Node<E> {
    connection: Rc<Connection<E>>,
    link: Rc<Link>,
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
            node.connection.set_down(self.cluster.is_down(*id));
        }
    }

    fn start_node(&self, id: u64) -> Node<E> {
        let connection = Connection::start(&self.env, self.cluster.connect(id));
        let link = Link::start(&self.env, Rc::<Connection<E>>::clone(&connection));
        connection.report_to(&link);
        Node { connection, link }
    }
}

impl<E: Env> PeerPools for Clients<E> {
    fn chunk_bytes(&self) -> u32 {
        self.chunk_bytes
    }

    fn link(&self, id: u64) -> Option<Rc<Link>> {
        if self.cluster.is_local(id) {
            return None;
        }
        let mut nodes = self.nodes.borrow_mut();
        let node = nodes.entry(id).or_insert_with(|| self.start_node(id));
        // A lane may be opened because of a change that `update_liveness` has not seen yet.
        node.connection.set_down(self.cluster.is_down(id));
        Some(Rc::clone(&node.link))
    }
}
