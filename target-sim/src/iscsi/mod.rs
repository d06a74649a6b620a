//! An iSCSI initiator.

pub mod host;
mod session;

/// What the hosts log in to.
pub const TARGET: &str = "iqn.2026-11.io.ashlar:simulated";
pub const PORT: u16 = 3260;
