//! Ordered sending over links that may be full.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use ashlar_env::Spawn;
use ashlar_env::mesh::{Mesh, ReactorId};

/// A sender to one reactor, independent of the link's message type.
pub(super) trait Sender<T> {
    /// Sends `message`, or queues it if the link is full. Preserves order in both cases.
    fn send(&self, message: T);
}

struct Outbox<X, M> {
    mesh: X,
    to: ReactorId,
    /// Messages queued because the link was full.
    unsent: RefCell<VecDeque<M>>,
    /// Wakes the task that drains `unsent`.
    waker: Cell<Option<Waker>>,
}

/// Creates a sender to reactor `to` and spawns its task.
pub(super) fn spawn_sender<T, X, M>(spawn: &impl Spawn, mesh: &X, to: ReactorId) -> Rc<dyn Sender<T>>
where
    X: Mesh<M>,
    M: From<T> + Send + 'static,
{
    let mesh = mesh.clone();
    let unsent = RefCell::default();
    let waker = Cell::default();
    let outbox = Rc::new(Outbox { mesh, to, unsent, waker });
    let sender = Rc::clone(&outbox);
    spawn.spawn(poll_fn(move |cx| sender.drain(cx)));
    outbox
}

impl<X: Mesh<M>, M: Send + 'static> Outbox<X, M> {
    /// Sends queued messages until the link is full. Always returns `Pending`.
    fn drain(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.waker.set(Some(cx.waker().clone()));
        let mut unsent = self.unsent.borrow_mut();
        while let Some(message) = unsent.pop_front() {
            if let Err(back) = self.mesh.try_send(self.to, message) {
                unsent.push_front(back);
                if self.mesh.poll_capacity(cx, self.to).is_pending() {
                    break;
                }
            }
        }
        Poll::Pending
    }
}

impl<T, X: Mesh<M>, M: From<T> + Send + 'static> Sender<T> for Outbox<X, M> {
    fn send(&self, message: T) {
        let mut unsent = self.unsent.borrow_mut();
        if !unsent.is_empty() {
            unsent.push_back(message.into());
        } else if let Err(back) = self.mesh.try_send(self.to, message.into()) {
            unsent.push_back(back);
            if let Some(waker) = self.waker.take() {
                waker.wake();
            }
        }
    }
}
