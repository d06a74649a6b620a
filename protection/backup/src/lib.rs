//! Incremental backups of volume groups in an object store.
//!
//! A [`Repository`] needs only its bucket and key. The [`Service`] of each node runs the jobs and schedules of the
//! control state. `docs/design/backup.md` has the design.

mod catalog;
mod create;
mod error;
mod format;
mod prune;
mod repository;
mod restore;
mod service;
mod store;
#[cfg(test)]
mod tests;
pub mod views;

use std::cell::Cell;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_control::service::{TRANSFER_BYTES_MAX, TRANSFER_EXTENTS_MAX};
use ashlar_state::{Name, OperationProgress};

pub use error::{Error, Result};
pub use format::fuzz_decoders;
pub use repository::Repository;
pub use service::Service;

/// The number of regions, and of packs, that a job has in flight.
const CONCURRENCY: usize = 4;
/// Maximum number of blocks in one read or write of a volume.
const TRANSFER_BLOCKS: usize = 256;
const _: () = assert!(TRANSFER_BLOCKS <= TRANSFER_EXTENTS_MAX);
const _: () = assert!(TRANSFER_BLOCKS * format::BLOCK_BYTES <= TRANSFER_BYTES_MAX);

/// The progress of an operation, which can be read while it runs.
#[derive(Debug, Default)]
pub struct Progress {
    counters: Cell<OperationProgress>,
    /// The objects of the parent backup that were missing or truncated.
    lost_objects: Cell<u64>,
}

impl Progress {
    /// Returns the current counters.
    pub fn get(&self) -> OperationProgress {
        self.counters.get()
    }

    /// Begins an attempt. Retains the point from which it resumes.
    fn start(&self, total_bytes: u64) {
        self.counters.update(|it| OperationProgress {
            total_bytes,
            done_bytes: 0,
            transferred_bytes: 0,
            ..it
        });
    }

    fn add(&self, done_bytes: u64, transferred_bytes: u64) {
        self.counters.update(|it| OperationProgress {
            done_bytes: it.done_bytes.saturating_add(done_bytes),
            transferred_bytes: it.transferred_bytes + transferred_bytes,
            ..it
        });
    }

    fn count_region(&self) {
        self.counters.update(|it| OperationProgress { steps: it.steps + 1, ..it });
    }

    fn count_lost_object(&self) {
        self.lost_objects.update(|count| count + 1);
    }
}

/// Runs `work` to completion outside of a node, and calls `tick` 5 times a second in the meantime.
pub fn block_on<T>(work: impl Future<Output = Result<T>>, tick: impl Fn()) -> Result<T> {
    let runtime =
        runtime().map_err(|error| Error::Unavailable(format!("cannot start a runtime: {error}")))?;
    runtime.block_on(async {
        let mut work = Box::pin(work);
        loop {
            match tokio::time::timeout(Duration::from_millis(200), &mut work).await {
                Ok(result) => return result,
                Err(_) => tick(),
            }
        }
    })
}

/// Returns the name of a backup that starts now: the date and time in UTC, down to the millisecond.
pub fn default_name() -> Name {
    let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(now_ms())).to_string();
    Name::parse(&time.replace(['-', ':'], "")).expect("a timestamp is a valid name")
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .thread_name("backup-worker")
        .max_blocking_threads(64)
        .build()
}

/// Runs `work` on a helper thread.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Error::Unavailable(error.to_string()))
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}
