//! Keys, certificates and tokens.

mod browser_certificate;
mod cluster_certificate;
pub(super) mod master_keys;
mod operator_certificate;
mod served;
pub(super) mod tls;
