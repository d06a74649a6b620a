//! The gateway's side: a volume that sends every operation to the owner.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use ashlar_env::sync::PooledDetacher;
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo};
use ashlar_env::{Env, Instant, Volume, VolumeError};
use ashlar_peer::{CallError, Client, Outgoing, ReplySpace, ServiceId};
use ashlar_volume::check::check;
use futures_lite::future::or;

use crate::order::updated_range;
use crate::wire::{ITEMS_MAX, LIST_REPLY_BYTES_MAX, Reply, Request, Target, decode, encode};
use crate::{BootId, CONFIRM_TIMEOUT, CONTROL, Hosts, OPERATIONS, before};

/// How long an operation keeps trying after its first failure. Several times the duration of a takeover.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before another attempt, unless the route changes first.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long a call waits for an owner that keeps its connection alive.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The way to a volume's owner.
#[derive(Clone)]
pub struct Route<E> {
    /// A client for the endpoint of the [`Owner`](crate::Owner). Volumes may share it.
    pub client: Rc<Client<E>>,
    /// The epoch under which the owner serves the volume, or is about to.
    pub epoch: u64,
}

/// A volume that another node owns. Clones refer to the same handle.
///
/// An update completes only when it can no longer take effect, so a target that waits for the commands that it
/// aborts also waits for the owner. If no owner confirms that in time, the session is disconnected first.
/// [`Volume::set_write_policy`] has no effect, because the owner orders a late write before its retry.
#[derive(Clone)]
pub struct Forwarded<E>(Rc<Shared<E>>);

struct Shared<E> {
    env: E,
    boot: BootId,
    hosts: Rc<dyn Hosts>,
    info: Cell<VolumeInfo>,
    route: RefCell<Route<E>>,
    in_flight: RefCell<BTreeMap<u64, InFlight>>,
    next_id: Cell<u64>,
    futures: PooledDetacher,
}

struct InFlight {
    issuer: Issuer,
    is_aborted: bool,
    /// Woken when the route changes. A shared list would grow with every operation until then.
    waker: Option<Waker>,
}

/// An operation's entry in [`Shared::in_flight`].
struct Execution<E> {
    shared: Rc<Shared<E>>,
    id: u64,
    issuer: Issuer,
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

impl<E: Env> Forwarded<E> {
    /// Creates this reactor's handle to a volume.
    pub fn new(env: E, boot: BootId, hosts: Rc<dyn Hosts>, info: VolumeInfo, route: Route<E>) -> Self {
        let (in_flight, next_id, futures) = Default::default();
        let (info, route) = (Cell::new(info), RefCell::new(route));
        Self(Rc::new(Shared { env, boot, hosts, info, route, in_flight, next_id, futures }))
    }

    /// Redirects all operations, including those in flight. Has no effect unless the epoch is higher: within an
    /// epoch, safety depends on the order of one client's requests.
    pub fn set_route(&self, route: Route<E>) {
        if route.epoch > self.0.route.borrow().epoch {
            self.0.route.replace(route);
            let wakers: Vec<_> =
                self.0.in_flight.borrow_mut().values_mut().filter_map(|entry| entry.waker.take()).collect();
            wakers.into_iter().for_each(Waker::wake);
        }
    }

    /// Updates the properties, as after a resize.
    pub fn set_info(&self, info: VolumeInfo) {
        self.0.info.set(info);
    }
}

impl<E: Env> Volume for Forwarded<E> {
    fn info(&self) -> VolumeInfo {
        self.0.info.get()
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        let id = self.0.next_id.replace(self.0.next_id.get() + 1);
        self.0.in_flight.borrow_mut().insert(id, InFlight { issuer, is_aborted: false, waker: None });
        let execution = Execution { shared: Rc::clone(&self.0), id, issuer, retry_deadline: None };
        let detach_on_drop = !matches!(operation, Operation::Read { .. });
        self.0.futures.start(&self.0.env, execution.run(operation), detach_on_drop)
    }

    fn abort_queued(&self, issuer: Issuer) {
        let mut is_affected = false;
        for entry in self.0.in_flight.borrow_mut().values_mut().filter(|entry| issuer.aborts(entry.issuer)) {
            entry.is_aborted = true;
            is_affected = true;
        }
        if is_affected {
            let route = self.0.route.borrow();
            let args =
                encode(&Request::AbortQueued { target: self.0.target(&route), boot: self.0.boot, issuer })
                    .args;
            let deadline = self.0.env.now().plus(RETRY_TIMEOUT);
            // If the message is lost, the operations complete normally, and the abort waits for them.
            let _ = route.client.send(Outgoing { service: CONTROL, args: &args, payload: &[], deadline });
        }
    }
}

impl<E> Shared<E> {
    fn target(&self, route: &Route<E>) -> Target {
        Target { volume: self.info.get().id, epoch: route.epoch }
    }
}

impl<E> Drop for Execution<E> {
    fn drop(&mut self) {
        self.shared.in_flight.borrow_mut().remove(&self.id);
    }
}

/// Returns true if a second execution of an update has the same effect and result as the first.
fn is_idempotent(operation: &Operation) -> bool {
    use Operation as O;
    matches!(
        operation,
        O::Write { .. } | O::WriteZeroes { .. } | O::Unmap { .. } | O::Copy { .. } | O::CopyFrom { .. }
    )
}

impl<E: Env> Execution<E> {
    async fn run(mut self, operation: Operation) -> Result<Outcome, VolumeError> {
        check(&self.shared.info.get(), &operation)?;
        match &operation {
            Operation::CompareAndWritePart { .. } => return Err(VolumeError::Unsupported),
            Operation::Unmap { ranges } if ranges.len() > ITEMS_MAX => return Err(VolumeError::Invalid),
            _ => {}
        }
        let is_update = updated_range(&operation).is_some();
        let mut may_have_run = false;
        while !self.is_aborted() {
            let route = self.route();
            match self.attempt(&route, &operation).await {
                Ok(Err(VolumeError::Aborted)) if may_have_run => return Err(VolumeError::NotServed),
                Ok(result) => return result,
                Err(Failure::Unknown) if is_update => {
                    may_have_run = true;
                    if !(self.settle().await && is_idempotent(&operation) && self.has_time()) {
                        return Err(VolumeError::NotServed);
                    }
                }
                Err(_) if self.back_off(&route).await => {}
                Err(_) => return Err(VolumeError::NotServed),
            }
        }
        Err(if may_have_run { VolumeError::NotServed } else { VolumeError::Aborted })
    }

    /// Waits until an update with an unknown outcome can no longer take effect. The same owner receives the
    /// barrier after the update, if it receives that at all, and a later owner has fenced it. Disconnects the
    /// session and returns false if no owner answers in time.
    async fn settle(&mut self) -> bool {
        loop {
            let route = self.route();
            if let Ok(Ok(_)) = self.attempt(&route, &Operation::Barrier).await {
                return true;
            }
            if !self.back_off(&route).await {
                self.shared.hosts.disconnect(self.issuer.session);
                return false;
            }
        }
    }

    /// Sends the operation once, and has its session confirmed if the owner asks for that.
    async fn attempt(
        &self,
        route: &Route<E>,
        operation: &Operation,
    ) -> Result<Result<Outcome, VolumeError>, Failure> {
        let Shared { env, boot, hosts, .. } = &*self.shared;
        let target = self.shared.target(route);
        let request =
            Request::Execute { target, boot: *boot, issuer: self.issuer, operation: operation.clone() };
        let mut reply = self.call(route, OPERATIONS, &request, operation).await?;
        if let Reply::Confirm { ticket } = reply {
            let answer =
                before(env, env.now().plus(CONFIRM_TIMEOUT), hosts.confirm(self.issuer.session)).await;
            let is_confirmed = answer == Some(true) && !self.is_aborted();
            let decided =
                self.call(route, CONTROL, &Request::Decide { ticket, is_confirmed }, operation).await;
            if !is_confirmed {
                return Ok(Err(if self.is_aborted() {
                    VolumeError::Aborted
                } else {
                    VolumeError::NotServed
                }));
            }
            reply = decided?;
        }
        match reply {
            Reply::Done { outcome } if self.is_answer(operation, &outcome) => Ok(Ok(outcome)),
            Reply::Failed { error } if error != VolumeError::NotServed => Ok(Err(error)),
            Reply::Rejected => Err(Failure::NotExecuted),
            _ => Err(Failure::Unknown),
        }
    }

    /// Makes one call for `operation`, which ends early if the route changes.
    async fn call(
        &self,
        route: &Route<E>,
        service: ServiceId,
        request: &Request,
        operation: &Operation,
    ) -> Result<Reply, Failure> {
        let env = &self.shared.env;
        let space = match operation {
            Operation::Read { range } => {
                let pool = env.buffers().for_owner(self.issuer.owner);
                ReplySpace::Buffer(pool.alloc(self.bytes(range.blocks())).await)
            }
            Operation::Allocation { .. } | Operation::Reserve(_) | Operation::ReserveNexus(_) => {
                ReplySpace::UpTo(LIST_REPLY_BYTES_MAX)
            }
            _ => ReplySpace::UpTo(0),
        };
        let (encoded, deadline) = (encode(request), env.now().plus(CALL_TIMEOUT));
        let call = route
            .client
            .call(Outgoing { service, args: &encoded.args, payload: &encoded.payload, deadline }, space);
        let replied = async {
            match call.await {
                Ok(message) => decode(message).ok_or(Failure::Unknown),
                Err(CallError::NotSent(_)) => Err(Failure::NotExecuted),
                Err(CallError::OutcomeUnknown(_)) => Err(Failure::Unknown),
            }
        };
        let rerouted = async {
            self.rerouted(route).await;
            Err(Failure::Unknown)
        };
        or(replied, rerouted).await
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

    /// Waits for the next attempt after a failure on `route`. Returns false if the time is up.
    async fn back_off(&mut self, route: &Route<E>) -> bool {
        if !self.has_time() {
            return false;
        }
        let env = &self.shared.env;
        before(env, env.now().plus(RETRY_INTERVAL), self.rerouted(route)).await;
        true
    }

    fn has_time(&mut self) -> bool {
        let now = self.shared.env.now();
        now < *self.retry_deadline.get_or_insert(now.plus(RETRY_TIMEOUT))
    }

    /// Waits until `route` has been replaced.
    async fn rerouted(&self, route: &Route<E>) {
        poll_fn(|cx| {
            if self.shared.route.borrow().epoch != route.epoch {
                return Poll::Ready(());
            }
            let mut in_flight = self.shared.in_flight.borrow_mut();
            in_flight.get_mut(&self.id).expect("the entry lives as long as self").waker =
                Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn route(&self) -> Route<E> {
        self.shared.route.borrow().clone()
    }

    fn is_aborted(&self) -> bool {
        self.shared.in_flight.borrow()[&self.id].is_aborted
    }

    fn bytes(&self, blocks: u64) -> usize {
        (blocks << self.shared.info.get().block_size.shift()) as usize
    }
}
