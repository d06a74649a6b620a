//! Integration tests of the NVMe-oF target.

mod allocations;
#[path = "common/bytes.rs"]
mod bytes;
mod hostile;
#[path = "common/raw.rs"]
mod raw;
#[path = "common/tunnel.rs"]
mod tunnel;
