//! The other groups that the reads of a group need.

/// Why a group needs another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dependency {
    /// It has the base of a clone.
    Base,
    /// It stores deduplicated blocks.
    BlockStore,
}
