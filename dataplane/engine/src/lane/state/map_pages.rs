//! The map pages that a full checkpoint writes: their space accounting, and which of them are durable. A leaf must
//! stay cached until its page is durable, because it cannot be read back before.

use crate::lane::state::{LaneState, VolumeNumber};
use crate::map::save::Unsaved;
use crate::map::{Address, Entry};

impl LaneState {
    /// Records that the running checkpoint writes map pages from `address` on. If a failed checkpoint has left pages
    /// that may not be durable, its earlier bound remains.
    pub fn begin_page_writes(&mut self, address: Address) {
        assert!(self.is_checkpoint_running(), "map pages are written outside a full checkpoint");
        self.volatile_from.get_or_insert(address);
    }

    /// Records that the node `unsaved`, at `level` of the map of `volume`, is saved as `page`, and releases its
    /// previous page.
    pub fn record_saved_page(&mut self, volume: VolumeNumber, level: u8, unsaved: &Unsaved, page: Entry) {
        assert!(self.is_checkpoint_running(), "a map page is saved outside a full checkpoint");
        let node = &unsaved.node;
        let old = node.set_saved(page);
        if level == 0 && node.list() {
            self.leaves.push_back((volume, unsaved.first));
        }
        self.table.add_references(std::iter::once(page), true);
        self.accounting_for(volume).release(old, node.birth(), node.generation());
    }

    /// Records that the map pages before `address` are durable, while the running checkpoint writes more.
    pub fn mark_pages_durable_before(&mut self, address: Address) {
        assert!(self.is_checkpoint_running(), "map pages are written outside a full checkpoint");
        self.volatile_from = Some(address);
    }

    /// Records that all map pages written so far are durable.
    pub const fn mark_all_pages_durable(&mut self) {
        self.volatile_from = None;
    }
}
