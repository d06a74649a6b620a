//! Rules for the cluster itself: its identity, its nodes, and the tokens that admit nodes and API clients.

pub(super) mod identity;
pub(super) mod join;
mod membership;
pub(super) mod node;
pub(super) mod token;
pub(super) mod version;
