//! Tests of the log: without faults, under faults, and on chunk stores.

mod damage;
mod disks;
mod fault_free;
mod faults;
mod promises;
mod store;
mod support;
