//! The chunk lists that have changed since the committed checkpoint.
//!
//! A new owner knows only the committed lists. Suppose that a segment is listed on nodes A and B, and the owner replaces
//! the chunk on B by a copy on C. If the owner deleted the chunk on B and then crashed, its successor would find only A.
//! No chunk of a segment or stripe is therefore deleted while its list is uncommitted.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use crate::ids::SegmentId;

/// Counts the changes of a lane's chunk lists. A checkpoint has all changes up to the version at which it began to
/// capture the segment table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ListVersion(u64);

/// A kind of change of a chunk list.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListChange {
    /// The redundancy does not depend on the commit: a chunk has left the list, or the stored lists of a stripe differ.
    Correction,
    /// A copy has replaced a chunk that still counts as redundancy.
    Move,
    /// A copy has restored redundancy, which counts from the commit on.
    Repair,
}

/// The segments and stripes of a lane whose lists are uncommitted. Both have their numbers from one sequence.
#[derive(Default)]
pub(crate) struct UncommittedLists {
    /// The version of the last change of each.
    changed: RefCell<BTreeMap<SegmentId, ListVersion>>,
    version: Cell<ListVersion>,
    committed: Cell<ListVersion>,
    last_copy: Cell<ListVersion>,
    last_repair: Cell<ListVersion>,
}

impl UncommittedLists {
    /// Records that the list of the segment or stripe `number` has changed.
    pub fn note(&self, number: SegmentId, change: ListChange) {
        let version = ListVersion(self.version.get().0 + 1);
        self.version.set(version);
        self.changed.borrow_mut().insert(number, version);
        if change != ListChange::Correction {
            self.last_copy.set(version);
        }
        if change == ListChange::Repair {
            self.last_repair.set(version);
        }
    }

    /// Returns true if the committed checkpoint may have another list for `number` than the lane's memory.
    pub fn contains(&self, number: SegmentId) -> bool {
        self.changed.borrow().contains_key(&number)
    }

    /// Returns the numbers for which [`Self::contains`] holds.
    pub fn numbers(&self) -> Vec<SegmentId> {
        self.changed.borrow().keys().copied().collect()
    }

    /// Returns true if the committed checkpoint may lack a copy.
    pub fn has_copies(&self) -> bool {
        self.last_copy.get() > self.committed.get()
    }

    /// Returns true if the committed checkpoint may lack a copy that has restored redundancy.
    pub fn has_repairs(&self) -> bool {
        self.last_repair.get() > self.committed.get()
    }

    /// Returns the version of the last change.
    pub fn version(&self) -> ListVersion {
        self.version.get()
    }

    /// Returns true if all changes up to `version` are committed.
    pub fn is_committed(&self, version: ListVersion) -> bool {
        version <= self.committed.get()
    }

    /// Records that a checkpoint with all changes up to `version` is committed. Returns the numbers whose lists are
    /// committed now, and were not before.
    pub fn commit(&self, version: ListVersion) -> Vec<SegmentId> {
        assert!(self.committed.replace(version) <= version, "checkpoints are committed in order");
        let mut changed = self.changed.borrow_mut();
        changed.extract_if(.., |_, last| *last <= version).map(|(number, _)| number).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_that_changes_during_a_checkpoint_stays_uncommitted() {
        let lists = UncommittedLists::default();
        lists.note(SegmentId(1), ListChange::Repair);
        lists.note(SegmentId(2), ListChange::Move);
        let captured = lists.version();
        lists.note(SegmentId(2), ListChange::Move);
        assert_eq!(lists.commit(captured), [SegmentId(1)]);
        assert_eq!(lists.numbers(), [SegmentId(2)]);
        assert!(lists.has_copies() && !lists.has_repairs());
    }
}
