//! An I/O queue pair: its rings and its command slots.

use ashlar_env::Instant;

use super::read_queue::Handshake;
use crate::command::Entry;
use crate::completion::Completion;
use crate::operation::Operation;
use crate::ring::Ring;

/// The state of a command slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The slot is unused.
    Free,
    /// The command awaits a retry, which is sent at or after this time.
    Waiting(Instant),
    /// The command is in flight, with this deadline.
    Running(Instant),
    /// The command timed out and is being aborted, with this deadline for the abort.
    Aborting(Instant),
}

/// The tracking state of one command.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    pub(super) stage: Stage,
    /// Counts the uses of this slot. Forms the high byte of the command identifier.
    pub(super) generation: u8,
    pub(super) token: u64,
    pub(super) nsid: u32,
    pub(super) operation: Operation,
    pub(super) entry: Entry,
    /// Number of times the command was sent.
    pub(super) attempts: u8,
    /// For a flush: the namespace's count of cached writes at submission.
    pub(super) flush_watermark: u64,
}

impl Slot {
    fn empty() -> Self {
        Self {
            stage: Stage::Free,
            generation: 0,
            token: 0,
            nsid: 0,
            operation: Operation::Flush,
            entry: Entry::new(0),
            attempts: 0,
            flush_watermark: 0,
        }
    }

    /// Returns true while the controller owns the command.
    pub(super) fn in_flight(&self) -> bool {
        matches!(self.stage, Stage::Running(_) | Stage::Aborting(_))
    }
}

/// One I/O queue.
#[derive(Clone, Debug)]
pub(super) struct IoQueue {
    /// The queue's zero-based index.
    pub(super) index: u16,
    pub(super) ring: Ring,
    pub(super) slots: Vec<Slot>,
    free: Vec<u16>,
    /// Number of commands that await a retry.
    pub(super) waiting: u16,
    /// The queue is stuck and must be recreated.
    pub(super) broken: bool,
    /// The queue does not currently exist on the controller.
    pub(super) absent: bool,
    /// Set if a read queue owns the queue pair. This value is then only a placeholder.
    pub(super) delegated: Option<Handshake>,
}

impl IoQueue {
    pub(super) fn new(index: u16, ring: Ring) -> Self {
        let commands = ring.depth() - 1;
        Self {
            index,
            ring,
            slots: (0..commands).map(|_| Slot::empty()).collect(),
            free: (0..commands).rev().collect(),
            waiting: 0,
            broken: false,
            absent: true,
            delegated: None,
        }
    }

    /// Drops the slots that do not fit a ring of `depth` entries. Call only before the first command.
    pub(super) fn shrink(&mut self, depth: u16) {
        self.slots.truncate(usize::from(depth) - 1);
        self.free.retain(|slot| *slot < depth - 1);
    }

    /// Allocates a slot. Its stage remains `Free` until the caller sets it.
    pub(super) fn allocate(&mut self) -> Option<u16> {
        self.free.pop()
    }

    /// Returns a slot to the free list.
    pub(super) fn free(&mut self, slot: u16) {
        self.slots[usize::from(slot)].stage = Stage::Free;
        self.free.push(slot);
    }

    pub(super) fn can_submit(&self) -> bool {
        !self.free.is_empty()
    }

    /// Returns the number of slots in use.
    pub(super) fn used(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Returns the slot of the in-flight command with identifier `cid`.
    pub(super) fn find(&self, cid: u16) -> Option<u16> {
        let index = cid & 0xFF;
        let slot = self.slots.get(usize::from(index))?;
        (slot.generation == (cid >> 8) as u8 && slot.in_flight()).then_some(index)
    }

    /// Returns the slot of the in-flight command that `completion` matches.
    pub(super) fn match_completion(&self, completion: &Completion) -> Option<u16> {
        let fits = completion.sq_id == self.ring.id() && completion.sq_head < self.ring.depth();
        self.find(completion.cid).filter(|_| fits)
    }

    /// Returns the identifier of the command in `slot`. It is never FFFFh, as there are at most 255 slots.
    pub(super) fn cid(&self, slot: u16) -> u16 {
        u16::from(self.slots[usize::from(slot)].generation) << 8 | slot
    }

    /// Returns the slots whose commands the controller owns.
    pub(super) fn in_flight(&self) -> Vec<u16> {
        let slots = (0_u16..).zip(&self.slots);
        slots.filter(|(_, slot)| slot.in_flight()).map(|(index, _)| index).collect()
    }
}
