//! An I/O queue that another thread than the driver's reads by.
//!
//! The driver makes the queue's rings, and deletes them; while the controller has them, the [`ReadQueue`] alone uses them. Between the two
//! is a [`Handshake`]:
//!
//! ```text
//!      +----------------------------- taken back --------------------------------+
//!      v                                                                         |
//!    Idle --made--> Open --reset, deletion--> Closing --confirmed--> Released ---+
//!                    |                          ^  |
//!                    +--> Troubled -------------+  +--the end--> Ended, or Held where the controller was not cut off
//! ```
//!
//! The branch takes its memory back when the controller has let go of it, and the driver makes the queue anew only after that. A branch
//! tries nothing twice: whoever reads by it can ask the driver's thread for what it could not read.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use ashlar_env::Instant;

use super::Driver;
use super::queue::{IoQueue, Stage};
use super::submit::{begin, check};
use super::types::{
    Config, Counters, EndReason, IoError, Memory, Namespace, Operation, Outcome, Planted, Refused, Request,
};
use crate::identify::ControllerInfo;
use crate::platform::Platform;
use crate::ring::Doorbells;

/// Where a branch's queue stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
enum State {
    /// The controller does not have it, and the branch has nothing under way.
    Idle,
    /// The branch may use it.
    Open,
    /// The branch wants it made anew.
    ResetRequested,
    /// The driver is taking it away: the branch leaves it alone, but its memory is the controller's yet.
    Closing,
    /// The controller has let go of it.
    Released,
    /// The driver has ended.
    Ended,
    /// The same, and the controller may go on with the branch's memory.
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

/// What a driver and a branch tell each other.
#[derive(Clone, Debug)]
pub(super) struct Handshake(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    state: AtomicU8,
    /// Whether the controller looks at doorbells in memory; settled before the queue is open.
    shadow: AtomicBool,
}

impl Handshake {
    fn new(shadow: bool) -> Self {
        Self(Arc::new(Shared { state: AtomicU8::new(State::Open as u8), shadow: shadow.into() }))
    }

    fn state(&self) -> State {
        STATES[usize::from(self.0.state.load(Ordering::Acquire))]
    }

    /// Goes on to what `next` says, if it says anything.
    fn transition(&self, next: impl Fn(State) -> Option<State>) {
        let next = |state: u8| next(STATES[usize::from(state)]).map(|state| state as u8);
        let _ = self.0.state.fetch_update(Ordering::AcqRel, Ordering::Acquire, next);
    }

    /// The controller has the queue.
    pub(super) fn open(&self, shadow: bool) {
        self.0.shadow.store(shadow, Ordering::Relaxed);
        self.transition(|state| (state == State::Idle).then_some(State::Open));
    }

    /// The queue is being taken away.
    pub(super) fn close(&self) {
        self.transition(|state| {
            matches!(state, State::Open | State::ResetRequested).then_some(State::Closing)
        });
    }

    /// The controller does not use the queue any more, nor the memory of its commands.
    pub(super) fn release(&self) {
        let is_closing = |state| matches!(state, State::Open | State::ResetRequested | State::Closing);
        self.transition(|state| is_closing(state).then_some(State::Released));
    }

    /// The driver has ended; `dma_disabled`: the controller reaches no memory any more.
    pub(super) fn end(&self, dma_disabled: bool) {
        self.transition(|state| {
            let is_free = dma_disabled || matches!(state, State::Idle | State::Released);
            Some(if is_free { State::Ended } else { State::Held })
        });
    }

    /// Whether the queue can be made.
    pub(super) fn is_idle(&self) -> bool {
        self.state() == State::Idle
    }

    /// Whether the branch asks for the queue to be made anew.
    pub(super) fn needs_reset(&self) -> bool {
        self.state() == State::ResetRequested
    }
}

impl Driver {
    /// Gives queue `queue` away, to be read by on any thread; `None` where it is in use, or the controller does not have it now.
    /// The platform there must show the same registers and control memory.
    pub fn delegate(&mut self, queue: usize) -> Option<ReadQueue> {
        let (is_ready, shadow) = (self.is_ready(), self.doorbells.shadow);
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
            check_at: Instant::FAR_FUTURE,
            outcomes: VecDeque::new(),
            counters: Counters::default(),
        })
    }
}

/// An I/O queue to read by.
#[derive(Debug)]
pub struct ReadQueue {
    handshake: Handshake,
    io: IoQueue,
    /// Whether its rings are of the queue that the controller has, or had last.
    has_rings: bool,
    doorbells: Doorbells,
    config: Config,
    info: ControllerInfo,
    /// As they were when it was made.
    namespaces: Vec<Namespace>,
    /// Deadlines are looked at from this time on.
    check_at: Instant,
    outcomes: VecDeque<Outcome>,
    counters: Counters,
}

impl ReadQueue {
    /// Looks at everything once; `true` if there was anything.
    pub fn turn<P: Platform>(&mut self, platform: &mut P, now: Instant) -> bool {
        match self.sync_state() {
            State::Open => {
                let any = self.collect(platform);
                if now >= self.check_at {
                    self.check_deadlines(now);
                }
                self.io.ring.ring(platform, self.doorbells);
                any
            }
            State::Released => {
                self.has_rings = false;
                let timed_out = IoError::TimedOut(1);
                let any = self.end_all(&timed_out, Memory::Free);
                self.handshake.transition(|state| (state == State::Released).then_some(State::Idle));
                any
            }
            State::Ended => self.end_all(&IoError::Ended(EndReason::Closed), Memory::Free),
            State::Held => self.end_all(&IoError::Ended(EndReason::Closed), Memory::Held),
            State::Closing if self.config.planted == Some(Planted::ReleaseReadQueueEarly) => {
                self.end_all(&IoError::TimedOut(1), Memory::Free)
            }
            State::Idle | State::ResetRequested | State::Closing => false,
        }
    }

    /// Takes a request to read. The controller is told in the next turn, or by [`Self::ring`]. Until its outcome the memory is the
    /// controller's.
    ///
    /// # Errors
    /// [`Refused`]; nothing was sent, and there will be no outcome.
    pub fn submit<P: Platform>(
        &mut self,
        platform: &mut P,
        now: Instant,
        request: &Request<'_>,
    ) -> Result<(), Refused> {
        if self.sync_state() != State::Open {
            return Err(if self.ended() { Refused::Ended(EndReason::Closed) } else { Refused::NotReady });
        }
        if request.operation != Operation::Read {
            return Err(Refused::Unsupported);
        }
        let namespace = self.namespaces.iter().find(|it| it.nsid == request.nsid && !it.gone);
        let namespace = namespace.ok_or(Refused::NoNamespace)?;
        check(&self.info, namespace, request)?;
        let deadline = begin(&mut self.io, platform, now, &self.config, (&self.info, namespace), request)?;
        self.counters.sent += 1;
        self.check_at = self.check_at.min(deadline);
        Ok(())
    }

    /// Tells the controller of what was submitted since the last turn.
    pub fn ring<P: Platform>(&mut self, platform: &mut P) {
        if self.sync_state() == State::Open {
            self.io.ring.ring(platform, self.doorbells);
        }
    }

    /// Whether commands were taken that the controller was not told of.
    #[must_use]
    pub fn has_unrung(&self) -> bool {
        self.is_open() && self.io.ring.has_unrung()
    }

    /// Whether as many commands are under way as the queue holds.
    #[must_use]
    pub fn is_full(&self) -> bool {
        !self.io.has_room()
    }

    /// Whether the controller has the queue: else it is being made anew.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.handshake.state() == State::Open
    }

    /// Whether the driver has ended: the branch is of no more use.
    #[must_use]
    pub fn ended(&self) -> bool {
        matches!(self.handshake.state(), State::Ended | State::Held)
    }

    /// When to take the next turn if nothing else happens.
    #[must_use]
    pub const fn next_turn(&self) -> Instant {
        self.check_at
    }

    /// The next outcome.
    pub fn pop_outcome(&mut self) -> Option<Outcome> {
        self.outcomes.pop_front()
    }

    /// What it did so far.
    #[must_use]
    pub const fn counters(&self) -> Counters {
        self.counters
    }

    /// Commands under way.
    #[must_use]
    pub fn in_use(&self) -> usize {
        self.io.used()
    }

    /// Where the queue stands. One that was made anew has empty rings.
    fn sync_state(&mut self) -> State {
        let state = self.handshake.state();
        if state == State::Open && !self.has_rings {
            self.io.ring.rewind();
            self.doorbells.shadow = self.handshake.0.shadow.load(Ordering::Relaxed);
            self.has_rings = true;
        }
        state
    }

    fn collect<P: Platform>(&mut self, platform: &mut P) -> bool {
        let mut any = false;
        while self.io.used() > 0 {
            let Some(completion) = self.io.ring.pop(platform, true) else { break };
            any = true;
            let Some(slot) = self.io.ended(&completion) else {
                self.counters.spurious_completions += 1;
                self.request_reset();
                break;
            };
            let status = completion.status;
            let result = if status.is_success() { Ok(()) } else { Err(IoError::Status(status)) };
            self.finish(slot, result, Memory::Free);
        }
        any
    }

    fn check_deadlines(&mut self, now: Instant) {
        let running = self.io.slots.iter().filter_map(|slot| match slot.stage {
            Stage::Running(until) => Some(until),
            _ => None,
        });
        self.check_at = running.min().unwrap_or(Instant::FAR_FUTURE);
        if self.check_at <= now {
            self.check_at = Instant::FAR_FUTURE;
            self.request_reset();
        }
    }

    fn request_reset(&self) {
        self.handshake.transition(|state| (state == State::Open).then_some(State::ResetRequested));
    }

    fn end_all(&mut self, error: &IoError, memory: Memory) -> bool {
        let running = self.io.in_flight();
        running.iter().for_each(|slot| self.finish(*slot, Err(error.clone()), memory));
        !running.is_empty()
    }

    fn finish(&mut self, slot: u16, result: Result<(), IoError>, memory: Memory) {
        let token = self.io.slots[usize::from(slot)].token;
        self.io.free(slot);
        self.counters.ended += 1;
        self.outcomes.push_back(Outcome { token, result, memory });
    }
}
