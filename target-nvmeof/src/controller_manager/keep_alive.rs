//! The traffic-based Keep Alive Timer (Base, section 3.9), and the timeout for idle controllers.
//!
//! Any command restarts the timer. I/O connections set a flag that the timer checks and clears when it
//! expires, so a controller is terminated between 1x and 2x KATO after its last command. This is safe for
//! hosts that wait 3x KATO before retrying commands, as traffic-based keep-alive requires.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use ashlar_env::clock::Instant;

use super::controller::{Controller, ControllerKey};

/// Timer granularity in units of 100 ms (KAS): 1 s.
pub(super) const KAS: u16 = 10;
const GRANULARITY_MS: u64 = KAS as u64 * 100;
/// Maximum timeout in milliseconds. Larger values are clamped.
const TIMEOUT_MAX_MS: u64 = 24 * 3600 * 1000;
/// Idle timeout for controllers without a KATO that cannot do I/O: discovery controllers, and controllers
/// that were never enabled or have been shut down.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// A timer that fires this late indicates that the node itself was paused, so the host is not at fault.
const PAUSE_THRESHOLD: Duration = Duration::from_millis(500);

/// Rounds a KATO up to the timer granularity and clamps it to the maximum.
pub(super) fn round_timeout(requested_ms: u32) -> u32 {
    let rounded = u64::from(requested_ms).next_multiple_of(GRANULARITY_MS);
    rounded.min(TIMEOUT_MAX_MS) as u32
}

/// A running timer.
#[derive(Clone, Copy, Debug)]
struct Timer {
    deadline: Instant,
    /// Its time in the queue, which is no later than the deadline.
    check_at: Instant,
    /// True if the timer was extended once because the node was paused, and no command has arrived since.
    is_extended: bool,
}

/// The running timers of all controllers.
#[derive(Debug, Default)]
pub(super) struct KeepAliveTimers {
    timers: BTreeMap<ControllerKey, Timer>,
    /// One entry per timer. A restart that only postpones the deadline leaves it in place.
    queue: BTreeSet<(Instant, ControllerKey)>,
}

impl KeepAliveTimers {
    /// Returns when to call [`Self::expire`].
    pub fn next_deadline(&self) -> Instant {
        self.queue.first().map_or(Instant::FAR_FUTURE, |&(at, _)| at)
    }

    /// Restarts the timer of a controller after host activity, or stops it if the controller needs none.
    pub fn restart(&mut self, controller: &Controller, now: Instant) {
        controller.shared.keep_alive_ms.store(controller.keep_alive_ms, Ordering::Relaxed);
        let timeout = match controller.keep_alive_ms {
            0 if controller.discovery || !controller.shared.is_ready() => IDLE_TIMEOUT,
            0 => return self.stop(controller.key),
            ms => Duration::from_millis(u64::from(ms)),
        };
        let deadline = now.plus(timeout);
        match self.timers.get_mut(&controller.key) {
            Some(timer) if timer.check_at <= deadline => {
                (timer.deadline, timer.is_extended) = (deadline, false)
            }
            _ => self.start(controller.key, deadline, false),
        }
    }

    fn start(&mut self, key: ControllerKey, deadline: Instant, is_extended: bool) {
        self.stop(key);
        self.timers.insert(key, Timer { deadline, check_at: deadline, is_extended });
        self.queue.insert((deadline, key));
    }

    pub fn stop(&mut self, key: ControllerKey) {
        if let Some(timer) = self.timers.remove(&key) {
            self.queue.remove(&(timer.check_at, key));
        }
    }

    /// Stops the timers that have expired, and returns their controllers.
    pub fn expire(
        &mut self,
        controllers: &BTreeMap<ControllerKey, Controller>,
        now: Instant,
    ) -> Vec<ControllerKey> {
        let was_paused = now.since(self.next_deadline()) > PAUSE_THRESHOLD;
        let mut expired = Vec::new();
        // The loop terminates: each timer is either queued for the future or stopped.
        while let Some(&(_, key)) = self.queue.first().filter(|(at, _)| *at <= now) {
            let (controller, Timer { deadline, is_extended, .. }) = (&controllers[&key], self.timers[&key]);
            self.stop(key);
            if deadline > now {
                self.start(key, deadline, is_extended);
            } else if controller.shared.traffic.swap(false, Ordering::Relaxed) {
                self.restart(controller, now);
            } else if was_paused && !is_extended {
                self.restart(controller, now);
                self.timers.entry(key).and_modify(|timer| timer.is_extended = true);
            } else {
                expired.push(key);
            }
        }
        expired
    }

    /// Returns the number of running timers.
    #[cfg(test)]
    pub fn count(&self) -> usize {
        assert_eq!(self.timers.len(), self.queue.len());
        self.timers.len()
    }
}
