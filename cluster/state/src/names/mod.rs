//! Validated names.

pub(super) mod class;
pub(crate) mod labels;
pub(super) mod object;
pub(super) mod project;
pub(super) mod snapshot;
