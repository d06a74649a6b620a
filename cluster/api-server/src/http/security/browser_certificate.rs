//! The certificate for web browsers, which can verify neither an Ed25519 key nor a signature of the cluster's CA.
//!
//! It is stored in a file, so that a browser's trust in it survives restarts and an administrator can replace it.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair};
use rustls::pki_types::DnsName;

use super::served::Served;
use crate::http::keyring::{pem, write_atomically};
use ashlar_client::credentials::read;

/// Name of the file with the certificate chain and its key, in a node's data directory.
const FILE: &str = "console.pem";
/// The start of the common name of a generated certificate. No other certificate is ever replaced.
const NAME_PREFIX: &str = "Ashlar console on ";
const DAY_MS: u64 = 86_400_000;
/// Long, because a browser asks its user again after each renewal. Browsers accept up to 398 days.
const LIFETIME_MS: u64 = 396 * DAY_MS;
/// The remaining validity at which a generated certificate is replaced.
const RENEWAL_MS: u64 = 30 * DAY_MS;

/// The certificate of one node.
pub struct BrowserCertificate {
    path: PathBuf,
    names: Arc<[String]>,
    /// The last certificate that was loaded or generated.
    current: Option<Arc<Served>>,
    /// Whether the last attempt failed. Clients need no token to cause attempts, so only the first is logged.
    is_failing: bool,
}

impl BrowserCertificate {
    /// Does no I/O. A generated certificate lists the host names `names`.
    pub fn new(data_directory: &Path, names: Arc<[String]>) -> Self {
        Self { path: data_directory.join(FILE), names, current: None, is_failing: false }
    }

    /// Reads the file, or creates or renews it with a certificate for `address`. If the file is unusable, returns the
    /// previous certificate, if any. Blocks.
    pub fn load(&mut self, address: IpAddr, now_ms: u64) -> Option<Arc<Served>> {
        let result = self.update(address, now_ms);
        if let Err(error) = &result
            && !self.is_failing
        {
            tracing::warn!(file = %self.path.display(), %error, "cannot use the certificate file for browsers");
        }
        self.is_failing = result.is_err();
        self.current.clone()
    }

    fn update(&mut self, address: IpAddr, now_ms: u64) -> io::Result<()> {
        match read(&self.path) {
            Ok(text) => {
                let stored = Served::parse(&text, &text)?;
                if !is_due(&stored, now_ms) {
                    self.current = Some(stored);
                    return Ok(());
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        let text = generate(&self.names, address, now_ms).map_err(io::Error::other)?;
        let written = write_atomically(&self.path, 0o600, &text);
        // If the file cannot be written, each connection must still get the same certificate.
        if written.is_ok() || self.current.as_ref().is_none_or(|current| is_due(current, now_ms)) {
            self.current = Some(Served::parse(text.as_bytes(), text.as_bytes())?);
        }
        written.map_err(|error| io::Error::other(error.cause))?;
        tracing::info!(file = %self.path.display(), "generated a certificate for browsers");
        Ok(())
    }
}

/// Returns true for a generated certificate that expires soon, or that a wrong clock has dated.
fn is_due(served: &Served, now_ms: u64) -> bool {
    served.chain[0].windows(NAME_PREFIX.len()).any(|bytes| bytes == NAME_PREFIX.as_bytes())
        && !(RENEWAL_MS..=LIFETIME_MS + DAY_MS).contains(&served.expires_at_ms.saturating_sub(now_ms))
}

/// Returns a self-signed P-256 certificate and its key in PEM format. It is no CA, so a browser that trusts it
/// does not let the node impersonate other sites.
fn generate(names: &[String], address: IpAddr, now_ms: u64) -> Result<String, rcgen::Error> {
    let names = names
        .iter()
        .filter(|name| name.parse::<IpAddr>().is_ok() || DnsName::try_from(name.as_str()).is_ok());
    let names: Vec<String> = names.cloned().chain([address.to_string()]).collect();
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, format!("{NAME_PREFIX}{address}"));
    let date = |time_ms: u64| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(time_ms / 1000);
    (params.not_before, params.not_after) = (date(now_ms.saturating_sub(DAY_MS)), date(now_ms + LIFETIME_MS));
    params.is_ca = IsCa::ExplicitNoCa;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = params.self_signed(&key)?;
    Ok([pem("CERTIFICATE", certificate.der()), pem("PRIVATE KEY", key.serialized_der())].concat())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::net::Ipv4Addr;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    const NOW_MS: u64 = 20_000 * DAY_MS;
    const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn open(directory: &Path) -> BrowserCertificate {
        BrowserCertificate::new(directory, vec!["rack1".to_owned(), "not a name".to_owned()].into())
    }

    #[test]
    fn the_file_is_private_and_never_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let (path, mut certificate) = (directory.path().join(FILE), open(directory.path()));
        let first = certificate.load(ADDRESS, NOW_MS).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let text = fs::read(&path).unwrap();
        assert!(open(directory.path()).load(ADDRESS, NOW_MS).is_some());
        assert_eq!(fs::read(&path).unwrap(), text);

        fs::write(&path, "truncated").unwrap();
        assert!(Arc::ptr_eq(&certificate.load(ADDRESS, NOW_MS).unwrap(), &first));
        assert!(open(directory.path()).load(ADDRESS, NOW_MS).is_none());
        assert_eq!(fs::read(&path).unwrap(), b"truncated");
    }

    #[test]
    fn only_a_generated_certificate_is_renewed() {
        let directory = tempfile::tempdir().unwrap();
        let expiry_on = |day: u64| {
            (open(directory.path()).load(ADDRESS, NOW_MS + day * DAY_MS).unwrap().expires_at_ms - NOW_MS)
                / DAY_MS
        };
        assert_eq!([0, 366, 367, 368, 5000, 1].map(expiry_on), [396, 396, 763, 763, 5396, 397]);

        let key = KeyPair::generate().unwrap();
        let own = CertificateParams::default().self_signed(&key).unwrap();
        let text = [pem("CERTIFICATE", own.der()), pem("PRIVATE KEY", key.serialized_der())].concat();
        fs::write(directory.path().join(FILE), text).unwrap();
        assert_eq!(open(directory.path()).load(ADDRESS, NOW_MS).unwrap().chain[0], *own.der());
    }

    #[test]
    fn an_unwritable_directory_gives_a_stable_certificate() {
        let directory = tempfile::tempdir().unwrap();
        let mut certificate = open(&directory.path().join("missing"));
        let first = certificate.load(ADDRESS, NOW_MS).unwrap();
        assert!(Arc::ptr_eq(&certificate.load(ADDRESS, NOW_MS).unwrap(), &first));
    }
}
