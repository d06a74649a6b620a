//! The layout of control memory.

use crate::PAGE_BYTES;

/// Number of entries in the admin queue. Its submission queue fits in one page.
pub(crate) const ADMIN_DEPTH: u16 = 32;

/// Minimum and maximum number of entries in an I/O queue.
pub(crate) const DEPTHS: (u16, u16) = (2, 256);

/// Pages: admin submissions, admin completions, identify, log, doorbells, event indexes.
const FIXED_PAGES: usize = 6;

/// The byte offsets of the structures in control memory. Each occupies whole pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    depth: u16,
    queues: u16,
}

impl Layout {
    /// Creates a layout for `queues` I/O queues of `depth` entries each, clamped to 1 to 16 queues and 2 to
    /// 256 entries.
    #[must_use]
    pub fn new(queues: u16, depth: u16) -> Self {
        Self { depth: depth.clamp(DEPTHS.0, DEPTHS.1), queues: queues.clamp(1, 16) }
    }

    /// Returns the number of entries per I/O queue. At most `depth - 1` commands are in flight.
    #[must_use]
    pub const fn depth(self) -> u16 {
        self.depth
    }

    /// Returns the number of I/O queues.
    #[must_use]
    pub const fn queues(self) -> u16 {
        self.queues
    }

    /// Returns the required size of control memory in bytes.
    #[must_use]
    pub fn total_bytes(self) -> usize {
        FIXED_PAGES * PAGE_BYTES + usize::from(self.queues) * self.queue_bytes()
    }

    fn submissions_bytes(self) -> usize {
        (usize::from(self.depth) * 64).next_multiple_of(PAGE_BYTES)
    }

    fn queue_bytes(self) -> usize {
        // The deepest completion queue fills one page. One PRP list page per command follows it.
        self.submissions_bytes() + PAGE_BYTES + usize::from(self.depth) * PAGE_BYTES
    }

    pub(crate) const ADMIN_SUBMISSIONS: usize = 0;
    pub(crate) const ADMIN_COMPLETIONS: usize = PAGE_BYTES;
    pub(crate) const IDENTIFY: usize = 2 * PAGE_BYTES;
    pub(crate) const LOG: usize = 3 * PAGE_BYTES;
    pub(crate) const DOORBELLS: usize = 4 * PAGE_BYTES;
    pub(crate) const EVENT_INDEXES: usize = 5 * PAGE_BYTES;

    /// Returns the offset of the submission queue of I/O queue `index` (zero-based).
    pub(crate) fn submissions(self, index: u16) -> usize {
        FIXED_PAGES * PAGE_BYTES + usize::from(index) * self.queue_bytes()
    }

    pub(crate) fn completions(self, index: u16) -> usize {
        self.submissions(index) + self.submissions_bytes()
    }

    /// Returns the offset of the PRP list page of command `slot`.
    pub(crate) fn list(self, index: u16, slot: u16) -> usize {
        self.completions(index) + PAGE_BYTES + usize::from(slot) * PAGE_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_do_not_overlap() {
        for (queues, depth) in [(1, 2), (2, 65), (16, 256)] {
            let layout = Layout::new(queues, depth);
            let mut at = FIXED_PAGES * PAGE_BYTES;
            for index in 0..queues {
                assert_eq!(layout.submissions(index), at);
                assert!(layout.completions(index) >= at + usize::from(depth) * 64);
                assert!(layout.list(index, 0) >= layout.completions(index) + usize::from(depth) * 16);
                at = layout.list(index, depth - 1) + PAGE_BYTES;
            }
            assert_eq!(at, layout.total_bytes());
        }
        assert_eq!(Layout::new(0, 0), Layout::new(1, 2));
        assert_eq!(Layout::new(99, 9999), Layout::new(16, 256));
    }
}
