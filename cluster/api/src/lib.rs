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

/// Returns the TLS primitives of the server and the client.
#[allow(deprecated, reason = "the provider lacks post-quantum key exchange, as in the peer transport")]
fn crypto_provider() -> std::sync::Arc<rustls::crypto::CryptoProvider> {
    rustls::crypto::ring::default_provider().into()
}
