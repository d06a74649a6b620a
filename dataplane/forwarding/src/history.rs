//! The rule against late writes that needs no probe, as for hosts that answer none.
//!
//! Such a host cannot show that it still uses a session. But it sent an update W after W's session began, and any
//! replacement of W after that. W is therefore not late if no overlapping update of the same host has run in another
//! session since W's session began. Otherwise W does not run, and the host must connect again.
//!
//! Only updates that run are recorded. A refused update thus never causes another refusal, and the session that wrote
//! last can always continue.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use ashlar_env::Instant;
use ashlar_env::volume::{InitiatorKey, Issuer};

/// The number of sessions that a volume remembers. Forgetting one revokes the unproven sessions that it overlapped in time,
/// except the remembered sessions of other hosts.
const WRITERS_MAX: usize = 256;

/// The part of a volume that an update changes.
pub(crate) enum Subject {
    Blocks(Range<u64>),
    Reservations,
}

/// Returns a time, on the owner's clock, before which a session cannot have begun. The owner asked the session's gateway
/// at `asked_at`, and the gateway then measured `age` on its own clock.
pub(crate) fn earliest_start(asked_at: Instant, age: Duration) -> Instant {
    let age_ns = u64::try_from(age.as_nanos()).unwrap_or(u64::MAX);
    // As for leases, each of the two clocks may be 5 % off the true rate.
    Instant(asked_at.0.saturating_sub(age_ns.saturating_add(age_ns / 8)))
}

/// The sessions that have updated one volume under one owner. `T` is a time, on any clock that never goes back.
#[derive(Clone)]
pub(crate) struct History<T = Instant> {
    /// Ordered by [`Writer::updated_at`].
    writers: VecDeque<Writer<T>>,
    /// `writers` covers all updates after this time. An earlier owner ran the others, or they have been forgotten.
    complete_after: T,
}

#[derive(Clone)]
struct Writer<T> {
    initiator: InitiatorKey,
    session: u64,
    /// The best known bound on the start of the session. The margin for clock rates makes later bounds worse.
    earliest_start: T,
    /// Like [`History::complete_after`], for the updates of this session's host.
    complete_after: T,
    updated_at: T,
    /// The smallest range that contains all blocks that the session has updated.
    blocks: Option<Range<u64>>,
    has_changed_reservations: bool,
}

impl<T> Writer<T> {
    #[inline]
    fn add_blocks(&mut self, new: Range<u64>) {
        let old = self.blocks.take().unwrap_or(new.clone());
        self.blocks = Some(old.start.min(new.start)..old.end.max(new.end));
    }

    fn has_updated(&self, subject: &Subject) -> bool {
        match subject {
            Subject::Blocks(new) => {
                self.blocks.as_ref().is_some_and(|old| old.start < new.end && new.start < old.end)
            }
            Subject::Reservations => self.has_changed_reservations,
        }
    }
}

impl<T: Copy + Default + Ord> History<T> {
    /// Creates the history of an owner that starts to serve at `now`.
    pub fn new(now: T) -> Self {
        Self { writers: VecDeque::new(), complete_after: now }
    }

    fn position(&self, issuer: Issuer) -> Option<usize> {
        self.writers.iter().rposition(|it| (it.session, it.initiator) == (issuer.session, issuer.initiator))
    }

    /// Returns true if the host may have replaced its update of `subject` in another session. All earlier overlapping
    /// updates must have been recorded or discarded.
    pub fn may_be_late(&self, issuer: Issuer, subject: &Subject, earliest_start: T) -> bool {
        let known = self.position(issuer).map(|index| &self.writers[index]);
        let start = earliest_start.max(known.map(|it| it.earliest_start).unwrap_or_default());
        let is_rival = |other: &Writer<T>| {
            other.initiator == issuer.initiator
                && other.session != issuer.session
                && other.has_updated(subject)
        };
        start <= known.map_or(self.complete_after, |it| it.complete_after)
            || self.writers.iter().rev().take_while(|other| other.updated_at >= start).any(is_rival)
    }

    /// Records an update that runs at `now`, also of a proven session. `earliest_start` is 0 if it is unknown.
    pub fn record(&mut self, issuer: Issuer, subject: Subject, earliest_start: T, now: T) {
        let known = self.position(issuer).and_then(|index| self.writers.remove(index));
        let mut writer = known.unwrap_or(Writer {
            initiator: issuer.initiator,
            session: issuer.session,
            earliest_start,
            complete_after: self.complete_after,
            updated_at: now,
            blocks: None,
            has_changed_reservations: false,
        });
        writer.earliest_start = writer.earliest_start.max(earliest_start);
        writer.updated_at = now;
        match subject {
            Subject::Blocks(new) => writer.add_blocks(new),
            Subject::Reservations => writer.has_changed_reservations = true,
        }
        self.writers.push_back(writer);
        if self.writers.len() > WRITERS_MAX
            && let Some(forgotten) = self.writers.pop_front()
        {
            self.complete_after = forgotten.updated_at;
            for sibling in self.writers.iter_mut().filter(|it| it.initiator == forgotten.initiator) {
                sibling.complete_after = forgotten.updated_at;
            }
        }
    }

    /// Records a further update of the session that was recorded last.
    #[inline]
    pub fn extend_latest(&mut self, blocks: Range<u64>, now: T) {
        let writer = self.writers.back_mut().expect("a session has been recorded");
        writer.updated_at = now;
        writer.add_blocks(blocks);
    }
}

#[cfg(test)]
mod tests {
    use ashlar_env::reservation::HostId;

    use super::*;

    fn issuer(host: &str, session: u64) -> Issuer {
        Issuer { initiator: InitiatorKey::from_name(host), ..Issuer::new(HostId([1; 16]), session) }
    }

    #[test]
    fn only_an_overlapping_update_of_the_same_host_since_the_start_is_a_rival() {
        let mut history = History::new(Instant(10));
        history.record(issuer("a", 1), Subject::Blocks(4..6), Instant(0), Instant(20));
        history.record(issuer("b", 2), Subject::Reservations, Instant(0), Instant(30));
        let may_be_late = |host, session, subject, start| {
            history.may_be_late(issuer(host, session), &subject, Instant(start))
        };
        assert!(may_be_late("a", 3, Subject::Blocks(5..9), 20));
        assert!(!may_be_late("a", 3, Subject::Blocks(5..9), 21));
        assert!(!may_be_late("a", 3, Subject::Blocks(6..9), 11));
        assert!(!may_be_late("a", 1, Subject::Blocks(5..9), 11));
        assert!(!may_be_late("b", 3, Subject::Blocks(5..9), 11));
        assert!(!may_be_late("a", 3, Subject::Reservations, 11));
        assert!(may_be_late("b", 3, Subject::Reservations, 11));
    }

    #[test]
    fn a_session_that_is_older_than_the_records_may_be_late() {
        let mut history = History::new(Instant(10));
        let may_be_late = |history: &History, start| {
            history.may_be_late(issuer("a", 1), &Subject::Blocks(0..1), Instant(start))
        };
        assert!(may_be_late(&history, 10) && !may_be_late(&history, 11));
        for number in 0..=WRITERS_MAX as u64 {
            history.record(
                issuer("b", 100 + number),
                Subject::Reservations,
                Instant(0),
                Instant(20 + number),
            );
        }
        assert_eq!(history.writers.len(), WRITERS_MAX);
        assert!(may_be_late(&history, 20) && !may_be_late(&history, 21));
    }

    #[test]
    fn a_forgotten_session_stays_a_rival_of_the_remembered_sessions_of_its_host_only() {
        let mut history = History::new(Instant(10));
        let (sibling, stranger) = (issuer("a", 2), issuer("b", 3));
        let others = (0..WRITERS_MAX as u64 - 2).map(|number| issuer("c", 100 + number));
        for writer in [issuer("a", 1), sibling, stranger].into_iter().chain(others) {
            history.record(writer, Subject::Blocks(0..1), Instant(11), Instant(20));
        }
        let may_be_late = |writer| history.may_be_late(writer, &Subject::Blocks(0..1), Instant(11));
        assert!(may_be_late(sibling) && !may_be_late(stranger));
    }

    #[test]
    fn a_bound_allows_for_clock_rates_and_never_gets_worse() {
        // The session began at the true time 1000. The owner's clock is fast, and the gateway's is slow.
        assert!(earliest_start(Instant(2100), Duration::from_nanos(950)) <= Instant(1050));
        assert_eq!(earliest_start(Instant(2100), Duration::MAX), Instant(0));
        let mut history = History::new(Instant(10));
        history.record(issuer("a", 1), Subject::Blocks(0..1), Instant(11), Instant(20));
        assert!(!history.may_be_late(issuer("a", 1), &Subject::Blocks(0..1), Instant(5)));
    }
}
