//! Integration tests of the iSCSI target.

mod allocations;
#[path = "common/bytes.rs"]
mod bytes;
mod hostile;
mod scsi;
mod sessions;
