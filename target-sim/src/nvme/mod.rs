//! An NVMe/TCP host.

pub mod host;
mod queue;

/// The NQN of the simulated subsystem.
pub const SUBSYSTEM: &str = "nqn.2026-11.io.ashlar:simulated";
pub const PORT: u16 = 4420;
