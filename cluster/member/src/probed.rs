//! Which members a node probes. Only a voter probes all others, so the idle traffic of any other node does not grow with
//! the cluster.

use std::collections::BTreeSet;

use ashlar_consensus::NodeId;

/// The number of *neighbours* on each side of a node, in the ring of the members in the order of their ids. Clusters of
/// up to 9 nodes thus form a full mesh.
const NEIGHBOURS_PER_SIDE: usize = 4;

/// Returns the members that the node `own` does not probe. `members` has the id of each member in ascending order, and
/// true for a voter.
///
/// A node probes the voters and its neighbours. A voter probes every member, and so does a node that is no member yet.
/// If A probes B, then B probes A, provided that both have the same `members`.
pub(crate) fn unprobed_members(members: &[(NodeId, bool)], own: NodeId) -> BTreeSet<NodeId> {
    let Some(position) = members.iter().position(|member| *member == (own, false)) else {
        return BTreeSet::new();
    };
    let is_neighbour = |other: usize| {
        let distance = other.abs_diff(position);
        distance.min(members.len() - distance) <= NEIGHBOURS_PER_SIDE
    };
    let unprobed =
        members.iter().enumerate().filter(|(other, (_, is_voter))| !is_voter && !is_neighbour(*other));
    unprobed.map(|(_, (node, _))| *node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probing_is_mutual_and_bounded() {
        for (count, probed_max) in [(9, 8), (10, 9), (16, 13), (128, 13)] {
            let members: Vec<_> = (1..=count).map(|id| (NodeId::new(3 * id).unwrap(), id <= 5)).collect();
            let unprobed: Vec<_> =
                members.iter().map(|(node, _)| unprobed_members(&members, *node)).collect();
            for (&(node, is_voter), skipped) in members.iter().zip(&unprobed) {
                let probed = members.len() - 1 - skipped.len();
                assert!(if is_voter || count <= 9 { skipped.is_empty() } else { probed <= probed_max });
                for ((other, _), skipped_by_other) in members.iter().zip(&unprobed) {
                    assert_eq!(skipped.contains(other), skipped_by_other.contains(&node));
                }
            }
        }
    }
}
