//! Which nodes store a group, and the records of a change of them.

use super::Catalog;
use super::index::Index;

use crate::devices::Devices;
use crate::error::{conflict, ensure, unavailable};
use crate::membership::Membership;
use crate::model::event::Outcome;
use crate::{ApiErrorKind, ErrorCode, Event, Group, GroupId, Name, Node, NodeId, Reason, StoreKind};

impl Catalog {
    /// Returns the groups that have a replica or shards on `node`, ordered by name.
    pub fn stored_groups_of(&self, node: NodeId) -> impl Iterator<Item = (&Name, &Group)> {
        self.index.stored_groups.get(&node).map(|name| (name, &self.groups[name]))
    }

    /// Returns the groups of [`Self::stored_groups_of`] from the id `first` on, ordered by id.
    pub(crate) fn stored_groups_from(
        &self,
        node: NodeId,
        first: GroupId,
    ) -> impl Iterator<Item = (&Name, &Group)> {
        let names = self.index.stored_group_ids.get_from(&node, first).map(|id| &self.index.group_names[id]);
        names.map(|name| (name, &self.groups[name]))
    }

    /// Returns the number of groups that have a replica or shards on `node`.
    pub fn stored_group_count(&self, node: NodeId) -> usize {
        self.index.stored_groups.count(&node)
    }

    /// Returns true if the chunks of `lane` belong on the devices of `node`.
    pub fn stores_lane(&self, node: NodeId, lane: GroupId) -> bool {
        self.group_of_lane(lane).is_some_and(|(_, group)| group.is_stored_on(node))
    }

    /// Returns the number of volumes that have data on the devices of `node`.
    pub(crate) fn stored_volumes(&self, node: NodeId) -> usize {
        let foreign = self.stored_groups_of(node).filter(|(_, group)| group.owner != node);
        let counts = foreign.filter_map(|(_, group)| self.index.log_volume_counts.get(&group.id));
        self.usage_of(node).log_volumes + counts.sum::<usize>()
    }

    /// Describes the data that would be lost with a device, for an error message.
    pub(crate) fn describe_data_at_risk(&self, node: NodeId) -> String {
        const LISTED_MAX: usize = 5;
        let single: Vec<_> = self.log_groups(node).filter(|(_, group)| group.policy.replicas == 1).collect();
        if single.is_empty() {
            return "its replicas may not have been rebuilt on other devices yet".to_owned();
        }
        let named: Vec<_> = single.iter().take(LISTED_MAX).map(|(name, _)| name.as_str()).collect();
        let more = match single.len().saturating_sub(LISTED_MAX) {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        format!("it has the only replica of data of these groups: {}{more}", named.join(", "))
    }

    /// Returns the groups whose replicas or shards are moving, ordered by name.
    pub fn moving_groups(&self) -> impl Iterator<Item = (&Name, &Group)> {
        self.index.moving_groups.iter().map(|name| (name, &self.groups[name]))
    }

    /// Returns the groups that have a [misplaced](crate::Store::misplaced) store, ordered by name.
    pub fn misplaced_groups(&self) -> impl Iterator<Item = (&Name, &Group)> {
        self.index.misplaced_groups.iter().map(|name| (name, &self.groups[name]))
    }

    /// Returns the layouts that have more than `bytes` in each store of their average copyset, the one with the most first.
    pub(crate) fn layouts_denser_than(&self, bytes: u64) -> impl Iterator<Item = (GroupId, StoreKind)> {
        let denser = self.index.by_density.iter().take_while(move |(density, ..)| density.0 > bytes);
        denser.map(|(_, id, kind)| (*id, *kind))
    }

    /// Returns the names of the groups whose owner is not the preferred one.
    pub(crate) fn displaced_groups(&self) -> impl Iterator<Item = &Name> {
        self.index.displaced_groups.iter()
    }

    /// Returns the group `name` if its nodes may change now.
    pub(crate) fn changeable_group(&self, membership: &Membership, name: &Name) -> Result<&Group, Reason> {
        let group = self.find_group(name)?;
        self.check_created(name)?;
        if group.is_unconfirmed {
            return Err(unavailable("its data has not been compared with the recovered control state yet"));
        }
        membership.check_live_owner(group)?;
        Ok(group)
    }

    /// Checks that the replicas of all groups keep their failure domains if `node` replaces its record.
    pub(crate) fn check_labels(&self, membership: &Membership, node: &Node) -> Result<(), Reason> {
        let record = |id: NodeId| if id == node.node_id { node } else { &membership.nodes()[&id] };
        for (name, group) in self.stored_groups_of(node.node_id) {
            let keeps_sites = || group.site_masks(record) == membership.site_masks(group);
            group
                .store_kinds()
                .try_for_each(|kind| group.check_domains(kind, record))
                .and_then(|()| ensure(keeps_sites(), || "its sites would change".into()))
                .map_err(|rule| {
                    let cause = format!("group {name} would lose its failure domains: {rule}");
                    Reason::new(ApiErrorKind::InUse, cause)
                        .hint(format!("first run `ashlar group set {name} --failure-domain node`"))
                })?;
        }
        Ok(())
    }

    /// Applies a `change` of its owner, nodes or replica counts to a group, and increments its epoch.
    pub(crate) fn advance_epoch(&mut self, name: &Name, change: impl FnOnce(&mut Group)) {
        self.reindex_group(name, |group| {
            let before = (group.id, group.epoch);
            change(group);
            // A change that was prepared in an earlier epoch would undo a later one, and reuse its number.
            assert_eq!((group.id, group.epoch), before, "the change of group {name} is outdated");
            group.epoch += 1;
        });
    }

    /// Sets the owner of a group and increments its epoch, at a fraction of the cost of [`Self::advance_epoch`].
    pub(crate) fn assign_owner(&mut self, name: &Name, owner: NodeId) {
        let volumes: Vec<_> = self.volumes_of(name).map(|volume| &self.volumes[&volume.id]).collect();
        let group = self.groups.get_mut(name).expect("the group exists");
        group.epoch += 1;
        if group.owner != owner {
            self.index.ownership(name, group, &volumes, false);
            group.owner = owner;
            self.index.ownership(name, group, &volumes, true);
        }
    }

    /// Sets the node that a group is pinned to, or that it follows. The planner moves the group.
    pub(crate) fn set_preference(
        &mut self,
        membership: &Membership,
        devices: &Devices,
        name: &Name,
        node: Option<NodeId>,
        field: fn(&mut Group) -> &mut Option<NodeId>,
    ) -> Outcome {
        let mut group = self.find_group(name)?.clone();
        if *field(&mut group) == node {
            return Ok(Vec::new());
        }
        if let Some(node) = node {
            if !group.admits(node) {
                return Err(group.admits_only(name, membership.node_name(group.owner)));
            }
            membership.check_member(node)?;
            let record = &membership.nodes()[&node];
            if devices.capacity_bytes(node) == 0 {
                return Err(Reason::new(
                    ErrorCode::NotEnoughDevices,
                    format!("node {} has no device for log-structured volumes", record.name),
                ));
            }
            devices.check_suits(record, group.filter())?;
            if group.failure_domain.of(record).is_none() {
                return Err(conflict(format!("node {} has no label {}", record.name, group.failure_domain)));
            }
        }
        self.update_group(name, |group| *field(group) = node);
        Ok(vec![Event::GroupPreferenceChanged { group: name.clone() }])
    }

    /// Ends the pins to `node`, which owns no group, and the following of its hosts.
    pub(crate) fn forget_preferences(&mut self, node: NodeId) {
        let prefers = |group: &Group| [group.pinned, group.follows].contains(&Some(node));
        for name in
            self.displaced_groups().filter(|name| prefers(&self.groups[*name])).cloned().collect::<Vec<_>>()
        {
            self.update_group(&name, |group| {
                group.pinned.take_if(|it| *it == node);
                group.follows.take_if(|it| *it == node);
            });
        }
    }

    /// Gives the groups and replicas of node `from` to node `to`.
    pub(crate) fn reassign(&mut self, devices: &Devices, from: NodeId, to: NodeId) {
        let one = |node: NodeId| if node == from { to } else { node };
        self.groups = self.groups.map_values(|it| Group {
            owner: one(it.owner),
            layout: it.layout.with_nodes(|node| Some(one(node))).expect("every node has a translation"),
            shard_layout: it
                .shard_layout
                .with_nodes(|node| Some(one(node)))
                .expect("every node has a translation"),
            pinned: it.pinned.map(one),
            follows: it.follows.map(one),
            ..it
        });
        self.index = Index::build(&self.groups, &self.volumes, devices);
    }
}
