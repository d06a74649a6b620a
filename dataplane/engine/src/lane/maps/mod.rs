//! Access to the maps of volumes and snapshots, whose pages are loaded on demand.
//!
//! * `diff`: the traversal of the differences between two versions.
//! * `liveness`: whether any version references a stored item.
//! * `exclusive`: the space that only one version references.

pub(super) mod diff;
mod exclusive;
pub(super) mod liveness;

use std::ops::Range;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::join::join;
use ashlar_env::spawn::yield_now;

use crate::chunks::Chunks;
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::fetch::Fetcher;
use crate::lane::pools::objects::{PooledVec, VecPool};
use crate::lane::space::budget::Budget;
use crate::lane::state::{VolumeNumber, blocks_of};
use crate::map::save::Unsaved;
use crate::map::{Entry, Missing, Tree, merge_with};

/// Leaves examined for eviction each time a page is loaded.
const EVICTION_SCAN_LEAVES: usize = 64;

/// Looks up and traverses the maps of a lane, and loads their pages as needed.
pub(crate) struct Maps<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    budget: Rc<Budget<E, C>>,
    fetcher: Rc<Fetcher<E, C>>,

    /// The vectors that lookups return.
    entries: Rc<VecPool<Entry>>,
}

impl<E: Env, C: Chunks> Maps<E, C> {
    pub(crate) fn new(base: &Rc<Base<E, C>>, budget: &Rc<Budget<E, C>>, fetcher: &Rc<Fetcher<E, C>>) -> Self {
        Self {
            base: Rc::clone(base),
            budget: Rc::clone(budget),
            fetcher: Rc::clone(fetcher),
            entries: Rc::default(),
        }
    }

    /// Merges the pending changes of `leaves` with their on-disk pages.
    pub(super) async fn merge_leaves(
        &self,
        volume: VolumeNumber,
        tree: &Tree,
        leaves: &[Unsaved],
    ) -> Result<(), LaneError> {
        loop {
            let missing: Vec<_> = {
                let mut state = self.base.state_mut();
                let mut accounting = state.accounting_for(volume);
                let merge = |leaf: &Unsaved| {
                    let merged = tree.merge_leaf(&leaf.node, leaf.first, &mut accounting);
                    merged.err().map(|missing| (leaf.clone(), missing))
                };
                leaves.iter().filter_map(merge).collect()
            };
            if missing.is_empty() {
                return Ok(());
            }
            let pages = join(missing.iter().map(|(_, missing)| self.fetcher.read_page(missing.page))).await;
            for ((leaf, missing), page) in missing.iter().zip(pages) {
                let page = page?;
                let merged = merge_with(
                    &leaf.node,
                    tree.shape(),
                    missing.page,
                    &page,
                    &mut self.base.state_mut().accounting_for(volume),
                );
                merged.map_err(|_| LaneError::Corrupt(format!("invalid map page in volume {volume}")))?;
                yield_now().await;
            }
        }
    }

    /// Returns the entry of `block`, and the end of the run of blocks that are known to have the same.
    pub(super) async fn extent(&self, volume: VolumeNumber, block: u64) -> Result<(Entry, u64), LaneError> {
        loop {
            let found = {
                let state = self.base.state();
                state.volumes().get(&volume).ok_or(LaneError::NoVolume)?.tree.extent(block)
            };
            match found {
                Ok((entry, end)) => return self.base.bind(volume, block..end).await.map(|()| (entry, end)),
                Err(missing) => self.load_page(volume, missing).await?,
            }
        }
    }

    /// Looks up the map entries of `count` blocks starting at `first`, loading pages as needed.
    pub(super) async fn lookup(
        &self,
        volume: VolumeNumber,
        first: u64,
        count: usize,
    ) -> Result<PooledVec<Entry>, LaneError> {
        self.base.bind(volume, first..first.saturating_add(count as u64)).await?;
        let mut entries = self.entries.take();
        while entries.len() < count {
            let block = first + entries.len() as u64;
            let found = {
                let state = self.base.state();
                let found = state.volumes().get(&volume).ok_or(LaneError::NoVolume)?;
                if block >= blocks_of(found.size_bytes) {
                    return Err(LaneError::OutOfRange);
                }
                found.tree.find(block)
            };
            match found {
                Ok(entry) => entries.push(entry),
                Err(missing) => self.load_page(volume, missing).await?,
            }
        }
        Ok(entries)
    }

    /// Looks up the entries of `blocks` in `tree`, an immutable version of `volume`. Those beyond its end are empty.
    pub(super) async fn lookup_in(
        &self,
        volume: VolumeNumber,
        mut tree: Tree,
        mut blocks: Range<u64>,
    ) -> Result<Vec<Entry>, LaneError> {
        let mut entries = Vec::new();
        while !blocks.is_empty() {
            let found =
                if tree.covers(blocks.start + 1) { tree.find(blocks.start) } else { Ok(Entry::EMPTY) };
            match found {
                Ok(entry) => {
                    entries.push(entry);
                    blocks.start += 1;
                }
                Err(missing) => self.load_version(volume, &mut tree, missing).await?,
            }
        }
        Ok(entries)
    }

    /// Loads a missing page into the map of `volume`.
    pub(super) async fn load_page(&self, volume: VolumeNumber, missing: Missing) -> Result<(), LaneError> {
        let page = match self.fetcher.read_page(missing.page).await {
            Ok(page) => page,
            Err(error) => {
                // A checkpoint may have rewritten the page and freed its old location.
                let still = {
                    let state = self.base.state();
                    state.volumes().get(&volume).map(|volume| volume.tree.find(missing.block))
                };
                return if still == Some(Err(missing)) { Err(error) } else { Ok(()) };
            }
        };
        self.install(volume, missing, &page)
    }

    /// Puts the contents of a missing page into the map of `volume`.
    fn install(&self, volume: VolumeNumber, missing: Missing, page: &[u8]) -> Result<(), LaneError> {
        self.budget.note_page_load();
        let mut state = self.base.state_mut();
        // Evict first: the new page must stay cached until the caller has repeated its lookup.
        state.evict_leaves(self.budget.leaves_max(), EVICTION_SCAN_LEAVES);
        if state.install(volume, missing, page) {
            return Ok(());
        }
        Err(LaneError::Corrupt(format!("invalid map page in volume {volume}")))
    }

    /// Loads the inner pages that a change of `blocks` in `volume` needs, because applying a log operation cannot
    /// wait for one. They stay in memory until a restore replaces the map.
    pub(super) async fn load_inner_pages(
        &self,
        volume: VolumeNumber,
        blocks: Range<u64>,
    ) -> Result<(), LaneError> {
        while let Some(missing) = self.missing_inner(volume, blocks.clone()) {
            Box::pin(self.load_page(volume, missing)).await?;
        }
        Ok(())
    }

    /// Loads the inner pages for `changes` concurrently. Leaves any error to [`Self::load_inner_pages`].
    pub(super) async fn prefetch_inner_pages(
        &self,
        changes: impl Iterator<Item = (VolumeNumber, Range<u64>)> + Clone,
    ) {
        loop {
            let missing = |(volume, blocks)| Some((volume, self.missing_inner(volume, blocks)?));
            let mut pages: Vec<_> = changes.clone().filter_map(missing).collect();
            pages.sort_unstable_by_key(|(volume, missing)| (*volume, missing.page.address()));
            pages.dedup_by_key(|(volume, missing)| (*volume, missing.page));
            let loaded =
                join(pages.into_iter().map(|(volume, missing)| self.load_page(volume, missing))).await;
            if loaded.is_empty() || loaded.iter().any(Result::is_err) {
                return;
            }
        }
    }

    fn missing_inner(&self, volume: VolumeNumber, blocks: Range<u64>) -> Option<Missing> {
        self.base.state().volumes().get(&volume)?.tree.missing_inner(blocks)
    }

    /// Checks that the inner pages on the way to the first block of `tree`, a saved version of `volume`, are readable.
    pub(super) async fn check_root(&self, volume: VolumeNumber, mut tree: Tree) -> Result<(), LaneError> {
        while let Some(missing) = tree.missing_inner(0..1) {
            self.load_version(volume, &mut tree, missing).await?;
        }
        Ok(())
    }

    /// Loads a missing page into `tree`, an immutable version of `volume`.
    async fn load_version(
        &self,
        volume: VolumeNumber,
        tree: &mut Tree,
        missing: Missing,
    ) -> Result<(), LaneError> {
        let page = self.fetcher.read_page(missing.page).await?;
        let mut state = self.base.state_mut();
        let installed = tree.install(missing, &page, &mut state.accounting_for(volume));
        installed.map_err(|_| LaneError::Corrupt(format!("invalid map page in volume {volume}")))
    }
}
