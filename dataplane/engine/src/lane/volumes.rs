//! Creation, resizing and deletion of volumes, and their settings.

use ashlar_env::Env;
use ashlar_env::units::VolumeId;

use crate::chunks::Chunks;
use crate::format::compression::Compression;
use crate::format::control::Control;
use crate::ids::BLOCK_SHIFT;
use crate::lane::io::range_guard::RangeGuard;
use crate::lane::io::write::Clear;
use crate::lane::state::{VolumeNumber, blocks_of};
use crate::lane::{Lane, LaneError};

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Creates an empty thin volume of `size_bytes` bytes, and returns its number.
    ///
    /// # Errors
    /// [`LaneError::Exists`] if `id` is in use, or any error from the log.
    pub async fn create_volume(&self, id: VolumeId, size_bytes: u64) -> Result<VolumeNumber, LaneError> {
        let volume = self.allocate_volume_number(id)?;
        self.0.log_control(Control::Create { volume, id, size_bytes, thick: false }).await?;
        self.check_created(volume)
    }

    /// Creates a thin volume of `size_bytes` bytes that has the contents of its parent, and returns its number.
    /// [`Self::set_parent`] must precede its use. Costs one log record, regardless of the size.
    ///
    /// # Errors
    /// As for [`Self::create_volume`].
    pub async fn create_inherited(&self, id: VolumeId, size_bytes: u64) -> Result<VolumeNumber, LaneError> {
        let volume = self.allocate_volume_number(id)?;
        self.0.log_control(Control::CreateInherited { volume, id, size_bytes }).await?;
        self.check_created(volume)
    }

    /// Returns `volume`, or [`LaneError::Exists`] if a concurrent request with the same UUID won the race.
    pub(super) fn check_created(&self, volume: VolumeNumber) -> Result<VolumeNumber, LaneError> {
        if self.0.state().volumes.contains_key(&volume) { Ok(volume) } else { Err(LaneError::Exists) }
    }

    /// Creates an empty thick volume, with space reserved for all of its `size_bytes` bytes.
    ///
    /// # Errors
    /// As for [`Self::create_volume`]; [`LaneError::ReservationRefused`] if the space cannot be reserved.
    pub async fn create_thick_volume(
        &self,
        id: VolumeId,
        size_bytes: u64,
    ) -> Result<VolumeNumber, LaneError> {
        let inner = &*self.0;
        let volume = self.allocate_volume_number(id)?;
        let what = "for the full size of the thick volume";
        let reserved = inner.reserve_bytes(size_bytes).await;
        let reserved = reserved.map_err(|error| error.refused(what, size_bytes))?;
        let created = inner.log_control(Control::Create { volume, id, size_bytes, thick: true }).await;
        drop(reserved);
        inner.adjust_reservation(false).await;
        created.and_then(|()| self.check_created(volume))
    }

    /// Allocates a volume number for `id`.
    pub(super) fn allocate_volume_number(&self, id: VolumeId) -> Result<VolumeNumber, LaneError> {
        let mut state = self.0.state();
        if state.number_of(id).is_some() {
            return Err(LaneError::Exists);
        }
        state.next_volume += 1;
        Ok(state.next_volume - 1)
    }

    /// Resizes a volume to `size_bytes` bytes. Data beyond the new end is discarded.
    ///
    /// # Errors
    /// [`LaneError::NoVolume`], or any error from the log.
    pub async fn resize_volume(&self, volume: VolumeNumber, size_bytes: u64) -> Result<(), LaneError> {
        // Lock the tail exclusively: earlier operations complete first, and later ones see the new size.
        let from = size_bytes >> BLOCK_SHIFT;
        let guard = RangeGuard::lock(&self.0, volume, (from, u64::MAX), true).await;
        let resized = self.resize_locked(volume, size_bytes).await;
        guard.end(resized)
    }

    async fn resize_locked(&self, volume: VolumeNumber, size_bytes: u64) -> Result<(), LaneError> {
        let inner = &*self.0;
        let _admitted = inner.admit_write().await?;
        let (before, is_thick) = {
            let state = inner.state();
            let found = state.volumes.get(&volume).ok_or(LaneError::NoVolume)?;
            (found.size_bytes, found.thick.is_some())
        };
        let more = if is_thick { size_bytes.saturating_sub(before) } else { 0 };
        let what = "for the full size of the thick volume";
        let _reserved = match more {
            0 => None,
            _ => Some(inner.reserve_bytes(more).await.map_err(|error| error.refused(what, more))?),
        };
        if size_bytes < before {
            // The range must read as zeros if the volume grows again. A partial last block is unmapped as a
            // whole: zeroing its bytes could leave it mapped beyond the new end, where no flatten finds it.
            let end = blocks_of(before) << BLOCK_SHIFT;
            inner.clear_locked(volume, size_bytes, end, Clear::Unmap).await?;
        }
        inner.log_control_locked(Control::Resize { volume, size_bytes }).await
    }

    /// Deletes a volume. Its data in snapshots is retained. Space is reclaimed in the background.
    ///
    /// # Errors
    /// [`LaneError::NoVolume`], or any error from the log.
    pub async fn delete_volume(&self, volume: VolumeNumber) -> Result<(), LaneError> {
        // Wait for reflinks in flight from this volume to take their references.
        let guard = RangeGuard::lock(&self.0, volume, (0, u64::MAX), true).await;
        let deleted = self.delete_locked(volume).await;
        guard.end(deleted)
    }

    async fn delete_locked(&self, volume: VolumeNumber) -> Result<(), LaneError> {
        let inner = &*self.0;
        if !inner.state().volumes.contains_key(&volume) {
            return Err(LaneError::NoVolume);
        }
        inner.log_control(Control::Delete { volume }).await?;
        inner.parents.remove(volume);
        inner.shared.work.notify();
        Ok(())
    }

    /// Sets the compression method for future writes. Existing blocks are not rewritten.
    ///
    /// # Errors
    /// Any error from the log.
    pub async fn set_compression(&self, method: Compression) -> Result<(), LaneError> {
        self.0.log_control(Control::Compress { method }).await
    }

    /// Returns the number of the volume with UUID `id`, if it exists.
    #[must_use]
    pub fn number_of(&self, id: VolumeId) -> Option<VolumeNumber> {
        self.0.state().number_of(id)
    }

    /// Returns the size of `volume` in 4 KiB blocks, if it exists.
    #[must_use]
    pub fn blocks(&self, volume: VolumeNumber) -> Option<u64> {
        self.0.state().volumes.get(&volume).map(|volume| blocks_of(volume.size_bytes))
    }
}
