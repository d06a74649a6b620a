//! The in-memory nodes of a tree.
//!
//! The tree is a persistent data structure. Holding a reference to a root freezes that version, for a
//! snapshot or a checkpoint, and later changes copy the nodes on their path first. Snapshots and checkpoints
//! therefore start in constant time and do not block writers.
//!
//! A leaf can be changed without being loaded: writes are recorded as *changes* over a *base* and merged when
//! the leaf is saved. The entries that they replace are known only then. The base may be cached for readers
//! and evicted again.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use super::changes::Changes;
use super::children::Children;
use crate::format::map_entry::Entry;
use crate::ids::{Birth, Generation};

/// A child of an inner node, or a root.
#[derive(Clone, Default)]
pub enum Slot {
    /// An empty subtree.
    #[default]
    Empty,
    /// A subtree in which every block is [`Entry::INHERITED`].
    Inherited,
    /// A page on disk that is not in memory.
    Stored(Entry),
    /// A node in memory.
    Loaded(Rc<Node>),
}

impl Slot {
    /// Returns a slot for the page at `entry`, or for the subtree without pages that an empty `entry` denotes.
    #[must_use]
    pub fn from_entry(entry: Entry) -> Self {
        match entry {
            Entry::INHERITED => Self::Inherited,
            _ if entry.is_empty() => Self::Empty,
            _ => Self::Stored(entry),
        }
    }

    /// Returns the page that holds the slot's contents, or `None` for a dirty node.
    #[must_use]
    pub fn saved(&self) -> Option<Entry> {
        match self {
            Self::Empty => Some(Entry::EMPTY),
            Self::Inherited => Some(Entry::INHERITED),
            Self::Stored(entry) => Some(*entry),
            Self::Loaded(node) => node.saved(),
        }
    }
}

/// A version of a node.
pub struct Node {
    /// The page that holds this version; empty while the node is dirty.
    saved: Cell<Entry>,
    common: Rc<Common>,
    /// The birth of the newest change to the node.
    birth: Cell<Birth>,
    /// The generation (interval between two checkpoints) of the last change.
    generation: Cell<Generation>,
    /// The CLOCK reference bit: true if the node was accessed since the last eviction pass.
    pub(super) used: Cell<bool>,
    pub(super) body: Body,
}

/// The state shared by all versions of a node.
struct Common {
    /// The page that holds the most recently saved version.
    latest: Cell<Entry>,
    /// True if the leaf is on the cache's eviction list.
    listed: Cell<bool>,
}

/// The contents of a node.
pub enum Body {
    /// Block entries.
    Leaf(RefCell<Leaf>),
    /// Child nodes.
    Inner(RefCell<Children>),
}

/// The entries of a leaf.
pub struct Leaf {
    /// All entries, once the base and the changes are merged.
    pub full: Option<Box<[Entry]>>,
    /// The unmerged changes.
    pub changes: Changes,
    /// The version that the changes apply to.
    pub base: Base,
}

/// The version that a leaf's changes apply to.
#[derive(Clone)]
pub enum Base {
    /// A leaf without data, whose entries are all this hole.
    Hole(Entry),
    /// A page on disk.
    Stored(Entry),
    /// A page on disk, and its cached entries.
    Cached(Entry, Box<[Entry]>),
    /// An earlier version that a checkpoint or a snapshot holds.
    Earlier(Rc<Node>),
}

impl Node {
    /// Creates a clean node that was loaded from `page`.
    #[must_use]
    pub fn loaded(page: Entry, body: Body) -> Self {
        Self {
            saved: Cell::new(page),
            common: Rc::new(Common { latest: Cell::new(page), listed: Cell::new(false) }),
            birth: Cell::new(page.birth()),
            generation: Cell::new(Generation::LOADED),
            used: Cell::new(true),
            body,
        }
    }

    /// Creates a dirty node that supersedes `page`, which may be empty.
    #[must_use]
    pub fn changed(page: Entry, body: Body) -> Self {
        let node = Self::loaded(page, body);
        node.saved.set(Entry::EMPTY);
        node
    }

    /// Returns the page that holds this version, an empty entry if it needs no page, or `None` if it is
    /// dirty.
    #[must_use]
    pub fn saved(&self) -> Option<Entry> {
        match self.saved.get() {
            page if page.is_empty() => None,
            page if page == Entry::VACANT => Some(Entry::EMPTY),
            page => Some(page),
        }
    }

    /// Returns the page of the most recently saved version of the node.
    #[must_use]
    pub fn latest(&self) -> Entry {
        self.common.latest.get()
    }

    /// Returns true if the node has unsaved changes.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        self.saved.get().is_empty()
    }

    /// Returns the birth of the newest change to the node.
    #[must_use]
    pub fn birth(&self) -> Birth {
        self.birth.get()
    }

    /// Returns the generation of the newest change to the node.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.generation.get()
    }

    /// Records that this version is saved in `page`, which is empty if none is needed. Returns the page of
    /// the previous version.
    pub fn set_saved(&self, page: Entry) -> Entry {
        self.saved.set(if page.is_empty() { Entry::VACANT } else { page });
        self.common.latest.replace(page)
    }

    /// Marks the leaf as being on the eviction list. Returns false if it already was.
    pub fn list(&self) -> bool {
        !self.common.listed.replace(true)
    }

    /// Marks the leaf as removed from the eviction list.
    pub fn unlist(&self) {
        self.common.listed.set(false);
    }

    /// Returns the contents of a leaf.
    ///
    /// # Panics
    /// If this is an inner node.
    #[must_use]
    pub fn leaf(&self) -> &RefCell<Leaf> {
        match &self.body {
            Body::Leaf(leaf) => leaf,
            Body::Inner(_) => panic!("not a leaf"),
        }
    }

    /// Returns the children of an inner node.
    ///
    /// # Panics
    /// If this is a leaf.
    #[must_use]
    pub fn children(&self) -> &RefCell<Children> {
        match &self.body {
            Body::Inner(children) => children,
            Body::Leaf(_) => panic!("not an inner node"),
        }
    }

    /// Creates the next version of `this`, leaving `this` unchanged.
    fn fork(this: &Rc<Self>) -> Self {
        let body = match &this.body {
            Body::Inner(children) => Body::Inner(RefCell::new(children.borrow().clone())),
            Body::Leaf(leaf) => Body::Leaf(RefCell::new(leaf.borrow().fork(this))),
        };
        Self {
            saved: Cell::new(Entry::EMPTY),
            common: Rc::clone(&this.common),
            birth: this.birth.clone(),
            generation: this.generation.clone(),
            used: Cell::new(true),
            body,
        }
    }

    /// Marks the node dirty and returns it for modification. If it is shared, first replaces `this` with a
    /// copy.
    pub fn make_mut(this: &mut Rc<Self>, birth: Birth, generation: Generation) -> &mut Self {
        if Rc::strong_count(this) != 1 {
            *this = Rc::new(Self::fork(this));
        }
        let node = Rc::get_mut(this).expect("the node is unshared and has no weak references");
        node.saved.set(Entry::EMPTY);
        node.birth.set(birth);
        node.generation.set(generation);
        node
    }
}

impl Leaf {
    /// Creates a leaf over `base` without changes.
    #[must_use]
    pub fn over(base: Base) -> Self {
        Self { full: None, changes: Changes::default(), base }
    }

    /// Creates a fully merged leaf from `entries`.
    #[must_use]
    pub fn merged(entries: Box<[Entry]>) -> Self {
        Self { full: Some(entries), changes: Changes::default(), base: Base::Hole(Entry::EMPTY) }
    }

    fn fork(&self, this: &Rc<Node>) -> Self {
        match (&self.full, this.is_dirty()) {
            (Some(entries), _) => Self::merged(entries.clone()),
            // Refer to the dirty version, so that the entries it replaces are counted only once, at its
            // merge.
            (None, true) => Self::over(Base::Earlier(Rc::clone(this))),
            (None, false) => Self::over(self.base.clone()),
        }
    }

    /// Returns the entry at index `at`.
    ///
    /// # Errors
    /// The base page, which must be loaded first.
    pub fn find(&self, at: usize) -> Result<Entry, Entry> {
        if let Some(entries) = &self.full {
            return Ok(entries[at]);
        }
        if let Some(entry) = self.changes.find(at) {
            return Ok(entry);
        }
        match &self.base {
            Base::Hole(hole) => Ok(*hole),
            Base::Stored(page) => Err(*page),
            Base::Cached(_, entries) => Ok(entries[at]),
            Base::Earlier(node) => node.leaf().borrow().find(at),
        }
    }

    /// Returns the memory used by the leaf's full entry array, merged or cached, in bytes.
    #[must_use]
    pub fn entry_array_bytes(&self) -> usize {
        match (&self.full, &self.base) {
            (Some(entries), _) | (None, Base::Cached(_, entries)) => size_of_val(&**entries),
            (None, Base::Earlier(node)) => node.leaf().borrow().entry_array_bytes(),
            (None, Base::Hole(_) | Base::Stored(_)) => 0,
        }
    }

    /// Caches `entries` if `page` is the leaf's base and is not in memory. Returns true if they were cached.
    pub fn cache(&mut self, page: Entry, entries: Box<[Entry]>) -> bool {
        if self.full.is_some() {
            return false;
        }
        match &self.base {
            Base::Stored(stored) if *stored == page => self.base = Base::Cached(page, entries),
            Base::Earlier(node) => return node.leaf().borrow_mut().cache(page, entries),
            _ => return false,
        }
        true
    }

    /// Evicts the base from memory, keeping the changes and the base's page address. An earlier version is
    /// replaced by its page only if `is_readable` allows reading that back. Returns true if no full entry
    /// array remains.
    pub fn evict_base(&mut self, is_readable: &impl Fn(Entry) -> bool) -> bool {
        if let Base::Earlier(node) = &self.base {
            match node.saved().filter(|page| !page.is_empty() && is_readable(*page)) {
                Some(page) => self.base = Base::Stored(page),
                None => return node.leaf().borrow_mut().evict_base(is_readable),
            }
        }
        if let Base::Cached(page, _) = &self.base {
            self.base = Base::Stored(*page);
        }
        self.full.is_none()
    }
}
