//! The steps of a recovery that rebuild the in-memory state from a checkpoint and the log, and delete the
//! chunks that it does not need.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::join::join;

use crate::chunks::Chunk;
use crate::chunks::{ChunkStat, Chunks};
use crate::format::batch::{self, HEADER_BYTES, ITEM_BYTES, Item};
use crate::format::checkpoint::{Checkpoint, SegmentRecord};
use crate::format::control::Control;
use crate::format::delta::{DeltaEvent, decode};
use crate::format::relocation_index;
use crate::format::translation::Runs;
use crate::ids::{ChunkId, ReplicaSet, SegmentId, SegmentKind};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::integrity::findings::Findings;
use crate::lane::integrity::segment_reader::SegmentReader;
use crate::lane::io::Pools;
use crate::lane::io::batch_stream::BatchWriter;
use crate::lane::maps::Maps;
use crate::lane::recovery::open_segments::Unsealed;
use crate::lane::recovery::unreachable_segments;
use crate::lane::state::barrier_counter::Counter;
use crate::lane::state::segment_table::{Location, Segment};
use crate::log::Inventory;

/// Relocation targets whose indexes are read concurrently.
const INDEXES_READ_CONCURRENTLY: usize = 16;

/// Loads a lane's state during its recovery, before its tasks run.
pub(crate) struct Recoverer<E: Env, C: Chunks> {
    pub(super) base: Rc<Base<E, C>>,
    pools: Rc<Pools>,
    pub(super) findings: Rc<Findings<E, C>>,
    maps: Rc<Maps<E, C>>,
    pub(super) segment_reader: Rc<SegmentReader<E, C>>,
    batches: Rc<BatchWriter<E, C>>,
    pub(super) checkpointer: Rc<Checkpointer<E, C>>,
}

impl<E: Env, C: Chunks> Recoverer<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        pools: &Rc<Pools>,
        findings: &Rc<Findings<E, C>>,
        maps: &Rc<Maps<E, C>>,
        segment_reader: &Rc<SegmentReader<E, C>>,
        batches: &Rc<BatchWriter<E, C>>,
        checkpointer: &Rc<Checkpointer<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            pools: Rc::clone(pools),
            findings: Rc::clone(findings),
            maps: Rc::clone(maps),
            segment_reader: Rc::clone(segment_reader),
            batches: Rc::clone(batches),
            checkpointer: Rc::clone(checkpointer),
        }
    }

    /// Loads the checkpoint's segment table and the relocation indexes. Writes nothing, and returns the replicas
    /// that have yet to be sealed.
    pub(super) async fn load_segment_table(
        &self,
        record: &Checkpoint,
        inventory: Inventory,
    ) -> Result<Vec<Unsealed>, LaneError> {
        let segments = &self.base.segments;
        segments.skip_to(record.next_segment.saturating_sub(1));
        let mut all_targets = BTreeSet::new();
        for SegmentRecord { id, kind, targets, stripe, sealed, birth, live } in
            record.segments.iter().cloned()
        {
            let location = match targets {
                None if stripe.is_some() => Location::OwnChunks,
                None => {
                    let replica_set = self.usable_replicas(id, kind, sealed);
                    if segments.open(id, kind, replica_set) == 0 {
                        // The segment's live data is unreadable, but the rest of the group stays available.
                        segments.drop_replicas(id, ReplicaSet::first(crate::ids::REPLICAS_MAX));
                    }
                    Location::OwnChunks
                }
                Some(targets) => {
                    all_targets.extend(targets.iter().copied());
                    // Placeholder sizes; the real ones are read from the targets below.
                    let targets = targets.into_iter().map(|target| (target, 1)).collect();
                    Location::Relocated { targets, runs: Rc::default() }
                }
            };
            // A segment with the checkpoint's birth was written after the last snapshot: see
            // `state_from_checkpoint`.
            let birth = if birth == record.birth { self.base.state().birth } else { birth };
            let segment = Segment { kind, sealed, birth, live: Counter::new(live), saved: live, location };
            self.base.state().table.restore(id, segment);
        }
        let unsealed = self.find_complete_replicas(record).await;
        self.check_reachable(record, inventory, &unsealed)?;
        let mut moves = BTreeMap::<_, Vec<_>>::new();
        // Anything beyond the durable length at the checkpoint belongs to an unfinished later compaction.
        let durable =
            |id: SegmentId| record.open.iter().find(|(open, _)| *open == id).map(|(_, bytes)| *bytes);
        let all_targets: Vec<_> = all_targets.into_iter().collect();
        for targets in all_targets.chunks(INDEXES_READ_CONCURRENTLY) {
            // Pack the runs in small groups: unpacked they take 5x the memory per block, and a large lane has
            // hundreds of millions of blocks.
            for moved in
                join(targets.iter().map(|target| self.read_relocations(*target, durable(*target), inventory)))
                    .await
            {
                moved?.into_iter().for_each(|(source, runs)| moves.entry(source).or_default().push(runs));
            }
        }
        for (source, moves) in moves {
            self.base.state().table.move_to(source, Runs::merged(moves));
        }
        Ok(unsealed)
    }

    /// Fails if devices are missing and a segment with live data has no valid replica. Log recovery checks
    /// the segments from the checkpoint's position on.
    pub(super) fn check_reachable(
        &self,
        record: &Checkpoint,
        inventory: Inventory,
        unsealed: &[Unsealed],
    ) -> Result<(), LaneError> {
        self.check_stripes_reachable()?;
        if inventory != Inventory::Partial {
            return Ok(());
        }
        let state = self.base.state();
        let is_unreachable = |(id, segment): &(SegmentId, &Segment)| {
            let is_replayed = segment.kind == SegmentKind::Log && *id >= record.position.segment;
            let has_replica = match segment.sealed {
                _ if self.base.segments.stripes().of(*id).is_some() => true,
                _ if unsealed.iter().any(|it| it.segment == *id) => true,
                Some(length) => !self.sealed_replicas(*id, segment.kind, length).is_empty(),
                None => !self.base.segments.replica_set(*id).is_empty(),
            };
            state.table.has_chunks(*id) && !is_replayed && !has_replica && !state.table.is_empty(*id)
        };
        match state.table.all().filter(is_unreachable).count() {
            0 => Ok(()),
            count => Err(unreachable_segments(count)),
        }
    }

    /// Returns the replicas to use for a segment: for a sealed one, those sealed at the recorded length, or
    /// all replicas if there are none.
    fn usable_replicas(&self, id: SegmentId, kind: SegmentKind, sealed: Option<u32>) -> ReplicaSet {
        let all = self.base.segments.all();
        let Some(len) = sealed.filter(|_| self.base.segments.is_replicated()) else { return all };
        let complete = self.sealed_replicas(id, kind, len);
        if complete.is_empty() { all } else { complete }
    }

    /// Returns the replicas of a segment that are sealed at `length` bytes.
    fn sealed_replicas(&self, id: SegmentId, kind: SegmentKind, length: u32) -> ReplicaSet {
        self.base
            .segments
            .visible()
            .iter()
            .filter(|replica_index| self.base.segments.sealed_on(id, kind, *replica_index) == Some(length))
            .collect()
    }

    /// Reads the relocation index of `target`: for each source segment, where its blocks are in `target`. If
    /// `target` was open at the checkpoint, only its first `durable` bytes count.
    ///
    /// The next checkpoint persists the result, and blocks that it omits are reclaimed. An incomplete index
    /// is therefore an error while an intact replica may be on a missing device.
    async fn read_relocations(
        &self,
        target: SegmentId,
        durable: Option<u32>,
        inventory: Inventory,
    ) -> Result<Vec<(SegmentId, Runs)>, LaneError> {
        let segments = &self.base.segments;
        let inventory = match segments.stripes().of(target) {
            // An unreachable shard may return while the lane is open, and only a recovery loads the index.
            Some((stripe, _))
                if !stripe.is_decodable()
                    && stripe.count(|it| !it.chunk.is_local() && it.chunk.is_failing()) > 0 =>
            {
                Inventory::Partial
            }
            // Lost shards can be put back, so the stripe stays in the table.
            Some(_) => segments.shard_inventory().max(Inventory::UnidentifiedSlots),
            None => inventory,
        };
        if segments.source_count(target) == 0 || segments.is_undecodable(target) {
            return match inventory {
                Inventory::Complete => Ok(Vec::new()),
                Inventory::UnidentifiedSlots => {
                    self.base.state().table.retain_without_index(target);
                    Ok(Vec::new())
                }
                Inventory::Partial => Err(unreachable_segments(1)),
            };
        }
        let sources: BTreeSet<SegmentId> = self.base.state().table.sources(target).iter().copied().collect();
        let end = durable.unwrap_or_else(|| self.length_max(target));
        let decoded = if durable.is_none() { self.read_index(target, end).await } else { None };
        if let Some(mut moves) = decoded {
            moves.retain(|(source, _)| sources.contains(source));
            self.base.activity.update(|activity| activity.targets_loaded_from_index += 1);
            return Ok(moves);
        }
        self.base.activity.update(|activity| activity.targets_loaded_from_batches += 1);
        let mut moved = Vec::new();
        let collect = |items: Vec<Item>| {
            let named = items.iter().filter(|item| sources.contains(&item.address.segment));
            moved.extend(named.map(|item| relocation_index::relocation_of(target, item)));
        };
        if self.each_batch(target, end, collect).await? < end && inventory == Inventory::Partial {
            return Err(unreachable_segments(1));
        }
        Ok(relocation_index::by_source(moved))
    }

    /// Reads the relocation index at the end of `target`, which is `end` bytes long. Returns `None` if no
    /// replica has a valid one.
    async fn read_index(&self, target: SegmentId, end: u32) -> Option<Vec<(SegmentId, Runs)>> {
        let len = self.batches.index_bytes_max().min(end as usize);
        for nth in 0..self.base.segments.source_count(target) {
            let buf = self.pools.device().alloc(len).await;
            let read = self.base.segments.read_from(target, nth, end - len as u32, buf).await;
            if let Some(decoded) =
                read.ok().and_then(|tail| relocation_index::decode(&tail, self.base.id, target))
            {
                return Some(decoded);
            }
        }
        None
    }

    /// Calls `each` with the items of every batch of `segment` that ends within `limit` bytes. Returns the
    /// byte offset at which those batches end.
    pub(super) async fn each_batch(
        &self,
        segment: SegmentId,
        limit: u32,
        mut each: impl FnMut(Vec<Item>),
    ) -> Result<u32, LaneError> {
        let align = self.base.segments.align_bytes() as usize;
        let limit = limit as usize;
        let mut at = 0;
        while at + align <= limit {
            let mut found = Ok(None);
            // Read a single replica twice: one transient bad read would otherwise lose all following batches.
            for nth in 0..self.base.segments.source_count(segment).max(2) {
                match self.batch_at(segment, nth, at, limit).await {
                    // Keep an earlier read error: that replica may have the batch.
                    Ok(None) => {}
                    read => found = read,
                }
                if matches!(found, Ok(Some(_))) {
                    break;
                }
            }
            let Some((header, items)) = found? else { break };
            each(items);
            at += header.bytes().next_multiple_of(align);
        }
        Ok(at as u32)
    }

    /// Reads the header and items of the batch at byte `at` of replica `nth`; `None` if there is no valid
    /// batch.
    async fn batch_at(
        &self,
        segment: SegmentId,
        nth: usize,
        at: usize,
        limit: usize,
    ) -> Result<Option<(batch::Header, Vec<Item>)>, LaneError> {
        let segments = &self.base.segments;
        let align = segments.align_bytes() as usize;
        let buf = self.pools.device().alloc(align).await;
        let first = segments.read_from(segment, nth, at as u32, buf).await?;
        let header = batch::peek(&first).filter(|header| {
            let own = header.lane == self.base.id && header.segment == segment;
            own && at + header.bytes() <= limit
        });
        let Some(header) = header else { return Ok(None) };
        let head: [u8; HEADER_BYTES] =
            first[..HEADER_BYTES].try_into().expect("an aligned read covers the header");
        drop(first);
        let start = at + header.items_at();
        let (from, to) = self.base.aligned_range(start, start + header.items as usize * ITEM_BYTES);
        let buf = self.pools.device().alloc(to - from).await;
        let read = segments.read_from(segment, nth, from as u32, buf).await?;
        let items = batch::decode(&head, &read[start - from..]);
        Ok(items.filter(|items| header.belongs_at(at, items)).map(|items| (header, items)))
    }

    /// Returns an upper bound on a segment's length in bytes: the sealed length of a replica, if any is
    /// sealed.
    fn length_max(&self, segment: SegmentId) -> u32 {
        let segments = &self.base.segments;
        if let Some((_, length)) = segments.stripes().of(segment).and(self.base.sealed_at(segment)) {
            return length;
        }
        let kind = self.base.state().table.get(segment).map(|segment| segment.kind);
        let replica_set = segments.replica_set(segment);
        let sealed =
            replica_set.iter().find_map(|replica_index| segments.sealed_on(segment, kind?, replica_index));
        sealed.unwrap_or_else(|| segments.segment_bytes())
    }

    /// Loads the checkpoint's maps and applies the deltas of its incremental checkpoints.
    pub(super) async fn apply_deltas(&self, deltas: Vec<Vec<u8>>) -> Result<(), LaneError> {
        self.load_all().await?;
        self.base
            .activity
            .update(|activity| activity.deltas += u64::from(deltas.iter().any(|delta| !delta.is_empty())));
        for delta in deltas {
            let decoded =
                decode(&delta).ok_or_else(|| LaneError::Corrupt("malformed metadata delta".into()))?;
            for event in decoded {
                self.replay(event).await?;
            }
        }
        Ok(())
    }

    async fn load_all(&self) -> Result<(), LaneError> {
        let volumes: Vec<_> = self.base.state().volumes.keys().copied().collect();
        for volume in volumes {
            self.maps.load_inner_pages(volume).await?;
        }
        Ok(())
    }

    pub(super) async fn replay(&self, event: DeltaEvent) -> Result<(), LaneError> {
        self.base.shared.replay(&event, self.base.segments.segment_bytes())?;
        let DeltaEvent::Control(control) = event else { return Ok(()) };
        let kind = match control {
            Control::Clone { .. } => Some(0),
            Control::Restore { .. } => Some(1),
            Control::Delete { .. } => Some(2),
            Control::DeleteSnapshot { .. } | Control::RetireSnapshot { .. } => Some(3),
            Control::Reflink { .. } => Some(4),
            _ => None,
        };
        if let Some(kind) = kind {
            self.base.activity.update(|activity| activity.replayed[kind] += 1);
        }
        if matches!(control, Control::Clone { .. } | Control::Restore { .. }) {
            self.load_all().await?;
        }
        Ok(())
    }

    /// Deletes the chunks of unfinished compactions and checkpoints, and of segments that the last checkpoint
    /// records as relocated. Runs before log recovery, which needs the space on a full store. Returns the
    /// number of chunks deleted.
    pub(super) async fn delete_unfinished(&self) -> Result<u64, LaneError> {
        let segments = &self.base.segments;
        let unfinished: Vec<_> = {
            let state = self.base.state();
            let is_unknown = |id: ChunkId| match state.table.get(id.segment) {
                None => matches!(id.kind, SegmentKind::Map | SegmentKind::Relocated),
                // With several replicas, a later recovery could still choose an older checkpoint.
                Some(_) => !segments.is_replicated() && !state.table.has_chunks(id.segment),
            };
            segments.list().into_iter().filter(|(_, stat)| is_unknown(stat.id)).collect()
        };
        segments.delete_chunks(&unfinished, self.base.epoch).await?;
        Ok(unfinished.len() as u64)
    }

    /// Deletes unreferenced chunks, and the stale replicas that no repair can use. Returns the number of chunks deleted.
    pub(super) async fn delete_orphans(&self, new: SegmentId) -> Result<u64, LaneError> {
        let segments = &self.base.segments;
        let orphans: Vec<_> = {
            let state = self.base.state();
            let is_stale = |replica_index: u8, id: ChunkId| {
                let is_complete = state.table.get(id.segment).is_some_and(|segment| segment.sealed.is_some());
                let others = !segments.replica_set(id.segment).is_empty();
                segments.is_replicated() && is_complete && others && !segments.is_replica(replica_index, id)
            };
            let is_orphan = |replica_index: u8, stat: &ChunkStat| {
                let id = stat.id;
                let is_known = state.table.has_chunks(id.segment)
                    && (!is_stale(replica_index, id)
                        || self.segment_reader.is_repair_source(replica_index, stat))
                    && segments.stripes().of(id.segment).is_none();
                id.kind != SegmentKind::Checkpoint && id.segment != new && !is_known
            };
            let chunks = segments.list().into_iter();
            chunks.filter(|(replica_index, stat)| is_orphan(*replica_index, stat)).collect()
        };
        segments.delete_chunks(&orphans, self.base.epoch).await?;
        // A dead segment may have had only a stale replica, which recovery has deleted. Its handle must not
        // pass for a replica on a device that left the pool.
        let state = self.base.state();
        for (id, segment) in state.table.all().filter(|(id, _)| state.table.is_empty(*id)) {
            let is_deleted = |replica_index: &u8| {
                segments.store(*replica_index).stat(segments.find(id, segment.kind, *replica_index)).is_none()
            };
            segments.drop_replicas(id, segments.replica_set(id).iter().filter(is_deleted).collect());
        }
        Ok(orphans.len() as u64)
    }
}
