//! The way from a gateway's reactor to a volume's owner.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_env::volume::Rank;
use ashlar_peer::Client;

use crate::limits::Window;

/// The way to a volume's owner under one epoch.
#[derive(Clone)]
pub struct Route<E, L> {
    /// The epoch under which the owner serves the volume, or is about to.
    pub epoch: u64,
    /// How operations reach the owner.
    pub way: Way<E, L>,
}

/// How operations reach an owner.
#[derive(Clone)]
pub enum Way<E, L> {
    /// The owner is another node.
    Peer(Rc<Link<E>>),
    /// The owner is this node. The handle leads to its [`Local`](crate::Local).
    Local(L),
    /// The owner is this node, which has never had a peer. The handle leads to a
    /// [`LateWriteFilter`](crate::LateWriteFilter), because no other gateway exists. It fails with
    /// [`VolumeError::Aborted`](ashlar_env::VolumeError::Aborted) if it has not executed an operation.
    Sole(L),
    /// No owner can be reached. Operations wait.
    Closed,
}

type Connect<E> = Box<dyn Fn(u16) -> Option<Rc<Client<E>>>>;

/// The connections to the reactors of one node. Volumes may share it.
pub struct Link<E> {
    connect: Connect<E>,
    clients: RefCell<BTreeMap<u16, Rc<Client<E>>>>,
    /// The reads of bases in flight, by rank.
    base_reads: [Window; Rank::COUNT],
}

impl<E> Link<E> {
    /// Creates a link that calls `connect` with a reactor's number when it first needs that reactor.
    pub fn new(connect: impl Fn(u16) -> Option<Rc<Client<E>>> + 'static) -> Rc<Self> {
        Rc::new(Self {
            connect: Box::new(connect),
            clients: RefCell::default(),
            base_reads: Default::default(),
        })
    }

    pub(crate) fn base_reads(&self, rank: Rank) -> &Window {
        &self.base_reads[rank.index()]
    }

    /// Returns the client for `reactor`. It is never replaced, because safety depends on the order of one
    /// client's requests.
    pub(crate) fn client(&self, reactor: u16) -> Option<Rc<Client<E>>> {
        let mut clients = self.clients.borrow_mut();
        if let Some(client) = clients.get(&reactor) {
            return Some(Rc::clone(client));
        }
        let client = (self.connect)(reactor)?;
        clients.insert(reactor, Rc::clone(&client));
        Some(client)
    }
}
