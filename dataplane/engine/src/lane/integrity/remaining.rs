//! Verification of the replicas that remain when the replica count is lowered.
//!
//! Reading a large lane takes longer than a command may wait. A pass therefore outlives its caller, and the next one
//! reads only what has been written since.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::sync::WaitList;
use ashlar_env::timeout::with_deadline;
use ashlar_env::{Env, Instant};

use crate::chunks::Chunks;
use crate::ids::{ReplicaSet, SegmentId, SegmentKind};
use crate::lane::integrity::scrub::Scrubber;

/// How long the findings of a pass that has outlived its caller remain valid. It equals the default scrub interval.
const VALIDITY: Duration = Duration::from_secs(24 * 60 * 60);

/// The state of [`Scrubber::verify_remaining`].
#[derive(Default)]
pub(super) struct Verification {
    /// Segment, replica index and verified length in bytes.
    intact: RefCell<BTreeSet<(SegmentId, u8, u32)>>,
    is_running: Cell<bool>,
    /// When the last pass ended, and whether it succeeded.
    outcome: Cell<Option<(Instant, bool)>>,
    ended: WaitList,
}

impl<E: Env, C: Chunks> Scrubber<E, C> {
    /// Verifies the replicas on the first `count` stores, and repairs them from all stores. See
    /// [`crate::lane::Lane::verify_remaining`].
    pub(crate) async fn verify_remaining(self: &Rc<Self>, count: usize, timeout: Duration) -> Option<bool> {
        let (env, state) = (&self.base.env, &self.remaining);
        let verify = async {
            if self.rebuilder.preserves_absent_replica() {
                // This lets the lane continue without that replica, which the final checkpoint requires.
                let _ = self.base.log().roll().await;
            }
            state.ended.wait_until(|| !state.is_running.get()).await;
            state.is_running.set(true);
            if state.outcome.take().is_none_or(|(ended, _)| env.now().since(ended) > VALIDITY) {
                state.intact.borrow_mut().clear();
            }
            let this = Rc::clone(self);
            env.spawn(async move {
                let is_intact = this.verify_stores(ReplicaSet::first(count)).await;
                let state = &this.remaining;
                state.outcome.set(Some((this.base.env.now(), is_intact)));
                state.is_running.set(false);
                state.ended.notify();
            });
            state.ended.wait_until(|| !state.is_running.get()).await;
            state.outcome.take().is_some_and(|(_, is_intact)| is_intact)
        };
        with_deadline(env.sleep_until(env.now().plus(timeout)), verify).await
    }

    /// Returns true if every replica on `stores` is intact or has been repaired.
    async fn verify_stores(&self, stores: ReplicaSet) -> bool {
        let intact = &self.remaining.intact;
        for (segment, kind, len, _) in self.to_scrub().await {
            for replica_index in self.base.segments.replica_set(segment).and(stores).iter() {
                let key = (segment, replica_index, len as u32);
                if intact.borrow().contains(&key) {
                    continue;
                }
                if self.base.check().is_err()
                    || !self.ensure_intact(segment, kind, replica_index, len as u32).await
                {
                    return false;
                }
                intact.borrow_mut().insert(key);
            }
        }
        true
    }

    /// Returns true if the first `len` bytes of a replica are intact, have been repaired, or are no longer needed.
    async fn ensure_intact(
        &self,
        segment: SegmentId,
        kind: SegmentKind,
        replica_index: u8,
        len: u32,
    ) -> bool {
        let is_obsolete =
            || !self.base.segments.contains(segment) || !self.base.state().table().has_chunks(segment);
        if self.segment_reader.verified_end(segment, kind, replica_index, len).await == len || is_obsolete() {
            return self.repair.restore_header(segment, replica_index).await || is_obsolete();
        }
        if self.base.check().is_err() || self.base.segments.is_unresponsive(segment, replica_index) {
            return false;
        }
        // Only a sealed segment can be rebuilt.
        if self.base.sealed_at(segment).is_none() && self.rebuilder.roll().await.is_err() {
            return false;
        }
        self.repair.repair_replica(segment, replica_index).await || is_obsolete()
    }
}
