//! Full checkpoints. A lane recovers by loading a checkpoint and replaying the log after it.
//!
//! 1. *Barrier.* Atomically record the log position, take a reference to each map's root and start a new
//!    generation. Writers continue, and copy on write any node that the checkpoint references.
//! 2. *Pages.* Write the dirty map pages: snapshots before volumes, children before their parents.
//! 3. *State.* Once all pages are durable, write the remaining metadata as one record, and commit its address.
//! 4. *Space.* Delete the segments that had no live data at the barrier.
//!
//! Most checkpoints are incremental on top of the last full one: see
//! [`super::incremental`].

use ashlar_env::Env;
use ashlar_env::units::VolumeId;

use crate::chunks::Chunks;
use crate::format::checkpoint::{
    Checkpoint, DiscardedVersionRecord, Root, SegmentRecord, SnapshotRecord, SnapshotVolumeRecord, TablePart,
    VolumeRecord,
};
use crate::format::chunk_list::ChunkList;
use crate::format::compression::Compression;
use crate::format::lineage::Lineage;
use crate::format::translation::Targets;
use crate::ids::{Birth, GRANULE_BYTES, Generation, SegmentId, SegmentKind, SnapshotNumber};
use crate::lane::LaneError;
use crate::lane::batch_stream::Stream;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::checkpoint::interim::Interim;
use crate::lane::state::segment_table::{Location, Segment};
use crate::lane::state::{Space, VolumeNumber};
use crate::log::Position;
use crate::map::save::unsaved;
use crate::map::{Address, Tree, drain_trees};
use crate::slices::{pace, walk};

/// A volume as of the checkpoint barrier.
struct FrozenVolume {
    number: VolumeNumber,
    id: VolumeId,
    size_bytes: u64,
    origin: Option<(SnapshotNumber, VolumeNumber)>,
    thick: bool,
    tree: Tree,
}

/// A snapshot as of the checkpoint barrier.
struct FrozenSnapshot {
    number: SnapshotNumber,
    deleted: bool,
    /// The snapshot's volumes: (volume, size in bytes, map).
    volumes: Vec<(VolumeNumber, u64, Tree)>,
}

/// A lane as of the checkpoint barrier.
struct Frozen {
    position: Position,
    birth: Birth,
    restoring: bool,
    lineage: Lineage,
    compression: Compression,
    next_volume: VolumeNumber,
    volumes: Vec<FrozenVolume>,
    snapshots: Vec<FrozenSnapshot>,
    /// Versions that await reclamation: (volume, floor, birth, map).
    discarded: Vec<(VolumeNumber, Birth, Birth, Tree)>,
    /// The volume versions that snapshots under reclamation are compared with, oldest first: (birth when
    /// reclamation began, generation, volume, map).
    heads: Vec<(Birth, Generation, VolumeNumber, Tree)>,
    logged_bytes: u64,
    dirty_map_bytes: u64,
}

impl Frozen {
    /// Returns all maps captured at the barrier.
    fn trees(&self) -> impl Iterator<Item = &Tree> {
        let member = self.snapshots.iter().flat_map(|snapshot| &snapshot.volumes).map(|(.., tree)| tree);
        let heads = self.heads.iter().map(|(.., tree)| tree);
        let discarded = self.discarded.iter().map(|(.., tree)| tree);
        let volumes = self.volumes.iter().map(|volume| &volume.tree);
        member.chain(heads).chain(discarded).chain(volumes)
    }

    /// Returns the number of dirty level-1 map nodes, which the write throttle uses as progress steps.
    fn steps(&self) -> usize {
        self.trees().map(|tree| unsaved(tree).get(1).map_or(0, Vec::len)).sum()
    }
}

impl<E: Env, C: Chunks> Checkpointer<E, C> {
    /// Writes a full checkpoint of all operations applied so far. Returns once it is durable.
    pub(crate) async fn checkpoint(&self) -> Result<(), LaneError> {
        // Recovery must be able to start in this position's segment. No await separates this from the
        // barrier.
        let position = self.base.log().sealed_position().await?;
        let frozen = self.freeze(position);
        // Wake writers that wait for checkpoint headroom: further changes belong to the next checkpoint.
        self.base.notify_progress();
        // The space that a checkpoint frees becomes available only when it completes.
        let budget_bytes =
            self.log_budget_during_checkpoint(frozen.logged_bytes).min(self.space.free_bytes() / 2);
        let is_standalone = self.throttle.begin_checkpoint(budget_bytes, frozen.steps());
        let written = self.write_checkpoint(&frozen).await;
        self.headroom.set_out_of_space(written == Err(LaneError::Full));
        match &written {
            Ok(()) => {
                self.complete_checkpoint(&frozen);
                self.reservation.adjust(false).await;
                self.base.activity.update(|activity| activity.checkpoints += 1);
            }
            Err(_) => {
                self.abort_checkpoint(&frozen);
                self.base.activity.update(|activity| activity.aborted_checkpoints += 1);
            }
        }
        if is_standalone {
            self.throttle.end();
        }
        self.base.notify_progress();
        self.evict_all_excess().await;
        let trees = frozen.trees().cloned().collect();
        drop(frozen);
        drain_trees(trees).await;
        written?;
        // Last, because a recovery may choose the previous checkpoint until this one is committed.
        self.commit_and_free_segments().await
    }

    fn freeze(&self, mut position: Position) -> Frozen {
        if self.base.config.planted.position_ahead() {
            position.sequence += 1;
        }
        let mut state = self.base.state_mut();
        let address = Address { segment: position.segment, position: position.offset / GRANULE_BYTES as u32 };
        let dirty_map_bytes = state.begin_checkpoint(address);
        let before = self.base.shared.delta.borrow_mut().begin();
        *self.interim.borrow_mut() = Interim::after(position, before);
        let state = &*state;
        let volumes = state.volumes().iter().map(|(&number, volume)| FrozenVolume {
            number,
            id: volume.id,
            size_bytes: volume.size_bytes,
            origin: volume.origin,
            thick: volume.thick.is_some(),
            tree: volume.tree.clone(),
        });
        let snapshots = state.snapshots().iter().map(|(&number, snapshot)| {
            let member = snapshot
                .volumes
                .iter()
                .map(|(&volume, member)| (volume, member.size_bytes, member.tree.clone()));
            FrozenSnapshot { number, deleted: snapshot.is_deleted(), volumes: member.collect() }
        });
        Frozen {
            position,
            birth: state.birth(),
            restoring: state.is_restoring(),
            lineage: state.lineage().clone(),
            compression: state.compression(),
            next_volume: state.next_volume(),
            volumes: volumes.collect(),
            snapshots: snapshots.collect(),
            discarded: state.discarded_versions(),
            heads: state.reclamation_heads(),
            logged_bytes: self.base.shared.logged_bytes.get(),
            dirty_map_bytes,
        }
    }

    async fn write_checkpoint(&self, frozen: &Frozen) -> Result<(), LaneError> {
        if self.must_roll.take() {
            self.close_open_segments().await?;
        }
        let taken = self.pages.borrow_mut().take();
        let mut stream = match taken {
            Some(stream) => stream,
            // An idle lane takes no slot for pages. A new one does, while its space is reserved.
            None if !frozen.volumes.is_empty()
                && frozen.trees().all(|tree| tree.root().saved().is_some()) =>
            {
                return self.write_full(frozen).await;
            }
            None => self.batches.open_stream(SegmentKind::Map).await?,
        };
        // Leaves that are saved from here on must stay cached until their pages are durable.
        self.base.state_mut().begin_page_writes(stream.end());
        let mut saved = self.save_all(frozen, &mut stream).await;
        if saved == Err(LaneError::Unreachable) {
            // The stream may now stay unused for long, and nothing would poll its last append.
            saved = self.batches.finish_stream(&mut stream).await.and(saved);
        }
        if saved.is_ok() {
            self.base.state_mut().mark_all_pages_durable();
        }
        *self.pages.borrow_mut() = Some(stream);
        saved?;
        self.write_full(frozen).await
    }

    /// Durably writes the record of a full checkpoint, preceded by parts for any lists that do not fit in it.
    async fn write_full(&self, frozen: &Frozen) -> Result<(), LaneError> {
        let bytes_max = self.base.config.table_bytes_max.min(self.base.segments.segment_bytes() as usize / 4);
        self.drop_dead_segments(frozen).await;
        let mut record = self.build_record(frozen);
        self.save_table(&mut record, bytes_max).await?;
        record.next_segment = self.base.segments.next_number();
        for mut part in record.split_parts(bytes_max) {
            let (address, _) = self.write_record(&mut part).await?;
            record.parts.push(address);
        }
        let table_bytes: usize = record.segments.iter().map(SegmentRecord::bytes).sum();
        let (address, bytes) = self.write_record(&mut record).await?;
        record.segments = Vec::new();
        record.parts.push(address);
        if let Some(segments) = &mut *self.records.borrow_mut() {
            segments.parts.clone_from(&record.parts);
            segments.parts.extend(record.table_parts.iter().map(|part| part.address));
            segments.incrementals.clone_from(&record.earlier_deltas);
        }
        self.base_bytes.set(bytes - table_bytes);
        self.delta_bytes.set(self.interim.borrow().delta_bytes);
        *self.base_record.borrow_mut() = Some(record);
        Ok(())
    }

    /// Writes the segment table in parts of up to `bytes_max` bytes, and leaves its end in `record`.
    ///
    /// Only the log, the encoder and repairs change entries meanwhile. A recovery replays the log. Each source of a
    /// stripe is valid whether or not its entry names that stripe yet. A list that a repair changes stays uncommitted.
    async fn save_table(&self, record: &mut Checkpoint, bytes_max: usize) -> Result<(), LaneError> {
        self.base.state_mut().begin_table_save();
        self.encoder.checkpoint_built();
        self.recorded_lists.set(self.base.segments.uncommitted().version());
        let open = self.unsealed_segments();
        let mut last = None;
        let mut bytes = 0;
        for at in 1.. {
            let entry = {
                let mut state = self.base.state_mut();
                let Some(saved) = state.save_segment_after(last) else { break };
                self.segment_record(saved, &open, false)
            };
            (last, bytes) = (Some(entry.id), bytes + entry.bytes());
            if bytes > bytes_max && !record.segments.is_empty() {
                let segments = std::mem::take(&mut record.segments);
                let mut part = record.part(segments);
                self.write_record(&mut part).await?;
                record.table_parts.push(TablePart::of(&part));
                bytes = entry.bytes();
            }
            record.segments.push(entry);
            pace(at, self.base.segments.slice_items()).await;
        }
        Ok(())
    }

    /// Stops writing to the open checkpoint, map and relocation segments, and seals the latter two kinds.
    pub(crate) async fn close_open_segments(&self) -> Result<(), LaneError> {
        self.close_record_segment();
        let pages = self.pages.borrow_mut().take();
        if let Some(mut pages) = pages {
            self.batches.finish_stream(&mut pages).await?;
            self.base.state_mut().mark_all_pages_durable();
            self.batches.seal_stream(pages).await?;
        }
        self.relocations.seal_streams().await
    }

    /// Returns the map and relocation segments that are being written, with the durable length of each in bytes.
    pub(super) fn unsealed_segments(&self) -> Vec<(SegmentId, u32)> {
        self.open_streams().into_iter().map(|stream| (stream.segment, stream.bytes)).collect()
    }

    async fn save_all(&self, frozen: &Frozen, stream: &mut Stream<C>) -> Result<(), LaneError> {
        // Save the versions of a node oldest first, because each page supersedes the previous one.
        let mut heads = frozen.heads.iter().peekable();
        for snapshot in &frozen.snapshots {
            while let Some((_, _, number, tree)) =
                heads.next_if(|(birth, ..)| *birth <= snapshot.number.birth())
            {
                self.save_map(*number, tree, stream).await?;
            }
            for (number, _, tree) in &snapshot.volumes {
                self.save_map(*number, tree, stream).await?;
            }
        }
        for (_, _, number, tree) in heads {
            self.save_map(*number, tree, stream).await?;
        }
        for (number, _, _, tree) in &frozen.discarded {
            self.save_map(*number, tree, stream).await?;
        }
        for volume in &frozen.volumes {
            self.save_map(volume.number, &volume.tree, stream).await?;
        }
        self.batches.finish_stream(stream).await
    }

    /// Builds the checkpoint record for the barrier, without the segment table. All maps in `frozen` must have been saved.
    fn build_record(&self, frozen: &Frozen) -> Checkpoint {
        let interim = self.interim.borrow();
        let state = self.base.state();
        let member = |snapshot: SnapshotNumber, (volume, size_bytes, tree): &(VolumeNumber, u64, Tree)| {
            let member = state.snapshots().get(&snapshot).and_then(|snapshot| snapshot.volumes.get(volume));
            let (mapped, stored, deduplicated) = at_barrier(member.map(|member| member.space));
            // The snapshot cannot have been reclaimed since the barrier: the same task does both.
            let origin = member.and_then(|member| member.origin);
            let volume = *volume;
            let size_bytes = *size_bytes;
            SnapshotVolumeRecord {
                volume,
                size_bytes,
                origin,
                mapped,
                stored,
                deduplicated,
                root: root_of(tree),
            }
        };
        let snapshots = frozen.snapshots.iter().map(|snapshot| SnapshotRecord {
            number: snapshot.number,
            deleted: snapshot.deleted,
            volumes: snapshot.volumes.iter().map(|volume| member(snapshot.number, volume)).collect(),
        });
        let volumes = frozen.volumes.iter().map(|volume| {
            let (mapped, stored, deduplicated) =
                at_barrier(state.volumes().get(&volume.number).map(|volume| volume.space));
            let number = volume.number;
            let id = volume.id;
            let size_bytes = volume.size_bytes;
            let origin = volume.origin;
            let root = root_of(&volume.tree);
            VolumeRecord { number, id, size_bytes, origin, mapped, stored, deduplicated, root }
        });
        let discarded = frozen.discarded.iter().map(|(volume, floor, birth, tree)| DiscardedVersionRecord {
            volume: *volume,
            floor: *floor,
            birth: *birth,
            root: root_of(tree),
        });
        Checkpoint {
            lane: self.base.id,
            // Set by `append_record`, which chooses the segment.
            segment: SegmentId(0),
            offset: 0,
            is_part: false,
            lists_in_parts: false,
            has_duplicate: true,
            sequence: 0,
            epoch: self.base.epoch,
            position: interim.position,
            birth: frozen.birth,
            next_segment: self.base.segments.next_number(),
            next_volume: frozen.next_volume,
            compression: frozen.compression,
            restoring: frozen.restoring,
            fanout_bits: state.shape().bits() as u8,
            scrub: self.findings.saved_with(state.scrub_cursor()),
            volumes: volumes.collect(),
            snapshots: snapshots.collect(),
            discarded: discarded.collect(),
            segments: Vec::new(),
            reflinks: state.table().reflinks.at_barrier().collect(),
            thick: frozen.volumes.iter().filter(|volume| volume.thick).map(|volume| volume.number).collect(),
            earlier_deltas: interim.since.clone(),
            parts: Vec::new(),
            table_parts: Vec::new(),
            removed_segments: Vec::new(),
            delta: Vec::new(),
            lineage: frozen.lineage.clone(),
        }
    }

    /// Builds the checkpoint entry of a segment. Relocation targets are listed only if the segment has live data
    /// now or had some at the last full checkpoint, because an unreferenced target may be deleted as soon as the
    /// checkpoint is durable. `has_old_addresses` is true if the checkpoint's maps predate a readdressing. They
    /// then have references that the live counts omit, so all targets are listed. `open` has the durable lengths of the
    /// map and relocation segments that are being written.
    pub(super) fn segment_record(
        &self,
        (id, segment): (SegmentId, &Segment),
        open: &[(SegmentId, u32)],
        has_old_addresses: bool,
    ) -> SegmentRecord {
        let is_referenced = has_old_addresses || segment.saved > 0 || segment.live > 0;
        let segments = &self.base.segments;
        let durable = || open.iter().find(|(open, _)| *open == id).map(|(_, bytes)| *bytes);
        let sealed = segment.sealed.or_else(durable);
        assert!(
            sealed.is_some() || segment.kind == SegmentKind::Log,
            "the length of segment {} is unknown",
            id.0
        );
        let chunks = match segments.stripes().of(id) {
            // The run of an open log segment lists its chunks, and a takeover may drop that run.
            _ if !segment.has_chunks() || sealed.is_none() => ChunkList::default(),
            Some((stripe, _)) => stripe.chunk_list(),
            None => segments.chunk_list(id),
        };
        let stripe = segments.stripes().source(id).filter(|_| segment.has_chunks());
        let has_sealed_replicas = segment.sealed.is_some() && segment.has_chunks() && stripe.is_none();
        SegmentRecord {
            id,
            kind: segment.kind,
            targets: match &segment.location {
                Location::OwnChunks => None,
                Location::Relocated { targets } if is_referenced => Some(targets.clone()),
                Location::Relocated { .. } => Some(Targets::new()),
            },
            stripe,
            checksum: segments.ciphertext_checksum(id).filter(|_| has_sealed_replicas),
            chunks,
            sealed,
            birth: segment.birth,
            live: segment.saved,
        }
    }

    /// Removes the segments that the checkpoint does not need from the table, so that it lists no chunk that its commit frees.
    async fn drop_dead_segments(&self, frozen: &Frozen) {
        let following = |last: Option<&_>, count| self.base.state().table().dead_after(last, count);
        let mut remove = |id: &SegmentId| {
            self.base.state_mut().remove_if_dead(*id, frozen.position.segment);
            None::<()>
        };
        walk(self.base.segments.slice_items(), &following, &mut remove).await;
    }

    /// Updates the in-memory state after the checkpoint has become durable.
    fn complete_checkpoint(&self, frozen: &Frozen) {
        self.base.state_mut().finish_checkpoint();
        // An interim checkpoint, if there was one, has already subtracted these bytes.
        if self.interim.borrow().since.is_empty() {
            self.base.shared.logged_bytes.set(self.base.shared.logged_bytes.get() - frozen.logged_bytes);
        }
    }

    /// Rolls back a failed checkpoint, so that the next one includes its changes.
    fn abort_checkpoint(&self, frozen: &Frozen) {
        self.base.state_mut().abort_checkpoint(frozen.dirty_map_bytes);
        // Some pages of the last full checkpoint may already have been superseded.
        self.invalidate_base();
    }
}

/// Returns the root of `tree`, which must have been saved.
fn root_of(tree: &Tree) -> Root {
    let page = tree.root().saved().expect("the map has been saved");
    Root { level: tree.level() as u8, page }
}

fn at_barrier(space: Option<Space>) -> (i64, i64, i64) {
    let space = space.unwrap_or_default();
    (space.mapped.at_barrier(), space.stored.at_barrier(), space.deduplicated.at_barrier())
}
