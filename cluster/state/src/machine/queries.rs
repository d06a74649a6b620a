//! Read access to the domains, and the queries that need the local node or several domains.

use std::net::SocketAddr;

use super::State;
use crate::backups::Backups;
use crate::catalog::Catalog;
use crate::devices::Devices;
use crate::event_log::EventLog;
use crate::exports::Exports;
use crate::imports::Imports;
use crate::intents::Intents;
use crate::lanes::Lanes;
use crate::master_keys::MasterKeys;
use crate::membership::Membership;
use crate::mirror::Mirrors;
use crate::operations::Operations;
use crate::placer::Placer;
use crate::projects::Tenancy;
use crate::tokens::Tokens;
use crate::tombstones::Tombstones;
use crate::{
    Action, Device, DeviceClass, DeviceFilter, FailureDomain, Group, GroupId, KeyId, Name, NewVolume, Node,
    NodeId, NodeRole, Reason, Target, Usage, Volume, VolumeId,
};

impl State {
    /// Returns the cluster and its nodes.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Returns the master keys.
    pub fn master_keys(&self) -> &MasterKeys {
        &self.master_keys
    }

    /// Returns the groups, volumes and snapshots.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Returns the targets, hosts and portals.
    pub fn exports(&self) -> &Exports {
        &self.exports
    }

    /// Returns the API tokens.
    pub fn tokens(&self) -> &Tokens {
        &self.tokens
    }

    /// Returns the deletions that nodes have yet to perform.
    pub fn tombstones(&self) -> &Tombstones {
        &self.tombstones
    }

    /// Returns the actions that wait for a node.
    pub fn intents(&self) -> &Intents {
        &self.intents
    }

    /// Returns the devices of all nodes.
    pub fn devices(&self) -> &Devices {
        &self.devices
    }

    /// Returns the recovery metadata and the writers of the lanes.
    pub fn lanes(&self) -> &Lanes {
        &self.lanes
    }

    /// Returns the running and the recently ended operations.
    pub fn operations(&self) -> &Operations {
        &self.operations
    }

    /// Returns the imports.
    pub fn imports(&self) -> &Imports {
        &self.imports
    }

    /// Returns the descent of the state, and the progress of a recovery.
    pub fn history(&self) -> &crate::History {
        &self.history
    }

    /// Returns the event log.
    pub fn event_log(&self) -> &EventLog {
        &self.event_log
    }

    /// Returns the remotes and mirrors.
    pub fn mirrors(&self) -> &Mirrors {
        &self.mirrors
    }

    /// Returns the backup repositories and jobs.
    pub fn backups(&self) -> &Backups {
        &self.backups
    }

    /// Returns the projects, with their usage and the rules of quotas and confinement.
    pub fn tenancy(&self) -> Tenancy<'_> {
        let Self {
            projects,
            tokens,
            intents,
            catalog,
            operations,
            exports,
            imports,
            mirrors,
            temporaries,
            devices,
            ..
        } = self;
        Tenancy {
            projects,
            tokens,
            intents,
            catalog,
            operations,
            exports,
            imports,
            mirrors,
            temporaries,
            devices,
        }
    }

    /// Returns the view that decides on placement.
    pub fn placer(&self) -> Placer<'_> {
        let Self { membership, master_keys, tombstones, intents, devices, catalog, lanes, .. } = self;
        Placer { membership, master_keys, tombstones, intents, devices, catalog, lanes }
    }

    /// Returns the lane count of the group of `new`, which need not exist yet.
    pub fn lanes_for(&self, new: &NewVolume) -> u8 {
        let existing = self.catalog.groups().get(&new.name.group()).map(|group| group.policy.lanes);
        existing.or(new.lanes).unwrap_or_else(|| crate::placer::new_group::default_lanes(new, &self.devices))
    }

    /// Returns the local node, once it is initialized.
    pub fn node(&self) -> Option<&Node> {
        self.membership.nodes().get(&self.local_node())
    }

    /// Returns the groups that the local node owns, ordered by name.
    pub fn local_groups(&self) -> impl Iterator<Item = (&Name, &Group)> {
        self.catalog.groups_of(self.local_node())
    }

    /// Returns the groups that have a replica or shards on the local node, ordered by name.
    pub fn stored_groups(&self) -> impl Iterator<Item = (&Name, &Group)> {
        self.catalog.stored_groups_of(self.local_node())
    }

    /// Returns the volumes of the local node, ordered by group.
    pub fn local_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.local_groups().flat_map(|(name, _)| self.catalog.volumes_of(name))
    }

    /// Returns true if the local node owns the group of `volume`.
    pub fn is_local(&self, volume: &Volume) -> bool {
        self.catalog.owner_of(volume) == self.local_node()
    }

    /// Returns the totals of the local node.
    pub fn usage(&self) -> Usage {
        self.catalog.usage_of(self.local_node())
    }

    /// Returns the devices of the local node, ordered by UUID.
    pub fn local_devices(&self) -> impl Iterator<Item = &Device> {
        self.devices.of_node(self.local_node())
    }

    /// Returns the targets that the local node exports: all of them, unless it lacks the gateway role.
    pub fn local_targets(&self) -> impl Iterator<Item = &Target> {
        let is_gateway = self.node().is_none_or(|node| node.profile.roles.contains(&NodeRole::Gateway));
        self.exports.targets().values().filter(move |_| is_gateway)
    }

    /// Returns the node that does the work of `node` that needs secrets: a live one with the master key if `node`
    /// lacks it.
    pub fn key_holder_for(&self, node: NodeId) -> NodeId {
        self.master_keys.key_holder_for(&self.membership, node)
    }

    /// Returns the last key of the members' sources. If they differ, prefers one that is not in use yet.
    pub fn newest_master_key(&self) -> Option<KeyId> {
        self.master_keys.newest(&self.membership)
    }

    /// Returns the local node's devices that accept new data.
    pub fn active_devices(&self) -> impl Iterator<Item = &Device> {
        self.devices.active(self.local_node())
    }

    /// Returns the local node's device at `path`. Returns a displaced or removed device only if there is no
    /// other.
    pub fn device_at(&self, path: &str) -> Option<&Device> {
        self.devices.at(self.local_node(), path)
    }

    /// Returns the existing group that `action` is about.
    pub fn group_of(&self, action: &Action) -> Option<&Group> {
        self.catalog.group_of(&self.devices, action)
    }

    /// Returns the epoch of the group that `action` is about. Without such a group, returns the epoch with
    /// which a group starts, because the engine reports on lanes before their creation is committed.
    pub fn epoch_of(&self, action: &Action) -> u64 {
        self.catalog.epoch_of(&self.devices, action)
    }

    /// Returns the local node's groups that have a log-structured volume, ordered by name.
    pub fn log_groups(&self) -> impl Iterator<Item = (&Name, &Group)> {
        self.catalog.log_groups(self.local_node())
    }

    /// Returns true if the chunks of `lane` belong on the local node's devices.
    pub fn stores_lane(&self, lane: GroupId) -> bool {
        self.catalog.stores_lane(self.local_node(), lane)
    }

    /// Returns the log-structured volumes of the local node.
    pub fn log_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.catalog.log_volumes(self.local_node())
    }

    /// Returns the pass-through volumes of the local node.
    pub fn images(&self) -> impl Iterator<Item = &Volume> {
        self.catalog.images(self.local_node())
    }

    /// Returns the paths of all disks that the local node uses: open devices and images.
    pub fn disks(&self) -> impl Iterator<Item = &str> {
        self.catalog.disks(&self.devices, self.local_node())
    }

    /// Checks that no open device and no volume of the local node uses the disk at `path`.
    pub fn check_unused(&self, path: &str) -> Result<(), Reason> {
        self.catalog.check_unused(&self.devices, self.local_node(), path)
    }

    /// Returns the local node's bases that have neither a snapshot nor a clone any more, and the attachments of
    /// snapshots that have been detached. They are never used again.
    pub fn unused_bases(&self) -> impl Iterator<Item = &Volume> {
        // A group that a recovered state lacks may be a clone.
        let bases = self.catalog.unused_bases(self.local_node());
        let mut bases = bases.filter(|it| self.exports.attachments(it.id).is_empty()).peekable();
        let are_known = bases.peek().is_some() && self.lists_all_groups();
        bases.filter(move |_| are_known)
    }

    /// Returns false after the loss of a quorum, while the state may lack groups that have data, or the
    /// domain of a group.
    pub fn lists_all_groups(&self) -> bool {
        let is_abandoned = |node| self.membership.abandoned_nodes().contains(&node);
        self.history.nodes_in_doubt().all(is_abandoned)
            && self.catalog.groups().values().all(|it| !it.is_unconfirmed || it.dedup.is_some())
    }

    /// Returns the actions that the block stores need, each with the node that must own a new store.
    /// `new_id` generates the UUID of a volume.
    pub fn block_store_changes(&self, new_id: impl FnMut() -> VolumeId) -> Vec<(Action, Option<NodeId>)> {
        self.catalog.block_store_changes(self.lists_all_groups(), new_id)
    }

    /// Returns true if `target` reports a volatile write cache to NVMe hosts, so that they flush. Once false,
    /// it stays false: Linux reads the setting when it creates a disk and keeps it across reconnects.
    pub fn has_volatile_cache(&self, target: &Target) -> bool {
        Exports::has_volatile_cache(&self.catalog, target)
    }

    /// Returns the portal group tag of each of the local node's addresses in `listen`. A known address keeps
    /// its tag at any position. A new one gets its position in the list as its tag, or else the first free tag.
    pub fn portal_tags(&self, listen: &[SocketAddr]) -> Vec<u16> {
        self.exports.portal_tags(self.local_node(), listen)
    }

    /// Returns true if all of `listen` are recorded as portals.
    pub fn has_portals(&self, listen: &[SocketAddr]) -> bool {
        self.exports.has_portals(self.local_node(), listen)
    }

    /// Refuses to back up an encrypted group to an unencrypted repository, unless an admin has allowed that.
    pub fn check_backup_encryption(&self, repository: &Name, group: GroupId) -> Result<(), Reason> {
        self.backups.check_encryption(&self.catalog, repository, group)
    }

    /// Returns the schedules that back up `group` to `repository`: its own, and those that select its labels.
    pub fn backup_schedules(
        &self,
        repository: &crate::BackupRepository,
        group: &Name,
    ) -> crate::GroupSchedules {
        repository.schedules_of(&self.catalog, &self.imports, group)
    }

    /// Returns true if `group` may follow its hosts to `node`: a member that suits the group and is in one of its failure
    /// domains. The node need not be in service.
    pub fn may_follow(&self, group: &Group, node: NodeId) -> bool {
        self.membership
            .nodes()
            .get(&node)
            .is_some_and(|it| !it.removed && group.failure_domain.of(it).is_some())
            && group.admits(node)
            && self.placer().suits(node, group.filter())
            && self.placer().class_load(node, group.class).capacity_bytes > 0
    }

    /// Returns the replica count of a new group of `class` with the default policy, and the number that its writes need.
    pub fn default_replica_counts(&self, class: DeviceClass) -> (u8, u8) {
        let domain = FailureDomain::Node;
        let replicas = self.placer().default_replicas(&domain, DeviceFilter::of_class(class));
        (replicas, crate::model::storage::group::default_min_replicas(&domain, replicas))
    }
}
