//! The simulated node, hosts and administrator that the tests share.

pub mod admin;
pub mod cold_start;
pub mod faulty_disk;
pub mod helpers;
pub mod host;
pub mod scenario;
pub mod world;
