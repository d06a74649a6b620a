//! The map from a volume's block numbers to the addresses of their data.
//!
//! [`Tree`] is one volume's copy-on-write radix tree of [`Entry`]s, in memory and on disk;
//! [`crate::format::map_page`] defines the on-disk format of its nodes. This module does no I/O: it reports a
//! page that is not in memory as [`Missing`], and the caller loads and installs it.

mod changes;
mod children;
pub mod node;
pub mod save;
mod tree;

pub use crate::format::map_entry::{Address, Entry};
pub use crate::format::map_page::Shape;
pub use changes::Changes;
pub use children::Children;
pub use tree::{MapAccounting, Missing, NotAPage, Tree, merge_with};

#[cfg(test)]
mod tests;
pub(crate) use tree::drain_trees;
