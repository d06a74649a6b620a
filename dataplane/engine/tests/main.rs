//! The engine's integration tests. They are one program, so that they share the instances of its generic code.

#[path = "common/body.rs"]
mod body;
#[path = "common/epochs.rs"]
mod epochs;
mod fast_path;
mod lane;
mod log;
#[path = "common/seeds.rs"]
mod seeds;
mod store;

// Short paths for the modules that the tests of lanes share.
use lane::{devices, harness, replication, space, workload};
