//! Timeouts.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use ashlar_env::{Clock, Instant, timeout};

use crate::error::ConnectionError;

/// Returns the output of the future that completes first, preferring `first`.
pub(crate) async fn race<T>(first: impl Future<Output = T>, second: impl Future<Output = T>) -> T {
    let mut first = pin!(first);
    let mut second = pin!(second);
    poll_fn(|cx| match first.as_mut().poll(cx) {
        Poll::Pending => second.as_mut().poll(cx),
        ready => ready,
    })
    .await
}

/// Runs a step of establishing a connection for at most `timeout`.
pub(crate) async fn within<T>(
    clock: &impl Clock,
    timeout: Duration,
    step: impl Future<Output = Result<T, ConnectionError>>,
) -> Result<T, ConnectionError> {
    timeout::within(clock, timeout, step).await.unwrap_or(Err(ConnectionError::ConnectTimeout))
}

/// A timer that allocates only when its deadline changes.
#[derive(Default)]
pub(crate) struct Timer(Option<(Instant, Sleep)>);

type Sleep = Pin<Box<dyn Future<Output = ()>>>;

impl Timer {
    pub fn poll_until(&mut self, clock: &impl Clock, cx: &mut Context<'_>, deadline: Instant) -> Poll<()> {
        self.0.take_if(|(armed, _)| *armed != deadline);
        let (_, sleep) = self.0.get_or_insert_with(|| (deadline, Box::pin(clock.sleep_until(deadline))));
        let poll = sleep.as_mut().poll(cx);
        if poll.is_ready() {
            self.0 = None;
        }
        poll
    }
}
