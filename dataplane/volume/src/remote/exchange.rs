//! A reactor's endpoint for cross-reactor volume requests.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::{Future, poll_fn};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::slots::Slots;
use ashlar_env::sync::CallId;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo};
use ashlar_env::{Volume, VolumeError};

use super::client::Client;
use super::{MeshMessage, Remote, VolumeMessage};

/// Messages received per time slice, before yielding to other tasks.
const SLICE_MESSAGES_MAX: usize = 128;

/// The bounds of a reactor's exchange.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of this reactor's operations in flight on other reactors. Further ones wait.
    pub calls_max: usize,
    /// Maximum number of other reactors' operations executing here. Further ones are queued.
    pub serving_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { calls_max: 4096, serving_max: 4096 }
    }
}

/// An event that the exchange's task passes to the rest of the node.
#[derive(Debug)]
pub enum Event<M> {
    /// A message that is not about volumes, with its sender.
    Other(ReactorId, M),
    /// A volume with a remote handle on this reactor has changed, for example in size. Hosts must be
    /// notified.
    Changed(VolumeInfo),
}

/// A reactor's endpoint for cross-reactor volume requests. Clones refer to the same exchange.
pub struct Exchange<X, M, V> {
    shared: Rc<Shared<X, M, V>>,
}

impl<X, M, V> Clone for Exchange<X, M, V> {
    fn clone(&self) -> Self {
        Self { shared: Rc::clone(&self.shared) }
    }
}

struct Shared<X, M, V> {
    client: Rc<Client<X, M>>,
    volumes: RefCell<BTreeMap<VolumeId, V>>,
    /// Messages waiting for space in a link, indexed by receiver.
    unsent: RefCell<Vec<VecDeque<M>>>,
    /// Wakes the exchange's task.
    waker: Cell<Option<Waker>>,
    limits: Limits,
}

struct Request {
    from: ReactorId,
    call: CallId,
    volume: VolumeId,
    issuer: Issuer,
    operation: Operation,
}

impl<X: Mesh<M>, M: MeshMessage, V: Volume> Exchange<X, M, V> {
    /// Creates the exchange for the reactor that owns this end of the mesh.
    #[must_use]
    pub fn new(mesh: X, limits: Limits) -> Self {
        let unsent = (0..mesh.reactors()).map(|_| VecDeque::new()).collect();
        let shared = Shared {
            client: Rc::new(Client::new(mesh, limits.calls_max)),
            volumes: RefCell::default(),
            unsent: RefCell::new(unsent),
            waker: Cell::default(),
            limits,
        };
        Self { shared: Rc::new(shared) }
    }

    /// Serves `volume` to the other reactors.
    pub fn publish(&self, volume: V) {
        self.publish_as(volume.info().id, volume);
    }

    /// Serves `volume` to the other reactors under `id`.
    pub fn publish_as(&self, id: VolumeId, volume: V) {
        self.shared.volumes.borrow_mut().insert(id, volume);
    }

    /// Stops serving the volume. New requests fail with [`VolumeError::NotServed`]; requests in flight
    /// complete normally. Returns the volume if it was published.
    #[must_use]
    pub fn withdraw(&self, volume: VolumeId) -> Option<V> {
        self.shared.volumes.borrow_mut().remove(&volume)
    }

    /// Returns a handle to a volume published on reactor `home`.
    #[must_use]
    pub fn remote(&self, home: ReactorId, info: VolumeInfo) -> Remote<X, M> {
        let client = Rc::clone(&self.shared.client);
        Remote { home, info: client.cache_info(info), client }
    }

    /// Sends a local volume's new properties to all other reactors.
    pub fn announce(&self, info: VolumeInfo) {
        let mesh = self.shared.client.mesh();
        for to in (0..mesh.reactors()).map(ReactorId).filter(|&to| to != mesh.local_id()) {
            self.send(to, VolumeMessage::Info(info));
        }
        // If a link is full, the task must register to wait for space.
        if let Some(waker) = self.shared.waker.take() {
            waker.wake();
        }
    }

    /// Returns the number of this reactor's operations in flight on other reactors. For metrics and tests.
    #[must_use]
    pub fn pending_calls(&self) -> usize {
        self.shared.client.calls.in_use()
    }

    /// Runs the reactor's receive loop forever: executes requests, delivers replies and passes other messages
    /// to `events`. Spawn it once, as a task.
    pub async fn run(self, mut events: impl FnMut(Event<M>)) {
        let mut serving = Slots::new(self.shared.limits.serving_max);
        let mut backlog = VecDeque::new();
        let mut start = |request: Request| {
            let Request { from, call, volume, issuer, operation } = request;
            let volume = self.shared.volumes.borrow().get(&volume).cloned();
            async move {
                let result = match volume {
                    Some(volume) => volume.execute(issuer, operation).await,
                    None => Err(VolumeError::NotServed),
                };
                (from, call, result)
            }
        };
        poll_fn(|cx| self.poll_once(cx, &mut serving, &mut backlog, &mut start, &mut events)).await
    }

    /// Does all work that is currently possible. Always returns `Pending`.
    fn poll_once<F>(
        &self,
        cx: &mut Context<'_>,
        serving: &mut Slots<F>,
        backlog: &mut VecDeque<Request>,
        start: &mut impl FnMut(Request) -> F,
        events: &mut impl FnMut(Event<M>),
    ) -> Poll<()>
    where
        F: Future<Output = (ReactorId, CallId, Result<Outcome, VolumeError>)>,
    {
        self.shared.waker.set(Some(cx.waker().clone()));
        let mut received = 0;
        while let Poll::Ready((from, message)) = self.shared.client.mesh().poll_recv(cx) {
            self.receive(from, message, backlog, events);
            while !serving.is_full()
                && let Some(request) = backlog.pop_front()
            {
                let id = serving.insert(start(request)).unwrap_or_else(|_| unreachable!("a slot is free"));
                if let Poll::Ready(done) = serving.poll_one(id, cx) {
                    self.reply(done);
                }
            }
            received += 1;
            if received == SLICE_MESSAGES_MAX {
                cx.waker().wake_by_ref();
                break;
            }
        }
        while let Poll::Ready(Some((_, done))) = serving.poll_next(cx) {
            self.reply(done);
            if let Some(request) = backlog.pop_front() {
                // The next poll starts it.
                serving.insert(start(request)).unwrap_or_else(|_| unreachable!("a slot was just freed"));
            }
        }
        self.flush_unsent(cx);
        Poll::Pending
    }

    fn receive(
        &self,
        from: ReactorId,
        message: M,
        backlog: &mut VecDeque<Request>,
        events: &mut impl FnMut(Event<M>),
    ) {
        match message.try_into() {
            Ok(VolumeMessage::Request { call, volume, issuer, operation }) => {
                backlog.push_back(Request { from, call, volume, issuer, operation });
            }
            Ok(VolumeMessage::Reply { call, result }) => {
                // A reply that matches no pending call is ignored.
                self.shared.client.calls.complete(call, result);
            }
            Ok(VolumeMessage::Info(info)) => {
                if self.shared.client.update_info(info) {
                    events(Event::Changed(info));
                }
            }
            Err(other) => events(Event::Other(from, other)),
        }
    }

    fn reply(&self, (to, call, result): (ReactorId, CallId, Result<Outcome, VolumeError>)) {
        self.send(to, VolumeMessage::Reply { call, result });
    }

    /// Sends a message, or queues it for [`Self::flush_unsent`] if the link is full. Order is preserved.
    fn send(&self, to: ReactorId, message: VolumeMessage) {
        let unsent = &mut self.shared.unsent.borrow_mut()[usize::from(to.0)];
        if !unsent.is_empty() {
            unsent.push_back(message.into());
        } else if let Err(back) = self.shared.client.mesh().try_send(to, message.into()) {
            unsent.push_back(back);
        }
    }

    fn flush_unsent(&self, cx: &mut Context<'_>) {
        let mesh = self.shared.client.mesh();
        for (to, unsent) in self.shared.unsent.borrow_mut().iter_mut().enumerate() {
            let to = ReactorId(to as u16);
            while let Some(message) = unsent.pop_front() {
                if let Err(back) = mesh.try_send(to, message) {
                    unsent.push_front(back);
                    if mesh.poll_capacity(cx, to).is_pending() {
                        break;
                    }
                }
            }
        }
    }
}
