//! Proposals, and the work that they leave for a node: intents and tombstones.

pub(crate) mod proposal;
pub(crate) mod queue;
pub(crate) mod routing;
pub(crate) mod tombstone;
