//! Shared groups, whose replicas are on several nodes: their placement, their owner, and changes of their
//! replication. `docs/design/cluster-state.md` has the safety arguments.

pub(super) mod conversion;
pub(super) mod dependencies;
pub(super) mod domain;
pub(super) mod members;
mod ownership;
pub(super) mod placement;
mod replication;
mod shards;
pub(super) mod usage;
