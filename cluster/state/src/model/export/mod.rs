//! Targets and hosts.

pub(crate) mod chap;
pub(crate) mod host;
pub(crate) mod provenance;
pub(crate) mod share;
pub(crate) mod target;
