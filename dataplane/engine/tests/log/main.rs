//! Tests of the log: without faults, under faults, and on chunk stores.

mod disks;
#[path = "../common/epochs.rs"]
mod epochs;
mod fault_free;
mod faults;
#[path = "../common/seeds.rs"]
mod seeds;
mod support;
