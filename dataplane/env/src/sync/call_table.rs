//! A table of pending calls: requests whose results are delivered by another task.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// Identifies a call in its [`CallTable`]. Not reused for at least 2^32 calls. May be sent to other reactors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallId {
    index: u32,
    generation: u32,
}

/// The pending calls of one reactor, each with a slot for a result of type `T`.
///
/// The caller opens a call and sends its id with the request. The task that receives the result passes it to
/// [`Self::complete`]. [`Self::call`] wraps the caller's side in a future.
///
/// * **Wake order:** completing a call wakes its caller immediately, so callers are woken in completion
///   order.
/// * **Cancellation:** abandoning a call does not cancel the request. The slot stays in use until the result
///   arrives, and the result is dropped.
///
/// Slots are reused, so the steady state allocates nothing.
pub struct CallTable<T> {
    slab: RefCell<Slab<T>>,
}

struct Slab<T> {
    slots: Vec<Slot<T>>,
    /// The indexes of the free slots.
    free: Vec<u32>,
}

struct Slot<T> {
    generation: u32,
    state: State<T>,
}

enum State<T> {
    Free,
    /// The result has not arrived. Holds the caller's waker once it has polled.
    Pending(Option<Waker>),
    /// The result has arrived, and the caller has not taken it yet.
    Complete(T),
    /// The result has not arrived, and the caller no longer wants it.
    Abandoned,
}

impl<T> Slab<T> {
    /// Returns the state of call `id`, or `None` if its slot has been freed.
    fn state(&mut self, id: CallId) -> Option<&mut State<T>> {
        let slot = self.slots.get_mut(id.index as usize)?;
        (slot.generation == id.generation).then_some(&mut slot.state)
    }
}

impl<T> Default for CallTable<T> {
    fn default() -> Self {
        let slab = Slab { slots: Vec::new(), free: Vec::new() };
        Self { slab: RefCell::new(slab) }
    }
}

impl<T> CallTable<T> {
    /// Opens a call and returns the future of its result. Dropping the future abandons the call.
    #[must_use]
    pub fn call(self: &Rc<Self>) -> Call<T> {
        Call { table: Rc::clone(self), id: self.open(), is_finished: false }
    }

    /// Opens a call. The caller must end it with [`Self::poll_result`], [`Self::abandon`] or [`Self::cancel`].
    #[must_use]
    pub fn open(&self) -> CallId {
        let slab = &mut *self.slab.borrow_mut();
        let index = slab.free.pop().unwrap_or_else(|| {
            slab.slots.push(Slot { generation: 0, state: State::Free });
            // Reserve an entry for every slot, so that freeing one never allocates.
            slab.free.reserve(slab.slots.len());
            u32::try_from(slab.slots.len() - 1).expect("fewer than 2^32 calls are pending")
        });
        let slot = &mut slab.slots[index as usize];
        slot.state = State::Pending(None);
        CallId { index, generation: slot.generation }
    }

    /// Delivers the result of call `id` and wakes the caller. Returns false, and drops `result`, if the call
    /// is unknown or already has a result.
    pub fn complete(&self, id: CallId, result: T) -> bool {
        let mut slab = self.slab.borrow_mut();
        let Some(state) = slab.state(id) else { return false };
        match state {
            State::Pending(waker) => {
                let waker = waker.take();
                *state = State::Complete(result);
                drop(slab);
                if let Some(waker) = waker {
                    waker.wake();
                }
            }
            State::Abandoned => {
                drop(slab);
                self.free(id);
            }
            State::Free | State::Complete(_) => return false,
        }
        true
    }

    /// Polls for the result of call `id`. Frees the slot when it returns the result.
    ///
    /// # Panics
    /// If the call has already returned its result, or was abandoned or cancelled.
    pub fn poll_result(&self, cx: &mut Context<'_>, id: CallId) -> Poll<T> {
        match self.slab.borrow_mut().state(id) {
            Some(State::Pending(Some(waker))) => {
                waker.clone_from(cx.waker());
                return Poll::Pending;
            }
            Some(State::Pending(waker)) => {
                *waker = Some(cx.waker().clone());
                return Poll::Pending;
            }
            Some(State::Complete(_)) => {}
            Some(State::Free | State::Abandoned) | None => panic!("{id:?} was polled after it ended"),
        }
        let State::Complete(result) = self.free(id) else { unreachable!("the call is complete") };
        Poll::Ready(result)
    }

    /// Discards the result of a call whose request was sent, now or when it arrives.
    ///
    /// # Panics
    /// If the call has already returned its result, or was abandoned or cancelled.
    pub fn abandon(&self, id: CallId) {
        let mut slab = self.slab.borrow_mut();
        match slab.state(id) {
            Some(state @ State::Pending(_)) => {
                let _waker = std::mem::replace(state, State::Abandoned);
                drop(slab);
            }
            Some(State::Complete(_)) => {
                drop(slab);
                self.free(id);
            }
            Some(State::Free | State::Abandoned) | None => panic!("{id:?} was abandoned after it ended"),
        }
    }

    /// Frees the slot of a call whose request was never sent.
    ///
    /// # Panics
    /// If the call is not pending.
    pub fn cancel(&self, id: CallId) {
        let is_pending = matches!(self.slab.borrow_mut().state(id), Some(State::Pending(_)));
        assert!(is_pending, "{id:?} was cancelled after it ended");
        self.free(id);
    }

    /// Returns the number of slots in use, including those of abandoned calls.
    #[must_use]
    pub fn in_use(&self) -> usize {
        let slab = self.slab.borrow();
        slab.slots.len() - slab.free.len()
    }

    /// Frees a slot. Returns its last state, so that a result is dropped outside the borrow: freeing a buffer
    /// may wake a task.
    fn free(&self, id: CallId) -> State<T> {
        let mut slab = self.slab.borrow_mut();
        slab.free.push(id.index);
        let slot = &mut slab.slots[id.index as usize];
        slot.generation = slot.generation.wrapping_add(1);
        std::mem::replace(&mut slot.state, State::Free)
    }
}

/// The future of a call's result. Dropping it discards the result but does not cancel the request.
pub struct Call<T> {
    table: Rc<CallTable<T>>,
    id: CallId,
    /// True once the result has been returned.
    is_finished: bool,
}

impl<T> Call<T> {
    /// Returns the id to pass to [`CallTable::complete`].
    #[must_use]
    pub fn id(&self) -> CallId {
        self.id
    }
}

impl<T> Future for Call<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let result = self.table.poll_result(cx, self.id);
        self.is_finished = result.is_ready();
        result
    }
}

impl<T> Drop for Call<T> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.table.abandon(self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sync::testing::{WakeLog, poll, poll_with};

    #[test]
    fn callers_are_woken_in_completion_order_through_their_latest_waker() {
        let (table, log) = (Rc::new(CallTable::default()), WakeLog::default());
        let (mut first, mut second, mut unpolled) = (table.call(), table.call(), table.call());
        assert!(poll_with(&mut first, &log.waker(9)).is_pending());
        assert!(poll_with(&mut first, &log.waker(1)).is_pending());
        assert!(poll_with(&mut second, &log.waker(2)).is_pending());
        for (call, result) in [(&second, 'b'), (&unpolled, 'c'), (&first, 'a')] {
            assert!(table.complete(call.id(), result));
        }
        assert_eq!(log.take(), [2, 1]);
        assert_eq!([&mut first, &mut second, &mut unpolled].map(poll), ['a', 'b', 'c'].map(Poll::Ready));
        assert_eq!(table.in_use(), 0);
    }

    #[test]
    fn an_abandoned_call_holds_its_slot_until_the_result_arrives() {
        let (table, result) = (Rc::new(CallTable::default()), Rc::new(()));
        let abandoned = table.call().id();
        let unread = table.call();
        assert_eq!(table.in_use(), 2);
        assert!(table.complete(abandoned, Rc::clone(&result)));
        assert!(table.complete(unread.id(), Rc::clone(&result)));
        drop(unread);
        assert_eq!((table.in_use(), Rc::strong_count(&result)), (0, 1));
    }

    #[test]
    fn duplicate_and_stale_results_are_rejected() {
        let table = Rc::new(CallTable::default());
        let mut first = table.call();
        assert!(table.complete(first.id(), 1) && !table.complete(first.id(), 2));
        assert_eq!(poll(&mut first), Poll::Ready(1));
        let mut second = table.call();
        assert_eq!(first.id().index, second.id().index, "the slot is reused");
        assert!(!table.complete(first.id(), 3));
        assert!(poll(&mut second).is_pending());
    }

    #[test]
    fn only_a_sent_call_keeps_its_slot_without_its_caller() {
        let table = CallTable::default();
        table.cancel(table.open());
        assert_eq!(table.in_use(), 0);
        let sent = table.open();
        table.abandon(sent);
        assert_eq!(table.in_use(), 1);
        assert!(table.complete(sent, ()));
        assert_eq!(table.in_use(), 0);
    }
}
