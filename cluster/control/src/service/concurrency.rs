//! Works on a bounded number of requests at once, within one task.

use std::future::{pending, poll_fn};
use std::task::Poll;

use futures_lite::FutureExt;

use super::LocalBoxFuture;
use ashlar_env::Slots;
use ashlar_env::spawn::yield_now;

/// Maximum number of requests in progress, for each kind: actions, saves, queries and peers' calls.
pub(super) const CONCURRENCY_MAX: usize = 512;

/// Runs `start` for each item of `next`, up to [`CONCURRENCY_MAX`] at a time. Returns once `next` has
/// returned `None` and all work is complete. `next` must be cancel-safe.
///
/// Yields after each start and each completion. Either may copy a megabyte, and Raft shares the reactor.
pub(super) async fn for_each<'a, T>(
    mut next: impl AsyncFnMut() -> Option<T>,
    mut start: impl FnMut(T) -> LocalBoxFuture<'a, ()>,
) {
    let mut running = Slots::new(CONCURRENCY_MAX);
    loop {
        let is_full = running.is_full();
        let completed = poll_fn(|cx| match running.poll_next(cx) {
            Poll::Ready(Some(_)) => Poll::Ready(None),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        });
        let arrived = async { if is_full { pending().await } else { Some(next().await) } };
        match completed.or(arrived).await {
            Some(Some(item)) => assert!(running.insert(start(item)).is_ok(), "a slot is free"),
            Some(None) => break,
            None => {}
        }
        yield_now().await;
    }
    while poll_fn(|cx| running.poll_next(cx)).await.is_some() {}
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn a_backlog_of_requests_does_not_occupy_the_reactor() {
        let (mut backlog, served) = (0..100, Cell::new(0));
        let serve = |_| async { served.update(|count| count + 1) }.boxed_local();
        let mut all = std::pin::pin!(for_each(async || backlog.next(), serve));
        let mut polls = 1;
        while all.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            assert!(served.get() <= polls);
            polls += 1;
        }
        assert!(served.get() == 100 && polls >= 100);
    }
}
