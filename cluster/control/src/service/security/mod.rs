//! Keys, certificates and tokens.

pub(super) mod certificates;
pub(super) mod join_tokens;
pub(super) mod master_keys;
