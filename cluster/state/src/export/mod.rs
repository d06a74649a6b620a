//! Rules for how volumes are exported: targets, hosts, authentication and paths.

pub(super) mod ana;
pub(super) mod chap;
mod gateway;
pub(super) mod host;
pub(super) mod port;
pub(super) mod target;
