//! A streaming linearizability checker for registers.
//!
//! **The rule.** For a value v take its write and all reads that returned it: `f(v)` is their earliest
//! finish, `s(v)` their latest start. The history of a unit is linearizable exactly when every read returned
//! a value whose write had begun before the read ended, and no two values u, v have both `f(u) < s(v)` and
//! `f(v) < s(u)`. (Gibbons and Korach 1997, for unique values.)
//!
//! **Unknown outcomes.** An unanswered write has no finish, so it contradicts nothing until a read returns it
//! and thereby gives it one. A write *fenced* at T (abort confirmed, controller gone, error reported,
//! recovery finished) finishes at T if any read returns it. A write that takes effect after its fence
//! therefore violates the rule.
//!
//! **Pruning.** Let L be the earliest start of the unit's outstanding reads, or now. A value *retires* when
//! `f(v) < L` and some other u has `f(u) < L` and `s(u) > f(v)`: no read that ends from now on may return it.
//! A fenced write that was never read retires when some u has `f(u) < L` and `s(u) > T`. A late reply to a
//! retired write is not a violation.
//!
//! **Resent writes** take effect any number of times between their start and their end. A read that overlaps
//! such a write may have seen an execution of its own, so it gets a separate entry. Later reads see the last one.
//!
//! **Zeros** may be written many times. A read of zeros is a violation if no write of zeros can explain it.
//! If several can, the read is accepted and adds no constraint.

use std::collections::{BTreeMap, VecDeque};

use super::{Time, Value, Violation};

/// Identifies an operation in a [`Checker`] until it has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OperationId(u64);

/// The linearizability checker of one volume, with one register per unit.
#[derive(Clone, Debug, Default)]
pub struct Checker {
    registers: BTreeMap<u64, Register>,
    next: u64,
    /// The unit of each operation in flight.
    units: BTreeMap<OperationId, u64>,
    checked: u64,
}

/// One register.
#[derive(Clone, Debug)]
struct Register {
    live: Vec<Entry>,
    /// Outstanding reads and when they began.
    reads: Vec<(OperationId, Time)>,
    /// The most recently retired values, so that messages can distinguish a stale read from a phantom.
    retired: VecDeque<Value>,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    value: Value,
    write: Option<OperationId>,
    /// When its write began.
    began: Time,
    /// s(v)
    latest_start: Time,
    /// f(v), `Time::MAX` while nothing has finished.
    earliest_finish: Time,
    /// When the write was fenced off, `Time::MAX` if it was not.
    fenced: Time,
    read: bool,
    role: Role,
}

/// What an [`Entry`] stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// A write that takes effect at most once.
    Single,
    /// The last execution of a write that may be resent before `until`.
    Resendable { until: Time },
    /// The execution of such a write that one read has seen.
    Seen,
}

/// Number of retired values that a register remembers.
const RETIRED_MAX: usize = 16;

impl Checker {
    /// Creates a checker for a zeroed volume.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Records the submission of a write of `value` to `unit`.
    pub fn begin_write(&mut self, unit: u64, value: Value, at: Time) -> OperationId {
        let id = self.begin(unit);
        self.register(unit).live.push(Entry {
            value,
            write: Some(id),
            began: at,
            latest_start: at,
            earliest_finish: Time::MAX,
            fenced: Time::MAX,
            read: false,
            role: Role::Single,
        });
        id
    }

    /// Lets a write in flight take effect more than once.
    pub fn allow_resending(&mut self, id: OperationId) {
        let Some(&unit) = self.units.get(&id) else { return };
        if let Some(entry) = self.register(unit).live.iter_mut().find(|e| e.write == Some(id)) {
            entry.role = Role::Resendable { until: Time::MAX };
        }
    }

    /// Records that a write in flight is not resent after `at`. A read that began earlier may be checked later, as
    /// that of a snapshot is, and may still have seen an execution of its own.
    pub fn stop_resending(&mut self, id: OperationId, at: Time) {
        let Some(&unit) = self.units.get(&id) else { return };
        let entry = self.register(unit).live.iter_mut().find(|e| e.write == Some(id));
        if let Some(Entry { role: Role::Resendable { until }, .. }) = entry {
            *until = at;
        }
    }

    /// Records the submission of a read of `unit`.
    pub fn begin_read(&mut self, unit: u64, at: Time) -> OperationId {
        let id = self.begin(unit);
        self.register(unit).reads.push((id, at));
        id
    }

    /// Records the acknowledgement of a write.
    pub fn end_write(&mut self, id: OperationId, at: Time) {
        let Some(register) = self.end(id) else { return };
        if let Some(entry) = register.live.iter_mut().find(|e| e.write == Some(id)) {
            entry.earliest_finish = entry.earliest_finish.min(at);
            entry.write = None;
        }
        register.prune(at);
    }

    /// Records that a write with an unknown outcome can no longer take effect, because it failed, was
    /// aborted, or its controller is known to be gone. Unanswered writes that are not fenced may take effect
    /// at any time.
    pub fn fence_write(&mut self, id: OperationId, at: Time) {
        let Some(register) = self.end(id) else { return };
        if let Some(entry) = register.live.iter_mut().find(|e| e.write == Some(id)) {
            entry.fenced = at;
            entry.write = None;
            if entry.read {
                entry.earliest_finish = entry.earliest_finish.min(at);
            }
        }
        register.prune(at);
    }

    /// Fences all writes in flight, because the process that could execute them is gone.
    pub fn fence_all(&mut self, at: Time) {
        for id in self.units.keys().copied().collect::<Vec<_>>() {
            let unit = self.units[&id];
            if self.register(unit).live.iter().any(|entry| entry.write == Some(id)) {
                self.fence_write(id, at);
            }
        }
    }

    /// Records that a write was refused: it never took effect and never will.
    ///
    /// # Errors
    /// [`Violation::Phantom`] if a read has already returned its value.
    pub fn reject_write(&mut self, id: OperationId, at: Time) -> Result<(), Violation> {
        let Some(register) = self.end(id) else { return Ok(()) };
        let Some(index) = register.live.iter().position(|e| e.write == Some(id)) else { return Ok(()) };
        let entry = register.live.remove(index);
        register.prune(at);
        if entry.read { Err(Violation::Phantom { value: entry.value }) } else { Ok(()) }
    }

    /// Checks and records a read that returned `value`.
    ///
    /// # Errors
    /// A [`Violation`] if the read makes the history non-linearizable.
    pub fn end_read(&mut self, id: OperationId, value: Value, at: Time) -> Result<(), Violation> {
        let Some(register) = self.end(id) else { return Ok(()) };
        let Some(index) = register.reads.iter().position(|&(read, _)| read == id) else { return Ok(()) };
        let (_, began) = register.reads.swap_remove(index);
        let result = register.returned(value, began, at);
        register.prune(at);
        self.checked += 1;
        result
    }

    /// Returns when the write of `value` to `unit` began, if a read may still return that value.
    #[must_use]
    pub fn write_began(&self, unit: u64, value: Value) -> Option<Time> {
        let entries = self.registers.get(&unit)?.live.iter().filter(|entry| entry.value == value);
        entries.map(|entry| entry.began).min()
    }

    /// Records that an outstanding read is known to have taken effect no earlier than `at`.
    pub fn postpone_read(&mut self, id: OperationId, at: Time) {
        let Some(&unit) = self.units.get(&id) else { return };
        for (_, began) in self.register(unit).reads.iter_mut().filter(|(read, _)| *read == id) {
            *began = at.max(*began);
        }
    }

    /// Records that a read ended without data.
    pub fn drop_read(&mut self, id: OperationId, at: Time) {
        let Some(register) = self.end(id) else { return };
        register.reads.retain(|&(read, _)| read != id);
        register.prune(at);
    }

    /// Restarts `unit` after a power failure: it holds one of `allowed`, and the first read decides which.
    /// All operations in flight on the unit are dropped. See [`super::crash`].
    pub fn restart(&mut self, unit: u64, allowed: &[Value], at: Time) {
        self.units.retain(|_, of| *of != unit);
        let entry = |&value: &Value| Entry {
            value,
            write: None,
            began: 0,
            latest_start: 0,
            earliest_finish: Time::MAX,
            fenced: at,
            read: false,
            role: Role::Single,
        };
        let live: Vec<Entry> = allowed.iter().map(entry).collect();
        self.registers.insert(unit, Register { live, reads: Vec::new(), retired: VecDeque::new() });
    }

    /// Returns all units that were ever accessed, in ascending order.
    pub fn units(&self) -> impl Iterator<Item = u64> {
        self.registers.keys().copied()
    }

    /// Returns the number of reads checked.
    #[must_use]
    pub fn checked(&self) -> u64 {
        self.checked
    }

    /// Returns the number of operations in flight.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.units.len()
    }

    /// Returns the number of live values over all units, which determines the checker's memory use.
    #[must_use]
    pub fn live(&self) -> usize {
        self.registers.values().map(|register| register.live.len()).sum()
    }

    fn begin(&mut self, unit: u64) -> OperationId {
        self.next += 1;
        let id = OperationId(self.next);
        self.units.insert(id, unit);
        id
    }

    fn end(&mut self, id: OperationId) -> Option<&mut Register> {
        let unit = self.units.remove(&id)?;
        self.registers.get_mut(&unit)
    }

    fn register(&mut self, unit: u64) -> &mut Register {
        self.registers.entry(unit).or_insert_with(|| Register {
            live: vec![Entry {
                value: Value::ZERO,
                write: None,
                began: 0,
                latest_start: 0,
                earliest_finish: 0,
                fenced: Time::MAX,
                read: false,
                role: Role::Single,
            }],
            reads: Vec::new(),
            retired: VecDeque::new(),
        })
    }
}

impl Entry {
    /// Returns this entry as updated by a read from `began` to `ended` that returned its value.
    fn after_read(mut self, began: Time, ended: Time) -> Self {
        if let Role::Resendable { until } = self.role
            && began < until.min(self.earliest_finish).min(self.fenced)
        {
            (self.role, self.write, self.latest_start) = (Role::Seen, None, self.began);
        }
        self.read = true;
        self.latest_start = self.latest_start.max(began);
        self.earliest_finish = self.earliest_finish.min(ended).min(self.fenced);
        self
    }

    fn contradicts(&self, other: &Self) -> bool {
        self.earliest_finish < other.latest_start && other.earliest_finish < self.latest_start
    }
}

impl Register {
    fn returned(&mut self, value: Value, began: Time, ended: Time) -> Result<(), Violation> {
        let mut possible = Vec::new();
        let mut violation = if self.retired.contains(&value) {
            Violation::Stale { value }
        } else {
            Violation::Phantom { value }
        };
        for (index, entry) in self.live.iter().enumerate() {
            if entry.value != value || entry.began > ended || entry.role == Role::Seen {
                continue;
            }
            let after = entry.after_read(began, ended);
            let others = self.live.iter().enumerate().filter(|&(other, _)| other != index);
            match others.map(|(_, other)| other).find(|other| after.contradicts(other)) {
                Some(other) => violation = Violation::NoOrder { value, other: other.value },
                None => possible.push((index, after)),
            }
        }
        match possible[..] {
            [] => Err(violation),
            [(index, after)] if after.role == Role::Seen => {
                let write = &mut self.live[index];
                (write.read, write.earliest_finish) = (true, write.earliest_finish.min(write.fenced));
                self.live.push(after);
                Ok(())
            }
            [(index, after)] => {
                self.live[index] = after;
                Ok(())
            }
            // Several writes of zeros can explain the read, so it adds no constraint.
            _ => Ok(()),
        }
    }

    /// Removes the values that have retired.
    fn prune(&mut self, now: Time) {
        let floor = self.reads.iter().map(|&(_, began)| began).min().unwrap_or(now);
        // The latest and the second latest start among the values that finished below the floor.
        let (mut best, mut second) = (None::<(Time, usize)>, None::<Time>);
        for (index, entry) in self.live.iter().enumerate().filter(|(_, e)| e.earliest_finish < floor) {
            if best.is_none_or(|(start, _)| entry.latest_start > start) {
                second = best.map(|(start, _)| start);
                best = Some((entry.latest_start, index));
            } else if second.is_none_or(|start| entry.latest_start > start) {
                second = Some(entry.latest_start);
            }
        }
        let Some((first, owner)) = best else { return };
        let mut index = 0;
        let retired = &mut self.retired;
        self.live.retain(|entry| {
            let other_start = if index == owner { second } else { Some(first) };
            index += 1;
            let finish = entry.earliest_finish;
            let ended = if finish < floor { Some(finish) } else { None };
            let fenced = (!entry.read && entry.fenced < Time::MAX).then_some(entry.fenced);
            let limit = ended.or(fenced);
            let retires = limit.zip(other_start).is_some_and(|(limit, start)| start > limit);
            if retires {
                if retired.len() == RETIRED_MAX {
                    retired.pop_front();
                }
                retired.push_back(entry.value);
            }
            !retires
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Value = Value(1);
    const B: Value = Value(2);

    fn read(checker: &mut Checker, began: Time, ended: Time, value: Value) -> Result<(), Violation> {
        let id = checker.begin_read(0, began);
        checker.end_read(id, value, ended)
    }

    fn write(checker: &mut Checker, began: Time, ended: Time, value: Value) {
        let id = checker.begin_write(0, value, began);
        checker.end_write(id, ended);
    }

    #[test]
    fn a_read_sees_the_last_write() {
        let mut checker = Checker::new();
        assert_eq!(read(&mut checker, 1, 2, Value::ZERO), Ok(()));
        write(&mut checker, 3, 4, A);
        assert_eq!(read(&mut checker, 5, 6, A), Ok(()));
        assert_eq!(read(&mut checker, 7, 8, Value::ZERO), Err(Violation::Stale { value: Value::ZERO }));
        assert_eq!(read(&mut checker, 9, 10, B), Err(Violation::Phantom { value: B }));
    }

    #[test]
    fn a_read_never_returns_an_older_value_than_an_earlier_read() {
        let mut checker = Checker::new();
        let open = checker.begin_write(0, A, 1);
        assert_eq!(read(&mut checker, 2, 3, A), Ok(()));
        assert!(read(&mut checker, 4, 5, Value::ZERO).is_err(), "an unacknowledged write was seen, then not");
        checker.end_write(open, 6);
    }

    #[test]
    fn an_unanswered_write_may_take_effect_late_unless_fenced() {
        let mut checker = Checker::new();
        let lost = checker.begin_write(0, A, 1);
        write(&mut checker, 2, 3, B);
        assert_eq!(read(&mut checker, 4, 5, B), Ok(()));
        let mut fenced = checker.clone();
        assert_eq!(read(&mut checker, 6, 7, A), Ok(()));
        fenced.fence_write(lost, 6);
        assert_eq!(read(&mut fenced.clone(), 7, 8, A), Ok(()), "it took effect before the fence");
        assert_eq!(read(&mut fenced, 7, 8, B), Ok(()));
        assert!(read(&mut fenced, 9, 10, A).is_err(), "the write took effect after its fence");
    }

    #[test]
    fn a_resent_write_takes_effect_again_only_until_it_ends() {
        let mut checker = Checker::new();
        let resent = checker.begin_write(0, A, 1);
        let mut single = checker.clone();
        checker.allow_resending(resent);
        for checker in [&mut checker, &mut single] {
            assert_eq!(read(checker, 2, 3, A), Ok(()));
            assert!(read(&mut checker.clone(), 4, 5, Value::ZERO).is_err());
            write(checker, 4, 5, B);
        }
        assert!(read(&mut single, 6, 7, A).is_err());
        let mut ended = checker.clone();
        assert_eq!(read(&mut checker, 6, 7, A), Ok(()));
        assert!(read(&mut checker, 8, 9, B).is_err(), "the other write has ended");
        ended.end_write(resent, 6);
        assert_eq!(read(&mut ended.clone(), 7, 8, A), Ok(()));
        assert_eq!(read(&mut ended, 7, 8, B), Ok(()));
        assert!(read(&mut ended, 9, 10, A).is_err(), "the write took effect after its end");
    }

    #[test]
    fn a_read_that_is_checked_late_may_have_seen_an_earlier_execution() {
        let mut checker = Checker::new();
        let resent = checker.begin_write(0, A, 1);
        checker.allow_resending(resent);
        let snapshot = checker.begin_read(0, 2);
        assert_eq!(read(&mut checker, 4, 5, A), Ok(()));
        checker.stop_resending(resent, 6);
        assert_eq!(read(&mut checker, 7, 8, A), Ok(()));
        assert_eq!(checker.end_read(snapshot, A, 3), Ok(()));
        write(&mut checker, 9, 10, B);
        assert!(read(&mut checker, 11, 12, A).is_err(), "the write took effect twice after it was last sent");
    }

    #[test]
    fn a_rejected_write_is_never_read() {
        let mut checker = Checker::new();
        let refused = checker.begin_write(0, A, 1);
        assert_eq!(checker.reject_write(refused, 2), Ok(()));
        assert!(read(&mut checker, 3, 4, A).is_err());
        let refused = checker.begin_write(0, B, 5);
        assert_eq!(read(&mut checker, 6, 7, B), Ok(()));
        assert_eq!(checker.reject_write(refused, 8), Err(Violation::Phantom { value: B }));
    }

    #[test]
    fn zeros_may_be_written_repeatedly() {
        let mut checker = Checker::new();
        write(&mut checker, 1, 2, A);
        write(&mut checker, 3, 4, Value::ZERO);
        assert_eq!(read(&mut checker, 5, 6, Value::ZERO), Ok(()));
        write(&mut checker, 7, 8, B);
        assert!(read(&mut checker, 9, 10, Value::ZERO).is_err());
    }

    #[test]
    fn the_first_read_after_a_crash_settles_the_value() {
        let mut checker = Checker::new();
        checker.restart(0, &[A, B], 10);
        assert_eq!(read(&mut checker, 11, 12, B), Ok(()));
        assert!(read(&mut checker.clone(), 13, 14, A).is_err());
        assert_eq!(read(&mut checker, 13, 14, B), Ok(()));
    }

    #[test]
    fn memory_is_bounded_by_outstanding_operations() {
        let mut checker = Checker::new();
        let mut now = 1;
        for value in 1..10_000 {
            write(&mut checker, now, now + 1, Value(value));
            assert_eq!(read(&mut checker, now + 2, now + 3, Value(value)), Ok(()));
            now += 4;
            assert!(checker.live() <= 2, "{} values live", checker.live());
        }
        assert_eq!(checker.checked(), 9_999);
    }
}
