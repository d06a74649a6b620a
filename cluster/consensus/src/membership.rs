//! The replicated table of members and their incarnations.

use std::collections::BTreeMap;

use raft::eraftpb::ConfState;

use crate::codec::{self, DecodeError, Put, Reader, require};
use crate::entry::Operation;
use crate::ids::{Incarnation, NodeId};
use crate::profile::Profile;

/// The largest number of members.
pub const MEMBERS_MAX: usize = 1024;
/// The number of ids that a rebuild skips, because the lost part of the log may have assigned some.
const REBUILD_ID_GAP: u64 = 1 << 20;

/// The state of a member's latest incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseState {
    /// Voters renew its lease.
    Active,
    /// Voters refuse to renew its lease, which may still be valid.
    Revoked,
    /// Its lease has expired for good, or the member has not had an incarnation yet.
    Ended,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// Its failure domain and eligibility.
    pub profile: Profile,
    /// True for a voter, false for a learner.
    pub voter: bool,
    /// True once its removal was requested.
    pub leaving: bool,
    /// The number of its latest incarnation, or 0.
    pub incarnation: u64,
    /// The state of that incarnation.
    pub lease: LeaseState,
    /// Identifies the process of that incarnation: the number of times that the node had started.
    pub boot: u64,
}

impl Member {
    pub(crate) fn may_vote(&self) -> bool {
        self.profile.eligible && !self.leaving
    }
}

/// A change of membership, which the state machine receives in log order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice {
    /// A node became a member.
    Joined(NodeId),
    /// A node ceased to be a member. Its last incarnation has ended.
    Removed(NodeId),
    /// An incarnation began.
    Began(Incarnation),
    /// An incarnation ended. It holds no lease and never will, so other nodes may take over its work.
    Ended(Incarnation),
}

/// The reason why a committed membership request had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The node is not a member.
    #[error("node {0} is not a member of the cluster")]
    NotFound(NodeId),
    /// The cluster has [`MEMBERS_MAX`] members.
    #[error("the cluster already has the maximum of {MEMBERS_MAX} nodes")]
    Full,
    /// No other member could be a voter.
    #[error("node {0} is the only node that may be a voter; add an eligible node first")]
    LastEligible(NodeId),
}

/// The members of the cluster, as of the applied index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    members: BTreeMap<NodeId, Member>,
    last_id: u64,
    /// Counts the changes of the set of voters.
    voters_version: u64,
}

impl Membership {
    /// Returns a member.
    #[must_use]
    pub fn get(&self, node: NodeId) -> Option<&Member> {
        self.members.get(&node)
    }

    /// Returns the members in the order of their ids.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (NodeId, &Member)> {
        self.members.iter().map(|(id, member)| (*id, member))
    }

    /// Returns the voters in the order of their ids.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.iter().filter(|(_, member)| member.voter).map(|(id, _)| id)
    }

    /// Returns true if the node will never be a member again. A node that is neither removed nor a member may
    /// have joined after the applied index.
    #[must_use]
    pub fn is_removed(&self, node: NodeId) -> bool {
        node.get() <= self.last_id && !self.members.contains_key(&node)
    }

    pub(crate) fn is_voter(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|member| member.voter)
    }

    pub(crate) fn majority(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    pub(crate) fn voters_version(&self) -> u64 {
        self.voters_version
    }

    /// Returns the state of an incarnation, if it is the latest of a member.
    pub(crate) fn state_of(&self, incarnation: Incarnation) -> Option<LeaseState> {
        let member = self.get(incarnation.node)?;
        (member.incarnation == incarnation.number).then_some(member.lease)
    }

    pub(crate) fn conf_state(&self) -> ConfState {
        let ids = |voter| self.iter().filter(|(_, m)| m.voter == voter).map(|(id, _)| id.get()).collect();
        ConfState { voters: ids(true), learners: ids(false), ..ConfState::default() }
    }

    /// Returns the id of the next node that joins.
    pub(crate) fn next_id(&self) -> Result<NodeId, MembershipError> {
        if self.members.len() >= MEMBERS_MAX {
            return Err(MembershipError::Full);
        }
        Ok(NodeId::new(self.last_id + 1).expect("incremented"))
    }

    pub(crate) fn join(&mut self, profile: Profile) -> Result<NodeId, MembershipError> {
        let id = self.next_id()?;
        self.last_id = id.get();
        let lease = LeaseState::Ended;
        self.members
            .insert(id, Member { profile, voter: false, leaving: false, incarnation: 0, lease, boot: 0 });
        Ok(id)
    }

    pub(crate) fn set_profile(&mut self, node: NodeId, profile: Profile) -> Result<(), MembershipError> {
        let member = self.edit(node, profile.eligible)?;
        member.profile = profile;
        Ok(())
    }

    pub(crate) fn mark_leaving(&mut self, node: NodeId) -> Result<(), MembershipError> {
        let member = self.edit(node, false)?;
        member.leaving = true;
        if member.lease == LeaseState::Active {
            member.lease = LeaseState::Revoked;
        }
        Ok(())
    }

    fn edit(&mut self, node: NodeId, stays_eligible: bool) -> Result<&mut Member, MembershipError> {
        let has_other = self.iter().any(|(id, member)| id != node && member.may_vote());
        let member = self.members.get_mut(&node).ok_or(MembershipError::NotFound(node))?;
        if stays_eligible || has_other { Ok(member) } else { Err(MembershipError::LastEligible(node)) }
    }

    /// Applies an operation other than a request, if its condition holds.
    pub(crate) fn apply(&mut self, operation: &Operation) -> Option<Notice> {
        match *operation {
            Operation::Empty | Operation::Request(..) => {}
            Operation::Begin { incarnation, boot } => {
                let member = self.members.get_mut(&incarnation.node)?;
                let is_next =
                    member.lease == LeaseState::Ended && incarnation.number == member.incarnation + 1;
                if is_next && !member.leaving && boot >= member.boot {
                    (member.incarnation, member.lease, member.boot) =
                        (incarnation.number, LeaseState::Active, boot);
                    return Some(Notice::Began(incarnation));
                }
            }
            Operation::Revoke(incarnation) => {
                if self.state_of(incarnation)? == LeaseState::Active {
                    self.members.get_mut(&incarnation.node)?.lease = LeaseState::Revoked;
                }
            }
            Operation::End { incarnation, voters_version } => {
                if self.state_of(incarnation)? == LeaseState::Revoked && voters_version == self.voters_version
                {
                    self.members.get_mut(&incarnation.node)?.lease = LeaseState::Ended;
                    return Some(Notice::Ended(incarnation));
                }
            }
            Operation::Promote(node) => {
                self.members.get_mut(&node).filter(|member| !member.voter && member.may_vote())?.voter = true;
                self.voters_version += 1;
            }
            Operation::Demote(node) => {
                let has_other = self.voters().any(|voter| voter != node);
                self.members.get_mut(&node).filter(|member| member.voter && has_other)?.voter = false;
                self.voters_version += 1;
            }
            Operation::Drop(node) => {
                if self.droppable().any(|id| id == node) {
                    self.members.remove(&node);
                    return Some(Notice::Removed(node));
                }
            }
        }
        None
    }

    /// Returns the leaving members that neither vote nor may hold a lease.
    pub(crate) fn droppable(&self) -> impl Iterator<Item = NodeId> {
        self.iter().filter(|(_, m)| m.leaving && !m.voter && m.lease == LeaseState::Ended).map(|(id, _)| id)
    }

    /// Ends all incarnations and makes one node the only member: `survivor`, or else a new one.
    pub(crate) fn reset(&mut self, survivor: Option<NodeId>, profile: Profile) -> (NodeId, Vec<Notice>) {
        let mut notices = Vec::new();
        for (&node, member) in &mut self.members {
            if std::mem::replace(&mut member.lease, LeaseState::Ended) != LeaseState::Ended {
                notices.push(Notice::Ended(Incarnation { node, number: member.incarnation }));
            }
            if Some(node) != survivor {
                notices.push(Notice::Removed(node));
            }
        }
        self.members.retain(|node, _| Some(*node) == survivor);
        if self.last_id > 0 {
            self.last_id += REBUILD_ID_GAP;
        }
        let node = survivor.unwrap_or_else(|| {
            let node = self.join(profile.clone()).expect("the table is empty");
            notices.push(Notice::Joined(node));
            node
        });
        let member = self.members.get_mut(&node).expect("the survivor is a member");
        (member.voter, member.leaving, member.profile) = (true, false, Profile { eligible: true, ..profile });
        self.voters_version += 1;
        (node, notices)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.u64(self.last_id).u64(self.voters_version).length(self.members.len());
        for (id, member) in self.iter() {
            member.profile.encode(out.node(id)).flag(member.voter).flag(member.leaving);
            out.u64(member.incarnation).u8(member.lease as u8).u64(member.boot);
        }
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> codec::Result<Self> {
        let mut table = Self { last_id: r.number()?, voters_version: r.number()?, members: BTreeMap::new() };
        for _ in 0..r.length(MEMBERS_MAX)? {
            let id = r.node()?;
            let member = Member {
                profile: Profile::decode(r)?,
                voter: r.flag()?,
                leaving: r.flag()?,
                incarnation: r.number()?,
                lease: *[LeaseState::Active, LeaseState::Revoked, LeaseState::Ended]
                    .get(usize::from(r.u8()?))
                    .ok_or(DecodeError("unknown lease state"))?,
                boot: r.number()?,
            };
            require(id.get() <= table.last_id, "a member id that was never assigned")?;
            require(table.members.insert(id, member).is_none(), "duplicate member")?;
        }
        require(table.voters().next().is_some(), "no voters")?;
        Ok(table)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn profile(eligible: bool) -> Profile {
        Profile { domain: String::new(), eligible }
    }

    /// Returns a voter and a learner, which may become a voter.
    fn pair() -> (Membership, [NodeId; 2]) {
        let mut members = Membership::default();
        let nodes = [(); 2].map(|()| members.join(profile(true)).unwrap());
        members.apply(&Operation::Promote(nodes[0]));
        (members, nodes)
    }

    #[track_caller]
    fn assert_ignored(members: &Membership, operation: &Operation) {
        let mut after = members.clone();
        assert_eq!((after.apply(operation), &after), (None, members));
    }

    #[test]
    fn an_incarnation_begins_only_after_the_end_of_its_predecessor() {
        let (mut members, [_, node]) = pair();
        let [first, second, third] = [1, 2, 3].map(|number| Incarnation { node, number });
        let begin = |incarnation, boot| Operation::Begin { incarnation, boot };
        let end = Operation::End { incarnation: first, voters_version: members.voters_version() };
        assert_eq!(members.apply(&begin(first, 5)), Some(Notice::Began(first)));
        assert_ignored(&members, &begin(second, 5));
        assert_ignored(&members, &end);
        members.apply(&Operation::Revoke(first));
        assert_ignored(&members, &begin(second, 5));
        assert_eq!(members.apply(&end), Some(Notice::Ended(first)));
        for late in [begin(first, 5), begin(third, 5), begin(second, 4), Operation::Revoke(first)] {
            assert_ignored(&members, &late);
        }
        assert_eq!(members.clone().apply(&begin(second, 5)), Some(Notice::Began(second)));
        members.mark_leaving(node).unwrap();
        assert_ignored(&members, &begin(second, 5));
    }

    #[test]
    fn the_last_voter_stays_and_only_real_changes_of_the_voters_count() {
        let (mut members, [voter, learner]) = pair();
        for operation in [Operation::Demote(voter), Operation::Demote(learner), Operation::Promote(voter)] {
            assert_ignored(&members, &operation);
        }
        members.apply(&Operation::Promote(learner));
        members.apply(&Operation::Demote(voter));
        assert_eq!((members.voters().collect(), members.voters_version()), (vec![learner], 3));
        members.set_profile(voter, profile(false)).unwrap();
        assert_ignored(&members, &Operation::Promote(voter));
        assert_eq!(members.mark_leaving(learner), Err(MembershipError::LastEligible(learner)));
    }

    #[test]
    fn a_member_is_dropped_only_once_it_neither_votes_nor_has_a_lease() {
        let (mut members, [voter, node]) = pair();
        let incarnation = Incarnation { node, number: 1 };
        assert_ignored(&members, &Operation::Drop(node));
        let mut with_leaving_voter = members.clone();
        with_leaving_voter.mark_leaving(voter).unwrap();
        assert_ignored(&with_leaving_voter, &Operation::Drop(voter));

        members.apply(&Operation::Begin { incarnation, boot: 1 });
        members.mark_leaving(node).unwrap();
        assert_ignored(&members, &Operation::Drop(node));
        members.apply(&Operation::End { incarnation, voters_version: members.voters_version() });
        assert_ignored(&members, &Operation::Drop(voter));
        assert_eq!(members.apply(&Operation::Drop(node)), Some(Notice::Removed(node)));
        let next = members.next_id().unwrap();
        assert_eq!([voter, node, next].map(|it| members.is_removed(it)), [false, true, false]);
    }

    #[test]
    fn a_rebuild_reuses_no_id_and_outdates_all_reports() {
        let (mut members, [lost, survivor]) = pair();
        let incarnation = Incarnation { node: lost, number: 1 };
        members.apply(&Operation::Begin { incarnation, boot: 1 });
        let notices = vec![Notice::Ended(incarnation), Notice::Removed(lost)];
        assert_eq!(members.reset(Some(survivor), profile(false)), (survivor, notices));
        assert_eq!((members.voters().collect(), members.voters_version()), (vec![survivor], 2));
        assert!(members.get(survivor).unwrap().may_vote());
        assert_eq!(members.next_id().unwrap().get(), 3 + REBUILD_ID_GAP);
    }
}
