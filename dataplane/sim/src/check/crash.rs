//! The crash oracle: the values that a unit may legally hold after a power failure.
//!
//! A write is *covered* when it is guaranteed to be durable: it completed with FUA, completed on a volume
//! without a volatile cache, or completed before the submission of a flush that then succeeded. After a power
//! failure a unit may hold any value that no covered write has definitely overwritten: the last covered
//! write, any write completed since, or any write in flight. Without a volatile cache that leaves the last
//! acknowledged write and the unacknowledged ones. The first observation fixes the unit's value permanently.
//!
//! A write that has failed is among those values only until a later read returns another, durable value.
//!
//! A process crash alone loses nothing. Completed writes remain in the device's cache, although a later power
//! failure may still lose them.

use std::collections::BTreeMap;

use super::{Time, Value, Violation};

/// Identifies a write in an [`Oracle`] until the next crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId(u64);

/// Identifies the writes that a flush covers if it succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlushId(u64);

#[derive(Clone, Copy, Debug)]
struct Write {
    id: WriteId,
    value: Value,
    began: Time,
    /// `Time::MAX` while the write is in flight.
    ended: Time,
    /// The write's position in completion order.
    completion: Option<u64>,
    covered: bool,
    /// Whether this is a candidate to have survived the last crash. Exactly one candidate did.
    survivor: bool,
}

/// The crash oracle of one volume.
#[derive(Clone, Debug)]
pub struct Oracle {
    volatile_cache: bool,
    units: BTreeMap<u64, Vec<Write>>,
    /// The unit of each write in flight.
    open: BTreeMap<WriteId, u64>,
    next: u64,
    completions: u64,
}

impl Oracle {
    /// Creates the oracle for a zeroed volume. `volatile_cache` is the value that the volume reports.
    #[must_use]
    pub fn new(volatile_cache: bool) -> Self {
        Self { volatile_cache, units: BTreeMap::new(), open: BTreeMap::new(), next: 0, completions: 0 }
    }

    /// Records the submission of a write of `value` to `unit`.
    pub fn begin_write(&mut self, unit: u64, value: Value, at: Time) -> WriteId {
        self.next += 1;
        let id = WriteId(self.next);
        self.open.insert(id, unit);
        let write = Write {
            id,
            value,
            began: at,
            ended: Time::MAX,
            completion: None,
            covered: false,
            survivor: false,
        };
        self.unit(unit).push(write);
        id
    }

    /// Records the acknowledgement of a write. `fua` is true if it was sent with force unit access.
    pub fn end_write(&mut self, id: WriteId, fua: bool, at: Time) {
        let Some(unit) = self.open.remove(&id) else { return };
        self.completions += 1;
        let (completion, durable) = (self.completions, fua || !self.volatile_cache);
        let writes = self.unit(unit);
        if let Some(write) = writes.iter_mut().find(|write| write.id == id) {
            write.ended = at;
            write.completion = Some(completion);
            write.covered |= durable;
        }
        prune(writes);
    }

    /// Records that a write failed or was aborted: it has taken effect by now or never will.
    pub fn fence_write(&mut self, id: WriteId, at: Time) {
        let Some(unit) = self.open.remove(&id) else { return };
        if let Some(write) = self.unit(unit).iter_mut().find(|write| write.id == id) {
            write.ended = at;
        }
    }

    /// Records that a write was refused: it never took effect and never will.
    pub fn reject_write(&mut self, id: WriteId) {
        if let Some(unit) = self.open.remove(&id) {
            self.unit(unit).retain(|write| write.id != id);
        }
    }

    /// Records the submission of a flush.
    #[must_use]
    pub fn begin_flush(&self) -> FlushId {
        FlushId(self.completions)
    }

    /// Records the acknowledgement of `flush`.
    pub fn end_flush(&mut self, flush: FlushId) {
        for writes in self.units.values_mut() {
            for write in writes.iter_mut().filter(|w| w.completion.is_some_and(|c| c <= flush.0)) {
                write.covered = true;
            }
            prune(writes);
        }
    }

    /// Records a process crash. No completed write is lost, and each write in flight has taken effect by now
    /// or never will. See [`Checker::fence_all`](super::register::Checker::fence_all).
    pub fn process_died(&mut self, at: Time) {
        for id in self.open.keys().copied().collect::<Vec<_>>() {
            self.fence_write(id, at);
        }
    }

    /// Records a power failure. Returns the legal values of each unit that was ever written, to be passed to
    /// [`Checker::restart`](super::register::Checker::restart).
    pub fn power_failed(&mut self, at: Time) -> Vec<(u64, Vec<Value>)> {
        self.open.clear();
        for write in self.units.values_mut().flatten() {
            // The survivor is unknown, so the candidates are no longer ordered among themselves.
            *write = Write {
                began: 0,
                ended: write.ended.min(at),
                completion: None,
                covered: false,
                survivor: true,
                ..*write
            };
        }
        let allowed = |writes: &[Write]| writes.iter().map(|write| write.value).collect();
        self.units.iter().map(|(&unit, writes)| (unit, allowed(writes))).collect()
    }

    /// Checks and fixes the value of `unit` after a crash. Call it before any new write to the unit.
    ///
    /// # Errors
    /// [`Violation::NotAllowedAfterCrash`] if `unit` cannot legally hold `value`.
    pub fn observe(&mut self, unit: u64, value: Value) -> Result<(), Violation> {
        let writes = self.unit(unit);
        if writes.iter().all(|write| write.value != value) {
            let allowed = writes.iter().map(|write| write.value).collect();
            return Err(Violation::NotAllowedAfterCrash { value, allowed });
        }
        self.settle(unit, value);
        Ok(())
    }

    /// Records that a read of `unit` submitted after the last crash returned `value`. If `value` is a
    /// surviving candidate, the other candidates are eliminated. The register checker validates the read
    /// itself.
    pub fn settle(&mut self, unit: u64, value: Value) {
        let writes = self.unit(unit);
        let mut of_value = writes.iter().filter(|write| write.value == value).peekable();
        // Zeros that were written again since the crash do not identify the survivor.
        if of_value.peek().is_some() && of_value.all(|write| write.survivor) {
            writes.retain(|write| !write.survivor || write.value == value);
        }
    }

    /// Records that a read of `unit`, submitted at `began` and after the last crash, returned `value`. If `value` is
    /// durable, each other write that had failed before the read was overwritten or never took effect. No crash
    /// may bring such a write back.
    pub fn rule_out_failed(&mut self, unit: u64, value: Value, began: Time) {
        let writes = self.unit(unit);
        if writes.iter().filter(|write| write.value == value).all(|write| write.covered || write.survivor) {
            let had_failed =
                |write: &Write| write.completion.is_none() && !write.survivor && write.ended < began;
            writes.retain(|write| !had_failed(write));
        }
    }

    fn unit(&mut self, unit: u64) -> &mut Vec<Write> {
        self.units.entry(unit).or_insert_with(|| {
            let id = WriteId(0);
            let (value, completion) = (Value::ZERO, Some(0));
            vec![Write { id, value, began: 0, ended: 0, completion, covered: true, survivor: false }]
        })
    }
}

/// Removes the writes that a covered write has definitely overwritten.
fn prune(writes: &mut Vec<Write>) {
    let last = writes.iter().filter(|write| write.covered).map(|write| write.began).max();
    if let Some(last) = last {
        writes.retain(|write| write.ended >= last);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Value = Value(1);
    const B: Value = Value(2);
    const C: Value = Value(3);

    fn allowed(oracle: &mut Oracle, at: Time) -> Vec<Value> {
        oracle.power_failed(at).remove(0).1
    }

    #[test]
    fn without_a_cache_the_last_acknowledged_or_an_unacknowledged_write_survives() {
        let mut oracle = Oracle::new(false);
        let a = oracle.begin_write(0, A, 1);
        oracle.end_write(a, false, 2);
        let b = oracle.begin_write(0, B, 3);
        oracle.end_write(b, false, 4);
        oracle.begin_write(0, C, 5);
        assert_eq!(allowed(&mut oracle, 6), [B, C]);
        assert!(oracle.clone().observe(0, A).is_err());
        assert_eq!(oracle.observe(0, C), Ok(()));
        assert!(oracle.observe(0, B).is_err(), "the first observation fixes the value");
        assert_eq!(allowed(&mut oracle, 9), [C], "a second crash changes nothing");
    }

    #[test]
    fn with_a_cache_only_flush_and_fua_make_writes_durable() {
        let mut oracle = Oracle::new(true);
        let a = oracle.begin_write(0, A, 1);
        oracle.end_write(a, false, 2);
        let flush = oracle.begin_flush();
        let b = oracle.begin_write(0, B, 3);
        oracle.end_write(b, false, 4);
        assert_eq!(allowed(&mut oracle.clone(), 5), [Value::ZERO, A, B]);
        oracle.end_flush(flush);
        assert_eq!(allowed(&mut oracle.clone(), 5), [A, B], "the flush was submitted before B completed");
        let c = oracle.begin_write(0, C, 6);
        oracle.end_write(c, true, 7);
        assert_eq!(allowed(&mut oracle, 8), [C]);
    }

    #[test]
    fn either_of_two_concurrent_writes_may_survive() {
        let mut oracle = Oracle::new(false);
        let a = oracle.begin_write(0, A, 1);
        let b = oracle.begin_write(0, B, 2);
        oracle.end_write(a, false, 3);
        oracle.end_write(b, false, 4);
        assert_eq!(allowed(&mut oracle, 5), [A, B]);
    }

    #[test]
    fn a_fenced_write_is_overwritten_like_any_other() {
        let mut oracle = Oracle::new(false);
        let a = oracle.begin_write(0, A, 1);
        oracle.fence_write(a, 2);
        assert_eq!(allowed(&mut oracle.clone(), 3), [Value::ZERO, A]);
        let b = oracle.begin_write(0, B, 3);
        oracle.end_write(b, false, 4);
        assert_eq!(allowed(&mut oracle, 5), [B]);
    }

    #[test]
    fn a_flush_after_the_crash_does_not_choose_the_survivor() {
        let mut oracle = Oracle::new(true);
        for (value, at) in [(A, 1), (B, 3)] {
            let write = oracle.begin_write(0, value, at);
            oracle.end_write(write, false, at + 1);
        }
        let before = oracle.begin_flush();
        assert_eq!(allowed(&mut oracle, 5), [Value::ZERO, A, B]);
        oracle.end_flush(before);
        let after = oracle.begin_flush();
        oracle.end_flush(after);
        assert_eq!(allowed(&mut oracle.clone(), 6), [Value::ZERO, A, B]);
        oracle.settle(0, A);
        assert_eq!(allowed(&mut oracle, 7), [A]);
    }

    #[test]
    fn zeros_written_after_the_crash_do_not_choose_the_survivor() {
        let mut oracle = Oracle::new(true);
        let a = oracle.begin_write(0, A, 1);
        oracle.end_write(a, false, 2);
        assert_eq!(allowed(&mut oracle, 3), [Value::ZERO, A]);
        let zero = oracle.begin_write(0, Value::ZERO, 4);
        oracle.end_write(zero, false, 5);
        oracle.settle(0, Value::ZERO);
        assert_eq!(
            allowed(&mut oracle, 6),
            [Value::ZERO, A, Value::ZERO],
            "the cached zeros may be hiding A"
        );
    }
}
