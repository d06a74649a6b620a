//! A one-shot reply from a reactor to another thread.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// Why a request got no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoReply {
    /// The reactor's inbox is full. The request was not started.
    #[error("the reactor's request queue is full; the request was not started, retry later")]
    Busy,
    /// The reactor stopped before it replied.
    #[error("the reactor has stopped")]
    Stopped,
    /// The request panicked.
    #[error("the request panicked on its reactor")]
    Panicked,
}

enum State<T> {
    Waiting(Option<Waker>),
    Done(Result<T, NoReply>),
    Taken,
}

struct Shared<T> {
    state: Mutex<State<T>>,
    done: Condvar,
}

/// A pending reply. Await it, or block on [`Self::wait`].
#[must_use = "the reply reports whether the request ran"]
pub struct Reply<T> {
    shared: Arc<Shared<T>>,
}

/// The sending side of a reply. If dropped unused, it replies with [`NoReply::Stopped`].
pub(crate) struct ReplySender<T> {
    shared: Arc<Shared<T>>,
}

pub(crate) fn reply<T>() -> (ReplySender<T>, Reply<T>) {
    let shared = Arc::new(Shared { state: Mutex::new(State::Waiting(None)), done: Condvar::new() });
    (ReplySender { shared: Arc::clone(&shared) }, Reply { shared })
}

/// Runs the blocking `call` on a new thread, so that the calling thread stays responsive. The reply is an
/// error if the thread cannot be started or the call panics.
pub fn spawn_blocking<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> Reply<T> {
    let (sender, receiver) = reply();
    spawn_thread(Box::new(move || sender.send(Ok(call()))));
    receiver
}

/// Without the box, the code that starts a thread would be compiled for each caller.
fn spawn_thread(body: Box<dyn FnOnce() + Send>) {
    let _ = std::thread::Builder::new().name("blocking".into()).spawn(body);
}

impl<T> ReplySender<T> {
    pub(crate) fn send(self, result: Result<T, NoReply>) {
        self.finish(result);
    }

    fn finish(&self, result: Result<T, NoReply>) {
        let mut state = self.shared.state.lock().unwrap_or_else(PoisonError::into_inner);
        if let State::Waiting(waker) = &mut *state {
            let waker = waker.take();
            *state = State::Done(result);
            drop(state);
            self.shared.done.notify_all();
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }
}

impl<T> Drop for ReplySender<T> {
    fn drop(&mut self) {
        self.finish(Err(NoReply::Stopped));
    }
}

impl<T> Reply<T> {
    /// Blocks the calling thread until the reply arrives. Never call it on a reactor.
    ///
    /// # Errors
    /// [`NoReply`].
    pub fn wait(self) -> Result<T, NoReply> {
        let mut state = self.shared.state.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            if let State::Done(_) = &*state {
                return take(&mut state);
            }
            state = self.shared.done.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Blocks like [`Self::wait`] for at most `timeout`. Returns `None` on timeout; a later reply is dropped.
    pub fn wait_timeout(self, timeout: Duration) -> Option<Result<T, NoReply>> {
        let state = self.shared.state.lock().unwrap_or_else(PoisonError::into_inner);
        let is_pending = |state: &mut State<T>| matches!(state, State::Waiting(_));
        let waited = self.shared.done.wait_timeout_while(state, timeout, is_pending);
        let (mut state, wait) = waited.unwrap_or_else(PoisonError::into_inner);
        (!wait.timed_out()).then(|| take(&mut state))
    }
}

fn take<T>(state: &mut State<T>) -> Result<T, NoReply> {
    match std::mem::replace(state, State::Taken) {
        State::Done(result) => result,
        State::Waiting(_) | State::Taken => Err(NoReply::Stopped),
    }
}

impl<T> Future for Reply<T> {
    type Output = Result<T, NoReply>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut state = self.shared.state.lock().unwrap_or_else(PoisonError::into_inner);
        if let State::Waiting(waker) = &mut *state {
            *waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(take(&mut state))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_is_delivered_and_a_dropped_sender_is_an_error() {
        let (sender, receiver) = reply();
        std::thread::spawn(move || sender.send(Ok(7)));
        assert_eq!(receiver.wait(), Ok(7));
        let (sender, receiver) = reply::<()>();
        drop(sender);
        assert_eq!(receiver.wait(), Err(NoReply::Stopped));
        assert_eq!(spawn_blocking(|| 7).wait(), Ok(7));
        assert_eq!(spawn_blocking(|| 7).wait_timeout(Duration::from_secs(60)), Some(Ok(7)));
        let (sender, receiver) = reply::<()>();
        assert_eq!(receiver.wait_timeout(Duration::from_millis(1)), None);
        sender.send(Ok(()));
    }
}
