//! Offline tools: end-to-end verification of a store, and dumps of its on-disk structures.
//!
//! **Nothing here writes to a device.** [`check`] opens devices under an overlay ([`ashlar_env::overlay`])
//! that buffers recovery's writes in memory. A stopped store is thus verified by the same code that would
//! start it, and stays byte-for-byte unchanged. [`dump`] only reads.
//!
//! *Coverage.* The check verifies both superblocks, both copies of every fence page and slot header, and all
//! checksums of every record, batch and checkpoint in every chunk, live or not ([`scan`]). It then recovers
//! each lane and reads every page and block of each volume and snapshot through its map.

pub mod check;
pub mod dump;
pub mod text;

pub use check::{
    ControlState, DeviceCheck, Finding, LaneCheck, StoreCheck, check, check_overlays, check_with,
};
pub use dump::{DumpError, DumpTarget, dump};
