//! Per-reactor I/O counters and latency histograms of a volume.

use std::cell::RefCell;
use std::time::Duration;

use crate::volume::Operation;

/// A volume's host I/O counters since startup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeCounts {
    /// Commands that read.
    pub reads: u64,
    /// Commands that wrote.
    pub writes: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
    /// Flush commands.
    pub flushes: u64,
    /// Commands that deallocated or wrote zeroes.
    pub deallocates: u64,
    /// Commands that failed.
    pub errors: u64,
    /// Latency histogram of reads that returned data.
    pub read_latencies: LatencyHistogram,
    /// Latency histogram of successful writes.
    pub write_latencies: LatencyHistogram,
}

impl VolumeCounts {
    /// Adds the counts of another reactor or protocol.
    pub fn add(&mut self, other: &Self) {
        self.reads += other.reads;
        self.writes += other.writes;
        self.read_bytes += other.read_bytes;
        self.written_bytes += other.written_bytes;
        self.flushes += other.flushes;
        self.deallocates += other.deallocates;
        self.errors += other.errors;
        self.read_latencies.add(&other.read_latencies);
        self.write_latencies.add(&other.write_latencies);
    }
}

/// The live counters of a volume. Latency runs from the arrival of an operation's data until its response is
/// ready: it includes throttling and excludes the network. Its resolution is one reactor loop iteration.
#[derive(Debug, Default)]
pub struct VolumeCounter(RefCell<VolumeCounts>);

impl VolumeCounter {
    /// Counts the start of an operation.
    pub fn record_start(&self, operation: &Operation) {
        let counts = &mut *self.0.borrow_mut();
        match operation {
            Operation::Read { .. } | Operation::Compare { .. } | Operation::Verify { .. } => {
                counts.reads += 1;
            }
            Operation::Write { data, .. }
            | Operation::WriteBatch { data, .. }
            | Operation::CompareAndWrite { data, .. }
            | Operation::CompareAndWritePart { data, .. } => {
                counts.writes += operation.commands();
                counts.written_bytes += data.len() as u64;
            }
            Operation::Copy { .. } | Operation::CopyFrom { .. } => counts.writes += 1,
            Operation::Flush => counts.flushes += 1,
            Operation::WriteZeroes { .. } | Operation::Unmap { .. } => counts.deallocates += 1,
            Operation::Allocation { .. }
            | Operation::Usage
            | Operation::Reserve(_)
            | Operation::ReserveNexus(_)
            | Operation::CheckAccess(_)
            | Operation::Barrier => {}
        }
    }

    /// Records a completed read of `bytes` bytes and its latency.
    pub fn record_read(&self, bytes: u64, latency: Duration) {
        let counts = &mut *self.0.borrow_mut();
        counts.read_bytes += bytes;
        counts.read_latencies.record(latency);
    }

    /// Records the latency of a successful write.
    pub fn record_write(&self, latency: Duration) {
        self.0.borrow_mut().write_latencies.record(latency);
    }

    /// Counts a failed command.
    pub fn record_error(&self) {
        self.0.borrow_mut().errors += 1;
    }

    /// Returns the current counts.
    #[must_use]
    pub fn get(&self) -> VolumeCounts {
        self.0.borrow().clone()
    }
}

/// The number of histogram buckets: 2 per power of two, up to 50 s.
const BUCKETS: usize = 52;

/// A latency histogram with exclusive upper bucket bounds of 2, 3, 4, 6, 8, 12 us and so on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LatencyHistogram {
    counts: [u64; BUCKETS],
    total_us: u64,
}

impl Default for LatencyHistogram {
    fn default() -> Self {
        Self { counts: [0; BUCKETS], total_us: 0 }
    }
}

impl LatencyHistogram {
    /// Records one sample.
    pub fn record(&mut self, latency: Duration) {
        let us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX).max(1);
        self.total_us = self.total_us.saturating_add(us);
        let exponent = us.ilog2() as usize;
        // Lower or upper half of this power of two.
        let half = if exponent == 0 { 1 } else { (us >> (exponent - 1)) & 1 };
        self.counts[(2 * exponent + half as usize - 1).min(BUCKETS - 1)] += 1;
    }

    /// Merges another histogram into this one.
    pub fn add(&mut self, other: &Self) {
        self.counts.iter_mut().zip(other.counts).for_each(|(sum, count)| *sum += count);
        self.total_us = self.total_us.saturating_add(other.total_us);
    }

    /// Returns the sum of all samples in microseconds. Each sample counts as at least 1 us.
    #[must_use]
    pub const fn total_us(&self) -> u64 {
        self.total_us
    }

    /// Returns the upper bound in microseconds and the count of each non-empty bucket, ascending. The last
    /// bucket also counts all samples above its bound.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> {
        let bound = |at: usize| (2 + at as u64 % 2) << (at / 2);
        let non_empty = self.counts.iter().enumerate().filter(|(_, count)| **count > 0);
        non_empty.map(move |(at, &count)| (bound(at), count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_land_in_the_right_bucket() {
        for (us, bound) in
            [(0, 2), (1, 2), (2, 3), (3, 4), (4, 6), (5, 6), (6, 8), (7, 8), (8, 12), (1000, 1024)]
        {
            let mut latencies = LatencyHistogram::default();
            latencies.record(Duration::from_micros(us));
            assert_eq!(latencies.iter().collect::<Vec<_>>(), [(bound, 1)], "{us} us");
        }
        let mut all = LatencyHistogram::default();
        for us in 0..100_000 {
            all.record(Duration::from_micros(us));
        }
        let mut below = 0;
        for (bound, count) in all.iter().filter(|(bound, _)| *bound < 100_000) {
            below += count;
            assert_eq!(below, bound);
        }
        all.record(Duration::from_secs(100_000));
        assert_eq!(all.iter().map(|(_, count)| count).sum::<u64>(), 100_001);
    }
}
