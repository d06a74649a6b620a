//! Closing a store, which saves its slot table so that the next opening need not read every slot header.
//!
//! The headers stay authoritative. One rule keeps the saved table equal to them:
//!
//! > No slot header is written while the device has a directory that lists a table.
//!
//! A closed store therefore writes no headers, and an opened store erases the directory before it writes the first one.
//! `docs/design/devices.md` has the design.

use std::cell::Cell;
use std::future::poll_fn;
use std::time::Duration;

use ashlar_env::slots::Slots;
use ashlar_env::{Disk, DiskError, Env};

use super::chunk::State;
use super::device::Side;
use super::mkfs::{WRITES_MAX, Writer};
use super::table::Table;
use super::{ChunkStore, StoreInner};
use crate::chunks::StoreError;
use crate::format::store::{
    Content, Geometry, PAGE_BYTES, TABLE_PAGE_ENTRIES, TABLE_SLOTS_MAX, TableDirectory, TablePage,
};
use crate::ids::SegmentKind;
use crate::slices::{SLICE_ITEMS, pace};
use crate::timeout::with_progress_timeout;

/// The time for which a closing store waits for a device that completes no write. The node's shutdown waits too.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of pages that describe about one slice of slots.
pub(super) const PAGES_PER_SLICE: usize = SLICE_ITEMS / TABLE_PAGE_ENTRIES;

/// Whether a store may write slot headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeaderAccess {
    /// A copy of the directory lists a table, or is unreadable and may list one.
    AfterErasure,
    /// Both copies of the directory are being overwritten.
    Erasing,
    /// Both copies of the directory are empty.
    Writable,
    /// The store is closed, and writes no further header.
    Closed,
}

impl<E: Env, D: Disk> ChunkStore<E, D> {
    /// Closes the store, and saves its slot table for [`OpenOptions::uses_saved_table`](super::OpenOptions::uses_saved_table).
    ///
    /// Creations, seals and deletions fail with [`DiskError::Gone`] from the first poll on. Reads and appends continue.
    /// If the free slots are too few for the table, only the first part of it is saved.
    ///
    /// # Errors
    /// The device has failed or hangs, or the storage below it is full. Nothing is lost: the next opening reads the headers.
    pub async fn close(&self) -> Result<(), StoreError> {
        let inner = &self.inner;
        let completions = &Cell::new(0);
        inner.header_access.set(HeaderAccess::Closed);
        inner.device.check()?;
        // The table must not take the last free blocks of a file system, which the control state may need.
        if inner.is_backing_full() {
            return Err(DiskError::NoSpace.into());
        }
        let writer = Writer::new(&inner.device.disk, completions);
        let saved =
            with_progress_timeout(inner.env.clone(), SAVE_TIMEOUT, completions, inner.save_table(&writer));
        let saved = saved.await.ok_or_else(|| DiskError::Medium("the device does not respond".into()))?;
        Ok(saved.inspect_err(|error| inner.device.fail(error))?)
    }

    /// Returns true once [`Self::close`] has started.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.inner.header_access.get() == HeaderAccess::Closed
    }
}

impl<E: Env, D: Disk> StoreInner<E, D> {
    /// Returns once a slot header may be written, which needs the directory to be erased.
    pub(super) async fn await_header_access(&self) -> Result<(), StoreError> {
        loop {
            match self.header_access.get() {
                HeaderAccess::Writable => return Ok(()),
                HeaderAccess::Closed => return Err(DiskError::Gone.into()),
                HeaderAccess::AfterErasure => self.erase_directory().await?,
                HeaderAccess::Erasing => {
                    let has_ended = || self.header_access.get() != HeaderAccess::Erasing;
                    self.detacher.wait_until(&self.released, has_ended).await;
                }
            }
        }
    }

    async fn erase_directory(&self) -> Result<(), StoreError> {
        self.header_access.set(HeaderAccess::Erasing);
        let superblock = self.superblock.get();
        let mut page = self.device.page().await;
        TableDirectory::empty(superblock.device).encode(as_page(&mut page));
        let erased = self.write_pair(superblock.geometry.directory_start(), Side::A, page).await;
        // The store may have been closed meanwhile.
        if self.header_access.get() == HeaderAccess::Erasing {
            self.header_access.set(if erased.is_ok() {
                HeaderAccess::Writable
            } else {
                HeaderAccess::AfterErasure
            });
        }
        self.released.notify();
        erased
    }

    /// Writes the pages, flushes, and then writes the directory.
    ///
    /// Header writes that began before the store was closed may complete at any time. The slots of those writes are not
    /// saved until then, and no slot changes afterwards. Every entry is therefore final, whenever it is taken.
    async fn save_table(&self, writer: &Writer<'_, D>) -> Result<(), DiskError> {
        let superblock = self.superblock.get();
        let geometry = superblock.geometry;
        let mut nonce = [0; 16];
        self.env.fill_key(&mut nonce);
        let slots = slots_for_table(&self.table.borrow(), &geometry);
        let directory =
            TableDirectory { device: superblock.device, nonce, sequence: self.sequence.get(), slots };
        let is_free = self.free_slots(geometry.slots).await;

        let mut pages = (0..page_count(&geometry))
            .map_while(|number| Some((number, directory.page_start(&geometry, number)?)));
        let mut in_flight = Slots::new(WRITES_MAX);
        let mut written = 0;
        loop {
            while !in_flight.is_full()
                && let Some((number, start)) = pages.next()
            {
                let first = number * TABLE_PAGE_ENTRIES as u32;
                let entries =
                    std::array::from_fn(|at| entry_of(&self.table.borrow(), &is_free, first + at as u32));
                let page = TablePage { number, nonce, entries };
                let _ = in_flight.insert(writer.write_page(start, move |bytes| page.encode(bytes)));
            }
            let Some((_, result)) = poll_fn(|cx| in_flight.poll_next(cx)).await else { break };
            result?;
            written += 1;
            pace(written, PAGES_PER_SLICE).await;
        }
        self.device.disk.flush().await?;
        writer.write_directory(&geometry, &directory).await?;
        self.device.disk.flush().await
    }

    /// Returns for each of the first `count` slots whether it is free. Can miss a free slot whose place in the lists changes.
    async fn free_slots(&self, count: u32) -> Vec<bool> {
        let mut is_free = vec![false; count as usize];
        for at in 0.. {
            pace(at, SLICE_ITEMS).await;
            let table = self.table.borrow();
            let listed =
                [table.free.as_slice().get(at).map(|slot| slot.0), table.undiscarded.get(at).copied()];
            if listed == [None; 2] {
                break;
            }
            for slot in listed.into_iter().flatten().filter(|slot| *slot < count) {
                is_free[slot as usize] = true;
            }
        }
        is_free
    }
}

/// Returns the bytes of a page buffer as an array.
pub(super) fn as_page(bytes: &mut [u8]) -> &mut [u8; PAGE_BYTES as usize] {
    bytes.try_into().expect("the buffer is one page long")
}

fn page_count(geometry: &Geometry) -> u32 {
    geometry.slots.div_ceil(TABLE_PAGE_ENTRIES as u32)
}

/// Returns the free slots that take the pages. Undiscarded slots come first, because a file has blocks for them already.
fn slots_for_table(table: &Table, geometry: &Geometry) -> Vec<u32> {
    let count = page_count(geometry).div_ceil(geometry.chunk_bytes() / PAGE_BYTES) as usize;
    let free = table.undiscarded.iter().copied().chain(table.free.iter().map(|slot| slot.0));
    free.take(count.min(TABLE_SLOTS_MAX)).collect()
}

/// Returns what is saved for `slot`, or `None` if the next opening must read its header.
fn entry_of(table: &Table, is_free: &[bool], slot: u32) -> Option<Content> {
    // Only the headers tell which of two unequal copies must be overwritten first.
    if table.second_first.contains(&slot) {
        return None;
    }
    if *is_free.get(slot as usize)? {
        return Some(Content::Free);
    }
    let chunk = table.in_slot(slot)?;
    let State::Sealed(seal) = chunk.state.get() else { return None };
    // The header of a checkpoint chunk has a description with a wrapped key, which must not be left in the data of a slot.
    let is_saved = !table.active.contains(&chunk.label.id) && chunk.label.id.kind != SegmentKind::Checkpoint;
    is_saved.then_some(Content::Sealed(chunk.label, seal))
}
