//! A client's token and the certificate authority that it trusts, read from files.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use ashlar_api::TokenSecret;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// Name of the file with a node's admin token, in its data directory.
pub const TOKEN_FILE: &str = "admin.token";
/// Name of the file with the certificates of the cluster's CAs, in a node's data directory.
pub const CA_FILE: &str = "ca.pem";
/// Bytes of a token or CA file that are read. A system's bundle of CAs fits.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The contents of a file, or the reason why they are not available.
pub(crate) type Loaded<T> = Result<(PathBuf, T), String>;

/// A client's token and trusted CA.
///
/// Loading never fails. A client reports a missing part when a node asks for it, so that a script can wait
/// for a node that has not written its files yet.
#[derive(Debug, Clone)]
pub struct Credentials {
    pub(crate) token: Loaded<TokenSecret>,
    /// `None` if no CA file was specified, and there is none next to the token.
    pub(crate) ca: Option<Loaded<Vec<CertificateDer<'static>>>>,
}

impl Credentials {
    /// Reads the files that the user specified.
    ///
    /// Without `token_file`, takes the first admin token in `data_directories`. Without `ca_file`, takes the
    /// [`CA_FILE`] next to the token. A token that the user did not specify is used only with the CA next to
    /// it, so that it never reaches a node of another cluster.
    pub fn load(token_file: Option<&Path>, ca_file: Option<&Path>, data_directories: &[&Path]) -> Self {
        let specified_ca = ca_file.map(read_ca);
        let mut token = match token_file {
            Some(path) => read_token(path),
            None => find_token(data_directories),
        };
        let path = token_file.or(token.as_ref().ok().map(|(path, _)| path.as_path()));
        let adjacent = path.map(|path| path.with_file_name(CA_FILE)).filter(|path| path.exists());
        let adjacent_ca = adjacent.as_deref().map(read_ca);
        if let (None, Ok((found, _)), Some(Ok((specified, trusted)))) = (token_file, &token, &specified_ca)
            && !matches!(&adjacent_ca, Some(Ok((_, own))) if trusted.iter().all(|ca| own.contains(ca)))
        {
            let found = found.display();
            let specified = specified.display();
            token = Err(format!("{found} was not sent, because {specified} is not the CA of its cluster"));
        }
        Self { token, ca: specified_ca.or(adjacent_ca) }
    }

    /// Reads the admin token and the CA certificate of the node with this data directory.
    pub fn of_node(data_directory: &Path) -> Self {
        Self::load(Some(&data_directory.join(TOKEN_FILE)), None, &[])
    }

    /// Returns credentials without a token or CA.
    pub fn none() -> Self {
        Self { token: Err("no token was specified".into()), ca: None }
    }
}

fn find_token(data_directories: &[&Path]) -> Loaded<TokenSecret> {
    let mut errors = Vec::new();
    for directory in data_directories {
        match read_token(&directory.join(TOKEN_FILE)) {
            Ok(found) => return Ok(found),
            Err(error) => errors.push(error),
        }
    }
    Err(format!("no token was specified or found ({})", errors.join("; ")))
}

fn read_token(path: &Path) -> Loaded<TokenSecret> {
    let bytes = read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    let token = TokenSecret::parse(bytes.trim_ascii());
    let token = token.map_err(|error| format!("{} contains no token: {error}", path.display()))?;
    Ok((path.to_owned(), token))
}

fn read_ca(path: &Path) -> Loaded<Vec<CertificateDer<'static>>> {
    let bytes = read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    match CertificateDer::pem_slice_iter(&bytes).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok((path.to_owned(), certificates)),
        _ => Err(format!("{} contains no certificate in PEM format", path.display())),
    }
}

/// Reads at most 1 MiB of a file with a token, a key or certificates.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}
