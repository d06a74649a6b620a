//! The methods of a lane that create, change and open its volumes.

use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::units::{ByteRange, VolumeId};

use crate::chunks::Chunks;
use crate::format::compression::Compression;
use crate::format::control::Control;
use crate::lane::handle::volume_disk::VolumeDisk;
use crate::lane::io::parent::Parent;
use crate::lane::state::{VolumeNumber, blocks_of};
use crate::lane::{Lane, LaneError};

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Sets the source of the inherited blocks of `volume`, until the lane is closed.
    pub fn set_parent(&self, volume: VolumeNumber, parent: Rc<dyn Parent>) {
        self.0.parents.insert(volume, parent);
    }

    /// Copies the byte ranges `sources` of volume `from`, concatenated, to volume `to` starting at byte `at`.
    ///
    /// Ranges must be multiples of 512 bytes, and the destination must not overlap a source. The copy is
    /// atomic per block only: a concurrent write to a source block may or may not be included, and after a
    /// crash each destination block is either old or new.
    ///
    /// # Errors
    /// [`LaneError::NoVolume`], [`LaneError::OutOfRange`] (also if the destination overlaps a source), or any
    /// error from the log.
    pub async fn copy(
        &self,
        from: VolumeNumber,
        sources: &[ByteRange],
        to: VolumeNumber,
        at: u64,
    ) -> Result<(), LaneError> {
        self.0.writer.copy(from, sources, to, at).await
    }

    /// Returns `volume` as a disk with a logical block size of `block_bytes`, which is 512 or 4096.
    #[must_use]
    pub fn disk(&self, volume: VolumeNumber, block_bytes: u32) -> VolumeDisk<E, C> {
        VolumeDisk::new(self.clone(), volume, block_bytes)
    }

    /// Creates an empty thin volume of `size_bytes` bytes, and returns its number.
    ///
    /// # Errors
    /// [`LaneError::Exists`] if `id` is in use, or any error from the log.
    pub async fn create_volume(&self, id: VolumeId, size_bytes: u64) -> Result<VolumeNumber, LaneError> {
        self.0.volumes.create_volume(id, size_bytes).await
    }

    /// Creates a thin volume of `size_bytes` bytes that has the contents of `parent`, and returns its number.
    /// [`Self::set_parent`] must precede its use. Costs one log record, regardless of the size.
    ///
    /// # Errors
    /// As for [`Self::create_volume`].
    pub async fn create_inherited(
        &self,
        id: VolumeId,
        size_bytes: u64,
        parent: VolumeId,
    ) -> Result<VolumeNumber, LaneError> {
        self.0.volumes.create_inherited(id, size_bytes, parent).await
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
        self.0.volumes.create_thick_volume(id, size_bytes).await
    }

    /// Resizes a volume to `size_bytes` bytes. Data beyond the new end is discarded.
    ///
    /// # Errors
    /// [`LaneError::NoVolume`], or any error from the log.
    pub async fn resize_volume(&self, volume: VolumeNumber, size_bytes: u64) -> Result<(), LaneError> {
        self.0.volumes.resize_volume(volume, size_bytes).await
    }

    /// Deletes a volume, also from all snapshots. Its space is reclaimed in the background, except for the versions
    /// from which clones descend, until these are deleted or flattened.
    ///
    /// # Errors
    /// [`LaneError::NoVolume`], or any error from the log.
    pub async fn delete_volume(&self, volume: VolumeNumber) -> Result<(), LaneError> {
        self.0.volumes.delete_volume(volume).await
    }

    /// Sets the compression method for future writes. Existing blocks are not rewritten.
    ///
    /// # Errors
    /// Any error from the log.
    pub async fn set_compression(&self, method: Compression) -> Result<(), LaneError> {
        self.0.appender.log_control(Control::Compress { method }).await
    }

    /// Returns the number of the volume with UUID `id`, if it exists.
    #[must_use]
    pub fn number_of(&self, id: VolumeId) -> Option<VolumeNumber> {
        self.0.base.state().number_of(id)
    }

    /// Returns the size of `volume` in 4 KiB blocks, if it exists.
    #[must_use]
    pub fn blocks(&self, volume: VolumeNumber) -> Option<u64> {
        self.0.base.state().volumes().get(&volume).map(|volume| blocks_of(volume.size_bytes))
    }
}
