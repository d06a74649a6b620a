//! The NVMe keys of a machine, as files in one directory.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use ashlar_state::{DhchapSecret, NvmeKey, TlsSecret};

use crate::{Error, ErrorKind, Result};

/// The file with the DH-HMAC-CHAP key of the host.
pub const HOST_KEY_FILE: &str = "dhchap.key";
/// The file with the DH-HMAC-CHAP key of the controller.
pub const CONTROLLER_KEY_FILE: &str = "dhchap-ctrl.key";
/// The file with the pre-shared key for TLS.
pub const TLS_KEY_FILE: &str = "tls.key";

/// An upper bound on the size of a key file.
const FILE_BYTES_MAX: u64 = 1024;

/// The keys with which a machine connects over NVMe/TCP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostKeys {
    /// The key that authenticates the host.
    pub dhchap: Option<DhchapSecret>,
    /// The key that authenticates the controller.
    pub controller: Option<DhchapSecret>,
    /// The pre-shared key for TLS.
    pub tls: Option<TlsSecret>,
}

impl HostKeys {
    /// Returns true if the machine neither authenticates nor encrypts.
    pub fn is_empty(&self) -> bool {
        self.dhchap.is_none() && self.tls.is_none()
    }
}

/// A directory with key files. It is read at each use, so that a rotation needs no restart.
#[derive(Clone, Debug)]
pub struct KeyDirectory {
    /// The directory.
    pub path: PathBuf,
    /// Whether a directory without keys is an error.
    pub is_required: bool,
}

impl KeyDirectory {
    /// Reads the keys. An unreadable or invalid file is an error, never a missing key.
    pub fn read(&self) -> Result<HostKeys> {
        let keys = HostKeys {
            dhchap: read_if_present(&self.path.join(HOST_KEY_FILE))?,
            controller: read_if_present(&self.path.join(CONTROLLER_KEY_FILE))?,
            tls: read_if_present(&self.path.join(TLS_KEY_FILE))?,
        };
        let cause = if keys.controller.is_some() && keys.dhchap.is_none() {
            format!("it has {CONTROLLER_KEY_FILE}, but no {HOST_KEY_FILE}")
        } else if keys.is_empty() && self.is_required {
            format!("it has neither {HOST_KEY_FILE} nor {TLS_KEY_FILE}")
        } else {
            return Ok(keys);
        };
        Err(Error::new(ErrorKind::Invalid, format!("read the keys in {}", self.path.display()), cause))
    }

    /// Adds the keys whose files do not exist. An existing file may be newer, after a rotation.
    pub fn add(&self, keys: &HostKeys) -> Result<()> {
        let files = [
            (HOST_KEY_FILE, keys.dhchap.as_ref().map(NvmeKey::expose)),
            (CONTROLLER_KEY_FILE, keys.controller.as_ref().map(NvmeKey::expose)),
            (TLS_KEY_FILE, keys.tls.as_ref().map(NvmeKey::expose)),
        ];
        let mut present = files.into_iter().filter_map(|(name, text)| Some((name, text?)));
        present.try_for_each(|(name, text)| create_secret(&self.path, name, &text))
    }
}

/// Creates a file that only its owner can read, atomically and durably, unless it exists.
pub(crate) fn create_secret(directory: &Path, name: &str, text: &str) -> Result<()> {
    let path = directory.join(name);
    let temporary = directory.join(format!("{name}.new"));
    let create = || {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let directory = File::open(directory)?;
        directory.lock()?;
        if path.try_exists()? {
            return Ok(());
        }
        let mut file =
            File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        writeln!(file, "{text}")?;
        file.sync_all()?;
        fs::rename(&temporary, &path)?;
        directory.sync_all()
    };
    create().map_err(|error| Error::io("create", &path, error))
}

fn read_if_present<K: NvmeKey>(path: &Path) -> Result<Option<K>> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        _ => read_key(File::open(path), &path.to_string_lossy()).map(Some),
    }
}

/// Reads one key from the source `name`. Errors never quote its contents.
pub fn read_key<K: NvmeKey>(opened: io::Result<impl Read>, name: &str) -> Result<K> {
    let request = format!("read a key from {name}");
    let mut text = String::new();
    let read = opened.and_then(|source| source.take(FILE_BYTES_MAX).read_to_string(&mut text));
    read.map_err(|error| Error::new(ErrorKind::Failed, &request, error))?;
    K::parse(&text).map_err(|cause| Error::new(ErrorKind::Invalid, request, cause))
}
