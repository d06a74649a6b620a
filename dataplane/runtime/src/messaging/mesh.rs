//! Links between reactors: one bounded single-producer queue for each ordered pair.
//!
//! A reactor that is awake polls its queues in every loop iteration; only a sleeping one is woken by its
//! doorbell. Backpressure works the same way: a reactor that goes to sleep flags the full links for which its
//! tasks wait, and a receiver that takes a message from a flagged link clears the flag and rings the sender's doorbell.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};

use ashlar_env::{Mesh, ReactorId};

use crate::cross_thread::{AtomicBool, Consumer, Producer, RingBuffer, fence};
use crate::messaging::doorbell::Doorbell;
use crate::stats::ReactorStats;

/// Set by the sender of a link before it sleeps while the link is full.
type FullFlag = Arc<AtomicBool>;

/// One reactor's ends of all its links, before they move to its thread.
pub(crate) struct Endpoints<M> {
    local_id: ReactorId,
    senders: Vec<(Producer<M>, FullFlag)>,
    receivers: Vec<Receiver<M>>,
    doorbells: Arc<[Arc<Doorbell>]>,
}

/// Creates the links between `doorbells.len()` reactors, each holding `capacity` messages.
pub(crate) fn links<M>(doorbells: Vec<Arc<Doorbell>>, capacity: usize) -> Vec<Endpoints<M>> {
    let doorbells: Arc<[Arc<Doorbell>]> = doorbells.into();
    let count = doorbells.len();
    let capacity = capacity.max(1);
    let mut endpoints: Vec<Endpoints<M>> = (0..count)
        .map(|local_id| Endpoints {
            local_id: ReactorId(local_id as u16),
            senders: Vec::with_capacity(count),
            receivers: Vec::with_capacity(count),
            doorbells: Arc::clone(&doorbells),
        })
        .collect();
    for from in 0..count {
        for to in 0..count {
            let (producer, queue) = RingBuffer::new(capacity);
            let full_flag = FullFlag::default();
            endpoints[from].senders.push((producer, Arc::clone(&full_flag)));
            endpoints[to].receivers.push(Receiver { queue, full_flag, capacity, taken_since_fence: 0 });
        }
    }
    endpoints
}

/// One reactor's end of the links to all reactors.
pub struct MeshEnd<M> {
    inner: Rc<Inner<M>>,
}

impl<M> Clone for MeshEnd<M> {
    fn clone(&self) -> Self {
        Self { inner: Rc::clone(&self.inner) }
    }
}

struct Inner<M> {
    local_id: ReactorId,
    senders: Vec<Sender<M>>,
    receivers: RefCell<Vec<Receiver<M>>>,
    /// The link to poll first, rotated so that no link starves the others.
    next: Cell<usize>,
    receiver: RefCell<Option<Waker>>,
    waiters: Cell<usize>,
    doorbells: Arc<[Arc<Doorbell>]>,
    stats: Arc<ReactorStats>,
}

struct Sender<M> {
    queue: RefCell<Producer<M>>,
    full_flag: FullFlag,
    waiting: RefCell<Vec<Waker>>,
}

struct Receiver<M> {
    queue: Consumer<M>,
    full_flag: FullFlag,
    capacity: usize,
    taken_since_fence: usize,
}

impl<M> Receiver<M> {
    /// Clears the link's flag after a message was taken. Returns true if the flag was set.
    ///
    /// Without a fence here, the receiver may miss the flag while the sender misses the free place. One fence for every
    /// `capacity` messages suffices: a sender sleeps only on a full link, so that many messages are still to be taken.
    fn take_flag(&mut self) -> bool {
        self.taken_since_fence += 1;
        if self.taken_since_fence == self.capacity {
            self.taken_since_fence = 0;
            fence(Ordering::SeqCst);
        }
        self.full_flag.load(Ordering::Relaxed) && self.full_flag.swap(false, Ordering::Relaxed)
    }
}

impl<M> MeshEnd<M> {
    pub(crate) fn new(endpoints: Endpoints<M>, stats: Arc<ReactorStats>) -> Self {
        let senders = endpoints
            .senders
            .into_iter()
            .map(|(queue, full_flag)| Sender { queue: queue.into(), full_flag, waiting: RefCell::default() })
            .collect();
        Self {
            inner: Rc::new(Inner {
                local_id: endpoints.local_id,
                senders,
                receivers: endpoints.receivers.into(),
                next: Cell::new(0),
                receiver: RefCell::default(),
                waiters: Cell::new(0),
                doorbells: endpoints.doorbells,
                stats,
            }),
        }
    }

    /// Flags the links for which tasks wait. Returns false if a task can proceed, so that the reactor must not sleep.
    ///
    /// Call it before every sleep, after the announcement. A flag set earlier may be gone although its link is full:
    /// the receiver took a message and cleared the flag, and another task of this reactor filled the link again.
    pub(crate) fn prepare_sleep(&self) -> bool {
        let inner = &*self.inner;
        if inner.waiters.get() > 0 {
            for sender in inner.senders.iter().filter(|sender| !sender.waiting.borrow().is_empty()) {
                sender.full_flag.store(true, Ordering::Relaxed);
            }
            fence(Ordering::SeqCst);
        }
        !self.has_work()
    }

    /// Returns true if a waiting task can proceed because a message or link space is available.
    fn has_work(&self) -> bool {
        let inner = &*self.inner;
        let messages = inner.receiver.borrow().is_some()
            && inner.receivers.borrow().iter().any(|link| !link.queue.is_empty());
        messages
            || inner.waiters.get() > 0
                && inner.senders.iter().any(|s| !s.waiting.borrow().is_empty() && !s.queue.borrow().is_full())
    }

    /// Wakes the tasks that can proceed. Returns true if there were any.
    pub(crate) fn poll(&self) -> bool {
        if !self.has_work() {
            return false;
        }
        let inner = &*self.inner;
        if inner.receivers.borrow().iter().any(|link| !link.queue.is_empty())
            && let Some(waker) = inner.receiver.borrow_mut().take()
        {
            waker.wake();
        }
        for sender in &inner.senders {
            if sender.waiting.borrow().is_empty() || sender.queue.borrow().is_full() {
                continue;
            }
            for waker in sender.waiting.take() {
                inner.waiters.set(inner.waiters.get() - 1);
                waker.wake();
            }
        }
        true
    }
}

impl<M: Send + 'static> Mesh<M> for MeshEnd<M> {
    fn local_id(&self) -> ReactorId {
        self.inner.local_id
    }

    fn reactors(&self) -> u16 {
        self.inner.senders.len() as u16
    }

    fn try_send(&self, to: ReactorId, message: M) -> Result<(), M> {
        let inner = &*self.inner;
        let at = usize::from(to.0);
        if let Err(rtrb::PushError::Full(message)) = inner.senders[at].queue.borrow_mut().push(message) {
            inner.stats.mesh_full.add(1);
            return Err(message);
        }
        inner.stats.mesh_sent.add(1);
        if to == inner.local_id {
            // The running task keeps this reactor awake now, but perhaps not for another iteration.
            if let Some(waker) = inner.receiver.borrow_mut().take() {
                waker.wake();
            }
        } else {
            inner.doorbells[at].ring();
        }
        Ok(())
    }

    fn poll_capacity(&self, cx: &mut Context<'_>, to: ReactorId) -> Poll<()> {
        let inner = &*self.inner;
        let sender = &inner.senders[usize::from(to.0)];
        if !sender.queue.borrow().is_full() {
            return Poll::Ready(());
        }
        let mut waiting = sender.waiting.borrow_mut();
        if !waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
            waiting.push(cx.waker().clone());
            inner.waiters.set(inner.waiters.get() + 1);
        }
        Poll::Pending
    }

    fn poll_recv(&self, cx: &mut Context<'_>) -> Poll<(ReactorId, M)> {
        let inner = &*self.inner;
        let mut receivers = inner.receivers.borrow_mut();
        let count = receivers.len();
        for step in 0..count {
            let from = (inner.next.get() + step) % count;
            let link = &mut receivers[from];
            let Ok(message) = link.queue.pop() else { continue };
            inner.next.set((from + 1) % count);
            if link.take_flag() {
                inner.doorbells[from].ring();
            }
            return Poll::Ready((ReactorId(from as u16), message));
        }
        *inner.receiver.borrow_mut() = Some(cx.waker().clone());
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::take_eventfd;

    #[test]
    fn a_sleeping_sender_is_woken_although_another_task_took_the_first_free_place() {
        let doorbells = [(); 2].map(|()| Arc::new(Doorbell::new().unwrap()));
        let mut ends = links(doorbells.to_vec(), 2).into_iter().map(|end| MeshEnd::new(end, Arc::default()));
        let (sender, receiver, to) = (ends.next().unwrap(), ends.next().unwrap(), ReactorId(1));
        let mut cx = Context::from_waker(Waker::noop());
        while sender.try_send(to, ()).is_ok() {}
        assert!(sender.poll_capacity(&mut cx, to).is_pending());
        for round in 0..2 {
            doorbells[0].announce_sleep();
            assert!(sender.prepare_sleep());
            assert!(receiver.poll_recv(&mut cx).is_ready());
            assert!(take_eventfd(doorbells[0].event()), "the sender sleeps on in round {round}");
            sender.try_send(to, ()).unwrap();
        }
    }
}
