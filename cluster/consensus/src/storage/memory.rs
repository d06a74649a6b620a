//! A model of storage for simulations.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Change, Key, Storage, StorageError};

/// Storage in memory that loses unsynced writes in a crash.
#[derive(Clone, Debug, Default)]
pub struct MemoryStorage {
    durable: BTreeMap<Key, Bytes>,
    staged: Vec<Change>,
}

impl MemoryStorage {
    /// Discards the changes since the last sync.
    pub fn crash(&mut self) {
        self.staged.clear();
    }
}

impl Storage for MemoryStorage {
    fn write(&mut self, changes: &[Change]) -> Result<(), StorageError> {
        self.staged.extend_from_slice(changes);
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        for change in self.staged.drain(..) {
            match change {
                Change::Put(key, value) => drop(self.durable.insert(key, value)),
                Change::Purge => {}
                Change::Delete(first, last) => {
                    self.durable.extract_if(first..=last, |_, _| true).for_each(drop)
                }
            }
        }
        Ok(())
    }

    fn scan(&self, visit: &mut dyn FnMut(Key, &[u8])) -> Result<(), StorageError> {
        self.durable.iter().for_each(|(key, value)| visit(*key, value));
        Ok(())
    }
}
