//! The admin queue, which tracks the purpose and deadline of each command in flight.

use ashlar_env::Instant;

use super::setup::Step;
use crate::command::Entry;
use crate::completion::Completion;
use crate::layout::{ADMIN_DEPTH, Layout};
use crate::platform::Platform;
use crate::ring::{Doorbells, Ring};

/// Maximum number of Abort commands in flight.
const ABORTS_MAX: u16 = 4;

/// The admin commands that recreate an I/O queue pair, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecreateStep {
    DeleteSubmissions,
    DeleteCompletions,
    CreateCompletions,
    CreateSubmissions,
}

/// A log page or Identify query that runs concurrently with I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Query {
    Smart,
    Errors,
    Changed,
    Namespace(usize),
}

/// The reason an admin command was sent, which selects its completion handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Free,
    Setup(Step),
    Recreate(usize, RecreateStep),
    Query(Query),
    Event,
    Abort { queue: usize, cid: u16 },
}

impl Purpose {
    /// Returns true for commands that must run one at a time because they share memory.
    const fn is_serial(self) -> bool {
        matches!(self, Self::Setup(_) | Self::Recreate(..) | Self::Query(_))
    }
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    purpose: Purpose,
    deadline: Instant,
    generation: u8,
}

/// The admin queue.
#[derive(Clone, Debug)]
pub(super) struct Admin {
    ring: Ring,
    slots: Vec<Slot>,
}

impl Admin {
    pub(super) fn new() -> Self {
        let free = Slot { purpose: Purpose::Free, deadline: Instant::FAR_FUTURE, generation: 0 };
        Self {
            ring: Ring::new(0, ADMIN_DEPTH, Layout::ADMIN_SUBMISSIONS, Layout::ADMIN_COMPLETIONS),
            slots: vec![free; usize::from(ADMIN_DEPTH) - 1],
        }
    }

    /// Drops all commands. The controller must be disabled.
    pub(super) fn reset<P: Platform>(&mut self, platform: &mut P) {
        self.ring.reset(platform, ADMIN_DEPTH);
        for slot in &mut self.slots {
            slot.purpose = Purpose::Free;
        }
    }

    /// Queues a command. Returns false if the queue is full.
    pub(super) fn send<P: Platform>(
        &mut self,
        platform: &mut P,
        purpose: Purpose,
        mut entry: Entry,
        deadline: Instant,
    ) -> bool {
        let Some(at) = self.slots.iter().position(|slot| slot.purpose == Purpose::Free) else { return false };
        let slot = &mut self.slots[at];
        *slot = Slot { purpose, deadline, generation: slot.generation.wrapping_add(1) };
        entry.set_cid(u16::from(slot.generation) << 8 | at as u16);
        self.ring.push(platform, &entry);
        true
    }

    /// Rings the doorbells.
    pub(super) fn ring_doorbell<P: Platform>(&mut self, platform: &mut P, doorbells: Doorbells) {
        self.ring.ring_doorbell(platform, doorbells);
    }

    /// Returns the next completion and its command's purpose, or `Err` if it matches no command in flight.
    pub(super) fn pop<P: Platform>(&mut self, platform: &mut P) -> Option<Result<(Purpose, Completion), ()>> {
        let completion = self.ring.pop(platform, true)?;
        let known = self.slots.get_mut(usize::from(completion.cid & 0xFF)).filter(|slot| {
            let same = slot.generation == (completion.cid >> 8) as u8;
            same && slot.purpose != Purpose::Free && completion.sq_id == 0 && completion.sq_head < ADMIN_DEPTH
        });
        Some(known.map(|slot| (std::mem::replace(&mut slot.purpose, Purpose::Free), completion)).ok_or(()))
    }

    /// Returns true while a serialised command is in flight.
    pub(super) fn is_busy(&self) -> bool {
        self.slots.iter().any(|slot| slot.purpose.is_serial())
    }

    /// Returns true while an Asynchronous Event Request is outstanding.
    pub(super) fn awaits_event(&self) -> bool {
        self.slots.iter().any(|slot| slot.purpose == Purpose::Event)
    }

    /// Returns true if another Abort may be sent to a controller that allows `limit` at once.
    pub(super) fn may_abort(&self, limit: u16) -> bool {
        let running = self.slots.iter().filter(|slot| matches!(slot.purpose, Purpose::Abort { .. })).count();
        running < usize::from(limit.min(ABORTS_MAX))
    }

    /// Returns the earliest deadline of any command in flight.
    pub(super) fn next_deadline(&self) -> Instant {
        let waiting =
            self.slots.iter().filter(|slot| !matches!(slot.purpose, Purpose::Free | Purpose::Event));
        waiting.map(|slot| slot.deadline).min().unwrap_or(Instant::FAR_FUTURE)
    }
}
