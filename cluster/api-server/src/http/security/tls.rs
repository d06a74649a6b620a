//! TLS for the API: chooses a certificate for each client.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ashlar_control::service::{ControlHandle, Lifetime};
use rustls::SignatureScheme;
use rustls::server::Acceptor;
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::browser_certificate::BrowserCertificate;
use super::cluster_certificate::{ClusterCertificate, local_node_name};
use super::operator_certificate::OperatorCertificate;
use super::served::Served;
use crate::http::healing::now_ms;

/// The first byte that a TLS client sends (RFC 8446, section 5.1). No HTTP request starts with it.
pub const HANDSHAKE_RECORD: u8 = 22;
/// Interval between checks of the operator's files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// The settings for a server's certificates.
#[derive(Debug, Clone, Default)]
pub struct CertificateOptions {
    /// The lifetime of those from the cluster's CA.
    pub lifetime: Lifetime,
    /// The files with an operator's certificate chain and with its key.
    pub files: Option<(PathBuf, PathBuf)>,
}

/// The server side of TLS handshakes.
pub struct Tls {
    cluster: ClusterCertificate,
    operator: Mutex<Option<Arc<Served>>>,
    browser: Arc<tokio::sync::Mutex<BrowserCertificate>>,
}

impl Tls {
    /// Creates a server for the host names `names` and `localhost`, and spawns the tasks that renew its certificates.
    pub fn start(
        control: &ControlHandle,
        names: &Arc<[String]>,
        listen: IpAddr,
        options: CertificateOptions,
        data_directory: &Path,
    ) -> Arc<Self> {
        let this = Arc::new(Self {
            cluster: ClusterCertificate::new(
                control.clone(),
                Arc::clone(names),
                listen,
                options.lifetime,
                data_directory,
            ),
            operator: Mutex::default(),
            browser: Arc::new(BrowserCertificate::new(data_directory, Arc::clone(names)).into()),
        });
        let task = Arc::clone(&this);
        tokio::spawn(async move { task.cluster.maintain().await });
        if let Some(files) = options.files {
            tokio::spawn(Arc::clone(&this).follow(OperatorCertificate::new(files), control.clone()));
        }
        this
    }

    async fn follow(self: Arc<Self>, mut files: OperatorCertificate, control: ControlHandle) {
        loop {
            let node = local_node_name(&control);
            let reloaded = spawn_blocking(move || (files.reload(&node, now_ms()), files)).await;
            let Ok(((served, finding), returned)) = reloaded else { return };
            files = returned;
            control.metrics().credentials().set_certificate(
                "operator",
                served.as_ref().map(|it| it.expires_at_ms),
                finding,
            );
            *self.operator.lock().expect("no panic while held") = served;
            tokio::time::sleep(RELOAD_INTERVAL).await;
        }
    }

    /// Performs the handshake. The caller must bound its duration; rustls bounds its size.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let address = stream.local_addr()?.ip().to_canonical();
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let name = handshake.client_hello().server_name().map_or_else(|| address.to_string(), str::to_owned);
        let supports_ca = handshake.client_hello().signature_schemes().contains(&SignatureScheme::ED25519);
        // See `ashlar_client::tls::client_config`.
        let requires_ca = handshake.client_hello().signature_schemes() == [SignatureScheme::ED25519];
        let operator = self.operator.lock().expect("no panic while held").clone();
        let served = match operator {
            Some(served) if !supports_ca || (!requires_ca && served.lists(&name)) => served,
            _ if requires_ca => self.cluster.get(address, &name).await?,
            // Other software needs only the path to the CA, and may refuse a long chain.
            _ if supports_ca => self.cluster.get(address, &name).await?.truncated(2)?,
            _ => self.browser_certificate(address).await?,
        };
        handshake.into_stream(Arc::clone(&served.config)).await
    }

    async fn browser_certificate(&self, address: IpAddr) -> io::Result<Arc<Served>> {
        // The thread owns the guard, so a disk that hangs blocks only one thread.
        let mut certificate = Arc::clone(&self.browser).lock_owned().await;
        let served = spawn_blocking(move || certificate.load(address, now_ms())).await?;
        served.ok_or_else(|| io::Error::other("there is no certificate for browsers"))
    }
}
