//! Validated names.

pub(super) mod object;
pub(super) mod snapshot;
