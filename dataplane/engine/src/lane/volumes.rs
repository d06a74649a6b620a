//! Creation, resizing and deletion of volumes, and their settings.

use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::units::VolumeId;

use crate::chunks::Chunks;
use crate::format::control::Control;
use crate::ids::BLOCK_SHIFT;
use crate::lane::LaneError;
use crate::lane::base::Base;
use crate::lane::io::append::Appender;
use crate::lane::io::parent::Parents;
use crate::lane::io::range_guard::RangeLocks;
use crate::lane::io::write::{Clear, Writer};
use crate::lane::reservation::SpaceReservation;
use crate::lane::state::{VolumeNumber, blocks_of};

/// Creates, resizes and deletes the volumes of a lane.
pub(crate) struct Volumes<E: Env, C: Chunks> {
    base: Rc<Base<E, C>>,
    parents: Rc<Parents>,
    range_locks: Rc<RangeLocks<E, C>>,
    reservation: Rc<SpaceReservation<E, C>>,
    appender: Rc<Appender<E, C>>,
    writer: Rc<Writer<E, C>>,
}

impl<E: Env, C: Chunks> Volumes<E, C> {
    pub(crate) fn new(
        base: &Rc<Base<E, C>>,
        parents: &Rc<Parents>,
        range_locks: &Rc<RangeLocks<E, C>>,
        reservation: &Rc<SpaceReservation<E, C>>,
        appender: &Rc<Appender<E, C>>,
        writer: &Rc<Writer<E, C>>,
    ) -> Self {
        Self {
            base: Rc::clone(base),
            parents: Rc::clone(parents),
            range_locks: Rc::clone(range_locks),
            reservation: Rc::clone(reservation),
            appender: Rc::clone(appender),
            writer: Rc::clone(writer),
        }
    }

    /// Creates an empty thin volume of `size_bytes` bytes, and returns its number. See
    /// [`crate::lane::Lane::create_volume`].
    pub(super) async fn create_volume(
        &self,
        id: VolumeId,
        size_bytes: u64,
    ) -> Result<VolumeNumber, LaneError> {
        let volume = self.allocate_volume_number(id)?;
        self.appender.log_control(Control::Create { volume, id, size_bytes, thick: false }).await?;
        self.check_created(volume)
    }

    /// Creates a thin volume of `size_bytes` bytes that has the contents of its parent, and returns its
    /// number. See [`crate::lane::Lane::create_inherited`].
    pub(super) async fn create_inherited(
        &self,
        id: VolumeId,
        size_bytes: u64,
        parent: VolumeId,
    ) -> Result<VolumeNumber, LaneError> {
        let volume = self.allocate_volume_number(id)?;
        self.appender.log_control(Control::CreateInherited { volume, id, size_bytes, parent }).await?;
        self.check_created(volume)
    }

    /// Returns `volume`, or [`LaneError::Exists`] if a concurrent request with the same UUID won the race.
    pub(super) fn check_created(&self, volume: VolumeNumber) -> Result<VolumeNumber, LaneError> {
        if self.base.state().volumes().contains_key(&volume) { Ok(volume) } else { Err(LaneError::Exists) }
    }

    /// Creates an empty thick volume, with space reserved for all of its `size_bytes` bytes. See
    /// [`crate::lane::Lane::create_thick_volume`].
    pub(super) async fn create_thick_volume(
        &self,
        id: VolumeId,
        size_bytes: u64,
    ) -> Result<VolumeNumber, LaneError> {
        let volume = self.allocate_volume_number(id)?;
        let what = "for the full size of the thick volume";
        let reserved = self.reservation.reserve_bytes(size_bytes).await;
        let reserved = reserved.map_err(|error| error.refused(what, size_bytes))?;
        let created =
            self.appender.log_control(Control::Create { volume, id, size_bytes, thick: true }).await;
        drop(reserved);
        self.reservation.adjust(false).await;
        created.and_then(|()| self.check_created(volume))
    }

    /// Allocates a volume number for `id`.
    pub(super) fn allocate_volume_number(&self, id: VolumeId) -> Result<VolumeNumber, LaneError> {
        self.base.state_mut().allocate_volume_number(id).ok_or(LaneError::Exists)
    }

    /// Resizes a volume to `size_bytes` bytes. See [`crate::lane::Lane::resize_volume`].
    pub(super) async fn resize_volume(&self, volume: VolumeNumber, size_bytes: u64) -> Result<(), LaneError> {
        // Lock the tail exclusively: earlier operations complete first, and later ones see the new size.
        let from = size_bytes >> BLOCK_SHIFT;
        let guard = self.range_locks.lock(volume, (from, u64::MAX), true).await;
        let resized = self.resize_locked(volume, size_bytes).await;
        guard.end(resized)
    }

    async fn resize_locked(&self, volume: VolumeNumber, size_bytes: u64) -> Result<(), LaneError> {
        let _admitted = self.appender.admit_write().await?;
        let (before, is_thick) = {
            let state = self.base.state();
            let found = state.volumes().get(&volume).ok_or(LaneError::NoVolume)?;
            (found.size_bytes, found.thick.is_some())
        };
        let more = if is_thick { size_bytes.saturating_sub(before) } else { 0 };
        let what = "for the full size of the thick volume";
        let _reserved = match more {
            0 => None,
            _ => Some(self.reservation.reserve_bytes(more).await.map_err(|error| error.refused(what, more))?),
        };
        if size_bytes < before {
            // The range must read as zeros if the volume grows again. A partial last block is unmapped as a
            // whole: zeroing its bytes could leave it mapped beyond the new end, where no flatten finds it.
            let end = blocks_of(before) << BLOCK_SHIFT;
            self.writer.clear_locked(volume, size_bytes, end, Clear::Unmap).await?;
        }
        self.appender.log_control_locked(Control::Resize { volume, size_bytes }).await
    }

    /// Deletes a volume. See [`crate::lane::Lane::delete_volume`].
    pub(super) async fn delete_volume(&self, volume: VolumeNumber) -> Result<(), LaneError> {
        // Wait for reflinks in flight from this volume to take their references.
        let guard = self.range_locks.lock(volume, (0, u64::MAX), true).await;
        let deleted = self.delete_locked(volume).await;
        guard.end(deleted)
    }

    async fn delete_locked(&self, volume: VolumeNumber) -> Result<(), LaneError> {
        if !self.base.state().volumes().contains_key(&volume) {
            return Err(LaneError::NoVolume);
        }
        self.appender.log_control(Control::Delete { volume }).await?;
        self.parents.remove(volume);
        self.base.shared.work.notify();
        Ok(())
    }
}
