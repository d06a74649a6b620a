//! A commit vote among operations that must all take effect, or none.
//!
//! Each participant checks its precondition, votes, and learns whether all voted yes. A participant that is
//! dropped without voting counts as a no.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Poll, Waker};

/// One participant's handle in a commit vote. Clones refer to the same participant.
#[derive(Clone, Debug)]
pub struct CommitVote(Arc<Participant>);

#[derive(Debug)]
struct Participant {
    tally: Arc<Mutex<Tally>>,
    has_voted: AtomicBool,
}

#[derive(Debug)]
struct Tally {
    outstanding: usize,
    all_yes: bool,
    waiting: Vec<Waker>,
}

impl CommitVote {
    /// Creates a vote and returns one handle for each of its `participants` participants.
    #[must_use]
    pub fn new_ballot(participants: usize) -> Vec<Self> {
        let tally = Tally { outstanding: participants, all_yes: true, waiting: Vec::new() };
        let tally = Arc::new(Mutex::new(tally));
        let participant = |_| Participant { tally: Arc::clone(&tally), has_voted: AtomicBool::new(false) };
        (0..participants).map(participant).map(Arc::new).map(Self).collect()
    }

    /// Casts this participant's vote and waits for all others. Returns true if all voted yes.
    pub async fn cast(&self, yes: bool) -> bool {
        self.0.vote(yes);
        poll_fn(|cx| {
            let mut tally = self.0.tally.lock().unwrap_or_else(PoisonError::into_inner);
            if tally.outstanding == 0 {
                return Poll::Ready(tally.all_yes);
            }
            tally.waiting.push(cx.waker().clone());
            Poll::Pending
        })
        .await
    }
}

impl Participant {
    /// Records a vote. Only a participant's first vote counts.
    fn vote(&self, yes: bool) {
        if self.has_voted.swap(true, Ordering::Relaxed) {
            return;
        }
        let waiting = {
            let mut tally = self.tally.lock().unwrap_or_else(PoisonError::into_inner);
            tally.outstanding -= 1;
            tally.all_yes &= yes;
            if tally.outstanding == 0 { std::mem::take(&mut tally.waiting) } else { Vec::new() }
        };
        waiting.into_iter().for_each(Waker::wake);
    }
}

impl Drop for Participant {
    fn drop(&mut self) {
        self.vote(false);
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::task::Context;

    use super::*;

    fn poll(future: impl Future<Output = bool>) -> Poll<bool> {
        pin!(future).poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn all_or_none() {
        for (one, other) in [(true, true), (true, false), (false, true)] {
            let participants = CommitVote::new_ballot(2);
            assert!(poll(participants[0].cast(one)).is_pending());
            assert_eq!(poll(participants[1].cast(other)), Poll::Ready(one && other));
            assert_eq!(poll(participants[0].cast(true)), Poll::Ready(one && other), "the first vote counts");
        }
    }

    #[test]
    fn a_dropped_participant_votes_no() {
        let mut participants = CommitVote::new_ballot(2);
        let dropped = participants.pop().unwrap();
        let clone = dropped.clone();
        drop(dropped);
        assert!(poll(participants[0].cast(true)).is_pending());
        drop(clone);
        assert_eq!(poll(participants[0].cast(true)), Poll::Ready(false));
    }
}
