//! A reactor's side of a connection. While it is busy, posting and polling make no system calls on real devices.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::{io, ptr, slice};

use ashlar_env::net::NetError;
use ashlar_env::rdma::{Completion, QueuePair, Work};

use super::abi::{STATUS_SUCCESS, WorkCompletion};
use super::manager::{Status, Ticket};
use super::send_queue::SendQueue;
use super::verbs::{Batch, Handles};
use crate::reactor::Reactor;
use crate::reactor::polled::Source;
use crate::reactor::readiness::Readiness;

/// The maximum number of completions that one call takes from the device.
const COMPLETIONS_PER_POLL: usize = 32;

/// The completion queue. Only [`DeviceQueuePair`] owns it, so its handles are valid.
struct CompletionQueue {
    handles: Handles,
    status: Arc<Status>,
    /// The completions from the last call of the device, and the range of those that are still to be handled.
    fetched: RefCell<([WorkCompletion; COMPLETIONS_PER_POLL], Range<usize>)>,
    /// True while the reactor polls the queue. It arms the queue when it stops.
    is_listed: Cell<bool>,
}

impl CompletionQueue {
    /// Takes more completions from the device, unless some are still to be handled. Returns true if it got any.
    fn fetch(&self) -> bool {
        let (completions, unhandled) = &mut *self.fetched.borrow_mut();
        if unhandled.start < unhandled.end || self.status.has_ended() {
            return false;
        }
        // SAFETY: the handles are valid.
        *unhandled = 0..self.check(unsafe { self.handles.poll(completions) });
        unhandled.end > 0
    }

    fn pop(&self) -> Option<WorkCompletion> {
        self.fetch();
        let (completions, unhandled) = &mut *self.fetched.borrow_mut();
        unhandled.next().map(|at| completions[at])
    }

    /// Ends the connection if a verb has failed.
    fn check<T: Default>(&self, result: io::Result<T>) -> T {
        result.unwrap_or_else(|error| {
            tracing::debug!(%error, "an RDMA queue pair has failed");
            self.status.end();
            T::default()
        })
    }
}

impl Source for CompletionQueue {
    fn poll(&self) -> bool {
        let has_events = self.fetch();
        if has_events {
            self.status.waker.wake();
        }
        has_events
    }

    fn arm(&self) -> bool {
        self.is_listed.set(false);
        // SAFETY: the handles are valid.
        self.check(unsafe { self.handles.arm() });
        self.poll() || self.status.has_ended()
    }
}

/// A queue pair of an RDMA device.
pub(super) struct DeviceQueuePair {
    reactor: Rc<Reactor>,
    readiness: Rc<Readiness>,
    token: u64,
    completions: Rc<CompletionQueue>,
    send_queue: SendQueue,
    receives: Batch,
    sends: Batch,
    /// The length of the message in each receive buffer; `None` while it is posted.
    lengths: Vec<Option<u32>>,
    /// Dropped last.
    ticket: Ticket,
}

impl DeviceQueuePair {
    /// Attaches an accepted connection to `reactor`.
    ///
    /// # Safety
    /// `handles` must be the reply to [`Ticket::accept`] of `ticket`, and have no other user.
    pub unsafe fn new(reactor: Rc<Reactor>, ticket: Ticket, handles: Handles) -> io::Result<Self> {
        let readiness = Rc::new(Readiness::new());
        // SAFETY: the ticket keeps the handles and their memory valid. The device completes requests in order.
        let (token, send_queue) = unsafe {
            let token = reactor.watch(handles.fd(), Rc::clone(&readiness))?;
            (token, SendQueue::new(Arc::clone(&handles.shared), handles.layout))
        };
        let lengths = vec![None; handles.layout.receives];
        let completions = Rc::new(CompletionQueue {
            handles,
            status: Arc::clone(&ticket.status),
            fetched: RefCell::default(),
            is_listed: Cell::new(false),
        });
        let receives = Batch::default();
        let sends = Batch::default();
        Ok(Self { reactor, readiness, token, completions, send_queue, receives, sends, lengths, ticket })
    }

    /// Makes sure that the task is woken by the next completion, and by the end of the connection.
    fn wait(&self, cx: &Context<'_>) {
        let completions = &self.completions;
        completions.status.waker.register(cx.waker());
        if self.readiness.readable() {
            // SAFETY: the ticket keeps the handles valid.
            completions.check(unsafe { completions.handles.take_signals() });
            self.readiness.drained(true);
        }
        self.readiness.wait_readable(cx);
        if !completions.is_listed.replace(true) {
            let source = Rc::downgrade(completions);
            self.reactor.polled.add(source, self.reactor.now_ns());
        }
    }
}

impl QueuePair for DeviceQueuePair {
    fn post(&mut self, work: Work) {
        if let Work::Receive(index) = work {
            assert!(self.lengths[usize::from(index)].take().is_some(), "a receive buffer is posted twice");
            self.receives.push_receive(&self.completions.handles.layout, index);
        } else {
            self.send_queue.push(work);
        }
    }

    fn submit(&mut self) {
        while let Some((request, segment)) = self.send_queue.next_request() {
            self.sends.push(request, segment);
        }
        // SAFETY: the ticket keeps the handles valid. The send queue, and then the ticket, own the buffers of incomplete
        // work. A posted receive buffer has no length, so nothing reads it.
        let posted = unsafe { self.completions.handles.post(&mut self.receives, &mut self.sends) };
        self.completions.check(posted);
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Completion, NetError>> {
        while !self.ticket.status.has_ended() {
            let Some(done) = self.completions.pop() else {
                self.wait(cx);
                if self.ticket.status.has_ended() {
                    break;
                }
                return Poll::Pending;
            };
            if done.status != STATUS_SUCCESS {
                tracing::debug!(status = done.status, "an RDMA work request has failed");
                self.ticket.status.end();
            } else if let Ok(index) = u16::try_from(done.id) {
                self.lengths[usize::from(index)] = Some(done.bytes);
                return Poll::Ready(Ok(Completion::Received(index)));
            } else if let Some(completion) = self.send_queue.completed(done.id) {
                return Poll::Ready(Ok(completion));
            } else {
                self.submit();
            }
        }
        Poll::Ready(Err(NetError::Reset))
    }

    fn message(&self, index: u16) -> &[u8] {
        let bytes = self.lengths[usize::from(index)].expect("the receive buffer is not posted");
        let buffer = self.completions.handles.layout.receive_buffer(index);
        let start = ptr::with_exposed_provenance(buffer.address as usize);
        // SAFETY: the ticket keeps the buffer mapped. It is not posted, and cannot be while `self` is borrowed.
        unsafe { slice::from_raw_parts(start, bytes.min(buffer.bytes) as usize) }
    }
}

impl Drop for DeviceQueuePair {
    fn drop(&mut self) {
        // SAFETY: the ticket keeps the handles valid. A descriptor that stays in the set leaves it when it is closed.
        let _ = self.reactor.ignore(unsafe { self.completions.handles.fd() });
        self.reactor.unwatch(self.token);
        self.ticket.work = self.send_queue.take_work();
    }
}
