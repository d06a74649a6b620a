//! Pause-tolerant timers.
//!
//! A node may stall for seconds, or its clock may jump, when the machine is suspended or migrated. It cannot
//! receive responses during such a pause, so the pause must not count towards their timeouts. Otherwise a
//! pause that coincides with one device failure would also cost a lane its other replica.

use std::cell::Cell;
use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use ashlar_env::Clock;
use ashlar_env::timeout::with_deadline;

/// Number of steps into which a timeout is divided. A pause consumes at most one step.
pub(crate) const STEPS: u32 = 8;

/// Sleeps for `duration`, not counting pauses of the node.
pub(crate) async fn pause_tolerant_sleep(clock: impl Clock, duration: Duration) {
    for _ in 0..STEPS {
        clock.sleep_until(clock.now().plus(duration / STEPS)).await;
    }
}

/// Awaits `future`. Returns `None` if the counter `completions` does not change for `duration`. This bounds
/// the time without progress, because a large disk may legitimately take long in total.
pub(crate) async fn with_progress_timeout<F: Future>(
    clock: impl Clock + Clone,
    duration: Duration,
    completions: &Cell<u64>,
    future: F,
) -> Option<F::Output> {
    let mut future = pin!(future);
    loop {
        let last_seen = completions.get();
        let output = with_deadline(pause_tolerant_sleep(clock.clone(), duration), future.as_mut()).await;
        if output.is_some() || completions.get() == last_seen {
            return output;
        }
    }
}
