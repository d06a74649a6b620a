//! Connections on reactors other than the pool's.
//!
//! A [`Relay`] does the work that grows with the data: TLS, checksums and copies. It passes each request to
//! the pool's reactor, with its buffers by reference. Links are FIFO, so the requests of a connection start in
//! their order, and its replies are sent in the order in which the pool has produced them.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::AtomicU64;
use std::task::{Poll, Waker};

use ashlar_engine::remote::{RequestQueue, Sender, spawn_sender};
use ashlar_env::{Disk, Env, Mesh, ReactorId, Spawn};
use ashlar_peer::{ConnectionToken, Endpoint, Request as Call};

use crate::GONE;
use crate::intake::{IN_FLIGHT_MAX, Job, Outcome, receive_requests};
use crate::server::Server;

/// A message between a [`Relay`] and the [`RelayServer`]. A node's message type wraps it as one variant.
#[derive(Debug)]
pub struct RelayMessage(Message);

/// Links carry messages by value, so these must be no larger than the others.
const _: () = assert!(size_of::<RelayMessage>() <= 176);

#[derive(Debug)]
enum Message {
    Request(Relayed),
    Response { tag: u16, outcome: Outcome },
}

#[derive(Debug)]
struct Relayed {
    /// The index of the relay's slot.
    tag: u16,
    connection: ConnectionToken,
    job: Job,
}

/// Serves the connections of a reactor that does not have the pool.
pub struct Relay {
    sender: Rc<dyn Sender<RelayMessage>>,
    slots: RefCell<Vec<Slot>>,
    free_tags: RefCell<Vec<u16>>,
}

/// A request that the pool's reactor is executing.
#[derive(Default)]
struct Slot {
    /// `None` once it is answered or cancelled.
    call: Option<Call>,
    is_done: bool,
    waker: Option<Waker>,
}

impl Relay {
    /// Creates a relay to reactor `at`, which must run a [`RelayServer`].
    #[must_use]
    pub fn new<X, M>(spawn: &impl Spawn, mesh: &X, at: ReactorId) -> Self
    where
        X: Mesh<M>,
        M: From<RelayMessage> + Send + 'static,
    {
        Self {
            sender: spawn_sender(spawn, mesh, at),
            slots: RefCell::default(),
            free_tags: RefCell::default(),
        }
    }

    /// Relays the requests of `endpoint`, which must offer the [`service`](crate::service), and counts them in
    /// `received`. Never completes.
    pub async fn serve<E: Env>(&self, env: &E, endpoint: &Endpoint<E>, received: &AtomicU64) {
        receive_requests(env, endpoint, received, |call, job| self.relay(call, job)).await;
    }

    /// Handles a message from the pool's reactor.
    pub fn handle_message(&self, message: RelayMessage) {
        let Message::Response { tag, outcome } = message.0 else {
            unreachable!("a relay receives responses")
        };
        let done = Slot { is_done: true, ..Slot::default() };
        let slot = std::mem::replace(&mut self.slots.borrow_mut()[usize::from(tag)], done);
        // The futures of requests are not polled in the order of their wakeups, so they cannot send the reply.
        if let Some(call) = slot.call {
            outcome.reply_to(call);
        }
        if let Some(waker) = slot.waker {
            waker.wake();
        }
    }

    /// Sends `job` to the pool's reactor, and waits for the response.
    async fn relay(&self, call: Call, job: Job) {
        let tag = self.free_tags.borrow_mut().pop().unwrap_or_else(|| {
            let mut slots = self.slots.borrow_mut();
            slots.push(Slot::default());
            u16::try_from(slots.len() - 1).expect("the requests in flight are limited")
        });
        let connection = call.connection_token();
        self.slots.borrow_mut()[usize::from(tag)] = Slot { call: Some(call), ..Slot::default() };
        self.sender.send(RelayMessage(Message::Request(Relayed { tag, connection, job })));
        poll_fn(|cx| {
            let slot = &mut self.slots.borrow_mut()[usize::from(tag)];
            if slot.is_done {
                return Poll::Ready(());
            }
            slot.waker = Some(cx.waker().clone());
            // Return the credit, so that a hung device does not block the connection's other requests.
            slot.call.take_if(|call| pin!(call.cancelled()).poll(cx).is_ready());
            Poll::Pending
        })
        .await;
        self.free_tags.borrow_mut().push(tag);
    }
}

/// Executes the requests of the node's relays, on the pool's reactor.
pub struct RelayServer {
    /// Indexed by reactor. Each runs as many requests as its relay admits, so no relay delays another.
    queues: Vec<Rc<RequestQueue<Relayed>>>,
}

impl RelayServer {
    /// Starts to execute relayed requests on `server`, for the lifetime of this reactor.
    #[must_use]
    pub fn start<E: Env, D: Disk, X, M>(env: &E, mesh: &X, server: &Rc<Server<E, D>>) -> Self
    where
        X: Mesh<M>,
        M: From<RelayMessage> + Send + 'static,
    {
        let start = |reactor| {
            let queue = Rc::<RequestQueue<Relayed>>::default();
            let (requests, server) = (Rc::clone(&queue), Rc::clone(server));
            let sender = spawn_sender(env, mesh, ReactorId(reactor));
            env.spawn(async move { requests.run(IN_FLIGHT_MAX, |it| execute(&server, &*sender, it)).await });
            queue
        };
        Self { queues: (0..mesh.reactors()).map(start).collect() }
    }

    /// Handles a message from the relay of reactor `from`.
    pub fn handle_message(&self, from: ReactorId, message: RelayMessage) {
        let Message::Request(request) = message.0 else { unreachable!("the pool receives requests") };
        self.queues[usize::from(from.0)].push(request);
    }
}

async fn execute<E: Env, D: Disk>(
    server: &Server<E, D>,
    sender: &dyn Sender<RelayMessage>,
    request: Relayed,
) {
    let Relayed { tag, connection, job } = request;
    // The client's next connection may be on another reactor, and its requests may have started already.
    let job = if connection.is_superseded() { Job::Invalid(GONE) } else { job };
    let outcome = server.execute(job).await;
    sender.send(RelayMessage(Message::Response { tag, outcome }));
}
