//! The serialized form of the state. It is independent of the division into domains, and has no indexes.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{LocalNode, State};
use crate::backups::Backups;
use crate::catalog::Catalog;
use crate::devices::Devices;
use crate::event_log::EventLog;
use crate::exports::Exports;
use crate::exports::target::DeletedTarget;
use crate::history::History;
use crate::imports::Imports;
use crate::intents::Intents;
use crate::lanes::Lanes;
use crate::map::MultiMap;
use crate::master_keys::MasterKeys;
use crate::membership::Membership;
use crate::mirror::Mirrors;
use crate::operations::Operations;
use crate::projects::Projects;
use crate::tokens::Tokens;
use crate::tombstones::Tombstones;
use crate::{
    ApiToken, Cluster, Device, Group, GroupId, Host, Intent, JoinToken, LaneCut, LaneRecord, LaneWriter, Map,
    Name, Node, NodeId, Operation, SecretHash, Target, Tombstone, Volume, VolumeId,
};

/// The records of all domains. `FORMATS.md` and the golden hashes depend on the order of the fields.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StoredState {
    format_version: u16,
    applied: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cluster: Option<Cluster>,
    nodes: Map<NodeId, Node>,
    volumes: Map<VolumeId, Volume>,
    groups: Map<Name, Group>,
    targets: Map<Name, Target>,
    hosts: Map<Name, Host>,
    discovery_generation: u64,
    devices: Map<Uuid, Device>,
    operations: Map<u64, Operation>,
    last_operation: u64,
    history: History,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    lanes: Map<GroupId, BTreeMap<u16, LaneRecord>>,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    lane_writers: Map<GroupId, BTreeMap<u16, LaneWriter>>,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    lane_cuts: Map<GroupId, Vec<LaneCut>>,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    lane_reservations: Map<GroupId, BTreeMap<u8, u32>>,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    incarnations: Map<NodeId, u64>,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    reassignments: Map<NodeId, GroupId>,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    capacities: Map<NodeId, crate::membership::Capacities>,
    assignment_version: u64,
    #[serde(default, skip_serializing_if = "Imports::is_unused")]
    imports: Imports,
    #[serde(default, skip_serializing_if = "Mirrors::is_unused")]
    mirrors: Mirrors,
    #[serde(default, skip_serializing_if = "Backups::is_unused")]
    backups: Backups,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    temporaries: Map<Name, crate::Temporaries>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    target_prefix: Option<crate::TargetPrefix>,
    #[serde(default, skip_serializing_if = "MasterKeys::is_unused")]
    master_keys: MasterKeys,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    deleted_targets: Map<Name, DeletedTarget>,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    portals: Map<u16, SocketAddr>,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    portal_nodes: Map<u16, NodeId>,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    shares: Map<VolumeId, crate::Share>,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    tokens: Map<Name, ApiToken>,
    #[serde(default, skip_serializing_if = "Projects::is_unused")]
    projects: Projects,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    join_tokens: Map<SecretHash, JoinToken>,
    #[serde(default, skip_serializing_if = "EventLog::is_empty")]
    event_log: EventLog,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    intents: Map<u64, Intent>,
    last_intent: u64,
    #[serde(default, skip_serializing_if = "MultiMap::is_empty")]
    tombstones: MultiMap<NodeId, Tombstone>,
}

impl StoredState {
    /// Returns the records of `state`. Takes constant time.
    pub fn of(state: &State) -> Self {
        let State {
            applied,
            assignment_version,
            local: _,
            membership,
            tokens,
            master_keys,
            history,
            tombstones,
            intents,
            devices,
            event_log,
            catalog,
            lanes,
            operations,
            exports,
            imports,
            mirrors,
            backups,
            projects,
            temporaries,
            target_prefix,
        } = state;
        Self {
            format_version: membership.cluster_version(),
            applied: *applied,
            cluster: membership.cluster().cloned(),
            nodes: membership.nodes().clone(),
            volumes: catalog.volumes().clone(),
            groups: catalog.groups().clone(),
            targets: exports.targets().clone(),
            hosts: exports.hosts().clone(),
            discovery_generation: exports.discovery_generation(),
            devices: devices.all().clone(),
            operations: operations.all().clone(),
            last_operation: operations.last_id(),
            history: history.clone(),
            lanes: lanes.records().clone(),
            lane_writers: lanes.writers().clone(),
            lane_cuts: lanes.all_cuts().clone(),
            lane_reservations: lanes.reservations().clone(),
            incarnations: membership.incarnations().clone(),
            reassignments: membership.reassignments().clone(),
            capacities: membership.capacities().clone(),
            assignment_version: *assignment_version,
            imports: imports.clone(),
            mirrors: mirrors.clone(),
            backups: backups.clone(),
            temporaries: temporaries.clone(),
            target_prefix: target_prefix.clone(),
            master_keys: master_keys.clone(),
            deleted_targets: exports.deleted_targets().clone(),
            portals: exports.portals().clone(),
            portal_nodes: exports.portal_nodes().clone(),
            shares: exports.shares().clone(),
            tokens: tokens.all().clone(),
            projects: projects.clone(),
            join_tokens: membership.join_tokens().clone(),
            event_log: event_log.clone(),
            intents: intents.all().clone(),
            last_intent: intents.last_id(),
            tombstones: tombstones.all().clone(),
        }
    }

    /// Builds the domains and their indexes, without checking the invariants. Takes linear time.
    pub fn into_state(self) -> State {
        let devices = Devices::new(self.devices);
        State {
            applied: self.applied,
            assignment_version: self.assignment_version,
            local: LocalNode::default(),
            membership: Membership::new(
                self.format_version,
                self.cluster,
                self.nodes,
                self.incarnations,
                self.reassignments,
                self.capacities,
                self.join_tokens,
            ),
            tokens: Tokens::new(self.tokens),
            master_keys: self.master_keys,
            history: self.history,
            tombstones: Tombstones::new(self.tombstones),
            intents: Intents::new(self.intents, self.last_intent),
            event_log: self.event_log,
            catalog: Catalog::new(&devices, self.groups, self.volumes),
            devices,
            lanes: Lanes::new(self.lanes, self.lane_writers, self.lane_cuts, self.lane_reservations),
            operations: Operations::new(self.operations, self.last_operation),
            exports: Exports::new(
                self.targets,
                self.hosts,
                self.discovery_generation,
                self.deleted_targets,
                self.portals,
                self.portal_nodes,
                self.shares,
            ),
            imports: self.imports,
            mirrors: self.mirrors,
            backups: self.backups,
            projects: self.projects,
            temporaries: self.temporaries,
            target_prefix: self.target_prefix,
        }
    }
}
