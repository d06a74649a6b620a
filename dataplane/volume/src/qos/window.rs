//! The load that the volumes of a reactor may put on their devices while a host waits for single reads.
//!
//! The load at which reads begin to queue depends on the device, so it is found by feedback, like a TCP congestion window.
//! Each delayed read shrinks the window, and it grows with time. A host that reads rarely therefore costs the others
//! little, and one that their load does not delay costs them nothing.

use std::time::Duration;

use ashlar_env::Instant;

/// The load of the smallest operation, in bytes. The latency of reads up to this size is observed.
pub(super) const UNIT_BYTES: u64 = 16 << 10;

/// The smallest window, in bytes. Below it, a busy volume loses far more than a reader gains.
pub(super) const WINDOW_BYTES_MIN: u64 = 8 * UNIT_BYTES;

/// A window that limits nothing, in bytes.
const WINDOW_BYTES_MAX: u64 = 1 << 30;

/// The time in which the window grows by 1/8. A delayed read shrinks it by as much.
const GROWTH_INTERVAL: Duration = Duration::from_millis(10);

/// The time without an operation after which the window is reset.
const IDLE: Duration = Duration::from_secs(1);

/// The bound on the load in flight.
pub(super) struct Window {
    bytes: u64,
    grown_at: Instant,
}

impl Window {
    pub const OPEN: Self = Self { bytes: WINDOW_BYTES_MAX, grown_at: Instant(0) };

    /// Returns true if another operation may join `load_bytes`.
    pub fn admits(&self, load_bytes: u64) -> bool {
        load_bytes < self.bytes
    }

    /// Returns true if a read of `bytes` is so large that the window cannot limit its load. That stays true until the
    /// window has room for two such reads, so that a little growth does not bring the whole load back.
    pub fn is_narrow_for(&self, bytes: u64) -> bool {
        bytes > WINDOW_BYTES_MIN && self.bytes < 2 * bytes
    }

    /// Grows the window for the time up to `now`.
    pub fn grow(&mut self, now: Instant) {
        if now >= self.grown_at.plus(IDLE) {
            *self = Self { grown_at: now, ..Self::OPEN };
        }
        while now >= self.grown_at.plus(GROWTH_INTERVAL) {
            self.grown_at = self.grown_at.plus(GROWTH_INTERVAL);
            self.bytes = (self.bytes + self.bytes / 8).min(WINDOW_BYTES_MAX);
        }
    }

    /// Shrinks the window, because `load_bytes` have delayed a read.
    pub fn shrink(&mut self, load_bytes: u64) {
        self.bytes = (self.bytes.min(load_bytes) / 8 * 7).max(WINDOW_BYTES_MIN);
    }
}

/// The moving averages of the latency of one volume's single reads, in nanoseconds; 0 before the first.
///
/// A volume that has only been read under load thus counts as delayed, which lowers the load until its latency is known.
#[derive(Default)]
pub(super) struct ReadLatency {
    /// Under a load that the smallest window admits.
    base_ns: u64,
    loaded_ns: u64,
}

impl ReadLatency {
    /// Records a read. Returns true if the volume's reads are being delayed by a load that the window can lower.
    pub fn record(&mut self, latency: Duration, is_loaded: bool) -> bool {
        let average_ns = if is_loaded { &mut self.loaded_ns } else { &mut self.base_ns };
        let sample_ns = latency.as_nanos() as u64;
        // One stall must not dominate the average.
        *average_ns = match *average_ns {
            0 => sample_ns,
            before_ns => (before_ns * 15 + sample_ns.min(before_ns * 4)) / 16,
        };
        is_loaded && self.loaded_ns.min(sample_ns) > self.base_ns + self.base_ns / 4
    }
}
