//! Incremental backups of volume groups in an object store.
//!
//! A [`Repository`] needs only its bucket and key. The [`Service`] of each node runs the jobs and schedules of the
//! control state. `docs/design/backup.md` has the design.

mod catalog;
mod create;
mod damage;
mod error;
mod findings;
mod format;
mod prune;
mod register;
mod repository;
mod restore;
mod service;
mod shared_directory;
pub mod status;
mod store;
#[cfg(test)]
mod tests;
pub mod views;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_control::service::{TRANSFER_BYTES_MAX, TRANSFER_EXTENTS_MAX};
use ashlar_state::{Name, OperationProgress, RestoreLoss};
use uuid::Uuid;

pub use error::{Error, Result};
use findings::Findings;
pub use format::fuzz_decoders;
use format::{Extent, Object, Volume};
pub use prune::Pruned;
pub use repository::{LATEST, Repository};
pub use service::Service;
pub use shared_directory::check_shared;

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
    /// The backup that is being read, and the number of its leading regions that this process has completed.
    position: Cell<Option<(Uuid, u64)>>,
    findings: RefCell<Findings>,
    /// The skipped data, and the last volume that has any.
    loss: RefCell<(RestoreLoss, Option<Uuid>)>,
}

impl Progress {
    /// Returns the current counters.
    pub fn get(&self) -> OperationProgress {
        self.counters.get()
    }

    /// Returns the data that a restore has skipped, if there is any.
    pub fn loss(&self) -> Option<RestoreLoss> {
        Some(self.loss.borrow().0.clone()).filter(|loss| loss.lost_bytes > 0)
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

    /// Returns the number of leading regions of `backup` that need not be read again.
    fn resume(&self, backup: Uuid) -> u64 {
        let regions = match self.position.get() {
            None => self.get().steps,
            Some((same, regions)) if same == backup => regions,
            // A scheduled verification has chosen another backup.
            Some(_) => 0,
        };
        self.position.set(Some((backup, regions)));
        regions
    }

    /// Counts the next region as complete, apart from its `lost` extents.
    fn complete_region(&self, volume: &Volume, lost: Vec<Extent>) {
        let (loss, last) = &mut *self.loss.borrow_mut();
        for extent in lost {
            loss.add(volume.name.as_str(), last.replace(volume.id) != Some(volume.id), extent);
        }
        self.position.update(|it| it.map(|(backup, regions)| (backup, regions + 1)));
        // Findings and losses are only in memory, so another runner must start before the first of them.
        if loss.lost_bytes == 0 && self.findings.borrow().is_empty() {
            let steps = self.position.get().map_or(0, |(_, regions)| regions);
            self.counters.update(|it| OperationProgress { steps, ..it });
        }
    }

    /// Takes note of the `result` of reading `object`. `known` is the damage that the catalog lists.
    fn note<T>(&self, known: &BTreeSet<Object>, object: Object, result: Result<T>) -> Result<T> {
        self.findings.borrow_mut().note(known, object, result)
    }

    fn findings(&self) -> Findings {
        self.findings.borrow().clone()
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
