//! Lanes that were never written. Such a lane takes no slot: its volumes exist only in the
//! control state and in memory, and read as zeros.
//!
//! The first write *materializes* the lane: it creates the lane and its volumes on the devices, then has the
//! coordinator commit that the lane has data. No write reaches the lane before that commit.
//!
//! | Crash | What startup finds ([`LaneSet::open_unwritten`]) |
//! |---|---|
//! | before the commit of the lane's first checkpoint | chunks that hold no data; they are deleted |
//! | after it, before the commit that it has data | a lane that may lack volumes; it is opened and completed |
//! | after both | an ordinary lane, which is unavailable while its devices are missing |

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::rc::Rc;

use ashlar_env::buf::{Buf, BufMut};
use ashlar_env::disk::{DiskError, DiskExtent, DiskInfo, Durability};
use ashlar_env::sync::WaitList;
use ashlar_env::units::{ByteRange, VolumeId};
use ashlar_env::{Disk, Env};

use super::{LaneSet, Opening, PoolLane, lane_of};
use crate::ids::LaneKey;
use crate::lane::{
    Compression, Lane, LaneError, LaneReport, ScrubReport, VolumeDisk, VolumeReport, disk_error, disk_info,
};
use crate::remote::AnyStore;

/// A lane that was never written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnwrittenLane {
    /// The replica count.
    pub replicas: usize,
    /// The compression method.
    pub compression: Compression,
    /// The sizes of its volumes in bytes.
    pub volumes: BTreeMap<VolumeId, u64>,
}

/// The state of a lane until the coordinator has committed that it has data.
pub(super) struct Unwritten {
    /// A volume is removed from here once it exists in the lane.
    spec: RefCell<UnwrittenLane>,
    is_materializing: Cell<bool>,
    /// The number of completed attempts to materialize, and the result of the last one.
    attempts: RefCell<(u64, Result<(), LaneError>)>,
    /// Also notified when the lane is closed.
    pub attempt_ended: WaitList,
}

impl Unwritten {
    /// Returns the report of a lane that holds the volumes and no data.
    pub fn report(&self) -> LaneReport {
        let spec = self.spec.borrow();
        let volume = |(number, (&id, &size_bytes))| VolumeReport {
            number,
            id,
            size_bytes,
            mapped_bytes: 0,
            stored_bytes: 0,
            deduplicated_bytes: 0,
            origin: None,
            is_base: false,
            parent: None,
            may_share: false,
            thick: false,
            reserved_bytes: 0,
        };
        LaneReport {
            volumes: (1..).zip(&spec.volumes).map(volume).collect(),
            snapshots: Vec::new(),
            live_bytes: 0,
            physical_bytes: 0,
            redundancy_bytes: 0,
            shard_bytes: 0,
            parity_bytes: 0,
            reclaimable_bytes: 0,
            replicas: spec.replicas as u8,
            reserved_segments: 0,
            known_segments: 0,
            logged_bytes: 0,
            backlog: 0,
            compression: spec.compression,
            scrub: ScrubReport::default(),
        }
    }

    /// Adds a volume.
    pub fn add(&self, id: VolumeId, size_bytes: u64) -> Result<(), LaneError> {
        let volumes = &mut self.spec.borrow_mut().volumes;
        if volumes.contains_key(&id) {
            return Err(LaneError::Exists);
        }
        volumes.insert(id, size_bytes);
        Ok(())
    }

    /// Removes a volume, if it is one of those in memory.
    pub fn remove(&self, id: VolumeId) {
        self.spec.borrow_mut().volumes.remove(&id);
    }
}

impl<E: Env, D: Disk> LaneSet<E, D> {
    /// Registers a lane that is not on any device. The caller's control state must record that the lane was
    /// never written, until [`Coordinator::commit_written`](crate::log::Coordinator::commit_written).
    pub fn declare_unwritten(&self, key: LaneKey, spec: UnwrittenLane) {
        let unwritten = Unwritten {
            spec: RefCell::new(spec),
            is_materializing: Cell::new(false),
            attempts: RefCell::new((0, Ok(()))),
            attempt_ended: WaitList::default(),
        };
        self.inner.unwritten.borrow_mut().entry(key).or_insert_with(|| Rc::new(unwritten));
    }

    /// Opens a lane that the control state records as never written. The devices may hold it nevertheless,
    /// after a crash during the first write or if the control state was restored from a backup. Its data is
    /// then used. If the state may have been restored, the caller must ensure that no missing device
    /// can hold all of it.
    ///
    /// # Errors
    /// As [`Self::open`], if the devices have chunks that may hold data and the lane cannot be
    /// opened.
    pub async fn open_unwritten(&self, key: LaneKey, spec: UnwrittenLane) -> Result<(), LaneError> {
        if self.lane(key).is_none() {
            let Opening { stores, coordinator, config } = self.prepare(key).await?;
            let opened =
                Lane::open_if_created(self.inner.env.clone(), stores, lane_of(key), coordinator, config);
            if let Some(lane) = Box::pin(opened).await? {
                self.insert(key, &lane);
            }
        }
        self.declare_unwritten(key, spec);
        if let Some((lane, unwritten)) = self.lane(key).zip(self.unwritten(key)) {
            unwritten.spec.borrow_mut().volumes.retain(|volume, _| lane.number_of(*volume).is_none());
            // If this fails, the first write tries again.
            let _ = self.materialize(key).await;
        }
        Ok(())
    }

    pub(super) fn unwritten(&self, key: LaneKey) -> Option<Rc<Unwritten>> {
        self.inner.unwritten.borrow().get(&key).cloned()
    }

    /// Returns an open lane, after waiting for its first write if it has had none. Returns `None` once it is closed.
    pub async fn written(&self, key: LaneKey) -> Option<PoolLane<E, D>> {
        if let Some(unwritten) = self.unwritten(key) {
            let has_ended = || self.unwritten(key).is_none_or(|current| !Rc::ptr_eq(&current, &unwritten));
            unwritten.attempt_ended.wait_until(|| self.lane(key).is_some() || has_ended()).await;
        }
        self.lane(key)
    }

    /// Waits until the lane is not being materialized. If it is still unwritten, returns its state, which
    /// the caller may change until its next await.
    pub(super) async fn unwritten_when_idle(&self, key: LaneKey) -> Option<Rc<Unwritten>> {
        let unwritten = self.unwritten(key)?;
        unwritten.attempt_ended.wait_until(|| !unwritten.is_materializing.get()).await;
        self.unwritten(key)
    }

    /// Resizes a volume that exists only in memory; `resize` maps its old size to the new one, in bytes.
    /// Returns the previous size, or `None` if there is no such volume.
    pub async fn resize_unwritten(
        &self,
        key: LaneKey,
        id: VolumeId,
        resize: impl FnOnce(u64) -> u64,
    ) -> Option<u64> {
        let unwritten = self.unwritten_when_idle(key).await?;
        let mut spec = unwritten.spec.borrow_mut();
        let size_bytes = spec.volumes.get_mut(&id)?;
        Some(std::mem::replace(size_bytes, resize(*size_bytes)))
    }

    /// Sets the compression of an unwritten lane. Does nothing to a lane that has data.
    pub async fn compress_unwritten(&self, key: LaneKey, compression: Compression) {
        if let Some(unwritten) = self.unwritten_when_idle(key).await {
            unwritten.spec.borrow_mut().compression = compression;
        }
    }

    /// Returns a volume of a lane that was never written as a disk with blocks of `block_bytes`.
    #[must_use]
    pub fn unwritten_disk(
        &self,
        key: LaneKey,
        id: VolumeId,
        block_bytes: u32,
    ) -> Option<UnwrittenDisk<E, D>> {
        self.unwritten(key)?;
        let volume =
            UnwrittenVolume { lane_set: self.clone(), key, id, block_bytes, size_bytes: Cell::new(0) };
        volume.contents().ok()?;
        Some(UnwrittenDisk(Rc::new(volume)))
    }

    /// Creates an unwritten lane on the devices, and commits that it has data. Does nothing
    /// to any other lane. Concurrent callers share one attempt, which continues if they are dropped.
    ///
    /// # Errors
    /// [`LaneError::Full`] if there is no space for a lane, or the error of a store or of the coordinator.
    /// The lane's volumes still read as before, and the next call tries again.
    pub async fn materialize(&self, key: LaneKey) -> Result<(), LaneError> {
        let Some(unwritten) = self.unwritten(key) else { return Ok(()) };
        let ended = unwritten.attempts.borrow().0;
        if !unwritten.is_materializing.replace(true) {
            let lane_set = self.clone();
            let unwritten = Rc::clone(&unwritten);
            self.inner.env.spawn(async move {
                let result = lane_set.try_materialize(key, &unwritten).await;
                if result.is_ok() {
                    lane_set.inner.unwritten.borrow_mut().remove(&key);
                }
                *unwritten.attempts.borrow_mut() = (ended + 1, result);
                unwritten.is_materializing.set(false);
                unwritten.attempt_ended.notify();
            });
        }
        unwritten.attempt_ended.wait_until(|| unwritten.attempts.borrow().0 > ended).await;
        unwritten.attempts.borrow().1.clone()
    }

    async fn try_materialize(&self, key: LaneKey, unwritten: &Unwritten) -> Result<(), LaneError> {
        let UnwrittenLane { compression, volumes, .. } = unwritten.spec.borrow().clone();
        let lane = match self.lane(key) {
            Some(lane) => lane,
            None => self.create(key, compression).await?,
        };
        if lane.report().compression != compression {
            lane.set_compression(compression).await?;
        }
        for (volume, size_bytes) in volumes {
            // An earlier owner may have got this far.
            match lane.number_of(volume) {
                Some(number) => lane.resize_volume(number, size_bytes).await?,
                None => drop(lane.create_volume(volume, size_bytes).await?),
            }
            unwritten.remove(volume);
        }
        // A failed commit may still be durable, so keep the lane.
        self.placement(key)?.coordinator.commit_written(lane_of(key)).await.map_err(|error| {
            LaneError::Unavailable(format!(
                "the control state cannot record the group's first write: {error}"
            ))
        })
    }
}

/// A volume of a lane that was never written, as a disk. The first write materializes the lane, and the
/// disk forwards to the lane from then on. Clones refer to the same volume.
pub struct UnwrittenDisk<E: Env, D: Disk>(Rc<UnwrittenVolume<E, D>>);

impl<E: Env, D: Disk> Clone for UnwrittenDisk<E, D> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

struct UnwrittenVolume<E: Env, D: Disk> {
    lane_set: LaneSet<E, D>,
    key: LaneKey,
    id: VolumeId,
    block_bytes: u32,
    /// The last known size, in bytes. A disk keeps its size while its lane is closed.
    size_bytes: Cell<u64>,
}

type LaneDisk<E, D> = VolumeDisk<E, AnyStore<E, D>>;

impl<E: Env, D: Disk> UnwrittenVolume<E, D> {
    /// Returns the volume in the materialized lane, or `None` while the volume exists in memory only.
    fn contents(&self) -> Result<Option<LaneDisk<E, D>>, DiskError> {
        let unwritten = self.lane_set.unwritten(self.key);
        if let Some(size_bytes) = unwritten.and_then(|lane| lane.spec.borrow().volumes.get(&self.id).copied())
        {
            self.size_bytes.set(size_bytes);
            return Ok(None);
        }
        let lane = self.lane_set.lane(self.key).ok_or(DiskError::Gone)?;
        let disk = lane.disk(lane.number_of(self.id).ok_or(DiskError::Gone)?, self.block_bytes);
        self.size_bytes.set(disk.info().size_bytes);
        Ok(Some(disk))
    }

    /// Returns [`Self::contents`] after checking that `range` is aligned and within the volume.
    fn contents_for(&self, range: ByteRange) -> Result<Option<LaneDisk<E, D>>, DiskError> {
        let contents = self.contents()?;
        let block = u64::from(self.block_bytes);
        let is_aligned = range.start.is_multiple_of(block) && range.len.is_multiple_of(block);
        let is_inside = range.start.checked_add(range.len).is_some_and(|end| end <= self.size_bytes.get());
        if is_aligned && is_inside { Ok(contents) } else { Err(DiskError::OutOfRange) }
    }

    /// Materializes the lane, and returns the volume in its lane.
    async fn writable(&self) -> Result<LaneDisk<E, D>, DiskError> {
        self.lane_set.materialize(self.key).await.map_err(disk_error)?;
        self.lane_set.disk(self.key, self.id, self.block_bytes).ok_or(DiskError::Gone)
    }
}

impl<E: Env, D: Disk> UnwrittenDisk<E, D> {
    /// Returns the volume in its lane once the lane is materialized. It can replace this disk.
    #[must_use]
    pub fn materialized(&self) -> Option<VolumeDisk<E, AnyStore<E, D>>> {
        self.0.lane_set.disk(self.0.key, self.0.id, self.0.block_bytes)
    }
}

impl<E: Env, D: Disk> Disk for UnwrittenDisk<E, D> {
    fn info(&self) -> DiskInfo {
        // Refreshes the size.
        let _ = self.0.contents();
        disk_info(self.0.size_bytes.get(), self.0.block_bytes)
    }

    fn read(&self, start: u64, mut buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        let contents = self.0.contents_for(ByteRange { start, len: buf.len() as u64 });
        async move {
            if let Some(disk) = contents? {
                return disk.read(start, buf).await;
            }
            buf.fill(0);
            Ok(buf)
        }
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let volume = Rc::clone(&self.0);
        async move {
            volume.contents_for(ByteRange { start, len: data.len() as u64 })?;
            volume.writable().await?.write(start, data, durability).await
        }
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let contents = self.0.contents();
        async move {
            match contents? {
                Some(disk) => disk.flush().await,
                None => Ok(()),
            }
        }
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let volume = Rc::clone(&self.0);
        async move {
            match volume.contents_for(range)? {
                Some(_) => volume.writable().await?.discard(range).await,
                None => Ok(()),
            }
        }
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        free: bool,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let volume = Rc::clone(&self.0);
        async move {
            match volume.contents_for(range)? {
                Some(_) => volume.writable().await?.write_zeroes(range, free, durability).await,
                None => Ok(()),
            }
        }
    }

    fn allocation(
        &self,
        range: ByteRange,
    ) -> impl Future<Output = Result<Box<[DiskExtent]>, DiskError>> + 'static {
        let contents = self.0.contents_for(range);
        async move {
            match contents? {
                Some(disk) => disk.allocation(range).await,
                None => Ok(Box::from([DiskExtent { range, allocated: false }])),
            }
        }
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let volume = Rc::clone(&self.0);
        async move {
            if volume.lane_set.resize_unwritten(volume.key, volume.id, |_| size_bytes).await.is_some() {
                return Ok(());
            }
            volume.contents()?.ok_or(DiskError::Gone)?.resize(size_bytes).await
        }
    }
}
