//! Drives the consensus node: its timer, its writes, its jobs, and the requests that wait for it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use ashlar_consensus::storage::StorageError;
use ashlar_consensus::{
    Event, Lease, Node, NodeId, Outcome, ProposalId, ReadId, ReceiveError, Rejection, Reply, Request,
    StoreDelay, Transmit, put_local_record,
};
use ashlar_env::sync::WaitList;
use ashlar_env::{Env, Instant};
use futures_channel::oneshot;
use futures_lite::future::or;

use crate::error::{Error, Halt};
use crate::executor::{self, Executor};
use crate::machine::{Machine, Replicated};

/// The interval between attempts to repeat a failed write, unless a request asks for one.
const WRITE_RETRY: Duration = Duration::from_secs(1);

/// The progress of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// The current term.
    pub term: u64,
    /// The highest index that this node knows to be committed.
    pub commit_index: u64,
    /// The index that the state machine reflects.
    pub applied_index: u64,
    /// The failure of the latest write, if it failed. The node takes no part in Raft until a write succeeds.
    pub storage_error: Option<StorageError>,
    /// Present while the store lacks a part of its reserve for a full disk. Writes continue.
    pub reserve_error: Option<StorageError>,
    /// Present if the store is slow, or hangs.
    pub store_delay: Option<StoreDelay>,
}

/// The changes of the state machine since the previous [`Member::changed`](crate::Member::changed).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Changed {
    /// The index that the state machine reflects.
    pub applied_index: u64,
    /// True if a snapshot has replaced the state machine. The inputs that it covers were not delivered.
    pub restored: bool,
}

type Waiters<Id, T> = RefCell<BTreeMap<Id, oneshot::Sender<Result<T, Error>>>>;

/// The state of the writes.
#[derive(Default)]
struct Writes {
    started: u64,
    finished: u64,
    /// The failure of the latest write.
    error: Option<StorageError>,
    /// The failure of the latest attempt to replenish the reserve.
    reserve_error: Option<StorageError>,
    is_retry_requested: bool,
}

pub(crate) struct Driver<E, M: Machine> {
    env: E,
    executor: Rc<dyn Executor>,
    request_timeout: Duration,
    node: RefCell<Node<Replicated<M>>>,
    proposals: Waiters<ProposalId, Reply<M::Output>>,
    reads: Waiters<ReadId, ()>,
    writes: RefCell<Writes>,
    /// The index that `changed` last returned, and whether a snapshot was installed since.
    unreported: Cell<Changed>,
    /// Notified after every change of the fields above, and at the halt.
    activity: WaitList,
    halt: Cell<Option<Halt>>,
    halted: WaitList,
}

impl<E: Env, M: Machine> Driver<E, M> {
    /// Starts the timer and the writes of `node`.
    pub fn start(
        env: E,
        executor: Rc<dyn Executor>,
        node: Node<Replicated<M>>,
        request_timeout: Duration,
    ) -> Rc<Self> {
        let this = Rc::new(Self {
            env,
            executor,
            request_timeout,
            unreported: Cell::new(Changed { applied_index: node.status().applied_index, restored: false }),
            node: RefCell::new(node),
            proposals: RefCell::default(),
            reads: RefCell::default(),
            writes: RefCell::default(),
            activity: WaitList::default(),
            halt: Cell::new(None),
            halted: WaitList::default(),
        });
        // A sole voter is elected by its first tick.
        this.input(|node, now| node.tick(now, &this.env));
        let task = Rc::clone(&this);
        this.spawn(async move { or(task.run_timer(), or(task.run_writes(), task.run_jobs())).await });
        this
    }

    pub fn env(&self) -> &E {
        &self.env
    }

    /// Runs `task` until it ends or the member halts.
    pub fn spawn(self: &Rc<Self>, task: impl Future<Output = ()> + 'static) {
        let this = Rc::clone(self);
        self.env.spawn(async move { or(async { _ = this.halted().await }, task).await });
    }

    pub fn sleep(&self, time: Duration) -> impl Future<Output = ()> {
        self.env.sleep_until(self.env.now().plus(time))
    }

    /// Waits until `poll` returns a value. It is called after every input of the node.
    pub async fn wait_for<T>(&self, mut poll: impl FnMut() -> Option<T>) -> T {
        poll_fn(|cx| {
            poll().map(Poll::Ready).unwrap_or_else(|| {
                self.activity.register(cx.waker());
                Poll::Pending
            })
        })
        .await
    }

    pub fn with_node<T>(&self, read: impl FnOnce(&Node<Replicated<M>>) -> T) -> T {
        read(&self.node.borrow())
    }

    pub fn with_machine<T>(&self, read: impl FnOnce(&M) -> T) -> T {
        read(&self.node.borrow().machine().0)
    }

    pub fn with_machine_mut<T>(&self, edit: impl FnOnce(&mut M) -> T) -> T {
        edit(&mut self.node.borrow_mut().machine_mut().0)
    }

    pub fn status(&self) -> Status {
        let ashlar_consensus::Status { leader, term, commit_index, applied_index, .. } =
            self.with_node(Node::status);
        Status {
            leader,
            term,
            commit_index,
            applied_index,
            storage_error: self.writes.borrow().error.clone(),
            reserve_error: self.writes.borrow().reserve_error.clone(),
            store_delay: self.with_node(|node| node.store_delay(self.env.now())),
        }
    }

    pub fn lease(&self) -> Option<Lease> {
        self.check_running().ok()?;
        self.with_node(Node::lease)
    }

    pub fn set_cut_off(&self, is_cut_off: bool) {
        self.node.borrow_mut().set_cut_off(is_cut_off);
    }

    pub fn set_resigned(&self, has_resigned: bool) {
        self.node.borrow_mut().set_resigned(has_resigned);
    }

    pub async fn lease_changed(&self, known: Option<Lease>) {
        self.activity.wait_until(|| self.lease() != known).await;
    }

    pub async fn changed(&self) -> Changed {
        self.wait_for(|| {
            let applied_index = self.with_node(Node::status).applied_index;
            let last = self.unreported.get();
            (applied_index != last.applied_index).then(|| {
                self.unreported.set(Changed { applied_index, restored: false });
                Changed { applied_index, ..last }
            })
        })
        .await
    }

    pub async fn propose(&self, request: Request) -> Result<Reply<M::Output>, Error> {
        self.check_storage().await?;
        let (sender, receiver) = oneshot::channel();
        self.input(|node, now| {
            node.propose(now, request).map(|id| self.proposals.borrow_mut().insert(id, sender))
        })
        .map_err(Error::Rejected)?;
        receiver.await.unwrap_or(Err(Error::Unknown))
    }

    pub async fn read_barrier(&self) -> Result<(), Error> {
        if self.with_node(Node::is_sole_voter) {
            return self.check_running();
        }
        self.check_storage().await?;
        let (sender, receiver) = oneshot::channel();
        self.input(|node, now| node.read(now).map(|id| self.reads.borrow_mut().insert(id, sender)))
            .map_err(Error::Rejected)?;
        receiver.await.unwrap_or_else(|_| self.check_running())
    }

    /// Waits until a restart would have at least the applied state.
    pub async fn persist_state(&self) {
        let write = self.input(|node, _| node.persist_commit_index());
        self.activity.wait_until(|| self.with_node(|node| node.is_durable(write))).await;
    }

    /// Durably replaces the local record. After an error, a restart has either version.
    pub async fn put_local(&self, record: &[u8]) -> Result<(), Error> {
        self.check_storage().await?;
        let change = put_local_record(record);
        let write = executor::run(&*self.executor, move |storage| {
            storage.write(&[change]).and_then(|()| storage.sync())
        });
        let result = write.await.ok_or(Error::Halted(Halt::StorageLost))?;
        result.map_err(|error| Error::Storage { error, is_outcome_known: false })
    }

    /// Repeats a failed write, if there is one, and returns the result.
    async fn check_storage(&self) -> Result<(), Error> {
        self.retry(|writes| writes.error.clone()).await
    }

    /// Tries to replenish the store's reserve, if it is incomplete, and returns the result.
    pub async fn check_reserve(&self) -> Result<(), Error> {
        self.retry(|writes| writes.reserve_error.clone()).await
    }

    /// Requests another attempt if there is a `failure`, and returns the failure that remains.
    async fn retry(&self, failure: fn(&Writes) -> Option<StorageError>) -> Result<(), Error> {
        let failure = || failure(&self.writes.borrow());
        if failure().is_some() {
            // An attempt in flight may have begun before the cause was resolved.
            let attempt = self.writes.borrow().started + 1;
            self.writes.borrow_mut().is_retry_requested = true;
            self.activity.notify();
            let has_ended = || {
                self.halt.get().is_some() || failure().is_none() || self.writes.borrow().finished >= attempt
            };
            or(self.activity.wait_until(has_ended), self.sleep(self.request_timeout)).await;
        }
        self.check_running()?;
        failure().map_or(Ok(()), |error| Err(Error::Storage { error, is_outcome_known: true }))
    }

    /// Passes a frame to the node. While writes fail, it is dropped, so that no changes accumulate.
    pub fn receive(&self, from: NodeId, frame: &[u8]) -> Result<(), ReceiveError> {
        if self.is_write_failing() || self.halt.get().is_some() {
            return Ok(());
        }
        let result = self.input(|node, now| node.receive(now, from, frame));
        if result == Err(ReceiveError::EntriesLost) {
            self.halt(Halt::RolledBack);
        }
        result
    }

    pub async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let output = executor::compute(&*self.executor, work).await;
        output.ok_or_else(|| Error::Halted(self.halt.get().unwrap_or(Halt::StorageLost)))
    }

    pub async fn next_transmit(&self) -> Transmit {
        self.wait_for(|| self.node.borrow_mut().poll_transmit()).await
    }

    /// Ends all tasks and requests. Only the first reason counts.
    pub fn halt(&self, reason: Halt) {
        if self.halt.get().is_none() {
            self.halt.set(Some(reason));
            drop((self.proposals.take(), self.reads.take()));
            self.halted.notify();
            self.activity.notify();
        }
    }

    pub async fn halted(&self) -> Halt {
        self.halted.wait_until(|| self.halt.get().is_some()).await;
        self.halt.get().expect("a halt is final")
    }

    /// Halts and closes the store. A store that hangs is left to close later.
    pub async fn stop(&self) {
        self.halt(Halt::Stopped);
        or(self.executor.close(), self.sleep(self.request_timeout)).await;
    }

    pub fn check_running(&self) -> Result<(), Error> {
        self.halt.get().map_or(Ok(()), |reason| Err(Error::Halted(reason)))
    }

    fn is_write_failing(&self) -> bool {
        self.writes.borrow().error.is_some()
    }

    fn storage_error(&self, is_outcome_known: bool) -> Option<Error> {
        self.writes.borrow().error.clone().map(|error| Error::Storage { error, is_outcome_known })
    }

    /// Passes an input to the node, and delivers the resulting events.
    fn input<T>(&self, input: impl FnOnce(&mut Node<Replicated<M>>, Instant) -> T) -> T {
        // A cached time may precede the request that a voter grants, and the grant would then expire early.
        let result = input(&mut self.node.borrow_mut(), self.env.now_uncached());
        while let Some(event) = self.poll_event() {
            self.deliver(event);
        }
        if let Some(entry) = self.with_node(|node| node.undecodable_entry().cloned()) {
            tracing::error!("cannot decode {entry}");
            self.halt(Halt::UndecodableEntry(entry.index));
        }
        if self.with_node(|node| node.members().is_removed(node.id())) {
            self.halt(Halt::Removed);
        }
        self.activity.notify();
        result
    }

    fn poll_event(&self) -> Option<Event<M::Output>> {
        self.node.borrow_mut().poll_event()
    }

    fn deliver(&self, event: Event<M::Output>) {
        let rejected = |rejection: Rejection| self.storage_error(true).unwrap_or(Error::Rejected(rejection));
        match event {
            Event::Proposal(id, outcome) => {
                let Some(waiter) = self.proposals.borrow_mut().remove(&id) else { return };
                let _ = waiter.send(match outcome {
                    Outcome::Applied(reply) => Ok(reply),
                    Outcome::Rejected(rejection) => Err(rejected(rejection)),
                    Outcome::Unknown => Err(self.storage_error(false).unwrap_or(Error::Unknown)),
                });
            }
            Event::Read(id, result) => {
                let Some(waiter) = self.reads.borrow_mut().remove(&id) else { return };
                let _ = waiter.send(result.map_err(rejected));
            }
            Event::Restored => self.unreported.update(|last| Changed { restored: true, ..last }),
        }
    }

    async fn run_timer(&self) {
        let needs_ticks =
            || self.halt.get().is_none() && !self.is_write_failing() && !self.with_node(Node::is_idle);
        loop {
            self.activity.wait_until(needs_ticks).await;
            self.env.sleep_until(self.with_node(Node::next_tick)).await;
            if needs_ticks() {
                self.input(|node, now| node.tick(now, &self.env));
            }
        }
    }

    async fn run_jobs(&self) {
        loop {
            let job = self.wait_for(|| self.node.borrow_mut().poll_job()).await;
            let Ok(output) = self.compute(move || job.run()).await else {
                return self.halt(Halt::StorageLost);
            };
            match self.input(|node, now| node.finish_job(now, output)) {
                Ok(()) => {}
                Err(error @ ReceiveError::UndecodableSnapshot(_)) => {
                    tracing::error!("{error}");
                    return self.halt(Halt::UndecodableSnapshot);
                }
                Err(error) => tracing::warn!(%error, "discarded a snapshot"),
            }
        }
    }

    /// Performs the node's writes, and replenishes the reserve after each. An incomplete reserve is retried like a
    /// failed write, but does not delay other writes.
    async fn run_writes(&self) {
        loop {
            let write = self.wait_for(|| self.node.borrow_mut().poll_write().map(Some));
            let reserve_only = async {
                if self.writes.borrow().reserve_error.is_none() {
                    std::future::pending::<()>().await;
                }
                self.retry_due().await;
                None
            };
            let write = or(write, reserve_only).await;
            self.writes.borrow_mut().begin();
            let persist = move |mut storage: &mut dyn crate::Storage| {
                (write.map(|write| write.persist(&mut storage)), storage.replenish().err())
            };
            let Some((result, reserve_error)) = executor::run(&*self.executor, persist).await else {
                return self.halt(Halt::StorageLost);
            };
            let error = result.as_ref().and_then(|result| Some(result.as_ref().err()?.error.clone()));
            self.writes.borrow_mut().finish(error, reserve_error);
            match result {
                None => self.activity.notify(),
                Some(Ok(proof)) => self.input(|node, now| node.persisted(now, proof)),
                Some(Err(failed)) => {
                    self.input(|node, _| node.write_failed(failed));
                    self.retry_due().await;
                }
            }
        }
    }

    async fn retry_due(&self) {
        let requested = self.activity.wait_until(|| self.writes.borrow().is_retry_requested);
        or(requested, self.sleep(WRITE_RETRY)).await;
    }
}

impl Writes {
    fn begin(&mut self) {
        (self.started, self.is_retry_requested) = (self.started + 1, false);
    }

    fn finish(&mut self, error: Option<StorageError>, reserve_error: Option<StorageError>) {
        match (&self.reserve_error, &reserve_error) {
            (None, Some(error)) => {
                tracing::warn!(%error, "cannot replenish the control state's reserve; retrying")
            }
            (Some(_), None) => tracing::info!("the control state's reserve is complete again"),
            _ => {}
        }
        match (&self.error, &error) {
            (None, Some(error)) => tracing::error!(%error, "cannot write the control state; retrying"),
            (Some(_), None) => tracing::info!("the control state is writable again"),
            _ => {}
        }
        (self.finished, self.error, self.reserve_error) = (self.started, error, reserve_error);
    }
}
