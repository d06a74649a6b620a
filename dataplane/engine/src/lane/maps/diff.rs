//! Differential traversal of two versions of a volume's map, which visits only the subtrees that differ.

use std::ops::ControlFlow;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::join::join;
use ashlar_env::spawn::yield_now;

use crate::chunks::Chunks;
use crate::format::map_page;
use crate::ids::{Birth, Generation};
use crate::lane::LaneError;
use crate::lane::maps::Maps;
use crate::lane::state::VolumeNumber;
use crate::map::node::Slot;
use crate::map::save::Unsaved;
use crate::map::{Entry, Shape, Tree};

/// Maximum number of leaves whose pages are read concurrently. A walk ramps up to it.
const READ_AHEAD_LEAVES_MAX: usize = 16;

/// A difference that a walk reports.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Difference {
    /// A block, under a page of the first version, that the two versions map differently or only one of them
    /// maps.
    Block {
        /// The block number.
        block: u64,
        /// The entry in the first version; empty if only the other version maps the block.
        this: Entry,
    },
    /// A page of the first version that the other does not have.
    Page(Entry),
}

/// A node that a walk visits.
pub(crate) enum Visit<'a> {
    /// The page of a node of the first version that the other does not have.
    Page {
        /// The node's level; leaves are at 0.
        level: u32,
        /// The first block that the node covers.
        first: u64,
        /// The entry that addresses the page.
        page: Entry,
        /// True if the page is current; false if the node has changed since and has not been saved again.
        saved: bool,
    },
    /// The entries of a leaf in both versions.
    Leaf {
        /// The leaf's first block.
        first: u64,
        /// The entries in the first version.
        this: &'a [Entry],
        /// The entries in the other version.
        other: &'a [Entry],
    },
}

/// A node that cannot be read.
pub(crate) struct UnreadableNode {
    /// The first block that the node covers.
    pub first: u64,
    /// The first block after the node.
    pub end: u64,
    pub error: LaneError,
}

/// The subtrees without pages that a walk enters.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holes {
    /// None, which suffices to find all data.
    None,
    /// The inherited ones, unless both versions inherit them.
    Inherited,
}

struct Step {
    level: u32,
    first: u64,
    this: Slot,
    other: Slot,
}

impl<E: Env, C: Chunks> Maps<E, C> {
    /// Calls `on_difference` for every page and block that `this` has and `other`, another version of
    /// `volume`, does not. Skips the subtrees of `this` with a birth up to `floor`.
    pub(crate) async fn walk(
        &self,
        volume: VolumeNumber,
        this: &Tree,
        other: &Tree,
        floor: Birth,
        mut on_difference: impl FnMut(Difference),
    ) -> Result<(), LaneError> {
        let mut visit = |visited: Visit<'_>| {
            match visited {
                Visit::Page { page, saved: true, .. } => on_difference(Difference::Page(page)),
                Visit::Page { .. } => {}
                Visit::Leaf { first, this, other } => {
                    differing(first, this, other)
                        .for_each(|(block, this)| on_difference(Difference::Block { block, this }));
                }
            }
            ControlFlow::Continue(())
        };
        self.walk_from(0, volume, this, other, floor, &mut visit)
            .await
            .map(drop)
            .map_err(|unreadable| unreadable.error)
    }

    /// Returns the ascending block ranges, from `start` on, in which the non-empty subtrees of `this` differ
    /// from `other`. Once there are more than `ranges_max`, stops at the end of a leaf and also returns the
    /// next block.
    pub(crate) async fn changes(
        &self,
        volume: VolumeNumber,
        this: &Tree,
        other: &Tree,
        start: u64,
        ranges_max: usize,
    ) -> Result<(Vec<(u64, u64)>, Option<u64>), LaneError> {
        let mut ranges: Vec<(u64, u64)> = Vec::new();
        let mut visit = |visited: Visit<'_>| {
            let Visit::Leaf { first, this, other } = visited else { return ControlFlow::Continue(()) };
            for (block, _) in differing(first, this, other).filter(|(block, _)| *block >= start) {
                match ranges.last_mut() {
                    Some((first, count)) if *first + *count == block => *count += 1,
                    _ => ranges.push((block, 1)),
                }
            }
            if ranges.len() > ranges_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let end = self
            .walk_with(start, volume, (this, other), Birth::NONE, Holes::Inherited, &mut visit)
            .await
            .map_err(|unreadable| unreadable.error)?;
        Ok((ranges, end))
    }

    /// Calls `visit` for each node in which `this` differs from `other`, starting at the leaf of block
    /// `from`. Skips subtrees with a birth up to `floor`. If `visit` breaks at a leaf, returns the first
    /// block after that leaf.
    pub(crate) async fn walk_from(
        &self,
        from: u64,
        volume: VolumeNumber,
        this: &Tree,
        other: &Tree,
        floor: Birth,
        visit: &mut dyn FnMut(Visit<'_>) -> ControlFlow<()>,
    ) -> Result<Option<u64>, UnreadableNode> {
        self.walk_with(from, volume, (this, other), floor, Holes::None, visit).await
    }

    /// Walks like [`Self::walk_from`], and also visits the leaves of the given `holes`.
    pub(crate) async fn walk_with(
        &self,
        from: u64,
        volume: VolumeNumber,
        (this, other): (&Tree, &Tree),
        floor: Birth,
        holes: Holes,
        visit: &mut dyn FnMut(Visit<'_>) -> ControlFlow<()>,
    ) -> Result<Option<u64>, UnreadableNode> {
        let level = this.level().max(other.level());
        let root = |tree: &Tree| {
            let mut tree = tree.clone();
            tree.grow(tree.shape().span(level), Birth::MAX, Generation::LOADED);
            tree.root().clone()
        };
        let shape = this.shape();
        let end_of = |step: &Step| step.first.saturating_add(shape.span(step.level));
        let differs = |step: &Step| {
            end_of(step) > from
                && !is_same_slot(&step.this, &step.other)
                && is_after(&step.this, floor, holes)
        };
        let root = Step { level, first: 0, this: root(this), other: root(other) };
        let mut steps: Vec<_> = Some(root).filter(differs).into_iter().collect();
        // Ramp up the read-ahead, so that a walk that stops early wastes few reads.
        let mut read_ahead = 1;
        while let Some(step) = steps.pop() {
            if step.level > 0 {
                if let Some((page, saved)) = page_of(&step.this) {
                    let _ = visit(Visit::Page { level: step.level, first: step.first, page, saved });
                }
                let below = self.child_steps(&step, shape).await;
                let below =
                    below.map_err(|error| UnreadableNode { first: step.first, end: end_of(&step), error })?;
                steps.extend(below.into_iter().rev().filter(differs));
                yield_now().await;
                continue;
            }
            let mut leaves = vec![step];
            while leaves.len() < read_ahead
                && let Some(leaf) = steps.pop_if(|step| step.level == 0)
            {
                leaves.push(leaf);
            }
            read_ahead = READ_AHEAD_LEAVES_MAX.min(2 * read_ahead);
            let both = join(leaves.iter().map(|leaf| self.leaf_pair(volume, (this, other), leaf))).await;
            for (leaf, both) in leaves.iter().zip(both) {
                if let Some((page, saved)) = page_of(&leaf.this) {
                    let _ = visit(Visit::Page { level: 0, first: leaf.first, page, saved });
                }
                let first = leaf.first;
                let end = end_of(leaf);
                let (this, other) = both.map_err(|error| UnreadableNode { first, end, error })?;
                if visit(Visit::Leaf { first, this: &this, other: &other }).is_break() {
                    return Ok(Some(end));
                }
            }
        }
        Ok(None)
    }

    /// Returns the steps for the children of an inner node, in block order.
    async fn child_steps(&self, step: &Step, shape: Shape) -> Result<Vec<Step>, LaneError> {
        let this = self.children(&step.this, shape.fanout()).await?;
        let other = self.children(&step.other, shape.fanout()).await?;
        let level = step.level - 1;
        let firsts = (0..).map(|at| step.first + at * shape.span(level));
        let pairs = firsts.zip(this.into_iter().zip(other));
        Ok(pairs.map(|(first, (this, other))| Step { level, first, this, other }).collect())
    }

    /// Loads the entries of a leaf in both versions.
    async fn leaf_pair(
        &self,
        volume: VolumeNumber,
        (this, other): (&Tree, &Tree),
        leaf: &Step,
    ) -> Result<(Vec<Entry>, Vec<Entry>), LaneError> {
        let this = self.leaf_entries(volume, this, &leaf.this, leaf.first).await?;
        Ok((this, self.leaf_entries(volume, other, &leaf.other, leaf.first).await?))
    }

    /// Loads the children of an inner node.
    pub(crate) async fn children(&self, slot: &Slot, fanout: usize) -> Result<Vec<Slot>, LaneError> {
        match slot {
            Slot::Empty | Slot::Inherited => Ok(vec![slot.clone(); fanout]),
            Slot::Loaded(node) => Ok(node.children().borrow().map(Slot::clone)),
            Slot::Stored(page) => {
                let entries = self.read_node(*page, fanout).await?;
                Ok(entries.iter().map(|entry| Slot::from_entry(*entry)).collect())
            }
        }
    }

    /// Loads the entries of a leaf, with its pending changes merged.
    pub(crate) async fn leaf_entries(
        &self,
        volume: VolumeNumber,
        tree: &Tree,
        slot: &Slot,
        first: u64,
    ) -> Result<Vec<Entry>, LaneError> {
        let fanout = tree.shape().fanout();
        match slot {
            Slot::Empty => Ok(vec![Entry::EMPTY; fanout]),
            Slot::Inherited => Ok(vec![Entry::INHERITED; fanout]),
            Slot::Stored(page) => Ok(self.read_node(*page, fanout).await?.into_vec()),
            Slot::Loaded(node) => {
                let leaf = Unsaved { first, node: Rc::clone(node) };
                self.merge_leaves(volume, tree, &[leaf]).await?;
                Ok(node.leaf().borrow().full.as_deref().expect("the leaf is merged").to_vec())
            }
        }
    }

    async fn read_node(&self, stored: Entry, fanout: usize) -> Result<Box<[Entry]>, LaneError> {
        let bytes = self.fetcher.read_page(stored).await?;
        map_page::decode(&bytes, fanout).ok_or_else(|| LaneError::Corrupt("invalid map page".into()))
    }
}

/// Returns the blocks in which two versions of the leaf at block `first` differ, each with its entry in
/// `this`.
pub(crate) fn differing(first: u64, this: &[Entry], other: &[Entry]) -> impl Iterator<Item = (u64, Entry)> {
    let pairs = (first..).zip(this.iter().zip(other));
    let differs =
        |(_, (this, other)): &(u64, (&Entry, &Entry))| this != other && !(this.is_zero() && other.is_zero());
    pairs.filter(differs).map(|(block, (this, _))| (block, *this))
}

/// Returns the page to which a node was last saved, and true if that page is still current.
fn page_of(slot: &Slot) -> Option<(Entry, bool)> {
    let (page, saved) = match (slot.saved(), slot) {
        (Some(page), _) => (page, true),
        (None, Slot::Loaded(node)) => (node.latest(), false),
        (None, _) => return None,
    };
    (!page.is_empty()).then_some((page, saved))
}

/// Returns true if the two subtrees are known to be identical.
fn is_same_slot(this: &Slot, other: &Slot) -> bool {
    match (this, other) {
        (Slot::Loaded(this), Slot::Loaded(other)) if Rc::ptr_eq(this, other) => true,
        _ => this.saved().is_some() && this.saved() == other.saved(),
    }
}

/// Returns true if the subtree contains anything born after `floor`, or is one of `holes`.
fn is_after(slot: &Slot, floor: Birth, holes: Holes) -> bool {
    match slot {
        Slot::Inherited => holes == Holes::Inherited,
        Slot::Empty => false,
        Slot::Stored(page) => page.birth() > floor,
        Slot::Loaded(node) => node.birth() > floor,
    }
}
