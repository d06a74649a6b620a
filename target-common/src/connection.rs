//! The connection loop, which moves bytes between a socket and a sans-IO protocol state machine.
//!
//! Each connection is one task. Whenever the task is polled, it calls [`Socket::run_slice`], which receives,
//! starts commands, collects completions and sends until no progress is possible or the time slice is used
//! up. Each system call batches as much as possible. A target supplies two statically dispatched parts: the
//! [`Protocol`], which converts between bytes and PDUs, and the [`Handler`], which executes the commands.

use std::future::{Future, poll_fn};
use std::io::{IoSlice, IoSliceMut};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ashlar_env::buf::BufOwner;
use ashlar_env::clock::Instant;
use ashlar_env::net::{Net, Stream};
use ashlar_env::time_slice::{SliceHandle, TimeSlice};
use ashlar_env::{BufMut, BufPool, Env};

/// How long to wait for the peer to close the connection after the target's final PDU.
const LINGER: Duration = Duration::from_secs(5);
/// Maximum number of receive calls per poll while lingering.
const LINGER_RECEIVES: usize = 16;

/// A future that is stored across polls.
type Boxed<T> = Pin<Box<dyn Future<Output = T>>>;

/// The byte-level interface of a sans-IO protocol state machine.
pub trait Protocol {
    /// Returns the buffers for the next receive call, in order. Both are empty if nothing should be received.
    fn recv_slices(&mut self) -> [IoSliceMut<'_>; 2];

    /// Records that `n` bytes were received into [`Self::recv_slices`]. 0 means end of stream.
    fn received(&mut self, n: usize, now: Instant);

    /// Returns true if there are bytes to send.
    fn has_output(&self) -> bool;

    /// Fills `slices` with the next bytes to send. Returns the number of slices used.
    fn send_slices<'a>(&'a mut self, slices: &mut [IoSlice<'a>]) -> usize;

    /// Records that `n` bytes of [`Self::send_slices`] were sent.
    fn sent(&mut self, n: usize, now: Instant);

    /// Returns the number of unsent reply bytes.
    fn pending_bytes(&self) -> usize;

    /// Returns the number of unsent reply bytes above which no more commands are processed.
    fn pending_bytes_max(&self) -> usize;

    /// Returns the pool and the size in bytes of the buffer that the protocol is waiting for, if any.
    fn buffer_request(&self) -> Option<(&BufPool, usize)>;

    /// Supplies the buffer requested by [`Self::buffer_request`].
    fn supply_buffer(&mut self, buf: BufMut, now: Instant);
}

/// Executes the commands of one connection. Methods that take a [`TimeSlice`] charge their work to it and
/// stop when it is used up.
pub trait Handler {
    /// The connection's state machine. It implements [`Protocol`] if the connection is a byte stream.
    type Protocol;

    /// Returns the connection's state machine.
    fn protocol(&mut self) -> &mut Self::Protocol;

    /// Processes the protocol's events, which starts the commands that have arrived.
    fn process_events(&mut self, cx: &mut Context<'_>, now: Instant, slice: &mut TimeSlice);

    /// Polls the operations in flight and queues the replies of those that have completed.
    fn poll_completions(&mut self, cx: &mut Context<'_>, now: Instant, slice: &mut TimeSlice);

    /// Starts deferred commands that can now run. Returns true on progress.
    fn start_deferred(&mut self, cx: &mut Context<'_>, now: Instant, slice: &mut TimeSlice) -> bool;

    /// Returns true if [`Self::process_events`] can make progress without more input, because completions or
    /// sends have unblocked it.
    fn has_events(&self) -> bool;

    /// Returns true if nothing may be received now, for example because of send backpressure.
    fn is_input_paused(&self) -> bool;

    /// Called after the protocol has received `n` bytes, to track the peer's liveness. 0 means end of stream.
    fn on_received(&mut self, n: usize, now: Instant);

    /// Returns true if the connection should close now.
    fn is_finished(&self) -> bool;
}

/// A connection's socket and the loop that drives it. One send call gathers at most `SEND_SLICES` slices.
pub struct Socket<E: Env, const SEND_SLICES: usize, S = <E as Net>::Stream> {
    env: E,
    stream: S,
    slice_handle: SliceHandle,
    allocation: Allocation,
}

impl<E: Env, const SEND_SLICES: usize, S: Stream> Socket<E, SEND_SLICES, S> {
    /// Wraps `stream`, which belongs to the reactor of `env`.
    pub fn new(env: E, stream: S, slice_handle: SliceHandle) -> Self {
        Self { env, stream, slice_handle, allocation: Allocation::default() }
    }

    /// Runs one time slice. Returns `Ready` when the handler has finished or the socket has failed.
    pub fn run_slice<P: Protocol>(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        handler: &mut impl Handler<Protocol = P>,
    ) -> Poll<()> {
        let mut alive = true;
        let mut slice = self.slice_handle.begin(now);
        loop {
            handler.process_events(cx, now, &mut slice);
            if self.poll_buffers(cx, now, handler.protocol()) {
                continue;
            }
            handler.poll_completions(cx, now, &mut slice);
            let protocol = handler.protocol();
            let batch_full = protocol.pending_bytes() > slice.batch_bytes;
            if batch_full || !slice.is_exhausted() {
                alive &= self.send(cx, now, protocol, &mut slice);
            }
            let unsent = protocol.pending_bytes();
            if alive && batch_full && unsent <= protocol.pending_bytes_max() {
                if unsent > slice.batch_bytes {
                    // The socket is full. That must not block other work.
                    slice.batch_bytes = protocol.pending_bytes_max();
                }
                continue;
            }
            if alive && slice.is_exhausted() {
                // The next time slice resumes here and batches the unsent replies with new ones.
                self.env.yield_task(cx);
                break;
            }
            if alive && handler.start_deferred(cx, now, &mut slice) {
                continue;
            }
            if !alive || handler.is_finished() {
                return Poll::Ready(());
            }
            match self.receive(cx, now, handler, &mut slice) {
                Poll::Ready(ok) => alive = ok,
                Poll::Pending
                    if handler.has_events() && slice.may_receive(handler.protocol().pending_bytes()) => {}
                Poll::Pending => break,
            }
        }
        self.slice_handle.end(&slice, now);
        Poll::Pending
    }

    /// Cancels the pending buffer allocation, if any.
    pub fn cancel_allocation(&mut self) {
        self.allocation = Allocation::default();
    }

    /// Shuts the connection down in both directions.
    pub fn shutdown(&self) {
        self.stream.shutdown();
    }

    /// Discards incoming bytes until the peer closes or 5 s have passed, then shuts the connection down. Use
    /// it after a final PDU: if the socket were closed immediately, the kernel would answer incoming bytes
    /// with a TCP reset, and the peer could lose that PDU.
    pub async fn linger(&self) {
        {
            let mut timeout = pin!(self.env.sleep_until(self.env.now().plus(LINGER)));
            let mut scratch = [0; 2048];
            poll_fn(|cx| {
                for _ in 0..LINGER_RECEIVES {
                    match self.stream.poll_recv(cx, &mut [IoSliceMut::new(&mut scratch)]) {
                        Poll::Ready(Ok(1..)) => {}
                        Poll::Ready(_) => return Poll::Ready(()),
                        Poll::Pending => return timeout.as_mut().poll(cx),
                    }
                }
                cx.waker().wake_by_ref();
                timeout.as_mut().poll(cx)
            })
            .await;
        }
        self.shutdown();
    }

    /// Receives once. Returns `Ready(false)` if the socket has failed.
    fn receive<P: Protocol>(
        &self,
        cx: &mut Context<'_>,
        now: Instant,
        handler: &mut impl Handler<Protocol = P>,
        slice: &mut TimeSlice,
    ) -> Poll<bool> {
        if handler.is_input_paused() {
            return Poll::Pending;
        }
        let mut bufs = handler.protocol().recv_slices();
        let mut bufs = slice.limit_receive(&mut bufs);
        if bufs.iter().all(|buf| buf.is_empty()) {
            return Poll::Pending;
        }
        let Ok(n) = ready!(self.stream.poll_recv(cx, &mut bufs)) else { return Poll::Ready(false) };
        slice.charge_transfer(n);
        handler.protocol().received(n, now);
        handler.on_received(n, now);
        Poll::Ready(true)
    }

    /// Sends until the socket is full or no output is left. Returns false if the socket has failed.
    fn send(
        &self,
        cx: &mut Context<'_>,
        now: Instant,
        protocol: &mut impl Protocol,
        slice: &mut TimeSlice,
    ) -> bool {
        while protocol.has_output() {
            let mut bufs = [IoSlice::new(&[]); SEND_SLICES];
            let count = protocol.send_slices(&mut bufs);
            match self.stream.poll_send(cx, &bufs[..count]) {
                Poll::Ready(Ok(n)) => {
                    slice.charge_transfer(n);
                    protocol.sent(n, now);
                }
                Poll::Ready(Err(_)) => return false,
                Poll::Pending => return true,
            }
        }
        true
    }

    /// Polls for the buffers that the protocol is waiting for. Returns true if at least one was supplied.
    fn poll_buffers(&mut self, cx: &mut Context<'_>, now: Instant, protocol: &mut impl Protocol) -> bool {
        let mut supplied = false;
        while let Some(buf) = self.allocation.poll(cx, protocol.buffer_request()) {
            protocol.supply_buffer(buf, now);
            supplied = true;
        }
        supplied
    }
}

/// A connection's wait for a buffer.
#[derive(Default)]
pub struct Allocation {
    /// The pending allocation, with its size in bytes and the owner it is charged to.
    pending: Option<((usize, BufOwner), Boxed<BufMut>)>,
}

impl Allocation {
    /// Polls for a buffer of the pool and the size in bytes that `request` names. Ends any wait for another one.
    #[inline]
    pub fn poll(&mut self, cx: &mut Context<'_>, request: Option<(&BufPool, usize)>) -> Option<BufMut> {
        let Some((pool, len)) = request else {
            self.pending = None;
            return None;
        };
        let wanted = (len, pool.owner());
        if self.pending.as_ref().is_none_or(|(pending, _)| *pending != wanted) {
            self.pending = Some((wanted, Box::pin(pool.alloc(len))));
        }
        let Poll::Ready(buf) = self.pending.as_mut()?.1.as_mut().poll(cx) else { return None };
        self.pending = None;
        Some(buf)
    }
}

/// A connection's timer. It is re-armed only for an earlier deadline, so that a deadline that is postponed by
/// every I/O costs no allocation. It may therefore fire before the current deadline.
#[derive(Default)]
pub struct Timer {
    armed: Option<(Instant, Boxed<()>)>,
}

impl Timer {
    /// Arms the timer for `deadline` unless it will fire by then. Returns `Ready` when it fires.
    /// [`Instant::FAR_FUTURE`] means no deadline.
    pub fn poll(&mut self, env: &impl Env, cx: &mut Context<'_>, deadline: Instant) -> Poll<()> {
        if self.armed.as_ref().is_none_or(|(armed, _)| deadline < *armed) {
            if deadline == Instant::FAR_FUTURE {
                return Poll::Pending;
            }
            self.armed = Some((deadline, Box::pin(env.sleep_until(deadline))));
        }
        let Some((_, sleep)) = &mut self.armed else { return Poll::Pending };
        ready!(sleep.as_mut().poll(cx));
        self.armed = None;
        Poll::Ready(())
    }
}
