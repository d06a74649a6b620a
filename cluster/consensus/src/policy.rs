//! The choice of voters, as a pure function.

use std::collections::BTreeSet;

use crate::ids::NodeId;
use crate::membership::{LeaseState, Member, Membership};

/// One step towards the desired set of voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Promote(NodeId),
    Demote(NodeId),
    /// The leader must cease to be a voter, and first hands over to this node.
    Transfer(NodeId),
}

/// Returns the next step, if any. `ready` holds the members that respond and have caught up, including the
/// leader. After each step, a majority of the voters is ready.
pub fn next_step(members: &Membership, ready: &BTreeSet<NodeId>, leader: NodeId) -> Option<Step> {
    let desired = desired_voters(members, ready, leader);
    let voters: Vec<NodeId> = members.voters().collect();
    let ready_voters = voters.iter().filter(|id| ready.contains(id)).count();
    if voters.len() <= desired.len() {
        let learner = desired.into_iter().find(|id| !members.is_voter(*id))?;
        return (2 * (ready_voters + 1) > voters.len() + 1).then_some(Step::Promote(learner));
    }
    let surplus = voters.iter().copied().filter(|id| !desired.contains(id));
    // A node that is being removed may be switched off at any moment, so no quorum should come to depend on it.
    let stays = |id: &NodeId| members.get(*id).is_some_and(Member::may_vote);
    let voter = surplus.min_by_key(|id| (ready.contains(id), stays(id), *id == leader))?;
    if 2 * (ready_voters - usize::from(ready.contains(&voter))) < voters.len() {
        return None;
    }
    // A learner with a lease lags only briefly, which is no reason to go down to a single voter.
    let is_usable =
        |member: &Member| member.may_vote() && (member.voter || member.lease == LeaseState::Active);
    if voters.len() == 2
        && members.iter().filter(|(_, member)| is_usable(member)).count() >= 3
        && stays(&voter)
    {
        return None;
    }
    if voter != leader {
        return Some(Step::Demote(voter));
    }
    voters.into_iter().find(|id| desired.contains(id) && ready.contains(id)).map(Step::Transfer)
}

/// Returns the number of voters for this many candidates.
fn voter_count(candidates: usize) -> usize {
    [5, 3, 1].into_iter().find(|count| *count <= candidates).unwrap_or(0)
}

/// Returns the first `depth` levels of a member's failure domain.
fn domain_of(member: &Member, depth: usize) -> &str {
    let domain = &member.profile.domain;
    domain.match_indices('/').nth(depth - 1).map_or(domain, |(end, _)| &domain[..end])
}

/// Returns the number of `nodes` that share the first `depth` levels of their failure domain with `member`.
fn peer_count(nodes: &[(NodeId, &Member)], member: &Member, depth: usize) -> usize {
    nodes.iter().filter(|(_, other)| domain_of(other, depth) == domain_of(member, depth)).count()
}

/// Picks 1, 3 or 5 nodes, spread as evenly as possible over the failure domains, outermost level first.
///
/// An unreachable voter remains a candidate until it is removed or made ineligible.
fn desired_voters(members: &Membership, ready: &BTreeSet<NodeId>, leader: NodeId) -> Vec<NodeId> {
    let mut candidates: Vec<(NodeId, &Member)> = members
        .iter()
        .filter(|(id, member)| member.may_vote() && (member.voter || ready.contains(id)))
        .collect();
    let count = voter_count(candidates.len());
    let mut chosen: Vec<(NodeId, &Member)> = Vec::new();
    while chosen.len() < count {
        let cost = |at: &usize| {
            let (id, member) = candidates[*at];
            let peers = [1, 2, usize::MAX].map(|depth| peer_count(&chosen, member, depth));
            (peers, !member.voter, !ready.contains(&id), id != leader, id)
        };
        let best = (0..candidates.len()).min_by_key(cost).expect("enough candidates");
        chosen.push(candidates.swap_remove(best));
    }
    // 1 + 1 + 1 voters survive the loss of any site, and 3 + 1 + 1 do not.
    let survives_a_domain = |nodes: &[(NodeId, &Member)]| {
        nodes.iter().all(|(_, member)| 2 * peer_count(nodes, member, 1) < nodes.len())
    };
    if count == 5 && !survives_a_domain(&chosen) && survives_a_domain(&chosen[..3]) {
        chosen.truncate(3);
    }
    chosen.into_iter().map(|(id, _)| id).collect()
}

#[cfg(test)]
mod tests {
    use ashlar_sim::Prng;

    use super::*;
    use crate::entry::Operation;
    use crate::profile::Profile;

    fn id(number: u64) -> NodeId {
        NodeId::new(number).unwrap()
    }

    /// Returns one member per character: its domain, in upper case for a voter.
    fn table(nodes: &str) -> Membership {
        let mut members = Membership::default();
        for letter in nodes.chars() {
            let node =
                members.join(Profile { domain: letter.to_lowercase().collect(), eligible: true }).unwrap();
            if letter.is_uppercase() {
                members.apply(&Operation::Promote(node));
            }
        }
        members
    }

    /// Runs the policy to its end, with node 1 as the first leader, and returns the voters.
    fn settle(members: &mut Membership, down: &[u64]) -> Vec<u64> {
        let ready: BTreeSet<NodeId> =
            members.iter().map(|(id, _)| id).filter(|id| !down.contains(&id.get())).collect();
        let mut leader = id(1);
        for _ in 0..20 {
            match next_step(members, &ready, leader) {
                None => return members.voters().map(NodeId::get).collect(),
                Some(Step::Transfer(node)) => leader = node,
                Some(Step::Promote(node)) => {
                    assert!(ready.contains(&node));
                    members.apply(&Operation::Promote(node));
                }
                Some(Step::Demote(node)) => {
                    members.apply(&Operation::Demote(node));
                }
            }
            assert!(members.is_voter(leader));
            assert!(members.voters().filter(|id| ready.contains(id)).count() >= members.majority());
        }
        panic!("the policy does not converge: {members:?}");
    }

    #[test]
    fn voters_are_odd_in_number_and_spread_over_domains() {
        assert_eq!(settle(&mut table("Ab"), &[]), [1]);
        assert_eq!(settle(&mut table("Aabc"), &[]), [1, 3, 4]);
        assert_eq!(settle(&mut table("AABc"), &[]), [1, 3, 4]);
        assert_eq!(settle(&mut table("Aaaabbc"), &[]), [1, 2, 5, 6, 7]);
    }

    #[test]
    fn no_site_gets_a_majority() {
        assert_eq!(settle(&mut table("AAAbw"), &[]), [1, 4, 5]);
        let mut members = table("AAAAAbw");
        for (node, domain) in (1..).zip(["a/1", "a/2", "a/3", "b/1", "b/1", "b/2", "w"]) {
            members.set_profile(id(node), Profile { domain: domain.into(), eligible: true }).unwrap();
        }
        assert_eq!(settle(&mut members, &[]), [1, 2, 4, 6, 7]);
    }

    #[test]
    fn a_briefly_lagging_successor_does_not_leave_a_single_voter() {
        let mut members = table("ABCd");
        let incarnation = crate::ids::Incarnation { node: id(4), number: 1 };
        members.apply(&Operation::Begin { incarnation, boot: 1 }).unwrap();
        members.mark_leaving(id(3)).unwrap();
        assert_eq!(settle(&mut members, &[3, 4]), [1, 2]);
        assert_eq!(settle(&mut members, &[3]), [1, 2, 4]);
    }

    #[test]
    fn lagging_learners_are_not_counted() {
        assert_eq!(settle(&mut table("Abc"), &[3]), [1]);
        assert_eq!(settle(&mut table("Abcde"), &[2]), [1, 3, 4]);
    }

    #[test]
    fn a_voter_is_replaced_only_when_it_is_removed() {
        let mut members = table("ABCd");
        assert_eq!(settle(&mut members, &[2]), [1, 2, 3]);
        members.mark_leaving(id(2)).unwrap();
        assert_eq!(settle(&mut members, &[2]), [1, 3, 4]);
        members.mark_leaving(id(1)).unwrap();
        assert_eq!(settle(&mut members, &[2]), [3]);
    }

    #[test]
    fn a_leaving_voter_is_demoted_first() {
        let mut members = table("ABC");
        members.mark_leaving(id(3)).unwrap();
        assert_eq!(next_step(&members, &[1, 2, 3].map(id).into(), id(1)), Some(Step::Demote(id(3))));
    }

    #[test]
    fn random_tables_converge_without_losing_the_quorum() {
        for seed in 0..2000 {
            let mut rng = Prng::new(seed);
            let others = (0..rng.below(8)).map(|_| char::from(b"abcdABCD"[rng.index(8)]));
            let mut members = table(&std::iter::once('A').chain(others).collect::<String>());
            let count = members.iter().len() as u64;
            let _ = members.mark_leaving(id(rng.between(1, count)));
            let down = [rng.between(2, 12)];
            if members.voters().filter(|id| id.get() != down[0]).count() >= members.majority() {
                let voters = settle(&mut members, &down);
                assert!(down[0] <= count || [1, 3, 5].contains(&voters.len()), "seed {seed}");
            }
        }
    }
}
