//! The interface to durable storage: an ordered map with atomic updates.
//!
//! Record formats and checksums are above this interface, so that the simulation covers them.

mod memory;
mod redb;

use bytes::Bytes;

pub use self::memory::MemoryStorage;
pub use self::redb::RedbStorage;

/// The key of a record.
pub type Key = (u8, u64, u64);

/// One change of the map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Inserts or replaces a record.
    Put(Key, Bytes),
    /// Deletes the records from the first key to the second, both included. The first is not the greater.
    Delete(Key, Key),
}

/// A failure of the storage. The node must stop, because it cannot know which changes are durable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot access the Raft store: {0}")]
pub struct StorageError(pub String);

/// An ordered map that one process uses exclusively. All methods may block.
pub trait Storage {
    /// Stages changes, in order. A crash discards staged changes.
    ///
    /// # Errors
    /// If the storage failed.
    fn write(&mut self, changes: &[Change]) -> Result<(), StorageError>;

    /// Makes the staged changes durable. After a crash during the call, all of them or none are present.
    ///
    /// # Errors
    /// If the storage failed.
    fn sync(&mut self) -> Result<(), StorageError>;

    /// Calls `visit` for each durable record, in key order.
    ///
    /// # Errors
    /// If the storage failed.
    fn scan(&self, visit: &mut dyn FnMut(Key, &[u8])) -> Result<(), StorageError>;
}
