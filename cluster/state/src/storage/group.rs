//! Volume groups: their identity, their policy, and the rules for both.

use std::collections::BTreeSet;

use ashlar_env::stripes::{PARTS_MAX, STRIPE_BYTES};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::dedup::DedupRole;
use super::snapshot::Snapshot;
use crate::machine::apply::{Outcome, not_found};
use crate::model::VolumeId;
use crate::names::object::{Name, VolumeName};
use crate::shared::usage::is_default;
use crate::{
    ApiErrorKind, Backing, DataKey, ErasureCode, Event, FailureDomain, GroupUsage, Map, Member, NewVolume,
    NodeId, Reason, Schedule, Secret, State, Volume,
};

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
    pub compression: Compression,
    /// Number of replicas, 1 to [`REPLICAS_MAX`].
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub replicas: u8,
    /// Writes wait while fewer replicas than this accept them. From 1 to `replicas`.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub min_replicas: u8,
    /// True if writes need a second replica whenever a node can take one, although `min_replicas` is 1. That is the
    /// default of a shared group with 2 replicas.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub avoids_single_copy: bool,
    /// Number of reactors that log-structured volumes are striped over, 1 to [`LANES_MAX`]. Fixed when the
    /// group is created.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub lanes: u8,
    /// The erasure code of data that is no longer recent. `replicas` then applies to the log and the metadata, and is
    /// [`ErasureCode::replicas`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub erasure_code: Option<ErasureCode>,
}

impl Policy {
    /// Returns the number of failure domains that the group needs for full redundancy.
    pub fn width(&self) -> u8 {
        self.erasure_code.map_or(self.replicas, ErasureCode::shards)
    }

    /// Returns the number of failure domains that the group can lose without losing data.
    pub fn tolerated_failures(&self) -> u8 {
        self.erasure_code.map_or(self.replicas.saturating_sub(1), ErasureCode::parity)
    }

    /// Returns the number of replicas that writes need while there are enough nodes.
    pub fn usual_min_replicas(&self) -> u8 {
        self.min_replicas.max(1 + u8::from(self.avoids_single_copy))
    }
}

/// Maximum replica count of a group.
pub const REPLICAS_MAX: u8 = 4;
/// Replica count of a new shared group, if there are enough failure domains.
pub(crate) const REPLICAS_DEFAULT: u8 = 3;
/// Maximum number of lanes in a group.
pub const LANES_MAX: u8 = PARTS_MAX as u8;

/// The epoch of a new group.
pub(crate) const FIRST_EPOCH: u64 = 1;

fn one() -> u8 {
    1
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_one(number: &u8) -> bool {
    *number == 1
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            compression: Compression::default(),
            replicas: 1,
            min_replicas: 1,
            avoids_single_copy: false,
            lanes: 1,
            erasure_code: None,
        }
    }
}

/// Returns the default of [`Policy::min_replicas`].
pub(crate) fn default_min_replicas(domain: &FailureDomain, replicas: u8) -> u8 {
    if replicas >= 3 && !domain.is_device() { 2 } else { 1 }
}

/// Returns [`Policy::avoids_single_copy`] for a group whose minimum is the default.
pub(crate) fn avoids_single_copy(domain: &FailureDomain, replicas: u8) -> bool {
    replicas == 2 && !domain.is_device()
}

/// Checks the ranges of [`Policy::replicas`] and [`Policy::min_replicas`].
pub(crate) fn check_replica_counts(replicas: u8, min_replicas: u8) -> Result<(), Reason> {
    let cause = if !(1..=REPLICAS_MAX).contains(&replicas) {
        format!("the replica count must be 1 to {REPLICAS_MAX}, not {replicas}")
    } else if !(1..=replicas).contains(&min_replicas) {
        format!("the minimum replica count must be 1 to {replicas}, not {min_replicas}")
    } else {
        return Ok(());
    };
    Err(Reason::new(ApiErrorKind::Invalid, cause))
}

/// A volume group. It is created with its first volume and deleted with its last. A shared group already
/// exists while the creation of its first volume is an intent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Group {
    /// The id of the group in the storage engine.
    pub id: GroupId,
    /// Its cluster-wide number, from 1. ALUA target port groups derive from it, and it is the preferred ANA
    /// group id in each target: see [`Target::ana_group_id`](crate::Target::ana_group_id).
    pub ana_group_id: u32,
    /// The node that serves its volumes.
    pub owner: NodeId,
    /// Identifies one period of ownership, from 1. Reports from another epoch are refused.
    pub epoch: u64,
    /// The unit of failure that no two replicas have in common.
    #[serde(default, skip_serializing_if = "FailureDomain::is_device")]
    pub failure_domain: FailureDomain,
    /// The primary of each replica index, including the owner. Empty unless the group is shared.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replica_nodes: Vec<NodeId>,
    /// The further nodes that store its chunks; at most [`MEMBERS_MAX`](crate::MEMBERS_MAX).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<Member>,
    /// The home of each shard index. Empty unless the group is shared and erasure-coded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shard_nodes: Vec<NodeId>,
    /// The former homes, whose shards have yet to be moved or converted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub draining_shards: Vec<Member>,
    /// The node that an operator wants to own it. It may have left the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned: Option<NodeId>,
    /// The node at which the I/O of its host arrives. It may have left the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follows: Option<NodeId>,
    /// Its last reported usage.
    #[serde(default, skip_serializing_if = "is_default")]
    pub usage: GroupUsage,
    /// Storage policy.
    pub policy: Policy,
    /// Its part in a dedup domain. It never changes once it is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dedup: Option<DedupRole>,
    /// The key of its data, if it is encrypted. Only its wrapping ever changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_key: Option<Secret<DataKey>>,
    /// Snapshots by the sequence number that the engine assigned. Later snapshots have larger numbers.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    pub snapshots: Map<u64, Snapshot>,
    /// Its snapshot schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Box<Schedule>>,
    /// The numbers of its lanes that were never written. They take no space and read as zeros. Every other
    /// lane has data on the devices, and is unavailable if that cannot be reached.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unwritten_lanes: BTreeSet<u8>,
    /// True from the recovery of a lost quorum until an owner has found nothing in its lanes that the state
    /// does not list.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_unconfirmed: bool,
}

impl Group {
    /// Returns true if the group's replicas are assigned to nodes, any of which can become its owner.
    /// Otherwise they are on the devices of its owner, which never changes.
    pub fn is_shared(&self) -> bool {
        !self.failure_domain.is_device()
    }

    /// Returns the engine's ids for the group's lanes. The engine treats each lane as a separate
    /// single-writer group. The first lane has the group's own id.
    pub fn lanes(&self) -> impl Iterator<Item = GroupId> + use<> {
        let first = self.id.0;
        (0..u64::from(self.policy.lanes)).map(move |lane| GroupId(first + lane))
    }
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
        self.groups_of(self.local_node())
    }

    /// Returns the groups that `node` owns, ordered by name.
    pub fn groups_of(&self, node: NodeId) -> impl Iterator<Item = (&Name, &Group)> {
        self.index.groups.get(&node).map(|name| (name, &self.groups[name]))
    }

    /// Returns the local node's groups that have a log-structured volume, ordered by name.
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

    /// Checks that a new volume's options are compatible with its group's policy.
    pub(crate) fn check_policy(&self, new: &NewVolume) -> Result<(), Reason> {
        self.check_erasure_code(&new.name.group(), new)?;
        self.check_replicas(new)?;
        self.check_lanes(new)?;
        self.check_dedup_role(new)?;
        self.check_encryption(new)?;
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

    /// Checks that a new volume's group has, or can be created with, the requested replication.
    fn check_replicas(&self, new: &NewVolume) -> Result<(), Reason> {
        let name = new.name.group();
        let group = self.groups.get(&name);
        let is_requested = new.replicas.or(new.min_replicas).is_some() || new.failure_domain.is_some();
        if !new.backing.is_log() && is_requested {
            return Err(Reason::new(ApiErrorKind::Invalid, "only log-structured volumes can be replicated")
                .hint("omit --replicas, --min-replicas and --failure-domain"));
        }
        if !new.backing.is_log() && group.is_some_and(Group::is_shared) {
            let cause =
                format!("group {name} is replicated across nodes, which needs log-structured volumes");
            return Err(Reason::new(ApiErrorKind::Conflict, cause).hint("choose another group"));
        }
        let policy = group.map_or_else(Policy::default, |group| group.policy);
        let domain = group.map_or(&FailureDomain::Device, |group| &group.failure_domain);
        let replicas =
            new.replicas.or(new.erasure_code.map(|code| code.replicas(domain))).unwrap_or(policy.replicas);
        check_replica_counts(replicas, new.min_replicas.unwrap_or(1))?;
        let differs = |what: &str, value: &dyn std::fmt::Display, option: &str| {
            Err(Reason::new(ApiErrorKind::Conflict, format!("group {name} has {what} {value}")).hint(
                format!("omit --{option}, or choose another group; `ashlar group set` changes a group"),
            ))
        };
        if new.failure_domain.as_ref().is_some_and(|wanted| wanted != domain) {
            return differs("the failure domain", domain, "failure-domain");
        }
        if group.is_some() && replicas != policy.replicas {
            return differs("a replica count of", &policy.replicas, "replicas");
        }
        if new.min_replicas.is_some_and(|wanted| wanted != policy.min_replicas) {
            return match group {
                Some(_) => differs("a minimum replica count of", &policy.min_replicas, "min-replicas"),
                None => Err(Reason::new(
                    ApiErrorKind::Invalid,
                    "with the failure domain device, the minimum replica count is 1",
                )
                .hint("omit --min-replicas")),
            };
        }
        let devices = self.active_devices().count();
        if group.is_none() && new.replicas.is_some() && devices < usize::from(replicas) {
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
    pub(crate) fn join_group(&mut self, name: Name, first: &NewVolume, policy: Policy, lazy: bool) {
        if self.groups.contains_key(&name) {
            return;
        }
        let unwritten_lanes = (0..policy.lanes).filter(|_| lazy).collect();
        let group = Group { unwritten_lanes, ..self.new_group(first, policy) };
        self.insert_group(name, group);
    }

    /// Returns a group on the local node for the new volume `first`.
    pub(crate) fn new_group(&self, first: &NewVolume, policy: Policy) -> Group {
        Group {
            id: self.free_group_id(first.id),
            ana_group_id: self.index.group_numbers.lowest_free(),
            owner: self.local_node(),
            epoch: FIRST_EPOCH,
            failure_domain: FailureDomain::Device,
            replica_nodes: Vec::new(),
            members: Vec::new(),
            shard_nodes: Vec::new(),
            draining_shards: Vec::new(),
            pinned: None,
            follows: None,
            usage: GroupUsage::default(),
            policy,
            dedup: None,
            data_key: first.data_key.clone(),
            snapshots: Map::default(),
            schedule: None,
            unwritten_lanes: BTreeSet::new(),
            is_unconfirmed: false,
        }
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

    /// Renames a group with its volumes.
    pub(crate) fn rename_group(&mut self, from: &Name, to: &Name) -> Outcome {
        let is_shared = self.find_group(from)?.is_shared();
        if from == to {
            return Ok(Vec::new());
        }
        self.check_not_primary(from)?;
        self.check_not_importing(to)?;
        if self.groups.contains_key(to) || self.has_intents(to) {
            return Err(Reason::new(ApiErrorKind::Exists, format!("group {to} already exists"))
                .hint("choose another name"));
        }
        if is_shared {
            self.check_created(from)?;
        }
        let ids: Vec<_> = self.volumes_of(from).map(|volume| volume.id).collect();
        let renamed =
            |id: &VolumeId| Event::VolumeRenamed { volume: *id, from: self.volumes[id].name.clone() };
        let mut events: Vec<_> = ids.iter().map(renamed).collect();
        if is_shared {
            // They could otherwise create an unreplicated group of the former name.
            events.extend(self.fail_waiting_intents(from, "its group was renamed"));
        }
        let volumes: Vec<_> = ids.into_iter().map(|id| self.remove_volume(id)).collect();
        let group = self.remove_group(from);
        self.insert_group(to.clone(), group);
        for volume in volumes {
            for target in self.index.attachments.get(&volume.id).cloned().unwrap_or_default().keys() {
                let target = self.target_mut(target);
                if let Some(ana) = target.ana.remove(from) {
                    target.ana.insert(to.clone(), ana);
                }
            }
            let name = format!("{to}{}", &volume.name.as_str()[from.as_str().len()..]);
            self.insert_volume(Volume {
                name: VolumeName::parse(&name).expect("both parts are valid"),
                ..volume
            });
        }
        Ok(events)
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
