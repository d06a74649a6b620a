//! Lookups, creation and renaming of groups.

use std::collections::{BTreeMap, BTreeSet};

use super::Catalog;
use crate::error::not_found;
use crate::model::event::Outcome;
use crate::model::storage::group::FIRST_EPOCH;
use crate::secret::value::{Secrets, erase};
use crate::tombstones::Tombstones;
use crate::{
    ApiErrorKind, Event, FailureDomain, Group, GroupId, GroupUsage, LANES_MAX, Labels, Map, Name, NewVolume,
    NodeId, Policy, Reason, Volume, VolumeId, VolumeName,
};

impl Catalog {
    /// Looks up a group by name. The error tells the operator how to find an existing one.
    pub fn find_group(&self, name: &Name) -> Result<&Group, Reason> {
        self.groups
            .get(name)
            .ok_or_else(|| not_found("group", name.as_str(), self.groups.keys().map(Name::as_str)))
    }

    /// Looks up a group by id, and returns it with its name.
    pub fn group_by_id(&self, id: GroupId) -> Option<(&Name, &Group)> {
        self.groups.get_key_value(self.index.group_names.get(&id)?)
    }

    /// Returns the group that has `lane` among its [`Group::lanes`], with its name.
    pub fn group_of_lane(&self, lane: GroupId) -> Option<(&Name, &Group)> {
        let (first, name) = self.index.group_names.range(..=lane).next_back()?;
        self.groups.get_key_value(name).filter(|(_, group)| lane.0 - first.0 < group.policy.lanes.into())
    }

    /// Returns the groups that `node` owns, ordered by name.
    pub fn groups_of(&self, node: NodeId) -> impl Iterator<Item = (&Name, &Group)> {
        self.index.groups.get(&node).map(|name| (name, &self.groups[name]))
    }

    /// Returns the number of groups that `node` owns.
    pub(crate) fn owned_count(&self, node: NodeId) -> usize {
        self.index.groups.count(&node)
    }

    /// Returns the groups of `node` that have a log-structured volume, ordered by name.
    pub fn log_groups(&self, node: NodeId) -> impl Iterator<Item = (&Name, &Group)> {
        self.index.log_groups.get(&node).map(|name| (name, &self.groups[name]))
    }

    /// Returns the nodes that own a group with a log-structured volume.
    pub(crate) fn log_owners(&self) -> impl Iterator<Item = NodeId> {
        self.index.log_groups.keys().copied()
    }

    /// Returns true if `group` exists and has a log-structured volume.
    pub fn has_log_volume(&self, group: &Name) -> bool {
        self.groups.get(group).is_some_and(|group| self.index.log_volume_counts.contains_key(&group.id))
    }

    /// Returns the number of log-structured volumes of the group `id`.
    pub(crate) fn log_volume_count(&self, id: GroupId) -> usize {
        self.index.log_volume_counts.get(&id).copied().unwrap_or(0)
    }

    /// Returns the volumes of a group: first the one named like the group, then the others ordered by name.
    ///
    /// A group's names are not contiguous in the map (`db`, `db-2`, `db/x`), so this takes two lookups.
    pub fn volumes_of<'a>(&'a self, group: &'a Name) -> impl Iterator<Item = &'a Volume> {
        let ungrouped = VolumeName::parse(group.as_str()).expect("a name is a volume name");
        let first = VolumeName::parse(&format!("{group}/0")).expect("a group and a name");
        let in_group = |(name, _): &(&VolumeName, &VolumeId)| {
            name.as_str().strip_prefix(group.as_str()).is_some_and(|rest| rest.starts_with('/'))
        };
        let inside = self.index.volume_names.range(first..).take_while(in_group).map(|(_, id)| id);
        self.index.volume_names.get(&ungrouped).into_iter().chain(inside).map(|id| &self.volumes[id])
    }

    /// Checks that a group has its first log-structured volume.
    pub(crate) fn check_created(&self, name: &Name) -> Result<(), Reason> {
        if self.has_log_volume(name) {
            return Ok(());
        }
        if self.groups.get(name).is_some_and(|group| !group.has_lanes()) {
            return Err(Reason::new(ApiErrorKind::Conflict, format!("group {name} has no log-structured volume"))
                .hint("a storage policy applies only to log-structured volumes; create one with `ashlar volume create NAME --size SIZE`"));
        }
        Err(Reason::new(ApiErrorKind::Unavailable, format!("group {name} is still being created"))
            .hint("retry"))
    }

    /// Returns a group on `node`, without replicas, for the new volume `first`.
    pub(crate) fn new_group(
        &self,
        tombstones: &Tombstones,
        node: NodeId,
        first: &NewVolume,
        policy: Policy,
    ) -> Group {
        Group {
            id: self.free_group_id(tombstones, first.id),
            ana_group_id: self.index.group_numbers.lowest_free(),
            owner: node,
            epoch: FIRST_EPOCH,
            failure_domain: FailureDomain::Device,
            class: first.class.unwrap_or(crate::DeviceClass::FLASH),
            node_selector: first.node_selector.clone(),
            layout: crate::Layout::default(),
            shard_layout: Default::default(),

            pinned: None,
            follows: None,
            usage: GroupUsage::default(),
            policy,
            labels: first.labels.clone(),
            is_protected: false,
            dedup: None,
            data_key: first.data_key.clone(),
            snapshots: Map::default(),
            schedule: None,
            unwritten_lanes: BTreeSet::new(),
            is_unconfirmed: false,
            is_salvaged: false,
            is_rolled_back: false,
            revision: 0,
        }
    }

    /// Returns an unused id for a group whose first volume is `first`. Never returns 0, which means no id.
    pub(crate) fn free_group_id(&self, tombstones: &Tombstones, first: VolumeId) -> GroupId {
        let mut id = GroupId::from_first_volume(first);
        let apart = u64::from(LANES_MAX);
        // A group's lanes use the ids that follow its own.
        let is_taken = |id: u64| {
            let first = id.saturating_sub(apart - 1);
            let last = id + (apart - 1);
            self.index.group_names.range(GroupId(first)..=GroupId(last)).next().is_some()
                || tombstones.node_with_tombstone(first, last).is_some()
        };
        while id.0 == 0 || id.0 > u64::MAX - apart || is_taken(id.0) {
            id.0 = id.0.wrapping_add(apart);
        }
        id
    }

    /// Gives a group and its volumes the unused name `to`.
    pub(crate) fn rename_group(&mut self, from: &Name, to: &Name) {
        let ids: Vec<_> = self.volumes_of(from).map(|volume| volume.id).collect();
        let volumes: Vec<_> = ids.into_iter().map(|id| self.remove_volume(id)).collect();
        let group = self.remove_group(from);
        self.insert_group(to.clone(), group);
        for volume in volumes {
            let name = format!("{to}{}", &volume.name.as_str()[from.as_str().len()..]);
            self.insert_volume(Volume {
                name: VolumeName::parse(&name).expect("both parts are valid"),
                ..volume
            });
        }
    }

    /// Changes the policy of a group in a way that needs no new epoch.
    pub(crate) fn set_policy(&mut self, name: &Name, policy: Policy) {
        self.reindex_group(name, |group| {
            assert_eq!((group.policy.replicas, group.policy.lanes), (policy.replicas, policy.lanes));
            group.policy = policy;
        });
    }

    /// Sets labels of a group, or removes them where the value is `None`.
    pub(crate) fn change_labels(
        &mut self,
        name: &Name,
        changes: &BTreeMap<String, Option<String>>,
    ) -> Outcome {
        let changes = changes.iter().map(|(key, value)| (key.as_str(), value.as_deref()));
        let labels = self.find_group(name)?.labels.changed(changes);
        let labels = labels.map_err(|error| Reason::new(ApiErrorKind::Invalid, error.to_string()))?;
        Ok(self.set_labels(name, labels).into_iter().collect())
    }

    /// Replaces the labels of a group, if it exists.
    pub(crate) fn set_labels(&mut self, name: &Name, labels: Labels) -> Option<Event> {
        self.groups.get(name).filter(|group| group.labels != labels)?;
        self.update_group(name, |group| group.labels = labels);
        Some(Event::GroupLabelsChanged { group: name.clone() })
    }

    /// Returns the labels that the group of `new` has with that volume.
    pub(crate) fn labels_with(&self, new: &NewVolume) -> Result<Labels, Reason> {
        let name = new.name.group();
        let Some(Group { labels, .. }) = self.groups.get(&name) else { return Ok(new.labels.clone()) };
        for (key, value) in new.labels.iter() {
            if let Some(own) = labels.get(key).filter(|own| *own != value) {
                return Err(Reason::new(
                    ApiErrorKind::Conflict,
                    format!("group {name} has the label {key}={own}"),
                )
                .hint("omit the label, or change it with `ashlar group label`"));
            }
        }
        let merged = labels.changed(new.labels.iter().map(|(key, value)| (key, Some(value))));
        merged.map_err(|error| Reason::new(ApiErrorKind::Limit, error.to_string()))
    }

    /// Returns the secrets of the group `id`, if it exists.
    pub(crate) fn group_secrets(&mut self, id: GroupId) -> Option<Secrets<'_>> {
        let group = self.groups.get_mut(self.index.group_names.get(&id)?)?;
        Some(group.data_key.iter_mut().map(erase).collect())
    }

    /// Records that `lane` has data on the devices. Returns false if that was known.
    pub(crate) fn mark_written(&mut self, lane: GroupId) -> bool {
        let found = self.group_of_lane(lane).map(|(name, of)| (name.clone(), lane.0 - of.id.0));
        found.is_some_and(|(name, number)| {
            let lanes = &mut self.groups.get_mut(&name).expect("found above").unwritten_lanes;
            u8::try_from(number).is_ok_and(|number| lanes.remove(&number))
        })
    }
}
