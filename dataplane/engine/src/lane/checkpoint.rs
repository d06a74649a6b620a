//! Checkpoints: the state from which a lane is recovered by replaying the log after it.
//!
//! 1. *Cut.* In one step, without waiting: the log's position, a reference to each map's root, a new generation.
//!    Writers go on; they copy what the checkpoint holds before they change it.
//! 2. *Pages.* What is not saved of the maps is written, snapshots before the volumes, leaves before what refers to them.
//! 3. *State.* Everything else is written as one record, after all pages are durable. This is the moment at which the
//!    checkpoint exists.
//! 4. *Space.* Segments of which nothing was live at the cut are deleted.
//!
//! Most checkpoints amend the last one that was made like this: see [`super::amend`].

use std::collections::BTreeSet;

use ashlar_env::Env;
use ashlar_env::buf::{CLASS_BYTES, MAX_BYTES, PoolPlan};
use ashlar_env::spawn::yield_now;
use ashlar_env::units::VolumeId;

use crate::chunks::Chunks;
use crate::ids::{GRANULE_BYTES, SegmentId, SegmentKind};
use crate::log::Position;
use crate::map::save::unsaved;
use crate::map::{Address, Tree};
use crate::segment::SegmentWriter;

use super::core::{Core, SnapshotNumber, Space, VolumeNumber};
use super::meanwhile::Meanwhile;
use super::pack::Compression;
use super::state::{HeldState, LeavingState, Root, SegmentState, SnapshotState, Spot, State, VolumeState};
use super::table::{Place as DataPlace, Segment};
use super::{Inner, LaneError};

/// The segment that checkpoints are appended to.
pub(super) struct Place<C: Chunks> {
    pub writer: Option<SegmentWriter<C>>,
    /// Segments with older checkpoints, to be deleted after the next.
    pub old: Vec<SegmentId>,
    /// The number of the last one that was begun.
    pub sequence: u64,
    /// The last whole one, and the parts that it needs itself.
    pub parts: Vec<Spot>,
    /// Those that amend it, with what the log said.
    pub amending: Vec<Spot>,
}

impl<C: Chunks> Place<C> {
    /// No checkpoints but those in `old`, with numbers up to `sequence`.
    pub const fn after(sequence: u64, old: Vec<SegmentId>) -> Self {
        Self { writer: None, old, sequence, parts: Vec::new(), amending: Vec::new() }
    }

    /// The segments of what the next checkpoint needs if it amends the last whole one.
    pub fn needed(&self) -> impl Iterator<Item = SegmentId> {
        self.parts.iter().chain(&self.amending).map(|(segment, _)| *segment)
    }
}

/// A volume at a cut.
struct FrozenVolume {
    number: VolumeNumber,
    id: VolumeId,
    size_bytes: u64,
    origin: Option<(SnapshotNumber, VolumeNumber)>,
    thick: bool,
    tree: Tree,
}

/// A snapshot at a cut.
struct FrozenSnapshot {
    number: SnapshotNumber,
    leaving: bool,
    /// What it holds: volume, size in bytes, map.
    volumes: Vec<(VolumeNumber, u64, Tree)>,
}

/// A lane at a cut.
struct Frozen {
    position: Position,
    birth: u32,
    restoring: bool,
    compression: Compression,
    next_volume: VolumeNumber,
    volumes: Vec<FrozenVolume>,
    snapshots: Vec<FrozenSnapshot>,
    /// Volume, floor, birth, map.
    leaving: Vec<(VolumeNumber, u32, u32, Tree)>,
    /// Versions that leaving snapshots are compared with, oldest first: birth at that time, generation, volume, map.
    heads: Vec<(u32, u64, VolumeNumber, Tree)>,
    logged_bytes: u64,
    unsaved_bytes: u64,
}

impl Frozen {
    /// Returns all maps of the cut.
    fn trees(&self) -> impl Iterator<Item = &Tree> {
        let held = self.snapshots.iter().flat_map(|snapshot| &snapshot.volumes).map(|(.., tree)| tree);
        let heads = self.heads.iter().map(|(.., tree)| tree);
        let leaving = self.leaving.iter().map(|(.., tree)| tree);
        let volumes = self.volumes.iter().map(|volume| &volume.tree);
        held.chain(heads).chain(leaving).chain(volumes)
    }

    /// Parts of maps that are to be saved.
    fn steps(&self) -> usize {
        self.trees().map(|tree| unsaved(tree).get(1).map_or(0, Vec::len)).sum()
    }
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Makes a checkpoint of all that is applied now. Ready when durable.
    pub(super) async fn checkpoint(&self) -> Result<(), LaneError> {
        // Recovery may begin in the segment of this position, and the cut follows in the same step.
        let position = self.log().settled().await?;
        let frozen = self.freeze(position);
        // For those who wait for room: what changes from here on is saved by the next one.
        self.worked.notify();
        // What it frees can be had only at its end.
        let may_log = self.may_log_meanwhile(frozen.logged_bytes).min(self.free_bytes() / 2);
        let is_alone = self.pace.begin_checkpoint(may_log, frozen.steps());
        let written = self.write_checkpoint(&frozen).await;
        self.has_no_room.set(written == Err(LaneError::Full));
        match &written {
            Ok(()) => {
                self.thaw(&frozen);
                self.adjust_promise(false).await;
                self.activity.note(|activity| activity.checkpoints += 1);
            }
            Err(_) => {
                self.give_up(&frozen);
                self.activity.note(|activity| activity.given_up += 1);
            }
        }
        if is_alone {
            self.pace.end();
        }
        self.worked.notify();
        self.spare_all().await;
        let begins = frozen.position.segment;
        drop(frozen);
        written?;
        self.settle_space(begins).await
    }

    /// Deletes what only checkpoints before the last need. `begins`: where recovery begins in the log.
    pub(super) async fn settle_space(&self, begins: SegmentId) -> Result<(), LaneError> {
        if !self.commit_checkpoint(begins).await {
            // An older checkpoint may be taken for the newest yet: what it needs stays.
            return Ok(());
        }
        self.core().reclaimed_uncommitted = None;
        self.is_settled.set(true);
        self.is_readdressing.set(false);
        let mut unneeded = self.take_old();
        let dead = self.take_dead();
        let gained_bytes = dead.len() as i64 * i64::from(self.segments.segment_bytes());
        unneeded.extend(dead);
        // Any of them may be there yet after a crash: no checkpoint that counts names them.
        self.segments.delete_all(unneeded, self.epoch).await?;
        self.note_gain(gained_bytes);
        Ok(())
    }

    fn freeze(&self, mut position: Position) -> Frozen {
        if self.config.planted.position_ahead {
            position.sequence += 1;
        }
        let mut core = self.core();
        core.frozen = Some(core.generation);
        core.frozen_at =
            Address { segment: position.segment, position: position.offset / GRANULE_BYTES as u32 };
        core.generation += 1;
        let unsaved_bytes = std::mem::take(&mut core.unsaved_bytes);
        let before = self.shared.digest.borrow_mut().begin();
        *self.meanwhile.borrow_mut() = Meanwhile::after(position, before);
        let core = &*core;
        let volumes = core.volumes.iter().map(|(&number, volume)| FrozenVolume {
            number,
            id: volume.id,
            size_bytes: volume.size_bytes,
            origin: volume.origin,
            thick: volume.thick.is_some(),
            tree: volume.tree.clone(),
        });
        let snapshots = core.snapshots.iter().map(|(&number, snapshot)| {
            let held =
                snapshot.volumes.iter().map(|(&volume, held)| (volume, held.size_bytes, held.tree.clone()));
            FrozenSnapshot { number, leaving: snapshot.is_deleted(), volumes: held.collect() }
        });
        let leaving = core
            .leaving
            .iter()
            .map(|version| (version.volume, core.floor_of(version), version.birth, version.tree.clone()))
            .collect();
        let departures = core.snapshots.values().filter_map(|snapshot| snapshot.departure());
        let heads = departures.flat_map(|departure| {
            let head = |(number, tree): (&VolumeNumber, &Tree)| {
                (departure.birth, departure.generation, *number, tree.clone())
            };
            departure.heads.iter().map(head)
        });
        let mut heads: Vec<_> = heads.collect();
        heads.sort_by_key(|(birth, generation, ..)| (*birth, *generation));
        Frozen {
            position,
            birth: core.birth,
            restoring: core.restoring,
            compression: core.compression,
            next_volume: core.next_volume,
            volumes: volumes.collect(),
            snapshots: snapshots.collect(),
            leaving,
            heads,
            logged_bytes: self.shared.logged_bytes.get(),
            unsaved_bytes,
        }
    }

    async fn write_checkpoint(&self, frozen: &Frozen) -> Result<(), LaneError> {
        if self.renew.take() {
            self.leave_segments().await?;
        }
        let taken = self.pages.borrow_mut().take();
        let mut stream = match taken {
            Some(stream) => stream,
            // An idle lane takes no slot for pages. A new one does, while its space is reserved.
            None if !frozen.volumes.is_empty()
                && frozen.trees().all(|tree| tree.root().saved().is_some()) =>
            {
                return self.write_whole(self.state(frozen)).await;
            }
            None => self.stream(SegmentKind::Map).await?,
        };
        self.core().volatile_from.get_or_insert(stream.end());
        let saved = self.save_all(frozen, &mut stream).await;
        if saved.is_ok() {
            self.core().volatile_from = None;
        }
        *self.pages.borrow_mut() = Some(stream);
        saved?;
        let state = self.state(frozen);
        self.write_whole(state).await
    }

    /// Writes a whole checkpoint durably, after what does not fit its record.
    async fn write_whole(&self, mut state: State) -> Result<(), LaneError> {
        let bytes_max = self.config.table_bytes_max.min(self.segments.segment_bytes() as usize / 4);
        for mut part in state.divide(bytes_max) {
            let (spot, _) = self.write_state(&mut part).await?;
            state.parts.push(spot);
        }
        let table_bytes: usize = state.segments.iter().map(SegmentState::bytes).sum();
        let (spot, bytes) = self.write_state(&mut state).await?;
        state.segments = Vec::new();
        state.parts.push(spot);
        if let Some(place) = &mut *self.checkpoints.borrow_mut() {
            place.parts.clone_from(&state.parts);
            place.amending.clone_from(&state.earlier);
        }
        self.base_bytes.set(bytes - table_bytes);
        self.digested_bytes.set(self.meanwhile.borrow().digest_bytes);
        *self.base.borrow_mut() = Some(state);
        Ok(())
    }

    /// Has the next checkpoint begin a segment of its own; those before go with it, if it is a whole one.
    pub(super) fn leave_checkpoints(&self) {
        if let Some(place) = &mut *self.checkpoints.borrow_mut()
            && let Some(writer) = place.writer.take()
        {
            place.old.push(writer.segment());
        }
    }

    /// Writes nothing more to the segments that were being written.
    async fn leave_segments(&self) -> Result<(), LaneError> {
        self.leave_checkpoints();
        let pages = self.pages.borrow_mut().take();
        if let Some(mut pages) = pages {
            self.finish_stream(&mut pages).await?;
            self.core().volatile_from = None;
            self.seal_stream(pages).await?;
        }
        let moved = std::mem::take(&mut *self.moved.borrow_mut());
        for stream in moved.into_iter().flatten() {
            self.seal_stream(stream).await?;
        }
        Ok(())
    }

    /// The segments of batches that are not sealed, and how many bytes of each are durable.
    pub(super) fn open_streams(&self) -> Vec<(SegmentId, u32)> {
        let (pages, moved) = (self.pages.borrow(), self.moved.borrow());
        let written = pages.iter().chain(moved.iter().flatten()).map(super::stream::Stream::durable);
        written.chain(self.left_open.borrow().iter().copied()).collect()
    }

    async fn save_all(
        &self,
        frozen: &Frozen,
        stream: &mut super::stream::Stream<C>,
    ) -> Result<(), LaneError> {
        // The versions of a node in the order of their making: each page gives way to the next.
        let mut heads = frozen.heads.iter().peekable();
        for snapshot in &frozen.snapshots {
            while let Some((_, _, number, tree)) = heads.next_if(|(birth, ..)| *birth <= snapshot.number) {
                self.save(*number, tree, stream).await?;
            }
            for (number, _, tree) in &snapshot.volumes {
                self.save(*number, tree, stream).await?;
            }
        }
        for (_, _, number, tree) in heads {
            self.save(*number, tree, stream).await?;
        }
        for (number, _, _, tree) in &frozen.leaving {
            self.save(*number, tree, stream).await?;
        }
        for volume in &frozen.volumes {
            self.save(volume.number, &volume.tree, stream).await?;
        }
        self.finish_stream(stream).await
    }

    /// The state at the cut, once all of it is saved.
    fn state(&self, frozen: &Frozen) -> State {
        self.core().table.save();
        let lost = self.lost_now();
        let meanwhile = self.meanwhile.borrow();
        let core = self.core();
        let held = |snapshot: SnapshotNumber, (volume, size_bytes, tree): &(VolumeNumber, u64, Tree)| {
            let held = core.snapshots.get(&snapshot).and_then(|snapshot| snapshot.volumes.get(volume));
            let (mapped, stored) = at_cut(held.map(|held| held.space));
            // A snapshot that was let go of meanwhile cannot be: one task does both.
            let origin = held.and_then(|held| held.origin);
            let (volume, size_bytes) = (*volume, *size_bytes);
            HeldState { volume, size_bytes, origin, mapped, stored, root: root_of(tree) }
        };
        let snapshots = frozen.snapshots.iter().map(|snapshot| SnapshotState {
            number: snapshot.number,
            leaving: snapshot.leaving,
            volumes: snapshot.volumes.iter().map(|volume| held(snapshot.number, volume)).collect(),
        });
        let volumes = frozen.volumes.iter().map(|volume| {
            let (mapped, stored) = at_cut(core.volumes.get(&volume.number).map(|volume| volume.space));
            let (number, id, size_bytes) = (volume.number, volume.id, volume.size_bytes);
            let (origin, root) = (volume.origin, root_of(&volume.tree));
            VolumeState { number, id, size_bytes, origin, mapped, stored, root }
        });
        let leaving = frozen.leaving.iter().map(|(volume, floor, birth, tree)| LeavingState {
            volume: *volume,
            floor: *floor,
            birth: *birth,
            root: root_of(tree),
        });
        State {
            lane: self.id,
            // Known once there is room for it.
            segment: SegmentId(0),
            is_part: false,
            lists_apart: false,
            has_twin: true,
            lost,
            sequence: 0,
            epoch: self.epoch,
            position: meanwhile.position,
            birth: frozen.birth,
            next_segment: self.segments.next_number(),
            pages_bytes: 0,
            next_volume: frozen.next_volume,
            compression: frozen.compression,
            restoring: frozen.restoring,
            fanout_bits: core.shape.bits() as u8,
            volumes: volumes.collect(),
            snapshots: snapshots.collect(),
            leaving: leaving.collect(),
            segments: core.table.sorted().into_iter().map(segment_state).collect(),
            shared: core.table.shared.at_cut().collect(),
            thick: frozen.volumes.iter().filter(|volume| volume.thick).map(|volume| volume.number).collect(),
            open: self.open_streams(),
            earlier: meanwhile.since.clone(),
            parts: Vec::new(),
            gone: Vec::new(),
            digest: Vec::new(),
        }
    }

    /// Writes `state` durably, under the next number; where it lies, and how many bytes it takes.
    pub(super) async fn write_state(&self, state: &mut State) -> Result<(Spot, usize), LaneError> {
        // Without another checkpoint nothing is deleted.
        if let Some(what) = self.core().table.damage() {
            return Err(LaneError::Damaged(what.to_owned()));
        }
        let mut place = self.checkpoints.borrow_mut().take().expect("one checkpoint at a time");
        // What failed may be whole on a device all the same: no other has its number.
        place.sequence += 1;
        state.sequence = place.sequence;
        let written = self.append_state(&mut place, state).await;
        *self.checkpoints.borrow_mut() = Some(place);
        written
    }

    /// The segments of checkpoints that the last one does not need, to be deleted.
    fn take_old(&self) -> Vec<SegmentId> {
        let mut checkpoints = self.checkpoints.borrow_mut();
        let Some(place) = &mut *checkpoints else { return Vec::new() };
        let needed: BTreeSet<_> = place.needed().collect();
        place.old.extract_if(.., |old| !needed.contains(old)).collect()
    }

    /// Appends `state` to the segment of checkpoints.
    async fn append_state(
        &self,
        place: &mut Place<C>,
        state: &mut State,
    ) -> Result<(Spot, usize), LaneError> {
        state.segment = place.writer.as_ref().map_or(SegmentId(0), SegmentWriter::segment);
        let mut bytes = state.encode();
        // With a digest it takes milliseconds.
        yield_now().await;
        let len = bytes.len().next_multiple_of(self.segments.align_bytes() as usize);
        if len > self.segments.segment_bytes() as usize {
            return Err(LaneError::Damaged(format!(
                "what the lane's state takes beside its lists, {len} bytes, is more than a segment holds"
            )));
        }
        // See `find`.
        let has_twin = !self.segments.is_replicated() && 2 * len <= self.segments.segment_bytes() as usize;
        let is_known = std::mem::replace(&mut state.has_twin, has_twin) == has_twin;
        let room = len * (1 + usize::from(has_twin));
        let fits = place.writer.as_ref().is_some_and(|writer| writer.room() as usize >= room);
        if !fits {
            let next = SegmentWriter::create(&self.segments, SegmentKind::Checkpoint, self.epoch).await?;
            state.segment = next.segment();
            if let Some(full) = place.writer.replace(next) {
                place.old.push(full.segment());
            }
        }
        if !fits || !is_known {
            bytes = state.encode();
        }
        let writer = place.writer.as_mut().expect("made above");
        // All of them are needed at once, however many that is.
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
        if has_twin {
            pieces.extend_from_within(..);
        }
        let offset = writer.append(&pieces).await?;
        Ok(((state.segment, offset), len))
    }

    /// The checkpoint is durable.
    fn thaw(&self, frozen: &Frozen) {
        let mut core = self.core();
        let cut = core.frozen.expect("a checkpoint runs");
        let dead: Vec<_> = core.dead_at_cut(frozen.position.segment);
        core.dead.extend(dead);
        core.settle(cut);
        drop(core);
        // Others have it if there were any since.
        if self.meanwhile.borrow().since.is_empty() {
            self.shared.logged_bytes.set(self.shared.logged_bytes.get() - frozen.logged_bytes);
        }
    }

    /// The checkpoint was not made; the next one sees what this one would have.
    fn give_up(&self, frozen: &Frozen) {
        let mut core = self.core();
        core.frozen = None;
        core.unsaved_bytes += frozen.unsaved_bytes;
        core.settle_counts();
        drop(core);
        // Some pages may have given way to others already.
        self.forget_base();
    }

    /// Takes the dead segments for deletion; none while snapshot reclamation may still read their pages.
    fn take_dead(&self) -> Vec<SegmentId> {
        let mut core = self.core();
        if core.is_reclaiming_snapshots() { Vec::new() } else { std::mem::take(&mut core.dead) }
    }
}

/// Where `tree`, which is saved, has its root.
fn root_of(tree: &Tree) -> Root {
    let page = tree.root().saved().expect("all of it has been saved");
    Root { level: tree.level() as u8, page }
}

fn at_cut(space: Option<Space>) -> (i64, i64) {
    space.map_or((0, 0), |space| (space.mapped.at_cut(), space.stored.at_cut()))
}

/// A segment as checkpoints have it: with its hosts as long as something of it is live or was at the last whole one, for what nobody
/// names may be deleted as soon as the checkpoint is durable.
pub(super) fn segment_state((id, segment): (SegmentId, &Segment)) -> SegmentState {
    let is_named = segment.saved > 0 || segment.live.now() > 0;
    SegmentState {
        id,
        kind: segment.kind,
        hosts: match &segment.place {
            DataPlace::Here => None,
            DataPlace::Hosted { parts, .. } if is_named => {
                Some(parts.iter().map(|(host, _)| *host).collect())
            }
            DataPlace::Hosted { .. } => Some(Vec::new()),
        },
        sealed: segment.sealed,
        birth: segment.birth,
        live: segment.saved,
    }
}

/// The segments that hold what others held of which something was live at the cut of the last whole checkpoint.
pub(super) fn hosts_of_live(core: &Core) -> BTreeSet<SegmentId> {
    let live = core.table.all().filter(|(_, segment)| segment.saved > 0);
    let hosted = live.filter_map(|(_, segment)| match &segment.place {
        DataPlace::Here => None,
        DataPlace::Hosted { parts, .. } => Some(parts.iter().map(|(host, _)| *host)),
    });
    hosted.flatten().collect()
}
