//! Erasure coding of a lane's sealed segments. `docs/design/erasure-coding.md` has the design.
//!
//! `encode` writes stripes, `repair` verifies and rebuilds their shards, and `victims` lets compaction dissolve
//! them. `recovery` loads them. This module schedules that work, and deletes the replicas of encoded segments.

mod encode;
mod repair;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_env::sync::WaitList;
use ashlar_env::{Env, Instant};

use self::encode::ShardSet;
use super::background::Request;
use super::{Inner, Lane, LaneError, ReplicationStatus};
use crate::chunks::{Chunks, StoreError};
use crate::ids::SegmentId;
use crate::stripe::{Code, ShardStatus};

/// The form in which a lane should store its sealed segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Layout {
    /// The owner has not said yet. Nothing is encoded or converted.
    #[default]
    Unknown,
    Replicated,
    Encoded(Code),
}

/// The erasure coding state of a lane.
#[derive(Default)]
pub(super) struct Encoder {
    layout: Cell<Layout>,
    /// True while a task writes stripes.
    is_busy: Cell<bool>,
    /// True if there may be segments to encode, or stripes to convert.
    may_have_work: Cell<bool>,
    /// True if the next background round should convert stripes.
    wants_conversion: Cell<bool>,
    /// Notified when `is_busy` is cleared or `may_have_work` is set.
    changed: WaitList,
    /// The shards in this bit mask are not written before this time, because a store has failed.
    paused: Cell<Option<(u32, Instant)>>,
    /// The number of times that each segment could not be read for encoding.
    read_failures: RefCell<BTreeMap<SegmentId, usize>>,
    /// The segments that have been encoded since the last checkpoint record was built.
    unrecorded: RefCell<Vec<SegmentId>>,
    /// The encoded segments whose replicas the next commit makes unnecessary.
    recorded: RefCell<Vec<SegmentId>>,
}

impl Encoder {
    /// Records that a checkpoint record is being built, which names all stripes that exist now.
    pub fn checkpoint_built(&self) {
        self.recorded.borrow_mut().append(&mut self.unrecorded.borrow_mut());
    }

    /// Returns true once for each request to convert stripes.
    pub fn take_conversion_request(&self) -> bool {
        self.wants_conversion.take()
    }

    /// Returns the code of new stripes, if the lane should have any.
    pub fn code(&self) -> Option<Code> {
        match self.layout.get() {
            Layout::Encoded(code) => Some(code),
            Layout::Unknown | Layout::Replicated => None,
        }
    }

    /// Returns true if stripes with `code` must be converted.
    pub fn is_outdated(&self, code: Code) -> bool {
        ![Layout::Unknown, Layout::Encoded(code)].contains(&self.layout.get())
    }

    fn wake(&self) {
        self.may_have_work.set(true);
        self.changed.notify();
    }
}

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Sets the erasure code of the lane's sealed data, or `None` for replicas. Existing data is converted in the
    /// background. The setting is not persisted, and has no effect on a lane without stores for shards.
    pub fn set_erasure_code(&self, code: Option<Code>) {
        self.0.encoder.layout.set(code.map_or(Layout::Replicated, Layout::Encoded));
        self.0.encoder.wake();
    }

    /// Encodes and converts now what the background task would later. Fewer than k segments remain replicated, as do
    /// the open ones and those that are mostly garbage.
    ///
    /// # Errors
    /// [`LaneError::Unavailable`] if a store for shards is unavailable, [`LaneError::Full`], or any error from a store
    /// or a checkpoint. Completed stripes are kept.
    pub async fn encode_all(&self) -> Result<(), LaneError> {
        let inner = &*self.0;
        if inner.encoder.code().is_none() && inner.segments.stripes().is_empty() {
            return Ok(());
        }
        inner.encoder.paused.set(None);
        inner.encoder.read_failures.take();
        // Only log segments that no recovery replays are encoded.
        inner.request(Request::Log).await?;
        inner.encode_and_convert(SegmentId(inner.segments.next_number())).await?;
        match inner.has_erasure_work() && !inner.can_reach_layout() {
            true => Err(LaneError::Unavailable("a store for the group's shards is unavailable".into())),
            false => Ok(()),
        }
    }

    /// Verifies that the lane does not depend on the draining stores of the shards in the bit mask `indexes`. New
    /// shards never go there, so the caller may commit their release.
    ///
    /// # Errors
    /// [`LaneError::Unavailable`] if the rebuild or the conversion is not finished.
    pub async fn verify_shard_release(&self, indexes: u32) -> Result<(), LaneError> {
        self.0.refresh_shard_stores(true).await;
        self.0.check()?;
        match self.0.segments.stripes().status().unplaced & indexes {
            0 => Ok(()),
            left => {
                Err(LaneError::Unavailable(format!("shard {} is not complete yet", left.trailing_zeros())))
            }
        }
    }
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Adds the state of the stripes to `status`, which has that of the replicas.
    pub(super) fn add_shard_status(&self, status: &mut ReplicationStatus) {
        let stripes = self.segments.stripes();
        let outdated = stripes.all().into_iter().filter(|it| self.encoder.is_outdated(it.record().code));
        let shards = ShardStatus { outdated_stripes: outdated.count() as u64, ..stripes.status() };
        status.degraded_segments += shards.degraded_stripes;
        status.degraded_bytes += shards.degraded_bytes;
        status.rebuild_bytes += shards.rebuild_bytes;
        status.moving_bytes += shards.moving_bytes;
        status.rebuildable_segments += shards.rebuildable_shards;
        if let Some(spare) = shards.spare_min.filter(|_| shards.degraded_stripes > 0) {
            let equivalent = if shards.unreadable_stripes > 0 { 0 } else { spare + 1 };
            status.replicas_min = status.replicas_min.min(equivalent);
        }
        let compacted = shards.stripes.saturating_sub(self.reclaimable_stripes().0);
        status.shard_bytes = compacted * u64::from(self.segments.segment_bytes());
        status.shards = shards;
    }

    /// Encodes segments and converts stripes, until the lane is closed or has failed.
    pub(super) async fn run_encoder(self: Rc<Self>) {
        let encoder = &self.encoder;
        while self.unless_stopped(encoder.changed.wait_until(|| encoder.may_have_work.take())).await {
            // A stripe that is unreadable now must be converted when its shards return, which wakes nothing.
            let is_converting =
                self.segments.stripes().all().iter().any(|it| encoder.is_outdated(it.record().code));
            if !is_converting && !self.has_erasure_work() {
                continue;
            }
            // Data that is overwritten soon is not worth encoding.
            let horizon = SegmentId(self.segments.next_number());
            if self.unless_stopped(self.env.sleep_until(self.env.now().plus(self.config.encode_delay))).await
            {
                // The next pass retries.
                let _ = self.encode_and_convert(horizon).await;
                encoder.may_have_work.set(true);
            }
        }
    }

    fn has_erasure_work(&self) -> bool {
        let is_full_stripe = |code: Code| self.encodable(SegmentId(u32::MAX)).len() >= code.data();
        self.encoder.code().is_some_and(is_full_stripe) || self.outdated_members() > 0
    }

    /// Returns false if the lane should have stripes, but cannot write complete ones now.
    fn can_reach_layout(&self) -> bool {
        self.encoder.code().is_none() || self.available_shards().is_some_and(ShardSet::is_complete)
    }

    /// Encodes the segments below `horizon` and converts stripes, for as long as that makes progress.
    async fn encode_and_convert(&self, mut horizon: SegmentId) -> Result<(), LaneError> {
        loop {
            if self.encode_some(horizon).await? > 0 {
                self.request(Request::Log).await?;
                continue;
            }
            let before = self.outdated_members();
            // A wider stripe pins draining nodes, which may be the only successors of a lost home.
            let width = self.encoder.code().map_or(0, Code::shards);
            let pins_nodes = self.segments.stripes().all().iter().any(|it| it.record().code.shards() > width);
            if before == 0 || !(pins_nodes || self.can_reach_layout()) || !self.has_room_to_convert() {
                return Ok(());
            }
            self.encoder.wants_conversion.set(true);
            self.request(Request::Log).await?;
            if self.outdated_members() >= before {
                return Ok(());
            }
            horizon = SegmentId(self.segments.next_number());
        }
    }

    /// Encodes segments of any age because space is short. Returns true if the next checkpoint frees replicas.
    pub(super) async fn encode_for_space(&self) -> bool {
        // Compaction may still help, and a fenced lane has recorded its failure.
        let _ = self.encode_some(SegmentId(u32::MAX)).await;
        !self.encoder.unrecorded.borrow().is_empty()
    }

    /// Deletes the replicas of the segments whose stripes the committed checkpoint names, and the stripes of which it
    /// needs no member any more. `dead` are the segments that it has freed.
    pub(super) async fn free_encoded(&self, dead: &[SegmentId]) -> Result<(), LaneError> {
        let (segments, encoded) = (&self.segments, self.encoder.recorded.take());
        // Each store exchanges k replicas for at most one shard.
        self.compactor.add_reclaimed(encoded.len() as i64 * i64::from(segments.segment_bytes()) / 2);
        segments.stripes().free(dead, self.epoch, || segments.delete_timer()).await?;
        segments.delete_all(encoded, self.epoch).await?;
        self.encoder.wake();
        Ok(())
    }

    /// Fails the lane if `result` shows that a newer writer has taken over.
    fn check_fence<T>(&self, result: Result<T, StoreError>) -> Result<T, LaneError> {
        result.map_err(|error| match error {
            StoreError::Fenced { .. } => self.fail(error.into()),
            StoreError::Full => LaneError::Full,
            error => error.into(),
        })
    }
}
