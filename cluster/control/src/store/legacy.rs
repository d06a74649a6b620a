//! Reads the control state of the single-node releases, for its import.
//!
//! | Table | Key | Value |
//! |---|---|---|
//! | `meta` | `format` | `1` |
//! | `meta` | `head` | JSON: index, chain and SHA-256 of the snapshot |
//! | `meta` | `snapshot` | [`State::encode`] |
//! | `meta` | `seal` | index of the last command with a second commit, decimal text |
//! | `log` | index | JSON: the command, and the chain up to it |
//!
//! The *chain* is SHA-256 over the previous chain value, the index and the command. A sidecar file, the abort
//! marker, holds the chain value of a command that was reported as failed but may be in the log.

use std::path::{Path, PathBuf};
use std::{fs, io};

use redb::backends::InMemoryBackend;
use redb::{Builder, Database, ReadableDatabase, ReadableTable, StorageBackend, TableDefinition};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use ashlar_member::{StorageError, StorageErrorKind};
use ashlar_state::{Command, DecodeError, State};

const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");

/// The hash chain value up to a command.
type Chain = [u8; 32];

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
    command: Command,
}

/// The reason why a file cannot be imported.
enum Problem {
    Corrupt(String),
    Version(String),
}

impl<E: Into<redb::Error>> From<E> for Problem {
    fn from(error: E) -> Self {
        Self::Corrupt(error.into().to_string())
    }
}

/// Returns the path of the abort marker of the control state at `path`.
#[must_use]
pub fn abort_marker_path(path: &Path) -> PathBuf {
    path.with_extension("refused")
}

/// Reads and verifies the file at `path`, from a copy in memory. The caller must have verified redb's
/// checksums, because redb may panic otherwise.
pub(super) fn read(path: &Path) -> Result<State, StorageError> {
    let io_error = |path: &Path, error: io::Error| StorageError {
        kind: StorageErrorKind::Io,
        message: format!("cannot read {}: {error}", path.display()),
    };
    let marker = abort_marker_path(path);
    let aborted = match fs::read(&marker) {
        Ok(bytes) => bytes.first_chunk().copied(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(io_error(&marker, error)),
    };
    let bytes = fs::read(path).map_err(|error| io_error(path, error))?;
    open_copy(&bytes).and_then(|database| load(&database, aborted)).map_err(|problem| {
        let (kind, problem) = match problem {
            Problem::Corrupt(cause) => (StorageErrorKind::Corrupt, format!("is corrupt: {cause}")),
            Problem::Version(cause) => {
                (StorageErrorKind::Version, format!("was written by an incompatible release: {cause}"))
            }
        };
        StorageError { kind, message: format!("the control state in {} {problem}", path.display()) }
    })
}

fn open_copy(bytes: &[u8]) -> Result<Database, Problem> {
    let backend = InMemoryBackend::new();
    backend.set_len(bytes.len() as u64)?;
    backend.write(0, bytes)?;
    let mut database = Builder::new().create_with_backend(backend)?;
    // This falls back to the older of two commits if necessary, which the seal then detects.
    database.check_integrity()?;
    Ok(database)
}

/// Verifies the snapshot, and applies the logged commands up to the one with the chain value `aborted`.
fn load(database: &Database, aborted: Option<Chain>) -> Result<State, Problem> {
    let transaction = database.begin_read()?;
    let (meta, log) = (transaction.open_table(META)?, transaction.open_table(LOG)?);
    let value = |key: &str| -> Result<Vec<u8>, Problem> {
        let missing = || Problem::Corrupt(format!("the key `{key}` is missing"));
        Ok(meta.get(key)?.ok_or_else(missing)?.value().to_vec())
    };
    let head: Head = serde_json::from_slice(&value("head")?)
        .map_err(|error| Problem::Corrupt(format!("the snapshot header cannot be parsed: {error}")))?;
    let (mut state, mut chain) = (load_snapshot(&head, &value("snapshot")?)?, head.chain);
    let mut has_aborted = false;
    for row in log.iter()? {
        let (index, bytes) = row?;
        let expected = state.applied() + 1;
        let corrupt = |problem: String| Problem::Corrupt(format!("change {expected} {problem}"));
        if index.value() != expected {
            return Err(corrupt("is missing".to_owned()));
        }
        let entry: Entry = serde_json::from_slice(bytes.value())
            .map_err(|error| corrupt(format!("cannot be read: {error}")))?;
        chain = next_chain(&chain, expected, &entry.command);
        if chain != entry.chain {
            return Err(corrupt("does not match the hash chain".to_owned()));
        }
        has_aborted = aborted == Some(chain);
        if has_aborted {
            break;
        }
        state.apply(&entry.command).map_err(|error| corrupt(format!("cannot be replayed: {error}")))?;
    }
    let sealed = str::from_utf8(&value("seal")?).ok().and_then(|text| text.parse::<u64>().ok());
    let sealed = sealed.ok_or_else(|| Problem::Corrupt("the value of `seal` is not a number".to_owned()))?;
    let end = state.applied();
    // The second commit of an aborted command may also have reached the disk.
    if !(end.saturating_sub(1)..=end + u64::from(has_aborted)).contains(&sealed) {
        return Err(Problem::Corrupt(format!(
            "the log ends at change {end}, but change {sealed} was committed"
        )));
    }
    Ok(state)
}

fn load_snapshot(head: &Head, bytes: &[u8]) -> Result<State, Problem> {
    let state = State::decode(bytes).map_err(|error| match error {
        DecodeError::Version { .. } => Problem::Version(error.to_string()),
        other => Problem::Corrupt(format!("the snapshot is invalid: {other}")),
    })?;
    if <[u8; 32]>::from(Sha256::digest(bytes)) != head.sha256 || state.applied() != head.index {
        return Err(Problem::Corrupt("the snapshot does not match its recorded hash and index".to_owned()));
    }
    Ok(state)
}

fn next_chain(chain: &Chain, index: u64, command: &Command) -> Chain {
    let command = serde_json::to_vec(command).expect("commands have string keys and no fallible values");
    Sha256::new()
        .chain_update(chain)
        .chain_update(index.to_le_bytes())
        .chain_update(command)
        .finalize()
        .into()
}

/// Writes a file as the single-node releases did, for tests of the import. Returns the chain value of the
/// last command, as the abort marker would hold it.
///
/// # Panics
///
/// If `snapshot` is not an encoded state, or the file cannot be written.
#[doc(hidden)]
pub fn write_for_test(path: &Path, snapshot: &[u8], commands: &[Command]) -> [u8; 32] {
    let (mut index, mut chain) = (State::decode(snapshot).expect("a valid snapshot").applied(), [7; 32]);
    let head = Head { index, chain, sha256: Sha256::digest(snapshot).into() };
    let mut write = || -> Result<(), Box<dyn std::error::Error>> {
        let database = Database::create(path)?;
        // Two commits, as for every command.
        for commands in [commands, &[]] {
            let transaction = database.begin_write()?;
            let (mut meta, mut log) = (transaction.open_table(META)?, transaction.open_table(LOG)?);
            for command in commands {
                (index, chain) = (index + 1, next_chain(&chain, index + 1, command));
                log.insert(index, &*serde_json::to_vec(&Entry { chain, command: command.clone() })?)?;
            }
            meta.insert("format", &b"1"[..])?;
            meta.insert("head", &*serde_json::to_vec(&head)?)?;
            meta.insert("snapshot", snapshot)?;
            meta.insert("seal", index.to_string().as_bytes())?;
            drop((meta, log));
            transaction.commit()?;
        }
        Ok(())
    };
    write().expect("the file is writable");
    chain
}
