//! Reports readiness and liveness to systemd, by the protocol of sd_notify(3). Without systemd's watchdog, as in a container, a
//! node that is not live aborts, so that its supervisor starts it again.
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
/// How long a reactor may hang, unless systemd sets that time.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);
/// Minimum number of probes per watchdog timeout.
const PROBES_PER_TIMEOUT: u32 = 4;
/// How long startup may continue after an answered probe: 5 minutes, because recovery can occupy a reactor.
const STARTUP_EXTENSION_US: u32 = 300_000_000;

/// The node's watchdog, and its connection to the service manager. Reports nothing unless `NOTIFY_SOCKET` is set.
pub(super) struct ServiceManager {
    /// Reports the end of startup to the watchdog thread. Dropping it ends that thread.
    started: Sender<()>,
}

impl ServiceManager {
    /// Starts the thread that reports the liveness of the reactors.
    pub fn start(watchdog: Watchdog<Message>) -> io::Result<Self> {
        let (started, on_started) = channel();
        std::thread::Builder::new().name("watchdog".into()).spawn(move || watch(&watchdog, &on_started))?;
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
    let systemd_timeout = sd_notify::watchdog_enabled();
    let is_supervised = systemd_timeout.is_some() && std::env::var_os("NOTIFY_SOCKET").is_some();
    let timeout = systemd_timeout.unwrap_or(TIMEOUT_DEFAULT);
    let interval = PROBE_INTERVAL_MAX.min(timeout / PROBES_PER_TIMEOUT);
    let mut since = Instant::now();
    let mut is_starting = true;
    // Intervals are counted, and not measured, because a pause of the whole process says nothing about a reactor.
    let mut hung_for = Duration::ZERO;
    loop {
        // Sends the probes, which have one interval to complete.
        watchdog.probe(since);
        match started.recv_timeout(interval) {
            Ok(()) => {
                is_starting = false;
                hung_for = Duration::ZERO;
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        match watchdog.probe(since) {
            None => {
                since = Instant::now();
                hung_for = Duration::ZERO;
                notify(&[match is_starting {
                    true => NotifyState::ExtendTimeoutUsec(STARTUP_EXTENSION_US),
                    false => NotifyState::Watchdog,
                }]);
            }
            Some(hung) => {
                hung_for += interval;
                let timeout =
                    if is_starting { Duration::from_micros(STARTUP_EXTENSION_US.into()) } else { timeout };
                if hung_for > timeout / 2 {
                    tracing::error!(reactor = hung.reactor, waited = ?hung.waited, "a reactor is not responding");
                }
                if hung_for >= timeout && !is_supervised {
                    tracing::error!(
                        "the node aborts, and must be started again; no acknowledged write is lost"
                    );
                    // Another thread writes the log. An orderly shutdown would wait for the hung reactor.
                    std::thread::sleep(interval);
                    // The memory has keys and data, and a container may permit core dumps. See core(5).
                    let _ = std::fs::write("/proc/self/coredump_filter", "0");
                    std::process::abort();
                }
            }
        }
    }
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}
