//! Copying a sealed chunk from another store, on the reactor that drives the target.

use ashlar_codec::DataChecksum;
use ashlar_env::buf::BufMut;
use ashlar_env::spawn::yield_now;
use ashlar_env::{Disk, Env};

use super::{Driver, LocalChunk};
use crate::chunks::{Chunk, ChunkStat, Seal, StoreError};
use crate::protocol::{GONE, IoOperation, IoRequest, Place};

/// The maximum number of chunks that a drain copies at a time. Each reactor has as many buffers for copies.
pub(super) const COPIES_MAX: usize = 16;

/// Bytes copied per I/O. A copy waits for a buffer only while it holds none.
const PIECE_BYTES: u32 = 256 << 10;

/// A sealed chunk on any reactor.
#[derive(Clone, Copy)]
pub(super) struct Source {
    pub stat: ChunkStat,
    pub seal: Seal,
    pub place: Place,
    pub align_bytes: u32,
}

/// The reason a chunk copy failed.
pub(super) enum CopyError {
    Source,
    /// Reading back the source or the target returned data other than what was copied.
    Mismatch,
    Target(StoreError),
}

impl Source {
    /// Copies the chunk to `target`, verifies the data, and seals `target`.
    pub async fn copy_to<E: Env, D: Disk>(
        &self,
        driver: &Driver<E, D>,
        target: &LocalChunk<E, D>,
    ) -> Result<(), CopyError> {
        let written = self.transfer(driver, target).await?;
        let copied = self.checksum(driver, Some(target)).await.map_err(CopyError::Target)?;
        // Read the source again: a device may return wrong data transiently, and the source is deleted next.
        // A read error now does not invalidate the data read before.
        let read = self.checksum(driver, None).await;
        if copied != written || read.is_ok_and(|read| read != written) {
            return Err(CopyError::Mismatch);
        }
        target.seal_now(Ok(()), self.seal).await.map_err(CopyError::Target)
    }

    async fn read<E: Env, D: Disk>(
        &self,
        driver: &Driver<E, D>,
        offset: u32,
        buf: BufMut,
    ) -> Result<BufMut, StoreError> {
        let request =
            IoRequest { id: self.stat.id, place: self.place, offset, operation: IoOperation::Read(buf) };
        let reply = driver.execute(request, None).await;
        // A chunk at another place is a duplicate, which may differ.
        reply.result?.filter(|_| !reply.has_moved).ok_or(GONE)
    }

    /// Copies the data and returns its checksum.
    async fn transfer<E: Env, D: Disk>(
        &self,
        driver: &Driver<E, D>,
        target: &LocalChunk<E, D>,
    ) -> Result<u32, CopyError> {
        let (to_align, mut checksum) = (target.align_bytes(), DataChecksum::default());
        for at in (0..self.seal.length).step_by(PIECE_BYTES as usize) {
            // A file in memory completes its I/O at once.
            yield_now().await;
            let len = PIECE_BYTES.min(self.seal.length - at);
            let (source_bytes, target_bytes) =
                (len.next_multiple_of(self.align_bytes), len.next_multiple_of(to_align));
            let buf = driver.scratch().alloc(source_bytes as usize).await;
            let data = self.read(driver, at, buf).await.map_err(|_| CopyError::Source)?;
            checksum.update(&data[..len as usize]);
            let data = data.freeze();
            // Pad with zeros if the target has a larger alignment. Waiting for the tail buffer could deadlock.
            let pieces = if target_bytes <= source_bytes {
                vec![data.slice(0, target_bytes as usize)]
            } else {
                let aligned_bytes = source_bytes / to_align * to_align;
                let mut tail = driver.scratch().alloc_now((target_bytes - aligned_bytes) as usize);
                tail.fill(0);
                tail[..(source_bytes - aligned_bytes) as usize]
                    .copy_from_slice(&data[aligned_bytes as usize..]);
                vec![data.slice(0, aligned_bytes as usize), tail.freeze()]
            };
            target.append_now(self.stat.epoch, at, &pieces).await.map_err(CopyError::Target)?;
        }
        Ok(checksum.value())
    }

    /// Returns the checksum of `target`, or else of the source.
    async fn checksum<E: Env, D: Disk>(
        &self,
        driver: &Driver<E, D>,
        target: Option<&LocalChunk<E, D>>,
    ) -> Result<u32, StoreError> {
        let (align, mut checksum) =
            (target.map_or(self.align_bytes, LocalChunk::align_bytes), DataChecksum::default());
        for at in (0..self.seal.length).step_by(PIECE_BYTES as usize) {
            // A file in memory completes its I/O at once.
            yield_now().await;
            let len = PIECE_BYTES.min(self.seal.length - at);
            let buf = driver.scratch().alloc(len.next_multiple_of(align) as usize).await;
            let data = match target {
                Some(target) => target.read(at, buf).await?,
                None => self.read(driver, at, buf).await?,
            };
            checksum.update(&data[..len as usize]);
        }
        Ok(checksum.value())
    }
}
