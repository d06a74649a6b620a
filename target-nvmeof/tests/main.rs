//! Integration tests of the NVMe/TCP target.

mod allocations;
#[path = "common/bytes.rs"]
mod bytes;
mod hostile;
#[path = "common/raw.rs"]
mod raw;
#[path = "common/tunnel.rs"]
mod tunnel;
