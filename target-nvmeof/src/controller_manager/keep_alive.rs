//! The traffic-based Keep Alive Timer (Base, section 3.9), and the timeout for idle controllers.
//!
//! Any command restarts the timer. I/O connections set a flag that the timer checks and clears when it
//! expires, so a controller is terminated between 1x and 2x KATO after its last command. This is safe for
//! hosts that wait 3x KATO before retrying commands, as traffic-based keep-alive requires.

use std::time::Duration;

use std::sync::atomic::Ordering;

use ashlar_env::clock::Instant;

use super::ControllerManager;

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

/// The timer of one controller.
#[derive(Debug)]
pub(super) struct KeepAlive {
    /// Effective KATO in milliseconds; 0 if disabled.
    pub timeout_ms: u32,
    /// When the timer expires.
    deadline: Instant,
    /// The controller's entry in the controller manager's timers.
    pub armed: Option<Instant>,
    /// True if the timer was extended once because the node was paused, and no command has arrived since.
    extended: bool,
}

impl KeepAlive {
    pub fn new(requested_ms: u32) -> Self {
        Self {
            timeout_ms: Self::round(requested_ms),
            deadline: Instant::FAR_FUTURE,
            armed: None,
            extended: false,
        }
    }

    /// Rounds a KATO up to the timer granularity and clamps it to the maximum.
    pub fn round(requested_ms: u32) -> u32 {
        let rounded = u64::from(requested_ms).next_multiple_of(GRANULARITY_MS);
        rounded.min(TIMEOUT_MAX_MS) as u32
    }
}

impl ControllerManager {
    /// Returns when to call [`Self::tick`]. Any other call may change the deadline.
    #[must_use]
    pub fn next_deadline(&self) -> Instant {
        self.timers.first().map_or(Instant::FAR_FUTURE, |&(at, _)| at)
    }

    /// Terminates the controllers whose timers have expired.
    pub fn tick(&mut self, now: Instant) {
        let paused = now.since(self.next_deadline()) > PAUSE_THRESHOLD;
        // The loop terminates: each entry is either re-armed in the future or removed.
        while let Some(&(at, cntlid)) = self.timers.first() {
            if at > now {
                return;
            }
            self.timers.remove(&(at, cntlid));
            let controller = self.controller_mut(cntlid);
            controller.keep_alive.armed = None;
            if controller.keep_alive.deadline > now {
                self.arm(cntlid);
            } else if controller.shared.traffic.swap(false, Ordering::Relaxed) {
                self.restart_keep_alive(cntlid, now);
            } else if paused && !controller.keep_alive.extended {
                self.restart_keep_alive(cntlid, now);
                self.controller_mut(cntlid).keep_alive.extended = true;
            } else {
                self.terminate_controller(cntlid);
            }
        }
    }

    /// Restarts the timer after host activity.
    pub(super) fn restart_keep_alive(&mut self, cntlid: u16, now: Instant) {
        let controller = self.controller_mut(cntlid);
        let timeout_ms = controller.keep_alive.timeout_ms;
        controller.shared.keep_alive_ms.store(timeout_ms, Ordering::Relaxed);
        let cannot_do_io = controller.discovery || !controller.shared.is_ready();
        let timeout = match timeout_ms {
            0 if cannot_do_io => Some(IDLE_TIMEOUT),
            0 => None,
            ms => Some(Duration::from_millis(u64::from(ms))),
        };
        controller.keep_alive.extended = false;
        controller.keep_alive.deadline = timeout.map_or(Instant::FAR_FUTURE, |timeout| now.plus(timeout));
        self.arm(cntlid);
    }

    /// Ensures that the controller manager has a timer entry for the controller no later than its deadline.
    fn arm(&mut self, cntlid: u16) {
        let keep_alive = &mut self.controllers.get_mut(&cntlid).expect("the controller exists").keep_alive;
        let deadline = keep_alive.deadline;
        match keep_alive.armed {
            Some(at) if at <= deadline => return,
            Some(at) => {
                self.timers.remove(&(at, cntlid));
            }
            None => {}
        }
        keep_alive.armed = (deadline != Instant::FAR_FUTURE).then_some(deadline);
        if keep_alive.armed.is_some() {
            self.timers.insert((deadline, cntlid));
        }
    }
}
