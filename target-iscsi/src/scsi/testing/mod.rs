//! Fixtures for reservation, copy and token tests: an in-memory target and nexuses that send commands.

pub mod fixture;
pub mod volume;

pub use fixture::{Host, TestBed};
pub use volume::{TestVolume, block_on, issuer};
