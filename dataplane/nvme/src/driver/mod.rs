//! The driver: one controller, its admin queue, its I/O queues and its namespaces.
//!
//! ```text
//!            +--> Disabling --> Enabling --> Setup --> Ready --+--> ShuttingDown --> Ended
//!   new -----+        ^                                        |
//!                     +---------- reset -----------------------+--> Ended (gone, no answer, cache lost, ...)
//! ```
//!
//! The caller turns it: [`Driver::turn`] looks at registers and completions, takes the next step, sends what waits and
//! rings each doorbell once. Between turns it takes requests ([`Driver::submit`]) and gives outcomes and events.
//!
//! What happens to a late command: its abort is asked for; if that does not help its queue is deleted and made anew;
//! if that does not, the controller is reset; if that does not, the driver ends, cuts the controller off from memory
//! and fails everything. A command is sent again after a queue or the controller was reset, up to
//! [`Config::attempts_max`] times: whoever asked has no answer yet, so nothing was ordered after it.
//!
//! A controller that loses its volatile cache behind the driver's back must not look as if it had kept it. Where its
//! registers show that it failed or lost power (fatal status, not ready by itself, the admin queue's address gone) and
//! acknowledged writes were not flushed, the driver ends with [`EndReason::LostCache`].

mod admin;
mod complete;
mod escalation;
mod housekeeping;
mod queue;
mod read_queue;
mod setup;
mod submit;
mod types;
mod verdict;

use std::collections::VecDeque;

use ashlar_env::Instant;

use admin::{Admin, Query};
use queue::IoQueue;
pub use read_queue::ReadQueue;
use setup::Phase;
pub use types::{
    Config, Counters, EndReason, Event, IoError, Memory, Namespace, Operation, Outcome, Planted, Refused,
    Request,
};
pub use verdict::Verdict;

use crate::identify::{ControllerInfo, IdentifyError};
use crate::platform::Platform;
use crate::register::Cap;
use crate::ring::{Doorbells, Ring};

/// Events kept for a caller that does not take them.
const EVENTS_MAX: usize = 256;

/// A controller and all that is known of it.
#[derive(Debug)]
pub struct Driver {
    config: Config,
    phase: Phase,
    cap: Cap,
    doorbells: Doorbells,
    admin: Admin,
    queues: Vec<IoQueue>,
    info: Option<ControllerInfo>,
    /// Whether the volatile cache is there and on.
    cached: bool,
    namespaces: Vec<Namespace>,
    /// What is still to be looked up.
    queries: VecDeque<Query>,
    /// No event request before this time.
    next_event_at: Instant,
    /// The controller takes no event requests.
    no_events: bool,
    /// Deadlines are looked at from this time on.
    check_at: Instant,
    /// The controller's status is looked at from this time on.
    watch_at: Instant,
    /// Resets since the last command that was done.
    consecutive_resets: u8,
    outcomes: VecDeque<Outcome>,
    events: VecDeque<Event>,
    counters: Counters,
    /// It ended and could not cut the controller off.
    dma_possible: bool,
    /// Branches can take memory back.
    released: bool,
}

impl Driver {
    /// A driver for a controller that nobody else uses. Turn it to bring the controller up.
    #[must_use]
    pub fn new(config: Config) -> Self {
        let layout = config.layout;
        let queue = |index: u16| {
            let (submissions, completions) = (layout.submissions(index), layout.completions(index));
            IoQueue::new(index, Ring::new(index + 1, layout.depth(), submissions, completions))
        };
        Self {
            config,
            phase: Phase::New,
            cap: Cap::default(),
            doorbells: Doorbells { stride_bytes: 4, shadow: false },
            admin: Admin::new(),
            queues: (0..layout.queues()).map(queue).collect(),
            info: None,
            cached: true,
            namespaces: Vec::new(),
            queries: VecDeque::new(),
            next_event_at: Instant(0),
            no_events: false,
            check_at: Instant::FAR_FUTURE,
            watch_at: Instant(0),
            consecutive_resets: 0,
            outcomes: VecDeque::new(),
            events: VecDeque::new(),
            counters: Counters::default(),
            dma_possible: false,
            released: false,
        }
    }

    /// Looks at everything once; `true` if there was anything.
    pub fn turn<P: Platform>(&mut self, platform: &mut P, now: Instant) -> bool {
        let mut worked = match self.phase {
            Phase::Ended(_) => return false,
            Phase::Setup(_) | Phase::Ready => self.collect(platform, now),
            Phase::New | Phase::Disabling { .. } | Phase::Enabling { .. } | Phase::ShuttingDown { .. } => {
                self.advance(platform, now)
            }
        };
        if now >= self.watch_at && matches!(self.phase, Phase::Setup(_) | Phase::Ready) {
            self.watch(platform, now);
        }
        if now >= self.check_at {
            self.check_deadlines(platform, now);
        }
        if matches!(self.phase, Phase::Ready) {
            worked |= self.housekeep(platform, now);
            worked |= self.send_waiting(platform, now);
        }
        self.ring(platform);
        worked
    }

    /// Tells the controller of what was submitted since the last turn.
    pub fn ring<P: Platform>(&mut self, platform: &mut P) {
        if !matches!(self.phase, Phase::Setup(_) | Phase::Ready) {
            return;
        }
        self.admin.ring(platform, self.doorbells);
        for queue in &mut self.queues {
            if !queue.absent {
                queue.ring.ring(platform, self.doorbells);
            }
        }
    }

    /// Whether commands were taken that the controller was not told of.
    #[must_use]
    pub fn has_unrung(&self) -> bool {
        self.queues.iter().any(|queue| !queue.absent && queue.ring.has_unrung())
    }

    /// When to take the next turn if nothing else happens.
    #[must_use]
    pub fn next_turn(&self, now: Instant) -> Instant {
        match self.phase {
            Phase::Ended(_) => Instant::FAR_FUTURE,
            Phase::Setup(_) | Phase::Ready => {
                let mut next = self.check_at.min(self.watch_at);
                if !self.no_events && !self.admin.awaits_event() {
                    next = next.min(self.next_event_at);
                }
                next.max(now)
            }
            _ => now.plus(std::time::Duration::from_millis(1)),
        }
    }

    /// The next outcome.
    pub fn pop_outcome(&mut self) -> Option<Outcome> {
        self.outcomes.pop_front()
    }

    /// The next event.
    pub fn pop_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Whether commands are taken.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        matches!(self.phase, Phase::Ready)
    }

    /// Why it ended, if it did.
    #[must_use]
    pub fn ended(&self) -> Option<&EndReason> {
        match &self.phase {
            Phase::Ended(reason) => Some(reason),
            _ => None,
        }
    }

    /// Whether it ended without a way to keep the controller from its memory: control memory must stay, too.
    #[must_use]
    pub fn holds_memory(&self) -> bool {
        self.dma_possible
    }

    /// What the controller says of itself, once it was asked.
    #[must_use]
    pub fn info(&self) -> Option<&ControllerInfo> {
        self.info.as_ref()
    }

    /// The namespaces that can be used, ascending.
    pub fn namespaces(&self) -> impl Iterator<Item = &Namespace> {
        self.namespaces.iter().filter(|namespace| !namespace.gone)
    }

    /// The namespaces that are there and cannot be used, ascending, and why.
    pub fn unusable_namespaces(&self) -> impl Iterator<Item = (u32, &IdentifyError)> {
        self.namespaces.iter().filter_map(|namespace| Some((namespace.nsid, namespace.unusable.as_ref()?)))
    }

    /// The namespace of that number.
    #[must_use]
    pub fn namespace(&self, nsid: u32) -> Option<&Namespace> {
        self.namespaces().find(|namespace| namespace.nsid == nsid)
    }

    /// Whether completed writes may rest in a volatile cache.
    #[must_use]
    pub fn volatile_cache(&self) -> bool {
        self.cached
    }

    /// What it did so far.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Commands under way or waiting, over all queues.
    #[must_use]
    pub fn in_use(&self) -> usize {
        self.queues.iter().map(IoQueue::used).sum()
    }

    /// Whether branches should take a turn soon, since this was asked last: what they have under way has ended without an interrupt.
    pub fn take_released(&mut self) -> bool {
        std::mem::take(&mut self.released)
    }

    /// The controller has let go of I/O queue `queue`.
    fn release(&mut self, queue: usize) {
        if let Some(handshake) = &self.queues[queue].delegated {
            handshake.release();
            self.released = true;
        }
    }

    fn emit(&mut self, event: Event) {
        if self.events.len() < EVENTS_MAX {
            self.events.push_back(event);
        }
    }

    fn planted(&self, bug: Planted) -> bool {
        self.config.planted == Some(bug)
    }
}
