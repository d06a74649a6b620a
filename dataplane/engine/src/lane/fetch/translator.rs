//! Finds relocated blocks, and loads the relocation indexes for that on demand.

use std::rc::Rc;

use ashlar_env::Env;

use crate::chunks::{Chunks, StoreError};
use crate::format::batch::{self, ITEM_BYTES, Item};
use crate::format::relocation_index;
use crate::format::translation::Runs;
use crate::ids::SegmentId;
use crate::lane::base::Base;
use crate::lane::loading::TableLoader;
use crate::lane::pools::Pools;
use crate::lane::space::budget::Budget;
use crate::map::Address;
use crate::protocol::GONE;

/// What could be read of the relocations into a target.
struct Index {
    /// The runs of each source.
    sources: Vec<(SegmentId, Runs)>,
    /// The position up to which they are complete.
    end: u32,
    /// The error that has ended the reading there.
    error: Option<StoreError>,
}

/// The sources of a segment in which a structure is looked for. The sources are its replicas, or the ways to decode it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Search {
    /// Only the first source that can be read, because the structure may well not exist.
    FirstReadable,
    /// Every source, even one on an unresponsive device, because a read fails without the structure.
    AllSources,
}

/// Translates logical addresses to the physical ones.
pub(crate) struct Translator<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    pools: Rc<Pools>,
    budget: Rc<Budget<E, C>>,
    loader: Rc<TableLoader<E, C>>,
}

impl<E: Env, C: Chunks> Translator<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        pools: &Rc<Pools>,
        budget: &Rc<Budget<E, C>>,
        loader: &Rc<TableLoader<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            pools: Rc::clone(pools),
            budget: Rc::clone(budget),
            loader: Rc::clone(loader),
        }
    }

    /// Returns where the data at `address` is stored. Compaction may move it again at the caller's next await.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if it has no location, or the error that keeps an index from being read.
    pub(crate) async fn locate(&self, address: Address) -> Result<Address, StoreError> {
        let cached = self.base.state().table().resolve(address);
        match cached {
            Some(location) => Ok(location),
            None => Box::pin(self.load_and_locate(address)).await,
        }
    }

    async fn load_and_locate(&self, address: Address) -> Result<Address, StoreError> {
        let source = address.segment;
        let mut tried = Vec::new();
        let mut error = None;
        // The recovery meets the same error, and reports it.
        self.loader.load_entry(source).await.map_err(|_| GONE)?;
        loop {
            let target = {
                let state = self.base.state();
                let table = state.table();
                if let Some(location) = table.resolve(address) {
                    return Ok(location);
                }
                let untried = table.uncached_targets(source).filter(|it| !tried.contains(&it.segment));
                untried.max_by_key(|it| it.granules).map(|it| (it.segment, it.end))
            };
            let Some((target, needed_end)) = target else {
                return Err(error.unwrap_or(StoreError::NotFound));
            };
            tried.push(target);
            self.loader.load_entry(target).await.map_err(|_| GONE)?;
            let index = self.read_relocations(target, needed_end).await;
            // Compaction may have moved the data on.
            let Some(listed) = self.base.state().table().target(source, target) else { continue };
            let runs = index.sources.iter().find(|(other, _)| *other == source);
            let found = runs.and_then(|(_, runs)| runs.translate(address.position));
            self.base.state_mut().cache_translations(target, index.sources, index.end);
            self.budget.note_page_load();
            self.budget.limit_translations();
            if let Some(location) = found.filter(|it| it.position < listed.end) {
                return Ok(location);
            }
            error = error.or(index.error.filter(|_| index.end < listed.end));
        }
    }

    /// Reads the relocation index of `target`, or else the descriptors of its batches. The caller needs the relocations up to
    /// position `needed_end`.
    ///
    /// Further replicas are asked only while some of those relocations are missing. Suppose that the target was open at a
    /// takeover, and so has no index on any of the nodes A, B and C, and that the device of C hangs. The batches on A have all
    /// that the caller needs, whereas a search for the index would wait for C.
    async fn read_relocations(&self, target: SegmentId, needed_end: u32) -> Index {
        if let Some(index) = self.read_index(target, Search::FirstReadable).await {
            return index;
        }
        let scanned = self.scan_batches(target, needed_end).await;
        if scanned.end >= needed_end {
            return scanned;
        }
        self.read_index(target, Search::AllSources).await.unwrap_or(scanned)
    }

    /// Reads the relocation index at the end of `target`. Returns `None` if the `search` finds no valid one.
    async fn read_index(&self, target: SegmentId, search: Search) -> Option<Index> {
        let (_, end) = self.base.sealed_at(target)?;
        let secret = self.base.segments.secret(target)?;
        let len = self.base.index_bytes_max().min(end as usize);
        for nth in (0..self.base.segments.source_count(target)).filter(|_| len > 0) {
            let buf = self.pools.device().alloc(len).await;
            let Ok(tail) = self.base.segments.read_from(target, nth, end - len as u32, buf).await else {
                continue;
            };
            if let Some(sources) = relocation_index::decode(&tail, target, secret, end) {
                self.base.activity.update(|activity| activity.targets_loaded_from_index += 1);
                return Some(Index { sources, end: u32::MAX, error: None });
            }
            if search == Search::FirstReadable {
                break;
            }
        }
        None
    }

    /// Collects the relocations into `target` from the descriptors of its batches. Beyond position `needed_end`, the first
    /// readable source decides where the batches end.
    async fn scan_batches(&self, target: SegmentId, needed_end: u32) -> Index {
        self.base.activity.update(|activity| activity.targets_loaded_from_batches += 1);
        let align = self.base.segments.align_bytes() as usize;
        let sealed = self.base.sealed_at(target).map(|(_, length)| length);
        let limit = sealed.unwrap_or(self.base.segments.segment_bytes()) as usize;
        let mut moved = Vec::new();
        let mut end = 0;
        let mut error = None;
        let mut at = 0;
        while at + align <= limit {
            let search = if end < needed_end { Search::AllSources } else { Search::FirstReadable };
            let found = self.find_batch(target, at, limit, search).await;
            error = found.as_ref().err().cloned();
            let Ok(Some((header, items))) = found else { break };
            moved.extend(items.iter().map(|item| relocation_index::relocation_of(target, item)));
            end = moved.last().map_or(0, |(_, run)| run.to + run.granules);
            at += header.bytes().next_multiple_of(align);
        }
        Index { sources: relocation_index::by_source(moved), end, error }
    }

    /// Reads the batch at byte `at` of `segment`, if that batch ends within `limit` bytes. Returns `None` if the `search` finds no
    /// valid one.
    async fn find_batch(
        &self,
        segment: SegmentId,
        at: usize,
        limit: usize,
        search: Search,
    ) -> Result<Option<(batch::Header, Vec<Item>)>, StoreError> {
        let mut not_found = Ok(None);
        // Read a single replica twice: one transient bad read would otherwise lose all following batches.
        for nth in 0..self.base.segments.source_count(segment).max(2) {
            match self.batch_at(segment, nth, at, limit).await {
                Ok(Some(batch)) => return Ok(Some(batch)),
                Ok(None) if search == Search::FirstReadable => break,
                // Keep an earlier read error: that replica may have the batch.
                Ok(None) => {}
                Err(error) => not_found = Err(error),
            }
        }
        not_found
    }

    /// Reads the header and items of the batch at byte `at` of replica `nth`; `None` if there is no valid
    /// batch.
    async fn batch_at(
        &self,
        segment: SegmentId,
        nth: usize,
        at: usize,
        limit: usize,
    ) -> Result<Option<(batch::Header, Vec<Item>)>, StoreError> {
        let segments = &self.base.segments;
        let align = segments.align_bytes() as usize;
        let buf = self.pools.device().alloc(align).await;
        let secret = segments.secret(segment).ok_or(StoreError::NotFound)?;
        let first = segments.read_from(segment, nth, at as u32, buf).await?;
        let batch = batch::decode_header(&first, secret.at(at as u32));
        let Some(batch) = batch.filter(|batch| at + batch.header.bytes() <= limit) else { return Ok(None) };
        let header = batch.header;
        drop(first);
        if header.items == 0 {
            return Ok(Some((header, Vec::new())));
        }
        let start = at + header.items_at();
        let (from, to) = self.base.aligned_range(start, start + header.items as usize * ITEM_BYTES);
        let buf = self.pools.device().alloc(to - from).await;
        let read = segments.read_from(segment, nth, from as u32, buf).await?;
        Ok(batch.items(&read[start - from..]).map(|items| (header, items)))
    }
}
