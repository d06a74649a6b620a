//! The share of each device, and of the network, that the rebuilds of a node may use together.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ashlar_env::buf::MAX_BYTES;
use ashlar_env::{Clock, Instant};
use uuid::Uuid;

use super::pace::Pace;

/// The size of a paced I/O, in bytes. A host's I/O may have to wait for one.
const PIECE_BYTES: usize = 256 << 10;

/// The number of chunks that a node copies at a time, for each of its devices. Some wait for the same device.
const STREAMS_PER_DEVICE: usize = 3;

/// The bounds of that number for the whole node. Each stream holds 2 pieces in memory, or a whole shard.
const STREAMS_MIN: usize = 8;
pub(crate) const STREAMS_MAX: usize = 64;

/// The fewest streams of a running lane.
const LANE_STREAMS_MIN: usize = 2;

/// The direction of an I/O. Reads and writes of a device are paced separately, because their latencies differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Direction {
    Read,
    Write,
}

/// The limits of a node's rebuilds. Clones share them, also across reactors. The default limits nothing.
///
/// Each device gets about one I/O at a time, and fewer while it is slow to respond. The throughput therefore grows with
/// the number of devices, and yields to the hosts and to the rebuilds of other nodes.
#[derive(Clone, Debug, Default)]
pub struct RebuildBudget(Option<Arc<Mutex<Limits>>>);

#[derive(Debug, Default)]
struct Limits {
    bytes_per_second: u64,
    bandwidth: Turns,
    granted_bytes: u64,
    /// The number of streams of the node, and the number of lanes that share them.
    streams: usize,
    lanes: usize,
    devices: BTreeMap<(Option<Uuid>, Direction), Device>,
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
        self.with(|limits| limits.streams).unwrap_or(STREAMS_MIN) / LANE_STREAMS_MIN
    }

    /// Sets the number of lanes that are being rebuilt.
    pub fn set_lanes(&self, count: usize) {
        self.with(|limits| limits.lanes = count);
    }

    /// Returns the bytes that have been granted so far.
    #[must_use]
    pub fn granted_bytes(&self) -> u64 {
        self.with(|limits| limits.granted_bytes).unwrap_or(0)
    }

    /// Returns the number of chunks that one lane may copy at a time.
    pub(crate) fn lane_streams(&self) -> usize {
        let share = self.with(|limits| limits.streams / limits.lanes.max(1));
        share.unwrap_or(STREAMS_MIN / 2).max(LANE_STREAMS_MIN)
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
        self.with(|limits| limits.granted_bytes += u64::from(bytes));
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
            device.interval =
                (device.interval * 3 + device.pace.interval(bytes, clock.now().since(began))) / 4;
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
