//! The throttled operations of one reactor, in one FIFO queue per (volume, host) pair. The head of each queue
//! has booked its tokens, so queues are served in booking order and none starves.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Waker;

use ashlar_env::Instant;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{InitiatorKey, Issuer, WritePolicy};

use super::limits::{Booked, Cost, Limiter, Limits};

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
    fate: WaitState,
    origin: Origin,
    cost: Cost,
    since: Instant,
    waker: Option<Waker>,
}

struct WaitQueue {
    volume: VolumeId,
    initiator: InitiatorKey,
    accounts: [Option<Arc<Limiter>>; 2],
    /// The head operation's bookings in `accounts`.
    booked: [Option<Booked>; 2],
    ready: Instant,
    queue: VecDeque<Ticket>,
}

impl WaitQueue {
    fn book(&mut self, cost: Cost, now: Instant) {
        self.ready = now;
        for (account, booked) in self.accounts.iter().zip(&mut self.booked) {
            *booked = account.as_ref().map(|account| account.book(cost, now));
            self.ready = booked.iter().map(|booked| booked.ready).fold(self.ready, Ord::max);
        }
    }

    fn give_back(&mut self, now: Instant) {
        for (account, booked) in self.accounts.iter().zip(&mut self.booked) {
            if let (Some(account), Some(booked)) = (account, booked.take()) {
                account.give_back(booked, now);
            }
        }
    }

    /// Returns the account whose limit delays the head operation the longest.
    fn limiting_account(&self) -> Option<&Arc<Limiter>> {
        let both = self.accounts.iter().zip(&self.booked);
        let ready = both.filter_map(|(account, booked)| Some((booked.as_ref()?.ready, account.as_ref()?)));
        ready.max_by_key(|(ready, _)| *ready).map(|(_, account)| account)
    }
}

fn accounts(limits: &Limits, volume: VolumeId, initiator: InitiatorKey) -> [Option<Arc<Limiter>>; 2] {
    [limits.hosts.get(&initiator).cloned(), limits.volumes.get(&volume).cloned()]
}

/// The wait queues of one reactor; see the module documentation.
#[derive(Default)]
pub(super) struct WaitQueues {
    limits: Arc<Limits>,
    queues: Vec<WaitQueue>,
    waiters: Vec<Option<Waiter>>,
    free: Vec<Ticket>,
    /// Issuers whose writes are paused or aborted.
    held: Vec<(Issuer, WritePolicy)>,
}

impl WaitQueues {
    /// Returns true if any limit is set or any issuer's writes are paused or aborted.
    pub fn may_wait(&self) -> bool {
        !self.limits.is_empty() || !self.held.is_empty()
    }

    /// Returns `None` if the operation may start now, otherwise a ticket to wait on.
    pub fn enter(&mut self, origin: Origin, cost: Cost, now: Instant) -> Option<Ticket> {
        let line = self.queue_of(origin, cost, now);
        if line.is_none() && self.write_policy(origin) == WritePolicy::Run {
            return None;
        }
        let fate = if line.is_some() { WaitState::Waiting } else { WaitState::Admitted };
        let waiter = Waiter { fate, origin, cost, since: now, waker: None };
        let ticket = self.free.pop().unwrap_or_else(|| {
            self.waiters.push(None);
            self.waiters.len() as Ticket - 1
        });
        self.waiters[ticket as usize] = Some(waiter);
        if let Some(line) = line {
            self.queues[line].queue.push_back(ticket);
        }
        Some(ticket)
    }

    /// Returns the index of the queue in which the operation must wait, or `None` if it need not wait.
    fn queue_of(&mut self, origin: Origin, cost: Cost, now: Instant) -> Option<usize> {
        let (volume, initiator) = (origin.volume, origin.issuer.initiator);
        let found = self.queues.iter().position(|line| line.volume == volume && line.initiator == initiator);
        if found.is_some() {
            return found;
        }
        let accounts = accounts(&self.limits, volume, initiator);
        if accounts.iter().all(Option::is_none) {
            return None;
        }
        let queue = VecDeque::new();
        let mut line = WaitQueue { volume, initiator, accounts, booked: [None; 2], ready: now, queue };
        line.book(cost, now);
        if line.ready <= now {
            return None;
        }
        self.queues.push(line);
        Some(self.queues.len() - 1)
    }

    fn write_policy(&self, origin: Origin) -> WritePolicy {
        let found = self.held.iter().find(|(by, _)| origin.is_write && by.pauses(origin.issuer));
        found.map_or(WritePolicy::Run, |(_, fate)| *fate)
    }

    fn waiter(&mut self, ticket: Ticket) -> &mut Waiter {
        self.waiters[ticket as usize].as_mut().expect("a ticket has a waiter")
    }

    /// Returns the operation's state. If it is still waiting, registers `waker`.
    pub fn poll(&mut self, ticket: Ticket, waker: &Waker) -> WaitState {
        let origin = self.waiter(ticket).origin;
        let write_policy = self.write_policy(origin);
        let waiter = self.waiter(ticket);
        let fate = match write_policy {
            WritePolicy::Abort => WaitState::Aborted,
            WritePolicy::Pause if waiter.fate == WaitState::Admitted => WaitState::Waiting,
            _ => waiter.fate,
        };
        if fate == WaitState::Waiting {
            waiter.waker = Some(waker.clone());
        }
        fate
    }

    /// Pauses, aborts or resumes the writes of the issuer's host queue. Returns the wakers to call.
    pub fn set_write_policy(&mut self, issuer: Issuer, fate: WritePolicy) -> Vec<Waker> {
        self.held.retain(|(by, _)| (by.session, by.queue) != (issuer.session, issuer.queue));
        if fate != WritePolicy::Run {
            self.held.push((issuer, fate));
        }
        if fate == WritePolicy::Pause {
            return Vec::new();
        }
        let concerned =
            self.waiters.iter_mut().flatten().filter(|waiter| issuer.pauses(waiter.origin.issuer));
        concerned.filter_map(|waiter| waiter.waker.take()).collect()
    }

    /// Returns true if no ticket is outstanding.
    pub fn is_empty(&self) -> bool {
        self.free.len() == self.waiters.len()
    }

    /// Releases the ticket of an operation that has started, was aborted or was dropped.
    pub fn leave(&mut self, ticket: Ticket, now: Instant) {
        let waiter = self.waiters[ticket as usize].take().expect("a ticket is released once");
        self.free.push(ticket);
        if waiter.fate == WaitState::Waiting {
            self.unqueue(|of| of == ticket, now);
        }
    }

    /// Removes the matching tickets from their queues. A removed head's tokens are refunded.
    fn unqueue(&mut self, goes: impl Fn(Ticket) -> bool, now: Instant) {
        for line in &mut self.queues {
            let Some(&head) = line.queue.front() else { continue };
            line.queue.retain(|&ticket| !goes(ticket));
            if goes(head) {
                line.give_back(now);
                if let Some(&next) = line.queue.front() {
                    let next = self.waiters[next as usize].as_ref().expect("a queued ticket has a waiter");
                    line.book(next.cost, now);
                }
            }
        }
        self.queues.retain(|line| !line.queue.is_empty());
    }

    /// Aborts the operations from the issuer's host queue to `volume` that have not started, even if already
    /// admitted. Returns the wakers to call.
    pub fn abort_queued(&mut self, volume: VolumeId, issuer: Issuer, now: Instant) -> Vec<Waker> {
        let goes = |waiter: &Waiter| waiter.origin.volume == volume && issuer.aborts(waiter.origin.issuer);
        let waiters = (0..).zip(&self.waiters);
        let gone = waiters.filter(|(_, waiter)| waiter.as_ref().is_some_and(goes));
        let gone: Vec<Ticket> = gone.map(|(ticket, _)| ticket).collect();
        if gone.is_empty() {
            return Vec::new();
        }
        self.unqueue(|ticket| gone.contains(&ticket), now);
        let end = |ticket: &Ticket| {
            let waiter = self.waiter(*ticket);
            waiter.fate = WaitState::Aborted;
            waiter.waker.take()
        };
        gone.iter().filter_map(end).collect()
    }

    /// Applies new limits, also to queued operations.
    pub fn follow(&mut self, limits: Arc<Limits>, now: Instant) {
        for line in &mut self.queues {
            line.give_back(now);
        }
        self.limits = limits;
        for line in &mut self.queues {
            line.accounts = accounts(&self.limits, line.volume, line.initiator);
            let head = *line.queue.front().expect("empty queues are removed");
            let head = self.waiters[head as usize].as_ref().expect("a queued ticket has a waiter");
            line.book(head.cost, now);
        }
    }

    /// Admits all operations that are due at `now` and collects their wakers.
    pub fn advance(&mut self, now: Instant, wakers: &mut Vec<Waker>) {
        // Always serve the queue whose head was due first; bookings made in this loop are due later.
        while let Some(line) =
            self.queues.iter_mut().filter(|line| line.ready <= now).min_by_key(|line| line.ready)
        {
            let ticket = line.queue.pop_front().expect("empty queues are removed");
            let waiter = self.waiters[ticket as usize].as_mut().expect("a queued ticket has a waiter");
            waiter.fate = WaitState::Admitted;
            wakers.extend(waiter.waker.take());
            if let Some(account) = line.limiting_account() {
                account.waits.note(now.since(waiter.since));
            }
            match line.queue.front() {
                Some(&next) => {
                    let next = self.waiters[next as usize].as_ref().expect("a queued ticket has a waiter");
                    line.book(next.cost, now);
                }
                None => self.queues.retain(|line| !line.queue.is_empty()),
            }
        }
    }

    /// Returns the time at which the next operation is due.
    pub fn next(&self) -> Option<Instant> {
        self.queues.iter().map(|line| line.ready).min()
    }

    /// Returns the number of queued operations.
    pub fn waiting(&self) -> usize {
        self.queues.iter().map(|line| line.queue.len()).sum()
    }
}
