//! Validated names.

pub(crate) mod labels;
pub(super) mod object;
pub(super) mod snapshot;
