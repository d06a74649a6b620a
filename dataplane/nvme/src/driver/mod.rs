//! The driver: one controller, its admin queue, its I/O queues and its namespaces.
//!
//! ```text
//!            +--> Disabling --> Enabling --> Setup --> Ready --+--> ShuttingDown --> Ended
//!   new -----+        ^                                        |
//!                     +---------- reset -----------------------+--> Ended (removed, hung, cache lost, ...)
//! ```
//!
//! The caller polls the driver: [`Driver::poll`] checks registers and completions, advances the state
//! machine, sends pending retries and rings each doorbell once. Between polls the driver accepts requests
//! ([`Driver::submit`]) and returns outcomes and events.
//!
//! A timeout escalates in steps. The driver aborts the command, then deletes and recreates its queue, then
//! resets the controller, and finally ends, which disables DMA and fails all commands. After a queue or
//! controller reset a command is sent again, up to [`Config::attempts_max`] times in total. This is safe
//! because the caller has no completion yet, so it cannot have ordered anything after the command.
//!
//! The loss of a volatile write cache must never go unreported. If the registers show a failure or power loss
//! (fatal status, ready bit cleared unexpectedly, or admin queue address lost) while acknowledged writes are
//! unflushed, the driver ends with [`EndReason::LostCache`].

mod admin;
mod complete;
mod disposition;
mod escalation;
mod housekeeping;
mod queue;
mod read_queue;
mod setup;
mod submit;
mod types;

use std::collections::VecDeque;

use ashlar_env::Instant;

use admin::{Admin, Query};
pub use disposition::Disposition;
use queue::IoQueue;
pub use read_queue::ReadQueue;
use setup::Phase;
pub use types::{
    BufferState, Config, Counters, EndReason, Event, IoError, Namespace, Outcome, Planted, Request,
    SubmitError,
};

use crate::identify::{ControllerInfo, IdentifyError};
use crate::platform::Platform;
use crate::register::Cap;
use crate::ring::{Doorbells, Ring};

/// Maximum number of undelivered events. Further events are dropped.
const EVENTS_MAX: usize = 256;

/// The state machine that drives one NVMe controller.
#[derive(Debug)]
pub struct Driver {
    config: Config,
    phase: Phase,
    cap: Cap,
    doorbells: Doorbells,
    admin: Admin,
    queues: Vec<IoQueue>,
    info: Option<ControllerInfo>,
    /// Whether a volatile write cache is present and enabled.
    cached: bool,
    namespaces: Vec<Namespace>,
    /// Housekeeping queries that have not been sent yet.
    queries: VecDeque<Query>,
    /// Earliest time for the next Asynchronous Event Request.
    next_event_at: Instant,
    /// The controller rejects Asynchronous Event Requests.
    events_unsupported: bool,
    /// When deadlines are next checked.
    deadline_check_at: Instant,
    /// When CSTS is next checked.
    status_check_at: Instant,
    /// Controller resets since the last successful I/O command.
    consecutive_resets: u8,
    outcomes: VecDeque<Outcome>,
    events: VecDeque<Event>,
    counters: Counters,
    /// The driver ended but could not disable the controller's DMA.
    dma_possible: bool,
    /// A read queue can release its buffers.
    released: bool,
}

impl Driver {
    /// Creates a driver with exclusive use of a controller. Call [`Self::poll`] to initialise the controller.
    #[must_use]
    pub fn new(config: Config) -> Self {
        let layout = config.layout;
        let queue = |index: u16| {
            let submissions = layout.submissions(index);
            let completions = layout.completions(index);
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
            events_unsupported: false,
            deadline_check_at: Instant::FAR_FUTURE,
            status_check_at: Instant(0),
            consecutive_resets: 0,
            outcomes: VecDeque::new(),
            events: VecDeque::new(),
            counters: Counters::default(),
            dma_possible: false,
            released: false,
        }
    }

    /// Polls registers, completions and deadlines once. Returns true if it made progress.
    pub fn poll<P: Platform>(&mut self, platform: &mut P, now: Instant) -> bool {
        let mut worked = match self.phase {
            Phase::Ended(_) => return false,
            Phase::Setup(_) | Phase::Ready => self.reap(platform, now),
            Phase::New | Phase::Disabling { .. } | Phase::Enabling { .. } | Phase::ShuttingDown { .. } => {
                self.advance(platform, now)
            }
        };
        if now >= self.status_check_at && matches!(self.phase, Phase::Setup(_) | Phase::Ready) {
            self.check_status(platform, now);
        }
        if now >= self.deadline_check_at {
            self.check_deadlines(platform, now);
        }
        if matches!(self.phase, Phase::Ready) {
            worked |= self.run_housekeeping(platform, now);
            worked |= self.send_retries(platform, now);
        }
        self.ring_doorbell(platform);
        worked
    }

    /// Rings the doorbells for the commands submitted since the last poll.
    pub fn ring_doorbell<P: Platform>(&mut self, platform: &mut P) {
        if !matches!(self.phase, Phase::Setup(_) | Phase::Ready) {
            return;
        }
        self.admin.ring_doorbell(platform, self.doorbells);
        for queue in &mut self.queues {
            if !queue.absent {
                queue.ring.ring_doorbell(platform, self.doorbells);
            }
        }
    }

    /// Returns true if commands are queued for which the doorbell has not been rung.
    #[must_use]
    pub fn needs_doorbell(&self) -> bool {
        self.queues.iter().any(|queue| !queue.absent && queue.ring.needs_doorbell())
    }

    /// Returns the latest time at which [`Self::poll`] must be called again.
    #[must_use]
    pub fn next_poll(&self, now: Instant) -> Instant {
        match self.phase {
            Phase::Ended(_) => Instant::FAR_FUTURE,
            Phase::Setup(_) | Phase::Ready => {
                let mut next = self.deadline_check_at.min(self.status_check_at);
                if !self.events_unsupported && !self.admin.awaits_event() {
                    next = next.min(self.next_event_at);
                }
                next.max(now)
            }
            _ => now.plus(std::time::Duration::from_millis(1)),
        }
    }

    /// Removes and returns the oldest outcome.
    pub fn pop_outcome(&mut self) -> Option<Outcome> {
        self.outcomes.pop_front()
    }

    /// Removes and returns the oldest event.
    pub fn pop_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Returns true if the driver accepts requests.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        matches!(self.phase, Phase::Ready)
    }

    /// Returns the reason the driver ended, or `None` while it runs.
    #[must_use]
    pub fn ended(&self) -> Option<&EndReason> {
        match &self.phase {
            Phase::Ended(reason) => Some(reason),
            _ => None,
        }
    }

    /// Returns true if the driver ended without disabling DMA. Control memory must then not be freed either.
    #[must_use]
    pub fn holds_memory(&self) -> bool {
        self.dma_possible
    }

    /// Returns the Identify Controller data, once it has been read.
    #[must_use]
    pub fn info(&self) -> Option<&ControllerInfo> {
        self.info.as_ref()
    }

    /// Returns the usable namespaces in ascending order of ID.
    pub fn namespaces(&self) -> impl Iterator<Item = &Namespace> {
        self.namespaces.iter().filter(|namespace| !namespace.gone)
    }

    /// Returns the ID of each active but unusable namespace, in ascending order, with the reason.
    pub fn unusable_namespaces(&self) -> impl Iterator<Item = (u32, &IdentifyError)> {
        self.namespaces.iter().filter_map(|namespace| Some((namespace.nsid, namespace.unusable.as_ref()?)))
    }

    /// Returns the usable namespace with ID `nsid`.
    #[must_use]
    pub fn namespace(&self, nsid: u32) -> Option<&Namespace> {
        self.namespaces().find(|namespace| namespace.nsid == nsid)
    }

    /// Returns true if completed writes may reside in a volatile cache.
    #[must_use]
    pub fn volatile_cache(&self) -> bool {
        self.cached
    }

    /// Returns the driver's cumulative counters.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Returns the number of commands in flight or awaiting a retry, over all queues.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.queues.iter().map(IoQueue::used).sum()
    }

    /// Returns and clears the flag that tells the caller to wake the read queues. It is set when their
    /// commands have ended without an interrupt.
    pub fn take_released(&mut self) -> bool {
        std::mem::take(&mut self.released)
    }

    /// Notifies the read queue, if any, that the controller has stopped using I/O queue `queue`.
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
        self.config.has_bug(bug)
    }
}
