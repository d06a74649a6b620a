//! Requests to the [background task](super::background). The components that need a checkpoint or free space
//! submit one here, so none of them depends on the components that serve it.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::log::LogError;
use crate::slices::SLICE_ITEMS;

/// A request to the background task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// A full checkpoint of all operations applied so far, which saves the maps and makes the counters exact.
    Checkpoint,
    /// A checkpoint of either kind, which shortens log replay.
    Log,
    /// Reclamation of as much space as possible.
    Space,
}

/// The requests that one round of the background task serves.
#[derive(Clone, Copy)]
pub(super) struct Round {
    /// The number of the last of them.
    ticket: u64,
    pub wants_full_checkpoint: bool,
    pub wants_space: bool,
}

/// The queue of requests to the background task, and the outcome of its rounds.
pub(crate) struct Requests<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,

    /// The number of requests submitted, and the number served.
    submitted: Cell<u64>,
    served: Cell<u64>,
    /// Whether a pending request wants a full checkpoint, and whether one wants space.
    wants_full_checkpoint: Cell<bool>,
    wants_space: Cell<bool>,
    /// True if the last round failed for lack of space.
    is_out_of_space: Cell<bool>,
    /// The number of rounds that were abandoned because too few stores were available for too long.
    replica_timeouts: Cell<u64>,
}

impl<E: Env, C: Chunks> Requests<E, C> {
    pub(crate) fn new(base: &Rc<Base<E, C>>) -> Self {
        Self {
            base: Rc::clone(base),
            submitted: Cell::default(),
            served: Cell::default(),
            wants_full_checkpoint: Cell::default(),
            wants_space: Cell::default(),
            is_out_of_space: Cell::default(),
            replica_timeouts: Cell::default(),
        }
    }

    /// Submits a request to the background task and waits until a round has served it.
    pub(super) async fn execute(&self, want: Request) -> Result<(), LaneError> {
        let ticket = self.submit(want);
        let is_done = || self.is_served(ticket) || self.base.check().is_err();
        self.wait_for_replicas_until(is_done).await?;
        self.base.check()
    }

    /// Like [`Self::execute`], for a round that is not worth leaving a replica behind. Fails at once if the lane
    /// lacks stores.
    pub(super) async fn execute_optional(&self, want: Request) -> Result<(), LaneError> {
        if self.base.segments.lacks_stores() {
            return Err(LogError::TooFewReplicas.into());
        }
        let ticket = self.submit(want);
        let is_done = || self.is_served(ticket) || self.base.check().is_err();
        self.wait_unless_abandoned(is_done).await?;
        self.base.check()
    }

    /// Waits until a committed checkpoint lists the copies that have been made so far.
    ///
    /// # Errors
    /// The error of the checkpoint; [`LaneError::Unavailable`] if it was not written or not committed.
    pub(super) async fn commit_copies(&self) -> Result<(), LaneError> {
        let uncommitted = self.base.segments.uncommitted();
        let version = uncommitted.version();
        if uncommitted.has_copies() {
            self.execute(Request::Log).await?;
            if !uncommitted.is_committed(version) {
                return Err(LaneError::Unavailable(
                    "no checkpoint with the new copies could be committed".into(),
                ));
            }
        }
        Ok(())
    }

    /// Requests a checkpoint for the copies that have been made so far, and does not wait for it. Without enough stores,
    /// the next rebuild does that.
    pub(super) fn submit_copies(&self) {
        if self.base.segments.uncommitted().has_copies() && !self.base.segments.lacks_stores() {
            self.submit(Request::Log);
        }
    }

    /// Writes the checkpoint of a lane that is closing. Does not wait for stores to return.
    pub(super) async fn final_checkpoint(&self) -> Result<(), LaneError> {
        // Hosts wait for it, and a full one writes the whole segment table.
        let is_large = self.base.state().table().len() > SLICE_ITEMS;
        self.execute_optional(if is_large { Request::Log } else { Request::Checkpoint }).await
    }

    /// Submits a request to the background task and returns its number.
    pub(super) fn submit(&self, want: Request) -> u64 {
        let ticket = self.submitted.get() + 1;
        self.submitted.set(ticket);
        match want {
            Request::Checkpoint => self.wants_full_checkpoint.set(true),
            Request::Space => self.wants_space.set(true),
            Request::Log => {}
        }
        self.base.shared.work.notify();
        ticket
    }

    /// Returns true once a round has served the request with the number `ticket`.
    pub(super) fn is_served(&self, ticket: u64) -> bool {
        self.served.get() >= ticket
    }

    /// Returns true if a request has not been served yet.
    pub(super) fn is_any_pending(&self) -> bool {
        !self.is_served(self.submitted.get())
    }

    /// Returns true if the last round failed for lack of space.
    pub(super) fn is_out_of_space(&self) -> bool {
        self.is_out_of_space.get()
    }

    /// Takes the pending requests. Later ones wait for the next round, because this one may already be past
    /// the step that they need.
    pub(super) fn begin_round(&self) -> Round {
        Round {
            ticket: self.submitted.get(),
            wants_full_checkpoint: self.wants_full_checkpoint.take(),
            wants_space: self.wants_space.take(),
        }
    }

    /// Marks the requests of `round` as served, whatever its `result`, and wakes their tasks.
    pub(super) fn end_round(&self, round: Round, result: &Result<(), LaneError>) {
        let previous = self.served.replace(round.ticket);
        assert!(previous <= round.ticket, "rounds end in the order in which they began");
        if *result == Err(LaneError::Log(LogError::TooFewReplicas)) {
            self.replica_timeouts.set(self.replica_timeouts.get() + 1);
        }
        self.is_out_of_space.set(*result == Err(LaneError::Full));
        self.base.notify_progress();
    }

    /// Waits like [`Base::wait_until`], but only for as long as the background task waits for stores.
    ///
    /// # Errors
    /// [`LogError::TooFewReplicas`] if a round is abandoned first.
    pub(super) async fn wait_for_replicas_until(
        &self,
        condition: impl FnMut() -> bool,
    ) -> Result<(), LaneError> {
        let _waiter = Rc::clone(&self.base.shared.round_waiters);
        self.wait_unless_abandoned(condition).await
    }

    async fn wait_unless_abandoned(&self, mut condition: impl FnMut() -> bool) -> Result<(), LaneError> {
        let before = self.replica_timeouts.get();
        self.base.wait_until(|| condition() || self.replica_timeouts.get() != before).await;
        if self.replica_timeouts.get() == before { Ok(()) } else { Err(LogError::TooFewReplicas.into()) }
    }
}
