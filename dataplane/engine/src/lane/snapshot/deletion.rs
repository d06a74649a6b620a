//! Reclamation of the blocks that only a deleted snapshot or volume referred to.
//!
//! For a snapshot these are the blocks that neither its predecessor nor its successor holds; for a volume,
//! the blocks written after its latest snapshot, and then those of its version in each snapshot. They are collected concurrently with writes and released in
//! one step, so a crash in between changes nothing and the work restarts. Collection begins only after a
//! checkpoint has saved the versions involved, so that all their pages have addresses.
//!
//! Deletions are reclaimed in batches. A deletion that arrives during a batch waits for the next one, so
//! segments are freed and compacted between batches even if snapshots are deleted without pause.

use std::ops::ControlFlow;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::spawn::yield_now;

use crate::chunks::Chunks;
use crate::ids::{Birth, SnapshotNumber};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::maps::Maps;
use crate::lane::maps::diff::{Visit, differing};
use crate::lane::state::VolumeNumber;
use crate::lane::state::segment_table::Released;
use crate::map::{Entry, Tree};

/// Releases the blocks and pages of deleted snapshots and volumes.
pub(crate) struct Reclaimer<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    maps: Rc<Maps<E, C>>,
    checkpointer: Rc<Checkpointer<E, C>>,
}

impl<E: Env, C: Chunks> Reclaimer<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        maps: &Rc<Maps<E, C>>,
        checkpointer: &Rc<Checkpointer<E, C>>,
    ) -> Self {
        Self { base: Rc::clone(base), maps: Rc::clone(maps), checkpointer: Rc::clone(checkpointer) }
    }

    /// Reclaims the current batch: its snapshots, the deleted volumes that a checkpoint has saved, and their versions
    /// in snapshots. `members` are those versions that were unneeded before that checkpoint, so that no version which
    /// still has to be merged or reclaimed refers to their pages. Returns true if the batch was not empty.
    pub(crate) async fn reclaim_batch(
        &self,
        members: &[(SnapshotNumber, VolumeNumber)],
    ) -> Result<bool, LaneError> {
        assert!(!self.base.state().is_checkpoint_running(), "reclamation begins during a full checkpoint");
        // Fixed now, because checkpoints during the batch save further deleted volumes.
        let versions = self.base.state().deletions().checkpointed_count();
        let mut any = versions > 0 || !members.is_empty();
        loop {
            let next = self.base.state().next_to_reclaim();
            let Some(number) = next else { break };
            self.reclaim_snapshot(number).await?;
            any = true;
        }
        for _ in 0..versions {
            self.reclaim_oldest_version().await?;
        }
        for &(number, volume) in members {
            self.reclaim_member(number, volume).await?;
        }
        if any {
            self.base.state_mut().release_retained();
        }
        Ok(any)
    }

    /// Removes the deleted `volume` from snapshot `number`, unless an interrupted batch has done that.
    async fn reclaim_member(&self, number: SnapshotNumber, volume: VolumeNumber) -> Result<(), LaneError> {
        let Some((this, next, floor)) = self.base.state().neighbours_in(number, volume) else {
            return Ok(());
        };
        let mut released = Released::default();
        self.collect_unreferenced(volume, &this, &next, floor, &mut released).await?;
        self.checkpointer.invalidate_base();
        self.base.state_mut().finish_member_reclamation(number, volume, &released);
        // A version that equals its neighbour is reclaimed without any I/O, and there may be thousands.
        yield_now().await;
        Ok(())
    }

    async fn reclaim_snapshot(&self, number: SnapshotNumber) -> Result<(), LaneError> {
        let mut released = Released::default();
        let neighbours = self.base.state().neighbours_of(number).unwrap_or_default();
        for (volume, this, next, floor) in neighbours {
            self.collect_unreferenced(volume, &this, &next, floor, &mut released).await?;
        }
        // This releases pages that the last full checkpoint references.
        self.checkpointer.invalidate_base();
        let under_writes = self.base.state_mut().finish_snapshot_reclamation(number, released);
        self.base.activity.update(|activity| {
            activity.snapshots_reclaimed += 1;
            activity.snapshots_reclaimed_under_writes += u64::from(under_writes);
        });
        Ok(())
    }

    /// Collects in `released` the entries born after `floor` that `this` references and `next` does not. This
    /// takes minutes on a large volume, so it pauses for checkpoints, which writers would otherwise wait for.
    async fn collect_unreferenced(
        &self,
        volume: VolumeNumber,
        this: &Tree,
        next: &Tree,
        floor: Birth,
        released: &mut Released,
    ) -> Result<(), LaneError> {
        let mut collect = |entry: Entry| {
            if !entry.is_empty() && entry.birth() > floor {
                self.base.state().table().defer_release(released, entry);
            }
        };
        let mut from = Some(0);
        while let Some(start) = from {
            let mut visit = |visited: Visit<'_>| {
                match visited {
                    // After a resume, the pages above the first leaf have already been collected.
                    Visit::Page { page, saved: true, first, .. } if first >= start => collect(page),
                    Visit::Page { .. } => {}
                    Visit::Leaf { first, this, other } => {
                        differing(first, this, other).for_each(|(_, entry)| collect(entry));
                        if self.base.shared.logged_bytes.get() >= self.base.config.checkpoint_bytes {
                            return ControlFlow::Break(());
                        }
                    }
                }
                ControlFlow::Continue(())
            };
            from = match self.maps.walk_from(start, volume, this, next, floor, &mut visit).await {
                // Entries below an unreadable page stay counted as live until compaction checks their
                // references.
                Err(unreadable) if unreadable.error.is_data_error() => Some(unreadable.end),
                walked => walked.map_err(|unreadable| unreadable.error)?,
            };
            if from.is_some() {
                self.checkpointer.checkpoint().await?;
                self.base.activity.update(|activity| activity.checkpoints_during_reclamation += 1);
            }
        }
        Ok(())
    }

    async fn reclaim_oldest_version(&self) -> Result<(), LaneError> {
        let (volume, floor, tree) = self.base.state().deletions().oldest();
        let mut released = Released::default();
        let empty = Tree::at_level(tree.shape(), 0, Entry::EMPTY);
        self.collect_unreferenced(volume, &tree, &empty, floor, &mut released).await?;
        self.checkpointer.invalidate_base();
        self.base.state_mut().finish_version_reclamation(&released);
        self.base.activity.update(|activity| activity.versions_reclaimed += 1);
        Ok(())
    }
}
