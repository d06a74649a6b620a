//! The owner's order of the updates to one volume, and the rule against late writes.
//!
//! An update takes its place when it arrives, and overlapping updates run in that order. A host retries a
//! command only after it has abandoned the session. If the host is seen to use the session after the update has
//! taken its place, any retry therefore comes later in the order. One such confirmation also covers the
//! session's later updates, except those that overlap what the host has since sent in other sessions.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};

use ashlar_env::reservation::{NexusAction, ReservationAction};
use ashlar_env::sync::{LockGuard, LockMode, RangeLock};
use ashlar_env::units::{BlockRange, Lba};
use ashlar_env::volume::{InitiatorKey, Operation};
use ashlar_peer::NodeId;

use crate::Origin;

// Exceeding any of these limits only costs another confirmation.
/// The maximum number of hosts that a volume remembers.
const HOSTS_MAX: usize = 256;
/// The maximum number of sessions that a volume remembers per host.
const SESSIONS_MAX: usize = 16;
/// The maximum length of [`Session::rivals`].
const RIVALS_MAX: usize = 256;

/// The range that orders reservation actions. No volume has this block.
const RESERVATIONS: BlockRange = BlockRange::new(Lba(u64::MAX - 1), 1).unwrap();

/// Identifies a session in the cluster.
pub(crate) type SessionKey = (Origin, u64);

/// Returns the range in which `operation` is ordered, or `None` if it is not an update, that is, if it changes
/// neither blocks nor reservations.
pub(crate) fn updated_range(operation: &Operation) -> Option<BlockRange> {
    use Operation as O;
    let span = |first: u64, end: u64| BlockRange::new(Lba(first), end - first);
    match operation {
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
    }
}

/// Returns true for the release that a target issues when a session ends. It affects only that session.
fn is_session_cleanup(operation: &Operation) -> bool {
    matches!(operation, Operation::ReserveNexus(action) if **action == NexusAction::ReleaseUnit)
}

#[derive(Default)]
pub(crate) struct Order {
    locks: RangeLock<()>,
    hosts: RefCell<BTreeMap<InitiatorKey, Vec<Session>>>,
    /// The position of the latest update.
    position: Cell<u64>,
}

struct Session {
    key: SessionKey,
    /// The position of its latest update.
    used_at: u64,
    /// The position of its latest confirmed update, or 0.
    confirmed_at: u64,
    /// The positions and ranges of the host's updates in other sessions since `confirmed_at`.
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

    /// Returns true if no retry of an update to `range` can have arrived yet.
    fn is_confirmed_for(&self, range: BlockRange) -> bool {
        self.confirmed_at >= self.complete_from && !self.rivals.iter().any(|(_, rival)| rival.overlaps(range))
    }
}

/// An update's place in the order, which it holds until it has completed.
pub(crate) struct Place<'a> {
    order: &'a Order,
    lock: LockGuard<'a, ()>,
    host: InitiatorKey,
    key: SessionKey,
    position: u64,
    is_confirmed: bool,
}

impl Order {
    /// Appends `operation` to the order. Returns `None` if it is not an update.
    pub fn enter(&self, host: InitiatorKey, key: SessionKey, operation: &Operation) -> Option<Place<'_>> {
        let range = updated_range(operation)?;
        let position = self.position.get() + 1;
        self.position.set(position);
        let is_confirmed = self.record(host, key, position, range) || is_session_cleanup(operation);
        let lock = self.locks.request(range, LockMode::Exclusive, ());
        Some(Place { order: self, lock, host, key, position, is_confirmed })
    }

    /// Records an update. Returns true if an earlier confirmation covers it.
    fn record(&self, host: InitiatorKey, key: SessionKey, position: u64, range: BlockRange) -> bool {
        let mut hosts = self.hosts.borrow_mut();
        if hosts.len() == HOSTS_MAX && !hosts.contains_key(&host) {
            hosts.pop_first();
        }
        let sessions = hosts.entry(host).or_default();
        for other in sessions.iter_mut().filter(|other| other.key != key) {
            other.add_rival(position, range);
        }
        if let Some(session) = sessions.iter_mut().find(|session| session.key == key) {
            session.used_at = position;
            return session.is_confirmed_for(range);
        }
        sessions.sort_unstable_by_key(|session| std::cmp::Reverse(session.used_at));
        sessions.truncate(SESSIONS_MAX - 1);
        let rivals = VecDeque::new();
        sessions.push(Session { key, used_at: position, confirmed_at: 0, rivals, complete_from: position });
        false
    }

    /// Forgets the sessions of `gateway`, so that their next updates need a confirmation.
    pub fn forget(&self, gateway: NodeId) {
        for sessions in self.hosts.borrow_mut().values_mut() {
            sessions.retain(|session| session.key.0.is_none_or(|(node, _)| node != gateway));
        }
    }

    /// Waits until all updates that have a place now have completed or have been discarded.
    pub async fn drain(&self) {
        self.locks.drain(|()| true).await;
    }
}

impl<'a> Place<'a> {
    pub fn needs_confirmation(&self) -> bool {
        !self.is_confirmed
    }

    /// Records that the host has used the session since this place was taken.
    pub fn confirm(&mut self) {
        self.is_confirmed = true;
        let mut hosts = self.order.hosts.borrow_mut();
        if let Some(session) =
            hosts.get_mut(&self.host).into_iter().flatten().find(|session| session.key == self.key)
        {
            session.confirmed_at = session.confirmed_at.max(self.position);
            session.rivals.retain(|(position, _)| *position > self.position);
        }
    }

    /// Waits for all earlier overlapping updates. The update may run while the guard exists.
    pub async fn reached(self) -> LockGuard<'a, ()> {
        assert!(self.is_confirmed, "an unconfirmed update never runs");
        self.lock.granted().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enter<'a>(order: &'a Order, host: &str, session: u64, lba: u64) -> Place<'a> {
        let ranges = [BlockRange::new(Lba(lba), 1).unwrap()].into();
        order.enter(InitiatorKey::from_name(host), (None, session), &Operation::Unmap { ranges }).unwrap()
    }

    #[test]
    fn a_confirmation_covers_all_but_what_the_host_has_since_sent_in_other_sessions() {
        let order = Order::default();
        let enter = |host, session, lba| enter(&order, host, session, lba);
        assert!(enter("a", 1, 0).needs_confirmation());
        enter("a", 1, 0).confirm();
        drop((enter("b", 2, 0), enter("a", 3, 1)));
        assert!(!enter("a", 1, 0).needs_confirmation());
        let mut slow = enter("a", 1, 1);
        assert!(slow.needs_confirmation());
        // The host may have answered before this arrived.
        drop(enter("a", 3, 2));
        slow.confirm();
        assert!(!enter("a", 1, 1).needs_confirmation());
        assert!(enter("a", 1, 2).needs_confirmation());
    }

    #[test]
    fn a_forgotten_update_or_session_needs_a_confirmation() {
        let order = Order::default();
        let enter = |session, lba| enter(&order, "a", session, lba);
        enter(1, 0).confirm();
        (0..=RIVALS_MAX as u64).for_each(|lba| drop(enter(2, lba)));
        let mut slow = enter(1, 0);
        assert!(slow.needs_confirmation());
        (0..SESSIONS_MAX as u64).for_each(|other| drop(enter(10 + other, 0)));
        drop(enter(1, 1));
        slow.confirm();
        assert!(enter(1, 0).needs_confirmation());
    }
}
