//! A reactor's requests in flight to a remote pool.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use super::Answer;

/// A slab of the calls in flight.
#[derive(Default)]
pub(super) struct Calls(RefCell<Table>);

#[derive(Default)]
struct Table {
    calls: Vec<State>,
    free: Vec<u32>,
}

enum State {
    Free,
    /// Not answered yet.
    Open(Option<Waker>),
    Answered(Answer),
    /// The caller has dropped the call. The response will still arrive.
    Abandoned,
}

impl Calls {
    /// Registers a call for a request that is about to be sent.
    pub fn open(self: &Rc<Self>) -> Call {
        let mut table = self.0.borrow_mut();
        let at = table.free.pop().unwrap_or_else(|| {
            table.calls.push(State::Free);
            u32::try_from(table.calls.len() - 1).expect("calls are fewer than buffers")
        });
        table.calls[at as usize] = State::Open(None);
        Call { calls: Rc::clone(self), at, is_answered: false }
    }

    /// Delivers the response to call `at`. Each call receives exactly one.
    pub fn answer(&self, at: u32, answer: Answer) {
        let mut table = self.0.borrow_mut();
        let state = &mut table.calls[at as usize];
        match std::mem::replace(state, State::Free) {
            State::Open(waker) => {
                *state = State::Answered(answer);
                drop(table);
                if let Some(waker) = waker {
                    waker.wake();
                }
            }
            State::Abandoned => {
                table.free.push(at);
                drop(table);
                // Drop after releasing the borrow: freeing the buffer may wake a task.
                drop(answer);
            }
            State::Free | State::Answered(_) => panic!("call {at} was answered twice"),
        }
    }
}

/// A request in flight. Dropping it does not cancel the request.
pub(super) struct Call {
    calls: Rc<Calls>,
    at: u32,
    is_answered: bool,
}

impl Call {
    /// Returns the ID that matches the response to this call.
    pub fn number(&self) -> u32 {
        self.at
    }
}

impl Future for Call {
    type Output = Answer;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Answer> {
        let mut table = self.calls.0.borrow_mut();
        let state = &mut table.calls[self.at as usize];
        match std::mem::replace(state, State::Free) {
            State::Answered(answer) => {
                table.free.push(self.at);
                drop(table);
                self.is_answered = true;
                Poll::Ready(answer)
            }
            State::Open(waker) => {
                let waker = match waker {
                    Some(waker) if waker.will_wake(cx.waker()) => waker,
                    _ => cx.waker().clone(),
                };
                *state = State::Open(Some(waker));
                Poll::Pending
            }
            State::Free | State::Abandoned => panic!("polled after its end"),
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if self.is_answered {
            return;
        }
        let mut table = self.calls.0.borrow_mut();
        let left = std::mem::replace(&mut table.calls[self.at as usize], State::Abandoned);
        if matches!(left, State::Answered(_)) {
            table.calls[self.at as usize] = State::Free;
            table.free.push(self.at);
        }
        drop(table);
        drop(left);
    }
}
