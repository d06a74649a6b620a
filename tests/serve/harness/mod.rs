//! Fixtures shared by the tests: a node process, test hosts and small file systems.

pub mod image;
pub mod initiator;
pub mod node;
pub mod random;
pub mod scratch_fs;
