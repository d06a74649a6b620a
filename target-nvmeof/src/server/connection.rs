//! The per-connection task. It dispatches the commands that the transport has parsed to the volumes or to the
//! controller manager, and queues their completions.

use std::future::{Future, poll_fn};
use std::io::{IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ashlar_env::buf::BufOwner;
use ashlar_env::clock::Instant;
use ashlar_env::mesh::Mesh;
use ashlar_env::net::Stream;
use ashlar_env::rejection::Rejection;
use ashlar_env::slots::Slots;
use ashlar_env::time_slice::TimeSlice;
use ashlar_env::volume::{Issuer, Operation, Outcome, Volume};
use ashlar_env::{Buf, BufMut, BufPool, Env};
use ashlar_target_common::admission::ConnectionPermit;
use ashlar_target_common::connection::{Handler, Protocol, Socket, Timer};
use ashlar_target_common::dispatcher::NewConnection;
use ashlar_target_common::inbox::Inbox;

use super::io_queue::{Ended, IoQueue, Link, read_bytes};
use super::message::{Message, Reply, Request};
use super::parts::{self, Life};
use super::{Accepted, Server};
use crate::controller_manager::{self, ConnectionId, Endpoints, Granted, QueueKind};
use crate::io::completion;
use crate::transport::{Admission, Closed, Event, SEND_SLICES_MAX, Slot, Transfer, Transport};
use crate::wire::sqe::admin;
use crate::wire::{Cqe, Sqe, Status};

/// Interval for checking whether an unresponsive host has sent traffic on another queue.
const SILENCE_LOOK: Duration = Duration::from_millis(50);
/// Backpressure threshold in bytes for the data of commands outstanding at the controller manager. The controller manager's responses use
/// heap memory that no buffer pool bounds.
const MANAGER_BYTES_MAX: usize = 64 << 10;

/// The connection's lifecycle stage.
enum Stage<V> {
    /// No Connect has arrived yet, or it was rejected.
    Fresh,
    /// The controller manager is processing the Connect in this slot.
    Connecting(Slot),
    /// An admin queue.
    Admin(Arc<Granted>),
    /// An I/O queue.
    Io(Arc<Granted>, Box<IoQueue<V>>),
}

/// The protocol state of a connection. `G` turns a volume operation into the future `F`.
struct Connection<E: Env, V: Volume, M, X, F, G> {
    server: Server<E, V, M, X>,
    peer: SocketAddr,
    local: SocketAddr,
    transport: Transport,
    id: ConnectionId,
    inbox: Rc<Inbox<Reply>>,
    stage: Stage<V>,
    life: Rc<Life>,
    /// Total data length in bytes of the commands outstanding at the controller manager.
    manager_bytes: usize,
    /// True until the controller manager confirms [`Request::Abandon`]. A completion of the abandoned request may be in
    /// flight until then, and must not complete the command that reuses its CID.
    abandoning: bool,
    permit: ConnectionPermit,
    /// True once the controller manager or the node has asked the connection to close.
    closing: bool,
    why: Option<Closed>,
    timer: Timer,
    /// The volume operations in flight.
    slots: Slots<F>,
    execute: G,
}

/// Serves a connection until it ends.
pub(super) async fn serve<E, V, M, X>(server: Server<E, V, M, X>, new: NewConnection<E::Stream, Reply>)
where
    E: Env,
    V: Volume,
    M: From<Message<Accepted<E>>> + Send + 'static,
    X: Mesh<M>,
{
    let env = server.inner.env.clone();
    let NewConnection { id, stream, permit, inbox } = new;
    let (peer, local) = (stream.peer_addr(), stream.local_addr());
    let buffers = env.buffers().for_owner(BufOwner::for_address(peer.ip()));
    let transport = Transport::new(&server.inner.limits, buffers, env.now());
    let mut socket = Socket::new(env, stream, server.inner.dispatcher.slice_handle());
    let life = Rc::new(Life::default());
    let mut connection = Connection {
        server: server.clone(),
        peer,
        local,
        transport,
        id,
        inbox,
        stage: Stage::Fresh,
        life: Rc::clone(&life),
        manager_bytes: 0,
        abandoning: false,
        permit,
        closing: false,
        why: None,
        timer: Timer::default(),
        slots: Slots::new(usize::from(server.inner.limits.io_queue_entries_max)),
        execute: |volume: &V, issuer: Issuer, operation: Operation| {
            parts::execute(volume.clone(), issuer, operation, Rc::clone(&life))
        },
    };
    poll_fn(|cx| connection.poll(cx, &mut socket)).await;
    let Connection { transport, stage, permit, why, mut slots, .. } = connection;
    let terminated = matches!(why, Some(Closed::ProtocolError(_)));
    if !terminated {
        socket.shutdown();
    }
    let known_to_manager = !matches!(stage, Stage::Fresh);
    if let Stage::Io(_, queue) = &stage {
        queue.give_up();
    }
    // Unsent replies and unused write data hold buffers that in-flight operations may be waiting for.
    drop((transport, stage));
    socket.cancel_allocation();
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
    if terminated {
        socket.linger().await;
    }
    drop((socket, permit));
    server.inner.dispatcher.remove(id);
}

impl Protocol for Transport {
    #[inline]
    fn recv_slices(&mut self) -> [IoSliceMut<'_>; 2] {
        Self::recv_slices(self)
    }

    #[inline]
    fn received(&mut self, n: usize, now: Instant) {
        Self::received(self, n, now);
    }

    #[inline]
    fn has_output(&self) -> bool {
        Self::has_output(self)
    }

    #[inline]
    fn send_slices<'a>(&'a mut self, slices: &mut [IoSlice<'a>]) -> usize {
        Self::send_slices(self, slices)
    }

    #[inline]
    fn sent(&mut self, n: usize, now: Instant) {
        Self::sent(self, n, now);
    }

    #[inline]
    fn pending_bytes(&self) -> usize {
        Self::pending_bytes(self)
    }

    #[inline]
    fn pending_bytes_max(&self) -> usize {
        self.sending_bytes_max()
    }

    #[inline]
    fn buffer_request(&self) -> Option<(&BufPool, usize)> {
        self.wants_buffer().map(|len| (self.buffers(), len))
    }

    #[inline]
    fn supply_buffer(&mut self, buf: BufMut, now: Instant) {
        self.give_buffer(buf, now);
    }
}

impl<E, V, M, X, F, G> Handler for Connection<E, V, M, X, F, G>
where
    E: Env,
    V: Volume,
    M: From<Message<Accepted<E>>> + Send + 'static,
    X: Mesh<M>,
    F: Future<Output = Ended>,
    G: Fn(&V, Issuer, Operation) -> F,
{
    type Protocol = Transport;

    fn protocol(&mut self) -> &mut Transport {
        &mut self.transport
    }

    fn process_events(&mut self, cx: &mut Context<'_>, now: Instant, slice: &mut TimeSlice) {
        while !self.closing && slice.may_receive(self.transport.pending_bytes()) && !self.waits_for_manager()
        {
            let Some(event) = self.transport.next_event(now) else { break };
            if let Event::Closed(why) = event {
                self.why = Some(why);
                break;
            }
            if let Stage::Io(_, queue) = &mut self.stage {
                let link =
                    &mut Link { transport: &mut self.transport, slots: &mut self.slots, cx: &mut *cx, now };
                match event {
                    Event::Command(slot) if link.transport.sqe(slot).opcode != admin::FABRICS => {
                        slice.charge_command(read_bytes(link.transport.sqe(slot)));
                        queue.arrive(slot, link, &self.execute);
                        continue;
                    }
                    Event::Data(slot, data) if link.transport.sqe(slot).opcode != admin::FABRICS => {
                        slice.charge_transfer(data.len());
                        queue.ready(slot, Some(data), link, &self.execute);
                        continue;
                    }
                    Event::BadData(slot) => {
                        queue.bad_data(slot, link);
                        continue;
                    }
                    _ => {}
                }
            }
            self.control_event(event, now);
        }
    }

    fn poll_completions(&mut self, cx: &mut Context<'_>, now: Instant, slice: &mut TimeSlice) {
        if let Stage::Io(_, queue) = &mut self.stage {
            let link = &mut Link { transport: &mut self.transport, slots: &mut self.slots, cx, now };
            queue.poll_ended(link, slice);
        }
    }

    fn start_deferred(&mut self, cx: &mut Context<'_>, now: Instant, slice: &mut TimeSlice) -> bool {
        let Stage::Io(_, queue) = &mut self.stage else { return false };
        let link = &mut Link { transport: &mut self.transport, slots: &mut self.slots, cx, now };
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
            self.note_traffic(now);
        }
    }

    fn is_finished(&self) -> bool {
        self.transport.is_over() || self.is_drained()
    }
}

impl<E, V, M, X, F, G> Connection<E, V, M, X, F, G>
where
    E: Env,
    V: Volume,
    M: From<Message<Accepted<E>>> + Send + 'static,
    X: Mesh<M>,
    F: Future<Output = Ended>,
    G: Fn(&V, Issuer, Operation) -> F,
{
    /// Runs one time slice. Returns `Ready` when the connection has ended.
    fn poll(&mut self, cx: &mut Context<'_>, socket: &mut Socket<E, SEND_SLICES_MAX>) -> Poll<()> {
        let now = self.server.inner.env.now();
        self.inbox.register(cx);
        self.take_replies(now);
        if let Stage::Io(_, queue) = &self.stage
            && (queue.is_held() || !self.slots.is_empty())
        {
            queue.follow_host(now);
        }
        let finished = socket.run_slice(cx, now, self);
        self.report();
        if finished.is_ready() { finished } else { self.poll_timer(cx) }
    }

    /// Returns true if the connection is closing and has no work left.
    fn is_drained(&self) -> bool {
        let has_deferred = matches!(&self.stage, Stage::Io(_, queue) if queue.has_deferred());
        self.closing && !has_deferred && self.slots.is_empty() && !self.transport.has_output()
    }

    /// Returns true if input is paused until the controller manager replies. The result never turns false within a time
    /// slice, so no bytes are received while earlier events are unprocessed.
    fn waits_for_manager(&self) -> bool {
        self.manager_bytes > MANAGER_BYTES_MAX
            || self.abandoning
            || matches!(self.stage, Stage::Connecting(_))
    }

    fn note_traffic(&self, now: Instant) {
        if let Stage::Admin(granted) | Stage::Io(granted, _) = &self.stage {
            granted.shared.note_traffic(now);
        }
        if let Stage::Io(_, queue) = &self.stage
            && queue.is_held()
        {
            queue.follow_host(now);
        }
    }

    /// Handles a transport event for an admin or Fabrics command.
    fn control_event(&mut self, event: Event, now: Instant) {
        match event {
            Event::Command(slot) => {
                let sqe = *self.transport.sqe(slot);
                let planned = self.plan(&sqe);
                let admission = match planned {
                    Ok(planned) => self.transport.admit(slot, planned, now),
                    Err(status) => Admission::Refused(status),
                };
                match admission {
                    Admission::Ready(data) => self.send_to_manager(slot, data, now),
                    Admission::Waiting => {}
                    Admission::Refused(status) => {
                        self.transport.complete(slot, completion(status), None, now);
                    }
                }
            }
            Event::Data(slot, data) => self.send_to_manager(slot, Some(data), now),
            Event::BadData(slot) => {
                self.transport.complete(slot, completion(Status::TRANSIENT_TRANSPORT), None, now);
            }
            Event::Abandoned(cid) => {
                self.abandoning = true;
                self.server.request(Request::Abandon { connection: self.id, cid });
            }
            Event::Closed(why) => self.why = Some(why),
        }
    }

    fn plan(&self, sqe: &Sqe) -> Result<Transfer, Status> {
        let kind = match &self.stage {
            Stage::Fresh | Stage::Connecting(_) => QueueKind::Unconnected,
            Stage::Admin(_) => QueueKind::Admin,
            Stage::Io(..) => QueueKind::Io,
        };
        controller_manager::data_plan(sqe, kind, &self.server.inner.limits)
    }

    fn send_to_manager(&mut self, slot: Slot, data: Option<Buf>, now: Instant) {
        let sqe = Box::new(*self.transport.sqe(slot));
        let data: Box<[u8]> = data.as_deref().unwrap_or_default().into();
        let connection = self.id;
        match &self.stage {
            Stage::Fresh => {
                self.stage = Stage::Connecting(slot);
                let endpoints = Endpoints { local: self.local, peer: self.peer.ip() };
                self.server.request(Request::Connect { connection, endpoints, sqe, data });
            }
            Stage::Connecting(_) => {
                self.transport.complete(slot, completion(Status::COMMAND_SEQUENCE_ERROR), None, now);
            }
            Stage::Admin(_) | Stage::Io(..) => {
                // Only an admin queue sends this opcode to the controller manager. SPDK's host drops its event requests
                // locally at detach, and reuses their CIDs for the shutdown.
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
                        queue.give_up();
                    }
                }
            }
        }
    }

    fn connected(
        &mut self,
        result: Result<Arc<Granted>, (controller_manager::Refused, Box<[u8]>)>,
        now: Instant,
    ) {
        let Stage::Connecting(slot) = std::mem::replace(&mut self.stage, Stage::Fresh) else { return };
        match result {
            Ok(granted) => {
                let io = granted.qid != 0;
                let dw0 = granted.dw0;
                self.transport.connected(granted.queue_entries, granted.sq_flow_control_disabled, io);
                self.permit.mark_authenticated();
                self.stage = self.stage_for(granted);
                self.transport.complete(slot, Cqe::new(0, Status::SUCCESS, dw0, 0), None, now);
            }
            Err((refused, data)) => {
                let (host, target) = controller_manager::names_in(&data);
                let (peer, local) = (self.peer, self.local);
                self.server.inner.dispatcher.report_rejection(&Rejection {
                    host,
                    target,
                    peer,
                    local,
                    reason: refused.why(),
                });
                self.transport.complete(slot, Cqe::new(0, refused.status, refused.dw0, 0), None, now);
            }
        }
    }

    fn stage_for(&mut self, granted: Arc<Granted>) -> Stage<V> {
        if granted.qid == 0 {
            return Stage::Admin(granted);
        }
        let Some(namespaces) = self.server.inner.exports.subsystem(&granted.subsystem) else {
            // The subsystem was removed during Connect; the controller manager will close the connection.
            self.closing = true;
            return Stage::Admin(granted);
        };
        let max_transfer_bytes = self.server.inner.limits.max_transfer_bytes;
        let queue = Box::new(IoQueue::new(
            Arc::clone(&granted),
            Rc::clone(&self.life),
            namespaces,
            max_transfer_bytes,
            BufOwner::for_address(self.peer.ip()),
        ));
        Stage::Io(granted, queue)
    }

    /// Publishes the counters, reservation notices and errors of this time slice.
    fn report(&mut self) {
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
            let held = matches!(&self.stage, Stage::Io(_, queue) if queue.is_held());
            let look =
                if held { self.server.inner.env.now().plus(SILENCE_LOOK) } else { Instant::FAR_FUTURE };
            let deadline = self.transport.deadline().min(look);
            ready!(self.timer.poll(&self.server.inner.env, cx, deadline));
            self.transport.handle_timeout(self.server.inner.env.now());
            if self.transport.is_over() {
                return Poll::Ready(());
            }
            if held {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    }
}
