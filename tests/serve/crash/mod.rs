//! Crash tests of log-structured volumes that kill a real process. Afterwards every acknowledged write is
//! present, every other write is atomic per 4 KiB block, and snapshots are unchanged.
//!
//! `model` tracks a volume's expected contents across restarts, `load` generates and verifies I/O, and
//! `fixture` sets up the node. The tests are in the other modules.

mod backing_store;
mod fixture;
mod full_device;
mod groups;
mod kill_cycles;
mod load;
mod model;
mod reconfiguration;
mod replicas;
