//! Which node is responsible for an action, and on which node a new group is placed.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::storage::group::FIRST_EPOCH;
use crate::{
    Action, ApiErrorKind, Backing, DeviceState, Group, LaneUpdate, Name, NewVolume, Node, NodeId, Reason,
    State, VolumeId,
};

/// The proposer's input to the choice of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Placement {
    /// The node that the operator named for a new volume or device.
    pub node: Option<NodeId>,
    /// The nodes that the proposer can reach, apart from itself.
    pub reachable: BTreeSet<NodeId>,
    /// Whether the default failure domain of a new group is the node, once several nodes have devices.
    /// Otherwise it is the device.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub spread: bool,
}

impl Action {
    /// Returns true if only the node that the action is about may submit it.
    pub fn is_report(&self) -> bool {
        matches!(
            self,
            Self::AcceptRollback { .. }
                | Self::ConfirmListed { .. }
                | Self::DisplaceDisk { .. }
                | Self::FailDevice { .. }
                | Self::FinishOperation { .. }
                | Self::FollowHost { .. }
                | Self::GrowDevice { .. }
                | Self::InitNode { .. }
                | Self::LoseDevice { .. }
                | Self::LoseVolume { .. }
                | Self::RebuildReplicas
                | Self::RenameNode { .. }
                | Self::ReportUsage { .. }
                | Self::SetPortals { .. }
                | Self::SetReservation { .. }
                | Self::UpdateLane { .. }
        )
    }

    /// Returns true if the responsible node must check or prepare the action before it is applied.
    pub fn needs_data_plane(&self) -> bool {
        matches!(
            self,
            Self::AddDevice(_)
                | Self::CloneVolume(_)
                | Self::CreateSnapshot { .. }
                | Self::CreateVolume(_)
                | Self::DisplaceDisk { .. }
                | Self::DrainDevice { .. }
                | Self::FinishOperation { .. }
                | Self::LocateDisk { .. }
                | Self::LoseDevice { .. }
                | Self::LoseVolume { .. }
                | Self::MoveGroup { .. }
                | Self::ReleaseDraining { .. }
                | Self::ReleaseShards { .. }
                | Self::ReopenDevice { .. }
                | Self::ReopenVolume { .. }
                | Self::ReplaceMember { .. }
                | Self::ReplaceShard { .. }
                | Self::ResizeVolume { .. }
                | Self::RestoreSnapshot { .. }
                | Self::SetGroupPolicy { replicas: Some(_), .. }
                | Self::SetGroupPolicy { erasure_code: Some(_), .. }
                | Self::SetGroupPolicy { failure_domain: Some(_), .. }
        )
    }

    /// Returns the group to which the action may give a new epoch while its owner is live. If the action is an
    /// intent, the owner closes the group first.
    pub fn reassigned_group(&self) -> Option<&Name> {
        match self {
            Self::MoveGroup { group, .. }
            | Self::ReleaseDraining { group, .. }
            | Self::ReleaseShards { group, .. }
            | Self::ReplaceMember { group, .. }
            | Self::ReplaceShard { group, .. }
            | Self::SetGroupPolicy { group, .. } => Some(group),
            _ => None,
        }
    }

    /// Returns the UUID of the volume or device that the action creates.
    pub(crate) fn created_id(&self) -> Option<Uuid> {
        match self {
            Self::AddDevice(new) => Some(new.id),
            Self::CloneVolume(new) => Some(new.id.0),
            Self::CreateVolume(new) => Some(new.id.0),
            _ => None,
        }
    }
}

impl State {
    /// Returns the name of the group whose volumes or storage `action` is about. The group need not exist.
    pub(crate) fn group_of_action(&self, action: &Action) -> Option<Name> {
        let of_volume = |id: VolumeId| Some(self.volumes.get(&id)?.group());
        match action {
            Action::CreateVolume(NewVolume { name: volume, .. })
            | Action::AttachVolume { volume, .. }
            | Action::DeleteVolume { volume }
            | Action::FlattenVolume { volume }
            | Action::RenameVolume { volume, .. }
            | Action::ResizeVolume { volume, .. }
            | Action::SetVolumeLimits { volume, .. } => Some(volume.group()),
            Action::CloneVolume(new) => Some(new.from.snapshot.group.clone()),
            Action::CreateSnapshot { snapshot, .. }
            | Action::DeleteSnapshot { snapshot }
            | Action::RestoreSnapshot { snapshot, .. } => Some(snapshot.group.clone()),
            Action::CheckGroups { group } => group.clone(),
            Action::ExtendReplica { group, .. }
            | Action::FollowHost { group, .. }
            | Action::JoinDedupDomain { group, .. }
            | Action::MoveGroup { group, .. }
            | Action::PinGroup { group, .. }
            | Action::Schedule { group, .. }
            | Action::ReleaseDraining { group, .. }
            | Action::RenameGroup { group, .. }
            | Action::ReleaseShards { group, .. }
            | Action::ReplaceMember { group, .. }
            | Action::ReplaceShard { group, .. }
            | Action::SetGroupPolicy { group, .. } => Some(group.clone()),
            Action::LoseVolume { volume, .. }
            | Action::ReopenVolume { volume }
            | Action::SetReservation { volume, .. } => of_volume(*volume),
            Action::DisplaceDisk { disk } | Action::LocateDisk { disk, .. } => {
                of_volume(VolumeId(*disk)).filter(|_| !self.devices.contains_key(disk))
            }
            Action::UpdateLane { group, .. } => self.group_of_lane(*group).map(|(name, _)| name.clone()),
            _ => None,
        }
    }

    /// Returns the existing group that `action` is about.
    pub fn group_of(&self, action: &Action) -> Option<&Group> {
        self.groups.get(&self.group_of_action(action)?)
    }

    /// Returns the node of the existing device or group that `action` is about.
    pub fn node_of(&self, action: &Action) -> Option<NodeId> {
        if let Some(group) = self.group_of_action(action) {
            return self.groups.get(&group).map(|group| group.owner);
        }
        match action {
            Action::DisplaceDisk { disk: device }
            | Action::DrainDevice { device }
            | Action::FailDevice { device, .. }
            | Action::GrowDevice { device, .. }
            | Action::LocateDisk { disk: device, .. }
            | Action::LoseDevice { device }
            | Action::RemoveDevice { device, .. }
            | Action::ReopenDevice { device, .. } => self.devices.get(device).map(|device| device.node),
            Action::UpdateLane { group, .. } => self.node_with_deleted_lane(*group),
            _ => None,
        }
    }

    /// Returns the epoch of the group that `action` is about. Without such a group, returns the epoch with
    /// which a group starts, because the engine reports on lanes before their creation is committed.
    pub fn epoch_of(&self, action: &Action) -> u64 {
        self.group_of(action).map_or(FIRST_EPOCH, |group| group.epoch)
    }

    /// Checks that `node` is responsible for `action` and acts under the current `epoch`.
    pub(super) fn check_authority(&self, node: NodeId, action: &Action, epoch: u64) -> Result<(), Reason> {
        let is_lane_write =
            matches!(action, Action::UpdateLane { update, .. } if *update != LaneUpdate::Deleted);
        let cause = match (self.node_of(action), self.epoch_of(action)) {
            (Some(owner), _) if owner != node => {
                format!("it belongs to node {}, not to node {}", self.node_name(owner), self.node_name(node))
            }
            (_, current) if current != epoch && self.group_of_action(action).is_some() => {
                format!("it was submitted in epoch {epoch}, but the group has epoch {current}")
            }
            (_, current) if current != epoch && is_lane_write => "its group was deleted".to_owned(),
            _ => return Ok(()),
        };
        Err(Reason::new(ApiErrorKind::Conflict, cause))
    }

    /// Returns the node on whose behalf a submitted action is applied or queued.
    pub(super) fn route(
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
        let queued = || self.index.group_intents.get(&self.group_of_action(action)?).next();
        let owner = self.node_of(action).or_else(|| queued().map(|id| self.intents[id].node));
        let wanted = match action {
            // A path has a meaning only on one node.
            Action::AddDevice(_) | Action::CreateVolume(NewVolume { backing: Backing::Image { .. }, .. }) => {
                Some(placement.node.unwrap_or(proposer))
            }
            Action::CreateVolume(_) => placement.node,
            _ => None,
        };
        wanted.map_or(Ok(()), |node| self.check_member(node))?;
        if let Action::CreateVolume(new) = action
            && let Some(plan) = self.plan_group(new, proposer, wanted, placement)?
        {
            return Ok(plan.replica_nodes[0]);
        }
        match (owner, wanted, action) {
            (Some(owner), Some(wanted), _) if owner != wanted => {
                let (owner, wanted) = (self.node_name(owner), self.node_name(wanted));
                let cause = format!("its group is on node {owner}, not on node {wanted}");
                Err(Reason::new(ApiErrorKind::Conflict, cause)
                    .hint(format!("choose another group, or specify --node {owner}")))
            }
            (Some(node), ..) | (None, Some(node), _) => Ok(node),
            (None, None, Action::CreateVolume(new)) => self.place(new, proposer, placement),
            (None, None, _) => Ok(proposer),
        }
    }

    /// Returns true if `new` creates a group, and `node` is a suitable owner of it: it has a lease, enough devices
    /// and a failure domain, and is neither full, draining nor in maintenance.
    pub fn is_suitable_owner(&self, node: &Node, new: &NewVolume) -> bool {
        let (id, group) = (node.node_id, new.name.group());
        let devices = self.devices_of(id).filter(|device| device.state == DeviceState::Active).count();
        let fits_domain = new.failure_domain.as_ref().is_none_or(|domain| match domain.is_device() {
            true => devices >= devices_needed(new),
            false => domain.of(node).is_some(),
        });
        let creates_group =
            new.backing.is_log() && !self.groups.contains_key(&group) && !self.has_intents(&group);
        creates_group
            && devices > 0
            && fits_domain
            && self.can_create(id, new)
            && self.incarnation_of(id).is_some()
            && !self.is_avoided(id)
    }

    /// Chooses the owner of a new group that is not shared, among the reachable storage nodes: one with enough
    /// devices, then one that is not avoided, then the proposer, then the lowest provisioned share of its capacity, then the fewest volumes,
    /// then the lowest id.
    fn place(&self, new: &NewVolume, proposer: NodeId, placement: &Placement) -> Result<NodeId, Reason> {
        let rank = |&node: &NodeId| {
            let Load { volumes, log_bytes } = self.load_of(node);
            if !new.backing.is_log() {
                return (Reverse(0), self.is_leaving(node), node != proposer, 0, volumes, node);
            }
            let active = self.devices_of(node).filter(|device| device.state == DeviceState::Active);
            let (devices, capacity_bytes) = active
                .fold((0, 0), |(count, bytes), device| (count + 1, bytes + u128::from(device.size_bytes)));
            // If no node has enough devices, the one with the most yields the most helpful error.
            let usable = usize::min(devices, devices_needed(new));
            (
                Reverse(usable),
                self.is_avoided(node),
                node != proposer,
                (log_bytes << 32) / u128::max(capacity_bytes, 1),
                volumes,
                node,
            )
        };
        let candidates = placement.reachable.iter().copied().chain([proposer]);
        candidates
            .filter(|node| self.is_storage_node(*node) && !self.is_removed(*node))
            .min_by_key(|node| (!self.can_create(*node, new), rank(node)))
            .ok_or_else(|| {
                Reason::new(ApiErrorKind::Unavailable, "no node with the storage role is reachable")
                    .hint("run `ashlar node list` to see the state of the nodes")
            })
    }

    /// Includes the volumes that `node` has yet to create, so that concurrent requests are spread too.
    fn load_of(&self, node: NodeId) -> Load {
        let usage = self.usage_of(node);
        let mut load = Load { volumes: usage.volumes, log_bytes: usage.log_bytes };
        for id in self.index.node_intents.get(&node) {
            if let Action::CreateVolume(new) = &self.intents[id].action {
                load.volumes += 1;
                load.log_bytes += u128::from(new.size_bytes.filter(|_| new.backing.is_log()).unwrap_or(0));
            }
        }
        load
    }
}

/// Returns the number of devices that the group of `new` needs if it is not shared.
fn devices_needed(new: &NewVolume) -> usize {
    new.erasure_code.map(|code| code.shards()).or(new.replicas).unwrap_or(1).into()
}

struct Load {
    volumes: usize,
    log_bytes: u128,
}
