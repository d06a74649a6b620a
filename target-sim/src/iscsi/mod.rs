//! An iSCSI initiator.

pub mod host;
mod session;

/// The IQN of the simulated target.
pub const TARGET: &str = "iqn.2026-11.io.ashlar:simulated";
pub const PORT: u16 = 3260;
