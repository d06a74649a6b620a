//! Pause-tolerant timers.
//!
//! A node may stall for seconds, or its clock may jump, when the machine is suspended or migrated. It cannot
//! receive responses during such a pause, so the pause must not count towards their timeouts. Otherwise a
//! pause that coincides with one device failure would also cost a group its other replica.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use ashlar_env::Clock;

/// Number of steps into which a timeout is divided. A pause consumes at most one step.
pub(crate) const STEPS: u32 = 8;

/// Sleeps for `time`, not counting pauses of the node.
pub(crate) async fn pause_tolerant_sleep(clock: impl Clock, time: Duration) {
    for _ in 0..STEPS {
        clock.sleep_until(clock.now().plus(time / STEPS)).await;
    }
}

/// Awaits `future`. Returns `None` if the counter `answers` does not change for `time`. This bounds the time
/// without progress, because a large disk may legitimately take long in total.
pub(crate) async fn while_answered<F: Future>(
    clock: impl Clock + Clone,
    time: Duration,
    answers: &Cell<u64>,
    future: F,
) -> Option<F::Output> {
    let mut future = pin!(future);
    loop {
        let known = answers.get();
        let ended = before(pause_tolerant_sleep(clock.clone(), time), future.as_mut()).await;
        if ended.is_some() || answers.get() == known {
            return ended;
        }
    }
}

/// Awaits `future`. Returns `None` if `over` completes first.
pub(crate) async fn before<F: Future>(over: impl Future<Output = ()>, future: F) -> Option<F::Output> {
    let (mut over, mut future) = (pin!(over), pin!(future));
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => over.as_mut().poll(cx).map(|()| None),
    })
    .await
}
