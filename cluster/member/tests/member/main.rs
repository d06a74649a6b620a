//! Whole members on the simulated network.

mod harness;
mod identity;
mod join;
mod replication;
mod storage;
