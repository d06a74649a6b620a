//! Lossless, ordered delivery of messages to other reactors. Messages queue here while a link is full. The
//! queue is bounded by the outstanding work: a few messages per connection and command.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::spawn::Spawn;

/// The queue of messages to other reactors. Clones share the same state.
pub(crate) struct Outbox<M, X> {
    inner: Rc<Inner<M, X>>,
}

struct Inner<M, X> {
    mesh: X,
    queues: RefCell<Vec<VecDeque<M>>>,
    pump_waker: RefCell<Option<Waker>>,
}

impl<M, X> Clone for Outbox<M, X> {
    fn clone(&self) -> Self {
        Self { inner: Rc::clone(&self.inner) }
    }
}

impl<M: Send + 'static, X: Mesh<M>> Outbox<M, X> {
    /// Creates an outbox over `mesh` and spawns the task that drains it.
    pub fn new(mesh: X, spawn: &impl Spawn) -> Self {
        let queues = (0..mesh.reactors()).map(|_| VecDeque::new()).collect();
        let inner = Rc::new(Inner { mesh, queues: RefCell::new(queues), pump_waker: RefCell::new(None) });
        let outbox = Self { inner };
        spawn.spawn(outbox.clone().pump());
        outbox
    }

    /// Returns the local reactor's ID.
    pub fn local_id(&self) -> ReactorId {
        self.inner.mesh.local_id()
    }

    /// Returns the number of reactors.
    pub fn reactors(&self) -> u16 {
        self.inner.mesh.reactors()
    }

    /// Sends `message` to `to`, immediately or as soon as the link has capacity.
    pub fn send(&self, to: ReactorId, message: M) {
        let queue = &mut self.inner.queues.borrow_mut()[usize::from(to.0)];
        let message = if queue.is_empty() { self.inner.mesh.try_send(to, message) } else { Err(message) };
        if let Err(message) = message {
            queue.push_back(message);
            if let Some(waker) = self.inner.pump_waker.borrow_mut().take() {
                waker.wake();
            }
        }
    }

    async fn pump(self) {
        poll_fn(|cx| {
            *self.inner.pump_waker.borrow_mut() = Some(cx.waker().clone());
            for (to, queue) in self.inner.queues.borrow_mut().iter_mut().enumerate() {
                let to = ReactorId(to as u16);
                while let Some(message) = queue.pop_front() {
                    if let Err(message) = self.inner.mesh.try_send(to, message) {
                        queue.push_front(message);
                        if self.inner.mesh.poll_capacity(cx, to).is_ready() {
                            continue;
                        }
                        break;
                    }
                }
            }
            Poll::<()>::Pending
        })
        .await;
    }
}
