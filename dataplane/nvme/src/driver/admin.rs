//! The admin queue: what each of its commands is for.

use ashlar_env::Instant;

use super::setup::Step;
use crate::command::Entry;
use crate::completion::Completion;
use crate::layout::{ADMIN_DEPTH, Layout};
use crate::platform::Platform;
use crate::ring::{Doorbells, Ring};

/// Aborts under way at most.
const ABORTS_MAX: u16 = 4;

/// Making a queue anew, command by command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecreateStep {
    DeleteSubmissions,
    DeleteCompletions,
    CreateCompletions,
    CreateSubmissions,
}

/// What is looked up while I/O goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Query {
    Smart,
    Errors,
    Changed,
    Namespace(usize),
}

/// What an admin command is for.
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
    /// Whether it is one of those that go one after the other, because they share memory.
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

    /// Forgets all commands; for a controller that was disabled.
    pub(super) fn reset<P: Platform>(&mut self, platform: &mut P) {
        self.ring.reset(platform, ADMIN_DEPTH);
        for slot in &mut self.slots {
            slot.purpose = Purpose::Free;
        }
    }

    /// Sends a command, if there is room.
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

    /// Tells the controller.
    pub(super) fn ring<P: Platform>(&mut self, platform: &mut P, doorbells: Doorbells) {
        self.ring.ring(platform, doorbells);
    }

    /// The next completion and what its command was for; `Err` where it fits none.
    pub(super) fn pop<P: Platform>(&mut self, platform: &mut P) -> Option<Result<(Purpose, Completion), ()>> {
        let completion = self.ring.pop(platform, true)?;
        let known = self.slots.get_mut(usize::from(completion.cid & 0xFF)).filter(|slot| {
            let same = slot.generation == (completion.cid >> 8) as u8;
            same && slot.purpose != Purpose::Free && completion.sq_id == 0 && completion.sq_head < ADMIN_DEPTH
        });
        Some(known.map(|slot| (std::mem::replace(&mut slot.purpose, Purpose::Free), completion)).ok_or(()))
    }

    /// Whether a command of those that go one after the other is under way.
    pub(super) fn is_busy(&self) -> bool {
        self.slots.iter().any(|slot| slot.purpose.is_serial())
    }

    /// Whether an event request is with the controller.
    pub(super) fn awaits_event(&self) -> bool {
        self.slots.iter().any(|slot| slot.purpose == Purpose::Event)
    }

    /// Whether one more abort may be sent to a controller that takes `limit`.
    pub(super) fn may_abort(&self, limit: u16) -> bool {
        let running = self.slots.iter().filter(|slot| matches!(slot.purpose, Purpose::Abort { .. })).count();
        running < usize::from(limit.min(ABORTS_MAX))
    }

    /// The soonest time at which a command is late.
    pub(super) fn next_deadline(&self) -> Instant {
        let waiting =
            self.slots.iter().filter(|slot| !matches!(slot.purpose, Purpose::Free | Purpose::Event));
        waiting.map(|slot| slot.deadline).min().unwrap_or(Instant::FAR_FUTURE)
    }
}
