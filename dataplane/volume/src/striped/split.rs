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

use super::Inner;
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
        check(&self.components.info, &operation)?;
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
                self.compare_and_write(issuer, range, &expected, &data, durability).await?;
            }
            O::Flush => self.each_part(issuer, |_| Some(O::Flush)).await?,
            O::WriteZeroes { range, free, durability } => {
                let zero = |range| O::WriteZeroes { range, free, durability };
                self.each_part_range(issuer, range, zero).await?;
            }
            O::Verify { range } => self.each_part_range(issuer, range, |range| O::Verify { range }).await?,
            O::Unmap { ranges } => {
                let unmap = |part| {
                    let shares =
                        ranges.iter().filter_map(|range| self.components.stripes.range_in_part(part, *range));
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
        let (stripes, first, end) = (self.components.stripes, range.first().0, range.end().0);
        let mut at = first;
        std::iter::from_fn(move || {
            let blocks = (stripes.stripe_len() - at % stripes.stripe_len()).min(end.checked_sub(at)?);
            let (part, part_offset) = stripes.locate(at);
            let range = BlockRange::new(Lba(part_offset), blocks).filter(|range| range.blocks() > 0)?;
            let before = at - first;
            at += blocks;
            Some(Piece { part, range, before })
        })
    }

    /// Returns the slice of an operation's data that belongs to `piece`.
    fn piece_data(&self, data: &Buf, piece: &Piece) -> Buf {
        let shift = self.components.info.block_size.shift();
        data.slice((piece.before << shift) as usize, (piece.range.blocks() << shift) as usize)
    }

    /// Runs the operations concurrently and returns the first error in list order. A miscompare offset is
    /// converted to an offset within the whole range.
    async fn run_all(
        &self,
        issuer: Issuer,
        operations: Vec<(usize, u64, Operation)>,
    ) -> Result<(), VolumeError> {
        let before: Vec<_> =
            operations.iter().map(|(_, first, _)| first << self.components.info.block_size.shift()).collect();
        let begin = |(part, _, operation): (usize, u64, Operation)| {
            self.components.parts[part].start(issuer, operation)
        };
        let results = join(operations.into_iter().map(begin)).await.into_iter().enumerate();
        let failures = results.filter_map(|(at, result)| result.err().map(|error| (at, error)));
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
        self.run_all(issuer, pieces.collect()).await
    }

    async fn each_part(
        &self,
        issuer: Issuer,
        operation: impl Fn(usize) -> Option<Operation>,
    ) -> Result<(), VolumeError> {
        let parts = (0..self.components.parts.len()).filter_map(|part| Some((part, 0, operation(part)?)));
        self.run_all(issuer, parts.collect()).await
    }

    async fn each_part_range(
        &self,
        issuer: Issuer,
        range: BlockRange,
        operation: impl Fn(BlockRange) -> Operation,
    ) -> Result<(), VolumeError> {
        self.each_part(issuer, |part| self.components.stripes.range_in_part(part, range).map(&operation))
            .await
    }

    /// Reads the pieces sequentially, so that it never holds one reactor's buffer while waiting for
    /// another's.
    async fn read(&self, issuer: Issuer, range: BlockRange) -> Result<Outcome, VolumeError> {
        let shift = self.components.info.block_size.shift();
        let len = (range.blocks() << shift) as usize;
        // The buffer is held until the host has received the data. Other reads must not wait for that.
        let mut whole = self.components.assembly_pool.alloc_now(len);
        for piece in self.pieces(range) {
            let read = Operation::Read { range: piece.range };
            let Outcome::Data(data) = self.components.parts[piece.part].start(issuer, read).await? else {
                return Err(VolumeError::ReadFault);
            };
            let target = &mut whole[(piece.before << shift) as usize..][..data.len()];
            memcpy::copy(CopyPath::Stripes, target, &data);
        }
        Ok(Outcome::Data(whole.freeze()))
    }

    /// Executes a compare-and-write atomically across several parts.
    async fn compare_and_write(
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
        let _guard = self.components.cross_stripe_lock.lock().await;
        let pieces: Vec<_> = self.pieces(range).collect();
        let votes = CommitVote::new_ballot(pieces.len());
        let compare_and_write = |(piece, vote): (Piece, CommitVote)| {
            let (expected, data) = (self.piece_data(expected, &piece), self.piece_data(data, &piece));
            let Piece { part, range, before } = piece;
            (part, before, Operation::CompareAndWritePart { range, expected, data, durability, vote })
        };
        self.run_all(issuer, pieces.into_iter().zip(votes).map(compare_and_write).collect()).await
    }

    /// Copies within the volume: inside a part if it has both source and target, otherwise by read and write.
    async fn copy(
        &self,
        issuer: Issuer,
        sources: &[BlockRange],
        to: Lba,
        durability: Durability,
    ) -> Result<(), VolumeError> {
        let stripes = self.components.stripes;
        let step = COPY_STEP_BYTES.min(MAX_BYTES as u64) >> self.components.info.block_size.shift();
        let left_in_stripe = |at: u64| stripes.stripe_len() - at % stripes.stripe_len();
        let mut target = to.0;
        for source in sources {
            let mut from = source.first().0;
            while from < source.end().0 {
                let ((part, first), (other, part_offset)) = (stripes.locate(from), stripes.locate(target));
                let mut blocks =
                    (source.end().0 - from).min(left_in_stripe(from)).min(left_in_stripe(target));
                if part != other {
                    blocks = blocks.min(step.max(1));
                }
                let range = |first| BlockRange::new(Lba(first), blocks).expect("both ranges were validated");
                if part == other {
                    let (sources, to) = (Box::new([range(first)]), Lba(part_offset));
                    let copy = Operation::Copy { sources, to, durability };
                    self.components.parts[part].start(issuer, copy).await?;
                } else {
                    // The writes that are ordered after this copy may hold all buffers for hosts.
                    let (reader, read) = (issuer.forwarded(), Operation::Read { range: range(first) });
                    let Outcome::Data(data) = self.components.parts[part].start(reader, read).await? else {
                        return Err(VolumeError::ReadFault);
                    };
                    let write = Operation::Write { range: range(part_offset), data, durability };
                    self.components.parts[other].start(issuer, write).await?;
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
        let round = self.components.stripes.stripe_len() * self.components.parts.len() as u64;
        if source.first().0 % round != to.0 % round {
            return Err(VolumeError::Unsupported);
        }
        let target = BlockRange::new(to, source.blocks()).ok_or(VolumeError::OutOfRange)?;
        let copy = |part| {
            let from = self.components.stripes.range_in_part(part, source)?;
            let to = self.components.stripes.range_in_part(part, target)?.first();
            Some(Operation::CopyFrom { volume: part_id(volume, part), source: from, to })
        };
        self.each_part(issuer, copy).await
    }

    /// Adds up the allocated blocks of all parts.
    async fn usage(&self, issuer: Issuer) -> Result<Outcome, VolumeError> {
        let mut total = 0;
        for usage in join(self.components.parts.iter().map(|part| part.start(issuer, Operation::Usage))).await
        {
            let Outcome::Usage { allocated_blocks } = usage? else { return Err(VolumeError::ReadFault) };
            total += allocated_blocks;
        }
        Ok(Outcome::Usage { allocated_blocks: total.min(self.components.info.blocks) })
    }

    /// Merges the parts' allocation reports, up to the first block that is not covered.
    async fn allocation(&self, issuer: Issuer, range: BlockRange) -> Result<Outcome, VolumeError> {
        let mut reports = Vec::with_capacity(self.components.parts.len());
        for (number, part) in self.components.parts.iter().enumerate() {
            reports.push(match self.components.stripes.range_in_part(number, range) {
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
                if !push_extent(&mut extents, first, blocks, extent.allocated) {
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
        let aborts = matches!(operation, Operation::Reserve(ReservationAction::Preempt { abort: true, .. }));
        let outcome = self.components.parts[FIRST].start(issuer, operation).await?;
        if aborts {
            self.each_part(issuer, |part| (part != FIRST).then_some(Operation::Barrier)).await?;
        }
        Ok(outcome)
    }
}

/// Appends an extent, merging it with the previous one if possible. Returns false if the list is full.
fn push_extent(extents: &mut Vec<Extent>, first: u64, blocks: u64, allocated: bool) -> bool {
    if let Some(last) = extents.last_mut().filter(|last| last.allocated == allocated) {
        let blocks = last.range.blocks() + blocks;
        last.range = BlockRange::new(last.range.first(), blocks).expect("the range is within the volume");
        return true;
    }
    if extents.len() == EXTENTS_MAX {
        return false;
    }
    let range = BlockRange::new(Lba(first), blocks).expect("the range is within the volume");
    extents.push(Extent { range, allocated });
    true
}
