//! The replacement that the owner of a group proposes when its writes lack replicas. `docs/design/stand-ins.md`
//! has the design.

use super::destination::Request;
use super::pass::Pass;
use super::{Move, Observations, PlannerSettings};
use crate::{FULL_PERCENT, Group, MoveCause, Name, State, Tombstone};

impl State {
    /// Returns the bit mask of the replica indexes whose writable nodes are all up and have a working device.
    pub fn working_replicas(&self, group: &Group) -> u8 {
        let is_working = |index: &usize| group.writable_nodes(*index).all(|node| self.is_working(node));
        (0..group.replica_nodes.len()).filter(is_working).fold(0, |mask, index| mask | 1 << index)
    }

    /// Returns true if a node that is up cannot store `group` only until it has deleted its former replica.
    pub fn is_deleting_replica_of(&self, group: &Group) -> bool {
        let tombstone = Tombstone::of_replicas(group);
        self.nodes.keys().any(|node| self.is_working(*node) && self.tombstones.contains(node, &tombstone))
    }

    /// Returns the move that gives one of the replica indexes in the bit mask `lacking` to another node, if there is
    /// one in a suitable failure domain with enough space. The owner cannot write to these indexes, but to another.
    pub fn stand_in(&self, name: &Name, lacking: u8) -> Option<Move> {
        let (name, group) = self.groups.get_key_value(name)?;
        self.changeable_group(name).ok()?;
        let (working, stale) = (self.working_replicas(group), self.stale_replicas(group));
        // If several nodes that are up do not respond, the fault is more likely the owner's.
        if (lacking & working).count_ones() > 1 || working & !lacking == 0 {
            return None;
        }
        let mut indexes: Vec<_> =
            (0..group.replica_nodes.len()).filter(|it| lacking >> it & 1 == 1).collect();
        // Recovery can copy the end of the log only to an index that the log was written to.
        indexes.sort_by_key(|index| (stale >> index & 1, working >> index & 1));
        indexes.into_iter().find_map(|index| {
            let failed = group.writable_nodes(index).find(|node| !self.is_working(*node));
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
                    pass.evacuate(name, request, format!("writes wait for node {}", self.node_name(from)));
                });
                proposed.moves.pop()
            };
            // A node that did not respond may have recovered, and is still better than a single copy.
            let unresponsive = group.members.iter().filter(|it| self.is_unresponsive(it));
            search(unresponsive.map(|it| it.node).collect()).or_else(|| search(Default::default()))
        })
    }
}
