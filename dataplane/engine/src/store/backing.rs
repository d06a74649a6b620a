//! Space below a thin device: a sparse file, or a thin logical volume.
//!
//! The storage below such a device can fill up while slots are free. That is not a device failure:
//!
//! * A slot is preallocated before a chunk is created in it. A lack of space then shows at creation, as
//!   [`StoreError::Full`], which lanes handle as they do on a full device.
//! * Host data leaves headroom on the file system for compaction, checkpoints and the control state.
//! * Without preallocation (tmpfs, copy-on-write file systems, thin block devices) a write can still run out
//!   of space. An append then fails with [`DiskError::NoSpace`] and its chunk takes no more appends. A header
//!   or fence page is retried until it succeeds, so that the slot table and the device never disagree.
//!
//! The store refuses host data until [`ChunkStore::refresh`] finds space again.

use std::cell::Cell;
use std::cmp::Reverse;
use std::time::Duration;

use ashlar_env::buf::Buf;
use ashlar_env::disk::FileSpace;
use ashlar_env::units::ByteRange;
use ashlar_env::{Disk, DiskError, Env};

use super::table::Allocation;
use super::{ChunkStore, StoreInner, trim};
use crate::chunks::{ChunkStat, StoreError};
use crate::format::store::SLOT_HEADERS_BYTES;
use crate::ids::{ChunkId, Epoch, SegmentKind};

/// Headroom that host data leaves on the file system, in slots; at most 1/8 of the file system.
const HEADROOM_SLOTS: u64 = 6;

/// Pause between attempts to write a header or fence page that ran out of space.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Attempts to write such a page before the device is latched, 30 s in all. Control-plane commands may be
/// waiting for the write, including the ones that would free space.
const METADATA_ATTEMPTS_MAX: u32 = 300;

/// The purpose of a new chunk, which decides how much of the headroom it may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    /// Host writes and rebuilds: none of it.
    Data,
    /// Compaction and changes that free space: half of it.
    Reclaim,
    /// Checkpoints, their markers and switches: 5/6 of it. The rest is for other files, such as the control state.
    Checkpoint,
    /// A lane's first log segment after recovery. It is created even without space, or the lane could not be
    /// read.
    Recovery,
}

impl Priority {
    /// Returns the priority of a chunk of `kind` that serves to free space.
    pub const fn of(kind: SegmentKind) -> Self {
        match kind {
            SegmentKind::Log | SegmentKind::Relocated | SegmentKind::Shard => Self::Reclaim,
            SegmentKind::Map | SegmentKind::Checkpoint => Self::Checkpoint,
        }
    }
}

/// The state of the storage below a store's device.
#[derive(Default)]
pub(super) struct Backing {
    /// The result of the last probe, if the device is a file.
    file: Cell<Option<FileSpace>>,
    /// True from an out-of-space error until a trial write succeeds. This is the only sign of an exhausted
    /// quota or thin block device.
    hit_no_space: Cell<bool>,
    /// True if the storage was seen full since `recoveries` was last incremented.
    was_full: Cell<bool>,
    recoveries: Cell<u64>,
}

impl Backing {
    /// Returns true if the device is a file.
    pub fn is_file(&self) -> bool {
        self.file.get().is_some()
    }

    /// Returns the free bytes of the file system; 0 if there is none, or if a write has run out of space.
    pub fn spare_bytes(&self) -> u64 {
        self.file.get().filter(|_| !self.hit_no_space.get()).map_or(0, |file| file.free_bytes)
    }

    /// Records that a write or a preallocation ran out of space.
    pub fn note_no_space(&self) {
        self.hit_no_space.set(true);
        self.was_full.set(true);
    }
}

/// The state of the storage below a store's device, as of the last probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackingReport {
    /// True while host data is refused for lack of space below the device.
    pub is_full: bool,
    /// Bytes of host data that the file system can still take, if that is less than the free slots hold.
    pub available_bytes: Option<u64>,
    /// The space of the file and its file system; `None` for a block device.
    pub file: Option<FileSpace>,
    /// How often space has returned since the store was opened.
    pub recoveries: u64,
}

impl<E: Env, D: Disk> ChunkStore<E, D> {
    /// Returns the state of the storage below the device. Does no I/O.
    #[must_use]
    pub fn backing(&self) -> BackingReport {
        let inner = &self.inner;
        let backing = &self.inner.backing;
        let is_full = inner.is_backing_full();
        let available_bytes = inner.available_bytes(Priority::Data);
        BackingReport {
            is_full,
            available_bytes,
            file: backing.file.get(),
            recoveries: backing.recoveries.get(),
        }
    }
}

impl<E: Env, D: Disk> StoreInner<E, D> {
    pub(super) fn used_slots(&self) -> u32 {
        self.superblock.get().geometry.slots - self.table.borrow().available() as u32
    }

    /// Returns the priority of the log chunk `id`, which the writer of `epoch` needs for a switch or a marker.
    pub(super) fn log_priority(&self, id: ChunkId, epoch: Epoch) -> Priority {
        // Recovery may have rebuilt replicas before, but it has sealed those.
        let is_writing =
            |stat: ChunkStat| stat.id.lane == id.lane && stat.epoch == epoch && stat.sealed.is_none();
        let is_running = self.table.borrow().active_chunks(id.lane.key).any(|entry| is_writing(entry.stat()));
        if is_running { Priority::Checkpoint } else { Priority::Recovery }
    }

    /// Returns the bytes that the file system has for chunks of `priority`; `None` if it is not the limit.
    fn available_bytes(&self, priority: Priority) -> Option<u64> {
        let file = self.backing.file.get()?;
        let geometry = self.superblock.get().geometry;
        let chunk_bytes = u64::from(geometry.chunk_bytes());
        let used = u64::from(self.used_slots());
        // Free slots may still have their blocks: those not yet discarded, and all in a preallocated file.
        let in_use_bytes = used * chunk_bytes + u64::from(geometry.slots) * u64::from(SLOT_HEADERS_BYTES);
        let bytes = file.free_bytes + file.allocated_bytes.saturating_sub(in_use_bytes);
        if bytes >= (u64::from(geometry.slots) - used) * chunk_bytes {
            return None;
        }
        let headroom_bytes = (HEADROOM_SLOTS * chunk_bytes).min(file.total_bytes / 8);
        match priority {
            Priority::Data => Some(bytes.saturating_sub(headroom_bytes)),
            Priority::Reclaim => Some(bytes.saturating_sub(headroom_bytes / 2)),
            Priority::Checkpoint => Some(bytes.saturating_sub(headroom_bytes / 6)),
            Priority::Recovery => None,
        }
    }

    fn has_space(&self, priority: Priority) -> bool {
        let chunk_bytes = u64::from(self.superblock.get().geometry.chunk_bytes());
        self.available_bytes(priority).is_none_or(|bytes| bytes >= chunk_bytes)
    }

    /// Returns true while host data is refused for lack of space below the device.
    pub(super) fn is_backing_full(&self) -> bool {
        self.backing.hit_no_space.get() || !self.has_space(Priority::Data)
    }

    /// Updates the free space of the file system. Returns the device's size in bytes.
    pub(super) async fn probe(&self) -> Result<u64, DiskError> {
        let probe = self.device.disk.probe().await?;
        self.backing.file.set(probe.file);
        if self.is_backing_full() {
            self.backing.was_full.set(true);
        }
        Ok(probe.size_bytes)
    }

    /// Fails with [`StoreError::Full`] if a chunk of `priority` would take headroom that is not meant for it.
    pub(super) async fn check_headroom(&self, priority: Priority) -> Result<(), StoreError> {
        if self.backing.is_file() {
            // After an error, the result of the last probe applies.
            let _ = self.probe().await;
        }
        let is_rejected = priority == Priority::Data && self.backing.hit_no_space.get();
        if is_rejected || !self.has_space(priority) { Err(StoreError::Full) } else { Ok(()) }
    }

    /// Preallocates the data area of `slot`, which the caller has taken. On an error the slot is free again.
    pub(super) async fn preallocate_slot(&self, slot: u32, priority: Priority) -> Result<(), StoreError> {
        let geometry = self.superblock.get().geometry;
        let data = ByteRange { start: geometry.data_start(slot), len: geometry.chunk_bytes().into() };
        let Err(error) = self.device.disk.preallocate(data).await else { return Ok(()) };
        self.device.fail(&error);
        if error == DiskError::NoSpace {
            self.backing.note_no_space();
            // A partial allocation has taken the last free blocks, which the control state may need.
            if let Some(range) = trim::range(self, slot) {
                let _ = self.device.disk.discard(range).await;
            }
            if priority == Priority::Recovery {
                return Ok(());
            }
        }
        self.table.borrow_mut().free.push(Reverse(slot));
        self.released.notify();
        Err(if error == DiskError::NoSpace { StoreError::Full } else { error.into() })
    }

    /// Writes one copy of a header or fence page durably. If there is no space for it, retries for up to
    /// 30 s and then latches the device.
    pub(super) async fn write_metadata(&self, at: u64, page: &Buf) -> Result<(), StoreError> {
        for _ in 0..METADATA_ATTEMPTS_MAX {
            match self.device.write(at, page.clone()).await {
                Err(StoreError::Disk(DiskError::NoSpace)) => self.backing.note_no_space(),
                written => return written,
            }
            self.env.sleep_until(self.env.now().plus(RETRY_INTERVAL)).await;
        }
        let why = "the backing storage has no space for metadata; free space, then add the device again";
        self.device.latch(why);
        Err(DiskError::Medium(why.into()).into())
    }

    /// Accepts host data again if the last probe found space and a trial write succeeds.
    pub(super) async fn recover_backing(&self) {
        let backing = &self.backing;
        if backing.hit_no_space.get() && self.has_space(Priority::Data) && self.try_free_slot().await {
            backing.hit_no_space.set(false);
        }
        if !self.is_backing_full() && backing.was_full.take() {
            backing.recoveries.set(backing.recoveries.get() + 1);
        }
    }

    /// Preallocates a free slot and writes a page of its data area. Returns false if that ran out of space.
    async fn try_free_slot(&self) -> bool {
        // Without a free slot the device is full in its own right, which lanes recover from by themselves.
        let (Allocation::Blank(slot) | Allocation::Written(slot)) = self.table.borrow_mut().take(0) else {
            return true;
        };
        if self.preallocate_slot(slot, Priority::Data).await.is_err() {
            return false;
        }
        let mut page = self.device.page().await;
        // A compressing file system stores zeros without allocating.
        page.fill(0xA5);
        let written = self.device.write(self.superblock.get().geometry.data_start(slot), page.freeze()).await;
        self.table.borrow_mut().undiscarded.push_back(slot);
        self.released.notify();
        written.is_ok()
    }
}
