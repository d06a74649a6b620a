//! The TLS settings of the API.

use std::sync::Arc;

use ashlar_env::net::CA_NAME_PREFIX;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

/// Returns the TLS primitives of the server and the client.
#[allow(deprecated, reason = "the provider lacks post-quantum key exchange, as in the peer transport")]
pub fn crypto_provider() -> Arc<rustls::crypto::CryptoProvider> {
    rustls::crypto::ring::default_provider().into()
}

/// Returns the settings of a client that trusts `roots`, in DER encoding.
///
/// A client that trusts only CAs of clusters offers only Ed25519 signatures. A node then presents its certificate
/// from the cluster's CA, even if it has an operator's certificate for the same name.
pub fn client_config(roots: &[&[u8]]) -> TlsConfig {
    let mut provider = Arc::unwrap_or_clone(crypto_provider());
    let schemes = provider.signature_verification_algorithms.mapping;
    if roots.iter().all(|der| cluster_id(der).is_some())
        && let Some(ed25519) = schemes.iter().find(|(scheme, _)| *scheme == rustls::SignatureScheme::ED25519)
    {
        provider.signature_verification_algorithms.mapping = std::slice::from_ref(ed25519);
    }
    let roots: Vec<_> = roots.iter().map(|der| Certificate::from_der(der).to_owned()).collect();
    TlsConfig::builder()
        .unversioned_rustls_crypto_provider(provider.into())
        .root_certs(RootCerts::new_with_certs(&roots))
        .build()
}

/// Returns the id of the cluster that a certificate names, in hexadecimal. Verifies nothing.
pub(crate) fn cluster_id(der: &[u8]) -> Option<&[u8]> {
    const ID_DIGITS: usize = 32;
    der.windows(CA_NAME_PREFIX.len() + ID_DIGITS)
        .find_map(|name| name.strip_prefix(CA_NAME_PREFIX.as_bytes()))
}
