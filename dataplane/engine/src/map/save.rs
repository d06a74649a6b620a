//! Collects and encodes the dirty nodes of a tree for a checkpoint.

use std::rc::Rc;

use super::node::{Body, Node, Slot};
use super::tree::Tree;
use crate::format::map_entry::Entry;
use crate::format::map_page;
use crate::format::map_page::Shape;

/// A dirty node.
#[derive(Clone)]
pub struct Unsaved {
    /// The first block that the node covers.
    pub first: u64,
    /// The node.
    pub node: Rc<Node>,
}

/// Returns the dirty inner nodes of `tree`, or its root if that is a dirty leaf, in one list per level
/// starting at 0. Pages hold the addresses of their children, so the lists must be written in order, and the
/// leaves of a level 1 node ([`unsaved_leaves`]) before that node.
#[must_use]
pub fn unsaved(tree: &Tree) -> Vec<Vec<Unsaved>> {
    let mut levels: Vec<Vec<Unsaved>> = Vec::new();
    levels.resize_with(tree.level() as usize + 1, Vec::new);
    if let Slot::Loaded(root) = tree.root() {
        gather(tree.shape(), root, tree.level(), 0, &mut levels);
    }
    levels
}

fn gather(shape: Shape, node: &Rc<Node>, level: u32, first: u64, levels: &mut [Vec<Unsaved>]) {
    if !node.is_dirty() {
        return;
    }
    if let Body::Inner(children) = &node.body
        && level > 1
    {
        let span = shape.span(level - 1);
        for (at, child) in children.borrow().listed() {
            if let Slot::Loaded(child) = child {
                gather(shape, child, level - 1, first + at as u64 * span, levels);
            }
        }
    }
    levels[level as usize].push(Unsaved { first, node: Rc::clone(node) });
}

/// Returns the dirty leaves of `parent`, a node at level 1.
#[must_use]
pub fn unsaved_leaves(shape: Shape, parent: &Unsaved) -> Vec<Unsaved> {
    let children = parent.node.children().borrow();
    let unsaved = children.listed().filter_map(|(at, child)| match child {
        Slot::Loaded(node) if node.is_dirty() => {
            Some(Unsaved { first: parent.first + (at * shape.fanout()) as u64, node: Rc::clone(node) })
        }
        _ => None,
    });
    unsaved.collect()
}

/// Appends the page for `node` to `out`. Returns its length in bytes, or 0 if the node is empty and needs no
/// page.
///
/// # Panics
/// If `node` is an unmerged leaf or has a dirty child.
pub fn encode(node: &Node, out: &mut Vec<u8>) -> usize {
    match &node.body {
        Body::Leaf(leaf) => {
            let leaf = leaf.borrow();
            let entries = leaf.full.as_deref().expect("leaves are merged before they are written");
            encode_entries(entries.iter().copied(), out)
        }
        Body::Inner(children) => {
            let children = children.borrow();
            let page_of = |child: &Slot| child.saved().expect("children are written before their parents");
            encode_entries(children.map(page_of).iter().copied(), out)
        }
    }
}

fn encode_entries(entries: impl ExactSizeIterator<Item = Entry> + Clone, out: &mut Vec<u8>) -> usize {
    if entries.clone().all(Entry::is_zero) { 0 } else { map_page::encode(entries, out) }
}
