//! Loads a control state and verifies all of it before use.

use std::fs;
use std::path::Path;

use redb::ReadableTable;

use super::{
    AbortMarker, Chain, Database, DecodeError, Digest, Entry, FileOpener, Head, LAYOUT_VERSION, LOG, Loaded,
    META, ReadableDatabase, Sha256, State, StoreError, next_chain,
};
use crate::store::{catch_panic, file};

/// Opens the existing file `path` for writing, after a copy of it in memory has passed every check.
pub fn open(
    path: &Path,
    opener: &FileOpener,
    abort_marker: &AbortMarker,
) -> Result<(Database, Loaded), StoreError> {
    let aborted = abort_marker.chain().map_err(|e| StoreError::io(path, "read the abort marker of", e))?;
    let bytes = fs::read(path).map_err(|e| StoreError::io(path, "read", e))?;
    let on_copy = check_copy(path, &bytes, &aborted)?;
    drop(bytes);

    let mut database = opener.open(path).map_err(|e| StoreError::redb(path, "open", e))?;
    let loaded = load(path, &mut database, &aborted)?;
    if loaded.state != on_copy.state || loaded.chain != on_copy.chain {
        return Err(corrupt(path, "it changed while it was being opened"));
    }
    Ok((database, loaded))
}

/// Loads the state from an in-memory copy. A panic in redb is reported as corruption.
fn check_copy(path: &Path, bytes: &[u8], aborted: &Chain) -> Result<Loaded, StoreError> {
    if bytes.is_empty() {
        return Err(corrupt(path, "the file is empty"));
    }
    let attempt = catch_panic::catch(|| {
        let mut database = file::open_copy(bytes).map_err(|e| StoreError::redb(path, "open", e))?;
        load(path, &mut database, aborted)
    });
    match attempt {
        // The copy is in memory, so an I/O error means an invalid offset.
        Some(Err(StoreError::Io { source, .. })) => Err(corrupt(path, source.to_string())),
        Some(outcome) => outcome,
        None => Err(corrupt(path, "its database structure is inconsistent")),
    }
}

fn corrupt(path: &Path, cause: impl Into<String>) -> StoreError {
    StoreError::Corrupt { path: path.to_owned(), cause: cause.into() }
}

/// Verifies redb's checksums, then the snapshot, then every logged command except one marked as failed.
fn load(path: &Path, database: &mut Database, aborted: &Chain) -> Result<Loaded, StoreError> {
    let redb = |e: redb::Error| StoreError::redb(path, "read", e);
    // redb has repaired what it could, falling back to the older of two commits if necessary. The checks
    // below verify that the result is a valid commit of this store.
    database.check_integrity().map_err(|e| redb(e.into()))?;

    let transaction = database.begin_read().map_err(|e| redb(e.into()))?;
    let meta = transaction.open_table(META).map_err(|e| redb(e.into()))?;
    let log = transaction.open_table(LOG).map_err(|e| redb(e.into()))?;
    let value = |key: &str| -> Result<Vec<u8>, StoreError> {
        let guard = meta.get(key).map_err(|e| redb(e.into()))?;
        Ok(guard.ok_or_else(|| corrupt(path, format!("the key `{key}` is missing")))?.value().to_vec())
    };

    let layout = number(path, "format", &value("format")?)?;
    if layout != u64::from(LAYOUT_VERSION) {
        let cause =
            format!("it has layout version {layout}, but this release reads only version {LAYOUT_VERSION}");
        return Err(StoreError::Version { path: path.to_owned(), cause });
    }
    let head: Head = serde_json::from_slice(&value("head")?)
        .map_err(|e| corrupt(path, format!("the snapshot header cannot be parsed: {e}")))?;
    let snapshot = value("snapshot")?;
    let mut state = load_snapshot(path, &head, &snapshot)?;
    let mut chain = head.chain;
    let mut skipped_aborted = false;
    for row in log.iter().map_err(|e| redb(e.into()))? {
        let (index, bytes) = row.map_err(|e| redb(e.into()))?;
        let entry = decode_entry(path, &state, &chain, index.value(), bytes.value())?;
        skipped_aborted = entry.chain == *aborted;
        if skipped_aborted {
            break;
        }
        apply(path, &mut state, &entry)?;
        chain = entry.chain;
    }

    let sealed = number(path, "seal", &value("seal")?)?;
    let end = state.applied();
    // The failed command's second commit may also have reached the disk.
    let seal_matches = sealed == end || sealed + 1 == end || (skipped_aborted && sealed == end + 1);
    if !seal_matches {
        return Err(corrupt(
            path,
            format!("the log ends at change {end}, but change {sealed} was committed"),
        ));
    }
    let sealed = sealed == end;
    let outdated = State::is_outdated(&snapshot);
    Ok(Loaded { state, chain, snapshot_index: head.index, sealed, outdated, skipped_aborted })
}

fn number(path: &Path, key: &str, bytes: &[u8]) -> Result<u64, StoreError> {
    let text = std::str::from_utf8(bytes).ok();
    text.and_then(|text| text.parse().ok())
        .ok_or_else(|| corrupt(path, format!("the value of `{key}` is not a number")))
}

fn load_snapshot(path: &Path, head: &Head, bytes: &[u8]) -> Result<State, StoreError> {
    // Check the version first, because a later release may also use a different hash.
    let state = State::decode(bytes).map_err(|e| match e {
        DecodeError::Version { .. } => StoreError::Version { path: path.to_owned(), cause: e.to_string() },
        other => corrupt(path, format!("the snapshot is invalid: {other}")),
    })?;
    if <[u8; 32]>::from(Sha256::digest(bytes)) != head.sha256 {
        return Err(corrupt(path, "the snapshot does not match its recorded hash"));
    }
    if state.applied() != head.index {
        return Err(corrupt(path, "the snapshot does not match its recorded index"));
    }
    Ok(state)
}

/// Decodes a log entry and verifies that it is the successor of `state`.
fn decode_entry(
    path: &Path,
    state: &State,
    chain: &Chain,
    index: u64,
    bytes: &[u8],
) -> Result<Entry, StoreError> {
    let expected = state.applied() + 1;
    if index != expected {
        return Err(corrupt(path, format!("change {expected} is missing")));
    }
    let entry: Entry = serde_json::from_slice(bytes)
        .map_err(|e| corrupt(path, format!("change {index} cannot be read: {e}")))?;
    let command =
        serde_json::to_vec(&entry.command).expect("commands have string keys and no fallible values");
    if next_chain(chain, index, &command) != entry.chain {
        return Err(corrupt(path, format!("change {index} does not match the hash chain")));
    }
    Ok(entry)
}

fn apply(path: &Path, state: &mut State, entry: &Entry) -> Result<(), StoreError> {
    let index = state.applied() + 1;
    let applied = state.apply(&entry.command);
    applied.map(drop).map_err(|cause| corrupt(path, format!("change {index} cannot be replayed: {cause}")))
}
