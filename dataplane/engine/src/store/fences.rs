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
    /// The entries of the pages up to the last one that has been used. Most of a large table never is.
    entries: Vec<Entry>,
    /// No entry before this one is free.
    first_free: usize,
    index: BTreeMap<LaneKey, u32>,
    pages: Vec<Page>,
}

impl Table {
    /// Returns an entry that is free on the device as well, so that a failed write for another lane cannot
    /// lose the fence that is put there.
    fn free_entry(&mut self) -> Option<usize> {
        let is_used = |entry: &&Entry| entry.now.is_some() || entry.durable.is_some();
        self.first_free += self.entries[self.first_free..].iter().take_while(is_used).count();
        let page = self.first_free / FENCE_PAGE_ENTRIES;
        (page < self.pages.len()).then(|| {
            self.extend_to(page);
            self.first_free
        })
    }

    /// Ensures that `entries` includes page number `page`.
    fn extend_to(&mut self, page: usize) {
        self.entries.resize(self.entries.len().max((page + 1) * FENCE_PAGE_ENTRIES), Entry::default());
    }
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
            entries: Vec::new(),
            first_free: 0,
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
            let Some(FenceEntry { key, epoch }) = entry else { continue };
            table.extend_to(read.page as usize);
            table.entries[at] = Entry { now: entry, durable: entry };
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
            None => table.free_entry()? as u32,
        };
        table.first_free = table.first_free.min(at as usize);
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
        table.first_free = table.first_free.min(begin);
        for (at, entry) in (begin..).zip(page.entries) {
            table.entries[at].durable = entry;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_table_fills_up_and_reuses_durably_freed_entries() {
        const PAGES: u32 = 400;
        let (fences, capacity) = (Fences::new(PAGES), PAGES * FENCE_PAGE_ENTRIES as u32);
        let set = |key: u32, epoch: Option<u64>| fences.set(LaneKey(key.into()), epoch.map(Epoch));
        let write = |at| fences.mark_durable(fences.draft(at, Uuid::nil()).expect("the entry changed").page);
        assert!((0..capacity).all(|key| set(key, Some(1)) == Some(key)));
        write(300);
        assert_eq!((set(300, None), set(capacity, Some(1))), (Some(300), None));
        write(300);
        assert_eq!((set(capacity, Some(2)), set(capacity + 1, Some(1))), (Some(300), None));
        assert_eq!(fences.get(LaneKey(capacity.into())), Epoch(2));
    }
}
