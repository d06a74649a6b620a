//! The fences of a store: for each lane, the epoch below which writers are rejected.
//!
//! A fence takes effect as soon as it is requested, because rejecting a writer early is harmless. It is
//! acknowledged once its page is durable. Pages are written one at a time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use ashlar_env::sync::WaitList;
use uuid::Uuid;

use super::device::Side;
use crate::format::store::{FENCE_PAGE_ENTRIES, FenceEntry, FencePage};
use crate::ids::{Epoch, LaneKey};

/// An entry of a fence page.
#[derive(Clone, Copy, Default)]
struct Entry {
    now: Option<FenceEntry>,
    /// The value on the device.
    durable: Option<FenceEntry>,
}

/// The state of a fence page, excluding its entries.
#[derive(Clone, Copy)]
struct Page {
    sequence: u64,
    /// The copy to be written first.
    first: Side,
}

struct Table {
    entries: Vec<Entry>,
    index: BTreeMap<LaneKey, u32>,
    pages: Vec<Page>,
}

/// The fence table of a store.
pub(crate) struct Fences {
    table: RefCell<Table>,
    /// True while a fence page is being written.
    pub writing: Cell<bool>,
    pub written: WaitList,
}

/// A page to be written.
pub(crate) struct Draft {
    pub page: FencePage,
    pub first: Side,
}

impl Fences {
    pub fn new(pages: u32) -> Self {
        let table = Table {
            entries: vec![Entry::default(); pages as usize * FENCE_PAGE_ENTRIES],
            index: BTreeMap::new(),
            pages: vec![Page { sequence: 0, first: Side::A }; pages as usize],
        };
        Self { table: RefCell::new(table), writing: Cell::new(false), written: WaitList::default() }
    }

    /// Loads a page read from the device. After a crash, a lane whose fence was removed and set again may
    /// have two entries; the higher epoch wins.
    pub fn load(&self, read: FencePage, first: Side) {
        let mut table = self.table.borrow_mut();
        let begin = read.page as usize * FENCE_PAGE_ENTRIES;
        table.pages[read.page as usize] = Page { sequence: read.sequence, first };
        for (at, entry) in (begin..).zip(read.entries) {
            table.entries[at] = Entry { now: entry, durable: entry };
            let Some(FenceEntry { key, epoch }) = entry else { continue };
            let other = table.index.get(&key).copied().unwrap_or(at as u32) as usize;
            let is_higher = table.entries[other].now.is_none_or(|other| epoch >= other.epoch);
            let (winner, loser) = if is_higher { (at, other) } else { (other, at) };
            table.index.insert(key, winner as u32);
            if winner != loser {
                table.entries[loser].now = None;
            }
        }
    }

    /// Returns the fence of lane `key`, or epoch 0 if it has none.
    pub fn get(&self, key: LaneKey) -> Epoch {
        let table = self.table.borrow();
        table.index.get(&key).and_then(|&at| table.entries[at as usize].now).map_or(Epoch(0), |e| e.epoch)
    }

    /// Returns all fences, ordered by lane.
    pub fn all(&self) -> Vec<FenceEntry> {
        let table = self.table.borrow();
        table.index.values().filter_map(|&at| table.entries[at as usize].now).collect()
    }

    /// Sets or removes the fence of lane `key` in memory. Returns the entry's index, or `None` if the table
    /// is full.
    pub fn set(&self, key: LaneKey, epoch: Option<Epoch>) -> Option<u32> {
        let mut table = self.table.borrow_mut();
        let known = table.index.get(&key).copied();
        let at = match known {
            Some(at) => at,
            // Reuse an entry only once it is free on the device as well, so that a failed write for another
            // lane cannot lose this lane's fence.
            None => table.entries.iter().position(|e| e.now.is_none() && e.durable.is_none())? as u32,
        };
        table.entries[at as usize].now = epoch.map(|epoch| FenceEntry { key, epoch });
        match epoch {
            Some(_) => table.index.insert(key, at),
            None => table.index.remove(&key),
        };
        Some(at)
    }

    /// Returns the page to write for entry `at`, or `None` if the entry is already durable.
    pub fn draft(&self, at: u32, device: Uuid) -> Option<Draft> {
        let table = self.table.borrow();
        let number = at as usize / FENCE_PAGE_ENTRIES;
        let entry = &table.entries[at as usize];
        if entry.now == entry.durable {
            return None;
        }
        let begin = number * FENCE_PAGE_ENTRIES;
        let entries =
            table.entries[begin..begin + FENCE_PAGE_ENTRIES].iter().map(|entry| entry.now).collect();
        let Page { sequence, first } = table.pages[number];
        let page = FencePage { device, page: number as u32, sequence: sequence + 1, entries };
        Some(Draft { page, first })
    }

    /// Records that `page` is durable.
    pub fn mark_durable(&self, page: FencePage) {
        let mut table = self.table.borrow_mut();
        table.pages[page.page as usize] = Page { sequence: page.sequence, first: Side::A };
        let begin = page.page as usize * FENCE_PAGE_ENTRIES;
        for (at, entry) in (begin..).zip(page.entries) {
            table.entries[at].durable = entry;
        }
    }
}
