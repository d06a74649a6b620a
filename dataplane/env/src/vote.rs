//! Two-phase commit among operations that must all take effect, or none.
//!
//! Each participant checks its precondition, votes, and waits for the decision of the coordinator. Either side may
//! be dropped at any time, which counts as a no. The two sides may be on different reactors.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

/// The participant's side of a [`Ballot`]. Clones refer to the same participant.
#[derive(Clone, Debug)]
pub struct CommitVote(Arc<Participant>);

/// The coordinator's side of the exchange with one participant.
#[derive(Debug)]
pub struct Ballot(Arc<Exchange>);

#[derive(Debug)]
struct Participant(Arc<Exchange>);

#[derive(Debug, Default)]
struct Exchange {
    vote: Answer,
    decision: Answer,
}

/// A yes or a no, and the tasks that wait for it.
#[derive(Debug, Default)]
struct Answer(Mutex<(Option<bool>, Vec<Waker>)>);

impl Answer {
    fn lock(&self) -> MutexGuard<'_, (Option<bool>, Vec<Waker>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Only the first call counts.
    fn give(&self, yes: bool) {
        let waiting = {
            let (answer, waiting) = &mut *self.lock();
            answer.get_or_insert(yes);
            std::mem::take(waiting)
        };
        waiting.into_iter().for_each(Waker::wake);
    }

    async fn wait(&self) -> bool {
        poll_fn(|cx| {
            let (answer, waiting) = &mut *self.lock();
            if answer.is_none() && !waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
                waiting.push(cx.waker().clone());
            }
            answer.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

impl Ballot {
    /// Creates both sides.
    #[must_use]
    pub fn open() -> (Self, CommitVote) {
        let exchange = Arc::<Exchange>::default();
        (Self(Arc::clone(&exchange)), CommitVote(Arc::new(Participant(exchange))))
    }

    /// Waits for the participant's vote.
    pub async fn vote(&self) -> bool {
        self.0.vote.wait().await
    }

    /// Tells the participant whether to commit. Only the first call counts.
    pub fn decide(&self, commits: bool) {
        self.0.decision.give(commits);
    }
}

impl CommitVote {
    /// Votes, and waits for the decision. Returns true if the participant must commit, which needs its own yes.
    pub async fn cast(&self, yes: bool) -> bool {
        let Participant(exchange) = &*self.0;
        exchange.vote.give(yes);
        exchange.decision.wait().await && yes
    }
}

impl Drop for Ballot {
    fn drop(&mut self) {
        self.decide(false);
    }
}

impl Drop for Participant {
    fn drop(&mut self) {
        self.0.vote.give(false);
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
    fn a_commit_needs_the_vote_and_the_decision() {
        for (yes, commits) in [(true, true), (true, false), (false, true)] {
            let (ballot, vote) = Ballot::open();
            assert!(poll(ballot.vote()).is_pending() && poll(vote.cast(yes)).is_pending());
            assert_eq!(poll(ballot.vote()), Poll::Ready(yes));
            ballot.decide(commits);
            drop(ballot);
            assert_eq!(poll(vote.cast(yes)), Poll::Ready(yes && commits));
        }
    }

    #[test]
    fn a_dropped_side_says_no() {
        let (ballot, vote) = Ballot::open();
        drop(vote.clone());
        assert!(poll(ballot.vote()).is_pending());
        drop(vote);
        assert_eq!(poll(ballot.vote()), Poll::Ready(false));
        let (_, vote) = Ballot::open();
        assert_eq!(poll(vote.cast(true)), Poll::Ready(false));
    }
}
