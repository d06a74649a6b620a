//! Limits on the time that a future may take. The future is dropped when its time has passed.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use crate::{Clock, Instant};

/// Awaits `future`. Returns `None` if `deadline` completes first.
pub async fn with_deadline<F: Future>(deadline: impl Future<Output = ()>, future: F) -> Option<F::Output> {
    let mut deadline = pin!(deadline);
    let mut future = pin!(future);
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => deadline.as_mut().poll(cx).map(|()| None),
    })
    .await
}

/// Awaits `future`. Returns `None` once `clock` reaches `deadline`. Sets no timer if `future` is ready at once.
pub async fn before<F: Future>(clock: &impl Clock, deadline: Instant, future: F) -> Option<F::Output> {
    with_deadline(async { clock.sleep_until(deadline).await }, future).await
}

/// Awaits `future`. Returns `None` if it takes longer than `timeout`.
pub async fn within<F: Future>(clock: &impl Clock, timeout: Duration, future: F) -> Option<F::Output> {
    with_deadline(async { clock.sleep_until(clock.now().plus(timeout)).await }, future).await
}
