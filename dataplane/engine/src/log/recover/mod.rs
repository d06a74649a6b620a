//! Log recovery.
//!
//! # Overview
//!
//! A new owner with a new epoch has fenced every reachable store, so that no older writer can change anything.
//! It follows the chain of records from a given position, through the next pointers, to its end: the
//! longest chain of valid records found on any valid replica. Every acknowledged record is on all valid
//! replicas and is therefore in that chain. Each record is replayed to the caller. The replicas are then
//! brought to that end, every visited segment is sealed, and the log continues in a new segment.
//!
//! # Finding a segment's end and successor
//!
//! 1. A [`Decision`] of the coordinator gives both, and also the excluded replicas.
//! 2. Otherwise a sealed replica gives both.
//! 3. Otherwise the segment ends after its last valid record. If that is a *next* record, it names the
//!    successor; if not, the log ends here.
//!
//! In the third case, corruption can look like a crash. To tell them apart, each record carries the sequence
//! number below which all records were acknowledged when it was sent. Recovery searches for records after the
//! end, in the last segment and in segments that the chain does not reach. If one proves that the missing
//! record was acknowledged, recovery fails ([`RecoverError::Corrupt`]) before it changes anything.
//! The exception is a record of which only blocks are damaged, in all valid replicas. It is replayed, and reads of
//! those blocks fail.
//!
//! An unreachable replica says nothing about the end. Neither does one that is unreadable there, if the lane
//! is replicated. At least one valid replica must show that there is
//! no further record; otherwise recovery fails ([`RecoverError::Interrupted`]).
//!
//! Each record may be read from any valid replica, because its sequence number, chain link and checksum
//! identify it uniquely.
//!
//! # Phases
//!
//! 1. The caller fences and lists the stores ([`Segments::fence`]).
//! 2. Walk and replay the log (`walk.rs`), and check its end (`end.rs`).
//! 3. Delete preallocated segments that were never used.
//! 4. Create the new segment.
//!    If a segment would be left with too few replicas or only one, copy it first (`minimum.rs`). If all its
//!    replicas are present, rebuild the shorter ones first.
//! 5. Commit the end of each segment that has an unreachable or missing replica. The commit excludes the
//!    replica, which the open lane rebuilds.
//! 6. Bring each reachable replica to its segment's end, as `table.rs` decides, and seal it. A rebuilt
//!    replica is written next to the old chunk, which stays valid until the new one is sealed. If there is no
//!    space for it, the end is committed without that replica.
//!
//! Nothing is appended to the new segment until all of this is durable. After a crash during recovery, the
//! next recovery finds the same log, because each phase writes only what the next run agrees with. (A new
//! segment that a seal already names is found empty and passed over.)

mod derive;
mod divergence;
mod end;
mod minimum;
mod repair;
mod scan;
mod table;
mod walk;

use walk::WalkedSegment;

use super::config::{LogConfig, Planted};
use super::coordinator::{Coordinator, Decision};
use crate::chunks::{Chunks, StoreError};
use crate::format::applied::{Event, Position};
use crate::ids::{ChunkId, Epoch, ReplicaSet, SegmentId, SegmentKind};
use crate::segment::{ReplicaError, Replicas, Segments};

pub(crate) use derive::{DerivedLog, derive_log};
pub use divergence::has_diverged;
pub use table::{Action, Content, EpochState, ROWS, ReplicaState, Row, SealState, action};

/// The result of recovery, to be passed to [`super::Log::resume`].
pub struct Recovered<K> {
    /// The position of the first new record, at the beginning of a new segment.
    pub position: Position,
    pub(super) replicas: Replicas<K>,
}

/// The reason recovery of a log failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoverError {
    /// A newer writer has taken over the lane.
    #[error("another writer has taken over the lane at epoch {fence}")]
    Fenced {
        /// The newer writer's epoch.
        fence: u64,
    },
    /// No reachable store has a valid replica of the segment.
    #[error("no available device has segment {segment:?}")]
    Missing {
        /// The segment.
        segment: SegmentId,
    },
    /// On every replica, the valid records stop before the end of the segment.
    #[error("segment {segment:?} is corrupt at byte {at} of {length} on every available replica")]
    Corrupt {
        /// The segment.
        segment: SegmentId,
        /// The byte offset at which no replica has a valid record.
        at: u32,
        /// The expected length of the segment, in bytes.
        length: u32,
    },
    /// Records that were read earlier in this recovery have become unreadable, or no replica could be read.
    #[error("a store failed while segment {segment:?} was being recovered")]
    Interrupted {
        /// The segment.
        segment: SegmentId,
    },
    /// The replicas of a segment have conflicting seals.
    #[error("the replicas of segment {segment:?} were sealed at different lengths")]
    Conflict {
        /// The segment.
        segment: SegmentId,
    },
    /// There is no space for the new segment.
    #[error("no space is left for a log segment; no data was lost. Add a device")]
    Full,
    /// A store failed during recovery.
    #[error("log recovery failed without losing data: {0}")]
    Store(ReplicaError),
    /// The coordinator refused a commit.
    #[error("log recovery failed without losing data: {0}")]
    Commit(String),
}

impl From<ReplicaError> for RecoverError {
    fn from(failed: ReplicaError) -> Self {
        match failed.error {
            StoreError::Fenced { fence } => Self::Fenced { fence },
            StoreError::Full => Self::Full,
            _ => Self::Store(failed),
        }
    }
}

/// Recovers the log of the lane of `segments`, calling `each` with every operation from position `from` on.
///
/// `from` must come from a writer: [`super::Log::sealed_position`], or [`super::Log::position`] right after
/// the log was created. Only the stores that `segments` has fenced are used. Unsealed log segments of the lane
/// that the chain does not reach were preallocated and never used, and are deleted. The replicas of the
/// segments that are registered in `segments` are kept, even if they are open or stale.
///
/// # Errors
/// [`RecoverError`]. The call may be retried with a higher epoch.
pub async fn recover<C: Chunks>(
    segments: &Segments<C>,
    coordinator: &dyn Coordinator,
    from: Position,
    config: &LogConfig,
    mut each: impl FnMut(Event<'_>),
) -> Result<Recovered<C::Chunk>, RecoverError> {
    let log = read_log(segments, coordinator, from, config, &mut each).await?;
    end_log(log, &mut each).await
}

/// A log that has been read to its end, and not changed.
pub(crate) struct ReadLog<'a, C: Chunks> {
    recovery: Recovery<'a, C>,
    walked: Vec<WalkedSegment>,
    end: Position,
}

/// Performs the first part of [`recover`], which reports all operations. It writes and commits nothing.
pub(crate) async fn read_log<'a, C: Chunks>(
    segments: &'a Segments<C>,
    coordinator: &'a dyn Coordinator,
    from: Position,
    config: &LogConfig,
    each: &mut dyn FnMut(Event<'_>),
) -> Result<ReadLog<'a, C>, RecoverError> {
    let (epoch, reachable, planted) = (segments.epoch(), segments.visible(), config.planted);
    let recovery = Recovery { segments, coordinator, epoch, reachable, planted };
    let (walked, end) = recovery.walk(from, each).await?;
    recovery.check_end(&walked, &end).await?;
    Ok(ReadLog { recovery, walked, end })
}

/// Performs the rest of [`recover`], which reports the seal of each segment.
pub(crate) async fn end_log<C: Chunks>(
    ReadLog { recovery, mut walked, end }: ReadLog<'_, C>,
    each: &mut dyn FnMut(Event<'_>),
) -> Result<Recovered<C::Chunk>, RecoverError> {
    let segments = recovery.segments;
    recovery.commit_cut(&walked, &end).await?;
    let end = recovery.omit_empty_record(&mut walked, end);
    recovery.delete_unused(&walked).await?;
    // A chunk on a device that hangs or was removed cannot be deleted, which suspends its store in every recovery. The
    // store may have other devices. Only the open lane readmits it for good.
    let resumed = segments.resume_if_needed();
    let (segment, replicas) = recovery.create_next().await?;
    segments.suspend(resumed);
    let replica_set = replicas.iter().map(|replica| replica.replica_index).collect();
    let position = Position { segment, offset: 0, replica_set, ..end };
    let mut walked = link(walked, &position);
    // A missing replica, as on a store that has replaced another, is rebuilt once the lane is open.
    for visited in &mut walked {
        visited.lost = visited.members.without(segments.replica_set(visited.segment));
    }
    // The committed end must not depend on a store that has become unreachable since the walk.
    let mut plans = Vec::new();
    for visited in &walked {
        plans.push(recovery.plan(visited).await?);
    }
    for visited in &mut walked {
        recovery.retain_minimum(visited, replica_set).await?;
    }
    recovery.commit_provisional_end(&position).await?;
    for (visited, plan) in walked.iter().zip(&mut plans) {
        recovery.rebuild_before_commit(visited, plan, replica_set).await?;
    }
    recovery.commit(&walked).await?;
    for (visited, plan) in walked.iter_mut().zip(&plans) {
        recovery.repair(visited, plan).await?;
        each(Event::Sealed(visited.segment, visited.end));
    }
    Ok(Recovered { position, replicas })
}

/// The state shared by the recovery phases.
struct Recovery<'a, C: Chunks> {
    segments: &'a Segments<C>,
    coordinator: &'a dyn Coordinator,
    epoch: Epoch,
    reachable: ReplicaSet,
    planted: Planted,
}

/// Makes the new segment the successor of the last walked one.
fn link(mut walked: Vec<WalkedSegment>, new: &Position) -> Vec<WalkedSegment> {
    let last = walked.last_mut().expect("the walk has at least one segment");
    last.next = Some((new.segment, new.replica_set));
    walked
}

impl<C: Chunks> Recovery<'_, C> {
    /// Deletes unreferenced log segments from the reachable stores.
    async fn delete_unused(&self, walked: &[WalkedSegment]) -> Result<(), RecoverError> {
        // Until the log's end is committed, an absent replica may lead a later recovery to such a segment.
        // The lane deletes it afterwards.
        let last = walked.last().expect("the walk has at least one segment");
        let may_be_named = self.segments.replica_set(last.segment) != last.members;
        let mut unused = Vec::new();
        let is_passed = |segment| walked.iter().any(|visited| visited.segment == segment);
        let chunks = self.segments.list(|_, stat| stat.sealed.is_none() || is_passed(stat.id.segment));
        for (replica_index, stat) in chunks.await {
            let is_unused = if is_passed(stat.id.segment) {
                // Delete an incomplete rebuild, or the chunk that a complete one replaces: its device may be
                // needed for another replica. Keep an excluded replica, whose data may still be needed.
                self.segments.find(stat.id.segment, SegmentKind::Log, replica_index) != stat.id
            } else {
                stat.sealed.is_none() && !may_be_named && !self.is_registered(replica_index, stat.id)
            };
            if stat.id.kind != SegmentKind::Log || !is_unused || !self.reachable.contains(replica_index) {
                continue;
            }
            if stat.epoch > self.epoch {
                return Err(RecoverError::Fenced { fence: stat.epoch.0 });
            }
            unused.push((replica_index, stat));
        }
        let deleted = self.segments.delete_chunks(&unused, self.epoch).await;
        deleted.map_err(|error| ReplicaError { replica_index: 0, error }.into())
    }

    /// Returns true if chunk `id` belongs to a segment that the caller has registered, and which was therefore used.
    /// A valid replica is open if its seal was in an unreadable copy of the slot header. A stale one may have the
    /// only intact copy of a record. The lane decides whether to delete either.
    fn is_registered(&self, replica_index: u8, id: ChunkId) -> bool {
        !self.segments.replica_set(id.segment).is_empty()
            && self.segments.find(id.segment, id.kind, replica_index) == id
    }

    /// Commits, oldest first, the end and the excluded replicas of each segment that has a lost or missing
    /// replica, or whose successor has a different replica set.
    async fn commit(&self, walked: &[WalkedSegment]) -> Result<(), RecoverError> {
        // An invisible draining holder may have a copy that an earlier recovery has sealed without a commit.
        let has_draining_holders = !self.segments.with_draining_holders().is_empty();
        for visited in walked {
            let excluded = visited.lost.without(visited.spared);
            assert!(
                excluded.is_empty()
                    || visited.members.without(excluded).len() >= self.segments.min_replicas()
                    || self.planted.skip_assertions(),
                "absent replicas are excluded below the minimum: {visited:?}"
            );
            let next_replica_set = visited.next.map(|(_, replica_set)| replica_set);
            if !visited.lost.with(visited.spared).is_empty()
                || has_draining_holders
                || visited.is_provisional_end
                || next_replica_set != Some(visited.replica_set)
            {
                self.commit_segment(visited).await?;
            }
        }
        Ok(())
    }

    async fn commit_segment(&self, visited: &WalkedSegment) -> Result<(), RecoverError> {
        let (next, next_replica_set) = visited.next.expect("the segments are linked");
        let decision = Decision {
            lane: self.segments.lane(),
            epoch: self.epoch,
            segment: visited.segment,
            length: visited.end,
            without: visited.replica_set.without(visited.members).with(visited.lost.without(visited.spared)),
            next,
            next_replica_set,
        };
        self.segments.assert_fenced(decision.epoch, visited.members.without(visited.lost));
        let committed = self.coordinator.commit_seal(decision).await;
        committed.map_err(|error| RecoverError::Commit(error.to_string()))
    }
}
