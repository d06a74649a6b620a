//! A volume's map: a radix tree over its blocks.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use super::children::Children;
use super::node::{Base, Body, Leaf, Node, Slot};
use crate::format::map_entry::{ENTRY_BYTES, Entry};
use crate::format::map_page;
use crate::format::map_page::Shape;
use crate::ids::{Birth, GRANULE_BYTES, Generation};
use crate::slices::{SLICE_ITEMS, pace};

/// A leaf whose base is in memory is merged once it has `fanout / CHANGES_PART` changes.
const MERGE_DIVISOR: usize = 8;

/// Size of an entry with its index in a sparse page, in bytes.
const SPARSE_ENTRY_BYTES: usize = ENTRY_BYTES + 2;

/// A page that must be loaded before an operation can continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Missing {
    /// The level of its node; leaves are at 0.
    pub level: u32,
    /// A block that the node covers.
    pub block: u64,
    /// The address of the page.
    pub page: Entry,
}

/// Callbacks for the space and memory accounting of changes to a tree.
pub trait MapAccounting {
    /// Reports that a change in `generation` replaced entry `old` with `new`. Either may be empty.
    fn replaced(&mut self, old: Entry, new: Entry, generation: Generation);

    /// Reports that entry `old`, written in `generation`, was overwritten before it was merged.
    fn dropped(&mut self, old: Entry, generation: Generation);

    /// Reports that the leaf of `block` now has a full entry array in memory, in addition to any changes.
    fn leaf_in_memory(&mut self, block: u64);

    /// Returns true if the clean leaf stored at `page` should be evicted before it is changed. A fully loaded
    /// dirty leaf cannot be evicted until it is saved.
    fn should_evict(&self, page: Entry) -> bool;
}

/// A volume's map. Cloning takes constant time and yields an independent copy-on-write version.
#[derive(Clone)]
pub struct Tree {
    shape: Shape,
    level: u32,
    root: Slot,
}

impl Tree {
    /// Creates a map of `blocks` blocks with its root page at `root`, which is empty for an unwritten volume.
    #[must_use]
    pub fn new(shape: Shape, blocks: u64, root: Entry) -> Self {
        Self::at_level(shape, shape.root_level(blocks), root)
    }

    /// Creates a map with its root page at `root` and at the given `level`.
    #[must_use]
    pub fn at_level(shape: Shape, level: u32, root: Entry) -> Self {
        Self { shape, level, root: Slot::from_entry(root) }
    }

    /// Creates a map whose first `blocks` blocks are inherited. It has at most one node per level, at the end of
    /// those blocks.
    #[must_use]
    pub fn inherited(shape: Shape, blocks: u64, birth: Birth, generation: Generation) -> Self {
        let level = shape.root_level(blocks);
        Self { shape, level, root: inherited_prefix(shape, level, blocks, birth, generation) }
    }

    /// Returns the level of the root.
    #[must_use]
    pub fn level(&self) -> u32 {
        self.level
    }

    /// Returns the shape.
    #[must_use]
    pub fn shape(&self) -> Shape {
        self.shape
    }

    /// Returns the root.
    #[must_use]
    pub fn root(&self) -> &Slot {
        &self.root
    }

    /// Returns true if the tree can map `blocks` blocks without growing.
    #[must_use]
    pub fn covers(&self, blocks: u64) -> bool {
        self.shape.span(self.level) >= blocks
    }

    /// Adds levels until `blocks` blocks can be mapped.
    pub fn grow(&mut self, blocks: u64, birth: Birth, generation: Generation) {
        while !self.covers(blocks) {
            let old = std::mem::take(&mut self.root);
            self.level += 1;
            if matches!(old, Slot::Empty) {
                continue;
            }
            let mut children = Children::of_hole(Slot::Empty, self.shape.fanout());
            children[0] = old;
            let mut node = Rc::new(Node::changed(Entry::EMPTY, Body::Inner(RefCell::new(children))));
            Node::make_mut(&mut node, birth, generation);
            self.root = Slot::Loaded(node);
        }
    }

    /// Returns the entry of `block`.
    ///
    /// # Errors
    /// The page to load and [`Self::install`] first.
    pub fn find(&self, block: u64) -> Result<Entry, Missing> {
        #[cfg(feature = "testing")]
        assert!(block < self.shape.span(self.level), "the caller checks the size");
        self.find_below(&self.root, self.level, block)
    }

    fn find_below(&self, slot: &Slot, level: u32, block: u64) -> Result<Entry, Missing> {
        match slot {
            Slot::Empty => Ok(Entry::EMPTY),
            Slot::Inherited => Ok(Entry::INHERITED),
            Slot::Stored(page) => Err(Missing { level, block, page: *page }),
            Slot::Loaded(node) if level > 0 => {
                self.find_below(&node.children().borrow()[self.shape.index(level, block)], level - 1, block)
            }
            Slot::Loaded(leaf) => {
                // The bit is usually set already; avoid dirtying the cache line.
                if !leaf.used.get() {
                    leaf.used.set(true);
                }
                let found = leaf.leaf().borrow().find(self.shape.index(0, block));
                found.map_err(|page| Missing { level: 0, block, page })
            }
        }
    }

    /// Installs the contents of a missing page. Has no effect if the page is no longer missing.
    ///
    /// # Errors
    /// `bytes` is not a valid page for this tree.
    pub fn install(
        &mut self,
        missing: Missing,
        bytes: &[u8],
        accounting: &mut impl MapAccounting,
    ) -> Result<(), NotAPage> {
        let entries = map_page::decode(bytes, self.shape.fanout()).ok_or(NotAPage)?;
        let level = self.level;
        if level == missing.level {
            match &self.root {
                Slot::Stored(page) if *page == missing.page => {
                    self.root = Slot::Loaded(Rc::new(load(missing, entries, accounting)));
                }
                Slot::Loaded(node) if level == 0 => cache(node, missing, entries, accounting),
                _ => {}
            }
            return Ok(());
        }
        let Some(parent) = self.node_at(missing.level + 1, missing.block) else { return Ok(()) };
        let mut children = parent.children().borrow_mut();
        let slot = &mut children[self.shape.index(missing.level + 1, missing.block)];
        match slot {
            Slot::Stored(page) if *page == missing.page => {
                *slot = Slot::Loaded(Rc::new(load(missing, entries, accounting)));
            }
            Slot::Loaded(leaf) if missing.level == 0 => cache(leaf, missing, entries, accounting),
            _ => {}
        }
        Ok(())
    }

    /// Sets the entries starting at `block`, which must all be in one leaf. Returns an estimate of the
    /// additional bytes to save, which is rarely too low.
    ///
    /// # Errors
    /// An inner page to load and [`Self::install`] first; no entry is changed then.
    pub fn set(
        &mut self,
        block: u64,
        entries: impl ExactSizeIterator<Item = Entry> + Clone,
        birth: Birth,
        generation: Generation,
        accounting: &mut impl MapAccounting,
    ) -> Result<u64, Missing> {
        assert!(
            self.shape.index(0, block) + entries.len() <= self.shape.fanout(),
            "the entries span several leaves"
        );
        if entries.clone().all(Entry::is_zero) && self.is_empty_at(block) {
            return Ok(0);
        }
        let shape = self.shape;
        let filled = entries.clone().filter(|entry| !entry.is_empty()).count();
        let mut added_bytes = filled * SPARSE_ENTRY_BYTES;
        let mut level = self.level;
        let mut slot = &mut self.root;
        while level > 0 {
            added_bytes += new_page_bytes(slot, shape);
            let node = make_inner_mut(slot, shape, birth, generation).map_err(|page| Missing {
                level,
                block,
                page,
            })?;
            let Body::Inner(children) = &mut node.body else {
                unreachable!("levels above 0 are inner nodes")
            };
            slot = &mut children.get_mut()[shape.index(level, block)];
            level -= 1;
        }
        if matches!(slot, Slot::Inherited)
            && entries.len() == shape.fanout()
            && entries.clone().all(Entry::is_zero)
        {
            // Unmapping a whole clone would otherwise take a node per leaf.
            *slot = Slot::Empty;
            return Ok(added_bytes as u64);
        }
        added_bytes += new_page_bytes(slot, shape);
        if let Some(page) = slot.saved().filter(|page| !page.is_empty() && accounting.should_evict(*page)) {
            *slot = Slot::Stored(page);
        }
        let node = make_leaf_mut(slot, birth, generation);
        let Body::Leaf(leaf) = &mut node.body else { unreachable!("level 0 is a leaf") };
        let leaf = leaf.get_mut();
        let first = shape.index(0, block);
        if let Some(all) = &mut leaf.full {
            for (old, new) in all[first..].iter_mut().zip(entries) {
                accounting.replaced(std::mem::replace(old, new), new, generation);
            }
        } else {
            change(leaf, first, entries, generation, accounting);
        }
        if leaf.full.is_none() && leaf.changes.count() * MERGE_DIVISOR >= shape.fanout() {
            merge_in_memory(leaf, shape, generation, accounting);
            if leaf.full.is_some() {
                list(node, block, accounting);
            }
        }
        Ok(added_bytes as u64)
    }

    /// Returns the entry of `block`, and the end of the run of blocks known to have that entry. The run is the
    /// single block, or the rest of an empty or inherited subtree.
    ///
    /// # Errors
    /// As for [`Self::find`].
    pub fn extent(&self, block: u64) -> Result<(Entry, u64), Missing> {
        self.hole_at(block).map_or_else(|| Ok((self.find(block)?, block + 1)), Ok)
    }

    /// Returns the end of the empty subtree that contains `block`, or `block` itself if there is none.
    #[must_use]
    pub fn empty_subtree_end(&self, block: u64) -> u64 {
        self.hole_at(block).filter(|(hole, _)| hole.is_zero()).map_or(block, |(_, end)| end)
    }

    /// Returns true if `block` is in an empty subtree.
    fn is_empty_at(&self, block: u64) -> bool {
        self.empty_subtree_end(block) > block
    }

    /// Returns the entry and the end of the empty or inherited subtree that contains `block`, if there is one.
    fn hole_at(&self, block: u64) -> Option<(Entry, u64)> {
        let mut level = self.level;
        let mut slot = self.root.clone();
        loop {
            match slot {
                Slot::Empty | Slot::Inherited => {
                    let span = self.shape.span(level);
                    return Some((slot.saved()?, (block - block % span).saturating_add(span)));
                }
                Slot::Stored(_) => return None,
                Slot::Loaded(_) if level == 0 => return None,
                Slot::Loaded(node) => {
                    slot = node.children().borrow()[self.shape.index(level, block)].clone();
                    level -= 1;
                }
            }
        }
    }

    /// Returns an inner page that is not in memory, but that a change of `blocks` needs. A loaded inner page is
    /// never evicted.
    #[must_use]
    pub fn missing_inner(&self, blocks: Range<u64>) -> Option<Missing> {
        self.missing_below(&self.root, self.level, blocks.start..blocks.end.min(self.shape.span(self.level)))
    }

    fn missing_below(&self, slot: &Slot, level: u32, mut blocks: Range<u64>) -> Option<Missing> {
        match slot {
            Slot::Stored(page) if level > 0 && !blocks.is_empty() => {
                Some(Missing { level, block: blocks.start, page: *page })
            }
            Slot::Loaded(node) if level > 1 => {
                let children = node.children().borrow();
                let span = self.shape.span(level - 1);
                while !blocks.is_empty() {
                    let end = blocks.end.min((blocks.start | (span - 1)).saturating_add(1));
                    let child = &children[self.shape.index(level, blocks.start)];
                    if let Some(missing) = self.missing_below(child, level - 1, blocks.start..end) {
                        return Some(missing);
                    }
                    blocks.start = end;
                }
                None
            }
            _ => None,
        }
    }

    /// Returns the page that last held the node at `level` covering `block`, or an empty entry if none did.
    ///
    /// # Errors
    /// The page to load and [`Self::install`] first.
    pub fn page_at(&self, level: u32, block: u64) -> Result<Entry, Missing> {
        if level > self.level || block >= self.shape.span(self.level) {
            return Ok(Entry::EMPTY);
        }
        let mut at = self.level;
        let mut slot = self.root.clone();
        loop {
            match slot {
                Slot::Empty | Slot::Inherited => return Ok(Entry::EMPTY),
                Slot::Stored(page) if at == level => return Ok(page),
                Slot::Stored(page) => return Err(Missing { level: at, block, page }),
                Slot::Loaded(node) if at == level => return Ok(node.saved().unwrap_or(node.latest())),
                Slot::Loaded(node) => {
                    slot = node.children().borrow()[self.shape.index(at, block)].clone();
                    at -= 1;
                }
            }
        }
    }

    /// Evicts the leaf of `block`, except for its unsaved changes, if it was not accessed since the last call
    /// and `is_readable` allows reading its page back. Returns true if the leaf stays in memory.
    pub fn unload_leaf(&mut self, block: u64, is_readable: impl Fn(Entry) -> bool) -> bool {
        if self.level == 0 {
            return unload(&mut self.root, is_readable);
        }
        let Some(parent) = self.node_at(1, block) else { return false };
        let mut children = parent.children().borrow_mut();
        unload(&mut children[self.shape.index(1, block)], is_readable)
    }

    /// Replaces the leaf of `block` with a reference to its page, if it is clean and not the root. It then
    /// stays in memory only if another version holds it.
    pub fn release_leaf(&self, block: u64) {
        let Some(parent) = self.node_at(1, block) else { return };
        let slot = &mut parent.children().borrow_mut()[self.shape.index(1, block)];
        if let Some(page) = slot.saved() {
            *slot = Slot::from_entry(page);
        }
    }

    /// Returns the node at `level` that covers `block`, if it is in memory.
    fn node_at(&self, level: u32, block: u64) -> Option<Rc<Node>> {
        let Slot::Loaded(mut node) = self.root.clone() else { return None };
        for above in (level + 1..=self.level).rev() {
            let child = node.children().borrow()[self.shape.index(above, block)].clone();
            let Slot::Loaded(child) = child else { return None };
            node = child;
        }
        (level <= self.level).then_some(node)
    }

    /// Replaces the root of a clean tree with a reference to its page, so that its nodes can be freed.
    pub fn unload(&mut self) {
        if let Some(page) = self.root.saved() {
            self.root = Slot::from_entry(page);
        }
    }
}

/// Drops `trees`, and frees in slices the nodes that no other version shares.
pub(crate) async fn drain_trees(trees: Vec<Tree>) {
    let loaded = |slot: &Slot| if let Slot::Loaded(node) = slot { Some(Rc::clone(node)) } else { None };
    let mut nodes: Vec<_> = trees.into_iter().filter_map(|tree| loaded(&tree.root)).collect();
    for at in 0.. {
        let Some(node) = nodes.pop() else { return };
        if let Some(Node { body: Body::Inner(children), .. }) = Rc::into_inner(node) {
            nodes.extend(children.borrow().listed().filter_map(|(_, child)| loaded(child)));
        }
        pace(at, SLICE_ITEMS).await;
    }
}

/// The bytes have a valid checksum but are not a valid map page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a valid map page")]
pub struct NotAPage;

/// Returns a subtree at `level` whose first `blocks` blocks are inherited, and whose others are empty.
fn inherited_prefix(shape: Shape, level: u32, blocks: u64, birth: Birth, generation: Generation) -> Slot {
    if blocks == 0 {
        return Slot::Empty;
    }
    if blocks >= shape.span(level) {
        return Slot::Inherited;
    }
    let indexes = 0..shape.fanout() as u64;
    let body = if level == 0 {
        let entries = indexes.map(|at| if at < blocks { Entry::INHERITED } else { Entry::EMPTY });
        Body::Leaf(RefCell::new(Leaf::merged(entries.collect())))
    } else {
        let left = |at: u64| blocks.saturating_sub(at.saturating_mul(shape.span(level - 1)));
        let mut children = Children::of_hole(Slot::Empty, shape.fanout());
        for at in indexes.take_while(|at| left(*at) > 0) {
            children[at as usize] = inherited_prefix(shape, level - 1, left(at), birth, generation);
        }
        Body::Inner(RefCell::new(children))
    };
    let mut node = Rc::new(Node::changed(Entry::EMPTY, body));
    Node::make_mut(&mut node, birth, generation);
    Slot::Loaded(node)
}

fn load(missing: Missing, entries: Box<[Entry]>, accounting: &mut impl MapAccounting) -> Node {
    if missing.level > 0 {
        let children = Children::from_entries(&entries);
        return Node::loaded(missing.page, Body::Inner(RefCell::new(children)));
    }
    let leaf = Node::loaded(missing.page, Body::Leaf(RefCell::new(Leaf::merged(entries))));
    list(&leaf, missing.block, accounting);
    leaf
}

/// Caches the base of `leaf` for readers.
fn cache(leaf: &Node, missing: Missing, entries: Box<[Entry]>, accounting: &mut impl MapAccounting) {
    if leaf.leaf().borrow_mut().cache(missing.page, entries) {
        leaf.used.set(true);
        list(leaf, missing.block, accounting);
    }
}

fn list(leaf: &Node, block: u64, accounting: &mut impl MapAccounting) {
    if leaf.list() {
        accounting.leaf_in_memory(block);
    }
}

/// See [`Tree::unload_leaf`].
fn unload(slot: &mut Slot, is_readable: impl Fn(Entry) -> bool) -> bool {
    let Slot::Loaded(leaf) = slot else { return false };
    let page = leaf.saved().filter(|page| Rc::strong_count(leaf) == 1 && is_readable(*page));
    let is_merged = leaf.leaf().borrow().full.is_some();
    if (page.is_none() && is_merged) || leaf.used.replace(false) {
        return true;
    }
    if page.is_none() && !leaf.leaf().borrow_mut().evict_base(&is_readable) {
        return true;
    }
    leaf.unlist();
    if let Some(page) = page {
        *slot = Slot::from_entry(page);
    }
    false
}

/// Returns the inner node in `slot` for modification, or the page to load first.
fn make_inner_mut(
    slot: &mut Slot,
    shape: Shape,
    birth: Birth,
    generation: Generation,
) -> Result<&mut Node, Entry> {
    if matches!(slot, Slot::Empty | Slot::Inherited) {
        let body = Body::Inner(RefCell::new(Children::of_hole(slot.clone(), shape.fanout())));
        *slot = Slot::Loaded(Rc::new(Node::changed(Entry::EMPTY, body)));
    }
    match slot {
        Slot::Loaded(node) => Ok(Node::make_mut(node, birth, generation)),
        Slot::Stored(page) => Err(*page),
        Slot::Empty | Slot::Inherited => unreachable!("filled above"),
    }
}

/// Estimates the bytes of the new page that changing the node in `slot` requires. Returns 0 if it will be
/// written anyway.
fn new_page_bytes(slot: &Slot, shape: Shape) -> usize {
    let before = match slot {
        Slot::Empty | Slot::Inherited => Entry::EMPTY,
        Slot::Stored(page) => *page,
        Slot::Loaded(node) if !node.is_dirty() => node.latest(),
        Slot::Loaded(node) if Rc::strong_count(node) == 1 => return 0,
        // The dirty node is shared with another version, so both will need a page.
        Slot::Loaded(_) => return map_page::page_bytes_max(shape.fanout()) + GRANULE_BYTES,
    };
    // Add one granule for the page header and one for its batch item.
    (usize::from(before.granules()) + 2) * GRANULE_BYTES
}

fn make_leaf_mut(slot: &mut Slot, birth: Birth, generation: Generation) -> &mut Node {
    let (page, base) = match slot {
        Slot::Empty => (Entry::EMPTY, Base::Hole(Entry::EMPTY)),
        Slot::Inherited => (Entry::EMPTY, Base::Hole(Entry::INHERITED)),
        Slot::Stored(page) => (*page, Base::Stored(*page)),
        Slot::Loaded(node) => return Node::make_mut(node, birth, generation),
    };
    *slot = Slot::Loaded(Rc::new(Node::changed(page, Body::Leaf(RefCell::new(Leaf::over(base))))));
    let Slot::Loaded(node) = slot else { unreachable!("created above") };
    Node::make_mut(node, birth, generation)
}

/// Returns the hole if all `entries` are the same hole.
fn hole_of(entries: &(impl ExactSizeIterator<Item = Entry> + Clone)) -> Option<Entry> {
    let hole = entries.clone().next().filter(|first| first.is_empty())?;
    entries.clone().all(|entry| entry == hole).then_some(hole)
}

/// Records `entries`, starting at index `first`, as changes over the base. With an empty base, the replaced
/// entries are known and counted immediately. Otherwise only overwritten changes of this version are counted.
fn change(
    leaf: &mut Leaf,
    first: usize,
    entries: impl ExactSizeIterator<Item = Entry> + Clone,
    generation: Generation,
    accounting: &mut impl MapAccounting,
) {
    let has_empty_base = matches!(leaf.base, Base::Hole(_));
    let mut account = |old: Entry, new: Entry| {
        if has_empty_base {
            accounting.replaced(old, new, generation);
        } else if !old.is_empty() {
            accounting.dropped(old, generation);
        }
    };
    if let Some(hole) = hole_of(&entries) {
        leaf.changes.clear(first, entries.len(), hole, |old| account(old, hole));
    } else {
        (first..).zip(entries).for_each(|(at, new)| account(leaf.changes.write(at, new), new));
    }
}

/// Merges a leaf if that requires no page from disk.
fn merge_in_memory(
    leaf: &mut Leaf,
    shape: Shape,
    generation: Generation,
    accounting: &mut impl MapAccounting,
) {
    let below = match &leaf.base {
        Base::Hole(hole) => Some(vec![*hole; shape.fanout()].into_boxed_slice()),
        Base::Stored(_) => None,
        Base::Cached(_, entries) => Some(entries.clone()),
        Base::Earlier(node) => node.leaf().borrow().full.clone(),
    };
    if let Some(entries) = below {
        merge_over(leaf, entries, generation, accounting);
    }
}

fn merge_over(
    leaf: &mut Leaf,
    mut entries: Box<[Entry]>,
    generation: Generation,
    accounting: &mut impl MapAccounting,
) {
    let counted = matches!(leaf.base, Base::Hole(_));
    for (at, new) in leaf.changes.all() {
        let old = std::mem::replace(&mut entries[at], new);
        if !counted {
            accounting.replaced(old, new, generation);
        }
    }
    *leaf = Leaf::merged(entries);
}

/// Merges `node` after merging its earlier versions. `lowest` optionally supplies the oldest version's base
/// page and its entries.
fn merge(
    node: &Rc<Node>,
    fanout: usize,
    lowest: &mut Option<(Entry, Box<[Entry]>)>,
    accounting: &mut impl MapAccounting,
) {
    let mut leaf = node.leaf().borrow_mut();
    if leaf.full.is_some() {
        return;
    }
    let below = match &leaf.base {
        Base::Stored(stored) => match lowest.take_if(|(page, _)| page == stored) {
            Some((_, entries)) => entries,
            None => return,
        },
        Base::Cached(_, cached) => cached.clone(),
        Base::Hole(hole) => vec![*hole; fanout].into_boxed_slice(),
        Base::Earlier(earlier) => {
            merge(earlier, fanout, lowest, accounting);
            match &earlier.leaf().borrow().full {
                Some(entries) => entries.clone(),
                None => return,
            }
        }
    };
    merge_over(&mut leaf, below, node.generation(), accounting);
}

impl Tree {
    /// Merges `node`, the leaf of `block`, if that requires no page from disk.
    ///
    /// # Errors
    /// The page to load and pass to [`merge_with`].
    pub fn merge_leaf(
        &self,
        node: &Rc<Node>,
        block: u64,
        accounting: &mut impl MapAccounting,
    ) -> Result<(), Missing> {
        let page = lowest_page(node);
        match page {
            Some(page) if node.leaf().borrow().full.is_none() => Err(Missing { level: 0, block, page }),
            _ => {
                merge(node, self.shape.fanout(), &mut None, accounting);
                Ok(())
            }
        }
    }
}

/// Returns the base page of an unmerged leaf's oldest version, if its entries are not in memory.
fn lowest_page(node: &Rc<Node>) -> Option<Entry> {
    let leaf = node.leaf().borrow();
    if leaf.full.is_some() {
        return None;
    }
    match &leaf.base {
        Base::Hole(_) | Base::Cached(..) => None,
        Base::Stored(page) => Some(*page),
        Base::Earlier(earlier) => lowest_page(earlier),
    }
}

/// Merges `node`, given the `bytes` of `page`, the base of its oldest version.
///
/// # Errors
/// `bytes` is not a valid page for this shape.
pub fn merge_with(
    node: &Rc<Node>,
    shape: Shape,
    page: Entry,
    bytes: &[u8],
    accounting: &mut impl MapAccounting,
) -> Result<(), NotAPage> {
    let entries = map_page::decode(bytes, shape.fanout()).ok_or(NotAPage)?;
    merge(node, shape.fanout(), &mut Some((page, entries)), accounting);
    Ok(())
}
