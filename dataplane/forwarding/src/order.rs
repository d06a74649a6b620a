//! The owner's order of the updates to one volume, and the rule against late writes.
//!
//! An update takes its place when it arrives, and overlapping updates run in that order. A host retries a
//! command only after it has abandoned the session. If the host is seen to use the session after the update has
//! taken its place, any retry therefore comes later in the order. One such confirmation also covers the
//! session's later updates, except those that overlap what has since arrived in other sessions: the host's
//! retry, or the data of another host that has taken over from it.
//!
//! A session whose host answers no probes is confirmed without a proof. Each of its updates must also pass the
//! [`History`] when its turn comes.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use ashlar_env::reservation::{NexusAction, ReservationAction};
use ashlar_env::sync::{LockGuard, LockMode, LockRange, RangeLock};
use ashlar_env::units::{BlockRange, Lba};
use ashlar_env::volume::{Issuer, Operation};
use ashlar_env::{Clock, Instant};
use ashlar_peer::NodeId;

use crate::Origin;
use crate::history::{History, Subject};

/// The maximum length of [`Session::rivals`], and so the number of sessions that a volume remembers. Exceeding it only
/// costs another confirmation.
const RIVALS_MAX: usize = 256;

/// The range that orders reservation actions. No volume has this block.
const RESERVATIONS: BlockRange = BlockRange::new(Lba(u64::MAX - 1), 1).unwrap();

/// Identifies a session in the cluster.
pub(crate) type SessionKey = (Origin, u64);

/// The ranges in which an update is ordered.
#[derive(Clone)]
pub(crate) enum Updated {
    Range(BlockRange),
    /// The ranges of a batch. One range around them would overlap nearly every other batch of random writes.
    Batch(Arc<[BlockRange]>),
}

impl Updated {
    #[inline]
    pub fn ranges(&self) -> &[BlockRange] {
        match self {
            Self::Range(range) => std::slice::from_ref(range),
            Self::Batch(ranges) => ranges,
        }
    }

    /// Returns the smallest range that contains all the ranges.
    #[inline]
    pub fn bounds(&self) -> Range<u64> {
        let extend = |(first, end): (u64, u64), range: &BlockRange| {
            (first.min(range.first().0), end.max(range.end().0))
        };
        let (first, end) = self.ranges().iter().fold((u64::MAX, 0), extend);
        first..end
    }

    /// Returns what each range changes.
    pub fn subjects(&self) -> impl Iterator<Item = Subject> {
        self.ranges().iter().map(|range| match *range == RESERVATIONS {
            true => Subject::Reservations,
            false => Subject::Blocks(range.first().0..range.end().0),
        })
    }

    /// Returns one subject that includes all of [`Self::subjects`].
    pub fn bounding_subject(&self) -> Subject {
        if self.ranges() == [RESERVATIONS] { Subject::Reservations } else { Subject::Blocks(self.bounds()) }
    }
}

/// Returns the ranges in which `operation` is ordered, or `None` if it is not an update, that is, if it changes
/// neither blocks nor reservations.
#[inline]
pub(crate) fn updated(operation: &Operation) -> Option<Updated> {
    use Operation as O;
    let span = |first: u64, end: u64| BlockRange::new(Lba(first), end - first);
    let range = match operation {
        O::WriteBatch { ranges, .. } => return Some(Updated::Batch(Arc::clone(ranges))),
        O::Write { range, .. }
        | O::WriteZeroes { range, .. }
        | O::CompareAndWrite { range, .. }
        | O::CompareAndWritePart { range, .. } => Some(*range),
        O::Unmap { ranges } => span(
            ranges.iter().map(|range| range.first().0).min()?,
            ranges.iter().map(|range| range.end().0).max()?,
        ),
        O::Copy { sources, to, .. } => {
            span(to.0, sources.iter().fold(to.0, |end, source| end.saturating_add(source.blocks())))
        }
        O::CopyFrom { source, to, .. } => span(to.0, to.0.saturating_add(source.blocks())),
        O::Reserve(ReservationAction::Report)
        | O::Read { .. }
        | O::Flush
        | O::Compare { .. }
        | O::Verify { .. }
        | O::Allocation { .. }
        | O::Usage
        | O::CheckAccess(_)
        | O::Barrier => None,
        O::Reserve(_) | O::ReserveNexus(_) => Some(RESERVATIONS),
    };
    range.map(Updated::Range)
}

/// Returns true for the updates that may run before their session is confirmed.
fn is_exempt(operation: &Operation) -> bool {
    match operation {
        // A target issues it when a session ends, and it affects only that session.
        Operation::ReserveNexus(action) => **action == NexusAction::ReleaseUnit,
        // It changes nothing until its coordinator has confirmed the session.
        Operation::CompareAndWritePart { .. } => true,
        _ => false,
    }
}

/// The evidence on which a session is confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// The host has answered a probe.
    Proof,
    /// The host answers no probes. The session is open, and did not begin before this time on the owner's clock.
    EarliestStart(Instant),
}

pub(crate) struct Order {
    history: RefCell<History>,
    locks: RangeLock<()>,
    sessions: RefCell<Vec<Session>>,
    /// The position of the latest update.
    position: Cell<u64>,
    /// The number of barriers that are waiting. Each follows an update that its gateway may have given up.
    barriers: Cell<usize>,
}

struct Session {
    key: SessionKey,
    /// The position of its latest update.
    used_at: u64,
    /// The position of its latest confirmed update, or 0.
    confirmed_at: u64,
    /// The evidence for that update.
    evidence: Option<Evidence>,
    /// The positions and ranges of the updates in other sessions since `confirmed_at`.
    rivals: VecDeque<(u64, BlockRange)>,
    /// `rivals` is complete from this position on. Never 0.
    complete_from: u64,
}

impl Session {
    fn add_rival(&mut self, position: u64, range: BlockRange) {
        if self.rivals.len() == RIVALS_MAX
            && let Some((forgotten, _)) = self.rivals.pop_front()
        {
            self.complete_from = forgotten + 1;
        }
        self.rivals.push_back((position, range));
    }

    /// Returns the evidence of the latest confirmation, unless a retry of an update to `ranges` may have arrived since.
    fn evidence_for(&self, ranges: &[BlockRange]) -> Option<Evidence> {
        let has_rival =
            self.rivals.iter().any(|(_, rival)| ranges.iter().any(|range| rival.overlaps(*range)));
        self.evidence.filter(|_| self.confirmed_at >= self.complete_from && !has_rival)
    }
}

/// An update's place in the order, which it holds until it has completed.
pub(crate) struct Place<'a> {
    order: &'a Order,
    lock: LockGuard<'a, ()>,
    key: SessionKey,
    position: u64,
    updated: Updated,
    /// `None` until the update is confirmed.
    evidence: Option<Evidence>,
}

impl Order {
    /// Creates the order of an owner that starts to serve at `now`.
    pub fn new(now: Instant) -> Self {
        Self {
            history: RefCell::new(History::new(now)),
            locks: RangeLock::default(),
            sessions: RefCell::default(),
            position: Cell::new(0),
            barriers: Cell::new(0),
        }
    }

    /// Appends `operation` to the order. Returns `None` if it is not an update.
    pub fn enter(&self, key: SessionKey, operation: &Operation) -> Option<Place<'_>> {
        let mut place = self.enter_ranges(key, updated(operation)?);
        if is_exempt(operation) {
            place.evidence = Some(Evidence::Proof);
        }
        Some(place)
    }

    /// Appends an update of the ranges `updated` to the order.
    pub fn enter_ranges(&self, key: SessionKey, updated: Updated) -> Place<'_> {
        let ranges = updated.ranges();
        let position = self.append(Some(key), ranges);
        let evidence = self.record(key, position, ranges);
        let lock = self.locks.request_all(ranges.iter().copied(), LockMode::Exclusive, ());
        Place { order: self, lock, key, position, updated, evidence }
    }

    /// Returns true if an update of `ranges` may run without a place, because no update that has one overlaps it. No
    /// earlier confirmation covers `ranges` afterwards.
    pub fn try_bypass(&self, ranges: &[BlockRange]) -> bool {
        let is_free = ranges.iter().all(|range| {
            let first = range.first().0;
            let end = range.end().0;
            self.locks.is_available(LockRange { volume: 0, first, end, mode: LockMode::Exclusive })
        });
        if is_free {
            self.append(None, ranges);
        }
        is_free
    }

    /// Returns true if no update has a place, and no confirmation is remembered.
    pub fn is_empty(&self) -> bool {
        self.sessions.borrow().is_empty() && self.locks.in_flight() == 0
    }

    /// Makes an update a rival of all sessions but `own`. Returns the position of the update.
    fn append(&self, own: Option<SessionKey>, ranges: &[BlockRange]) -> u64 {
        let position = self.position.get() + 1;
        self.position.set(position);
        self.sessions.borrow_mut().retain_mut(|other| {
            if Some(other.key) != own {
                ranges.iter().for_each(|range| other.add_rival(position, *range));
            }
            // No confirmation of its past updates can cover a later one any more.
            other.used_at >= other.complete_from
        });
        position
    }

    /// Records an update in its own session. Returns the evidence of an earlier confirmation that covers it.
    fn record(&self, key: SessionKey, position: u64, ranges: &[BlockRange]) -> Option<Evidence> {
        let mut sessions = self.sessions.borrow_mut();
        if let Some(session) = sessions.iter_mut().find(|session| session.key == key) {
            session.used_at = position;
            return session.evidence_for(ranges);
        }
        let rivals = VecDeque::new();
        sessions.push(Session {
            key,
            used_at: position,
            confirmed_at: 0,
            evidence: None,
            rivals,
            complete_from: position,
        });
        None
    }

    /// Forgets the sessions of `gateway`, so that their next updates need a confirmation.
    pub fn forget(&self, gateway: NodeId) {
        self.sessions.borrow_mut().retain(|session| session.key.0.is_none_or(|(node, _)| node != gateway));
    }

    /// Waits for the updates that `operation`, which is not one itself, must not overtake. The future must not be
    /// dropped.
    ///
    /// A barrier waits until all that have a place now have completed or have been discarded. Meanwhile reads wait for
    /// those that they overlap: a host that has replaced its session regards the old one's writes as ended.
    pub async fn await_updates(&self, operation: &Operation) {
        match operation {
            Operation::Barrier => {
                self.barriers.update(|count| count + 1);
                self.locks.drain(|()| true).await;
                self.barriers.update(|count| count - 1);
            }
            Operation::Read { range } | Operation::Compare { range, .. } if self.barriers.get() > 0 => {
                drop(self.locks.request(*range, LockMode::Shared, ()).granted().await);
            }
            _ => {}
        }
    }
}

impl<'a> Place<'a> {
    pub fn needs_confirmation(&self) -> bool {
        self.evidence.is_none()
    }

    /// Records a confirmation that was requested after this place was taken.
    pub fn confirm(&mut self, evidence: Evidence) {
        self.evidence = Some(evidence);
        let mut sessions = self.order.sessions.borrow_mut();
        if let Some(session) = sessions.iter_mut().find(|session| session.key == self.key)
            && session.confirmed_at < self.position
        {
            (session.confirmed_at, session.evidence) = (self.position, Some(evidence));
            session.rivals.retain(|(position, _)| *position > self.position);
        }
    }

    /// Waits for all earlier overlapping updates, and leaves it to the caller to decide whether the update is late.
    pub async fn turn(self) -> LockGuard<'a, ()> {
        self.lock.granted().await
    }

    /// Waits for all earlier overlapping updates. The update may run while the guard exists. Returns `None` if the
    /// update has no proof, and its host may have replaced it in another session.
    pub async fn reached(self, clock: &impl Clock, issuer: Issuer) -> Option<LockGuard<'a, ()>> {
        let Self { order, lock, key, updated, evidence, .. } = self;
        let evidence = evidence.expect("an unconfirmed update never runs");
        let guard = lock.granted().await;
        let mut history = order.history.borrow_mut();
        let earliest_start = match evidence {
            Evidence::Proof => Instant::default(),
            Evidence::EarliestStart(start)
                if updated.subjects().any(|subject| history.may_be_late(issuer, &subject, start)) =>
            {
                // The next update asks again, because the host may have begun to answer probes.
                order.sessions.borrow_mut().retain(|session| session.key != key);
                return None;
            }
            Evidence::EarliestStart(start) => start,
        };
        // After a pause, the cached time could precede the moment at which the host sent the update.
        history.record(issuer, updated.bounding_subject(), earliest_start, clock.now_uncached());
        Some(guard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enter(order: &Order, session: u64, lba: u64) -> Place<'_> {
        let ranges = [BlockRange::new(Lba(lba), 1).unwrap()].into();
        order.enter((None, session), &Operation::Unmap { ranges }).unwrap()
    }

    #[test]
    fn a_confirmation_covers_all_but_what_has_since_arrived_in_other_sessions() {
        let order = Order::new(Instant(0));
        let enter = |session, lba| enter(&order, session, lba);
        assert!(enter(1, 0).needs_confirmation());
        enter(1, 0).confirm(Evidence::Proof);
        drop((enter(2, 7), enter(3, 1)));
        assert!(!enter(1, 0).needs_confirmation());
        let mut slow = enter(1, 1);
        assert!(slow.needs_confirmation());
        // The host may have answered before this arrived.
        drop(enter(3, 2));
        slow.confirm(Evidence::Proof);
        assert!(!enter(1, 1).needs_confirmation());
        assert!(enter(1, 2).needs_confirmation());
    }

    fn enter_batch<'a>(order: &'a Order, session: u64, lbas: &[u64]) -> Place<'a> {
        let ranges = lbas.iter().map(|lba| BlockRange::new(Lba(*lba), 1).unwrap()).collect();
        order.enter_ranges((None, session), Updated::Batch(ranges))
    }

    #[test]
    fn a_batch_is_ordered_in_each_of_its_ranges_and_not_between_them() {
        let order = Order::new(Instant(0));
        enter(&order, 1, 0).confirm(Evidence::Proof);
        let rival = enter_batch(&order, 2, &[9, 3]);
        let interleaved = enter_batch(&order, 1, &[2, 5, 10]);
        assert!(interleaved.lock.is_granted() && !interleaved.needs_confirmation());
        for lbas in [[20, 3], [9, 20]] {
            let overlapping = enter_batch(&order, 1, &lbas);
            assert!(!overlapping.lock.is_granted() && overlapping.needs_confirmation());
            assert!(!order.try_bypass(overlapping.updated.ranges()));
        }
        drop(rival);
    }

    #[test]
    fn a_forgotten_update_or_session_needs_a_confirmation() {
        let order = Order::new(Instant(0));
        let enter = |session, lba| enter(&order, session, lba);
        enter(1, 0).confirm(Evidence::Proof);
        (0..=RIVALS_MAX as u64).for_each(|lba| drop(enter(2, lba)));
        let mut slow = enter(1, 0);
        assert!(slow.needs_confirmation());
        (0..=RIVALS_MAX as u64).for_each(|other| drop(enter(10 + other, 0)));
        assert!(order.sessions.borrow().len() <= RIVALS_MAX + 1);
        drop(enter(1, 1));
        slow.confirm(Evidence::Proof);
        assert!(enter(1, 0).needs_confirmation());
    }
}
