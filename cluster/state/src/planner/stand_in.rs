//! The replacement that the owner of a group proposes when its writes lack replicas. `docs/design/stand-ins.md`
//! has the design.

use super::destination::Request;
use super::pass::Pass;
use super::{Move, Observations, PlannerSettings};
use crate::{FULL_PERCENT, MoveCause, Name, State};

impl State {
    /// Returns the move that gives one of the replica indexes in the bit mask `lacking` to another node, if there is
    /// one in a suitable failure domain with enough space. The owner cannot write to these indexes, but to another.
    pub fn stand_in(&self, name: &Name, lacking: u8) -> Option<Move> {
        let (name, group) = self.catalog.groups().get_key_value(name)?;
        self.catalog.changeable_group(&self.membership, name).ok().filter(|it| it.spans_nodes())?;
        let (working, stale) = (self.placer().working_replicas(group), self.lanes.stale_replicas(group));
        // If several nodes that are up do not respond, the fault is more likely the owner's.
        if (lacking & working).count_ones() > 1 || working & !lacking == 0 {
            return None;
        }
        let mut indexes: Vec<_> =
            (0..group.replica_nodes.len()).filter(|it| lacking >> it & 1 == 1).collect();
        // Recovery can copy the end of the log only to an index that the log was written to.
        indexes.sort_by_key(|index| (stale >> index & 1, working >> index & 1));
        indexes.into_iter().find_map(|index| {
            let failed = group.writable_nodes(index).find(|node| !self.placer().is_working(*node));
            // The owner does not know which of several nodes does not respond.
            let only = group.extensions(index).next().is_none().then_some(group.replica_nodes[index]);
            let from = failed.or(only)?;
            let search = |excluded| {
                let (seen, settings) =
                    (Observations { excluded, ..Default::default() }, PlannerSettings::default());
                let mut proposed = Pass::run_with(self, &seen, &settings, |pass| {
                    let request = Request {
                        may_wait: false,
                        ..pass.request(group, from, MoveCause::Heal, FULL_PERCENT)
                    };
                    pass.evacuate(
                        name,
                        request,
                        format!("writes wait for node {}", self.membership.node_name(from)),
                    );
                });
                proposed.moves.pop()
            };
            // A node that did not respond may have recovered, and is still better than a single copy.
            let unresponsive = group.holders.iter().filter(|it| self.membership.is_unresponsive(it));
            search(unresponsive.map(|it| it.node).collect()).or_else(|| search(Default::default()))
        })
    }
}
