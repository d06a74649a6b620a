//! Keys, certificates and tokens.

pub(super) mod api_issuer;
mod browser_certificate;
mod cluster_certificate;
pub(super) mod master_keys;
pub(super) mod nvme;
mod operator_certificate;
pub(super) mod projects;
pub(super) mod rotation;
mod served;
pub(super) mod tenant;
pub(super) mod tls;
