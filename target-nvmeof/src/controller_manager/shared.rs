//! Controller state shared with the connections of its queues, across reactors.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use ashlar_env::clock::Instant;

/// Time for which hosts can be assumed to wait for a command. The Linux default timeout is 30 s.
pub(crate) const HOST_COMMAND_TIMEOUT: Duration = Duration::from_secs(25);
/// A host that has sent traffic within this interval has not yet abandoned any command.
const SILENCE_MIN: Duration = Duration::from_millis(200);

/// State and counters of one controller. All accesses are relaxed, except to [`Self::terminated`],
/// [`Self::session`] and [`Self::ready`].
#[derive(Debug, Default)]
pub struct ControllerShared {
    /// True if CC.EN = 1, CSTS.RDY = 1 and no shutdown was requested. Otherwise I/O commands fail with
    /// Command Sequence Error (0/0Ch).
    pub ready: AtomicBool,
    /// True once the controller is terminated. None of its commands may take effect after that.
    pub terminated: AtomicBool,
    /// The current session number, which changes on every reset.
    pub session: AtomicU64,
    /// Set by connections when commands arrive, cleared by the keep-alive timer (CTRATT.TBKAS).
    pub traffic: AtomicBool,
    /// Time of the host's latest traffic on any queue, in nanoseconds on the node's clock.
    pub(super) last_traffic_ns: AtomicU64,
    /// Effective keep-alive timeout in milliseconds; 0 if disabled.
    pub(super) keep_alive_ms: AtomicU32,
    /// True if the host's first Identify Controller reported a volatile write cache (VWC). Otherwise the host
    /// sends no Flush commands, so writes to a volume with such a cache must be durable before they complete.
    pub volatile_cache_reported: AtomicBool,
    /// Read commands (and Compare) completed.
    pub read_commands: AtomicU64,
    /// Write commands completed.
    pub write_commands: AtomicU64,
    /// Bytes read.
    pub bytes_read: AtomicU64,
    /// Bytes written.
    pub bytes_written: AtomicU64,
}

impl ControllerShared {
    /// Returns true if I/O commands may execute.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Relaxed)
    }

    /// Returns true if the controller has been terminated.
    #[must_use]
    pub fn is_terminated(&self) -> bool {
        self.terminated.load(Ordering::Acquire)
    }

    /// Records that commands have arrived.
    pub fn record_traffic(&self, now: Instant) {
        self.traffic.store(true, Ordering::Relaxed);
        self.last_traffic_ns.store(now.0, Ordering::Relaxed);
    }

    /// Returns true if the host may have failed over, or may do so soon, and retry its outstanding commands
    /// on another path. `oldest` returns the start time of the oldest outstanding command.
    ///
    /// Hosts fail over when a Keep Alive command is unanswered for KATO. Few also wait for the controller's
    /// timer, which takes up to 2x KATO. The threshold of 3/4 KATO leaves a margin for network delay. Hosts
    /// also fail over when any other command times out. Returns false if keep-alive is disabled, because the
    /// host's state is then unknown.
    pub fn is_unresponsive(&self, now: Instant, oldest: impl FnOnce() -> Instant) -> bool {
        let timeout = Duration::from_millis(self.keep_alive_ms.load(Ordering::Relaxed).into());
        let silence = now.since(Instant(self.last_traffic_ns.load(Ordering::Relaxed)));
        let may_have_timed_out = || silence >= SILENCE_MIN && now.since(oldest()) >= HOST_COMMAND_TIMEOUT;
        !timeout.is_zero() && (silence >= timeout * 3 / 4 || may_have_timed_out())
    }

    pub(super) fn set_ready(&self, ready: bool) {
        self.ready.store(ready, Ordering::Release);
    }

    /// Applies a controller reset, which starts a new session.
    pub(super) fn reset(&self, session: u64) {
        // Order matters: a reader that sees `ready` cleared must also see the new session.
        self.session.store(session, Ordering::Release);
        self.set_ready(false);
    }

    pub(super) fn terminate(&self) {
        // Order matters: a reader that sees `ready` cleared must also see `terminated`.
        self.terminated.store(true, Ordering::Release);
        self.set_ready(false);
    }
}

/// I/O counters summed over controllers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct IoTotals {
    pub read_commands: u64,
    pub write_commands: u64,
    pub bytes_read: u64,
    pub bytes_written: u64,
}

impl IoTotals {
    pub fn add(&mut self, shared: &ControllerShared) {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        self.read_commands = self.read_commands.wrapping_add(get(&shared.read_commands));
        self.write_commands = self.write_commands.wrapping_add(get(&shared.write_commands));
        self.bytes_read = self.bytes_read.wrapping_add(get(&shared.bytes_read));
        self.bytes_written = self.bytes_written.wrapping_add(get(&shared.bytes_written));
    }
}
