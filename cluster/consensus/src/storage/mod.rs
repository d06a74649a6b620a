//! The interface to durable storage: an ordered map with atomic updates.
//!
//! Record formats and checksums are above this interface, so that the simulation covers them.

mod file;
mod memory;

use bytes::Bytes;

pub use self::file::RedbStorage;
pub use self::memory::MemoryStorage;

/// The key of a record.
pub type Key = (u8, u64, u64);

/// One change of the map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Inserts or replaces a record.
    Put(Key, Bytes),
    /// Deletes the records from the first key to the second, both included. The first is not the greater.
    Delete(Key, Key),
    /// Erases the remains of deleted and replaced records. It changes no record, and cannot fail a sync.
    Purge,
}

/// A failure of the storage.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct StorageError {
    /// The class of the failure.
    pub kind: StorageErrorKind,
    /// The description, which names the file if there is one.
    pub message: String,
}

/// The class of a [`StorageError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageErrorKind {
    /// The file system or the quota is full.
    NoSpace,
    /// Another I/O error, such as a read-only file system.
    Io,
    /// The contents are invalid.
    Corrupt,
    /// Another process has the storage open.
    Locked,
    /// An incompatible release wrote the contents.
    Version,
}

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
    /// If the storage failed. The changes are then no longer staged, and [`Self::scan`] shows whether they
    /// were stored. The storage remains usable, and recovers when the cause is resolved.
    fn sync(&mut self) -> Result<(), StorageError>;

    /// Restores the preallocated space with which syncs succeed on a full disk. It is cheap if none is missing.
    ///
    /// # Errors
    /// If the reserve is incomplete. Syncs continue to use the rest of it.
    fn replenish(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Calls `visit` for each durable record, in key order.
    ///
    /// # Errors
    /// If the storage failed.
    fn scan(&self, visit: &mut dyn FnMut(Key, &[u8])) -> Result<(), StorageError>;
}

impl<S: Storage + ?Sized> Storage for &mut S {
    fn write(&mut self, changes: &[Change]) -> Result<(), StorageError> {
        (**self).write(changes)
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        (**self).sync()
    }

    fn replenish(&mut self) -> Result<(), StorageError> {
        (**self).replenish()
    }

    fn scan(&self, visit: &mut dyn FnMut(Key, &[u8])) -> Result<(), StorageError> {
        (**self).scan(visit)
    }
}
