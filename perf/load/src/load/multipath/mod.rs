//! A verifying load that uses all paths to a volume at once and survives the loss of any of them.
//!
//! Each host has one session per path, and each session has its own thread. Writers own disjoint blocks. A
//! writer that times out abandons the session and retries on any path, so a paused node may later find a write
//! that is long obsolete. Readers keep sending to a node that does not respond, so a deposed owner is asked for
//! blocks that its successor has already overwritten. `history` checks every read.

mod history;
mod session;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use self::history::History;
use self::session::PathWorker;

/// The size of every I/O in bytes.
const BLOCK_BYTES: usize = 4096;

/// A target, and the addresses of its paths.
#[derive(Clone, Debug)]
pub enum Paths {
    /// Namespace 1 of an NVMe subsystem.
    Nvme {
        /// The subsystem's NQN.
        nqn: String,
        /// One address per path.
        addresses: Vec<String>,
    },
    /// LUN 1 of an iSCSI target.
    Iscsi {
        /// The target's IQN.
        iqn: String,
        /// One address per path.
        addresses: Vec<String>,
    },
}

impl Paths {
    fn addresses(&self) -> &[String] {
        let (Self::Nvme { addresses, .. } | Self::Iscsi { addresses, .. }) = self;
        addresses
    }
}

/// One host of a [`Multipath`] load.
#[derive(Clone, Debug)]
pub struct HostPlan {
    /// The paths that the host uses.
    pub paths: Paths,
    /// True if the host writes. Every host reads the blocks of all writers.
    pub writes: bool,
    /// The time after which the host abandons a session with an unanswered command. It doubles with each
    /// consecutive timeout, so that the load also makes progress on a slow machine.
    pub timeout: Duration,
}

/// The parameters of a [`Multipath`] load.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The hosts. The target must admit any host.
    pub hosts: Vec<HostPlan>,
    /// Number of 4 KiB blocks to use, from the start of the volume. At least one per host.
    pub blocks: u64,
    /// The pause between the submissions of a session, which limits the load.
    pub pause: Duration,
    /// Seed of the access pattern.
    pub seed: u64,
}

/// The state that the sessions share.
struct Shared {
    history: History,
    /// For each host and path, the number of successful writes, or reads if the host does not write.
    completed: Vec<Vec<u64>>,
    /// For each host and path, the last transient error.
    last_errors: Vec<Vec<String>>,
    last_write: Instant,
    longest_gap: Duration,
    /// The first wrong read, protocol violation or permanent error.
    failure: Option<String>,
    is_suspended: bool,
    is_stopping: bool,
}

fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Why a [`Multipath`] load failed.
#[derive(Debug, thiserror::Error)]
pub enum MultipathError {
    /// A read returned wrong data, or the target failed a command permanently or violated the protocol.
    #[error("{0}")]
    Failed(String),
    /// The load did not make the expected progress. Contains the last error of each session.
    #[error("timed out waiting for I/O; last errors by host and path: {0:?}")]
    Stalled(Vec<Vec<String>>),
}

/// A running load. Dropping it stops the load.
pub struct Multipath {
    shared: Arc<Mutex<Shared>>,
    threads: Vec<JoinHandle<()>>,
}

impl Multipath {
    /// Starts the load, which overwrites the volume's data.
    #[must_use]
    pub fn start(plan: &Plan) -> Self {
        let run = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64;
        let path_counts = || plan.hosts.iter().map(|host| host.paths.addresses().len());
        let shared = Arc::new(Mutex::new(Shared {
            history: History::new(plan.blocks, plan.hosts.len(), run),
            completed: path_counts().map(|count| vec![0; count]).collect(),
            last_errors: path_counts().map(|count| vec![String::new(); count]).collect(),
            last_write: Instant::now(),
            longest_gap: Duration::ZERO,
            failure: None,
            is_suspended: false,
            is_stopping: false,
        }));
        let mut threads = Vec::new();
        for (host, count) in path_counts().enumerate() {
            for path in 0..count {
                let worker = PathWorker::new(plan, host, path, Arc::clone(&shared));
                threads.push(std::thread::spawn(move || worker.run()));
            }
        }
        Self { shared, threads }
    }

    /// Waits until every host has completed `count` more commands, on any paths. For a writer, only writes count.
    ///
    /// # Errors
    /// If the load has failed, or `timeout` expires.
    pub fn wait_for_hosts(&self, count: u64, timeout: Duration) -> Result<(), MultipathError> {
        let before = lock(&self.shared).completed.clone();
        self.wait(timeout, |shared| {
            let mut hosts = shared.completed.iter().zip(&before);
            hosts.all(|(now, before)| now.iter().sum::<u64>() >= before.iter().sum::<u64>() + count)
        })
    }

    /// Waits until every host has completed `count` more commands on each of its paths.
    ///
    /// # Errors
    /// If the load has failed, or `timeout` expires.
    pub fn wait_for_paths(&self, count: u64, timeout: Duration) -> Result<(), MultipathError> {
        let before = lock(&self.shared).completed.concat();
        self.wait(timeout, |shared| {
            shared.completed.iter().flatten().zip(&before).all(|(now, before)| *now >= before + count)
        })
    }

    /// Reads and checks every block that has been written, through the writers and while the load continues.
    ///
    /// # Errors
    /// If the load has failed, or `timeout` expires.
    pub fn verify_all(&self, timeout: Duration) -> Result<(), MultipathError> {
        lock(&self.shared).history.begin_sweep();
        self.wait(timeout, |shared| shared.history.is_swept())
    }

    /// Stops or resumes the submission of commands. The sessions stay connected.
    pub fn set_suspended(&self, is_suspended: bool) {
        lock(&self.shared).is_suspended = is_suspended;
    }

    /// Returns the longest interval between two acknowledged writes since the previous call.
    pub fn take_longest_gap(&self) -> Duration {
        std::mem::take(&mut lock(&self.shared).longest_gap)
    }

    /// Returns the number of acknowledged writes and the number of checked reads.
    #[must_use]
    pub fn totals(&self) -> (u64, u64) {
        lock(&self.shared).history.totals()
    }

    fn wait(&self, timeout: Duration, holds: impl Fn(&Shared) -> bool) -> Result<(), MultipathError> {
        let deadline = Instant::now() + timeout;
        loop {
            let shared = lock(&self.shared);
            if let Some(failure) = &shared.failure {
                return Err(MultipathError::Failed(failure.clone()));
            }
            if holds(&shared) {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(MultipathError::Stalled(shared.last_errors.clone()));
            }
            drop(shared);
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Multipath {
    fn drop(&mut self) {
        lock(&self.shared).is_stopping = true;
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}
