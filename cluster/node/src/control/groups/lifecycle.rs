//! The state machine of a group on its owner. It performs no I/O and wakes no task.
//!
//! ```text
//! Closed --> Recovering --> Open --> Closing --> Closed
//!   ^          |    ^
//!   |          v    |
//!   +-------- Retrying
//! ```
//!
//! Only the task of the group changes the phase, and that task awaits each recovery and each close to its end. Any
//! other transition is therefore a bug.
//!
//! A *hold* is an order to keep the group closed under one epoch. A hold is not a phase, because other tasks place and
//! lift holds at any time, even while a recovery or a close hangs. `docs/design/failover.md` has the design.

use ashlar_env::Instant;

use super::stalls::Attempts;
use crate::control::storage::CloseMode;

/// One period in which this process may serve a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ownership {
    pub epoch: u64,
    pub incarnation: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    /// The lanes are closed, and no failed recovery counts towards a handover.
    #[default]
    Closed,
    /// A recovery is running, or waits for its admission. A failure is added to `attempts_at_start`, which lacks the
    /// progress that was observed during this recovery.
    Recovering { ownership: Ownership, attempts: Attempts, attempts_at_start: Attempts },
    /// The lanes are closed, because the latest recovery has failed.
    Retrying { ownership: Ownership, attempts: Attempts },
    /// The lanes are open.
    Open { epoch: u64 },
    /// The lanes are being closed. Operations of hosts may still be in flight.
    Closing { epoch: u64 },
}

/// An order to close a group and leave it closed under one epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Hold {
    epoch: u64,
    mode: CloseMode,
}

/// An input of the state machine.
#[derive(Debug)]
pub(super) enum Event {
    /// The task attempts no recovery, because too few replica nodes are up.
    NodesMissing,
    /// The task begins an attempt to open the lanes.
    RecoveryStarted { ownership: Ownership, now: Instant },
    /// The stall detector has added the commits of the recovery to the current attempts.
    ProgressObserved(Attempts),
    /// The attempt has left the lanes closed.
    RecoveryFailed { now: Instant },
    /// The attempt has opened the lanes.
    RecoverySucceeded,
    /// The task begins to stop host I/O and to close the lanes.
    CloseStarted,
    /// The lanes and the volumes are closed.
    CloseEnded,
    /// An intent needs the group closed, in order to commit another epoch.
    HoldPlaced { epoch: u64, mode: CloseMode },

    /// The intent can no longer be committed.
    HoldsLifted,
    /// A move that awaits its turn needs the group closed under this epoch, or no longer does.
    EarlyHoldSet(Option<u64>),
    /// A handover for lack of progress has begun (true) or ended (false).
    StalledSet(bool),
}

/// The phase of a group, and the orders that other tasks have placed on the group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Lifecycle {
    phase: Phase,
    hold: Option<Hold>,
    /// The epoch under which the group is closed for a move that awaits its turn. It is separate from `hold`, so that
    /// its end cannot reopen a group whose move is being committed.
    early_hold: Option<u64>,
    /// True while the group is handed over because it makes no progress.
    is_stalled: bool,
}

impl Lifecycle {
    /// Returns the state after `event`, or `None` if the event is impossible in the current phase.
    pub fn after(&self, event: &Event) -> Option<Self> {
        let mut next = self.clone();
        match (self.phase, event) {
            // No other node could open the group either, so earlier failures must not cause a handover.
            (Phase::Closed | Phase::Retrying { .. }, Event::NodesMissing) => next.phase = Phase::Closed,
            (Phase::Closed | Phase::Retrying { .. }, &Event::RecoveryStarted { ownership, now }) => {
                let earlier = self.attempts().filter(|(of, _)| *of == ownership);
                let attempts = earlier.map_or_else(|| Attempts::new(now), |(_, attempts)| attempts);
                next.phase = Phase::Recovering { ownership, attempts, attempts_at_start: attempts };
            }
            (Phase::Recovering { ownership, attempts_at_start, .. }, &Event::ProgressObserved(attempts)) => {
                next.phase = Phase::Recovering { ownership, attempts, attempts_at_start };
            }
            (Phase::Retrying { ownership, .. }, &Event::ProgressObserved(attempts)) => {
                next.phase = Phase::Retrying { ownership, attempts };
            }
            (Phase::Recovering { ownership, attempts_at_start, .. }, &Event::RecoveryFailed { now }) => {
                next.phase = Phase::Retrying { ownership, attempts: attempts_at_start.failed(now) };
            }
            (Phase::Recovering { ownership, .. }, Event::RecoverySucceeded) => {
                next.phase = Phase::Open { epoch: ownership.epoch };
            }
            (Phase::Open { epoch }, Event::CloseStarted) => next.phase = Phase::Closing { epoch },
            (Phase::Closing { .. }, Event::CloseEnded) => next.phase = Phase::Closed,
            (_, &Event::HoldPlaced { epoch, mode }) => next.hold = Some(Hold { epoch, mode }),
            (_, Event::HoldsLifted) => {
                next.hold = None;
                next.early_hold = None;
            }
            (_, &Event::EarlyHoldSet(epoch)) => next.early_hold = epoch,
            (_, &Event::StalledSet(is_stalled)) => next.is_stalled = is_stalled,
            _ => return None,
        }
        Some(next)
    }

    /// Returns the epoch of the open group. A closing group counts as open, because a move must not be committed
    /// while operations of hosts are in flight.
    pub fn open_epoch(&self) -> Option<u64> {
        match self.phase {
            Phase::Open { epoch } | Phase::Closing { epoch } => Some(epoch),
            Phase::Closed | Phase::Recovering { .. } | Phase::Retrying { .. } => None,
        }
    }

    /// Returns the unsuccessful attempts to open the group, and the ownership under which they were made.
    pub fn attempts(&self) -> Option<(Ownership, Attempts)> {
        match self.phase {
            Phase::Recovering { ownership, attempts, .. } | Phase::Retrying { ownership, attempts } => {
                Some((ownership, attempts))
            }
            Phase::Closed | Phase::Open { .. } | Phase::Closing { .. } => None,
        }
    }

    /// Returns how the group must be closed, if it is held under `epoch`.
    pub fn held_mode(&self, epoch: u64) -> Option<CloseMode> {
        let early = (self.early_hold == Some(epoch)).then_some(CloseMode::Checkpoint);
        self.hold.filter(|hold| hold.epoch == epoch).map(|hold| hold.mode).or(early)
    }

    pub fn early_hold(&self) -> Option<u64> {
        self.early_hold
    }

    pub fn is_stalled(&self) -> bool {
        self.is_stalled
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const EPOCHS: [u64; 2] = [1, 2];
    const MODES: [CloseMode; 2] = [CloseMode::Abandon, CloseMode::Checkpoint];
    const OWNERSHIPS: [Ownership; 3] = [
        Ownership { epoch: 1, incarnation: 7 },
        Ownership { epoch: 1, incarnation: 8 },
        Ownership { epoch: 2, incarnation: 7 },
    ];
    const NOW: Instant = Instant(9);

    fn holds() -> impl Iterator<Item = Hold> {
        EPOCHS.into_iter().flat_map(|epoch| MODES.map(|mode| Hold { epoch, mode }))
    }

    /// Returns every combination of a phase and the orders, for the values above.
    fn states() -> Vec<Lifecycle> {
        let attempts_at_start = Attempts::new(Instant(1));
        let attempts = Attempts::new(Instant(2));
        let mut phases = vec![Phase::Closed];
        phases.extend(OWNERSHIPS.map(|ownership| Phase::Recovering {
            ownership,
            attempts,
            attempts_at_start,
        }));
        phases.extend(OWNERSHIPS.map(|ownership| Phase::Retrying { ownership, attempts }));
        phases.extend(EPOCHS.map(|epoch| Phase::Open { epoch }));
        phases.extend(EPOCHS.map(|epoch| Phase::Closing { epoch }));
        let mut states = Vec::new();
        for phase in phases {
            for hold in holds().map(Some).chain([None]) {
                for early_hold in [None, Some(1), Some(2)] {
                    let state = Lifecycle { phase, hold, early_hold, is_stalled: false };
                    states.extend([Lifecycle { is_stalled: true, ..state.clone() }, state]);
                }
            }
        }
        states
    }

    fn events() -> Vec<Event> {
        let mut events = vec![
            Event::NodesMissing,
            Event::ProgressObserved(Attempts::new(Instant(3))),
            Event::RecoveryFailed { now: NOW },
            Event::RecoverySucceeded,
            Event::CloseStarted,
            Event::CloseEnded,
            Event::HoldsLifted,
        ];
        events.extend(OWNERSHIPS.map(|ownership| Event::RecoveryStarted { ownership, now: NOW }));

        events.extend(holds().map(|Hold { epoch, mode }| Event::HoldPlaced { epoch, mode }));
        events.extend([None, Some(1), Some(2)].map(Event::EarlyHoldSet));
        events.extend([false, true].map(Event::StalledSet));
        events
    }

    /// Asserts that `rule` is true of each possible transition, given the old state, the event and the new state.
    fn check(rule: impl Fn(&Lifecycle, &Event, &Lifecycle) -> bool) {
        for old in states() {
            for event in events() {
                if let Some(new) = old.after(&event) {
                    assert!(rule(&old, &event, &new), "{event:?} turns {old:?} into {new:?}");
                }
            }
        }
    }

    #[test]
    fn every_event_in_every_state_follows_the_table() {
        const PHASES: [&str; 5] = ["closed", "recovering", "retrying", "open", "closing"];
        let column = |state: &Lifecycle| match state.phase {
            Phase::Closed => 0,
            Phase::Recovering { .. } => 1,
            Phase::Retrying { .. } => 2,
            Phase::Open { .. } => 3,
            Phase::Closing { .. } => 4,
        };
        for event in events() {
            // The phase that follows each of `PHASES`, or a dash if the event is impossible.
            let row = match event {
                Event::NodesMissing => ["closed", "-", "closed", "-", "-"],
                Event::RecoveryStarted { .. } => ["recovering", "-", "recovering", "-", "-"],
                Event::ProgressObserved(_) => ["-", "recovering", "retrying", "-", "-"],
                Event::RecoveryFailed { .. } => ["-", "retrying", "-", "-", "-"],
                Event::RecoverySucceeded => ["-", "open", "-", "-", "-"],
                Event::CloseStarted => ["-", "-", "-", "closing", "-"],
                Event::CloseEnded => ["-", "-", "-", "-", "closed"],
                Event::HoldPlaced { .. }
                | Event::HoldsLifted
                | Event::EarlyHoldSet(_)
                | Event::StalledSet(_) => PHASES,
            };
            for old in states() {
                let phase = old.after(&event).map_or("-", |new| PHASES[column(&new)]);
                assert_eq!(phase, row[column(&old)], "{event:?} in {old:?}");
            }
        }
    }

    #[test]
    fn an_opening_lasts_from_the_end_of_its_recovery_to_the_end_of_its_close() {
        check(|old, event, new| match event {
            Event::RecoverySucceeded => {
                old.open_epoch().is_none() && new.open_epoch() == old.attempts().map(|(of, _)| of.epoch)
            }
            Event::CloseEnded => old.open_epoch().is_some() && new.open_epoch().is_none(),
            _ => new.open_epoch() == old.open_epoch(),
        });
    }

    #[test]
    fn orders_last_until_they_are_replaced_or_lifted() {
        check(|old, event, new| {
            let expected = match *event {
                Event::HoldPlaced { epoch, mode } => {
                    (Some(Hold { epoch, mode }), old.early_hold, old.is_stalled)
                }
                Event::HoldsLifted => (None, None, old.is_stalled),
                Event::EarlyHoldSet(epoch) => (old.hold, epoch, old.is_stalled),
                Event::StalledSet(is_stalled) => (old.hold, old.early_hold, is_stalled),
                _ => (old.hold, old.early_hold, old.is_stalled),
            };
            (new.hold, new.early_hold(), new.is_stalled()) == expected
        });
    }

    #[test]
    fn a_hold_applies_to_one_epoch_and_overrides_the_early_hold() {
        let hold = Some(Hold { epoch: 1, mode: CloseMode::Abandon });
        for (early_hold, second) in [(None, None), (Some(1), None), (Some(2), Some(CloseMode::Checkpoint))] {
            let state = Lifecycle { hold, early_hold, ..Default::default() };
            assert_eq!(EPOCHS.map(|epoch| state.held_mode(epoch)), [Some(CloseMode::Abandon), second]);
        }
    }

    #[test]
    fn attempts_accumulate_only_under_one_ownership() {
        check(|old, event, new| {
            let earlier = old.attempts().map(|(ownership, _)| ownership);
            let expected = match *event {
                Event::NodesMissing | Event::RecoverySucceeded => None,
                Event::RecoveryStarted { ownership, now } if earlier != Some(ownership) => {
                    Some((ownership, Attempts::new(now)))
                }
                Event::ProgressObserved(attempts) => earlier.zip(Some(attempts)),
                Event::RecoveryFailed { now } => earlier.zip(Some(Attempts::new(Instant(1)).failed(now))),
                _ => old.attempts(),
            };
            new.attempts() == expected
        });
    }
}
