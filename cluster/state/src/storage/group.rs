//! Volume groups: their identity, their policy, and the rules for both.

use std::collections::BTreeSet;

use ashlar_env::stripes::{PARTS_MAX, STRIPE_BYTES};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::snapshot::Snapshot;
use crate::machine::apply::{Outcome, not_found};
use crate::model::VolumeId;
use crate::names::object::{Name, VolumeName};
use crate::{ApiErrorKind, Backing, Event, Map, NewVolume, NodeId, Reason, State, Volume};

/// Identifies a group in the storage engine. Unchanged by a rename, and never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GroupId(pub u64);

impl GroupId {
    /// Derives a group id from the group's first volume: 64 bits of a UUID computed from `volume`.
    pub(crate) fn from_first_volume(volume: VolumeId) -> Self {
        // A fixed random namespace that separates these ids from others derived from a volume's UUID.
        const NAMESPACE: Uuid = Uuid::from_u128(0x6b1f_93d6_0c52_4ed4_9a35_c1f6_5c3b_7a10);
        GroupId(Uuid::new_v5(&NAMESPACE, volume.0.as_bytes()).as_u64_pair().1)
    }
}

/// How the blocks of a group are compressed.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Default,
    Serialize,
    Deserialize,
    utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Compression {
    /// No compression.
    #[default]
    None,
    /// LZ4 per block, used if it saves at least 12.5 %.
    Lz4,
    /// zstd per block, under the same rule. 12.5 to 20 % smaller than LZ4, at 2x the CPU cost and with more
    /// expensive reads.
    Zstd,
}

impl Compression {
    /// All variants.
    pub const ALL: [Self; 3] = [Self::None, Self::Lz4, Self::Zstd];

    /// Returns the name used on the command line and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Compression::None => "none",
            Compression::Lz4 => "lz4",
            Compression::Zstd => "zstd",
        }
    }
}

/// Storage policy of a group. Changes apply to future writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// How blocks are compressed.
    #[serde(default)]
    pub compression: Compression,
    /// Number of replicas, 1 to [`REPLICAS_MAX`]. Fixed when the group is created.
    #[serde(rename = "copies", default = "one", skip_serializing_if = "is_one")]
    pub replicas: u8,
    /// Number of reactors that log-structured volumes are striped over, 1 to [`LANES_MAX`]. Fixed when the
    /// group is created.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub lanes: u8,
}

/// Maximum replica count of a group.
pub const REPLICAS_MAX: u8 = 3;
/// Maximum number of lanes in a group.
pub const LANES_MAX: u8 = PARTS_MAX as u8;

/// The epoch of a new group.
pub(crate) const FIRST_EPOCH: u64 = 1;

fn first_epoch() -> u64 {
    FIRST_EPOCH
}

fn one() -> u8 {
    1
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_one(number: &u8) -> bool {
    *number == 1
}

impl Default for Policy {
    fn default() -> Self {
        Self { compression: Compression::default(), replicas: 1, lanes: 1 }
    }
}

/// A volume group. It is created with its first volume and deleted with its last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Group {
    /// The id of the group in the storage engine.
    #[serde(default = "placeholder_id")]
    pub id: GroupId,
    /// Its cluster-wide number, from 1. ALUA target port groups derive from it, and it is the preferred ANA
    /// group id in each target: see [`Target::ana_group_id`](crate::Target::ana_group_id).
    pub ana_group_id: u32,
    /// The node that serves its volumes.
    #[serde(default = "NodeId::first")]
    pub owner: NodeId,
    /// Identifies the owner's tenure, from 1. Reports from another epoch are refused.
    #[serde(default = "first_epoch")]
    pub epoch: u64,
    /// The nodes that may store its data, including the owner.
    #[serde(default = "NodeId::only_first")]
    pub nodes: BTreeSet<NodeId>,
    /// Storage policy.
    #[serde(default)]
    pub policy: Policy,
    /// Snapshots by the sequence number that the engine assigned. Later snapshots have larger numbers.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    pub snapshots: Map<u64, Snapshot>,
    /// The numbers of its lanes that were never written. They take no space and read as zeros. Every other
    /// lane has data on the devices, and is unavailable if that cannot be reached.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unwritten_lanes: BTreeSet<u8>,
}

impl Group {
    /// Returns the engine's ids for the group's lanes. The engine treats each lane as a separate
    /// single-writer group. The first lane has the group's own id.
    pub fn lanes(&self) -> impl Iterator<Item = GroupId> + use<> {
        let first = self.id.0;
        (0..u64::from(self.policy.lanes)).map(move |lane| GroupId(first + lane))
    }
}

/// Returns the placeholder id for groups in version 1 states. The upgrade assigns real ids.
fn placeholder_id() -> GroupId {
    GroupId(0)
}

impl State {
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

    /// Returns the groups that the local node owns, ordered by name.
    pub fn local_groups(&self) -> impl Iterator<Item = (&Name, &Group)> {
        self.index.groups.get(&self.local_node()).map(|name| (name, &self.groups[name]))
    }

    /// Returns the groups that have data on the local node's devices, ordered by name.
    pub fn log_groups(&self) -> impl Iterator<Item = (&Name, &Group)> {
        self.index.log_groups.get(&self.local_node()).map(|name| (name, &self.groups[name]))
    }

    /// Returns true if `group` exists and has a log-structured volume.
    pub fn has_log_volume(&self, group: &Name) -> bool {
        self.groups.get(group).is_some_and(|group| self.index.log_volume_counts.contains_key(&group.id))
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

    pub(crate) fn set_group_policy(&mut self, name: &Name, compression: Option<Compression>) -> Outcome {
        let before = self.find_group(name)?.policy;
        let policy = Policy { compression: compression.unwrap_or(before.compression), ..before };
        if policy == before {
            return Ok(Vec::new());
        }
        if !self.has_log_volume(name) {
            return Err(no_log_volume(name));
        }
        self.groups.get_mut(name).expect("found above").policy = policy;
        Ok(vec![Event::GroupPolicyChanged { group: name.clone() }])
    }

    /// Checks that a new volume's options are compatible with its group's policy.
    pub(crate) fn check_policy(&self, new: &NewVolume) -> Result<(), Reason> {
        self.check_replicas(new)?;
        self.check_lanes(new)?;
        let Some(compression) = new.compression else { return Ok(()) };
        if !new.backing.is_log() {
            return Err(Reason::new(ApiErrorKind::Invalid, "only log-structured volumes can be compressed")
                .hint("omit --compress"));
        }
        let name = new.name.group();
        match self.groups.get(&name) {
            Some(group) if group.policy.compression != compression => Err(Reason::new(
                ApiErrorKind::Conflict,
                format!(
                    "group {name} already exists, and its compression is {}",
                    group.policy.compression.as_str()
                ),
            )
            .hint(format!("change it with `ashlar group set {name} --compress {}`", compression.as_str()))),
            _ => Ok(()),
        }
    }

    /// Checks that a new volume's group has, or can be created with, the requested replica count.
    fn check_replicas(&self, new: &NewVolume) -> Result<(), Reason> {
        let Some(replicas) = new.replicas else { return Ok(()) };
        if !new.backing.is_log() {
            return Err(Reason::new(ApiErrorKind::Invalid, "only log-structured volumes can be replicated")
                .hint("omit --replicas"));
        }
        if !(1..=REPLICAS_MAX).contains(&replicas) {
            let cause = format!("the replica count must be 1 to {REPLICAS_MAX}, not {replicas}");
            return Err(Reason::new(ApiErrorKind::Invalid, cause));
        }
        let name = new.name.group();
        let existing = self.groups.get(&name).map(|group| group.policy.replicas);
        if let Some(existing) = existing.filter(|existing| *existing != replicas) {
            return Err(Reason::new(
                ApiErrorKind::Conflict,
                format!("group {name} has a replica count of {existing}, which cannot be changed"),
            )
            .hint("omit --replicas, or choose another group"));
        }
        let devices = self.active_devices().count();
        if existing.is_none() && devices < usize::from(replicas) {
            return Err(Reason::new(
                ApiErrorKind::Conflict,
                format!(
                    "each replica needs its own active device: {replicas} requested, {devices} available"
                ),
            )
            .hint("add devices with `ashlar device add PATH`, or request fewer replicas"));
        }
        Ok(())
    }

    /// Checks that a new volume's group has, or can be created with, the requested lane count, and that the
    /// volume spans every lane.
    fn check_lanes(&self, new: &NewVolume) -> Result<(), Reason> {
        let name = new.name.group();
        let existing = self.groups.get(&name).map(|group| group.policy.lanes);
        if let Some(lanes) = new.lanes {
            if !new.backing.is_log() {
                return Err(Reason::new(
                    ApiErrorKind::Invalid,
                    "only log-structured volumes can be striped over lanes",
                )
                .hint("omit --lanes"));
            }
            if !(1..=LANES_MAX).contains(&lanes) {
                let cause = format!("the lane count must be 1 to {LANES_MAX}, not {lanes}");
                return Err(Reason::new(ApiErrorKind::Invalid, cause));
            }
            if let Some(existing) = existing.filter(|existing| *existing != lanes) {
                let cause = format!("group {name} has a lane count of {existing}, which cannot be changed");
                return Err(
                    Reason::new(ApiErrorKind::Conflict, cause).hint("omit --lanes, or choose another group")
                );
            }
        }
        let lanes = existing.or(new.lanes).unwrap_or(1);
        check_stripes(&new.backing, new.size_bytes.unwrap_or(0), lanes)
    }

    /// Creates the group of the new volume `first` on the local node unless it exists. With `lazy`, its lanes start unwritten.
    pub(crate) fn join_group(&mut self, name: Name, first: VolumeId, policy: Policy, lazy: bool) {
        if self.groups.contains_key(&name) {
            return;
        }
        let group = Group {
            id: self.free_group_id(first),
            ana_group_id: self.index.group_numbers.lowest_free(),
            owner: self.local_node(),
            epoch: FIRST_EPOCH,
            nodes: [self.local_node()].into(),
            policy,
            snapshots: Map::default(),
            unwritten_lanes: (0..policy.lanes).filter(|_| lazy).collect(),
        };
        self.insert_group(name, group);
    }

    /// Returns an unused id for a group whose first volume is `first`. Never returns 0, which means no id.
    pub(crate) fn free_group_id(&self, first: VolumeId) -> GroupId {
        let mut id = GroupId::from_first_volume(first);
        let apart = u64::from(LANES_MAX);
        // A group's lanes use the ids that follow its own.
        let is_taken = |id: u64| {
            let (first, last) = (id.saturating_sub(apart - 1), id + (apart - 1));
            self.index.group_names.range(GroupId(first)..=GroupId(last)).next().is_some()
                || self.node_with_tombstone(first, last).is_some()
        };
        while id.0 == 0 || id.0 > u64::MAX - apart || is_taken(id.0) {
            id.0 = id.0.wrapping_add(apart);
        }
        id
    }

    /// Assigns an id to every group of a version 1 state. The caller must rebuild the indexes.
    pub(crate) fn assign_group_ids(&mut self) {
        let names: Vec<Name> = self.groups.keys().cloned().collect();
        for name in names {
            // A group without volumes violates an invariant, which the subsequent check reports.
            let first = self.volumes_of(&name).map(|volume| volume.id).min();
            if let Some(first) = first {
                let id = self.free_group_id(first);
                self.groups.get_mut(&name).expect("it was listed").id = id;
                self.index.group_names.insert(id, name);
            }
        }
    }

    /// Renames the group whose only volume is `volume`.
    pub(crate) fn rename_group(&mut self, from: &Name, to: &Name, volume: VolumeId) {
        let group = self.remove_group(from);
        self.insert_group(to.clone(), group);
        for target in self.index.attachments.get(&volume).cloned().unwrap_or_default().keys() {
            let target = self.target_mut(target);
            if let Some(ana) = target.ana.remove(from) {
                target.ana.insert(to.clone(), ana);
            }
        }
    }
}

/// Checks that a volume is large enough to have a stripe in every lane.
pub(crate) fn check_stripes(backing: &Backing, size_bytes: u64, lanes: u8) -> Result<(), Reason> {
    let min_bytes = STRIPE_BYTES * u64::from(lanes);
    if !backing.is_log() || lanes == 1 || size_bytes >= min_bytes {
        return Ok(());
    }
    let cause =
        format!("its group is striped over {lanes} lanes, so each volume needs at least {min_bytes} bytes");
    Err(Reason::new(ApiErrorKind::Invalid, cause).hint("choose a larger size or another group"))
}

/// Builds the error for an operation that requires a group with a log-structured volume.
fn no_log_volume(group: &Name) -> Reason {
    Reason::new(ApiErrorKind::Conflict, format!("group {group} has no log-structured volume"))
        .hint("a storage policy applies only to log-structured volumes; create one with `ashlar volume create NAME --size SIZE`")
}
