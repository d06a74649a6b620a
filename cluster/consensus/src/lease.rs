//! Node leases: the holder, the voter that grants them, and the leader that ends them.
//!
//! `docs/design/consensus.md` shows why no lease is valid when the end of its incarnation commits.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ashlar_env::Instant;

use crate::config::{Bug, LEASE_PERIOD, LEASE_VALIDITY, Planted};
use crate::entry::Operation;
use crate::ids::{Incarnation, NodeId};
use crate::membership::{LeaseState, Membership};
use crate::wire::Report;

/// Bound on the grants per voter that wait for their commit index: more than one lease period's worth.
const WAITING_MAX: usize = 16;
/// The time between the lapse of a lease and suspicion. It allows for two more renewals.
const SUSPICION_DELAY: Duration = Duration::from_millis(300);
/// The time for which the leader uses a report.
const REPORT_VALIDITY: Duration = Duration::from_millis(200);

/// The right of an incarnation to serve until a deadline. A copy remains correct on any thread.
///
/// The only member of a cluster has an *unlimited* lease, whose deadline is [`Instant::FAR_FUTURE`]. While a clone
/// of that value exists, the node neither adds a voter nor ends its incarnation. Retain one for as long as the
/// deadline is in use anywhere, and drop it once a later lease has replaced it.
///
/// Stop using all copies before loading another [`Node`](crate::Node) from the same store: in a cluster of one
/// member, the new node ends the incarnation without waiting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The incarnation. Its end does not commit while the lease is valid.
    pub incarnation: Incarnation,
    /// The deadline, on the clock that the node is driven with.
    pub expires: Instant,
    /// Counts the clones of an unlimited lease.
    pin: Option<Arc<()>>,
}

impl Lease {
    /// Returns true if the lease is valid at `now`. Read the clock after fetching the data and before
    /// replying; a cached reading is not safe.
    #[must_use]
    pub fn is_valid(&self, now: Instant) -> bool {
        now < self.expires
    }
}

/// The grants of one voter, as their deadlines.
#[derive(Default)]
struct Grants {
    usable: Instant,
    /// With the commit index that the holder must apply first.
    waiting: VecDeque<(u64, Instant)>,
}

/// Collects the grants for the incarnation of this process.
#[derive(Default)]
pub struct Holder {
    lease: Option<Lease>,
    grants: BTreeMap<NodeId, Grants>,
    /// Shared with every unlimited lease.
    pin: Arc<()>,
}

impl Holder {
    /// Returns the lease of the active incarnation, which may have expired or may not have been granted yet.
    pub fn lease(&self) -> Option<Lease> {
        self.lease.clone()
    }

    /// Returns an unlimited lease of the active incarnation. It does not affect the deadline of [`Self::lease`].
    pub fn unlimited_lease(&self) -> Option<Lease> {
        let incarnation = self.lease.as_ref()?.incarnation;
        Some(Lease { incarnation, expires: Instant::FAR_FUTURE, pin: Some(Arc::clone(&self.pin)) })
    }

    /// Returns true while any thread has an unlimited lease.
    pub fn is_pinned(&mut self) -> bool {
        // Unlike a comparison of the count, this synchronizes with the thread that dropped the last one.
        Arc::get_mut(&mut self.pin).is_none()
    }

    /// Records a voter's answer to the request that was sent at `sent`.
    pub fn granted(&mut self, voter: NodeId, number: u64, sent: Instant, commit: u64) {
        if self.lease.as_ref().is_some_and(|lease| lease.incarnation.number == number) {
            let waiting = &mut self.grants.entry(voter).or_default().waiting;
            if waiting.len() == WAITING_MAX {
                waiting.pop_front();
            }
            waiting.push_back((commit, sent.plus(LEASE_VALIDITY)));
        }
    }

    /// Updates the lease from the grants and the state at index `applied`.
    pub fn refresh(&mut self, active: Option<Incarnation>, members: &Membership, applied: u64) {
        if active != self.lease.as_ref().map(|lease| lease.incarnation) {
            self.lease = active.map(|incarnation| Lease { incarnation, expires: Instant(0), pin: None });
            self.grants.clear();
        }
        let Some(lease) = &mut self.lease else { return };
        self.grants.retain(|voter, _| members.is_voter(*voter));
        let mut deadlines = Vec::new();
        for Grants { usable, waiting } in self.grants.values_mut() {
            waiting.retain(|&(commit, deadline)| {
                if commit <= applied {
                    *usable = deadline.max(*usable);
                }
                commit > applied
            });
            deadlines.push(*usable);
        }
        deadlines.sort_unstable();
        if let Some(deadline) = deadlines.into_iter().nth_back(members.majority() - 1) {
            lease.expires = lease.expires.max(deadline);
        }
    }
}

/// A voter's record of one incarnation.
struct Watch {
    number: u64,
    /// The expiry of the last grant of this process.
    granted_until: Instant,
    suspect_at: Instant,
}

/// Grants leases, and reports those that have expired.
pub struct Grantor {
    watches: BTreeMap<NodeId, Watch>,
    voters_version: u64,
    /// Until this time, leases may be valid that an earlier process or an earlier set of voters granted.
    uncertain_until: Instant,
    planted: Planted,
}

impl Grantor {
    pub fn new(now: Instant, members: &Membership, planted: Planted) -> Self {
        let wait = if planted.is(Bug::NoWaitAfterRestart) { Duration::ZERO } else { LEASE_PERIOD };
        Self {
            watches: BTreeMap::new(),
            voters_version: members.voters_version(),
            uncertain_until: now.plus(wait),
            planted,
        }
    }

    /// Follows the applied membership.
    pub fn observe(&mut self, now: Instant, members: &Membership) {
        let previous = std::mem::replace(&mut self.voters_version, members.voters_version());
        if previous != self.voters_version && !self.planted.is(Bug::NoWaitAfterVoterChange) {
            self.uncertain_until = now.plus(LEASE_PERIOD);
        }
        self.watches.retain(|node, watch| members.get(*node).is_some_and(|m| m.incarnation == watch.number));
        for (node, member) in members.iter() {
            let number = member.incarnation;
            let suspect_at = now.plus(LEASE_PERIOD);
            self.watches.entry(node).or_insert(Watch { number, granted_until: Instant(0), suspect_at });
        }
    }

    /// Suspends suspicion after a pause of this process, during which it could not receive requests.
    pub fn resume(&mut self, now: Instant) {
        for watch in self.watches.values_mut() {
            watch.suspect_at = watch.suspect_at.max(now.plus(2 * SUSPICION_DELAY));
        }
    }

    /// Postpones the suspicion of a node that has no valid lease. Without a leader, it may lack the entries that
    /// its grants require, through no fault of its own.
    pub fn excuse(&mut self, now: Instant, node: NodeId) {
        if let Some(watch) = self.watches.get_mut(&node) {
            watch.suspect_at = watch.suspect_at.max(now.plus(SUSPICION_DELAY * 3 / 2));
        }
    }

    /// Handles a request, and returns true if it is granted.
    pub fn request(
        &mut self,
        now: Instant,
        members: &Membership,
        of: Incarnation,
        remaining: Duration,
    ) -> bool {
        if members.state_of(of) != Some(LeaseState::Active) {
            return false;
        }
        let watch = self.watches.get_mut(&of.node).expect("every member is watched");
        watch.granted_until = now.plus(LEASE_PERIOD);
        // Requests alone do not avert suspicion. A node that cannot receive grants or apply entries sends
        // them too, and must be replaced.
        if !remaining.is_zero() {
            watch.suspect_at =
                watch.suspect_at.max(now.plus(remaining.min(LEASE_VALIDITY) + SUSPICION_DELAY));
        }
        true
    }

    /// Returns the report for the leader. Its expiries may be sent only after the applied index is durable, so
    /// that a restart cannot undo a refusal.
    pub fn report(&self, now: Instant, members: &Membership) -> Report {
        let mut report = Report { voters_version: self.voters_version, ..Report::default() };
        for (&node, watch) in &self.watches {
            let incarnation = Incarnation { node, number: watch.number };
            let is_expired = now >= watch.granted_until || self.planted.is(Bug::NoExpiryWait);
            match members.state_of(incarnation) {
                Some(LeaseState::Active) if now >= watch.suspect_at => report.suspected.push(incarnation),
                Some(LeaseState::Revoked) if is_expired && now >= self.uncertain_until => {
                    report.expired.push(incarnation);
                }
                _ => {}
            }
        }
        report
    }
}

/// The leader's collection of the voters' reports.
#[derive(Default)]
pub struct Tally(BTreeMap<NodeId, (Instant, Report)>);

impl Tally {
    pub fn record(&mut self, now: Instant, voter: NodeId, report: Report) {
        self.0.insert(voter, (now, report));
    }

    /// Returns the revocations and ends that a majority of the current voters supports.
    pub fn decide(&mut self, now: Instant, members: &Membership) -> Vec<Operation> {
        let voters_version = members.voters_version();
        self.0.retain(|voter, (at, report)| {
            members.is_voter(*voter)
                && report.voters_version == voters_version
                && now.since(*at) < REPORT_VALIDITY
        });
        let majority = members.majority();
        let supported = |incarnation, list: fn(&Report) -> &Vec<Incarnation>| {
            self.0.values().filter(|(_, report)| list(report).contains(&incarnation)).count() >= majority
        };
        let decisions = members.iter().filter_map(|(node, member)| {
            let incarnation = Incarnation { node, number: member.incarnation };
            match member.lease {
                LeaseState::Active if supported(incarnation, |r| &r.suspected) => {
                    Some(Operation::Revoke(incarnation))
                }
                LeaseState::Revoked if supported(incarnation, |r| &r.expired) => {
                    Some(Operation::End { incarnation, voters_version })
                }
                _ => None,
            }
        });
        decisions.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::profile::Profile;

    fn id(number: u64) -> NodeId {
        NodeId::new(number).unwrap()
    }

    /// Returns voters 1 to 3, learner 4, and the active incarnation of node 4.
    fn cluster() -> (Membership, Incarnation) {
        let mut members = Membership::default();
        for number in 1..=4 {
            members.join(Profile { domain: String::new(), eligible: number < 4 }).unwrap();
            members.apply(&Operation::Promote(id(number)));
        }
        let incarnation = Incarnation { node: id(4), number: 1 };
        members.apply(&Operation::Begin { incarnation, boot: 1 }).unwrap();
        (members, incarnation)
    }

    #[test]
    fn a_lease_needs_a_majority_of_grants_whose_commit_index_is_applied() {
        let (members, incarnation) = cluster();
        let mut holder = Holder::default();
        let expires = |holder: &mut Holder, applied| {
            holder.refresh(Some(incarnation), &members, applied);
            holder.lease().unwrap().expires
        };
        expires(&mut holder, 10);
        holder.granted(id(1), 1, Instant(500), 10);
        holder.granted(id(4), 1, Instant(500), 10);
        holder.granted(id(3), 2, Instant(500), 10);
        holder.granted(id(2), 1, Instant(400), 11);
        assert_eq!(expires(&mut holder, 10), Instant(0));
        assert_eq!(expires(&mut holder, 11), Instant(400).plus(LEASE_VALIDITY));
    }

    #[test]
    fn an_end_needs_a_majority_of_the_current_voters() {
        let (mut members, incarnation) = cluster();
        members.apply(&Operation::Revoke(incarnation));
        let voters_version = members.voters_version();
        let report = Report { voters_version, suspected: Vec::new(), expired: vec![incarnation] };
        let (mut tally, now) = (Tally::default(), Instant(0));
        tally.record(now, id(1), report.clone());
        tally.record(now, id(4), report.clone());
        tally.record(now, id(2), Report { voters_version: voters_version - 1, ..report.clone() });
        assert_eq!(tally.decide(now, &members), []);
        tally.record(now, id(2), report);
        let end = Operation::End { incarnation, voters_version };
        assert_eq!(tally.decide(now, &members), std::slice::from_ref(&end));
        assert_eq!(members.clone().apply(&end), Some(crate::Notice::Ended(incarnation)));
        members.apply(&Operation::Demote(id(3)));
        assert_eq!(members.apply(&end), None, "the voters have changed");
    }

    #[test]
    fn a_holder_that_applies_slowly_keeps_its_newest_grants() {
        let (members, incarnation) = cluster();
        let mut holder = Holder::default();
        holder.refresh(Some(incarnation), &members, 0);
        for commit in 1..=WAITING_MAX as u64 + 1 {
            [1, 2].into_iter().for_each(|voter| holder.granted(id(voter), 1, Instant(commit), commit));
        }
        for (applied, expected) in [(1, Instant(0)), (2, Instant(2).plus(LEASE_VALIDITY))] {
            holder.refresh(Some(incarnation), &members, applied);
            assert_eq!(holder.lease().unwrap().expires, expected);
        }
    }

    #[test]
    fn a_lease_ends_at_its_deadline() {
        let lease = Lease { incarnation: cluster().1, expires: Instant(100), pin: None };
        assert_eq!([99, 100, 101].map(|now| lease.is_valid(Instant(now))), [true, false, false]);
    }

    #[test]
    fn a_report_counts_only_while_it_is_recent() {
        let (members, incarnation) = cluster();
        let voters_version = members.voters_version();
        let report = Report { voters_version, suspected: vec![incarnation], expired: Vec::new() };
        let (mut tally, outdated_at) = (Tally::default(), Instant(0).plus(REPORT_VALIDITY));
        tally.record(Instant(0), id(1), report.clone());
        tally.record(Instant(1), id(2), report);
        assert_eq!(tally.decide(Instant(outdated_at.0 - 1), &members), [Operation::Revoke(incarnation)]);
        assert_eq!(tally.decide(outdated_at, &members), []);
    }

    /// Lets a voter watch node 4 from time 0 and experience `event` at `LEASE_PERIOD`, when the suspicion would begin. Returns
    /// the time by which the event has postponed the suspicion.
    fn postponement(event: impl FnOnce(&mut Grantor, Instant, &Membership, Incarnation)) -> Duration {
        let (members, incarnation) = cluster();
        let mut grantor = Grantor::new(Instant(0), &members, Planted::default());
        grantor.observe(Instant(0), &members);
        let now = Instant(0).plus(LEASE_PERIOD);
        event(&mut grantor, now, &members, incarnation);
        let is_suspected =
            |delay: &Duration| grantor.report(now.plus(*delay), &members).suspected == [incarnation];
        (0..10_000).map(Duration::from_millis).find(is_suspected).expect("a silent node is suspected")
    }

    #[test]
    fn suspicion_is_postponed_for_a_bounded_time() {
        let ms = Duration::from_millis;
        assert_eq!(postponement(|_, _, _, _| {}), ms(0));
        assert_eq!(postponement(|grantor, now, _, _| grantor.resume(now)), ms(600));
        assert_eq!(postponement(|grantor, now, _, of| grantor.excuse(now, of.node)), ms(450));
        for (remaining, expected) in
            [(ms(0), ms(0)), (ms(10), ms(310)), (ms(60_000), LEASE_VALIDITY + ms(300))]
        {
            let postponed = postponement(|grantor, now, members, of| {
                assert!(grantor.request(now, members, of, remaining))
            });
            assert_eq!(postponed, expected, "with {remaining:?} of the lease left");
        }
    }

    #[test]
    fn an_end_waits_for_the_last_grant_and_for_those_that_the_voter_cannot_know() {
        let (mut members, incarnation) = cluster();
        let mut grantor = Grantor::new(Instant(0), &members, Planted::default());
        grantor.observe(Instant(0), &members);
        let mut restarted = Grantor::new(Instant(7), &members, Planted::default());
        restarted.observe(Instant(7), &members);
        assert!(grantor.request(Instant(5), &members, incarnation, Duration::ZERO));
        members.apply(&Operation::Revoke(incarnation));
        assert!(!grantor.request(Instant(6), &members, incarnation, Duration::ZERO));
        let assert_expires_after = |grantor: &Grantor, members: &Membership, start: Instant| {
            let end = start.plus(LEASE_PERIOD);
            assert_eq!(grantor.report(Instant(end.0 - 1), members).expired, []);
            assert_eq!(grantor.report(end, members).expired, [incarnation]);
        };
        assert_expires_after(&grantor, &members, Instant(5));
        assert_expires_after(&restarted, &members, Instant(7));
        members.apply(&Operation::Demote(id(3)));
        grantor.observe(Instant(9), &members);
        assert_expires_after(&grantor, &members, Instant(9));
    }
}
