//! Links between reactors that share one thread. The queues are short, so they are often full.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_volume::VolumeMessage;

/// A node message type that carries only volume messages.
pub struct Message(VolumeMessage);

impl From<VolumeMessage> for Message {
    fn from(message: VolumeMessage) -> Self {
        Self(message)
    }
}

impl TryFrom<Message> for VolumeMessage {
    type Error = Message;

    fn try_from(message: Message) -> Result<Self, Message> {
        Ok(message.0)
    }
}

pub struct TestMesh<M> {
    here: ReactorId,
    links: Rc<RefCell<Links<M>>>,
}

struct Links<M> {
    capacity: usize,
    /// By receiver, then by sender.
    queues: Vec<Vec<VecDeque<M>>>,
    receivers: Vec<Option<Waker>>,
    blocked_senders: Vec<Waker>,
    next_link: usize,
}

impl<M> Clone for TestMesh<M> {
    fn clone(&self) -> Self {
        Self { here: self.here, links: Rc::clone(&self.links) }
    }
}

/// Creates the mesh ends of `reactors` reactors, with links that hold `capacity` messages each.
pub fn mesh<M>(reactors: u16, capacity: usize) -> Vec<TestMesh<M>> {
    let n = usize::from(reactors);
    let queues = (0..n).map(|_| (0..n).map(|_| VecDeque::with_capacity(capacity)).collect()).collect();
    let receivers = vec![None; n];
    let links = Links { capacity, queues, receivers, blocked_senders: Vec::with_capacity(64), next_link: 0 };
    let links = Rc::new(RefCell::new(links));
    (0..reactors).map(|n| TestMesh { here: ReactorId(n), links: Rc::clone(&links) }).collect()
}

impl<M: Send + 'static> Mesh<M> for TestMesh<M> {
    fn local_id(&self) -> ReactorId {
        self.here
    }

    fn reactors(&self) -> u16 {
        self.links.borrow().queues.len() as u16
    }

    fn try_send(&self, to: ReactorId, message: M) -> Result<(), M> {
        let mut links = self.links.borrow_mut();
        let capacity = links.capacity;
        let queue = &mut links.queues[usize::from(to.0)][usize::from(self.here.0)];
        if queue.len() == capacity {
            return Err(message);
        }
        queue.push_back(message);
        if let Some(waker) = links.receivers[usize::from(to.0)].take() {
            waker.wake();
        }
        Ok(())
    }

    fn poll_capacity(&self, cx: &mut Context<'_>, to: ReactorId) -> Poll<()> {
        let mut links = self.links.borrow_mut();
        if links.queues[usize::from(to.0)][usize::from(self.here.0)].len() < links.capacity {
            return Poll::Ready(());
        }
        links.blocked_senders.push(cx.waker().clone());
        Poll::Pending
    }

    fn poll_recv(&self, cx: &mut Context<'_>) -> Poll<(ReactorId, M)> {
        let mut links = self.links.borrow_mut();
        let here = usize::from(self.here.0);
        let n = links.queues.len();
        links.next_link += 1;
        for from in 0..n {
            let from = (from + links.next_link) % n;
            if let Some(message) = links.queues[here][from].pop_front() {
                links.blocked_senders.drain(..).for_each(Waker::wake);
                return Poll::Ready((ReactorId(from as u16), message));
            }
        }
        links.receivers[here] = Some(cx.waker().clone());
        Poll::Pending
    }
}
