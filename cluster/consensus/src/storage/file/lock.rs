//! Prevents two processes from opening the same store.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::{MODE, StorageError, StorageErrorKind, io_error};

/// Maximum length of the process id read from a lock file, in bytes.
const HOLDER_BYTES_MAX: u64 = 16;

/// An exclusive lock, held until it is dropped or the process exits for any reason.
///
/// The lock is a separate file, because the store is renamed into place, and closed after a failure.
pub struct Lock {
    _file: File,
}

impl Lock {
    /// Takes the lock that guards `path`.
    pub fn acquire(path: &Path) -> Result<Self, StorageError> {
        // Any user who can read the file can lock it, and thereby keep the node from starting.
        let mut file = (OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(MODE))
            .open(path.with_extension("lock"))
            .map_err(|error| io_error(path, "create the lock file for", &error))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut text = String::new();
                let read = file.take(HOLDER_BYTES_MAX).read_to_string(&mut text);
                return Err(locked(path, read.ok().and_then(|_| text.parse().ok())));
            }
            Err(TryLockError::Error(error)) => return Err(io_error(path, "lock", &error)),
        }
        // The process id is only for the error message, and a full disk must not prevent startup.
        let _ = file.set_len(0).and_then(|()| write!(file, "{}", std::process::id()));
        Ok(Self { _file: file })
    }
}

/// Returns the error for a store that the process `holder` has open.
pub fn locked(path: &Path, holder: Option<u32>) -> StorageError {
    let holder = holder.map(|process| format!(" (process {process})")).unwrap_or_default();
    let message = format!("the control state in {} is open in another process{holder}", path.display());
    StorageError { kind: StorageErrorKind::Locked, message }
}
