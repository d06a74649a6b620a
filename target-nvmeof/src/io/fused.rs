//! Fused Compare and Write (NVM, section 2.1.1; Base, section 3.4.2).
//!
//! The two commands are paired when their capsules arrive, so that late data for other commands cannot
//! separate them. The first is held until both have their data. Every pair gets two completions.

use ashlar_env::Buf;

use crate::transport::Slot;
use crate::wire::sqe::{Fuse, io};
use crate::wire::{Sqe, Status};

/// The fused commands of one queue that are not executing yet.
#[derive(Default)]
pub struct Fused {
    /// A first command whose second has not arrived.
    first: Option<Half>,
    /// True if the latest command was a first command that failed before its second arrived.
    has_first_failed: bool,
    pairs: Vec<[Half; 2]>,
}

/// One command of a fused pair.
#[derive(Debug)]
pub struct Half {
    /// The command's slot.
    pub slot: Slot,
    /// The command's data; `None` until it has been received.
    pub data: Option<Buf>,
}

/// How an arriving command is handled with respect to fusing.
#[derive(Debug)]
pub enum Arrival {
    /// The command is not fused.
    Single,
    /// The command is held until its pair is complete.
    Held,
    /// The command is rejected, together with the first command of its pair, if any.
    Rejected {
        /// The status for both commands.
        status: Status,
        /// The first command of the pair.
        first: Option<Half>,
    },
}

/// A fused pair whose data has been received.
#[derive(Debug)]
pub struct Ready {
    /// The Compare.
    pub first: Slot,
    /// The Write.
    pub second: Slot,
    /// Data of the Compare.
    pub expected: Buf,
    /// Data of the Write.
    pub data: Buf,
}

impl Fused {
    /// Removes and returns a pending first command if `arriving` is not a second one. The caller completes it
    /// with Command Aborted due to Missing Fused Command (0/0Ah).
    pub fn orphan(&mut self, arriving: &Sqe) -> Option<Half> {
        if arriving.fuse() == Fuse::Second { None } else { self.first.take() }
    }

    /// Registers the command that arrived in `slot`. `sqe_of` looks up the SQE of the first command.
    pub fn arrive<'a>(&mut self, slot: Slot, sqe: &Sqe, sqe_of: impl Fn(Slot) -> &'a Sqe) -> Arrival {
        let refused = |status, first| Arrival::Rejected { status, first };
        let has_first_failed = std::mem::take(&mut self.has_first_failed);
        match sqe.fuse() {
            Fuse::None => Arrival::Single,
            Fuse::Reserved => refused(Status::INVALID_FIELD, None),
            Fuse::First if sqe.opcode != io::COMPARE => refused(Status::INVALID_OPCODE, None),
            Fuse::First => {
                self.first = Some(Half { slot, data: None });
                Arrival::Held
            }
            Fuse::Second if has_first_failed => refused(Status::ABORTED_FAILED_FUSED, None),
            Fuse::Second => {
                let Some(first) = self.first.take() else {
                    return refused(Status::ABORTED_MISSING_FUSED, None);
                };
                if sqe.opcode != io::WRITE {
                    return refused(Status::INVALID_OPCODE, Some(first));
                }
                let compare = sqe_of(first.slot);
                let blocks = |sqe: &Sqe| sqe.cdw12.get() & 0xFFFF;
                let same = compare.nsid == sqe.nsid
                    && compare.cdw10_11() == sqe.cdw10_11()
                    && blocks(compare) == blocks(sqe);
                if !same {
                    return refused(Status::INVALID_FIELD, Some(first));
                }
                self.pairs.push([first, Half { slot, data: None }]);
                Arrival::Held
            }
        }
    }

    /// Returns true if the command in `slot` is held for fusing.
    #[must_use]
    pub fn contains(&self, slot: Slot) -> bool {
        self.first.iter().chain(self.pairs.iter().flatten()).any(|half| half.slot == slot)
    }

    /// Stores the data of a held command. Returns the pair once both commands have their data.
    pub fn data(&mut self, slot: Slot, data: Buf) -> Option<Ready> {
        let mut halves = self.first.iter_mut().chain(self.pairs.iter_mut().flatten());
        halves.find(|half| half.slot == slot)?.data = Some(data);
        let complete = |pair: &[Half; 2]| pair.iter().all(|half| half.data.is_some());
        let at = self.pairs.iter().position(complete)?;
        let [first, second] = self.pairs.swap_remove(at);
        Some(Ready { first: first.slot, second: second.slot, expected: first.data?, data: second.data? })
    }

    /// Removes the command in `slot`, which failed before execution. Returns the other command of its pair,
    /// if that has arrived.
    pub fn fail(&mut self, slot: Slot) -> Option<Half> {
        if self.first.as_ref().is_some_and(|first| first.slot == slot) {
            self.first = None;
            self.has_first_failed = true;
            return None;
        }
        let at = self.pairs.iter().position(|pair| pair.iter().any(|half| half.slot == slot))?;
        let [first, second] = self.pairs.swap_remove(at);
        Some(if first.slot == slot { second } else { first })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use zerocopy::little_endian::U32;

    fn sqe(opcode: u8, fuse: u8, lba: u32) -> Sqe {
        let mut sqe = Sqe::zeroed();
        (sqe.opcode, sqe.flags) = (opcode, fuse);
        sqe.cdw10 = U32::new(lba);
        sqe
    }

    #[test]
    fn a_pair_is_ready_when_both_have_their_data_in_any_order() {
        for order in [[0, 1], [1, 0]] {
            let mut fused = Fused::default();
            let (compare, write) = (sqe(io::COMPARE, 1, 8), sqe(io::WRITE, 2, 8));
            assert!(matches!(fused.arrive(Slot(0), &compare, |_| unreachable!()), Arrival::Held));
            assert!(matches!(fused.arrive(Slot(1), &write, |_| &compare), Arrival::Held));
            assert!(fused.data(Slot(order[0]), Buf::from_static(b"x")).is_none());
            let ready = fused.data(Slot(order[1]), Buf::from_static(b"y")).unwrap();
            assert_eq!((ready.first, ready.second), (Slot(0), Slot(1)));
            assert!(!fused.contains(Slot(0)) && !fused.contains(Slot(1)));
        }
    }

    #[test]
    fn the_first_command_may_receive_its_data_before_the_second_arrives() {
        let mut fused = Fused::default();
        let compare = sqe(io::COMPARE, 1, 8);
        fused.arrive(Slot(0), &compare, |_| unreachable!());
        assert!(fused.data(Slot(0), Buf::from_static(b"x")).is_none());
        fused.arrive(Slot(1), &sqe(io::WRITE, 2, 8), |_| &compare);
        assert!(fused.data(Slot(1), Buf::from_static(b"y")).is_some());
    }

    #[test]
    fn orphans_and_mismatches() {
        let mut fused = Fused::default();
        let (compare, write) = (sqe(io::COMPARE, 1, 8), sqe(io::WRITE, 2, 9));
        let missing = fused.arrive(Slot(9), &write, |_| unreachable!());
        assert!(matches!(missing, Arrival::Rejected { status: Status::ABORTED_MISSING_FUSED, first: None }));
        fused.arrive(Slot(0), &compare, |_| unreachable!());
        assert_eq!(fused.orphan(&compare).map(|half| half.slot), Some(Slot(0)));
        fused.arrive(Slot(1), &compare, |_| unreachable!());
        assert!(fused.orphan(&write).is_none());
        let Arrival::Rejected { status, first: Some(first) } = fused.arrive(Slot(2), &write, |_| &compare)
        else {
            panic!("the ranges differ")
        };
        assert_eq!((status, first.slot), (Status::INVALID_FIELD, Slot(1)));
        let unpaired = fused.arrive(Slot(3), &sqe(io::WRITE, 1, 8), |_| unreachable!());
        assert!(matches!(unpaired, Arrival::Rejected { status: Status::INVALID_OPCODE, .. }));
    }

    #[test]
    fn the_second_command_reports_a_first_that_failed_before_it_arrived() {
        let mut fused = Fused::default();
        fused.arrive(Slot(0), &sqe(io::COMPARE, 1, 8), |_| unreachable!());
        assert!(fused.fail(Slot(0)).is_none());
        for expected in [Status::ABORTED_FAILED_FUSED, Status::ABORTED_MISSING_FUSED] {
            let second = fused.arrive(Slot(1), &sqe(io::WRITE, 2, 8), |_| unreachable!());
            assert!(matches!(second, Arrival::Rejected { status, first: None } if status == expected));
        }
    }

    #[test]
    fn failing_one_command_returns_its_partner() {
        let mut fused = Fused::default();
        let compare = sqe(io::COMPARE, 1, 8);
        fused.arrive(Slot(0), &compare, |_| unreachable!());
        fused.arrive(Slot(1), &sqe(io::WRITE, 2, 8), |_| &compare);
        fused.data(Slot(0), Buf::from_static(b"x"));
        let other = fused.fail(Slot(1)).unwrap();
        assert!(other.slot == Slot(0) && other.data.is_some());
        assert!(!fused.contains(Slot(0)));
    }
}
