//! Keys, certificates and tokens.

mod browser_certificate;
mod cluster_certificate;
pub(super) mod master_keys;
pub(super) mod nvme;
mod operator_certificate;
mod served;
pub(super) mod tls;
