//! Elections that succeed however long a write takes.
//!
//! An election needs a write of the candidate, and then one of each voter. Three rules keep the timers from
//! interrupting it: a node's timer starts after its write, a node that has just voted supports no further
//! election, and a vote counts for as long as its term lasts. Terms that fail nonetheless make the timeout grow.

use std::collections::BTreeSet;

use ashlar_env::Rng;
use raft::StateRole;

use super::Node;
use crate::config::{Bug, ELECTION_TICKS, ELECTION_TURNS, HEARTBEAT_TICKS};
use crate::ids::NodeId;
use crate::replica::StateMachine;

/// Maximum number of times that failed terms double the addition to the timeout. It then lasts up to 5 s.
const BACKOFF_DOUBLINGS_MAX: u64 = 3;

/// The ticks (3 s) by which a node that is cut off lets the others go first.
const CUT_OFF_DELAY_TICKS: usize = 60;

#[derive(Default)]
pub struct Election {
    /// The random part of the next backoff, or of the interval until the next pre-vote, in ticks.
    jitter: Option<usize>,
    /// The term in which this process is a candidate and has seen no leader, and the votes that it has won.
    candidacy: Option<(u64, BTreeSet<NodeId>)>,
}

impl<M: StateMachine> Node<M> {
    /// Returns true if this node may take a step towards leadership. The `raft` crate asserts that the log of
    /// a new leader is durable.
    pub(super) fn may_campaign(&self) -> bool {
        self.members().is_voter(self.id())
            && self.journal.is_durable(self.barriers.log)
            && !self.is_writing_vote()
    }

    /// Returns true if other voters may be waiting for this node's term or vote to become durable.
    pub(super) fn is_writing_vote(&self) -> bool {
        !self.journal.is_durable(self.barriers.vote)
            && !self.is_sole_voter()
            && !self.planted.is(Bug::SendBeforePersist)
    }

    /// Returns true if this node supports no further election yet. The candidate that it has voted for needs time to
    /// win, or a rival would depose it as soon as it has.
    pub(super) fn ignores_pre_votes(&self) -> bool {
        let raft = &self.raw.raft;
        let awaits_winner = raft.state == StateRole::Follower
            && raft.vote != raft::INVALID_ID
            && raft.term > raft.raft_log.last_term()
            && raft.election_elapsed < ELECTION_TICKS;
        awaits_winner || self.is_writing_vote()
    }

    /// Returns this node's turn in the current term, in ticks. The voters take different turns. Random ones are
    /// equal in one term out of six, and two nodes whose ticks coincide would then split the vote again.
    fn turn_ticks(&self) -> usize {
        let members = self.members();
        let rank = members.voters().filter(|voter| *voter < self.id()).count();
        let spacing = (ELECTION_TURNS / members.voters().count().max(1)).max(1);
        (rank * spacing + (self.raw.raft.term % ELECTION_TURNS as u64) as usize) % ELECTION_TURNS
    }

    /// Returns the addition to the timeout, in ticks. After a split vote, the faster voters may otherwise keep
    /// starting the next term before the slowest has cast the deciding vote.
    fn backoff_ticks(&self, jitter: usize) -> usize {
        // Every leader appends an entry, so the terms after the last entry have had none.
        let failed_terms = self.raw.raft.term.saturating_sub(self.raw.raft.raft_log.last_term());
        let doublings = failed_terms.saturating_sub(1).min(BACKOFF_DOUBLINGS_MAX);
        ((1 << doublings) - 1) * (ELECTION_TICKS / 2 + 2 * jitter)
    }

    pub(super) fn tick_election(&mut self, rng: &impl Rng) {
        if self.is_writing_vote() && self.leader_id().is_none() {
            self.raw.raft.election_elapsed = 0;
            return;
        }
        let draw = || rng.random_below(ELECTION_TURNS as u64) as usize;
        let jitter = *self.election.jitter.get_or_insert_with(draw);
        let timeout = match self.raw.raft.state {
            StateRole::Leader => return,
            _ if self.is_sole_voter() => 0,
            // A pre-vote disturbs no other node, so it is retried early.
            StateRole::PreCandidate => HEARTBEAT_TICKS + jitter,
            StateRole::Follower | StateRole::Candidate => {
                ELECTION_TICKS + 1 + self.turn_ticks() + self.backoff_ticks(jitter)
            }
        };
        if self.raw.raft.election_elapsed < timeout + usize::from(self.is_cut_off) * CUT_OFF_DELAY_TICKS {
            return;
        }
        if self.may_campaign() {
            (self.raw.raft.election_elapsed, self.election.jitter) = (0, None);
            self.raw.campaign().expect("a campaign has no errors");
        } else {
            // Forget the silent leader, so that new proposals are rejected instead of ending as unknown.
            self.raw.raft.leader_id = raft::INVALID_ID;
        }
    }

    /// Begins or ends the candidacy when Raft's role, term or leader has changed.
    pub(super) fn follow_candidacy(&mut self) {
        let raft = &self.raw.raft;
        let candidacy = &mut self.election.candidacy;
        candidacy.take_if(|(term, _)| *term != raft.term || raft.leader_id != raft::INVALID_ID);
        if raft.state == StateRole::Candidate {
            candidacy.get_or_insert_with(|| (raft.term, BTreeSet::from([self.identity.node])));
        }
    }

    /// Prepares Raft for a vote that `voter` has granted in the current term. After its timeout, a candidate asks
    /// for pre-votes, and the `raft` crate would discard the vote, although the term and the log are unchanged.
    pub(super) fn resume_candidacy(&mut self, voter: NodeId) {
        let Some((_, votes)) = &mut self.election.candidacy else { return };
        if !self.replica.members().is_voter(voter) || self.planted.is(Bug::LateVotesAreLost) {
            return;
        }
        votes.insert(voter);
        let raft = &mut self.raw.raft;
        if raft.state != StateRole::Candidate {
            (raft.state, raft.election_elapsed) = (StateRole::Candidate, 0);
            raft.mut_prs().reset_votes();
            votes.iter().for_each(|node| raft.mut_prs().record_vote(node.get(), true));
        }
    }

    pub(super) fn step_down(&mut self) {
        if self.raw.raft.state != StateRole::Follower {
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, raft::INVALID_ID);
        }
    }
}
