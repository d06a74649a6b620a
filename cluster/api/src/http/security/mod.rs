//! Keys, certificates and tokens.

mod browser_certificate;
mod cluster_certificate;
mod operator_certificate;
mod served;
pub(super) mod tls;
