//! Secrets, and the keys that protect them.

pub(crate) mod key_ring;
pub(crate) mod keys;
pub(crate) mod nvme_keys;
pub(crate) mod value;
