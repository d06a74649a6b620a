//! Fair-share scheduling between the volumes of one reactor.
//!
//! A single active volume is never delayed. If several volumes were active recently, the number of operations
//! in flight is bounded and the excess waits in per-volume queues. The queues are served by deficit round
//! robin, in bytes. A volume with nothing in flight never waits. A workload at queue depth 1 therefore has at
//! most the bound ahead of it, whatever the load on other volumes, and a hung disk that uses up the bound
//! does not stall volumes on other disks. While the load delays such a workload, a [`Window`] lowers the bound.
//!
//! Waits are short, and queued operations are never aborted here. Only rate limiting does that
//! ([`super::Throttle`]).

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use ashlar_env::Instant;

use super::window::{ReadLatency, UNIT_BYTES, WINDOW_BYTES_MIN, Window};

/// How long a volume counts as active after its last operation.
const RECENT: Duration = Duration::from_millis(100);
/// Bytes that a volume may submit per round.
const QUANTUM: u64 = 64 << 10;
/// Minimum cost of an operation, in bytes.
const COST_BYTES_MIN: u64 = 4096;
/// Maximum cost of an operation, in bytes. The deficit grows by one quantum per loop iteration, and one
/// operation may verify or zero a whole volume.
const COST_BYTES_MAX: u64 = 16 << 20;

type Ticket = u32;

/// The fair-share scheduler of one reactor. Clones refer to the same scheduler.
#[derive(Clone)]
pub struct FairShare {
    state: Rc<RefCell<State>>,
}

struct State {
    /// Maximum number of operations in flight while several volumes are active.
    depth: u32,
    in_flight: u32,
    /// The number of volumes with an operation in flight.
    busy: u32,
    /// The load of the operations in flight.
    load_bytes: u64,
    window: Window,
    /// The most recently active volume, and the time of its last operation.
    last: u32,
    last_at: Instant,
    /// If set, several volumes count as active until this time.
    shared_until: Option<Instant>,
    queues: Vec<Queue>,
    vacant: Vec<u32>,
    /// The volumes with queued operations, in service order.
    ring: VecDeque<u32>,
    waiters: Vec<Waiter>,
    free: Vec<Ticket>,
}

#[derive(Default)]
struct Queue {
    in_flight: u32,
    deficit: u64,
    latency: ReadLatency,
    tickets: VecDeque<Ticket>,
}

struct Waiter {
    cost: u64,
    is_admitted: bool,
    waker: Option<Waker>,
}

/// A volume's membership in the scheduler.
pub struct Member {
    state: Rc<RefCell<State>>,
    number: u32,
}

/// An operation's permit, granted or still queued. Dropping it admits the next operation.
pub struct Permit<'a> {
    member: &'a Member,
    ticket: Option<Ticket>,
    cost: u64,
    /// Set if the operation is small, and was the only one of its volume.
    probe: Option<Probe>,
}

/// The circumstances in which an operation began.
#[derive(Clone, Copy)]
struct Probe {
    began: Instant,
    /// The load of the other volumes; 0 if the smallest window would have admitted it.
    load_bytes: u64,
}

impl FairShare {
    /// Creates a scheduler that allows `depth` operations in flight while several volumes are active. Choose
    /// about the devices' internal parallelism: more moves the queueing into the devices, less leaves them
    /// idle.
    #[must_use]
    pub fn new(depth: u32) -> Self {
        let state = State {
            depth: depth.max(1),
            in_flight: 0,
            busy: 0,
            load_bytes: 0,
            window: Window::OPEN,
            last: u32::MAX,
            last_at: Instant(0),
            shared_until: None,
            queues: Vec::new(),
            vacant: Vec::new(),
            ring: VecDeque::new(),
            waiters: Vec::new(),
            free: Vec::new(),
        };
        Self { state: Rc::new(RefCell::new(state)) }
    }

    /// Registers a volume.
    #[must_use]
    pub fn join(&self) -> Member {
        let mut state = self.state.borrow_mut();
        let number = state.vacant.pop().unwrap_or_else(|| {
            state.queues.push(Queue::default());
            state.queues.len() as u32 - 1
        });
        Member { state: Rc::clone(&self.state), number }
    }

    /// Returns the number of queued operations.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.state.borrow().queues.iter().map(|queue| queue.tickets.len()).sum()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // Permits borrow the member, so it has no operation in flight or queued.
        let mut state = self.state.borrow_mut();
        state.queues[self.number as usize].latency = ReadLatency::default();
        state.vacant.push(self.number);
    }
}

impl Member {
    /// Returns true if an operation may run now without a permit. The operation must complete within the caller's step, so
    /// that no other operation sees it in flight.
    pub fn admits_synchronous(&self, now: Instant) -> bool {
        self.state.borrow_mut().admits_immediately(self.number, now)
    }

    /// Requests a permit for an operation of `bytes` bytes. The permit may be queued.
    pub fn enter(&self, bytes: u64, now: Instant) -> Permit<'_> {
        let mut state = self.state.borrow_mut();
        let cost = bytes.clamp(COST_BYTES_MIN, COST_BYTES_MAX);
        if !state.admits_immediately(self.number, now) {
            return Permit { member: self, ticket: Some(state.queue(self.number, cost)), cost, probe: None };
        }
        let probe = (bytes <= UNIT_BYTES && state.queues[self.number as usize].in_flight == 0).then(|| {
            // A smaller window would admit one operation of each volume too.
            let is_minimal = state.load_bytes <= WINDOW_BYTES_MIN
                || state.in_flight == state.busy && !state.window.admits(state.load_bytes);
            Probe { began: now, load_bytes: if is_minimal { 0 } else { state.load_bytes } }
        });
        state.begin(self.number, cost);
        Permit { member: self, ticket: None, cost, probe }
    }
}

impl Permit<'_> {
    /// Records that the operation was a read, and has completed at `now`.
    pub fn complete_read(self, now: Instant) {
        // A read that took no time has not reached a device.
        let Some(Probe { began, load_bytes }) = self.probe.filter(|probe| probe.began < now) else { return };
        let mut state = self.member.state.borrow_mut();
        let queue = &mut state.queues[self.member.number as usize];
        let is_single = queue.in_flight == 1 && queue.tickets.is_empty();
        if is_single && queue.latency.record(now.since(began), load_bytes > 0) {
            state.window.shrink(load_bytes);
        }
    }

    /// Returns true if the operation, a read, should reach the disk in small parts, one after another. As a whole it would
    /// delay the single reads of another volume.
    #[must_use]
    pub fn should_read_in_parts(&self) -> bool {
        let state = self.member.state.borrow();
        state.shared_until.is_some() && state.window.is_narrow_for(self.cost)
    }

    /// Returns true if the operation has to wait.
    #[must_use]
    pub fn is_queued(&self) -> bool {
        self.ticket.is_some()
    }

    /// Waits until the operation is admitted.
    pub async fn admit(mut self) -> Self {
        poll_fn(|cx| {
            let Some(ticket) = self.ticket else { return Poll::Ready(()) };
            let mut state = self.member.state.borrow_mut();
            let waiter = &mut state.waiters[ticket as usize];
            if !waiter.is_admitted {
                waiter.waker = Some(cx.waker().clone());
                return Poll::Pending;
            }
            state.free.push(ticket);
            drop(state);
            self.ticket = None;
            Poll::Ready(())
        })
        .await;
        self
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut state = self.member.state.borrow_mut();
        let begun = match self.ticket {
            None => true,
            Some(ticket) => state.leave(self.member.number, ticket),
        };
        if begun {
            state.end(self.member.number, self.cost);
        }
        if state.ring.is_empty() {
            return;
        }
        loop {
            let Some(waker) = state.next(self.member.number) else { return };
            // Release the borrow first: the woken task may run immediately.
            drop(state);
            if let Some(waker) = waker {
                waker.wake();
            }
            state = self.member.state.borrow_mut();
        }
    }
}

impl State {
    fn admits_immediately(&mut self, number: u32, now: Instant) -> bool {
        if self.last != number {
            let recent =
                Some(self.last_at.plus(RECENT)).filter(|until| self.last != u32::MAX && *until > now);
            self.shared_until = self.shared_until.max(recent);
            self.last = number;
        }
        self.last_at = now;
        let Some(until) = self.shared_until else { return true };
        if now >= until {
            self.shared_until = None;
            // Operations still queued are admitted at the next completion.
            return true;
        }
        self.window.grow(now);
        let queue = &self.queues[number as usize];
        queue.in_flight == 0 && queue.tickets.is_empty() || self.ring.is_empty() && self.has_room()
    }

    fn has_room(&self) -> bool {
        self.in_flight < self.depth && self.window.admits(self.load_bytes)
    }

    fn begin(&mut self, number: u32, cost: u64) {
        let queue = &mut self.queues[number as usize];
        self.busy += u32::from(queue.in_flight == 0);
        queue.in_flight += 1;
        self.in_flight += 1;
        self.load_bytes += cost.max(UNIT_BYTES);
    }

    fn end(&mut self, number: u32, cost: u64) {
        let queue = &mut self.queues[number as usize];
        queue.in_flight -= 1;
        self.busy -= u32::from(queue.in_flight == 0);
        self.in_flight -= 1;
        self.load_bytes -= cost.max(UNIT_BYTES);
    }

    fn queue(&mut self, number: u32, cost: u64) -> Ticket {
        let waiter = Waiter { cost, is_admitted: false, waker: None };
        let ticket = match self.free.pop() {
            Some(ticket) => {
                self.waiters[ticket as usize] = waiter;
                ticket
            }
            None => {
                self.waiters.push(waiter);
                self.waiters.len() as Ticket - 1
            }
        };
        let queue = &mut self.queues[number as usize];
        if queue.tickets.is_empty() {
            queue.deficit = QUANTUM;
            self.ring.push_back(number);
        }
        queue.tickets.push_back(ticket);
        ticket
    }

    /// Cancels a ticket whose operation has not started. Returns true if it was already admitted.
    fn leave(&mut self, number: u32, ticket: Ticket) -> bool {
        self.free.push(ticket);
        if self.waiters[ticket as usize].is_admitted {
            return true;
        }
        let queue = &mut self.queues[number as usize];
        queue.tickets.retain(|&of| of != ticket);
        if queue.tickets.is_empty() {
            self.ring.retain(|&of| of != number);
        }
        false
    }

    /// Admits the next operation if the depth allows it, or if volume `ended` has nothing left in flight.
    /// Returns `None` if none was admitted, otherwise the operation's waker if it has been polled.
    fn next(&mut self, ended: u32) -> Option<Option<Waker>> {
        let queue = &self.queues[ended as usize];
        if queue.in_flight == 0 && !queue.tickets.is_empty() {
            return Some(self.admit_first(ended));
        }
        if self.shared_until.is_some() && !self.has_room() {
            return None;
        }
        loop {
            let &number = self.ring.front()?;
            let queue = &mut self.queues[number as usize];
            let &ticket = queue.tickets.front().expect("a volume in the ring has queued operations");
            if queue.deficit < self.waiters[ticket as usize].cost {
                queue.deficit += QUANTUM;
                self.ring.rotate_left(1);
                continue;
            }
            return Some(self.admit_first(number));
        }
    }

    /// Admits a volume's first queued operation. Returns its waker if it has been polled.
    fn admit_first(&mut self, number: u32) -> Option<Waker> {
        let queue = &mut self.queues[number as usize];
        let ticket = queue.tickets.pop_front().expect("a volume in the ring has queued operations");
        let waiter = &mut self.waiters[ticket as usize];
        queue.deficit = queue.deficit.saturating_sub(waiter.cost);
        waiter.is_admitted = true;
        let waker = waiter.waker.take();
        let cost = waiter.cost;
        if queue.tickets.is_empty() {
            self.ring.retain(|&of| of != number);
        }
        self.begin(number, cost);
        waker
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::task::Context;

    use super::*;

    fn ms(n: u64) -> Instant {
        Instant(n * 1_000_000)
    }

    #[test]
    fn a_single_volume_is_never_delayed() {
        let share = FairShare::new(2);
        let (alone, _idle) = (share.join(), share.join());
        let permits: Vec<_> = (0..100).map(|_| alone.enter(4096, ms(1))).collect();
        assert!(permits.iter().all(|permit| !permit.is_queued()));
    }

    #[test]
    fn an_idle_volume_goes_first_and_a_busy_one_is_bounded() {
        let share = FairShare::new(2);
        let (noisy, quiet) = (share.join(), share.join());
        let first: Vec<_> = (0..5).map(|_| noisy.enter(4096, ms(1))).collect();
        let one = quiet.enter(4096, ms(2));
        assert!(!one.is_queued());
        let more: Vec<_> = (0..5).map(|_| noisy.enter(4096, ms(3))).collect();
        assert!(more.iter().all(Permit::is_queued));
        assert_eq!(share.waiting(), 5);
        // 6 are in flight: 4 must complete before the next is admitted.
        drop(one);
        drop(first);
        assert_eq!(share.waiting(), 3);
        let again = quiet.enter(4096, ms(4));
        assert!(!again.is_queued());
        // Once the other volume has been idle long enough, nothing is delayed.
        drop(again);
        assert!(!noisy.enter(4096, ms(500)).is_queued());
        assert_eq!(share.waiting(), 0);
        drop(more);
        assert_eq!(share.state.borrow().in_flight, 0);
    }

    /// Moves the admitted operations from `waiting` to the in-flight list.
    fn collect_admitted<'a>(
        in_flight: &mut VecDeque<(char, Permit<'a>)>,
        volume: char,
        waiting: &mut VecDeque<Permit<'a>>,
    ) {
        let is_admitted = |permit: &mut Permit<'_>| {
            let state = permit.member.state.borrow();
            permit.ticket.is_none_or(|ticket| state.waiters[ticket as usize].is_admitted)
        };
        while let Some(permit) = waiting.pop_front_if(is_admitted) {
            in_flight.push_back((volume, permit));
        }
    }

    #[test]
    fn queues_are_served_round_robin_by_bytes() {
        let share = FairShare::new(32);
        let (large, small) = (share.join(), share.join());
        let first = small.enter(4096, ms(1));
        let mut large: VecDeque<_> = (0..128).map(|_| large.enter(64 << 10, ms(1))).collect();
        let mut small: VecDeque<_> = (0..1024).map(|_| small.enter(4096, ms(1))).collect();
        let (mut in_flight, mut order) = (VecDeque::from([('s', first)]), Vec::new());
        while order.len() < 64 + 680 {
            collect_admitted(&mut in_flight, 'L', &mut large);
            collect_admitted(&mut in_flight, 's', &mut small);
            // Complete in FIFO order.
            order.push(in_flight.pop_front().expect("an operation is in flight").0);
        }
        // Skip the operations admitted before there was contention.
        let larges = order[64..].iter().filter(|one| **one == 'L').count();
        assert!((36..=48).contains(&larges), "{larges}: {order:?}");
    }

    /// The volume on the hung disk has more operations in flight than the bound.
    #[test]
    fn a_hung_volume_does_not_block_others() {
        let share = FairShare::new(2);
        let (hangs, other) = (share.join(), share.join());
        let _hung: Vec<_> = (0..5).map(|_| hangs.enter(4096, ms(1))).collect();
        let mut permits: VecDeque<_> = (0..9).map(|_| other.enter(4096, ms(2))).collect();
        let mut in_flight = VecDeque::new();
        for _ in 0..9 {
            collect_admitted(&mut in_flight, 'o', &mut permits);
            assert_eq!(in_flight.len(), 1, "one at a time");
            in_flight.clear();
        }
    }

    #[test]
    fn the_cost_of_a_huge_operation_is_capped() {
        let share = FairShare::new(2);
        let (large, other) = (share.join(), share.join());
        let _first = large.enter(4096, ms(1));
        let in_flight = other.enter(4096, ms(1));
        let largest = large.enter(u64::MAX, ms(1));
        assert!(largest.is_queued());
        drop(in_flight);
        assert_eq!(share.waiting(), 0, "the huge operation is admitted");
    }

    #[test]
    fn a_dropped_permit_leaves_the_queue() {
        let share = FairShare::new(1);
        let (one, other) = (share.join(), share.join());
        let mut cx = Context::from_waker(Waker::noop());
        let first = one.enter(0, ms(1));
        let second = other.enter(0, ms(1));
        let mut is_queued = Box::pin(one.enter(0, ms(1)).admit());
        assert!(is_queued.as_mut().poll(&mut cx).is_pending());
        drop(is_queued);
        let mut is_queued = pin!(one.enter(0, ms(1)).admit());
        assert!(is_queued.as_mut().poll(&mut cx).is_pending());
        drop(second);
        assert!(is_queued.as_mut().poll(&mut cx).is_pending(), "the volume still has an operation in flight");
        drop(first);
        assert!(is_queued.as_mut().poll(&mut cx).is_ready());
        assert_eq!(share.waiting(), 0);
    }
}
