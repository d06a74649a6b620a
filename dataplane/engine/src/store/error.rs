//! User-facing errors from formatting or opening a device.

use ashlar_env::DiskError;
use uuid::Uuid;

use crate::format::store::VERSION;

/// An error from formatting a device. Unless stated otherwise, the device is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The device already holds a store.
    #[error("the device is already formatted, as {device} of cluster {cluster}")]
    AlreadyFormatted {
        /// The device's UUID.
        device: Uuid,
        /// The device's cluster.
        cluster: Uuid,
    },
    /// The device is not blank.
    #[error("the device was not formatted, because it is not blank. {0}")]
    Occupied(OpenError),
    /// The device is too small for a single slot.
    #[error("the device has {size_bytes} bytes, too few for its metadata and one slot of {slot_bytes} bytes")]
    TooSmall {
        /// The device size.
        size_bytes: u64,
        /// The slot size.
        slot_bytes: u32,
    },
    /// The requested slot size or alignment is invalid.
    #[error(
        "invalid slot size ({slot_bytes} bytes) or alignment ({align_bytes} bytes): the slot size must be a \
         power of two from 16 KiB to 16 MiB, and the alignment a power of two from 512 to 4096 that is at \
         least the device's block size"
    )]
    Sizes {
        /// The slot size.
        slot_bytes: u32,
        /// The alignment.
        align_bytes: u32,
    },
    /// The device returned an I/O error.
    #[error("{0}. The device is not formatted and may have lost its previous contents; retry, or replace it")]
    Disk(#[from] DiskError),
    /// The device is unresponsive.
    #[error("the device is unresponsive: a command timed out. It is not in use; check the kernel log")]
    Unresponsive,
    /// The store could not be opened after formatting.
    #[error("the device was formatted but cannot be read back: {0}. Replace it")]
    Reopen(OpenError),
}

/// An error from opening a device. Nothing was written to it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The device is blank.
    #[error(
        "the device is not formatted: both superblock locations are blank. Check that it is the right disk"
    )]
    NotFormatted,
    /// The device holds data that Ashlar did not write.
    #[error(
        "the device is not formatted and not blank: it holds data that Ashlar did not write. Check \
         that it is the right disk"
    )]
    Foreign,
    /// The device belongs to another cluster.
    #[error("the device {device} belongs to cluster {found}, not to {wanted}")]
    OtherCluster {
        /// The device's UUID.
        device: Uuid,
        /// The device's cluster.
        found: Uuid,
        /// The expected cluster.
        wanted: Uuid,
    },
    /// The device's UUID is not the expected one.
    #[error(
        "the device is {found}, and {wanted} was expected here. Check which path belongs to which device"
    )]
    OtherDevice {
        /// The device's UUID.
        found: Uuid,
        /// The expected UUID.
        wanted: Uuid,
    },
    /// The device has a format version that is no longer read.
    #[error(
        "the device has format version {found}, which this release no longer reads; back up \
         its volumes with the build that wrote it (`ashlar backup create`), and restore them into a new cluster"
    )]
    Older {
        /// The device's format version.
        found: u16,
    },
    /// The device has a newer format version.
    #[error(
        "the device has format version {found}, but this release reads only version {known}; \
         open it with the Ashlar release that wrote it, or a newer one", known = VERSION
    )]
    Newer {
        /// The device's format version.
        found: u16,
    },
    /// The device uses unknown incompatible features.
    #[error(
        "the device uses unsupported features {bits:#x}; open it with the Ashlar \
         release that wrote it, or a newer one"
    )]
    UnknownFeatures {
        /// The unknown feature flags.
        bits: u64,
    },
    /// Only the last page holds a superblock, and that page may not have belonged to the device.
    #[error(
        "the first superblock is damaged, and the one in the last 4096 bytes is not known to be the device's, because the \
         disk may have been resized; restore its previous size, or copy those bytes to its start if \
         no host has ever written there"
    )]
    UnprovenSuperblock,
    /// The device is smaller than when it was formatted or last grown.
    #[error(
        "the device has shrunk from {formatted_bytes} to {size_bytes} bytes since it was last used; \
         restore its previous size"
    )]
    Truncated {
        /// The current size.
        size_bytes: u64,
        /// The size recorded in the superblock.
        formatted_bytes: u64,
    },
    /// The device's block size exceeds the alignment it was formatted with.
    #[error(
        "the device has a block size of {block_bytes} bytes but was formatted with an alignment of \
         {align_bytes}; attach it with its original block size"
    )]
    Block {
        /// The current block size.
        block_bytes: u32,
        /// The alignment recorded in the superblock.
        align_bytes: u32,
    },
    /// The device is unresponsive.
    #[error("the device is unresponsive: a command timed out; check the kernel log")]
    Unresponsive,
    /// Both superblocks are corrupt.
    #[error(
        "both superblocks of the device are corrupt ({first}; {second}). Image the \
         disk first, because its data may be intact, then check its connection and the kernel log"
    )]
    Corrupt {
        /// The defect of the first superblock.
        first: String,
        /// The defect of the second superblock.
        second: String,
    },
}
