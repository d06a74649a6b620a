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

/// The number of operations by which the set of those in execution grows.
const SERVING_STEP: usize = 4096;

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
    pub fn new(mesh: X) -> Self {
        let unsent = (0..mesh.reactors()).map(|_| VecDeque::new()).collect();
        let shared = Shared {
            client: Rc::new(Client::new(mesh)),
            volumes: RefCell::default(),
            unsent: RefCell::new(unsent),
            waker: Cell::default(),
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
        let mut serving = Vec::new();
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
        poll_fn(|cx| self.poll_once(cx, &mut serving, &mut start, &mut events)).await
    }

    /// Does all work that is currently possible. Always returns `Pending`.
    fn poll_once<F>(
        &self,
        cx: &mut Context<'_>,
        serving: &mut Vec<Slots<F>>,
        start: &mut impl FnMut(Request) -> F,
        events: &mut impl FnMut(Event<M>),
    ) -> Poll<()>
    where
        F: Future<Output = (ReactorId, CallId, Result<Outcome, VolumeError>)>,
    {
        self.shared.waker.set(Some(cx.waker().clone()));
        let mut received = 0;
        while let Poll::Ready((from, message)) = self.shared.client.mesh().poll_recv(cx) {
            if let Some(request) = self.receive(from, message, events) {
                let at = serving.iter().position(|slots| !slots.is_full()).unwrap_or_else(|| {
                    serving.push(Slots::new(SERVING_STEP));
                    serving.len() - 1
                });
                let id = serving[at].insert(start(request)).ok().expect("a slot is free");
                if let Poll::Ready(done) = serving[at].poll_one(id, cx) {
                    self.reply(done);
                }
            }
            received += 1;
            if received == SLICE_MESSAGES_MAX {
                cx.waker().wake_by_ref();
                break;
            }
        }
        for slots in serving {
            while let Poll::Ready(Some((_, done))) = slots.poll_next(cx) {
                self.reply(done);
            }
        }
        self.flush_unsent(cx);
        Poll::Pending
    }

    /// Returns `message` if it is a request, and otherwise handles it.
    fn receive(&self, from: ReactorId, message: M, events: &mut impl FnMut(Event<M>)) -> Option<Request> {
        match message.try_into() {
            Ok(VolumeMessage::Request { call, volume, issuer, operation }) => {
                return Some(Request { from, call, volume, issuer, operation });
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
        None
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
