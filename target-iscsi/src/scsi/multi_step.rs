//! Commands that need several volume operations: multi-buffer transfers, patterns, read-modify-write.

use std::cell::Cell;
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_env::buf::{Buf, MAX_BYTES};
use ashlar_env::disk::Durability;
use ashlar_env::reservation::Access;
use ashlar_env::spawn::yield_now;
use ashlar_env::units::{BlockRange, BlockSize, Lba};
use ashlar_env::volume::{Issuer, Operation, Outcome};
use ashlar_env::{Volume, VolumeError};

use super::finish::failure;
use super::sense::Failure;
use super::units::{Context, MappedUnit};
use super::{Completion, Data, Status, Step};

/// Maximum concurrent multi-buffer reads per reactor and target. Their data is held on the heap, outside the
/// buffer pool.
const LONG_READS_MAX: usize = 8;

/// Maximum attempts of ORWRITE when concurrent writes hit the same blocks.
const OR_TRIES: usize = 100;

/// Maximum bytes per verify operation. A command may cover terabytes; splitting it subjects each part to the
/// I/O limits separately and lets an abort take effect after the current part.
pub(super) const VERIFY_BYTES_MAX: usize = 16 << 20;

/// Issues the volume operations of one command on behalf of its nexus.
pub(super) struct Io<V> {
    pub volume: V,
    pub issuer: Issuer,
    pub size: BlockSize,
    /// Set when the command is aborted.
    aborted: Rc<Cell<bool>>,
}

/// Wraps `work` in a [`Step::Long`] that converts its result into a completion.
pub(super) fn step<V: Volume>(
    unit: &MappedUnit<V>,
    work: impl Future<Output = Result<Data, Failure>> + 'static,
) -> Step<V> {
    let descriptor = unit.state.descriptor_sense();
    Step::Long(Box::pin(async move {
        match work.await {
            Ok(data) => Completion::good(data),
            Err(failure) => failure.completion(descriptor),
        }
    }))
}

/// Splits `range` into parts of at most `max_bytes`.
fn parts(range: BlockRange, size: BlockSize, max_bytes: usize) -> impl Iterator<Item = BlockRange> {
    let max_blocks = max_bytes as u64 >> size.shift();
    let mut first = range.first().0;
    std::iter::from_fn(move || {
        let blocks = (range.end().0 - first).min(max_blocks);
        let part = BlockRange::new(Lba(first), blocks).filter(|part| part.blocks() > 0)?;
        first += blocks;
        Some(part)
    })
}

impl<V: Volume> Io<V> {
    pub fn new(command: &Context<'_, V>, unit: &MappedUnit<V>) -> Self {
        let volume = unit.volume.clone();
        let size = volume.info().block_size;
        let issuer = command.issuer();
        let aborted = command.nexus.begin_long(unit.unit.volume.id, issuer);
        Self { volume, issuer, size, aborted }
    }

    /// Executes one operation unless the command was aborted. `before_bytes` is added to a miscompare offset.
    pub async fn run(&self, operation: Operation, before_bytes: u64) -> Result<Outcome, Failure> {
        if self.aborted.get() {
            return Err(failure(&VolumeError::Aborted));
        }
        let ended = self.volume.execute(self.issuer, operation).await;
        ended.map_err(|error| match error {
            VolumeError::Miscompare { at_bytes } => {
                failure(&VolumeError::Miscompare { at_bytes: at_bytes.saturating_add(before_bytes) })
            }
            error => failure(&error),
        })
    }

    /// Fails if a reservation denies `access`.
    pub async fn permit(&self, access: Access) -> Result<(), Failure> {
        self.run(Operation::CheckAccess(access), 0).await.map(|_| ())
    }

    fn bytes(&self, range: BlockRange) -> usize {
        (range.blocks() << self.size.shift()) as usize
    }

    async fn read_part(&self, range: BlockRange) -> Result<Buf, Failure> {
        match self.run(Operation::Read { range }, 0).await? {
            Outcome::Data(data) => Ok(data),
            _ => Err(failure(&VolumeError::ReadFault)),
        }
    }

    /// Reads a range larger than one buffer. Each part is copied out of the buffer pool before the next is
    /// read.
    pub async fn read(self, range: BlockRange, permit: LongReadPermit) -> Result<Data, Failure> {
        let mut pieces = Vec::new();
        for part in parts(range, self.size, MAX_BYTES) {
            let data = self.read_part(part).await?;
            pieces.push(Buf::from_heap(Arc::from(&data[..])));
        }
        drop(permit);
        Ok(Data::Many(pieces))
    }

    pub async fn write(&self, range: BlockRange, data: &Data, durability: Durability) -> Result<(), Failure> {
        for (part, data) in self.split(range, data) {
            self.run(Operation::Write { range: part, data, durability }, 0).await?;
        }
        Ok(())
    }

    pub async fn verify(&self, range: BlockRange) -> Result<(), Failure> {
        for part in parts(range, self.size, VERIFY_BYTES_MAX) {
            self.run(Operation::Verify { range: part }, 0).await?;
            yield_now().await;
        }
        Ok(())
    }

    pub async fn compare(&self, range: BlockRange, data: &Data) -> Result<(), Failure> {
        let mut before = 0;
        for (part, expected) in self.split(range, data) {
            let bytes = expected.len() as u64;
            self.run(Operation::Compare { range: part, expected }, before).await?;
            before += bytes;
        }
        Ok(())
    }

    /// Writes `block` to every block, or compares it with every block.
    pub async fn repeat(&self, range: BlockRange, block: &[u8], how: Repeat) -> Result<(), Failure> {
        let longest = self.bytes(range).min(MAX_BYTES) / block.len();
        let pattern = Buf::from_heap(block.repeat(longest).into());
        let mut before = 0;
        for part in parts(range, self.size, MAX_BYTES) {
            let data = pattern.slice(0, self.bytes(part));
            let operation = match how {
                Repeat::Write(durability) => Operation::Write { range: part, data, durability },
                Repeat::Compare => Operation::Compare { range: part, expected: data },
            };
            self.run(operation, before).await?;
            before += self.bytes(part) as u64;
            yield_now().await;
        }
        Ok(())
    }

    /// ORs `data` into the blocks. Each part is atomic with respect to other writes.
    pub async fn or(&self, range: BlockRange, data: &Data, durability: Durability) -> Result<(), Failure> {
        for (part, bits) in self.split(range, data) {
            self.or_part(part, &bits, durability).await?;
        }
        Ok(())
    }

    async fn or_part(&self, range: BlockRange, bits: &[u8], durability: Durability) -> Result<(), Failure> {
        for _ in 0..OR_TRIES {
            // Copy to the heap, so that no pool buffer is held while the volume allocates one.
            let old: Arc<[u8]> = Arc::from(&self.read_part(range).await?[..]);
            let new: Arc<[u8]> = old.iter().zip(bits).map(|(old, bits)| old | bits).collect();
            let expected = Buf::from_heap(old);
            let data = Buf::from_heap(new);
            let change = Operation::CompareAndWrite { range, expected, data, durability };
            match self.volume.execute(self.issuer, change).await {
                Ok(_) => return Ok(()),
                Err(VolumeError::Miscompare { .. }) => yield_now().await,
                Err(error) => return Err(failure(&error)),
            }
        }
        Err(Status::Busy.into())
    }

    /// Splits `range` and `data` into matching parts of at most one buffer.
    fn split(&self, range: BlockRange, data: &Data) -> Vec<(BlockRange, Buf)> {
        let whole = data.gather_unless_split(MAX_BYTES);
        let mut out = Vec::new();
        for (at, part) in parts(range, self.size, MAX_BYTES).enumerate() {
            let piece = match &whole {
                Some(whole) => whole.slice(at * MAX_BYTES, self.bytes(part)),
                None => data.pieces().nth(at).cloned().unwrap_or_else(|| Buf::zeroes(0)),
            };
            out.push((part, piece));
        }
        out
    }
}

/// The operation to apply with one block of data to every block of a range.
#[derive(Clone, Copy)]
pub(super) enum Repeat {
    Write(Durability),
    Compare,
}

/// A permit for one multi-buffer read; see [`LONG_READS_MAX`].
pub(super) struct LongReadPermit(Rc<Cell<usize>>);

impl LongReadPermit {
    /// Takes a permit. Fails with BUSY if none is free, so that the initiator retries.
    pub fn take(taken: &Rc<Cell<usize>>) -> Result<Self, Failure> {
        if taken.get() >= LONG_READS_MAX {
            return Err(Status::Busy.into());
        }
        taken.set(taken.get() + 1);
        Ok(Self(Rc::clone(taken)))
    }
}

impl Drop for LongReadPermit {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_a_range_and_fit_a_buffer() {
        for (first, blocks, count) in [(0, 0, 0), (7, 1, 1), (7, 2048, 1), (7, 2049, 2), (0, 16384, 8)] {
            let range = BlockRange::new(Lba(first), blocks).unwrap();
            let parts: Vec<_> = parts(range, BlockSize::B512, MAX_BYTES).collect();
            assert_eq!(parts.len(), count);
            assert_eq!(parts.iter().map(|part| part.blocks()).sum::<u64>(), blocks);
            assert!(parts.windows(2).all(|pair| pair[0].end() == pair[1].first()));
        }
    }
}
