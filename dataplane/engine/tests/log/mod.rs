//! Tests of the log: without faults, under faults, and on chunk stores.

mod disks;
mod fault_free;
mod faults;
mod store;
mod support;
