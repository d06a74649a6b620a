//! Block volumes, which serve a `Disk`: a raw image, a block device, memory, or a volume of a lane.
//!
//! Every command locks its range: exclusively to write, shared to read ([`RangeLock`]). Overlapping
//! commands are therefore totally ordered and atomic with respect to each other. The exceptions are long
//! zeroing, verify and copy commands, which are atomic per step. The lock also makes read-modify-write safe
//! when the volume's blocks are smaller than the disk's.
//!
//! Reads and writes aligned to the disk's blocks take the fast path: one bounds and reservation check, one
//! range lock, one disk call and no allocation. Data that the disk holds in memory is returned without a copy
//! ([`Disk::peek`]). Module `unaligned` handles unaligned I/O, and module `multi_step` multi-step operations.
//!
//! Deadlock avoidance: a read allocates its buffer from the pool of its rank before it requests its range lock,
//! because writes waiting for that range hold buffers too. Code that needs memory while it holds a range lock
//! uses a separate scratch pool, one buffer at a time, and never waits for a range lock while it holds a
//! scratch buffer.
//!
//! If an operation's future is dropped after its first poll, the operation completes in the background
//! (module `detach`). Reads are cancelled instead.

mod allocation;
mod multi_step;
mod reflink;
mod unaligned;

use std::cell::{Cell, OnceCell};
use std::future::Future;
use std::rc::Rc;

use ashlar_env::buf::{Buf, BufMut, BufPool, PoolPlan};
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::reservation::HostId;
use ashlar_env::sync::{LockGuard, LockMode, LockRange, PooledDetacher, RangeLock};
use ashlar_env::units::{BlockRange, BlockSize, ByteRange, Lba, VolumeId};
use ashlar_env::volume::{BATCH_WRITES_MAX, Issuer, Operation, Outcome, Rank, VolumeInfo};
use ashlar_env::{Env, Volume, VolumeError};

use crate::check::{access, check, within};
use crate::qos::{FairShare, Member, Permit, data_bytes};
use crate::reservation::persist::{NoStore, ReservationManager, ReservationStore};
use crate::reservation::shared::SharedReservations;
use crate::reservation::{Access, Reservations};
use crate::start::{OperationFuture, Start};

pub use reflink::ReflinkGroup;

/// The size of the parts of a large read that would delay another volume, in bytes. A part of a fragmented volume takes up to
/// 16 device reads.
const READ_PART_BYTES: usize = 64 << 10;

/// The largest scratch buffer, in bytes.
pub(crate) const SCRATCH_BYTES: u64 = 256 << 10;

/// The host id under which the node itself takes range locks.
const NODE_HOST: HostId = HostId([0; 16]);

/// Creates the scratch pool for all block volumes of one reactor: at most 1.2 MiB, allocated on
/// demand.
#[must_use]
pub fn scratch_pool() -> BufPool {
    BufPool::on_heap(PoolPlan { limits: [16, 8, 0, 4, 0] })
}

/// The configuration of a block volume.
pub struct Settings {
    /// The volume's id.
    pub id: VolumeId,
    /// The logical block size. May be smaller or larger than the disk's.
    pub block_size: BlockSize,
    /// Rejects writes even if the disk is writable.
    pub read_only: bool,
    /// The reservation state. Initially the stored state, after [`Reservations::after_power_loss`].
    pub reservations: SharedReservations,
    /// See [`scratch_pool`].
    pub scratch: BufPool,
}

/// Why a disk cannot be served.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// the disk is smaller than one block
    #[error("the disk ({size_bytes} bytes) is smaller than one block ({block_bytes} bytes)")]
    TooSmall {
        /// the disk's size
        size_bytes: u64,
        /// the volume's block size
        block_bytes: u32,
    },
    /// the disk's block size is not a power of two, or exceeds 4096 bytes
    #[error("the disk's block size of {block_bytes} bytes is not supported")]
    DiskBlock {
        /// the disk's block size
        block_bytes: u32,
    },
}

/// Why a volume could not be resized. The volume is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResizeError {
    /// the size is zero or not a multiple of the block size
    #[error("the size must be a non-zero multiple of {granule_bytes} bytes")]
    Granule {
        /// the required multiple
        granule_bytes: u32,
    },
    /// the size is below the current one, and shrinking was not requested
    #[error("shrinking the volume from {size_bytes} bytes would discard the data beyond the new end")]
    WouldShrink {
        /// the current size
        size_bytes: u64,
    },
    /// the disk has a fixed size
    #[error("the underlying disk has a fixed size of {size_bytes} bytes")]
    Fixed {
        /// the disk's current size
        size_bytes: u64,
    },
    /// the disk failed
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// A block volume. Clones refer to the same volume.
pub struct BlockVolume<E, D, S = NoStore> {
    inner: Rc<Inner<E, D, S>>,
}

impl<E, D, S> Clone for BlockVolume<E, D, S> {
    fn clone(&self) -> Self {
        Self { inner: Rc::clone(&self.inner) }
    }
}

pub(crate) struct Inner<E, D, S> {
    env: E,
    disk: D,
    info: Cell<VolumeInfo>,
    /// The disk's block size in bytes.
    disk_block: u32,
    /// Volume blocks per disk block; 1 if the volume's blocks are at least as large.
    blocks_per_disk_block: u64,
    locks: RangeLock<HostId>,
    reservations: ReservationManager<S>,
    scratch: BufPool,
    detacher: PooledDetacher,
    /// Membership in the reactor's fair-share scheduler, if enabled.
    member: OnceCell<Member>,
    /// The buffers of reads on behalf of other operations. Without it, all reads use the reactor's pool.
    read_pool: OnceCell<BufPool>,
    spare_buffers: OnceCell<BufPool>,
    /// The volumes from which this one can reflink.
    reflink_group: OnceCell<ReflinkGroup<E, D, S>>,
    /// Serializes resizes.
    resizing: RangeLock<HostId>,
}

/// Returns the properties of a block volume with blocks of size `block` on `disk`.
#[must_use]
pub fn volume_info(
    id: VolumeId,
    block: BlockSize,
    read_only: bool,
    disk: ashlar_env::DiskInfo,
) -> VolumeInfo {
    let in_blocks = |bytes: u32| bytes >> block.shift();
    let frees = disk.discard_granularity_bytes > 0;
    VolumeInfo {
        id,
        block_size: block,
        blocks: disk.size_bytes >> block.shift(),
        read_only: read_only || disk.read_only,
        volatile_cache: disk.volatile_cache,
        thin: frees,
        unmap_granularity_blocks: if frees { in_blocks(disk.discard_granularity_bytes).max(1) } else { 0 },
        preferred_write_blocks: in_blocks(disk.physical_block_bytes.max(disk.block_bytes)).max(1),
        // Range locks already isolate commands from each other, so only the disk limits write atomicity.
        atomic_write_blocks: in_blocks(disk.atomic_write_bytes).max(1),
        atomic_boundary_blocks: 0,
    }
}

impl<E: Env, D: Disk, S: ReservationStore> BlockVolume<E, D, S> {
    /// Creates a volume on `disk`. Reservations that persist through power loss are saved to `store`.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn new(env: E, disk: D, settings: Settings, store: S) -> Result<Self, OpenError> {
        let info = volume_info(settings.id, settings.block_size, settings.read_only, disk.info());
        let disk_block = disk.info().block_bytes;
        if !disk_block.is_power_of_two() || disk_block > 4096 {
            return Err(OpenError::DiskBlock { block_bytes: disk_block });
        }
        if info.blocks == 0 {
            let size_bytes = disk.info().size_bytes;
            let block_bytes = info.block_size.bytes();
            return Err(OpenError::TooSmall { size_bytes, block_bytes });
        }
        let inner = Inner {
            env,
            disk,
            info: Cell::new(info),
            disk_block,
            blocks_per_disk_block: u64::from((disk_block / info.block_size.bytes()).max(1)),
            locks: RangeLock::default(),
            reservations: ReservationManager::new(info.id, settings.reservations, store),
            scratch: settings.scratch,
            detacher: PooledDetacher::default(),
            member: OnceCell::new(),
            read_pool: OnceCell::new(),
            spare_buffers: OnceCell::new(),
            reflink_group: OnceCell::new(),
            resizing: RangeLock::default(),
        };
        Ok(Self { inner: Rc::new(inner) })
    }

    /// Adds the volume to its reactor's fair-share scheduler. Later calls have no effect.
    pub fn share(&self, shares: &FairShare) {
        self.inner.member.get_or_init(|| shares.join());
    }

    /// Makes the reads of every [`Rank`] but that of hosts allocate from `pool`, or else from the heap. Their callers
    /// may hold buffers, also on other nodes, so they must not wait for one. Later calls have no effect.
    pub fn set_read_pool(&self, pool: &BufPool) {
        self.inner.read_pool.get_or_init(|| pool.clone());
    }

    /// Returns the current reservation state.
    #[must_use]
    pub fn reservations(&self) -> Reservations {
        self.inner.reservations.state().clone()
    }

    /// Returns the number of commands that hold or wait for a range lock. For metrics and tests.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.inner.locks.in_flight()
    }

    /// Resizes the volume and its disk to `size_bytes`. Shrinking requires `shrink` and waits for commands in
    /// flight beyond the new end. A block device is not resized: the call succeeds if the device already has
    /// the requested size. Hosts see the new size through [`Volume::info`].
    ///
    /// # Errors
    /// See [`ResizeError`].
    pub async fn resize(&self, size_bytes: u64, shrink: bool) -> Result<VolumeInfo, ResizeError> {
        let _guard = self.lock_resize().await;
        let (size, blocks) = self.resize_disk(size_bytes, shrink).await?;
        size.commit(blocks);
        Ok(self.inner.info.get())
    }

    /// Grows the disk to `size_bytes` without changing the size that hosts see. A following [`Self::resize`]
    /// then cannot fail for lack of space.
    ///
    /// # Errors
    /// See [`ResizeError`].
    pub async fn grow_disk(&self, size_bytes: u64) -> Result<(), ResizeError> {
        let _guard = self.lock_resize().await;
        self.resize_disk(size_bytes, false).await.map(drop)
    }

    /// Takes the lock that serializes resizes.
    async fn lock_resize(&self) -> LockGuard<'_, HostId> {
        let one = BlockRange::new(Lba(0), 1).expect("one block is a valid range");
        self.inner.resizing.request(one, LockMode::Exclusive, NODE_HOST).granted().await
    }

    /// Resizes the disk. Returns the volume's uncommitted size change and the new size in blocks.
    async fn resize_disk(&self, size_bytes: u64, shrink: bool) -> Result<(SizeChange<'_>, u64), ResizeError> {
        let inner = &self.inner;
        let before = inner.info.get();
        let granule_bytes = before.block_size.bytes().max(inner.disk_block);
        if size_bytes == 0 || !size_bytes.is_multiple_of(u64::from(granule_bytes)) {
            return Err(ResizeError::Granule { granule_bytes });
        }
        let blocks = size_bytes >> before.block_size.shift();
        if blocks < before.blocks && !shrink {
            return Err(ResizeError::WouldShrink { size_bytes: before.blocks << before.block_size.shift() });
        }
        let size = SizeChange { info: &inner.info, before: before.blocks };
        if blocks < before.blocks {
            size.set(blocks);
            let tail =
                BlockRange::new(Lba(blocks), before.blocks - blocks).expect("the range is within the volume");
            drop(inner.locks.request(tail, LockMode::Exclusive, NODE_HOST).granted().await);
        }
        let resized = inner.disk.resize(size_bytes).await;
        let disk_bytes = inner.disk.info().size_bytes;
        if let Err(DiskError::OutOfRange | DiskError::Unsupported) = resized {
            return Err(ResizeError::Fixed { size_bytes: disk_bytes });
        }
        resized?;
        if disk_bytes != size_bytes {
            return Err(ResizeError::Fixed { size_bytes: disk_bytes });
        }
        Ok((size, blocks))
    }
}

/// A size change in progress. Rolled back if dropped before [`Self::commit`].
struct SizeChange<'a> {
    info: &'a Cell<VolumeInfo>,
    before: u64,
}

impl SizeChange<'_> {
    fn set(&self, blocks: u64) {
        self.info.set(VolumeInfo { blocks, ..self.info.get() });
    }

    fn commit(mut self, blocks: u64) {
        self.before = blocks;
    }
}

impl Drop for SizeChange<'_> {
    fn drop(&mut self) {
        self.set(self.before);
    }
}

impl<E: Env, D: Disk, S: ReservationStore> Start for BlockVolume<E, D, S> {
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<E, D, S> {
        let detach_on_drop = !matches!(operation, Operation::Read { .. });
        let run = || Rc::clone(&self.inner).run(issuer, operation);
        self.inner.detacher.start(&self.inner.env, run, detach_on_drop)
    }
}

impl<E: Env, D: Disk, S: ReservationStore> Volume for BlockVolume<E, D, S> {
    fn info(&self) -> VolumeInfo {
        self.inner.info.get()
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        self.start(issuer, operation)
    }

    fn try_execute(&self, issuer: Issuer, operation: &Operation) -> Option<Outcome> {
        let Operation::Read { range } = *operation else { return None };
        let inner = &self.inner;
        check(&inner.info.get(), operation).ok()?;
        inner.reservations.check(issuer.host, Access::Read).ok()?;
        if !inner.is_aligned(range) {
            return None;
        }
        inner.peek(range).or_else(|| inner.read_now(issuer, range)).map(Outcome::Data)
    }
}

impl<E: Env, D: Disk, S: ReservationStore> Inner<E, D, S> {
    /// Validates and executes one operation.
    async fn run(self: Rc<Self>, issuer: Issuer, operation: Operation) -> Result<Outcome, VolumeError> {
        check(&self.info.get(), &operation)?;
        if let Some(access) = access(&operation) {
            self.reservations.check(issuer.host, access)?;
        }
        match operation {
            Operation::Read { range } if self.is_aligned(range) => {
                if let Some(data) = self.peek(range) {
                    return Ok(Outcome::Data(data));
                }
                let len = self.byte_len(range) as usize;
                let buf = match self.try_read_buffer(issuer, len) {
                    Some(buf) => buf,
                    None => Box::pin(self.await_read_buffer(issuer, len)).await,
                };
                // Allocate the buffer first: writes queued in the scheduler hold buffers too.
                let permit = self.admit(len as u64).await;
                let _guard = self.lock_range(issuer, range, LockMode::Shared, Access::Read).await?;
                let start = self.byte_start(range);
                let read = match permit.as_ref().is_some_and(Permit::should_read_in_parts) {
                    true => Box::pin(self.read_in_parts(issuer, start, buf)).await,
                    false => self.disk.read(start, buf).await,
                };
                if let Some(permit) = permit {
                    permit.complete_read(self.env.now());
                }
                Ok(Outcome::Data(read.map_err(|error| VolumeError::from_read(&error))?.freeze()))
            }
            Operation::Write { range, data, durability } if self.is_aligned(range) => {
                let _permit = self.admit(data.len() as u64).await;
                let _guard = self.lock_range(issuer, range, LockMode::Exclusive, Access::Write).await?;
                self.write_disk(self.byte_start(range), data, durability).await?;
                Ok(Outcome::Done)
            }
            Operation::Flush => self.flush().await,
            Operation::CheckAccess(_) => Ok(Outcome::Done),
            // Skips the scheduler: this read allocates a pool buffer, and queued operations may hold them
            // all.
            Operation::Read { .. } => Box::pin(self.run_slow_path(issuer, operation)).await,
            other => {
                let _permit = match data_bytes(&other, self.info.get().block_size) {
                    Some(bytes) => self.admit(bytes).await,
                    None => None,
                };
                Box::pin(self.run_slow_path(issuer, other)).await
            }
        }
    }

    /// Fills `buf` from byte `start` with one small read at a time. The caller holds the range lock, so the read as a whole
    /// is still atomic.
    async fn read_in_parts(&self, issuer: Issuer, start: u64, mut buf: BufMut) -> Result<BufMut, DiskError> {
        // A holder of a buffer and a range lock must not wait for another buffer.
        let Some(mut part) = self.try_read_buffer(issuer, READ_PART_BYTES) else {
            return self.disk.read(start, buf).await;
        };
        for (at, out) in (start..).step_by(READ_PART_BYTES).zip(buf.chunks_mut(READ_PART_BYTES)) {
            part.truncate(out.len());
            part = self.disk.read(at, part).await?;
            memcpy::copy(CopyPath::ReadParts, out, &part);
        }
        Ok(buf)
    }

    /// Returns a buffer for a read, or `None` if the read must wait for the reactor's pool.
    fn try_read_buffer(&self, issuer: Issuer, len: usize) -> Option<BufMut> {
        match self.read_pool.get().filter(|_| issuer.rank != Rank::HOST) {
            Some(pool) => Some(pool.alloc_now(len)),
            None => self.env.buffers().try_alloc_for(issuer.owner, len),
        }
    }

    /// Waits for a buffer for the read of a host. The reactor's pool may be full of commands that wait for this
    /// volume to be drained and reopened, so a volume with a read pool also has a spare buffer of each size.
    async fn await_read_buffer(&self, issuer: Issuer, len: usize) -> BufMut {
        let pooled = self.env.buffers().for_owner(issuer.owner).alloc(len);
        if self.read_pool.get().is_none() {
            return pooled.await;
        }
        let spare = self.spare_buffers.get_or_init(|| BufPool::on_heap(PoolPlan { limits: [1; _] }));
        futures_lite::future::or(pooled, spare.alloc(len)).await
    }

    /// Waits for admission by the reactor's fair-share scheduler, if enabled.
    async fn admit(&self, bytes: u64) -> Option<Permit<'_>> {
        let permit = self.member.get()?.enter(bytes, self.env.now());
        Some(if permit.is_queued() { permit.admit().await } else { permit })
    }

    async fn run_slow_path(&self, issuer: Issuer, operation: Operation) -> Result<Outcome, VolumeError> {
        use Operation as O;
        match operation {
            O::Read { range } => return self.read_windows(issuer, range).await,
            O::Write { range, data, durability } => {
                let _guard = self.lock_range(issuer, range, LockMode::Exclusive, Access::Write).await?;
                self.read_modify_write(self.bytes(range), Some(&data), durability).await?;
            }
            O::WriteBatch { ranges, data, durability } => {
                self.write_batch(issuer, &ranges, &data, durability).await?;
            }
            O::Flush => return self.flush().await,
            O::WriteZeroes { range, free, durability } => {
                self.write_zeroes(issuer, range, free, durability).await?;
            }
            O::Unmap { ranges } => self.unmap(issuer, &ranges).await?,
            O::Compare { range, expected } => {
                let _guard = self.lock_range(issuer, range, LockMode::Shared, Access::Read).await?;
                self.compare(self.bytes(range), &expected).await?;
            }
            O::CompareAndWrite { range, expected, data, durability } => {
                let _guard = self.lock_range(issuer, range, LockMode::Exclusive, Access::Write).await?;
                self.compare(self.bytes(range), &expected).await?;
                self.write_any(range, data, durability).await?;
            }
            O::CompareAndWritePart { range, expected, data, durability, vote } => {
                let _guard = self.lock_range(issuer, range, LockMode::Exclusive, Access::Write).await?;
                let equal = self.compare(self.bytes(range), &expected).await;
                let all_match = vote.cast(equal.is_ok()).await;
                equal?;
                if !all_match {
                    return Err(VolumeError::Aborted);
                }
                self.write_any(range, data, durability).await?;
            }
            O::Verify { range } => self.verify(issuer, range).await?,
            O::Copy { sources, to, durability } => self.copy(issuer, &sources, to, durability).await?,
            O::CopyFrom { volume, source, to } => self.copy_from(issuer, volume, source, to).await?,
            O::Allocation { range } => return self.allocation(range).await,
            O::Usage => return self.usage().await,
            O::Reserve(action) => return self.reservations.execute(issuer.host, action, &self.locks).await,
            O::ReserveNexus(action) => {
                return self.reservations.execute_nexus(issuer, &action, &self.locks).await;
            }
            O::CheckAccess(_) => {}
            O::Barrier => self.locks.drain(|_| true).await,
        }
        Ok(Outcome::Done)
    }

    /// Executes an [`Operation::WriteBatch`].
    async fn write_batch(
        &self,
        issuer: Issuer,
        ranges: &[BlockRange],
        data: &Buf,
        durability: Durability,
    ) -> Result<(), VolumeError> {
        let widened = ranges.iter().map(|range| self.widen(*range));
        let mut guard = self.locks.request_all(widened, LockMode::Exclusive, issuer.host);
        if !guard.is_granted() {
            guard = guard.granted().await;
        }
        let last = ranges.iter().max_by_key(|range| range.end()).expect("a checked batch is not empty");
        self.recheck(issuer, *last, Access::Write)?;
        let mut bytes = [ByteRange { start: 0, len: 0 }; BATCH_WRITES_MAX];
        let bytes = &mut bytes[..ranges.len()];
        bytes.iter_mut().zip(ranges).for_each(|(bytes, range)| *bytes = self.bytes(*range));
        if let Some(write) = self.disk.write_scattered(bytes, data) {
            return write.await.map_err(|error| VolumeError::from_write(&error));
        }
        let mut offset = 0;
        for (range, bytes) in ranges.iter().zip(bytes) {
            let written =
                Box::pin(self.write_any(*range, data.slice(offset, bytes.len as usize), durability));
            // After the first write, only a path error is true of the whole batch. The host then repeats the writes.
            written.await.map_err(|error| if offset == 0 { error } else { VolumeError::NotServed })?;
            offset += bytes.len as usize;
        }
        drop(guard);
        Ok(())
    }

    async fn flush(&self) -> Result<Outcome, VolumeError> {
        let info = self.info.get();
        if info.volatile_cache && !info.read_only {
            self.disk.flush().await.map_err(|error| VolumeError::from_write(&error))?;
        }
        Ok(Outcome::Done)
    }

    /// Returns the range without copying, if the disk has it in memory and no write conflicts.
    fn peek(&self, range: BlockRange) -> Option<Buf> {
        let data = self.disk.peek(self.byte_start(range), self.byte_len(range) as usize)?;
        self.is_readable_now(range).then_some(data)
    }

    /// Returns true if no write holds or awaits `range`. A read that ends before its task yields needs no more of a lock.
    fn is_readable_now(&self, range: BlockRange) -> bool {
        let range = self.widen(range);
        let first = range.first().0;
        let end = range.end().0;
        self.locks.is_available(LockRange { volume: 0, first, end, mode: LockMode::Shared })
    }

    /// Copies the range synchronously, if the disk is memory and neither scheduler nor range lock would
    /// block.
    fn read_now(&self, issuer: Issuer, range: BlockRange) -> Option<Buf> {
        if !self.disk.is_memory() {
            return None;
        }
        let len = self.byte_len(range) as usize;
        let mut buf = self.try_read_buffer(issuer, len)?;
        if self.member.get().is_some_and(|member| !member.admits_synchronous(self.env.now())) {
            return None;
        }
        (self.is_readable_now(range) && self.disk.read_now(self.byte_start(range), &mut buf))
            .then(|| buf.freeze())
    }

    /// Writes an aligned or unaligned range. The caller holds the range lock.
    async fn write_any(
        &self,
        range: BlockRange,
        data: Buf,
        durability: Durability,
    ) -> Result<(), VolumeError> {
        if self.is_aligned(range) {
            return self.write_disk(self.byte_start(range), data, durability).await;
        }
        self.read_modify_write(self.bytes(range), Some(&data), durability).await
    }

    async fn write_disk(&self, start: u64, data: Buf, durability: Durability) -> Result<(), VolumeError> {
        self.disk.write(start, data, durability).await.map_err(|error| VolumeError::from_write(&error))
    }

    /// Locks the range, widened to whole disk blocks. After a wait, checks bounds and reservations again,
    /// because both may have changed.
    async fn lock_range(
        &self,
        issuer: Issuer,
        range: BlockRange,
        mode: LockMode,
        access: Access,
    ) -> Result<LockGuard<'_, HostId>, VolumeError> {
        let mut guard = self.locks.request(self.widen(range), mode, issuer.host);
        if !guard.is_granted() {
            guard = guard.granted().await;
        }
        self.recheck(issuer, range, access)?;
        Ok(guard)
    }

    fn recheck(&self, issuer: Issuer, range: BlockRange, access: Access) -> Result<(), VolumeError> {
        within(&self.info.get(), range)?;
        self.reservations.check(issuer.host, access)
    }

    /// Returns true if the range is aligned to the disk's blocks.
    fn is_aligned(&self, range: BlockRange) -> bool {
        (range.first().0 | range.blocks()) & (self.blocks_per_disk_block - 1) == 0
    }

    /// Rounds the range outwards to whole disk blocks.
    fn widen(&self, range: BlockRange) -> BlockRange {
        let mask = self.blocks_per_disk_block - 1;
        let first = range.first().0 & !mask;
        let end = range.end().0.checked_add(mask).map_or(u64::MAX, |end| end & !mask);
        BlockRange::new(Lba(first), end - first).expect("a range within 64 bits")
    }

    fn byte_start(&self, range: BlockRange) -> u64 {
        range.first().0 << self.info.get().block_size.shift()
    }

    fn byte_len(&self, range: BlockRange) -> u64 {
        range.blocks() << self.info.get().block_size.shift()
    }
}
