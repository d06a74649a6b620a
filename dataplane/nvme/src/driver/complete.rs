//! Completion processing: matches completions to commands, then finishes or retries them.

use std::time::Duration;

use ashlar_env::Instant;

use super::Driver;
use super::admin::Purpose;
use super::queue::Stage;
use super::setup::Phase;
use super::types::{BufferState, Event, IoError, Outcome, Planted};
use crate::completion::Completion;
use crate::operation::Operation;
use crate::platform::Platform;
use crate::status::Status;

impl Driver {
    /// Reaps completions, at most one ring's depth per queue. Returns true if there were any.
    pub(super) fn reap<P: Platform>(&mut self, platform: &mut P, now: Instant) -> bool {
        let mut any = false;
        for _ in 0..crate::layout::ADMIN_DEPTH {
            match self.admin.pop(platform) {
                None => break,
                Some(Ok((purpose, completion))) => self.admin_done(platform, now, purpose, completion),
                Some(Err(())) => self.spurious_completion(platform, now),
            }
            any = true;
            if !matches!(self.phase, Phase::Setup(_) | Phase::Ready) {
                return true;
            }
        }
        for queue in 0..self.queues.len() {
            any |= self.reap_queue(platform, now, queue);
            if !matches!(self.phase, Phase::Setup(_) | Phase::Ready) {
                return true;
            }
        }
        any
    }

    /// Reaps the completions of one I/O queue. Returns true if there were any.
    pub(super) fn reap_queue<P: Platform>(&mut self, platform: &mut P, now: Instant, queue: usize) -> bool {
        let check_phase = !self.planted(Planted::SkipPhase);
        if self.queues[queue].absent || self.queues[queue].used() == 0 {
            return false;
        }
        let mut any = false;
        for _ in 0..self.queues[queue].ring.depth() {
            let Some(completion) = self.queues[queue].ring.pop(platform, check_phase) else { break };
            any = true;
            match self.queues[queue].match_completion(&completion) {
                Some(slot) => self.io_done(queue, slot, now, completion.status),
                None => {
                    self.spurious_completion(platform, now);
                    break;
                }
            }
        }
        any
    }

    /// Handles a completion that matches no command: no command is affected, but the controller is reset.
    fn spurious_completion<P: Platform>(&mut self, platform: &mut P, now: Instant) {
        self.counters.spurious_completions += 1;
        self.emit(Event::SpuriousCompletion);
        self.reset(platform, now, "a completion matches no command in flight");
    }

    fn admin_done<P: Platform>(
        &mut self,
        platform: &mut P,
        now: Instant,
        purpose: Purpose,
        completion: Completion,
    ) {
        match purpose {
            Purpose::Free => {}
            Purpose::Setup(step) => self.step_done(platform, now, step, completion),
            Purpose::Recreate(queue, step) => {
                self.recreate_step_done(platform, now, queue, step, completion.status)
            }
            Purpose::Query(query) => self.query_done(platform, query, completion.status),
            Purpose::Event => self.async_event_done(now, completion),
            Purpose::Abort { queue, cid } => {
                // The controller owns the aborted command until that command's own completion arrives.
                if self.planted(Planted::CompleteAbortedTwice)
                    && completion.result & 1 == 0
                    && let Some(slot) = self.queues[queue].find(cid)
                {
                    let token = self.queues[queue].slots[usize::from(slot)].token;
                    let result = Err(IoError::TimedOut(1));
                    self.outcomes.push_back(Outcome { token, result, memory: BufferState::Free });
                }
            }
        }
    }

    /// Handles the completion of an I/O command.
    fn io_done(&mut self, queue: usize, slot: u16, now: Instant, status: Status) {
        let operation = self.queues[queue].slots[usize::from(slot)].operation;
        if status.is_success() {
            self.consecutive_resets = 0;
            self.finish(queue, slot, Ok(()));
        } else if operation.may_retry(status) {
            self.retry(queue, slot, now, Some(status));
        } else {
            self.finish(queue, slot, Err(IoError::Status(status)));
        }
    }

    /// Schedules a retry of a command that the controller no longer owns, or fails it if no attempts remain.
    /// `status` is its completion status, or `None` after a timeout.
    pub(super) fn retry(&mut self, queue: usize, slot: u16, now: Instant, status: Option<Status>) {
        let command = &self.queues[queue].slots[usize::from(slot)];
        let attempts = command.attempts;
        let operation = command.operation;
        if operation == Operation::Flush && status.is_none() && self.planted(Planted::ForgetFlush) {
            self.finish(queue, slot, Ok(()));
            return;
        }
        // An optional command has a fallback, so do not let it stall other I/O a second time.
        let is_abandoned = operation.is_optional() && matches!(command.stage, Stage::Aborting(_));
        if is_abandoned || attempts >= self.config.attempts_max.max(1) {
            let error = status.map_or(IoError::TimedOut(attempts), IoError::Status);
            self.finish(queue, slot, Err(error));
            return;
        }
        let delay = status.map_or(0, |status| self.retry_delay_ms(status));
        let io = &mut self.queues[queue];
        let from = now.plus(Duration::from_millis(u64::from(delay)));
        io.slots[usize::from(slot)].stage = Stage::Waiting(from);
        io.waiting += 1;
        self.deadline_check_at = self.deadline_check_at.min(from);
    }

    /// Returns the retry delay that the controller requests, in milliseconds, capped at the I/O timeout.
    fn retry_delay_ms(&self, status: Status) -> u32 {
        let index = usize::from(status.retry_delay());
        let requested_ms = match (index.checked_sub(1), &self.info) {
            (Some(index), Some(info)) => info.retry_delays_ms[index],
            _ => 0,
        };
        requested_ms.min(self.config.io_timeout.as_millis() as u32)
    }

    /// Delivers the outcome of a command that the controller no longer owns.
    pub(super) fn finish(&mut self, queue: usize, slot: u16, result: Result<(), IoError>) {
        let command = &self.queues[queue].slots[usize::from(slot)];
        let token = command.token;
        let operation = command.operation;
        let nsid = command.nsid;
        let flush_watermark = command.flush_watermark;
        if result.is_ok()
            && let Some(namespace) = self.namespaces.iter_mut().find(|ns| ns.nsid == nsid)
        {
            match operation {
                // Deallocations are not counted: no caller relies on the contents of a deallocated block.
                Operation::Write { fua: false } | Operation::WriteZeroes { fua: false, .. } => {
                    namespace.cached += 1;
                }
                Operation::Flush => namespace.flushed = namespace.flushed.max(flush_watermark),
                _ => {}
            }
        }
        self.queues[queue].free(slot);
        self.counters.completed += 1;
        self.outcomes.push_back(Outcome { token, result, memory: BufferState::Free });
    }
}
