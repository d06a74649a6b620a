//! How a log that lacks stores gets a [spare](crate::segment::Spare) from its coordinator.

use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::timeout::with_deadline;

use super::coordinator::{CommitError, Coordinator, SpareAnswer, SpareRequest};
use super::op::Sink;
use super::writer::{Log, Shared};
use crate::chunks::{Chunks, timeout_error};
use crate::ids::ReplicaSet;
use crate::segment::{FenceMode, ReplicaError, Segments};
use crate::timeout::pause_tolerant_sleep;

/// Adds the spares that the coordinator has recorded to the stores of `segments`. Returns those that are new.
pub(crate) async fn add_known_spares<C: Chunks>(
    segments: &Segments<C>,
    coordinator: &dyn Coordinator,
) -> Result<ReplicaSet, CommitError> {
    let before = segments.all();
    for spare in coordinator.spares(segments.lane()).await? {
        segments.add_spare(spare).await;
    }
    Ok(segments.all().without(before))
}

/// Asks for a spare to join the `working` stores, and adds it to `segments`. The lane has `waited` for its other stores.
/// The `suspects` have failed, even if they seem to be present.
pub(crate) async fn request_spare<C: Chunks>(
    segments: &Segments<C>,
    coordinator: &dyn Coordinator,
    working: ReplicaSet,
    suspects: ReplicaSet,
    waited: Duration,
) -> SpareAnswer {
    // A spare that only shares a failure domain with a working store has not failed.
    let present = segments.spares().without(segments.absent()).without(suspects);
    let idle = present.iter().filter(|at| segments.store(*at).can_hold(0)).collect();
    let full = segments.full_spares();
    let failed = segments.all().without(working).without(idle).without(full);
    match coordinator.request_spare(segments.lane(), SpareRequest { working, failed, full, waited }).await {
        SpareAnswer::Granted => match add_known_spares(segments, coordinator).await {
            Ok(added) if !added.is_empty() => SpareAnswer::Granted,
            _ => SpareAnswer::Later,
        },
        answer => answer,
    }
}

impl<E: Env, C: Chunks, S: Sink> Shared<E, C, S> {
    /// Gets a spare if the stores that work, without the `suspects`, are fewer than the configured minimum, and fences it.
    /// Returns `None` if they are enough, or if none works: a spare is no help to an owner that reaches nothing else.
    pub async fn seek_spare(self: &Rc<Self>, suspects: ReplicaSet, waited: Duration) -> Option<SpareAnswer> {
        let (segments, before) = (&self.segments, self.segments.all());
        let working = segments.placeable_among(before.without(suspects), ReplicaSet::EMPTY);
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
                self.fail(ReplicaError { replica_index: 0, error }.into());
            }
        }
        Some(answer.unwrap_or(SpareAnswer::Later))
    }
}

impl<E: Env, C: Chunks, S: Sink> Log<E, C, S> {
    /// Returns true if the log continues on one replica when it has no other store, and no node can be a spare.
    pub(crate) fn permits_one_replica(&self) -> bool {
        self.shared().coordinator.permits_one_replica(self.shared().segments.lane())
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
        for replica_index in state.healthy().and(shared.segments.unusable()).iter() {
            state.mark_broken(ReplicaError { replica_index, error: timeout_error() });
            shared.wake();
        }
    }

    /// Has the log switch like for a host's write, unless it is about to. It may then get a spare, or continue on one
    /// replica.
    pub(crate) fn demand_stores(&self) {
        self.leave_absent_stores();
        if !self.has_queued_operations() {
            drop(self.roll());
        }
    }
}
