//! Keys and credentials.

pub(super) mod master_key;
pub(super) mod nvme_keys;
pub(super) mod project;
pub(super) mod rotation;
pub(super) mod template;
