//! The secrets of groups and hosts, and the actions that rewrap them.

pub(crate) mod data_key;
pub(crate) mod holders;
pub(crate) mod master_key;
pub(crate) mod nvme;
