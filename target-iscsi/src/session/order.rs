//! Command ordering by task attribute (SAM-5, section 8.6). An ORDERED command is enabled when all earlier
//! commands have completed, and later commands stay dormant until it has completed. HEAD OF QUEUE commands
//! are always enabled.
//!
//! Order is determined by arrival: a write keeps its position while its Data-Out is in flight, even if later
//! commands are ready. To guarantee progress, older commands get their R2Ts first, dormant commands get none,
//! and their first bursts count against the same budget as data in flight.

use super::tasks::Task;
use super::{Session, TaskId};
use crate::scsi::Attribute;

/// The arrival numbers that determine which commands are enabled. Valid until a command completes.
#[derive(Clone, Copy, Debug)]
pub struct TaskOrder {
    oldest: u64,
    oldest_ordered: u64,
}

impl TaskOrder {
    fn enables(self, task: &Task) -> bool {
        match task.request.attribute {
            Attribute::HeadOfQueue => true,
            Attribute::Ordered => task.number <= self.oldest,
            _ => task.number < self.oldest_ordered,
        }
    }
}

impl Session {
    /// Returns the current ordering state, for use with [`Self::is_enabled`].
    #[must_use]
    pub fn task_order(&self) -> TaskOrder {
        let mut task_order = TaskOrder { oldest: u64::MAX, oldest_ordered: u64::MAX };
        if self.tasks.ordered() == 0 {
            return task_order;
        }
        for (_, task) in self.tasks.iter() {
            task_order.oldest = task_order.oldest.min(task.number);
            if task.request.attribute == Attribute::Ordered {
                task_order.oldest_ordered = task_order.oldest_ordered.min(task.number);
            }
        }
        task_order
    }

    /// Returns true if the task attributes of the outstanding commands allow command `id` to start.
    #[must_use]
    pub fn is_enabled(&self, id: TaskId, task_order: TaskOrder) -> bool {
        task_order.enables(self.tasks.get(id))
    }

    /// Queues a command for its R2T, in arrival order.
    pub(super) fn wait_for_r2t(&mut self, id: TaskId) {
        let number = self.tasks.get(id).number;
        let at = self.waiting.partition_point(|other| self.tasks.get(*other).number < number);
        self.waiting.insert(at, id);
    }

    /// Records that a command's Data-Out is complete. Its buffers stay charged to the session while it is
    /// dormant.
    pub(super) fn data_received(&mut self, id: TaskId, bytes: usize, unsolicited_bytes: usize) {
        self.tasks.get_mut(id).held = Held { bytes, unsolicited_bytes };
        if self.is_enabled(id, self.task_order()) {
            self.uncharge(id);
        }
    }

    /// Uncharges a command's buffers from the session's budgets, when it starts or is dropped.
    pub(super) fn uncharge(&mut self, id: TaskId) {
        let held = std::mem::take(&mut self.tasks.get_mut(id).held);
        self.incoming_bytes -= held.bytes;
        self.unsolicited_bytes -= held.unsolicited_bytes;
    }
}

/// The bytes that a dormant command's received data still charges to the session's budgets.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Held {
    bytes: usize,
    unsolicited_bytes: usize,
}
