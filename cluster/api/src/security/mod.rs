//! Keys and credentials.

pub(super) mod master_keys;
pub(super) mod nvme;
pub(super) mod projects;
pub(super) mod rotation;
