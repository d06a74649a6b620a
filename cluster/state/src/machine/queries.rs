//! Read access to the domains, and the common queries. These supply the local node and the other domains that a
//! query needs.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use uuid::Uuid;

use super::State;
use crate::backups::Backups;
use crate::catalog::Catalog;
use crate::event_log::EventLog;
use crate::exports::Exports;
use crate::master_keys::MasterKeys;
use crate::membership::Membership;
use crate::mirror::Mirrors;
use crate::placer::Placer;
use crate::projects::Tenancy;
use crate::{
    Action, ApiToken, Cluster, Device, ErasureCode, FailureDomain, Group, GroupId, Host, Import, Intent,
    KeyId, LaneRecord, LaneWriter, Map, MeasuredSpace, Name, NewVolume, Node, NodeId, NodeLoad, NodeRole,
    Reason, Schedule, SecretHash, Snapshot, SnapshotName, Target, Tombstone, Usage, Volume, VolumeId,
    VolumeName,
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
    pub(crate) fn placer(&self) -> Placer<'_> {
        let Self { membership, master_keys, tombstones, intents, devices, catalog, lanes, .. } = self;
        Placer { membership, master_keys, tombstones, intents, devices, catalog, lanes }
    }

    /// Returns the lane count of the group of `new`, which need not exist yet.
    pub fn lanes_for(&self, new: &NewVolume) -> u8 {
        let existing = self.groups().get(&new.name.group()).map(|group| group.policy.lanes);
        existing.or(new.lanes).unwrap_or_else(|| crate::placer::new_group::default_lanes(new, &self.devices))
    }

    /// Returns the event log.
    pub fn event_log(&self) -> &EventLog {
        &self.event_log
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

    /// Returns the cluster's identity, once it is initialized.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.membership.cluster()
    }

    /// Returns all nodes by id.
    pub fn nodes(&self) -> &Map<NodeId, Node> {
        self.membership.nodes()
    }

    /// Looks up a node by name. The error suggests the closest existing name.
    pub fn find_node(&self, name: &Name) -> Result<&Node, Reason> {
        self.membership.find_node(name)
    }

    /// Returns the name of `node` for a message, or its id if it has no record.
    pub fn node_name(&self, node: NodeId) -> String {
        self.membership.node_name(node)
    }

    /// Returns true if `node` has left the cluster, but still has a record.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.membership.is_removed(node)
    }

    /// Returns the nodes that export the targets, in the order of their ids.
    pub fn gateways(&self) -> impl Iterator<Item = &Node> {
        self.membership.gateways()
    }

    /// Returns the number of the live incarnation of `node`. The epoch of each group that the node owns
    /// belongs to that incarnation, and no other may serve the group.
    pub fn incarnation_of(&self, node: NodeId) -> Option<u64> {
        self.membership.incarnation_of(node)
    }

    /// Returns false for a group that waits for one of its replica nodes to return.
    pub fn has_live_owner(&self, group: &Group) -> bool {
        self.membership.has_live_owner(group)
    }

    /// Returns the version whose rules and formats the cluster uses. A new state has the latest.
    pub fn cluster_version(&self) -> u16 {
        self.membership.cluster_version()
    }

    /// Returns true if `bytes` are a proposal that every member can decode, including those of an older release.
    pub fn can_all_members_decode(&self, bytes: &[u8]) -> bool {
        self.membership.can_all_members_decode(bytes)
    }

    /// Returns all API tokens by name.
    pub fn tokens(&self) -> &Map<Name, ApiToken> {
        self.tokens.all()
    }

    /// Looks up an API token by name. The error suggests the closest existing name.
    pub fn find_token(&self, name: &Name) -> Result<&ApiToken, Reason> {
        self.tokens.find(name)
    }

    /// Looks up an API token by the hash of its secret.
    pub fn token_by_hash(&self, hash: &SecretHash) -> Option<&ApiToken> {
        self.tokens.by_hash(hash)
    }

    /// Returns the API token that `node` stores in its data directory.
    pub fn token_of_node(&self, node: NodeId) -> Option<&ApiToken> {
        self.tokens.of_node(node)
    }

    /// Returns the master key that wraps new secrets, if the cluster has one.
    pub fn master_key(&self) -> Option<KeyId> {
        self.master_keys.current()
    }

    /// Returns true unless `group` is encrypted and `node` lacks its master key.
    pub fn can_open(&self, node: NodeId, group: &Group) -> bool {
        self.master_keys.can_open(node, group)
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

    /// Returns the descent of the state, and the progress of a recovery.
    pub fn history(&self) -> &crate::History {
        &self.history
    }

    /// Returns the tombstones of `node`, in the order in which it must act on them.
    pub fn tombstones_of(&self, node: NodeId) -> impl Iterator<Item = &Tombstone> {
        self.tombstones.of(node)
    }

    /// Returns the intents of all nodes by number.
    pub fn intents(&self) -> &Map<u64, Intent> {
        self.intents.all()
    }

    /// Returns the intents of `node`, in the order in which it performs them.
    pub fn intents_of(&self, node: NodeId) -> impl Iterator<Item = &Intent> {
        self.intents.of_node(node)
    }

    /// Returns the first intent of `node`, which is the only one that it may work on.
    pub fn next_intent(&self, node: NodeId) -> Option<&Intent> {
        self.intents.next_of(node)
    }

    /// Returns all devices by UUID.
    pub fn devices(&self) -> &Map<Uuid, Device> {
        self.devices.all()
    }

    /// Looks up a device by id. The error tells the operator how to find an existing one.
    pub fn find_device(&self, id: Uuid) -> Result<&Device, Reason> {
        self.devices.find(id)
    }

    /// Returns the devices of `node`, ordered by UUID.
    pub fn devices_of(&self, node: NodeId) -> impl Iterator<Item = &Device> {
        self.devices.of_node(node)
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

    /// Returns all volumes by id.
    pub fn volumes(&self) -> &Map<VolumeId, Volume> {
        self.catalog.volumes()
    }

    /// Looks up a volume by name.
    pub fn volume(&self, name: &VolumeName) -> Option<&Volume> {
        self.catalog.volume(name)
    }

    /// Returns all volume groups by name.
    pub fn groups(&self) -> &Map<Name, Group> {
        self.catalog.groups()
    }

    /// Returns the totals of `node`.
    pub fn usage_of(&self, node: NodeId) -> Usage {
        self.catalog.usage_of(node)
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

    /// Looks up a group by name. The error tells the operator how to find an existing one.
    pub fn find_group(&self, name: &Name) -> Result<&Group, Reason> {
        self.catalog.find_group(name)
    }

    /// Looks up a group by id, and returns it with its name.
    pub fn group_by_id(&self, id: GroupId) -> Option<(&Name, &Group)> {
        self.catalog.group_by_id(id)
    }

    /// Returns the group that has `lane` among its [`Group::lanes`], with its name.
    pub fn group_of_lane(&self, lane: GroupId) -> Option<(&Name, &Group)> {
        self.catalog.group_of_lane(lane)
    }

    /// Returns the groups that `node` owns, ordered by name.
    pub fn groups_of(&self, node: NodeId) -> impl Iterator<Item = (&Name, &Group)> {
        self.catalog.groups_of(node)
    }

    /// Returns the local node's groups that have a log-structured volume, ordered by name.
    pub fn log_groups(&self) -> impl Iterator<Item = (&Name, &Group)> {
        self.catalog.log_groups(self.local_node())
    }

    /// Returns true if `group` exists and has a log-structured volume.
    pub fn has_log_volume(&self, group: &Name) -> bool {
        self.catalog.has_log_volume(group)
    }

    /// Returns the volumes of a group: first the one named like the group, then the others ordered by name.
    pub fn volumes_of<'a>(&'a self, group: &'a Name) -> impl Iterator<Item = &'a Volume> {
        self.catalog.volumes_of(group)
    }

    /// Returns the groups that have a replica or shards on `node`, ordered by name.
    pub fn stored_groups_of(&self, node: NodeId) -> impl Iterator<Item = (&Name, &Group)> {
        self.catalog.stored_groups_of(node)
    }

    /// Returns the number of groups that have a replica or shards on `node`.
    pub fn stored_group_count(&self, node: NodeId) -> usize {
        self.catalog.stored_group_count(node)
    }

    /// Returns true if the chunks of `lane` belong on the local node's devices.
    pub fn stores_lane(&self, lane: GroupId) -> bool {
        self.catalog.stores_lane(self.local_node(), lane)
    }

    /// Looks up a volume by name. The error tells the operator how to find an existing one.
    pub fn find_volume(&self, name: &VolumeName) -> Result<&Volume, Reason> {
        self.catalog.find_volume(name)
    }

    /// Returns the node that owns the group of `volume`.
    pub fn owner_of(&self, volume: &Volume) -> NodeId {
        self.catalog.owner_of(volume)
    }

    /// Returns the only node through which hosts can reach `volume`, or `None` if every gateway exports it.
    pub fn bound_node(&self, volume: &Volume) -> Option<NodeId> {
        self.catalog.bound_node(volume)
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

    /// Looks up a snapshot by name, and returns it with its group.
    pub fn find_snapshot(&self, name: &SnapshotName) -> Result<(&Group, &Snapshot), Reason> {
        self.catalog.find_snapshot(name)
    }

    /// Returns the groups that have a schedule, ordered by owner and then by name.
    pub fn schedules(&self) -> impl Iterator<Item = (&Name, &Group, &Schedule)> {
        self.catalog.schedules()
    }

    /// Returns the volumes of a group that are not bases, in the order of [`State::volumes_of`].
    pub fn visible_volumes_of<'a>(&'a self, group: &'a Name) -> impl Iterator<Item = &'a Volume> {
        self.catalog.visible_volumes_of(group)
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

    /// Returns the block store of `domain`, once it has been created.
    pub fn block_store(&self, domain: &Name) -> Option<(&Name, &Group)> {
        self.catalog.block_store(domain)
    }

    /// Returns the block store to which the group `name` may refer, if it is one of
    /// [`Catalog::dedup_participants`].
    pub fn block_store_of(&self, name: &Name) -> Option<(&Name, &Group)> {
        self.catalog.block_store_of(name)
    }

    /// Returns true unless `volume` is internal: a base of clones, or a block store.
    pub fn is_listed(&self, volume: &Volume) -> bool {
        self.catalog.is_listed(volume)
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

    /// Returns the recovery metadata of all lanes, by group and lane index.
    pub fn lanes(&self) -> &Map<GroupId, BTreeMap<u16, LaneRecord>> {
        self.lanes.records()
    }

    /// Returns the values that were issued for a lane; all zero if there are none.
    pub fn lane_writer(&self, group: GroupId, lane: u16) -> LaneWriter {
        self.lanes.writer(group, lane)
    }

    /// Returns the bit mask of the replicas that are known to be stale in a lane of `group`.
    pub fn stale_replicas(&self, group: &Group) -> u8 {
        self.lanes.stale_replicas(group)
    }

    /// Returns all targets by name.
    pub fn targets(&self) -> &Map<Name, Target> {
        self.exports.targets()
    }

    /// Returns all hosts by name.
    pub fn hosts(&self) -> &Map<Name, Host> {
        self.exports.hosts()
    }

    /// Returns the targets and namespace ids through which `volume` is exported.
    pub fn attachments(&self, volume: VolumeId) -> Vec<(&Name, u32)> {
        self.exports.attachments(volume)
    }

    /// Refuses an action whose result the data path could not serve.
    pub fn admit(&self, action: &Action) -> Result<(), Reason> {
        self.exports.admit(action)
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

    /// Returns all imports by the name of their group.
    pub fn imports(&self) -> &Map<Name, Import> {
        self.imports.all()
    }

    /// Returns the import into `group`, if there is one.
    pub fn import(&self, group: &Name) -> Option<&Import> {
        self.imports.get(group)
    }

    /// Checks that the holder of `session` may change `group`.
    ///
    /// # Errors
    /// [`ApiErrorKind::Conflict`](crate::ApiErrorKind::Conflict) if the import has ended, is suspended, or has another
    /// session.
    pub fn check_session(&self, group: &Name, session: u64) -> Result<(), Reason> {
        self.imports.check_session(group, session)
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

    /// Returns the capacity of `node` and the data that is assigned to it.
    pub fn node_load(&self, node: NodeId) -> NodeLoad {
        self.placer().node_load(node)
    }

    /// Returns true if `group` may follow its hosts to `node`: a member with storage and a failure domain of the
    /// group. The node need not be in service.
    pub fn may_follow(&self, group: &Group, node: NodeId) -> bool {
        self.nodes().get(&node).is_some_and(|it| !it.removed && group.failure_domain.of(it).is_some())
            && self.node_load(node).capacity_bytes > 0
    }

    /// Returns the replica count of a new group with the default policy, and the number that its writes need.
    pub fn default_replica_counts(&self) -> (u8, u8) {
        let domain = FailureDomain::Node;
        let replicas = self.placer().default_replicas(&domain);
        (replicas, crate::model::storage::group::default_min_replicas(&domain, replicas))
    }

    /// Returns the bit mask of the replica indexes whose writable nodes are all up and have a working device.
    pub fn working_replicas(&self, group: &Group) -> u8 {
        self.placer().working_replicas(group)
    }

    /// Returns true if a node that is up cannot store `group` only until it has deleted its former replica.
    pub fn is_deleting_replica_of(&self, group: &Group) -> bool {
        self.placer().is_deleting_replica_of(group)
    }

    /// Checks that `group` fits with the requested replica count, erasure code and failure domain, on any of the storage
    /// nodes. A change that only drops replicas always fits.
    ///
    /// # Errors
    /// If it would fill nodes beyond [`FULL_PERCENT`](crate::FULL_PERCENT). The error has the space that is needed and
    /// available.
    pub fn check_conversion_space(
        &self,
        group: &Group,
        replicas: Option<u8>,
        code: Option<ErasureCode>,
        domain: Option<&FailureDomain>,
        space: MeasuredSpace,
    ) -> Result<(), Reason> {
        self.placer().check_conversion_space(group, replicas, code, domain, space)
    }

    /// Returns the node of the existing device or group that `action` is about.
    pub fn node_of(&self, action: &Action) -> Option<NodeId> {
        self.placer().node_of(action)
    }

    /// Returns true if `new` creates a group, and `node` is a suitable owner of it: it has a lease, enough devices
    /// and a failure domain, and is neither full, draining nor in maintenance.
    pub fn is_suitable_owner(&self, node: &Node, new: &NewVolume) -> bool {
        self.placer().is_suitable_owner(node, new)
    }
}
