//! The records of the store, and loading them.
//!
//! | Key | Record |
//! |---|---|
//! | (0, 0, 0) | format version, cluster id, node id, boot count |
//! | (0, 0, 1) | term, vote, commit index |
//! | (0, 0, 2) | index of the snapshot, or 0 |
//! | (1, 0, index) | a log entry after the snapshot |
//! | (2, index, offset) | a chunk of a snapshot; chunks of other snapshots are left over from a crash |
//! | (3, 0, 0) | the caller's local record, which is not replicated |
//!
//! Each record ends with a checksum, except for chunks: a snapshot has its own.

use bytes::Bytes;
use raft::eraftpb::{Entry, HardState};

use crate::codec::{self, DecodeError, Put, Reader, require};
use crate::config::ConfigError;
use crate::entry;
use crate::ids::{ClusterId, NodeId};
use crate::storage::{Change, Key, Storage, StorageError};

const FORMAT: u8 = 100;
const IDENTITY: Key = (0, 0, 0);
const HARD_STATE: Key = (0, 0, 1);
const SNAPSHOT: Key = (0, 0, 2);
const ENTRIES: u8 = 1;
const CHUNKS: u8 = 2;
pub const LOCAL: Key = (3, 0, 0);

/// The reason why a store cannot be prepared, loaded or rebuilt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The storage failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// A parameter is out of range.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The store has no records.
    #[error("the Raft store is empty; create a cluster, or join one as a new node")]
    Empty,
    /// The store already belongs to a node, and was not changed.
    #[error("the Raft store already belongs to a node; use an empty data directory")]
    NotEmpty,
    /// A record, a snapshot or a backup is invalid.
    #[error("the Raft store or backup is corrupt, or from a newer version: {0}")]
    Corrupt(String),
    /// A log entry or the snapshot is intact, but this release cannot decode it. The store was not changed.
    #[error("this release cannot decode the Raft store: {0}")]
    Undecodable(String),
    /// An argument is unsuitable. The store was not changed.
    #[error("cannot create the quorum: {0}")]
    Invalid(&'static str),
}

impl From<DecodeError> for StoreError {
    fn from(error: DecodeError) -> Self {
        Self::Corrupt(error.to_string())
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Identity {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Counts the starts of the node.
    pub boot: u64,
}

fn put(key: Key, encode: impl FnOnce(&mut Vec<u8>) -> &mut Vec<u8>) -> Change {
    let mut out = Vec::new();
    encode(&mut out);
    Change::Put(key, codec::seal(out).into())
}

pub fn put_identity(identity: Identity) -> Change {
    put(IDENTITY, |out| out.u8(FORMAT).cluster(identity.cluster).node(identity.node).u64(identity.boot))
}

pub fn put_hard_state(state: &HardState) -> Change {
    put(HARD_STATE, |out| out.u64(state.term).u64(state.vote).u64(state.commit))
}

pub fn put_entry(entry: &Entry) -> Change {
    put((ENTRIES, 0, entry.index), |out| {
        entry::encode(entry, out.u64(entry.index));
        out
    })
}

/// Returns the index of the entry that `key` refers to, if any.
pub fn entry_index(key: Key) -> Option<u64> {
    (key.0 == ENTRIES).then_some(key.2)
}

/// Returns the change that replaces the caller's local record. Staged before [`bootstrap`](crate::bootstrap) or
/// a similar call, it is atomic with that call. A store with only this record counts as empty.
#[must_use]
pub fn put_local_record(record: &[u8]) -> Change {
    put(LOCAL, |out| out.raw(record))
}

/// Returns the record that [`put_local_record`] wrote, if any.
///
/// # Errors
/// If the storage fails, or the record is corrupt.
pub fn local_record(storage: &impl Storage) -> Result<Option<Vec<u8>>, StoreError> {
    let mut record = None;
    storage.scan(&mut |key, value| {
        if key == LOCAL {
            record = Some(codec::unseal(value).map(<[u8]>::to_vec));
        }
    })?;
    Ok(record.transpose()?)
}

pub fn delete_entries(first: u64, last: u64) -> Change {
    Change::Delete((ENTRIES, 0, first), (ENTRIES, 0, last))
}

pub fn put_chunk(index: u64, offset: usize, chunk: Bytes) -> Change {
    Change::Put((CHUNKS, index, offset as u64), chunk)
}

/// Deletes the chunks of the snapshots from index `first` to `last`.
pub fn delete_chunks(first: u64, last: u64) -> Change {
    Change::Delete((CHUNKS, first, 0), (CHUNKS, last, u64::MAX))
}

pub fn put_snapshot_index(index: u64) -> Change {
    put(SNAPSHOT, |out| out.u64(index))
}

/// Returns the changes that replace the log and all snapshots with this one.
pub fn install(index: u64, snapshot: &Bytes, chunk_bytes: usize) -> Vec<Change> {
    let mut changes =
        vec![delete_entries(0, u64::MAX), delete_chunks(0, u64::MAX), put_snapshot_index(index)];
    let chunks = snapshot.chunks(chunk_bytes).enumerate();
    changes.extend(chunks.map(|(at, chunk)| put_chunk(index, at * chunk_bytes, snapshot.slice_ref(chunk))));
    changes
}

/// The contents of a store, from which one [`Node`](crate::Node) starts.
pub struct Stored {
    pub(crate) identity: Identity,
    pub(crate) hard_state: HardState,
    /// 0 if the node has joined and has not yet received a snapshot.
    pub(crate) snapshot_index: u64,
    pub(crate) snapshot: Vec<u8>,
    pub(crate) entries: Vec<Entry>,
}

impl Stored {
    /// Reads a store without writing to it. Blocks.
    ///
    /// # Errors
    /// If the storage fails, or the store is empty or corrupt.
    pub fn load(storage: &impl Storage) -> Result<Self, StoreError> {
        let mut loader = Loader::default();
        let mut result = None;
        storage.scan(&mut |key, value| {
            if key != LOCAL && !matches!(result, Some(Err(_))) {
                result = Some(loader.add(key, value));
            }
        })?;
        result.ok_or(StoreError::Empty)??;
        let Loader { identity, hard_state, snapshot_index, snapshot, entries } = loader;
        let ((identity, hard_state), snapshot_index) =
            identity.zip(hard_state).zip(snapshot_index).ok_or(DecodeError("a record is missing"))?;
        let log = snapshot_index..=snapshot_index + entries.len() as u64;
        require(log.contains(&hard_state.commit), "the commit index is outside the log")?;
        require(snapshot_index > 0 || entries.is_empty(), "entries without a snapshot")?;
        require(
            entries.iter().all(|entry| (1..=hard_state.term).contains(&entry.term)),
            "invalid entry term",
        )?;
        Ok(Self { identity, hard_state, snapshot_index, snapshot, entries })
    }
}

#[derive(Default)]
struct Loader {
    identity: Option<Identity>,
    hard_state: Option<HardState>,
    snapshot_index: Option<u64>,
    snapshot: Vec<u8>,
    entries: Vec<Entry>,
}

impl Loader {
    fn add(&mut self, key: Key, value: &[u8]) -> codec::Result<()> {
        if let (CHUNKS, index, _) = key {
            if Some(index) == self.snapshot_index {
                self.snapshot.extend_from_slice(value);
            }
            return Ok(());
        }
        Reader::all(codec::unseal(value)?, |r| {
            match key {
                IDENTITY => {
                    require(r.u8()? == FORMAT, "unknown format")?;
                    self.identity =
                        Some(Identity { cluster: r.cluster()?, node: r.node()?, boot: r.number()? });
                }
                HARD_STATE => {
                    let term = r.number()?;
                    let vote = r.number()?;
                    let commit = r.number()?;
                    self.hard_state = Some(HardState { term, vote, commit, ..HardState::default() });
                }
                SNAPSHOT => self.snapshot_index = Some(r.number()?),
                (ENTRIES, 0, index) => {
                    let expected = self.snapshot_index.unwrap_or(0) + 1 + self.entries.len() as u64;
                    require(index == expected && r.u64()? == index, "a log entry is missing")?;
                    self.entries.push(entry::decode(r, index)?);
                }
                _ => return Err(DecodeError("unknown record")),
            }
            Ok(())
        })
    }
}
