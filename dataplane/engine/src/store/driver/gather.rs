//! A node's part in compaction: it assembles an append from ranges of one of its own chunks.
//!
//! The owner of the lane has the bytes of that append, and sends their checksum. The node appends nothing unless its own result
//! has the same checksum. A replica that is corrupt, stale or incomplete can therefore not make the new segment differ between nodes.

use std::ops::Range;

use ashlar_env::buf::{BufMut, BufPool};
use ashlar_env::join::join;
use ashlar_env::spawn::yield_now;
use ashlar_env::{Disk, Env};

use super::calls::is_set;
use super::{Driver, Superseded};
use crate::chunks::{Chunk, ChunkAddress, CopyError, Gather, LANE_ALIGN_BYTES, StoreError};
use crate::protocol::{GONE, GatherRequest, IoOperation, IoRequest};

/// The source is divided into windows of this many bytes. One read covers all wanted bytes of a window, and the dead bytes
/// between them, because the live ranges of a victim are often single blocks.
const WINDOW_BYTES: u32 = 256 << 10;

/// The number of windows that are read at once.
const READS_MAX: usize = 8;

/// The most memory that a gathered append holds besides its result, in bytes.
pub const GATHER_BUFFER_BYTES: usize = READS_MAX * WINDOW_BYTES as usize;

/// Wanted bytes that lie within one window.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Piece {
    /// Their place in the source.
    from: Range<u32>,
    /// Their offset in the result.
    to: usize,
}

impl Piece {
    fn window(&self) -> u32 {
        self.from.start / WINDOW_BYTES
    }

    fn in_result<'a>(&self, result: &'a mut [u8]) -> &'a mut [u8] {
        &mut result[self.to..][..self.from.len()]
    }
}

/// Divides the ranges of a valid `gather` at the boundaries of the windows.
fn pieces(gather: &Gather) -> Vec<Piece> {
    let mut pieces = Vec::with_capacity(gather.ranges.len());
    let mut to = gather.ranges_at as usize;
    for &Range { mut start, end } in &gather.ranges {
        while start < end {
            let from = start..start + (end - start).min(WINDOW_BYTES - start % WINDOW_BYTES);
            start = from.end;
            pieces.push(Piece { from: from.clone(), to });
            to += from.len();
        }
    }
    pieces
}

/// Returns the aligned range of the source that covers the `pieces` of one window.
fn extent(pieces: &[Piece]) -> Range<u32> {
    let first = pieces[0].from.start;
    let last = pieces[pieces.len() - 1].from.end;
    first - first % LANE_ALIGN_BYTES..last.next_multiple_of(LANE_ALIGN_BYTES)
}

impl<E: Env, D: Disk> Driver<E, D> {
    /// Executes a [gathered append](Chunk::gather), with memory from `buffers`. The append does not start once the request is
    /// `superseded`.
    ///
    /// # Errors
    /// [`CopyError::NotIntact`] if the source cannot be read, or if the result has another checksum. Nothing was appended then.
    pub async fn gather(
        &self,
        request: GatherRequest,
        buffers: &BufPool,
        superseded: Superseded,
    ) -> Result<(), CopyError> {
        let GatherRequest { target: ChunkAddress { id, place }, epoch, offset, source, gather } = request;
        let tail_at = gather.tail_at().ok_or(StoreError::OutOfRange)?;
        let mut result = buffers.alloc_now(gather.length as usize);
        for (place, bytes) in
            [(0..gather.ranges_at as usize, &gather.head), (tail_at..result.len(), &gather.tail)]
        {
            let (filled, padding) = result[place].split_at_mut(bytes.len());
            filled.copy_from_slice(bytes);
            padding.fill(0);
        }
        self.read_pieces(source, &pieces(&gather), buffers, &mut result).await.ok_or(CopyError::NotIntact)?;
        if gather.seed.checksum(&result) != gather.checksum {
            return Err(CopyError::NotIntact);
        }
        // An append to a device of this reactor would not look at the flag, which may have been set during the reads.
        if is_set(Some(&superseded)) {
            return Err(GONE.into());
        }
        let operation = IoOperation::Append(epoch, [result.freeze()].into_iter().collect());
        self.execute(IoRequest { id, place, offset, operation }, Some(superseded)).await.result?;
        Ok(())
    }

    /// Copies the `pieces` of the chunk `source` into `result`. Returns `None` if a read fails.
    async fn read_pieces(
        &self,
        ChunkAddress { id, place }: ChunkAddress,
        pieces: &[Piece],
        buffers: &BufPool,
        result: &mut BufMut,
    ) -> Option<()> {
        let driven = self.chunk(id, place);
        let mut unread = Vec::new();
        for window in pieces.chunk_by(|a, b| a.window() == b.window()) {
            // A device in memory needs neither a buffer nor the dead bytes.
            let read_now = |piece: &Piece| {
                driven.as_ref().is_some_and(|chunk| chunk.read_now(piece.from.start, piece.in_result(result)))
            };
            match window.iter().all(read_now) {
                true => yield_now().await,
                false => unread.push(window),
            }
        }
        for windows in unread.chunks(READS_MAX) {
            let reads = windows.iter().map(|window| {
                let extent = extent(window);
                let operation = IoOperation::Read(buffers.alloc_now(extent.len()));
                self.execute(IoRequest { id, place, offset: extent.start, operation }, None)
            });
            for (window, reply) in windows.iter().zip(join(reads).await) {
                let bytes = reply.result.ok()??;
                let start = extent(window).start;
                for piece in *window {
                    let wanted = &bytes[(piece.from.start - start) as usize..][..piece.from.len()];
                    piece.in_result(result).copy_from_slice(wanted);
                }
                yield_now().await;
            }
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use ashlar_env::Buf;

    use super::*;
    use crate::ids::ChecksumSeed;

    #[test]
    fn a_range_is_divided_at_each_window_and_read_with_its_neighbours() {
        const W: u32 = WINDOW_BYTES;
        let gather = Gather {
            length: 1 << 20,
            head: Buf::zeroes(64),
            ranges_at: 4096,
            ranges: vec![4160..4224, W - 64..2 * W + 128],
            tail: Buf::zeroes(0),
            seed: ChecksumSeed(0),
            checksum: 0,
        };
        let pieces = pieces(&gather);
        let places: Vec<_> = pieces.iter().map(|it| (it.from.clone(), it.to as u32)).collect();
        assert_eq!(
            places,
            [(4160..4224, 4096), (W - 64..W, 4160), (W..2 * W, 4224), (2 * W..2 * W + 128, W + 4224)]
        );
        assert_eq!([extent(&pieces[..2]), extent(&pieces[3..])], [4096..W, 2 * W..2 * W + 4096]);
    }
}
