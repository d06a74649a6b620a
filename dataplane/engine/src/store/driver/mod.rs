//! One reactor's part in the pool: the chunk stores that it drives, and its way to all the others.
//!
//! A store lives on the reactor that drives its device. Appends and reads name the [`Place`] of their chunk, and go
//! straight there from any reactor. The pool's reactor sees one only if its place is outdated: a driver that does not
//! find the chunk of a read passes the read to the pool, which passes it on to the chunk's current place. A place changes only
//! when its device is opened again, after which its chunks take no appends.

mod calls;
mod gather;
mod order;
mod queue;
mod sender;

use std::cell::{Cell, OnceCell, RefCell};
use std::future::Future;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use ashlar_env::buf::BufMut;
use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::sync::{CallTable, DetachOnDrop};
use ashlar_env::{Disk, Env};
use uuid::Uuid;

use self::calls::{Caller, IoCall, Message, Pending, is_set};
pub use self::calls::{StoreMessage, Superseded};
pub use self::gather::GATHER_BUFFER_BYTES;
use self::order::ChangeOrder;
use self::queue::RequestQueue;
use self::sender::{Sender, spawn_sender};
use super::{ChunkStore, LocalChunk, StoreStatus};
use crate::chunks::{Chunk, StoreError};
use crate::format::store::FenceEntry;
use crate::ids::{ChunkId, Epoch};
use crate::protocol::{BoxedFuture, GONE, IoOperation, IoReply, IoRequest, Place, PoolReply, PoolRequest};

/// The number of requests that run on one device at once. Further ones are queued.
const IN_FLIGHT_MAX: usize = 4096;

/// The messages that a reactor has received from the [`Driver`]s of other reactors.
#[derive(Debug, Default)]
pub struct MessageCounters {
    /// Appends and reads for the devices that it drives.
    pub io_requests: AtomicU64,
    /// Replies to the appends and reads that it has sent.
    pub io_replies: AtomicU64,
    /// All other messages: those from the pool, and those to the pool, including reads with an outdated place.
    pub pool_messages: AtomicU64,
}

/// The pool, as the [`Driver`] of its reactor sees it.
pub(crate) trait PoolService {
    /// Executes a request, which starts with the first poll.
    fn execute(self: Rc<Self>, request: PoolRequest) -> BoxedFuture<PoolReply>;

    /// Returns the current place of chunk `id`.
    fn locate(&self, id: ChunkId) -> Result<Place, StoreError>;
}

/// One reactor's part in the pool.
pub struct Driver<E, D> {
    this: Weak<Self>,
    env: E,
    local_id: ReactorId,
    pool_reactor: ReactorId,
    /// Indexed by reactor; `None` for this one.
    senders: Vec<Option<Rc<dyn Sender<StoreMessage>>>>,
    stores: RefCell<Vec<Rc<Attached<E, D>>>>,
    last_number: Cell<u64>,
    /// This reactor's own handles to the devices of other reactors.
    read_handles: RefCell<Vec<(Uuid, Rc<D>)>>,
    /// Set on the pool's reactor.
    service: RefCell<Option<Weak<dyn PoolService>>>,
    pending: RefCell<Pending>,
    order: RefCell<ChangeOrder<(ReactorId, Message)>>,
    io_calls: Rc<CallTable<IoReply>>,
    counters: Arc<MessageCounters>,
}

/// A store that a [`Driver`] has taken over, for [`Pool::adopt`](super::Pool::adopt) on any reactor.
#[derive(Debug)]
#[must_use = "only a pool releases the store"]
pub struct Attachment {
    pub(super) reactor: ReactorId,
    /// Distinguishes it from other attachments of the same device. Never reused on that reactor.
    pub(super) number: u64,
    pub(super) status: StoreStatus,
    pub(super) fences: Vec<FenceEntry>,
}

/// A store on its driver.
pub(super) struct Attached<E, D> {
    pub store: ChunkStore<E, D>,
    number: u64,
    /// The device, from the time at which the store has the pool's fences until it is detached.
    serves: Cell<Option<Uuid>>,
    /// Each store has its own, so that a hung one delays no other.
    queue: OnceCell<Rc<RequestQueue<Queued<E, D>>>>,
}

/// A request that has found its chunk.
enum Queued<E, D> {
    /// The append has claimed its range already, so that a later seal waits for it.
    Append(LocalChunk<E, D>, DetachOnDrop<Result<(), StoreError>>, Caller),
    Read(LocalChunk<E, D>, IoCall),
}

impl<E: Env, D: Disk> Attached<E, D> {
    /// Lets appends and reads reach the store's chunks.
    pub fn start_serving(&self) {
        self.serves.set(Some(self.store.device()));
    }

    /// Waits until the store, which is being served, has failed or is detached.
    pub async fn failed(&self) {
        let device = &self.store.inner.device;
        device.changed.wait_until(|| device.is_failed() || self.serves.get().is_none()).await;
    }
}

impl<E, D> Drop for Attached<E, D> {
    fn drop(&mut self) {
        if let Some(queue) = self.queue.get() {
            queue.close();
        }
    }
}

impl<E: Env, D: Disk> Driver<E, D> {
    /// Creates the driver of the calling reactor, in a node whose pool is on `pool_reactor`. The caller must pass the
    /// [`StoreMessage`]s of `mesh` to [`Self::handle_message`].
    #[must_use]
    pub fn new<X, M>(env: &E, mesh: &X, pool_reactor: ReactorId) -> Rc<Self>
    where
        X: Mesh<M>,
        M: From<StoreMessage> + Send + 'static,
    {
        let sender = |to| (to != mesh.local_id()).then(|| spawn_sender(env, mesh, to));
        let senders = (0..mesh.reactors()).map(ReactorId).map(sender).collect();
        Self::with_senders(env, mesh.local_id(), pool_reactor, senders)
    }

    /// Creates the driver of a pool that only the calling reactor uses.
    #[must_use]
    pub fn alone(env: &E) -> Rc<Self> {
        Self::with_senders(env, ReactorId(0), ReactorId(0), vec![None])
    }

    fn with_senders(
        env: &E,
        local_id: ReactorId,
        pool_reactor: ReactorId,
        senders: Vec<Option<Rc<dyn Sender<StoreMessage>>>>,
    ) -> Rc<Self> {
        Rc::new_cyclic(|this| Self {
            this: this.clone(),
            env: env.clone(),
            local_id,
            pool_reactor,
            senders,
            stores: RefCell::default(),
            last_number: Cell::new(0),
            read_handles: RefCell::default(),
            service: RefCell::default(),
            pending: RefCell::default(),
            order: RefCell::default(),
            io_calls: Rc::default(),
            counters: Arc::default(),
        })
    }

    /// Returns the counts of the messages that this reactor has received.
    #[must_use]
    pub fn counters(&self) -> Arc<MessageCounters> {
        Arc::clone(&self.counters)
    }

    /// Takes over `store`, which was opened on this reactor.
    pub fn attach(&self, store: ChunkStore<E, D>) -> Attachment {
        self.last_number.update(|number| number + 1);
        let number = self.last_number.get();
        let status = store.status();
        let fences = store.fences();
        let serves = Cell::new(None);
        let queue = OnceCell::new();
        self.stores.borrow_mut().push(Rc::new(Attached { store, number, serves, queue }));
        Attachment { reactor: self.local_id, number, status, fences }
    }

    /// Returns the stores that this reactor drives.
    #[must_use]
    pub fn stores(&self) -> Vec<ChunkStore<E, D>> {
        self.stores.borrow().iter().map(|attached| attached.store.clone()).collect()
    }

    /// Registers `disk` as this reactor's handle to `device`, which another reactor drives, or removes the handle.
    pub fn set_read_handle(&self, device: Uuid, disk: Option<D>) {
        let mut handles = self.read_handles.borrow_mut();
        handles.retain(|(id, _)| *id != device);
        handles.extend(disk.map(|disk| (device, Rc::new(disk))));
    }

    /// Executes an append or a read, which starts with the first poll, on whichever reactor has its chunk. It does not
    /// start there once it is `superseded`.
    pub async fn execute(&self, request: IoRequest, superseded: Option<Superseded>) -> IoReply {
        let chunk = match request.operation {
            IoOperation::Append(epoch, _) => self.chunk_for_append(request.id, epoch, request.place),
            IoOperation::Read(_) => self.chunk(request.id, request.place),
        };
        let Some(chunk) = chunk else { return self.call_io(request, superseded).await };
        let result = match request.operation {
            IoOperation::Append(epoch, data) => {
                chunk.append_now(epoch, request.offset, &data).await.map(|()| None)
            }
            IoOperation::Read(buf) => chunk.read(request.offset, buf).await.map(Some),
        };
        IoReply { is_failing: result.is_err() && chunk.is_failing(), result, has_moved: false }
    }

    /// Returns chunk `id`, if it is at `place` and this reactor drives that.
    pub(crate) fn chunk(&self, id: ChunkId, place: Place) -> Option<LocalChunk<E, D>> {
        self.serving(place)?.store.chunk_at(place.slot, id)
    }

    /// Returns chunk `id` like [`Self::chunk`], unless an append would overtake a change that is in flight.
    pub(crate) fn chunk_for_append(
        &self,
        id: ChunkId,
        epoch: Epoch,
        place: Place,
    ) -> Option<LocalChunk<E, D>> {
        self.chunk(id, place).filter(|_| self.order.borrow().is_idle((id, epoch)))
    }

    /// Implements [`Chunk::read_direct`] at byte `start` of `device`.
    pub(crate) fn read_direct(
        &self,
        device: Uuid,
        start: u64,
        buf: BufMut,
    ) -> Result<impl Future<Output = Result<BufMut, StoreError>> + use<E, D>, BufMut> {
        let handles = self.read_handles.borrow();
        match handles.iter().find(|(id, _)| *id == device).map(|(_, disk)| Rc::clone(disk)) {
            Some(disk) => Ok(async move { Ok(disk.read(start, buf).await?) }),
            None => Err(buf),
        }
    }

    /// Sets the recipient of the requests to the pool.
    ///
    /// # Panics
    /// If the pool belongs on another reactor.
    pub(crate) fn set_service(&self, service: Weak<dyn PoolService>) {
        assert_eq!(self.local_id, self.pool_reactor);
        self.service.replace(Some(service));
    }

    pub(super) fn env(&self) -> &E {
        &self.env
    }

    pub(super) fn local_id(&self) -> ReactorId {
        self.local_id
    }

    /// Returns the store of attachment `number`, unless it was detached.
    pub(super) fn attached(&self, number: u64) -> Option<Rc<Attached<E, D>>> {
        self.stores.borrow().iter().find(|attached| attached.number == number).cloned()
    }

    /// Lets no further request reach the store of attachment `number`. It is released once those in flight have ended.
    pub(super) fn detach(&self, number: u64) {
        let Some(attached) = self.attached(number) else { return };
        self.stores.borrow_mut().retain(|other| other.number != number);
        attached.serves.set(None);
        attached.store.inner.device.changed.notify();
    }

    fn service(&self) -> Option<Rc<dyn PoolService>> {
        self.service.borrow().as_ref()?.upgrade()
    }

    fn serving(&self, place: Place) -> Option<Rc<Attached<E, D>>> {
        self.stores.borrow().iter().find(|attached| attached.serves.get() == Some(place.device)).cloned()
    }

    fn start_io(&self, call: IoCall) {
        if is_set(call.superseded.as_ref()) {
            return self.reply(call.caller, IoReply::error(GONE));
        }
        let IoRequest { id, place, offset, operation } = &call.request;
        let found = self.serving(*place).and_then(|it| Some((it.store.chunk_at(place.slot, *id)?, it)));
        let Some((chunk, attached)) = found else { return self.redirect(call) };
        let queued = match operation {
            IoOperation::Append(epoch, data) => {
                let started = chunk.append_now(*epoch, *offset, data);
                Queued::Append(chunk, started, call.caller)
            }
            IoOperation::Read(_) => Queued::Read(chunk, call),
        };
        attached.queue.get_or_init(|| self.start_queue()).push(queued);
    }

    fn start_queue(&self) -> Rc<RequestQueue<Queued<E, D>>> {
        let queue = Rc::<RequestQueue<_>>::default();
        let requests = Rc::clone(&queue);
        let this = self.this.clone();
        self.env
            .spawn(async move { requests.run(IN_FLIGHT_MAX, |queued| Self::finish_io(&this, queued)).await });
        queue
    }

    async fn finish_io(this: &Weak<Self>, queued: Queued<E, D>) {
        let Some(this) = this.upgrade() else { return };
        let (result, chunk, caller) = match queued {
            Queued::Append(chunk, started, caller) => (started.await.map(|()| None), chunk, caller),
            Queued::Read(chunk, call) if !chunk.is_visible() => return this.redirect(call),
            Queued::Read(chunk, IoCall { request, caller, .. }) => {
                let IoOperation::Read(buf) = request.operation else {
                    unreachable!("it was queued as a read")
                };
                let result = chunk.read(request.offset, buf).await;
                (result.map(Some), chunk, caller)
            }
        };
        let is_failing = result.is_err() && chunk.is_failing();
        this.reply(caller, IoReply { result, is_failing, has_moved: caller.has_moved });
    }

    /// Handles a request whose chunk this reactor does not have.
    fn redirect(&self, mut call: IoCall) {
        if matches!(call.request.operation, IoOperation::Append(..)) {
            return self.reply(call.caller, IoReply::error(GONE));
        }
        if self.local_id != self.pool_reactor {
            return self.post(self.pool_reactor, Message::Io(call));
        }
        match self.service().ok_or(GONE).and_then(|service| service.locate(call.request.id)) {
            Ok(place) if place != call.request.place => {
                (call.request.place, call.caller.has_moved) = (place, true);
                self.post(place.driver, Message::Io(call));
            }
            located => self.reply(call.caller, IoReply::error(located.err().unwrap_or(GONE))),
        }
    }

    fn reply(&self, caller: Caller, reply: IoReply) {
        self.post(caller.reactor, Message::IoReply(caller.tag, reply));
    }
}
