//! Operations that span several parts of a striped volume.

use std::collections::VecDeque;
use std::rc::Rc;

use ashlar_env::VolumeError;
use ashlar_env::buf::{Buf, MAX_BYTES};
use ashlar_env::disk::Durability;
use ashlar_env::join::join;
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::reservation::ReservationAction;
use ashlar_env::spawn::yield_now;
use ashlar_env::stripes::part_id;
use ashlar_env::units::{BlockRange, Lba, VolumeId};
use ashlar_env::volume::{EXTENTS_MAX, Extent, Issuer, Operation, Outcome};
use ashlar_env::vote::{Ballot, CommitVote};
use futures_lite::future::zip;

use super::{FIRST, Inner};
use crate::check::check;
use crate::start::Start;

/// Bytes read and written per step of a copy between parts.
const COPY_STEP_BYTES: u64 = 256 << 10;

/// Maximum number of stripes examined for one allocation query.
const ALLOCATION_STRIPES_MAX: usize = 16 << 10;

/// The piece of a range within one stripe: its part, its range in that part, and its offset in blocks within
/// the whole range.
struct Piece {
    part: usize,
    range: BlockRange,
    before: u64,
}

/// An operation that no single part can execute.
pub(super) struct Split<E, V> {
    volume: Rc<Inner<E, V>>,
    issuer: Issuer,
    /// [`Inner::aborts`] at its start.
    aborts: u64,
}

impl<E, V: Start> Split<E, V> {
    pub fn new(volume: Rc<Inner<E, V>>, issuer: Issuer) -> Self {
        Self { aborts: volume.aborts.get(), volume, issuer }
    }

    pub async fn run(self, operation: Operation) -> Result<Outcome, VolumeError> {
        check(&self.volume.info.get(), &operation)?;
        let is_atomic =
            matches!(operation, Operation::CompareAndWrite { .. } | Operation::CompareAndWritePart { .. });
        let may_tear = !is_atomic && (operation.is_write() || matches!(operation, Operation::Reserve(_)));
        match self.execute(operation).await {
            // Other parts may have executed their share, so the caller must not conclude that nothing has changed.
            Err(VolumeError::Aborted) if may_tear => Err(VolumeError::NotServed),
            result => result,
        }
    }

    /// Executes one step on a part.
    async fn step(&self, part: usize, operation: Operation) -> Result<Outcome, VolumeError> {
        self.step_as(self.issuer, part, operation).await
    }

    async fn step_as(
        &self,
        issuer: Issuer,
        part: usize,
        operation: Operation,
    ) -> Result<Outcome, VolumeError> {
        if self.aborts != self.volume.aborts.get() {
            return Err(VolumeError::Aborted);
        }
        self.volume.parts[part].start(issuer, operation).await
    }

    async fn execute(&self, operation: Operation) -> Result<Outcome, VolumeError> {
        use Operation as O;
        match operation {
            O::Read { range } => return self.read(range).await,
            O::Write { range, data, durability } => {
                let write = |piece: &Piece| {
                    let range = piece.range;
                    let data = self.piece_data(&data, piece);
                    O::Write { range, data, durability }
                };
                self.each_piece(range, write).await?;
            }
            O::WriteBatch { .. } => return Err(VolumeError::Unsupported),
            O::Compare { range, expected } => {
                let compare = |piece: &Piece| O::Compare {
                    range: piece.range,
                    expected: self.piece_data(&expected, piece),
                };
                self.each_piece(range, compare).await?;
            }
            O::CompareAndWrite { range, expected, data, durability } => {
                self.compare_and_write(range, (&expected, &data), durability, None).await?;
            }
            O::CompareAndWritePart { range, expected, data, durability, vote } => {
                self.compare_and_write(range, (&expected, &data), durability, Some(vote)).await?;
            }
            O::Flush => self.each_part(|_| Some(O::Flush)).await?,
            O::WriteZeroes { range, free, durability } => {
                let zero = |range| O::WriteZeroes { range, free, durability };
                self.each_part_range(range, zero).await?;
            }
            O::Verify { range } => self.each_part_range(range, |range| O::Verify { range }).await?,
            O::Unmap { ranges } => {
                let unmap = |part| {
                    let shares =
                        ranges.iter().filter_map(|range| self.volume.stripes.range_in_part(part, *range));
                    let ranges: Box<[_]> = shares.collect();
                    (!ranges.is_empty()).then_some(O::Unmap { ranges })
                };
                self.each_part(unmap).await?;
            }
            O::Copy { sources, to, durability } => self.copy(&sources, to, durability).await?,
            O::CopyFrom { volume, source, to } => self.copy_from(volume, source, to).await?,
            O::Allocation { range } => return self.allocation(range).await,
            O::Usage => return self.usage().await,
            O::Reserve(_) | O::ReserveNexus(_) => return self.reserve(operation).await,
            O::Barrier => self.each_part(|_| Some(O::Barrier)).await?,
            O::CheckAccess(_) => return self.step(FIRST, operation).await,
        }
        Ok(Outcome::Done)
    }

    fn pieces(&self, range: BlockRange) -> impl Iterator<Item = Piece> {
        let stripes = self.volume.stripes;
        let first = range.first().0;
        let end = range.end().0;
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
        let shift = self.volume.info.get().block_size.shift();
        data.slice((piece.before << shift) as usize, (piece.range.blocks() << shift) as usize)
    }

    /// Returns the most significant error of steps that begin at the given blocks of the whole range. A miscompare
    /// offset is converted to an offset within that range.
    fn first_error(&self, results: Vec<(u64, Result<Outcome, VolumeError>)>) -> Result<(), VolumeError> {
        let failures = results.into_iter().filter_map(|(before, result)| Some((before, result.err()?)));
        // An unknown outcome must not be hidden, and an abort may only be the effect of another part's failure.
        let rank = |(before, error): &(u64, VolumeError)| {
            (*error != VolumeError::NotServed, *error == VolumeError::Aborted, *before)
        };
        match failures.min_by_key(rank) {
            Some((before, VolumeError::Miscompare { at_bytes })) => {
                let shift = self.volume.info.get().block_size.shift();
                Err(VolumeError::Miscompare { at_bytes: (before << shift) + at_bytes })
            }
            Some((_, error)) => Err(error),
            None => Ok(()),
        }
    }

    /// Runs steps concurrently. Each is given by its part, and its offset in blocks within the whole range.
    async fn run_all(&self, steps: Vec<(usize, u64, Operation)>) -> Result<(), VolumeError> {
        let run = |(part, before, operation)| async move { (before, self.step(part, operation).await) };
        self.first_error(join(steps.into_iter().map(run)).await)
    }

    async fn each_piece(
        &self,
        range: BlockRange,
        operation: impl Fn(&Piece) -> Operation,
    ) -> Result<(), VolumeError> {
        let pieces = self.pieces(range).map(|piece| (piece.part, piece.before, operation(&piece)));
        self.run_all(pieces.collect()).await
    }

    async fn each_part(&self, operation: impl Fn(usize) -> Option<Operation>) -> Result<(), VolumeError> {
        let parts = (0..self.volume.parts.len()).filter_map(|part| Some((part, 0, operation(part)?)));
        self.run_all(parts.collect()).await
    }

    async fn each_part_range(
        &self,
        range: BlockRange,
        operation: impl Fn(BlockRange) -> Operation,
    ) -> Result<(), VolumeError> {
        self.each_part(|part| self.volume.stripes.range_in_part(part, range).map(&operation)).await
    }

    /// Reads the pieces sequentially, so that it never holds one reactor's buffer while waiting for
    /// another's.
    async fn read(&self, range: BlockRange) -> Result<Outcome, VolumeError> {
        let shift = self.volume.info.get().block_size.shift();
        let len = (range.blocks() << shift) as usize;
        // The buffer is held until the host has received the data. Other reads must not wait for that.
        let mut whole = self.volume.assembly_pool.alloc_now(len);
        for piece in self.pieces(range) {
            let read = Operation::Read { range: piece.range };
            let Outcome::Data(data) = self.step(piece.part, read).await? else {
                return Err(VolumeError::ReadFault);
            };
            let target = &mut whole[(piece.before << shift) as usize..][..data.len()];
            memcpy::copy(CopyPath::Stripes, target, &data);
        }
        Ok(Outcome::Data(whole.freeze()))
    }

    /// Executes a compare-and-write atomically across several parts. With `outer`, the caller takes the decision once
    /// all parts have voted.
    async fn compare_and_write(
        &self,
        range: BlockRange,
        (expected, data): (&Buf, &Buf),
        durability: Durability,
        outer: Option<CommitVote>,
    ) -> Result<(), VolumeError> {
        // Each piece holds its range lock until the decision. No other operation locks ranges in several parts, so
        // taking the locks in the order of the parts rules out a deadlock.
        let mut pieces: Vec<_> = self.pieces(range).collect();
        pieces.sort_by_key(|piece| piece.part);
        let (ballots, votes): (Vec<_>, Vec<_>) = pieces.iter().map(|_| Ballot::open()).unzip();
        let ballots = &ballots;
        let run = |(at, (piece, vote)): (usize, (Piece, CommitVote))| async move {
            if let Some(previous) = ballots[..at].last() {
                previous.vote().await;
            }
            let expected = self.piece_data(expected, &piece);
            let data = self.piece_data(data, &piece);
            let operation =
                Operation::CompareAndWritePart { range: piece.range, expected, data, durability, vote };
            (piece.before, self.step(piece.part, operation).await)
        };
        let decide = async {
            let mut commits = true;
            for ballot in ballots {
                commits &= ballot.vote().await;
            }
            if let Some(outer) = outer {
                commits = outer.cast(commits).await;
            }
            ballots.iter().for_each(|ballot| ballot.decide(commits));
            commits
        };
        let (results, commits) = zip(join(pieces.into_iter().zip(votes).enumerate().map(run)), decide).await;
        match self.first_error(results) {
            // Nothing was written, so the caller may try again.
            Err(VolumeError::NotServed) if !commits => Err(VolumeError::Aborted),
            result => result,
        }
    }

    /// Copies within the volume: inside a part if it has both source and target, otherwise by read and write.
    async fn copy(&self, sources: &[BlockRange], to: Lba, durability: Durability) -> Result<(), VolumeError> {
        let stripes = self.volume.stripes;
        let step = COPY_STEP_BYTES.min(MAX_BYTES as u64) >> self.volume.info.get().block_size.shift();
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
                    let sources = Box::new([range(first)]);
                    let to = Lba(part_offset);
                    let copy = Operation::Copy { sources, to, durability };
                    self.step(part, copy).await?;
                } else {
                    // The writes that are ordered after this copy may hold all buffers for hosts.
                    let reader = self.issuer.forwarded();
                    let read = Operation::Read { range: range(first) };
                    let Outcome::Data(data) = self.step_as(reader, part, read).await? else {
                        return Err(VolumeError::ReadFault);
                    };
                    let write = Operation::Write { range: range(part_offset), data, durability };
                    self.step(other, write).await?;
                }
                (from, target) = (from + blocks, target + blocks);
                yield_now().await;
            }
        }
        Ok(())
    }

    /// Reflinks from a volume with the same striping, provided that each stripe maps to the same part.
    async fn copy_from(&self, volume: VolumeId, source: BlockRange, to: Lba) -> Result<(), VolumeError> {
        let round = self.volume.stripes.stripe_len() * self.volume.parts.len() as u64;
        if source.first().0 % round != to.0 % round {
            return Err(VolumeError::Unsupported);
        }
        let target = BlockRange::new(to, source.blocks()).ok_or(VolumeError::OutOfRange)?;
        let copy = |part| {
            let from = self.volume.stripes.range_in_part(part, source)?;
            let to = self.volume.stripes.range_in_part(part, target)?.first();
            Some(Operation::CopyFrom { volume: part_id(volume, part), source: from, to })
        };
        self.each_part(copy).await
    }

    /// Adds up the allocated blocks of all parts.
    async fn usage(&self) -> Result<Outcome, VolumeError> {
        let mut total = 0;
        for usage in join((0..self.volume.parts.len()).map(|part| self.step(part, Operation::Usage))).await {
            let Outcome::Usage { allocated_blocks } = usage? else { return Err(VolumeError::ReadFault) };
            total += allocated_blocks;
        }
        Ok(Outcome::Usage { allocated_blocks: total.min(self.volume.info.get().blocks) })
    }

    /// Merges the parts' allocation reports, up to the first block that is not covered.
    async fn allocation(&self, range: BlockRange) -> Result<Outcome, VolumeError> {
        let mut reports = Vec::with_capacity(self.volume.parts.len());
        for part in 0..self.volume.parts.len() {
            reports.push(match self.volume.stripes.range_in_part(part, range) {
                None => VecDeque::new(),
                Some(range) => match self.step(part, Operation::Allocation { range }).await? {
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
    async fn reserve(&self, operation: Operation) -> Result<Outcome, VolumeError> {
        let aborts = matches!(operation, Operation::Reserve(ReservationAction::Preempt { abort: true, .. }));
        let outcome = self.step(FIRST, operation).await?;
        if aborts {
            self.each_part(|part| (part != FIRST).then_some(Operation::Barrier)).await?;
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
