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
pub struct CommitVote(Arc<Party>);

#[derive(Debug)]
struct Party {
    table: Arc<Mutex<Table>>,
    has_voted: AtomicBool,
}

#[derive(Debug)]
struct Table {
    outstanding: usize,
    all_yes: bool,
    waiting: Vec<Waker>,
}

impl CommitVote {
    /// Creates a vote and returns one handle for each of its `parties` participants.
    #[must_use]
    pub fn among(parties: usize) -> Vec<Self> {
        let table = Table { outstanding: parties, all_yes: true, waiting: Vec::new() };
        let table = Arc::new(Mutex::new(table));
        let party = |_| Party { table: Arc::clone(&table), has_voted: AtomicBool::new(false) };
        (0..parties).map(party).map(Arc::new).map(Self).collect()
    }

    /// Casts this participant's vote and waits for all others. Returns true if all voted yes.
    pub async fn agree(&self, can: bool) -> bool {
        self.0.vote(can);
        poll_fn(|cx| {
            let mut table = self.0.table.lock().unwrap_or_else(PoisonError::into_inner);
            if table.outstanding == 0 {
                return Poll::Ready(table.all_yes);
            }
            table.waiting.push(cx.waker().clone());
            Poll::Pending
        })
        .await
    }
}

impl Party {
    /// Records a vote. Only a participant's first vote counts.
    fn vote(&self, can: bool) {
        if self.has_voted.swap(true, Ordering::Relaxed) {
            return;
        }
        let waiting = {
            let mut table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
            table.outstanding -= 1;
            table.all_yes &= can;
            if table.outstanding == 0 { std::mem::take(&mut table.waiting) } else { Vec::new() }
        };
        waiting.into_iter().for_each(Waker::wake);
    }
}

impl Drop for Party {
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
            let parties = CommitVote::among(2);
            assert!(poll(parties[0].agree(one)).is_pending());
            assert_eq!(poll(parties[1].agree(other)), Poll::Ready(one && other));
            assert_eq!(poll(parties[0].agree(true)), Poll::Ready(one && other), "the first vote counts");
        }
    }

    #[test]
    fn a_dropped_participant_votes_no() {
        let mut parties = CommitVote::among(2);
        let gone = parties.pop().unwrap();
        let again = gone.clone();
        drop(gone);
        assert!(poll(parties[0].agree(true)).is_pending());
        drop(again);
        assert_eq!(poll(parties[0].agree(true)), Poll::Ready(false));
    }
}
