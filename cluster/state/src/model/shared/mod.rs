//! The parts of a group whose replicas are on several nodes.

pub(crate) mod dependencies;
pub(crate) mod domain;
pub(crate) mod members;
pub(crate) mod shards;
pub(crate) mod usage;
