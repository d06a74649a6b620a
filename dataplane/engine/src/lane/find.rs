//! Finding checkpoints again.
//!
//! Where a lane has one copy only, each checkpoint is written twice, the second right behind the first: else damage to the
//! newest would look like the end of the list, an older one would be taken, and what it needs is gone. So where no checkpoint
//! can be read, its twin is looked for. One that takes more than half a segment has none.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_env::Env;
use ashlar_env::buf::{BufPool, MAX_BYTES, PoolPlan};

use crate::chunks::{Chunk, Chunks, StoreError};
use crate::ids::{SegmentId, SegmentKind};
use crate::log::CheckpointMin;
use crate::salvage::read_around;
use crate::segment::{Replica, Segments, ShardSet};

use super::checkpoint::hosts_of_live;
use super::core::Core;
use super::state::{Spot, State};
use super::{Inner, LaneError};

/// How far a twin is looked for at least, in bytes, where nothing tells the length of the checkpoint: a start does so once for
/// each lane, behind its last checkpoint.
const SEARCHED_BYTES: usize = 1 << 20;

/// Why there is no checkpoint to go on with.
enum Trouble {
    Store(StoreError),
    Newer,
}

impl From<StoreError> for Trouble {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl From<Trouble> for LaneError {
    fn from(trouble: Trouble) -> Self {
        match trouble {
            Trouble::Store(error) => error.into(),
            Trouble::Newer => {
                Self::Damaged("a newer version of Ashlar has written its checkpoint; run that one".into())
            }
        }
    }
}

/// What was found in the segments that hold checkpoints.
pub(super) struct Found {
    /// The newest whole checkpoint.
    pub state: State,
    /// Whether a newer one was begun: a crash came before it was whole, or it is damaged.
    pub is_torn: bool,
    /// The segments.
    pub places: Vec<SegmentId>,
    /// The stores that have the segment of the newest without that: their devices failed, or a crash came first.
    pub behind: ShardSet,
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Refuses a checkpoint that was not the newest, once its maps were to be `applied`: a newer one is not whole, and segments are gone
    /// that this one needs. With one copy nothing is deleted before a checkpoint is durable that does not need it.
    pub(super) fn refuse_older(
        &self,
        found: &Found,
        applied: Result<(), LaneError>,
    ) -> Result<(), LaneError> {
        if !found.is_torn || self.segments.is_replicated() {
            return applied;
        }
        // Where a host is gone nobody knows any more what lay in it: what the checkpoint says of it counts.
        let with_guests = found.state.segments.iter().filter(|segment| segment.live > 0);
        let hosts = with_guests.flat_map(|segment| segment.hosts.iter().flatten().copied());
        let is_whole = || {
            self.lost(|_| hosts.collect()) <= found.state.lost
                && self.has_log_from(found.state.position.segment)
        };
        match applied {
            Ok(()) if is_whole() => return Ok(()),
            Ok(()) | Err(LaneError::Store(StoreError::NotFound)) => {}
            failed => return failed,
        }
        Err(LaneError::Damaged(format!(
            "a checkpoint after number {} cannot be read, and what that one needs is gone. Nothing was changed",
            found.state.sequence
        )))
    }

    /// Whether all segments of the log from `segment` on are there, as far as each names the next.
    fn has_log_from(&self, mut segment: SegmentId) -> bool {
        let all = self.segments.list();
        let log = all.iter().filter(|(_, stat)| stat.id.kind == SegmentKind::Log);
        let seals: BTreeMap<_, _> = log.map(|(_, stat)| (stat.id.segment, stat.sealed)).collect();
        while let Some(seal) = seals.get(&segment) {
            match seal.and_then(|seal| seal.next).filter(|next| *next > segment) {
                Some(next) => segment = next,
                None => return true,
            }
        }
        false
    }

    /// How many segments in which something is live, or that are among `hosts`, are on no store, [`u16::MAX`] at most. Not counted
    /// where there are several copies: what counts there is known otherwise.
    fn lost(&self, hosts: impl FnOnce(&Core) -> BTreeSet<SegmentId>) -> u16 {
        if self.segments.is_replicated() { 0 } else { self.needed(&self.without_chunk(), hosts) }
    }

    /// The same for the next checkpoint.
    pub(super) fn lost_now(&self) -> u16 {
        if self.segments.is_replicated() {
            return 0;
        }
        let mut lost = self.lost.take().unwrap_or_else(|| self.without_chunk());
        lost.retain(|id| self.core().table.is_here(*id));
        let needed = self.needed(&lost, hosts_of_live);
        self.lost.replace(Some(lost));
        needed
    }

    fn without_chunk(&self) -> Vec<SegmentId> {
        let core = self.core();
        let is_there =
            |id: SegmentId, kind| self.segments.store(0).stat(self.segments.find(id, kind, 0)).is_some();
        let gone =
            core.table.all().filter(|(id, segment)| core.table.is_here(*id) && !is_there(*id, segment.kind));
        gone.map(|(id, _)| id).collect()
    }

    fn needed(&self, lost: &[SegmentId], hosts: impl FnOnce(&Core) -> BTreeSet<SegmentId>) -> u16 {
        if lost.is_empty() {
            return 0;
        }
        let core = self.core();
        let hosts = hosts(&core);
        let is_needed = |id: &&SegmentId| !core.table.is_empty(**id) || hosts.contains(id);
        lost.iter().filter(is_needed).count().try_into().unwrap_or(u16::MAX)
    }
}

/// The last whole checkpoint of a segment, and the highest number of what was begun there.
#[derive(Default)]
struct Last {
    state: Option<State>,
    begun: u64,
}

/// Returns true if `state` was never committed and a later epoch has since recovered from an older
/// checkpoint. That recovery may have deleted segments that `state` refers to.
fn is_abandoned(state: &State, committed: Option<CheckpointMin>) -> bool {
    committed.is_some_and(|committed| state.sequence > committed.sequence && state.epoch < committed.epoch)
}

/// Finds the newest valid checkpoint. `committed` is the coordinator's record of the lane.
///
/// # Errors
/// [`LaneError::Damaged`] where there is none; what a store says that might have the newest.
pub(super) async fn newest<C: Chunks>(
    segments: &Segments<C>,
    committed: Option<CheckpointMin>,
) -> Result<Found, LaneError> {
    let mut found = Last::default();
    let (mut places, mut ends) = (BTreeSet::new(), Vec::new());
    for (shard, stat) in segments.list() {
        if stat.id.kind != SegmentKind::Checkpoint {
            continue;
        }
        places.insert(stat.id.segment);
        let Some(chunk) = segments.store(shard).open(stat.id) else { continue };
        let list = List { segments, segment: stat.id.segment, chunk: &chunk };
        let last = match list.last(committed).await {
            Ok(last) => last,
            // Another replica has it.
            Err(Trouble::Store(_)) if segments.is_replicated() => Last::default(),
            // It might be the newest: what only an older one needs is gone.
            Err(error) => return Err(error.into()),
        };
        let sequence = |last: &Last| last.state.as_ref().map(|state| state.sequence);
        ends.push((stat.id.segment, shard, sequence(&last)));
        let begun = found.begun.max(last.begun);
        if sequence(&last) > sequence(&found) {
            found = last;
        }
        found.begun = begun;
    }
    for &place in &places {
        segments.open(place, SegmentKind::Checkpoint, segments.all());
    }
    let Last { state: Some(mut state), begun } = found else {
        return Err(LaneError::Damaged("there is no whole checkpoint of the group on this node".into()));
    };
    let mut parts = Vec::new();
    for spot in &state.parts {
        parts.push(state_at(segments, *spot).await?);
    }
    state.join(parts);
    let is_behind = |(segment, _, last): &&(SegmentId, u8, Option<u64>)| {
        *segment == state.segment && *last != Some(state.sequence)
    };
    let behind = ends.iter().filter(is_behind).map(|(_, shard, _)| *shard).collect();
    Ok(Found { is_torn: begun > state.sequence, state, places: places.into_iter().collect(), behind })
}

/// The digests of the checkpoints that `state` needs, and its own, in order.
pub(super) async fn digests_of<C: Chunks>(
    segments: &Segments<C>,
    state: &State,
) -> Result<Vec<Vec<u8>>, LaneError> {
    let mut all = Vec::new();
    for spot in &state.earlier {
        all.push(state_at(segments, *spot).await?.digest);
    }
    all.push(state.digest.clone());
    Ok(all)
}

/// The checkpoint at `spot`, which another needs, from any replica that has it.
async fn state_at<C: Chunks>(segments: &Segments<C>, spot: Spot) -> Result<State, LaneError> {
    let (segment, at) = spot;
    for Replica { chunk, .. } in segments.replicas(segment) {
        let list = List { segments, segment, chunk: &chunk };
        if let Ok(Seen::Whole(state, _)) = list.one_of_two(at as usize, 0).await {
            return Ok(*state);
        }
    }
    Err(part_lost(spot))
}

fn part_lost((segment, at): Spot) -> LaneError {
    LaneError::Damaged(format!("a part of the checkpoint, in segment {} at byte {at}", segment.0))
}

/// What is at a place where a checkpoint may be.
enum Seen {
    /// A checkpoint, and where the next may begin.
    Whole(Box<State>, usize),
    /// One with this number that is not whole, nor is its twin.
    Begun(u64),
    Nothing,
}

/// A segment's list of checkpoints, as one chunk has it.
struct List<'a, C: Chunks> {
    segments: &'a Segments<C>,
    segment: SegmentId,
    chunk: &'a C::Chunk,
}

impl<C: Chunks> List<'_, C> {
    async fn last(&self, committed: Option<CheckpointMin>) -> Result<Last, Trouble> {
        let mut last = Last::default();
        let (mut at, mut len) = (0, 0);
        loop {
            match self.one_of_two(at, len).await? {
                Seen::Whole(state, end) => {
                    last.begun = last.begun.max(state.sequence);
                    if !state.is_part && !is_abandoned(&state, committed) {
                        last.state = Some(*state);
                    }
                    (at, len) = (end, end - at);
                }
                Seen::Begun(sequence) => {
                    last.begun = last.begun.max(sequence);
                    return Ok(last);
                }
                Seen::Nothing => return Ok(last),
            }
        }
    }

    /// The checkpoint at byte `at`, or its twin where that cannot be read. `len`: what the one before took, in bytes.
    async fn one_of_two(&self, at: usize, len: usize) -> Result<Seen, Trouble> {
        let mut first = self.checkpoint_at(at).await;
        if !self.segments.is_replicated() && matches!(first, Ok(None) | Err(Trouble::Store(_))) {
            // The device may have given something else, once. Where nothing is found an older one is taken.
            first = self.checkpoint_at(at).await;
        }
        if let Ok(Some((state, len))) = first {
            let end = at + len * (1 + usize::from(state.has_twin));
            return Ok(Seen::Whole(Box::new(state), end));
        }
        if matches!(first, Err(Trouble::Newer)) {
            return Err(Trouble::Newer);
        }
        if self.segments.is_replicated() {
            return first.map(|_| Seen::Nothing);
        }
        if let Some(twin) = self.twin_behind(at).await {
            return Ok(twin);
        }
        match self.twin_of(at, len).await? {
            whole @ Seen::Whole(..) => Ok(whole),
            // What is behind something that cannot be read does not tell what that was.
            seen => first.map(|_| seen),
        }
    }

    /// The twin of what begins at byte `at` where that still tells its own length.
    async fn twin_behind(&self, at: usize) -> Option<Seen> {
        let align = self.segments.align_bytes() as usize;
        if at + align > self.segments.segment_bytes() as usize {
            return None;
        }
        let page = read(self.chunk, at, align).await.ok()?;
        let start = at + State::length(&page)?.next_multiple_of(align);
        let (state, len) = self.checkpoint_at(start).await.ok()??;
        (state.has_twin && start == at + len).then(|| Seen::Whole(Box::new(state), start + len))
    }

    /// Looks for the twin of what begins at byte `at`: a checkpoint that is as long as it is far from there.
    async fn twin_of(&self, at: usize, len: usize) -> Result<Seen, Trouble> {
        let align = self.segments.align_bytes() as usize;
        let end = (at + SEARCHED_BYTES + 2 * len).min(self.segments.segment_bytes() as usize) / align * align;
        let pool = BufPool::on_heap(PoolPlan { limits: [1; 5] });
        let (mut from, mut seen) = (at, Seen::Nothing);
        while from < end {
            let len = (end - from).min(MAX_BYTES);
            // A part that cannot be read is passed over.
            let mut bytes = Vec::with_capacity(len);
            read_around(self.chunk, &pool, (from as u32, len as u32), align as u32, &mut bytes).await?;
            for (page, nth) in bytes.chunks_exact(align).zip(0..) {
                let Some(own_len) = State::length(page).filter(|_| self.is_own(page)) else { continue };
                let start = from + nth * align;
                if start > at && start - at == own_len.next_multiple_of(align) {
                    match self.checkpoint_at(start).await {
                        Ok(Some((state, len))) => return Ok(Seen::Whole(Box::new(state), start + len)),
                        // It is whole, and an older one must not be taken in its place.
                        Err(Trouble::Newer) => return Err(Trouble::Newer),
                        _ => {}
                    }
                }
                seen = State::sequence(page).map_or(seen, Seen::Begun);
            }
            from += len;
        }
        Ok(seen)
    }

    /// The checkpoint at byte `at`, and what it takes there in bytes; `None` where there is none.
    async fn checkpoint_at(&self, at: usize) -> Result<Option<(State, usize)>, Trouble> {
        let (align, limit) = (self.segments.align_bytes() as usize, self.segments.segment_bytes() as usize);
        if at + align > limit {
            return Ok(None);
        }
        let Some(len) = State::length(&read(self.chunk, at, align).await?) else { return Ok(None) };
        let len = len.next_multiple_of(align);
        if at + len > limit {
            return Ok(None);
        }
        let bytes = read(self.chunk, at, len).await?;
        if !self.is_own(&bytes) {
            return Ok(None);
        }
        if State::is_newer(&bytes) {
            return Err(Trouble::Newer);
        }
        Ok(State::decode(&bytes).map(|state| (state, len)))
    }

    /// Whether a checkpoint belongs here: what follows the last one may be from an earlier life of the slot.
    fn is_own(&self, bytes: &[u8]) -> bool {
        State::place(bytes) == Some((self.segments.lane(), self.segment))
    }
}

/// Bytes of a chunk.
async fn read<K: Chunk>(chunk: &K, at: usize, len: usize) -> Result<Vec<u8>, StoreError> {
    let pool = BufPool::on_heap(PoolPlan { limits: [1; 5] });
    let mut bytes = Vec::with_capacity(len);
    while bytes.len() < len {
        let piece = pool.alloc((len - bytes.len()).min(MAX_BYTES)).await;
        bytes.extend_from_slice(&chunk.read((at + bytes.len()) as u32, piece).await?);
    }
    Ok(bytes)
}
