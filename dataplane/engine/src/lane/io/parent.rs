//! Reads of the blocks that a volume inherits from a volume in another lane.
//!
//! The map says which blocks are inherited, but not from where. The caller knows the parent, keeps it alive,
//! and reaches it by offset. The parent's lane is thus free to relocate or re-encode its data.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::buf::Buf;
use ashlar_env::disk::{DiskError, DiskExtent};
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::units::ByteRange;

use crate::chunks::{Chunks, StoreError};
use crate::ids::{BLOCK_BYTES, BLOCK_SHIFT};
use crate::lane::LaneError;
use crate::lane::io::read::Reader;
use crate::lane::state::VolumeNumber;
use crate::map::Entry;

/// The pending result of a request to a [`Parent`].
pub type ParentReply<T> = Pin<Box<dyn Future<Output = Result<T, DiskError>>>>;

/// The immutable contents that a volume inherits. Offsets are those of the inheriting volume, and are multiples
/// of 512 bytes. A range may end after the parent's last byte; the excess reads as zeros.
pub trait Parent {
    /// Returns the verified contents of a non-empty prefix of `range`, which has at most 1 MiB.
    fn read(&self, range: ByteRange) -> ParentReply<Buf>;

    /// Returns contiguous allocation extents that cover a non-empty prefix of `range`.
    fn allocation(&self, range: ByteRange) -> ParentReply<Vec<DiskExtent>>;
}

/// The parents of a lane's volumes.
#[derive(Default)]
pub(crate) struct Parents(RefCell<BTreeMap<VolumeNumber, Rc<dyn Parent>>>);

impl Parents {
    /// Returns the parent of `volume`. Without one, its inherited blocks are unreachable.
    pub fn get(&self, volume: VolumeNumber) -> Result<Rc<dyn Parent>, LaneError> {
        self.0.borrow().get(&volume).cloned().ok_or(parent_error(DiskError::Gone))
    }

    pub fn insert(&self, volume: VolumeNumber, parent: Rc<dyn Parent>) {
        self.0.borrow_mut().insert(volume, parent);
    }

    pub fn remove(&self, volume: VolumeNumber) {
        self.0.borrow_mut().remove(&volume);
    }
}

pub(super) fn parent_error(error: DiskError) -> LaneError {
    StoreError::Disk(error).into()
}

impl<E: Env, C: Chunks> Reader<E, C> {
    /// Waits for an answer of the parent and of the block store, if they have one of the blocks `first..end`.
    ///
    /// A write that must read them calls this before it is admitted. It would otherwise delay the next barrier, and
    /// with it all writes of the lane, for as long as the other lane is unreachable.
    pub(crate) async fn await_other_lanes(
        &self,
        volume: VolumeNumber,
        (first, end): (u64, u64),
    ) -> Result<(), LaneError> {
        self.dedup.await_block_store(volume, (first, end)).await?;
        let Ok(parent) = self.parents.get(volume) else { return Ok(()) };
        let found = self
            .maps
            .lookup(volume, first, (end - first) as usize)
            .await?
            .iter()
            .position(|it| it.is_inherited());
        let Some(index) = found else { return Ok(()) };
        let range = ByteRange { start: (first + index as u64) << BLOCK_SHIFT, len: BLOCK_BYTES as u64 };
        parent.read(range).await.map(drop).map_err(parent_error)
    }

    /// Fills the blocks of `out` whose `entries` are inherited. `first` is the number of the first block.
    pub(super) async fn read_inherited(
        &self,
        volume: VolumeNumber,
        first: u64,
        entries: &[Entry],
        out: &mut [u8],
    ) -> Result<(), LaneError> {
        let parent = self.parents.get(volume)?;
        let end =
            entries.iter().rposition(|entry| entry.is_inherited()).map_or(0, |last| last + 1) * BLOCK_BYTES;
        let mut at = 0;
        while at < end {
            if !entries[at / BLOCK_BYTES].is_inherited() {
                at += BLOCK_BYTES - at % BLOCK_BYTES;
                continue;
            }
            // One request also covers the overwritten blocks in between, which saves a round trip for each gap.
            let range = ByteRange { start: (first << BLOCK_SHIFT) + at as u64, len: (end - at) as u64 };
            let data = parent.read(range).await.map_err(parent_error)?;
            assert!((1..=end - at).contains(&data.len()), "the parent returns a prefix of the range");
            let mut rest = &data[..];
            while !rest.is_empty() {
                let piece;
                (piece, rest) = rest.split_at(rest.len().min(BLOCK_BYTES - at % BLOCK_BYTES));
                if entries[at / BLOCK_BYTES].is_inherited() {
                    memcpy::copy(CopyPath::LogRead, &mut out[at..at + piece.len()], piece);
                }
                at += piece.len();
            }
        }
        Ok(())
    }
}
