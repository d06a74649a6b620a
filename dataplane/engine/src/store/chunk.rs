//! A chunk of a local store.
//!
//! ```text
//!            create                 seal                        delete
//!   (slot) ----------> open ------------> sealing -> sealed ------------> deleting -> (slot)
//!                        |                                                  ^
//!                        +--------------------------------------------------+
//! ```
//!
//! A handle references the chunk's state directly, so operations need no lookup. A seal waits for appends in
//! flight, and a delete waits for appends and reads. A slot is therefore reused only when no I/O can reach it
//! under its former chunk ID.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::ops::Range;
use std::rc::Rc;

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::disk::DiskError;
use ashlar_env::sync::{DetachOnDrop, WaitList};
use ashlar_env::{Disk, Env};
use smallvec::SmallVec;

use super::device::Side;
use super::prefill::Prefill;
use super::status::ChunkRecord;
use super::{ChunkStore, StoreInner};
use crate::chunks::{Chunk, ChunkStat, Seal, StoreError};
use crate::format::store::{Content, Label, SlotHeader};
use crate::ids::{Epoch, SegmentSecret};

/// The lifecycle state of a chunk. See the diagram in the module documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Open,
    Sealing(Seal),
    Sealed(Seal),
    Deleting,
    Deleted,
}

/// The in-memory state of a chunk.
pub(crate) struct ChunkEntry {
    pub label: Label,
    pub slot: u32,
    /// Device offset of the chunk's data, in bytes.
    data_start: u64,
    pub state: Cell<State>,
    /// The lane's fence, so that an append need not look it up.
    fence: Rc<Cell<Epoch>>,
    /// Offset of the next append, counting appends in flight. `None` if unknown because the chunk was already
    /// open when the store was opened.
    end: Cell<Option<u32>>,
    /// The offset of the first append that ran out of space. The chunk has a gap there and takes no more.
    gap: Cell<Option<u32>>,
    /// Offset and length of the last append.
    last: Cell<(u32, u32)>,
    /// Offsets of the appends in flight.
    appending: RefCell<SmallVec<u32, 4>>,
    reading: Cell<u32>,
    pub prefill: Prefill,
    /// True while the slot's header is being written.
    pub writing_header: Cell<bool>,
    /// True while the header of the open chunk is being rewritten. A seal or a deletion may begin, but must write later.
    pub restoring_header: Cell<bool>,
    pub changed: WaitList,
}

/// The action that an append requires.
enum Claim {
    /// A write that ends at this offset.
    Write(u32),
    /// A retry of the last append.
    Retry,
    Empty,
}

impl ChunkEntry {
    pub fn new(
        label: Label,
        slot: u32,
        data_start: u64,
        state: State,
        fence: Rc<Cell<Epoch>>,
        end: Option<u32>,
    ) -> Self {
        Self {
            label,
            slot,
            data_start,
            state: Cell::new(state),
            fence,
            end: Cell::new(end),
            gap: Cell::new(None),
            last: Cell::default(),
            appending: RefCell::default(),
            reading: Cell::new(0),
            prefill: Prefill::default(),
            writing_header: Cell::new(false),
            restoring_header: Cell::new(false),
            changed: WaitList::default(),
        }
    }

    /// Returns true if the chunk is visible to users of the store.
    pub fn is_visible(&self) -> bool {
        matches!(self.state.get(), State::Open | State::Sealing(_) | State::Sealed(_))
    }

    pub fn stat(&self) -> ChunkStat {
        let sealed = match self.state.get() {
            State::Sealed(seal) => Some(seal),
            _ => None,
        };
        ChunkStat { id: self.label.id, epoch: self.label.epoch, secret: self.label.secret, sealed }
    }

    pub(super) fn record(&self) -> ChunkRecord {
        ChunkRecord { stat: self.stat(), slot: self.slot, device_offset: self.data_start }
    }

    /// Returns true if the chunk is open, but takes no appends because its end is unknown.
    pub fn is_found_open(&self) -> bool {
        self.state.get() == State::Open && self.end.get().is_none()
    }

    pub fn is_appending(&self) -> bool {
        !self.appending.borrow().is_empty()
    }

    pub fn is_reading(&self) -> bool {
        self.reading.get() > 0
    }

    /// Fails with `StoreError::Fenced` if a newer writer has superseded `epoch`.
    pub fn admit(&self, epoch: Epoch) -> Result<(), StoreError> {
        let epoch_min = self.label.epoch.max(self.fence.get());
        if epoch < epoch_min { Err(StoreError::Fenced { fence: epoch_min.0 }) } else { Ok(()) }
    }

    /// Validates an append of `len` bytes at `offset` and claims its range.
    fn claim(&self, epoch: Epoch, offset: u32, len: u32, capacity: u32) -> Result<Claim, StoreError> {
        match self.state.get() {
            State::Open => {}
            State::Sealing(_) | State::Sealed(_) => return self.admit(epoch).and(Err(StoreError::Sealed)),
            State::Deleting | State::Deleted => return Err(StoreError::NotFound),
        }
        self.admit(epoch)?;
        if len == 0 && epoch > self.label.epoch {
            let is_complete = self.gap.get().is_none() && !self.is_appending();
            let end = self.end.get().filter(|end| is_complete && *end > offset);
            return end.map_or(Ok(Claim::Empty), |end| Err(StoreError::NotAtEnd { end, offset }));
        }
        // A newer writer, or any writer after the store was reopened, may seal the chunk but not append.
        let Some(end) = self.end.get().filter(|_| epoch == self.label.epoch) else {
            return Err(StoreError::Sealed);
        };
        self.check_written(u32::MAX)?;
        if len > 0 && (offset, len) == self.last.get() {
            return Ok(Claim::Retry);
        }
        if offset != end {
            return Err(StoreError::NotAtEnd { end, offset });
        }
        if len == 0 {
            return Ok(Claim::Empty);
        }
        let end = end.checked_add(len).filter(|&end| end <= capacity).ok_or(StoreError::OutOfRange)?;
        self.end.set(Some(end));
        self.last.set((offset, len));
        self.appending.borrow_mut().push(offset);
        Ok(Claim::Write(end))
    }

    /// Fails if an append that begins below byte `end` ran out of space.
    fn check_written(&self, end: u32) -> Result<(), StoreError> {
        if self.gap.get().is_some_and(|gap| gap < end) { Err(DiskError::NoSpace.into()) } else { Ok(()) }
    }

    fn appended(&self, offset: u32) {
        let mut appending = self.appending.borrow_mut();
        let at = appending.iter().position(|&other| other == offset).expect("the append was in flight");
        appending.swap_remove(at);
        drop(appending);
        self.changed.notify();
    }

    /// Validates `seal`. Returns false if the chunk is already sealed, or being sealed, with the same seal.
    fn may_seal(&self, seal: Seal, capacity: u32) -> Result<bool, StoreError> {
        match self.state.get() {
            State::Open => {}
            State::Sealing(other) | State::Sealed(other) if other == seal => return Ok(false),
            State::Sealing(_) | State::Sealed(_) => return Err(StoreError::Sealed),
            State::Deleting | State::Deleted => return Err(StoreError::NotFound),
        }
        if seal.length > capacity {
            return Err(StoreError::OutOfRange);
        }
        match self.end.get() {
            Some(end) if seal.length > end => Err(StoreError::NotAtEnd { end, offset: seal.length }),
            _ => Ok(true),
        }
    }
}

/// A guard that delays deletion of a chunk during a read.
struct Reading(Rc<ChunkEntry>);

impl Reading {
    fn begin(entry: &Rc<ChunkEntry>) -> Self {
        entry.reading.set(entry.reading.get() + 1);
        Self(Rc::clone(entry))
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        self.0.reading.set(self.0.reading.get() - 1);
        self.0.changed.notify();
    }
}

/// A handle to a chunk of a local store.
pub struct LocalChunk<E, D> {
    store: Rc<StoreInner<E, D>>,
    entry: Rc<ChunkEntry>,
}

impl<E, D> Clone for LocalChunk<E, D> {
    fn clone(&self) -> Self {
        Self { store: Rc::clone(&self.store), entry: Rc::clone(&self.entry) }
    }
}

impl<E, D> LocalChunk<E, D> {
    pub(crate) fn new(store: &Rc<StoreInner<E, D>>, entry: &Rc<ChunkEntry>) -> Self {
        Self { store: Rc::clone(store), entry: Rc::clone(entry) }
    }
}

impl<E: Env, D: Disk> LocalChunk<E, D> {
    /// Returns the chunk's ID, epoch and seal.
    #[must_use]
    pub fn stat(&self) -> ChunkStat {
        self.entry.stat()
    }

    /// Returns the store that holds the chunk.
    #[must_use]
    pub fn store(&self) -> ChunkStore<E, D>
    where
        E: Clone,
    {
        ChunkStore::from_inner(Rc::clone(&self.store))
    }

    /// Returns the chunk's length in bytes, including appends in flight. Returns `None` for an unsealed chunk
    /// that was created before the store was opened.
    #[must_use]
    pub fn end(&self) -> Option<u32> {
        match self.entry.state.get() {
            State::Sealed(seal) => Some(seal.length),
            _ => self.entry.end.get(),
        }
    }

    pub(crate) fn is_visible(&self) -> bool {
        self.entry.is_visible()
    }

    pub(super) fn record(&self) -> ChunkRecord {
        self.entry.record()
    }

    fn claim(&self, epoch: Epoch, offset: u32, data: &[Buf]) -> Result<Claim, StoreError> {
        let align = self.store.superblock.get().geometry.align_bytes as usize;
        match self.store.device.check() {
            // A takeover asks for the end. A failed device cannot tell which of its last writes were complete, but it is readable,
            // and so must not pass for unreachable.
            Err(StoreError::Disk(DiskError::Latched(_)))
                if data.is_empty() && epoch > self.entry.label.epoch =>
            {
                return Ok(Claim::Empty);
            }
            checked => checked?,
        }
        if data.iter().any(|piece| !piece.len().is_multiple_of(align)) {
            return Err(StoreError::OutOfRange);
        }
        let len: usize = data.iter().map(|piece| piece.len()).sum();
        let len = u32::try_from(len).map_err(|_| StoreError::OutOfRange)?;
        self.entry.claim(epoch, offset, len, self.store.superblock.get().geometry.chunk_bytes())
    }

    /// Starts to write zeros ahead of the `append` that was just claimed, if that is due.
    fn prefill_after(&self, append: Range<u32>) {
        let capacity = self.store.superblock.get().geometry.chunk_bytes();
        let Some(range) = self.entry.prefill.after_append(append, capacity) else { return };
        let Self { store, entry } = self.clone();
        self.store.env.spawn(async move {
            // An error either latches the device, or is a lack of space that the appends will meet themselves.
            let _ =
                store.device.write(entry.data_start + u64::from(range.start), Buf::zeroes(range.len())).await;
            entry.prefill.finish();
            entry.changed.notify();
        });
    }

    /// Implements [`Chunk::append`].
    pub(crate) fn append_now(
        &self,
        epoch: Epoch,
        offset: u32,
        data: &[Buf],
    ) -> DetachOnDrop<Result<(), StoreError>> {
        let claim = self.claim(epoch, offset, data);
        let data: SmallVec<Buf, 4> = match claim {
            Ok(Claim::Write(end)) => {
                self.prefill_after(offset..end);
                data.iter().filter(|piece| !piece.is_empty()).cloned().collect()
            }
            _ => SmallVec::new(),
        };
        let store = Rc::clone(&self.store);
        let entry = Rc::clone(&self.entry);
        self.store.detacher.run(async move {
            match claim? {
                Claim::Empty => Ok(()),
                Claim::Write(end) => {
                    entry.changed.wait_until(|| !entry.prefill.delays(end)).await;
                    let written = store.device.write_pieces(entry.data_start + u64::from(offset), data).await;
                    if written == Err(DiskError::NoSpace.into()) {
                        entry.gap.set(Some(entry.gap.get().map_or(offset, |gap| gap.min(offset))));
                        store.backing.note_no_space();
                    }
                    entry.appended(offset);
                    written
                }
                Claim::Retry => {
                    let result = || !entry.appending.borrow().contains(&offset);
                    store.detacher.wait_until(&entry.changed, result).await;
                    store.device.check().and(entry.check_written(offset + 1))
                }
            }
        })
    }

    /// Implements [`Chunk::seal`].
    pub(crate) fn begin_seal(&self, epoch: Epoch, seal: Seal) -> DetachOnDrop<Result<(), StoreError>> {
        // Recovery is not the writer, and has read and verified what it seals.
        let is_writer = epoch == self.entry.label.epoch;
        let entry = Rc::clone(&self.entry);
        let claimed = self.entry.admit(epoch).and_then(|()| self.claim_seal(seal));
        let store = Rc::clone(&self.store);
        self.store.detacher.run(async move {
            match claimed? {
                Some(before) => write_seal(&store, &entry, seal, before, is_writer).await,
                None => {
                    await_seal(&store, &entry, seal).await?;
                    restore_header(&store, &entry, seal).await
                }
            }
        })
    }

    /// Closes the chunk to appends and returns its previous state. Returns `None` if it is already sealed, or
    /// being sealed, with the same seal.
    fn claim_seal(&self, seal: Seal) -> Result<Option<State>, StoreError> {
        let before = self.entry.state.get();
        if !self.entry.may_seal(seal, self.store.superblock.get().geometry.chunk_bytes())? {
            return Ok(None);
        }
        self.store.device.check()?;
        self.entry.writing_header.set(true);
        self.entry.state.set(State::Sealing(seal));
        Ok(Some(before))
    }

    /// Validates a read of `len` bytes at `offset` and returns its device offset.
    fn locate(&self, offset: u32, len: usize) -> Result<u64, StoreError> {
        let geometry = &self.store.superblock.get().geometry;
        let align = geometry.align_bytes;
        let readable = match self.entry.state.get() {
            State::Open | State::Sealing(_) => geometry.chunk_bytes(),
            State::Sealed(seal) => seal.length.next_multiple_of(align),
            State::Deleting | State::Deleted => return Err(StoreError::NotFound),
        };
        let aligned = offset.is_multiple_of(align) && len.is_multiple_of(align as usize);
        let within = u64::from(offset) + len as u64 <= u64::from(readable);
        if aligned && within {
            Ok(self.entry.data_start + u64::from(offset))
        } else {
            Err(StoreError::OutOfRange)
        }
    }
}

impl<E: Env, D: Disk> Chunk for LocalChunk<E, D> {
    fn append(
        &self,
        epoch: Epoch,
        offset: u32,
        data: &[Buf],
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        self.append_now(epoch, offset, data)
    }

    fn read(&self, offset: u32, buf: BufMut) -> impl Future<Output = Result<BufMut, StoreError>> + 'static {
        let started = self.locate(offset, buf.len()).map(|at| {
            let reading = Reading::begin(&self.entry);
            (reading, self.store.device.disk.read(at, buf))
        });
        let store = Rc::clone(&self.store);
        async move {
            let (reading, read) = started?;
            let read = read.await;
            drop(reading);
            if let Err(error @ DiskError::Gone) = &read {
                store.device.fail(error);
            }
            Ok(read?)
        }
    }

    fn read_now(&self, offset: u32, out: &mut [u8]) -> bool {
        self.locate(offset, out.len()).is_ok_and(|at| self.store.device.disk.read_now(at, out))
    }

    fn is_failing(&self) -> bool {
        self.store.device.is_failed()
    }

    fn secret(&self) -> SegmentSecret {
        self.entry.label.secret
    }

    fn device(&self) -> Option<uuid::Uuid> {
        Some(self.store.superblock.get().device)
    }

    fn device_slot(&self) -> impl Future<Output = Option<(uuid::Uuid, u32)>> + 'static {
        std::future::ready(Some((self.store.superblock.get().device, self.entry.slot)))
    }

    fn seal(&self, epoch: Epoch, seal: Seal) -> impl Future<Output = Result<(), StoreError>> + 'static {
        self.begin_seal(epoch, seal)
    }
}

/// Returns the first copy of the header of `entry` that is unreadable, misplaced or differs from `content`.
async fn find_damaged_header<E: Env, D: Disk>(
    store: &StoreInner<E, D>,
    entry: &ChunkEntry,
    content: Content,
) -> Option<Side> {
    let superblock = store.superblock.get();
    for side in [Side::A, Side::B] {
        if store.device.is_failed() {
            break;
        }
        let offset = side.at(superblock.geometry.slot_start(entry.slot));
        let page = store.device.disk.read(offset, store.device.page().await).await;
        let header = page.ok().and_then(|page| SlotHeader::decode(page.first_chunk()?).ok());
        if header
            .is_none_or(|it| (it.device, it.slot, it.content) != (superblock.device, entry.slot, content))
        {
            return Some(side);
        }
    }
    None
}

/// Writes both copies of a header. The `damaged` one comes first, so that a torn write cannot destroy the only intact one.
async fn rewrite_header<E: Env, D: Disk>(
    store: &StoreInner<E, D>,
    slot: u32,
    content: Content,
    damaged: Side,
) -> Result<(), StoreError> {
    match damaged {
        Side::A => store.table.borrow_mut().second_first.remove(&slot),
        Side::B => store.table.borrow_mut().second_first.insert(slot),
    };
    store.write_header(slot, content).await
}

/// Rewrites the header of a sealed chunk if a copy of it is damaged. Otherwise only a restart would read it.
async fn restore_header<E: Env, D: Disk>(
    store: &StoreInner<E, D>,
    entry: &ChunkEntry,
    seal: Seal,
) -> Result<(), StoreError> {
    let content = Content::Sealed(entry.label, seal);
    let Some(damaged) = find_damaged_header(store, entry, content).await else { return Ok(()) };
    store.detacher.wait_until(&entry.changed, || !entry.writing_header.replace(true)).await;
    let written = if entry.state.get() == State::Sealed(seal) {
        store.table.borrow_mut().active.insert(entry.label.id);
        rewrite_header(store, entry.slot, content, damaged).await
    } else {
        Err(StoreError::NotFound)
    };
    entry.writing_header.set(false);
    entry.changed.notify();
    written
}

/// Rewrites the header of a chunk that takes appends if a copy of it is damaged.
pub(super) async fn restore_open_header<E: Env, D: Disk>(store: &StoreInner<E, D>, entry: &ChunkEntry) {
    // A chunk that was found open may have its seal in a copy that is unreadable only at present.
    let takes_appends =
        || entry.state.get() == State::Open && !entry.is_found_open() && !entry.restoring_header.get();
    if !takes_appends() {
        return;
    }
    let content = Content::Open(entry.label);
    // A seal or a deletion that has begun during the reads writes both copies itself.
    if let Some(damaged) = find_damaged_header(store, entry, content).await.filter(|_| takes_appends()) {
        entry.restoring_header.set(true);
        // An error has latched the device.
        let _ = rewrite_header(store, entry.slot, content, damaged).await;
        entry.restoring_header.set(false);
        entry.changed.notify();
    }
}

async fn write_seal<E: Env, D: Disk>(
    store: &StoreInner<E, D>,
    entry: &ChunkEntry,
    seal: Seal,
    before: State,
    is_writer: bool,
) -> Result<(), StoreError> {
    store
        .detacher
        .wait_until(&entry.changed, || !entry.is_appending() && !entry.restoring_header.get())
        .await;
    let written = match entry.check_written(seal.length) {
        Err(error) if is_writer => Err(error),
        _ => store.write_header(entry.slot, Content::Sealed(entry.label, seal)).await,
    };
    match written {
        Ok(()) => {
            entry.state.set(State::Sealed(seal));
            store.table.borrow_mut().active.remove(&entry.label.id);
        }
        Err(_) => {
            // The store has failed, or the chunk has a gap. The chunk stays readable but accepts no appends.
            entry.end.set(None);
            entry.state.set(before);
        }
    }
    entry.writing_header.set(false);
    entry.changed.notify();
    written
}

/// Waits for an identical seal that is in flight.
async fn await_seal<E, D: Disk>(
    store: &StoreInner<E, D>,
    entry: &ChunkEntry,
    seal: Seal,
) -> Result<(), StoreError> {
    store
        .detacher
        .wait_until(&entry.changed, || {
            !entry.writing_header.get() || entry.state.get() == State::Sealed(seal)
        })
        .await;
    match entry.state.get() {
        State::Sealed(_) => Ok(()),
        State::Deleting | State::Deleted => Err(StoreError::NotFound),
        _ => store.device.check().and(entry.check_written(seal.length)).and(Err(StoreError::Sealed)),
    }
}
