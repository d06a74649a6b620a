//! Keys, certificates and tokens.

pub(super) mod certificates;
pub(super) mod monitor;
