//! The control state on disk.
//!
//! One redb file holds a snapshot of the state and the log of the commands that follow it:
//!
//! | Table | Key | Value |
//! |---|---|---|
//! | `meta` | `format` | version of this layout, decimal text |
//! | `meta` | `head` | JSON: index, chain and SHA-256 of the snapshot |
//! | `meta` | `snapshot` | [`State::encode`] |
//! | `meta` | `seal` | index of the last sealed command, decimal text |
//! | `meta` | `room` | temporary padding, see [`Store::check`] |
//! | `log` | index | JSON: the command, and the chain up to it |
//!
//! The *chain* is a hash chain: SHA-256 over the previous chain value, the index and the command. It detects
//! modified, missing and reordered commands.
//!
//! *Two commits per command.* redb retains the last two commits and falls back to the older one if the newer
//! is torn, as crash recovery requires. A newer commit that was corrupted at rest looks the same, so the last
//! command would be lost silently. Each command is therefore followed by a second commit, the seal, and is
//! acknowledged only after it. Both commits that redb can choose then contain the command.
//!
//! *Opening is non-destructive.* The file is first verified on an in-memory copy: redb's checksums, the
//! chain, the snapshot's hash and the state's invariants. Only a file that passes is opened for writing.
//!
//! *After a failed write* (full disk, I/O error), redb rejects all further operations. The next command
//! reopens the file and rolls it back to the published state, in case the failed command did reach the disk.
//! Until then a sidecar file identifies the failed command, so that a restart ignores it.

mod abort_marker;
mod catch_panic;
mod error;
mod file;
mod lock;
mod memory;
mod persistence;
mod verify;

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use redb::{Database, ReadableDatabase, TableDefinition};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use abort_marker::AbortMarker;
pub use abort_marker::abort_marker_path;
pub use error::StoreError;
use file::FileOpener;
use lock::Lock;
pub use memory::{MemoryDisk, MemoryStore};
pub use persistence::{Persistence, StoreClient, StoreWorker};

use ashlar_state::{Command, DecodeError, State};

/// Version of the layout above. Any other version is rejected.
///
/// | Version | Change |
/// |---|---|
/// | 1 | first layout |
pub const LAYOUT_VERSION: u32 = 1;

/// Name of the file in the node's data directory.
pub const FILE_NAME: &str = "control.redb";

/// Commands in the log before a snapshot replaces them. Bounds the time to open.
const LOG_ENTRIES_MAX: u64 = 512;

/// Space that [`Store::check`] preallocates, in bytes: enough for several commands.
const PREALLOCATE_BYTES: usize = 256 << 10;

/// Bytes redb may use for its cache.
const CACHE_BYTES: usize = 4 << 20;

const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");

/// The hash chain value up to a command.
type Chain = [u8; 32];

fn next_chain(chain: &Chain, index: u64, command: &[u8]) -> Chain {
    Sha256::new()
        .chain_update(chain)
        .chain_update(index.to_le_bytes())
        .chain_update(command)
        .finalize()
        .into()
}

/// Describes the snapshot.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Head {
    /// Number of commands included in the snapshot.
    index: u64,
    /// Chain up to the last of them.
    chain: Chain,
    /// SHA-256 of the snapshot's bytes.
    sha256: [u8; 32],
}

/// One entry of the log.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    /// Chain up to and including `command`.
    chain: Chain,
    /// The command.
    command: Command,
}

/// The contents loaded from a file.
#[derive(Debug)]
struct Loaded {
    state: State,
    chain: Chain,
    snapshot_index: u64,
    /// Whether the last command has its second commit.
    sealed: bool,
    /// Whether the snapshot is of an earlier version of the state.
    outdated: bool,
    /// Whether a failed command was found in the log and skipped.
    skipped_aborted: bool,
}

/// The control state on disk, open for changes. At most one per file exists in the whole machine.
#[derive(Debug)]
pub struct Store {
    path: PathBuf,
    opener: FileOpener,
    /// `None` after a failure, until the next command opens it again.
    database: Option<Database>,
    /// Number of commands persisted so far.
    index: u64,
    chain: Chain,
    snapshot_index: u64,
    abort_marker: AbortMarker,
    _lock: Lock,
}

impl Store {
    /// Opens the control state in `path`, or creates an empty one if there is no such file. The
    /// directory must exist.
    ///
    /// # Errors
    ///
    /// See [`StoreError`]. A file that cannot be used is left exactly as it is.
    pub fn open(path: &Path) -> Result<(Store, State), StoreError> {
        Self::open_on(path, FileOpener::default())
    }

    fn open_on(path: &Path, opener: FileOpener) -> Result<(Store, State), StoreError> {
        let lock = Lock::acquire(path)?;
        if !path.try_exists().map_err(|e| StoreError::io(path, "look for", e))? {
            create(path, &opener)?;
        }
        let abort_marker =
            AbortMarker::open(path).map_err(|e| StoreError::io(path, "open the abort marker of", e))?;
        let (database, mut loaded) = verify::open(path, &opener, &abort_marker)?;
        let (index, chain) = (loaded.state.applied(), loaded.chain);
        let write = |snapshot| {
            seal(&database, index, chain, snapshot).map_err(|e| StoreError::redb(path, "write to", e))
        };
        if !loaded.sealed && !loaded.skipped_aborted {
            write(None)?;
        }
        if loaded.outdated {
            // After this write, an earlier release rejects the file by its version instead of failing on an
            // unknown command. Commit twice, so that neither of redb's two commits holds the old format.
            write(Some(&loaded.state))?;
            write(None)?;
            loaded.snapshot_index = index;
        }
        let store = Store {
            path: path.to_owned(),
            opener,
            // The next command removes the failed one, because there may be no free space to do that now.
            database: (!loaded.skipped_aborted).then_some(database),
            index: loaded.state.applied(),
            chain: loaded.chain,
            snapshot_index: loaded.snapshot_index,
            abort_marker,
            _lock: lock,
        };
        Ok((store, loaded.state))
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the number of persisted commands.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Makes `command` durable: when this returns, a power loss does not undo it. `before` and `after` are
    /// the states before and after it.
    ///
    /// # Errors
    ///
    /// On [`StoreError::NoSpace`] and [`StoreError::Io`], the command is not persisted and earlier commands
    /// are intact. The store remains usable and recovers automatically once the cause is resolved.
    pub fn append(&mut self, command: &Command, before: &State, after: &State) -> Result<(), StoreError> {
        assert_eq!(before.applied(), self.index, "the store is in sync with the state");
        assert_eq!(after.applied(), self.index + 1, "a command advances the index by 1");
        if self.database.is_none() {
            self.reopen(before)?;
        }
        let database = self.database.take().expect("opened above");
        let bytes = serde_json::to_vec(command).expect("commands have string keys and no fallible values");
        let index = self.index + 1;
        let chain = next_chain(&self.chain, index, &bytes);
        self.clear_abort_marker(chain)?;

        let entry = Entry { chain, command: command.clone() };
        let persisted =
            append_entry(&database, index, &entry).and_then(|()| seal(&database, index, chain, None));
        if let Err(error) = persisted {
            if let Err(error) = self.abort_marker.set(chain) {
                let what = command.action.describe();
                tracing::error!(request = what, %error, "cannot mark a failed change as aborted; a restart before the next change may apply it");
            }
            return Err(StoreError::redb(&self.path, "write to", error));
        }
        (self.index, self.chain) = (index, chain);

        // The command is already durable, even if this snapshot fails.
        if index - self.snapshot_index >= LOG_ENTRIES_MAX {
            if let Err(error) = seal(&database, index, chain, Some(after)) {
                tracing::warn!(%error, "cannot compact the log of the control state");
                return Ok(());
            }
            self.snapshot_index = index;
        }
        // Keep the database handle only if no operation on it failed.
        self.database = Some(database);
        Ok(())
    }

    /// Clears the failed-command marker if it equals `chain`. Identical commands issued within the same
    /// millisecond have the same chain value. Any remains of the failed one have been removed from disk by
    /// now.
    fn clear_abort_marker(&self, chain: Chain) -> Result<(), StoreError> {
        let io = |e| StoreError::io(&self.path, "clear the abort marker of", e);
        if self.abort_marker.chain().map_err(io)? == chain {
            self.abort_marker.set(Chain::default()).map_err(io)?;
        }
        Ok(())
    }

    /// Tests whether commands can be persisted, by writing padding and deleting it. The next few commands can
    /// reuse that space. `published` is the current state.
    ///
    /// # Errors
    ///
    /// As [`Store::append`].
    pub fn check(&mut self, published: &State) -> Result<(), StoreError> {
        if self.database.is_none() {
            self.reopen(published)?;
        }
        let database = self.database.take().expect("opened above");
        preallocate(&database).map_err(|e| StoreError::redb(&self.path, "write to", e))?;
        self.database = Some(database);
        Ok(())
    }

    /// Reopens the file after a failure, and rolls back a command that was reported as failed but reached the
    /// disk.
    fn reopen(&mut self, published: &State) -> Result<(), StoreError> {
        let (database, loaded) = verify::open(&self.path, &self.opener, &self.abort_marker)?;
        let agrees = loaded.state == *published && loaded.chain == self.chain && !loaded.skipped_aborted;
        self.snapshot_index = loaded.snapshot_index;
        if !agrees {
            let write = |e| StoreError::redb(&self.path, "write to", e);
            seal(&database, self.index, self.chain, Some(published)).map_err(write)?;
            // Twice, so that neither of redb's two commits holds the command.
            seal(&database, self.index, self.chain, None).map_err(write)?;
            self.snapshot_index = self.index;
        }
        self.database = Some(database);
        Ok(())
    }
}

/// Creates an empty control state under a temporary name and renames it, so that creation is atomic.
fn create(path: &Path, opener: &FileOpener) -> Result<(), StoreError> {
    let draft = path.with_extension("new");
    match fs::remove_file(&draft) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
            return Err(StoreError::io(&draft, "remove", e));
        }
        _ => {}
    }
    let io = |e| StoreError::io(path, "create", e);
    let database = opener.open(&draft).map_err(|e| StoreError::redb(path, "create", e))?;
    for snapshot in [Some(&State::default()), None] {
        seal(&database, 0, Chain::default(), snapshot).map_err(|e| StoreError::redb(path, "create", e))?;
    }
    drop(database);
    File::open(&draft).and_then(|file| file.sync_all()).map_err(io)?;
    fs::rename(&draft, path).map_err(io)?;
    let directory = path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(directory).and_then(|dir| dir.sync_all()).map_err(io)
}

/// Writes the first commit of a command.
fn append_entry(database: &Database, index: u64, entry: &Entry) -> Result<(), redb::Error> {
    let bytes = serde_json::to_vec(entry).expect("an entry has string keys and no fallible values");
    let transaction = database.begin_write()?;
    transaction.open_table(LOG)?.insert(index, bytes.as_slice())?;
    Ok(transaction.commit()?)
}

/// Preallocates space by writing pages to the file and freeing them.
fn preallocate(database: &Database) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    transaction.open_table(META)?.insert("room", vec![0; PREALLOCATE_BYTES].as_slice())?;
    transaction.commit()?;
    let transaction = database.begin_write()?;
    transaction.open_table(META)?.remove("room")?;
    Ok(transaction.commit()?)
}

/// Writes the second commit of a command, which confirms the first. With `snapshot`, also replaces the log by
/// it. Durable on return, like every commit in this module.
fn seal(database: &Database, index: u64, chain: Chain, snapshot: Option<&State>) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    {
        let mut meta = transaction.open_table(META)?;
        let mut log = transaction.open_table(LOG)?;
        meta.insert("seal", index.to_string().as_bytes())?;
        if let Some(state) = snapshot {
            let bytes = state.encode();
            let head = Head { index, chain, sha256: Sha256::digest(&bytes).into() };
            let head = serde_json::to_vec(&head).expect("a head has string keys and no fallible values");
            meta.insert("format", LAYOUT_VERSION.to_string().as_bytes())?;
            meta.insert("head", head.as_slice())?;
            meta.insert("snapshot", bytes.as_slice())?;
            log.retain(|_, _| false)?;
        }
    }
    Ok(transaction.commit()?)
}

#[cfg(test)]
mod tests;
