//! Changes in a cluster, where the node that proposes an action is not always the one that must perform it.
//!
//! An action that needs the data plane is first stored as an intent of the responsible node. That node
//! performs it and proposes the result. Data that must be deleted is recorded as a tombstone.
//! `docs/design/cluster-state.md` has the safety arguments.

pub(super) mod proposal;
pub(super) mod queue;
pub(super) mod routing;
pub(super) mod tombstone;
