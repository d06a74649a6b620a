//! Prevents two processes from opening the same control state.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read, Seek, Write};
use std::path::Path;

use super::StoreError;

/// Maximum length of the process id read from a lock file, in bytes.
const HOLDER_BYTES_MAX: u64 = 16;

/// An exclusive lock on `FILE.lock`, held until it is dropped or the process exits for any reason.
///
/// The lock is a separate file because creating the control state renames a file into place.
#[derive(Debug)]
pub struct Lock {
    _file: File,
}

impl Lock {
    /// Takes the lock that guards `path`.
    pub fn acquire(path: &Path) -> Result<Lock, StoreError> {
        let lock_path = path.with_extension("lock");
        let io = |operation| move |e| StoreError::io(path, operation, e);
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&lock_path)
            .map_err(io("create the lock file for"))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(StoreError::Locked { path: path.to_owned(), holder: holder(&mut file) });
            }
            Err(TryLockError::Error(e)) => return Err(io("lock")(e)),
        }
        // The process id is only for the message above. Ignore errors: a full disk must not prevent startup.
        let _ = file
            .set_len(0)
            .and_then(|()| file.rewind())
            .and_then(|()| write!(file, "{}", std::process::id()));
        Ok(Lock { _file: file })
    }
}

/// Returns ` (process 123)` if the lock file contains a process id, otherwise an empty string.
fn holder(file: &mut File) -> String {
    let mut text = String::new();
    let read = file.take(HOLDER_BYTES_MAX).read_to_string(&mut text);
    match (read, text.parse::<u32>()) {
        (Ok(_), Ok(process)) => format!(" (process {process})"),
        _ => String::new(),
    }
}
