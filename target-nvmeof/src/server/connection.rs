//! The per-connection task. It parses received bytes into commands, dispatches them to volumes or the controller manager,
//! and sends the results, batching as much as possible into each system call.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::io::{IoSlice, IoSliceMut};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ashlar_env::buf::BufOwner;
use ashlar_env::clock::Instant;
use ashlar_env::mesh::Mesh;
use ashlar_env::net::Stream;
use ashlar_env::rejection::Rejection;
use ashlar_env::slots::Slots;
use ashlar_env::time_slice::{SliceHandle, TimeSlice};
use ashlar_env::volume::{Issuer, Operation, Outcome, Volume};
use ashlar_env::{Buf, BufMut, Env};

use super::admission::Ticket;
use super::io_queue::{Ended, IoQueue, Link, read_bytes};
use super::message::{Message, Reply, Request};
use super::parts::{self, Life};
use super::{Accepted, Server};
use crate::controller_manager::{self, ConnectionId, Endpoints, Granted, QueueKind};
use crate::io::completion;
use crate::transport::{Admission, Closed, Event, SEND_SLICES_MAX, Slot, Transfer, Transport};
use crate::wire::sqe::admin;
use crate::wire::{Cqe, Sqe, Status};

/// How long to wait for the host to close the connection after a C2HTermReq.
const LINGER: Duration = Duration::from_secs(5);
/// Maximum number of receive calls per time slice while lingering.
const LINGER_RECEIVES: usize = 16;
/// Interval for checking whether an unresponsive host has sent traffic on another queue.
const SILENCE_LOOK: Duration = Duration::from_millis(50);
/// Backpressure threshold in bytes for the data of commands outstanding at the controller manager. The controller manager's responses use
/// heap memory that no buffer pool bounds.
const MANAGER_BYTES_MAX: usize = 64 << 10;

/// Replies from the controller manager that the connection has not yet processed.
#[derive(Default)]
pub(super) struct Inbox {
    replies: RefCell<VecDeque<Reply>>,
    waker: RefCell<Option<Waker>>,
}

impl Inbox {
    pub fn push(&self, reply: Reply) {
        self.replies.borrow_mut().push_back(reply);
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }

    fn listen(&self, cx: &Context<'_>) {
        let mut waker = self.waker.borrow_mut();
        if !waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            *waker = Some(cx.waker().clone());
        }
    }

    fn pop(&self) -> Option<Reply> {
        self.replies.borrow_mut().pop_front()
    }
}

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

/// A future that is stored across polls.
type Boxed<T> = Pin<Box<dyn Future<Output = T>>>;

struct Connection<E: Env, V: Volume, M, X> {
    server: Server<E, V, M, X>,
    stream: E::Stream,
    transport: Transport,
    id: ConnectionId,
    inbox: Rc<Inbox>,
    stage: Stage<V>,
    life: Rc<Life>,
    /// Total data length in bytes of the commands outstanding at the controller manager.
    manager_bytes: usize,
    /// True until the controller manager confirms [`Request::Abandon`]. A completion of the abandoned request may be in
    /// flight until then, and must not complete the command that reuses its CID.
    abandoning: bool,
    ticket: Ticket,
    /// True once the controller manager or the node has asked the connection to close.
    closing: bool,
    why: Option<Closed>,
    timer: Option<(Instant, Boxed<()>)>,
    /// A pending buffer allocation, with its size in bytes and the owner it is charged to.
    buffer: Option<((usize, BufOwner), Boxed<BufMut>)>,
    seat: SliceHandle,
}

/// Serves a connection until it ends.
pub(super) async fn serve<E, V, M, X>(
    server: Server<E, V, M, X>,
    stream: E::Stream,
    id: ConnectionId,
    ticket: Ticket,
    inbox: Rc<Inbox>,
) where
    E: Env,
    V: Volume,
    M: From<Message<Accepted<E>>> + Send + 'static,
    X: Mesh<M>,
{
    let env = server.inner.env.clone();
    let buffers = env.buffers().for_owner(BufOwner::for_address(stream.peer_addr().ip()));
    let transport = Transport::new(&server.inner.limits, buffers, env.now());
    let stage = Stage::Fresh;
    let (timer, buffer) = (None, None);
    let life = Rc::new(Life::default());
    let mut connection = Connection {
        server: server.clone(),
        stream,
        transport,
        id,
        inbox,
        stage,
        life: Rc::clone(&life),
        manager_bytes: 0,
        abandoning: false,
        ticket,
        closing: false,
        why: None,
        timer,
        buffer,
        seat: server.inner.turns.borrow().register(),
    };
    let execute = |volume: &V, issuer: Issuer, operation: Operation| {
        parts::execute(volume.clone(), issuer, operation, Rc::clone(&life))
    };
    let mut slots = Slots::new(usize::from(server.inner.limits.io_queue_entries_max));
    poll_fn(|cx| connection.turn(cx, &mut slots, &execute)).await;
    let Connection { stream, transport, id, stage, ticket, why, buffer, .. } = connection;
    let terminated = matches!(why, Some(Closed::ProtocolError(_)));
    if !terminated {
        stream.shutdown();
    }
    let known_to_manager = !matches!(stage, Stage::Fresh);
    if let Stage::Io(_, queue) = &stage {
        queue.give_up();
    }
    // Unsent replies and unused write data hold buffers that in-flight operations may be waiting for.
    drop((transport, stage, buffer));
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
        linger(&server.inner.env, &stream).await;
        stream.shutdown();
    }
    drop((stream, ticket));
    server.forget(id);
}

/// Discards incoming bytes after a C2HTermReq until the host closes or `LINGER` expires. Closing immediately
/// would make the kernel answer those bytes with a TCP reset, and the host would lose the C2HTermReq.
async fn linger<E: Env>(env: &E, stream: &E::Stream) {
    let mut timer = std::pin::pin!(env.sleep_until(env.now().plus(LINGER)));
    let mut scratch = [0; 2048];
    poll_fn(|cx| {
        for _ in 0..LINGER_RECEIVES {
            match stream.poll_recv(cx, &mut [IoSliceMut::new(&mut scratch)]) {
                Poll::Ready(Ok(1..)) => {}
                Poll::Ready(_) => return Poll::Ready(()),
                Poll::Pending => return timer.as_mut().poll(cx),
            }
        }
        cx.waker().wake_by_ref();
        timer.as_mut().poll(cx)
    })
    .await;
}

impl<E, V, M, X> Connection<E, V, M, X>
where
    E: Env,
    V: Volume,
    M: From<Message<Accepted<E>>> + Send + 'static,
    X: Mesh<M>,
{
    /// Runs one time slice. Returns `Ready` when the connection has ended.
    fn turn<F: Future<Output = Ended>>(
        &mut self,
        cx: &mut Context<'_>,
        slots: &mut Slots<F>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
    ) -> Poll<()> {
        let now = self.server.inner.env.now();
        self.inbox.listen(cx);
        self.take_replies(now);
        if let Stage::Io(_, queue) = &self.stage
            && (queue.is_held() || !slots.is_empty())
        {
            queue.follow_host(now);
        }
        let mut alive = true;
        let mut turn = self.seat.begin(now);
        loop {
            self.take_events(cx, slots, execute, now, &mut turn);
            if self.poll_buffer(cx, now) {
                continue;
            }
            if let Stage::Io(_, queue) = &mut self.stage {
                let link =
                    &mut Link { transport: &mut self.transport, slots: &mut *slots, cx: &mut *cx, now };
                queue.poll_ended(link, &mut turn);
            }
            let stopped = self.transport.pending_bytes() > turn.batch_bytes;
            if stopped || !turn.is_exhausted() {
                alive &= self.send(cx, now, &mut turn);
            }
            let left = self.transport.pending_bytes();
            if alive && stopped && !self.transport.is_congested() {
                if left > turn.batch_bytes {
                    // The socket is full. That must not block other work.
                    turn.batch_bytes = self.transport.sending_bytes_max();
                }
                continue;
            }
            if alive && turn.is_exhausted() {
                // Yield. The next time slice resumes here and batches the unsent replies with new ones.
                self.server.inner.env.yield_task(cx);
                break;
            }
            if alive && self.start_deferred(cx, slots, execute, now, &mut turn) {
                continue;
            }
            if !alive || self.transport.is_over() || self.is_drained(slots) {
                self.report();
                return Poll::Ready(());
            }
            match self.receive(cx, now, &mut turn) {
                Poll::Ready(more) => alive = more,
                Poll::Pending => break,
            }
        }
        self.seat.end(&turn, now);
        self.report();
        self.poll_timer(cx)
    }

    /// Starts reads deferred by backpressure. Returns true if any were started.
    fn start_deferred<F: Future<Output = Ended>>(
        &mut self,
        cx: &mut Context<'_>,
        slots: &mut Slots<F>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
        now: Instant,
        turn: &mut TimeSlice,
    ) -> bool {
        let Stage::Io(_, queue) = &mut self.stage else { return false };
        let link = &mut Link { transport: &mut self.transport, slots, cx, now };
        queue.start_deferred(link, execute, turn)
    }

    /// Returns true if the connection is closing and has no work left.
    fn is_drained<F: Future>(&self, slots: &Slots<F>) -> bool {
        let waits = matches!(&self.stage, Stage::Io(_, queue) if queue.has_deferred());
        self.closing && !waits && slots.is_empty() && !self.transport.has_output()
    }

    /// Returns true if input is paused until the controller manager replies. The result never turns false within a time
    /// slice, so no bytes are received while earlier events are unprocessed.
    fn waits_for_manager(&self) -> bool {
        self.manager_bytes > MANAGER_BYTES_MAX
            || self.abandoning
            || matches!(self.stage, Stage::Connecting(_))
    }

    /// Receives once. Returns `Ready(false)` if the connection has failed.
    fn receive(&mut self, cx: &mut Context<'_>, now: Instant, turn: &mut TimeSlice) -> Poll<bool> {
        if self.closing || self.transport.is_congested() || self.waits_for_manager() {
            return Poll::Pending;
        }
        let mut room = self.transport.recv_slices();
        let mut slices = turn.limit_receive(&mut room);
        if slices.iter().all(|slice| slice.is_empty()) {
            return Poll::Pending;
        }
        match self.stream.poll_recv(cx, &mut slices) {
            Poll::Ready(Ok(n)) => {
                turn.charge_transfer(n);
                self.transport.received(n, now);
                if n > 0 {
                    self.note_traffic(now);
                }
                Poll::Ready(true)
            }
            Poll::Ready(Err(_)) => Poll::Ready(false),
            Poll::Pending => Poll::Pending,
        }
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

    /// Sends until the socket is full or no output is left. Returns false if the connection has failed.
    fn send(&mut self, cx: &mut Context<'_>, now: Instant, turn: &mut TimeSlice) -> bool {
        while self.transport.has_output() {
            let mut slices = [IoSlice::new(&[]); SEND_SLICES_MAX];
            let count = self.transport.send_slices(&mut slices);
            match self.stream.poll_send(cx, &slices[..count]) {
                Poll::Ready(Ok(n)) => {
                    turn.charge_transfer(n);
                    self.transport.sent(n, now);
                }
                Poll::Ready(Err(_)) => return false,
                Poll::Pending => return true,
            }
        }
        true
    }

    fn take_events<F: Future<Output = Ended>>(
        &mut self,
        cx: &mut Context<'_>,
        slots: &mut Slots<F>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
        now: Instant,
        turn: &mut TimeSlice,
    ) {
        while !self.closing && turn.may_receive(self.transport.pending_bytes()) && !self.waits_for_manager() {
            let Some(event) = self.transport.next_event(now) else { break };
            if let Event::Closed(why) = event {
                self.why = Some(why);
                break;
            }
            if let Stage::Io(_, queue) = &mut self.stage {
                let link =
                    &mut Link { transport: &mut self.transport, slots: &mut *slots, cx: &mut *cx, now };
                match event {
                    Event::Command(slot) if link.transport.sqe(slot).opcode != admin::FABRICS => {
                        turn.charge_command(read_bytes(link.transport.sqe(slot)));
                        queue.arrive(slot, link, execute);
                        continue;
                    }
                    Event::Data(slot, data) if link.transport.sqe(slot).opcode != admin::FABRICS => {
                        turn.charge_transfer(data.len());
                        queue.ready(slot, Some(data), link, execute);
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
                let endpoints =
                    Endpoints { local: self.stream.local_addr(), peer: self.stream.peer_addr().ip() };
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
                self.ticket.connected();
                self.stage = self.stage_for(granted);
                self.transport.complete(slot, Cqe::new(0, Status::SUCCESS, dw0, 0), None, now);
            }
            Err((refused, data)) => {
                let (host, target) = controller_manager::names_in(&data);
                let (from, at) = (self.stream.peer_addr(), self.stream.local_addr());
                self.server.inner.on_rejection.report(&Rejection {
                    host,
                    target,
                    peer: from,
                    local: at,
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
            BufOwner::for_address(self.stream.peer_addr().ip()),
        ));
        Stage::Io(granted, queue)
    }

    /// Publishes the counters, reservation notices and errors of this time slice.
    fn report(&mut self) {
        let Stage::Io(_, queue) = &mut self.stage else { return };
        queue.flush_counts(&self.server.inner.stats);
        let connection = self.id;
        if !queue.notices.is_empty() {
            let notices = std::mem::take(&mut queue.notices).into_boxed_slice();
            self.server.notify_all(notices);
        }
        for error in queue.errors.drain(..) {
            self.server.request(Request::IoError { connection, error });
        }
    }

    /// Polls for the buffers that the transport needs. Returns true if it supplied at least one.
    fn poll_buffer(&mut self, cx: &mut Context<'_>, now: Instant) -> bool {
        let mut given = false;
        while let Some(len) = self.transport.wants_buffer() {
            let pool = self.transport.buffers();
            let wanted = (len, pool.owner());
            let fits = self.buffer.as_ref().is_some_and(|(waited, _)| *waited == wanted);
            if !fits {
                self.buffer = Some((wanted, Box::pin(pool.alloc(len))));
            }
            let Some((_, waiting)) = &mut self.buffer else { return given };
            let Poll::Ready(buf) = waiting.as_mut().poll(cx) else { return given };
            self.buffer = None;
            self.transport.give_buffer(buf, now);
            given = true;
        }
        self.buffer = None;
        given
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let held = matches!(&self.stage, Stage::Io(_, queue) if queue.is_held());
            let look =
                if held { self.server.inner.env.now().plus(SILENCE_LOOK) } else { Instant::FAR_FUTURE };
            let deadline = self.transport.deadline().min(look);
            if self.timer.as_ref().is_none_or(|(armed, _)| deadline < *armed) {
                if deadline == Instant::FAR_FUTURE {
                    return Poll::Pending;
                }
                self.timer = Some((deadline, Box::pin(self.server.inner.env.sleep_until(deadline))));
            }
            let Some((_, sleep)) = &mut self.timer else { return Poll::Pending };
            if sleep.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
            self.timer = None;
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
