//! Which node is responsible for an action, and on which node a new group is placed.

use std::cmp::Reverse;

use super::Placer;
use crate::{
    Action, ApiErrorKind, Backing, FailureDomain, NewVolume, Node, NodeId, NodeReport, Placement, Reason,
};

/// The volumes that a node owns or is about to create.
struct Assigned {
    volumes: usize,
    log_bytes: u128,
}

impl Placer<'_> {
    /// Returns the node of the existing device or group that `action` is about.
    pub fn node_of(&self, action: &Action) -> Option<NodeId> {
        if let Some(group) = self.catalog.group_of_action(self.devices, action) {
            return self.catalog.groups().get(&group).map(|group| group.owner);
        }
        match action {
            Action::Report(NodeReport::DisplaceDisk { disk: device })
            | Action::DrainDevice { device }
            | Action::Report(NodeReport::FailDevice { device, .. })
            | Action::Report(NodeReport::GrowDevice { device, .. })
            | Action::LocateDisk { disk: device, .. }
            | Action::Report(NodeReport::LoseDevice { device })
            | Action::RemoveDevice { device, .. }
            | Action::SetDeviceClass { device, .. }
            | Action::ReopenDevice { device, .. } => self.devices.all().get(device).map(|device| device.node),
            _ => None,
        }
    }

    /// Checks that `node` is responsible for `action` and acts under the current `epoch`.
    pub(crate) fn check_authority(&self, node: NodeId, action: &Action, epoch: u64) -> Result<(), Reason> {
        let is_lane_write = matches!(action, Action::Report(NodeReport::UpdateLane { .. }));
        let cause = match (self.node_of(action), self.catalog.epoch_of(self.devices, action)) {
            (Some(owner), _) if owner != node => {
                format!(
                    "it belongs to node {}, not to node {}",
                    self.membership.node_name(owner),
                    self.membership.node_name(node)
                )
            }
            (_, current)
                if current != epoch && self.catalog.group_of_action(self.devices, action).is_some() =>
            {
                format!("it was submitted in epoch {epoch}, but the group has epoch {current}")
            }
            (_, current) if current != epoch && is_lane_write => "its group was deleted".to_owned(),
            _ => return Ok(()),
        };
        Err(Reason::new(ApiErrorKind::Conflict, cause))
    }

    /// Returns the node on whose behalf a submitted action is applied or queued.
    pub(crate) fn route(
        &self,
        proposer: NodeId,
        action: &Action,
        epoch: u64,
        placement: &Placement,
    ) -> Result<NodeId, Reason> {
        if action.is_report() {
            return self.check_authority(proposer, action, epoch).map(|()| proposer);
        }
        // A group that is being created is already bound to the node that creates it.
        let queued = || self.intents.of_group(&self.catalog.group_of_action(self.devices, action)?).next();
        let owner = self.node_of(action).or_else(|| queued().map(|intent| intent.node));
        let wanted = match action {
            // A path has a meaning only on one node.
            Action::AddDevice(_) | Action::CreateVolume(NewVolume { backing: Backing::Image { .. }, .. }) => {
                Some(placement.node.unwrap_or(proposer))
            }
            Action::CreateVolume(_) => placement.node,
            _ => None,
        };
        wanted.map_or(Ok(()), |node| self.membership.check_member(node))?;
        if let Action::CreateVolume(new) = action
            && let Some(plan) = self.plan_group(new, proposer, wanted, placement)?
        {
            return Ok(plan.replica_nodes[0]);
        }
        match (owner, wanted, action) {
            (Some(owner), Some(wanted), _) if owner != wanted => {
                let owner = self.membership.node_name(owner);
                let wanted = self.membership.node_name(wanted);
                let cause = format!("its group is on node {owner}, not on node {wanted}");
                Err(Reason::new(ApiErrorKind::Conflict, cause)
                    .hint(format!("choose another group, or specify --node {owner}")))
            }
            (Some(node), ..) | (None, Some(node), _) => Ok(node),
            (None, None, Action::CreateVolume(new)) => self.place(new, proposer, placement),
            (None, None, _) => Ok(proposer),
        }
    }

    /// Returns true if `new` creates a group, and `node` is a suitable owner of it: it has a lease, the labels, enough
    /// devices of the class and a failure domain, and is neither full, draining nor in maintenance.
    pub fn is_suitable_owner(&self, node: &Node, new: &NewVolume) -> bool {
        let id = node.node_id;
        let group = new.name.group();
        let filter = self.filter_for(new, new.failure_domain.as_ref().unwrap_or(&FailureDomain::Node), None);
        let devices = self.devices.active_count(id, filter.class);
        let fits_domain = new.failure_domain.as_ref().is_none_or(|domain| match domain.is_device() {
            true => devices >= devices_needed(new),
            false => domain.of(node).is_some(),
        });
        let creates_group = new.backing.is_log()
            && !self.catalog.groups().contains_key(&group)
            && !self.intents.has_any(&group);
        creates_group
            && self.suits(id, filter)
            && fits_domain
            && self.master_keys.can_create(id, new)
            && self.membership.incarnation_of(id).is_some()
            && !self.is_avoided(id, filter.class)
    }

    /// Chooses the owner of a new group that stays on one node, among the reachable storage nodes: one with a lease and
    /// enough devices, then one that is not avoided, then the proposer, then the lowest provisioned share of its capacity,
    /// then the fewest volumes, then the lowest id.
    pub(super) fn place(
        &self,
        new: &NewVolume,
        proposer: NodeId,
        placement: &Placement,
    ) -> Result<NodeId, Reason> {
        let filter = self.filter_for(new, &FailureDomain::Device, None);
        let rank = |&node: &NodeId| {
            let Assigned { volumes, log_bytes } = self.load_of(node);
            if !new.backing.is_log() {
                return (Reverse(0), self.membership.is_leaving(node), node != proposer, 0, volumes, node);
            }
            let devices =
                if self.suits(node, filter) { self.devices.active_count(node, filter.class) } else { 0 };
            let capacity_bytes = self.devices.capacity_bytes(node);
            // If no node has enough devices, the one with the most yields the most helpful error.
            let usable = usize::min(devices, devices_needed(new));
            (
                Reverse(usable),
                self.is_avoided(node, filter.class),
                node != proposer,
                (log_bytes << 32) / u128::max(capacity_bytes, 1),
                volumes,
                node,
            )
        };
        let candidates = placement.reachable.iter().copied().chain([proposer]);
        candidates
            .filter(|node| self.membership.is_storage_node(*node) && !self.membership.is_removed(*node))
            .min_by_key(|node| {
                let lacks_lease = new.backing.is_log() && self.membership.incarnation_of(*node).is_none();
                (lacks_lease, !self.master_keys.can_create(*node, new), rank(node))
            })
            .ok_or_else(|| {
                Reason::new(ApiErrorKind::Unavailable, "no node with the storage role is reachable")
                    .hint("run `ashlar node list` to see the state of the nodes")
            })
    }

    /// Includes the volumes that `node` has yet to create, so that concurrent requests are spread too.
    fn load_of(&self, node: NodeId) -> Assigned {
        let usage = self.catalog.usage_of(node);
        let mut load = Assigned { volumes: usage.volumes, log_bytes: usage.log_bytes };
        for intent in self.intents.of_node(node) {
            if let Action::CreateVolume(new) = &intent.action {
                load.volumes += 1;
                load.log_bytes += u128::from(new.size_bytes.filter(|_| new.backing.is_log()).unwrap_or(0));
            }
        }
        load
    }
}

/// Returns the number of devices that the group of `new` needs with the failure domain `device`.
fn devices_needed(new: &NewVolume) -> usize {
    new.erasure_code.map(|code| code.shards()).or(new.replicas).unwrap_or(1).into()
}
