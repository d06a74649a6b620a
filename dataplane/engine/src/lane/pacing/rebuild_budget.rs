//! The share of each device, and of the network, that the copies of a node may use together. Those are the pulls that the
//! node executes for any owner, and the copies that it makes as an owner.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};
use std::time::Duration;

use ashlar_env::buf::MAX_BYTES;
use ashlar_env::{Clock, Instant};
use uuid::Uuid;

use super::pace::Pace;
use crate::chunks::RepairRank;

/// The size of a paced I/O, in bytes. A host's I/O may have to wait for one.
const PIECE_BYTES: usize = 256 << 10;

/// The pieces in flight on a device that has no other work. With one, the device would be idle during each round trip.
const PIECE_DEPTH: u32 = 2;

/// The number of chunks that a node copies at a time, for each of its devices. Some wait for the same device.
const STREAMS_PER_DEVICE: usize = 3;

/// The bounds of that number for the whole node. Each stream holds 2 pieces in memory, or a whole shard.
const STREAMS_MIN: usize = 8;
const STREAMS_MAX: usize = 64;

/// The number of streams for each lane that is being rebuilt.
const STREAMS_PER_LANE: usize = 2;

/// The copies that take turns, most urgent first. A copy enters these queues only in this order, so the waits form no cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Queue {
    /// The copies that the lanes of this node have in flight to one node.
    Target {
        node: u64,
        /// The number of devices of that node.
        devices: usize,
    },
    /// The work for which this node holds a whole segment or shard, as the owner of its lane.
    Owner,
    /// The copies whose pieces pass through this node.
    Stream,
}

/// The direction of an I/O. Reads and writes of a device are paced separately, because their latencies differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Direction {
    Read,
    Write,
}

/// The limits of a node's copies. Clones share them, also across reactors. The default limits nothing.
///
/// Each device gets about one I/O at a time, and fewer while it is slow to respond. The throughput therefore grows with
/// the number of devices, and yields to the hosts and to the rebuilds of other nodes.
#[derive(Clone, Debug, Default)]
pub struct RebuildBudget(Option<Arc<Mutex<Limits>>>);

#[derive(Debug, Default)]
struct Limits {
    bytes_per_second: u64,
    bandwidth: Turns,
    activity: u64,
    /// The number of streams of the node.
    streams: usize,
    queues: BTreeMap<Queue, Admission>,
    last_ticket: u64,
    devices: BTreeMap<(Option<Uuid>, Direction), Device>,
}

/// The copies of one [`Queue`].
#[derive(Debug, Default)]
struct Admission {
    running: usize,
    /// By rank, and then by the order of arrival.
    waiting: BTreeMap<(RepairRank, u64), Waker>,
}

/// A place in a [`Queue`], and then the right to run. Dropping it lets the next copy run.
pub(crate) struct Permit<'a> {
    budget: &'a RebuildBudget,
    queue: Queue,
    ticket: (RepairRank, u64),
    is_running: bool,
}

impl Permit<'_> {
    /// Lets the copy run if it is the first in its queue and the queue has room. Otherwise registers `waker`.
    fn try_run(&mut self, waker: &Waker) -> bool {
        let admit = |limits: &mut Limits| {
            let streams = limits.streams_of(self.queue);
            let admission = limits.queues.entry(self.queue).or_default();
            admission.waiting.remove(&self.ticket);
            let is_first = admission.waiting.keys().next().is_none_or(|first| *first > self.ticket);
            if !is_first || admission.running >= streams {
                admission.waiting.insert(self.ticket, waker.clone());
                return None;
            }
            admission.running += 1;
            Some(admission.waiting.values().next().filter(|_| admission.running < streams).cloned())
        };
        let Some(next) = self.budget.with(admit).unwrap_or(Some(None)) else { return false };
        next.into_iter().for_each(Waker::wake);
        self.is_running = true;
        true
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let leave = |limits: &mut Limits| {
            let admission = limits.queues.get_mut(&self.queue)?;
            admission.running -= usize::from(self.is_running);
            admission.waiting.remove(&self.ticket);
            admission.waiting.values().next().cloned()
        };
        self.budget.with(leave).flatten().into_iter().for_each(Waker::wake);
    }
}

impl Limits {
    fn streams_of(&self, queue: Queue) -> usize {
        match queue {
            Queue::Target { devices, .. } => RebuildBudget::streams_for(devices),
            Queue::Owner | Queue::Stream => self.streams,
        }
    }
}

#[derive(Debug, Default)]
struct Device {
    pace: Pace,
    /// The moving average of the intervals that `pace` has returned.
    interval: Duration,
    turns: Turns,
}

/// The time up to which a resource has been granted. Callers are served in order, and idle time is not saved up.
#[derive(Debug, Default)]
struct Turns(Instant);

impl Turns {
    /// Returns the start of a turn of `length`.
    fn take(&mut self, now: Instant, length: Duration) -> Instant {
        let start = self.0.max(now);
        self.0 = start.plus(length);
        start
    }
}

impl RebuildBudget {
    /// Creates a budget that reads at most `bytes_per_second`, unless that is 0.
    #[must_use]
    pub fn new(bytes_per_second: u64) -> Self {
        Self(Some(Arc::new(Mutex::new(Limits {
            bytes_per_second,
            streams: STREAMS_MIN,
            ..Limits::default()
        }))))
    }

    /// Changes the bandwidth, also for the rebuilds that are running; 0 means unlimited.
    pub fn set_rate(&self, bytes_per_second: u64) {
        self.with(|limits| limits.bytes_per_second = bytes_per_second);
    }

    /// Sets the number of the node's devices, which determines how many chunks it copies at a time.
    pub fn set_devices(&self, count: usize) {
        self.with(|limits| limits.streams = Self::streams_for(count));
    }

    /// Returns the number of chunks that a node with `devices` copies at a time.
    #[must_use]
    pub fn streams_for(devices: usize) -> usize {
        (devices * STREAMS_PER_DEVICE).clamp(STREAMS_MIN, STREAMS_MAX)
    }

    /// Returns the number of lanes that may be rebuilt at a time.
    #[must_use]
    pub fn lanes_max(&self) -> usize {
        self.with(|limits| limits.streams).unwrap_or(STREAMS_MIN) / STREAMS_PER_LANE
    }

    /// Returns a number that increases for as long as a lane of this node copies, or waits for more urgent copies. Both end by
    /// themselves.
    #[must_use]
    pub fn activity(&self) -> u64 {
        self.with(|limits| limits.activity).unwrap_or(0)
    }

    /// Increases [`Self::activity`].
    pub(crate) fn note_activity(&self) {
        self.with(|limits| limits.activity += 1);
    }

    /// Returns the number of copies that run at a time in `queue`. Without limits, that number applies to each lane.
    pub(crate) fn streams_of(&self, queue: Queue) -> usize {
        self.with(|limits| limits.streams_of(queue)).unwrap_or(STREAMS_MIN / 2)
    }

    /// Waits until a copy of `rank` may run in `queue`.
    pub(crate) async fn admit(&self, queue: Queue, rank: RepairRank) -> Permit<'_> {
        let take_ticket = |limits: &mut Limits| {
            limits.last_ticket += 1;
            limits.last_ticket
        };
        let ticket = (rank, self.with(take_ticket).unwrap_or(0));
        let mut permit = Permit { budget: self, queue, ticket, is_running: false };
        poll_fn(|cx| if permit.try_run(cx.waker()) { Poll::Ready(()) } else { Poll::Pending }).await;
        permit
    }

    /// Returns the maximum size of one I/O, in bytes.
    pub(crate) const fn piece_bytes(&self) -> usize {
        if self.0.is_some() { PIECE_BYTES } else { MAX_BYTES }
    }

    /// Waits until the bandwidth allows the caller to copy `bytes`.
    pub(crate) async fn acquire(&self, clock: &impl Clock, bytes: u32) {
        let take = |limits: &mut Limits| {
            let nanos = (u64::from(bytes) * 1_000_000_000).checked_div(limits.bytes_per_second)?;
            Some(limits.bandwidth.take(clock.now(), Duration::from_nanos(nanos)))
        };
        wait_until(clock, self.with(take).flatten()).await;
    }

    /// Runs `io`, which transfers `bytes` and must not have started yet, when `device` has its next turn.
    pub(crate) async fn paced<T>(
        &self,
        clock: &impl Clock,
        (device, direction): (Option<Uuid>, Direction),
        bytes: usize,
        io: impl Future<Output = T>,
    ) -> T {
        let take = |limits: &mut Limits| {
            let device = limits.devices.entry((device, direction)).or_default();
            device.turns.take(clock.now(), device.interval)
        };
        wait_until(clock, self.with(take)).await;
        let began = clock.now();
        let output = io.await;
        self.with(|limits| {
            let device = limits.devices.entry((device, direction)).or_default();
            device.interval = (device.interval * 3
                + device.pace.interval(bytes, clock.now().since(began), PIECE_DEPTH))
                / 4;
        });
        output
    }

    fn with<T>(&self, access: impl FnOnce(&mut Limits) -> T) -> Option<T> {
        Some(access(&mut self.0.as_ref()?.lock().expect("no panic while held")))
    }
}

async fn wait_until(clock: &impl Clock, start: Option<Instant>) {
    if let Some(start) = start.filter(|start| *start > clock.now()) {
        clock.sleep_until(start).await;
    }
}

#[cfg(test)]
mod tests {
    use std::task::Context;

    use super::*;

    #[test]
    fn the_most_urgent_copy_takes_the_place_of_one_that_has_ended() {
        let (budget, cx) = (RebuildBudget::new(0), &mut Context::from_waker(Waker::noop()));
        let admit = |queue, rank| Box::pin(budget.admit(queue, RepairRank::of(rank)));
        let mut running: Vec<_> =
            (0..STREAMS_MIN).map(|_| admit(Queue::Stream, 4).as_mut().poll(cx)).collect();
        assert!(running.iter().all(Poll::is_ready) && admit(Queue::Owner, 4).as_mut().poll(cx).is_ready());
        let mut waiting = Vec::from([4, 2, 1, 2, 0].map(|rank| admit(Queue::Stream, rank)));
        assert!(waiting.iter_mut().all(|copy| copy.as_mut().poll(cx).is_pending()));
        // The most urgent one is cancelled.
        waiting.pop();
        for next in [2, 1, 1, 0] {
            drop(running.remove(0));
            let mut others = waiting.iter_mut().enumerate().filter(|(at, _)| *at != next);
            assert!(others.all(|(_, copy)| copy.as_mut().poll(cx).is_pending()));
            running.push(waiting.remove(next).as_mut().poll(cx));
            assert!(running.iter().all(Poll::is_ready));
        }
    }
}
