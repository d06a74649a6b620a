//! Access to a bucket or a directory: bounded reads, compare-and-swap, and the bandwidth limit.

use std::fs::{File, Permissions};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ashlar_state::BackupLocation;
use futures_util::TryStreamExt;
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    ClientOptions, GetResultPayload, ObjectStore, ObjectStoreExt, PutMode, RetryConfig, UpdateVersion,
};
use tokio::time::Instant;

use crate::{Error, Result, blocking};

/// Allows for the concurrent packs of a job at 150 KiB/s in total.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
const SWAP_ATTEMPTS: u32 = 3;

/// An object as it was read.
pub(crate) struct Version {
    pub bytes: Vec<u8>,
    e_tag: Option<String>,
}

/// What the directory of a store is known to contain.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contents {
    Repository,
    /// No repository yet. Any files are those of other programs.
    Unknown,
}

pub(crate) struct Store {
    objects: Arc<dyn ObjectStore>,
    /// The root, if the store is a directory.
    directory: Option<PathBuf>,
    bytes_per_second: Option<u64>,
    /// When the bandwidth that was granted so far is used up.
    busy_until: Mutex<Instant>,
}

impl Store {
    pub fn new(objects: Arc<dyn ObjectStore>, bytes_per_second: Option<u64>) -> Self {
        Self { objects, directory: None, bytes_per_second, busy_until: Mutex::new(Instant::now()) }
    }

    /// Prepares access to `location`. Blocks, because it reads the system's certificates or the directory.
    pub fn connect(location: &BackupLocation, create: bool) -> Result<Self> {
        location.check()?;
        let Some(directory) = location.url.strip_prefix("file://") else {
            return Ok(Self::new(bucket(location)?, location.bytes_per_second));
        };
        let opened =
            if create { std::fs::create_dir_all(directory) } else { std::fs::read_dir(directory).map(drop) };
        // Errors reach confined tokens, which must not learn the URL.
        opened.map_err(|error| {
            Error::Unavailable(format!("cannot open the repository's directory: {error}"))
        })?;
        let objects = Arc::new(LocalFileSystem::new_with_prefix(directory)?.with_fsync(true));
        Ok(Self { directory: Some(directory.into()), ..Self::new(objects, location.bytes_per_second) })
    }

    /// Returns true if `location` is a directory without contents. A new file system has only `lost+found`. Blocks.
    pub fn directory_is_empty(location: &BackupLocation) -> std::io::Result<bool> {
        let Some(directory) = location.url.strip_prefix("file://").filter(|_| location.check().is_ok())
        else {
            return Ok(false);
        };
        is_empty(directory.as_ref())
    }

    /// Closes the directory of the store, if it has one, to all users but its owner. That protects the files below it,
    /// which `object_store` creates with the permissions that the umask leaves.
    pub async fn make_private(&self, contents: Contents) -> Result<()> {
        let Some(directory) = self.directory.clone() else { return Ok(()) };
        blocking(move || make_private(&directory, contents)).await?
    }

    pub fn objects(&self) -> &Arc<dyn ObjectStore> {
        &self.objects
    }

    /// Waits until the bandwidth limit permits a transfer of `bytes`.
    pub async fn throttle(&self, bytes: u32) {
        let Some(rate) = self.bytes_per_second else { return };
        let until = {
            let mut until = self.busy_until.lock().expect("no panic while held");
            *until = Instant::now().max(*until) + Duration::from_secs_f64(f64::from(bytes) / rate as f64);
            *until
        };
        tokio::time::sleep_until(until).await;
    }

    /// Reads an object of at most `bytes_max`. Returns `None` if the store says that it does not exist.
    pub async fn get(&self, path: &Path, bytes_max: u64) -> Result<Option<Version>> {
        let reply = match self.objects.get(path).await {
            Err(object_store::Error::NotFound { .. }) => return Ok(None),
            other => other?,
        };
        let (e_tag, size_bytes) = (reply.meta.e_tag.clone(), reply.meta.size);
        if size_bytes > bytes_max {
            return Err(Error::corrupt(path, "is too large"));
        }
        if matches!(reply.payload, GetResultPayload::File(..)) {
            return Ok(Some(Version { bytes: reply.bytes().await?.into(), e_tag }));
        }
        let (mut bytes, mut body) = (Vec::with_capacity(size_bytes as usize), reply.into_stream());
        while bytes.len() as u64 <= size_bytes
            && let Some(part) = body.try_next().await?
        {
            bytes.extend_from_slice(&part);
        }
        if bytes.len() as u64 != size_bytes {
            return Err(Error::Unavailable(format!("the reply for object {path} has the wrong length")));
        }
        Ok(Some(Version { bytes, e_tag }))
    }

    /// Writes an object if it still is `expected`, or absent for `None`. Returns false otherwise, and also if the
    /// write succeeded but was repeated after a lost reply.
    pub async fn swap(&self, path: &Path, expected: Option<&Version>, bytes: Vec<u8>) -> Result<bool> {
        let mode = match (expected, &self.directory) {
            (None, _) => PutMode::Create,
            (Some(old), None) => PutMode::Update(UpdateVersion { e_tag: old.e_tag.clone(), version: None }),
            (Some(old), Some(directory)) => {
                let (file, old) = (directory.join(path.to_string()), old.bytes.clone());
                let swapped = blocking(move || swap_file(&file, &old, &bytes)).await?;
                return swapped.map_err(|error| Error::Unavailable(format!("cannot write {path}: {error}")));
            }
        };
        let (payload, mut attempts) = (object_store::PutPayload::from(bytes), 1);
        loop {
            match self.objects.put_opts(path, payload.clone(), mode.clone().into()).await {
                Ok(_) => return Ok(true),
                Err(object_store::Error::AlreadyExists { .. } | object_store::Error::Precondition { .. }) => {
                    return Ok(false);
                }
                // The client does not repeat a conditional write whose connection was reset, which happens when a
                // server closes it after refusing the previous one.
                Err(object_store::Error::Generic { .. }) if attempts < SWAP_ATTEMPTS => attempts += 1,
                Err(error) => return Err(error.into()),
            }
        }
    }

    pub async fn delete(&self, path: &Path) -> Result<()> {
        match self.objects.delete(path).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            other => Ok(other?),
        }
    }

    /// Fails if the store ignores the conditions of writes, as some S3 servers do.
    pub async fn check_conditional_writes(&self) -> Result<()> {
        let path = Path::from(format!("probe-{}", uuid::Uuid::new_v4()));
        self.swap(&path, None, vec![1]).await?;
        let first = self.get(&path, 1).await?;
        self.swap(&path, first.as_ref(), vec![2]).await?;
        self.swap(&path, first.as_ref(), vec![3]).await?;
        self.swap(&path, None, vec![4]).await?;
        let last = self.get(&path, 1).await?;
        self.delete(&path).await?;
        match last {
            Some(last) if last.bytes == [2] => Ok(()),
            _ => {
                Err(Error::invalid("the store does not support conditional writes (If-Match, If-None-Match)"))
            }
        }
    }
}

fn bucket(location: &BackupLocation) -> Result<Arc<dyn ObjectStore>> {
    // The HTTP client uses the default provider of the process. An error means that one is installed.
    #[allow(deprecated, reason = "the provider lacks post-quantum key exchange, as in the peer transport")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let name = location.url.trim_start_matches("s3://");
    let (bucket, prefix) = name.split_once('/').unwrap_or((name, ""));
    let prefix = Path::parse(prefix).map_err(|error| Error::invalid(error.to_string()))?;
    let is_http = location.endpoint.as_ref().is_some_and(|endpoint| endpoint.starts_with("http://"));
    let options = ClientOptions::new()
        .with_timeout(REQUEST_TIMEOUT)
        .with_allow_http(is_http)
        .with_no_system_certificates(is_http);
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(bucket)
        .with_region(location.region.as_deref().unwrap_or("us-east-1"))
        .with_client_options(options)
        .with_disable_bulk_delete(true)
        .with_retry(RetryConfig {
            max_retries: 3,
            retry_timeout: Duration::from_secs(10),
            ..RetryConfig::default()
        });
    if let Some(credentials) = &location.credentials {
        let credentials = credentials.supplied()?;
        builder = builder
            .with_access_key_id(&credentials.access_key_id)
            .with_secret_access_key(&credentials.secret_access_key);
    }
    if let Some(endpoint) = &location.endpoint {
        // The request signer panics on an invalid URL.
        let url = reqwest::Url::parse(endpoint)
            .map_err(|error| Error::invalid(format!("the endpoint is invalid: {error}")))?;
        builder = builder.with_endpoint(url.as_str().trim_end_matches('/'));
    }
    Ok(Arc::new(PrefixStore::new(builder.build()?, prefix)))
}

fn is_empty(directory: &std::path::Path) -> std::io::Result<bool> {
    Ok(std::fs::read_dir(directory)?.all(|entry| entry.is_ok_and(|it| it.file_name() == "lost+found")))
}

fn make_private(directory: &std::path::Path, contents: Contents) -> Result<()> {
    // With an access control list, the bits of the group limit all its entries.
    const GROUP_AND_OTHERS: u32 = 0o077;
    const STICKY: u32 = 0o1000;
    let status = || {
        std::fs::metadata(directory)
            .map_err(|error| Error::Unavailable(format!("cannot open the repository's directory: {error}")))
    };
    let mut metadata = status()?;
    if metadata.mode() & GROUP_AND_OTHERS != 0 {
        // A node that runs as root must not lock all users out of a directory such as /tmp or /srv.
        if metadata.mode() & STICKY != 0
            || (contents == Contents::Unknown && !is_empty(directory).unwrap_or(false))
        {
            return Err(Error::invalid(
                "the repository's directory is shared with other users or programs, which could read the backups; no \
                 data was written to it. Give the repository a directory of its own",
            ));
        }
        // Some network file systems ignore the change and report success, so only the resulting mode counts.
        let _ =
            std::fs::set_permissions(directory, Permissions::from_mode(metadata.mode() & !GROUP_AND_OTHERS));
        metadata = status()?;
    }
    if metadata.mode() & GROUP_AND_OTHERS != 0 {
        return Err(Error::invalid(format!(
            "other users could read the repository's directory, whose mode {:o} the node cannot change; no data was \
             written to it. Make the node's user its owner, or mount it with mode 700",
            metadata.mode() & 0o777
        )));
    }
    Ok(())
}

/// Replaces a file if it contains `expected`. `object_store` has no conditional update for files.
///
/// Other machines can write to the directory, so this never writes to an existing name: it may be a link to a file
/// or device of this node.
fn swap_file(path: &std::path::Path, expected: &[u8], bytes: &[u8]) -> std::io::Result<bool> {
    let lock_path = path.with_file_name("lock");
    let lock = match File::create_new(&lock_path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            File::options().read(true).write(true).open(&lock_path)?
        }
        other => other?,
    };
    lock.lock()?;
    let mut current = Vec::new();
    File::open(path)?.take(expected.len() as u64 + 1).read_to_end(&mut current)?;
    if current != expected {
        return Ok(false);
    }
    let staged = path.with_extension("new");
    // If a leftover cannot be removed, the creation fails.
    let _ = std::fs::remove_file(&staged);
    let mut file = File::create_new(&staged)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(staged, path)?;
    File::open(path.with_file_name("."))?.sync_all()?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_directory_whose_mode_cannot_change_is_refused() {
        // Not even root can change the mode of a process's directory.
        let error = super::make_private("/proc/self".as_ref(), super::Contents::Repository).unwrap_err();
        assert!(error.to_string().contains("mode 555"), "{error}");
    }

    #[test]
    fn swap_does_not_write_through_links() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        std::fs::write(path("device"), "data").unwrap();
        std::fs::write(path("catalog"), "old").unwrap();
        for name in ["lock", "catalog.new"] {
            std::os::unix::fs::symlink(path("device"), path(name)).unwrap();
        }
        assert!(!super::swap_file(&path("catalog"), b"ol", b"new").unwrap());
        assert!(super::swap_file(&path("catalog"), b"old", b"new").unwrap());
        assert_eq!(std::fs::read(path("catalog")).unwrap(), b"new");
        assert_eq!(std::fs::read(path("device")).unwrap(), b"data");
    }
}
