//! How the log follows the [layout](crate::layout) of its lane, and gets a spare from its coordinator when it lacks stores.

use std::future::{pending, ready};
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::timeout::with_deadline;

use super::coordinator::{Commit, CommitError, Coordinator, SpareAnswer, SpareRequest};
use super::op::Sink;
use super::writer::{Log, Shared};
use crate::chunks::{Chunks, timeout_error};
use crate::ids::StoreSet;
use crate::layout::Layout;
use crate::segment::{FenceMode, ReplicaError, Segments};
use crate::timeout::pause_tolerant_sleep;

/// Gives `segments` the layout that the coordinator has now. The new stores are absent until they have been fenced.
pub(crate) async fn follow_layout<C: Chunks>(
    segments: &Segments<C>,
    coordinator: &dyn Coordinator,
) -> Result<(), CommitError> {
    if coordinator.layout_version(segments.lane()) > segments.layout().version {
        segments.adopt_layout(coordinator.layout(segments.lane()).await?, |_| ready(())).await;
    }
    Ok(())
}

/// Asks for a spare to join the `working` stores, and adds it to `segments`. The lane has `waited` for its other stores.
/// The `suspects` have failed, even if they seem to be present.
pub(crate) async fn request_spare<C: Chunks>(
    segments: &Segments<C>,
    coordinator: &dyn Coordinator,
    working: StoreSet,
    suspects: StoreSet,
    waited: Duration,
) -> SpareAnswer {
    // A store that only shares a failure domain with a working store has not failed.
    let present = segments.regular().with(segments.spares()).without(segments.absent()).without(suspects);
    let idle = present.iter().filter(|at| segments.store(*at).can_hold(0)).collect();
    let full = segments.full_spares();
    // A leaving store that works can become a spare.
    let leaving = segments.leaving_stores().without(segments.absent()).without(suspects);
    let failed = segments.all().without(working).without(idle).without(full).without(leaving);
    let spares = segments.spares();
    match coordinator.request_spare(segments.lane(), SpareRequest { working, failed, full, waited }).await {
        SpareAnswer::Granted => match follow_layout(segments, coordinator).await {
            Ok(()) if !spares.includes(segments.spares()) => SpareAnswer::Granted,
            _ => SpareAnswer::Later,
        },
        answer => answer,
    }
}

impl<E: Env, C: Chunks, S: Sink> Shared<E, C, S> {
    /// Gets a spare if the stores that work, without the `suspects`, are fewer than the configured minimum, and fences it.
    /// Returns `None` if they are enough, or if none works: a spare is no help to an owner that reaches nothing else.
    pub async fn seek_spare(self: &Rc<Self>, suspects: StoreSet, waited: Duration) -> Option<SpareAnswer> {
        let segments = &self.segments;
        let before = self.segments.all();
        let working = segments.placeable_among(before.without(suspects), StoreSet::EMPTY);
        if !(1..segments.configured_minimum()).contains(&working.len()) {
            return None;
        }
        let sleep = |time| pause_tolerant_sleep(self.env.clone(), time);
        // Without a quorum the request takes long, and the operations must fail in time.
        let request = request_spare(segments, &*self.coordinator, working, suspects, waited);
        let answer = with_deadline(sleep(self.config.response_timeout), request).await;
        let added = segments.all().without(before);
        if !added.is_empty() {
            let timeout = self.config.needed_store_timeout.unwrap_or(self.config.response_timeout);
            if let Err(error) = segments.fence(added, FenceMode::List, pending(), sleep(timeout)).await {
                self.fail(ReplicaError { store_number: 0, error }.into());
            }
        }
        Some(answer.unwrap_or(SpareAnswer::Later))
    }
}

impl<E: Env, C: Chunks, S: Sink> Log<E, C, S> {
    /// Returns true if the coordinator has a newer layout than the lane.
    pub(crate) fn has_outdated_layout(&self) -> bool {
        let Shared { coordinator, segments, .. } = &**self.shared();
        coordinator.layout_version(segments.lane()) > segments.layout().version
    }

    /// Returns the layout that the coordinator has now. See [`Coordinator::layout`].
    pub(crate) fn current_layout(&self) -> Commit<Layout> {
        self.shared().coordinator.layout(self.shared().segments.lane())
    }

    /// Moves a log that has fewer replicas than its configured minimum to a spare as well, if one has become available.
    pub(crate) async fn widen_to_spare(&self) {
        let segments = &self.shared().segments;
        if segments.min_replicas() < segments.configured_minimum() {
            let broken = self.shared().state.borrow().broken;
            self.shared().seek_spare(broken, Duration::MAX).await;
            self.add_replicas().await;
        }
    }

    /// Marks the replicas on absent stores and on full spares as failed. An idle log does not notice by itself that they have left.
    pub(crate) fn leave_absent_stores(&self) {
        let shared = self.shared();
        let mut state = shared.state.borrow_mut();
        for store_number in state.healthy().and(shared.segments.unusable()).iter() {
            state.mark_broken(ReplicaError { store_number, error: timeout_error() });
            shared.wake();
        }
    }

    /// Has the log switch like for a host's write, unless it is about to. It may then get a spare, or continue on one
    /// replica.
    pub(crate) fn demand_stores(&self) {
        self.leave_absent_stores();
        let shared = self.shared();
        // A log that works on a leaving store would not notice that new segments lack stores.
        if shared.segments.lacks_stores()
            && !self.store_set().and(shared.segments.leaving_stores()).is_empty()
        {
            shared.state.borrow_mut().must_switch = true;
            shared.wake();
        }
        if !self.has_queued_operations() {
            drop(self.roll());
        }
    }
}
