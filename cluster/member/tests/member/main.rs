//! Whole members on the simulated network.

mod harness;
mod identity;
mod join;
mod lockout;
mod replication;
mod rotation;
mod storage;
