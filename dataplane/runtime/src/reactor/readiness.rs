//! Socket readiness, as reported by edge-triggered epoll, and the tasks waiting for it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::{Context, Waker};

use rustix::event::epoll::EventFlags;

/// One waiter's waker. Retained after a wakeup, because the same task usually waits again.
#[derive(Debug, Default)]
struct Waiter {
    waker: RefCell<Option<Waker>>,
    armed: Cell<bool>,
}

impl Waiter {
    fn arm(&self, cx: &Context<'_>) {
        let mut waker = self.waker.borrow_mut();
        if !waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            *waker = Some(cx.waker().clone());
        }
        self.armed.set(true);
    }

    fn wake(&self) {
        if self.armed.replace(false)
            && let Some(waker) = &*self.waker.borrow()
        {
            waker.wake_by_ref();
        }
    }
}

/// The state of one socket.
#[derive(Debug)]
pub(crate) struct Readiness {
    readable: Cell<bool>,
    writable: Cell<bool>,
    /// The peer has closed or the connection broke. No further edge will come, so reads continue until they
    /// see the end of the stream.
    ended: Cell<bool>,
    receiver: Waiter,
    sender: Waiter,
}

const END_EVENTS: EventFlags = EventFlags::RDHUP.union(EventFlags::HUP).union(EventFlags::ERR);
const READ_EVENTS: EventFlags = EventFlags::IN.union(END_EVENTS);
const WRITE_EVENTS: EventFlags = EventFlags::OUT.union(EventFlags::HUP).union(EventFlags::ERR);

impl Readiness {
    /// Creates the state of a new socket. It starts as ready, so the first read and write go to the kernel.
    pub(crate) fn new() -> Self {
        Self {
            readable: Cell::new(true),
            writable: Cell::new(true),
            ended: Cell::new(false),
            receiver: Waiter::default(),
            sender: Waiter::default(),
        }
    }

    /// Records epoll events and wakes the waiting tasks.
    pub(crate) fn on_events(&self, events: EventFlags) {
        if events.intersects(END_EVENTS) {
            self.ended.set(true);
        }
        if events.intersects(READ_EVENTS) {
            self.readable.set(true);
            self.receiver.wake();
        }
        if events.intersects(WRITE_EVENTS) {
            self.writable.set(true);
            self.sender.wake();
        }
    }

    pub(crate) fn readable(&self) -> bool {
        self.readable.get()
    }

    pub(crate) fn writable(&self) -> bool {
        self.writable.get()
    }

    /// Records that the receive buffer is empty. `certain` is true after `EAGAIN` and false after a short
    /// read, when the end of the stream may still be unread.
    pub(crate) fn drained(&self, certain: bool) {
        if certain || !self.ended.get() {
            self.readable.set(false);
        }
    }

    /// Records that the send buffer is full.
    pub(crate) fn filled(&self) {
        self.writable.set(false);
    }

    /// Marks a connecting socket as not writable until epoll reports otherwise.
    pub(crate) fn await_connection(&self) {
        self.writable.set(false);
    }

    pub(crate) fn wait_readable(&self, cx: &Context<'_>) {
        self.receiver.arm(cx);
    }

    pub(crate) fn wait_writable(&self, cx: &Context<'_>) {
        self.sender.arm(cx);
    }

    /// Wakes the receiver and the sender.
    pub(crate) fn wake_all(&self) {
        self.receiver.wake();
        self.sender.wake();
    }
}

/// The sockets of a reactor, by the token epoll reports them with.
#[derive(Debug, Default)]
pub(crate) struct Registry {
    entries: Vec<Entry>,
    free: Vec<u32>,
}

#[derive(Debug)]
struct Entry {
    /// Incremented when the entry is freed, so that a stale event does not reach its next user.
    generation: u32,
    state: Option<Rc<Readiness>>,
}

impl Registry {
    /// Adds a socket; returns its token.
    pub(crate) fn add(&mut self, state: Rc<Readiness>) -> u64 {
        let index = self.free.pop().unwrap_or_else(|| {
            self.entries.push(Entry { generation: 0, state: None });
            (self.entries.len() - 1) as u32
        });
        let entry = &mut self.entries[index as usize];
        entry.state = Some(state);
        u64::from(entry.generation) << 32 | u64::from(index)
    }

    /// The socket of `token`, if it is still there.
    pub(crate) fn get(&self, token: u64) -> Option<&Readiness> {
        let entry = self.entries.get(token as u32 as usize)?;
        if u64::from(entry.generation) == token >> 32 { entry.state.as_deref() } else { None }
    }

    /// Removes a socket.
    pub(crate) fn remove(&mut self, token: u64) {
        let index = token as u32;
        let entry = &mut self.entries[index as usize];
        assert_eq!(u64::from(entry.generation), token >> 32, "a socket is removed once");
        // The upper token values are reserved for the reactor's internal descriptors.
        entry.generation = (entry.generation + 1) & 0x3fff_ffff;
        entry.state = None;
        self.free.push(index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_token_does_not_match_a_reused_entry() {
        let mut registry = Registry::default();
        let first = registry.add(Rc::new(Readiness::new()));
        registry.remove(first);
        let second = registry.add(Rc::new(Readiness::new()));
        assert_eq!(first as u32, second as u32);
        assert!(registry.get(first).is_none());
        assert!(registry.get(second).is_some());
        assert!(registry.get(u64::MAX).is_none());
    }

    #[test]
    fn a_short_read_clears_readiness_unless_the_peer_has_closed() {
        let state = Readiness::new();
        state.drained(false);
        assert!(!state.readable());
        state.on_events(EventFlags::IN);
        assert!(state.readable());
        state.on_events(EventFlags::IN | EventFlags::RDHUP);
        state.drained(false);
        assert!(state.readable(), "the end of the stream is still to be read");
        state.drained(true);
        assert!(!state.readable());
    }
}
