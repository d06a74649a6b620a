//! The state machine, which composes the domains.
//!
//! A rule within one domain is a method of that domain. The rules here span several: they check what depends on an
//! object before they change it, and pass the change on to the other domains.

pub(crate) mod apply;
mod audit;
mod classes;
pub(crate) mod failover;
mod found_groups;
mod groups;
pub(crate) mod intents;
mod nodes;
mod operations;
mod protection;
mod queries;
mod recovery;
mod safeguards;
mod secrets;
mod storage;
mod stored;

use serde::Deserialize;
use sha2::{Digest, Sha256};

use self::stored::StoredState;
use crate::backups::Backups;
use crate::catalog::Catalog;
use crate::devices::Devices;
use crate::error::ensure;
use crate::event_log::EventLog;
use crate::exports::Exports;
use crate::history::History;
use crate::imports::Imports;
use crate::intents::Intents;
use crate::lanes::Lanes;
use crate::master_keys::MasterKeys;
use crate::membership::Membership;
use crate::mirror::Mirrors;
use crate::model::codec::{from_json, to_json};
use crate::operations::Operations;
use crate::projects::Projects;
use crate::tokens::Tokens;
use crate::tombstones::Tombstones;
use crate::{CLUSTER_VERSION, CLUSTER_VERSIONS, DecodeError, Device, DeviceState, NodeId, TargetPrefix};

/// The only field of a serialized state that all versions have in common.
#[derive(Deserialize)]
struct Versioned {
    format_version: u16,
}

/// SHA-256 over the canonical serialized form of a state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct StateHash(pub [u8; 32]);

impl std::fmt::Display for StateHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// All control-plane metadata of a cluster. A clone takes constant time.
///
/// The domains are read-only to callers. Only [`State::apply`] and [`State::apply_proposal`] change them. A query
/// that one domain can answer is a method of that domain, which an accessor such as [`State::catalog`] returns.
///
/// Paths and devices belong to one node. Methods that take no node, such as [`State::device_at`],
/// answer for the *local node*: see [`State::set_local_node`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    pub(crate) applied: u64,
    assignment_version: u64,
    local: LocalNode,
    // A domain takes only those listed before it as arguments.
    pub(crate) membership: Membership,
    pub(crate) tokens: Tokens,
    pub(crate) master_keys: MasterKeys,
    pub(crate) history: History,
    pub(crate) tombstones: Tombstones,
    pub(crate) intents: Intents,
    pub(crate) devices: Devices,
    pub(crate) event_log: EventLog,
    pub(crate) catalog: Catalog,
    pub(crate) lanes: Lanes,
    pub(crate) operations: Operations,
    pub(crate) exports: Exports,
    pub(crate) imports: Imports,
    pub(crate) mirrors: Mirrors,
    pub(crate) backups: Backups,
    pub(crate) projects: Projects,
    /// The sets of temporary objects, by tag.
    temporaries: crate::Map<crate::Name, crate::Temporaries>,
    /// The prefix that an operator has chosen in place of the cluster's own.
    target_prefix: Option<TargetPrefix>,
}

/// The node from which a state is seen. It is not replicated, so it does not affect equality.
#[derive(Debug, Clone, Copy, Eq)]
struct LocalNode(NodeId);

impl Default for LocalNode {
    fn default() -> Self {
        Self(NodeId::FIRST)
    }
}

impl PartialEq for LocalNode {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl State {
    /// Returns the number of commands applied to reach this state.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns the id of the local node.
    pub fn local_node(&self) -> NodeId {
        self.local.0
    }

    /// Sets the local node, which is [`NodeId::FIRST`] in a new or decoded state. It is not stored, hashed or
    /// compared.
    pub fn set_local_node(&mut self, node: NodeId) {
        self.local = LocalNode(node);
    }

    /// Returns a copy of the state whose local node is `node`.
    #[must_use]
    pub fn seen_from(&self, node: NodeId) -> Self {
        Self { local: LocalNode(node), ..self.clone() }
    }

    /// Returns the state at an earlier cluster `version`. It must not have used the features of a later one.
    #[must_use]
    pub fn limited_to(mut self, version: u16) -> Self {
        self.membership.limit_version(version);
        self
    }

    /// Returns a number that changes with each [`Event::GroupsReassigned`](crate::Event::GroupsReassigned) and
    /// [`Event::IncarnationChanged`](crate::Event::IncarnationChanged).
    pub fn assignment_version(&self) -> u64 {
        self.assignment_version
    }

    /// Returns the prefix of the default NQNs and IQNs of new targets. A recovery does not change it.
    pub fn target_prefix(&self) -> TargetPrefix {
        let of_cluster = || self.history.cluster().map(TargetPrefix::of_cluster);
        self.target_prefix.clone().or_else(of_cluster).unwrap_or_default()
    }

    /// Returns the canonical serialized form.
    #[inline(never)]
    pub fn encode(&self) -> Vec<u8> {
        to_json(&StoredState::of(self))
    }

    /// Decodes the output of [`State::encode`] and checks every invariant.
    #[inline(never)]
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        match from_json::<Versioned>(bytes)?.format_version {
            found if found < CLUSTER_VERSION => return Err(DecodeError::Older { found }),
            found if found > *CLUSTER_VERSIONS.end() => return Err(DecodeError::Newer { found }),
            _ => {}
        }
        let state = from_json::<StoredState>(bytes)?.into_state();
        // Lookups through the indexes rely on the keys.
        state.check_keys().map_err(DecodeError::Inconsistent)?;

        state.check_objects().map_err(DecodeError::Inconsistent)?;
        Ok(state)
    }

    /// Returns a hash that is equal for equal states on every machine and in every process.
    pub fn hash(&self) -> StateHash {
        StateHash(Sha256::digest(self.encode()).into())
    }

    /// Checks every invariant; the error names the object and the rule. Takes linear time.
    pub fn check(&self) -> Result<(), String> {
        self.check_keys()?;
        self.check_objects()?;
        let rebuilt = StoredState::of(self).into_state();
        ensure(*self == rebuilt, || "the indexes do not match the objects".into())
    }

    /// Checks that volumes and devices are stored under their ids.
    fn check_keys(&self) -> Result<(), String> {
        self.catalog.check_keys()?;
        self.devices.check_keys()
    }

    /// Checks the stored objects, given valid keys and indexes.
    fn check_objects(&self) -> Result<(), String> {
        ensure(CLUSTER_VERSIONS.contains(&self.membership.cluster_version()), || {
            format!("format version {}", self.membership.cluster_version())
        })?;
        self.catalog.check_volumes()?;
        self.catalog.check_groups(&self.intents)?;
        self.devices.check()?;
        self.check_operations()?;
        self.check_device_use()?;
        self.catalog.check_block_stores(|volume| !self.exports.attachments(volume).is_empty())?;
        self.catalog.check_policies()?;
        self.lanes.check(&self.catalog)?;
        self.catalog.check_clones()?;
        self.backups.check()?;
        self.mirrors.check()?;
        self.imports.check(&self.catalog, &self.exports)?;
        self.exports.check_hosts()?;
        self.exports.check_shares()?;
        self.check_master_keys()?;
        self.catalog.check_schedules()?;
        self.event_log.check()?;
        self.membership.cluster().map_or(Ok(()), crate::Cluster::check).map_err(|reason| reason.cause)?;
        self.membership.check_nodes()?;
        self.catalog.check_placements(&self.membership)?;
        self.check_node_references()?;
        self.history.check()?;
        self.tokens.check(&self.membership)?;
        self.projects.check(&self.tokens)?;
        self.membership.check_join_tokens()?;
        self.intents.check(&self.membership)?;
        self.check_tombstones()?;
        self.exports.check_targets(&self.catalog)
    }

    /// Checks that no device is also an image, and that exactly the draining ones have a drain operation.
    fn check_device_use(&self) -> Result<(), String> {
        for (id, device) in self.devices.all() {
            let path = &device.path;
            ensure(!device.claims_path() || self.catalog.image_on(device.node, path).is_none(), || {
                format!("device {path} is also used by a pass-through volume")
            })?;
            let drains = self.operations.running().filter(|it| it.kind.drained_device() == Some(*id));
            let draining = usize::from(device.state == DeviceState::Draining);
            ensure(drains.count() == draining, || {
                format!("device {path} has the wrong number of drain operations")
            })?;
        }
        Ok(())
    }

    /// Checks that the devices, unlisted lanes, cuts and capacities belong to suitable nodes.
    fn check_node_references(&self) -> Result<(), String> {
        let is_placed = |device: &Device| {
            self.membership.is_storage_node(device.node)
                || (self.membership.is_member(device.node) && !device.is_open())
        };
        ensure(self.devices.all().values().all(is_placed), || "a device is not on a storage node".into())?;
        let users = self.history.nodes_in_doubt().chain(self.membership.capacities().keys().copied());
        let mut users = users.chain(self.lanes.cuts().map(|(_, cut)| cut.node));
        ensure(users.all(|node| self.membership.is_member(node)), || {
            "an unlisted lane, a cut or a capacity belongs to an unknown node".into()
        })
    }
}
