//! Integration tests of the iSCSI target.

mod allocations;
#[path = "common/bytes.rs"]
mod bytes;
mod hostile;
#[path = "common/raw.rs"]
mod raw;
#[path = "common/requests.rs"]
mod requests;
mod scsi;
mod sessions;
