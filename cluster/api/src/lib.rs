//! The HTTP API of a node, as an adapter around the control plane, and its client.
//!
//! | Module | Contents |
//! |---|---|
//! | [`http`] | the server: `/v1`, `/healthz`, `/readyz`, `/metrics` |
//! | [`client`] | a blocking client of `/v1` for the command line |
//! | [`connect_help`] | the commands that connect a host to a target |
//! | [`credentials`] | the token and CA files that the client reads |

pub mod client;
pub mod connect_help;
pub mod credentials;
pub mod http;
mod timeout;

use ureq::tls::{Certificate, RootCerts, TlsConfig};

/// The cause in the response to an expired token.
const TOKEN_EXPIRED: &str = "the token has expired";

/// Returns the TLS primitives of the server and the client.
#[allow(deprecated, reason = "the provider lacks post-quantum key exchange, as in the peer transport")]
fn crypto_provider() -> std::sync::Arc<rustls::crypto::CryptoProvider> {
    rustls::crypto::ring::default_provider().into()
}

/// Returns the settings of a client that trusts `roots`, in DER encoding.
///
/// A client that trusts only CAs of clusters offers only Ed25519 signatures. A node then presents its certificate
/// from the cluster's CA, even if it has an operator's certificate for the same name.
fn client_tls(roots: &[&[u8]]) -> TlsConfig {
    let mut provider = std::sync::Arc::unwrap_or_clone(crypto_provider());
    let schemes = provider.signature_verification_algorithms.mapping;
    if roots.iter().all(|der| ashlar_peer::Certificate(der.to_vec()).names_cluster_ca())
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
