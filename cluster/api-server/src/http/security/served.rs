//! A certificate chain with its key, ready for handshakes.

use std::io;
use std::sync::Arc;

use ashlar_peer::Certificate;
use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{NoServerSessionStorage, ParsedCertificate};

/// A chain whose first certificate belongs to the key.
pub struct Served {
    pub config: Arc<ServerConfig>,
    pub chain: Vec<CertificateDer<'static>>,
    /// The earliest expiry in the chain, in milliseconds since 1970.
    pub expires_at_ms: u64,
    key: PrivateKeyDer<'static>,
}

impl Served {
    pub fn new(chain: Vec<CertificateDer<'static>>, key: PrivateKeyDer<'static>) -> io::Result<Arc<Self>> {
        let expiries = chain.iter().filter_map(|der| Certificate(der.to_vec()).expires_at_ms());
        let expires_at_ms =
            expiries.min().ok_or_else(|| io::Error::other("there is no X.509 v3 certificate"))?;
        let builder = ServerConfig::builder_with_provider(ashlar_client::tls::crypto_provider())
            .with_safe_default_protocol_versions();
        let builder = builder.map_err(io::Error::other)?.with_no_client_auth();
        let mut config =
            builder.with_single_cert(chain.clone(), key.clone_key()).map_err(|error| match error {
                rustls::Error::InconsistentKeys(_) => {
                    io::Error::other("the key does not belong to the first certificate")
                }
                other => io::Error::other(other),
            })?;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Arc::new(Self { config: Arc::new(config), chain, expires_at_ms, key }))
    }

    /// Returns the same chain with at most `count` certificates.
    pub fn truncated(self: Arc<Self>, count: usize) -> io::Result<Arc<Self>> {
        if self.chain.len() <= count {
            return Ok(self);
        }
        Self::new(self.chain[..count].to_vec(), self.key.clone_key())
    }

    /// Parses two texts in PEM format, which may be the same.
    pub fn parse(chain: &[u8], key: &[u8]) -> io::Result<Arc<Self>> {
        let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<Vec<_>, _>>();
        // The parser's errors may quote the key.
        let (Ok(chain), Ok(key)) = (chain, PrivateKeyDer::from_pem_slice(key)) else {
            return Err(io::Error::other(
                "a certificate chain and its unencrypted key in PEM format are required",
            ));
        };
        Self::new(chain, key)
    }

    /// Returns true if the certificate is valid for a host name or an IP address.
    pub fn lists(&self, name: &str) -> bool {
        let parsed = ParsedCertificate::try_from(&self.chain[0]).ok().zip(ServerName::try_from(name).ok());
        parsed.is_some_and(|(certificate, name)| verify_server_name(&certificate, &name).is_ok())
    }
}
