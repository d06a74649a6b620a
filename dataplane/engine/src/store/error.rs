//! User-facing errors from formatting or opening a device.

use ashlar_env::DiskError;
use uuid::Uuid;

use crate::format::store::VERSION;

/// An error from formatting a device. Unless stated otherwise, the device is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The device already holds a store.
    #[error("the device is formatted already, as {device} of cluster {cluster}; nothing was changed")]
    AlreadyFormatted {
        /// The device's UUID.
        device: Uuid,
        /// The device's cluster.
        cluster: Uuid,
    },
    /// The device is not blank.
    #[error("the device was not formatted, because it is not blank; nothing was changed. {0}")]
    Occupied(OpenError),
    /// The device is too small for a single slot.
    #[error(
        "the device has {size_bytes} bytes, too few for one slot of {slot_bytes} bytes and what comes before it; \
         nothing was changed"
    )]
    TooSmall {
        /// The device size.
        size_bytes: u64,
        /// The slot size.
        slot_bytes: u32,
    },
    /// The requested slot size or alignment is invalid.
    #[error(
        "a slot of {slot_bytes} bytes with pieces of {align_bytes} cannot be: slots are a power of two from 16 KiB to \
         16 MiB, pieces a power of two from 512 to 4096 and no smaller than the device's block; nothing was changed"
    )]
    Sizes {
        /// The slot size.
        slot_bytes: u32,
        /// The alignment.
        align_bytes: u32,
    },
    /// The device returned an I/O error.
    #[error("{0}. The device is not formatted, and what it held may be gone; format it again, or replace it")]
    Disk(#[from] DiskError),
    /// The device is unresponsive.
    #[error(
        "the device does not answer: it has taken a command and neither done nor refused it. It is not in use; the kernel's log may say what \
         is wrong with it"
    )]
    Unresponsive,
    /// The store could not be opened after formatting.
    #[error("the device was formatted and does not give back what was written: {0}. Replace it")]
    Reopen(OpenError),
}

/// An error from opening a device. Nothing was written to it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The device is blank.
    #[error("the device is not formatted: it is blank where a store begins. Check that it is the right disk")]
    NotFormatted,
    /// The device holds data that Ashlar did not write.
    #[error(
        "the device is not formatted and not blank: it holds something that Ashlar did not write. Check that it is the right disk"
    )]
    Foreign,
    /// The device belongs to another cluster.
    #[error("the device {device} belongs to cluster {found}, not to {wanted}. It was left as it is")]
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
    /// The device has a newer format version.
    #[error(
        "the device has format version {found}, and this program knows versions up to {known}. Its data are as they \
         were; open it with the version of Ashlar that wrote it, or a newer one", known = VERSION as u16
    )]
    Newer {
        /// The device's format version.
        found: u16,
    },
    /// The device uses unknown incompatible features.
    #[error(
        "the device uses features {bits:#x} that this program does not know. Its data are as they were; open it with \
         the version of Ashlar that wrote it, or a newer one"
    )]
    UnknownFeatures {
        /// The unknown feature flags.
        bits: u64,
    },
    /// The device is smaller than when it was formatted or last grown.
    #[error(
        "the device has {size_bytes} bytes and had {formatted_bytes} when it was last used: it has shrunk, and its end is missing. \
         Nothing was changed; give it its size back"
    )]
    Truncated {
        /// The current size.
        size_bytes: u64,
        /// The size recorded in the superblock.
        formatted_bytes: u64,
    },
    /// The device's block size exceeds the alignment it was formatted with.
    #[error(
        "the device transfers blocks of {block_bytes} bytes and was formatted for pieces of {align_bytes}. Nothing \
         was changed; attach it as it was attached when it was formatted"
    )]
    Block {
        /// The current block size.
        block_bytes: u32,
        /// The alignment recorded in the superblock.
        align_bytes: u32,
    },
    /// The device is unresponsive.
    #[error(
        "the device does not answer: it has taken a command and neither done nor refused it. Nothing was changed; the kernel's log may say \
         what is wrong with it"
    )]
    Unresponsive,
    /// Both superblocks are corrupt.
    #[error(
        "both superblocks of the device are damaged ({first}; {second}). It was left as it is. Check its \
         connection and the kernel's log, and copy the disk before anything else: the data on it may be intact"
    )]
    Corrupt {
        /// The defect of the first superblock.
        first: String,
        /// The defect of the second superblock.
        second: String,
    },
}
