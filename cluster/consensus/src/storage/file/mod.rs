//! Storage in a redb file. This is the only module of the crate that performs I/O.
//!
//! | Table | Contents |
//! |---|---|
//! | `raft` | the records |
//! | `meta` | `format`: the version of this layout, as decimal text; `seal`: see below |
//!
//! *Two commits per sync.* redb retains two commits, and falls back to the older one if the newer is torn. A
//! newer commit that was corrupted at rest looks the same, and its loss would retract a vote or an
//! acknowledgement. Each commit is therefore followed by a second one, the seal.
//!
//! *Reading is non-destructive.* redb writes to a file when it opens it, so reads use a verified copy in
//! memory. They also work on a full disk. The file is opened for the first sync, and again after a failure.
//!
//! *A purge replaces the file* by a copy of its records, because free pages retain deleted ones.

mod catch_panic;
mod lock;
mod reserve;
#[cfg(test)]
mod tests;

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use redb::backends::InMemoryBackend;
use redb::{Builder, Database, ReadableDatabase, ReadableTable, StorageBackend, TableDefinition};

use self::lock::Lock;
use self::reserve::GrowingFile;
use super::{Change, Key, Storage, StorageError, StorageErrorKind};

const RECORDS: TableDefinition<'_, Key, &[u8]> = TableDefinition::new("raft");
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
/// The version of the data directory. Development builds have used numbers below 100.
const LAYOUT: u64 = 100;
/// Records are read only at startup, so a cache is of little use. The default is 1 GiB.
const CACHE_BYTES: usize = 4 << 20;
/// The file contains keys and secrets.
const MODE: u32 = 0o600;
/// The number of syncs after which a failed purge is repeated.
const PURGE_RETRY_SYNCS: u32 = 64;

/// Storage in a redb file, which is locked while this value exists.
pub struct RedbStorage {
    path: PathBuf,
    state: State,
    staged: Vec<Change>,
    /// The number of syncs to skip before a pending purge.
    purge_in: Option<u32>,
    #[cfg(test)]
    faults: tests::Faults,
    _lock: Lock,
}

enum State {
    /// There are no records. The first sync creates the file.
    Empty,
    /// The file has not been opened for writing. Holds its verified copy.
    Verified(Database),
    Open(Database),
    /// A write has failed, after which redb rejects all operations on the handle.
    Failed,
}

impl RedbStorage {
    /// Locks and verifies the file at `path`, without changing its contents. A missing file is an empty
    /// storage. The directory must exist.
    ///
    /// # Errors
    /// If the file is inaccessible, corrupt, of an unknown version, or open in another process.
    pub fn open(path: &Path) -> Result<Self, StorageError> {
        let lock = Lock::acquire(path)?;
        let state = if path.try_exists().map_err(|error| io_error(path, "look for", &error))? {
            match read_copy(path)? {
                (copy, LAYOUT) => {
                    restrict_permissions(path);
                    State::Verified(copy)
                }
                (_, layout) => {
                    let cause = format!(
                        "it has layout version {layout}, but this release reads only version {LAYOUT}"
                    );
                    return Err(incompatible(path, &cause));
                }
            }
        } else {
            State::Empty
        };
        Ok(Self {
            path: path.to_owned(),
            state,
            staged: Vec::new(),
            purge_in: None,
            #[cfg(test)]
            faults: tests::Faults::default(),
            _lock: lock,
        })
    }

    fn open_database(&self, path: &Path, create: bool) -> Result<Database, redb::Error> {
        let file = OpenOptions::new().read(true).write(true).create_new(create).mode(MODE).open(path)?;
        let backend = GrowingFile::new(file)?;
        #[cfg(test)]
        let backend = tests::FaultyBackend { inner: backend, faults: self.faults.clone() };
        Ok(Builder::new().set_cache_size(CACHE_BYTES).create_with_backend(backend)?)
    }

    /// Both files have the same records, so a crash or a failure at any point loses nothing.
    fn purge(&mut self) {
        let mut records = Vec::new();
        let scanned = self.scan(&mut |key, value| records.push(Change::Put(key, value.to_vec().into())));
        self.purge_in = scanned.and_then(|()| self.create(&records)).err().map(|error| {
            tracing::warn!(%error, "cannot erase former secrets from the control state's file, will retry");
            PURGE_RETRY_SYNCS
        });
    }

    /// Writes the first records under a temporary name, and renames the file.
    fn create(&mut self, changes: &[Change]) -> Result<(), StorageError> {
        let path = self.path.clone();
        let draft = self.path.with_extension("new");
        let created = guarded(&path, "create", || {
            fs::remove_file(&draft)
                .or_else(|e| if e.kind() == ErrorKind::NotFound { Ok(()) } else { Err(e) })?;
            let database = self.open_database(&draft, true)?;
            let transaction = database.begin_write()?;
            transaction.open_table(META)?.insert("format", LAYOUT.to_string().as_bytes())?;
            commit(transaction, changes)?;
            seal(&database)?;
            // A purge must not exchange a file that has its reserve for one without.
            replenish(&draft)?;
            fs::rename(&draft, &path)?;
            Ok(database)
        });
        // A partial draft would occupy a disk that may be full.
        let database = created.inspect_err(|_| drop(fs::remove_file(&draft)))?;
        self.state = State::Failed;
        sync_directory(&path).map_err(|error| io_error(&path, "create", &error))?;
        self.state = State::Open(database);
        Ok(())
    }
}

impl Storage for RedbStorage {
    fn write(&mut self, changes: &[Change]) -> Result<(), StorageError> {
        self.staged.extend_from_slice(changes);
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        let changes = std::mem::take(&mut self.staged);
        if matches!(self.state, State::Empty) {
            return self.create(&changes);
        }
        let state = std::mem::replace(&mut self.state, State::Failed);
        let database = guarded(&self.path, "write to", || {
            let database = if let State::Open(database) = state {
                database
            } else {
                // The process that created the file may have failed before the name was durable.
                sync_directory(&self.path)?;
                self.open_database(&self.path, false)?
            };
            commit(database.begin_write()?, &changes)?;
            Ok(database)
        })?;
        // The changes are durable without the seal, and the next sync takes its place.
        if let Ok(database) = guarded(&self.path, "write to", || seal(&database).map(|()| database)) {
            self.state = State::Open(database);
        }
        if changes.contains(&Change::Purge) || self.purge_in == Some(0) {
            self.purge();
        } else {
            self.purge_in = self.purge_in.map(|syncs| syncs - 1);
        }
        Ok(())
    }

    fn replenish(&mut self) -> Result<(), StorageError> {
        if matches!(self.state, State::Empty) {
            return Ok(());
        }
        replenish(&self.path).map_err(|error| io_error(&self.path, "reserve space for", &error))
    }

    fn scan(&self, visit: &mut dyn FnMut(Key, &[u8])) -> Result<(), StorageError> {
        let copy;
        let database = match &self.state {
            State::Empty => return Ok(()),
            State::Verified(database) | State::Open(database) => database,
            State::Failed => {
                copy = read_copy(&self.path)?.0;
                &copy
            }
        };
        guarded(&self.path, "read", || {
            for record in database.begin_read()?.open_table(RECORDS)?.iter()? {
                let (key, value) = record?;
                visit(key.value(), value.value());
            }
            Ok(())
        })
    }
}

fn replenish(path: &Path) -> io::Result<()> {
    reserve::replenish(&OpenOptions::new().write(true).open(path)?)
}

fn commit(transaction: redb::WriteTransaction, changes: &[Change]) -> Result<(), redb::Error> {
    let mut table = transaction.open_table(RECORDS)?;
    for change in changes {
        match change {
            Change::Put(key, value) => drop(table.insert(key, &value[..])?),
            Change::Purge => {}
            Change::Delete(first, last) => table.retain_in(*first..=*last, |_, _| false)?,
        }
    }
    drop(table);
    Ok(transaction.commit()?)
}

fn seal(database: &Database) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    transaction.open_table(META)?.insert("seal", &[][..])?;
    Ok(transaction.commit()?)
}

/// Returns a copy of the file whose checksums are valid, and its layout version.
fn read_copy(path: &Path) -> Result<(Database, u64), StorageError> {
    let bytes = fs::read(path).map_err(|error| io_error(path, "read", &error))?;
    if bytes.is_empty() {
        return Err(corrupt(path, "the file is empty"));
    }
    guarded(path, "read", || {
        // The copy is in memory, so an I/O error means an invalid offset.
        verify(bytes).map_err(|error| match error {
            redb::Error::Io(error) => io::Error::new(ErrorKind::InvalidData, error).into(),
            other => other,
        })
    })
}

fn verify(bytes: Vec<u8>) -> Result<(Database, u64), redb::Error> {
    let backend = InMemoryBackend::new();
    backend.set_len(bytes.len() as u64)?;
    backend.write(0, &bytes)?;
    drop(bytes);
    let mut copy = Builder::new().set_cache_size(CACHE_BYTES).create_with_backend(backend)?;
    copy.check_integrity()?;
    let meta = copy.begin_read()?.open_table(META)?;
    let layout = meta.get("format")?.and_then(|text| str::from_utf8(text.value()).ok()?.parse().ok());
    Ok((copy, layout.ok_or_else(|| io::Error::other("the layout version is missing"))?))
}

/// Restricts a file that was restored from a backup.
fn restrict_permissions(path: &Path) {
    if fs::metadata(path).is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o077 != 0)
        && let Err(error) = fs::set_permissions(path, Permissions::from_mode(MODE))
    {
        tracing::warn!(file = %path.display(), %error, "cannot restrict the file's permissions; other users can read the secrets in it");
    }
}

fn sync_directory(path: &Path) -> io::Result<()> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
}

/// Runs `work` and classifies its error. redb panics on some corrupt files, which becomes an error too.
fn guarded<T>(
    path: &Path,
    operation: &str,
    work: impl FnOnce() -> Result<T, redb::Error>,
) -> Result<T, StorageError> {
    let result =
        catch_panic::catch(work).ok_or_else(|| corrupt(path, "its database structure is inconsistent"))?;
    result.map_err(|error| match error {
        redb::Error::Io(error) => io_error(path, operation, &error),
        redb::Error::PreviousIo => io_error(path, operation, &io::Error::other("an earlier write failed")),
        redb::Error::DatabaseAlreadyOpen => lock::locked(path, None),
        redb::Error::UpgradeRequired(version) => {
            incompatible(path, &format!("it has redb file format version {version}"))
        }
        other => corrupt(path, &other.to_string()),
    })
}

/// Classifies the failure of `operation`, which is a verb.
fn io_error(path: &Path, operation: &str, error: &io::Error) -> StorageError {
    let file = path.display();
    let (kind, message) = match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => {
            (StorageErrorKind::NoSpace, format!("there is no space left for the control state in {file}"))
        }
        // redb reports a file that is not a database with these kinds.
        ErrorKind::InvalidData | ErrorKind::UnexpectedEof => return corrupt(path, &error.to_string()),
        _ => (StorageErrorKind::Io, format!("cannot {operation} {file}: {error}")),
    };
    StorageError { kind, message }
}

fn corrupt(path: &Path, cause: &str) -> StorageError {
    let message = format!("the control state in {} is corrupt: {cause}", path.display());
    StorageError { kind: StorageErrorKind::Corrupt, message }
}

fn incompatible(path: &Path, cause: &str) -> StorageError {
    let file = path.display();
    let message = format!("the control state in {file} was written by an incompatible release: {cause}");
    StorageError { kind: StorageErrorKind::Version, message }
}
