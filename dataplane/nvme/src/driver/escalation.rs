//! Timeouts and reset escalation: abort, queue reset, controller reset, and finally ending the driver.

use ashlar_env::Instant;

use super::Driver;
use super::admin::{Purpose, RecreateStep};
use super::queue::{IoQueue, Stage};
use super::read_queue::Handshake;
use super::setup::Phase;
use super::types::{BufferState, EndReason, Event, IoError, Outcome, Planted};
use crate::command::{Entry, admin};
use crate::platform::Platform;
use crate::register;
use crate::status::Status;

impl Driver {
    /// Checks CSTS, and resets the controller or ends the driver if the controller has failed.
    pub(super) fn check_status<P: Platform>(&mut self, platform: &mut P, now: Instant) {
        let interval = self.config.status_interval;
        // No request is waiting while the controller is idle, so poll 10x less often.
        let interval = if self.outstanding() == 0 { interval * 10 } else { interval };
        self.status_check_at = now.plus(interval);
        let Some(csts) = register::status(platform) else {
            return self.end(platform, EndReason::Gone);
        };
        if csts.fatal() || !csts.ready() {
            if self.cache_is_lost() {
                self.end(platform, EndReason::LostCache);
            } else {
                self.reset(
                    platform,
                    now,
                    if csts.fatal() {
                        "fatal controller status"
                    } else {
                        "the controller stopped unexpectedly"
                    },
                );
            }
        }
    }

    /// Finds commands past their deadline and escalates each by one step.
    pub(super) fn check_deadlines<P: Platform>(&mut self, platform: &mut P, now: Instant) {
        if !matches!(self.phase, Phase::Setup(_) | Phase::Ready) {
            self.deadline_check_at = Instant::FAR_FUTURE;
            return;
        }
        if self.admin.next_deadline() <= now {
            self.check_status(platform, now);
            if matches!(self.phase, Phase::Setup(_) | Phase::Ready) {
                self.reset(platform, now, "an admin command timed out");
            }
            return;
        }
        let mut next = Instant::FAR_FUTURE;
        for queue in 0..self.queues.len() {
            for slot in 0..self.queues[queue].slots.len() as u16 {
                let stage = self.queues[queue].slots[usize::from(slot)].stage;
                match stage {
                    Stage::Running(until) if until <= now => {
                        next = next.min(self.abort_timed_out(platform, now, queue, slot))
                    }
                    Stage::Aborting(until) if until <= now => self.queues[queue].broken = true,
                    Stage::Running(at) | Stage::Aborting(at) => next = next.min(at),
                    Stage::Waiting(at) if at > now => next = next.min(at),
                    Stage::Waiting(_) | Stage::Free => {}
                }
                if !matches!(self.phase, Phase::Setup(_) | Phase::Ready) {
                    return;
                }
            }
        }
        self.deadline_check_at = next.min(self.admin.next_deadline());
    }

    /// Sends an Abort for a command that timed out. Returns the next deadline.
    fn abort_timed_out<P: Platform>(
        &mut self,
        platform: &mut P,
        now: Instant,
        queue: usize,
        slot: u16,
    ) -> Instant {
        self.check_status(platform, now);
        if !matches!(self.phase, Phase::Setup(_) | Phase::Ready) {
            return now;
        }
        if self.planted(Planted::ReuseCid) {
            let attempts = self.queues[queue].slots[usize::from(slot)].attempts;
            self.finish(queue, slot, Err(IoError::TimedOut(attempts)));
            return now;
        }
        let until = now.plus(self.config.abort_timeout);
        self.queues[queue].slots[usize::from(slot)].stage = Stage::Aborting(until);
        let limit = self.info.as_ref().map_or(1, |info| info.aborts_max);
        if self.admin.may_abort(limit) {
            let id = self.queues[queue].ring.id();
            let cid = self.queues[queue].cid(slot);
            let entry = Entry::new(admin::ABORT).dword(10, u32::from(cid) << 16 | u32::from(id));
            // An Abort that times out resets the controller, so its deadline is later than the command's.
            let deadline = until.plus(self.config.admin_timeout);
            if self.admin.send(platform, Purpose::Abort { queue, cid }, entry, deadline) {
                self.counters.aborts += 1;
            }
        }
        until
    }

    /// Starts recreating a broken queue, unless a serialised admin command is in flight. Returns true if it
    /// sent a command.
    pub(super) fn recreate_queues<P: Platform>(&mut self, platform: &mut P, now: Instant) -> bool {
        if self.admin.is_busy() {
            return false;
        }
        let needs_reset =
            |io: &IoQueue| io.broken || io.delegated.as_ref().is_some_and(Handshake::needs_reset);
        let Some(queue) = self.queues.iter().position(|io| !io.absent && needs_reset(io)) else {
            return self.create_delegated_queue(platform, now);
        };
        self.queues[queue].delegated.iter().for_each(Handshake::close);
        self.counters.queue_resets += 1;
        self.emit(Event::QueueReset(self.queues[queue].ring.id()));
        self.send_recreate_step(platform, now, queue, RecreateStep::DeleteSubmissions);
        true
    }

    /// Creates the queue pair of a read queue that has none, once that queue has released its buffers.
    fn create_delegated_queue<P: Platform>(&mut self, platform: &mut P, now: Instant) -> bool {
        let is_wanted = |io: &IoQueue| io.absent && io.delegated.as_ref().is_some_and(Handshake::is_idle);
        let Some(queue) = self.queues.iter().position(is_wanted) else { return false };
        self.send_recreate_step(platform, now, queue, RecreateStep::CreateCompletions);
        true
    }

    /// Handles the completion of one step of recreating a queue, and sends the next.
    pub(super) fn recreate_step_done<P: Platform>(
        &mut self,
        platform: &mut P,
        now: Instant,
        queue: usize,
        step: RecreateStep,
        status: Status,
    ) {
        if !status.is_success() {
            self.reset(platform, now, "an I/O queue could not be recreated");
            return;
        }
        match step {
            RecreateStep::DeleteSubmissions => {
                // Commands that finished before the deletion have completions; the controller dropped the
                // rest.
                self.reap_queue(platform, now, queue);
                if !matches!(self.phase, Phase::Ready) {
                    return;
                }
                self.requeue_in_flight(queue, now);
                self.release(queue);
                self.send_recreate_step(platform, now, queue, RecreateStep::DeleteCompletions);
            }
            // A delegated queue pair is created later, when its read queue is ready.
            RecreateStep::DeleteCompletions if self.queues[queue].delegated.is_some() => {}
            RecreateStep::DeleteCompletions => {
                self.send_recreate_step(platform, now, queue, RecreateStep::CreateCompletions)
            }
            RecreateStep::CreateCompletions => {
                let depth = self.queues[queue].slots.len() as u16 + 1;
                self.queues[queue].ring.reset(platform, depth);
                self.clear_shadow_doorbells(platform, queue);
                self.send_recreate_step(platform, now, queue, RecreateStep::CreateSubmissions);
            }
            RecreateStep::CreateSubmissions => {
                self.queues[queue].absent = false;
                self.queues[queue]
                    .delegated
                    .iter()
                    .for_each(|handshake| handshake.open(self.doorbells.shadow));
            }
        }
    }

    /// Zeroes the shadow doorbells and event indexes of one queue, to match its emptied rings.
    fn clear_shadow_doorbells<P: Platform>(&self, platform: &mut P, queue: usize) {
        let id = usize::from(self.queues[queue].ring.id());
        let stride = self.doorbells.stride_bytes as usize;
        for slot in [2 * id, 2 * id + 1] {
            for page in [crate::layout::Layout::DOORBELLS, crate::layout::Layout::EVENT_INDEXES] {
                if (slot + 1) * stride <= crate::PAGE_BYTES {
                    platform.store(page + slot * stride, &[0; 4]);
                }
            }
        }
    }

    /// Resets the controller, or ends the driver after too many consecutive resets.
    pub(super) fn reset<P: Platform>(&mut self, platform: &mut P, now: Instant, reason: &'static str) {
        if self.consecutive_resets >= self.config.resets_max {
            self.end(platform, EndReason::TooManyResets(self.consecutive_resets));
            return;
        }
        self.consecutive_resets += 1;
        self.counters.resets += 1;
        self.emit(Event::Reset(reason));
        self.queries.clear();
        for io in &mut self.queues {
            io.absent = true;
            io.delegated.iter().for_each(Handshake::close);
        }
        if self.planted(Planted::ReleaseBeforeReset) {
            for queue in 0..self.queues.len() {
                for slot in self.queues[queue].in_flight() {
                    self.finish(queue, slot, Err(IoError::TimedOut(1)));
                }
            }
        }
        self.disable(platform, now, false);
    }

    /// Ends the driver and fails all commands. In-flight buffers are released only if DMA was disabled.
    pub(super) fn end<P: Platform>(&mut self, platform: &mut P, reason: EndReason) {
        let dma_disabled = platform.disable_dma();
        self.dma_possible = !dma_disabled;
        for io in &mut self.queues {
            for slot in 0..io.slots.len() as u16 {
                let command = &io.slots[usize::from(slot)];
                if command.stage == Stage::Free {
                    continue;
                }
                let memory =
                    if dma_disabled || !command.in_flight() { BufferState::Free } else { BufferState::Held };
                let outcome =
                    Outcome { token: command.token, result: Err(IoError::Ended(reason.clone())), memory };
                self.outcomes.push_back(outcome);
                self.counters.completed += 1;
                io.free(slot);
            }
            io.waiting = 0;
            io.absent = true;
            io.delegated.iter().for_each(|handshake| handshake.end(dma_disabled));
        }
        self.released = true;
        self.queries.clear();
        self.deadline_check_at = Instant::FAR_FUTURE;
        self.phase = Phase::Ended(reason.clone());
        self.emit(Event::Ended(reason));
    }
}
