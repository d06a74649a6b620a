//! What hosts did to a volume through one reactor, and how long it took.

use std::cell::RefCell;
use std::time::Duration;

use crate::volume::Operation;

/// What hosts did to a volume since the start.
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
    /// Reads that brought data, by how long they took.
    pub read_latencies: Latencies,
    /// Writes that succeeded, by how long they took.
    pub write_latencies: Latencies,
}

impl VolumeCounts {
    /// Adds what was done through another reactor, or by another protocol.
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

/// The counts of a volume while hosts use it. An operation takes from the moment its data are here until its answer can be
/// sent: limits are in it, the network is not. Times are those of a reactor's turns.
#[derive(Debug, Default)]
pub struct VolumeCounter(RefCell<VolumeCounts>);

impl VolumeCounter {
    /// An operation begins.
    pub fn begun(&self, operation: &Operation) {
        let counts = &mut *self.0.borrow_mut();
        match operation {
            Operation::Read { .. } | Operation::Compare { .. } | Operation::Verify { .. } => {
                counts.reads += 1;
            }
            Operation::Write { data, .. }
            | Operation::CompareAndWrite { data, .. }
            | Operation::CompareAndWriteWith { data, .. } => {
                counts.writes += 1;
                counts.written_bytes += data.len() as u64;
            }
            Operation::Copy { .. } | Operation::CopyFrom { .. } => counts.writes += 1,
            Operation::Flush => counts.flushes += 1,
            Operation::WriteZeroes { .. } | Operation::Unmap { .. } => counts.deallocates += 1,
            Operation::Allocation { .. }
            | Operation::Usage
            | Operation::Reserve(_)
            | Operation::ReserveNexus(_)
            | Operation::Permit(_)
            | Operation::Settle => {}
        }
    }

    /// A read brought so many bytes.
    pub fn read(&self, bytes: u64, took: Duration) {
        let counts = &mut *self.0.borrow_mut();
        counts.read_bytes += bytes;
        counts.read_latencies.note(took);
    }

    /// A write succeeded.
    pub fn wrote(&self, took: Duration) {
        self.0.borrow_mut().write_latencies.note(took);
    }

    /// A command failed.
    pub fn failed(&self) {
        self.0.borrow_mut().errors += 1;
    }

    /// The counts now.
    #[must_use]
    pub fn get(&self) -> VolumeCounts {
        self.0.borrow().clone()
    }
}

/// Two for each doubling, up to 50 s.
const BOUNDS: usize = 52;

/// Operations by how long they took: how many took less than 2, 3, 4, 6, 8, 12 us and so on, and not less than the bound
/// before.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Latencies {
    counts: [u64; BOUNDS],
    total_us: u64,
}

impl Default for Latencies {
    fn default() -> Self {
        Self { counts: [0; BOUNDS], total_us: 0 }
    }
}

impl Latencies {
    /// Counts one.
    pub fn note(&mut self, took: Duration) {
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX).max(1);
        self.total_us = self.total_us.saturating_add(us);
        let doublings = us.ilog2() as usize;
        // Which half of it.
        let half = if doublings == 0 { 1 } else { (us >> (doublings - 1)) & 1 };
        self.counts[(2 * doublings + half as usize - 1).min(BOUNDS - 1)] += 1;
    }

    /// Adds others.
    pub fn add(&mut self, other: &Self) {
        self.counts.iter_mut().zip(other.counts).for_each(|(sum, count)| *sum += count);
        self.total_us = self.total_us.saturating_add(other.total_us);
    }

    /// What they took together, in microseconds; each counts for one at least.
    #[must_use]
    pub const fn total_us(&self) -> u64 {
        self.total_us
    }

    /// The bounds, in microseconds, below which there are any, and how many; ascending. The last one's bound is none: it has
    /// all that took longer.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> {
        let bound = |at: usize| (2 + at as u64 % 2) << (at / 2);
        let some = self.counts.iter().enumerate().filter(|(_, count)| **count > 0);
        some.map(move |(at, &count)| (bound(at), count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_took_less_than_a_bound_is_counted_there() {
        for (us, bound) in
            [(0, 2), (1, 2), (2, 3), (3, 4), (4, 6), (5, 6), (6, 8), (7, 8), (8, 12), (1000, 1024)]
        {
            let mut latencies = Latencies::default();
            latencies.note(Duration::from_micros(us));
            assert_eq!(latencies.iter().collect::<Vec<_>>(), [(bound, 1)], "{us} us");
        }
        let mut all = Latencies::default();
        for us in 0..100_000 {
            all.note(Duration::from_micros(us));
        }
        let mut below = 0;
        for (bound, count) in all.iter().filter(|(bound, _)| *bound < 100_000) {
            below += count;
            assert_eq!(below, bound);
        }
        all.note(Duration::from_secs(100_000));
        assert_eq!(all.iter().map(|(_, count)| count).sum::<u64>(), 100_001);
    }
}
