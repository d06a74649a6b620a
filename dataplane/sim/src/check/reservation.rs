//! A linearizability checker for a Write Exclusive reservation, together with the block that it protects.
//!
//! This is not a register, so the checker searches for an order of the operations (Wing and Gong).

use std::collections::{BTreeSet, VecDeque};

use super::Value;

/// The most operations that a history can hold.
pub const OPERATIONS_MAX: usize = 128;

/// A request. Hosts are numbered from 1 to 63, and the number is the host's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// Reads the block.
    Read,
    /// Writes the block.
    Write(Value),
    /// Registers the host's key.
    Register,
    /// Acquires the reservation.
    Reserve,
    /// Releases the reservation.
    Release,
    /// Removes this key, and takes over its reservation.
    Preempt(u64),
    /// Lists the registered keys.
    ReadKeys,
    /// Returns the holder's key, if any.
    ReadHolder,
}

/// The result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Success without data.
    Done,
    /// A reservation conflict.
    Conflict,
    /// The contents of the block.
    Value(Value),
    /// One bit per key.
    Keys(u64),
}

/// A request with its result and its interval.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    /// The host that sent it.
    pub host: u64,
    /// The request.
    pub call: Call,
    /// `None` if it is unknown. The operation then need not take effect.
    pub outcome: Option<Outcome>,
    /// The operation takes effect after this time.
    pub began: u64,
    /// The operation takes effect before this time, if at all.
    pub ended: u64,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Model {
    /// One bit per key.
    registered: u64,
    holder: Option<u64>,
    value: Value,
}

impl Model {
    fn apply(&mut self, host: u64, call: Call) -> Outcome {
        let is_registered = |key: u64| self.registered & 1 << key != 0;
        let is_excluded = self.holder.is_some_and(|holder| holder != host);
        match call {
            Call::Read => return Outcome::Value(self.value),
            Call::ReadKeys => return Outcome::Keys(self.registered),
            Call::ReadHolder => return Outcome::Keys(self.holder.map_or(0, |holder| 1 << holder)),
            Call::Write(value) if !is_excluded => self.value = value,
            Call::Register => self.registered |= 1 << host,
            Call::Reserve if is_registered(host) && !is_excluded => self.holder = Some(host),
            Call::Release if is_registered(host) => self.holder = self.holder.filter(|_| is_excluded),
            Call::Preempt(victim) if is_registered(host) && is_registered(victim) => {
                self.registered &= !(1 << victim);
                self.holder = self.holder.map(|holder| if holder == victim { host } else { holder });
            }
            _ => return Outcome::Conflict,
        }
        Outcome::Done
    }
}

/// Checks that `history` is linearizable. The error is the index of the operation that could not be placed in
/// the longest order.
pub fn check(history: &[Operation]) -> Result<(), usize> {
    assert!(history.len() <= OPERATIONS_MAX);
    // An unanswered write whose value nothing has read explains no result, but would double the search.
    let is_unobserved = |operation: &Operation| match (operation.call, operation.outcome) {
        (Call::Write(value), None) => history.iter().all(|it| it.outcome != Some(Outcome::Value(value))),
        _ => false,
    };
    let unobserved = history.iter().enumerate().filter(|(_, operation)| is_unobserved(operation));
    let omitted = unobserved.fold(0_u128, |omitted, (index, _)| omitted | 1 << index);
    let (mut seen, mut furthest) = (BTreeSet::new(), 0);
    // Orders with fewer unanswered operations come first. After an outage, there are too many to try all subsets.
    let mut queue = VecDeque::from([(omitted, Model::default())]);
    while let Some((placed, model)) = queue.pop_front() {
        let open =
            || (0..history.len()).filter(|index| placed & 1 << index == 0).map(|it| (it, &history[it]));
        let answered = open().filter(|(_, it)| it.outcome.is_some());
        let Some((first, limit)) = answered.map(|(index, it)| (index, it.ended)).min_by_key(|it| it.1) else {
            return Ok(());
        };
        furthest = furthest.max(first);
        let mut tried = Vec::new();
        for (index, operation) in open().filter(|(_, it)| it.began < limit) {
            let mut next = model;
            let outcome = next.apply(operation.host, operation.call);
            if !operation.outcome.map_or(next != model, |expected| expected == outcome) {
                continue;
            }
            if operation.outcome.is_none() {
                // Of equal unanswered operations, the first can do whatever a later one can.
                let class = (operation.host, operation.call, operation.ended);
                if tried.contains(&class) {
                    continue;
                }
                tried.push(class);
            }
            let expired = open().filter(|(_, other)| other.ended < operation.began);
            let placed = expired.fold(placed | 1 << index, |placed, (other, _)| placed | 1 << other);
            match (seen.insert((placed, next)), operation.outcome) {
                (true, Some(_)) => queue.push_front((placed, next)),
                (true, None) => queue.push_back((placed, next)),
                (false, _) => {}
            }
        }
    }
    Err(furthest)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks operations that follow each other. Those without an outcome take effect within `delay` more.
    fn is_legal(calls: &[(u64, Call, Option<Outcome>)], delay: u64) -> bool {
        let operation = |(at, &(host, call, outcome)): (u64, &(u64, Call, Option<Outcome>))| {
            let ended = 2 * at + 1 + if outcome.is_none() { 2 * delay } else { 0 };
            Operation { host, call, outcome, began: 2 * at, ended }
        };
        check(&(0..).zip(calls).map(operation).collect::<Vec<_>>()).is_ok()
    }

    #[test]
    fn a_preempted_host_cannot_write() {
        let (done, write) = (Some(Outcome::Done), Call::Write(Value(7)));
        let fenced = [
            (1, Call::Register, done),
            (2, Call::Register, done),
            (1, Call::Reserve, done),
            (2, Call::Preempt(1), done),
        ];
        let then = |calls: &[_]| is_legal(&[&fenced[..], calls].concat(), 9);
        assert!(then(&[
            (1, write, Some(Outcome::Conflict)),
            (1, Call::ReadHolder, Some(Outcome::Keys(1 << 2)))
        ]));
        assert!(!then(&[(1, write, done)]));
        assert!(!then(&[(1, write, None), (2, Call::Read, Some(Outcome::Value(Value(7))))]));
        assert!(!then(&[(2, Call::ReadKeys, Some(Outcome::Keys(0)))]));
    }

    #[test]
    fn a_long_outage_does_not_exhaust_the_search() {
        let retried = |host| {
            [Call::Register, Call::Reserve, Call::Preempt(3 - host), Call::Release].map(|it| (host, it, None))
        };
        let mut calls = vec![(3, Call::Register, None)];
        calls.extend([1, 2].repeat(14).into_iter().flat_map(retried));
        calls.push((1, Call::ReadKeys, Some(Outcome::Keys(1 << 3))));
        assert!(is_legal(&calls, 1000));
    }

    #[test]
    fn an_unknown_operation_takes_effect_before_its_end() {
        let keys = |keys| (2, Call::ReadKeys, Some(Outcome::Keys(keys)));
        let late = [(1, Call::Register, None), keys(0), keys(0), keys(1 << 1)];
        assert!(is_legal(&late, 2));
        assert!(!is_legal(&late, 1));
        assert!(!is_legal(&[(1, Call::Register, None), keys(1 << 1), keys(0)], 9));
    }
}
