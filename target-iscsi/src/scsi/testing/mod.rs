//! Fixtures for reservation, copy and token tests: an in-memory target and nexuses that send commands.

pub mod fixture;
pub mod store;

pub use fixture::{Bench, Host};
pub use store::{Store, block_on, issuer};
