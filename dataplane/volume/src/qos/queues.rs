//! The throttled operations of one reactor, in one FIFO queue per (volume, host) pair. The head of each queue
//! has reserved its tokens, so queues are served in grant order and none starves.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Waker;

use ashlar_env::Instant;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{InitiatorKey, Issuer, WritePolicy};

use super::limits::{Cost, Grants, Limiter, Limits};

/// An index into the table of waiters.
pub(super) type Ticket = u32;

/// The state of a throttled operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitState {
    Waiting,
    Admitted,
    Aborted,
}

/// An operation's volume and issuer, and whether it modifies data.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    pub volume: VolumeId,
    pub issuer: Issuer,
    pub is_write: bool,
}

struct Waiter {
    state: WaitState,
    origin: Origin,
    cost: Cost,
    since: Instant,
    waker: Option<Waker>,
}

struct WaitQueue {
    volume: VolumeId,
    initiator: InitiatorKey,
    limiters: [Option<Arc<Limiter>>; 2],
    /// The head operation's grants in `limiters`.
    grants: [Option<Grants>; 2],
    ready: Instant,
    queue: VecDeque<Ticket>,
}

impl WaitQueue {
    fn reserve(&mut self, cost: Cost, now: Instant) {
        self.ready = now;
        for (limiter, grants) in self.limiters.iter().zip(&mut self.grants) {
            *grants = limiter.as_ref().map(|limiter| limiter.reserve(cost, now));
            self.ready = grants.iter().map(|grants| grants.ready).fold(self.ready, Ord::max);
        }
    }

    fn refund(&mut self, now: Instant) {
        for (limiter, grants) in self.limiters.iter().zip(&mut self.grants) {
            if let (Some(limiter), Some(grants)) = (limiter, grants.take()) {
                limiter.refund(grants, now);
            }
        }
    }

    /// Returns the limiter whose limit delays the head operation the longest.
    fn slowest_limiter(&self) -> Option<&Arc<Limiter>> {
        let both = self.limiters.iter().zip(&self.grants);
        let ready = both.filter_map(|(limiter, grants)| Some((grants.as_ref()?.ready, limiter.as_ref()?)));
        ready.max_by_key(|(ready, _)| *ready).map(|(_, limiter)| limiter)
    }
}

fn limiters(limits: &Limits, volume: VolumeId, initiator: InitiatorKey) -> [Option<Arc<Limiter>>; 2] {
    [limits.of_host(initiator, volume).cloned(), limits.volumes.get(&volume).cloned()]
}

/// The wait queues of one reactor; see the module documentation.
#[derive(Default)]
pub(super) struct WaitQueues {
    limits: Arc<Limits>,
    queues: Vec<WaitQueue>,
    waiters: Vec<Option<Waiter>>,
    free: Vec<Ticket>,
    /// Issuers whose writes are paused or aborted.
    policies: Vec<(Issuer, WritePolicy)>,
}

impl WaitQueues {
    /// Returns true if any limit is set or any issuer's writes are paused or aborted.
    pub fn may_wait(&self) -> bool {
        !self.limits.is_empty() || !self.policies.is_empty()
    }

    /// Returns the volumes for which an operation is queued, possibly several times.
    pub fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.waiters.iter().flatten().map(|waiter| waiter.origin.volume)
    }

    /// Returns `None` if the operation may start now, otherwise a ticket to wait on.
    pub fn enter(&mut self, origin: Origin, cost: Cost, now: Instant) -> Option<Ticket> {
        let wait_queue = self.queue_of(origin, cost, now);
        if wait_queue.is_none() && self.write_policy(origin) == WritePolicy::Run {
            return None;
        }
        let state = if wait_queue.is_some() { WaitState::Waiting } else { WaitState::Admitted };
        let waiter = Waiter { state, origin, cost, since: now, waker: None };
        let ticket = self.free.pop().unwrap_or_else(|| {
            self.waiters.push(None);
            self.waiters.len() as Ticket - 1
        });
        self.waiters[ticket as usize] = Some(waiter);
        if let Some(wait_queue) = wait_queue {
            self.queues[wait_queue].queue.push_back(ticket);
        }
        Some(ticket)
    }

    /// Returns the index of the queue in which the operation must wait, or `None` if it need not wait.
    fn queue_of(&mut self, origin: Origin, cost: Cost, now: Instant) -> Option<usize> {
        let volume = origin.volume;
        let initiator = origin.issuer.initiator;
        let found = self
            .queues
            .iter()
            .position(|wait_queue| wait_queue.volume == volume && wait_queue.initiator == initiator);
        if found.is_some() {
            return found;
        }
        let limiters = limiters(&self.limits, volume, initiator);
        if limiters.iter().all(Option::is_none) {
            return None;
        }
        let queue = VecDeque::new();
        let mut wait_queue = WaitQueue { volume, initiator, limiters, grants: [None; 2], ready: now, queue };
        wait_queue.reserve(cost, now);
        if wait_queue.ready <= now {
            return None;
        }
        self.queues.push(wait_queue);
        Some(self.queues.len() - 1)
    }

    fn write_policy(&self, origin: Origin) -> WritePolicy {
        if origin.is_write { self.write_policy_of(origin.issuer) } else { WritePolicy::Run }
    }

    /// Returns the policy for the writes of `issuer`.
    pub fn write_policy_of(&self, issuer: Issuer) -> WritePolicy {
        let found = self.policies.iter().find(|(by, _)| by.pauses(issuer));
        found.map_or(WritePolicy::Run, |(_, state)| *state)
    }

    fn waiter(&mut self, ticket: Ticket) -> &mut Waiter {
        self.waiters[ticket as usize].as_mut().expect("a ticket has a waiter")
    }

    /// Returns the operation's state. If it is still waiting, registers `waker`.
    pub fn poll(&mut self, ticket: Ticket, waker: &Waker) -> WaitState {
        let origin = self.waiter(ticket).origin;
        let write_policy = self.write_policy(origin);
        let waiter = self.waiter(ticket);
        let state = match write_policy {
            WritePolicy::Abort => WaitState::Aborted,
            WritePolicy::Pause if waiter.state == WaitState::Admitted => WaitState::Waiting,
            _ => waiter.state,
        };
        if state == WaitState::Waiting {
            waiter.waker = Some(waker.clone());
        }
        state
    }

    /// Pauses, aborts or resumes the writes of the issuer's host queue. Returns the wakers to call.
    pub fn set_write_policy(&mut self, issuer: Issuer, state: WritePolicy) -> Vec<Waker> {
        self.policies.retain(|(by, _)| (by.session, by.queue) != (issuer.session, issuer.queue));
        if state != WritePolicy::Run {
            self.policies.push((issuer, state));
        }
        if state == WritePolicy::Pause {
            return Vec::new();
        }
        let affected = self.waiters.iter_mut().flatten().filter(|waiter| issuer.pauses(waiter.origin.issuer));
        affected.filter_map(|waiter| waiter.waker.take()).collect()
    }

    /// Returns true if no ticket is outstanding.
    pub fn is_empty(&self) -> bool {
        self.free.len() == self.waiters.len()
    }

    /// Releases the ticket of an operation that has started, was aborted or was dropped.
    pub fn leave(&mut self, ticket: Ticket, now: Instant) {
        let waiter = self.waiters[ticket as usize].take().expect("a ticket is released once");
        self.free.push(ticket);
        if waiter.state == WaitState::Waiting {
            self.dequeue(|of| of == ticket, now);
        }
    }

    /// Removes the matching tickets from their queues. A removed head's tokens are refunded.
    fn dequeue(&mut self, is_selected: impl Fn(Ticket) -> bool, now: Instant) {
        for wait_queue in &mut self.queues {
            let Some(&head) = wait_queue.queue.front() else { continue };
            wait_queue.queue.retain(|&ticket| !is_selected(ticket));
            if is_selected(head) {
                wait_queue.refund(now);
                if let Some(&next) = wait_queue.queue.front() {
                    let next = self.waiters[next as usize].as_ref().expect("a queued ticket has a waiter");
                    wait_queue.reserve(next.cost, now);
                }
            }
        }
        self.queues.retain(|wait_queue| !wait_queue.queue.is_empty());
    }

    /// Aborts the operations from the issuer's host queue to `volume` that have not started, even if already
    /// admitted. Returns the wakers to call.
    pub fn abort_queued(&mut self, volume: VolumeId, issuer: Issuer, now: Instant) -> Vec<Waker> {
        let is_selected =
            |waiter: &Waiter| waiter.origin.volume == volume && issuer.aborts(waiter.origin.issuer);
        let waiters = (0..).zip(&self.waiters);
        let aborted = waiters.filter(|(_, waiter)| waiter.as_ref().is_some_and(is_selected));
        let aborted: Vec<Ticket> = aborted.map(|(ticket, _)| ticket).collect();
        if aborted.is_empty() {
            return Vec::new();
        }
        self.dequeue(|ticket| aborted.contains(&ticket), now);
        let end = |ticket: &Ticket| {
            let waiter = self.waiter(*ticket);
            waiter.state = WaitState::Aborted;
            waiter.waker.take()
        };
        aborted.iter().filter_map(end).collect()
    }

    /// Applies new limits, also to queued operations.
    pub fn set_limits(&mut self, limits: Arc<Limits>, now: Instant) {
        for wait_queue in &mut self.queues {
            wait_queue.refund(now);
        }
        self.limits = limits;
        for wait_queue in &mut self.queues {
            wait_queue.limiters = limiters(&self.limits, wait_queue.volume, wait_queue.initiator);
            let head = *wait_queue.queue.front().expect("empty queues are removed");
            let head = self.waiters[head as usize].as_ref().expect("a queued ticket has a waiter");
            wait_queue.reserve(head.cost, now);
        }
    }

    /// Admits all operations that are due at `now` and collects their wakers.
    pub fn advance(&mut self, now: Instant, wakers: &mut Vec<Waker>) {
        // Always serve the queue whose head was due first; grants made in this loop are due later.
        while let Some(wait_queue) = self
            .queues
            .iter_mut()
            .filter(|wait_queue| wait_queue.ready <= now)
            .min_by_key(|wait_queue| wait_queue.ready)
        {
            let ticket = wait_queue.queue.pop_front().expect("empty queues are removed");
            let waiter = self.waiters[ticket as usize].as_mut().expect("a queued ticket has a waiter");
            waiter.state = WaitState::Admitted;
            wakers.extend(waiter.waker.take());
            if let Some(limiter) = wait_queue.slowest_limiter() {
                limiter.waits.record(now.since(waiter.since));
            }
            match wait_queue.queue.front() {
                Some(&next) => {
                    let next = self.waiters[next as usize].as_ref().expect("a queued ticket has a waiter");
                    wait_queue.reserve(next.cost, now);
                }
                None => self.queues.retain(|wait_queue| !wait_queue.queue.is_empty()),
            }
        }
    }

    /// Returns the time at which the next operation is due.
    pub fn next(&self) -> Option<Instant> {
        self.queues.iter().map(|wait_queue| wait_queue.ready).min()
    }

    /// Returns the number of queued operations.
    pub fn waiting(&self) -> usize {
        self.queues.iter().map(|wait_queue| wait_queue.queue.len()).sum()
    }
}
