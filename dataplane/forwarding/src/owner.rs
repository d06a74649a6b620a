//! The owner's side: executes forwarded and local operations in one order.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::Duration;

use ashlar_env::reservation::NexusAction;
use ashlar_env::stripes::PartKey;
use ashlar_env::sync::{PooledDetacher, WaitList};
use ashlar_env::timeout::before;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{InitiatorKey, Issuer, Operation, Outcome, Rank, VolumeInfo};
use ashlar_env::vote::Ballot;
use ashlar_env::{Env, Volume, VolumeError};
use ashlar_peer::{Endpoint, NodeId, Request as Call};
use ashlar_volume::{OperationFuture, Start};
use futures_lite::future::{or, zip};

use crate::history::earliest_start;
use crate::limits::{Limits, OPERATION_BYTES_MIN};
use crate::notices::{Gateways, NoticeBatch, NoticeLog, ReceivedNotices, deliver, reset_notice};
use crate::order::{Evidence, Order, Place, SessionKey};
use crate::wire::{Reply, Request, Target, Verdict, decode, encode};
use crate::{
    BASE_READS, BootId, CONFIRM_TIMEOUT, CONTROL, Hosts, Liveness, OPERATIONS, Origin, confirm,
    revoke_unprovable,
};

/// Maximum number of sources whose operations on one volume are counted separately.
const COUNTED_SOURCES_MAX: usize = 16;
/// One volume may use this fraction of [`Limits::owner_bytes`].
const VOLUME_SHARE_DIVISOR: usize = 4;
/// Maximum number of volumes in [`Owner::requested_volumes`].
const REQUESTED_MAX: usize = 4096;

type NoticeSink = Box<dyn Fn(NoticeBatch) -> Pin<Box<dyn Future<Output = ()>>>>;

/// A host and the node at which its operations arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Source {
    /// The node; `None` for the owner itself.
    pub gateway: Option<NodeId>,
    /// The host.
    pub initiator: InitiatorKey,
    /// True if the host is known to run on that node's machine.
    pub is_on_gateway: bool,
}

impl Source {
    /// Stands for the sources beyond [`COUNTED_SOURCES_MAX`]. It is local, so that they never draw a group away.
    const OTHER: Self = Self { gateway: None, initiator: InitiatorKey::NODE, is_on_gateway: false };

    fn new(gateway: Option<NodeId>, issuer: Issuer) -> Self {
        let is_on_gateway = issuer.session & Issuer::ON_GATEWAY_SESSION_BIT != 0;
        Self { gateway, initiator: issuer.initiator, is_on_gateway }
    }
}

/// The volumes that one reactor serves to gateways. Clones share it.
#[derive(Clone)]
pub struct Owner<E, V>(Rc<Shared<E, V>>);

struct Shared<E, V> {
    env: E,
    hosts: Rc<dyn Hosts>,
    volumes: RefCell<BTreeMap<PartKey, Rc<Served<V>>>>,
    /// The epoch and the reactor of each volume that another reactor of the node serves.
    elsewhere: RefCell<BTreeMap<PartKey, (u64, u16)>>,
    /// See [`Owner::requested_volumes`].
    requested: RefCell<BTreeSet<VolumeId>>,
    /// See [`Owner::suspend_gateways`].
    suspended: RefCell<BTreeSet<NodeId>>,
    /// The operations that await [`Request::Decide`], by gateway and ticket.
    undecided: RefCell<BTreeMap<(NodeId, u64), Rc<Decision>>>,
    /// Starts at a random value, so that a restarted owner does not accept a ticket of its predecessor.
    next_ticket: Cell<u64>,
    /// The memory that forwarded operations occupy, by rank.
    in_flight_bytes: [Cell<usize>; Rank::COUNT],
    in_flight_bytes_max: usize,
    notices: Rc<NoticeLog<E>>,
    received_notices: ReceivedNotices,
    /// Replaces `notices`, if another reactor has the node's log.
    notice_sink: OnceCell<NoticeSink>,
    local_futures: PooledDetacher,
}

struct Served<V> {
    key: PartKey,
    epoch: u64,
    /// True for a striped volume as a whole, whose parts have their own orders.
    is_striped: bool,
    /// The handle for forwarded operations.
    volume: V,
    /// The handle for the operations of this node's hosts.
    local: V,
    order: Order,
    is_withdrawn: Cell<bool>,
    /// The gateway and the session that last reserved the logical unit (SPC-2).
    unit_holder: Cell<Option<(NodeId, Issuer)>>,
    /// See [`Owner::take_traffic`].
    traffic: RefCell<Vec<(Source, u64)>>,
    /// Its part of [`Shared::in_flight_bytes`].
    in_flight_bytes: [Cell<usize>; Rank::COUNT],
}

impl<V> Served<V> {
    /// Returns true if `operation` needs [`Shared::coordinate`].
    fn spans_parts(&self, operation: &Operation) -> bool {
        self.is_striped && matches!(operation, Operation::CompareAndWrite { .. })
    }

    /// Counts `commands` of `source`. Allocates only for more sources than the volume has ever had.
    fn count(&self, source: Source, commands: u64) {
        let mut traffic = self.traffic.borrow_mut();
        let is_full = traffic.len() >= COUNTED_SOURCES_MAX;
        match traffic.iter_mut().find(|(other, _)| *other == source) {
            Some((_, count)) => *count += commands,
            None if is_full && source != Source::OTHER => {
                drop(traffic);
                self.count(Source::OTHER, commands);
            }
            None => traffic.push((source, commands)),
        }
    }
}

#[derive(Default)]
struct Decision {
    /// The gateway's call, and its verdict on the session.
    received: RefCell<Option<(Call, Verdict)>>,
    arrived: WaitList,
}

/// Why an operation was not executed.
enum Refusal {
    /// The volume was withdrawn, or the session was not confirmed.
    Rejected,
    /// See [`Reply::MayBeLate`].
    MayBeLate,
}

type Executed = Result<Result<Outcome, VolumeError>, Refusal>;

impl<E: Env, V: Volume> Owner<E, V> {
    /// Creates an owner without volumes.
    pub fn new(env: E, hosts: Rc<dyn Hosts>, limits: Limits) -> Self {
        Self(Rc::new(Shared {
            hosts,
            volumes: RefCell::default(),
            elsewhere: RefCell::default(),
            requested: RefCell::default(),
            suspended: RefCell::default(),
            undecided: RefCell::default(),
            notice_sink: OnceCell::new(),
            next_ticket: Cell::new(env.random_u64()),
            in_flight_bytes: Default::default(),
            in_flight_bytes_max: limits.owner_bytes,
            notices: NoticeLog::new(env.clone()),
            received_notices: ReceivedNotices::default(),
            local_futures: PooledDetacher::default(),
            env,
        }))
    }

    /// Serves `volume` under `epoch`, and returns the handle that this node's own hosts must use.
    ///
    /// No operation of an earlier call may be able to take effect any more, and `volume` must check the node's
    /// lease ([`LeaseGuard`](ashlar_volume::LeaseGuard)).
    pub fn serve(&self, volume: V, epoch: u64) -> Local<E, V> {
        self.serve_split(PartKey::whole(volume.info().id), volume.clone(), volume, epoch)
    }

    /// Serves a volume or a part like [`Self::serve`], through `local` for this node's hosts and through `volume` for
    /// all others.
    pub fn serve_split(&self, key: PartKey, volume: V, local: V, epoch: u64) -> Local<E, V> {
        let unit_holder = self.0.find(Target { key, epoch }).and_then(|it| it.unit_holder.get()).into();
        self.withdraw(key);
        let (is_withdrawn, traffic, in_flight_bytes) = Default::default();
        let served = Rc::new(Served {
            key,
            epoch,
            is_striped: volume.info().atomic_boundary_blocks > 0,
            volume,
            local,
            order: Order::new(self.0.env.now_uncached()),
            is_withdrawn,
            unit_holder,
            traffic,
            in_flight_bytes,
        });
        self.0.volumes.borrow_mut().insert(key, Rc::clone(&served));
        Local { shared: Rc::clone(&self.0), served }
    }

    /// Directs the gateways of a volume or part to `reactor`, whose owner serves it under `epoch`.
    pub fn redirect(&self, key: PartKey, epoch: u64, reactor: u16) {
        self.withdraw(key);
        self.0.elsewhere.borrow_mut().insert(key, (epoch, reactor));
    }

    /// Stops serving or redirecting a volume or part. Operations that have started continue, and no others start.
    pub fn withdraw(&self, key: PartKey) {
        self.0.elsewhere.borrow_mut().remove(&key);
        self.0.requested.borrow_mut().remove(&key.volume);
        if let Some(served) = self.0.volumes.borrow_mut().remove(&key) {
            served.is_withdrawn.set(true);
        }
    }

    /// Returns the number of reads and writes of each volume or part since the last call, by source.
    #[must_use]
    pub fn take_traffic(&self) -> Vec<(VolumeId, Source, u64)> {
        let mut taken = Vec::new();
        for (key, served) in self.0.volumes.borrow().iter() {
            taken.extend(
                served.traffic.borrow_mut().drain(..).map(|(source, count)| (key.volume, source, count)),
            );
        }
        taken
    }

    /// Returns the volumes for which operations of gateways were rejected, and which have not been served since.
    #[must_use]
    pub fn requested_volumes(&self) -> Vec<VolumeId> {
        self.0.requested.borrow().iter().copied().collect()
    }

    /// Rejects the operations of `gateways`, and of no others. A node that does not follow the control state may
    /// still admit a host whose access has been revoked. It may still send barriers for its earlier updates.
    pub fn suspend_gateways(&self, gateways: BTreeSet<NodeId>) {
        self.0.suspended.replace(gateways);
    }

    /// Discards the confirmations of the sessions of `gateway`, whose lease has ended. It may have been paused for
    /// so long that another host has taken over the volume from the sender of a write that it has yet to read.
    pub fn expire_confirmations(&self, gateway: NodeId) {
        self.0.volumes.borrow().values().for_each(|served| served.order.forget(gateway));
    }

    /// Releases the SPC-2 reservations that sessions of `gateway` hold. Those sessions must have ended with
    /// the gateway's process.
    pub fn release_units(&self, gateway: NodeId) {
        for served in self.0.volumes.borrow().values() {
            let Some((_, issuer)) = served.unit_holder.get().filter(|(node, _)| *node == gateway) else {
                continue;
            };
            served.unit_holder.set(None);
            let volume = served.local.clone();
            self.0.env.spawn(async move {
                // It fails only if the volume is no longer served, which also ends the reservation.
                let _ =
                    volume.execute(issuer, Operation::ReserveNexus(NexusAction::ReleaseUnit.into())).await;
            });
        }
    }

    /// Sets the nodes to which this owner sends its notices. Later calls have no effect.
    pub fn set_gateways(&self, gateways: impl Gateways<E>) {
        self.0.notices.set_gateways(gateways);
    }

    /// Passes notices to `sink` instead of sending them, so that only one reactor of the node connects to all
    /// gateways. The sink must await [`Self::publish_notices`] there. Later calls have no effect.
    pub fn divert_notices<F: Future<Output = ()> + 'static>(
        &self,
        sink: impl Fn(NoticeBatch) -> F + 'static,
    ) {
        let sink: NoticeSink = Box::new(move |batch| Box::pin(sink(batch)));
        self.0.notice_sink.get_or_init(|| sink);
    }

    /// Sends the notices of another reactor, and waits up to 1 s until the gateways have delivered them.
    pub async fn publish_notices(&self, batch: NoticeBatch) {
        self.0.publish(batch).await;
    }

    /// Answers the requests that reach `endpoint`, which must offer [`services`](crate::services). Never
    /// completes.
    pub async fn run(&self, endpoint: &Endpoint<E>) {
        let receive = async |service| {
            loop {
                self.0.dispatch(endpoint.receive(service).await);
            }
        };
        zip(receive(CONTROL), zip(receive(BASE_READS), receive(OPERATIONS))).await;
    }
}

fn respond(call: Call, reply: &Reply) {
    let encoded = encode(reply);
    call.reply(&encoded.args, &encoded.payload);
}

fn reply_for(result: Executed) -> Reply {
    match result {
        Ok(Ok(outcome)) => Reply::Done { outcome },
        Ok(Err(error)) => Reply::Failed { error },
        Err(Refusal::Rejected) => Reply::Rejected,
        Err(Refusal::MayBeLate) => Reply::MayBeLate,
    }
}

/// Returns `issuer` with a rank and a session number for the owner's volumes. The sessions of one process stay distinct.
/// Two sessions of different processes collide with probability 2^-63. [`Issuer::ON_GATEWAY_SESSION_BIT`] is kept.
fn localize(node: NodeId, boot: BootId, issuer: Issuer) -> Issuer {
    // The output function of SplitMix64, a bijection.
    let mix = |value: u64| {
        let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        value ^ (value >> 31)
    };
    let mixed = mix(mix(node.0) ^ boot.0).wrapping_add(issuer.session);
    let kept = Issuer::ON_GATEWAY_SESSION_BIT;
    Issuer { session: (mixed & !kept) | (issuer.session & kept), ..issuer.forwarded() }
}

impl<E: Env, V: Volume> Shared<E, V> {
    fn find(&self, target: Target) -> Option<Rc<Served<V>>> {
        self.volumes.borrow().get(&target.key).filter(|served| served.epoch == target.epoch).cloned()
    }

    /// Records a rejected operation if its volume is not served.
    fn note_request(&self, target: Target) {
        let mut requested = self.requested.borrow_mut();
        if requested.len() >= REQUESTED_MAX {
            // The gateways that are still waiting ask again.
            requested.clear();
        }
        if self.find(target).is_none() {
            requested.insert(target.key.volume);
        }
    }

    /// Handles one request. An update takes its place before this returns, so the places of a connection's
    /// updates are in the order in which they were sent.
    fn dispatch(self: &Rc<Self>, mut call: Call) {
        let node = call.peer();
        let message = std::mem::take(&mut call.message);
        let payload_bytes: usize = message.payload.iter().map(|buf| buf.len()).sum();
        match decode(message) {
            None => respond(call, &Reply::Failed { error: VolumeError::Unsupported }),
            Some(Request::Execute { target, boot, issuer, operation }) => {
                if let Some(&(epoch, reactor)) = self.elsewhere.borrow().get(&target.key)
                    && epoch == target.epoch
                {
                    return respond(call, &Reply::Moved { reactor });
                }
                let is_admitted =
                    matches!(operation, Operation::Barrier) || !self.suspended.borrow().contains(&node);
                let Some(served) = self.find(target).filter(|_| is_admitted) else {
                    self.note_request(target);
                    return respond(call, &Reply::Rejected);
                };
                let rank = issuer.forwarded().rank.index();
                let own = served.in_flight_bytes[rank].get();
                let max = self.in_flight_bytes_max;
                // Volumes that are stalled must not shut out the others.
                if own > 0 && (own >= max / VOLUME_SHARE_DIVISOR || self.in_flight_bytes[rank].get() >= max) {
                    return respond(call, &Reply::Busy);
                }
                let cost = (payload_bytes + call.reply_bytes_max()).max(OPERATION_BYTES_MIN);
                self.in_flight_bytes[rank].update(|bytes| bytes + cost);
                served.in_flight_bytes[rank].set(own + cost);
                let this = Rc::clone(self);
                let mut task = Box::pin(async move {
                    this.execute_forwarded(call, boot, &served, issuer, operation).await;
                    this.in_flight_bytes[rank].update(|bytes| bytes - cost);
                    served.in_flight_bytes[rank].update(|bytes| bytes - cost);
                });
                // The first poll takes the place. Spawned tasks start in no particular order.
                if task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
                    self.env.spawn(task);
                }
            }
            Some(Request::Decide { ticket, verdict }) => {
                let Some(decision) = self.undecided.borrow_mut().remove(&(node, ticket)) else {
                    return respond(call, &Reply::Rejected);
                };
                decision.received.replace(Some((call, verdict)));
                decision.arrived.notify();
            }
            Some(Request::AbortQueued { target, boot, issuer }) => {
                if let Some(served) = self.find(target) {
                    served.volume.abort_queued(localize(node, boot, issuer));
                }
            }
            Some(Request::Notify { cursor, notices }) => {
                self.received_notices.deliver_once(&*self.hosts, node, cursor, &notices);
                respond(call, &Reply::Done { outcome: Outcome::Done });
            }
        }
    }

    async fn execute_forwarded(
        &self,
        mut call: Call,
        boot: BootId,
        served: &Served<V>,
        issuer: Issuer,
        operation: Operation,
    ) {
        let node = call.peer();
        let origin = Some((node, boot));
        if served.spans_parts(&operation) {
            return Box::pin(self.coordinate_forwarded(call, boot, served, issuer, operation)).await;
        }
        let mut place = served.order.enter((origin, issuer.session), &operation);
        let issuer = localize(node, boot, issuer);
        if let Some(place) = place.as_mut().filter(|place| place.needs_confirmation()) {
            match self.ask_gateway(call).await {
                Some((decide, Some(evidence))) => {
                    call = decide;
                    place.confirm(evidence);
                }
                Some((decide, None)) => return respond(decide, &Reply::Rejected),
                None => return,
            }
        }
        let mut execution = pin!(self.execute(origin, served, place, issuer, operation));
        let cancelled = async {
            call.cancelled().await;
            None
        };
        let Some(result) = or(async { Some(execution.as_mut().await) }, cancelled).await else {
            // Return the credit, so that a stalled volume does not fill the connection with what has been given up.
            drop(call);
            let _ = execution.await;
            return;
        };
        respond(call, &reply_for(result));
    }

    /// Executes a compare-and-write across the parts of a striped volume.
    ///
    /// A confirmation counts only after the update has its place in the order of every part. `confirm` must therefore
    /// wait for the vote, which shows that, and then have the session confirmed.
    async fn coordinate(
        &self,
        (origin, session): SessionKey,
        served: &Served<V>,
        issuer: Issuer,
        operation: Operation,
        confirm: impl AsyncFnOnce(&Ballot) -> Option<Evidence>,
    ) -> Executed {
        let Operation::CompareAndWrite { range, expected, data, durability } = operation else {
            unreachable!("no other operation spans parts")
        };
        let (ballot, vote) = Ballot::open();
        let operation = Operation::CompareAndWritePart { range, expected, data, durability, vote };
        // This place is for the barrier that follows an unknown outcome.
        let place = served.order.enter((origin, session), &operation);
        let decide = async move {
            let evidence = confirm(&ballot).await;
            ballot.decide(evidence == Some(Evidence::Proof));
            evidence
        };
        match zip(self.execute(origin, served, place, issuer, operation), decide).await {
            // Without a proof, only the histories of the parts could show that the command is not late.
            (_, Some(Evidence::EarliestStart(_))) => Ok(Err(VolumeError::Unsupported)),
            (Ok(Err(VolumeError::Aborted)), _) => Err(Refusal::Rejected),
            (result, _) => result,
        }
    }

    async fn coordinate_forwarded(
        &self,
        mut call: Call,
        boot: BootId,
        served: &Served<V>,
        issuer: Issuer,
        operation: Operation,
    ) {
        let node = call.peer();
        let unanswered = &Cell::new(None);
        let confirm = async move |ballot: &Ballot| {
            let cancelled = async {
                call.cancelled().await;
                None
            };
            let vote = or(async { Some(ballot.vote().await) }, cancelled).await;
            // A gateway without a lease would let each queued command wait for the timeout, with the range locked.
            if vote == Some(false) || (vote.is_some() && self.suspended.borrow().contains(&node)) {
                unanswered.set(Some(call));
            } else if vote == Some(true)
                && let Some((decision, evidence)) = self.ask_gateway(call).await
            {
                unanswered.set(Some(decision));
                return evidence;
            }
            None
        };
        let session = (Some((node, boot)), issuer.session);
        let result = self.coordinate(session, served, localize(node, boot, issuer), operation, confirm).await;
        if let Some(call) = unanswered.take() {
            respond(call, &reply_for(result));
        }
    }

    /// Confirms the session of a host of this node. Returns `None` if it has ended, or its host does not answer in time.
    async fn confirm_local(&self, session: u64) -> Option<Evidence> {
        match confirm(&self.env, &*self.hosts, session).await? {
            Liveness::Proven => Some(Evidence::Proof),
            Liveness::Unprovable { began } => Some(Evidence::EarliestStart(began)),
            Liveness::Ended => None,
        }
    }

    /// Answers `call` with a request for a confirmation. Returns the gateway's decision, or `None` if it does
    /// not arrive in time.
    async fn ask_gateway(&self, call: Call) -> Option<(Call, Option<Evidence>)> {
        let asked_at = self.env.now_uncached();
        let ticket = self.next_ticket.replace(self.next_ticket.get().wrapping_add(1));
        let key = (call.peer(), ticket);
        let decision = Rc::new(Decision::default());
        self.undecided.borrow_mut().insert(key, Rc::clone(&decision));
        respond(call, &Reply::Confirm { ticket });
        let arrived = decision.arrived.wait_until(|| decision.received.borrow().is_some());
        before(&self.env, self.env.now().plus(CONFIRM_TIMEOUT), arrived).await;
        self.undecided.borrow_mut().remove(&key);
        let (call, verdict) = decision.received.take()?;
        let evidence = match verdict {
            Verdict::Proven => Some(Evidence::Proof),
            Verdict::Unprovable { age_ns } => {
                Some(Evidence::EarliestStart(earliest_start(asked_at, Duration::from_nanos(age_ns))))
            }
            Verdict::Refused => None,
        };
        Some((call, evidence))
    }

    /// Executes an operation in its turn.
    async fn execute(
        &self,
        origin: Origin,
        served: &Served<V>,
        place: Option<Place<'_>>,
        issuer: Issuer,
        operation: Operation,
    ) -> Executed {
        let guard = match place {
            Some(place) => Some(place.reached(&self.env, issuer).await.ok_or(Refusal::MayBeLate)?),
            None => {
                served.order.await_updates(&operation).await;
                None
            }
        };
        if served.is_withdrawn.get() {
            return Err(Refusal::Rejected);
        }
        if matches!(
            operation,
            Operation::Read { .. } | Operation::Write { .. } | Operation::WriteBatch { .. }
        ) {
            served.count(Source::new(origin.map(|(node, _)| node), issuer), operation.commands());
        }
        let reserves_unit =
            matches!(&operation, Operation::ReserveNexus(action) if **action == NexusAction::ReserveUnit);
        let resets_unit =
            matches!(&operation, Operation::ReserveNexus(action) if **action == NexusAction::ResetUnit);
        let volume = if origin.is_some() { &served.volume } else { &served.local };
        let result = volume.execute(issuer, operation).await;
        if reserves_unit && result.is_ok() {
            served.unit_holder.set(origin.map(|(node, _)| (node, issuer)));
        }
        if let Ok(Outcome::Reservation { notices, .. }) = &result {
            let reset = resets_unit.then(|| reset_notice(served.key.volume));
            let notices: Vec<_> = notices.iter().copied().chain(reset).collect();
            if !notices.is_empty() {
                // A slow gateway must not delay other operations.
                drop(guard);
                Box::pin(self.announce(NoticeBatch { origin, notices })).await;
            }
        }
        Ok(result)
    }

    /// Delivers notices to the hosts of all nodes but their origin. A host expects the unit attention on every path as
    /// soon as the command that caused it has completed.
    async fn announce(&self, batch: NoticeBatch) {
        if batch.origin.is_some() {
            batch.notices.iter().for_each(|notice| deliver(&*self.hosts, *notice));
        }
        match self.notice_sink.get() {
            Some(sink) => sink(batch).await,
            None => self.publish(batch).await,
        }
    }

    async fn publish(&self, batch: NoticeBatch) {
        self.notices.publish(batch, |gateway| !self.suspended.borrow().contains(&gateway)).await;
    }
}

/// A served volume as the owner's own hosts access it. Their updates are ordered with the forwarded ones.
///
/// An operation fails with [`VolumeError::Aborted`] if the volume has been withdrawn or the session is not
/// confirmed or has been revoked. It was not executed then.
#[derive(Clone)]
pub struct Local<E, V> {
    shared: Rc<Shared<E, V>>,
    served: Rc<Served<V>>,
}

impl<E: Env, V: Volume> Start for Local<E, V> {
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<E, V> {
        let Self { shared, served } = self.clone();
        let run = || async move {
            let session = (None, issuer.session);
            if served.spans_parts(&operation) {
                let confirm = async |ballot: &Ballot| {
                    if ballot.vote().await { shared.confirm_local(issuer.session).await } else { None }
                };
                let result = Box::pin(shared.coordinate(session, &served, issuer, operation, confirm)).await;
                return result.unwrap_or(Err(VolumeError::Aborted));
            }
            let mut place = served.order.enter(session, &operation);
            if let Some(place) = place.as_mut().filter(|place| place.needs_confirmation()) {
                place.confirm(shared.confirm_local(issuer.session).await.ok_or(VolumeError::Aborted)?);
            }
            match shared.execute(None, &served, place, issuer, operation).await {
                Ok(result) => return result,
                Err(Refusal::Rejected) => return Err(VolumeError::Aborted),
                Err(Refusal::MayBeLate) => {}
            }
            Box::pin(revoke_unprovable(&shared.env, &*shared.hosts, issuer.session)).await;
            Err(VolumeError::Aborted)
        };
        self.shared.local_futures.start(&self.shared.env, run, true)
    }
}

impl<E: Env, V: Volume> Volume for Local<E, V> {
    fn info(&self) -> VolumeInfo {
        self.served.local.info()
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        self.start(issuer, operation)
    }
}

#[cfg(test)]
mod tests {
    use ashlar_env::reservation::HostId;

    use super::*;

    #[test]
    fn the_owner_knows_whether_a_forwarded_host_is_on_its_gateway() {
        for boot in 0..16 {
            let is_on_gateway = [7, 7 | Issuer::ON_GATEWAY_SESSION_BIT].map(|session| {
                let issuer = localize(NodeId(1), BootId(boot), Issuer::new(HostId([1; 16]), session));
                Source::new(Some(NodeId(1)), issuer).is_on_gateway
            });
            assert_eq!(is_on_gateway, [false, true]);
        }
    }
}
