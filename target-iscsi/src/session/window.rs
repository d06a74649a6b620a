//! The command window: the range of acceptable CmdSN values (RFC 7143, section 4.2.2.1).
//!
//! A session has one connection, which delivers commands in order, so commands are never held back for
//! reordering. A CmdSN that was skipped or rejected may still arrive later and does not delay its successors.
//! Some initiators resend a rejected command with the same CmdSN; others continue with the next.

use crate::wire::before;

pub(super) struct Window {
    /// ExpCmdSN.
    expected: u32,
    /// The last MaxCmdSN sent to the initiator. It never decreases.
    last: u32,
    depth: u16,
    /// The number of outstanding non-immediate commands.
    outstanding: u16,
    /// Bit `n` is set if CmdSN `expected - 1 - n` has not arrived.
    missing: u128,
}

impl Window {
    pub fn new(first: u32, depth: u16) -> Self {
        let last = first.wrapping_add(u32::from(depth)).wrapping_sub(1);
        Self { expected: first, last, depth, outstanding: 0, missing: 0 }
    }

    pub fn expected(&self) -> u32 {
        self.expected
    }

    /// Updates and returns MaxCmdSN.
    pub fn last(&mut self) -> u32 {
        let free = self.depth.saturating_sub(self.outstanding);
        let last = self.expected.wrapping_add(u32::from(free)).wrapping_sub(1);
        if before(self.last, last) {
            self.last = last;
        }
        self.last
    }

    /// Records the arrival of a CmdSN. Returns false if the PDU must be ignored.
    pub fn record_arrival(&mut self, number: u32) -> bool {
        if before(self.last, number) {
            return false;
        }
        if before(number, self.expected) {
            let distance = self.expected.wrapping_sub(1).wrapping_sub(number);
            let bit = 1_u128.checked_shl(distance).unwrap_or(0);
            let was_missing = self.missing & bit != 0;
            self.missing &= !bit;
            return was_missing;
        }
        let skipped = number.wrapping_sub(self.expected);
        let gap = 1_u128.checked_shl(skipped).map_or(u128::MAX, |bit| bit - 1);
        self.missing = self.missing.checked_shl(skipped + 1).unwrap_or(0) | gap << 1;
        self.expected = number.wrapping_add(1);
        true
    }

    /// Makes the CmdSN of a rejected PDU available again.
    pub fn rejected(&mut self, number: u32) {
        let distance = self.expected.wrapping_sub(1).wrapping_sub(number);
        self.missing |= 1_u128.checked_shl(distance).unwrap_or(0);
    }

    /// Records that a command has become a task.
    pub fn task_started(&mut self) {
        self.outstanding += 1;
    }

    /// Records that a task has ended.
    pub fn task_ended(&mut self) {
        self.outstanding -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn i15a_numbers_outside_the_window_are_ignored() {
        let mut window = Window::new(100, 8);
        assert_eq!((window.expected(), window.last()), (100, 107));
        for number in [108, 99, 100_u32.wrapping_add(1 << 31), 0] {
            assert!(!window.record_arrival(number), "{number}");
        }
        assert!(window.record_arrival(100));
        assert!(!window.record_arrival(100), "twice");
    }

    #[test]
    fn i15b_cmd_sn_wraps_around() {
        let mut window = Window::new(u32::MAX - 2, 4);
        for number in [u32::MAX - 2, u32::MAX - 1, u32::MAX, 0, 1, 2] {
            assert!(window.record_arrival(number));
            window.task_started();
            window.task_ended();
            window.last();
        }
        assert_eq!((window.expected(), window.last()), (3, 6));
    }

    #[test]
    fn tasks_close_the_window_and_open_it_again() {
        let mut window = Window::new(0, 3);
        for number in 0..3 {
            assert!(window.record_arrival(number));
            window.task_started();
        }
        assert_eq!((window.expected(), window.last()), (3, 2));
        window.task_ended();
        assert_eq!(window.last(), 3);
    }

    #[test]
    fn a_skipped_or_rejected_number_is_accepted_once_more() {
        let mut window = Window::new(0, 100);
        assert!(window.record_arrival(3));
        assert!(window.record_arrival(1) && !window.record_arrival(1));
        assert!(window.record_arrival(4));
        assert!(window.record_arrival(0) && window.record_arrival(2) && !window.record_arrival(3));
        window.rejected(4);
        assert!(window.record_arrival(4) && !window.record_arrival(4));
    }

    proptest::proptest! {
        #[test]
        fn each_number_is_accepted_once(steps in proptest::collection::vec(0..20_u32, 1..300), first: u32) {
            let mut window = Window::new(first, 16);
            let mut taken = std::collections::BTreeSet::new();
            let mut running = 0;
            for step in steps {
                let number = window.expected().wrapping_add(step).wrapping_sub(4);
                let last = window.last();
                if window.record_arrival(number) {
                    proptest::prop_assert!(taken.insert(number));
                    proptest::prop_assert!(!before(last, number));
                    window.task_started();
                    running += 1;
                }
                if running > 12 {
                    window.task_ended();
                    running -= 1;
                }
                proptest::prop_assert!(!before(window.last(), last));
            }
        }
    }
}
