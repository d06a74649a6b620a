//! Access to a bucket or a directory: bounded reads, retries, and the bandwidth limit.

use std::fs::{File, Permissions, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ashlar_state::BackupLocation;
use futures_util::TryStreamExt;
use futures_util::stream::BoxStream;
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    ClientOptions, GetResultPayload, ObjectMeta, ObjectStore, ObjectStoreExt, PutPayload, RetryConfig,
};
use tokio::time::Instant;

use crate::{Error, Result, blocking};

/// Allows for the concurrent packs of a job at 150 KiB/s in total.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The retry window while a person waits for the answer, or for a write that the store may never accept.
pub(crate) const SHORT_RETRY_WINDOW: Duration = Duration::from_secs(2);
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(100);
pub(crate) const CONCURRENT_DELETES: usize = 16;

/// The repetitions of one request. The HTTP client repeats only some errors, with a backoff of its own, but services also
/// deny valid requests now and then. Every request is idempotent, because each name has only one content.
struct Retries {
    window: Duration,
    first_failure: Option<Instant>,
}

impl Retries {
    /// Waits until the request may be repeated, or returns its `error`.
    async fn pause(&mut self, error: Error) -> Result<()> {
        let elapsed = self.first_failure.get_or_insert_with(Instant::now).elapsed();
        if elapsed >= self.window || matches!(error, Error::Corrupt(_)) {
            return Err(error);
        }
        tokio::time::sleep(elapsed.clamp(PAUSE_MIN, PAUSE_MAX)).await;
        Ok(())
    }
}

/// A listing that continues after errors.
pub(crate) struct Lister<'a> {
    store: &'a Store,
    prefix: Path,
    objects: BoxStream<'static, object_store::Result<ObjectMeta>>,
    last: Option<Path>,
}

impl Lister<'_> {
    /// Returns the next object, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<ObjectMeta>> {
        let mut retries = self.store.retries();
        loop {
            match self.objects.try_next().await {
                Ok(object) => {
                    self.last = object.as_ref().map(|it| it.location.clone());
                    return Ok(object);
                }
                // Only a bucket is listed in order.
                Err(error) if self.last.is_some() && self.store.directory.is_some() => {
                    return Err(error.into());
                }
                Err(error) => retries.pause(error.into()).await?,
            }
            self.objects = match &self.last {
                Some(last) => self.store.objects.list_with_offset(Some(&self.prefix), last),
                None => self.store.objects.list(Some(&self.prefix)),
            };
        }
    }
}

/// What the directory of a store is known to contain.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contents {
    Repository,
    /// No repository yet. Any files are those of other programs.
    Unknown,
}

#[derive(Clone)]
pub(crate) struct Store {
    objects: Arc<dyn ObjectStore>,
    /// The root, if the store is a directory.
    directory: Option<PathBuf>,
    bytes_per_second: Option<u64>,
    /// When the bandwidth that was granted so far is used up.
    busy_until: Arc<Mutex<Instant>>,
    /// For how long a failing request is repeated.
    pub retry_window: Duration,
    is_append_only: bool,
}

impl Store {
    pub fn new(objects: Arc<dyn ObjectStore>, bytes_per_second: Option<u64>) -> Self {
        Self {
            objects,
            directory: None,
            bytes_per_second,
            busy_until: Arc::new(Mutex::new(Instant::now())),
            retry_window: Duration::ZERO,
            is_append_only: false,
        }
    }

    /// Prepares access to `location`. Blocks, because it reads the system's certificates or the directory.
    pub fn connect(location: &BackupLocation, create: bool) -> Result<Self> {
        location.check()?;
        let new = |objects: Arc<dyn ObjectStore>, directory: Option<PathBuf>| Self {
            directory,
            retry_window: SHORT_RETRY_WINDOW,
            is_append_only: location.is_append_only(),
            ..Self::new(objects, location.bytes_per_second)
        };
        let Some(directory) = location.url.strip_prefix("file://") else {
            return Ok(new(bucket(location)?, None));
        };
        let opened =
            if create { std::fs::create_dir_all(directory) } else { std::fs::read_dir(directory).map(drop) };
        opened.map_err(|error| cannot_open(&error))?;
        let objects = Arc::new(LocalFileSystem::new_with_prefix(directory)?.with_fsync(true));
        Ok(new(objects, Some(directory.into())))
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

    /// Returns the client, whose requests are not repeated.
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
    pub async fn get(&self, path: &Path, bytes_max: u64) -> Result<Option<Vec<u8>>> {
        let mut retries = self.retries();
        loop {
            match self.get_once(path, bytes_max).await {
                Ok(bytes) => return Ok(bytes),
                Err(error) => retries.pause(error).await?,
            }
        }
    }

    async fn get_once(&self, path: &Path, bytes_max: u64) -> Result<Option<Vec<u8>>> {
        let reply = match self.objects.get(path).await {
            Err(error) if crate::error::is_missing_object(&error) => return Ok(None),
            other => other?,
        };
        let size_bytes = reply.meta.size;
        if size_bytes > bytes_max {
            return Err(Error::corrupt(path, "is too large"));
        }
        if matches!(reply.payload, GetResultPayload::File(..)) {
            return Ok(Some(reply.bytes().await?.into()));
        }
        let mut bytes = Vec::with_capacity(size_bytes as usize);
        let mut body = reply.into_stream();
        while bytes.len() as u64 <= size_bytes
            && let Some(part) = body.try_next().await?
        {
            bytes.extend_from_slice(&part);
        }
        if bytes.len() as u64 != size_bytes {
            return Err(Error::Unavailable(format!("the reply for object {path} has the wrong length")));
        }
        Ok(Some(bytes))
    }

    /// Writes an object. All writers of `path` must have the same `bytes`.
    pub async fn put(&self, path: &Path, bytes: Vec<u8>) -> Result<()> {
        let payload = PutPayload::from(bytes);
        let mut retries = self.retries();
        while let Err(error) = self.objects.put(path, payload.clone()).await {
            retries.pause(error.into()).await?;
        }
        Ok(())
    }

    /// Lists all objects below `prefix`.
    pub fn list(&self, prefix: &Path) -> Lister<'_> {
        Lister { store: self, prefix: prefix.clone(), objects: self.objects.list(Some(prefix)), last: None }
    }

    /// Returns the directories in `parent`.
    pub async fn directories(&self, parent: &Path) -> Result<Vec<Path>> {
        let mut retries = self.retries();
        loop {
            match self.objects.list_with_delimiter(Some(parent)).await {
                Ok(listing) => return Ok(listing.common_prefixes),
                Err(error) => retries.pause(error.into()).await?,
            }
        }
    }

    /// Deletes an object, if it exists.
    pub async fn delete(&self, path: &Path) -> Result<()> {
        let mut retries = self.retries();
        while let Err(error) = self.discard(path).await {
            retries.pause(error).await?;
        }
        Ok(())
    }

    /// Tries once to delete an object, if it exists.
    pub async fn discard(&self, path: &Path) -> Result<()> {
        if self.is_append_only {
            return Err(Error::invalid("the repository is append-only"));
        }
        match self.objects.delete(path).await {
            Err(error) if crate::error::is_missing_object(&error) => Ok(()),
            other => Ok(other?),
        }
    }

    /// In a file system, locks the existing `directory` until the result is dropped. A listing of files has no order, so
    /// without the lock it could miss both a deleted version and its successor.
    pub async fn lock(&self, directory: &Path) -> Result<Option<File>> {
        let Some(root) = &self.directory else { return Ok(None) };
        loop {
            let path = root.join(directory.to_string()).join("lock");
            // Waiting on helper threads could leave none for the holder of the lock.
            match blocking(move || try_lock(&path)).await? {
                Ok(file) => return Ok(Some(file)),
                Err(TryLockError::WouldBlock) => tokio::time::sleep(PAUSE_MIN).await,
                Err(TryLockError::Error(error)) => {
                    return Err(Error::of_directory(&error, format!("cannot lock {directory}: {error}")));
                }
            }
        }
    }

    fn retries(&self) -> Retries {
        Retries { window: self.retry_window, first_failure: None }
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

/// Reports that a repository's directory cannot be opened or created. Errors reach confined tokens, which must not learn
/// the URL.
fn cannot_open(error: &std::io::Error) -> Error {
    let advice = match error.kind() {
        ErrorKind::PermissionDenied => {
            ". The directory must exist and belong to the node's user, who must be able to enter its parents"
        }
        ErrorKind::ReadOnlyFilesystem => ". Use a directory on a file system that the node can write to",
        _ => "",
    };
    Error::of_directory(error, format!("cannot open the repository's directory: {error}{advice}"))
}

fn is_empty(directory: &std::path::Path) -> std::io::Result<bool> {
    Ok(std::fs::read_dir(directory)?.all(|entry| entry.is_ok_and(|it| it.file_name() == "lost+found")))
}

fn make_private(directory: &std::path::Path, contents: Contents) -> Result<()> {
    // With an access control list, the bits of the group limit all its entries.
    const GROUP_AND_OTHERS: u32 = 0o077;
    const STICKY: u32 = 0o1000;
    let status = || std::fs::metadata(directory).map_err(|error| cannot_open(&error));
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

/// Other machines can write to the directory, so this never creates or changes a file through an existing name: it may be a
/// link to a file or device of this node.
fn try_lock(path: &std::path::Path) -> std::result::Result<File, TryLockError> {
    let opened = match File::create_new(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            File::options().read(true).write(true).open(path)
        }
        other => other,
    };
    let file = opened.map_err(TryLockError::Error)?;
    file.try_lock()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_directory_that_cannot_be_created_is_not_taken_for_an_outage() {
        // Not even root can create a directory in sysfs.
        let location = super::BackupLocation { url: "file:///sys/ashlar".into(), ..Default::default() };
        let error = super::Store::connect(&location, true).err().unwrap();
        assert!(matches!(error, super::Error::Refused(..)), "{error:?}");
        let denied = super::cannot_open(&super::ErrorKind::PermissionDenied.into()).into_api("add");
        assert!(denied.cause.contains("node's user") && denied.hint.is_empty(), "{denied:?}");
    }

    #[test]
    fn a_directory_whose_mode_cannot_change_is_refused() {
        // Not even root can change the mode of a process's directory.
        let error = super::make_private("/proc/self".as_ref(), super::Contents::Repository).unwrap_err();
        assert!(error.to_string().contains("mode 555"), "{error}");
    }

    #[test]
    fn lock_excludes_others_and_does_not_write_through_links() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        std::fs::write(path("device"), "data").unwrap();
        std::os::unix::fs::symlink(path("device"), path("lock")).unwrap();
        let _held = super::try_lock(&path("lock")).unwrap();
        assert!(super::try_lock(&path("lock")).is_err());
        assert_eq!(std::fs::read(path("device")).unwrap(), b"data");
    }
}
