//! The signals that stop a node.

use std::io;
use std::sync::mpsc::{Receiver, RecvError, RecvTimeoutError};
use std::time::Duration;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGXFSZ};
use signal_hook::iterator::Signals;

/// The interval at which a wait during startup checks for signals.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Receives SIGTERM and SIGINT, and keeps SIGHUP and SIGXFSZ from killing the process.
pub(super) struct StopSignals(Signals);

impl StopSignals {
    pub fn install() -> io::Result<Self> {
        Signals::new([SIGTERM, SIGINT, SIGHUP, SIGXFSZ]).map(Self)
    }

    /// Returns a function that ends [`Self::wait`] without a signal.
    pub fn interrupter(&self) -> impl FnOnce() + Send + use<> {
        let handle = self.0.handle();
        move || handle.close()
    }

    /// Waits for a stop signal, and returns its name.
    pub fn wait(&mut self) -> &'static str {
        self.0.forever().find_map(stop_signal_name).unwrap_or("none")
    }

    /// Waits for a value from `receiver`. Returns `None` if a stop signal arrives first.
    pub fn wait_for<T>(&mut self, receiver: &Receiver<T>) -> Result<Option<T>, RecvError> {
        loop {
            match receiver.recv_timeout(POLL_INTERVAL) {
                Ok(value) => return Ok(Some(value)),
                Err(RecvTimeoutError::Disconnected) => return Err(RecvError),
                Err(RecvTimeoutError::Timeout) => {}
            }
            if let Some(signal) = self.0.pending().find_map(stop_signal_name) {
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
        SIGHUP => {
            tracing::warn!(
                "SIGHUP ignored: restart the node to reload the configuration file; change targets, volumes \
                 and hosts with `ashlar`"
            );
            None
        }
        // SIGXFSZ: a write exceeded the file size limit. The write itself fails.
        _ => None,
    }
}
