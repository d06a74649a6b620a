//! The part of the server that runs on the reactor of a connection: admission, decoding and replying.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;

use ashlar_engine::chunks::StoreError;
use ashlar_engine::ids::{ChunkId, Epoch};
use ashlar_env::buf::{MAX_BYTES, PoolPlan};
use ashlar_env::slots::Slots;
use ashlar_env::{Buf, BufMut, BufPool, Env, memcpy};
use ashlar_peer::{COPY_PATH, Endpoint, Payload, Request as Call};
use smallvec::SmallVec;

use crate::wire::{PADDED_BYTES_MAX, PADDING_END, Reply, Request, Wire};
use crate::{CHUNKS, GONE};

/// The number of requests, and the bytes that they hold, at which a reactor takes no more. The transport's
/// windows do not cover requests that were cancelled while a device still works on them.
pub(crate) const IN_FLIGHT_MAX: usize = 4096;
const IN_FLIGHT_BYTES_MAX: usize = 256 << 20;

/// The number of requests that start before the reactor yields to other tasks.
const BATCH_MAX: usize = 128;

/// The size of the pool for the data of reads, in bytes. Beyond it, buffers come from the heap.
const BUFFER_POOL_BYTES: usize = 32 << 20;

/// A decoded request with its buffers.
#[derive(Debug)]
pub(crate) enum Job {
    Append { id: ChunkId, epoch: Epoch, offset: u32, data: SmallVec<[Buf; 2]> },
    Read { id: ChunkId, offset: u32, buf: BufMut },
    Manage(Request),
    Invalid(StoreError),
}

/// The result of a [`Job`].
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The result of an append, a read or an invalid request, with the data of a read.
    Io(Result<Option<Buf>, StoreError>),
    /// Any other reply, and its payload.
    Managed(Box<(Reply, Option<Buf>)>),
}

impl Outcome {
    /// Queues the reply to `call`.
    pub fn reply_to(self, call: Call) {
        let (reply, data) = match self {
            Self::Io(Ok(data)) => (Reply::of(Ok(())), data),
            Self::Io(Err(error)) => (Reply::of(Err(error)), None),
            Self::Managed(response) => *response,
        };
        call.reply(&reply.encode(), data.as_slice());
    }
}

/// Runs `answer` for each request that `endpoint` receives, and counts them in `received`. Its future must
/// start the job when first polled, and complete only when the job's memory is free. Never completes.
pub(crate) async fn receive_requests<E: Env, F: Future<Output = ()>>(
    env: &E,
    endpoint: &Endpoint<E>,
    received: &AtomicU64,
    answer: impl Fn(Call, Job) -> F,
) {
    let (buffers, answer) = (Buffers(env.pool(PoolPlan::for_bytes(BUFFER_POOL_BYTES))), &answer);
    let mut next = pin!(endpoint.receive(CHUNKS));
    let (mut in_flight, mut in_flight_bytes) = (Slots::new(IN_FLIGHT_MAX), 0);
    poll_fn(|cx| {
        while let Poll::Ready(Some((_, bytes))) = in_flight.poll_next(cx) {
            in_flight_bytes -= bytes;
        }
        for _ in 0..BATCH_MAX {
            if in_flight.is_full() || in_flight_bytes >= IN_FLIGHT_BYTES_MAX {
                return Poll::Pending;
            }
            let Poll::Ready(mut call) = next.as_mut().poll(cx) else { return Poll::Pending };
            next.set(endpoint.receive(CHUNKS));
            received.fetch_add(1, Ordering::Relaxed);
            let bytes =
                call.message.payload.iter().map(|buf| buf.len()).sum::<usize>() + call.reply_bytes_max();
            let job = buffers.decode(&mut call);
            let answered = async move {
                answer(call, job).await;
                bytes
            };
            let id = in_flight.insert(answered).ok().expect("a slot is free");
            // The first poll starts the request, so requests take effect in the order of their arrival.
            if in_flight.poll_one(id, cx).is_pending() {
                in_flight_bytes += bytes;
            }
        }
        env.yield_task(cx);
        Poll::Pending
    })
    .await
}

/// The memory for padded appends and for reads.
struct Buffers(BufPool);

impl Buffers {
    /// Takes the payload of `call`, and returns its job.
    fn decode(&self, call: &mut Call) -> Job {
        let (payload, reply_bytes) = (std::mem::take(&mut call.message.payload), call.reply_bytes_max());
        match Request::decode(&call.message.args) {
            Some(Request::Append { id, epoch, offset, padding_bytes: 0 }) => {
                Job::Append { id, epoch, offset, data: payload.into_iter().map(BufMut::freeze).collect() }
            }
            Some(Request::Append { id, epoch, offset, padding_bytes }) => {
                match self.pad(&payload, padding_bytes.into()) {
                    Some(data) => Job::Append { id, epoch, offset, data: [data].into_iter().collect() },
                    None => Job::Invalid(StoreError::OutOfRange),
                }
            }
            Some(Request::Read { id, offset }) if (1..=MAX_BYTES).contains(&reply_bytes) => {
                Job::Read { id, offset, buf: self.allocate(reply_bytes) }
            }
            Some(Request::Read { .. }) => Job::Invalid(StoreError::OutOfRange),
            Some(request) => Job::Manage(request),
            None => Job::Invalid(GONE),
        }
    }

    /// Restores the zeros that the client has omitted. Returns `None` if the lengths are invalid.
    fn pad(&self, payload: &Payload, padding_bytes: usize) -> Option<Buf> {
        let sent: &[u8] = payload.first().map_or(&[], |buf| buf);
        let (head, tail) = sent.split_at_checked(PADDING_END.checked_sub(padding_bytes)?)?;
        let len = Some(PADDING_END + tail.len()).filter(|len| *len <= PADDED_BYTES_MAX)?;
        let mut data = self.allocate(len);
        memcpy::copy(COPY_PATH, &mut data[..head.len()], head);
        data[head.len()..PADDING_END].fill(0);
        memcpy::copy(COPY_PATH, &mut data[PADDING_END..], tail);
        Some(data.freeze())
    }

    /// Allocates without waiting, which would let later requests overtake this one.
    fn allocate(&self, len: usize) -> BufMut {
        self.0.alloc_now(len)
    }
}
