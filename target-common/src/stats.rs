//! The I/O counters of one target on one reactor.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_env::counts::{LatencyHistogram, VolumeCounter, VolumeCounts};
use ashlar_env::units::VolumeId;

/// Totals since startup. The reactor updates them once per time slice; the metrics exporter reads them.
#[derive(Debug, Default)]
pub struct IoStats {
    reads: AtomicU64,
    writes: AtomicU64,
    others: AtomicU64,
    read_bytes: AtomicU64,
    written_bytes: AtomicU64,
    failed: AtomicU64,
    connections: AtomicU64,
    refused: AtomicU64,
    violations: AtomicU64,
    logins: AtomicU64,
    refused_logins: AtomicU64,
    received_pdus: AtomicU64,
    sent_pdus: AtomicU64,
    tls_handshakes: AtomicU64,
    tls_handshake_failures: AtomicU64,
}

/// A snapshot of the counters, or the counts of one batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IoCounts {
    /// Read commands completed.
    pub reads: u64,
    /// Write commands completed.
    pub writes: u64,
    /// Other commands completed, excluding NVMe admin and Fabrics commands.
    pub others: u64,
    /// Bytes sent to hosts by reads.
    pub read_bytes: u64,
    /// Bytes received from hosts by writes.
    pub written_bytes: u64,
    /// Commands, among those counted above, that completed with an error status.
    pub failed: u64,
    /// Connections accepted.
    pub connections: u64,
    /// Connections refused by a limit.
    pub refused: u64,
    /// Connections and queues that were stopped for violating the protocol (vhost-user-blk only).
    pub violations: u64,
    /// Successful logins, for discovery or normal sessions (iSCSI only).
    pub logins: u64,
    /// iSCSI logins refused, or NVMe authentications that failed.
    pub refused_logins: u64,
    /// PDUs received (iSCSI only).
    pub received_pdus: u64,
    /// PDUs sent (iSCSI only).
    pub sent_pdus: u64,
    /// TLS handshakes completed (NVMe only).
    pub tls_handshakes: u64,
    /// TLS handshakes that were refused or not completed (NVMe only).
    pub tls_handshake_failures: u64,
}

#[inline]
fn add(counter: &AtomicU64, n: u64) {
    if n > 0 {
        counter.fetch_add(n, Ordering::Relaxed);
    }
}

impl IoStats {
    /// Adds the counts of a batch.
    #[inline]
    pub fn add(&self, batch: &IoCounts) {
        add(&self.reads, batch.reads);
        add(&self.writes, batch.writes);
        add(&self.others, batch.others);
        add(&self.read_bytes, batch.read_bytes);
        add(&self.written_bytes, batch.written_bytes);
        add(&self.failed, batch.failed);
        add(&self.connections, batch.connections);
        add(&self.refused, batch.refused);
        add(&self.violations, batch.violations);
        add(&self.logins, batch.logins);
        add(&self.refused_logins, batch.refused_logins);
        add(&self.received_pdus, batch.received_pdus);
        add(&self.sent_pdus, batch.sent_pdus);
        add(&self.tls_handshakes, batch.tls_handshakes);
        add(&self.tls_handshake_failures, batch.tls_handshake_failures);
    }

    /// Returns the current values of the counters.
    #[must_use]
    pub fn snapshot(&self) -> IoCounts {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        IoCounts {
            reads: get(&self.reads),
            writes: get(&self.writes),
            others: get(&self.others),
            read_bytes: get(&self.read_bytes),
            written_bytes: get(&self.written_bytes),
            failed: get(&self.failed),
            connections: get(&self.connections),
            refused: get(&self.refused),
            violations: get(&self.violations),
            logins: get(&self.logins),
            refused_logins: get(&self.refused_logins),
            received_pdus: get(&self.received_pdus),
            sent_pdus: get(&self.sent_pdus),
            tls_handshakes: get(&self.tls_handshakes),
            tls_handshake_failures: get(&self.tls_handshake_failures),
        }
    }
}

/// The number of volumes that one call of [`VolumeStats::take_completed`] visits.
const SLICE_VOLUMES: usize = 128;

/// The successful reads and writes of a volume, in that order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Completed {
    /// The number of commands.
    pub commands: [u64; 2],
    /// The bytes transferred.
    pub bytes: [u64; 2],
    /// The sum of the latencies, in microseconds.
    pub latency_us: [u64; 2],
}

impl Completed {
    fn of(counts: &VolumeCounts) -> Self {
        let latencies = [&counts.read_latencies, &counts.write_latencies];
        Self {
            commands: latencies.map(|histogram| histogram.iter().map(|(_, count)| count).sum()),
            bytes: [counts.read_bytes, counts.written_bytes],
            latency_us: latencies.map(LatencyHistogram::total_us),
        }
    }

    fn since(self, before: Self) -> Self {
        let minus = |now: [u64; 2], before: [u64; 2]| [now[0] - before[0], now[1] - before[1]];
        Self {
            commands: minus(self.commands, before.commands),
            bytes: minus(self.bytes, before.bytes),
            latency_us: minus(self.latency_us, before.latency_us),
        }
    }
}

/// The result of [`VolumeStats::take_completed`].
#[derive(Debug, Default)]
pub struct CompletedSlice {
    /// The volumes that have had I/O.
    pub volumes: Vec<(VolumeId, Completed)>,
    /// The argument of the next call, or `None` after the last volume.
    pub next_after: Option<VolumeId>,
}

#[derive(Default)]
struct VolumeEntry {
    counter: Rc<VolumeCounter>,
    /// The part of the counts that [`VolumeStats::take_completed`] has returned.
    taken: Completed,
}

/// The per-volume counters. A detached volume retains its counters, which continue when it is attached again.
#[derive(Default)]
pub struct VolumeStats(RefCell<BTreeMap<VolumeId, VolumeEntry>>);

impl VolumeStats {
    /// Returns the counters of `volume`, creating them on first use.
    #[must_use]
    pub fn counter(&self, volume: VolumeId) -> Rc<VolumeCounter> {
        ashlar_env::spawn::count_visit();
        Rc::clone(&self.0.borrow_mut().entry(volume).or_default().counter)
    }

    /// Returns the current values for all volumes.
    #[must_use]
    pub fn snapshot(&self) -> Vec<(VolumeId, VolumeCounts)> {
        self.0.borrow().iter().map(|(&id, entry)| (id, entry.counter.get())).collect()
    }

    /// Visits a bounded number of the volumes that follow `after`, and returns their I/O since their last visit.
    pub fn take_completed(&self, after: Option<VolumeId>) -> CompletedSlice {
        let mut entries = self.0.borrow_mut();
        let mut slice = CompletedSlice::default();
        let rest = entries.range_mut((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        for (count, (&id, entry)) in (1..=SLICE_VOLUMES).zip(rest) {
            let now = Completed::of(&entry.counter.get());
            if now != entry.taken {
                slice.volumes.push((id, now.since(std::mem::replace(&mut entry.taken, now))));
            }
            slice.next_after = (count == SLICE_VOLUMES).then_some(id);
        }
        slice
    }

    /// Drops the counters of a deleted volume.
    pub fn remove(&self, volume: VolumeId) {
        self.0.borrow_mut().remove(&volume);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn completed_commands_are_taken_once_and_in_slices() {
        let stats = VolumeStats::default();
        let id = |number: usize| VolumeId(format!("{number:032x}").parse().unwrap());
        let counters: Vec<_> = (0..=SLICE_VOLUMES).map(|number| stats.counter(id(number))).collect();
        let read = Completed { commands: [1, 0], bytes: [512, 0], latency_us: [7, 0] };
        for _ in 0..2 {
            for number in [3, SLICE_VOLUMES] {
                counters[number].record_read(512, Duration::from_micros(7));
            }
            let first = stats.take_completed(None);
            let second = stats.take_completed(first.next_after);
            assert_eq!(
                (first.volumes, second.volumes),
                (vec![(id(3), read)], vec![(id(SLICE_VOLUMES), read)])
            );
            assert_eq!(second.next_after, None);
        }
        assert!(stats.take_completed(None).volumes.is_empty());
    }
}
