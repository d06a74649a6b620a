//! One reactor's link to one pool: the pool's last known status, and the task that keeps the cached listings current.

use std::cell::{Cell, RefCell};
use std::future::ready;
use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::sync::Detacher;
use ashlar_env::sync::{Call, CallTable, WaitList};
use ashlar_env::timeout::within;

use super::store::Store;
use crate::chunks::CopyError;
use crate::ids::DeviceClass;
use crate::protocol::{
    BoxedFuture, ClassSpace, FailedAt, GONE, GatherRequest, IoCompletion, IoReply, IoRequest, NoReply,
    PoolReply, PoolRequest, PoolStatus, PullRequest, Reachability, Transport, one_shot,
};

/// The interval at which an idle link asks for the status of the pool.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// The interval while a node that is running does not offer its pool.
const RETRY_INTERVAL: Duration = Duration::from_millis(80);

/// The least interval between two such requests, however many errors occur.
const STATUS_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// One reactor's link to one pool. It must not be replaced while the reactor runs: the requests of another link could
/// overtake those that are still on their way.
pub struct Link {
    /// The link's task owns it. The requests in flight refer to the link, so a strong reference would be a cycle.
    transport: Weak<dyn Transport>,
    is_local: bool,
    io_calls: Rc<CallTable<IoReply>>,
    stores: RefCell<Vec<Weak<Store>>>,
    /// The last reported status. `None` after a loss of the connection.
    status: Cell<Option<PoolStatus>>,
    /// The [`PoolReply::classes`] that came with `status`.
    classes: RefCell<Vec<ClassSpace>>,
    /// True if the status or a listing may be outdated.
    needs_update: Cell<bool>,
    update_needed: WaitList,
    /// Frees the listings of closed stores.
    pub(super) detacher: Rc<Detacher>,
}

impl Link {
    /// Creates a link over `transport`, and spawns its task.
    pub fn start(env: &impl Env, transport: Rc<dyn Transport>) -> Rc<Self> {
        let is_local = transport.reachability() == Reachability::Local;
        let (io_calls, stores, status, needs_update, update_needed) = Default::default();
        let link = Rc::new(Self {
            transport: Rc::downgrade(&transport),
            is_local,
            io_calls,
            stores,
            status,
            classes: RefCell::default(),
            needs_update,
            update_needed,
            detacher: Detacher::start(env),
        });
        env.spawn(Rc::clone(&link).keep_current(env.clone(), transport));
        link
    }

    /// Forgets the pool's status, and asks for it again. The transport calls this when it has lost its connection, and
    /// when the pool's node has stopped or started.
    pub fn reset(&self) {
        self.status.set(None);
        self.request_update();
    }

    /// Returns the status of the pool, if it is reachable.
    #[must_use]
    pub fn status(&self) -> Option<PoolStatus> {
        let is_connected = |transport: Rc<dyn Transport>| transport.reachability() == Reachability::Connected;
        self.status.get().filter(|_| self.is_local || self.transport.upgrade().is_some_and(is_connected))
    }

    /// Returns the space on the devices of `class`, if the pool is reachable and has such a device.
    pub(super) fn space(&self, class: DeviceClass) -> Option<ClassSpace> {
        let all = self.status()?.space;
        let listed = || self.classes.borrow().iter().find(|it| it.class == class).copied();
        if class.includes(all.class) { Some(all) } else { listed() }
    }

    /// Asks for the pool's status, and reloads the listings that are outdated.
    pub async fn refresh(self: &Rc<Self>) {
        let status = self.request(PoolRequest::Status, |reply| reply.ok()?.status).await;
        let Some(status) = status else { return };
        let stores = self.stores.borrow().clone();
        for store in stores.iter().filter_map(Weak::upgrade) {
            store.synchronize(status.generation).await;
        }
    }

    /// Returns true if the pool is on this node.
    pub(super) fn is_local(&self) -> bool {
        self.is_local
    }

    /// Keeps the listing of `store` current for as long as it exists.
    pub(super) fn register(&self, store: &Rc<Store>) {
        self.stores.borrow_mut().push(Rc::downgrade(store));
        self.request_update();
    }

    /// Has the link's task ask for the status soon.
    pub(super) fn request_update(&self) {
        self.needs_update.set(true);
        self.update_needed.notify();
    }

    /// Sends an append, unless an earlier one of its chunk has failed on the way to another node. Without `failed_at`, the
    /// append is sent in any case, and the store's answer is returned as it is.
    pub(super) fn append(&self, request: IoRequest, failed_at: Option<&FailedAt>) -> Call<IoReply> {
        // A store of this node sees every append, and so rejects those after a failed one by itself.
        let record = failed_at.filter(|_| !self.is_local).map(|it| (request.offset, Rc::clone(it)));
        let (completion, reply) = IoCompletion::new(&self.io_calls, record);
        match failed_at.and_then(|it| it.get()) {
            None => self.send_io(request, completion),
            Some(_) => completion.complete(IoReply::error(GONE)),
        }
        reply
    }

    /// Sends a read.
    pub(crate) fn read(&self, request: IoRequest) -> Call<IoReply> {
        let (completion, reply) = IoCompletion::new(&self.io_calls, None);
        self.send_io(request, completion);
        reply
    }

    pub(super) fn pull(&self, request: PullRequest) -> BoxedFuture<Result<(), CopyError>> {
        match self.transport.upgrade() {
            Some(transport) => transport.pull(request),
            None => Box::pin(ready(Err(GONE.into()))),
        }
    }

    pub(super) fn gather(&self, request: GatherRequest) -> BoxedFuture<Result<(), CopyError>> {
        match self.transport.upgrade() {
            Some(transport) => transport.gather(request),
            None => Box::pin(ready(Err(GONE.into()))),
        }
    }

    /// Sends a request to the pool, and returns the future of the result of `apply`. The link calls `apply` even if
    /// that future is dropped, in the order in which the pool has replied.
    pub(super) fn request<T: 'static>(
        self: &Rc<Self>,
        request: PoolRequest,
        apply: impl FnOnce(Result<PoolReply, NoReply>) -> T + 'static,
    ) -> Call<T> {
        let ((complete, result), link) = (one_shot(), Rc::clone(self));
        let completion = move |reply: Result<PoolReply, NoReply>| {
            if let Ok(reply) = &reply {
                link.note_status(reply.status);
                link.classes.borrow_mut().clone_from(&reply.classes);
            }
            complete(apply(reply));
        };
        match self.transport.upgrade() {
            Some(transport) => transport.send(request, Box::new(completion)),
            None => completion(Err(NoReply::NotSent)),
        }
        result
    }

    fn send_io(&self, request: IoRequest, completion: IoCompletion) {
        match self.transport.upgrade() {
            Some(transport) => transport.send_io(request, completion),
            None => completion.complete(IoReply::error(GONE)),
        }
    }

    fn note_status(&self, status: Option<PoolStatus>) {
        let before = self.status.replace(status);
        if status.is_some_and(|now| before.is_none_or(|before| before.generation != now.generation)) {
            self.request_update();
        }
    }

    /// Polls the pool's status while lanes use it. Never completes.
    async fn keep_current(self: Rc<Self>, env: impl Env, transport: Rc<dyn Transport>) {
        let update_requested = || self.update_needed.wait_until(|| self.needs_update.take());
        loop {
            self.stores.borrow_mut().retain(|store| store.strong_count() > 0);
            if self.stores.borrow().is_empty() {
                update_requested().await;
                continue;
            }
            within(&env, STATUS_INTERVAL, transport.connected()).await;
            self.refresh().await;
            env.sleep_until(env.now().plus(STATUS_INTERVAL_MIN)).await;
            let is_starting = self.status().is_none() && transport.reachability() != Reachability::Down;
            within(&env, if is_starting { RETRY_INTERVAL } else { STATUS_INTERVAL }, update_requested())
                .await;
        }
    }
}
