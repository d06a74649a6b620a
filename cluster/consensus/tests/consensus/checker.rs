//! The state machine of the simulation, and the checks of safety.
//!
//! The state is the list of all inputs, so every result names a position in one history. That history is
//! linearizable if all nodes agree on it and positions respect the real-time order of operations.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_consensus::{Committed, Incarnation, Input, NodeId, Notice, Outcome, Reply, StateMachine};

/// A failure starts with the name of the violated property.
pub type Verdict<T = ()> = Result<T, String>;

pub fn ensure(holds: bool, failure: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(failure()) }
}

/// A kind and two numbers.
type Record = [u64; 3];
const COMMAND: u64 = 0;
const JOINED: u64 = 1;
const REMOVED: u64 = 2;
const BEGAN: u64 = 3;
const ENDED: u64 = 4;

#[derive(Clone, Default)]
pub struct History(Vec<Record>);

impl History {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn has_command(&self, command: u64) -> bool {
        self.0.contains(&[COMMAND, command, 0])
    }

    pub fn has_ended(&self, incarnation: Incarnation) -> bool {
        self.0.contains(&[ENDED, incarnation.node.get(), incarnation.number])
    }
}

impl StateMachine for History {
    /// The position of the command.
    type Output = usize;

    fn apply(&mut self, batch: &[Committed]) -> Vec<usize> {
        let mut positions = Vec::new();
        for item in batch {
            self.0.push(match &item.input {
                Input::Command { data, .. } => {
                    positions.push(self.0.len());
                    [COMMAND, u64::from_le_bytes(*data.first_chunk().unwrap()), 0]
                }
                Input::Notice(Notice::Joined(node)) => [JOINED, node.get(), 0],
                Input::Notice(Notice::Removed(node)) => [REMOVED, node.get(), 0],
                Input::Notice(Notice::Began(it)) => [BEGAN, it.node.get(), it.number],
                Input::Notice(Notice::Ended(it)) => [ENDED, it.node.get(), it.number],
            });
        }
        positions
    }

    fn snapshot(&self, out: &mut Vec<u8>) {
        self.0.iter().flatten().for_each(|word| out.extend_from_slice(&word.to_le_bytes()));
    }

    fn restore(bytes: &[u8]) -> Result<Self, String> {
        let words: Vec<u64> = bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
        Ok(Self(words.as_chunks().0.to_vec()))
    }
}

#[derive(Default)]
pub struct Checker {
    history: Vec<Record>,
    seen: BTreeSet<Record>,
    rejected: BTreeSet<u64>,
    leaders: BTreeMap<u64, (NodeId, u64)>,
    /// For each incarnation, the true time until which its process may serve.
    leases: BTreeMap<Incarnation, u64>,
    /// For each node, the incarnation of which some thread has an unlimited lease.
    unlimited: BTreeMap<NodeId, Incarnation>,
    /// Nodes that have joined and await their first start.
    pub joined: Vec<NodeId>,
}

impl Checker {
    /// Returns the length of the longest history that any node has shown. An operation that begins now must
    /// be ordered after all of it.
    pub fn horizon(&self) -> usize {
        self.history.len()
    }

    /// Checks the records of a node from position `first` on.
    pub fn observe(&mut self, now: u64, history: &History, first: usize) -> Verdict {
        for (position, &record) in history.0.iter().enumerate().skip(first) {
            if let Some(known) = self.history.get(position) {
                ensure(*known == record, || format!("agreement: {known:?} and {record:?} at {position}"))?;
                continue;
            }
            self.history.push(record);
            ensure(self.seen.insert(record), || format!("exactly once: {record:?} was applied twice"))?;
            let [kind, subject, number] = record;
            let node = || NodeId::new(subject).unwrap();
            match kind {
                COMMAND => {
                    ensure(!self.rejected.contains(&subject), || format!("rejection: {subject} applied"))?
                }
                JOINED => self.joined.push(node()),
                ENDED => self.check_lease(now, Incarnation { node: node(), number })?,
                REMOVED => {
                    let mut leases = self.leases.iter().filter(|(it, _)| it.node == node());
                    ensure(leases.all(|(_, until)| *until <= now), || {
                        format!("lease: {subject} was removed")
                    })?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Records that a process may serve until the true time `until`.
    pub fn lease(&mut self, now: u64, incarnation: Incarnation, until: u64) -> Verdict {
        let latest = self.leases.entry(incarnation).or_default();
        *latest = until.max(*latest);
        let has_ended = self.seen.contains(&[ENDED, incarnation.node.get(), incarnation.number]);
        if has_ended { self.check_lease(now, incarnation) } else { Ok(()) }
    }

    /// Records the incarnation that a node may serve without a time limit, until the next call.
    pub fn set_unlimited(&mut self, now: u64, node: NodeId, incarnation: Option<Incarnation>) -> Verdict {
        self.unlimited.remove(&node);
        self.unlimited.extend(incarnation.map(|incarnation| (node, incarnation)));
        incarnation.map_or(Ok(()), |incarnation| self.lease(now, incarnation, 0))
    }

    fn check_lease(&self, now: u64, incarnation: Incarnation) -> Verdict {
        ensure(self.unlimited.get(&incarnation.node) != Some(&incarnation), || {
            format!("lease: {incarnation:?} has ended, and may serve without a limit")
        })?;
        let until = self.leases.get(&incarnation).copied().unwrap_or(0);
        ensure(until <= now, || {
            format!("lease: {incarnation:?} has ended, and may serve for {} ns", until - now)
        })
    }

    pub fn crashed(&mut self, node: NodeId) {
        self.leases.retain(|incarnation, _| incarnation.node != node);
        self.unlimited.remove(&node);
    }

    /// Checks that one process leads a term.
    pub fn leader(&mut self, term: u64, process: (NodeId, u64)) -> Verdict {
        let first = *self.leaders.entry(term).or_insert(process);
        ensure(first == process, || format!("election: {first:?} and {process:?} led term {term}"))
    }

    pub fn write_ended(&mut self, command: u64, horizon: usize, outcome: &Outcome<usize>) -> Verdict {
        let record = [COMMAND, command, 0];
        match outcome {
            Outcome::Applied(Reply::Output(at)) => {
                let is_valid = *at >= horizon && self.history.get(*at) == Some(&record);
                ensure(is_valid, || format!("linearizability: command {command} returned position {at}"))
            }
            Outcome::Applied(reply) => Err(format!("linearizability: command {command} returned {reply:?}")),
            Outcome::Rejected(_) => {
                self.rejected.insert(command);
                ensure(!self.seen.contains(&record), || format!("rejection: {command} applied"))
            }
            Outcome::Unknown => Ok(()),
        }
    }
}
