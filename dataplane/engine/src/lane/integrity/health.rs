//! The redundancy that a lane's data has now, as far as it is known without reading the data.

use std::rc::Rc;

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::ids::StoreSet;
use crate::lane::base::Base;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::compaction::victims::Garbage;
use crate::lane::erasure::Encoder;
use crate::lane::findings::Findings;
use crate::lane::integrity::census::{Census, Summary};
use crate::lane::integrity::rebuild::Rebuilder;
use crate::stripe::ShardStatus;

/// The replication status of a lane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicationStatus {
    /// True if the segments have yet to be loaded or visited. No store counts as complete then.
    pub is_unknown: bool,
    /// The configured number of replicas.
    pub wanted: usize,
    /// The number of replicas that new data must have.
    pub min_replicas: usize,
    /// The number of replicas that new data can have now. Writes wait while it is below `min_replicas`.
    pub writable: usize,
    /// True if writes wait although `writable` suffices, because those replicas are all in one site.
    pub lacks_site: bool,
    /// The regular stores that are not in use, because they have failed or did not respond.
    pub absent: StoreSet,
    /// The number of under-replicated segments.
    pub degraded_segments: u64,
    /// The size of the under-replicated segments, in bytes.
    pub degraded_bytes: u64,
    /// The regular stores that are absent, or that lack a replica which no leaving store has instead.
    pub incomplete: StoreSet,
    /// The lowest number of healthy replicas of any segment. Those on leaving stores and on spares count.
    pub replicas_min: usize,
    /// The space that one complete replica occupies, in bytes.
    pub replica_bytes: u64,
    /// The part of `replica_bytes` that compaction cannot free: live data, metadata and open segments.
    pub compacted_bytes: u64,
    /// One copy of the live blocks and map pages, in replicated segments and in stripes, in bytes.
    pub live_bytes: u64,
    /// True if the lane has a snapshot, even a deleted one whose blocks are not released yet.
    pub has_snapshots: bool,
    /// The size of the replicas that are missing, have failed or must move, in bytes.
    pub rebuild_bytes: u64,
    /// The part of `rebuild_bytes` that is healthy, and only has to move.
    pub moving_bytes: u64,
    /// The [version](crate::layout::Layout::version) of the layout to which the sets of stores refer.
    pub layout_version: u64,
    /// The spares and the leaving stores of which no recovery needs anything. The coordinator may remove such a store if it
    /// has been leaving ever since `layout_version`.
    pub vacated: StoreSet,
    /// The segments that the rebuild can copy now, because a device is available.
    pub rebuildable_segments: u64,
    /// Replicas rebuilt since the lane was opened.
    pub repaired: u64,
    /// Rebuilds that failed because no replica had the corrupt part intact.
    pub unrepaired: u64,
    /// The state of the stripes. It is included in `replicas_min`, in the counts of degraded and rebuildable
    /// segments, and in the bytes that are degraded, to rebuild and moving.
    pub shards: ShardStatus,
    /// The space that one shard of each stripe needs after compaction, in bytes.
    pub shard_bytes: u64,
    /// The space that compaction can free of one shard of each stripe, in bytes.
    pub reclaimable_shard_bytes: u64,
}

/// Reports the redundancy of a lane's data.
pub(crate) struct Health<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    findings: Rc<Findings<E, C>>,
    encoder: Rc<Encoder<E, C>>,
    checkpointer: Rc<Checkpointer<E, C>>,
    census: Rc<Census<E, C>>,
    rebuilder: Rc<Rebuilder<E, C>>,
}

impl<E: Env, C: Chunks> Health<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        findings: &Rc<Findings<E, C>>,
        encoder: &Rc<Encoder<E, C>>,
        checkpointer: &Rc<Checkpointer<E, C>>,
        census: &Rc<Census<E, C>>,
        rebuilder: &Rc<Rebuilder<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            findings: Rc::clone(findings),
            encoder: Rc::clone(encoder),
            checkpointer: Rc::clone(checkpointer),
            census: Rc::clone(census),
            rebuilder: Rc::clone(rebuilder),
        }
    }

    /// Adds the state of the stripes to `status`, which has that of the replicas.
    fn add_shard_status(&self, status: &mut ReplicationStatus, summary: &Summary) {
        let vacated = self.base.segments.stripes().vacated_stores();
        let shards = ShardStatus {
            outdated_stripes: self.encoder.outdated_stripes(),
            code: self.encoder.code(),
            vacated,
            ..summary.shards
        };
        status.degraded_segments += shards.degraded_stripes;
        status.degraded_bytes += shards.degraded_bytes;
        status.rebuild_bytes += shards.rebuild_bytes;
        status.moving_bytes += shards.moving_bytes;
        status.rebuildable_segments += shards.rebuildable_shards;
        if let Some(spare) = shards.spare_min.filter(|_| shards.degraded_stripes > 0) {
            let equivalent = if shards.unreadable_stripes > 0 { 0 } else { spare + 1 };
            status.replicas_min = status.replicas_min.min(equivalent);
        }
        let segment_bytes = u64::from(self.base.segments.segment_bytes());
        status.shard_bytes =
            shards.stripes.saturating_sub(summary.garbage.shard_bytes / segment_bytes) * segment_bytes;
        status.reclaimable_shard_bytes = shards.stripes * segment_bytes - status.shard_bytes;
        status.shards = shards;
    }

    /// Returns the replication status, as far as it is known without device I/O.
    pub(crate) fn replication_status(&self) -> ReplicationStatus {
        let segments = &self.base.segments;
        let wanted = segments.replica_count();
        let known = self.census.current();
        let is_known = known.is_some();
        let summary = known.unwrap_or_default();
        let absent = segments.absent().and(segments.regular());
        let live_bytes = self.base.state().live_bytes();
        let has_snapshots = !self.base.state().snapshots().is_empty();
        let mut status = ReplicationStatus {
            wanted,
            layout_version: segments.layout().version,
            live_bytes,
            has_snapshots,
            min_replicas: if self.rebuilder.preserves_absent_replica() { 1 } else { segments.min_replicas() },
            writable: segments.placeable(StoreSet::EMPTY).len(),
            absent,
            incomplete: absent,
            repaired: self.findings.repaired(),
            unrepaired: self.findings.unrepaired(),
            replicas_min: wanted,
            replica_bytes: segments.count() as u64 * u64::from(segments.segment_bytes()),
            compacted_bytes: (segments.count() as u64)
                .saturating_sub(self.reclaimable_segments(summary.garbage))
                * u64::from(segments.segment_bytes()),
            ..ReplicationStatus::default()
        };
        status.lacks_site = status.writable >= segments.min_replicas() && segments.lacks_stores();
        if !is_known {
            return ReplicationStatus {
                is_unknown: true,
                incomplete: segments.regular(),
                degraded_segments: 1,
                ..status
            };
        }
        if !segments.may_need_rebuild() {
            return status;
        }
        (status.degraded_segments, status.degraded_bytes) =
            (summary.degraded_segments, summary.degraded_bytes);
        (status.rebuild_bytes, status.moving_bytes) = (summary.rebuild_bytes, summary.moving_bytes);
        status.incomplete = status.incomplete.with(summary.incomplete);
        status.replicas_min = wanted - summary.lacking_max;
        // Checkpoint segments are not in the segment table.
        let records = self.checkpointer.record_segments().into_iter();
        let lacking = records.map(|segment| segments.lacking_replicas(segment));
        let lacking = lacking.fold(StoreSet::EMPTY, StoreSet::with);
        // A copy counts once a committed checkpoint lists it.
        status.degraded_segments += u64::from(!lacking.is_empty() || segments.uncommitted().has_repairs());
        status.incomplete = status.incomplete.with(lacking);
        status.replicas_min = status.replicas_min.min(wanted - usize::from(status.degraded_segments > 0));
        let needs_checkpoint = self.rebuilder.has_under_replicated_stream()
            || segments.has_leaving_chunks()
            || segments.uncommitted().has_copies()
            || self.rebuilder.awaits_commit_to_vacate()
            || summary.has_degraded_victim
            || (summary.has_unstored_segment && !self.rebuilder.has_dropped_obsolete());
        status.rebuildable_segments = summary.rebuildable_segments + u64::from(needs_checkpoint);
        status.vacated = match self.base.config.planted.vacate_early() {
            true => segments.leaving_stores(),
            false => segments.vacated_stores(),
        };
        self.add_shard_status(&mut status, &summary);
        // Until a postponed switch, a recovery from the disks may choose a checkpoint of the previous owner that lists more.
        if !self.base.may_sweep() {
            (status.vacated, status.shards.vacated) = (StoreSet::EMPTY, StoreSet::EMPTY);
        }
        status.rebuildable_segments *= u64::from(!self.rebuilder.is_postponed());
        status
    }

    /// Returns by how many replicated segments compaction can shrink a lane with `garbage`.
    pub(crate) fn reclaimable_segments(&self, garbage: Garbage) -> u64 {
        garbage.replica_bytes / u64::from(self.base.segments.segment_bytes())
            + self.base.state().dead_segment_count() as u64
    }
}
