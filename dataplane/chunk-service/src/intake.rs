//! The server's side of a connection: admission, decoding and replying.
//!
//! The reactor that has the connection does the work that grows with the data: TLS, checksums and copies. Its
//! [`Driver`] passes each request on with its buffers by reference, to the driver of the device or to the pool.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;

use ashlar_engine::chunks::{CopyError, StoreError};
use ashlar_engine::protocol::{GONE, GatherRequest, IoOperation, IoReply, IoRequest, PoolRequest, one_shot};
use ashlar_engine::store::{Driver, GATHER_BUFFER_BYTES};
use ashlar_env::buf::{MAX_BYTES, PoolPlan};
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::slots::Slots;
use ashlar_env::timeout::with_deadline;
use ashlar_env::{Buf, BufMut, BufPool, Disk, Env};
use ashlar_peer::{Endpoint, Payload, Request as Call};

use crate::CHUNKS;
use crate::wire::{
    Header, IoStatus, PADDED_BYTES_MAX, PADDING_END, Wire, decode_gather, encode_pool_reply,
    pool_reply_bytes_max,
};

/// The number of requests, and the bytes that they hold, at which a reactor takes no more. The transport's
/// windows do not cover requests that were cancelled while a device still works on them.
const IN_FLIGHT_MAX: usize = 4096;
const IN_FLIGHT_BYTES_MAX: usize = 256 << 20;

/// The number of gathered appends at which a reactor refuses more, so that their owners send the bytes instead. Those that
/// wait for a hung source device would otherwise use up [`IN_FLIGHT_BYTES_MAX`], and stop the appends to all other devices.
const GATHERS_MAX: usize = IN_FLIGHT_BYTES_MAX / 4 / GATHER_BYTES;

/// The most memory that a gathered append holds.
const GATHER_BYTES: usize = MAX_BYTES + GATHER_BUFFER_BYTES;

/// The number of requests that start before the reactor yields to other tasks.
const BATCH_MAX: usize = 128;

/// The size of the pool for the data of reads, in bytes. Beyond it, buffers come from the heap.
const BUFFER_POOL_BYTES: usize = 32 << 20;

/// A decoded request with its buffers.
enum Job {
    Io(IoRequest),
    Pool(PoolRequest),
    /// Boxed, so that it does not enlarge the slot of every request.
    Gather(Box<GatherRequest>),
    /// A gathered append that is invalid, or that exceeds [`GATHERS_MAX`].
    RefusedGather(CopyError),
    Invalid(StoreError),
}

/// Serves the requests that `endpoint` receives on the reactor of `driver`, and counts them in `received`. The endpoint
/// must offer the [`services`](crate::services). Never completes.
pub async fn serve<E: Env, D: Disk>(
    env: &E,
    endpoint: &Endpoint<E>,
    driver: &Driver<E, D>,
    received: &AtomicU64,
) {
    let buffers = Buffers(env.pool(PoolPlan::for_bytes(BUFFER_POOL_BYTES)));
    let mut next = pin!(endpoint.receive(CHUNKS));
    let gathers = &Cell::new(0);
    let mut in_flight = Slots::new(IN_FLIGHT_MAX);
    let mut in_flight_bytes = 0;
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
            let job = buffers.decode(&mut call, gathers.get() < GATHERS_MAX);
            let buffers = &buffers;
            let bytes = bytes + if matches!(job, Job::Gather(_)) { GATHER_BYTES } else { 0 };
            let answered = async move {
                match job {
                    Job::Io(request) => answer_io(driver, call, request).await,
                    Job::Pool(request) => answer_pool(driver, call, request).await,
                    Job::Gather(request) => {
                        gathers.update(|count| count + 1);
                        Box::pin(answer_gather(driver, &buffers.0, call, *request)).await;
                        gathers.update(|count| count - 1);
                    }
                    Job::RefusedGather(error) => call.reply(&Some(error).encode(), &[]),
                    Job::Invalid(error) => reply_io(call, IoReply::error(error)),
                }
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

/// Executes an append or a read, and replies. Returns once its memory is free.
async fn answer_io<E: Env, D: Disk>(driver: &Driver<E, D>, call: Call, request: IoRequest) {
    let execution = pin!(driver.execute(request, Some(call.connection_token().into_flag())));
    answer(call, execution, reply_io).await;
}

/// Executes a gathered append, and replies. Returns once its memory is free.
async fn answer_gather<E: Env, D: Disk>(
    driver: &Driver<E, D>,
    buffers: &BufPool,
    call: Call,
    request: GatherRequest,
) {
    let superseded = call.connection_token().into_flag();
    let execution = pin!(driver.gather(request, buffers, superseded));
    answer(call, execution, |call, result| call.reply(&result.err().encode(), &[])).await;
}

/// Completes `execution`, and passes its output to `reply` unless the client has cancelled the call.
async fn answer<F: Future>(mut call: Call, mut execution: Pin<&mut F>, reply: impl FnOnce(Call, F::Output)) {
    if let Some(output) = with_deadline(call.cancelled(), execution.as_mut()).await {
        return reply(call, output);
    }
    // Return the credit, so that a hung device does not block the connection's other requests.
    drop(call);
    execution.await;
}

fn reply_io(call: Call, reply: IoReply) {
    let IoReply { result, is_failing, has_moved } = reply;
    let (error, data) =
        result.map_or_else(|error| (Some(error), None), |buf| (None, buf.map(BufMut::freeze)));
    call.reply(&IoStatus { error, is_failing, has_moved }.encode(), data.as_slice());
}

/// Passes a request to the pool, and replies. Returns once the pool has completed it.
async fn answer_pool<E: Env, D: Disk>(driver: &Driver<E, D>, call: Call, request: PoolRequest) {
    let superseded = call.connection_token().into_flag();
    let (call, (complete, mut completed)) = (Rc::new(RefCell::new(Some(call))), one_shot());
    let unanswered = Rc::clone(&call);
    // The futures of requests are not polled in the order of their wakeups, so they cannot send the reply.
    driver.call_pool(request, Some(superseded), move |reply| {
        if let Some(call) = unanswered.take() {
            let (args, payload) = encode_pool_reply(&reply);
            call.reply(&args, payload.as_slice());
        }
        complete(());
    });
    poll_fn(|cx| {
        call.borrow_mut().take_if(|call| pin!(call.cancelled()).poll(cx).is_ready());
        Pin::new(&mut completed).poll(cx)
    })
    .await;
}

/// The memory for padded and gathered appends, and for reads.
struct Buffers(BufPool);

impl Buffers {
    /// Takes the payload of `call`, and returns its job.
    fn decode(&self, call: &mut Call, may_gather: bool) -> Job {
        let payload = std::mem::take(&mut call.message.payload);
        let reply_bytes = call.reply_bytes_max();
        match Header::decode(&call.message.args) {
            Some(Header::Append { id, place, offset, epoch, padding_bytes }) => {
                let data = match padding_bytes {
                    0 => Some(payload.into_iter().map(BufMut::freeze).collect()),
                    _ => self.pad(&payload, padding_bytes.into()).map(|data| [data].into_iter().collect()),
                };
                let Some(data) = data else { return Job::Invalid(StoreError::OutOfRange) };
                Job::Io(IoRequest { id, place, offset, operation: IoOperation::Append(epoch, data) })
            }
            Some(Header::Read { id, place, offset }) if (1..=MAX_BYTES).contains(&reply_bytes) => {
                Job::Io(IoRequest {
                    id,
                    place,
                    offset,
                    operation: IoOperation::Read(self.allocate(reply_bytes)),
                })
            }
            Some(Header::Gather) if !may_gather => Job::RefusedGather(CopyError::SourceUnreachable),
            Some(Header::Gather) => {
                let payload = payload.into_iter().next().map(BufMut::freeze);
                let request = payload.as_ref().and_then(decode_gather).map(Box::new);
                request.map_or(Job::RefusedGather(StoreError::OutOfRange.into()), Job::Gather)
            }
            // A lane receives GC requests only through the pool of its own node.
            Some(Header::Pool { request: PoolRequest::ListenForGc { .. } }) => Job::Invalid(GONE),
            Some(Header::Pool { request }) if reply_bytes >= pool_reply_bytes_max(&request) => {
                Job::Pool(request)
            }
            Some(Header::Read { .. } | Header::Pool { .. }) => Job::Invalid(StoreError::OutOfRange),
            None => Job::Invalid(GONE),
        }
    }

    /// Restores the zeros that the client has omitted. Returns `None` if the lengths are invalid.
    fn pad(&self, payload: &Payload, padding_bytes: usize) -> Option<Buf> {
        let sent: &[u8] = payload.first().map_or(&[], |buf| buf);
        let (head, tail) = sent.split_at_checked(PADDING_END.checked_sub(padding_bytes)?)?;
        let len = Some(PADDING_END + tail.len()).filter(|len| *len <= PADDED_BYTES_MAX)?;
        let mut data = self.allocate(len);
        memcpy::copy(CopyPath::PeerReceive, &mut data[..head.len()], head);
        data[head.len()..PADDING_END].fill(0);
        memcpy::copy(CopyPath::PeerReceive, &mut data[PADDING_END..], tail);
        Some(data.freeze())
    }

    /// Allocates without waiting, which would let later requests overtake this one.
    fn allocate(&self, len: usize) -> BufMut {
        self.0.alloc_now(len)
    }
}
