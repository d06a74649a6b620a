//! Integration tests of the simulator.

mod conformance;
mod determinism;
mod disks;
mod executor;
mod network;
mod planted;
mod reservations;
