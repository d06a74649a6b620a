//! One reactor's connection to one node: the requests in flight, and whether the node is reachable.
//!
//! A task of the connection awaits all replies, so they update the cached listings even if the caller has gone.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::future::{pending, poll_fn, ready};
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ashlar_engine::chunks::CopyError;
use ashlar_engine::protocol::{
    BoxedFuture, GONE, GatherRequest, IoCompletion, IoOperation, IoReply, IoRequest, NoReply, PoolCompletion,
    PoolRequest, PullRequest, Reachability, Transport,
};
use ashlar_engine::remote::Link;
use ashlar_env::slots::{SlotId, Slots};
use ashlar_env::sync::WaitList;
use ashlar_env::timeout::with_deadline;
use ashlar_env::{Buf, BufMut, Env};
use ashlar_peer::{CallError, Cause, Client, Message, Outgoing, ReplySpace, ServiceId};
use smallvec::SmallVec;

use crate::wire::{
    Header, IoStatus, PADDED_BYTES_MAX, PADDING_END, Wire, decode_pool_reply, encode_gather,
    pool_reply_bytes_max,
};
use crate::{CHUNKS, PULLS};

/// The deadline of a request. It only frees resources: the lane leaves a slow store behind much sooner.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The deadline of a pull, which may wait for hosts and for other pulls. Its node ends a pull whose reads or appends hang, and the
/// keepalives of the connection end a pull whose node hangs.
const PULL_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// The maximum number of requests in flight, which is also the transport's limit.
const IN_FLIGHT_MAX: usize = 4096;

/// The number of requests in flight from which reads wait. Hosts decide how many reads there are, and an append that
/// finds no slot costs its lane a replica.
const READS_WAIT_AT: usize = IN_FLIGHT_MAX / 2;

/// The granularity of omitted padding, and the least that is worth the server's copy, in bytes.
const PADDING_UNIT_BYTES: usize = 64;
const PADDING_BYTES_MIN: usize = 2048;

/// What to do with the outcome of a request.
enum Completion {
    /// A read has its length.
    Io(IoCompletion, Option<usize>),
    Pool(PoolCompletion, PoolRequest),
}

/// The [`Transport`] to the pool of another node.
pub struct Connection<E> {
    env: E,
    /// `None` if this node has no peer port.
    client: Option<Rc<Client<E>>>,
    link: OnceCell<Weak<Link>>,
    calls: RefCell<Slots<ashlar_peer::Call>>,
    /// Indexed like the slots of `calls`.
    completions: RefCell<Vec<Option<(SlotId, Completion)>>>,
    /// Wakes the task in [`Self::receive_replies`].
    waker: RefCell<Waker>,
    /// The reads that wait for a slot, oldest first. Each has a buffer, so the pools bound their number.
    waiting_reads: RefCell<VecDeque<(Header, BufMut, IoCompletion)>>,
    is_down: Cell<bool>,
    /// Counts the times that the node has gone down, for the pulls and gathered appends in flight.
    outages: Rc<(Cell<u64>, WaitList)>,
}

impl<E: Env> Connection<E> {
    /// Creates the transport over `client`, and spawns its task. Without a client, every request fails.
    pub fn start(env: &E, client: Option<Rc<Client<E>>>) -> Rc<Self> {
        let connection = Rc::new(Self {
            env: env.clone(),
            client,
            link: OnceCell::new(),
            calls: RefCell::new(Slots::new(IN_FLIGHT_MAX)),
            completions: RefCell::default(),
            waker: RefCell::new(Waker::noop().clone()),
            waiting_reads: RefCell::default(),
            is_down: Cell::new(false),
            outages: Rc::default(),
        });
        env.spawn(Rc::clone(&connection).receive_replies());
        connection
    }

    /// Reports losses of the connection to `link`, which uses it.
    ///
    /// # Panics
    /// If the connection has a link already.
    pub fn report_to(&self, link: &Rc<Link>) {
        assert!(self.link.set(Rc::downgrade(link)).is_ok(), "a connection has one link");
    }

    /// While the node is down, every request fails at once, including those in flight.
    pub(crate) fn set_down(&self, is_down: bool) {
        if self.is_down.replace(is_down) == is_down {
            return;
        }
        self.link().inspect(|link| link.reset());
        if is_down {
            self.outages.0.update(|count| count + 1);
            self.outages.1.notify();
            for (id, completion) in self.completions.take().into_iter().flatten() {
                self.calls.borrow_mut().cancel(id);
                complete(completion, Err(NoReply::OutcomeUnknown));
            }
            self.send_reads();
        }
    }

    fn link(&self) -> Option<Rc<Link>> {
        self.link.get()?.upgrade()
    }

    /// Returns the client, unless a request would wait in vain.
    fn client(&self) -> Option<&Client<E>> {
        self.client
            .as_deref()
            .filter(|client| !self.is_down.get() && !matches!(client.status(), Some(Err(_))))
    }

    fn send_reads(&self) {
        while self.calls.borrow().len() < READS_WAIT_AT {
            let Some((header, buf, completion)) = self.waiting_reads.borrow_mut().pop_front() else { return };
            let completion = Completion::Io(completion, Some(buf.len()));
            self.call(header, &[], ReplySpace::Buffer(buf), completion);
        }
    }

    fn call(&self, header: Header, payload: &[Buf], reply: ReplySpace, completion: Completion) {
        let Some(client) = self.client().filter(|_| !self.calls.borrow().is_full()) else {
            return complete(completion, Err(NoReply::NotSent));
        };
        let deadline = self.env.now().plus(REQUEST_TIMEOUT);
        let call =
            client.call(Outgoing { service: CHUNKS, args: &header.encode(), payload, deadline }, reply);
        let mut calls = self.calls.borrow_mut();
        let id = calls.insert(call).ok().expect("a slot is free");
        let polled = calls.poll_one(id, &mut Context::from_waker(&self.waker.borrow()));
        drop(calls);
        if let Poll::Ready(result) = polled {
            return complete(completion, result.map_err(|error| self.note_error(error)));
        }
        let mut completions = self.completions.borrow_mut();
        if completions.len() <= id.index() {
            completions.resize_with(id.index() + 1, || None);
        }
        completions[id.index()] = Some((id, completion));
    }

    /// Sends a request with which the node copies data. It changes no cached listing, so dropping its future may cancel it.
    fn copy(
        &self,
        service: ServiceId,
        args: &[u8],
        payload: &[Buf],
        timeout: Duration,
    ) -> BoxedFuture<Result<(), CopyError>> {
        let Some(client) = self.client() else { return Box::pin(ready(Err(GONE.into()))) };
        let deadline = self.env.now().plus(timeout);
        let call = client.call(Outgoing { service, args, payload, deadline }, ReplySpace::UpTo(0));
        let outages = Rc::clone(&self.outages);
        let before = self.outages.0.get();
        Box::pin(async move {
            let reply = with_deadline(outages.1.wait_until(|| outages.0.get() != before), call).await;
            let error = reply.and_then(|reply| Option::<CopyError>::decode(&reply.ok()?.args)).ok_or(GONE)?;
            error.map_or(Ok(()), Err)
        })
    }

    /// Completes the requests as their replies arrive. Never completes.
    async fn receive_replies(self: Rc<Self>) {
        let mut updates = Vec::new();
        poll_fn(|cx| {
            self.waker.borrow_mut().clone_from(cx.waker());
            loop {
                let Poll::Ready(Some((id, result))) = self.calls.borrow_mut().poll_next(cx) else { break };
                let (_, completion) = self.completions.borrow_mut()[id.index()].take().expect("it was sent");
                match (completion, result.map_err(|error| self.note_error(error))) {
                    (Completion::Pool(completion, request), Ok(message)) => {
                        updates.push((decode_pool_reply(&request, &message), completion));
                    }
                    (completion, outcome) => complete(completion, outcome),
                }
            }
            // Slots are not polled in the order in which their replies arrived.
            updates.sort_by_key(|(reply, _)| Some(reply.as_ref()?.status?.sequence));
            for (reply, completion) in updates.drain(..) {
                completion(reply.ok_or(NoReply::OutcomeUnknown));
            }
            self.send_reads();
            Poll::Pending
        })
        .await
    }

    fn note_error(&self, error: CallError) -> NoReply {
        let (failure, cause) = match error {
            CallError::NotSent(cause) => (NoReply::NotSent, cause),
            CallError::OutcomeUnknown(cause) => (NoReply::OutcomeUnknown, cause),
        };
        // A deadline may concern only one device of the node.
        if matches!(cause, Cause::Connection(_) | Cause::UnknownService(_)) {
            self.link().inspect(|link| link.reset());
        }
        failure
    }
}

fn complete(completion: Completion, outcome: Result<Message, NoReply>) {
    match completion {
        Completion::Io(completion, read_bytes) => {
            let reply = outcome.ok().and_then(|Message { args, mut payload }| {
                let IoStatus { error, is_failing, has_moved } = IoStatus::decode(&args)?;
                let result = match (error, read_bytes) {
                    (Some(error), _) => Err(error),
                    (None, Some(len)) => Ok(Some(payload.pop().filter(|data| data.len() == len)?)),
                    (None, None) => Ok(None),
                };
                Some(IoReply { result, is_failing, has_moved })
            });
            completion.complete(reply.unwrap_or(IoReply::error(GONE)));
        }
        Completion::Pool(completion, request) => {
            completion(
                outcome.and_then(|it| decode_pool_reply(&request, &it).ok_or(NoReply::OutcomeUnknown)),
            );
        }
    }
}

impl<E: Env> Transport for Connection<E> {
    fn reachability(&self) -> Reachability {
        match self.client() {
            Some(_) => Reachability::Connected,
            None if self.is_down.get() => Reachability::Down,
            None => Reachability::Disconnected,
        }
    }

    fn connected(&self) -> BoxedFuture<()> {
        let Some(client) = self.client.clone() else { return Box::pin(pending()) };
        Box::pin(async move { _ = client.connected().await })
    }

    fn send_io(&self, request: IoRequest, completion: IoCompletion) {
        let IoRequest { id, place, offset, operation } = request;
        match operation {
            IoOperation::Read(buf) => {
                self.waiting_reads.borrow_mut().push_back((
                    Header::Read { id, place, offset },
                    buf,
                    completion,
                ));
                self.send_reads();
            }
            IoOperation::Append(epoch, data) => {
                let padding = padding_bytes(&data);
                let completion = Completion::Io(completion, None);
                let header = Header::Append { id, place, offset, epoch, padding_bytes: padding as u16 };
                let Some((first, others)) = data.split_first().filter(|_| padding > 0) else {
                    return self.call(header, &data, ReplySpace::UpTo(0), completion);
                };
                let around = [
                    first.slice(0, PADDING_END - padding),
                    first.slice(PADDING_END, first.len() - PADDING_END),
                ];
                let payload: SmallVec<Buf, 4> = around.into_iter().chain(others.iter().cloned()).collect();
                self.call(header, &payload, ReplySpace::UpTo(0), completion);
            }
        }
    }

    fn send(&self, request: PoolRequest, completion: PoolCompletion) {
        let reply = ReplySpace::UpTo(pool_reply_bytes_max(&request));
        self.call(Header::Pool { request }, &[], reply, Completion::Pool(completion, request));
    }

    fn pull(&self, request: PullRequest) -> BoxedFuture<Result<(), CopyError>> {
        self.copy(PULLS, &[], &[Buf::from_heap(request.encode()[..].into())], PULL_TIMEOUT)
    }

    fn gather(&self, request: GatherRequest) -> BoxedFuture<Result<(), CopyError>> {
        self.copy(CHUNKS, &Header::Gather.encode(), &encode_gather(request), REQUEST_TIMEOUT)
    }
}

/// Returns the number of zeros before [`PADDING_END`] that an append of `data` omits. They are half of the
/// log record of a 4 KiB write.
fn padding_bytes(data: &[Buf]) -> usize {
    let is_small = data.iter().map(|buf| buf.len()).sum::<usize>() <= PADDED_BYTES_MAX;
    let Some(head) = data.first().and_then(|first| first.get(..PADDING_END)).filter(|_| is_small) else {
        return 0;
    };
    let units = head.as_chunks::<PADDING_UNIT_BYTES>().0.iter().rev();
    let bytes = units.take_while(|unit| **unit == [0; PADDING_UNIT_BYTES]).count() * PADDING_UNIT_BYTES;
    if bytes >= PADDING_BYTES_MIN { bytes } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_small_append_omits_its_padding() {
        let header = Buf::from_heap([&[1; 100][..], &[0; 3996]].concat().into());
        let data = |len| Buf::from_heap(vec![1; len].into());
        assert_eq!(padding_bytes(&[header.clone(), data(4096)]), 4096 - 128);
        assert_eq!(padding_bytes(&[header, data(PADDED_BYTES_MAX)]), 0);
        assert_eq!([padding_bytes(&[data(8192)]), padding_bytes(&[])], [0, 0]);
    }
}
