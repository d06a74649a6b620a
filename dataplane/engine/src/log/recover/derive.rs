//! Derives the course of the log from its chunks, for a coordinator whose decisions are in [doubt](crate::log::Doubt).
//!
//! A *link* says that a segment ends at some record, and that the log continues in another. A seal is one, and so is
//! a *next* record, a known decision, and the first record of a segment, which names its predecessor. Links contradict
//! each other where a writer or a recovery has overruled an earlier one. It then went on to a new segment, and segment
//! numbers only grow. So the log is the path to the highest segment that links lead to.

use std::collections::{BTreeMap, BTreeSet};

use super::scan::{Chain, Scan};
use super::walk::WalkedSegment;
use super::{RecoverError, Recovery};
use crate::chunks::{ChunkStat, Chunks, Seal};
use crate::format::applied::Position;
use crate::ids::ChunkId;
use crate::ids::{ReplicaSet, SegmentId, SegmentKind};
use crate::log::{Coordinator, Decision, Planted};
use crate::segment::{Replica, Segments};

/// The sequence number of a record, and the checksum of its predecessor's header. It identifies a place in the log.
type Place = (u64, u32);

/// A segment, and the place at which the log enters it.
type Entry = (SegmentId, Place);

/// The log from one position on.
pub(crate) struct DerivedLog {
    /// The end of each segment, in order. The last one is provisional.
    pub decisions: Vec<Decision>,
    /// Why the log is known to continue beyond that.
    pub defect: Option<RecoverError>,
}

impl DerivedLog {
    /// Returns the last segment.
    pub fn tip(&self) -> SegmentId {
        self.decisions.last().expect("a log has a segment").segment
    }
}

/// The records of one segment.
struct Contents {
    /// The chain state before each record, and after the last.
    boundaries: Vec<Chain>,
    /// The successor that the last record names.
    next: Option<SegmentId>,
    is_end_proven: bool,
    has_damage: bool,
}

fn place_of(chain: &Chain) -> Place {
    (chain.sequence, chain.previous.unwrap_or(0))
}

/// Returns the log that the visible stores have from position `from` on. Changes nothing. The decisions of
/// `coordinator` count as links, and as a lower bound, if they `are_binding`.
///
/// # Errors
/// [`RecoverError::Interrupted`] if a store fails meanwhile.
pub(crate) async fn derive_log<C: Chunks>(
    segments: &Segments<C>,
    coordinator: &dyn Coordinator,
    from: Position,
    are_binding: bool,
) -> Result<DerivedLog, RecoverError> {
    let (epoch, reachable, planted) = (segments.epoch(), segments.visible(), Planted::default());
    let recovery = Recovery { segments, coordinator, epoch, reachable, planted };
    let mut chunks = BTreeMap::<_, Vec<_>>::new();
    let is_replayed = |id: ChunkId| id.kind == SegmentKind::Log && id.segment >= from.segment;
    for (replica_index, stat) in segments.list(|_, stat| is_replayed(stat.id)).await {
        chunks.entry(stat.id.segment).or_default().push((replica_index, stat));
    }
    Derivation { recovery, chunks, from, are_binding }.run().await
}

struct Derivation<'a, C: Chunks> {
    recovery: Recovery<'a, C>,
    chunks: BTreeMap<SegmentId, Vec<(u8, ChunkStat)>>,
    from: Position,
    are_binding: bool,
}

impl<C: Chunks> Derivation<'_, C> {
    async fn run(&self) -> Result<DerivedLog, RecoverError> {
        let beginnings = self.beginnings().await?;
        // Each entry with the one before it, and the length of that segment.
        let mut reached = BTreeMap::<Entry, Option<(Entry, u32)>>::new();
        let mut entry = (self.from.segment, (self.from.sequence, self.from.previous));
        reached.insert(entry, None);
        let mut damaged = BTreeSet::new();
        let (tip, contents) = loop {
            let contents = self.read(entry).await?;
            damaged.extend(contents.has_damage.then_some(entry.0));
            for (boundary, next) in self.links(entry.0, &contents, &beginnings) {
                reached.insert((next, place_of(boundary)), Some((entry, boundary.offset)));
            }
            match reached.range(entry..).nth(1) {
                Some((later, _)) => entry = *later,
                None => break (entry, contents),
            }
        };
        let end = *contents.boundaries.last().expect("a segment has a beginning");
        let mut decisions = vec![self.decision(tip.0, end.offset, None)];
        while let Some((before, length)) = reached[&entry] {
            decisions.push(self.decision(before.0, length, Some(entry.0)));
            entry = before;
        }
        decisions.reverse();
        // Recovery accepts damage only once it has all valid replicas.
        for decision in decisions.iter_mut().filter(|it| damaged.contains(&it.segment)) {
            decision.without = self.lacking(decision.segment);
        }
        let defect = self.find_defect(&decisions, &end, contents.is_end_proven).await;
        Ok(DerivedLog { decisions, defect })
    }

    /// A decision fixes the length, so it need exclude no replica: recovery rebuilds those that are shorter.
    fn decision(&self, segment: SegmentId, length: u32, next: Option<SegmentId>) -> Decision {
        let Recovery { segments, epoch, .. } = self.recovery;
        Decision {
            lane: segments.lane(),
            epoch,
            segment,
            length,
            without: ReplicaSet::EMPTY,
            next: next.unwrap_or(segment),
            next_replica_set: next.map_or(ReplicaSet::EMPTY, |_| segments.all()),
        }
    }

    fn known(&self, segment: SegmentId) -> Option<Decision> {
        self.recovery
            .coordinator
            .decision(self.recovery.segments.lane(), segment)
            .filter(|_| self.are_binding)
    }

    fn chunks_of(&self, segment: SegmentId) -> impl Iterator<Item = &(u8, ChunkStat)> {
        self.chunks.get(&segment).into_iter().flatten()
    }

    /// Returns the stores that have no visible chunk of `segment`.
    fn lacking(&self, segment: SegmentId) -> ReplicaSet {
        self.recovery.segments.all().without(self.chunks_of(segment).map(|(at, _)| *at).collect())
    }

    fn scan(&self, segment: SegmentId) -> Scan<C::Chunk> {
        let segments = self.recovery.segments;
        let open = |&(replica_index, stat): &(u8, ChunkStat)| {
            Some((
                Replica { replica_index, chunk: segments.store(replica_index).open(stat.id)? },
                stat.sealed,
            ))
        };
        let is_current = |it: &&(u8, ChunkStat)| segments.find(segment, SegmentKind::Log, it.0) == it.1.id;
        let (replicas, seals): (_, Vec<_>) =
            self.chunks_of(segment).filter(is_current).filter_map(open).unzip();
        let mut scan = Scan::new(replicas, segments.cipher(), true);
        scan.limit_to(seals.into_iter());
        scan
    }

    fn chain(&self, (segment, (sequence, previous)): Entry) -> Chain {
        let offset = if segment == self.from.segment { self.from.offset } else { 0 };
        self.recovery.chain(Position { segment, offset, sequence, previous, ..self.from }, None)
    }

    /// Returns the place of the first record of each later segment that has one.
    async fn beginnings(&self) -> Result<BTreeMap<SegmentId, Place>, RecoverError> {
        let mut beginnings = BTreeMap::new();
        for &segment in self.chunks.keys().filter(|segment| **segment > self.from.segment) {
            let (mut scan, chain) =
                (self.scan(segment), Chain { previous: None, ..self.chain((segment, (0, 0))) });
            let first = scan.next(&chain).await.map(|(record, _)| record.header);
            match first {
                Some(header) => drop(beginnings.insert(segment, (header.sequence, header.previous))),
                None if scan.has_failed_replica() => return Err(RecoverError::Interrupted { segment }),
                None => {}
            }
        }
        Ok(beginnings)
    }

    /// Reads the records of a segment from `entry` on, each from any replica that has it.
    async fn read(&self, entry: Entry) -> Result<Contents, RecoverError> {
        let (mut scan, mut chain) = (self.scan(entry.0), self.chain(entry));
        if !self.are_binding || self.lacking(entry.0).is_empty() {
            let lengths = self.chunks_of(entry.0).filter_map(|(_, stat)| Some(stat.sealed?.length));
            scan.accept_damage(lengths.max().unwrap_or(0));
        }
        let (mut boundaries, mut after, mut next) = (vec![chain], chain, None);
        scan.run(&mut chain, |record, _| {
            after.advance(record);
            boundaries.push(after);
            next = record.next();
        })
        .await;
        if next.is_none() && scan.has_failed_replica() {
            return Err(RecoverError::Interrupted { segment: entry.0 });
        }
        Ok(Contents {
            boundaries,
            next,
            has_damage: scan.has_damage(),
            is_end_proven: scan.is_end_proven(&chain).await,
        })
    }

    /// Returns the links from `segment`, each with the boundary at which it leaves.
    fn links<'a>(
        &self,
        segment: SegmentId,
        contents: &'a Contents,
        beginnings: &BTreeMap<SegmentId, Place>,
    ) -> Vec<(&'a Chain, SegmentId)> {
        let boundaries = &contents.boundaries;
        let at_length = |length| boundaries.iter().find(|boundary| boundary.offset == length);
        let at_place = |place| boundaries.iter().find(|boundary| place_of(boundary) == place);
        let known = self.known(segment).map(|it| Seal { length: it.length, next: Some(it.next) });
        let seals = self.chunks_of(segment).filter_map(|(_, stat)| stat.sealed).chain(known);
        let mut links: Vec<_> = seals.filter_map(|seal| at_length(seal.length).zip(seal.next)).collect();
        links.extend(boundaries.last().zip(contents.next));
        links
            .extend(beginnings.range(segment..).filter_map(|(next, place)| Some((at_place(*place)?, *next))));
        let fits = |boundary, next| beginnings.get(&next).is_none_or(|place| *place == place_of(boundary));
        links.retain(|&(boundary, next)| next > segment && fits(boundary, next));
        links
    }

    /// Returns the evidence that the log continues beyond `decisions`, whose last segment stops at `end`.
    async fn find_defect(
        &self,
        decisions: &[Decision],
        end: &Chain,
        is_end_proven: bool,
    ) -> Option<RecoverError> {
        let (tip, at) = (end.segment, end.offset);
        // Every known decision descends from the known checkpoint.
        let start =
            self.recovery.coordinator.checkpoint(self.recovery.segments.lane()).map(|known| known.segment);
        let mut needed = BTreeSet::from([self.from.segment]);
        let mut known = start.and_then(|segment| self.known(segment));
        for segment in decisions.iter().map(|it| it.segment) {
            known = known.or_else(|| self.known(segment));
            while let Some(decision) = known.take().filter(|it| needed.insert(it.next)) {
                known = self.known(decision.next);
            }
        }
        let last_needed = *needed.last().expect("the start is needed");
        let is_empty = |segment| self.known(segment).is_some_and(|it| it.length == 0);
        if last_needed > tip || (last_needed == tip && !self.chunks.contains_key(&tip) && !is_empty(tip)) {
            return Some(RecoverError::Missing { segment: last_needed });
        }
        let lengths = self.chunks_of(tip).filter_map(|(_, stat)| Some(stat.sealed?.length));
        if let Some(length) = lengths.chain(self.known(tip).map(|it| it.length)).max().filter(|it| *it > at) {
            return Some(RecoverError::Corrupt { segment: tip, at, length });
        }
        if self.chunks.contains_key(&tip) && !is_end_proven {
            return Some(RecoverError::Interrupted { segment: tip });
        }
        let all = self.recovery.segments.all();
        let walked = decisions.iter().map(|decision| WalkedSegment {
            segment: decision.segment,
            replica_set: all,
            members: all,
            lost: ReplicaSet::EMPTY,
            spared: ReplicaSet::EMPTY,
            is_provisional_end: false,
            entered: *end,
            unacknowledged: *end,
            ends_with_empty_record: false,
            end: decision.length,
            is_sealed: false,
            epoch: None,
            next: None,
        });
        let (sequence, previous) = place_of(end);
        let end = Position { segment: tip, offset: at, sequence, previous, replica_set: all };
        self.recovery.check_end(&walked.collect::<Vec<_>>(), &end).await.err()
    }
}
