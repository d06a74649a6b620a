//! The chunk store of one device. It lives on the reactor that drives the device ([`Driver`]). A [`pool`] combines
//! several stores.
//!
//! The store holds all data of a storage node. It deals in chunks, not volumes. [`crate::format::store`]
//! defines the device layout. Fences and slot headers are the only metadata, and there is no journal: the
//! slot table is rebuilt from the headers when the store is opened, unless [`ChunkStore::close`] has saved it.
//!
//! **Invariants**
//!
//! * A slot is free or belongs to one chunk. Its newest valid header copy is authoritative.
//! * An acknowledged [`Chunks::create`], [`append`](crate::chunks::Chunk::append),
//!   [`seal`](crate::chunks::Chunk::seal), [`Chunks::delete`] or [`Chunks::fence`] is durable. Writes use FUA
//!   if the device has a volatile cache.
//! * Data is never overwritten while its chunk exists: appends start at the end and cover whole alignment
//!   units.
//! * No I/O reaches a slot under the ID of a deleted chunk: a delete waits for appends and reads in flight
//!   and invalidates the handles. A task that awaits a delete must therefore poll or drop its own reads of
//!   that chunk.
//! * Every operation except a read runs to completion, even if its future is dropped, or is not polled while
//!   another operation depends on it.
//! * Once [`Chunks::fence`] has completed, no append of an older writer is in flight or will be accepted.
//! * The first failed write or flush latches the store: all further changes are rejected, while reads
//!   continue. Running out of space below the device is not such a failure; see `backing`.
//!
//! **State after a crash** during
//!
//! * *create*: the slot is still free, or the chunk exists, open and empty. Recovery deletes or seals it.
//! * *append*: any subset of the sectors may have been written. An acknowledged append is complete.
//! * *seal*: the chunk is open or sealed.
//! * *delete*: the chunk is unchanged, or the slot is free.
//! * *fence*: either the old or the new fence is in effect.
//!
//! A chunk that is found open when the store is opened accepts no appends, because its end is unknown until
//! it has been read. Recovery reads and seals it.
//!
//! **Lost slots.** If both header copies of a slot are unreadable, its contents are unknown. The slot no
//! longer counts as a chunk and is reported by [`ChunkStore::lost`]. It is not reused until a caller that
//! knows the data is stored elsewhere, or is lost, calls [`ChunkStore::reclaim`]. The same applies to the
//! second of two slots that claim one chunk ID. Losing both copies of a fence page is worse, because a stale
//! writer might be admitted: the store then opens as failed and read-only.
//!
//! **Free slots.** Some free slots are left undiscarded and are allocated first. The others are allocated
//! lowest first, after their data has been discarded if the device supports that. Discards run one at a time
//! in the background. [`StoreInfo::free`] counts a slot as soon as its deletion is durable.

mod backing;
mod chunk;
mod descriptions;
mod device;
mod driver;
mod error;
mod fences;
mod grow;
mod mkfs;
mod open;
mod patrol;
pub mod pool;
mod prefill;
mod reserve;
mod saved_table;
mod state_area;
mod status;
mod table;
#[cfg(test)]
pub(crate) mod testing;
mod trim;

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::rc::Rc;

use ashlar_env::buf::BufMut;
use ashlar_env::sync::{DetachOnDrop, Detacher, WaitList};
use ashlar_env::{Disk, Env, Instant};
use uuid::Uuid;

pub use self::reserve::reserve_slots;
pub(crate) use self::reserve::{SEGMENTS_TO_FREE_SPACE, compaction_slots};
use crate::chunks::{ChunkStat, Chunks, Reserve, StoreError, StoreInfo};
use crate::format::store::{Content, FenceEntry, Label, SlotHeader, Superblock};
use crate::ids::{ChunkId, Epoch, LaneKey, SegmentKind, SegmentSecret};
pub use backing::BackingReport;
use backing::{Backing, Priority};
pub use chunk::LocalChunk;
use chunk::{ChunkEntry, State};
use descriptions::Descriptions;
use device::{Device, Side};
pub(crate) use driver::PoolService;
pub use driver::{Attachment, Driver, GATHER_BUFFER_BYTES, MessageCounters, StoreMessage, Superseded};
pub use error::{FormatError, OpenError};
use fences::Fences;
pub use mkfs::FormatOptions;
pub use open::{OpenOptions, OpenReport, read_superblock};
pub use pool::Pool;
use saved_table::{HeaderAccess, as_page};
pub use state_area::{StateArea, StateError, StoredState, read_state_area};
pub use status::StoreStatus;
use table::{Allocation, Table};

/// A chunk store on a disk. Clones refer to the same store.
pub struct ChunkStore<E, D> {
    inner: Rc<StoreInner<E, D>>,
}

impl<E, D> Clone for ChunkStore<E, D> {
    fn clone(&self) -> Self {
        Self { inner: Rc::clone(&self.inner) }
    }
}

pub(crate) struct StoreInner<E, D> {
    env: E,
    device: Device<D>,
    /// Only the size and the number of slots ever change; see [`grow`].
    superblock: Cell<Superblock>,
    backing: Backing,
    /// True while [`ChunkStore::refresh`] runs, or a patrol rewrites the superblocks.
    refreshing: Cell<bool>,
    is_patrolling: Cell<bool>,
    /// The chunk after which the next patrol continues.
    last_patrolled: Cell<Option<ChunkId>>,
    /// The number of damaged superblocks that were rewritten since the store was opened.
    restored_superblocks: Cell<u64>,
    report: OpenReport,
    /// The current and the target number of slots that only [`Chunks::create_reserved`] may take. If too few
    /// slots were free, or checkpoints have used some, the next freed slots refill the reserve.
    reserve_slots: Cell<u32>,
    reserve_slots_target: Cell<u32>,
    /// Slots that compaction has borrowed and not yet returned. They count towards the reserve, so that other
    /// writers keep the free space they had.
    borrowed_slots: Cell<u32>,
    /// The chunk that was last granted to a switch or a marker, and when.
    last_log_grant: Cell<Option<(ChunkId, Instant)>>,
    /// Number of chunk creations that were requested since the store was opened.
    creations: Cell<u64>,
    /// Sequence number of the last header written.
    sequence: Cell<u64>,
    header_access: Cell<HeaderAccess>,
    /// The number of slots whose headers were read when the store was opened.
    headers_read: u32,
    table: RefCell<Table>,
    fences: Fences,
    descriptions: RefCell<Descriptions>,
    detacher: Rc<Detacher>,
    /// Notified when a slot becomes free, a chunk creation completes, or the table directory has been erased.
    released: WaitList,
}

impl<E, D> Drop for StoreInner<E, D> {
    fn drop(&mut self) {
        self.table.take().dispose(&self.detacher);
    }
}

impl<E: Env, D: Disk> StoreInner<E, D> {
    /// Writes both copies of a header or fence page durably, `first` before the other.
    async fn write_pair(&self, start: u64, first: Side, page: BufMut) -> Result<(), StoreError> {
        let page = page.freeze();
        self.write_metadata(first.at(start), &page).await?;
        self.write_metadata(first.other().at(start), &page).await
    }

    /// Writes both headers of a slot durably. Repeats that if the description of the lane has changed meanwhile.
    async fn write_header(&self, slot: u32, content: Content) -> Result<(), StoreError> {
        loop {
            self.write_header_once(slot, content).await?;
            if !self.descriptions.borrow().is_outdated(slot, content) {
                return Ok(());
            }
        }
    }

    async fn write_header_once(&self, slot: u32, content: Content) -> Result<(), StoreError> {
        self.await_header_access().await?;
        let mut page = self.device.page().await;
        self.sequence.set(self.sequence.get() + 1);
        let header =
            SlotHeader { device: self.superblock.get().device, slot, sequence: self.sequence.get(), content };
        let bytes = header.encode();
        page[..bytes.len()].copy_from_slice(&bytes);
        self.descriptions.borrow_mut().fill(slot, content, &mut page);
        let second_first = self.table.borrow_mut().second_first.remove(&slot);
        let first = if second_first { Side::B } else { Side::A };
        self.write_pair(self.superblock.get().geometry.slot_start(slot), first, page).await
    }

    /// Makes entry `at` of the fences durable.
    async fn write_fence(&self, at: u32) -> Result<(), StoreError> {
        let fences = &self.fences;
        self.detacher.wait_until(&fences.written, || !fences.writing.replace(true)).await;
        let mut outcome = self.device.check();
        if let (Ok(()), Some(draft)) = (&outcome, fences.draft(at, self.superblock.get().device)) {
            let mut bytes = self.device.page().await;
            draft.page.encode(as_page(&mut bytes));
            let start = self.superblock.get().geometry.fence_page_start(draft.page.page);
            outcome = self.write_pair(start, draft.first, bytes).await;
            if outcome.is_ok() {
                fences.mark_durable(draft.page);
            }
        }
        fences.writing.set(false);
        fences.written.notify();
        outcome
    }
}

impl<E: Env, D: Disk> ChunkStore<E, D> {
    pub(crate) fn from_inner(inner: Rc<StoreInner<E, D>>) -> Self {
        Self { inner }
    }

    /// Returns the device's UUID.
    #[must_use]
    pub fn device(&self) -> Uuid {
        self.inner.superblock.get().device
    }

    /// Returns the device's superblock.
    #[must_use]
    pub fn superblock(&self) -> Superblock {
        self.inner.superblock.get()
    }

    /// Returns the UUID of the cluster that the device belongs to.
    #[must_use]
    pub fn cluster(&self) -> Uuid {
        self.inner.superblock.get().cluster
    }

    /// Returns the defects found when the store was opened.
    #[must_use]
    pub fn report(&self) -> &OpenReport {
        &self.inner.report
    }

    /// Returns the number of slots whose headers were read when the store was opened. The saved table had the others.
    #[must_use]
    pub fn headers_read(&self) -> u32 {
        self.inner.headers_read
    }

    /// Returns the reason for which the store rejects writes, if it has failed.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.inner.device.failure()
    }

    /// Returns true if the device was hot-removed.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.inner.device.is_gone()
    }

    /// Verifies and repairs the superblocks, and the headers of some open chunks. Fails the store if another program has
    /// taken its disk. Afterwards, [`Self::is_gone`] reflects a removal even if the store is idle.
    pub fn probe(&self) -> impl Future<Output = ()> + 'static {
        let inner = Rc::clone(&self.inner);
        self.inner.detacher.run(async move { inner.patrol().await })
    }

    /// Returns the lost slots; see the module documentation.
    #[must_use]
    pub fn lost(&self) -> Vec<u32> {
        self.inner.table.borrow().lost.iter().copied().collect()
    }

    /// Returns all fences, ordered by lane.
    #[must_use]
    pub fn fences(&self) -> Vec<FenceEntry> {
        self.inner.fences.all()
    }

    /// Returns how many lanes can have a fence on this device. The number is fixed when it is formatted.
    #[must_use]
    pub fn fences_max(&self) -> usize {
        self.inner.superblock.get().geometry.fence_pages as usize * crate::format::store::FENCE_PAGE_ENTRIES
    }

    /// Returns the fence of lane `key`, or epoch 0 if it has none.
    #[must_use]
    pub fn fence_of(&self, key: LaneKey) -> Epoch {
        self.inner.fences.get(key)
    }

    /// Returns chunk `id` if it is in `slot`, in constant time.
    pub(crate) fn chunk_at(&self, slot: u32, id: ChunkId) -> Option<LocalChunk<E, D>> {
        let entry = self.inner.table.borrow().in_slot(slot)?;
        (entry.label.id == id && entry.is_visible()).then(|| LocalChunk::new(&self.inner, &entry))
    }

    /// Sets the number of slots reserved for [`Chunks::create_reserved`].
    pub fn set_reserve(&self, slots: u32) {
        self.inner.reserve_slots_target.set(slots);
        self.inner.reserve_slots.set(slots.min(self.inner.table.borrow().available() as u32));
    }

    /// Returns the number of free slots, including the reserve. Returns at most 1 while the storage below the
    /// device is full, so that placement prefers other devices.
    #[must_use]
    pub fn free_with_reserve(&self) -> u32 {
        let free = self.inner.table.borrow().available() as u32;
        if self.inner.is_backing_full() { free.min(1) } else { free }
    }

    /// Returns the number of slots that are not free.
    #[must_use]
    pub fn used_slots(&self) -> u32 {
        self.inner.used_slots()
    }

    /// Frees a lost slot durably. The caller must know that its data is stored elsewhere, or accept the loss.
    pub fn reclaim(&self, slot: u32) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let known = self.inner.device.check().and_then(|()| {
            let removed = self.inner.table.borrow_mut().lost.remove(&slot);
            if removed { Ok(()) } else { Err(StoreError::NotFound) }
        });
        let inner = Rc::clone(&self.inner);
        self.inner.detacher.run(async move {
            known?;
            let written = inner.write_header(slot, Content::Free).await;
            match &written {
                Ok(()) => trim::release(&inner, slot),
                Err(_) => drop(inner.table.borrow_mut().lost.insert(slot)),
            }
            written
        })
    }

    /// Durably removes the fence of a permanently deleted lane. Returns false, and keeps the fence, while
    /// the store has chunks of the lane.
    pub fn forget_fence(&self, key: LaneKey) -> impl Future<Output = Result<bool, StoreError>> + 'static {
        let used = self.has_lane(key);
        if !used {
            self.inner.table.borrow_mut().fences.remove(&key);
        }
        let none = self.inner.fences.get(key) == Epoch(0);
        let entry = if used || none { None } else { self.inner.fences.set(key, None) };
        let inner = Rc::clone(&self.inner);
        self.inner.detacher.run(async move {
            match entry {
                Some(at) => inner.write_fence(at).await.map(|()| true),
                None => Ok(!used),
            }
        })
    }

    /// Implements [`Chunks::create`] and [`Chunks::create_reserved`].
    pub(crate) fn begin_create(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
        reserve: Reserve,
    ) -> DetachOnDrop<Result<LocalChunk<E, D>, StoreError>> {
        let (withheld, priority) = match reserve {
            Reserve::None => (self.inner.withheld_slots(), Priority::Data),
            Reserve::Gc | Reserve::FreeingGc => {
                (self.inner.withheld_from(id.kind, reserve), Priority::of(id.kind))
            }
            Reserve::Switch | Reserve::FreeingSwitch | Reserve::Log => {
                (self.inner.admit_log(id, reserve), self.inner.log_priority(id, epoch))
            }
        };
        let label = Label { id, epoch, secret };
        self.inner.creations.update(|count| count + 1);
        let claimed = self.claim(label);
        let inner = Rc::clone(&self.inner);
        self.inner.detacher.run(async move {
            claimed?;
            let created = create(&inner, label, withheld, priority).await;
            inner.table.borrow_mut().creating.remove(&label.id);
            inner.released.notify();
            let created = created?;
            if priority != Priority::Data {
                inner.count_taken(label.id.kind, reserve);
            }
            Ok(LocalChunk::new(&inner, &created))
        })
    }

    /// Checks the fence and claims the chunk ID for a creation.
    fn claim(&self, label: Label) -> Result<(), StoreError> {
        self.inner.device.check()?;
        let fence = self.inner.fences.get(label.id.lane.key);
        if label.epoch < fence {
            return Err(StoreError::Fenced { fence: fence.0 });
        }
        let mut table = self.inner.table.borrow_mut();
        if table.chunks.contains_key(&label.id) || table.creating.contains_key(&label.id) {
            return Err(StoreError::Exists);
        }
        table.creating.insert(label.id, label.epoch);
        Ok(())
    }
}

/// Allocates a slot and writes its header.
async fn create<E: Env, D: Disk>(
    inner: &StoreInner<E, D>,
    label: Label,
    reserve: u32,
    priority: Priority,
) -> Result<Rc<ChunkEntry>, StoreError> {
    inner.check_headroom(priority).await?;
    let mut taken = Allocation::AwaitingDiscard;
    let decided = || {
        taken = inner.table.borrow_mut().take(reserve);
        !matches!(taken, Allocation::AwaitingDiscard)
    };
    inner.detacher.wait_until(&inner.released, decided).await;
    let (Allocation::Blank(slot) | Allocation::Written(slot)) = taken else { return Err(StoreError::Full) };
    trim::count_allocation(inner);
    inner.preallocate_slot(slot, priority).await?;
    inner.write_header(slot, Content::Open(label)).await?;
    let fence = inner.table.borrow_mut().fence_of(label.id.lane.key, inner.fences.get(label.id.lane.key));
    let data_start = inner.superblock.get().geometry.data_start(slot);
    let entry = Rc::new(ChunkEntry::new(label, slot, data_start, State::Open, fence, Some(0)));
    let is_unwritten = matches!(taken, Allocation::Blank(_)) && inner.backing.is_file();
    if is_unwritten && label.id.kind == SegmentKind::Log && !inner.device.disk.is_memory() {
        entry.prefill.enable();
    }
    inner.table.borrow_mut().insert(Rc::clone(&entry));
    Ok(entry)
}

/// Invalidates a chunk's handles, waits for its I/O in flight, and frees the slot.
async fn delete<E: Env, D: Disk>(
    inner: &Rc<StoreInner<E, D>>,
    entry: &Rc<ChunkEntry>,
) -> Result<(), StoreError> {
    let claim = || {
        let idle = !entry.writing_header.get();
        if idle && !matches!(entry.state.get(), State::Deleted) {
            entry.writing_header.set(true);
        }
        idle
    };
    inner.detacher.wait_until(&entry.changed, claim).await;
    let before = entry.state.get();
    if before == State::Deleted {
        // A concurrent call has already deleted the chunk.
        return Ok(());
    }
    entry.state.set(State::Deleting);
    inner.table.borrow_mut().active.insert(entry.label.id);
    let is_idle = || {
        !entry.is_appending()
            && !entry.is_reading()
            && !entry.prefill.delays(u32::MAX)
            && !entry.restoring_header.get()
    };
    inner.detacher.wait_until(&entry.changed, is_idle).await;
    let written = inner.write_header(entry.slot, Content::Free).await;
    match &written {
        Ok(()) => {
            entry.state.set(State::Deleted);
            inner.table.borrow_mut().chunks.remove(&entry.label.id);
            inner.table.borrow_mut().active.remove(&entry.label.id);
            inner.descriptions.borrow_mut().release(entry.label.id.lane.key, entry.slot);
            trim::release(inner, entry.slot);
            inner.count_freed();
        }
        // The store has failed. The chunk stays readable.
        Err(_) => entry.state.set(before),
    }
    entry.writing_header.set(false);
    entry.changed.notify();
    written
}

/// Makes a fence durable and waits for the creations and appends of older writers that are in flight.
async fn fence<E: Env, D: Disk>(
    inner: &StoreInner<E, D>,
    key: LaneKey,
    epoch: Epoch,
    at: u32,
) -> Result<(), StoreError> {
    inner.write_fence(at).await?;
    inner.detacher.wait_until(&inner.released, || !inner.table.borrow().is_creating(key, epoch)).await;
    let older = |entry: &&Rc<ChunkEntry>| entry.label.epoch < epoch && entry.is_appending();
    let busy: Vec<Rc<ChunkEntry>> =
        inner.table.borrow().active_chunks(key).filter(older).map(Rc::clone).collect();
    for entry in &busy {
        inner.detacher.wait_until(&entry.changed, || !entry.is_appending()).await;
    }
    Ok(())
}

impl<E: Env, D: Disk> Chunks for ChunkStore<E, D> {
    type Chunk = LocalChunk<E, D>;

    fn info(&self) -> StoreInfo {
        let inner = &self.inner;
        let geometry = &inner.superblock.get().geometry;
        StoreInfo {
            device: inner.superblock.get().device,
            chunk_bytes: geometry.chunk_bytes(),
            align_bytes: geometry.align_bytes,
            slots: geometry.slots,
            free: if inner.is_backing_full() {
                0
            } else {
                self.free_with_reserve().saturating_sub(inner.withheld_slots())
            },
            failed: inner.device.is_failed(),
        }
    }

    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
    ) -> impl Future<Output = Result<LocalChunk<E, D>, StoreError>> + 'static {
        self.begin_create(id, epoch, secret, Reserve::None)
    }

    fn create_reserved(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
        reserve: Reserve,
    ) -> impl Future<Output = Result<LocalChunk<E, D>, StoreError>> + 'static {
        self.begin_create(id, epoch, secret, reserve)
    }

    fn open(&self, id: ChunkId) -> Option<LocalChunk<E, D>> {
        let table = self.inner.table.borrow();
        let entry = table.chunks.get(&id).filter(|entry| entry.is_visible())?;
        Some(LocalChunk::new(&self.inner, entry))
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        let table = self.inner.table.borrow();
        table.chunks.get(&id).filter(|entry| entry.is_visible()).map(|entry| entry.stat())
    }

    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat> {
        let table = self.inner.table.borrow();
        table.lane_chunks(key).filter(|entry| entry.is_visible()).map(|entry| entry.stat()).collect()
    }

    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        self.begin_delete(id, epoch)
    }

    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        self.begin_fence(key, epoch)
    }
}

impl<E: Env, D: Disk> ChunkStore<E, D> {
    /// Implements [`Chunks::delete`].
    pub(crate) fn begin_delete(&self, id: ChunkId, epoch: Epoch) -> DetachOnDrop<Result<(), StoreError>> {
        let found = self.inner.table.borrow().chunks.get(&id).map(Rc::clone);
        let claimed = found.ok_or(StoreError::NotFound).and_then(|entry| entry.admit(epoch).map(|()| entry));
        let inner = Rc::clone(&self.inner);
        self.inner.detacher.run(async move {
            let entry = claimed?;
            delete(&inner, &entry).await
        })
    }

    /// Implements [`Chunks::fence`].
    pub(crate) fn begin_fence(&self, key: LaneKey, epoch: Epoch) -> DetachOnDrop<Result<(), StoreError>> {
        let claimed = self.raise(key, epoch);
        let inner = Rc::clone(&self.inner);
        self.inner.detacher.run(async move {
            match claimed? {
                Some(at) => fence(&inner, key, epoch, at).await,
                None => Ok(()),
            }
        })
    }

    /// Raises each fence that is lower than its entry in `fences`, at once. The future makes them durable.
    fn merge_fences(&self, fences: &[FenceEntry]) -> DetachOnDrop<Result<(), StoreError>> {
        let higher = fences.iter().filter(|fence| self.fence_of(fence.key) < fence.epoch);
        let raised: Vec<_> = higher.map(|fence| self.raise(fence.key, fence.epoch)).collect();
        let inner = Rc::clone(&self.inner);
        self.inner.detacher.run(async move {
            for at in raised.iter().flatten().flatten() {
                inner.write_fence(*at).await?;
            }
            raised.into_iter().try_for_each(|raised| raised.map(drop))
        })
    }

    /// Returns true if the store has any chunk.
    #[must_use]
    pub fn has_chunks(&self) -> bool {
        !self.inner.table.borrow().chunks.is_empty()
    }

    /// Returns true if the store has a chunk of lane `key`, or is creating one.
    #[must_use]
    pub fn has_lane(&self, key: LaneKey) -> bool {
        let table = self.inner.table.borrow();
        table.lane_chunks(Some(key)).next().is_some() || table.is_creating(key, Epoch(u64::MAX))
    }

    /// Waits for the appends, seals and deletes in flight on the chunks of lane `key` that writers below
    /// `epoch` have created.
    pub(crate) async fn wait_for_changes(&self, key: LaneKey, epoch: Epoch) {
        let is_busy = |entry: &ChunkEntry| entry.is_appending() || entry.writing_header.get();
        let is_older = |entry: &&Rc<ChunkEntry>| entry.label.epoch < epoch && is_busy(entry);
        let busy: Vec<_> =
            self.inner.table.borrow().active_chunks(key).filter(is_older).map(Rc::clone).collect();
        for entry in busy {
            self.inner.detacher.wait_until(&entry.changed, || !is_busy(&entry)).await;
        }
    }

    /// Applies a fence in memory. Returns its entry index, or `None` for epoch 0, which rejects no writer.
    fn raise(&self, key: LaneKey, epoch: Epoch) -> Result<Option<u32>, StoreError> {
        let present = self.inner.fences.get(key);
        if epoch < present {
            return Err(StoreError::Fenced { fence: present.0 });
        }
        self.inner.device.check()?;
        if epoch == Epoch(0) {
            return Ok(None);
        }
        let at = self.inner.fences.set(key, Some(epoch)).ok_or(StoreError::Full)?;
        self.inner.table.borrow().fences.get(&key).inspect(|fence| fence.set(epoch));
        Ok(Some(at))
    }
}
