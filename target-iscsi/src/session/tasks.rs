//! The task table of a session, indexed by slot.

use super::TaskId;
use super::admission::Held;
use super::incoming::Incoming;
use crate::scsi::{Attribute, Request};
use crate::wire::NO_TAG;

/// The state of a command from its arrival to its response.
///
/// ```text
/// Arrived -+-> Executing -> (free)                 no Data-Out
///          +-> Incoming --> Executing -> (free)    unsolicited or solicited Data-Out
/// ```
pub(super) enum State {
    Free,
    /// Announced but not admitted; any immediate data is still in the stream.
    Arrived,
    /// Receiving Data-Out.
    Incoming(Incoming),
    Executing,
}

pub(super) struct Task {
    pub request: Request,
    pub state: State,
    /// True for an immediate command, which does not occupy the command window.
    pub immediate: bool,
    /// F was not set: unsolicited Data-Out follows.
    pub unsolicited: bool,
    /// The Data-Out length in bytes that the command needs, regardless of the expected transfer length.
    pub wanted: u32,
    /// The number of R2Ts sent; set when the Data-Out is complete.
    pub r2ts: u32,
    /// True once execution has started.
    pub begun: bool,
    /// True if this session aborted the task; no response is sent.
    pub aborted: bool,
    /// True if another session aborted the task. Unless it has started, it completes with TASK ABORTED.
    pub cleared: bool,
    /// The arrival number, assigned by [`Tasks::insert`].
    pub number: u64,
    /// See [`Held`].
    pub held: Held,
}

/// The number of tags compared per step of a search.
const ROW: usize = 32;

/// The task table. Slots are reused last in, first out.
pub(super) struct Tasks {
    /// The initiator task tag of each slot, or [`NO_TAG`] if it is free. Separate from `tasks` for fast
    /// searching.
    tags: Vec<u32>,
    tasks: Vec<Task>,
    free: Vec<u16>,
    max: usize,
    immediate: u16,
    ordered: u16,
    next_number: u64,
}

impl Tasks {
    pub fn new(max: usize) -> Self {
        Self {
            tags: Vec::new(),
            tasks: Vec::new(),
            free: Vec::new(),
            max,
            immediate: 0,
            ordered: 0,
            next_number: 0,
        }
    }

    pub fn insert(&mut self, tag: u32, mut task: Task) -> Option<TaskId> {
        if self.free.is_empty() && self.tasks.len() == self.max {
            return None;
        }
        self.immediate += u16::from(task.immediate);
        self.ordered += u16::from(task.request.attribute == Attribute::Ordered);
        task.number = self.next_number;
        self.next_number += 1;
        if let Some(slot) = self.free.pop() {
            self.tags[usize::from(slot)] = tag;
            self.tasks[usize::from(slot)] = task;
            return Some(TaskId(slot));
        }
        self.tags.push(tag);
        self.tasks.push(task);
        Some(TaskId((self.tasks.len() - 1) as u16))
    }

    pub fn find(&self, tag: u32) -> Option<TaskId> {
        if tag == NO_TAG {
            return None;
        }
        // Compare a whole row without branching, so that it compiles to a few instructions.
        let row =
            self.tags.chunks(ROW).position(|row| row.iter().fold(false, |any, of| any | (*of == tag)))?;
        let at = self.tags[row * ROW..].iter().position(|of| *of == tag)?;
        Some(TaskId((row * ROW + at) as u16))
    }

    /// Returns the task in `slot`, an untrusted index from the initiator, if its tag is `tag`.
    pub fn at(&self, slot: u16, tag: u32) -> Option<TaskId> {
        (tag != NO_TAG && self.tags.get(usize::from(slot)) == Some(&tag)).then_some(TaskId(slot))
    }

    pub fn tag(&self, id: TaskId) -> u32 {
        self.tags[usize::from(id.0)]
    }

    pub fn get(&self, id: TaskId) -> &Task {
        &self.tasks[usize::from(id.0)]
    }

    pub fn get_mut(&mut self, id: TaskId) -> &mut Task {
        &mut self.tasks[usize::from(id.0)]
    }

    pub fn incoming(&mut self, id: TaskId) -> Option<&mut Incoming> {
        match &mut self.get_mut(id).state {
            State::Incoming(incoming) => Some(incoming),
            _ => None,
        }
    }

    /// Frees the slot and returns the task's last state.
    pub fn release(&mut self, id: TaskId) -> State {
        let task = self.get_mut(id);
        let immediate = task.immediate;
        let ordered = task.request.attribute == Attribute::Ordered;
        let state = std::mem::replace(&mut task.state, State::Free);
        assert!(!matches!(state, State::Free), "a task must be released only once");
        self.immediate -= u16::from(immediate);
        self.ordered -= u16::from(ordered);
        self.tags[usize::from(id.0)] = NO_TAG;
        self.free.push(id.0);
        state
    }

    /// Returns the outstanding tasks.
    pub fn iter(&self) -> impl Iterator<Item = (TaskId, &Task)> {
        let live = self.tasks.iter().enumerate().filter(|(_, task)| !matches!(task.state, State::Free));
        live.map(|(slot, task)| (TaskId(slot as u16), task))
    }

    pub fn len(&self) -> usize {
        self.tasks.len() - self.free.len()
    }

    pub fn immediate(&self) -> u16 {
        self.immediate
    }

    /// Returns the number of ORDERED tasks.
    pub fn ordered(&self) -> u16 {
        self.ordered
    }
}
