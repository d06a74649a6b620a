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
