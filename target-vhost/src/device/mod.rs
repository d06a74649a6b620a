//! The task of one connection, which serves one block device.

mod messages;
mod queue;

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use ashlar_env::ipc::{EventReceiver, Ipc, IpcError, LocalStream};
use ashlar_env::time_slice::{SliceHandle, TimeSlice};
use ashlar_env::{Instant, Slots, Volume};
use ashlar_target_common::connection::Timer;
use ashlar_target_common::stats::{IoCounts, IoStats};

use self::messages::Inbox;
use self::queue::Queue;
use crate::block::{Command, Status};
use crate::connection::Connection;
use crate::memory::Fault;
use crate::request::Request;
use crate::ring::Chain;
use crate::wire::{self, Header};

/// Maximum number of requests in flight, over all queues. Further ones wait in their queues.
const REQUESTS_MAX: usize = 512;
/// The size of the buffers of the requests in flight, from which further ones wait in their queues.
const BUFFER_BYTES_MAX: usize = 8 << 20;
/// The number of requests that one queue starts in its turn, and that complete between two interrupts under load.
const BATCH_MAX: usize = 16;
/// The charge for each buffer of a request in a time slice, in bytes.
const BUFFER_COST_BYTES: usize = 256;
/// The least time between two warnings of one reactor.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);
/// Why a connection is closed if its memory has failed.
const MISSING_PAGE: &str = "a page of the guest's memory is missing, and its requests wait; use no balloon, and with \
                            hugepages prealloc=on";

/// The state that the devices of one reactor share.
#[derive(Default)]
pub(crate) struct Common {
    pub stats: Arc<IoStats>,
    /// True once the node shuts down.
    pub is_draining: Cell<bool>,
    next_warning: Cell<Instant>,
}

impl Common {
    /// Counts and logs a violation of the protocol.
    fn report<E: Ipc, V>(&self, connection: &Connection<E, V>, consequence: &str, cause: &str) {
        self.stats.add(&IoCounts { violations: 1, ..IoCounts::default() });
        if self.may_warn(connection.env.now()) {
            tracing::warn!(socket = connection.path.as_str(), "vhost-user-blk: {consequence}: {cause}");
        }
    }

    /// Returns true if a warning may be logged at `now`, and counts it.
    pub fn may_warn(&self, now: Instant) -> bool {
        let is_due = now >= self.next_warning.get();
        if is_due {
            self.next_warning.set(now.plus(WARNING_INTERVAL));
        }
        is_due
    }
}

/// Serves `connection` until it has ended, and none of its operations can take effect any more.
pub(crate) async fn serve<E: Ipc, V: Volume>(
    connection: Rc<Connection<E, V>>,
    common: Rc<Common>,
    slice_handle: SliceHandle,
) {
    let mut device = Device {
        connection,
        common,
        slice_handle,
        execute: Request::execute::<E, V>,
        requests: Slots::new(REQUESTS_MAX),
        buffer_bytes: 0,
        spare_chains: Vec::new(),
        queues: Vec::new(),
        turn: 0,
        counts: IoCounts::default(),
        inbox: Inbox::default(),
        features: 0,
        is_current: false,
        stopping: None,
        stop_deadline: None,
        stop_timer: Timer::default(),
        channel: None,
        known_blocks: None,
        announced_blocks: None,
    };
    if let Err(IpcError(cause)) = poll_fn(|cx| device.poll(cx)).await {
        device.common.report(&device.connection, "closed the connection", &cause);
    }
    device.connection.end();
    while poll_fn(|cx| device.requests.poll_next(cx)).await.is_some() {}
}

/// `F` is the future of a request, whose type has no name.
struct Device<E: Ipc, V, F> {
    connection: Rc<Connection<E, V>>,
    common: Rc<Common>,
    slice_handle: SliceHandle,
    execute: Execute<E, V, F>,
    requests: Slots<F>,
    /// The sum of [`Request::buffer_bytes`] over `requests`.
    buffer_bytes: usize,
    /// The chains of completed requests, so that the next ones allocate nothing.
    spare_chains: Vec<Chain>,
    /// The queues up to the highest that the front end has named.
    queues: Vec<Queue<E>>,
    /// The queue that has last started requests.
    turn: usize,
    /// The counts of the current time slice.
    counts: IoCounts,
    inbox: Inbox<E::Descriptor>,
    /// The features that the front end has accepted.
    features: u64,
    /// True once the front end has set features without the dirty log. Until then, it may be the source of a migration
    /// that has completed, whose requests would overwrite the later writes of the destination.
    is_current: bool,
    /// The queue that a request has stopped. It is answered when that queue has nothing in flight.
    stopping: Option<(usize, Header)>,
    /// The time from which a stop abandons requests. All queues share it, until one starts again.
    stop_deadline: Option<Instant>,
    stop_timer: Timer,
    /// The channel for notices to the front end.
    channel: Option<E::LocalStream>,
    /// The size that the front end has last read on this connection.
    known_blocks: Option<u64>,
    /// The size that it was last asked to read, since a queue has last started.
    announced_blocks: Option<u64>,
}

type Execute<E, V, F> = fn(Request, Rc<Connection<E, V>>) -> F;

impl<E: Ipc, V: Volume, F: Future<Output = (Request, Status)>> Device<E, V, F> {
    /// Runs one time slice. Returns `Ready` when the connection is to be closed.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), IpcError>> {
        self.connection.changed.register(cx.waker());
        let now = self.connection.env.now();
        let mut slice = self.slice_handle.begin(now);
        let result = self.run_slice(cx, &mut slice);
        self.slice_handle.end(&slice, now);
        self.common.stats.add(&std::mem::take(&mut self.counts));
        let is_drained = self.common.is_draining.get() && self.queues.iter().all(Queue::is_idle);
        if result.is_err() || is_drained || self.connection.has_ended() {
            return Poll::Ready(result);
        }
        // The next kick, or one that has just been handled, always leads to another poll, which reads every queue.
        self.queues.iter().filter_map(|queue| queue.kick.as_ref()).for_each(|kick| kick.register(cx));
        self.announce_size();
        Poll::Pending
    }

    fn run_slice(&mut self, cx: &mut Context<'_>, slice: &mut TimeSlice) -> Result<(), IpcError> {
        loop {
            let mut has_progress = !self.connection.has_ended() && self.poll_message(cx, slice)?;
            if self.connection.has_ended() {
                return Ok(());
            }
            has_progress |= self.poll_completions(cx, slice);
            has_progress |= self.start_requests(cx, slice);
            self.interrupt_guest();
            if self.connection.memory.borrow().has_failed() {
                return Err(IpcError(MISSING_PAGE.to_owned()));
            }
            self.finish_stop(cx)?;
            if slice.is_exhausted() {
                self.connection.env.yield_task(cx);
                return Ok(());
            }
            if !has_progress {
                return Ok(());
            }
        }
    }

    /// Completes a batch of requests. Returns true if there were any.
    fn poll_completions(&mut self, cx: &mut Context<'_>, slice: &mut TimeSlice) -> bool {
        let mut count = 0;
        while count < BATCH_MAX
            && !slice.is_exhausted()
            && let Poll::Ready(Some((_, (request, status)))) = self.requests.poll_next(cx)
        {
            slice.charge_completion(request.buffer_bytes());
            self.complete(request, status);
            count += 1;
        }
        count > 0
    }

    /// Gives each queue a turn. Returns true if a request was started.
    fn start_requests(&mut self, cx: &mut Context<'_>, slice: &mut TimeSlice) -> bool {
        let mut has_started = false;
        for _ in 0..self.queues.len() {
            if !self.may_start(slice) {
                break;
            }
            self.turn = (self.turn + 1) % self.queues.len();
            let mut count = 0;
            while count < BATCH_MAX
                && self.may_start(slice)
                && let Some(request) = self.pop(self.turn)
            {
                slice.charge_command(
                    request.buffer_bytes() + BUFFER_COST_BYTES * request.chain.buffer_count(),
                );
                self.start(request, cx);
                count += 1;
            }
            has_started |= count > 0;
        }
        has_started
    }

    fn may_start(&self, slice: &TimeSlice) -> bool {
        !slice.is_exhausted() && !self.requests.is_full() && self.buffer_bytes < BUFFER_BYTES_MAX
    }

    /// Takes the next request of a queue.
    fn pop(&mut self, index: usize) -> Option<Request> {
        let queue = &mut self.queues[index];
        let takes_new = queue.is_running(self.features) && !self.common.is_draining.get();
        let ring = queue.ring.as_mut().filter(|_| !queue.has_failed)?;
        let mut chain = self.spare_chains.pop().unwrap_or_default();
        let popped = ring.pop(&self.connection.memory.borrow(), &mut chain, takes_new);
        if let Ok(Some(head)) = popped {
            let command = Command::parse(&chain, &self.connection.memory.borrow(), &self.connection.info());
            return Some(Request { queue: index, head, chain, command });
        }
        self.spare_chains.push(chain);
        if let Err(fault) = popped {
            self.fail_queue(index, fault);
        }
        None
    }

    fn start(&mut self, request: Request, cx: &mut Context<'_>) {
        self.queues[request.queue].in_flight += 1;
        self.buffer_bytes += request.buffer_bytes();
        if let Some(status) = request.try_execute(&self.connection) {
            return self.complete(request, status);
        }
        let execute = self.execute;
        let connection = Rc::clone(&self.connection);
        let id = self.requests.insert_with(|| execute(request, connection));
        if let Poll::Ready((request, status)) = self.requests.poll_one(id, cx) {
            self.complete(request, status);
        }
    }

    /// Returns a request to the guest, unless it is abandoned.
    fn complete(&mut self, request: Request, status: Status) {
        self.buffer_bytes -= request.buffer_bytes();
        self.queues[request.queue].in_flight -= 1;
        let is_abandoned = status != Status::Ok && self.connection.has_abandoned(request.queue);
        // A guest takes any error as final, so a missing page only closes the connection, as if the node had died.
        if is_abandoned || self.connection.memory.borrow().has_failed() {
            // The request's tag stays in the used ring.
            return;
        }
        let data_bytes = if status == Status::Ok { request.data_bytes() } else { 0 };
        let Request { queue: index, head, chain, command } = request;
        let counts = &mut self.counts;
        let mut written_bytes = 1;
        match command {
            Ok(Command::Read(_)) => {
                counts.reads += 1;
                counts.read_bytes += u64::from(data_bytes);
                written_bytes += data_bytes;
            }
            Ok(Command::Write(_)) => {
                counts.writes += 1;
                counts.written_bytes += u64::from(data_bytes);
            }
            _ => {
                counts.others += 1;
                written_bytes += data_bytes;
            }
        }
        counts.failed += u64::from(status != Status::Ok);
        if status == Status::IoError {
            self.connection.counter.record_error();
        }
        let queue = &mut self.queues[index];
        let ring = queue.ring.as_mut().expect("a queue stops only after its requests");
        let result = {
            let memory = self.connection.memory.borrow();
            let written = chain.write(&memory, chain.total_bytes - 1, &[status as u8]);
            written.and_then(|()| ring.push(&memory, head, written_bytes))
        };
        self.spare_chains.push(chain);
        if let Err(fault) = result {
            self.fail_queue(index, fault.into());
        }
    }

    fn interrupt_guest(&mut self) {
        for index in 0..self.queues.len() {
            let result = self.queues[index].interrupt(&self.connection.memory.borrow());
            if let Err(fault) = result {
                self.fail_queue(index, fault.into());
            }
        }
    }

    /// Takes no more requests from a queue until the front end restarts it, as it does when the guest resets the device.
    #[cold]
    fn fail_queue(&mut self, index: usize, Fault(cause): Fault) {
        if self.connection.memory.borrow().has_failed() {
            // The guest is not at fault, and the connection is about to close.
            self.queues[index].has_failed = true;
        } else if self.queues[index].fail() {
            self.common.report(&self.connection, &format!("stopped queue {index} until it is reset"), cause);
        }
    }

    /// Asks the front end to read the configuration space if its size may be outdated, as after a reconnection. QEMU
    /// ignores that while the device is stopped.
    fn announce_size(&mut self) {
        if let Some(channel) = self.channel.as_ref().filter(|_| self.connection.queues.get() > 0) {
            let blocks = Some(self.connection.volume.info().blocks);
            if blocks != self.known_blocks && blocks != self.announced_blocks {
                self.announced_blocks = blocks;
                // If this fails, the front end has closed the channel, or has earlier notices to read.
                let _ = channel.send(&wire::config_change());
            }
        }
    }
}
