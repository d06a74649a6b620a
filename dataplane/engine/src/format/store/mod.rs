//! The on-disk structures of a chunk store.
//!
//! `FORMATS.md` specifies their fields. Reserved bytes are written as zero and verified to be zero. Every
//! structure begins with an 8-byte magic number and the CRC32C of all its other bytes.
//!
//! **Pairs.** Mutable structures (fence pages and slot headers) are stored twice, each copy in its own
//! 4096-byte page. An update is written durably to one copy and then to the other, and is complete after both
//! writes. The valid copy with the greater sequence number is authoritative. Therefore:
//!
//! * A crash during the first write leaves the old state in the other copy.
//! * A crash during the second write leaves the new state in the first copy.
//! * Corruption of one copy at rest loses nothing, because both are identical. Without the second write,
//!   corruption of the newer copy would revive the older state: a deleted chunk or, worse, a used slot that
//!   appears free.
//! * The invalid or older copy is always written first, so a valid copy exists at all times.
//!
//! The superblock is written last when a device is formatted, and rewritten only when the device has grown
//! or a copy is damaged.
//!
//! **Versions.** Only the superblock has a version and feature flags. They apply to the whole device.

mod bytes;
mod description;
mod fence;
mod saved_table;
mod slot;
mod state_frame;
mod superblock;

pub use description::{DESCRIPTION_BYTES_MAX, decode_description, encode_description};
pub use fence::{FENCE_PAGE_ENTRIES, FenceEntry, FencePage};
pub use saved_table::{TABLE_PAGE_ENTRIES, TABLE_SLOTS_MAX, TableDirectory, TablePage};
pub use slot::{Content, HEADER_BYTES, Label, SlotHeader};
pub use state_frame::{STATE_HEADER_BYTES, StateFrame};
pub use superblock::{DeviceSecret, Geometry, STATE_BYTES_MAX, SUPERBLOCK_BYTES, Superblock};

/// Space for one copy of a structure, in bytes. No device has larger blocks, so two copies never share a
/// block.
pub const PAGE_BYTES: u32 = 4096;

/// Bytes that precede the data of a slot: the two copies of its header.
pub const SLOT_HEADERS_BYTES: u32 = 2 * PAGE_BYTES;

/// The only version that is written and read. Development builds have used numbers below 100.
pub const VERSION: u16 = 100;

/// Known incompatible feature flags (none so far). A device with any other incompatible flag cannot be read.
pub const INCOMPATIBLE_KNOWN: u64 = 0;

/// Known compatible feature flags (none so far). Unknown ones are allowed and may use reserved fields.
pub const COMPATIBLE_KNOWN: u64 = 0;

/// A defect in a structure read from a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// All bytes are zero.
    #[error("all bytes are zero")]
    Blank,
    /// The magic number does not match.
    #[error("wrong magic number")]
    Magic,
    /// The magic number matches, but the checksum does not.
    #[error("checksum mismatch")]
    Checksum,
    /// The structure has a format version that is no longer read.
    #[error("obsolete version {0}")]
    Older(u16),
    /// The structure has a newer format version.
    #[error("unsupported version {0}")]
    Newer(u16),
    /// The structure uses unknown incompatible features.
    #[error("unsupported features {0:#x}")]
    Features(u64),
    /// The named field has an invalid value.
    #[error("invalid {0}")]
    Field(&'static str),
}
