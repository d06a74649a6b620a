//! The client's half of the protocol: the calls to one node, from submission to their result.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use ashlar_env::sync::{self, CallId, CallTable, WaitList};
use ashlar_env::{Buf, BufMut, Clock, Instant};

use crate::config::{Planted, Windows};
use crate::connection::{Outbox, Role};
use crate::error::{CallError, Cause, ConnectionError};
use crate::frame::{Args, Credit, Header, Kind, Message, PAYLOAD_BYTES_MAX, Tag};
use crate::ids::{SERVICES_MAX, ServiceId};
use crate::timer::Timer;

/// The maximum number of queued and unanswered requests per service. One service cannot use up the tags.
const CALLS_MAX: usize = (Tag::MAX as usize + 1) / SERVICES_MAX;
/// The minimum interval between two searches for expired calls.
const EXPIRY_INTERVAL_MIN: Duration = Duration::from_millis(1);

type CallResult = Result<Message, CallError>;

/// A request or a one-way message to be sent.
#[derive(Clone, Copy, Debug)]
pub struct Outgoing<'a> {
    /// The receiving service.
    pub service: ServiceId,
    /// At most [`ARGS_BYTES_MAX`](crate::ARGS_BYTES_MAX) bytes.
    pub args: &'a [u8],
    /// At most [`PAYLOAD_BYTES_MAX`] bytes in total. The buffers are shared, not copied.
    pub payload: &'a [Buf],
    /// The time at which a call fails, and an unsent message is discarded.
    pub deadline: Instant,
}

/// The space for a reply's payload. It counts against the service's window.
#[derive(Debug)]
pub enum ReplySpace {
    /// Up to this many bytes, at most [`PAYLOAD_BYTES_MAX`], in buffers of the endpoint.
    UpTo(usize),
    /// This buffer, which is returned as the reply's payload, truncated to its length.
    Buffer(BufMut),
}

/// The future of a reply. Dropping it cancels the call: an unsent request is discarded, and the service is
/// notified of a sent one.
#[must_use = "dropping a call cancels it"]
pub struct Call {
    calls: Rc<Calls>,
    /// `None` if the call failed at submission, or has been detached.
    tag: Option<Tag>,
    result: sync::Call<CallResult>,
}

impl Call {
    /// Returns true if the request is still queued. Dropping the call then guarantees that it is never sent.
    #[must_use]
    pub fn is_queued(&self) -> bool {
        let mut state = self.calls.state.borrow_mut();
        self.tag.is_some_and(|tag| {
            let slot = state.slot(tag);
            slot.caller == Some(self.result.id()) && slot.phase == Phase::Queued
        })
    }

    /// Discards the result without cancelling the request. Its deadline still applies.
    pub fn detach(mut self) {
        self.tag = None;
    }
}

impl Future for Call {
    type Output = CallResult;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<CallResult> {
        Pin::new(&mut self.result).poll(cx)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let mut state = self.calls.state.borrow_mut();
        // The tag may belong to a later call by now.
        if let Some(tag) = self.tag.filter(|tag| state.slot(*tag).caller == Some(self.result.id())) {
            self.calls.abort(&mut state, tag, Cause::Connection(ConnectionError::Closed));
        }
    }
}

/// The calls of one client. They outlive its connections.
#[derive(Default)]
pub(crate) struct Calls {
    state: RefCell<State>,
    results: Rc<CallTable<CallResult>>,
    /// Wakes the client's task.
    work: WaitList,
    planted: Option<Planted>,
}

#[derive(Default)]
struct State {
    /// Indexed by tag.
    slots: Vec<Slot>,
    free: Vec<Tag>,
    channels: [Channel; SERVICES_MAX],
    /// The channel that sends next.
    turn: usize,
    cancels: Vec<Tag>,
    /// No deadline is earlier. `None` if there is none.
    expiry: Option<Instant>,
    /// True while requests stay queued, so that the connection can drain.
    is_paused: bool,
    /// The time of the latest submission, or of the latest [`Calls::mark_used`].
    used_at: Instant,
}

/// The state of one service.
#[derive(Default)]
struct Channel {
    /// The unsent requests, oldest first.
    queue: VecDeque<Tag>,
    /// The number of slots in use.
    calls: usize,
    credit: Credit,
}

#[derive(Default)]
struct Slot {
    phase: Phase,
    /// `None` once the call has its result.
    caller: Option<CallId>,
    service: ServiceId,
    deadline: Instant,
    args: Args,
    /// Keeps its capacity between calls.
    payload: Vec<Buf>,
    payload_bytes: u32,
    reply_bytes_max: u32,
    reply_buffer: Option<BufMut>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Free,
    Queued,
    /// Committed to the connection. Holds its tag and credit until the server answers, even if aborted.
    Sent {
        cost: u32,
    },
}

impl State {
    fn slot(&mut self, tag: Tag) -> &mut Slot {
        &mut self.slots[usize::from(tag)]
    }

    fn tags(&self) -> impl Iterator<Item = Tag> + use<> {
        (0..self.slots.len()).map(|index| index as Tag)
    }

    fn release(&mut self, tag: Tag) {
        let slot = &mut self.slots[usize::from(tag)];
        assert!(slot.caller.is_none(), "a call has a result before its slot is freed");
        let channel = &mut self.channels[slot.service.index()];
        match std::mem::take(&mut slot.phase) {
            Phase::Free => unreachable!("a slot is freed once"),
            Phase::Queued => {
                let at = channel.queue.iter().position(|queued| *queued == tag);
                channel.queue.remove(at.expect("an unsent request is in its queue"));
            }
            Phase::Sent { cost } => channel.credit.release(cost),
        }
        channel.calls -= 1;
        slot.payload.clear();
        self.free.push(tag);
    }
}

impl Calls {
    pub fn new(planted: Option<Planted>) -> Self {
        Self { planted, ..Self::default() }
    }

    fn has_bug(&self, bug: Planted) -> bool {
        cfg!(feature = "testing") && self.planted == Some(bug)
    }

    /// Queues a request.
    pub fn submit(
        self: &Rc<Self>,
        request: Outgoing<'_>,
        reply: ReplySpace,
        now: Instant,
    ) -> Result<Call, Cause> {
        let (reply_bytes_max, reply_buffer) = match reply {
            ReplySpace::UpTo(bytes) => (bytes, None),
            ReplySpace::Buffer(buffer) => (buffer.len(), Some(buffer)),
        };
        let payload_bytes: usize = request.payload.iter().map(|buf| buf.len()).sum();
        let fits = payload_bytes.max(reply_bytes_max) <= PAYLOAD_BYTES_MAX;
        let args = Args::new(request.args).filter(|_| fits).ok_or(Cause::TooLarge)?;
        if request.deadline <= now {
            return Err(Cause::Deadline);
        }
        let state = &mut *self.state.borrow_mut();
        let channel = &mut state.channels[request.service.index()];
        if channel.calls == CALLS_MAX {
            return Err(Cause::QueueFull);
        }
        let tag = state.free.pop().unwrap_or_else(|| {
            state.slots.push(Slot::default());
            Tag::try_from(state.slots.len() - 1).expect("CALLS_MAX bounds the slots")
        });
        channel.calls += 1;
        channel.queue.push_back(tag);
        let result = self.results.call();
        let mut payload = std::mem::take(&mut state.slot(tag).payload);
        payload.extend(request.payload.iter().cloned());
        *state.slot(tag) = Slot {
            phase: Phase::Queued,
            caller: Some(result.id()),
            service: request.service,
            deadline: request.deadline,
            args,
            payload,
            payload_bytes: payload_bytes as u32,
            reply_bytes_max: reply_bytes_max as u32,
            reply_buffer,
        };
        state.used_at = now;
        state.expiry = Some(state.expiry.map_or(request.deadline, |expiry| expiry.min(request.deadline)));
        self.work.notify();
        Ok(Call { calls: Rc::clone(self), tag: Some(tag), result })
    }

    /// Returns a call that has already failed.
    pub fn rejected(self: &Rc<Self>, cause: Cause) -> Call {
        let result = self.results.call();
        self.results.complete(result.id(), Err(CallError::NotSent(cause)));
        Call { calls: Rc::clone(self), tag: None, result }
    }

    /// Records that the client is needed at `now`, although it may have no call.
    pub fn mark_used(&self, now: Instant) {
        self.state.borrow_mut().used_at = now;
        self.work.notify();
    }

    /// Returns true if there is no call, and the client has not been used within `timeout`.
    pub fn is_unused(&self, clock: &impl Clock, timeout: Duration) -> bool {
        let state = self.state.borrow();
        state.free.len() == state.slots.len() && clock.now() >= state.used_at.plus(timeout)
    }

    /// Waits until [`Self::is_unused`] returns false.
    pub async fn used(&self, clock: &impl Clock, timeout: Duration) {
        self.work.wait_until(|| !self.is_unused(clock, timeout)).await;
    }

    /// Starts to use a new connection.
    pub fn connected(&self, windows: &Windows) {
        assert!(self.is_drained(), "a request is sent on at most one connection");
        let mut state = self.state.borrow_mut();
        state.is_paused = false;
        for (channel, window) in state.channels.iter_mut().zip(windows) {
            let is_ignored = self.has_bug(Planted::WindowIgnored);
            channel.credit = Credit::new(if is_ignored { u32::MAX } else { *window });
        }
    }

    /// Holds back the unsent requests, or releases them. A new connection releases them too.
    pub fn set_paused(&self, is_paused: bool) {
        self.state.borrow_mut().is_paused = is_paused;
        self.work.notify();
    }

    /// Returns true if every request that was sent has been answered.
    pub fn is_drained(&self) -> bool {
        !self.state.borrow().slots.iter().any(|slot| matches!(slot.phase, Phase::Sent { .. }))
    }

    /// Fails all calls. That includes the unsent ones, which would otherwise overtake those that were lost.
    pub fn disconnected(&self, error: &ConnectionError) {
        let state = &mut *self.state.borrow_mut();
        for tag in state.tags() {
            let cause = Cause::Connection(error.clone());
            if self.has_bug(Planted::SentReportedAsNotSent) {
                self.complete(state.slot(tag), Err(CallError::NotSent(cause.clone())));
            }
            self.abort(state, tag, cause);
            if state.slot(tag).phase != Phase::Free {
                state.release(tag);
            }
        }
        state.cancels.clear();
    }

    /// Fails calls as their deadlines pass. Never completes. All calls share one timer, which is reset only
    /// for an earlier deadline.
    pub async fn enforce_deadlines(&self, clock: &impl Clock) {
        let mut timer = Timer::default();
        poll_fn(|cx| {
            self.work.register(cx.waker());
            let state = &mut *self.state.borrow_mut();
            while state.expiry.is_some_and(|expiry| timer.poll_until(clock, cx, expiry).is_ready()) {
                let now = clock.now();
                for tag in state.tags() {
                    if state.slot(tag).deadline <= now {
                        self.abort(state, tag, Cause::Deadline);
                    }
                }
                let waiting = state.slots.iter().filter(|slot| slot.caller.is_some());
                state.expiry = waiting.map(|slot| slot.deadline.max(now.plus(EXPIRY_INTERVAL_MIN))).min();
            }
            Poll::Pending
        })
        .await
    }

    /// Fails a call, unless it already has its result.
    fn abort(&self, state: &mut State, tag: Tag, cause: Cause) {
        let slot = state.slot(tag);
        if slot.caller.is_none() {
            return;
        }
        if slot.phase == Phase::Queued {
            self.complete(slot, Err(CallError::NotSent(cause)));
            state.release(tag);
        } else {
            self.complete(slot, Err(CallError::OutcomeUnknown(cause)));
            state.cancels.push(tag);
        }
        self.work.notify();
    }

    fn complete(&self, slot: &mut Slot, result: CallResult) {
        slot.reply_buffer = None;
        if let Some(caller) = slot.caller.take() {
            assert!(self.results.complete(caller, result), "a call has one result");
        }
    }

    /// Sends or rejects the oldest request of a channel. Returns false if there is none, or it lacks credit.
    fn send_one(&self, state: &mut State, channel: usize, outbox: &mut Outbox) -> bool {
        let channel = &mut state.channels[channel];
        let Some(&tag) = channel.queue.front() else { return false };
        let slot = &mut state.slots[usize::from(tag)];
        let service = slot.service;
        let reply_bytes_max = slot.reply_bytes_max;
        if !channel.credit.is_offered() {
            self.complete(slot, Err(CallError::NotSent(Cause::UnknownService(service))));
            state.release(tag);
            return true;
        }
        let Some(cost) = channel.credit.take(slot.payload_bytes, reply_bytes_max) else { return false };
        channel.queue.pop_front();
        slot.phase = Phase::Sent { cost };
        outbox.push(Kind::Request { tag, service, reply_bytes_max }, &slot.args, slot.payload.drain(..));
        true
    }
}

impl Role for Calls {
    fn register(&self, cx: &Context<'_>) -> Result<(), ConnectionError> {
        self.work.register(cx.waker());
        Ok(())
    }

    fn admit(&self, header: &Header) -> Result<Option<BufMut>, ConnectionError> {
        let tag = match header.kind {
            Kind::Keepalive => return Ok(None),
            Kind::Reply(tag) | Kind::Unanswered(tag) => tag,
            Kind::Request { .. } | Kind::Cancel(_) => {
                return Err(ConnectionError::Protocol("the server sent a client's frame"));
            }
        };
        let mut state = self.state.borrow_mut();
        let slot =
            state.slots.get_mut(usize::from(tag)).filter(|slot| matches!(slot.phase, Phase::Sent { .. }));
        let slot = slot.ok_or(ConnectionError::Protocol("a reply without a request"))?;
        if header.payload_bytes > slot.reply_bytes_max {
            return Err(ConnectionError::Protocol("a reply exceeds its space"));
        }
        Ok(slot.reply_buffer.take().map(|mut buffer| {
            buffer.truncate(header.payload_bytes as usize);
            buffer
        }))
    }

    fn deliver(&self, kind: Kind, message: Message) {
        let (tag, result) = match kind {
            Kind::Reply(tag) => (tag, Ok(message)),
            Kind::Unanswered(tag) => (tag, Err(CallError::OutcomeUnknown(Cause::Unanswered))),
            _ => return,
        };
        let mut state = self.state.borrow_mut();
        self.complete(state.slot(tag), result);
        state.release(tag);
    }

    fn fill(&self, outbox: &mut Outbox) {
        let state = &mut *self.state.borrow_mut();
        // All cancellations go before any request, which might reuse one of their tags.
        while outbox.has_space()
            && let Some(tag) = state.cancels.pop()
        {
            outbox.push(Kind::Cancel(tag), &Args::default(), []);
        }
        let mut idle_channels = 0;
        while !state.is_paused && outbox.has_space() && idle_channels < SERVICES_MAX {
            let channel = state.turn;
            state.turn = (channel + 1) % SERVICES_MAX;
            idle_channels = if self.send_one(state, channel, outbox) { 0 } else { idle_channels + 1 };
        }
    }
}
