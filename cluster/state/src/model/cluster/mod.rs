//! The cluster itself: its identity, its nodes, and the tokens that admit nodes and API clients.

pub(crate) mod description;
pub(crate) mod identity;
pub(crate) mod join;
pub(crate) mod node;
pub(crate) mod project;
pub(crate) mod recovery;
pub(crate) mod rotation;
pub(crate) mod token;
pub(crate) mod version;
