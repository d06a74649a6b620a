//! One connection, on either fabric. It dispatches the commands that the transport has parsed to the volumes or to
//! the controller manager, and queues their completions.

use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ashlar_env::buf::BufOwner;
use ashlar_env::clock::Instant;
use ashlar_env::mesh::Mesh;
use ashlar_env::rejection::Rejection;
use ashlar_env::slots::Slots;
use ashlar_env::time_slice::TimeSlice;
use ashlar_env::volume::{Issuer, Operation, Outcome, Volume};
use ashlar_env::{Buf, Env};
use ashlar_target_common::admission::ConnectionPermit;
use ashlar_target_common::connection::{Handler, Timer};
use ashlar_target_common::dispatcher::NewConnection;
use ashlar_target_common::inbox::Inbox;

use super::io_queue::{ConnectionContext, IoQueue, OperationResult, read_bytes};
use super::message::{Message, Reply, Request};
use super::split::QueueLiveness;
use super::stats::IoCounts;
use super::{Accepted, Server};
use crate::controller_manager::{self, ConnectedQueue, ConnectionId, Endpoints, QueueKind};
use crate::io::completion;
use crate::transport::{Admission, Closed, Event, QueueTransport, Slot, Transfer};
use crate::view::{Fabric, TlsPeer};
use crate::wire::sqe::admin;
use crate::wire::{Cqe, Sqe, Status};

/// Interval for checking whether an unresponsive host has sent traffic on another queue.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Backpressure threshold in bytes for the data of commands outstanding at the controller manager. The
/// controller manager's responses use heap memory that no buffer pool bounds.
const MANAGER_BYTES_MAX: usize = 64 << 10;

/// The connection's lifecycle stage.
enum Stage<V> {
    /// No Connect has arrived yet, or it was rejected.
    Unconnected,
    /// The controller manager is processing the Connect in this slot.
    Connecting(Slot),
    /// Connect has succeeded, but the host has not yet proved its key.
    Authenticating(Arc<ConnectedQueue>),
    /// An admin queue.
    Admin(Arc<ConnectedQueue>),
    /// An I/O queue.
    Io(Arc<ConnectedQueue>, Box<IoQueue<V>>),
}

/// The addresses of a connection, and what its TLS handshake has proved.
pub(super) struct Ends {
    pub peer: SocketAddr,
    pub local: SocketAddr,
    pub tls: Option<Arc<TlsPeer>>,
}

/// The protocol state of a connection with the transport `T`. `G` turns a volume operation into the future `F`.
pub(super) struct Connection<E: Env, V: Volume, M, X, T, F, G> {
    server: Server<E, V, M, X>,
    peer: SocketAddr,
    local: SocketAddr,
    tls: Option<Arc<TlsPeer>>,
    transport: T,
    id: ConnectionId,
    inbox: Rc<Inbox<Reply>>,
    stage: Stage<V>,
    liveness: Rc<QueueLiveness>,
    /// Total data length in bytes of the commands outstanding at the controller manager.
    manager_bytes: usize,
    /// True until the controller manager confirms [`Request::Abandon`]. A completion of the abandoned request
    /// may be in flight until then, and must not complete the command that reuses its CID.
    abandoning: bool,
    /// True once a failed authentication has been reported.
    authentication_failed: bool,
    permit: ConnectionPermit,
    /// True once the controller manager or the node has asked the connection to close.
    closing: bool,
    close_reason: Option<Closed>,
    timer: Timer,
    /// The volume operations in flight.
    slots: Slots<F>,
    execute: G,
}

impl<E, V, M, X, T, F, G> Handler for Connection<E, V, M, X, T, F, G>
where
    E: Env,
    V: Volume,
    M: From<Message<Accepted<E>>> + Send + 'static,
    X: Mesh<M>,
    T: QueueTransport,
    F: Future<Output = OperationResult>,
    G: Fn(&V, Issuer, Operation) -> F,
{
    type Protocol = T;

    fn protocol(&mut self) -> &mut T {
        &mut self.transport
    }

    fn process_events(&mut self, cx: &mut Context<'_>, now: Instant, slice: &mut TimeSlice) {
        while !self.closing && slice.may_receive(self.transport.pending_bytes()) && !self.waits_for_manager()
        {
            let Some(event) = self.transport.next_event(now) else { break };
            if let Event::Closed(close_reason) = event {
                self.close_reason = Some(close_reason);
                break;
            }
            if let Stage::Io(_, queue) = &mut self.stage {
                let link = &mut ConnectionContext {
                    transport: &mut self.transport,
                    slots: &mut self.slots,
                    cx: &mut *cx,
                    now,
                };
                match event {
                    Event::Command(slot) if link.transport.sqe(slot).opcode != admin::FABRICS => {
                        slice.charge_command(read_bytes(link.transport.sqe(slot)));
                        queue.arrive(slot, link, &self.execute);
                        continue;
                    }
                    Event::Data(slot, data) if link.transport.sqe(slot).opcode != admin::FABRICS => {
                        slice.charge_transfer(data.len());
                        queue.start_command(slot, Some(data), link, &self.execute);
                        continue;
                    }
                    Event::DataDigestError(slot) => {
                        queue.fail_data_digest(slot, link);
                        continue;
                    }
                    _ => {}
                }
            }
            self.control_event(event, now);
        }
        if let Stage::Io(_, queue) = &mut self.stage {
            let link =
                &mut ConnectionContext { transport: &mut self.transport, slots: &mut self.slots, cx, now };
            queue.start_batch(link, &self.execute);
        }
    }

    fn poll_completions(&mut self, cx: &mut Context<'_>, now: Instant, slice: &mut TimeSlice) {
        if let Stage::Io(_, queue) = &mut self.stage {
            let link =
                &mut ConnectionContext { transport: &mut self.transport, slots: &mut self.slots, cx, now };
            queue.poll_completions(link, &self.execute, slice);
        }
    }

    fn start_deferred(&mut self, cx: &mut Context<'_>, now: Instant, slice: &mut TimeSlice) -> bool {
        let Stage::Io(_, queue) = &mut self.stage else { return false };
        let link = &mut ConnectionContext { transport: &mut self.transport, slots: &mut self.slots, cx, now };
        queue.start_deferred(link, &self.execute, slice)
    }

    fn has_events(&self) -> bool {
        // Completions raise no transport events.
        false
    }

    fn is_input_paused(&self) -> bool {
        self.closing || self.transport.is_congested() || self.waits_for_manager()
    }

    fn on_received(&mut self, n: usize, now: Instant) {
        if n > 0 {
            self.record_traffic(now);
        }
    }

    fn is_finished(&self) -> bool {
        self.transport.is_finished() || self.is_drained()
    }
}

impl<E, V, M, X, T, F, G> Connection<E, V, M, X, T, F, G>
where
    E: Env,
    V: Volume,
    M: From<Message<Accepted<E>>> + Send + 'static,
    X: Mesh<M>,
    T: QueueTransport,
    F: Future<Output = OperationResult>,
    G: Fn(&V, Issuer, Operation) -> F,
{
    /// Creates the state of a new connection. `execute` must stop long operations according to `liveness`.
    pub fn new(
        server: Server<E, V, M, X>,
        new: NewConnection<Ends, Reply>,
        transport: T,
        liveness: Rc<QueueLiveness>,
        execute: G,
    ) -> Self {
        let NewConnection { id, stream: Ends { peer, local, tls }, permit, inbox } = new;
        Self {
            slots: Slots::new(usize::from(server.inner.limits.io_queue_entries_on(T::FABRIC))),
            server,
            peer,
            local,
            tls,
            transport,
            id,
            inbox,
            stage: Stage::Unconnected,
            liveness,
            manager_bytes: 0,
            abandoning: false,
            authentication_failed: false,
            permit,
            closing: false,
            close_reason: None,
            timer: Timer::default(),
            execute,
        }
    }

    /// Runs one time slice, in which `run_slice` drives the fabric and this [`Handler`]. Returns `Ready` when the
    /// connection has ended.
    pub fn poll(
        &mut self,
        cx: &mut Context<'_>,
        run_slice: impl FnOnce(&mut Context<'_>, Instant, &mut Self) -> Poll<()>,
    ) -> Poll<()> {
        if self.permit.poll_evicted(cx).is_ready() {
            return Poll::Ready(());
        }
        let now = self.server.inner.env.now();
        self.inbox.register(cx);
        self.take_replies(now);
        if let Stage::Io(_, queue) = &self.stage
            && (queue.is_paused() || !self.slots.is_empty() || self.transport.waits_for_buffer())
        {
            queue.check_liveness(now);
        }
        let finished = run_slice(cx, now, self);
        self.publish();
        if finished.is_ready() { finished } else { self.poll_timer(cx) }
    }

    /// Returns the reason that the transport has reported for the end of the connection, if any.
    pub fn close_reason(&self) -> Option<Closed> {
        self.close_reason
    }

    /// Releases a connection that has ended. The future waits for its operations, and then removes its queue from
    /// the controller manager.
    pub fn finish(mut self) -> impl Future<Output = ConnectionPermit> {
        if matches!(self.stage, Stage::Authenticating(_)) && !self.authentication_failed {
            self.report_authentication_failure("the host did not complete DH-HMAC-CHAP; it may have no key");
        }
        let Self { server, id, transport, stage, permit, mut slots, .. } = self;
        let known_to_manager = !matches!(stage, Stage::Unconnected);
        if let Stage::Io(_, queue) = &stage {
            queue.abort_pending();
        }
        // Unsent replies and unused write data hold buffers that in-flight operations may be waiting for.
        drop((transport, stage));
        async move {
            // Drain in-flight operations first: none may take effect after the host learns that the queue is gone.
            poll_fn(|cx| {
                while let Poll::Ready(Some((_, ended))) = slots.poll_next(cx) {
                    // Notify the affected hosts even though the issuing host gets no completion.
                    if let Ok(Outcome::Reservation { notices, .. }) = ended
                        && !notices.is_empty()
                    {
                        server.notify_all(notices);
                    }
                }
                if slots.is_empty() { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
            if known_to_manager {
                server.request(Request::Disconnected { connection: id });
            }
            permit
        }
    }

    /// Returns true if the connection is closing and has no work left.
    fn is_drained(&self) -> bool {
        let has_deferred = matches!(&self.stage, Stage::Io(_, queue) if queue.has_deferred());
        self.closing && !has_deferred && self.slots.is_empty() && !self.transport.has_output()
    }

    /// Returns true if input is paused until the controller manager replies. The result never turns false
    /// within a time slice, so no bytes are received while earlier events are unprocessed.
    fn waits_for_manager(&self) -> bool {
        self.manager_bytes > MANAGER_BYTES_MAX
            || self.abandoning
            || matches!(self.stage, Stage::Connecting(_))
            || matches!(self.stage, Stage::Authenticating(_)) && self.manager_bytes > 0
    }

    fn record_traffic(&self, now: Instant) {
        if let Stage::Admin(connected) | Stage::Io(connected, _) = &self.stage {
            connected.shared.record_traffic(now);
        }
        if let Stage::Io(_, queue) = &self.stage
            && queue.is_paused()
        {
            queue.check_liveness(now);
        }
    }

    /// Handles a transport event for an admin or Fabrics command.
    fn control_event(&mut self, event: Event, now: Instant) {
        match event {
            Event::Command(slot) => {
                let sqe = *self.transport.sqe(slot);
                let expected = self.expected_transfer(&sqe);
                let admission = match expected {
                    Ok(expected) => self.transport.admit(slot, expected, now),
                    Err(status) => Admission::Rejected(status),
                };
                match admission {
                    Admission::Ready(data) => self.send_to_manager(slot, data, now),
                    Admission::Waiting => {}
                    Admission::Rejected(status) => {
                        self.transport.complete(slot, completion(status), None, now);
                    }
                }
            }
            Event::Data(slot, data) => self.send_to_manager(slot, Some(data), now),
            Event::DataDigestError(slot) => {
                self.transport.complete(slot, completion(Status::TRANSIENT_TRANSPORT), None, now);
            }
            Event::Abandoned(cid) => {
                self.abandoning = true;
                self.server.request(Request::Abandon { connection: self.id, cid });
            }
            Event::Closed(close_reason) => self.close_reason = Some(close_reason),
        }
    }

    fn expected_transfer(&self, sqe: &Sqe) -> Result<Transfer, Status> {
        let kind = match &self.stage {
            Stage::Unconnected | Stage::Connecting(_) => QueueKind::Unconnected,
            Stage::Authenticating(_) => QueueKind::Unauthenticated,
            Stage::Admin(_) => QueueKind::Admin,
            Stage::Io(..) => QueueKind::Io,
        };
        controller_manager::data_transfer(sqe, kind, &self.server.inner.limits)
    }

    fn send_to_manager(&mut self, slot: Slot, data: Option<Buf>, now: Instant) {
        let sqe = Box::new(*self.transport.sqe(slot));
        let data: Box<[u8]> = data.as_deref().unwrap_or_default().into();
        let connection = self.id;
        match &self.stage {
            Stage::Unconnected => {
                self.stage = Stage::Connecting(slot);
                let endpoints = Endpoints {
                    fabric: T::FABRIC,
                    local: self.local,
                    peer: self.peer.ip(),
                    tls: self.tls.clone(),
                };
                self.server.request(Request::Connect { connection, endpoints, sqe, data });
            }
            Stage::Connecting(_) => {
                self.transport.complete(slot, completion(Status::COMMAND_SEQUENCE_ERROR), None, now);
            }
            Stage::Authenticating(_) | Stage::Admin(_) | Stage::Io(..) => {
                // Only an admin queue sends this opcode to the controller manager. SPDK's host drops its
                // event requests locally at detach, and reuses their CIDs for the shutdown.
                if sqe.opcode == admin::ASYNC_EVENT {
                    self.transport.park(slot);
                }
                self.manager_bytes += sqe.sgl.length.get() as usize;
                self.server.request(Request::Command { connection, sqe, data });
            }
        }
    }

    fn take_replies(&mut self, now: Instant) {
        while let Some(reply) = self.inbox.pop() {
            match reply {
                Reply::Connected(result) => self.connected(result, now),
                // A refusal can only close the connection, because Connect has already succeeded.
                Reply::Authenticated(connected) => _ = self.start_queue(connected),
                Reply::AuthenticationFailed(reason) => self.report_authentication_failure(reason),
                Reply::Complete { cid, cqe, data } => {
                    if let Some(slot) = self.transport.find(cid) {
                        self.manager_bytes -= self.transport.sqe(slot).sgl.length.get() as usize;
                        self.transport.complete(slot, cqe, data.map(Buf::from_heap), now);
                    }
                }
                Reply::Abandoned => self.abandoning = false,
                Reply::Close => {
                    self.closing = true;
                    // A closing queue must not wait for rate limits, for example during node shutdown.
                    if let Stage::Io(_, queue) = &self.stage {
                        queue.abort_pending();
                    }
                }
            }
        }
    }

    fn connected(
        &mut self,
        result: Result<Arc<ConnectedQueue>, (controller_manager::ConnectError, Box<[u8]>)>,
        now: Instant,
    ) {
        let Stage::Connecting(slot) = std::mem::replace(&mut self.stage, Stage::Unconnected) else { return };
        match result {
            Ok(connected) => {
                let dw0 = connected.dw0;
                if connected.must_authenticate() {
                    self.transport.authenticating(
                        connected.queue_entries,
                        connected.sq_flow_control_disabled,
                        now,
                    );
                    self.stage = Stage::Authenticating(connected);
                } else if let Err(status) = self.start_queue(connected) {
                    return self.transport.complete(slot, completion(status), None, now);
                }
                self.transport.complete(slot, Cqe::new(0, Status::SUCCESS, dw0, 0), None, now);
            }
            Err((error, data)) => {
                let (host, target) = controller_manager::parse_nqns(&data);
                let peer = self.peer;
                let local = self.local;
                let tls_error = self.server.inner.handshakes.check(&host, &target, self.tls.as_deref()).err();
                let tls_error = tls_error.filter(|_| error.status == Status::CONNECT_HOST);
                self.closing |= tls_error.is_some();
                self.server.inner.dispatcher.report_rejection(&Rejection {
                    host,
                    target,
                    peer,
                    local,
                    is_rdma: T::FABRIC == Fabric::Rdma,
                    reason: tls_error.unwrap_or(error.reason()),
                });
                self.transport.complete(slot, Cqe::new(0, error.status, error.dw0, 0), None, now);
            }
        }
    }

    /// Starts the queue that the controller manager has created, or closes the connection if its project has too many.
    fn start_queue(&mut self, connected: Arc<ConnectedQueue>) -> Result<(), Status> {
        if !self.permit.charge_to(connected.project) {
            let reason = "the target's project has reached its share of the node's connections";
            self.report_rejection(&connected, reason);
            // The stage makes `finish` remove the queue from the controller manager.
            (self.stage, self.closing) = (Stage::Admin(connected), true);
            return Err(Status::CONNECT_BUSY);
        }
        self.transport.set_project(connected.project);
        let io = connected.qid != 0;
        self.transport.connected(connected.queue_entries, connected.sq_flow_control_disabled, io);
        if connected.discovery {
            self.permit.mark_discovery();
        } else {
            self.permit.mark_authenticated();
        }
        self.stage = self.stage_for(connected);
        Ok(())
    }

    fn report_rejection(&self, queue: &ConnectedQueue, reason: &'static str) {
        let host = queue.host_nqn.clone();
        let target = queue.subsystem.clone();
        let peer = self.peer;
        let local = self.local;
        let is_rdma = T::FABRIC == Fabric::Rdma;
        self.server.inner.dispatcher.report_rejection(&Rejection {
            host,
            target,
            peer,
            local,
            is_rdma,
            reason,
        });
    }

    fn report_authentication_failure(&mut self, reason: &'static str) {
        let (Stage::Authenticating(queue) | Stage::Admin(queue) | Stage::Io(queue, _)) = &self.stage else {
            return;
        };
        self.server.inner.dispatcher.stats().add(&IoCounts { refused_logins: 1, ..IoCounts::default() });
        self.report_rejection(queue, reason);
        self.authentication_failed = true;
    }

    fn stage_for(&mut self, connected: Arc<ConnectedQueue>) -> Stage<V> {
        if connected.qid == 0 {
            return Stage::Admin(connected);
        }
        let Some(namespaces) = self.server.inner.exports.subsystem(&connected.subsystem) else {
            // The subsystem was removed during Connect; the controller manager will close the connection.
            self.closing = true;
            return Stage::Admin(connected);
        };
        let max_transfer_bytes = self.server.inner.limits.max_transfer_bytes;
        let queue = Box::new(IoQueue::new(
            Arc::clone(&connected),
            Rc::clone(&self.liveness),
            namespaces,
            max_transfer_bytes,
            BufOwner::for_address(self.peer.ip()).in_project(connected.project),
        ));
        Stage::Io(connected, queue)
    }

    /// Publishes the counters, reservation notices and errors of this time slice.
    fn publish(&mut self) {
        let Stage::Io(_, queue) = &mut self.stage else { return };
        queue.flush_counts(self.server.inner.dispatcher.stats());
        let connection = self.id;
        if !queue.notices.is_empty() {
            let notices = std::mem::take(&mut queue.notices).into_boxed_slice();
            self.server.notify_all(notices);
        }
        for error in queue.errors.drain(..) {
            self.server.request(Request::IoError { connection, error });
        }
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let paused = matches!(&self.stage, Stage::Io(_, queue) if queue.is_paused());
            let next_check = if paused {
                self.server.inner.env.now().plus(LIVENESS_CHECK_INTERVAL)
            } else {
                Instant::FAR_FUTURE
            };
            let deadline = self.transport.deadline().min(next_check);
            ready!(self.timer.poll(&self.server.inner.env, cx, deadline));
            self.transport.handle_timeout(self.server.inner.env.now());
            if self.transport.is_finished() {
                return Poll::Ready(());
            }
            if paused {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    }
}
