//! Crash tests of log-structured volumes that kill a real process. Afterwards every acknowledged write is
//! present, every other write is atomic per 4 KiB block, and snapshots are unchanged.
//!
//! `ledger` tracks a volume's expected contents across restarts, `load` generates and verifies I/O, `cycles`
//! kills the node, `changes` changes devices and policies under load, `full` runs out of space, `groups` runs
//! several groups on several reactors, and `backing` fills the file system under devices and grows them.

mod backing_store;
mod fixture;
mod full_device;
mod groups;
mod kill_cycles;
mod load;
mod model;
mod random;
mod reconfiguration;
mod replicas;
