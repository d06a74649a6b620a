//! The marker for a command that failed to persist but may be partly on disk.
//!
//! The client was told that nothing was changed, so the next startup must not apply the command. A rollback
//! needs space that may not be available, so the marker is in a preallocated sidecar file.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::Chain;

/// Returns the path of the failed-command marker for the control state at `path`.
#[must_use]
pub fn abort_marker_path(path: &Path) -> PathBuf {
    path.with_extension("refused")
}

/// The file that stores the failed command's chain value, or zeros if there is none.
#[derive(Debug)]
pub struct AbortMarker {
    file: File,
}

impl AbortMarker {
    /// Opens or creates the marker file next to `path`.
    pub fn open(path: &Path) -> io::Result<Self> {
        let path = abort_marker_path(path);
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        let this = Self { file };
        if this.file.metadata()?.len() < size_of::<Chain>() as u64
            && let Err(error) = this.set(Chain::default())
        {
            // A full disk must not prevent startup.
            tracing::warn!(%error, "cannot preallocate the marker file for aborted changes");
        }
        Ok(this)
    }

    /// Returns the chain value of the last failed command. All zeros matches no command.
    pub fn chain(&self) -> io::Result<Chain> {
        let mut chain = Chain::default();
        match self.file.read_exact_at(&mut chain, 0) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(Chain::default()),
            read => read.map(|()| chain),
        }
    }

    /// Durably marks the command with the chain value `chain` as failed.
    pub fn set(&self, chain: Chain) -> io::Result<()> {
        self.file.write_all_at(&chain, 0)?;
        self.file.sync_all()
    }
}
