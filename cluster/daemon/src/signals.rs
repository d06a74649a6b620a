//! The signals that stop a node or reload its configuration.

use std::io;
use std::sync::mpsc::{Receiver, RecvError, RecvTimeoutError};
use std::time::Duration;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGXFSZ};
use signal_hook::iterator::Signals;

/// The interval at which a wait during startup checks for signals.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Receives SIGTERM, SIGINT and SIGHUP, and keeps SIGXFSZ from killing the process.
pub struct NodeSignals {
    signals: Signals,
    /// Whether SIGHUP arrived during startup.
    is_reload_pending: bool,
}

impl NodeSignals {
    /// Installs the signal handlers.
    pub fn install() -> io::Result<Self> {
        Signals::new([SIGTERM, SIGINT, SIGHUP, SIGXFSZ])
            .map(|signals| Self { signals, is_reload_pending: false })
    }

    /// Returns a function that ends [`Self::wait`] without a signal.
    pub fn interrupter(&self) -> impl FnOnce() + Send + use<> {
        let handle = self.signals.handle();
        move || handle.close()
    }

    /// Waits for a stop signal, and returns its name. Calls `reload` for SIGHUP, also if it arrived during
    /// startup.
    pub fn wait(&mut self, mut reload: impl FnMut()) -> &'static str {
        let deferred = std::mem::take(&mut self.is_reload_pending).then_some(SIGHUP);
        for signal in deferred.into_iter().chain(self.signals.forever()) {
            if signal == SIGHUP {
                reload();
            } else if let Some(name) = stop_signal_name(signal) {
                return name;
            }
        }
        "none"
    }

    /// Waits for a value from `receiver`. Returns `None` if a stop signal arrives first.
    pub fn wait_for<T>(&mut self, receiver: &Receiver<T>) -> Result<Option<T>, RecvError> {
        loop {
            match receiver.recv_timeout(POLL_INTERVAL) {
                Ok(value) => return Ok(Some(value)),
                Err(RecvTimeoutError::Disconnected) => return Err(RecvError),
                Err(RecvTimeoutError::Timeout) => {}
            }
            let mut pending =
                self.signals.pending().inspect(|signal| self.is_reload_pending |= *signal == SIGHUP);
            if let Some(signal) = pending.find_map(stop_signal_name) {
                tracing::info!(signal, "stopping before startup has completed");
                return Ok(None);
            }
        }
    }
}

/// Returns the name of `signal` if it stops the node.
fn stop_signal_name(signal: i32) -> Option<&'static str> {
    match signal {
        SIGTERM => Some("SIGTERM"),
        SIGINT => Some("SIGINT"),
        // SIGXFSZ: a write exceeded the file size limit. The write itself fails.
        _ => None,
    }
}
