//! Secrets, and the keys that protect them.

pub(crate) mod data_key;
pub(crate) mod holders;
pub(crate) mod key_ring;
pub(crate) mod master_key;
pub(crate) mod nvme;
pub(crate) mod nvme_keys;
pub(crate) mod secret;
