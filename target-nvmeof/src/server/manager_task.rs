//! Drives the controller manager on its reactor: delivers requests, routes effects to the connections'
//! reactors, and runs timers.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::{Poll, Waker};

use ashlar_env::Env;
use ashlar_env::clock::Instant;
use ashlar_env::mesh::Mesh;
use ashlar_env::reservation::ReservationAction;
use ashlar_env::sync::WaitList;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{Issuer, Operation, Outcome, Volume, VolumeError};
use ashlar_target_common::confirmation::{self, Confirmation};

use super::message::{Message, Reply, Request};
use super::usage::Overdue;
use super::{Accepted, Server};
use crate::authentication::{InlineWorker, Job, Worker};
use crate::controller_manager::{ConnectionId, ControllerManager, ControllerReport, Effect, ManagerConfig};

/// The controller manager and the waker of its timer task.
pub(super) struct ManagerTask {
    pub manager: RefCell<ControllerManager>,
    pub overdue: Overdue,
    /// The deadline that the timer task is sleeping until.
    armed: Cell<Instant>,
    waker: RefCell<Option<Waker>>,
    /// The tasks that wait for a confirmation.
    confirmations: WaitList,
    worker: RefCell<Arc<dyn Worker>>,
}

impl ManagerTask {
    pub fn new(config: ManagerConfig, now: Instant) -> Self {
        let manager = RefCell::new(ControllerManager::new(config, now));
        Self {
            manager,
            overdue: Overdue::default(),
            armed: Cell::new(Instant::FAR_FUTURE),
            waker: RefCell::new(None),
            confirmations: WaitList::default(),
            worker: RefCell::new(Arc::new(InlineWorker)),
        }
    }

    pub fn report(&self) -> Vec<ControllerReport> {
        self.manager.borrow().report()
    }
}

impl<E, V, M, X> Server<E, V, M, X>
where
    E: Env,
    V: Volume,
    M: From<Message<Accepted<E>>> + Send + 'static,
    X: Mesh<M>,
{
    /// Calls `act` on the controller manager, if it is on this reactor, and applies the resulting effects.
    pub(super) fn with_manager(&self, act: impl FnOnce(&mut ControllerManager, Instant)) {
        let Some(task) = &self.inner.manager else { return };
        let mut manager = task.manager.borrow_mut();
        act(&mut manager, self.inner.env.now());
        self.apply_effects(task, &mut manager);
    }

    fn apply_effects(&self, task: &ManagerTask, manager: &mut ControllerManager) {
        while let Some(effect) = manager.poll_effect() {
            match effect {
                Effect::Complete { connection, cid, cqe, data } => {
                    let data = data.map(Arc::from);
                    self.inner.dispatcher.reply(connection, Reply::Complete { cid, cqe, data });
                }
                Effect::Close { connection } => self.inner.dispatcher.reply(connection, Reply::Close),
                Effect::Authenticated { connection, queue } => {
                    self.inner.dispatcher.reply(connection, Reply::Authenticated(queue));
                }
                Effect::AuthenticationFailed { connection, reason } => {
                    self.inner.dispatcher.reply(connection, Reply::AuthenticationFailed(reason));
                }
                Effect::Reserve { connection, cid, volume, issuer, action } => {
                    self.reserve(connection, cid, volume, issuer, action);
                }
            }
        }
        if let Some((connection, job)) =
            manager.poll_job(&mut |bytes| bytes.fill_with(|| self.inner.env.random_u64() as u8))
        {
            self.compute(task, connection, job);
        }
        if manager.next_deadline() < task.armed.get()
            && let Some(waker) = task.waker.borrow_mut().take()
        {
            waker.wake();
        }
        task.confirmations.notify();
    }

    /// Finds out whether the host still used `session` at some moment after this call. A host that submits no
    /// Asynchronous Event Requests cannot prove that. Only the reactor of the controller manager knows any session.
    pub async fn confirm(&self, session: u64) -> Confirmation {
        let env = &self.inner.env;
        let mut ticket = None;
        self.with_manager(|manager, now| ticket = manager.confirm(session, now));
        let (Some(task), Some(ticket)) = (&self.inner.manager, ticket) else { return Confirmation::Ended };
        confirmation::outcome(env, &task.confirmations, || task.manager.borrow().confirmation(ticket)).await
    }

    /// Terminates the controller of `session`. Does nothing on any reactor but that of the controller manager.
    pub fn end_session(&self, session: u64) {
        self.with_manager(|manager, _| manager.end_session(session));
    }

    /// Sets the range from which new controllers get their CNTLID. The ranges of a cluster's nodes must not
    /// overlap. Does nothing on any reactor but that of the controller manager.
    pub fn set_cntlids(&self, cntlids: RangeInclusive<u16>) {
        self.with_manager(|manager, _| manager.set_cntlids(cntlids));
    }

    /// See [`ControllerManager::share_session_count`].
    pub fn share_session_count(&self, count: Arc<AtomicU64>) {
        if let Some(task) = &self.inner.manager {
            task.manager.borrow_mut().share_session_count(count);
        }
    }

    /// Sets the worker for Diffie-Hellman computations. The default, [`InlineWorker`], suits only simulations.
    pub fn set_dh_worker(&self, worker: Arc<dyn Worker>) {
        if let Some(task) = &self.inner.manager {
            task.worker.replace(worker);
        }
    }

    /// Runs `job` on the worker and passes the result to the controller manager.
    fn compute(&self, task: &ManagerTask, connection: ConnectionId, job: Job) {
        let server = self.clone();
        let output = task.worker.borrow().run(job);
        self.inner.env.spawn(async move {
            let output = output.await;
            server.with_manager(|manager, _| manager.job_finished(connection, output));
        });
    }

    /// Executes a reservation action for an admin command and passes the result to the controller manager.
    fn reserve(
        &self,
        connection: ConnectionId,
        cid: u16,
        volume: VolumeId,
        issuer: Issuer,
        action: ReservationAction,
    ) {
        let server = self.clone();
        let volume = self.inner.exports.volume(volume);
        self.inner.env.spawn(async move {
            let outcome = match volume {
                Some(volume) => volume.execute(issuer, Operation::Reserve(action)).await,
                None => Err(VolumeError::NotServed),
            };
            if let Ok(Outcome::Reservation { notices, .. }) = &outcome {
                server.forward_notices(notices);
            }
            let result = outcome.map_err(|error| crate::io::status(&error));
            server.with_manager(|manager, now| manager.reserved(connection, cid, result, now));
        });
    }

    pub(super) fn handle_request(&self, request: Request) {
        if let Request::Command { connection, sqe, .. } = &request
            && let Some(volume) = self.volume_to_measure(*connection, sqe)
        {
            self.inner.env.spawn(self.clone().measure_and_identify(volume, *connection, sqe.clone()));
            return;
        }
        let mut reply = None;
        self.with_manager(|manager, now| match request {
            Request::Connect { connection, endpoints, sqe, data } => {
                let result = manager.connect(connection, endpoints, &sqe, &data, now);
                reply = Some((connection, Reply::Connected(result.map_err(|error| (error, data)))));
            }
            Request::Abandon { connection, cid } => {
                manager.abandon_event_request(connection, cid);
                reply = Some((connection, Reply::Abandoned));
            }
            Request::Command { connection, sqe, data } => manager.command(connection, &sqe, &data, now),
            Request::Disconnected { connection } => manager.disconnected(connection),
            Request::Notices(notices) => manager.reservation_notices(&notices, now),
            Request::IoError { connection, error } => manager.io_error(connection, error, now),
        });
        if let Some((connection, reply)) = reply {
            self.inner.dispatcher.reply(connection, reply);
        }
    }

    /// Wakes the controller manager at its deadlines.
    pub(super) async fn run_timers(self) {
        let Some(task) = &self.inner.manager else { return };
        let mut sleep: Option<Pin<Box<dyn Future<Output = ()>>>> = None;
        loop {
            poll_fn(|cx| {
                *task.waker.borrow_mut() = Some(cx.waker().clone());
                let deadline = task.manager.borrow().next_deadline();
                if deadline < task.armed.get() || sleep.is_none() {
                    task.armed.set(deadline);
                    let no_deadline = deadline == Instant::FAR_FUTURE;
                    sleep = (!no_deadline).then(|| Box::pin(self.inner.env.sleep_until(deadline)) as _);
                }
                match &mut sleep {
                    Some(sleep) => sleep.as_mut().poll(cx),
                    None => Poll::Pending,
                }
            })
            .await;
            sleep = None;
            task.armed.set(Instant::FAR_FUTURE);
            self.with_manager(|manager, now| manager.tick(now));
        }
    }
}
