//! Erasure coding of a lane's sealed segments. `docs/design/erasure-coding.md` has the design.
//!
//! `encode` writes stripes, and `repair` verifies and rebuilds their shards. Compaction dissolves them. This
//! module schedules the encoding, and deletes the replicas of encoded segments.

mod encode;
pub(super) mod repair;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_env::sync::WaitList;
use ashlar_env::{Env, Instant};

use super::LaneError;
use crate::chunks::Chunks;
use crate::ids::{SegmentId, StoreSet};
use crate::lane::base::Base;
use crate::lane::committer::Committer;
use crate::lane::findings::Findings;
use crate::lane::requests::{Request, Requests};
use crate::lane::reservation::SpaceReservation;
use crate::lane::segment_reader::SegmentReader;
use crate::lane::space::watermarks::FreeSpace;
use crate::log::{Conversion, Coordinator};
use crate::stripe::{Code, NewStripe, Stripe};

/// The form in which a lane should store its sealed segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Form {
    /// The owner has not said yet. Nothing is encoded or converted.
    #[default]
    Unknown,
    Replicated,
    Encoded(Code),
}

/// Encodes a lane's sealed segments into stripes, and has stripes with another code converted.
pub(crate) struct Encoder<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    requests: Rc<Requests<E, C>>,
    findings: Rc<Findings<E, C>>,
    space: Rc<FreeSpace<E, C>>,
    committer: Rc<Committer<E, C>>,
    segment_reader: Rc<SegmentReader<E, C>>,
    reservation: Rc<SpaceReservation<E, C>>,
    coordinator: Rc<dyn Coordinator>,

    form: Cell<Form>,
    /// True while a task writes stripes.
    is_busy: Cell<bool>,
    /// True if there may be segments to encode, or stripes to convert.
    may_have_work: Cell<bool>,
    /// True if the next background round should convert stripes.
    wants_conversion: Cell<bool>,
    /// Notified when `is_busy` is cleared or `may_have_work` is set.
    changed: WaitList,
    /// These stores get no new stripe before this time, because a write has failed.
    paused: Cell<Option<(StoreSet, Instant)>>,
    /// The number of times that each segment could not be read for encoding.
    read_failures: RefCell<BTreeMap<SegmentId, usize>>,
    /// The segments that have been encoded since the last checkpoint record was built.
    unrecorded: RefCell<Vec<SegmentId>>,
    /// The encoded segments whose replicas the next commit makes unnecessary.
    recorded: RefCell<Vec<SegmentId>>,
}

impl<E: Env, C: Chunks> Encoder<E, C> {
    #[expect(clippy::too_many_arguments, reason = "one for each component that it uses")]
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        requests: &Rc<Requests<E, C>>,
        findings: &Rc<Findings<E, C>>,
        space: &Rc<FreeSpace<E, C>>,
        committer: &Rc<Committer<E, C>>,
        segment_reader: &Rc<SegmentReader<E, C>>,
        reservation: &Rc<SpaceReservation<E, C>>,
        coordinator: &Rc<dyn Coordinator>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            requests: Rc::clone(requests),
            findings: Rc::clone(findings),
            space: Rc::clone(space),
            committer: Rc::clone(committer),
            segment_reader: Rc::clone(segment_reader),
            reservation: Rc::clone(reservation),
            coordinator: Rc::clone(coordinator),
            form: Cell::default(),
            is_busy: Cell::default(),
            may_have_work: Cell::default(),
            wants_conversion: Cell::default(),
            changed: WaitList::default(),
            paused: Cell::default(),
            read_failures: RefCell::default(),
            unrecorded: RefCell::default(),
            recorded: RefCell::default(),
        }
    }

    /// Records that a checkpoint record is being built, which names all stripes that exist now.
    pub(super) fn checkpoint_built(&self) {
        self.recorded.borrow_mut().append(&mut self.unrecorded.borrow_mut());
    }

    /// Returns true once for each request to convert stripes.
    pub(super) fn take_conversion_request(&self) -> bool {
        self.wants_conversion.take()
    }

    /// Returns the code of new stripes, if the lane should have any.
    pub(super) fn code(&self) -> Option<Code> {
        match self.form.get() {
            Form::Encoded(code) => Some(code),
            Form::Unknown | Form::Replicated => None,
        }
    }

    /// Returns true if stripes with `code` must be converted.
    fn is_outdated(&self, code: Code) -> bool {
        ![Form::Unknown, Form::Encoded(code)].contains(&self.form.get())
    }

    fn wake(&self) {
        self.may_have_work.set(true);
        self.changed.notify();
    }

    /// Sets the erasure code of the lane's sealed data, or `None` for replicas. See
    /// [`crate::lane::Lane::set_erasure_code`].
    pub(super) fn set_erasure_code(&self, code: Option<Code>) {
        self.form.set(code.map_or(Form::Replicated, Form::Encoded));
        self.wake();
    }

    /// Encodes and converts now what the background task would later. See [`crate::lane::Lane::encode_all`].
    pub(super) async fn encode_all(&self) -> Result<(), LaneError> {
        if self.code().is_none() && self.base.segments.stripes().is_empty() {
            return Ok(());
        }
        self.paused.set(None);
        self.read_failures.take();
        // Only log segments that no recovery replays are encoded.
        self.requests.execute(Request::Log).await?;
        self.encode_and_convert(SegmentId(self.base.segments.next_number())).await?;
        match self.has_erasure_work().await {
            true if !self.can_reach_form() => {
                Err(LaneError::Unavailable("a store for the group's shards is unavailable".into()))
            }
            true if !self.may_run(Conversion::Encode).await => Err(LaneError::Full),
            true if self.outdated_stripes() > 0 && !self.may_run(Conversion::Dissolve).await => {
                Err(LaneError::Full)
            }
            _ => Ok(()),
        }
    }

    /// Encodes segments and converts stripes, until the lane is closed or has failed.
    pub(super) async fn run(&self) {
        while self.base.unless_stopped(self.changed.wait_until(|| self.may_have_work.take())).await {
            // A stripe that is unreadable now must be converted when its shards return, which wakes nothing.
            if self.outdated_stripes() == 0 && !self.has_erasure_work().await {
                continue;
            }
            // Data that is overwritten soon is not worth encoding.
            let horizon = SegmentId(self.base.segments.next_number());
            if self.base.unless_stopped(self.base.sleep(self.base.config.encode_delay)).await {
                // The next pass retries.
                let _ = self.encode_and_convert(horizon).await;
                self.may_have_work.set(true);
            }
        }
    }

    async fn has_erasure_work(&self) -> bool {
        if let Some(code) = self.code()
            && self.encodable(SegmentId::MAX, code.data()).await.len() == code.data()
        {
            return true;
        }
        self.outdated_sources().await > 0
    }

    /// Returns false if the lane should have stripes, but cannot write complete ones now.
    fn can_reach_form(&self) -> bool {
        self.code().is_none() || self.available_shards().is_some_and(NewStripe::is_complete)
    }

    /// Encodes the segments below `horizon` and converts stripes, for as long as that makes progress.
    async fn encode_and_convert(&self, mut horizon: SegmentId) -> Result<(), LaneError> {
        loop {
            if self.may_run(Conversion::Encode).await && self.encode_some(horizon).await? > 0 {
                self.requests.execute(Request::Log).await?;
                continue;
            }
            let before = self.outdated_sources().await;
            // A wider stripe has no place for all its shards, so only its conversion restores the redundancy of its data.
            let width = self.code().map_or(0, Code::shards);
            let pins_nodes =
                self.base.segments.stripes().codes().iter().any(|(code, _)| code.shards() > width);
            if before == 0
                || !(pins_nodes || self.can_reach_form())
                || !self.may_run(Conversion::Dissolve).await
            {
                return Ok(());
            }
            self.wants_conversion.set(true);
            self.requests.execute(Request::Log).await?;
            if self.outdated_sources().await >= before {
                return Ok(());
            }
            horizon = SegmentId(self.base.segments.next_number());
        }
    }

    /// Encodes segments of any age because space is short. Returns true if the next checkpoint frees replicas.
    pub(super) async fn encode_for_space(&self) -> bool {
        // Compaction may still help, and a fenced lane has recorded its failure.
        let _ = self.encode_some(SegmentId::MAX).await;
        !self.unrecorded.borrow().is_empty()
    }

    /// Deletes the replicas of the segments whose stripes the committed checkpoint names, and the stripes of which it
    /// needs no source any more. `dead` are the segments that it has freed.
    pub(super) async fn free_encoded(&self, dead: &[SegmentId]) -> Result<(), LaneError> {
        let segments = &self.base.segments;
        let encoded = self.recorded.take();
        // Each store exchanges k replicas for at most one shard.
        self.space.add_reclaimed(encoded.len() as i64 * i64::from(segments.segment_bytes()) / 2);
        segments.stripes().free(dead, self.base.epoch, || segments.delete_timer()).await?;
        self.findings.forget_freed();
        segments.delete_all(encoded, self.base.epoch).await?;
        self.wake();
        Ok(())
    }

    pub(super) fn can_dissolve(&self, stripe: &Stripe<C::Chunk>) -> bool {
        stripe.is_decodable() && !stripe.sources().iter().any(|source| self.findings.is_excluded(*source))
    }

    /// Returns the sources of the stripes that await conversion, except those that cannot be compacted.
    pub(super) async fn outdated_victims(&self) -> Vec<SegmentId> {
        let mut victims = Vec::new();
        if self.outdated_stripes() > 0 {
            let collect = |stripe: &Rc<Stripe<_>>| {
                let is_victim = self.is_outdated(stripe.record().code) && self.can_dissolve(stripe);
                is_victim.then(|| victims.extend_from_slice(&stripe.sources()))
            };
            self.base.segments.stripes().select(collect).await;
        }
        victims
    }

    /// Returns the number of stripes that await conversion.
    pub(super) fn outdated_stripes(&self) -> u64 {
        let codes = self.base.segments.stripes().codes().into_iter();
        codes.filter(|(code, _)| self.is_outdated(*code)).map(|(_, count)| count).sum()
    }

    async fn outdated_sources(&self) -> usize {
        self.outdated_victims().await.len()
    }

    /// Returns true if the next step of `conversion` has free slots, and respects the host reserve.
    async fn may_run(&self, conversion: Conversion) -> bool {
        let has_slots = match conversion {
            Conversion::Encode => self.has_room_to_encode(),
            Conversion::Dissolve => self.has_room_to_convert(),
        };
        has_slots && self.coordinator.has_space_for(self.base.id, conversion).await
    }

    /// Returns false if new stripes would take the last slots of a store for shards. Encoding frees space on the stores
    /// of the replicas, so it continues if one of those is short too.
    fn has_room_to_encode(&self) -> bool {
        self.space.has_spare_slots()
            || self.base.segments.infos().any(|info| !self.space.can_spare_slots(&info))
    }

    /// Returns true if the replicas' stores can take the data of one more stripe without becoming short of space.
    fn has_room_to_convert(&self) -> bool {
        let widest = self
            .base
            .segments
            .stripes()
            .codes()
            .iter()
            .map(|(code, _)| code.data() as u32)
            .max()
            .unwrap_or(0);
        self.base.segments.infos().all(|info| info.free > widest + info.slots / CONVERSION_FREE_DIVISOR)
    }
}

/// A conversion pauses while less than the slots of a replica's store divided by this are free.
const CONVERSION_FREE_DIVISOR: u32 = 16;
