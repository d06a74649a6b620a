//! Reflink copies between volumes of one reactor, for disks that can copy without moving data.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use ashlar_env::disk::{Disk, DiskError};
use ashlar_env::spawn::yield_now;
use ashlar_env::sync::LockMode;
use ashlar_env::units::{BlockRange, Lba, VolumeId};
use ashlar_env::volume::Issuer;
use ashlar_env::{Env, VolumeError};

use super::{BlockVolume, Inner};
use crate::reservation::Access;
use crate::reservation::persist::ReservationStore;

/// Bytes copied per range lock acquisition.
const STEP_BYTES: u64 = 1 << 20;

type Volumes<E, D, S> = BTreeMap<VolumeId, Weak<Inner<E, D, S>>>;

/// The volumes of a reactor that can reflink from each other. Clones refer to the same set.
pub struct ReflinkGroup<E, D, S> {
    volumes: Rc<RefCell<Volumes<E, D, S>>>,
}

impl<E, D, S> Clone for ReflinkGroup<E, D, S> {
    fn clone(&self) -> Self {
        Self { volumes: Rc::clone(&self.volumes) }
    }
}

impl<E, D, S> Default for ReflinkGroup<E, D, S> {
    fn default() -> Self {
        Self { volumes: Rc::default() }
    }
}

impl<E, D, S> ReflinkGroup<E, D, S> {
    fn find(&self, volume: VolumeId) -> Option<Rc<Inner<E, D, S>>> {
        self.volumes.borrow().get(&volume)?.upgrade()
    }
}

impl<E: Env, D: Disk, S: ReservationStore> BlockVolume<E, D, S> {
    /// Adds the volume to `reflink_group`, allowing reflinks to and from its members. Later calls have no
    /// effect.
    pub fn join_reflink_group(&self, reflink_group: &ReflinkGroup<E, D, S>) {
        self.inner.reflink_group.get_or_init(|| {
            let mut volumes = reflink_group.volumes.borrow_mut();
            volumes.retain(|_, volume| volume.strong_count() > 0);
            volumes.insert(self.inner.info.get().id, Rc::downgrade(&self.inner));
            reflink_group.clone()
        });
    }
}

impl<E: Env, D: Disk, S: ReservationStore> Inner<E, D, S> {
    /// Copies range `source` of volume `from` to block `to` of this volume. On [`VolumeError::Unsupported`],
    /// nothing was copied.
    pub(super) async fn copy_from(
        &self,
        issuer: Issuer,
        from: VolumeId,
        source: BlockRange,
        to: Lba,
    ) -> Result<(), VolumeError> {
        let from = self.reflink_group.get().and_then(|reflink_group| reflink_group.find(from));
        let from = from.ok_or(VolumeError::Unsupported)?;
        if from.info.get().block_size != self.info.get().block_size || !from.is_aligned(source) {
            return Err(VolumeError::Unsupported);
        }
        let step = STEP_BYTES >> self.info.get().block_size.shift();
        let mut done = 0;
        while done < source.blocks() {
            let blocks = step.min(source.blocks() - done);
            let part = |first: Lba| {
                BlockRange::new(Lba(first.0 + done), blocks).expect("both ranges were validated")
            };
            self.copy_part(issuer, &from, part(source.first()), part(to)).await?;
            done += blocks;
            yield_now().await;
        }
        Ok(())
    }

    async fn copy_part(
        &self,
        issuer: Issuer,
        from: &Self,
        source: BlockRange,
        target: BlockRange,
    ) -> Result<(), VolumeError> {
        if !self.is_aligned(target) {
            return Err(VolumeError::Unsupported);
        }
        // Request both locks without yielding, so that two copies cannot deadlock.
        let write = self.locks.request(target, LockMode::Exclusive, issuer.host);
        let read = from.locks.request(source, LockMode::Shared, issuer.host);
        let _guard = (write.granted().await, read.granted().await);
        from.recheck(issuer, source, Access::Read)?;
        self.recheck(issuer, target, Access::Write)?;
        match self.disk.copy_from(&from.disk, from.bytes(source), self.byte_start(target)).await {
            Err(DiskError::Unsupported) => Err(VolumeError::Unsupported),
            copied => copied.map_err(|error| VolumeError::from_write(&error)),
        }
    }
}
