//! The task that serves one connection. It turns received bytes into commands, commands into volume
//! operations, and results into bytes to send, batching as much as possible per system call.

use std::future::{Future, poll_fn};
use std::io::{IoSlice, IoSliceMut};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use ashlar_env::buf::BufOwner;
use ashlar_env::clock::Instant;
use ashlar_env::mesh::Mesh;
use ashlar_env::net::Stream;
use ashlar_env::slots::Slots;
use ashlar_env::time_slice::{SliceHandle, TimeSlice};
use ashlar_env::volume::{Issuer, Operation, Volume, WritePause};
use ashlar_env::{BufMut, Env};

use super::admission::Ticket;
use super::commands::{Commands, Ended, Link, Long};
use super::message::{ConnectionId, Granted, Message, Reply, Request};
use super::stats::IoCounts;
use super::{Accepted, Inbox, Server};
use crate::limits::IMMEDIATE_COMMANDS_MAX;
use crate::login::{Established, Refused};
use crate::scsi::units::MappedUnit;
use crate::scsi::{NexusName, lun, reservation};
use crate::session::{Closed, Event, Management, SEND_SLICES_MAX, SENDING_BYTES_MAX, Session};
use crate::wire::LoginStatus;
use crate::wire::request::function;
use crate::wire::response::TmfStatus;

/// Timeout for the initiator to close the connection after the target's final PDU.
const LINGER: Duration = Duration::from_secs(5);
/// Maximum receives per poll while lingering.
const LINGER_RECEIVES: usize = 16;
/// Time for initiators to log out when the node shuts down, in seconds.
const DRAIN_SECONDS: u16 = 2;

/// The stage of a connection.
enum Stage<V> {
    Fresh,
    /// Waiting for the registry's decision.
    Registering(Box<Established>),
    Discovery,
    Normal(Box<Commands<V>>),
}

/// A future that is stored across polls.
type Boxed<T> = Pin<Box<dyn Future<Output = T>>>;

struct Connection<E: Env, V: Volume, M, X> {
    server: Server<E, V, M, X>,
    stream: E::Stream,
    session: Session,
    id: ConnectionId,
    inbox: Rc<Inbox>,
    stage: Stage<V>,
    ticket: Ticket,
    /// The deadline for the initiator to log out during shutdown.
    drain_by: Option<Instant>,
    why: Option<Closed>,
    timer: Option<(Instant, Boxed<()>)>,
    /// The pending buffer allocation, with its size and pool account.
    buffer: Option<((usize, BufOwner), Boxed<BufMut>)>,
    seat: SliceHandle,
}

/// Serves a connection until it closes.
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
    let (limits, targets) = (&server.inner.limits, server.inner.exports.targets());
    let buffers = env.buffers().for_owner(BufOwner::for_address(stream.peer_addr().ip()));
    let first_bursts = &server.inner.first_bursts;
    let session = Session::new(limits, targets, stream.local_addr(), buffers, first_bursts, &env, env.now());
    let tasks = usize::from(limits.queue_depth + IMMEDIATE_COMMANDS_MAX);
    let mut connection = Connection {
        server: server.clone(),
        stream,
        session,
        id,
        inbox,
        stage: Stage::Fresh,
        ticket,
        drain_by: None,
        why: None,
        timer: None,
        buffer: None,
        seat: server.inner.turns.borrow().register(),
    };
    let execute = |volume: &V, issuer: Issuer, operation: Operation| {
        let volume = volume.clone();
        async move { volume.execute(issuer, operation).await }
    };
    let (mut slots, mut longs) = (Slots::new(tasks), Slots::new(tasks));
    poll_fn(|cx| connection.turn(cx, &mut slots, &mut longs, &execute)).await;
    let Connection { stream, session, stage, ticket, why, buffer, .. } = connection;
    let sent_final_pdu = matches!(why, Some(Closed::ProtocolError | Closed::Refused | Closed::LoggedOut));
    if !sent_final_pdu {
        stream.shutdown();
    }
    let known = !matches!(stage, Stage::Fresh);
    let ended = match stage {
        Stage::Normal(commands) => {
            commands.abort_pending(|_| true);
            // The hold also covers volumes that have since been removed from the target.
            commands.held.iter().for_each(WritePause::abort);
            Some((commands.nexus, commands.export, commands.held))
        }
        _ => None,
    };
    let refuses_at = session.refuses_at();
    // Release unsent replies and unused Data-Out first: operations in flight may be waiting for these
    // buffers.
    drop((session, buffer));
    // Drain all operations, so that a session that reinstates this one finds none in flight.
    poll_fn(|cx| {
        while let Poll::Ready(Some(_)) = slots.poll_next(cx) {}
        while let Poll::Ready(Some(_)) = longs.poll_next(cx) {}
        if slots.is_empty() && longs.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    if let Some((nexus, export, held)) = ended {
        let session = nexus.issuer().session;
        nexus.shared().copies.stop(|owner| owner.issuer.session == session).await;
        drop(held);
        let released = reservation::end_session(&export.units.borrow(), nexus.state());
        released.await;
    }
    if known {
        server.request(id, Request::Gone);
    }
    if sent_final_pdu {
        linger(&server.inner.env, &stream).await;
        stream.shutdown();
    }
    drop(stream);
    if let Some(then) = refuses_at {
        // Keep the ticket for the whole failure delay, so that disconnecting early does not speed up
        // guessing.
        server.inner.env.sleep_until(then).await;
    }
    drop(ticket);
    server.forget(id);
}

/// Discards incoming data until the initiator closes. After an immediate close, the kernel would respond to
/// that data with a reset, and the initiator could lose the target's final PDU.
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
    /// Runs one time slice of the connection. Returns `Ready` once the connection has closed.
    fn turn<F: Future<Output = Ended>>(
        &mut self,
        cx: &mut Context<'_>,
        slots: &mut Slots<F>,
        longs: &mut Slots<Long>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
    ) -> Poll<()> {
        let now = self.server.inner.env.now();
        self.inbox.listen(cx);
        self.take_replies(now);
        self.check_liveness(now);
        let mut alive = true;
        let mut turn = self.seat.begin(now);
        loop {
            self.take_events(cx, slots, longs, execute, now, &mut turn);
            if self.poll_buffer(cx, now) {
                continue;
            }
            if let Stage::Normal(commands) = &mut self.stage {
                let session = &mut self.session;
                commands.poll_ended(&mut Link { session, slots, longs, cx, now }, &mut turn);
            }
            let stopped = self.session.pending_bytes() > turn.batch_bytes;
            if stopped || !turn.is_exhausted() {
                alive &= self.send(cx, now, &mut turn);
            }
            let left = self.session.pending_bytes();
            if alive && stopped && left <= SENDING_BYTES_MAX {
                if left > turn.batch_bytes {
                    // The socket is full. That must not block other work.
                    turn.batch_bytes = SENDING_BYTES_MAX;
                }
                continue;
            }
            if alive && turn.is_exhausted() {
                // The next time slice resumes here and batches the unsent output with new replies.
                self.server.inner.env.yield_task(cx);
                break;
            }
            if alive && self.start_deferred(cx, slots, longs, execute, now, &mut turn) {
                continue;
            }
            if !alive || self.session.is_over() {
                self.flush_counts();
                return Poll::Ready(());
            }
            match self.receive(cx, now, &mut turn) {
                Poll::Ready(more) => alive = more,
                // A command that completed in this iteration may be the last one that another session's
                // function waits for.
                Poll::Pending
                    if self.session.has_events() && turn.may_receive(self.session.pending_bytes()) => {}
                Poll::Pending => break,
            }
        }
        self.seat.end(&turn, now);
        self.flush_counts();
        self.poll_timer(cx, now)
    }

    /// Holds back throttled writes while the initiator is unresponsive: it may have retried them on another
    /// path and then overwritten the same blocks. A live initiator responds to the ping, which releases the
    /// writes.
    fn check_liveness(&mut self, now: Instant) {
        let Stage::Normal(commands) = &mut self.stage else { return };
        let works = || self.session.outstanding() > 0 || commands.nexus.shared().copies.counts().0 > 0;
        let silent = now >= self.session.unresponsive_at() && works();
        if commands.hold(silent) && silent {
            self.session.ping(now);
        }
    }

    fn flush_counts(&mut self) {
        let (received_pdus, sent_pdus) = self.session.take_pdu_counts();
        if received_pdus + sent_pdus > 0 {
            let pdus = IoCounts { received_pdus, sent_pdus, ..IoCounts::default() };
            self.server.inner.stats.add(&pdus);
        }
        if let Stage::Normal(commands) = &mut self.stage {
            commands.flush_counts(&self.server.inner.stats);
        }
    }

    /// Starts deferred commands that can now run. Returns true on progress.
    fn start_deferred<F: Future<Output = Ended>>(
        &mut self,
        cx: &mut Context<'_>,
        slots: &mut Slots<F>,
        longs: &mut Slots<Long>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
        now: Instant,
        turn: &mut TimeSlice,
    ) -> bool {
        let Stage::Normal(commands) = &mut self.stage else { return false };
        let session = &mut self.session;
        commands.start_deferred(&mut Link { session, slots, longs, cx, now }, execute, turn)
    }

    /// Receives once. Returns false if the connection has failed.
    fn receive(&mut self, cx: &mut Context<'_>, now: Instant, turn: &mut TimeSlice) -> Poll<bool> {
        if self.session.is_congested() {
            return Poll::Pending;
        }
        let mut room = self.session.recv_slices();
        let mut slices = turn.limit_receive(&mut room);
        if slices.iter().all(|slice| slice.is_empty()) {
            return Poll::Pending;
        }
        match self.stream.poll_recv(cx, &mut slices) {
            Poll::Ready(Ok(n)) => {
                turn.charge_transfer(n);
                self.session.received(n, now);
                self.check_liveness(now);
                Poll::Ready(true)
            }
            Poll::Ready(Err(_)) => Poll::Ready(false),
            Poll::Pending => Poll::Pending,
        }
    }

    /// Sends until the socket is full. Returns false if the connection has failed.
    fn send(&mut self, cx: &mut Context<'_>, now: Instant, turn: &mut TimeSlice) -> bool {
        while self.session.has_output() {
            let mut slices = [IoSlice::new(&[]); SEND_SLICES_MAX];
            let count = self.session.send_slices(&mut slices);
            match self.stream.poll_send(cx, &slices[..count]) {
                Poll::Ready(Ok(n)) => {
                    turn.charge_transfer(n);
                    self.session.sent(n, now);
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
        longs: &mut Slots<Long>,
        execute: &impl Fn(&V, Issuer, Operation) -> F,
        now: Instant,
        turn: &mut TimeSlice,
    ) {
        while turn.may_receive(self.session.pending_bytes()) {
            let Some(event) = self.session.next_event(now) else { break };
            match (event, &mut self.stage) {
                (Event::Command(id), Stage::Normal(commands)) => {
                    let session = &mut self.session;
                    turn.charge_command(session.request(id).in_bytes as usize);
                    let link =
                        &mut Link { session, slots: &mut *slots, longs: &mut *longs, cx: &mut *cx, now };
                    commands.arrive(id, link, execute);
                }
                (Event::Data(id, data), Stage::Normal(commands)) => {
                    let session = &mut self.session;
                    turn.charge_transfer(session.request(id).out_bytes as usize);
                    let link =
                        &mut Link { session, slots: &mut *slots, longs: &mut *longs, cx: &mut *cx, now };
                    commands.ready(id, data, link, execute);
                }
                (Event::Aborted(id), Stage::Normal(commands)) => commands.aborted(id, &self.session),
                (Event::Manage(what), Stage::Normal(_)) => self.manage(what, now),
                (Event::LoggedIn(established), stage) => {
                    *stage = Stage::Registering(established.clone());
                    self.server.request(self.id, Request::Register(established));
                }
                (Event::Refused(refused), _) => {
                    let Refused { initiator: host, target, why } = *refused;
                    let (from, at) = (self.stream.peer_addr(), self.stream.local_addr());
                    self.server.inner.on_rejection.report(&ashlar_env::rejection::Rejection {
                        host,
                        target,
                        peer: from,
                        local: at,
                        reason: why,
                    });
                }
                (Event::Quiesced(job), _) => self.server.request(self.id, Request::Quiesced(job)),
                (Event::Closed(why), _) => {
                    let refused_logins = u64::from(why == Closed::Refused);
                    self.server.inner.stats.add(&IoCounts { refused_logins, ..IoCounts::default() });
                    self.why = Some(why);
                }
                (Event::Command(_) | Event::Data(..) | Event::Aborted(_) | Event::Manage(_), _) => {
                    unreachable!("commands arrive only in an established normal session")
                }
            }
        }
    }

    /// Starts a task management function that may affect other sessions.
    fn manage(&mut self, what: Management, now: Instant) {
        let Stage::Normal(commands) = &mut self.stage else { return };
        let of_target = matches!(what.function, function::TARGET_WARM_RESET | function::TARGET_COLD_RESET);
        commands.abort_pending(|unit| of_target || lun::decode(what.lun) == Some(unit));
        if !of_target && commands.export.units.borrow().find(what.lun).is_none() {
            return self.session.finish_management(what.tag, TmfStatus::NoUnit, now);
        }
        if what.function == function::ABORT_TASK_SET {
            return self.session.finish_management(what.tag, TmfStatus::Complete, now);
        }
        commands.managing.push(what);
        let lun = if of_target { None } else { lun::decode(what.lun) };
        self.server.request(self.id, Request::Quiesce { tag: what.tag, lun });
    }

    /// Continues a function once all earlier commands of other sessions have finished: stops copies and
    /// releases RESERVE reservations if it is a reset.
    fn all_quiesced(&mut self, tag: u32, now: Instant) {
        let Stage::Normal(commands) = &self.stage else { return };
        let Some(what) = commands.managing.iter().find(|what| what.tag == tag) else { return };
        let units = commands.export.units.borrow();
        let concerned = |unit: &&MappedUnit<V>| match what.function {
            function::LOGICAL_UNIT_RESET => lun::decode(what.lun) == Some(unit.lun),
            function::TARGET_WARM_RESET | function::TARGET_COLD_RESET => true,
            _ => false,
        };
        let volumes: Vec<V> = units.iter().filter(concerned).map(|unit| unit.volume.clone()).collect();
        drop(units);
        if volumes.is_empty() {
            return self.managed(tag, now);
        }
        let copies = Arc::clone(&commands.nexus.shared().copies);
        let (issuer, inbox) = (commands.nexus.issuer(), Rc::clone(&self.inbox));
        self.server.inner.env.spawn(async move {
            copies.stop(|owner| volumes.iter().any(|volume| volume.info().id == owner.unit)).await;
            reservation::reset(volumes, issuer).await;
            inbox.push(Reply::WasReset { tag });
        });
    }

    /// Completes a function after any copies have stopped and reservations have been released: raises the
    /// unit attentions and sends the response.
    fn managed(&mut self, tag: u32, now: Instant) {
        let Stage::Normal(commands) = &mut self.stage else { return };
        let Some(at) = commands.managing.iter().position(|what| what.tag == tag) else { return };
        let what = commands.managing.swap_remove(at);
        let shared = self.server.inner.exports.shared();
        let units = commands.export.units.borrow();
        match what.function {
            function::LOGICAL_UNIT_RESET => {
                if let Some(unit) = units.find(what.lun) {
                    shared.reset_unit(unit.unit.volume.id);
                }
            }
            function::TARGET_WARM_RESET | function::TARGET_COLD_RESET => {
                shared.reset_target(units.target());
            }
            _ => {}
        }
        drop(units);
        self.session.finish_management(tag, TmfStatus::Complete, now);
        if what.function == function::TARGET_COLD_RESET {
            self.server.request(self.id, Request::EndAll);
        }
    }

    fn take_replies(&mut self, now: Instant) {
        while let Some(reply) = self.inbox.pop() {
            match reply {
                Reply::Registered(Ok(granted)) => self.registered(granted, now),
                Reply::Registered(Err(status)) => self.session.refuse(status, now),
                Reply::Quiesce { job, luns } => {
                    let concerns = |unit| luns.as_ref().is_none_or(|luns| luns.contains(&unit));
                    let of_task = |of| luns.is_none() || lun::decode(of).is_some_and(concerns);
                    self.session.quiesce(job, of_task, now);
                    if let Stage::Normal(commands) = &self.stage {
                        commands.abort_pending(concerns);
                    }
                }
                Reply::AllQuiesced { tag } => self.all_quiesced(tag, now),
                Reply::WasReset { tag } => self.managed(tag, now),
                Reply::End => self.session.end_session(now),
                Reply::Configured => {
                    self.session.set_targets(self.server.inner.exports.targets());
                }
                Reply::Drain => {
                    self.session.ask_for_logout(DRAIN_SECONDS, now);
                    self.drain_by = Some(now.plus(Duration::from_secs(DRAIN_SECONDS.into())));
                }
            }
        }
    }

    fn registered(&mut self, granted: Granted, now: Instant) {
        let Stage::Registering(established) = std::mem::replace(&mut self.stage, Stage::Discovery) else {
            return;
        };
        if let Some(target) = &established.target {
            match self.enter(&established, target, granted) {
                Ok(commands) => self.stage = Stage::Normal(Box::new(commands)),
                Err(status) => return self.session.refuse(status, now),
            }
        }
        self.server.inner.stats.add(&IoCounts { logins: 1, ..IoCounts::default() });
        self.ticket.logged_in();
        self.session.set_parameters(granted.parameters);
        self.session.establish(granted.tsih, now);
    }

    fn enter(
        &self,
        established: &Established,
        target: &str,
        granted: Granted,
    ) -> Result<Commands<V>, LoginStatus> {
        let exports = &self.server.inner.exports;
        let export = exports.target(target).ok_or(LoginStatus::TargetRemoved)?;
        let name = NexusName {
            initiator: established.initiator.clone(),
            isid: established.isid,
            target: target.to_owned(),
            portal_tag: established.portal_tag,
        };
        let units = export.units.borrow();
        let nexus = exports.shared().begin(name, granted.session, units.target());
        drop(units);
        let nexus = nexus.ok_or(LoginStatus::InitiatorError)?;
        Ok(Commands::new(nexus, export, BufOwner::for_address(self.stream.peer_addr().ip())))
    }

    /// Polls the buffer allocation that the session is waiting for. Returns true if a buffer was supplied.
    fn poll_buffer(&mut self, cx: &mut Context<'_>, now: Instant) -> bool {
        let mut given = false;
        while let Some(len) = self.session.wants_buffer() {
            let pool = self.session.buffers();
            let wanted = (len, pool.owner());
            let fits = self.buffer.as_ref().is_some_and(|(waited, _)| *waited == wanted);
            if !fits {
                self.buffer = Some((wanted, Box::pin(pool.alloc(len))));
            }
            let Some((_, waiting)) = &mut self.buffer else { return given };
            let Poll::Ready(buf) = waiting.as_mut().poll(cx) else { return given };
            self.buffer = None;
            self.session.give_buffer(buf, now);
            given = true;
        }
        self.buffer = None;
        given
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>, mut now: Instant) -> Poll<()> {
        loop {
            let unresponsive_at = Some(self.session.unresponsive_at()).filter(|at| *at > now);
            let deadlines = [Some(self.session.deadline()), unresponsive_at, self.drain_by];
            let deadline = deadlines.into_iter().flatten().min().unwrap_or(Instant::FAR_FUTURE);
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
            now = self.server.inner.env.now();
            if self.drain_by.is_some_and(|by| now >= by) {
                self.drain_by = None;
                self.session.end_session(now);
            }
            self.session.handle_timeout(now);
            self.check_liveness(now);
            // The next time slice handles the effects of the timeout.
            if self.session.is_over() || self.session.has_output() {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    }
}
