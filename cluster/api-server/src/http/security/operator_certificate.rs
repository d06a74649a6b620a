//! The certificate that `api.certificate_file` and `api.key_file` name.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ashlar_api::{Finding, codes};
use ashlar_state::format_utc;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, RootCertStore};

use super::served::Served;
use ashlar_client::credentials::read;

/// The remaining validity below which the node warns.
const WARNING_MS: u64 = 14 * 86_400_000;

/// Follows the two files. A problem with them never stops the node, and never displaces a loaded certificate.
pub struct OperatorCertificate {
    chain_file: PathBuf,
    key_file: PathBuf,
    current: Option<Arc<Served>>,
}

impl OperatorCertificate {
    /// Does no I/O.
    pub fn new((chain_file, key_file): (PathBuf, PathBuf)) -> Self {
        Self { chain_file, key_file, current: None }
    }

    /// Reads the files, and returns the latest certificate that was valid, and a finding about `node`. Blocks.
    pub fn reload(&mut self, node: &str, now_ms: u64) -> (Option<Arc<Served>>, Option<Finding>) {
        let file = self.chain_file.display();
        let problem = |cause: String| Finding::new(&codes::security::CERTIFICATE_FILE_PROBLEM, node, cause);
        let finding = match self.load(now_ms) {
            Ok(served) => {
                let expires = format_utc(served.expires_at_ms);
                if self.current.as_ref().is_none_or(|current| current.chain != served.chain) {
                    tracing::info!(%file, expires, "loaded the API's certificate");
                }
                let is_expiring = served.expires_at_ms.saturating_sub(now_ms) < WARNING_MS;
                self.current = Some(served);
                is_expiring.then(|| {
                    problem(format!("The certificate in {file} on node {node} expires at {expires}."))
                })
            }
            Err(error) => {
                let other = if self.current.is_some() { "the previous one" } else { "the cluster's own" };
                let cause =
                    format!("Node {node} cannot use the certificate in {file}. The API presents {other}.");
                Some(problem(cause).detail(error))
            }
        };
        (self.current.clone(), finding)
    }

    fn load(&self, now_ms: u64) -> io::Result<Arc<Served>> {
        let read = |path: &Path| {
            read(path).map_err(|error| io::Error::other(format!("cannot read {}: {error}", path.display())))
        };
        let served = Served::parse(&read(&self.chain_file)?, &read(&self.key_file)?)?;
        if served.expires_at_ms <= now_ms {
            return Err(io::Error::other(format!("it expired at {}", format_utc(served.expires_at_ms))));
        }
        verify(&served.chain, now_ms)
            .map_err(|error| io::Error::other(format!("the chain is not valid ({error})")))?;
        Ok(served)
    }
}

/// Verifies dates, purpose and signatures up to the last certificate. Only clients know which roots they trust.
fn verify(chain: &[CertificateDer<'static>], now_ms: u64) -> Result<(), rustls::Error> {
    let (leaf, issuers) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(issuers.last().cloned());
    let now = UnixTime::since_unix_epoch(Duration::from_millis(now_ms));
    let algorithms = ashlar_client::tls::crypto_provider().signature_verification_algorithms.all;
    match verify_server_cert_signed_by_trust_anchor(
        &ParsedCertificate::try_from(leaf)?,
        &roots,
        issuers,
        now,
        algorithms,
    ) {
        Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) if issuers.is_empty() => {
            Ok(())
        }
        result => result,
    }
}
