//! Events that describe the effects of a command, for the node to apply to its reactors.

use uuid::Uuid;

use crate::{
    AnaState, ApiError, Backing, GroupId, Name, NodeId, Reason, SecretHash, Volume, VolumeId, VolumeName,
};

/// One change. The events of a command must be handled in order. The state that is delivered with them
/// already reflects all of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The target's access control changed. Hosts that lost access must be disconnected.
    AccessChanged {
        /// The target.
        target: Name,
    },
    /// A group's ANA state in a target changed.
    AnaStateChanged {
        /// The target.
        target: Name,
        /// The group.
        group: Name,
        /// The group's ANA group id in the target.
        ana_group_id: u32,
        /// The new state.
        state: AnaState,
    },
    /// A recovery, or the comparison of the devices with its result, has made progress.
    RecoveryAdvanced,
    /// A disk was added, and is open.
    DeviceAdded {
        /// Its UUID.
        device: Uuid,
    },
    /// A device that is being added has belonged to another node, which must forget it.
    DeviceMoved {
        /// Its UUID.
        device: Uuid,
        /// That node.
        from: NodeId,
    },
    /// A device no longer holds live data and must be closed.
    DeviceClosed {
        /// Its UUID.
        device: Uuid,
    },
    /// A device's data must be migrated to other devices.
    DeviceDraining {
        /// Its UUID.
        device: Uuid,
        /// The drain operation.
        operation: u64,
    },
    /// The recorded location of a disk has changed.
    DiskLocated {
        /// The device or pass-through volume.
        disk: Uuid,
    },
    /// A device has failed.
    DeviceFailed {
        /// Its UUID.
        device: Uuid,
    },
    /// A device has got another class.
    DeviceClassChanged {
        /// Its UUID.
        device: Uuid,
    },
    /// A device has grown.
    DeviceGrown {
        /// Its UUID.
        device: Uuid,
    },
    /// The record of a closed device was removed.
    DeviceRemoved {
        /// Its UUID.
        device: Uuid,
    },
    /// Recovery metadata of a lane was persisted.
    LaneUpdated {
        /// The group.
        group: GroupId,
        /// The lane's index in the group.
        lane: u16,
    },
    /// A device was hot-removed. Its data cannot be served until it returns.
    DeviceLost {
        /// The device.
        device: Uuid,
    },
    /// A device is back online.
    DeviceReopened {
        /// The device.
        device: Uuid,
    },
    /// The disk of a pass-through volume was hot-removed and closed.
    VolumeLost {
        /// The volume.
        volume: VolumeId,
    },
    /// The disk of a pass-through volume is back online.
    VolumeReopened {
        /// The volume.
        volume: VolumeId,
    },
    /// An integrity check must be started.
    CheckStarted {
        /// The check's operation.
        operation: u64,
        /// The group; `None` for all.
        group: Option<GroupId>,
    },
    /// Missing replicas must be rebuilt.
    RebuildStarted {
        /// The rebuild operation.
        operation: u64,
    },
    /// A group became a participant in a dedup domain.
    DedupDomainJoined {
        /// The group.
        group: Name,
    },
    /// The discovery log may have changed for at least one host.
    DiscoveryChanged {
        /// The new generation counter of the discovery log.
        generation: u64,
    },
    /// A group's labels changed.
    GroupLabelsChanged {
        /// The group.
        group: Name,
    },
    /// A group's storage policy changed.
    GroupPolicyChanged {
        /// The group.
        group: Name,
    },
    /// The node that a group is pinned to, or that it follows, changed.
    GroupPreferenceChanged {
        /// The group.
        group: Name,
    },
    /// A set of temporary objects has begun, was renewed, or has ended.
    TemporariesChanged,
    /// The members or the lease of a share have changed.
    ShareChanged,
    /// An import has begun, has a new session, or was suspended.
    ImportChanged {
        /// The group, which need not exist.
        group: Name,
    },
    /// An import has ended.
    ImportEnded {
        /// The group, which need not exist.
        group: Name,
    },
    /// A node reported its capacity or the usage of its groups.
    UsageReported {
        /// The node.
        node: NodeId,
    },
    /// Groups have a new epoch, and possibly another owner or other replica nodes; or a group was
    /// created or deleted.
    GroupsReassigned {
        /// The groups.
        groups: Vec<GroupId>,
    },
    /// An incarnation of a node has begun or ended.
    IncarnationChanged {
        /// The node.
        node: NodeId,
    },
    /// A host's credentials changed, or it got an NQN or IQN. Existing iSCSI sessions stay connected.
    HostChanged {
        /// Its name.
        host: Name,
    },
    /// A host was added.
    HostCreated {
        /// Its name.
        host: Name,
    },
    /// A host that no target allowed was removed.
    HostDeleted {
        /// Its name.
        host: Name,
    },
    /// A host's QoS limits changed.
    HostLimitsChanged {
        /// Its name.
        host: Name,
    },
    /// A host's node was set or cleared.
    HostLocated {
        /// Its name.
        host: Name,
    },
    /// A volume's QoS limits changed.
    VolumeLimitsChanged {
        /// Its UUID.
        volume: VolumeId,
    },
    /// A volume is now exported through a target.
    NamespaceAttached {
        /// The target.
        target: Name,
        /// Namespace id and LUN.
        nsid: u32,
        /// The volume.
        volume: VolumeId,
    },
    /// A volume is no longer exported through a target.
    NamespaceDetached {
        /// The target.
        target: Name,
        /// The namespace id and LUN it had.
        nsid: u32,
        /// The volume.
        volume: VolumeId,
    },
    /// The cluster got its identity.
    ClusterInitialized,
    /// The features of a cluster version were switched on.
    ClusterVersionRaised {
        /// The new version.
        version: u16,
    },
    /// A join token was created.
    JoinTokenCreated,
    /// A join token was revoked.
    JoinTokenRevoked {
        /// Hash of its secret.
        hash: SecretHash,
    },
    /// A node was registered.
    NodeJoined {
        /// The node.
        node: NodeId,
    },
    /// A node has left the cluster.
    NodeRemoved {
        /// The node.
        node: NodeId,
    },
    /// A node's record changed.
    NodeChanged {
        /// The node.
        node: NodeId,
    },
    /// An API token was created.
    TokenCreated {
        /// Its name.
        token: Name,
    },
    /// A project was created, changed or deleted.
    ProjectChanged,
    /// A group or a snapshot was protected or offered as a template, or that was undone.
    SafeguardChanged,
    /// Future targets get other default names.
    TargetPrefixChanged,
    /// An API token was revoked.
    TokenRevoked {
        /// The name it had.
        token: Name,
    },
    /// An action was queued for a node.
    IntentQueued {
        /// The intent's number.
        intent: u64,
        /// The node that must perform it.
        node: NodeId,
    },
    /// An intent has ended. The events of its action precede this one.
    IntentEnded {
        /// The number it had.
        intent: u64,
        /// The node that submitted it.
        origin: NodeId,
        /// The node that was responsible for it.
        node: NodeId,
        /// The error, if it failed or was cancelled.
        error: Option<ApiError>,
        /// True if it failed only because it waited behind a planned change of its group's placement. It has not
        /// started, so its origin may submit it again.
        is_displaced: bool,
    },
    /// A node has data to release.
    TombstoneAdded {
        /// The node.
        node: NodeId,
    },
    /// A node has released data.
    TombstonesCleared {
        /// The node.
        node: NodeId,
    },
    /// An operation has begun, or has another runner or report. Its runner learns of this from the state.
    OperationChanged {
        /// Its number.
        operation: u64,
    },
    /// The node was initialized or renamed.
    NodeNamed {
        /// The name.
        name: Name,
    },
    /// The node's iSCSI listen addresses changed.
    PortalsChanged,
    /// An operation has ended.
    OperationEnded {
        /// Its number.
        operation: u64,
    },
    /// A volume's reservation state was saved. The node is not notified, because it submitted the command.
    ReservationSaved {
        /// The volume.
        volume: VolumeId,
        /// The generation that is saved.
        generation: u64,
    },
    /// The event log has changed, and nothing else.
    Logged,
    /// The snapshot schedule of a group was set or removed, or has failed.
    ScheduleChanged {
        /// The group.
        group: Name,
    },
    /// A snapshot of a group was created.
    SnapshotCreated {
        /// The group.
        group: Name,
        /// The snapshot's sequence number.
        snapshot: u64,
    },
    /// A snapshot was deleted.
    SnapshotDeleted {
        /// The group.
        group: Name,
        /// The group's identity.
        group_id: GroupId,
        /// The sequence number it had.
        snapshot: u64,
    },
    /// Volumes were restored to a snapshot. Their sizes may have changed.
    SnapshotRestored {
        /// The group.
        group: Name,
        /// The snapshot's sequence number.
        snapshot: u64,
        /// The volumes.
        volumes: Vec<VolumeId>,
    },
    /// A backup repository or schedule has changed.
    BackupsChanged,
    /// The master keys of the cluster or of a node have changed, or secrets were rewrapped.
    MasterKeysChanged,
    /// A rotation of the authority or of a node's key has advanced.
    RotationChanged,
    /// A remote or a mirror has changed.
    MirrorChanged,
    /// A target was created.
    TargetCreated {
        /// Its name.
        target: Name,
    },
    /// A target was deleted; its namespaces were detached by earlier events.
    TargetDeleted {
        /// The name it had.
        target: Name,
        /// The subsystem NQN it had.
        nqn: crate::names::object::Nqn,
    },
    /// A target's listen addresses changed.
    TargetMoved {
        /// The target.
        target: Name,
    },
    /// A volume was created.
    VolumeCreated {
        /// Its UUID.
        volume: VolumeId,
    },
    /// A volume was deleted.
    VolumeDeleted {
        /// The deleted volume.
        volume: Box<Volume>,
        /// The identity of the group it was in.
        group_id: GroupId,
    },
    /// A volume was renamed. Its UUID is unchanged, so hosts see no difference.
    VolumeRenamed {
        /// Its UUID.
        volume: VolumeId,
        /// The name it had.
        from: VolumeName,
    },
    /// A volume was resized.
    VolumeResized {
        /// Its UUID.
        volume: VolumeId,
        /// Its backing store.
        backing: Backing,
        /// The size it had, in bytes.
        size_bytes_before: u64,
        /// Its size, in bytes.
        size_bytes: u64,
    },
}

/// Result of a rule: the events of its change, or the reason for rejecting it.
///
/// A rule acts on behalf of the local node. Every rule validates before it mutates, so an error leaves the state
/// unchanged.
pub(crate) type Outcome = Result<Vec<Event>, Reason>;
