//! Gets a lane out of a lack of replicas: the coordinator finds a stand-in, or permits one replica.
//!
//! The lane asks only once an operation waits. Until then it changes nothing that the absent replica would miss.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::ids::ReplicaSet;
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::requests::Requests;
use crate::log::{Coordinator, Remedy};

/// The time between two requests of a lane that continues on one replica, in retry intervals.
const WAIVED_INTERVALS: u32 = 5;

/// Negotiates with the coordinator while a lane has fewer than its minimum of replicas.
pub(crate) struct ReplicaMinimum<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    requests: Rc<Requests<E, C>>,

    coordinator: Rc<dyn Coordinator>,
}

impl<E: Env, C: Chunks> ReplicaMinimum<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        requests: &Rc<Requests<E, C>>,
        coordinator: Rc<dyn Coordinator>,
    ) -> Self {
        Self { base: Rc::clone(base), requests: Rc::clone(requests), coordinator }
    }

    /// Asks for a remedy whenever operations lack replicas, until the lane is closed or has failed.
    pub(crate) async fn watch(&self) {
        let (segments, interval) = (&self.base.segments, self.base.config.log.create_retry_interval);
        while self.base.unless_stopped(segments.wait_until(|| !self.lacking_stores().is_empty())).await {
            // Counted, not measured: a pause of this node says nothing about the others.
            let mut intervals = 0_u32;
            while !self.lacking_stores().is_empty() {
                let is_waived = segments.is_minimum_waived();
                if is_waived || self.base.log().has_queued_operations() || self.requests.is_awaited() {
                    if !is_waived || intervals.is_multiple_of(WAIVED_INTERVALS) {
                        self.base.unless_stopped(self.seek_remedy(interval * intervals)).await;
                    }
                    intervals = intervals.saturating_add(1);
                } else {
                    intervals = 0;
                }
                if !self.base.unless_stopped(self.base.sleep(interval)).await {
                    return;
                }
            }
            segments.set_minimum_waived(false);
        }
    }

    async fn seek_remedy(&self, waited: Duration) {
        let segments = &self.base.segments;
        let lacking = self.lacking_stores();
        if lacking == segments.all() {
            return;
        }
        let mut answer = self.coordinator.find_remedy(self.base.id, lacking, waited);
        let remedy = match poll_fn(|cx| Poll::Ready(answer.as_mut().poll(cx))).await {
            Poll::Ready(remedy) => remedy,
            Poll::Pending => {
                // The commit of a stand-in can take seconds.
                segments.set_minimum_waived(false);
                // The owner replaces its own replica only after its earlier requests, which may wait for this lane.
                if lacking.iter().any(|index| segments.store(index).is_local()) {
                    self.base.fail(LaneError::Closed);
                    self.base.log().stop();
                }
                answer.await
            }
        };
        if remedy == Remedy::OneReplica && !self.lacking_stores().is_empty() {
            segments.set_minimum_waived(true);
        }
    }

    /// Returns the stores that the log cannot write to, if the others are fewer than the configured minimum.
    fn lacking_stores(&self) -> ReplicaSet {
        let segments = &self.base.segments;
        let usable = segments.placeable_among(self.base.log().healthy_replicas(), ReplicaSet::EMPTY);
        if usable.len() < segments.configured_minimum() {
            segments.all().without(usable)
        } else {
            ReplicaSet::EMPTY
        }
    }

    /// Returns the number of replicas below which writes wait for good.
    pub(super) fn hard_minimum(&self) -> usize {
        let is_soft = self.base.segments.lacks_stores() && self.coordinator.permits_one_replica(self.base.id);
        if is_soft { 1 } else { self.base.segments.min_replicas() }
    }

    /// Returns true if the lane lacks its second replica, and will continue without it once an operation waits.
    pub(super) fn spares_absent_replica(&self) -> bool {
        self.hard_minimum() < self.base.segments.min_replicas()
    }

    /// Returns true if a rebuild has nowhere to copy to, and its checkpoints would make the absent replica stale.
    pub(super) fn postpones_rebuild(&self) -> bool {
        self.spares_absent_replica() && self.base.segments.with_draining_holders().is_empty()
    }
}
