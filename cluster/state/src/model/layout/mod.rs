//! The layout of a group: the stores of its replicas and shards, their failure domains, and its usage.

pub(crate) mod dependencies;
pub(crate) mod domain;
pub(crate) mod group;
pub(crate) mod moves;
pub(crate) mod stores;
pub(crate) mod usage;
