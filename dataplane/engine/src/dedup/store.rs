//! The block store of a dedup domain, on top of a thin volume.
//!
//! A block is written before its extent's header lists it, and unmapped only after the header no longer does.
//! A fingerprint in a header therefore always leads to its data, whatever has crashed. Block numbers are
//! assigned in ascending order, so a block never changes while anything refers to it.
//!
//! Returning a block's number to a participant is a *grant*. A [`Collection`] treats the blocks that are
//! granted after its start as live, and learns the earlier grants from the participants.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_env::buf::{BufPool, PoolPlan};
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::join::join;
use ashlar_env::spawn::yield_now;
use ashlar_env::sync::Detacher;
use ashlar_env::units::ByteRange;
use ashlar_env::{Buf, Env};

use super::DedupConfig;
use super::block_set::BlockSet;
use super::index::Index;
use crate::format::extent_header::{EXTENT_BLOCKS, ExtentHeader, Fingerprint};
use crate::ids::{BLOCK_BYTES, BLOCK_SHIFT, LaneKey};
use crate::planted::Planted;
use crate::rw_lock::RwLock;
use crate::slices::{SLICE_ITEMS, pace};

/// Maximum number of headers that one task reads at a time.
const HEADER_READS_MAX: usize = 16;

/// The buffers for reading headers and single blocks.
const HEADER_POOL: PoolPlan = PoolPlan { limits: [4 * HEADER_READS_MAX, 0, 0, 0, 0] };

/// A block store.
pub struct BlockStore<D> {
    key: LaneKey,
    disk: D,
    /// The size of the largest write that the disk accepts, in blocks.
    write_blocks_max: usize,
    buffers: BufPool,
    index: RefCell<Index>,
    /// The first block that has never been written; `None` until the store is loaded.
    next_block: Cell<Option<u64>>,
    /// Held exclusively while a header is changed.
    header_lock: RwLock,
    /// The state of the running collection.
    marks: RefCell<Option<Marks>>,
    /// The number of collections that have ended. Headers that were read before the end of one are stale.
    collections: Cell<u64>,
    /// Frees the marks and the cached headers after a collection.
    detacher: Rc<Detacher>,
    planted: Planted,
}

#[derive(Default)]
struct Marks {
    live: BlockSet,
    /// True once all other blocks count as dead.
    is_complete: bool,
}

/// The mapped data blocks of some extents.
type Mapped = BTreeMap<u64, Vec<u64>>;

impl<D: Disk> BlockStore<D> {
    /// Creates the store of lane `key` on `disk`. It finds no blocks until [`Self::load`] has reached them.
    pub fn new(
        env: &impl Env,
        key: LaneKey,
        disk: D,
        write_bytes_max: usize,
        config: &DedupConfig,
        planted: Planted,
    ) -> Self {
        Self {
            key,
            disk,
            write_blocks_max: (write_bytes_max / BLOCK_BYTES).max(1),
            buffers: env.pool(HEADER_POOL),
            index: RefCell::new(Index::new(config.index_bytes / 2)),
            next_block: Cell::new(None),
            header_lock: RwLock::default(),
            marks: RefCell::default(),
            collections: Cell::new(0),
            detacher: Detacher::start(env),
            planted,
        }
    }

    /// Returns the key of the store's lane.
    pub const fn key(&self) -> LaneKey {
        self.key
    }

    /// Builds the index from all headers, unless that has been done.
    pub async fn load(&self) -> Result<(), DiskError> {
        let mut from = Some(0);
        let mut end = 0;
        while let Some(first) = from.filter(|_| self.next_block.get().is_none()) {
            let (mapped, next) = self.mapped_from(first).await?;
            let extents: Vec<u64> = mapped.into_keys().collect();
            for extents in extents.chunks(HEADER_READS_MAX) {
                for header in join(extents.iter().map(|extent| self.read_header(*extent))).await {
                    let header = header?;
                    self.index.borrow_mut().add_hints(&header);
                    end = (header.extent() + 1) * EXTENT_BLOCKS;
                }
                yield_now().await;
            }
            from = next;
        }
        self.next_block.set(self.next_block.get().or(Some(end)));
        Ok(())
    }

    /// Returns the next extents with a mapped block at or after `first`, and the block at which to continue.
    /// One allocation query of a volume covers at most 64 MiB of mapped blocks.
    async fn mapped_from(&self, first: u64) -> Result<(Mapped, Option<u64>), DiskError> {
        let mut mapped = Mapped::new();
        let mut next = first;
        let end = self.end_block();
        for found in self.disk.allocation(bytes_of(first, end - first)).await? {
            next = found.range.end() >> BLOCK_SHIFT;
            for block in (found.range.start >> BLOCK_SHIFT..next).take_while(|_| found.allocated) {
                let blocks = mapped.entry(block / EXTENT_BLOCKS).or_default();
                blocks.extend(Some(block).filter(|block| !block.is_multiple_of(EXTENT_BLOCKS)));
            }
        }
        yield_now().await;
        Ok((mapped, Some(next).filter(|next| *next < end)))
    }

    fn end_block(&self) -> u64 {
        self.disk.info().size_bytes >> BLOCK_SHIFT
    }

    async fn read_header(&self, extent: u64) -> Result<ExtentHeader, DiskError> {
        let buf = self.buffers.alloc(BLOCK_BYTES).await;
        match self.disk.read((extent * EXTENT_BLOCKS) << BLOCK_SHIFT, buf).await {
            Ok(bytes) => Ok(ExtentHeader::decode(extent, &bytes)),
            // The blocks remain readable. They only gain no further references.
            Err(DiskError::Medium(_)) => Ok(ExtentHeader::empty(extent)),
            Err(error) => Err(error),
        }
    }

    async fn write_header(&self, header: &ExtentHeader) -> Result<(), DiskError> {
        let start = (header.extent() * EXTENT_BLOCKS) << BLOCK_SHIFT;
        self.disk.write(start, Buf::from_heap(header.encode().into()), Durability::Fua).await
    }

    /// Looks up `fingerprints`, and grants the blocks that are found.
    pub async fn lookup(&self, fingerprints: &[Fingerprint]) -> Vec<Option<u64>> {
        let collections = self.collections.get();
        let mut found = vec![None; fingerprints.len()];
        self.find_cached(fingerprints, &mut found);
        let extents = self.extents_to_read(fingerprints, &found);
        let headers = join(extents.into_iter().map(|extent| self.read_header(extent))).await;
        if self.collections.get() != collections {
            return vec![None; fingerprints.len()];
        }
        for header in headers.into_iter().flatten() {
            // An insertion may have cached a newer version meanwhile.
            if !self.index.borrow().is_cached(header.extent()) {
                self.index.borrow_mut().cache(header);
            }
            self.find_cached(fingerprints, &mut found);
        }
        let granted: Vec<_> =
            found.into_iter().map(|block| block.filter(|block| self.grant(*block))).collect();
        join(granted.into_iter().zip(fingerprints).map(|(block, it)| self.verified(block, it))).await
    }

    /// Returns `block` if it is readable and has `fingerprint`. A corrupt block must not replace an intact copy.
    async fn verified(&self, block: Option<u64>, fingerprint: &Fingerprint) -> Option<u64> {
        let block = block?;
        let data = self.disk.read(block << BLOCK_SHIFT, self.buffers.alloc(BLOCK_BYTES).await).await.ok()?;
        (Fingerprint::of(self.key, &data) == *fingerprint).then_some(block)
    }

    fn find_cached(&self, fingerprints: &[Fingerprint], found: &mut [Option<u64>]) {
        let index = self.index.borrow();
        for (fingerprint, found) in fingerprints.iter().zip(found).filter(|(_, found)| found.is_none()) {
            *found = index.find(fingerprint);
        }
    }

    /// Returns the uncached extents that may have the blocks that were not `found`: those with hints, and those
    /// in which a run of duplicates would continue.
    fn extents_to_read(&self, fingerprints: &[Fingerprint], found: &[Option<u64>]) -> Vec<u64> {
        let index = self.index.borrow();
        let mut hinted = BTreeSet::new();
        let mut following = BTreeSet::new();
        let mut previous = None;
        for (fingerprint, found) in fingerprints.iter().zip(found) {
            let extent = found.map(|block| block / EXTENT_BLOCKS).or_else(|| index.hint(fingerprint));
            hinted.extend(extent);
            let ends_extent = found.is_some_and(|block| (block + 1).is_multiple_of(EXTENT_BLOCKS));
            following.extend(if ends_extent { extent } else { previous.filter(|_| extent.is_none()) });
            previous = extent;
        }
        let following: Vec<_> =
            following.iter().map(|extent| extent + 1).filter(|it| !hinted.contains(it)).collect();
        hinted
            .into_iter()
            .chain(following)
            .filter(|it| !index.is_cached(*it))
            .take(HEADER_READS_MAX)
            .collect()
    }

    /// Returns true if a participant may refer to `block`, which a header listed after the last collection.
    fn grant(&self, block: u64) -> bool {
        match &mut *self.marks.borrow_mut() {
            Some(marks) if marks.is_complete => return marks.live.contains(block),
            Some(marks) if !self.planted.ignore_grants() => marks.live.insert(block),
            _ => {}
        }
        true
    }

    /// Stores the blocks of `data`, each distinct one once, and grants them.
    pub async fn insert(&self, data: &Buf) -> Result<Vec<u64>, DiskError> {
        let fingerprints = fingerprints_of(self.key, data).await;
        let _lock = self.header_lock.exclusive().await;
        let mut numbers = BTreeMap::new();
        let mut left = Vec::new();
        for (fingerprint, block) in fingerprints.iter().zip(data.as_chunks::<BLOCK_BYTES>().0) {
            if numbers.insert(*fingerprint, 0).is_none() {
                left.push((*fingerprint, block.as_slice()));
            }
        }
        while !left.is_empty() {
            let (first, count) = self.allocate(left.len().min(self.write_blocks_max))?;
            let (listed, blocks): (Vec<_>, Vec<_>) = left.drain(..count).unzip();
            self.disk
                .write(first << BLOCK_SHIFT, Buf::from_heap(blocks.concat().into()), Durability::Fua)
                .await?;
            let mut header = self.read_header(first / EXTENT_BLOCKS).await?;
            for (block, fingerprint) in (first..).zip(listed) {
                header.insert(block, fingerprint);
                numbers.insert(fingerprint, block);
            }
            self.write_header(&header).await?;
            let mut index = self.index.borrow_mut();
            index.add_hints(&header);
            index.cache(header);
        }
        // The lock has kept a sweep from these blocks, so they can be granted in any phase.
        if let Some(marks) = &mut *self.marks.borrow_mut() {
            numbers.values().for_each(|block| marks.live.insert(*block));
        }
        Ok(fingerprints.iter().map(|fingerprint| numbers[fingerprint]).collect())
    }

    /// Assigns up to `count_max` consecutive blocks of one extent. Returns the first and their number.
    fn allocate(&self, count_max: usize) -> Result<(u64, usize), DiskError> {
        let next = self.next_block.get().ok_or(DiskError::Gone)?;
        let first = next + u64::from(next.is_multiple_of(EXTENT_BLOCKS));
        let end = first.next_multiple_of(EXTENT_BLOCKS).min(first + count_max as u64);
        if end > self.end_block() {
            return Err(DiskError::NoSpace);
        }
        self.next_block.set(Some(end));
        Ok((first, (end - first) as usize))
    }

    /// Returns true if the store is known to have no blocks.
    pub fn is_empty(&self) -> bool {
        self.next_block.get() == Some(0)
    }

    /// Starts a collection. At most one may exist.
    pub fn begin_collection(&self) -> Collection<'_, D> {
        assert!(self.marks.replace(Some(Marks::default())).is_none(), "two collections are running");
        Collection(self)
    }
}

/// A mark-and-sweep garbage collection of a store. Dropping it ends the collection.
pub struct Collection<'a, D>(&'a BlockStore<D>);

impl<D: Disk> Collection<'_, D> {
    fn marks(&self) -> std::cell::RefMut<'_, Marks> {
        std::cell::RefMut::map(self.0.marks.borrow_mut(), |marks| marks.as_mut().expect("a collection runs"))
    }

    /// Marks `runs` of blocks as live, in slices. Each is a first block and a count.
    pub async fn mark(&self, runs: &[(u64, u32)]) {
        for (at, &(first, count)) in runs.iter().enumerate() {
            pace(at, SLICE_ITEMS).await;
            self.marks().live.insert_run(first..first + u64::from(count));
        }
    }

    /// Frees all blocks that are not marked. Every participant must have reported its references.
    pub async fn sweep(self) -> Result<(), DiskError> {
        self.marks().is_complete = true;
        let mut from = Some(0);
        while let Some(first) = from {
            let (mapped, next) = self.0.mapped_from(first).await?;
            for (extent, blocks) in mapped {
                self.sweep_extent(extent, blocks).await?;
            }
            from = next;
        }
        Ok(())
    }

    async fn sweep_extent(&self, extent: u64, mut blocks: Vec<u64>) -> Result<(), DiskError> {
        let store = self.0;
        let _lock = store.header_lock.exclusive().await;
        blocks.retain(|block| !self.marks().live.contains(*block));
        if blocks.is_empty() {
            return Ok(());
        }
        let mut header = store.read_header(extent).await?;
        for fingerprint in blocks.iter().filter_map(|block| header.remove(*block)) {
            store.index.borrow_mut().remove_hint(&fingerprint, extent);
        }
        // Written even if unchanged, because the write of a failed insertion may still be in the log's queue.
        match store.write_header(&header).await {
            // An empty header takes no space. The live blocks stay readable, and only gain no further references.
            Err(DiskError::NoSpace) => store.write_header(&ExtentHeader::empty(extent)).await?,
            written => written?,
        }
        let runs = blocks.chunk_by(|block, next| block + 1 == *next);
        join(runs.map(|run| store.disk.discard(bytes_of(run[0], run.len() as u64))))
            .await
            .into_iter()
            .collect()
    }
}

impl<D> Drop for Collection<'_, D> {
    fn drop(&mut self) {
        let store = self.0;
        let Some(Marks { live, is_complete }) = store.marks.take() else { return };
        live.dispose(&store.detacher);
        if is_complete {
            store.index.borrow_mut().clear_cache(&store.detacher);
            store.collections.set(store.collections.get() + 1);
        }
    }
}

const fn bytes_of(first: u64, count: u64) -> ByteRange {
    ByteRange { start: first << BLOCK_SHIFT, len: count << BLOCK_SHIFT }
}

/// Blocks hashed between yields, which take about 50 us.
const BLOCKS_PER_YIELD: usize = 32;

/// Computes the fingerprint of each block of `data` for the store of lane `store`.
pub async fn fingerprints_of(store: LaneKey, data: &[u8]) -> Vec<Fingerprint> {
    let mut fingerprints = Vec::with_capacity(data.len() / BLOCK_BYTES);
    for (nth, block) in data.as_chunks::<BLOCK_BYTES>().0.iter().enumerate() {
        if nth > 0 && nth.is_multiple_of(BLOCKS_PER_YIELD) {
            yield_now().await;
        }
        fingerprints.push(Fingerprint::of(store, block));
    }
    fingerprints
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use ashlar_sim::{DiskGeometry, Profile, Sim};

    use super::*;

    #[test]
    fn the_marks_of_a_terabyte_are_set_and_freed_in_slices() {
        let sim = Sim::new(1, Profile::fault_free());
        let disk = sim.disk("disk", DiskGeometry::of_bytes(1 << 20));
        sim.goal_on(sim.node("node", 1), 0, move |env| async move {
            let (disk, config) = (env.open_disk(disk), DedupConfig::default());
            let store = BlockStore::new(&env, LaneKey(1), disk, BLOCK_BYTES, &config, Planted::default());
            // One run in every 16 MiB. Some cross words and pages of the bitmap.
            let runs: Vec<_> =
                (0..1_u32 << 16).map(|nth| (u64::from(nth) * 4097 + 1, 1 + nth % 200)).collect();
            let (collection, mut steps) = (store.begin_collection(), 1);
            {
                let mut marking = pin!(collection.mark(&runs));
                while marking.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
                    steps += 1;
                }
            }
            assert_eq!(steps, runs.len() / SLICE_ITEMS);
            for &(first, count) in runs.iter().step_by(7) {
                let (run, marks) = (first..first + u64::from(count), collection.marks());
                assert!(
                    (first - 1..=run.end).all(|block| marks.live.contains(block) == run.contains(&block))
                );
            }
            let frees = -allocation_counter::measure(|| drop(collection)).count_current;
            assert!(frees < SLICE_ITEMS as i64, "{frees}");
        });
        sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    }
}
