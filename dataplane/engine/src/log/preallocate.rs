//! Preallocation of the next log segment.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use ashlar_env::Env;

use super::op::Sink;
use super::send::MARKER_SHARE_DIVISOR;
use super::state::{OpenSegment, Preallocated, State};

use super::writer::{Log, Shared};
use crate::chunks::{Chunks, Reserve, StoreError};
use crate::ids::{SegmentId, SegmentKind, StoreSet};
use crate::segment::{ReplicaError, Replicas};
use crate::timeout::pause_tolerant_sleep;

impl<E: Env, C: Chunks, S: Sink> Log<E, C, S> {
    /// Returns true if the log would gain by moving to the stores on which a new segment would be placed.
    pub(crate) fn has_better_stores(&self) -> bool {
        let current = self.store_set();
        self.shared().gains_by(current, self.shared().segments.placeable(current))
    }

    /// Moves the log to better stores, if there are any: more stores, those of a copyset, or a copyset with far more space.
    /// Returns true if the log will switch to them.
    pub async fn add_replicas(&self) -> bool {
        let shared = self.shared();
        // The log may be waiting for such a store only because it has too few others.
        self.leave_absent_stores();
        let current = {
            let state = shared.state.borrow();
            if state.failed.is_some() || state.closed || state.must_reconfigure() {
                return false;
            }
            state.current.store_set()
        };
        let store_set = shared.segments.placeable(current);
        let unreachable: StoreSet =
            current.iter().filter(|at| !shared.segments.store(*at).can_hold(0)).collect();
        if !unreachable.is_empty() {
            // An idle log does not notice that a store is unreachable. The next call drops it.
            shared.segments.suspend(unreachable);
            return false;
        }
        if !shared.gains_by(current, store_set) {
            return false;
        }
        let Ok((segment, replicas)) = shared.create_wider_segment(store_set).await else {
            return false;
        };
        let created = OpenSegment::new(segment, replicas, 0);
        let mut state = shared.state.borrow_mut();
        let is_wider = shared.gains_by(state.current.store_set(), store_set) && state.wider.is_none();
        // The log may have rolled during the creation, and segment numbers must increase along the log.
        let is_next = segment > state.current.segment;
        if state.failed.is_some() || state.closed || !is_wider || !is_next {
            drop(state);
            shared.discard(segment);
            return false;
        }
        state.wider = Some(created);
        drop(state);
        shared.wake();
        true
    }

    /// Reports that a committed checkpoint lets replay start in `segment`. The earlier segments no longer count
    /// towards the log's share of the reserve.
    pub(crate) fn set_replay_start(&self, segment: SegmentId) {
        self.shared().state.borrow_mut().from_reserve.retain(|id| *id >= segment);
    }

    /// Continues in a segment from the reserve, if the pool is full and markers have used half of their share of the current
    /// one. If this precedes a compaction, the marker after that need not take the slot that a takeover would need.
    pub(crate) async fn make_room_for_markers(&self) {
        let shared = self.shared();
        let end_max = shared.limit - shared.limit / MARKER_SHARE_DIVISOR / 2;
        if shared.state.borrow().full && shared.state.borrow().current.end > end_max {
            // If the reserve is empty too, the rest of the share may suffice.
            let _ = self.roll().await;
        }
    }

    /// Returns the number of runs since the last checkpoint.
    pub(crate) fn run_count(&self) -> usize {
        self.shared().state.borrow().record.runs.len()
    }

    /// Returns the segment that is being written.
    #[must_use]
    pub fn segment(&self) -> SegmentId {
        self.shared().state.borrow().current.segment
    }

    /// Returns the stores that hold the current segment.
    #[must_use]
    pub fn store_set(&self) -> StoreSet {
        self.shared().state.borrow().current.store_set()
    }

    /// Returns the stores of the current segment that have not failed or timed out.
    pub(crate) fn healthy_replicas(&self) -> StoreSet {
        let state = self.shared().state.borrow();
        // A takeover that has postponed its switch has tried no store yet.
        if state.record.last_run().epoch == self.shared().epoch {
            state.healthy()
        } else {
            self.shared().segments.visible()
        }
    }

    /// Returns true if an operation waits to be sent, or to be sent again. A marker is no operation.
    pub(crate) fn has_queued_operations(&self) -> bool {
        self.shared().state.borrow().has_waiting_operation()
    }
}

impl<E: Env, C: Chunks, S: Sink> Shared<E, C, S> {
    fn gains_by(&self, current: StoreSet, other: StoreSet) -> bool {
        self.segments.is_improved_by(current, other) || self.segments.has_better_space(other, current)
    }

    /// Starts preallocating the next segment, unless it exists or is being created.
    pub fn preallocate(self: &Rc<Self>) {
        self.preallocate_from(Reserve::None);
    }

    /// Like [`Self::preallocate`], using the part `reserve` of the stores' reserve if necessary.
    pub fn preallocate_from(self: &Rc<Self>, reserve: Reserve) {
        let mut state = self.state.borrow_mut();
        if state.failed.is_some() || state.must_switch || !matches!(state.preallocated, Preallocated::Missing)
        {
            return;
        }
        state.preallocations += 1;
        let number = state.preallocations;
        state.preallocated = Preallocated::Creating(number);
        let store_set = state.healthy();
        let may_be_pinned = store_set.len() > 1 && state.is_rolling();
        drop(state);
        let shared = Rc::clone(self);
        self.env.spawn(async move {
            let mut created = shared.create_segment(store_set, reserve).await;
            let error = created.as_ref().err().map(|failed| &failed.error);
            if may_be_pinned && matches!(error, Some(StoreError::Full | StoreError::NoDevice)) {
                // The previous segment pins its devices until it is sealed: see `store/pool/placement.rs`.
                if shared.is_wanted_after_roll(number).await {
                    created = shared.create_segment(store_set, reserve).await;
                }
            }
            if let Some(segment) = shared.finish_preallocation(number, reserve, created) {
                // If the delete fails, the next recovery finds the segment.
                let _ = shared.segments.delete(segment, shared.epoch).await;
            }
        });
    }

    /// Waits until all segments before the current one are sealed. Returns true if the log still waits for
    /// attempt `number` to preallocate a segment.
    async fn is_wanted_after_roll(&self, number: u64) -> bool {
        poll_fn(|cx| {
            let mut state = self.state.borrow_mut();
            let is_awaited = matches!(state.preallocated, Preallocated::Creating(wanted) if wanted == number);
            let is_wanted = is_awaited && state.failed.is_none() && !state.closed;
            if is_wanted && state.is_rolling() {
                // Hold back data: the rest of the current segment may be needed for operations that free
                // space.
                state.full = true;
                state.seal_waiters.register(cx.waker());
                return Poll::Pending;
            }
            Poll::Ready(is_wanted)
        })
        .await
    }

    /// Replaces the preallocated segment. The log has not written to it, so nothing is lost.
    pub fn replace_preallocated(self: &Rc<Self>) {
        let next = std::mem::replace(&mut self.state.borrow_mut().preallocated, Preallocated::Missing);
        next.ready().inspect(|unused| self.discard(unused.segment));
        self.preallocate();
    }

    /// Creates a segment on `store_set`, using the part `reserve` of the stores' reserve. A store that times out
    /// counts as failed if another one has responded.
    pub async fn create_segment(
        &self,
        store_set: StoreSet,
        reserve: Reserve,
    ) -> Result<(SegmentId, Replicas<C::Chunk>), ReplicaError> {
        let deadline = pause_tolerant_sleep(self.env.clone(), self.config.response_timeout);
        self.segments.create_until(deadline, reserve, SegmentKind::Log, self.epoch, store_set).await
    }

    /// Creates a segment on `store_set`, which has stores that the log does not use yet.
    ///
    /// Suppose that a node has the devices A, B and C, that the current segment is on A and B, and that the preallocated one
    /// is on A and C. These segments pin all three devices, so a third replica finds none, and an idle log would never change
    /// that. The log then gives up the preallocated segment, to which it has not written.
    async fn create_wider_segment(
        self: &Rc<Self>,
        store_set: StoreSet,
    ) -> Result<(SegmentId, Replicas<C::Chunk>), ReplicaError> {
        let created = self.create_segment(store_set, Reserve::None).await;
        let is_pinned = created.as_ref().is_err_and(|failed| failed.error == StoreError::NoDevice);
        let is_spare = |state: &State<_>| !state.full && matches!(state.preallocated, Preallocated::Ready(_));
        if !is_pinned || !is_spare(&self.state.borrow()) {
            return created;
        }
        let unused =
            std::mem::replace(&mut self.state.borrow_mut().preallocated, Preallocated::Missing).ready();
        if let Some(unused) = unused {
            // If the deletion fails, the sweep finds the segment.
            let _ = self.segments.delete(unused.segment, self.epoch).await;
        }
        let created = self.create_segment(store_set, Reserve::None).await;
        if created.is_err() {
            self.preallocate();
        }
        created
    }

    /// Deletes a segment that is not part of the log, in the background.
    pub fn discard(self: &Rc<Self>, segment: SegmentId) {
        let shared = Rc::clone(self);
        // If the deletion fails, the sweep finds the segment.
        self.env.spawn(async move { _ = shared.segments.delete(segment, shared.epoch).await });
    }

    /// Records the result of preallocation attempt `number`. Returns the new segment if the log no longer
    /// needs it.
    fn finish_preallocation(
        self: &Rc<Self>,
        number: u64,
        reserve: Reserve,
        created: Result<(SegmentId, Replicas<C::Chunk>), ReplicaError>,
    ) -> Option<SegmentId> {
        let mut state = self.state.borrow_mut();
        if state.closed || !matches!(state.preallocated, Preallocated::Creating(wanted) if wanted == number) {
            return created.ok().map(|(segment, _)| segment);
        }
        state.preallocated = Preallocated::Missing;
        let reserved = reserve != Reserve::None;
        let mut fatal = None;
        match created {
            Ok((segment, replicas)) => {
                state.preallocated = Preallocated::Ready(OpenSegment::new(segment, replicas, 0));
                state.full = reserved;
                state.from_reserve.extend(reserved.then_some(segment));
            }
            Err(failed) if failed.error == StoreError::Full && self.segments.is_full(&failed) => {
                state.full = true;
                state.exhausted = reserved.then_some(reserve);
            }
            Err(
                failed @ ReplicaError {
                    error: StoreError::Fenced { .. } | StoreError::NoSegmentNumber, ..
                },
            ) => {
                fatal = Some(failed);
            }
            Err(failed) => state.mark_broken(failed),
        }
        let again =
            matches!(state.preallocated, Preallocated::Missing) && !state.full && !state.must_reconfigure();
        drop(state);
        if self.segments.has_several_copysets() {
            // Another copyset may have more space now.
            self.segments.notify_change();
        }
        if again && fatal.is_none() {
            self.preallocate();
        }
        match fatal {
            Some(failed) => self.fail(failed.into()),
            None => self.wake(),
        }
        None
    }
}
