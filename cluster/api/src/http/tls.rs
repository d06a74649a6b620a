//! TLS for the API, with certificates from the cluster's CA.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use ashlar_control::service::ControlHandle;
use ashlar_peer::PrivateKey;
use rustls::ServerConfig;
use rustls::server::NoServerSessionStorage;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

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
    acceptors: Mutex<BTreeMap<IpAddr, TlsAcceptor>>,
}

impl Tls {
    /// Creates a server for the host names `names` and `localhost`.
    pub fn new(control: ControlHandle, names: Arc<[String]>) -> Self {
        let key = PrivateKey::from_secret_bytes(random_bytes());
        Self { control, names, key, acceptors: Mutex::default() }
    }

    /// Performs the handshake. The caller must bound its duration; rustls bounds its size.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        self.acceptor(stream.local_addr()?.ip().to_canonical())?.accept(stream).await
    }

    fn acceptor(&self, address: IpAddr) -> io::Result<TlsAcceptor> {
        let mut acceptors = self.acceptors.lock().expect("no panic while held");
        if let Some(acceptor) = acceptors.get(&address) {
            return Ok(acceptor.clone());
        }
        let acceptor = TlsAcceptor::from(Arc::new(self.config(address)?));
        if acceptors.len() >= CERTIFICATES_MAX {
            acceptors.clear();
        }
        acceptors.insert(address, acceptor.clone());
        Ok(acceptor)
    }

    fn config(&self, address: IpAddr) -> io::Result<ServerConfig> {
        let state = self.control.state();
        let ca = cluster_ca(state.cluster().ok_or_else(|| io::Error::other("the cluster has no CA yet"))?)?;
        let address = address.to_string();
        let names = self.names.iter().map(String::as_str).chain(["localhost", &address]);
        let certificate = ca.issue_server(names, &self.key.public_key());
        let builder = ServerConfig::builder_with_provider(crate::crypto_provider())
            .with_safe_default_protocol_versions();
        let builder = builder.map_err(io::Error::other)?.with_no_client_auth();
        let mut config =
            builder.with_single_cert(vec![certificate.0.into()], self.key.der()).map_err(io::Error::other)?;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }
}
