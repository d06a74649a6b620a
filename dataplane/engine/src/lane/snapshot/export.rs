//! Reading a snapshot in place, for backup and asynchronous mirroring.
//!
//! Nothing pins the snapshot. Its entries stay valid for as long as it is not deleted, because the segment table
//! translates the addresses of relocated blocks. A result therefore counts only if snapshot and volume still exist.
//! Stored map pages bypass the cache, so that a transfer does not evict the leaves that hosts use.

use std::ops::ControlFlow;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::disk::DiskExtent;
use ashlar_env::join::join;
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::spawn::yield_now;
use ashlar_env::units::ByteRange;

use super::operations::coalesce;
use crate::chunks::{Chunks, StoreError};
use crate::ids::{BLOCK_BYTES, BLOCK_SHIFT, Birth, SnapshotNumber};
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::io::parent::Parents;
use crate::lane::io::read::Reader;
use crate::lane::maps::Maps;
use crate::lane::maps::diff::{Holes, Visit};
use crate::lane::snapshot::operations::Snapshots;
use crate::lane::state::{VolumeNumber, blocks_of};
use crate::map::node::Slot;
use crate::map::{Entry, Tree};

/// Maximum size of one read, in bytes.
const PIECE_BYTES: u64 = 64 << 10;
/// Maximum number of concurrent reads of one call.
const PIECES_IN_FLIGHT: usize = 4;
/// The bytes in flight that the calls of a lane share equally. A host's read may queue behind them on a device. A call
/// always gets one read, because waiting for the others would pass on their stalls.
const BYTES_IN_FLIGHT: u64 = 256 << 10;
/// Maximum number of leaves that one page of changes examines in each direction.
const LEAVES_PER_PAGE: usize = 256;
/// Maximum number of allocation queries to the parent for one page of changes.
const PARENT_QUERIES_PER_PAGE: usize = 64;
/// Attempts to read a map. A checkpoint may free the page with which a leaf of a recent snapshot is being merged.
const MAP_ATTEMPTS: usize = 3;

/// Ranges of blocks, each as its first block and its length.
type Ranges = Vec<(u64, u64)>;

/// One page of changes while it is being collected.
struct Page {
    start: u64,
    /// The first block that may not have been examined. It only decreases.
    end: u64,
    ranges_max: usize,
    changed: Ranges,
    /// Inherited in one version and zero in the other, so they differ only where the parent has data.
    inherited: Ranges,
}

/// The nodes on the path to the last leaf that was looked up, each with its first block.
struct Cursor {
    tree: Tree,
    /// From the root down.
    inner: Vec<(u64, Vec<Slot>)>,
    leaf: Option<(u64, Vec<Entry>)>,
}

impl Cursor {
    const fn new(tree: Tree) -> Self {
        Self { tree, inner: Vec::new(), leaf: None }
    }
}

/// Reads the contents and the changes of snapshots.
pub(crate) struct Exporter<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    parents: Rc<Parents>,
    maps: Rc<Maps<E, C>>,
    reader: Rc<Reader<E, C>>,
    snapshots: Rc<Snapshots<E, C>>,

    /// Each call that is reading holds a clone.
    calls: Rc<()>,
}

impl<E: Env, C: Chunks> Exporter<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        parents: &Rc<Parents>,
        maps: &Rc<Maps<E, C>>,
        reader: &Rc<Reader<E, C>>,
        snapshots: &Rc<Snapshots<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            parents: Rc::clone(parents),
            maps: Rc::clone(maps),
            reader: Rc::clone(reader),
            snapshots: Rc::clone(snapshots),
            calls: Rc::default(),
        }
    }

    /// Returns the concatenated contents of `ranges` of `volume` in snapshot `number`. See
    /// [`crate::lane::Lane::read_snapshot`].
    pub(crate) async fn read_snapshot(
        &self,
        volume: VolumeNumber,
        number: SnapshotNumber,
        ranges: &[ByteRange],
    ) -> Result<Vec<u8>, LaneError> {
        let size_bytes = self.size_in_snapshot(volume, number)?;
        let mut pieces = Vec::new();
        for range in ranges {
            let end = range.start.checked_add(range.len).filter(|end| *end <= size_bytes);
            let mut start = range.start;
            let end = end.ok_or(LaneError::OutOfRange)?;
            while start < end {
                let len = (PIECE_BYTES - start % PIECE_BYTES).min(end - start);
                pieces.push(ByteRange { start, len });
                start += len;
            }
        }
        let read = self.read_pieces(volume, number, &pieces).await;
        self.snapshots.check_member(volume, number)?;
        read.map_err(|error| self.base.check().err().unwrap_or(error))
    }

    async fn read_pieces(
        &self,
        volume: VolumeNumber,
        number: SnapshotNumber,
        mut pieces: &[ByteRange],
    ) -> Result<Vec<u8>, LaneError> {
        let _counted = Rc::clone(&self.calls);
        let mut data = vec![0; pieces.iter().map(|piece| piece.len as usize).sum()];
        let mut rest = &mut data[..];
        let mut cursor = Cursor::new(self.snapshots.version(volume, Some(number))?);
        while let Some(batch) = self.take_batch(&mut pieces) {
            let mut reads = Vec::new();
            for &piece in batch {
                let mut attempts = 1;
                let entries = loop {
                    self.snapshots.check_member(volume, number)?;
                    match self.entries_of_piece(volume, &mut cursor, piece).await {
                        Err(_) if attempts < MAP_ATTEMPTS => attempts += 1,
                        entries => break entries?,
                    }
                    cursor = Cursor::new(self.snapshots.version(volume, Some(number))?);
                };
                let out = rest.split_off_mut(..piece.len as usize).expect("the pieces fill the data");
                reads.push(self.export_piece(volume, piece.start, entries, out));
            }
            join(reads).await.into_iter().collect::<Result<(), _>>()?;
            yield_now().await;
        }
        Ok(data)
    }

    /// Removes the next of a call's `pieces` that it may read concurrently. Returns `None` if there are none.
    fn take_batch<'a>(&self, pieces: &mut &'a [ByteRange]) -> Option<&'a [ByteRange]> {
        let share_bytes = BYTES_IN_FLIGHT / (Rc::strong_count(&self.calls) as u64 - 1);
        let mut bytes = 0;
        let fitting = pieces.iter().take(PIECES_IN_FLIGHT).take_while(|piece| {
            bytes += piece.len;
            bytes <= share_bytes
        });
        let count = fitting.count().max(1);
        pieces.split_off(..count)
    }

    /// Returns the 4 KiB blocks of `volume` in snapshot `to`, from block `start` on, that may differ from
    /// snapshot `from`, or else from zeros. See [`crate::lane::Lane::snapshot_changes`].
    pub(crate) async fn snapshot_changes(
        &self,
        volume: VolumeNumber,
        from: Option<SnapshotNumber>,
        to: SnapshotNumber,
        start: u64,
        ranges_max: usize,
    ) -> Result<(Vec<(u64, u64)>, Option<u64>), LaneError> {
        let blocks = blocks_of(self.size_in_snapshot(volume, to)?);
        let check = || {
            from.into_iter().chain([to]).try_for_each(|number| self.snapshots.check_member(volume, number))
        };
        check()?;
        let mut attempts = 1;
        let mut page = loop {
            let new = self.snapshots.version(volume, Some(to))?;
            let old = match from {
                Some(_) => self.snapshots.version(volume, from)?,
                None => Tree::at_level(new.shape(), new.level(), Entry::EMPTY),
            };
            let mut page =
                Page { start, end: blocks, ranges_max, changed: Vec::new(), inherited: Vec::new() };
            let compared = self.compare_versions(volume, &old, &new, &mut page).await;
            check()?;
            match compared {
                Ok(()) => break page,
                Err(_) if attempts < MAP_ATTEMPTS => attempts += 1,
                Err(error) => return self.base.check().and(Err(error)),
            }
        };
        self.resolve_inherited(volume, &mut page).await?;
        Ok((union_before(page.changed, page.end), (page.end < blocks).then_some(page.end)))
    }

    fn size_in_snapshot(&self, volume: VolumeNumber, number: SnapshotNumber) -> Result<u64, LaneError> {
        self.snapshots.check_member(volume, number)?;
        let state = self.base.state();
        state.snapshots()[&number].volumes.get(&volume).map(|it| it.size_bytes).ok_or(LaneError::NoVolume)
    }

    /// Returns the entries of the blocks that cover `piece`.
    async fn entries_of_piece(
        &self,
        volume: VolumeNumber,
        cursor: &mut Cursor,
        piece: ByteRange,
    ) -> Result<Vec<Entry>, LaneError> {
        let fanout = cursor.tree.shape().fanout() as u64;
        let mut entries = Vec::new();
        for block in piece.start >> BLOCK_SHIFT..blocks_of(piece.end()) {
            let first = block - block % fanout;
            let leaf = match cursor.leaf.take() {
                Some((cached, leaf)) if cached == first => leaf,
                _ => self.descend(volume, cursor, first).await?,
            };
            entries.push(leaf[(block - first) as usize]);
            cursor.leaf = Some((first, leaf));
        }
        Ok(entries)
    }

    /// Returns the entries of the leaf that starts at `block`.
    async fn descend(
        &self,
        volume: VolumeNumber,
        cursor: &mut Cursor,
        block: u64,
    ) -> Result<Vec<Entry>, LaneError> {
        let shape = cursor.tree.shape();
        let mut slot = cursor.tree.root().clone();
        for (depth, level) in (1..=cursor.tree.level()).rev().enumerate() {
            let first = block - block % shape.span(level);
            if cursor.inner.get(depth).is_none_or(|(cached, _)| *cached != first) {
                let children = self.maps.children(&slot, shape.fanout()).await?;
                cursor.inner.truncate(depth);
                cursor.inner.push((first, children));
            }
            slot = cursor.inner[depth].1[((block - first) / shape.span(level - 1)) as usize].clone();
        }
        self.maps.leaf_entries(volume, &cursor.tree, &slot, block).await
    }

    /// Fills `out`, which is zeroed, with the bytes from `start` on. `entries` are those of the covering blocks.
    async fn export_piece(
        &self,
        volume: VolumeNumber,
        start: u64,
        entries: Vec<Entry>,
        out: &mut [u8],
    ) -> Result<(), LaneError> {
        if !entries.iter().all(|entry| entry.is_zero()) {
            let blocks = self.reader.read_immutable(volume, start >> BLOCK_SHIFT, &entries).await?;
            let skip = start as usize % BLOCK_BYTES;
            let len = out.len();
            memcpy::copy(CopyPath::LogRead, out, &blocks[skip..skip + len]);
        }
        Ok(())
    }

    /// Adds the differences between two maps to `page`. A walk skips the subtrees that its first version lacks, so a
    /// second one finds the blocks that have become zero.
    async fn compare_versions(
        &self,
        volume: VolumeNumber,
        old: &Tree,
        new: &Tree,
        page: &mut Page,
    ) -> Result<(), LaneError> {
        for (trees, is_reversed) in [((new, old), false), ((old, new), true)] {
            let start = page.start;
            let mut leaves = 0;
            let ranges_max = page.ranges_max.saturating_add(page.changed.len());
            let mut visit = |visited: Visit<'_>| {
                let Visit::Leaf { first, this, other } = visited else { return ControlFlow::Continue(()) };
                for (block, (this, other)) in (first..).zip(this.iter().zip(other)) {
                    if block < start || this == other || this.is_zero() || (is_reversed && !other.is_zero()) {
                        continue;
                    }
                    let is_inherited = this.is_inherited() && other.is_zero();
                    let ranges = if is_inherited { &mut page.inherited } else { &mut page.changed };
                    match ranges.last_mut() {
                        Some((first, count)) if *first + *count == block => *count += 1,
                        _ => ranges.push((block, 1)),
                    }
                }
                leaves += 1;
                let is_full = leaves >= LEAVES_PER_PAGE || page.changed.len() > ranges_max;
                if is_full || first >= page.end { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            };
            let end =
                self.maps.walk_with(start, volume, trees, Birth::NONE, Holes::Inherited, &mut visit).await;
            page.end = page.end.min(end.map_err(|unreadable| unreadable.error)?.unwrap_or(u64::MAX));
        }
        Ok(())
    }

    /// Adds those inherited blocks of `page` to its changes for which the parent has data.
    async fn resolve_inherited(&self, volume: VolumeNumber, page: &mut Page) -> Result<(), LaneError> {
        let mut known = Vec::<DiskExtent>::new();
        let mut queries = 0;
        for (first, count) in union_before(std::mem::take(&mut page.inherited), page.end) {
            let mut at = first << BLOCK_SHIFT;
            let end = (first + count) << BLOCK_SHIFT;
            while at < end {
                if let Some(extent) = known.get(known.partition_point(|it| it.range.end() <= at)) {
                    let block = at >> BLOCK_SHIFT;
                    at = extent.range.end().min(end);
                    page.changed.extend(extent.allocated.then_some((block, blocks_of(at) - block)));
                } else if queries < PARENT_QUERIES_PER_PAGE {
                    let rest = ByteRange { start: at, len: (page.end << BLOCK_SHIFT) - at };
                    known = self.parents.get(volume)?.allocation(rest).await.map_err(StoreError::Disk)?;
                    queries += 1;
                } else {
                    page.end = at >> BLOCK_SHIFT;
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

/// Returns the blocks of `ranges` that precede `end`, in ascending order.
fn union_before(mut ranges: Ranges, end: u64) -> Ranges {
    ranges.retain(|(first, _)| *first < end);
    coalesce(ranges, end)
}
