//! One reactor's connection to one node: the requests in flight, and whether the node is reachable.
//!
//! A task of the link awaits all replies, so they update the cached listings even if the caller has gone.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ashlar_engine::chunks::{StoreError, StoreInfo};
use ashlar_engine::remote::PeerFuture;
use ashlar_env::slots::{SlotId, Slots};
use ashlar_env::sync::{Call, CallId, CallTable, WaitList};
use ashlar_env::{Buf, BufMut, Env};
use ashlar_peer::{CallError, Cause, Client, Message, Outgoing, Payload, ReplySpace};
use uuid::Uuid;

use crate::wire::{Detail, PAGE_BYTES_MAX, PoolStatus, Reply, Request, Wire};
use crate::{CHUNKS, GONE};

/// The deadline of a request. It only frees resources: the lane leaves a slow store behind much sooner.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of requests in flight, which is also the transport's limit.
const IN_FLIGHT_MAX: usize = 4096;

/// The number of requests in flight from which reads wait. Hosts decide how many reads there are, and an append that
/// finds no slot costs its lane a replica.
const READS_WAIT_AT: usize = IN_FLIGHT_MAX / 2;

/// The offset of a chunk's first append that failed or has an unknown outcome.
pub(crate) type FailedAt = Rc<Cell<Option<u32>>>;

/// The reply to a request other than an append or a read.
pub(crate) struct Response {
    pub result: Result<(), StoreError>,
    pub status: PoolStatus,
    pub detail: Detail,
    pub payload: Payload,
}

/// Why there is no [`Response`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoResponse {
    NotSent,
    OutcomeUnknown,
}

type Apply = Box<dyn FnOnce(Result<Response, NoResponse>)>;

/// What to do with the outcome of a request.
enum Completion {
    Append { caller: CallId, offset: u32, failed_at: FailedAt },
    Read { caller: CallId, len: usize },
    Other(Apply),
}

pub(crate) struct Link<E> {
    pub env: E,
    node: u64,
    chunk_bytes: u32,
    /// `None` if this node has no peer port.
    client: Option<Rc<Client<E>>>,
    calls: RefCell<Slots<ashlar_peer::Call>>,
    /// Indexed like the slots of `calls`.
    completions: RefCell<Vec<Option<(SlotId, Completion)>>>,
    /// Wakes the task in [`Self::receive_replies`].
    waker: RefCell<Waker>,
    appends: Rc<CallTable<Result<(), StoreError>>>,
    reads: Rc<CallTable<Result<BufMut, StoreError>>>,
    /// The reads that wait for a slot, oldest first. Each has a buffer, so the pools bound their number.
    waiting_reads: RefCell<VecDeque<(CallId, Request, BufMut)>>,
    is_down: Cell<bool>,
    /// The last reported status. `None` after a failure, and if the pool does not suit the lanes.
    status: Cell<Option<PoolStatus>>,
    /// True if the status or a listing may be outdated.
    needs_update: Cell<bool>,
    update_needed: WaitList,
}

impl<E: Env> Link<E> {
    pub fn new(env: E, node: u64, chunk_bytes: u32, client: Option<Rc<Client<E>>>) -> Self {
        Self {
            env,
            node,
            chunk_bytes,
            client,
            calls: RefCell::new(Slots::new(IN_FLIGHT_MAX)),
            completions: RefCell::default(),
            waker: RefCell::new(Waker::noop().clone()),
            appends: Rc::default(),
            reads: Rc::default(),
            waiting_reads: RefCell::default(),
            is_down: Cell::new(false),
            status: Cell::new(None),
            needs_update: Cell::new(false),
            update_needed: WaitList::default(),
        }
    }

    /// Returns the client, unless a request would wait in vain.
    fn client(&self) -> Option<&Client<E>> {
        self.client
            .as_deref()
            .filter(|client| !self.is_down.get() && !matches!(client.status(), Some(Err(_))))
    }

    /// Returns the status of the node's pool, if it is reachable.
    pub fn status(&self) -> Option<PoolStatus> {
        self.status.get().filter(|_| self.client().is_some())
    }

    /// Returns the info of a store on the node. One that is unreachable has failed and has no slots.
    pub fn info(&self, replicas: usize) -> StoreInfo {
        self.info_of(self.status(), replicas).for_lane(self.chunk_bytes)
    }

    fn info_of(&self, status: Option<PoolStatus>, replicas: usize) -> StoreInfo {
        let field = |get: fn(PoolStatus) -> u32| status.map_or(0, get);
        StoreInfo {
            device: Uuid::from_u64_pair(0, self.node),
            chunk_bytes: field(|status| status.chunk_bytes),
            align_bytes: field(|status| status.align_bytes),
            slots: status.map_or(0, |status| status.slots[replicas - 1]),
            free: status.map_or(0, |status| status.free[replicas - 1]),
            failed: status.is_none_or(|status| status.writable_devices == 0),
        }
    }

    /// While the node is down, every request fails at once, including those in flight.
    pub fn set_down(&self, is_down: bool) {
        if self.is_down.replace(is_down) == is_down {
            return;
        }
        if is_down {
            self.status.set(None);
            for (id, completion) in self.completions.take().into_iter().flatten() {
                self.calls.borrow_mut().cancel(id);
                self.complete(completion, Err(NoResponse::OutcomeUnknown));
            }
            self.send_reads();
        }
        self.request_update();
    }

    /// Ends [`Self::update_requested`].
    pub fn request_update(&self) {
        self.needs_update.set(true);
        self.update_needed.notify();
    }

    /// Waits until the status or a listing may be outdated.
    pub async fn update_requested(&self) {
        self.update_needed.wait_until(|| self.needs_update.take()).await;
    }

    /// Returns true if the node is said to be running but its pool is unreachable, as during its startup.
    pub fn is_waiting_for_node(&self) -> bool {
        !self.is_down.get() && self.status().is_none()
    }

    /// Waits until the connection is established.
    pub async fn connected(&self) {
        match &self.client {
            Some(client) => drop(client.connected().await),
            None => std::future::pending().await,
        }
    }

    /// Sends an append, unless an earlier one of its chunk has failed.
    pub fn append(
        &self,
        request: Request,
        offset: u32,
        payload: &[Buf],
        failed_at: &FailedAt,
    ) -> Call<Result<(), StoreError>> {
        let call = self.appends.call();
        let completion = Completion::Append { caller: call.id(), offset, failed_at: Rc::clone(failed_at) };
        match failed_at.get() {
            None => self.send(request, payload, ReplySpace::UpTo(0), completion),
            Some(_) => self.complete(completion, Err(NoResponse::NotSent)),
        }
        call
    }

    /// Sends a read, whose data is received directly into `buf`.
    pub fn read(&self, request: Request, buf: BufMut) -> Call<Result<BufMut, StoreError>> {
        let call = self.reads.call();
        self.waiting_reads.borrow_mut().push_back((call.id(), request, buf));
        self.send_reads();
        call
    }

    fn send_reads(&self) {
        while self.calls.borrow().len() < READS_WAIT_AT {
            let Some((caller, request, buf)) = self.waiting_reads.borrow_mut().pop_front() else { return };
            let completion = Completion::Read { caller, len: buf.len() };
            self.send(request, &[], ReplySpace::Buffer(buf), completion);
        }
    }

    /// Sends any other request, and returns the future of the result of `apply`. The link calls `apply` even
    /// if that future is dropped, in the order in which the server has replied.
    pub fn request<T: 'static>(
        &self,
        request: Request,
        apply: impl FnOnce(Result<Response, NoResponse>) -> T + 'static,
    ) -> PeerFuture<T> {
        let results = Rc::<CallTable<T>>::default();
        let call = results.call();
        let caller = call.id();
        let apply = Box::new(move |response| {
            results.complete(caller, apply(response));
        });
        let reply_bytes = if matches!(request, Request::List { .. }) { PAGE_BYTES_MAX } else { 0 };
        self.send(request, &[], ReplySpace::UpTo(reply_bytes), Completion::Other(apply));
        Box::pin(call)
    }

    fn send(&self, request: Request, payload: &[Buf], reply: ReplySpace, completion: Completion) {
        let Some(client) = self.client().filter(|_| !self.calls.borrow().is_full()) else {
            return self.complete(completion, Err(NoResponse::NotSent));
        };
        let deadline = self.env.now().plus(REQUEST_TIMEOUT);
        let call =
            client.call(Outgoing { service: CHUNKS, args: &request.encode(), payload, deadline }, reply);
        let mut calls = self.calls.borrow_mut();
        let id = calls.insert(call).ok().expect("a slot is free");
        let polled = calls.poll_one(id, &mut Context::from_waker(&self.waker.borrow()));
        drop(calls);
        if let Poll::Ready(result) = polled {
            return self.complete(completion, self.decode(result));
        }
        let mut completions = self.completions.borrow_mut();
        if completions.len() <= id.index() {
            completions.resize_with(id.index() + 1, || None);
        }
        completions[id.index()] = Some((id, completion));
    }

    /// Completes the requests as their replies arrive. Never completes.
    pub async fn receive_replies(&self) {
        let mut updates = Vec::new();
        poll_fn(|cx| {
            self.waker.borrow_mut().clone_from(cx.waker());
            loop {
                let Poll::Ready(Some((id, result))) = self.calls.borrow_mut().poll_next(cx) else { break };
                let completion = self.completions.borrow_mut()[id.index()].take();
                let ((_, completion), outcome) = (completion.expect("it was sent"), self.decode(result));
                match outcome.as_ref().ok().and_then(|(reply, _)| reply.status) {
                    Some(status) => updates.push((status.sequence, completion, outcome)),
                    None => self.complete(completion, outcome),
                }
            }
            // Slots are not polled in the order in which their replies arrived.
            updates.sort_by_key(|(sequence, ..)| *sequence);
            updates.drain(..).for_each(|(_, completion, outcome)| self.complete(completion, outcome));
            self.send_reads();
            Poll::Pending
        })
        .await
    }

    fn decode(&self, result: Result<Message, CallError>) -> Result<(Reply, Payload), NoResponse> {
        let (failure, cause) = match result {
            Ok(Message { args, payload }) => {
                return Ok((Reply::decode(&args).ok_or(NoResponse::OutcomeUnknown)?, payload));
            }
            Err(CallError::NotSent(cause)) => (NoResponse::NotSent, cause),
            Err(CallError::OutcomeUnknown(cause)) => (NoResponse::OutcomeUnknown, cause),
        };
        // A deadline may concern only one device of the node.
        if matches!(cause, Cause::Connection(_) | Cause::UnknownService(_)) && self.status.take().is_some() {
            self.request_update();
        }
        Err(failure)
    }

    fn complete(&self, completion: Completion, outcome: Result<(Reply, Payload), NoResponse>) {
        match completion {
            Completion::Append { caller, offset, failed_at } => {
                let result = match self.io_result(&outcome) {
                    Ok(()) if failed_at.get().is_some_and(|failed| failed <= offset) => Err(GONE),
                    // The node has restarted, has lost the device, or has missed an earlier append. To the lane,
                    // that is a failed replica and not a wrong request.
                    Err(StoreError::Sealed | StoreError::NotFound | StoreError::NotAtEnd { .. }) => Err(GONE),
                    result => result,
                };
                if result.is_err() {
                    failed_at.update(|failed| Some(failed.map_or(offset, |failed| failed.min(offset))));
                }
                self.appends.complete(caller, result);
            }
            Completion::Read { caller, len } => {
                let result = self.io_result(&outcome);
                let data = outcome.ok().and_then(|(_, mut payload)| payload.pop());
                self.reads.complete(caller, result.and(data.filter(|data| data.len() == len).ok_or(GONE)));
            }
            Completion::Other(apply) => apply(outcome.and_then(|(reply, payload)| {
                let suits = |status: &PoolStatus| self.info_of(Some(*status), 1).suits(self.chunk_bytes);
                let status = reply.status.filter(suits);
                let before = self.status.replace(status);
                let status = status.ok_or(NoResponse::OutcomeUnknown)?;
                if before.is_none_or(|before| before.generation != status.generation) {
                    self.request_update();
                }
                Ok(Response { result: reply.result(), status, detail: reply.detail, payload })
            })),
        }
    }

    fn io_result(&self, outcome: &Result<(Reply, Payload), NoResponse>) -> Result<(), StoreError> {
        let (reply, _) = outcome.as_ref().map_err(|_| GONE)?;
        // The cause may be a device that has failed or left.
        reply.result().inspect_err(|_| self.request_update())
    }
}
