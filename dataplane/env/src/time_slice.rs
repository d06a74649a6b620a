//! Time slices: how much work a connection does before it yields to the others on its reactor.
//!
//! Long slices are the most efficient: each system call sends more, and the reactor polls less often. But
//! every command of a host at queue depth 1 waits for the rest of another connection's slice. Slices are
//! therefore short while such a host is active, and long otherwise.

use std::cell::Cell;
use std::io::IoSliceMut;
use std::rc::Rc;
use std::time::Duration;

use crate::clock::Instant;

/// The default slice. Replies are sent in batches, so that the host works in parallel and buffers are reused
/// while still in the CPU cache. For 4 KiB reads from memory over loopback at queue depth 128, this is 1.2x
/// as fast as sending all replies at once.
const LONG: SliceLimits = SliceLimits { bytes: 512 << 10, batch_bytes: 96 << 10, receive_bytes: usize::MAX };
/// The slice while another connection has a low queue depth: about 20 us of 4 KiB I/O.
const SHORT: SliceLimits = SliceLimits { bytes: 32 << 10, batch_bytes: 32 << 10, receive_bytes: 32 << 10 };
/// Minimum cost of one step, in bytes.
const COST_BYTES_MIN: usize = 4096;
/// A slice with at most this many commands indicates a low queue depth.
const LOW_DEPTH_COMMANDS_MAX: u32 = 2;
/// Consecutive such slices after which a connection counts as having a low queue depth.
const LOW_DEPTH_SLICES_MIN: u32 = 16;
/// How long other connections keep their slices short after that connection's last slice.
const RECENT: Duration = Duration::from_millis(100);

#[derive(Clone, Copy)]
struct SliceLimits {
    /// Budget of bytes received, sent and copied into place.
    bytes: usize,
    /// Pending reply bytes above which replies are sent before more is received.
    batch_bytes: usize,
    /// Maximum bytes per receive call.
    receive_bytes: usize,
}

/// The time slice state of one reactor. Clones refer to the same state.
#[derive(Clone, Default)]
pub struct TimeSlicer(Rc<Shared>);

#[derive(Default)]
struct Shared {
    registered: Cell<u32>,
    /// The two most recent low-queue-depth connections, each with its expiry time. Two are stored so that
    /// each can tell whether there is another.
    low_depth: Cell<[(u32, Instant); 2]>,
}

/// A connection's membership in its reactor's time slicing.
pub struct SliceHandle {
    slicer: TimeSlicer,
    number: u32,
    /// Consecutive slices with a low queue depth.
    low_depth_slices: u32,
}

/// The remaining budget of a time slice.
pub struct TimeSlice {
    /// Pending reply bytes above which replies are sent before more is received.
    pub batch_bytes: usize,
    receive_bytes: usize,
    remaining_bytes: usize,
    commands: u32,
}

impl TimeSlicer {
    /// Registers a connection.
    #[must_use]
    pub fn register(&self) -> SliceHandle {
        let number = self.0.registered.get().wrapping_add(1);
        self.0.registered.set(number);
        SliceHandle { slicer: self.clone(), number, low_depth_slices: 0 }
    }
}

impl SliceHandle {
    /// Starts a time slice for the connection.
    #[must_use]
    pub fn begin(&self, now: Instant) -> TimeSlice {
        let is_other = |(number, until): &(u32, Instant)| *number != self.number && now < *until;
        let length = if self.slicer.0.low_depth.get().iter().any(is_other) { SHORT } else { LONG };
        let SliceLimits { bytes, batch_bytes, receive_bytes } = length;
        TimeSlice { batch_bytes, receive_bytes, remaining_bytes: bytes, commands: 0 }
    }

    /// Ends the time slice and updates the connection's queue depth estimate.
    pub fn end(&mut self, slice: &TimeSlice, now: Instant) {
        if slice.commands == 0 {
            return;
        }
        self.low_depth_slices = if slice.commands <= LOW_DEPTH_COMMANDS_MAX {
            self.low_depth_slices.saturating_add(1)
        } else {
            0
        };
        if self.low_depth_slices >= LOW_DEPTH_SLICES_MIN {
            let [last, before] = self.slicer.0.low_depth.get();
            let other = if last.0 == self.number { before } else { last };
            self.slicer.0.low_depth.set([(self.number, now.plus(RECENT)), other]);
        }
    }
}

impl TimeSlice {
    /// Charges a new command that will transfer `bytes` bytes.
    pub fn charge_command(&mut self, bytes: usize) {
        self.commands += 1;
        self.charge_transfer(bytes.max(COST_BYTES_MIN));
    }

    /// Charges `bytes` bytes that were received, sent or copied into place.
    pub fn charge_transfer(&mut self, bytes: usize) {
        if bytes > 0 {
            self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes.max(COST_BYTES_MIN));
        }
    }

    /// Charges a completed operation whose reply has `bytes` bytes.
    pub fn charge_completion(&mut self, bytes: usize) {
        self.charge_transfer(bytes.max(COST_BYTES_MIN));
    }

    /// Returns true if the budget is used up and the connection should yield.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.remaining_bytes == 0
    }

    /// Returns true if the connection should receive more while `pending_bytes` of replies are unsent.
    #[must_use]
    pub fn may_receive(&self, pending_bytes: usize) -> bool {
        !self.is_exhausted() && pending_bytes <= self.batch_bytes
    }

    /// Truncates the receive buffers to the slice's limit per receive call.
    pub fn limit_receive<'a>(&self, bufs: &'a mut [IoSliceMut<'_>; 2]) -> [IoSliceMut<'a>; 2] {
        let [first, second] = bufs;
        let in_first = first.len().min(self.receive_bytes);
        let in_second = second.len().min(self.receive_bytes - in_first);
        [IoSliceMut::new(&mut first[..in_first]), IoSliceMut::new(&mut second[..in_second])]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Instant = Instant(1_000_000_000);

    /// Runs `count` slices of `commands` 4 KiB commands each.
    fn run_slices(handle: &mut SliceHandle, count: u32, commands: u32, now: Instant) {
        for _ in 0..count {
            let mut slice = handle.begin(now);
            (0..commands).for_each(|_| slice.charge_command(4096));
            handle.end(&slice, now);
        }
    }

    /// Returns the budget that a new slice would have, in bytes.
    fn budget(handle: &SliceHandle, now: Instant) -> usize {
        handle.begin(now).remaining_bytes
    }

    #[test]
    fn slices_are_short_while_a_host_runs_at_queue_depth_1() {
        let slicer = TimeSlicer::default();
        let (mut busy, mut light) = (slicer.register(), slicer.register());
        run_slices(&mut busy, 100, 32, NOW);
        run_slices(&mut light, LOW_DEPTH_SLICES_MIN - 1, 1, NOW);
        assert_eq!(budget(&busy, NOW), LONG.bytes, "too few slices to tell");
        run_slices(&mut light, 1, 1, NOW);
        assert_eq!((budget(&busy, NOW), budget(&light, NOW)), (SHORT.bytes, LONG.bytes));
        // Slices without commands, such as after a socket becomes writable, are ignored.
        run_slices(&mut light, 1, 0, NOW);
        run_slices(&mut light, 1, 1, NOW.plus(RECENT / 2));
        assert_eq!(budget(&busy, NOW.plus(RECENT)), SHORT.bytes);
        assert_eq!(budget(&busy, NOW.plus(2 * RECENT)), LONG.bytes);
    }

    #[test]
    fn only_low_depth_connections_shorten_the_slices_of_others() {
        let slicer = TimeSlicer::default();
        let (mut busy, mut one, mut other) = (slicer.register(), slicer.register(), slicer.register());
        run_slices(&mut one, LOW_DEPTH_SLICES_MIN, 1, NOW);
        run_slices(&mut other, LOW_DEPTH_SLICES_MIN, LOW_DEPTH_COMMANDS_MAX, NOW);
        run_slices(&mut one, 1, 1, NOW);
        assert_eq!([&busy, &one, &other].map(|handle| budget(handle, NOW)), [SHORT.bytes; 3]);
        let later = NOW.plus(RECENT);
        run_slices(&mut busy, LOW_DEPTH_SLICES_MIN, 32, later);
        assert_eq!([&busy, &one, &other].map(|handle| budget(handle, later)), [LONG.bytes; 3]);
    }

    #[test]
    fn tiny_transfers_also_use_up_a_slice() {
        let mut slice = TimeSlicer::default().register().begin(NOW);
        for _ in 0..LONG.bytes / COST_BYTES_MIN {
            assert!(slice.may_receive(0) && !slice.may_receive(LONG.batch_bytes + 1));
            slice.charge_transfer(1);
        }
        assert!(slice.is_exhausted() && !slice.may_receive(0));
    }

    #[test]
    fn receive_buffers_are_truncated_to_the_slice() {
        let (mut first, mut second) = ([0; 20], [0; 20]);
        let fit = |receive_bytes, first: &mut [u8], second: &mut [u8]| {
            let slice = TimeSlice { receive_bytes, ..TimeSlicer::default().register().begin(NOW) };
            slice.limit_receive(&mut [IoSliceMut::new(first), IoSliceMut::new(second)]).map(|buf| buf.len())
        };
        assert_eq!(fit(15, &mut first, &mut second), [15, 0]);
        assert_eq!(fit(30, &mut first, &mut second), [20, 10]);
        assert_eq!(fit(usize::MAX, &mut first, &mut second), [20, 20]);
    }
}
