//! Per-reactor I/O queue pairs, through which threads other than the driver's read.
//!
//! The driver creates and deletes the queue pair on the controller. While it exists, only the [`ReadQueue`]
//! touches its rings. The two sides coordinate through a [`Handshake`]:
//!
//! ```text
//!   +------------------------------- buffers released -------------------------------+
//!   v                                                                                |
//! Idle --created--> Open --reset or deletion--> Closing --confirmed--> Released -----+
//!                    |                           ^   |
//!                    +--> ResetRequested --------+   +--driver ends--> Ended, or Held if DMA is enabled
//! ```
//!
//! The read queue releases its buffers once the controller has stopped using them, and only then does the
//! driver recreate the queue pair. A read queue never retries: its caller can forward a failed read to the
//! driver's thread.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ashlar_env::Instant;
use ashlar_env::cross_thread::{AtomicBool, AtomicU8};

use super::Driver;
use super::queue::{IoQueue, Stage};
use super::submit::{begin, check};
use super::types::{
    BufferState, Config, Counters, EndReason, IoError, Namespace, Outcome, Planted, Request, SubmitError,
};
use crate::identify::ControllerInfo;
use crate::operation::Operation;
use crate::platform::Platform;
use crate::ring::Doorbells;

/// The state of a delegated queue pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
enum State {
    /// The queue pair does not exist on the controller, and no command is in flight.
    Idle,
    /// The read queue may submit commands.
    Open,
    /// The read queue has asked the driver to recreate the queue pair.
    ResetRequested,
    /// The driver is deleting the queue pair. It must not be used, but the controller still owns its buffers.
    Closing,
    /// The controller has stopped using the queue pair and its buffers.
    Released,
    /// The driver has ended.
    Ended,
    /// The driver has ended, and the controller may still access the read queue's buffers.
    Held,
}

const STATES: [State; 7] = [
    State::Idle,
    State::Open,
    State::ResetRequested,
    State::Closing,
    State::Released,
    State::Ended,
    State::Held,
];

/// The state shared between the driver and one read queue.
#[derive(Clone, Debug)]
pub(super) struct Handshake(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    state: AtomicU8,
    /// Whether the controller uses shadow doorbells. Set before the queue opens.
    shadow: AtomicBool,
}

impl Handshake {
    fn new(shadow: bool) -> Self {
        Self(Arc::new(Shared { state: AtomicU8::new(State::Open as u8), shadow: AtomicBool::new(shadow) }))
    }

    fn state(&self) -> State {
        STATES[usize::from(self.0.state.load(Ordering::Acquire))]
    }

    /// Atomically moves to the state that `next` returns, if any.
    fn transition(&self, next: impl Fn(State) -> Option<State>) {
        let next = |state: u8| next(STATES[usize::from(state)]).map(|state| state as u8);
        let _ = self.0.state.try_update(Ordering::AcqRel, Ordering::Acquire, next);
    }

    /// Signals that the queue pair exists on the controller.
    pub(super) fn open(&self, shadow: bool) {
        self.0.shadow.store(shadow, Ordering::Relaxed);
        self.transition(|state| (state == State::Idle).then_some(State::Open));
    }

    /// Signals that the queue pair is being deleted.
    pub(super) fn close(&self) {
        self.transition(|state| {
            matches!(state, State::Open | State::ResetRequested).then_some(State::Closing)
        });
    }

    /// Signals that the controller no longer uses the queue pair or the buffers of its commands.
    pub(super) fn release(&self) {
        let is_closing = |state| matches!(state, State::Open | State::ResetRequested | State::Closing);
        self.transition(|state| is_closing(state).then_some(State::Released));
    }

    /// Signals that the driver has ended. `dma_disabled` is true if the controller can no longer access
    /// memory.
    pub(super) fn end(&self, dma_disabled: bool) {
        self.transition(|state| {
            let is_free = dma_disabled || matches!(state, State::Idle | State::Released);
            Some(if is_free { State::Ended } else { State::Held })
        });
    }

    /// Returns true if the driver may create the queue pair.
    pub(super) fn is_idle(&self) -> bool {
        self.state() == State::Idle
    }

    /// Returns true if the read queue has asked for the queue pair to be recreated.
    pub(super) fn needs_reset(&self) -> bool {
        self.state() == State::ResetRequested
    }
}

impl Driver {
    /// Delegates I/O queue `queue` to a [`ReadQueue`], which any thread may use. That thread's platform must
    /// map the same registers and control memory.
    ///
    /// Returns `None` if the queue is in use or does not currently exist on the controller.
    pub fn delegate(&mut self, queue: usize) -> Option<ReadQueue> {
        let is_ready = self.is_ready();
        let shadow = self.doorbells.shadow;
        let io = self.queues.get_mut(queue)?;
        if !is_ready || io.delegated.is_some() || io.absent || io.broken || io.used() > 0 {
            return None;
        }
        let own = io.clone();
        let handshake = io.delegated.insert(Handshake::new(shadow)).clone();
        Some(ReadQueue {
            handshake,
            io: own,
            has_rings: true,
            doorbells: self.doorbells,
            config: self.config,
            info: self.info.clone()?,
            namespaces: self.namespaces.clone(),
            deadline_check_at: Instant::FAR_FUTURE,
            outcomes: VecDeque::new(),
            counters: Counters::default(),
        })
    }
}

/// A read-only I/O queue pair owned by a thread other than the driver's.
#[derive(Debug)]
pub struct ReadQueue {
    handshake: Handshake,
    io: IoQueue,
    /// Whether the ring positions belong to the current, or most recent, queue pair on the controller.
    has_rings: bool,
    doorbells: Doorbells,
    config: Config,
    info: ControllerInfo,
    /// The namespaces at the time of delegation.
    namespaces: Vec<Namespace>,
    /// When deadlines are next checked.
    deadline_check_at: Instant,
    outcomes: VecDeque<Outcome>,
    counters: Counters,
}

impl ReadQueue {
    /// Polls completions, deadlines and the driver's state once. Returns true if it made progress.
    pub fn poll<P: Platform>(&mut self, platform: &mut P, now: Instant) -> bool {
        match self.sync_state() {
            State::Open => {
                let any = self.reap(platform);
                if now >= self.deadline_check_at {
                    self.check_deadlines(now);
                }
                self.io.ring.ring_doorbell(platform, self.doorbells);
                any
            }
            State::Released => {
                self.has_rings = false;
                let timed_out = IoError::TimedOut(1);
                let any = self.end_all(&timed_out, BufferState::Free);
                self.handshake.transition(|state| (state == State::Released).then_some(State::Idle));
                any
            }
            State::Ended => self.end_all(&IoError::Ended(EndReason::Closed), BufferState::Free),
            State::Held => self.end_all(&IoError::Ended(EndReason::Closed), BufferState::Held),
            State::Closing if self.config.has_bug(Planted::ReleaseReadQueueEarly) => {
                self.end_all(&IoError::TimedOut(1), BufferState::Free)
            }
            State::Idle | State::ResetRequested | State::Closing => false,
        }
    }

    /// Queues a read. The doorbell is rung by the next [`Self::poll`] or [`Self::ring_doorbell`]. The
    /// controller owns the buffer until the request's outcome is delivered.
    ///
    /// # Errors
    /// [`SubmitError`] if the request was rejected. Nothing was sent, and no outcome follows.
    pub fn submit<P: Platform>(
        &mut self,
        platform: &mut P,
        now: Instant,
        request: &Request<'_>,
    ) -> Result<(), SubmitError> {
        if self.sync_state() != State::Open {
            return Err(if self.ended() {
                SubmitError::Ended(EndReason::Closed)
            } else {
                SubmitError::NotReady
            });
        }
        if request.operation != Operation::Read {
            return Err(SubmitError::Unsupported);
        }
        let namespace = self.namespaces.iter().find(|ns| ns.nsid == request.nsid && !ns.gone);
        let namespace = namespace.ok_or(SubmitError::NoNamespace)?;
        check(&self.info, namespace, request)?;
        let deadline = begin(&mut self.io, platform, now, &self.config, (&self.info, namespace), request)?;
        self.counters.sent += 1;
        self.deadline_check_at = self.deadline_check_at.min(deadline);
        Ok(())
    }

    /// Rings the doorbell for the commands submitted since the last poll.
    pub fn ring_doorbell<P: Platform>(&mut self, platform: &mut P) {
        if self.sync_state() == State::Open {
            self.io.ring.ring_doorbell(platform, self.doorbells);
        }
    }

    /// Returns true if commands are queued for which the doorbell has not been rung.
    #[must_use]
    pub fn needs_doorbell(&self) -> bool {
        self.is_open() && self.io.ring.needs_doorbell()
    }

    /// Returns true if every command slot is in use.
    #[must_use]
    pub fn is_full(&self) -> bool {
        !self.io.can_submit()
    }

    /// Returns true if the queue pair is usable, and false while it is being recreated.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.handshake.state() == State::Open
    }

    /// Returns true if the driver has ended, which makes this queue permanently unusable.
    #[must_use]
    pub fn ended(&self) -> bool {
        matches!(self.handshake.state(), State::Ended | State::Held)
    }

    /// Returns the latest time at which [`Self::poll`] must be called again.
    #[must_use]
    pub const fn next_poll(&self) -> Instant {
        self.deadline_check_at
    }

    /// Removes and returns the oldest outcome.
    pub fn pop_outcome(&mut self) -> Option<Outcome> {
        self.outcomes.pop_front()
    }

    /// Returns this queue's cumulative counters.
    #[must_use]
    pub const fn counters(&self) -> Counters {
        self.counters
    }

    /// Returns the number of commands in flight.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.io.used()
    }

    /// Loads the shared state, and rewinds the rings if the queue pair was recreated.
    fn sync_state(&mut self) -> State {
        let state = self.handshake.state();
        if state == State::Open && !self.has_rings {
            self.io.ring.rewind();
            self.doorbells.shadow = self.handshake.0.shadow.load(Ordering::Relaxed);
            self.has_rings = true;
        }
        state
    }

    fn reap<P: Platform>(&mut self, platform: &mut P) -> bool {
        let mut any = false;
        while self.io.used() > 0 {
            let Some(completion) = self.io.ring.pop(platform, true) else { break };
            any = true;
            let Some(slot) = self.io.match_completion(&completion) else {
                self.counters.spurious_completions += 1;
                self.request_reset();
                break;
            };
            let status = completion.status;
            let result = if status.is_success() { Ok(()) } else { Err(IoError::Status(status)) };
            self.finish(slot, result, BufferState::Free);
        }
        any
    }

    fn check_deadlines(&mut self, now: Instant) {
        let running = self.io.slots.iter().filter_map(|slot| match slot.stage {
            Stage::Running(until) => Some(until),
            _ => None,
        });
        self.deadline_check_at = running.min().unwrap_or(Instant::FAR_FUTURE);
        if self.deadline_check_at <= now {
            self.deadline_check_at = Instant::FAR_FUTURE;
            self.request_reset();
        }
    }

    fn request_reset(&self) {
        self.handshake.transition(|state| (state == State::Open).then_some(State::ResetRequested));
    }

    fn end_all(&mut self, error: &IoError, memory: BufferState) -> bool {
        let running = self.io.in_flight();
        running.iter().for_each(|slot| self.finish(*slot, Err(error.clone()), memory));
        !running.is_empty()
    }

    fn finish(&mut self, slot: u16, result: Result<(), IoError>, memory: BufferState) {
        let token = self.io.slots[usize::from(slot)].token;
        self.io.free(slot);
        self.counters.completed += 1;
        self.outcomes.push_back(Outcome { token, result, memory });
    }
}

#[cfg(feature = "loom")]
#[cfg(test)]
mod models {
    use std::time::Duration;

    use ashlar_env::cross_thread::model::{Memory, check, spawn};

    use super::*;
    use crate::testing::{Faults, Model};
    use crate::{DmaRun, Layout};

    /// Returns a read queue with a read that the controller never completes, and a time after the read's deadline.
    fn stuck_read_queue() -> (ReadQueue, Model, Instant) {
        let (layout, mut now) = (Layout::new(1, 4), Instant(1));
        let mut model = Model::new(0, Faults { lost: 1000, ..Faults::default() }, layout);
        let mut driver = Driver::new(Config::new(layout));
        while !driver.is_ready() {
            now = now.plus(Duration::from_millis(1));
            model.advance(now);
            driver.poll(&mut model, now);
        }
        let mut queue = driver.delegate(0).unwrap();
        let runs = &[DmaRun { bus: 1 << 32, len: 4096 }];
        let blocks = 4096 >> queue.namespaces[0].info.block_shift;
        let read = Request { token: 7, nsid: 1, operation: Operation::Read, lba: 0, blocks, runs };
        queue.submit(&mut model, now, &read).unwrap();
        let late = queue.next_poll();
        (queue, model, late)
    }

    #[test]
    fn a_reset_that_races_with_a_timeout_frees_the_buffer_once_and_only_after_the_controller() {
        check(None, || {
            let (mut queue, mut model, now) = stuck_read_queue();
            let (handshake, shadow) = (queue.handshake.clone(), !queue.doorbells.shadow);
            let [buffer, rings] = [(); 2].map(|()| Memory::default());
            let (controllers_buffer, drivers_rings) = (buffer.clone(), rings.clone());
            let driver = spawn(move || {
                handshake.close();
                controllers_buffer.write();
                handshake.release();
                if handshake.is_idle() {
                    assert!(drivers_rings.is_written(), "the read queue still uses the rings");
                    handshake.open(shadow);
                }
            });
            rings.write();
            let mut outcomes = 0;
            let mut poll = || {
                queue.poll(&mut model, now);
                while queue.pop_outcome().is_some() {
                    assert!(buffer.is_written(), "the controller still uses the buffer");
                    outcomes += 1;
                }
                assert!(outcomes == 0 || !queue.has_rings || queue.doorbells.shadow == shadow);
            };
            (0..3).for_each(|_| poll());
            driver.join().unwrap();
            poll();
            assert_eq!(outcomes, 1);
        });
    }
}
