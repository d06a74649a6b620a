//! An I/O queue: its rings and the commands in it.

use ashlar_env::Instant;

use super::read_queue::Handshake;
use super::types::Operation;
use crate::command::Entry;
use crate::completion::Completion;
use crate::ring::Ring;

/// Where a command stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// No command.
    Free,
    /// The controller does not have it; it is sent from this time on.
    Waiting(Instant),
    /// The controller has it until this time.
    Running(Instant),
    /// It is late: its abort was asked for, and has until this time.
    Aborting(Instant),
}

/// A place for one command.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    pub(super) stage: Stage,
    /// Which use of the slot: the high half of the command identifier.
    pub(super) generation: u8,
    pub(super) token: u64,
    pub(super) nsid: u32,
    pub(super) operation: Operation,
    pub(super) entry: Entry,
    /// How often it was sent.
    pub(super) attempts: u8,
    /// Of a flush: how many cached changes it covers.
    pub(super) covers: u64,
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
            covers: 0,
        }
    }

    /// Whether the controller has it.
    pub(super) fn in_flight(&self) -> bool {
        matches!(self.stage, Stage::Running(_) | Stage::Aborting(_))
    }
}

/// One I/O queue.
#[derive(Clone, Debug)]
pub(super) struct IoQueue {
    /// Its number from 0.
    pub(super) index: u16,
    pub(super) ring: Ring,
    pub(super) slots: Vec<Slot>,
    free: Vec<u16>,
    /// Commands that wait to be sent (again).
    pub(super) waiting: u16,
    /// It does not work, and is to be made anew.
    pub(super) broken: bool,
    /// The controller does not have it for now.
    pub(super) absent: bool,
    /// A branch has it, and this is no more than its place.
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

    /// Takes away slots that a shallower ring has no room for. Only before the first command.
    pub(super) fn shrink(&mut self, depth: u16) {
        self.slots.truncate(usize::from(depth) - 1);
        self.free.retain(|slot| *slot < depth - 1);
    }

    /// A free slot, which stays free until its stage is set.
    pub(super) fn allocate(&mut self) -> Option<u16> {
        self.free.pop()
    }

    /// Gives a slot back.
    pub(super) fn free(&mut self, slot: u16) {
        self.slots[usize::from(slot)].stage = Stage::Free;
        self.free.push(slot);
    }

    pub(super) fn has_room(&self) -> bool {
        !self.free.is_empty()
    }

    /// The slots in use.
    pub(super) fn used(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// The slot that a command identifier names, if the controller has such a command.
    pub(super) fn find(&self, cid: u16) -> Option<u16> {
        let index = cid & 0xFF;
        let slot = self.slots.get(usize::from(index))?;
        (slot.generation == (cid >> 8) as u8 && slot.in_flight()).then_some(index)
    }

    /// The slot whose command `completion` ends, if it fits any that the controller has.
    pub(super) fn ended(&self, completion: &Completion) -> Option<u16> {
        let fits = completion.sq_id == self.ring.id() && completion.sq_head < self.ring.depth();
        self.find(completion.cid).filter(|_| fits)
    }

    /// The identifier of the command in a slot. Never FFFFh, as there are at most 255 slots.
    pub(super) fn cid(&self, slot: u16) -> u16 {
        u16::from(self.slots[usize::from(slot)].generation) << 8 | slot
    }

    /// Slots in a stage that the controller has.
    pub(super) fn in_flight(&self) -> Vec<u16> {
        let slots = (0_u16..).zip(&self.slots);
        slots.filter(|(_, slot)| slot.in_flight()).map(|(index, _)| index).collect()
    }
}
