//! The steps of a recovery that rebuild the in-memory state from a checkpoint and the log, and delete the
//! chunks that it does not need.

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::spawn::yield_now;

use crate::chunks::{ChunkStat, Chunks};
use crate::format::control::Control;
use crate::format::delta::{DeltaEvent, decode};
use crate::ids::{ChunkId, SegmentId, SegmentKind};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::handle::components::Components;
use crate::lane::integrity::repair::Repair;
use crate::lane::loading::TableLoader;
use crate::lane::maps::Maps;
use crate::lane::state::VolumeNumber;
use crate::lane::state::segment_table::Segment;
use crate::log::Recovered;

/// The number of events whose map pages are loaded together.
const REPLAYED_PER_STEP: usize = 128;

/// Returns the ranges of blocks whose map entries `event` sets, each with its volume.
fn changed_blocks(event: &DeltaEvent) -> impl Iterator<Item = (VolumeNumber, Range<u64>)> + Clone {
    let range =
        |volume: &u32, first: &u64, count| Some((*volume, *first..first.saturating_add(count as u64)));
    let (whole, references) = match event {
        DeltaEvent::Data { volume, first, checksums, .. } => (range(volume, first, checksums.len()), None),
        DeltaEvent::Clear { volume, first, count } => (range(volume, first, *count as usize), None),
        DeltaEvent::Control(
            Control::Reflink { volume, first, entries } | Control::Reshare { volume, first, entries },
        ) => (range(volume, first, entries.len()), None),
        DeltaEvent::Control(Control::Deduplicate { volume, references }) => {
            (None, Some(references.iter().filter_map(move |it| range(volume, &it.block, 1))))
        }
        _ => (None, None),
    };
    whole.into_iter().chain(references.into_iter().flatten())
}

/// Returns the segments that `event` refers to.
fn named_segments(event: &DeltaEvent) -> impl Iterator<Item = SegmentId> {
    let (own, entries) = match event {
        DeltaEvent::Opened(segment) | DeltaEvent::Sealed(segment, _) => (Some(*segment), &[][..]),
        DeltaEvent::Data { place, .. } => (Some(place.segment), &[][..]),
        DeltaEvent::Control(Control::Reflink { entries, .. }) => (None, &entries[..]),
        _ => (None, &[][..]),
    };
    own.into_iter().chain(entries.iter().filter(|it| it.is_local()).map(|it| it.address().segment))
}

/// Loads a lane's state during its recovery, before its background task runs.
pub(crate) struct Recoverer<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    loader: Rc<TableLoader<E, C>>,
    maps: Rc<Maps<E, C>>,
    checkpointer: Rc<Checkpointer<E, C>>,
    repair: Rc<Repair<E, C>>,
}

impl<E: Env, C: Chunks> Recoverer<E, C> {
    pub(crate) fn new(lane: &Components<E, C>) -> Self {
        Self {
            base: Rc::clone(&lane.base),
            loader: Rc::clone(&lane.loader),
            maps: Rc::clone(&lane.maps),
            checkpointer: Rc::clone(&lane.checkpointer),
            repair: Rc::clone(&lane.repair),
        }
    }

    /// Loads the rest of the segment table, which registers the last checkpoint segments that the root needs. Writes nothing.
    pub(super) async fn load_segment_table(&self) -> Result<(), LaneError> {
        self.loader.load_all().await?;
        let segments = &self.base.segments;
        let chunks =
            segments.list(|_, stat| segments.kind(stat.id.segment) == Some(SegmentKind::Checkpoint)).await;
        let ids: BTreeSet<_> = chunks.iter().map(|(_, stat)| stat.id.segment).collect();
        self.checkpointer.adopt_record_segments(ids.into_iter().collect());
        Ok(())
    }

    /// Applies the deltas of the checkpoint's incremental checkpoints.
    pub(super) async fn apply_deltas(&self, deltas: Vec<Vec<u8>>) -> Result<(), LaneError> {
        self.base
            .activity
            .update(|activity| activity.deltas += u64::from(deltas.iter().any(|delta| !delta.is_empty())));
        for delta in deltas {
            let decoded =
                decode(&delta).ok_or_else(|| LaneError::Corrupt("malformed metadata delta".into()))?;
            self.replay_all(&decoded).await?;
        }
        Ok(())
    }

    /// Applies `events` in order, and loads the inner map pages that they need.
    pub(super) async fn replay_all(&self, events: &[DeltaEvent]) -> Result<(), LaneError> {
        for events in events.chunks(REPLAYED_PER_STEP.min(self.base.segments.slice_items())) {
            // Read the pages of many events concurrently. One read per event would make the replay slow.
            self.maps.prefetch_inner_pages(events.iter().flat_map(changed_blocks)).await;
            for event in events {
                self.load_metadata_of(event).await?;
                self.replay(event)?;
            }
            yield_now().await;
        }
        Ok(())
    }

    /// Loads the inner map pages and the entries of the segment table that `events` need, and applies nothing.
    pub(super) async fn prepare_replay(&self, events: &[DeltaEvent]) -> Result<(), LaneError> {
        self.maps.prefetch_inner_pages(events.iter().flat_map(changed_blocks)).await;
        for event in events {
            self.load_metadata_of(event).await?;
        }
        Ok(())
    }

    async fn load_metadata_of(&self, event: &DeltaEvent) -> Result<(), LaneError> {
        for (volume, blocks) in changed_blocks(event) {
            self.maps.load_inner_pages(volume, blocks).await?;
        }
        for segment in named_segments(event) {
            self.loader.load_entry(segment).await?;
        }
        Ok(())
    }

    fn replay(&self, event: &DeltaEvent) -> Result<(), LaneError> {
        self.base.shared.replay(event, self.base.segments.segment_bytes())?;
        let DeltaEvent::Control(control) = event else { return Ok(()) };
        let kind = match control {
            Control::Clone { .. } => Some(0),
            Control::Restore { .. } | Control::RestoreVolume { .. } => Some(1),
            Control::Delete { .. } => Some(2),
            Control::DeleteSnapshot { .. } | Control::RetireSnapshot { .. } => Some(3),
            Control::Reflink { .. } => Some(4),
            _ => None,
        };
        if let Some(kind) = kind {
            self.base.activity.update(|activity| activity.replayed[kind] += 1);
        }
        Ok(())
    }

    /// Returns true if neither the checkpoint nor its segment table needs chunk `id`. An interrupted
    /// compaction or checkpoint leaves such chunks.
    pub(super) fn is_unlisted(&self, id: ChunkId) -> bool {
        match id.kind {
            // Unneeded checkpoint chunks count too, or each crash during a checkpoint would cost a slot.
            // Which of them are needed is known only once the whole table is loaded.
            SegmentKind::Checkpoint => self.base.is_loaded() && !self.base.segments.contains(id.segment),
            _ => !self.base.state().table().has_chunks(id.segment),
        }
    }

    /// Seals the entries of the log segments after `replay_start` that a switch has dropped, so that a checkpoint frees
    /// them. The table has such an entry if the log entered the segment during the checkpoint, and wrote only markers.
    pub(super) async fn seal_dropped_segments(
        &self,
        replay_start: SegmentId,
        log: &Recovered,
    ) -> Result<(), LaneError> {
        let is_dropped = |(id, segment): &(SegmentId, &Segment)| {
            segment.kind == SegmentKind::Log && segment.sealed.is_none() && !log.will_seal(*id)
        };
        let seal = |(id, _): (SegmentId, &Segment)| DeltaEvent::Sealed(id, 0);
        let seals: Vec<_> =
            self.base.state().table().after(Some(replay_start)).filter(is_dropped).map(seal).collect();
        self.replay_all(&seals).await
    }

    /// Seals the segments that earlier owners have left open, and deletes the chunks that they have left unlisted. Returns
    /// the number of chunks deleted.
    pub(super) async fn clean_up(&self) -> Result<u64, LaneError> {
        if !self.base.may_sweep() {
            return Ok(0);
        }
        let segments = &self.base.segments;
        // Seal now only the chunks of segments that have no usable replica. For any other segment, the
        // rebuild deals with the remaining chunks later, and hosts need not wait for that.
        self.repair.seal_fallbacks(segments.all(), |segment| segments.store_set(segment).is_empty()).await;
        self.base.check()?;
        let sweeps_last_copy = self.base.config.planted.sweep_last_copy();
        let is_garbage = |store_number, stat: &ChunkStat| {
            segments.is_garbage(store_number, stat)
                || (sweeps_last_copy && segments.listed_id(stat.id.segment, store_number) != Some(stat.id))
        };
        let garbage = segments.list(is_garbage).await;
        segments.delete_chunks(&garbage, self.base.epoch).await?;
        Ok(garbage.len() as u64)
    }
}
