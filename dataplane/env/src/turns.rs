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
pub struct Turns(Rc<Shared>);

#[derive(Default)]
struct Shared {
    seats: Cell<u32>,
    /// The two most recent low-queue-depth connections, each with its expiry time. Two are stored so that
    /// each can tell whether there is another.
    steady: Cell<[(u32, Instant); 2]>,
}

/// A connection's membership in its reactor's time slicing.
pub struct Seat {
    turns: Turns,
    number: u32,
    /// Consecutive slices with a low queue depth.
    few: u32,
}

/// The remaining budget of a time slice.
pub struct Turn {
    /// Pending reply bytes above which replies are sent before more is received.
    pub batch_bytes: usize,
    receive_bytes: usize,
    left: usize,
    commands: u32,
}

impl Turns {
    /// Registers a connection.
    #[must_use]
    pub fn join(&self) -> Seat {
        let number = self.0.seats.get().wrapping_add(1);
        self.0.seats.set(number);
        Seat { turns: self.clone(), number, few: 0 }
    }
}

impl Seat {
    /// Starts a time slice for the connection.
    #[must_use]
    pub fn begin(&self, now: Instant) -> Turn {
        let is_other = |(number, until): &(u32, Instant)| *number != self.number && now < *until;
        let length = if self.turns.0.steady.get().iter().any(is_other) { SHORT } else { LONG };
        let SliceLimits { bytes, batch_bytes, receive_bytes } = length;
        Turn { batch_bytes, receive_bytes, left: bytes, commands: 0 }
    }

    /// Ends the time slice and updates the connection's queue depth estimate.
    pub fn end(&mut self, turn: &Turn, now: Instant) {
        if turn.commands == 0 {
            return;
        }
        self.few = if turn.commands <= LOW_DEPTH_COMMANDS_MAX { self.few.saturating_add(1) } else { 0 };
        if self.few >= LOW_DEPTH_SLICES_MIN {
            let [last, before] = self.turns.0.steady.get();
            let other = if last.0 == self.number { before } else { last };
            self.turns.0.steady.set([(self.number, now.plus(RECENT)), other]);
        }
    }
}

impl Turn {
    /// Charges a new command that will transfer `bytes` bytes.
    pub fn command(&mut self, bytes: usize) {
        self.commands += 1;
        self.moved(bytes.max(COST_BYTES_MIN));
    }

    /// Charges `bytes` bytes that were received, sent or copied into place.
    pub fn moved(&mut self, bytes: usize) {
        if bytes > 0 {
            self.left = self.left.saturating_sub(bytes.max(COST_BYTES_MIN));
        }
    }

    /// Charges a completed operation whose reply has `bytes` bytes.
    pub fn ended(&mut self, bytes: usize) {
        self.moved(bytes.max(COST_BYTES_MIN));
    }

    /// Returns true if the budget is used up and the connection should yield.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.left == 0
    }

    /// Returns true if the connection should receive more while `pending_bytes` of replies are unsent.
    #[must_use]
    pub fn takes_more(&self, pending_bytes: usize) -> bool {
        !self.is_over() && pending_bytes <= self.batch_bytes
    }

    /// Truncates the receive buffers to the slice's limit per receive call.
    pub fn fit<'a>(&self, room: &'a mut [IoSliceMut<'_>; 2]) -> [IoSliceMut<'a>; 2] {
        let [first, second] = room;
        let in_first = first.len().min(self.receive_bytes);
        let in_second = second.len().min(self.receive_bytes - in_first);
        [IoSliceMut::new(&mut first[..in_first]), IoSliceMut::new(&mut second[..in_second])]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Instant = Instant(1_000_000_000);

    /// Runs `turns` slices of `commands` 4 KiB commands each.
    fn take(seat: &mut Seat, turns: u32, commands: u32, now: Instant) {
        for _ in 0..turns {
            let mut turn = seat.begin(now);
            (0..commands).for_each(|_| turn.command(4096));
            seat.end(&turn, now);
        }
    }

    /// Returns the budget that a new slice would have, in bytes.
    fn budget(seat: &Seat, now: Instant) -> usize {
        seat.begin(now).left
    }

    #[test]
    fn slices_are_short_while_a_host_runs_at_queue_depth_1() {
        let turns = Turns::default();
        let (mut flood, mut quiet) = (turns.join(), turns.join());
        take(&mut flood, 100, 32, NOW);
        take(&mut quiet, LOW_DEPTH_SLICES_MIN - 1, 1, NOW);
        assert_eq!(budget(&flood, NOW), LONG.bytes, "too few slices to tell");
        take(&mut quiet, 1, 1, NOW);
        assert_eq!((budget(&flood, NOW), budget(&quiet, NOW)), (SHORT.bytes, LONG.bytes));
        // Slices without commands, such as after a socket becomes writable, are ignored.
        take(&mut quiet, 1, 0, NOW);
        take(&mut quiet, 1, 1, NOW.plus(RECENT / 2));
        assert_eq!(budget(&flood, NOW.plus(RECENT)), SHORT.bytes);
        assert_eq!(budget(&flood, NOW.plus(2 * RECENT)), LONG.bytes);
    }

    #[test]
    fn only_low_depth_connections_shorten_the_slices_of_others() {
        let turns = Turns::default();
        let (mut flood, mut one, mut other) = (turns.join(), turns.join(), turns.join());
        take(&mut one, LOW_DEPTH_SLICES_MIN, 1, NOW);
        take(&mut other, LOW_DEPTH_SLICES_MIN, LOW_DEPTH_COMMANDS_MAX, NOW);
        take(&mut one, 1, 1, NOW);
        assert_eq!([&flood, &one, &other].map(|seat| budget(seat, NOW)), [SHORT.bytes; 3]);
        let later = NOW.plus(RECENT);
        take(&mut flood, LOW_DEPTH_SLICES_MIN, 32, later);
        assert_eq!([&flood, &one, &other].map(|seat| budget(seat, later)), [LONG.bytes; 3]);
    }

    #[test]
    fn tiny_transfers_also_use_up_a_slice() {
        let mut turn = Turns::default().join().begin(NOW);
        for _ in 0..LONG.bytes / COST_BYTES_MIN {
            assert!(turn.takes_more(0) && !turn.takes_more(LONG.batch_bytes + 1));
            turn.moved(1);
        }
        assert!(turn.is_over() && !turn.takes_more(0));
    }

    #[test]
    fn receive_buffers_are_truncated_to_the_slice() {
        let (mut first, mut second) = ([0; 20], [0; 20]);
        let fit = |receive_bytes, first: &mut [u8], second: &mut [u8]| {
            let turn = Turn { receive_bytes, ..Turns::default().join().begin(NOW) };
            turn.fit(&mut [IoSliceMut::new(first), IoSliceMut::new(second)]).map(|slice| slice.len())
        };
        assert_eq!(fit(15, &mut first, &mut second), [15, 0]);
        assert_eq!(fit(30, &mut first, &mut second), [20, 10]);
        assert_eq!(fit(usize::MAX, &mut first, &mut second), [20, 20]);
    }
}
