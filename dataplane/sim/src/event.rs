//! The event log: a running hash of every scheduling decision, I/O and message.
//!
//! Two runs of one seed must produce the same hash. The most recent events are retained for failure reports.

use std::collections::VecDeque;
use std::fmt;

use crate::rng::mix;

/// Number of events in a failure report.
const RETAINED_EVENTS: usize = 48;

/// The type of an event. Each variant lists the meaning of the [`Event`]'s numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// A task was polled: task, node, reactor.
    Poll = 1,
    /// A task was spawned: task, node, reactor.
    Spawn,
    /// A task finished: task, node, reactor.
    End,
    /// A scheduled event fired: sequence number.
    Due,
    /// A connection was requested: connection, source node, port.
    Connect,
    /// A connection reached a listener: connection, node, port.
    Accept,
    /// A connection attempt was refused or timed out: connection.
    Refuse,
    /// A sender queued bytes: connection and side, length, hash.
    Send,
    /// Bytes arrived at a receiver: connection and side, length.
    Arrive,
    /// A receiver read bytes: connection and side, length.
    Receive,
    /// A sender sent FIN: connection and side.
    Fin,
    /// One side saw a reset: connection and side.
    Reset,
    /// One direction stalled: connection and side, nanoseconds.
    Stall,
    /// A message entered a link between reactors: node, source and destination, sequence number.
    MeshSend,
    /// A message left a link: node, source and destination, sequence number.
    MeshReceive,
    /// A disk operation was issued: disk, operation, start.
    DiskIssue,
    /// A write took effect: disk, operation, hash.
    DiskLand,
    /// A disk operation completed: disk, operation, 0 or the error code.
    DiskComplete,
    /// A fault was injected. The numbers depend on the fault.
    Fault,
    /// A node crashed: node, incarnation.
    Crash,
    /// A node restarted: node, incarnation.
    Restart,
    /// A node paused: node, nanoseconds.
    Pause,
    /// A path was cut or healed: source, destination, 1 if cut.
    Path,
    /// A test logged numbers of its own.
    Note,
}

/// One entry of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event {
    /// Virtual time in nanoseconds.
    pub at_ns: u64,
    /// The event's type.
    pub kind: Kind,
    /// The event's arguments; see [`Kind`].
    pub numbers: [u64; 3],
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c] = self.numbers;
        let kind = format!("{:?}", self.kind);
        write!(f, "{:>12}.{:03} us  {kind:<12} {a:#x} {b:#x} {c:#x}", self.at_ns / 1000, self.at_ns % 1000)
    }
}

/// The log of a run.
#[derive(Clone, Debug, Default)]
pub struct EventLog {
    hash: u64,
    count: u64,
    last: VecDeque<Event>,
}

impl EventLog {
    /// Appends an event.
    pub fn push(&mut self, event: Event) {
        let [a, b, c] = event.numbers;
        for word in [event.at_ns, event.kind as u64, a, b, c] {
            self.hash = (self.hash ^ word).wrapping_mul(0x9FB2_1C65_1E98_DF25).rotate_left(29);
        }
        self.count += 1;
        if self.last.len() == RETAINED_EVENTS {
            self.last.pop_front();
        }
        self.last.push_back(event);
    }

    /// Returns the hash of all events so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        mix(self.hash ^ self.count)
    }

    /// Returns the number of events so far.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the most recent events, oldest first.
    pub fn last(&self) -> impl Iterator<Item = &Event> {
        self.last.iter()
    }
}
