//! Saves a map: writes its dirty pages, leaves first.

use ashlar_env::Env;
use ashlar_env::spawn::yield_now;

use crate::chunks::Chunks;
use crate::format::batch::{Item, ItemKind};
use crate::format::translation::granules;
use crate::ids::SegmentId;
use crate::lane::LaneError;
use crate::lane::batch_stream::Stream;
use crate::lane::checkpoint::Checkpointer;
use crate::lane::space::write_throttle::Work;
use crate::lane::state::VolumeNumber;
use crate::map::save::{Unsaved, encode, unsaved, unsaved_leaves};
use crate::map::{Address, Entry, Tree};

/// Leaves merged per group; their pages are read concurrently.
const MERGED_CONCURRENTLY: usize = 16;

/// Leaves evicted between yields when the cache is over its limit: 1 MiB, which is still in the CPU cache.
const EVICTED_PER_YIELD: usize = 128;

impl<E: Env, C: Chunks> Checkpointer<E, C> {
    /// Saves `tree`, an immutable version of `volume`.
    pub(super) async fn save_map(
        &self,
        volume: VolumeNumber,
        tree: &Tree,
        stream: &mut Stream<C>,
    ) -> Result<(), LaneError> {
        let mut bytes = Vec::new();
        let mut saved = Vec::new();
        let levels = unsaved(tree);
        for parent in levels.get(1).into_iter().flatten() {
            let leaves = unsaved_leaves(tree.shape(), parent);
            saved.extend(leaves.iter().map(|leaf| leaf.first));
            let step = self.throttle.work(1);
            self.save_nodes(volume, tree, (0, leaves), stream, &mut bytes, &step).await?;
            if saved.len() >= EVICTED_PER_YIELD.min(self.budget.leaves_max()) {
                self.evict_saved(tree, std::mem::take(&mut saved), stream).await?;
            }
            self.write_interim_if_due(stream).await?;
        }
        for nodes in levels.into_iter().enumerate() {
            self.save_nodes(volume, tree, nodes, stream, &mut bytes, &self.throttle.work(0)).await?;
        }
        Ok(())
    }

    /// Saves dirty nodes of one level. All of their descendants must have been saved.
    async fn save_nodes(
        &self,
        volume: VolumeNumber,
        tree: &Tree,
        (level, nodes): (usize, Vec<Unsaved>),
        stream: &mut Stream<C>,
        bytes: &mut Vec<u8>,
        step: &Work<'_>,
    ) -> Result<(), LaneError> {
        for (at, group) in nodes.chunks(MERGED_CONCURRENTLY).enumerate() {
            if level == 0 {
                self.maps.merge_leaves(volume, tree, group).await?;
                step.reach(at * MERGED_CONCURRENTLY, nodes.len());
            }
            for unsaved in group {
                self.save_node(volume, level as u8, unsaved, stream, bytes).await?;
                // Saving a leaf takes as long as dozens of writes, and there may be 100k leaves.
                yield_now().await;
            }
        }
        Ok(())
    }

    /// Evicts leaves if the cache is over its limit, including those just `saved`: a merged leaf takes as
    /// much memory as hundreds of changes.
    async fn evict_saved(
        &self,
        tree: &Tree,
        saved: Vec<u64>,
        stream: &mut Stream<C>,
    ) -> Result<(), LaneError> {
        if self.base.state().cached_leaf_count() <= self.budget.leaves_max() {
            return Ok(());
        }
        self.batches.finish_stream(stream).await?;
        self.base.state_mut().mark_pages_durable_before(stream.end());
        for group in saved.chunks(EVICTED_PER_YIELD) {
            group.iter().for_each(|block| tree.release_leaf(*block));
            self.base.state_mut().evict_leaves(self.budget.leaves_max(), 2 * group.len());
            yield_now().await;
        }
        Ok(())
    }

    /// Evicts saved leaves until the cache is within its limit.
    pub(super) async fn evict_all_excess(&self) {
        let attempts = 2 * self.base.state().cached_leaf_count();
        for _ in 0..=attempts / EVICTED_PER_YIELD {
            self.base.state_mut().evict_leaves(self.budget.leaves_max(), EVICTED_PER_YIELD);
            if !self.base.state().is_leaf_cache_over_limit() {
                break;
            }
            yield_now().await;
        }
    }

    async fn save_node(
        &self,
        volume: VolumeNumber,
        level: u8,
        unsaved: &Unsaved,
        stream: &mut Stream<C>,
        bytes: &mut Vec<u8>,
    ) -> Result<(), LaneError> {
        let node = &unsaved.node;
        bytes.clear();
        let len = encode(node, bytes);
        let mut page = Entry::EMPTY;
        if len > 0 {
            let checksum = self.base.checksum_seed().checksum(bytes);
            let item = Item {
                kind: ItemKind::Page(level),
                volume,
                block: unsaved.first,
                granules: granules(len) as u8,
                checksum,
                birth: node.birth(),
                address: Address { segment: SegmentId(0), position: 0 },
                position: 0,
            };
            let address = self.batches.push_item(stream, item, bytes).await?;
            page = Entry::new(address, item.granules, checksum, item.birth);
        }
        self.base.state_mut().record_saved_page(volume, level, unsaved, page);
        Ok(())
    }
}
