//! Gets a shared lane out of a lack of replicas: the coordinator finds a stand-in, or permits one replica.
//!
//! The lane asks only once an operation waits. Until then it changes nothing that the absent replica would miss.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::ids::ReplicaSet;
use crate::lane::{Inner, LaneError};
use crate::log::Remedy;

/// The time between two requests of a lane that continues on one replica, in retry intervals.
const WAIVED_INTERVALS: u32 = 5;

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Asks for a remedy whenever operations lack replicas, until the lane is closed or has failed.
    pub(crate) async fn watch_minimum(self: Rc<Self>) {
        let (segments, interval) = (&self.segments, self.config.log.create_retry_interval);
        while self.unless_stopped(segments.wait_until(|| !self.lacking_stores().is_empty())).await {
            // Counted, not measured: a pause of this node says nothing about the others.
            let mut intervals = 0_u32;
            while !self.lacking_stores().is_empty() {
                let is_waived = segments.is_minimum_waived();
                if is_waived || self.log().has_queued_operations() || self.scheduler.is_awaited() {
                    if !is_waived || intervals.is_multiple_of(WAIVED_INTERVALS) {
                        self.unless_stopped(self.seek_remedy(interval * intervals)).await;
                    }
                    intervals = intervals.saturating_add(1);
                } else {
                    intervals = 0;
                }
                if !self.unless_stopped(self.env.sleep_until(self.env.now().plus(interval))).await {
                    return;
                }
            }
            segments.set_minimum_waived(false);
        }
    }

    async fn seek_remedy(&self, waited: Duration) {
        let lacking = self.lacking_stores();
        if lacking == self.segments.all() {
            return;
        }
        let mut answer = self.checkpointer.coordinator().find_remedy(self.id, lacking, waited);
        let remedy = match poll_fn(|cx| Poll::Ready(answer.as_mut().poll(cx))).await {
            Poll::Ready(remedy) => remedy,
            Poll::Pending => {
                // The commit of a stand-in can take seconds.
                self.segments.set_minimum_waived(false);
                // The owner replaces its own replica only after its earlier requests, which may wait for this lane.
                if lacking.iter().any(|index| self.segments.store(index).is_local()) {
                    self.fail(LaneError::Closed);
                    self.log().stop();
                }
                answer.await
            }
        };
        if remedy == Remedy::OneReplica && !self.lacking_stores().is_empty() {
            self.segments.set_minimum_waived(true);
        }
    }

    /// Returns the stores that the log cannot write to, if the others are fewer than the configured minimum.
    fn lacking_stores(&self) -> ReplicaSet {
        let segments = &self.segments;
        let usable = segments.placeable(ReplicaSet::EMPTY).and(self.log().healthy_replicas());
        if usable.len() < segments.configured_minimum() {
            segments.all().without(usable)
        } else {
            ReplicaSet::EMPTY
        }
    }

    /// Returns the number of replicas below which writes wait for good.
    pub(super) fn hard_minimum(&self) -> usize {
        let is_soft =
            self.segments.lacks_stores() && self.checkpointer.coordinator().permits_one_replica(self.id);
        if is_soft { 1 } else { self.segments.min_replicas() }
    }

    /// Returns true if the lane lacks its second replica, and will continue without it once an operation waits.
    pub(super) fn spares_absent_replica(&self) -> bool {
        self.hard_minimum() < self.segments.min_replicas()
    }

    /// Returns true if a rebuild has nowhere to copy to, and its checkpoints would make the absent replica stale.
    pub(super) fn postpones_rebuild(&self) -> bool {
        self.spares_absent_replica() && self.segments.with_draining_members().is_empty()
    }
}
