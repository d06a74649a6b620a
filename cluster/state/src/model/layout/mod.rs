//! The layout of a group: the nodes of its replicas and shards, their failure domains, and its usage.

pub(crate) mod dependencies;
pub(crate) mod domain;
pub(crate) mod holders;
pub(crate) mod shards;
pub(crate) mod spares;
pub(crate) mod usage;
