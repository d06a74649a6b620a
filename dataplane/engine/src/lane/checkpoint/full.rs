//! Full checkpoints. A lane recovers by loading a checkpoint and replaying the log after it.
//!
//! 1. *Barrier.* Atomically record the log position, take a reference to each map's root and start a new
//!    generation. Writers continue, and copy on write any node that the checkpoint references.
//! 2. *Pages.* Write the dirty map pages: snapshots before volumes, children before their parents.
//! 3. *State.* Once all pages are durable, write the remaining metadata as one record. This is the commit
//!    point.
//! 4. *Space.* Delete the segments that had no live data at the barrier.
//!
//! Most checkpoints are incremental on top of the last full one: see
//! [`crate::lane::checkpoint::incremental`].

use std::collections::BTreeSet;

use ashlar_env::Env;
use ashlar_env::buf::{CLASS_BYTES, MAX_BYTES, PoolPlan};
use ashlar_env::spawn::yield_now;
use ashlar_env::units::VolumeId;

use crate::chunks::Chunks;
use crate::format::checkpoint::{
    Checkpoint, CheckpointAddress, DiscardedVersionRecord, Root, SegmentRecord, SnapshotRecord,
    SnapshotVolumeRecord, VolumeRecord,
};
use crate::format::compression::Compression;
use crate::ids::{Birth, GRANULE_BYTES, Generation, SegmentId, SegmentKind, SnapshotNumber};
use crate::lane::checkpoint::interim::Interim;
use crate::lane::state::segment_table::{Location, Segment};
use crate::lane::state::{LaneState, Space, VolumeNumber};
use crate::lane::{Inner, LaneError};
use crate::log::Position;
use crate::map::save::unsaved;
use crate::map::{Address, Tree};
use crate::segment::SegmentWriter;

/// The checkpoint segments of a lane: the one being appended to, and the older ones.
pub(crate) struct CheckpointSegments<C: Chunks> {
    pub writer: Option<SegmentWriter<C>>,
    /// Segments with older checkpoints. Each is deleted once the latest checkpoint no longer needs it.
    pub old: Vec<SegmentId>,
    /// The sequence number of the last checkpoint write that was started.
    pub sequence: u64,
    /// The addresses of the last full checkpoint and of its parts.
    pub parts: Vec<CheckpointAddress>,
    /// The addresses of the incremental checkpoints that carry metadata deltas on top of it.
    pub incrementals: Vec<CheckpointAddress>,
}

impl<C: Chunks> CheckpointSegments<C> {
    /// Creates the state for a lane whose checkpoints are all in `old` and are numbered up to `sequence`.
    pub const fn after(sequence: u64, old: Vec<SegmentId>) -> Self {
        Self { writer: None, old, sequence, parts: Vec::new(), incrementals: Vec::new() }
    }

    /// Returns the segments that the next incremental checkpoint would depend on.
    pub fn needed(&self) -> impl Iterator<Item = SegmentId> {
        self.parts.iter().chain(&self.incrementals).map(|(segment, _)| *segment)
    }
}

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

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Writes a full checkpoint of all operations applied so far. Returns once it is durable.
    pub(crate) async fn checkpoint(&self) -> Result<(), LaneError> {
        // Recovery must be able to start in this position's segment. No await separates this from the
        // barrier.
        let position = self.log().sealed_position().await?;
        let frozen = self.freeze(position);
        // Wake writers that wait for checkpoint headroom: further changes belong to the next checkpoint.
        self.progressed.notify();
        // The space that a checkpoint frees becomes available only when it completes.
        let budget_bytes = self.log_budget_during_checkpoint(frozen.logged_bytes).min(self.free_bytes() / 2);
        let is_standalone = self.throttle.begin_checkpoint(budget_bytes, frozen.steps());
        let written = self.write_checkpoint(&frozen).await;
        self.is_checkpoint_out_of_space.set(written == Err(LaneError::Full));
        match &written {
            Ok(()) => {
                self.complete_checkpoint(&frozen);
                self.adjust_reservation(false).await;
                self.activity.update(|activity| activity.checkpoints += 1);
            }
            Err(_) => {
                self.abort_checkpoint(&frozen);
                self.activity.update(|activity| activity.aborted_checkpoints += 1);
            }
        }
        if is_standalone {
            self.throttle.end();
        }
        self.progressed.notify();
        self.evict_all_excess().await;
        let replay_start = frozen.position.segment;
        drop(frozen);
        written?;
        self.commit_and_free_segments(replay_start).await
    }

    /// Commits the last checkpoint and deletes the segments that only older checkpoints need. `replay_start`
    /// is the log segment in which replay starts.
    pub(crate) async fn commit_and_free_segments(&self, replay_start: SegmentId) -> Result<(), LaneError> {
        if !self.commit_checkpoint(replay_start).await {
            // Recovery could still choose an older checkpoint, so retain the segments that it needs.
            return Ok(());
        }
        self.state().reclaimed_uncommitted = None;
        self.is_settled.set(true);
        self.is_readdressing.set(false);
        let mut unneeded = self.take_obsolete_segments();
        let dead = self.take_dead_segments();
        let reclaimed_bytes = dead.len() as i64 * i64::from(self.segments.segment_bytes());
        unneeded.extend(dead);
        // A crash may leave any of them behind, which is harmless: no valid checkpoint refers to them.
        self.segments.delete_all(unneeded, self.epoch).await?;
        self.note_reclaimed(reclaimed_bytes);
        Ok(())
    }

    fn freeze(&self, mut position: Position) -> Frozen {
        if self.config.planted.position_ahead {
            position.sequence += 1;
        }
        let mut state = self.state();
        state.frozen = Some(state.generation);
        state.frozen_at =
            Address { segment: position.segment, position: position.offset / GRANULE_BYTES as u32 };
        state.generation = state.generation.next();
        let dirty_map_bytes = std::mem::take(&mut state.dirty_map_bytes);
        let before = self.shared.delta.borrow_mut().begin();
        *self.interim.borrow_mut() = Interim::after(position, before);
        let state = &*state;
        let volumes = state.volumes.iter().map(|(&number, volume)| FrozenVolume {
            number,
            id: volume.id,
            size_bytes: volume.size_bytes,
            origin: volume.origin,
            thick: volume.thick.is_some(),
            tree: volume.tree.clone(),
        });
        let snapshots = state.snapshots.iter().map(|(&number, snapshot)| {
            let member = snapshot
                .volumes
                .iter()
                .map(|(&volume, member)| (volume, member.size_bytes, member.tree.clone()));
            FrozenSnapshot { number, deleted: snapshot.is_deleted(), volumes: member.collect() }
        });
        let discarded = state
            .discarded
            .iter()
            .map(|version| (version.volume, state.floor_of(version), version.birth, version.tree.clone()))
            .collect();
        let reclamations = state.snapshots.values().filter_map(|snapshot| snapshot.reclamation());
        let heads = reclamations.flat_map(|reclamation| {
            let head = |(number, tree): (&VolumeNumber, &Tree)| {
                (reclamation.birth, reclamation.generation, *number, tree.clone())
            };
            reclamation.heads.iter().map(head)
        });
        let mut heads: Vec<_> = heads.collect();
        heads.sort_by_key(|(birth, generation, ..)| (*birth, *generation));
        Frozen {
            position,
            birth: state.birth,
            restoring: state.restoring,
            compression: state.compression,
            next_volume: state.next_volume,
            volumes: volumes.collect(),
            snapshots: snapshots.collect(),
            discarded,
            heads,
            logged_bytes: self.shared.logged_bytes.get(),
            dirty_map_bytes,
        }
    }

    async fn write_checkpoint(&self, frozen: &Frozen) -> Result<(), LaneError> {
        if self.renew.take() {
            self.close_open_segments().await?;
        }
        let taken = self.pages.borrow_mut().take();
        let mut stream = match taken {
            Some(stream) => stream,
            // An idle lane takes no slot for pages. A new one does, while its space is reserved.
            None if !frozen.volumes.is_empty()
                && frozen.trees().all(|tree| tree.root().saved().is_some()) =>
            {
                return self.write_full(self.build_record(frozen)).await;
            }
            None => self.open_stream(SegmentKind::Map).await?,
        };
        self.state().volatile_from.get_or_insert(stream.end());
        let saved = self.save_all(frozen, &mut stream).await;
        if saved.is_ok() {
            self.state().volatile_from = None;
        }
        *self.pages.borrow_mut() = Some(stream);
        saved?;
        let record = self.build_record(frozen);
        self.write_full(record).await
    }

    /// Durably writes the record of a full checkpoint, preceded by parts for any lists that do not fit in it.
    async fn write_full(&self, mut record: Checkpoint) -> Result<(), LaneError> {
        let bytes_max = self.config.table_bytes_max.min(self.segments.segment_bytes() as usize / 4);
        for mut part in record.split_parts(bytes_max) {
            let (address, _) = self.write_record(&mut part).await?;
            record.parts.push(address);
        }
        let table_bytes: usize = record.segments.iter().map(SegmentRecord::bytes).sum();
        let (address, bytes) = self.write_record(&mut record).await?;
        record.segments = Vec::new();
        record.parts.push(address);
        if let Some(segments) = &mut *self.checkpoints.borrow_mut() {
            segments.parts.clone_from(&record.parts);
            segments.incrementals.clone_from(&record.earlier_deltas);
        }
        self.base_bytes.set(bytes - table_bytes);
        self.delta_bytes.set(self.interim.borrow().delta_bytes);
        *self.base.borrow_mut() = Some(record);
        Ok(())
    }

    /// Makes the next checkpoint start a new segment. If it is a full one, the older segments are then
    /// deleted.
    pub(crate) fn close_checkpoint_segment(&self) {
        if let Some(segments) = &mut *self.checkpoints.borrow_mut()
            && let Some(writer) = segments.writer.take()
        {
            segments.old.push(writer.segment());
        }
    }

    /// Stops writing to the open checkpoint, map and relocation segments, and seals the latter two kinds.
    async fn close_open_segments(&self) -> Result<(), LaneError> {
        self.close_checkpoint_segment();
        let pages = self.pages.borrow_mut().take();
        if let Some(mut pages) = pages {
            self.finish_stream(&mut pages).await?;
            self.state().volatile_from = None;
            self.seal_stream(pages).await?;
        }
        let moved = std::mem::take(&mut *self.moved.borrow_mut());
        for stream in moved.into_iter().flatten() {
            self.seal_stream(stream).await?;
        }
        Ok(())
    }

    /// Returns the unsealed batch segments, with the durable length of each in bytes.
    pub(crate) fn open_streams(&self) -> Vec<(SegmentId, u32)> {
        let (pages, moved) = (self.pages.borrow(), self.moved.borrow());
        let written =
            pages.iter().chain(moved.iter().flatten()).map(crate::lane::io::batch_stream::Stream::durable);
        written.chain(self.unsealed_corrupt.borrow().iter().copied()).collect()
    }

    async fn save_all(
        &self,
        frozen: &Frozen,
        stream: &mut crate::lane::io::batch_stream::Stream<C>,
    ) -> Result<(), LaneError> {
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
        self.finish_stream(stream).await
    }

    /// Builds the checkpoint record for the barrier. All maps in `frozen` must have been saved.
    fn build_record(&self, frozen: &Frozen) -> Checkpoint {
        self.state().table.save();
        let lost = self.lost_segment_count();
        let interim = self.interim.borrow();
        let state = self.state();
        let member = |snapshot: SnapshotNumber, (volume, size_bytes, tree): &(VolumeNumber, u64, Tree)| {
            let member = state.snapshots.get(&snapshot).and_then(|snapshot| snapshot.volumes.get(volume));
            let (mapped, stored) = at_barrier(member.map(|member| member.space));
            // The snapshot cannot have been reclaimed since the barrier: the same task does both.
            let origin = member.and_then(|member| member.origin);
            let (volume, size_bytes) = (*volume, *size_bytes);
            SnapshotVolumeRecord { volume, size_bytes, origin, mapped, stored, root: root_of(tree) }
        };
        let snapshots = frozen.snapshots.iter().map(|snapshot| SnapshotRecord {
            number: snapshot.number,
            deleted: snapshot.deleted,
            volumes: snapshot.volumes.iter().map(|volume| member(snapshot.number, volume)).collect(),
        });
        let volumes = frozen.volumes.iter().map(|volume| {
            let (mapped, stored) = at_barrier(state.volumes.get(&volume.number).map(|volume| volume.space));
            let (number, id, size_bytes) = (volume.number, volume.id, volume.size_bytes);
            let (origin, root) = (volume.origin, root_of(&volume.tree));
            VolumeRecord { number, id, size_bytes, origin, mapped, stored, root }
        });
        let discarded = frozen.discarded.iter().map(|(volume, floor, birth, tree)| DiscardedVersionRecord {
            volume: *volume,
            floor: *floor,
            birth: *birth,
            root: root_of(tree),
        });
        Checkpoint {
            lane: self.id,
            // Set by `append_record`, which chooses the segment.
            segment: SegmentId(0),
            is_part: false,
            lists_in_parts: false,
            has_duplicate: true,
            lost,
            sequence: 0,
            epoch: self.epoch,
            position: interim.position,
            birth: frozen.birth,
            next_segment: self.segments.next_number(),
            pages_bytes: 0,
            next_volume: frozen.next_volume,
            compression: frozen.compression,
            restoring: frozen.restoring,
            fanout_bits: state.shape.bits() as u8,
            volumes: volumes.collect(),
            snapshots: snapshots.collect(),
            discarded: discarded.collect(),
            segments: state.table.sorted().into_iter().map(segment_record).collect(),
            reflinks: state.table.reflinks.at_barrier().collect(),
            thick: frozen.volumes.iter().filter(|volume| volume.thick).map(|volume| volume.number).collect(),
            open: self.open_streams(),
            earlier_deltas: interim.since.clone(),
            parts: Vec::new(),
            removed_segments: Vec::new(),
            delta: Vec::new(),
        }
    }

    /// Durably writes `record` under the next sequence number. Returns its address and its size in bytes.
    pub(crate) async fn write_record(
        &self,
        record: &mut Checkpoint,
    ) -> Result<(CheckpointAddress, usize), LaneError> {
        // Live counts are unreliable now. Refusing the checkpoint ensures that no segment is deleted.
        if let Some(what) = self.state().table.corruption() {
            return Err(LaneError::Corrupt(what.to_owned()));
        }
        let mut segments =
            self.checkpoints.borrow_mut().take().expect("only one checkpoint is written at a time");
        // Never reuse a sequence number: a failed write may still have reached a device intact.
        segments.sequence += 1;
        record.sequence = segments.sequence;
        let written = self.append_record(&mut segments, record).await;
        *self.checkpoints.borrow_mut() = Some(segments);
        written
    }

    /// Takes the checkpoint segments that the last checkpoint does not need, for deletion.
    fn take_obsolete_segments(&self) -> Vec<SegmentId> {
        let mut checkpoints = self.checkpoints.borrow_mut();
        let Some(segments) = &mut *checkpoints else { return Vec::new() };
        let needed: BTreeSet<_> = segments.needed().collect();
        segments.old.extract_if(.., |old| !needed.contains(old)).collect()
    }

    /// Appends `record` to the checkpoint segment, starting a new segment if it does not fit.
    async fn append_record(
        &self,
        segments: &mut CheckpointSegments<C>,
        record: &mut Checkpoint,
    ) -> Result<(CheckpointAddress, usize), LaneError> {
        record.segment = segments.writer.as_ref().map_or(SegmentId(0), SegmentWriter::segment);
        let mut bytes = record.encode();
        // Encoding a metadata delta takes milliseconds.
        yield_now().await;
        let len = bytes.len().next_multiple_of(self.segments.align_bytes() as usize);
        if len > self.segments.segment_bytes() as usize {
            return Err(LaneError::Corrupt(format!(
                "the checkpoint record takes {len} bytes without its lists, which exceeds the segment size"
            )));
        }
        // With 1 replica the record is written twice, to survive corruption of one copy: see
        // `recovery::find_checkpoint`.
        let has_duplicate =
            !self.segments.is_replicated() && 2 * len <= self.segments.segment_bytes() as usize;
        let is_encoded = std::mem::replace(&mut record.has_duplicate, has_duplicate) == has_duplicate;
        let needed_bytes = len * (1 + usize::from(has_duplicate));
        let fits =
            segments.writer.as_ref().is_some_and(|writer| writer.remaining_bytes() as usize >= needed_bytes);
        if !fits {
            let next = SegmentWriter::create(&self.segments, SegmentKind::Checkpoint, self.epoch).await?;
            record.segment = next.segment();
            if let Some(full) = segments.writer.replace(next) {
                segments.old.push(full.segment());
            }
        }
        if !fits || !is_encoded {
            bytes = record.encode();
        }
        let writer = segments.writer.as_mut().expect("a checkpoint segment is open");
        // Use a dedicated pool: all buffers are needed at once, however many there are.
        let pool = self.env.pool(PoolPlan { limits: [len.div_ceil(MAX_BYTES); CLASS_BYTES.len()] });
        let mut pieces = Vec::new();
        for start in (0..len).step_by(MAX_BYTES) {
            let piece_len = (len - start).min(MAX_BYTES);
            let mut piece = pool.alloc(piece_len).await;
            let some = &bytes[start.min(bytes.len())..(start + piece_len).min(bytes.len())];
            piece[..some.len()].copy_from_slice(some);
            piece[some.len()..].fill(0);
            pieces.push(piece.freeze());
            yield_now().await;
        }
        if has_duplicate {
            pieces.extend_from_within(..);
        }
        let offset = writer.append(&pieces).await?;
        Ok(((record.segment, offset), len))
    }

    /// Updates the in-memory state after the checkpoint has become durable.
    fn complete_checkpoint(&self, frozen: &Frozen) {
        let mut state = self.state();
        let barrier = state.frozen.expect("a checkpoint is running");
        let dead: Vec<_> = state.remove_dead_segments(frozen.position.segment);
        state.dead.extend(dead);
        state.finish_checkpoint(barrier);
        drop(state);
        // An interim checkpoint, if there was one, has already subtracted these bytes.
        if self.interim.borrow().since.is_empty() {
            self.shared.logged_bytes.set(self.shared.logged_bytes.get() - frozen.logged_bytes);
        }
    }

    /// Rolls back a failed checkpoint, so that the next one includes its changes.
    fn abort_checkpoint(&self, frozen: &Frozen) {
        let mut state = self.state();
        state.frozen = None;
        state.dirty_map_bytes += frozen.dirty_map_bytes;
        state.fold_counters();
        drop(state);
        // Some pages of the last full checkpoint may already have been superseded.
        self.invalidate_base();
    }

    /// Takes the dead segments for deletion; none while snapshot reclamation may still read their pages.
    fn take_dead_segments(&self) -> Vec<SegmentId> {
        let mut state = self.state();
        if state.is_reclaiming_snapshots() { Vec::new() } else { std::mem::take(&mut state.dead) }
    }
}

/// Returns the root of `tree`, which must have been saved.
fn root_of(tree: &Tree) -> Root {
    let page = tree.root().saved().expect("the map has been saved");
    Root { level: tree.level() as u8, page }
}

fn at_barrier(space: Option<Space>) -> (i64, i64) {
    space.map_or((0, 0), |space| (space.mapped.at_barrier(), space.stored.at_barrier()))
}

/// Builds the checkpoint entry of a segment. Relocation targets are listed only if the segment has live data
/// now or had some at the last full checkpoint, because an unreferenced target may be deleted as soon as the
/// checkpoint is durable.
pub(crate) fn segment_record((id, segment): (SegmentId, &Segment)) -> SegmentRecord {
    let is_referenced = segment.saved > 0 || segment.live.now() > 0;
    SegmentRecord {
        id,
        kind: segment.kind,
        targets: match &segment.location {
            Location::OwnChunks => None,
            Location::Relocated { targets, .. } if is_referenced => {
                Some(targets.iter().map(|(target, _)| *target).collect())
            }
            Location::Relocated { .. } => Some(Vec::new()),
        },
        sealed: segment.sealed,
        birth: segment.birth,
        live: segment.saved,
    }
}

/// Returns the relocation targets of all segments that had live data at the last full checkpoint's barrier.
pub(crate) fn targets_of_live(state: &LaneState) -> BTreeSet<SegmentId> {
    let live = state.table.all().filter(|(_, segment)| segment.saved > 0);
    let relocated = live.filter_map(|(_, segment)| match &segment.location {
        Location::OwnChunks => None,
        Location::Relocated { targets, .. } => Some(targets.iter().map(|(target, _)| *target)),
    });
    relocated.flatten().collect()
}
