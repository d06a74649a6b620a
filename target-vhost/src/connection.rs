//! The state of a connection that its task shares with its requests and with the server.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ashlar_env::buf::BufOwner;
use ashlar_env::counts::VolumeCounter;
use ashlar_env::disk::Durability;
use ashlar_env::ipc::{Ipc, LocalStream};
use ashlar_env::sync::WaitList;
use ashlar_env::volume::{Issuer, VolumeInfo};
use ashlar_env::{BufPool, Instant, Volume};

use crate::memory::GuestMemory;
use crate::view::Grant;

/// One front end's connection to a socket.
pub(crate) struct Connection<E: Ipc, V> {
    pub env: E,
    pub path: String,
    pub grant: Grant,
    pub stream: E::LocalStream,
    pub volume: V,
    pub counter: Rc<VolumeCounter>,
    pub buffers: BufPool,
    pub memory: RefCell<GuestMemory<E::SharedMemory>>,
    /// That of writes. A guest that has not agreed to flush relies on each.
    pub durability: Cell<Durability>,
    pub since: Instant,
    /// The number of queues that have started.
    pub queues: Cell<usize>,
    /// The queue whose stop has taken too long. Its requests start no further operation, and those that fail stay
    /// unfinished.
    pub abandoned_queue: Cell<Option<usize>>,
    /// Wakes the connection's task.
    pub changed: WaitList,
    issuer: Cell<Issuer>,
    has_ended: Cell<bool>,
}

impl<E: Ipc, V: Volume> Connection<E, V> {
    pub fn new(
        env: E,
        (path, grant): (String, Grant),
        stream: E::LocalStream,
        (volume, counter): (V, Rc<VolumeCounter>),
        session: u64,
        owner: BufOwner,
    ) -> Self {
        let issuer = Issuer { initiator: grant.initiator, owner, ..Issuer::new(grant.host_id, session) };
        Self {
            buffers: env.buffers().for_owner(owner),
            since: env.now(),
            env,
            path,
            grant,
            stream,
            volume,
            counter,
            memory: RefCell::default(),
            durability: Cell::new(Durability::Fua),
            queues: Cell::new(0),
            abandoned_queue: Cell::new(None),
            changed: WaitList::default(),
            issuer: Cell::new(issuer),
            has_ended: Cell::new(false),
        }
    }

    /// Returns the volume as this host sees it.
    pub fn info(&self) -> VolumeInfo {
        let info = self.volume.info();
        VolumeInfo { read_only: info.read_only || self.grant.read_only, ..info }
    }

    /// Returns the issuer of the next operation.
    pub fn issuer(&self) -> Issuer {
        self.issuer.get()
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended.get()
    }

    /// Ends the current session, and continues as `session`. The operations that this aborts are retried in it.
    pub fn replace_session(&self, session: u64) {
        self.abort_queued();
        self.issuer.update(|issuer| Issuer { session, ..issuer });
    }

    /// Ends the connection. No further operation starts, and nothing reaches the guest's memory any more, because the
    /// front end may already have passed that to a successor.
    pub fn end(&self) {
        if !self.has_ended.replace(true) {
            drop(self.memory.take());
            self.stream.shutdown();
            self.abort_queued();
            self.changed.notify();
        }
    }

    /// Returns true if the requests of `queue` are left to its next start, here or on another node.
    pub fn has_abandoned(&self, queue: usize) -> bool {
        self.has_ended() || self.abandoned_queue.get() == Some(queue)
    }

    /// Makes the operations of all queues end soon.
    pub fn abort_queued(&self) {
        self.volume.abort_queued(Issuer { queue: Issuer::ANY_QUEUE, ..self.issuer() });
    }
}
