//! TLS for the API, with certificates from the cluster's CA, and a separate one for web browsers.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};

use ashlar_control::service::ControlHandle;
use ashlar_peer::PrivateKey;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{Acceptor, NoServerSessionStorage};
use rustls::{ServerConfig, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::browser_certificate::BrowserCertificate;
use super::keyring::{cluster_ca, random_bytes};

/// The first byte that a TLS client sends (RFC 8446, section 5.1). No HTTP request starts with it.
pub const HANDSHAKE_RECORD: u8 = 22;
/// Maximum number of cached certificates. A wildcard listener is reachable on all of 127.0.0.0/8.
const CERTIFICATES_MAX: usize = 64;

/// The server side of TLS handshakes.
///
/// Each local address gets a certificate when a client first connects to it. A wildcard listener is therefore
/// valid on every address of the machine, including those that are assigned later.
pub struct Tls {
    control: ControlHandle,
    names: Arc<[String]>,
    /// Exists only in this process's memory.
    key: PrivateKey,
    configs: Mutex<BTreeMap<IpAddr, Arc<ServerConfig>>>,
    browser: Arc<tokio::sync::Mutex<BrowserCertificate>>,
}

impl Tls {
    /// Creates a server for the host names `names` and `localhost`.
    pub fn new(control: ControlHandle, names: Arc<[String]>, data_directory: &Path) -> Self {
        let key = PrivateKey::from_secret_bytes(random_bytes());
        let browser = BrowserCertificate::new(data_directory, Arc::clone(&names));
        Self { control, names, key, configs: Mutex::default(), browser: Arc::new(browser.into()) }
    }

    /// Performs the handshake. The caller must bound its duration; rustls bounds its size.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let address = stream.local_addr()?.ip().to_canonical();
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let supports_ca = handshake.client_hello().signature_schemes().contains(&SignatureScheme::ED25519);
        let config =
            if supports_ca { self.cached_config(address)? } else { self.browser_config(address).await? };
        handshake.into_stream(config).await
    }

    async fn browser_config(&self, address: IpAddr) -> io::Result<Arc<ServerConfig>> {
        // The thread owns the guard, so a disk that hangs blocks only one thread.
        let mut certificate = Arc::clone(&self.browser).lock_owned().await;
        let config = tokio::task::spawn_blocking(move || certificate.load(address)).await?;
        config.ok_or_else(|| io::Error::other("there is no certificate for browsers"))
    }

    fn cached_config(&self, address: IpAddr) -> io::Result<Arc<ServerConfig>> {
        let mut configs = self.configs.lock().expect("no panic while held");
        if let Some(config) = configs.get(&address) {
            return Ok(Arc::clone(config));
        }
        let config = self.config(address)?;
        if configs.len() >= CERTIFICATES_MAX {
            configs.clear();
        }
        configs.insert(address, Arc::clone(&config));
        Ok(config)
    }

    fn config(&self, address: IpAddr) -> io::Result<Arc<ServerConfig>> {
        let state = self.control.state();
        let ca = cluster_ca(state.cluster().ok_or_else(|| io::Error::other("the cluster has no CA yet"))?)?;
        let address = address.to_string();
        let names = self.names.iter().map(String::as_str).chain(["localhost", &address]);
        let certificate = ca.issue_server(names, &self.key.public_key());
        server_config(vec![certificate.0.into()], self.key.der())
    }
}

/// Returns the settings of a server that presents `chain`. Fails if `key` does not belong to it.
pub fn server_config(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> io::Result<Arc<ServerConfig>> {
    let builder =
        ServerConfig::builder_with_provider(crate::crypto_provider()).with_safe_default_protocol_versions();
    let builder = builder.map_err(io::Error::other)?.with_no_client_auth();
    let mut config = builder.with_single_cert(chain, key).map_err(io::Error::other)?;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}
