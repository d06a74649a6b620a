//! The caller's side of a [`Driver`]: sends requests to other reactors, and delivers their replies.
//!
//! Every request holds a buffer of a bounded pool, was admitted by the chunk service, or is one of the few that a lane
//! or the pool issues at a time. Reactors never stop receiving, so the messages need no limit of their own.

use std::any::Any;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use ashlar_env::mesh::ReactorId;
use ashlar_env::sync::Call;
use ashlar_env::{Disk, Env};

use super::Driver;
use super::order::{Way, Writer};
use crate::chunks::CopyError;
use crate::protocol::{
    BoxedFuture, GatherRequest, IoCompletion, IoOperation, IoReply, IoRequest, PoolCompletion, PoolReply,
    PoolRequest, PullRequest, Reachability, Transport,
};

/// A flag that is set once a request must no longer start, because its client has connected again. The requests of
/// the new connection may be on another reactor, and may have started already.
pub type Superseded = Arc<AtomicBool>;

pub(super) fn is_set(flag: Option<&Superseded>) -> bool {
    flag.is_some_and(|flag| flag.load(Ordering::Acquire))
}

/// A message between the [`Driver`]s of two reactors. A node's message type wraps it as one variant.
pub struct StoreMessage(Message);

/// Links carry messages by value, so these must fit in 3 cache lines, with the tag of the node's message type.
const _: () = assert!(size_of::<StoreMessage>() <= 184);

pub(super) enum Message {
    Io(IoCall),
    IoReply(u32, IoReply),
    /// A [`Job`], whose type the mesh's message type cannot name.
    Job(Caller, Box<dyn Any + Send>),
    JobOutput(u32, Output),
}

type Output = Box<dyn Any + Send>;

/// Work for another reactor that is off the I/O path.
type Job<E, D> = Box<dyn FnOnce(&Driver<E, D>) -> BoxedFuture<Output> + Send>;

/// An append or a read on its way to a driver.
pub(super) struct IoCall {
    pub request: IoRequest,
    pub caller: Caller,
    pub superseded: Option<Superseded>,
}

/// The recipient of a reply.
#[derive(Clone, Copy)]
pub(super) struct Caller {
    pub reactor: ReactorId,
    /// The index in its [`Pending`].
    pub tag: u32,
    /// True if the pool has corrected the place of its read.
    pub has_moved: bool,
}

enum Completion {
    Io(IoCompletion),
    Job(Box<dyn FnOnce(Output)>),
}

/// The requests that await their replies, each with the chunk that it changes.
#[derive(Default)]
pub(super) struct Pending {
    slots: Vec<Option<(Completion, Option<Writer>)>>,
    free: Vec<u32>,
}

impl<E: Env, D: Disk> Driver<E, D> {
    /// Handles a message from another reactor.
    pub fn handle_message(&self, message: StoreMessage) {
        let counter = match &message.0 {
            Message::Io(call) if call.request.place.driver == self.local_id => &self.counters.io_requests,
            Message::IoReply(..) => &self.counters.io_replies,
            _ => &self.counters.pool_messages,
        };
        counter.fetch_add(1, Ordering::Relaxed);
        self.deliver(message.0);
    }

    /// Sends a request to the pool. It does not start once it is `superseded`. Completions run in the order in which
    /// the pool has replied.
    pub fn call_pool(
        &self,
        request: PoolRequest,
        superseded: Option<Superseded>,
        completion: impl FnOnce(PoolReply) + 'static,
    ) {
        let execute = move |driver: &Self| -> BoxedFuture<PoolReply> {
            match driver.service().filter(|_| !is_set(superseded.as_ref())) {
                Some(service) => service.execute(request),
                None => Box::pin(ready(PoolReply::REFUSED)),
            }
        };
        self.call(self.pool_reactor, request.change(), execute, completion);
    }

    /// Runs `job` on reactor `to`, and passes its output to `completion`. Jobs start in the order of these calls, and
    /// run to completion.
    pub(in crate::store) fn call<T: Send + 'static>(
        &self,
        to: ReactorId,
        changes: Option<Writer>,
        job: impl FnOnce(&Self) -> BoxedFuture<T> + Send + 'static,
        completion: impl FnOnce(T) + 'static,
    ) {
        let job: Job<E, D> = Box::new(move |driver| {
            let started = job(driver);
            Box::pin(async move { Box::new(started.await) as Output })
        });
        let completion = |output: Output| completion(*output.downcast().expect("it is the job's output"));
        let caller = self.register(Completion::Job(Box::new(completion)), changes);
        self.send_in_order(to, Message::Job(caller, Box::new(job)), changes, Way::ThroughPool);
    }

    /// Sends an append or a read to the driver of its device.
    pub(in crate::store) fn call_io(
        &self,
        request: IoRequest,
        superseded: Option<Superseded>,
    ) -> Call<IoReply> {
        let (completion, reply) = IoCompletion::new(&self.io_calls, None);
        self.submit(request, superseded, completion);
        reply
    }

    fn submit(&self, request: IoRequest, superseded: Option<Superseded>, completion: IoCompletion) {
        let changes = match request.operation {
            IoOperation::Append(epoch, _) => Some((request.id, epoch)),
            IoOperation::Read(_) => None,
        };
        let caller = self.register(Completion::Io(completion), changes);
        // Another node may name a reactor that this one had before a restart.
        let to = Some(request.place.driver).filter(|to| usize::from(to.0) < self.senders.len());
        let message = Message::Io(IoCall { request, caller, superseded });
        self.send_in_order(to.unwrap_or(self.pool_reactor), message, changes, Way::Direct);
    }

    fn register(&self, completion: Completion, changes: Option<Writer>) -> Caller {
        let pending = &mut *self.pending.borrow_mut();
        let tag = pending.free.pop().unwrap_or_else(|| {
            pending.slots.push(None);
            pending.slots.len() as u32 - 1
        });
        pending.slots[tag as usize] = Some((completion, changes));
        Caller { reactor: self.local_id, tag, has_moved: false }
    }

    fn send_in_order(&self, to: ReactorId, message: Message, changes: Option<Writer>, way: Way) {
        let Some(id) = changes else { return self.post(to, message) };
        let admitted = self.order.borrow_mut().admit(id, way, (to, message));
        if let Some((to, message)) = admitted {
            self.post(to, message);
        }
    }

    /// Sends `message`, or handles it at once if it is for this reactor.
    pub(super) fn post(&self, to: ReactorId, message: Message) {
        match self.senders.get(usize::from(to.0)) {
            Some(Some(sender)) => sender.send(StoreMessage(message)),
            _ => self.deliver(message),
        }
    }

    /// Starts a request within this call, so that requests take effect in the order of their arrival.
    fn deliver(&self, message: Message) {
        match message {
            Message::Io(call) => self.start_io(call),
            Message::Job(caller, job) => {
                let job: Box<Job<E, D>> = job.downcast().expect("all reactors have the same types");
                self.finish_job(caller, job(self));
            }
            Message::IoReply(tag, reply) => self.complete(tag, |completion| match completion {
                Completion::Io(completion) => completion.complete(reply),
                Completion::Job(_) => unreachable!("a job has an output"),
            }),
            Message::JobOutput(tag, output) => self.complete(tag, |completion| match completion {
                Completion::Job(completion) => completion(output),
                Completion::Io(_) => unreachable!("I/O has a reply"),
            }),
        }
    }

    fn finish_job(&self, caller: Caller, mut job: BoxedFuture<Output>) {
        if let Poll::Ready(output) = job.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return self.post(caller.reactor, Message::JobOutput(caller.tag, output));
        }
        let this = self.this.clone();
        self.env.spawn(async move {
            let output = job.await;
            if let Some(this) = this.upgrade() {
                this.post(caller.reactor, Message::JobOutput(caller.tag, output));
            }
        });
    }

    fn complete(&self, tag: u32, deliver: impl FnOnce(Completion)) {
        let mut pending = self.pending.borrow_mut();
        let (completion, changed) = pending.slots[tag as usize].take().expect("a request has one reply");
        pending.free.push(tag);
        drop(pending);
        deliver(completion);
        let released = changed.map(|id| self.order.borrow_mut().finish(id));
        for (to, message) in released.into_iter().flatten() {
            self.post(to, message);
        }
    }
}

impl<E: Env, D: Disk> Transport for Driver<E, D> {
    fn reachability(&self) -> Reachability {
        Reachability::Local
    }

    fn connected(&self) -> BoxedFuture<()> {
        Box::pin(ready(()))
    }

    fn send_io(&self, request: IoRequest, completion: IoCompletion) {
        self.submit(request, None, completion);
    }

    fn send(&self, request: PoolRequest, completion: PoolCompletion) {
        self.call_pool(request, None, |reply| completion(Ok(reply)));
    }

    /// A lane fills the chunks of its own node itself.
    fn pull(&self, _: PullRequest) -> BoxedFuture<Result<(), CopyError>> {
        Box::pin(ready(Err(CopyError::SourceUnreachable)))
    }

    /// A lane passes its buffers to the devices of its own node by reference, which costs less.
    fn gather(&self, _: GatherRequest) -> BoxedFuture<Result<(), CopyError>> {
        Box::pin(ready(Err(CopyError::SourceUnreachable)))
    }
}
