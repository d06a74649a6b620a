//! An asynchronous FIFO mutex that works across reactors.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Poll, Waker};

/// An asynchronous FIFO mutex. Clones refer to the same mutex.
#[derive(Clone, Debug, Default)]
pub struct Turns(Arc<Mutex<Line>>);

#[derive(Debug, Default)]
struct Line {
    next: u64,
    /// The owner and the waiters, in arrival order. The first entry owns the lock.
    here: BTreeMap<u64, Option<Waker>>,
}

/// A queue entry or lock guard. Dropping it releases the lock.
pub(super) struct Turn {
    turns: Turns,
    number: u64,
}

impl Turns {
    fn line(&self) -> std::sync::MutexGuard<'_, Line> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the lock.
    pub(super) async fn take(&self) -> Turn {
        let number = {
            let mut line = self.line();
            line.next += 1;
            let number = line.next;
            line.here.insert(number, None);
            number
        };
        let turn = Turn { turns: self.clone(), number };
        poll_fn(|cx| {
            let mut line = self.line();
            if line.here.first_key_value().is_some_and(|(first, _)| *first == number) {
                return Poll::Ready(());
            }
            line.here.insert(number, Some(cx.waker().clone()));
            Poll::Pending
        })
        .await;
        turn
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let next = {
            let mut line = self.turns.line();
            line.here.remove(&self.number);
            line.here.first_entry().and_then(|mut first| first.get_mut().take())
        };
        if let Some(next) = next {
            next.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::task::Context;

    use super::*;

    #[test]
    fn the_lock_is_fifo_and_waiters_can_cancel() {
        let turns = Turns::default();
        let mut cx = Context::from_waker(Waker::noop());
        let mut all: Vec<_> = (0..4).map(|_| Box::pin(turns.take())).collect();
        let Poll::Ready(first) = all[0].as_mut().poll(&mut cx) else { panic!("the lock is free") };
        assert!(all[1..].iter_mut().all(|turn| turn.as_mut().poll(&mut cx).is_pending()));
        drop(all.remove(1));
        assert!(all[1].as_mut().poll(&mut cx).is_pending());
        drop(first);
        assert!(all[2].as_mut().poll(&mut cx).is_pending());
        assert!(all[1].as_mut().poll(&mut cx).is_ready());
        assert!(all[2].as_mut().poll(&mut cx).is_ready(), "the previous guard was dropped immediately");
        assert!(turns.line().here.is_empty());
    }
}
