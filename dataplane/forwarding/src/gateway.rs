//! The gateway's side: a volume that sends every operation to the owner, whichever node that is.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use ashlar_env::reservation::NexusAction;
use ashlar_env::sync::{PooledDetacher, WaitList};
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo};
use ashlar_env::{BufPool, Env, Instant, Volume, VolumeError};
use ashlar_peer::{CallError, Client, Outgoing, ReplySpace, ServiceId};
use ashlar_volume::check::check;
use ashlar_volume::{Lease, OperationFuture, Start};
use futures_lite::future::or;

use crate::order::updated_range;
use crate::route::{Link, Route, Way};
use crate::wire::{ITEMS_MAX, LIST_REPLY_BYTES_MAX, Reply, Request, Target, decode, encode};
use crate::{BootId, CONFIRM_TIMEOUT, CONTROL, Hosts, OPERATIONS, before};

/// How long an operation keeps trying after its first failure. Several times the duration of a takeover.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before the second attempt under an epoch. It grows by 25 % with each further one, so that a
/// planned move is noticed quickly.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(2);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(50);
/// How long a call waits for an owner that keeps its connection alive.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an update that cannot be resent waits for its answer after the epoch has changed. A dead owner delays the
/// path error by this much.
const LATE_ANSWER_TIMEOUT: Duration = Duration::from_millis(250);
/// The share of a connection's window from which a volume sends no more, so that a stalled or throttled volume
/// does not block the others.
const SENT_BYTES_MAX: usize = 12 << 20;
/// The least that an operation counts against [`SENT_BYTES_MAX`], which also limits the number of calls.
const OPERATION_BYTES_MIN: usize = 16 << 10;

/// A volume whose owner may change. Clones refer to the same handle. `L` leads to an owner on this node.
///
/// An update completes only when it can no longer take effect, so a target that waits for the commands that it
/// aborts also waits for the owner. If no owner confirms that in time, the session is disconnected first.
/// [`Volume::set_write_policy`] has no effect, because the owner orders a late write before its retry.
#[derive(Clone)]
pub struct Forwarded<E, L>(Rc<Shared<E, L>>);

struct Shared<E, L> {
    env: E,
    boot: BootId,
    hosts: Rc<dyn Hosts>,
    info: Cell<VolumeInfo>,
    route: RefCell<Route<E, L>>,
    /// The number of changes of `route`, `reactor` and `is_isolated`.
    changes: Cell<u64>,
    /// The reactor of the other node that serves the volume, or 0 until that node has named one.
    reactor: Cell<u16>,
    is_isolated: Cell<bool>,
    window: Window,
    in_flight: RefCell<BTreeMap<u64, InFlight>>,
    next_id: Cell<u64>,
    futures: PooledDetacher,
    /// Replaces the reactor's pool for the data of reads.
    read_pool: OnceCell<BufPool>,
    /// See [`Forwarded::set_access_lease`].
    access_lease: OnceCell<Lease>,
}

/// The bytes that a volume's unanswered requests occupy.
#[derive(Default)]
struct Window {
    bytes: Cell<usize>,
    opened: WaitList,
}

/// One request's part of a [`Window`].
struct Occupied<'a>(&'a Window, usize);

impl Window {
    async fn occupy(&self, bytes: usize) -> Occupied<'_> {
        self.opened.wait_until(|| self.bytes.get() < SENT_BYTES_MAX).await;
        self.bytes.update(|total| total + bytes);
        Occupied(self, bytes)
    }
}

impl Drop for Occupied<'_> {
    fn drop(&mut self) {
        self.0.bytes.update(|total| total - self.1);
        self.0.opened.notify();
    }
}

struct InFlight {
    issuer: Issuer,
    is_aborted: bool,
    /// Woken when the route changes. A shared list would grow with every operation until then.
    waker: Option<Waker>,
}

/// An operation's entry in [`Shared::in_flight`].
struct Execution<E, L> {
    shared: Rc<Shared<E, L>>,
    id: u64,
    issuer: Issuer,
    /// [`Shared::changes`] at the start of the latest attempt.
    changes: u64,
    retry_delay: Duration,
    /// Set by the first failure.
    retry_deadline: Option<Instant>,
}

/// Why an attempt has no result.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Failure {
    NotExecuted,
    /// The operation may have taken effect, or may still do so.
    Unknown,
}

type Attempt = Result<Result<Outcome, VolumeError>, Failure>;

impl<E: Env, L: Volume> Forwarded<E, L> {
    /// Creates this reactor's handle to a volume. Operations wait for the first route.
    pub fn new(env: E, boot: BootId, hosts: Rc<dyn Hosts>, info: VolumeInfo) -> Self {
        let (changes, reactor, is_isolated, window, in_flight, next_id, futures) = Default::default();
        let (info, route) = (Cell::new(info), RefCell::new(Route { epoch: 0, way: Way::Closed }));
        Self(Rc::new(Shared {
            env,
            boot,
            hosts,
            info,
            route,
            changes,
            reactor,
            is_isolated,
            window,
            in_flight,
            next_id,
            futures,
            read_pool: OnceCell::new(),
            access_lease: OnceCell::new(),
        }))
    }

    /// Receives the data of reads into `pool`, for callers that hold buffers of the reactor's pool while they
    /// wait. Later calls have no effect.
    pub fn set_read_pool(&self, pool: BufPool) {
        self.0.read_pool.get_or_init(|| pool);
    }

    /// Sends and confirms operations for another node only while `lease` is valid. It must not be valid while the
    /// caller may have missed a detach or a revocation of access. Later calls have no effect.
    pub fn set_access_lease(&self, lease: Lease) {
        self.0.access_lease.get_or_init(|| lease);
    }

    /// Redirects all operations. With a higher epoch that includes those in flight.
    ///
    /// Has no effect if the epoch is lower, or if it is the same and the owner is another node: within an epoch,
    /// safety depends on the order of one client's requests.
    pub fn set_route(&self, route: Route<E, L>) {
        let is_newer = {
            let current = self.0.route.borrow();
            route.epoch > current.epoch
                || route.epoch == current.epoch && !matches!(current.way, Way::Peer(_))
        };
        if is_newer {
            drop(self.0.route.replace(route));
            self.0.reactor.set(0);
            self.announce_change();
        }
    }

    /// Sets whether this node is cut off from its cluster. All operations then fail at once, including those in
    /// flight, so that their hosts try another path.
    pub fn set_isolated(&self, is_isolated: bool) {
        if self.0.is_isolated.replace(is_isolated) != is_isolated {
            self.announce_change();
        }
    }

    fn announce_change(&self) {
        self.0.changes.update(|changes| changes + 1);
        let wakers: Vec<_> =
            self.0.in_flight.borrow_mut().values_mut().filter_map(|entry| entry.waker.take()).collect();
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Returns true if an operation is waiting for this node to open the volume.
    #[must_use]
    pub fn is_waiting_for_volume(&self) -> bool {
        matches!(self.0.route.borrow().way, Way::Closed) && !self.0.in_flight.borrow().is_empty()
    }

    /// Updates the properties, as after a resize.
    pub fn set_info(&self, info: VolumeInfo) {
        self.0.info.set(info);
    }

    /// Aborts the operations in flight instead of retrying them, because the volume was detached.
    pub fn abort_all(&self) {
        self.0.in_flight.borrow_mut().values_mut().for_each(|entry| entry.is_aborted = true);
    }
}

impl<E: Env, L: Volume> Start for Forwarded<E, L> {
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<E, L> {
        let id = self.0.next_id.replace(self.0.next_id.get() + 1);
        self.0.in_flight.borrow_mut().insert(id, InFlight { issuer, is_aborted: false, waker: None });
        let execution = Execution {
            shared: Rc::clone(&self.0),
            id,
            issuer,
            changes: 0,
            retry_delay: RETRY_DELAY_MIN,
            retry_deadline: None,
        };
        let detach_on_drop = !matches!(operation, Operation::Read { .. });
        self.0.futures.start(&self.0.env, execution.run(operation), detach_on_drop)
    }
}

impl<E: Env, L: Volume> Volume for Forwarded<E, L> {
    fn info(&self) -> VolumeInfo {
        self.0.info.get()
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        self.start(issuer, operation)
    }

    fn abort_queued(&self, issuer: Issuer) {
        let mut is_affected = false;
        for entry in self.0.in_flight.borrow_mut().values_mut().filter(|entry| issuer.aborts(entry.issuer)) {
            entry.is_aborted = true;
            is_affected = true;
        }
        let route = self.0.route.borrow();
        if is_affected
            && let Way::Peer(link) = &route.way
            && let Some(client) = link.client(self.0.reactor.get())
        {
            let target = Target { volume: self.0.info.get().id, epoch: route.epoch };
            let args = encode(&Request::AbortQueued { target, boot: self.0.boot, issuer }).args;
            let deadline = self.0.env.now().plus(RETRY_TIMEOUT);
            // If the message is lost, the operations complete normally, and the abort waits for them.
            let _ = client.send(Outgoing { service: CONTROL, args: &args, payload: &[], deadline });
        }
    }
}

impl<E, L> Drop for Execution<E, L> {
    fn drop(&mut self) {
        self.shared.in_flight.borrow_mut().remove(&self.id);
    }
}

/// Returns true if a second execution of an update has the same effect and result as the first.
fn is_idempotent(operation: &Operation) -> bool {
    use Operation as O;
    match operation {
        O::Write { .. } | O::WriteZeroes { .. } | O::Unmap { .. } | O::CopyFrom { .. } => true,
        // A copy onto its own source changes what a second one reads.
        O::Copy { sources, .. } => updated_range(operation)
            .is_none_or(|target| !sources.iter().any(|source| source.overlaps(target))),
        O::ReserveNexus(action) => matches!(**action, NexusAction::ReserveUnit | NexusAction::ReleaseUnit),
        _ => false,
    }
}

impl<E: Env, L: Volume> Execution<E, L> {
    async fn run(mut self, operation: Operation) -> Result<Outcome, VolumeError> {
        match &operation {
            Operation::CompareAndWritePart { .. } => return Err(VolumeError::Unsupported),
            Operation::Unmap { ranges } if ranges.len() > ITEMS_MAX => return Err(VolumeError::Invalid),
            _ => {}
        }
        let is_update = updated_range(&operation).is_some();
        let mut may_have_run = false;
        let result = loop {
            if self.is_aborted() {
                break Err(VolumeError::Aborted);
            }
            if let Err(error) = check(&self.shared.info.get(), &operation) {
                break Err(error);
            }
            match self.attempt(&operation).await {
                // The owner applies a resize shortly after the gateways learn of it.
                Ok(Err(VolumeError::OutOfRange)) if !matches!(operation, Operation::CopyFrom { .. }) => {}
                Ok(result) => break result,
                Err(Failure::Unknown) if is_update => {
                    may_have_run = true;
                    if !(Box::pin(self.settle()).await && is_idempotent(&operation)) {
                        break Err(VolumeError::NotServed);
                    }
                }
                Err(_) => {}
            }
            // The usage is optional information, and hosts ask for it while they scan for volumes.
            let is_optional = matches!(operation, Operation::Usage) && self.retry_delay == RETRY_DELAY_MAX;
            if is_optional || !self.back_off().await {
                break Err(VolumeError::NotServed);
            }
        };
        // Any other error would tell the host that the update had no effect.
        result.map_err(|error| if may_have_run { VolumeError::NotServed } else { error })
    }

    /// Waits until an update with an unknown outcome can no longer take effect. The same owner receives the
    /// barrier after the update, if it receives that at all, and a later owner has fenced it. Disconnects the
    /// session and returns false if no owner answers in time.
    async fn settle(&mut self) -> bool {
        while !matches!(self.attempt(&Operation::Barrier).await, Ok(Ok(_))) {
            if !self.back_off().await {
                self.shared.hosts.disconnect(self.issuer.session);
                // The command must not complete before the session has ended.
                self.confirm().await;
                return false;
            }
        }
        true
    }

    /// Tries the operation once, on the current route.
    async fn attempt(&mut self, operation: &Operation) -> Attempt {
        self.changes = self.shared.changes.get();
        let Route { epoch, way } = self.shared.route.borrow().clone();
        match way {
            _ if self.shared.is_isolated.get() => Err(Failure::NotExecuted),
            Way::Peer(link) => self.attempt_on_peer(epoch, &link, operation).await,
            Way::Local(local) => self.attempt_locally(epoch, &local, operation).await,
            Way::Closed => Err(Failure::NotExecuted),
        }
    }

    async fn attempt_locally(&self, epoch: u64, local: &L, operation: &Operation) -> Attempt {
        let executed = async { Some(local.execute(self.issuer, operation.clone()).await) };
        let given_up = async {
            self.superseded::<()>(epoch).await;
            self.answer_overdue(operation).await
        };
        match or(executed, given_up).await {
            None | Some(Err(VolumeError::NotServed)) => Err(Failure::Unknown),
            // The volume was withdrawn, or the session was not confirmed.
            Some(Err(VolumeError::Aborted)) => {
                let is_rerouted = self.changes != self.shared.changes.get();
                if !is_rerouted && operation.is_write() && self.confirm().await == Some(false) {
                    return Ok(Err(VolumeError::NotServed));
                }
                Err(Failure::NotExecuted)
            }
            Some(result) => Ok(result),
        }
    }

    /// Sends the operation once, and has its session confirmed if the owner asks for that.
    async fn attempt_on_peer(&self, epoch: u64, link: &Link<E>, operation: &Operation) -> Attempt {
        let shared = &*self.shared;
        let bytes = match operation {
            Operation::Read { range } | Operation::Write { range, .. } | Operation::Compare { range, .. } => {
                self.bytes(range.blocks())
            }
            Operation::CompareAndWrite { range, .. } => 2 * self.bytes(range.blocks()),
            _ => 0,
        };
        let occupied = async { Some(shared.window.occupy(bytes.max(OPERATION_BYTES_MIN)).await) };
        let _occupied = or(self.superseded(epoch), occupied).await.ok_or(Failure::NotExecuted)?;
        if !matches!(operation, Operation::Barrier) && !self.is_access_current() {
            return Err(Failure::NotExecuted);
        }
        let client = link.client(shared.reactor.get()).ok_or(Failure::NotExecuted)?;
        let target = Target { volume: shared.info.get().id, epoch };
        let request =
            Request::Execute { target, boot: shared.boot, issuer: self.issuer, operation: operation.clone() };
        let mut reply = self.call(epoch, &client, OPERATIONS, &request, operation).await?;
        if let Reply::Confirm { ticket } = reply {
            let answer = or(self.confirm(), self.superseded(epoch)).await;
            let is_confirmed = answer == Some(true) && !self.is_aborted() && self.is_access_current();
            let decide = Request::Decide { ticket, is_confirmed };
            let decided = self.call(epoch, &client, CONTROL, &decide, operation).await;
            if answer == Some(false) {
                return Ok(Err(if self.is_aborted() {
                    VolumeError::Aborted
                } else {
                    VolumeError::NotServed
                }));
            }
            if !is_confirmed {
                return Err(Failure::NotExecuted);
            }
            reply = decided?;
        }
        match reply {
            Reply::Done { outcome } if self.is_answer(operation, &outcome) => Ok(Ok(outcome)),
            Reply::Failed { error } if error != VolumeError::NotServed => Ok(Err(error)),
            Reply::Rejected => Err(Failure::NotExecuted),
            Reply::Moved { reactor } => {
                if shared.route.borrow().epoch == epoch && shared.reactor.replace(reactor) != reactor {
                    shared.changes.update(|changes| changes + 1);
                }
                Err(Failure::NotExecuted)
            }
            _ => Err(Failure::Unknown),
        }
    }

    /// Returns whether the host still uses the session, or `None` if it does not answer in time.
    async fn confirm(&self) -> Option<bool> {
        let Shared { env, hosts, .. } = &*self.shared;
        before(env, env.now().plus(CONFIRM_TIMEOUT), hosts.confirm(self.issuer.session)).await
    }

    /// Makes one call for `operation`, which ends early if the epoch changes.
    async fn call(
        &self,
        epoch: u64,
        client: &Client<E>,
        service: ServiceId,
        request: &Request,
        operation: &Operation,
    ) -> Result<Reply, Failure> {
        let env = &self.shared.env;
        let space = match operation {
            Operation::Read { range } => {
                let pool =
                    self.shared.read_pool.get().unwrap_or_else(|| env.buffers()).for_owner(self.issuer.owner);
                ReplySpace::Buffer(pool.alloc(self.bytes(range.blocks())).await)
            }
            Operation::Allocation { .. } | Operation::Reserve(_) | Operation::ReserveNexus(_) => {
                ReplySpace::UpTo(LIST_REPLY_BYTES_MAX)
            }
            _ => ReplySpace::UpTo(0),
        };
        let mut call = {
            let (encoded, deadline) = (encode(request), env.now().plus(CALL_TIMEOUT));
            client.call(Outgoing { service, args: &encoded.args, payload: &encoded.payload, deadline }, space)
        };
        let mut replied = or(async { Some((&mut call).await) }, self.superseded(epoch)).await;
        if replied.is_none() && !call.is_queued() {
            replied = or(async { Some((&mut call).await) }, self.answer_overdue(operation)).await;
        }
        match replied {
            Some(Ok(message)) => decode(message).ok_or(Failure::Unknown),
            Some(Err(CallError::NotSent(_))) => Err(Failure::NotExecuted),
            None if call.is_queued() => Err(Failure::NotExecuted),
            Some(Err(CallError::OutcomeUnknown(_))) | None => Err(Failure::Unknown),
        }
    }

    /// Returns true if `outcome` has the shape that the targets expect for `operation`.
    fn is_answer(&self, operation: &Operation, outcome: &Outcome) -> bool {
        match (operation, outcome) {
            (Operation::Read { range }, Outcome::Data(data)) => data.len() == self.bytes(range.blocks()),
            (Operation::Allocation { .. }, Outcome::Extents(extents)) => !extents.is_empty(),
            (Operation::Usage, Outcome::Usage { .. }) => true,
            (Operation::Reserve(_) | Operation::ReserveNexus(_), _) => {
                matches!(outcome, Outcome::Reservation { .. })
            }
            (Operation::Read { .. } | Operation::Allocation { .. } | Operation::Usage, _) => false,
            _ => matches!(outcome, Outcome::Done),
        }
    }

    /// Waits for the next attempt after a failure. Returns false if the time is up.
    async fn back_off(&mut self) -> bool {
        let (env, now) = (&self.shared.env, self.shared.env.now());
        let deadline = *self.retry_deadline.get_or_insert(now.plus(RETRY_TIMEOUT));
        if now >= deadline || self.shared.is_isolated.get() {
            return false;
        }
        let changed = self.wait_until(|| self.shared.changes.get() != self.changes);
        self.retry_delay = match before(env, now.plus(self.retry_delay), changed).await {
            Some(()) => RETRY_DELAY_MIN,
            None => (self.retry_delay * 5 / 4).min(RETRY_DELAY_MAX),
        };
        true
    }

    /// Waits until the route has another epoch than `epoch` or the node is isolated, and returns `None`.
    async fn superseded<T>(&self, epoch: u64) -> Option<T> {
        self.wait_until(|| self.shared.route.borrow().epoch != epoch || self.shared.is_isolated.get()).await;
        None
    }

    /// Waits for as long as a superseded attempt is worth an answer, and returns `None`. In a planned change the owner
    /// answers every attempt, but the new epoch may arrive first, and an update that cannot be resent would fail.
    async fn answer_overdue<T>(&self, operation: &Operation) -> Option<T> {
        if updated_range(operation).is_some() && !is_idempotent(operation) {
            let env = &self.shared.env;
            let isolated = self.wait_until(|| self.shared.is_isolated.get());
            Box::pin(before(env, env.now().plus(LATE_ANSWER_TIMEOUT), isolated)).await;
        }
        None
    }

    /// Waits for a condition on the route.
    async fn wait_until(&self, condition: impl Fn() -> bool) {
        poll_fn(|cx| {
            if condition() {
                return Poll::Ready(());
            }
            let mut in_flight = self.shared.in_flight.borrow_mut();
            in_flight.get_mut(&self.id).expect("the entry lives as long as self").waker =
                Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn is_access_current(&self) -> bool {
        self.shared.access_lease.get().is_none_or(|lease| lease.is_valid(&self.shared.env))
    }

    fn is_aborted(&self) -> bool {
        self.shared.in_flight.borrow()[&self.id].is_aborted
    }

    fn bytes(&self, blocks: u64) -> usize {
        (blocks << self.shared.info.get().block_size.shift()) as usize
    }
}
