//! Storage in a redb file. This is the only module of the crate that performs I/O.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use redb::{Builder, Database, ReadableDatabase, ReadableTable, TableDefinition, TableError};

use super::{Change, Key, Storage, StorageError};

const RECORDS: TableDefinition<'_, Key, &[u8]> = TableDefinition::new("raft");
/// Records are read only at startup, so a cache is of little use. The default is 1 GiB.
const CACHE_BYTES: usize = 4 << 20;

/// Storage in a redb file, which is locked while it is open.
pub struct RedbStorage {
    database: Database,
    staged: Vec<Change>,
}

impl RedbStorage {
    /// Opens the file at `path`, and creates it if it does not exist. The caller must then sync the directory.
    ///
    /// # Errors
    /// If the file is inaccessible, corrupt or already open.
    pub fn create(path: &Path) -> Result<Self, StorageError> {
        Self::with(path, |builder| builder.create(path))
    }

    /// Opens the existing file at `path`.
    ///
    /// # Errors
    /// If the file is missing, inaccessible, corrupt or already open.
    pub fn open(path: &Path) -> Result<Self, StorageError> {
        Self::with(path, |builder| builder.open(path))
    }

    fn with(
        path: &Path,
        open: impl FnOnce(&Builder) -> Result<Database, redb::DatabaseError>,
    ) -> Result<Self, StorageError> {
        let database = guarded(|| Ok(open(Builder::new().set_cache_size(CACHE_BYTES))?))
            .map_err(|error| StorageError(format!("{}: {}", path.display(), error.0)))?;
        Ok(Self { database, staged: Vec::new() })
    }
}

/// Runs `work`. redb panics on some corrupt files, which becomes an error here.
fn guarded<T>(work: impl FnOnce() -> Result<T, redb::Error>) -> Result<T, StorageError> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(result) => result.map_err(|error| StorageError(error.to_string())),
        Err(_) => Err(StorageError("the file is corrupt".to_owned())),
    }
}

impl Storage for RedbStorage {
    fn write(&mut self, changes: &[Change]) -> Result<(), StorageError> {
        self.staged.extend_from_slice(changes);
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        let staged = std::mem::take(&mut self.staged);
        guarded(|| {
            let mut transaction = self.database.begin_write()?;
            // With one phase, redb takes a corrupt last commit for a torn one and silently rolls it back,
            // which would retract a vote or an acknowledgement.
            transaction.set_two_phase_commit(true);
            let mut table = transaction.open_table(RECORDS)?;
            for change in &staged {
                match change {
                    Change::Put(key, value) => drop(table.insert(key, &value[..])?),
                    Change::Delete(first, last) => table.retain_in(*first..=*last, |_, _| false)?,
                }
            }
            drop(table);
            Ok(transaction.commit()?)
        })
    }

    fn scan(&self, visit: &mut dyn FnMut(Key, &[u8])) -> Result<(), StorageError> {
        guarded(|| {
            let table = match self.database.begin_read()?.open_table(RECORDS) {
                Err(TableError::TableDoesNotExist(_)) => return Ok(()),
                table => table?,
            };
            for record in table.iter()? {
                let (key, value) = record?;
                visit(key.value(), value.value());
            }
            Ok(())
        })
    }
}
