//! Operations that span several parts of a striped volume.

use std::collections::VecDeque;
use std::rc::Rc;

use ashlar_env::buf::{Buf, MAX_BYTES};
use ashlar_env::disk::Durability;
use ashlar_env::join::join;
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::mesh::Mesh;
use ashlar_env::reservation::ReservationAction;
use ashlar_env::spawn::yield_now;
use ashlar_env::stripes::part_id;
use ashlar_env::units::{BlockRange, Lba, VolumeId};
use ashlar_env::volume::{EXTENTS_MAX, Extent, Issuer, Operation, Outcome};
use ashlar_env::vote::CommitVote;
use ashlar_env::{Disk, Env, VolumeError};

use super::{Inner, assembly_pool};
use crate::check::check;
use crate::remote::MeshMessage;
use crate::reservation::persist::ReservationStore;

/// Bytes read and written per step of a copy between parts.
const COPY_STEP_BYTES: u64 = 256 << 10;

/// Maximum number of stripes examined for one allocation query.
const ALLOCATION_STRIPES_MAX: usize = 16 << 10;

/// The part that executes reservation actions.
const FIRST: usize = 0;

/// The piece of a range within one stripe: its part, its range in that part, and its offset in blocks within
/// the whole range.
struct Piece {
    part: usize,
    range: BlockRange,
    before: u64,
}

impl<E, D, X, M, S> Inner<E, D, X, M, S>
where
    E: Env,
    D: Disk,
    X: Mesh<M>,
    M: MeshMessage,
    S: ReservationStore,
{
    /// Executes an operation that cannot be routed to a single part.
    pub(super) async fn run(
        self: Rc<Self>,
        issuer: Issuer,
        operation: Operation,
    ) -> Result<Outcome, VolumeError> {
        use Operation as O;
        check(&self.of.info, &operation)?;
        match operation {
            O::Read { range } => return self.read(issuer, range).await,
            O::Write { range, data, durability } => {
                let write = |piece: &Piece| {
                    let (range, data) = (piece.range, self.piece_data(&data, piece));
                    O::Write { range, data, durability }
                };
                self.each_piece(issuer, range, write).await?;
            }
            O::Compare { range, expected } => {
                let compare = |piece: &Piece| O::Compare {
                    range: piece.range,
                    expected: self.piece_data(&expected, piece),
                };
                self.each_piece(issuer, range, compare).await?;
            }
            O::CompareAndWrite { range, expected, data, durability } => {
                self.swap(issuer, range, &expected, &data, durability).await?;
            }
            O::Flush => self.each_part(issuer, |_| Some(O::Flush)).await?,
            O::WriteZeroes { range, free, durability } => {
                let zero = |range| O::WriteZeroes { range, free, durability };
                self.each_share(issuer, range, zero).await?;
            }
            O::Verify { range } => self.each_share(issuer, range, |range| O::Verify { range }).await?,
            O::Unmap { ranges } => {
                let unmap = |part| {
                    let shares =
                        ranges.iter().filter_map(|range| self.of.stripes.range_in_part(part, *range));
                    let ranges: Box<[_]> = shares.collect();
                    (!ranges.is_empty()).then_some(O::Unmap { ranges })
                };
                self.each_part(issuer, unmap).await?;
            }
            O::Copy { sources, to, durability } => self.copy(issuer, &sources, to, durability).await?,
            O::CopyFrom { volume, source, to } => self.copy_from(issuer, volume, source, to).await?,
            O::Allocation { range } => return self.allocation(issuer, range).await,
            O::Usage => return self.usage(issuer).await,
            O::Reserve(_) | O::ReserveNexus(_) => return self.reserve(issuer, operation).await,
            O::Barrier => self.each_part(issuer, |_| Some(O::Barrier)).await?,
            O::CheckAccess(_) | O::CompareAndWritePart { .. } => return Err(VolumeError::Unsupported),
        }
        Ok(Outcome::Done)
    }

    fn pieces(&self, range: BlockRange) -> impl Iterator<Item = Piece> {
        let (stripes, first, end) = (self.of.stripes, range.first().0, range.end().0);
        let mut at = first;
        std::iter::from_fn(move || {
            let blocks = (stripes.stripe_len() - at % stripes.stripe_len()).min(end.checked_sub(at)?);
            let (part, there) = stripes.locate(at);
            let range = BlockRange::new(Lba(there), blocks).filter(|range| range.blocks() > 0)?;
            let before = at - first;
            at += blocks;
            Some(Piece { part, range, before })
        })
    }

    /// Returns the slice of an operation's data that belongs to `piece`.
    fn piece_data(&self, data: &Buf, piece: &Piece) -> Buf {
        let shift = self.of.info.block_size.shift();
        data.slice((piece.before << shift) as usize, (piece.range.blocks() << shift) as usize)
    }

    /// Runs the operations concurrently and returns the first error in list order. A miscompare offset is
    /// converted to an offset within the whole range.
    async fn all(&self, issuer: Issuer, operations: Vec<(usize, u64, Operation)>) -> Result<(), VolumeError> {
        let before: Vec<_> =
            operations.iter().map(|(_, first, _)| first << self.of.info.block_size.shift()).collect();
        let begin =
            |(part, _, operation): (usize, u64, Operation)| self.of.parts[part].start(issuer, operation);
        let ended = join(operations.into_iter().map(begin)).await.into_iter().enumerate();
        let failures = ended.filter_map(|(at, ended)| ended.err().map(|error| (at, error)));
        // An abort caused by another part's failure is not the root cause.
        let rank = |(at, error): &(usize, VolumeError)| (*error == VolumeError::Aborted, *at);
        match failures.min_by_key(rank) {
            Some((at, VolumeError::Miscompare { at_bytes })) => {
                Err(VolumeError::Miscompare { at_bytes: before[at] + at_bytes })
            }
            Some((_, error)) => Err(error),
            None => Ok(()),
        }
    }

    async fn each_piece(
        &self,
        issuer: Issuer,
        range: BlockRange,
        operation: impl Fn(&Piece) -> Operation,
    ) -> Result<(), VolumeError> {
        let pieces = self.pieces(range).map(|piece| (piece.part, piece.before, operation(&piece)));
        self.all(issuer, pieces.collect()).await
    }

    async fn each_part(
        &self,
        issuer: Issuer,
        operation: impl Fn(usize) -> Option<Operation>,
    ) -> Result<(), VolumeError> {
        let parts = (0..self.of.parts.len()).filter_map(|part| Some((part, 0, operation(part)?)));
        self.all(issuer, parts.collect()).await
    }

    async fn each_share(
        &self,
        issuer: Issuer,
        range: BlockRange,
        operation: impl Fn(BlockRange) -> Operation,
    ) -> Result<(), VolumeError> {
        self.each_part(issuer, |part| self.of.stripes.range_in_part(part, range).map(&operation)).await
    }

    /// Reads the pieces sequentially, so that it never holds one reactor's buffer while waiting for
    /// another's.
    async fn read(&self, issuer: Issuer, range: BlockRange) -> Result<Outcome, VolumeError> {
        let shift = self.of.info.block_size.shift();
        let len = (range.blocks() << shift) as usize;
        // The buffer is held until the host has received the data. Other reads must not wait for that.
        let own = || assembly_pool().try_alloc(len).expect("a new pool has a free buffer");
        let mut whole = self.of.assembly_pool.try_alloc(len).unwrap_or_else(own);
        for piece in self.pieces(range) {
            let read = Operation::Read { range: piece.range };
            let Outcome::Data(data) = self.of.parts[piece.part].start(issuer, read).await? else {
                return Err(VolumeError::ReadFault);
            };
            let there = &mut whole[(piece.before << shift) as usize..][..data.len()];
            memcpy::copy(CopyPath::Stripes, there, &data);
        }
        Ok(Outcome::Data(whole.freeze()))
    }

    /// Executes a compare-and-write atomically across several parts.
    async fn swap(
        &self,
        issuer: Issuer,
        range: BlockRange,
        expected: &Buf,
        data: &Buf,
        durability: Durability,
    ) -> Result<(), VolumeError> {
        // Each part holds its range lock while it waits for the other parts. Two such commands could
        // deadlock, even on disjoint ranges through copies within a part. No other operation locks ranges in
        // several parts.
        let _guard = self.of.cross_stripe_lock.lock().await;
        let pieces: Vec<_> = self.pieces(range).collect();
        let parties = CommitVote::new_ballot(pieces.len());
        let swap = |(piece, vote): (Piece, CommitVote)| {
            let (expected, data) = (self.piece_data(expected, &piece), self.piece_data(data, &piece));
            let Piece { part, range, before } = piece;
            (part, before, Operation::CompareAndWritePart { range, expected, data, durability, vote })
        };
        self.all(issuer, pieces.into_iter().zip(parties).map(swap).collect()).await
    }

    /// Copies within the volume: inside a part if it has both source and target, otherwise by read and write.
    async fn copy(
        &self,
        issuer: Issuer,
        sources: &[BlockRange],
        to: Lba,
        durability: Durability,
    ) -> Result<(), VolumeError> {
        let stripes = self.of.stripes;
        let step = COPY_STEP_BYTES.min(MAX_BYTES as u64) >> self.of.info.block_size.shift();
        let left_in_stripe = |at: u64| stripes.stripe_len() - at % stripes.stripe_len();
        let mut target = to.0;
        for source in sources {
            let mut from = source.first().0;
            while from < source.end().0 {
                let ((part, first), (other, there)) = (stripes.locate(from), stripes.locate(target));
                let mut blocks =
                    (source.end().0 - from).min(left_in_stripe(from)).min(left_in_stripe(target));
                if part != other {
                    blocks = blocks.min(step.max(1));
                }
                let range = |first| BlockRange::new(Lba(first), blocks).expect("both were checked");
                if part == other {
                    let (sources, to) = (Box::new([range(first)]), Lba(there));
                    let copy = Operation::Copy { sources, to, durability };
                    self.of.parts[part].start(issuer, copy).await?;
                } else {
                    let read = Operation::Read { range: range(first) };
                    let Outcome::Data(data) = self.of.parts[part].start(issuer, read).await? else {
                        return Err(VolumeError::ReadFault);
                    };
                    let write = Operation::Write { range: range(there), data, durability };
                    self.of.parts[other].start(issuer, write).await?;
                }
                (from, target) = (from + blocks, target + blocks);
                yield_now().await;
            }
        }
        Ok(())
    }

    /// Reflinks from a volume with the same striping, provided that each stripe maps to the same part.
    async fn copy_from(
        &self,
        issuer: Issuer,
        volume: VolumeId,
        source: BlockRange,
        to: Lba,
    ) -> Result<(), VolumeError> {
        let round = self.of.stripes.stripe_len() * self.of.parts.len() as u64;
        if source.first().0 % round != to.0 % round {
            return Err(VolumeError::Unsupported);
        }
        let target = BlockRange::new(to, source.blocks()).ok_or(VolumeError::OutOfRange)?;
        let copy = |part| {
            let from = self.of.stripes.range_in_part(part, source)?;
            let to = self.of.stripes.range_in_part(part, target)?.first();
            Some(Operation::CopyFrom { volume: part_id(volume, part), source: from, to })
        };
        self.each_part(issuer, copy).await
    }

    /// Adds up the allocated blocks of all parts.
    async fn usage(&self, issuer: Issuer) -> Result<Outcome, VolumeError> {
        let mut total = 0;
        for usage in join(self.of.parts.iter().map(|part| part.start(issuer, Operation::Usage))).await {
            let Outcome::Usage { allocated_blocks } = usage? else { return Err(VolumeError::ReadFault) };
            total += allocated_blocks;
        }
        Ok(Outcome::Usage { allocated_blocks: total.min(self.of.info.blocks) })
    }

    /// Merges the parts' allocation reports, up to the first block that is not covered.
    async fn allocation(&self, issuer: Issuer, range: BlockRange) -> Result<Outcome, VolumeError> {
        let mut reports = Vec::with_capacity(self.of.parts.len());
        for (number, part) in self.of.parts.iter().enumerate() {
            reports.push(match self.of.stripes.range_in_part(number, range) {
                None => VecDeque::new(),
                Some(range) => match part.start(issuer, Operation::Allocation { range }).await? {
                    Outcome::Extents(extents) => extents.into_vec().into(),
                    _ => return Err(VolumeError::ReadFault),
                },
            });
        }
        let mut extents: Vec<Extent> = Vec::new();
        'pieces: for piece in self.pieces(range).take(ALLOCATION_STRIPES_MAX) {
            let reports = &mut reports[piece.part];
            let mut at = piece.range.first().0;
            while at < piece.range.end().0 {
                while reports.front().is_some_and(|extent| extent.range.end().0 <= at) {
                    reports.pop_front();
                }
                let Some(extent) = reports.front() else { break 'pieces };
                let blocks = extent.range.end().0.min(piece.range.end().0) - at;
                let first = range.first().0 + piece.before + (at - piece.range.first().0);
                if !add(&mut extents, first, blocks, extent.allocated) {
                    break 'pieces;
                }
                at += blocks;
            }
        }
        Ok(Outcome::Extents(extents.into()))
    }

    /// Changes or reports reservations. Preempt and abort also waits for commands in flight on all other
    /// parts.
    async fn reserve(&self, issuer: Issuer, operation: Operation) -> Result<Outcome, VolumeError> {
        let ends = matches!(operation, Operation::Reserve(ReservationAction::Preempt { abort: true, .. }));
        let outcome = self.of.parts[FIRST].start(issuer, operation).await?;
        if ends {
            self.each_part(issuer, |part| (part != FIRST).then_some(Operation::Barrier)).await?;
        }
        Ok(outcome)
    }
}

/// Appends an extent, merging it with the previous one if possible. Returns false if the list is full.
fn add(extents: &mut Vec<Extent>, first: u64, blocks: u64, allocated: bool) -> bool {
    if let Some(last) = extents.last_mut().filter(|last| last.allocated == allocated) {
        let blocks = last.range.blocks() + blocks;
        last.range = BlockRange::new(last.range.first(), blocks).expect("it lies in the volume");
        return true;
    }
    if extents.len() == EXTENTS_MAX {
        return false;
    }
    let range = BlockRange::new(Lba(first), blocks).expect("it lies in the volume");
    extents.push(Extent { range, allocated });
    true
}
