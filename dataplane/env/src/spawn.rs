//! Tasks.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

/// Spawns tasks on the current reactor.
pub trait Spawn {
    /// Runs `task` on this reactor, detached. A task that must be stoppable has to watch for that itself.
    /// Tasks interleave only at await points.
    fn spawn(&self, task: impl Future<Output = ()> + 'static);

    /// Yields: wakes the current task after the tasks that have new work. For a task that has used up its
    /// time slice. However many tasks have yielded, a newly woken task should wait for at most one of them.
    fn yield_task(&self, cx: &mut Context<'_>) {
        cx.waker().wake_by_ref();
    }
}

/// Lets other tasks of the reactor run once. For long computation and for fairness between busy connections.
pub fn yield_now() -> impl Future<Output = ()> {
    YieldNow { yielded: false }
}

/// Divides a long walk into slices, between which the other tasks of the reactor run.
pub struct Pacer {
    slice_items: usize,
    items: usize,
}

impl Pacer {
    /// Creates a pacer whose slices have `slice_items` items.
    #[must_use]
    pub const fn new(slice_items: usize) -> Self {
        Self { slice_items, items: 0 }
    }

    /// Counts one item, and lets other tasks run if it completes a slice.
    pub async fn step(&mut self) {
        self.advance(1).await;
    }

    /// Counts `items`, and lets other tasks run if they complete a slice.
    pub async fn advance(&mut self, items: usize) {
        self.items += items;
        if self.items >= self.slice_items {
            self.items = 0;
            yield_now().await;
        }
    }
}

#[cfg(feature = "testing")]
// architecture: allows thread_local, because nothing is decided by what was counted
thread_local! {
    static VISITS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Counts the visit of one object, such as a volume or a connection. The collections of those objects call this, so that the
/// simulator can tell whether a step grows with their number. Does nothing without the feature `testing`.
#[inline]
pub fn count_visit() {
    #[cfg(feature = "testing")]
    VISITS.set(VISITS.get() + 1);
}

/// Returns the number of visits on this thread since the previous call.
#[cfg(feature = "testing")]
#[must_use]
pub fn take_visits() -> u64 {
    VISITS.take()
}

struct YieldNow {
    yielded: bool,
}

impl Future for YieldNow {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.yielded {
            return Poll::Ready(());
        }
        self.yielded = true;
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}
