//! The gateway's side: a volume that sends every operation to the owner, whichever node that is.

use std::cell::{Cell, OnceCell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ashlar_env::reservation::NexusAction;
use ashlar_env::stripes::PartKey;
use ashlar_env::sync::PooledDetacher;
use ashlar_env::timeout::before;
use ashlar_env::units::BlockRange;
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo, WritePolicy};
use ashlar_env::{Env, Instant, Volume, VolumeError};
use ashlar_peer::{CallError, Cause, Client, Outgoing, ReplySpace, ServiceId};
use ashlar_volume::check::check;
use ashlar_volume::{BoxedOperation, Lease, OperationFuture, Start, future_enum};
use futures_lite::future::or;

use crate::in_flight::{InFlight, Phase};
use crate::limits::{Limits, OPERATION_BYTES_MIN, Occupied, Window};
use crate::order::updated;
use crate::route::{Link, Route, Way};
use crate::wire::{ITEMS_MAX, LIST_REPLY_BYTES_MAX, Reply, Request, Target, Verdict, decode, encode};
use crate::{
    BASE_READS, BootId, CONTROL, Hosts, Liveness, OPERATIONS, RETRY_TIMEOUT, confirm, revoke_unprovable,
};

/// The delay before the second attempt under an epoch. It grows by 25 % with each further one, so that a
/// planned move is noticed quickly.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(2);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(50);
/// The transport's deadline. An operation is overdue much sooner.
const CALL_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long an update that cannot be resent waits for its answer after the epoch has changed. A dead owner delays the
/// path error by this much.
const LATE_ANSWER_TIMEOUT: Duration = Duration::from_millis(250);

/// A volume whose owner may change. Clones refer to the same handle. `L` leads to an owner on this node.
///
/// An update completes only when it can no longer take effect, so a target that waits for the commands that it
/// aborts also waits for the owner. If no owner confirms that in time, the session is disconnected first.
/// Every operation ends within 72 s, and within 15 s of its abort, unless a [`Way::Sole`] is executing it.
/// [`Volume::set_write_policy`] has no effect: the owner orders a late write before its retry, or else
/// [`Hosts::write_policy`] applies.
#[derive(Clone)]
pub struct Forwarded<E, L>(Rc<Shared<E, L>>);

struct Shared<E, L> {
    env: E,
    boot: BootId,
    hosts: Rc<dyn Hosts>,
    key: PartKey,
    info: Cell<VolumeInfo>,
    route: RefCell<Route<E, L>>,
    /// The number of changes of `route`, `reactor` and `is_isolated`.
    changes: Cell<u64>,
    /// The reactor of the other node that serves the volume, or 0 until that node has named one.
    reactor: Cell<u16>,
    is_isolated: Cell<bool>,
    /// True after [`Forwarded::abort_all`].
    is_detached: Cell<bool>,
    limits: Limits,
    /// Reads wait for a buffer while they occupy their window, and writes hold a buffer while they wait for theirs.
    read_window: Window,
    write_window: Window,
    in_flight: Rc<InFlight>,
    futures: PooledDetacher,
    /// The operations of [`Shared::run_sole`], whose futures are much smaller.
    sole_futures: PooledDetacher,
    /// The number of aborts. It stands in for the entries in `in_flight` that those operations do not have.
    aborts: Cell<u64>,
    /// See [`Forwarded::set_access_lease`].
    access_lease: OnceCell<Lease>,
    /// The time of the latest [`Forwarded::expire_unprovable_sessions`].
    expired_at: Cell<Option<Instant>>,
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
    phase: Phase,
}

/// Why an attempt has no result.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Failure {
    NotExecuted,
    /// Not executed because of the load, which is no reason to give up.
    Busy,
    /// The operation may have taken effect, or may still do so.
    Unknown,
    /// The operation may have taken effect, but has ended.
    Interrupted,
}

type Attempt = Result<Result<Outcome, VolumeError>, Failure>;

/// Returns true if another route could not change the `result` of a [`Way::Sole`].
fn is_final(result: &Result<Outcome, VolumeError>) -> bool {
    !matches!(result, Err(VolumeError::Aborted | VolumeError::NotServed | VolumeError::OutOfRange))
}

/// Interprets the result of a [`Way::Sole`].
fn sole_attempt(result: Result<Outcome, VolumeError>) -> Attempt {
    match result {
        Err(VolumeError::Aborted) => Err(Failure::NotExecuted),
        Err(VolumeError::NotServed) => Err(Failure::Interrupted),
        result => Ok(result),
    }
}

impl<E: Env, L: Start> Forwarded<E, L> {
    /// Creates this reactor's handle to a volume or a part. Operations wait for the first route.
    pub fn new(
        env: E,
        boot: BootId,
        hosts: Rc<dyn Hosts>,
        key: PartKey,
        info: VolumeInfo,
        limits: Limits,
    ) -> Self {
        let (changes, reactor, is_isolated, read_window, write_window, in_flight) = Default::default();
        let (futures, sole_futures, aborts) = Default::default();
        let info = Cell::new(info);
        let route = RefCell::new(Route { epoch: 0, way: Way::Closed });
        Self(Rc::new(Shared {
            env,
            boot,
            hosts,
            key,
            info,
            route,
            changes,
            reactor,
            is_isolated,
            is_detached: Cell::new(false),
            limits,
            read_window,
            write_window,
            in_flight,
            futures,
            sole_futures,
            aborts,
            access_lease: OnceCell::new(),
            expired_at: Cell::new(None),
        }))
    }

    /// Sends and confirms operations for another node, and returns its data, only while `lease` is valid. It must not be valid while the
    /// caller may have missed a detach or a revocation of access. Later calls have no effect.
    pub fn set_access_lease(&self, lease: Lease) {
        self.0.access_lease.get_or_init(|| lease);
    }

    /// Forwards no more updates of the existing sessions whose hosts answer no probes, because this node's lease has
    /// ended. Its clock may have stood still, so their age is unknown, and another host may have taken over meanwhile.
    pub fn expire_unprovable_sessions(&self) {
        self.0.expired_at.set(Some(self.0.env.now_uncached()));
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
        self.0.in_flight.wake_all();
    }

    /// Returns true if an operation is waiting for this node to open the volume.
    #[must_use]
    pub fn is_waiting_for_volume(&self) -> bool {
        matches!(self.0.route.borrow().way, Way::Closed) && !self.0.in_flight.is_empty()
    }

    /// Updates the properties, as after a resize.
    pub fn set_info(&self, info: VolumeInfo) {
        self.0.info.set(info);
    }

    /// Aborts the operations in flight instead of retrying them, because the volume was detached. The handle must not
    /// be used again.
    pub fn abort_all(&self) {
        self.0.is_detached.set(true);
        self.0.aborts.update(|count| count + 1);
        self.0.in_flight.abort(|_| true);
    }
}

impl<E: Env, L: Start> Shared<E, L> {
    /// Executes an operation on a [`Way::Sole`]. Only one that must be repeated becomes an [`Execution`].
    fn run_sole(
        self: Rc<Self>,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> {
        let aborts = self.aborts.get();
        // An `async fn` would store its arguments twice.
        async move {
            let result = 'attempt: {
                let attempt = match &self.route.borrow().way {
                    Way::Sole(volume) => volume.start(issuer, operation.clone()),
                    _ => break 'attempt Err(VolumeError::Aborted),
                };
                attempt.await
            };
            if is_final(&result) { result } else { self.repeat_sole(issuer, operation, aborts, result).await }
        }
    }

    /// Repeats an operation whose attempt on a [`Way::Sole`] has ended with `result`. `aborts` is [`Self::aborts`] at
    /// its start.
    #[cold]
    fn repeat_sole(
        self: Rc<Self>,
        issuer: Issuer,
        operation: Operation,
        aborts: u64,
        result: Result<Outcome, VolumeError>,
    ) -> BoxedOperation {
        // The abort may have been meant for another operation, whose host retries a path error.
        if self.aborts.get() != aborts {
            return Box::pin(std::future::ready(Err(VolumeError::NotServed)));
        }
        Box::pin(Execution::new(self, issuer).run(operation, Some(sole_attempt(result))))
    }
}

/// A read on a [`Way::Sole`]. It is never detached, so unlike [`Shared::run_sole`] it needs no pooled box.
struct SoleRead<E, L, F> {
    attempt: F,
    repetition: Option<BoxedOperation>,
    shared: Rc<Shared<E, L>>,
    issuer: Issuer,
    range: BlockRange,
    aborts: u64,
}

impl<E: Env, L: Start, F: OperationFuture> Future for SoleRead<E, L, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let Self { attempt, repetition, shared, issuer, range, aborts } = &mut *self;
        let repetition = match repetition {
            Some(repetition) => repetition,
            None => {
                let result = ready!(Pin::new(attempt).poll(cx));
                if is_final(&result) {
                    return Poll::Ready(result);
                }
                let read = Operation::Read { range: *range };
                repetition.insert(Rc::clone(shared).repeat_sole(*issuer, read, *aborts, result))
            }
        };
        repetition.as_mut().poll(cx)
    }
}

impl<E: Env, L: Start> Start for Forwarded<E, L> {
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<E, L> {
        future_enum!(Started { SoleRead, Sole, Routed });
        let shared = Rc::clone(&self.0);
        let detach_on_drop = !matches!(operation, Operation::Read { .. });
        let Shared { env, route, futures, sole_futures, aborts, .. } = &*self.0;
        match (&route.borrow().way, &operation) {
            (Way::Sole(volume), &Operation::Read { range }) => {
                let aborts = aborts.get();
                let attempt = volume.start(issuer, operation);
                Started::SoleRead(SoleRead { attempt, repetition: None, shared, issuer, range, aborts })
            }
            (Way::Sole(_), _) => {
                let run = || shared.run_sole(issuer, operation);
                Started::Sole(sole_futures.start(env, run, detach_on_drop))
            }
            _ => {
                let run = || Execution::new(shared, issuer).run(operation, None);
                Started::Routed(futures.start(env, run, detach_on_drop))
            }
        }
    }
}

impl<E: Env, L: Start> Volume for Forwarded<E, L> {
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

    fn try_execute(&self, issuer: Issuer, operation: &Operation) -> Option<Outcome> {
        let Way::Sole(volume) = &self.0.route.borrow().way else { return None };
        volume.try_execute(issuer, operation)
    }

    fn abort_queued(&self, issuer: Issuer) {
        self.0.aborts.update(|count| count + 1);
        let is_affected = self.0.in_flight.abort(|other| issuer.aborts(other));
        let route = self.0.route.borrow();
        if is_affected
            && let Way::Peer(link) = &route.way
            && let Some(client) = link.client(self.0.reactor.get())
        {
            let target = Target { key: self.0.key, epoch: route.epoch };
            let args = encode(&Request::AbortQueued { target, boot: self.0.boot, issuer }).args;
            let deadline = self.0.env.now().plus(RETRY_TIMEOUT);
            // If the message is lost, the operations complete normally, and the abort waits for them.
            let _ = client.send(Outgoing { service: CONTROL, args: &args, payload: &[], deadline });
        }
    }
}

impl<E, L> Drop for Execution<E, L> {
    fn drop(&mut self) {
        self.shared.in_flight.remove(self.id);
    }
}

/// Returns true if a second execution of an update has the same effect and result as the first.
fn is_idempotent(operation: &Operation) -> bool {
    use Operation as O;
    match operation {
        O::Write { .. }
        | O::WriteBatch { .. }
        | O::WriteZeroes { .. }
        | O::Unmap { .. }
        | O::CopyFrom { .. } => true,
        // A copy onto its own source changes what a second one reads.
        O::Copy { sources, .. } => updated(operation).is_none_or(|targets| {
            !targets.ranges().iter().any(|target| sources.iter().any(|source| source.overlaps(*target)))
        }),
        O::ReserveNexus(action) => matches!(**action, NexusAction::ReserveUnit | NexusAction::ReleaseUnit),
        _ => false,
    }
}

/// Returns the space for the reply to an operation other than a read.
fn list_space(operation: &Operation) -> ReplySpace {
    use Operation as O;
    let has_list = matches!(operation, O::Allocation { .. } | O::Reserve(_) | O::ReserveNexus(_));
    ReplySpace::UpTo(if has_list { LIST_REPLY_BYTES_MAX } else { 0 })
}

impl<E: Env, L: Start> Execution<E, L> {
    fn new(shared: Rc<Shared<E, L>>, issuer: Issuer) -> Self {
        Self {
            id: shared.in_flight.insert(&shared.env, issuer),
            shared,
            issuer,
            changes: 0,
            retry_delay: RETRY_DELAY_MIN,
            retry_deadline: None,
            phase: Phase::Executing,
        }
    }

    /// Tries `operation` until it has a result. `first` is an attempt that has already been made.
    async fn run(mut self, operation: Operation, mut first: Option<Attempt>) -> Result<Outcome, VolumeError> {
        match &operation {
            Operation::CompareAndWritePart { .. } => return Err(VolumeError::Unsupported),
            Operation::Unmap { ranges } if ranges.len() > ITEMS_MAX => return Err(VolumeError::Invalid),
            _ => {}
        }
        let is_update = updated(&operation).is_some();
        let mut may_have_run = false;
        let result = loop {
            let attempt = match first.take() {
                Some(attempt) => attempt,
                None if self.is_aborted() => break Err(VolumeError::Aborted),
                None => {
                    if let Err(error) = check(&self.shared.info.get(), &operation) {
                        break Err(error);
                    }
                    self.attempt(&operation).await
                }
            };
            let failure = match attempt {
                // The owner applies a resize shortly after the gateways learn of it.
                Ok(Err(VolumeError::OutOfRange)) if !matches!(operation, Operation::CopyFrom { .. }) => {
                    Failure::NotExecuted
                }
                Ok(result) => break result,
                Err(failure) => failure,
            };
            if failure == Failure::Interrupted && is_update {
                may_have_run = true;
                if !is_idempotent(&operation) {
                    break Err(VolumeError::NotServed);
                }
            }
            if failure == Failure::Unknown && is_update {
                may_have_run = true;
                if self.is_overdue() || !is_idempotent(&operation) {
                    // It is not sent again, so its buffers need not wait for the owner.
                    drop(operation);
                    Box::pin(self.await_barrier()).await;
                    break Err(VolumeError::NotServed);
                }
                if !Box::pin(self.await_barrier()).await {
                    break Err(VolumeError::NotServed);
                }
            }
            // The usage is optional information, and hosts ask for it while they scan for volumes.
            let is_optional = matches!(operation, Operation::Usage) && self.retry_delay == RETRY_DELAY_MAX;
            if is_optional || !self.back_off(failure).await {
                break Err(VolumeError::NotServed);
            }
        };
        // Any other error would tell the host that the update had no effect.
        result.map_err(|error| if may_have_run { VolumeError::NotServed } else { error })
    }

    /// Waits until an update with an unknown outcome can no longer take effect. The same owner receives the
    /// barrier after the update, if it receives that at all, and a later owner has fenced it. Disconnects the
    /// session and returns false if no owner answers in time.
    async fn await_barrier(&mut self) -> bool {
        self.phase = Phase::AwaitingBarrier;
        loop {
            let failure = match self.attempt(&Operation::Barrier).await {
                Ok(Ok(_)) => break,
                Ok(Err(_)) => Failure::NotExecuted,
                Err(failure) => failure,
            };
            if !self.back_off(failure).await {
                self.shared.hosts.disconnect(self.issuer.session);
                // The command must not complete before the session has ended.
                self.confirm().await;
                return false;
            }
        }
        self.phase = Phase::Executing;
        true
    }

    /// Tries the operation once, on the current route.
    async fn attempt(&mut self, operation: &Operation) -> Attempt {
        self.changes = self.shared.changes.get();
        let Route { epoch, way } = self.shared.route.borrow().clone();
        match way {
            // A barrier still reaches an owner on this node, and holds back reads until the update has ended.
            _ if self.shared.is_isolated.get() && !matches!(operation, Operation::Barrier) => {
                Err(Failure::NotExecuted)
            }
            Way::Peer(link) => self.attempt_on_peer(epoch, &link, operation).await,
            Way::Local(local) => self.attempt_locally(epoch, &local, operation).await,
            Way::Sole(volume) => self.attempt_solely(&volume, operation).await,
            Way::Closed => Err(Failure::NotExecuted),
        }
    }

    async fn attempt_solely(&self, volume: &L, operation: &Operation) -> Attempt {
        // Its host may have given up this write while it waited.
        match self.shared.hosts.write_policy(self.issuer) {
            WritePolicy::Pause if operation.is_write() => Err(Failure::Busy),
            WritePolicy::Abort if operation.is_write() => Ok(Err(VolumeError::Aborted)),
            _ => sole_attempt(volume.start(self.issuer, operation.clone()).await),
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
                if !is_rerouted && operation.is_write() && self.confirm().await == Some(Liveness::Ended) {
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
        let admitted = async { Some(self.admit(link, operation).await) };
        let (_occupied, space) = or(self.superseded(epoch), admitted).await.ok_or(Failure::NotExecuted)?;
        if !matches!(operation, Operation::Barrier) && !self.is_access_current() {
            return Err(Failure::NotExecuted);
        }
        let client = link.client(shared.reactor.get()).ok_or(Failure::NotExecuted)?;
        let target = Target { key: shared.key, epoch };
        let request =
            Request::Execute { target, boot: shared.boot, issuer: self.issuer, operation: operation.clone() };
        let service = if self.issuer.rank.is_base() { BASE_READS } else { OPERATIONS };
        let mut reply = self.call(epoch, &client, service, &request, operation, space).await?;
        if let Reply::Confirm { ticket } = reply {
            let asked_at = shared.env.now_uncached();
            let answer = or(self.confirm(), self.superseded(epoch)).await;
            let is_expired = matches!(answer, Some(Liveness::Unprovable { began }) if Some(began) <= shared.expired_at.get());
            let verdict = match answer {
                _ if is_expired || self.is_aborted() || !self.is_access_current() => Verdict::Refused,
                Some(Liveness::Proven) => Verdict::Proven,
                Some(Liveness::Unprovable { began }) => {
                    Verdict::Unprovable { age_ns: asked_at.0.saturating_sub(began.0) }
                }
                Some(Liveness::Ended) | None => Verdict::Refused,
            };
            let decide = Request::Decide { ticket, verdict };
            let decided = self.call(epoch, &client, CONTROL, &decide, operation, list_space(operation)).await;
            if answer == Some(Liveness::Ended) {
                return Ok(Err(if self.is_aborted() {
                    VolumeError::Aborted
                } else {
                    VolumeError::NotServed
                }));
            }
            if is_expired {
                return Box::pin(self.revoke()).await;
            }
            if verdict == Verdict::Refused {
                return Err(Failure::NotExecuted);
            }
            reply = decided?;
        }
        // The network may have delayed a read until the volume had been restored, or written by its next host.
        let is_read = matches!(operation, Operation::Read { .. } | Operation::Compare { .. });
        if is_read && (shared.is_detached.get() || !self.is_access_current()) {
            return Err(Failure::NotExecuted);
        }
        match reply {
            Reply::Done { outcome } if self.is_answer(operation, &outcome) => Ok(Ok(outcome)),
            Reply::Failed { error } if error != VolumeError::NotServed => Ok(Err(error)),
            Reply::Rejected => Err(Failure::NotExecuted),
            Reply::Busy => Err(Failure::Busy),
            Reply::MayBeLate => Box::pin(self.revoke()).await,
            Reply::Moved { reactor } => {
                if shared.route.borrow().epoch == epoch && shared.reactor.replace(reactor) != reactor {
                    shared.changes.update(|changes| changes + 1);
                }
                Err(Failure::NotExecuted)
            }
            _ => Err(Failure::Unknown),
        }
    }

    /// Waits until the operation may be sent. Returns its part of a window, and the space for its reply.
    async fn admit<'a>(&'a self, link: &'a Link<E>, operation: &Operation) -> (Occupied<'a>, ReplySpace) {
        let Shared { env, limits, read_window, write_window, .. } = &*self.shared;
        let Issuer { rank, owner, .. } = self.issuer;
        let bytes = match operation {
            Operation::Read { range } | Operation::Write { range, .. } | Operation::Compare { range, .. } => {
                self.bytes(range.blocks())
            }
            Operation::WriteBatch { data, .. } => data.len(),
            Operation::CompareAndWrite { range, .. } => 2 * self.bytes(range.blocks()),
            _ => 0,
        };
        let is_read = matches!(operation, Operation::Read { .. });
        let (window, cost, limit) = match rank.is_base() {
            true => (link.base_reads(rank), 1, limits.base_reads),
            false if is_read => (read_window, bytes.max(OPERATION_BYTES_MIN), limits.volume_bytes),
            false => (write_window, bytes.max(OPERATION_BYTES_MIN), limits.volume_bytes),
        };
        let occupied = window.occupy(cost, limit).await;
        let space = match is_read {
            // The reader of the clone holds a buffer of this size, and that bounds the memory.
            true if rank.is_base() => ReplySpace::UpTo(bytes),
            true => ReplySpace::Buffer(env.buffers().for_owner(owner).alloc(bytes).await),
            false => list_space(operation),
        };
        (occupied, space)
    }

    /// Returns whether the host still uses the session, or `None` if it does not answer in time.
    async fn confirm(&self) -> Option<Liveness> {
        confirm(&self.shared.env, &*self.shared.hosts, self.issuer.session).await
    }

    /// Ends an attempt that was not executed, because the update may be late.
    async fn revoke(&self) -> Attempt {
        match revoke_unprovable(&self.shared.env, &*self.shared.hosts, self.issuer.session).await {
            true => Ok(Err(VolumeError::NotServed)),
            false => Err(Failure::NotExecuted),
        }
    }

    /// Makes one call for `operation`, which ends early if it is superseded.
    async fn call(
        &self,
        epoch: u64,
        client: &Client<E>,
        service: ServiceId,
        request: &Request,
        operation: &Operation,
        space: ReplySpace,
    ) -> Result<Reply, Failure> {
        let env = &self.shared.env;
        let mut call = {
            let encoded = encode(request);
            let deadline = env.now().plus(CALL_TIMEOUT);
            client.call(Outgoing { service, args: &encoded.args, payload: &encoded.payload, deadline }, space)
        };
        let mut replied = or(async { Some((&mut call).await) }, self.superseded(epoch)).await;
        if replied.is_none() && !call.is_queued() {
            replied = or(async { Some((&mut call).await) }, self.answer_overdue(operation)).await;
        }
        match replied {
            Some(Ok(message)) => decode(message).ok_or(Failure::Unknown),
            Some(Err(CallError::NotSent(Cause::QueueFull))) => Err(Failure::Busy),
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
    async fn back_off(&mut self, failure: Failure) -> bool {
        let env = &self.shared.env;
        let now = self.shared.env.now();
        let has_expired =
            failure != Failure::Busy && now >= *self.retry_deadline.get_or_insert(now.plus(RETRY_TIMEOUT));
        if has_expired || self.is_overdue() || self.shared.is_isolated.get() {
            return false;
        }
        let changed = self.wait_until(|| self.shared.changes.get() != self.changes);
        self.retry_delay = match before(env, now.plus(self.retry_delay), changed).await {
            Some(()) => RETRY_DELAY_MIN,
            None => (self.retry_delay * 5 / 4).min(RETRY_DELAY_MAX),
        };
        true
    }

    /// Waits until the route has another epoch than `epoch`, the node is isolated or the operation is overdue, and
    /// returns `None`.
    async fn superseded<T>(&self, epoch: u64) -> Option<T> {
        let Shared { route, is_isolated, .. } = &*self.shared;
        self.wait_until(|| route.borrow().epoch != epoch || is_isolated.get() || self.is_overdue()).await;
        None
    }

    /// Waits for as long as a superseded attempt is worth an answer, and returns `None`. In a planned change the owner
    /// answers every attempt, but the new epoch may arrive first, and an update that cannot be resent would fail.
    async fn answer_overdue<T>(&self, operation: &Operation) -> Option<T> {
        if updated(operation).is_some() && !is_idempotent(operation) {
            let env = &self.shared.env;
            let isolated = self.wait_until(|| self.shared.is_isolated.get());
            Box::pin(before(env, env.now().plus(LATE_ANSWER_TIMEOUT), isolated)).await;
        }
        None
    }

    /// Waits for a condition on the route or on the time that is left.
    async fn wait_until(&self, condition: impl Fn() -> bool) {
        poll_fn(|cx| {
            if condition() {
                return Poll::Ready(());
            }
            self.shared.in_flight.register(self.id, cx.waker());
            Poll::Pending
        })
        .await;
    }

    fn is_access_current(&self) -> bool {
        self.shared.access_lease.get().is_none_or(|lease| lease.is_valid(&self.shared.env))
    }

    fn is_aborted(&self) -> bool {
        self.shared.in_flight.is_aborted(self.id)
    }

    fn is_overdue(&self) -> bool {
        self.shared.in_flight.is_overdue(self.id, self.phase)
    }

    fn bytes(&self, blocks: u64) -> usize {
        (blocks << self.shared.info.get().block_size.shift()) as usize
    }
}
