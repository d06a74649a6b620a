//! Reports readiness and liveness to systemd, by the protocol of sd_notify(3).
//!
//! Liveness means that every reactor runs tasks. It does not depend on disks or on a quorum, because a restart
//! restores neither.

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use sd_notify::NotifyState;

use ashlar_platform::{Message, Watchdog};

/// Maximum interval between two probes of the reactors.
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// Minimum number of probes per watchdog timeout.
const PROBES_PER_TIMEOUT: u32 = 4;
/// How long startup may continue after an answered probe: 5 minutes, because recovery can occupy a reactor.
const STARTUP_EXTENSION_US: u32 = 300_000_000;

/// The node's connection to its service manager. Does nothing unless `NOTIFY_SOCKET` is set.
pub(super) struct ServiceManager {
    /// Reports the end of startup to the watchdog thread. Dropping it ends that thread.
    started: Sender<()>,
}

impl ServiceManager {
    /// Starts the thread that reports the liveness of the reactors.
    pub fn start(watchdog: Watchdog<Message>) -> io::Result<Self> {
        let (started, on_started) = channel();
        if std::env::var_os("NOTIFY_SOCKET").is_some() {
            std::thread::Builder::new()
                .name("watchdog".into())
                .spawn(move || watch(&watchdog, &on_started))?;
        }
        Ok(Self { started })
    }

    /// Sets the line that `systemctl status` shows.
    pub fn status(&self, status: &str) {
        notify(&[NotifyState::Status(status)]);
    }

    /// Reports the end of startup or of a reload.
    pub fn ready(&self, status: &str) {
        let _ = self.started.send(());
        notify(&[NotifyState::Ready, NotifyState::Status(status)]);
    }

    /// Reports the start of a reload.
    pub fn reloading(&self) {
        if let Ok(now) = NotifyState::monotonic_usec_now() {
            notify(&[NotifyState::Reloading, now]);
        }
    }

    /// Reports the start of a shutdown.
    pub fn stopping(&self) {
        notify(&[NotifyState::Stopping, NotifyState::Status("completing in-flight I/O")]);
    }
}

/// Extends the start timeout, and later resets the watchdog timer, each time that all reactors have answered a probe.
fn watch(watchdog: &Watchdog<Message>, started: &Receiver<()>) {
    let timeout = sd_notify::watchdog_enabled().unwrap_or(Duration::MAX);
    let interval = PROBE_INTERVAL_MAX.min(timeout / PROBES_PER_TIMEOUT);
    let (mut since, mut is_starting) = (Instant::now(), true);
    loop {
        // Sends the probes, which have one interval to complete.
        watchdog.probe(since);
        match started.recv_timeout(interval) {
            Ok(()) => is_starting = false,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        match watchdog.probe(since) {
            None => {
                since = Instant::now();
                notify(&[match is_starting {
                    true => NotifyState::ExtendTimeoutUsec(STARTUP_EXTENSION_US),
                    false => NotifyState::Watchdog,
                }]);
            }
            Some(hung) if !is_starting && hung.waited > timeout / 2 => {
                tracing::error!(reactor = hung.reactor, waited = ?hung.waited, "a reactor is not responding");
            }
            Some(_) => {}
        }
    }
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}
