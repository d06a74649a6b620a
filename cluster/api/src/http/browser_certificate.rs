//! The certificate for web browsers, which can verify neither an Ed25519 key nor a signature of the cluster's CA.
//!
//! It is stored in a file, so that a browser's trust in it survives restarts and an administrator can replace it.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer};

use super::keyring::{pem, write_atomically};
use super::tls::server_config;
use crate::credentials::read;

/// Name of the file with the certificate chain and its key, in a node's data directory.
const FILE: &str = "console.pem";

/// The certificate of one node.
pub struct BrowserCertificate {
    path: PathBuf,
    names: Arc<[String]>,
    /// The last certificate that was loaded or generated.
    current: Option<Arc<ServerConfig>>,
    /// Whether the last attempt failed. Clients need no token to cause attempts, so only the first is logged.
    is_failing: bool,
}

impl BrowserCertificate {
    /// Does no I/O. A generated certificate lists the host names `names`.
    pub fn new(data_directory: &Path, names: Arc<[String]>) -> Self {
        Self { path: data_directory.join(FILE), names, current: None, is_failing: false }
    }

    /// Reads the file, or creates it with a certificate for `address`. If the file is unusable, returns the
    /// previous certificate, if any. Blocks.
    pub fn load(&mut self, address: IpAddr) -> Option<Arc<ServerConfig>> {
        let result = self.update(address);
        if let Err(error) = &result
            && !self.is_failing
        {
            tracing::warn!(file = %self.path.display(), %error, "cannot use the certificate file for browsers");
        }
        self.is_failing = result.is_err();
        self.current.clone()
    }

    fn update(&mut self, address: IpAddr) -> io::Result<()> {
        match read(&self.path) {
            Ok(text) => self.current = Some(parse(&text)?),
            // If the file cannot be written, each connection must still get the same certificate.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let text = generate(&self.names, address).map_err(io::Error::other)?;
                let written = write_atomically(&self.path, 0o600, &text);
                if written.is_ok() || self.current.is_none() {
                    self.current = Some(parse(text.as_bytes())?);
                }
                written.map_err(|error| io::Error::other(error.cause))?;
                tracing::info!(file = %self.path.display(), "generated a certificate for browsers");
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

fn parse(text: &[u8]) -> io::Result<Arc<ServerConfig>> {
    let chain = CertificateDer::pem_slice_iter(text).collect::<Result<Vec<_>, _>>();
    // The parser's errors may quote the key.
    let (Ok(chain), Ok(key)) = (chain, PrivateKeyDer::from_pem_slice(text)) else {
        return Err(io::Error::other("it must contain a certificate chain and its key in PEM format"));
    };
    server_config(chain, key)
}

/// Returns a self-signed P-256 certificate and its key in PEM format. It is no CA, so a browser that trusts it
/// does not let the node impersonate other sites.
fn generate(names: &[String], address: IpAddr) -> Result<String, rcgen::Error> {
    let names = names
        .iter()
        .filter(|name| name.parse::<IpAddr>().is_ok() || DnsName::try_from(name.as_str()).is_ok());
    let names: Vec<String> = names.cloned().chain([address.to_string()]).collect();
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, format!("Ashlar console on {address}"));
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

    const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn open(directory: &Path) -> BrowserCertificate {
        BrowserCertificate::new(directory, vec!["rack1".to_owned(), "not a name".to_owned()].into())
    }

    #[test]
    fn the_file_is_private_and_never_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let (path, mut certificate) = (directory.path().join(FILE), open(directory.path()));
        let first = certificate.load(ADDRESS).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let text = fs::read(&path).unwrap();
        assert!(open(directory.path()).load(ADDRESS).is_some());
        assert_eq!(fs::read(&path).unwrap(), text);

        fs::write(&path, "truncated").unwrap();
        assert!(Arc::ptr_eq(&certificate.load(ADDRESS).unwrap(), &first));
        assert!(open(directory.path()).load(ADDRESS).is_none());
        assert_eq!(fs::read(&path).unwrap(), b"truncated");
    }

    #[test]
    fn an_unwritable_directory_gives_a_stable_certificate() {
        let directory = tempfile::tempdir().unwrap();
        let mut certificate = open(&directory.path().join("missing"));
        let first = certificate.load(ADDRESS).unwrap();
        assert!(Arc::ptr_eq(&certificate.load(ADDRESS).unwrap(), &first));
    }
}
