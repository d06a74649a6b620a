//! The server's half of the protocol: the requests of one connection, from arrival to their reply.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use ashlar_env::sync::WaitList;
use ashlar_env::{Buf, BufMut};

use crate::config::Windows;
use crate::connection::{Outbox, Role};
use crate::error::ConnectionError;
use crate::frame::{Args, Credit, Header, Kind, Message, Tag};
use crate::identity::NodeId;
use crate::ids::{SERVICES_MAX, ServiceId};
use crate::succession::ConnectionToken;

/// A received request or one-way message. It occupies its part of the service's window until it is answered
/// or dropped, so a service applies backpressure by holding it. Each connection has a new window, so a
/// service that can stall must also limit the requests that it takes, or drop those that are cancelled.
pub struct Request {
    /// The arguments and the payload.
    pub message: Message,
    session: Rc<Session>,
    tag: Tag,
    reply_bytes_max: u32,
    is_answered: bool,
}

impl Request {
    /// Returns the authenticated sender.
    #[must_use]
    pub fn peer(&self) -> NodeId {
        self.session.peer
    }

    /// Returns the number of the connection, which is higher for later connections to the same endpoint.
    #[must_use]
    pub fn connection(&self) -> u64 {
        self.session.number
    }

    /// Returns the token of the connection. A service that starts the request on another reactor must check it
    /// there, or the request could follow those of the client's next connection.
    #[must_use]
    pub fn connection_token(&self) -> ConnectionToken {
        self.session.token.clone()
    }

    pub(crate) fn is_superseded(&self) -> bool {
        self.session.token.is_superseded()
    }

    /// Returns the largest reply payload that the caller accepts, in bytes.
    #[must_use]
    pub fn reply_bytes_max(&self) -> usize {
        self.reply_bytes_max as usize
    }

    /// Returns true if the caller is known to have stopped waiting: it cancelled the call, its deadline
    /// passed, or the connection ended.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.session.state.borrow().slots[usize::from(self.tag)].is_cancelled
    }

    /// Waits until [`Self::is_cancelled`] returns true.
    pub async fn cancelled(&mut self) {
        poll_fn(|cx| {
            if self.is_cancelled() {
                return Poll::Ready(());
            }
            self.session.state.borrow_mut().slots[usize::from(self.tag)].waiter = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Queues the reply, without waiting. If `args` exceeds [`ARGS_BYTES_MAX`](crate::ARGS_BYTES_MAX) or
    /// `payload` exceeds [`Self::reply_bytes_max`], the call fails as if the request had been dropped.
    pub fn reply(mut self, args: &[u8], payload: &[Buf]) {
        let fits = payload.iter().map(|buf| buf.len()).sum::<usize>() <= self.reply_bytes_max();
        if let Some(args) = Args::new(args).filter(|_| fits) {
            self.is_answered = true;
            self.session.answer(self.tag, Some(args), payload);
        }
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        if !self.is_answered {
            self.session.answer(self.tag, None, &[]);
        }
    }
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Request").field("peer", &self.peer()).field("message", &self.message).finish()
    }
}

/// The requests that the services have not taken yet. The windows bound their number.
#[derive(Default)]
pub(crate) struct Inboxes([Inbox; SERVICES_MAX]);

#[derive(Default)]
struct Inbox {
    requests: RefCell<VecDeque<Request>>,
    arrived: WaitList,
}

impl Inboxes {
    pub async fn pop(&self, service: ServiceId) -> Request {
        let inbox = &self.0[service.index()];
        inbox.arrived.wait_until(|| !inbox.requests.borrow().is_empty()).await;
        inbox.requests.borrow_mut().pop_front().expect("no other task has run")
    }
}

/// One incoming connection.
pub(crate) struct Session {
    peer: NodeId,
    number: u64,
    token: ConnectionToken,
    state: RefCell<State>,
    is_closed: Cell<bool>,
    /// Wakes the connection's task.
    work: WaitList,
}

struct State {
    /// Indexed by tag.
    slots: Vec<Slot>,
    credits: [Credit; SERVICES_MAX],
    answers: VecDeque<QueuedAnswer>,
    /// The payload buffers of `answers`, in order.
    buffers: VecDeque<Buf>,
}

#[derive(Clone, Default)]
struct Slot {
    service: ServiceId,
    /// The credit held, in bytes. 0 if the tag is free.
    cost: u32,
    is_cancelled: bool,
    /// The task in [`Request::cancelled`]. A shared list would grow with every request that is not cancelled.
    waiter: Option<Waker>,
}

impl Slot {
    fn cancel(&mut self) {
        self.is_cancelled = true;
        if let Some(waiter) = self.waiter.take() {
            waiter.wake();
        }
    }
}

struct QueuedAnswer {
    tag: Tag,
    /// `None` if the request was dropped.
    args: Option<Args>,
    buffer_count: usize,
}

impl Session {
    pub fn new(peer: NodeId, number: u64, token: ConnectionToken, windows: &Windows) -> Rc<Self> {
        let state = State {
            slots: Vec::new(),
            credits: windows.map(Credit::new),
            answers: VecDeque::new(),
            buffers: VecDeque::new(),
        };
        let (is_closed, work) = Default::default();
        Rc::new(Self { peer, number, token, state: RefCell::new(state), is_closed, work })
    }

    /// Ends the session. No service receives a request of it afterwards.
    pub fn close(&self, inboxes: &Inboxes) {
        self.is_closed.set(true);
        let mut state = self.state.borrow_mut();
        state.answers.clear();
        state.buffers.clear();
        state.slots.iter_mut().for_each(Slot::cancel);
        drop(state);
        for inbox in &inboxes.0 {
            inbox.requests.borrow_mut().retain(|request| !request.session.is_closed.get());
        }
        self.work.notify();
    }

    fn answer(&self, tag: Tag, args: Option<Args>, payload: &[Buf]) {
        if !self.is_closed.get() {
            let mut state = self.state.borrow_mut();
            state.answers.push_back(QueuedAnswer { tag, args, buffer_count: payload.len() });
            state.buffers.extend(payload.iter().cloned());
            self.work.notify();
        }
    }
}

/// A session with the queues that it delivers to.
pub(crate) struct Server<'a> {
    pub session: &'a Rc<Session>,
    pub inboxes: &'a Inboxes,
}

impl Role for Server<'_> {
    fn register(&self, cx: &Context<'_>) -> Result<(), ConnectionError> {
        self.session.work.register(cx.waker());
        let is_over = self.session.is_closed.get() || self.session.token.is_superseded();
        if is_over { Err(ConnectionError::Superseded) } else { Ok(()) }
    }

    fn admit(&self, header: &Header) -> Result<Option<BufMut>, ConnectionError> {
        let (tag, service, reply_bytes_max) = match header.kind {
            Kind::Keepalive | Kind::Cancel(_) => return Ok(None),
            Kind::Request { tag, service, reply_bytes_max } => (usize::from(tag), service, reply_bytes_max),
            Kind::Reply(_) | Kind::Unanswered(_) => {
                return Err(ConnectionError::Protocol("the client sent a server's frame"));
            }
        };
        let state = &mut *self.session.state.borrow_mut();
        state.slots.resize(state.slots.len().max(tag + 1), Slot::default());
        if state.slots[tag].cost > 0 {
            return Err(ConnectionError::Protocol("a request reuses a tag"));
        }
        let credit = &mut state.credits[service.index()];
        if !credit.is_offered() {
            return Err(ConnectionError::Protocol("a request for a service that is not offered"));
        }
        let cost = credit.take(header.payload_bytes, reply_bytes_max);
        let cost = cost.ok_or(ConnectionError::Protocol("a request exceeds the window"))?;
        state.slots[tag] = Slot { service, cost, is_cancelled: false, waiter: None };
        Ok(None)
    }

    fn deliver(&self, kind: Kind, message: Message) {
        match kind {
            Kind::Request { tag, service, reply_bytes_max } => {
                let session = Rc::clone(self.session);
                let request = Request { message, session, tag, reply_bytes_max, is_answered: false };
                let inbox = &self.inboxes.0[service.index()];
                inbox.requests.borrow_mut().push_back(request);
                inbox.arrived.notify();
            }
            // A cancellation that crossed the answer marks a free slot, which the next request overwrites.
            Kind::Cancel(tag) => {
                if let Some(slot) = self.session.state.borrow_mut().slots.get_mut(usize::from(tag)) {
                    slot.cancel();
                }
            }
            _ => {}
        }
    }

    fn fill(&self, outbox: &mut Outbox) {
        let state = &mut *self.session.state.borrow_mut();
        while outbox.has_space()
            && let Some(QueuedAnswer { tag, args, buffer_count }) = state.answers.pop_front()
        {
            // Credit is released only here, so a client that does not read cannot accumulate answers.
            let slot = std::mem::take(&mut state.slots[usize::from(tag)]);
            assert!(slot.cost > 0, "a request is answered once");
            state.credits[slot.service.index()].release(slot.cost);
            let kind = if args.is_some() { Kind::Reply(tag) } else { Kind::Unanswered(tag) };
            outbox.push(kind, &args.unwrap_or_default(), state.buffers.drain(..buffer_count));
        }
    }
}
