//! The groups that a recovered state lacks: their descriptions on the devices, and their return to the catalog.
//! `docs/design/disaster-recovery.md` has the design.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::State;
use crate::catalog::Catalog;
use crate::error::ensure;
use crate::history::FoundGroup;
use crate::membership::Membership;
use crate::model::cluster::description::VolumeDescription;
use crate::model::codec::to_json;
use crate::model::event::Outcome;
use crate::{
    ApiErrorKind, Backing, DESCRIPTION_BYTES_MAX, DedupRole, DescribedGroup, Group, GroupId, KeyId, Name,
    Node, NodeId, Reason, Severity, Volume,
};

/// The number of a group's volumes from which its description is chosen. It bounds the time that this takes.
const CANDIDATES_MAX: usize = 256;

/// The groups that can be listed now, and why the others cannot.
struct Listing {
    /// The catalog with those groups.
    catalog: Catalog,
    /// The members, with a record for each node that only a description names.
    membership: Membership,
    groups: BTreeSet<GroupId>,
    /// The groups in which a volume has got its parent, or has become a base.
    linked: BTreeSet<Name>,
    obstacles: BTreeMap<GroupId, String>,
}

impl State {
    /// Returns the description that the devices should store for `group`, unless it has no log-structured volume yet.
    pub fn describe_group(&self, name: &Name, group: &Group) -> Option<DescribedGroup> {
        let uuid = |node: NodeId| Some((node, self.membership.nodes().get(&node)?.id));
        let mut description = DescribedGroup {
            name: name.clone(),
            history: self.position().history,
            group: group.described_part(Some)?,
            nodes: group.nodes().map(uuid).collect::<Option<_>>()?,
            block_store: self.catalog.block_store_of(name).map(|(_, store)| store.id),
            volume_count: self.catalog.log_volume_count(group.id),
            volumes: Vec::new(),
        };
        let stored = self.catalog.volumes_of(name).take(CANDIDATES_MAX).filter(|it| it.failure.is_none());

        let mut length = to_json(&description).len();
        for volume in stored.map(|volume| self.describe_volume(volume)) {
            length += to_json(&volume).len() + ",".len();
            if length > DESCRIPTION_BYTES_MAX && !description.volumes.is_empty() {
                break;
            }
            description.volumes.push(volume);
        }
        (description.is_valid() && description.encode().len() <= DESCRIPTION_BYTES_MAX).then_some(description)
    }

    fn describe_volume(&self, volume: &Volume) -> VolumeDescription {
        VolumeDescription {
            id: volume.id,
            name: volume.name.as_str().split_once('/').map(|(_, name)| name.to_owned()),
            size_bytes: volume.size_bytes,
            block_size_bytes: volume.block_size_bytes,
            is_thick: volume.backing == Backing::Log { thick: true },
            read_only: volume.read_only,
            is_base: volume.is_base() || volume.is_found_base,
            parent: volume.parent.or(volume.awaited_parent),
        }
    }

    /// Records a `description` from the devices of the local node, unless a newer one of that group is known.
    pub(super) fn report_description(&mut self, description: &DescribedGroup) -> Result<(), Reason> {
        if !description.is_valid() {
            return Err(Reason::new(ApiErrorKind::Invalid, "the description of the group is invalid"));
        }
        let node = self.local_node();
        let Some(reporter) = self.membership.nodes().get(&node).map(|it| it.id) else { return Ok(()) };
        if !self.history.is_pool_unconfirmed(node)
            || self.catalog.group_of_lane(description.id()).is_some()
            || self.history.has_seen(description)
        {
            return Ok(());
        }
        // A rewrapped key, a deleted volume and the first write to a lane do not change the group's revision.
        let keys = self.master_keys.used();
        let rank = |it: &DescribedGroup| {
            let key = keys.iter().position(|key| Some(*key) == it.group.master_key());
            (it.group.revision, key, Reverse(it.volume_count), Reverse(it.group.unwritten_lanes.len()))
        };
        let known = self.history.found_groups().get(&description.id());
        let newest = known.map(|it| &it.description).filter(|it| rank(it) >= rank(description));
        let found = FoundGroup {
            description: newest.unwrap_or(description).clone(),
            reporters: known.iter().flat_map(|it| it.reporters.iter().copied()).chain([reporter]).collect(),
        };
        self.history.set_found(found);
        Ok(())
    }

    /// Returns true if a group that was found on the devices is not listed yet, or a found clone awaits its parent.
    pub fn has_found_objects(&self) -> bool {
        self.history.has_found_groups() || self.catalog.has_orphans()
    }

    /// Returns true if [`RecoveryAction::ListFoundGroups`](crate::RecoveryAction::ListFoundGroups) would change anything.
    pub fn can_list_found_groups(&self) -> bool {
        let Listing { groups, linked, .. } = self.plan_listing(0);
        !groups.is_empty() || !linked.is_empty()
    }

    /// Returns, for each node with lanes that belong to no group, why those cannot be listed now.
    pub fn obstacles_to_listing(&self) -> BTreeMap<NodeId, Vec<String>> {
        let obstacles = self.plan_listing(0).obstacles;
        let explain = |lane: &GroupId| {
            let mut earlier = self.history.found_groups().range(..=*lane).map(|(_, it)| &it.description);
            let Some(found) = earlier.next_back().filter(|it| it.group.lanes().any(|it| it == *lane)) else {
                return Some("some of the data has no description, or belongs to a deleted group".to_owned());
            };
            Some(format!("the former group {}: {}", found.name, obstacles.get(&found.id())?))
        };
        let of_node = |lanes: &BTreeSet<GroupId>| {
            lanes.iter().filter_map(explain).collect::<BTreeSet<_>>().into_iter().collect()
        };
        self.history.unlisted_lanes().iter().map(|(node, lanes)| (*node, of_node(lanes))).collect()
    }

    /// Returns true if the description of a group that the state has yet to list needs the master key `key`.
    #[must_use]
    pub fn has_found_group_under(&self, key: KeyId) -> bool {
        self.history.found_groups().values().any(|found| found.description.group.master_key() == Some(key))
    }

    /// Lists the found groups that have no obstacle, and puts them in doubt like all groups of a recovered state. Gives
    /// found clones their parents.
    pub(super) fn list_found_groups(&mut self, time_ms: u64) -> Outcome {
        let Listing { catalog, membership, groups, linked, .. } = self.plan_listing(time_ms);
        if groups.is_empty() && linked.is_empty() {
            return Ok(Vec::new());
        }
        (self.catalog, self.membership) = (catalog, membership);
        self.history.revise();
        let names: Vec<_> = groups.iter().map(|id| found_name(*id)).collect();
        let mut events = self.doubt_groups(names.clone(), time_ms);
        // The devices may have had other classes when a group was described.
        let equipped: BTreeSet<_> =
            self.devices.storage_nodes(&self.membership).map(|node| node.node_id).collect();
        let successor = |node, _| equipped.contains(&node).then_some(crate::DeviceClass::ANY);
        events.extend(self.mark_groups(names.clone(), successor));
        for name in &names {
            let group = self.catalog.groups()[name].clone();
            let has_lost_data = |node: &NodeId| {
                let described = &self.history.found_groups()[&group.id].description.nodes;
                // Whatever joins in the place of an unknown node has none of its devices.
                let is_unknown = |it: &Node| !described.values().any(|uuid| *uuid == it.id);
                self.membership
                    .nodes()
                    .get(node)
                    .is_some_and(|it| is_unknown(it) || self.history.has_lost_data(it.id))
            };
            let lossy = group.nodes().filter(has_lost_data);
            let lost = lossy.fold(0, |mask, node| mask | group.layout.stores_on(node));
            self.lanes.lose_replicas(&group, lost);
            let former = self.history.found_groups()[&group.id].description.name.clone();
            self.history.list_found(&group);
            let message = format!("the devices had the former group {former}, which is now listed as {name}");
            self.log(Severity::Warning, "lost_found", message, time_ms);
        }
        // An owner opens a base in another way than other volumes, and a clone with its parent.
        let sources: Vec<_> = linked.into_iter().filter(|it| !names.contains(it)).collect();
        events.extend(self.reopen_groups(&sources, "a clone of its group was found"));
        self.check()
            .map_err(|cause| Reason::new(ApiErrorKind::Invalid, format!("they are unusable: {cause}")))?;
        Ok(events)
    }

    /// Returns the largest set of found groups that have all that they depend on.
    fn plan_listing(&self, time_ms: u64) -> Listing {
        let mut obstacles = BTreeMap::new();
        loop {
            let mut catalog = self.catalog.clone();
            let mut membership = self.membership.clone();
            let mut inserted = Vec::new();
            for (id, found) in self.history.found_groups() {
                if obstacles.contains_key(id) {
                    continue;
                }
                let mut extended = membership.clone();
                let placed = self.place_found(&mut extended, found);
                match placed
                    .and_then(|group| catalog.insert_found(&extended, found_name(*id), group, found, time_ms))
                {
                    Ok(()) => {
                        membership = extended;
                        inserted.push(&found.description);
                    }
                    Err(obstacle) => drop(obstacles.insert(*id, obstacle)),
                }
            }
            let lacking =
                inserted.iter().filter_map(|it| Some((it.id(), check_block_store(&catalog, it).err()?)));
            let lacking: Vec<_> = lacking.collect();
            if lacking.is_empty() {
                let linked = catalog.link_parents(|base| !self.exports.attachments(base).is_empty());
                let groups = inserted.iter().map(|it| it.id()).collect();
                return Listing { catalog, membership, groups, linked, obstacles };
            }
            obstacles.extend(lacking);
        }
    }

    /// Returns the record of a `found` group, with the present ids of its nodes. Adds a former node to `membership` for
    /// each node of the group that the state does not know.
    fn place_found(&self, membership: &mut Membership, found: &FoundGroup) -> Result<Group, String> {
        let description = &found.description;
        // A node that has yet to join is one that the operator has resumed the cluster without.
        if let Some(node) = self.history.unconfirmed_pools().find(|node| !membership.is_removed(*node)) {
            let node = membership.node_name(node);
            return Err(format!(
                "node {node} has yet to examine all its devices, which may describe it better"
            ));
        }
        let known =
            |uuid: &Uuid| self.membership.nodes().values().find(|it| it.id == *uuid).map(|it| it.node_id);
        ensure(description.nodes.values().any(|uuid| known(uuid).is_some()), || {
            "it is stored on nodes that the cluster does not know".to_owned()
        })?;
        let mut ids = BTreeMap::new();
        for node in description.group.nodes() {
            let uuid = description.nodes.get(&node).ok_or("its description lacks the UUID of a node")?;
            let id = known(uuid).map_or_else(|| membership.add_unknown_node(*uuid), Ok);
            ids.insert(node, id.map_err(|reason| reason.cause)?);
        }
        let group =
            description.group.described_part(|node| ids.get(&node).copied()).expect("each node has an id");
        // Suppose that node D has just replaced node C, and that only D and B have the last writes. The description on
        // node A may still name C. A former node of the group, in contrast, has an older description of its own.
        for (node, lanes) in self.history.unlisted_lanes() {
            let is_known = group.is_stored_on(*node)
                || membership.nodes().get(node).is_some_and(|it| found.reporters.contains(&it.id));
            ensure(is_known || !group.lanes().any(|lane| lanes.contains(&lane)), || {
                format!(
                    "node {} has data of it, but no description names that node",
                    membership.node_name(*node)
                )
            })?;
        }
        if let Some(key) = group.master_key().filter(|key| !self.master_keys.used().contains(key)) {
            return Err(format!("it needs master key {key}; run `ashlar master-key rotate --to {key}`"));
        }
        let is_pending = self.tombstones.node_with_tombstone(group.id.0, group.id.0).is_some()
            || self.intents.has_any(&found_name(group.id));
        ensure(!is_pending, || "another group with its id or name is being changed".to_owned())?;
        Ok(group)
    }
}

/// Checks that `catalog` has the block store to which the group of `description` may refer.
fn check_block_store(catalog: &Catalog, description: &DescribedGroup) -> Result<(), String> {
    let (Some(DedupRole::Participant(domain)), Some(id)) =
        (&description.group.dedup, description.block_store)
    else {
        return Ok(());
    };
    ensure(catalog.block_store(domain).is_some_and(|(_, store)| store.id == id), || {
        format!("its block store in dedup domain {domain} is not listed")
    })
}

/// Returns the name of a found group. The former name could give the data to another project that has its name now.
fn found_name(id: GroupId) -> Name {
    Name::parse(&format!("lost-found-{:016x}", id.0)).expect("a valid name")
}
