//! Pending changes to a leaf that is not in memory.

use crate::format::map_entry::Entry;

/// One entry for a run of consecutive blocks. Only holes form runs longer than 1.
#[derive(Clone, Copy)]
struct Change {
    first: u16,
    count: u16,
    entry: Entry,
}

/// The unordered changes to one leaf, at most one per block index. Clearing a range of any length takes as
/// much memory as writing one block.
#[derive(Default)]
pub struct Changes(Vec<Change>);

impl Changes {
    /// Memory per change, in bytes.
    pub const CHANGE_BYTES: usize = size_of::<Change>();

    /// Returns the number of changes.
    #[must_use]
    pub const fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the memory used by the changes, in bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.0.capacity() * Self::CHANGE_BYTES
    }

    /// Returns the last entry written at index `at`, if any.
    #[must_use]
    pub fn find(&self, at: usize) -> Option<Entry> {
        let change = self.0.iter().find(|change| change.range().contains(&at));
        change.map(|change| change.entry)
    }

    /// Writes `entry` at index `at`. Returns the entry of the change it replaces, or an empty entry if there
    /// was none.
    pub fn write(&mut self, at: usize, entry: Entry) -> Entry {
        match self.0.iter_mut().find(|change| change.range().contains(&at)) {
            Some(change) if change.count == 1 => return std::mem::replace(&mut change.entry, entry),
            // A run of several blocks is a hole, so there is no entry to return.
            Some(_) => self.remove_range(at, at + 1, |_| {}),
            None => {}
        }
        self.0.push(Change { first: at as u16, count: 1, entry });
        Entry::EMPTY
    }

    /// Sets `count` blocks starting at `first` to `hole`. Calls `on_replaced` with each non-hole entry that
    /// this replaces.
    pub fn clear(&mut self, first: usize, count: usize, hole: Entry, on_replaced: impl FnMut(Entry)) {
        self.remove_range(first, first + count, on_replaced);
        self.0.push(Change { first: first as u16, count: count as u16, entry: hole });
    }

    /// Iterates over the changes block by block.
    pub fn all(&self) -> impl Iterator<Item = (usize, Entry)> {
        self.0.iter().flat_map(|change| change.range().map(|at| (at, change.entry)))
    }

    /// Removes the range `first..end` from all changes.
    fn remove_range(&mut self, first: usize, end: usize, mut on_replaced: impl FnMut(Entry)) {
        let mut rest = None;
        self.0.retain_mut(|change| {
            let old = change.range();
            if old.end <= first || old.start >= end {
                return true;
            }
            if !change.entry.is_empty() {
                on_replaced(change.entry);
            }
            let before = Change::non_empty(old.start, first, change.entry);
            let after = Change::non_empty(end, old.end, change.entry);
            match (before, after) {
                (Some(before), after) => {
                    *change = before;
                    rest = rest.or(after);
                }
                (None, Some(after)) => *change = after,
                (None, None) => return false,
            }
            true
        });
        self.0.extend(rest);
    }
}

impl Change {
    /// Returns a change that sets `first..end` to `entry`, or `None` if the range is empty.
    fn non_empty(first: usize, end: usize, entry: Entry) -> Option<Self> {
        (first < end).then(|| Self { first: first as u16, count: (end - first) as u16, entry })
    }

    const fn range(&self) -> std::ops::Range<usize> {
        self.first as usize..self.first as usize + self.count as usize
    }
}
