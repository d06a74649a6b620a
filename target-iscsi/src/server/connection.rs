//! The per-connection task. It dispatches the commands that the session has parsed to the device server, and
//! coordinates logins and task management with the session registry.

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
use ashlar_env::volume::{Issuer, Operation, Volume, WritePause};
use ashlar_env::{BufMut, BufPool, Env};
use ashlar_target_common::admission::ConnectionPermit;
use ashlar_target_common::connection::{Handler, Protocol, Socket, Timer};
use ashlar_target_common::dispatcher::NewConnection;
use ashlar_target_common::inbox::Inbox;

use super::commands::{Commands, ConnectionContext, Long, OperationResult};
use super::message::{ConnectionId, Message, Registration, Reply, Request};
use super::stats::IoCounts;
use super::{Accepted, Server};
use crate::limits::IMMEDIATE_COMMANDS_MAX;
use crate::login::{Established, LoginFailure};
use crate::scsi::units::MappedUnit;
use crate::scsi::{NexusName, lun, reservation};
use crate::session::{Closed, Event, Management, SEND_SLICES_MAX, SENDING_BYTES_MAX, Session};
use crate::wire::LoginStatus;
use crate::wire::request::function;
use crate::wire::response::TmfStatus;

/// Time for initiators to log out when the node shuts down, in seconds.
const DRAIN_SECONDS: u16 = 2;

/// The stage of a connection.
enum Stage<V> {
    Login,
    /// Waiting for the registry's decision.
    Registering(Box<Established>),
    Discovery,
    Normal(Box<Commands<V>>),
}

/// The protocol state of a connection. `G` turns a volume operation into the future `F`.
struct Connection<E: Env, V: Volume, M, X, F, G> {
    server: Server<E, V, M, X>,
    peer: SocketAddr,
    local: SocketAddr,
    session: Session,
    id: ConnectionId,
    inbox: Rc<Inbox<Reply>>,
    stage: Stage<V>,
    permit: ConnectionPermit,
    /// The deadline for the initiator to log out during shutdown.
    logout_deadline: Option<Instant>,
    close_reason: Option<Closed>,
    timer: Timer,
    /// The single volume operations in flight.
    slots: Slots<F>,
    /// The multi-operation commands in flight.
    longs: Slots<Long>,
    execute: G,
}

/// Serves a connection until it closes.
pub(super) async fn serve<E, V, M, X>(server: Server<E, V, M, X>, new: NewConnection<E::Stream, Reply>)
where
    E: Env,
    V: Volume,
    M: From<Message<Accepted<E>>> + Send + 'static,
    X: Mesh<M>,
{
    let env = server.inner.env.clone();
    let NewConnection { id, stream, permit, inbox } = new;
    let peer = stream.peer_addr();
    let local = stream.local_addr();
    let limits = &server.inner.limits;
    let targets = server.inner.exports.targets();
    let buffers = env.buffers().for_owner(BufOwner::for_address(peer.ip()));
    let first_bursts = &server.inner.first_bursts;
    let session = Session::new(limits, targets, local, buffers, first_bursts, &env, env.now());
    let tasks = usize::from(limits.queue_depth + IMMEDIATE_COMMANDS_MAX);
    let mut socket = Socket::new(env, stream, server.inner.dispatcher.slice_handle());
    let mut connection = Connection {
        server: server.clone(),
        peer,
        local,
        session,
        id,
        inbox,
        stage: Stage::Login,
        permit,
        logout_deadline: None,
        close_reason: None,
        timer: Timer::default(),
        slots: Slots::new(tasks),
        longs: Slots::new(tasks),
        execute: |volume: V, issuer: Issuer, operation: Operation| async move {
            volume.execute(issuer, operation).await
        },
    };
    poll_fn(|cx| connection.poll(cx, &mut socket)).await;
    let Connection { session, stage, permit, close_reason, mut slots, mut longs, .. } = connection;
    let sent_final_pdu = matches!(
        close_reason,
        Some(Closed::ProtocolError | Closed::LoginFailed | Closed::LoggedOut | Closed::ByTarget)
    );
    if !sent_final_pdu {
        socket.shutdown();
    }
    let registered = !matches!(stage, Stage::Login);
    if matches!(stage, Stage::Normal(_)) {
        server.request(id, Request::Closed);
    }
    let nexus_state = match stage {
        Stage::Normal(commands) => {
            commands.abort_pending(|_| true);
            // The hold also covers volumes that have since been removed from the target.
            commands.pause.iter().for_each(WritePause::abort);
            Some((commands.nexus, commands.export, commands.pause))
        }
        _ => None,
    };
    let refuses_at = session.refuses_at();
    // Release unsent replies and unused Data-Out first: operations in flight may be waiting for these
    // buffers.
    drop(session);
    socket.cancel_allocation();
    // Drain all operations, so that a session that reinstates this one finds none in flight.
    poll_fn(|cx| {
        while let Poll::Ready(Some(_)) = slots.poll_next(cx) {}
        while let Poll::Ready(Some(_)) = longs.poll_next(cx) {}
        if slots.is_empty() && longs.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    if let Some((nexus, export, pause)) = nexus_state {
        let session = nexus.issuer().session;
        nexus.shared().copies.stop(|owner| owner.issuer.session == session).await;
        drop(pause);
        let released = reservation::end_session(&export.units.borrow(), nexus.state());
        released.await;
    }
    if registered {
        server.request(id, Request::Disconnected);
    }
    if close_reason == Some(Closed::ByTarget) {
        // The initiator waits for the announced drop before it tries another path.
        socket.shutdown();
    } else if sent_final_pdu {
        socket.linger().await;
    }
    drop(socket);
    if let Some(then) = refuses_at {
        // Keep the permit for the whole failure delay, so that disconnecting early does not speed up
        // guessing.
        server.inner.env.sleep_until(then).await;
    }
    drop(permit);
    server.inner.dispatcher.remove(id);
}

impl Protocol for Session {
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
        SENDING_BYTES_MAX
    }

    #[inline]
    fn buffer_request(&self) -> Option<(&BufPool, usize)> {
        self.wants_buffer().map(|len| (self.buffers(), len))
    }

    #[inline]
    fn supply_buffer(&mut self, buf: BufMut, now: Instant) {
        Self::supply_buffer(self, buf, now);
    }
}

impl<E, V, M, X, F, G> Handler for Connection<E, V, M, X, F, G>
where
    E: Env,
    V: Volume,
    M: From<Message<Accepted<E>>> + Send + 'static,
    X: Mesh<M>,
    F: Future<Output = OperationResult>,
    G: Fn(V, Issuer, Operation) -> F,
{
    type Protocol = Session;

    fn protocol(&mut self) -> &mut Session {
        &mut self.session
    }

    fn process_events(&mut self, cx: &mut Context<'_>, now: Instant, slice: &mut TimeSlice) {
        while slice.may_receive(self.session.pending_bytes()) {
            let Some(event) = self.session.next_event(now) else { break };
            match (event, &mut self.stage) {
                (Event::Command(id), Stage::Normal(commands)) => {
                    let session = &mut self.session;
                    slice.charge_command(session.request(id).in_bytes as usize);
                    let link = &mut ConnectionContext {
                        session,
                        slots: &mut self.slots,
                        longs: &mut self.longs,
                        cx: &mut *cx,
                        now,
                    };
                    commands.arrive(id, link, &self.execute);
                }
                (Event::Data(id, data), Stage::Normal(commands)) => {
                    let session = &mut self.session;
                    slice.charge_transfer(session.request(id).out_bytes as usize);
                    let link = &mut ConnectionContext {
                        session,
                        slots: &mut self.slots,
                        longs: &mut self.longs,
                        cx: &mut *cx,
                        now,
                    };
                    commands.ready(id, data, link, &self.execute);
                }
                (Event::Aborted(id), Stage::Normal(commands)) => commands.aborted(id, &self.session),
                (Event::Manage(tmf), Stage::Normal(_)) => self.start_management(tmf, now),
                (Event::LoggedIn(established), stage) => {
                    *stage = Stage::Registering(established.clone());
                    self.server.request(self.id, Request::Register(established));
                }
                (Event::LoginFailed(failure), _) => {
                    let LoginFailure { initiator: host, target, reason } = *failure;
                    let peer = self.peer;
                    let local = self.local;
                    self.server.inner.dispatcher.report_rejection(&Rejection {
                        host,
                        target,
                        peer,
                        local,
                        is_rdma: false,
                        reason,
                    });
                }
                (Event::Quiesced(job), _) => self.server.request(self.id, Request::Quiesced(job)),
                (Event::Confirmed(number), _) => self.server.request(self.id, Request::Confirmed(number)),
                (Event::IgnoresPings, _) => self.server.request(self.id, Request::IgnoresPings),
                (Event::Closed(close_reason), _) => {
                    let refused_logins = u64::from(close_reason == Closed::LoginFailed);
                    self.server
                        .inner
                        .dispatcher
                        .stats()
                        .add(&IoCounts { refused_logins, ..IoCounts::default() });
                    self.close_reason = Some(close_reason);
                }
                (Event::Command(_) | Event::Data(..) | Event::Aborted(_) | Event::Manage(_), _) => {
                    unreachable!("commands arrive only in an established normal session")
                }
            }
        }
    }

    fn poll_completions(&mut self, cx: &mut Context<'_>, now: Instant, slice: &mut TimeSlice) {
        let Stage::Normal(commands) = &mut self.stage else { return };
        let link = &mut ConnectionContext {
            session: &mut self.session,
            slots: &mut self.slots,
            longs: &mut self.longs,
            cx,
            now,
        };
        commands.poll_completions(link, slice);
    }

    fn start_deferred(&mut self, cx: &mut Context<'_>, now: Instant, slice: &mut TimeSlice) -> bool {
        let Stage::Normal(commands) = &mut self.stage else { return false };
        let link = &mut ConnectionContext {
            session: &mut self.session,
            slots: &mut self.slots,
            longs: &mut self.longs,
            cx,
            now,
        };
        commands.start_deferred(link, &self.execute, slice)
    }

    fn has_events(&self) -> bool {
        // A command that has just completed may be the last one that another session's function waits for.
        self.session.has_events()
    }

    fn is_input_paused(&self) -> bool {
        self.session.is_congested()
    }

    fn on_received(&mut self, _: usize, now: Instant) {
        self.check_liveness(now);
    }

    fn is_finished(&self) -> bool {
        self.session.is_finished()
    }
}

impl<E, V, M, X, F, G> Connection<E, V, M, X, F, G>
where
    E: Env,
    V: Volume,
    M: From<Message<Accepted<E>>> + Send + 'static,
    X: Mesh<M>,
    F: Future<Output = OperationResult>,
    G: Fn(V, Issuer, Operation) -> F,
{
    /// Runs one time slice. Returns `Ready` when the connection has closed.
    fn poll(&mut self, cx: &mut Context<'_>, socket: &mut Socket<E, SEND_SLICES_MAX>) -> Poll<()> {
        let now = self.server.inner.env.now();
        self.inbox.register(cx);
        self.take_replies(now);
        self.check_liveness(now);
        let finished = socket.run_slice(cx, now, self);
        self.flush_counts();
        if finished.is_ready() { finished } else { self.poll_timer(cx, now) }
    }

    /// Holds back throttled writes while the initiator is unresponsive: it may have retried them on another
    /// path and then overwritten the same blocks. A live initiator responds to the ping, which releases the
    /// writes.
    fn check_liveness(&mut self, now: Instant) {
        let Stage::Normal(commands) = &mut self.stage else { return };
        let has_work = || self.session.outstanding() > 0 || commands.nexus.shared().copies.counts().0 > 0;
        let unresponsive = now >= self.session.unresponsive_at() && has_work();
        if commands.set_paused(unresponsive) && unresponsive {
            self.session.ping(now);
        }
    }

    fn flush_counts(&mut self) {
        let (received_pdus, sent_pdus) = self.session.take_pdu_counts();
        if received_pdus + sent_pdus > 0 {
            let pdus = IoCounts { received_pdus, sent_pdus, ..IoCounts::default() };
            self.server.inner.dispatcher.stats().add(&pdus);
        }
        if let Stage::Normal(commands) = &mut self.stage {
            commands.flush_counts(self.server.inner.dispatcher.stats());
        }
    }

    /// Starts a task management function that may affect other sessions.
    fn start_management(&mut self, tmf: Management, now: Instant) {
        let Stage::Normal(commands) = &mut self.stage else { return };
        let is_target_reset =
            matches!(tmf.function, function::TARGET_WARM_RESET | function::TARGET_COLD_RESET);
        commands.abort_pending(|unit| is_target_reset || lun::decode(tmf.lun) == Some(unit));
        if !is_target_reset && commands.export.units.borrow().find(tmf.lun).is_none() {
            return self.session.finish_management(tmf.tag, TmfStatus::NoUnit, now);
        }
        if tmf.function == function::ABORT_TASK_SET {
            return self.session.finish_management(tmf.tag, TmfStatus::Complete, now);
        }
        commands.pending_management.push(tmf);
        let lun = if is_target_reset { None } else { lun::decode(tmf.lun) };
        self.server.request(self.id, Request::Quiesce { tag: tmf.tag, lun });
    }

    /// Continues a function once all earlier commands of other sessions have finished: stops copies and
    /// releases RESERVE reservations if it is a reset.
    fn all_quiesced(&mut self, tag: u32, now: Instant) {
        let Stage::Normal(commands) = &self.stage else { return };
        let Some(tmf) = commands.pending_management.iter().find(|tmf| tmf.tag == tag) else { return };
        let units = commands.export.units.borrow();
        let affected = |unit: &&MappedUnit<V>| match tmf.function {
            function::LOGICAL_UNIT_RESET => lun::decode(tmf.lun) == Some(unit.lun),
            function::TARGET_WARM_RESET | function::TARGET_COLD_RESET => true,
            _ => false,
        };
        let volumes: Vec<V> = units.iter().filter(affected).map(|unit| unit.volume.clone()).collect();
        drop(units);
        if volumes.is_empty() {
            return self.complete_management(tag, now);
        }
        let copies = Arc::clone(&commands.nexus.shared().copies);
        let issuer = commands.nexus.issuer();
        let inbox = Rc::clone(&self.inbox);
        self.server.inner.env.spawn(async move {
            copies.stop(|owner| volumes.iter().any(|volume| volume.info().id == owner.unit)).await;
            reservation::reset(volumes, issuer).await;
            inbox.push(Reply::ResetDone { tag });
        });
    }

    /// Completes a function after any copies have stopped and reservations have been released: raises the
    /// unit attentions and sends the response.
    fn complete_management(&mut self, tag: u32, now: Instant) {
        let Stage::Normal(commands) = &mut self.stage else { return };
        let Some(at) = commands.pending_management.iter().position(|tmf| tmf.tag == tag) else { return };
        let tmf = commands.pending_management.swap_remove(at);
        let shared = self.server.inner.exports.shared();
        let units = commands.export.units.borrow();
        match tmf.function {
            function::LOGICAL_UNIT_RESET => {
                if let Some(unit) = units.find(tmf.lun) {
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
        if tmf.function == function::TARGET_COLD_RESET {
            self.server.request(self.id, Request::EndAll);
        }
    }

    fn take_replies(&mut self, now: Instant) {
        while let Some(reply) = self.inbox.pop() {
            match reply {
                Reply::Registered(Ok(registration)) => self.registered(registration, now),
                Reply::Registered(Err(status)) => self.session.refuse(status, now),
                Reply::Quiesce { job, luns } => {
                    let affects = |unit| luns.as_ref().is_none_or(|luns| luns.contains(&unit));
                    let of_task = |of| luns.is_none() || lun::decode(of).is_some_and(affects);
                    self.session.quiesce(job, of_task, now);
                    if let Stage::Normal(commands) = &self.stage {
                        commands.abort_pending(affects);
                    }
                }
                Reply::AllQuiesced { tag } => self.all_quiesced(tag, now),
                Reply::ResetDone { tag } => self.complete_management(tag, now),
                Reply::Confirm(number) => self.session.confirm(number, now),
                Reply::End => self.session.end_session(now),
                Reply::Drain => {
                    self.session.ask_for_logout(DRAIN_SECONDS, now);
                    self.logout_deadline = Some(now.plus(Duration::from_secs(DRAIN_SECONDS.into())));
                }
            }
        }
    }

    fn registered(&mut self, registration: Registration, now: Instant) {
        let Stage::Registering(established) = std::mem::replace(&mut self.stage, Stage::Discovery) else {
            return;
        };
        if let Some(target) = &established.target {
            match self.begin_nexus(&established, target, registration) {
                Ok(commands) => self.stage = Stage::Normal(Box::new(commands)),
                Err(status) => return self.session.refuse(status, now),
            }
        }
        self.server.inner.dispatcher.stats().add(&IoCounts { logins: 1, ..IoCounts::default() });
        if established.target.is_some() {
            self.permit.mark_authenticated();
        } else {
            self.permit.mark_discovery();
        }
        self.session.set_parameters(registration.parameters);
        self.session.establish(registration.tsih, now);
    }

    fn begin_nexus(
        &mut self,
        established: &Established,
        target: &str,
        registration: Registration,
    ) -> Result<Commands<V>, LoginStatus> {
        let exports = &self.server.inner.exports;
        let export = exports.target(target).ok_or(LoginStatus::TargetRemoved)?;
        let project = export.units.borrow().target().project;
        if !self.permit.charge_to(project) {
            return Err(LoginStatus::OutOfResources);
        }
        self.session.set_project(project);
        let name = NexusName {
            initiator: established.initiator.clone(),
            isid: established.isid,
            target: target.to_owned(),
            portal_tag: established.portal_tag,
        };
        let units = export.units.borrow();
        let nexus = exports.shared().begin(name, registration.session, units.target());
        drop(units);
        let nexus = nexus.ok_or(LoginStatus::InitiatorError)?;
        Ok(Commands::new(nexus, export, BufOwner::for_address(self.peer.ip()).in_project(project)))
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>, mut now: Instant) -> Poll<()> {
        loop {
            let unresponsive_at = Some(self.session.unresponsive_at()).filter(|at| *at > now);
            let deadlines = [Some(self.session.deadline()), unresponsive_at, self.logout_deadline];
            let deadline = deadlines.into_iter().flatten().min().unwrap_or(Instant::FAR_FUTURE);
            ready!(self.timer.poll(&self.server.inner.env, cx, deadline));
            now = self.server.inner.env.now();
            if self.logout_deadline.is_some_and(|by| now >= by) {
                self.logout_deadline = None;
                self.session.end_session(now);
            }
            self.session.handle_timeout(now);
            self.check_liveness(now);
            // The next time slice handles the effects of the timeout.
            if self.session.is_finished() || self.session.has_output() {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    }
}
