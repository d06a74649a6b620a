//! Task management (RFC 7143, section 11.5).
//!
//! A volume operation always runs to completion, and an aborted command must not take effect after the
//! initiator has seen the abort complete. The task management response therefore waits for the operations of
//! the affected commands, which get no response of their own. Commands still waiting for Data-Out are aborted
//! immediately.

use ashlar_env::clock::Instant;
use ashlar_env::volume::VolumeError;
use zerocopy::{FromBytes, IntoBytes};

use super::reply::Reply;
use super::tasks::{State, Task};
use super::{Event, Management, Session, TaskId};
use crate::limits::TASK_MANAGEMENT_MAX;
use crate::scsi::sense::{Asc, Failure, Key, Sense};
use crate::scsi::{Completion, Data, Status, failure, lun};
use crate::wire::bhs::FINAL;
use crate::wire::request::{TaskManagement, function};
use crate::wire::response::{RejectReason, TmfStatus};

/// The tasks that a task management function is waiting for.
pub(super) struct Drain {
    waiter: Waiter,
    tasks: Vec<TaskId>,
}

enum Waiter {
    /// This session's function: its task tag, and its response once known.
    Initiator { tag: u32, status: Option<TmfStatus> },
    /// Another session's function, by job number.
    Other(u64),
}

/// A RefCmdSN at least this far from ExpCmdSN cannot belong to a task of this session.
const CMD_SN_DISTANCE_MAX: u32 = 1 << 16;

const ABORTED: Completion = Completion { status: Status::TaskAborted, sense: None, data: Data::None };

impl Session {
    pub(super) fn task_management(&mut self, now: Instant) {
        let pdu = TaskManagement::read_from_bytes(self.current.as_bytes()).expect("every BHS is 48 bytes");
        if !self.in_window(pdu.cmd_sn.get()) {
            return;
        }
        let tag = pdu.itt.get();
        let lun = pdu.lun.get();
        if self.drains.len() >= TASK_MANAGEMENT_MAX {
            return self.reject_numbered(pdu.cmd_sn.get(), RejectReason::ImmediateRejected, now);
        }
        let which = pdu.function & !FINAL;
        match which {
            function::ABORT_TASK => self.abort_task(&pdu, now),
            function::ABORT_TASK_SET | function::CLEAR_TASK_SET | function::LOGICAL_UNIT_RESET => {
                let tasks = self.select(|task| lun::is_same_lun(task.request.lun, lun));
                self.abort(tag, None, tasks, now);
                self.events.push_back(Event::Manage(Management { tag, function: which, lun }));
            }
            function::TARGET_WARM_RESET | function::TARGET_COLD_RESET => {
                let tasks = self.select(|_| true);
                self.abort(tag, None, tasks, now);
                self.events.push_back(Event::Manage(Management { tag, function: which, lun }));
            }
            function::TASK_REASSIGN => self.respond(tag, TmfStatus::ReassignNotSupported, now),
            _ => self.respond(tag, TmfStatus::NotSupported, now),
        }
    }

    fn respond(&mut self, tag: u32, status: TmfStatus, now: Instant) {
        self.push(Reply::TaskManagement { tag, status }, now);
    }

    fn abort_task(&mut self, pdu: &TaskManagement, now: Instant) {
        let tag = pdu.itt.get();
        let referenced = pdu.referenced_tag.get();
        if let Some(id) = self.tasks.find(referenced).filter(|_| referenced != tag) {
            self.abort(tag, Some(TmfStatus::Complete), vec![id], now);
            if self.tasks.find(referenced) == Some(id) {
                self.events.push_back(Event::Aborted(id));
            }
            return;
        }
        // The task has completed or never arrived (section 11.6.1). Some initiators reset the target if they
        // get "Task does not exist".
        let distance = self.window.expected().wrapping_sub(pdu.referenced_cmd_sn.get());
        let already_received = referenced != tag
            && (distance < CMD_SN_DISTANCE_MAX || distance.wrapping_neg() < CMD_SN_DISTANCE_MAX);
        self.respond(tag, if already_received { TmfStatus::Complete } else { TmfStatus::NoTask }, now);
    }

    /// Returns the completion to use instead of executing the command, if it was aborted before it started.
    #[must_use]
    pub fn aborted_completion(&self, id: TaskId) -> Option<Completion> {
        let task = self.tasks.get(id);
        match (task.aborted, task.cleared && !task.begun) {
            // A placeholder: no response is sent for an aborted task.
            (true, _) => Some(Completion::good(Data::None)),
            (false, true) => Some(ABORTED),
            (false, false) => None,
        }
    }

    /// Returns the completion to send for task `id`, which has ended with `completion`.
    ///
    /// A write across lanes that is aborted halfway has an unknown outcome, as if its path had failed. If another
    /// session is the cause, the initiator must repeat the write instead of giving up the path. TASK ABORTED is
    /// reserved for commands that had no effect.
    pub(super) fn final_completion(&self, id: TaskId, completion: Completion) -> Completion {
        if !self.tasks.get(id).cleared {
            return completion;
        }
        let is_unknown =
            |descriptor: &bool| failure(&VolumeError::NotServed).completion(*descriptor) == completion;
        let cleared = Failure::Check(Sense::new(Key::AbortedCommand, Asc::COMMANDS_CLEARED));
        [false, true]
            .into_iter()
            .find(is_unknown)
            .map_or(completion, |descriptor| cleared.completion(descriptor))
    }

    /// Marks a command as started.
    pub fn begin(&mut self, id: TaskId) {
        self.tasks.get_mut(id).begun = true;
        self.uncharge(id);
    }

    fn select(&self, affects: impl Fn(&Task) -> bool) -> Vec<TaskId> {
        self.tasks.iter().filter(|(_, task)| affects(task)).map(|(id, _)| id).collect()
    }

    /// Aborts `tasks` for the function with tag `tag`. Its response waits for those that are executing.
    fn abort(&mut self, tag: u32, status: Option<TmfStatus>, mut tasks: Vec<TaskId>, now: Instant) {
        tasks.retain(|&id| {
            let executes = matches!(self.tasks.get(id).state, State::Executing);
            if executes {
                self.tasks.get_mut(id).aborted = true;
            } else {
                self.drop_unstarted(id, now);
            }
            executes
        });
        self.drains.push(Drain { waiter: Waiter::Initiator { tag, status }, tasks });
        self.finish_drains(now);
    }

    /// Drops a task that is not executing yet, without a response.
    fn drop_unstarted(&mut self, id: TaskId, now: Instant) {
        self.events.retain(|event| !matches!(event, Event::Command(of) if *of == id));
        self.release(id);
        self.on_task_ended(id, now);
    }

    /// Drops all tasks that are not executing yet, on logout.
    pub(super) fn abort_unstarted(&mut self, now: Instant) {
        for id in self.select(|task| !matches!(task.state, State::Executing)) {
            self.drop_unstarted(id, now);
        }
    }

    /// Sets the response to a function once its effects outside this session are complete, or its unit was
    /// not found. The response is sent when this session's affected tasks have finished too.
    pub fn finish_management(&mut self, tag: u32, status: TmfStatus, now: Instant) {
        for drain in &mut self.drains {
            if let Waiter::Initiator { tag: of, status: response @ None } = &mut drain.waiter
                && *of == tag
            {
                *response = Some(status);
                break;
            }
        }
        self.finish_drains(now);
    }

    /// Quiesces the tasks whose LUN matches `affects`, for another session's task management function. Tasks
    /// that have not started complete with TASK ABORTED. [`Event::Quiesced`] follows once the others have
    /// completed normally.
    pub fn quiesce(&mut self, job: u64, affects: impl Fn(u64) -> bool, now: Instant) {
        let mut tasks = self.select(|task| affects(task.request.lun));
        tasks.retain(|&id| match &self.tasks.get(id).state {
            State::Executing => {
                let task = self.tasks.get_mut(id);
                task.cleared = true;
                task.begun
            }
            State::Incoming(_) => {
                self.fail(id, ABORTED, now);
                false
            }
            // Not admitted yet, so it is ordered after the function.
            State::Arrived | State::Free => false,
        });
        self.drains.push(Drain { waiter: Waiter::Other(job), tasks });
        self.finish_drains(now);
    }

    /// Advances the functions, R2Ts and logout that were waiting for task `id` to end.
    pub(super) fn on_task_ended(&mut self, id: TaskId, now: Instant) {
        if !self.drains.is_empty() {
            self.drains.iter_mut().for_each(|drain| drain.tasks.retain(|task| *task != id));
            self.finish_drains(now);
        }
        self.send_r2ts(now);
        self.maybe_logged_out(now);
    }

    /// Completes the drains that have no tasks left.
    fn finish_drains(&mut self, now: Instant) {
        let (done, left): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.drains).into_iter().partition(|drain| {
                drain.tasks.is_empty() && !matches!(drain.waiter, Waiter::Initiator { status: None, .. })
            });
        self.drains = left;
        for drain in done {
            match drain.waiter {
                Waiter::Initiator { tag, status } => {
                    self.respond(tag, status.unwrap_or(TmfStatus::Complete), now);
                }
                Waiter::Other(job) => self.events.push_back(Event::Quiesced(job)),
            }
        }
    }
}
