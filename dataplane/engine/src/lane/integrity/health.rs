//! The redundancy that a lane's data has now, as far as it is known without reading the data.

use std::collections::BTreeSet;
use std::rc::Rc;

use ashlar_env::Env;

use crate::chunks::{Chunk, Chunks};
use crate::ids::{ReplicaSet, SegmentId};
use crate::lane::base::Base;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::compaction::victims::VictimSelector;
use crate::lane::erasure::Encoder;
use crate::lane::erasure::repair::ShardRepair;
use crate::lane::integrity::findings::Findings;
use crate::lane::integrity::minimum::ReplicaMinimum;
use crate::lane::integrity::rebuild::Rebuilder;
use crate::lane::state::segment_table::Segment;
use crate::stripe::ShardStatus;

/// The replication status of a lane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicationStatus {
    /// The configured number of replicas.
    pub wanted: usize,
    /// The number of replicas that new data must have.
    pub min_replicas: usize,
    /// The number of replicas that new data can have now. Writes wait while it is below `min_replicas`.
    pub writable: usize,
    /// True if writes wait although `writable` suffices, because those replicas are all in one site.
    pub lacks_site: bool,
    /// The stores that are not in use, because they have failed or did not respond.
    pub absent: ReplicaSet,
    /// The number of under-replicated segments.
    pub degraded_segments: u64,
    /// The size of the under-replicated segments, in bytes.
    pub degraded_bytes: u64,
    /// The stores that are absent or lack a healthy replica of some segment.
    pub incomplete: ReplicaSet,
    /// The lowest number of healthy replicas of any segment. Those on draining holders count.
    pub replicas_min: usize,
    /// The space that one complete replica occupies, in bytes.
    pub replica_bytes: u64,
    /// The part of `replica_bytes` that compaction cannot free: live data, metadata and open segments.
    pub compacted_bytes: u64,
    /// The size of the replicas that are missing, have failed or are on draining holders, in bytes.
    pub rebuild_bytes: u64,
    /// The part of `rebuild_bytes` that is healthy on draining holders.
    pub moving_bytes: u64,
    /// The stores that appear complete without their draining holders: see
    /// [`crate::lane::Lane::verify_release`].
    pub releasable: ReplicaSet,
    /// The segments that the rebuild can copy now, because a device is available.
    pub rebuildable_segments: u64,
    /// Replicas rebuilt since the lane was opened.
    pub repaired: u64,
    /// Rebuilds that failed because no replica had the corrupt part intact.
    pub unrepaired: u64,
    /// The state of the stripes. It is included in `replicas_min`, in the counts of degraded and rebuildable
    /// segments, and in the bytes that are degraded, to rebuild and moving.
    pub shards: ShardStatus,
    /// The space that the shards with one index need after compaction, in bytes.
    pub shard_bytes: u64,
}

/// Reports the redundancy of a lane's data.
pub(crate) struct Health<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    findings: Rc<Findings<E, C>>,
    shards: Rc<ShardRepair<E, C>>,
    encoder: Rc<Encoder<E, C>>,
    checkpointer: Rc<Checkpointer<E, C>>,
    victims: Rc<VictimSelector<E, C>>,
    minimum: Rc<ReplicaMinimum<E, C>>,
    rebuilder: Rc<Rebuilder<E, C>>,
}

impl<E: Env, C: Chunks> Health<E, C> {
    #[expect(clippy::too_many_arguments, reason = "one for each component that it uses")]
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        findings: &Rc<Findings<E, C>>,
        shards: &Rc<ShardRepair<E, C>>,
        encoder: &Rc<Encoder<E, C>>,
        checkpointer: &Rc<Checkpointer<E, C>>,
        victims: &Rc<VictimSelector<E, C>>,
        minimum: &Rc<ReplicaMinimum<E, C>>,
        rebuilder: &Rc<Rebuilder<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            findings: Rc::clone(findings),
            shards: Rc::clone(shards),
            encoder: Rc::clone(encoder),
            checkpointer: Rc::clone(checkpointer),
            victims: Rc::clone(victims),
            minimum: Rc::clone(minimum),
            rebuilder: Rc::clone(rebuilder),
        }
    }

    /// Adds the state of the stripes to `status`, which has that of the replicas.
    fn add_shard_status(&self, status: &mut ReplicationStatus) {
        let stripes = self.base.segments.stripes();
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
        let compacted = shards.stripes.saturating_sub(self.victims.reclaimable_stripes().0);
        status.shard_bytes = compacted * u64::from(self.base.segments.segment_bytes());
        status.shards = shards;
    }

    /// Returns the replication status, as far as it is known without device I/O.
    pub(crate) fn replication_status(&self) -> ReplicationStatus {
        let segments = &self.base.segments;
        let wanted = segments.stores().len();
        let mut status = ReplicationStatus {
            wanted,
            min_replicas: self.minimum.hard_minimum(),
            writable: segments.placeable(ReplicaSet::EMPTY).len(),
            absent: segments.absent(),
            incomplete: segments.absent(),
            repaired: self.findings.repaired(),
            unrepaired: self.findings.unrepaired(),
            replicas_min: wanted,
            replica_bytes: segments.count() as u64 * u64::from(segments.segment_bytes()),
            compacted_bytes: (segments.count() as u64).saturating_sub(self.victims.reclaimable_segments())
                * u64::from(segments.segment_bytes()),
            ..ReplicationStatus::default()
        };
        status.lacks_site = status.writable >= segments.min_replicas() && segments.lacks_stores();
        if !segments.may_need_rebuild() {
            return status;
        }
        for (segment, has_chunks, len) in self.rebuilder.segments_with_chunks() {
            let (healthy, len) = (segments.healthy_replicas(segment), u64::from(len));
            if healthy.len() < wanted {
                status.degraded_segments += 1;
                status.degraded_bytes += len;
                status.incomplete = status.incomplete.with(segments.all().without(healthy));
            }
            // A lane opens without any replica of a dead segment.
            if !segments.replica_set(segment).is_empty() || !self.base.state().table.is_empty(segment) {
                status.replicas_min = status.replicas_min.min(healthy.len());
            }
            if has_chunks {
                let moving = healthy.and(segments.draining_replicas(segment)).len();
                status.moving_bytes += len * moving as u64;
                status.rebuild_bytes += len * (wanted - healthy.len() + moving) as u64;
            }
        }
        // Checkpoint segments are not in the segment table.
        let records = self.checkpointer.record_segments().into_iter();
        let lacking = records.map(|segment| segments.all().without(segments.healthy_replicas(segment)));
        let lacking = lacking.fold(ReplicaSet::EMPTY, ReplicaSet::with);
        status.degraded_segments += u64::from(!lacking.is_empty());
        status.incomplete = status.incomplete.with(lacking);
        status.replicas_min = status.replicas_min.min(wanted - usize::from(status.degraded_segments > 0));
        let rebuildable: BTreeSet<_> =
            self.rebuilder.to_rebuild().iter().map(|(_, replica)| replica.segment).collect();
        status.rebuildable_segments = rebuildable.len() as u64
            + u64::from(
                self.rebuilder.has_under_replicated_stream()
                    || self.rebuilder.has_obsolete_degraded_segment(),
            );
        let draining = segments.with_draining_holders().iter();
        status.releasable = draining.filter(|at| self.rebuilder.is_complete_without_draining(*at)).collect();
        self.add_shard_status(&mut status);
        status.rebuildable_segments *= u64::from(!self.minimum.postpones_rebuild());
        status
    }

    /// Returns true if each of the first `count` stores has a healthy replica of every segment, so that the
    /// lane would lose no redundancy but that of the other stores if it were reopened without them.
    pub(crate) fn is_complete_on(&self, count: usize) -> bool {
        let segments = &self.base.segments;
        let kept = ReplicaSet::first(count.min(segments.stores().len()));
        // A segment that is lost already does not depend on the other stores.
        let is_complete =
            |id| segments.replica_set(id).is_empty() || segments.placed_replicas(id).and(kept) == kept;
        segments.absent().and(kept).is_empty() && segments.ids().into_iter().all(is_complete)
    }

    /// Returns true if devices left the pool with every healthy replica of a segment that is in use. See
    /// [`crate::lane::Lane::has_unreachable_data`].
    pub(crate) async fn has_unreachable_data(&self) -> bool {
        let segments = &self.base.segments;
        if self.shards.has_unreachable_stripe().await {
            return true;
        }
        for segment in
            segments.ids().into_iter().filter(|segment| segments.healthy_replicas(*segment).is_empty())
        {
            for replica in segments.replicas(segment) {
                if replica.chunk.device_slot().await.is_none() && segments.contains(segment) {
                    return true;
                }
            }
        }
        false
    }

    /// Returns the number of segments with live data that have no replica on any device in the pool.
    pub(crate) fn lost_segments(&self) -> usize {
        let (state, segments) = (self.base.state(), &self.base.segments);
        let is_lost = |(id, segment): &(SegmentId, &Segment)| {
            let is_present = |replica_index| {
                segments.store(replica_index).stat(segments.find(*id, segment.kind, replica_index)).is_some()
            };
            state.table.has_chunks(*id)
                && self.base.segments.healthy_replicas(*id).is_empty()
                && !segments.replica_set(*id).iter().any(is_present)
                && (segments.stripes().of(*id).is_none() || self.base.segments.is_undecodable(*id))
                && !state.table.is_empty(*id)
        };
        state.table.all().filter(is_lost).count()
    }
}
