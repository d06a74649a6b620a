//! Decides whether a stored block or page is live.
//!
//! One version of the item's volume decides. The versions that reference an address form a contiguous range
//! starting with the first one after the item's birth, so if that version does not reference it, none does.

use std::collections::BTreeMap;

use ashlar_env::Env;
use ashlar_env::join::join;

use crate::chunks::Chunks;
use crate::format::batch::{Item, ItemKind};
use crate::ids::{SegmentId, SnapshotNumber};
use crate::lane::LaneError;
use crate::lane::maps::Maps;
use crate::lane::state::{LaneState, VolumeNumber};
use crate::map::{Address, Missing, Tree};

/// Maximum number of items whose map pages are read concurrently.
const PREFETCH_ITEMS_MAX: usize = 64;

/// Cache of the map versions consulted so far, so that their pages are read only once per victim.
pub(crate) type Versions = BTreeMap<(VolumeNumber, Option<SnapshotNumber>, usize), Tree>;

/// A version that could reference an item.
enum Candidate {
    /// The current version of the volume.
    Head,
    /// A version in a snapshot or awaiting reclamation, with its key in [`Versions`].
    Version((VolumeNumber, Option<SnapshotNumber>, usize), Tree),
}

impl<E: Env, C: Chunks> Maps<E, C> {
    /// Returns `item`, which is stored in `segment`, with the address by which a version references it, or
    /// `None` if it is dead.
    pub(crate) async fn live_item(
        &self,
        segment: SegmentId,
        item: &Item,
        versions: &mut Versions,
    ) -> Result<Option<Item>, LaneError> {
        let here = Address { segment, position: item.position };
        // An aborted relocation leaves copies that no read uses.
        let target = self.base.state().table().target(item.address.segment, segment);
        let is_listed = item.address == here || target.is_some_and(|it| item.position < it.end);
        if is_listed && self.is_live(item, versions).await? {
            return Ok(Some(*item));
        }
        let is_addressed_directly =
            self.base.state().table().get(segment).is_some_and(|segment| segment.live > 0);
        if item.address == here || !is_addressed_directly {
            return Ok(None);
        }
        let readdressed = Item { address: here, ..*item };
        Ok(self.is_live(&readdressed, versions).await?.then_some(readdressed))
    }

    /// Concurrently loads the map pages that [`Self::live_item`] needs first for `items`, which must be sorted by
    /// volume and block. That reports any error.
    pub(crate) async fn prefetch(&self, items: &[&Item], versions: &mut Versions) {
        let mut wanted = Vec::new();
        for item in items {
            let state = self.base.state();
            let (key, found) = match state.first_candidate(item, false) {
                Candidate::Head => {
                    (None, state.volumes().get(&item.volume).map(|it| references(&it.tree, item)))
                }
                Candidate::Version(key, tree) => {
                    (Some(key), Some(references(versions.entry(key).or_insert(tree), item)))
                }
            };
            wanted.extend(found.and_then(Result::err).map(|missing| (item.volume, key, missing)));
        }
        wanted.dedup_by_key(|(volume, key, missing)| (*volume, *key, missing.page));
        let pages =
            join(wanted.iter().map(|(.., missing)| self.fetcher.read_page(missing.page)).map(async |read| {
                // A buffer that is held until all reads have ended could keep one of them from starting.
                read.await.map(|page| page.to_vec())
            }));
        for ((volume, key, missing), page) in wanted.iter().copied().zip(pages.await) {
            let Ok(page) = page else { continue };
            match key.and_then(|key| versions.get_mut(&key)) {
                Some(tree) => {
                    _ = tree.install(missing, &page, &mut self.base.state_mut().accounting_for(volume))
                }
                None => _ = self.install(volume, missing, &page),
            }
        }
    }

    /// Returns the number of items that one [`Self::prefetch`] should get.
    pub(crate) fn prefetch_items(&self) -> usize {
        PREFETCH_ITEMS_MAX.min(self.budget.leaves_max().div_ceil(2))
    }

    /// Returns true if a version or a reflink still references `item`.
    async fn is_live(&self, item: &Item, versions: &mut Versions) -> Result<bool, LaneError> {
        loop {
            let generation = self.base.state().generation();
            if self.is_referenced(item, versions).await? {
                return Ok(true);
            }
            if self.base.state().table().reflinks.has_reflinks(item.address)
                && !self.base.config.planted.ignore_reflinks()
            {
                self.base.activity.update(|activity| activity.relocated_for_reflinks += 1);
                return Ok(true);
            }
            // Retry if, during a page read, a snapshot may have captured the item before the volume overwrote
            // it.
            if self.base.state().generation() == generation {
                return Ok(false);
            }
        }
    }

    /// Returns true if one of the versions that exist at the time of the call references `item`.
    async fn is_referenced(&self, item: &Item, versions: &mut Versions) -> Result<bool, LaneError> {
        let candidates = self.base.state().candidates(item, self.base.config.planted.ignore_snapshots());
        for candidate in candidates {
            match candidate {
                Candidate::Head => loop {
                    let found = {
                        let state = self.base.state();
                        let Some(volume) = state.volumes().get(&item.volume) else { break };
                        references(&volume.tree, item)
                    };
                    match found {
                        Ok(true) => return Ok(true),
                        Ok(false) => break,
                        Err(missing) => self.load_page(item.volume, missing).await?,
                    }
                },
                Candidate::Version(key, tree) => {
                    let mut tree = versions.remove(&key).unwrap_or(tree);
                    let found = loop {
                        match references(&tree, item) {
                            Ok(found) => break found,
                            Err(missing) => self.load_version(item.volume, &mut tree, missing).await?,
                        }
                    };
                    versions.insert(key, tree);
                    if found {
                        return Ok(true);
                    }
                }
            }
        }
        Ok(false)
    }
}

/// Returns true if `tree` references `item` at the item's address.
fn references(tree: &Tree, item: &Item) -> Result<bool, Missing> {
    let found = match item.kind {
        ItemKind::Block => {
            if item.block >= tree.shape().span(tree.level()) {
                return Ok(false);
            }
            tree.find(item.block)?
        }
        ItemKind::Page(level) => tree.page_at(u32::from(level), item.block)?,
    };
    Ok(!found.is_empty() && found.address() == item.address)
}

impl LaneState {
    /// Returns true if a single in-memory lookup proves that `item`, stored in `segment`, is dead. This fast
    /// path covers most overwritten blocks.
    pub(crate) fn is_dead(&self, segment: SegmentId, item: &Item) -> bool {
        let here = Address { segment, position: item.position };
        let is_head_only = matches!(item.kind, ItemKind::Block)
            && self.deletions().versions().next().is_none()
            && self.snapshots().range(item.birth.first_snapshot()..).next().is_none()
            && ![item.address, here].into_iter().any(|address| self.table().reflinks.has_reflinks(address));
        let Some(volume) = self.volumes().get(&item.volume).filter(|_| is_head_only) else { return false };
        if item.block >= volume.tree.shape().span(volume.tree.level()) {
            return true;
        }
        volume.tree.find(item.block).is_ok_and(|found| {
            found.is_empty() || (found.address() != item.address && found.address() != here)
        })
    }

    /// Returns the versions that decide whether `item` is live: if none of them references it, no version
    /// does. Versions discarded by a restore are always included, because they branch off the snapshot chain
    /// and later snapshots say nothing about them.
    fn candidates(&self, item: &Item, ignore_snapshots: bool) -> Vec<Candidate> {
        let volume = item.volume;
        let mut all = vec![self.first_candidate(item, ignore_snapshots)];
        let discarded = self.deletions().versions().enumerate().filter(|(_, (of, _))| *of == volume);
        let discarded = discarded.map(|(at, (_, tree))| Candidate::Version((volume, None, at), tree.clone()));
        all.extend(discarded);
        all
    }

    /// Returns the first version after the birth of `item`.
    fn first_candidate(&self, item: &Item, ignore_snapshots: bool) -> Candidate {
        let mut later = self.snapshots().range(item.birth.first_snapshot()..).filter(|_| !ignore_snapshots);
        let member = later.find_map(|(number, member)| Some((*number, member.volumes.get(&item.volume)?)));
        member.map_or(Candidate::Head, |(number, member)| {
            Candidate::Version((item.volume, Some(number), 0), member.tree.clone())
        })
    }
}
