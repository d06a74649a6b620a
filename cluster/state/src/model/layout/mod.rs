//! The layout of a group: the nodes of its replicas and shards, their failure domains, and its usage.

pub(crate) mod dependencies;
pub(crate) mod domain;
pub(crate) mod moves;
pub(crate) mod shards;
pub(crate) mod stores;
pub(crate) mod usage;
