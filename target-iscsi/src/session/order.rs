//! Command ordering by task attribute (SAM-5, section 8.6). An ORDERED command is enabled when all earlier
//! commands have completed, and later commands stay dormant until it has completed. HEAD OF QUEUE commands
//! are always enabled.
//!
//! Order is determined by arrival: a write keeps its position while its Data-Out is in flight, even if later
//! commands are ready. To guarantee progress, older commands get their R2Ts first, dormant commands get none,
//! and their first bursts count against the same budget as data in flight.

use std::collections::VecDeque;

use super::TaskId;
use super::tasks::{Task, Tasks};
use crate::scsi::Attribute;

/// The arrival numbers that determine which commands are enabled. Valid until a command completes.
#[derive(Clone, Copy, Debug)]
pub struct TaskOrder {
    oldest: u64,
    oldest_ordered: u64,
}

impl TaskOrder {
    pub(super) fn of(tasks: &Tasks) -> Self {
        let mut order = Self { oldest: u64::MAX, oldest_ordered: u64::MAX };
        if tasks.ordered() == 0 {
            return order;
        }
        for (_, task) in tasks.iter() {
            order.oldest = order.oldest.min(task.number);
            if task.request.attribute == Attribute::Ordered {
                order.oldest_ordered = order.oldest_ordered.min(task.number);
            }
        }
        order
    }

    pub(super) fn enables(self, task: &Task) -> bool {
        match task.request.attribute {
            Attribute::HeadOfQueue => true,
            Attribute::Ordered => task.number <= self.oldest,
            _ => task.number < self.oldest_ordered,
        }
    }
}

/// The commands that wait for a buffer before their R2T, oldest first.
#[derive(Default)]
pub(super) struct R2tQueue(VecDeque<TaskId>);

impl R2tQueue {
    pub fn insert(&mut self, id: TaskId, tasks: &Tasks) {
        let number = tasks.get(id).number;
        let at = self.0.partition_point(|other| tasks.get(*other).number < number);
        self.0.insert(at, id);
    }

    /// Removes a command. Returns false if it was not waiting.
    pub fn remove(&mut self, id: TaskId) -> bool {
        self.0.iter().position(|other| *other == id).and_then(|at| self.0.remove(at)).is_some()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the oldest command that is not dormant.
    pub fn oldest_enabled(&self, tasks: &Tasks) -> Option<TaskId> {
        self.0.front()?;
        let order = TaskOrder::of(tasks);
        self.0.iter().copied().find(|id| order.enables(tasks.get(*id)))
    }
}
