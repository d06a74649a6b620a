//! What the threads of one member tell each other. No method blocks.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ashlar_api::ShareView;
use ashlar_attach::Error;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::watch;

/// Returns the time since the machine's start. Unlike `Instant`, it includes a suspension, during which a lease runs on.
pub fn now() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().expect("the time since boot is not negative")
}

/// A reading of [`now`] that threads share. It starts at 0.
#[derive(Debug, Default)]
pub struct SharedTime(AtomicU64);

impl SharedTime {
    pub fn get(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::SeqCst))
    }

    pub fn set(&self, time: Duration) {
        self.0.store(time.as_millis() as u64, Ordering::SeqCst);
    }

    /// Returns how long ago that time was, or 0 if it has not come yet.
    pub fn elapsed(&self) -> Duration {
        now().saturating_sub(self.get())
    }
}

/// Whether a member still takes part.
#[derive(Debug, Default)]
pub enum Phase {
    #[default]
    Running,
    /// It has been asked to hand the share over and stop.
    Leaving,
    /// It has stopped, because it was asked to or because the cluster no longer lists it.
    Ended,
}

/// The state of one share on this machine.
#[derive(Debug, Default)]
pub struct Status {
    pub phase: watch::Sender<Phase>,
    /// The share as the cluster has last reported it.
    pub share: watch::Sender<Option<ShareView>>,
    /// When the current server last answered a probe.
    pub answered_at: SharedTime,
    /// Until when this machine may pass traffic to and from its NFS server.
    pub valid_until: SharedTime,
    /// The network namespace of this machine's NFS server, while that runs. Any change ends the connections to it.
    pub nfs_server: watch::Sender<Option<Arc<File>>>,
    /// The latest reason why this machine could not reach the cluster, or could not serve.
    pub failure: watch::Sender<Option<Error>>,
}

impl Status {
    pub fn is_valid(&self) -> bool {
        now() < self.valid_until.get()
    }

    pub fn has_ended(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Ended)
    }
}
