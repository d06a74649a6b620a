//! Random command sequences over a small set of names, so that commands often refer to the same objects.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use crate::testing::*;
use crate::*;

fn volume_names() -> impl Strategy<Value = VolumeName> {
    prop::sample::select(vec!["a", "b", "a/x", "a/y", "b/x", "c-1"]).prop_map(volume_name)
}

fn target_names() -> impl Strategy<Value = Name> {
    prop::sample::select(vec!["t", "T", "u"]).prop_map(name)
}

fn host_names() -> impl Strategy<Value = Name> {
    prop::sample::select(vec!["h", "i", "j"]).prop_map(name)
}

fn groups() -> impl Strategy<Value = Name> {
    prop::sample::select(vec!["a", "b", "c-1", "none"]).prop_map(name)
}

/// Generates UUIDs from a small set too. Collisions must be rejected.
fn ids() -> impl Strategy<Value = Uuid> {
    (1u128..12).prop_map(|n| Uuid::from_u128(n << 100))
}

fn new_volumes() -> impl Strategy<Value = Action> {
    let backings = prop_oneof![
        Just(Backing::Memory),
        Just(Backing::Null),
        any::<bool>().prop_map(|thick| Backing::Log { thick }),
        Just(Backing::Log { thick: false }),
        (0..3).prop_map(|i| Backing::Image { path: format!("/img{i}") }),
    ];
    let sizes = prop::option::of(prop::sample::select(vec![0u64, 512, 4096, 1 << 30, 1 << 61, 1000]));
    let blocks = prop::option::of(prop::sample::select(vec![512u32, 4096, 520]));
    let compressions = prop_oneof![3 => Just(None), 1 => compressions().prop_map(Some)];
    let replicas = prop_oneof![3 => Just(None), 1 => (0u8..5).prop_map(Some)];
    let lanes = prop_oneof![5 => Just(None), 1 => (0u8..18).prop_map(Some)];
    (ids(), volume_names(), backings, sizes, blocks, any::<bool>(), compressions, replicas, lanes).prop_map(
        |(id, name, backing, size_bytes, block_size_bytes, read_only, compression, replicas, lanes)| {
            Action::CreateVolume(NewVolume {
                erasure_code: None,
                min_replicas: None,
                failure_domain: None,
                id: VolumeId(id),
                name,
                backing,
                size_bytes,
                block_size_bytes,
                read_only,
                compression,
                replicas,
                lanes,
                class: None,
                node_selector: None,
                dedup: None,
                limits: QosLimits::default(),
                labels: Labels::default(),
                lazy: size_bytes != Some(512),
                force: false,
                identity: Default::default(),
                parent: None,
                encrypt: false,
                data_key: None,
            })
        },
    )
}

fn limits() -> impl Strategy<Value = QosChange> {
    let generated = || prop::sample::select(vec![0u64, 1, 5000, 5000, 1 << 30, 1 << 30, u64::MAX]);
    let values = || prop_oneof![4 => Just(None), 1 => generated().prop_map(Some)];
    let often = prop::option::weighted(0.9, prop::sample::select(vec![1u64, 5000, 100, 0]));
    (often, values(), values(), values()).prop_map(|(iops_max, iops_burst, max, burst)| QosChange {
        iops_max,
        iops_burst,
        bandwidth_max_bytes: max,
        bandwidth_burst_bytes: burst,
    })
}

fn compressions() -> impl Strategy<Value = Compression> {
    prop::sample::select(Compression::ALL.to_vec())
}

/// Generates devices whose paths collide with those of images.
fn new_devices() -> impl Strategy<Value = Action> {
    let sizes = prop::option::of(prop::sample::select(vec![1u64 << 40, 1 << 30, 4096]));
    (ids(), 0..4, sizes).prop_map(|(id, i, size_bytes)| {
        Action::AddDevice(NewDevice {
            id,
            path: format!("/img{i}"),
            size_bytes,
            class: None,
            force: false,
            identity: Default::default(),
            secret_hash: None,
            replaces: None,
        })
    })
}

fn lane_notes() -> impl Strategy<Value = LaneUpdate> {
    (1u64..5, 1u64..9, prop::collection::vec(1u64..4, 1..4)).prop_map(|(epoch, revision, replicas)| {
        LaneUpdate::Commit { record: lane_record(epoch, revision, &replicas) }
    })
}

fn snapshots() -> impl Strategy<Value = SnapshotName> {
    (groups(), prop::sample::select(vec!["s", "t"]))
        .prop_map(|(group, snapshot)| SnapshotName { group, snapshot: name(snapshot) })
}

/// Generates actions that involve the storage engine.
fn storage_actions() -> impl Strategy<Value = Action> {
    let ends = (1u64..8, prop::option::of(Just("stopped".to_owned())));
    let sources =
        (snapshots(), prop::option::of(prop::sample::select(vec!["a", "b", "x", "y"]).prop_map(name)));
    let clones = (ids(), sources, volume_names());
    prop_oneof![
        4 => new_devices(),
        2 => ids().prop_map(|device| Action::DrainDevice { device }),
        1 => ids().prop_map(|device| {
            Action::Report(NodeReport::FailDevice { device, cause: "write error".into() })
        }),
        6 => (ids(), any::<bool>()).prop_map(|(device, force)| Action::RemoveDevice { device, force }),
        2 => ends.prop_map(|(operation, failure)| {
            Action::Report(NodeReport::FinishOperation { operation, failure })
        }),
        1 => Just(Action::Report(NodeReport::RebuildReplicas)),
        1 => prop::option::of(groups()).prop_map(|group| Action::CheckGroups { group }),
        1 => (ids(), any::<bool>()).prop_map(|(device, clear_failure)| Action::ReopenDevice { device, clear_failure }),
        1 => ids().prop_map(|device| Action::Report(NodeReport::LoseDevice { device })),
        1 => (0u64..3, lane_notes())
            .prop_map(|(group, update)| {
                Action::Report(NodeReport::UpdateLane { group: GroupId(group), lane: 0, update })
            }),
        6 => (snapshots(), 1u64..30)
            .prop_map(|(snapshot, id)| Action::CreateSnapshot { snapshot, id: Some(id) }),
        2 => snapshots().prop_map(|snapshot| Action::DeleteSnapshot { snapshot }),
        4 => (snapshots(), any::<bool>())
            .prop_map(|(snapshot, force)| Action::RestoreSnapshot { snapshot, volume: None, force }),
        3 => (target_names(), snapshots(), ids()).prop_map(|(target, snapshot, id)| {
            let from = SnapshotVolumeName { snapshot, volume: None };
            Action::AttachSnapshot { target, from, id: VolumeId(id), nsid: None }
        }),
        4 => (target_names(), snapshots()).prop_map(|(target, snapshot)| {
            Action::DetachSnapshot { target, from: SnapshotVolumeName { snapshot, volume: None } }
        }),
        4 => clones.prop_map(|(id, (snapshot, volume), name)| {
            Action::CloneVolume(NewClone {
                id: VolumeId(id),
                from: SnapshotVolumeName { snapshot, volume },
                name, is_base: false, read_only: false })
        }),
        1 => (groups(), prop::option::of(compressions()))
            .prop_map(|(group, compression)| set_compression(group.as_str(), compression)),
    ]
}

fn new_hosts() -> impl Strategy<Value = Action> {
    let number = || prop::option::of(0..3);
    (ids(), host_names(), number(), number()).prop_map(|(id, name, nqn, iqn)| {
        let nqn = nqn.map(|i| Nqn::parse(&format!("nqn.2014-08.org.example:{i}")).unwrap());
        let iqn = iqn.map(|i| Iqn::parse(&format!("iqn.2014-08.org.example:{i}")).unwrap());
        // Without an IQN it is refused.
        let chap = iqn.is_some() || name.as_str() == "j";
        let chap = chap.then(|| Chap { secret: secret(id.as_u128() as u32), mutual: None, user: None });
        Action::CreateHost(NewHost { id, name, nqn, iqn, chap, limits: QosLimits::default() })
    })
}

/// Returns one of 3 secrets, so that the two directions sometimes collide.
fn secret(pick: u32) -> Secret<ChapSecret> {
    ChapSecret::parse(&format!("secret-number-{}", pick % 3)).unwrap().into()
}

fn chap_actions() -> impl Strategy<Value = Action> {
    let some = || prop::option::of((0u32..3).prop_map(secret));
    prop_oneof![
        3 => (host_names(), some(), some())
            .prop_map(|(host, secret, mutual)| Action::SetChap { host, secret, mutual, user: None }),
        1 => host_names().prop_map(|host| Action::ClearChap { host }),
        4 => (host_names(), 0..40_u8).prop_map(|(host, number)| {
            let iqn = Iqn::parse(&format!("iqn.2014-08.org.example:named{number}")).ok();
            Action::SetHostNames { host, nqn: None, iqn }
        }),
        3 => (host_names(), limits()).prop_map(|(host, change)| Action::SetHostLimits { host, change }),
        3 => (volume_names(), limits()).prop_map(|(volume, change)| Action::SetVolumeLimits { volume, change }),
    ]
}

fn new_targets() -> impl Strategy<Value = Action> {
    (ids(), target_names(), prop::option::of(0..3), any::<bool>()).prop_map(|(id, name, nqn, any_host)| {
        let nqn = nqn.map(|i| Nqn::parse(&format!("nqn.2014-08.org.example:{i}")).unwrap());
        Action::CreateTarget(NewTarget {
            id,
            name,
            nqn,
            iqn: None,
            listen: BTreeSet::new(),
            any_host,
            read_only: false,
        })
    })
}

/// Generates actions on the cluster's identity, nodes and tokens.
fn rotation_actions() -> impl Strategy<Value = RotationAction> {
    let (key, next) = (new_node(N1).public_key, PublicKey([9; 32]));
    prop::sample::select(vec![
        RotationAction::PrepareCa { certificate: vec![1], key: SecretKey::new([1; 32]).into() },
        RotationAction::CancelCa,
        RotationAction::SwitchCa { force: false },
        RotationAction::RetireCa,
        RotationAction::RequestKey(N1),
        RotationAction::AnnounceKey(next),
        RotationAction::SwitchKey(next),
        RotationAction::RetireKey(key),
        RotationAction::Confirm(1),
        RotationAction::Confirm(2),
    ])
}

fn cluster_actions() -> impl Strategy<Value = Action> {
    let hashes = || (0..2_u8).prop_map(|secret| SecretHash::of(&[secret]));
    let nodes = || (1..4_u64).prop_map(NodeId);
    let roles =
        prop::option::of(prop::collection::btree_set(prop::sample::select(NodeRole::ALL.to_vec()), 0..4));
    let tokens = (ids(), host_names(), prop::option::of(nodes()));
    prop_oneof![
        1 => host_names().prop_map(|name| Action::InitCluster(new_cluster(name.as_str()))),
        2 => (ids(), host_names()).prop_map(|(id, name)| Action::Report(NodeReport::InitNode { id, name })),
        2 => (hashes(), any::<bool>()).prop_map(|(hash, reusable)| {
            Action::CreateJoinToken { hash, expires_at_ms: u64::MAX, reusable }
        }),
        1 => hashes().prop_map(|hash| Action::RevokeJoinToken { hash }),
        3 => (hashes(), nodes()).prop_map(|(token, node)| Action::JoinNode { token, node: new_node(node) }),
        2 => (nodes(), prop::option::of(host_names()), roles).prop_map(|(node, name, roles)| {
            Action::UpdateNode { node, change: NodeChange { name, roles, ..NodeChange::default() } }
        }),
        2 => tokens.prop_map(|(id, name, node)| {
            Action::CreateToken(NewToken { id, name, role: Role::Viewer, project: None, hash: SecretHash::of(id.as_bytes()), node, expires_at_ms: None })
        }),
        1 => host_names().prop_map(|token| Action::RevokeToken { token }),
        2 => rotation_actions().prop_map(Action::Rotation),
        1 => groups().prop_map(|group| Action::OptimizeGroup { group }),
        1 => (groups(), groups()).prop_map(|(group, domain)| Action::JoinDedupDomain { group, domain }),
        2 => (1..3_u64).prop_map(|operation| Action::CancelOperation { operation }),
    ]
}

pub(super) fn actions() -> impl Strategy<Value = Action> {
    prop_oneof![
        16 => storage_actions(),
        6 => cluster_actions(),
        6 => new_volumes(),
        2 => new_hosts(),
        2 => new_targets(),
        2 => chap_actions(),
        1 => prop_oneof![
            3 => volume_names().prop_map(|volume| Action::DeleteVolume { volume }),
            1 => (groups(), any::<bool>()).prop_map(|(group, force)| Action::DeleteGroup { group, force }),
        ],
        1 => (target_names(), any::<bool>()).prop_map(|(target, force)| Action::DeleteTarget { target, force }),
        1 => host_names().prop_map(|host| Action::DeleteHost { host }),
        4 => (target_names(), volume_names(), prop::option::of(0u32..4))
            .prop_map(|(target, volume, nsid)| Action::AttachVolume { target, volume, nsid }),
        1 => (target_names(), volume_names())
            .prop_map(|(target, volume)| Action::DetachVolume { target, volume }),
        2 => (target_names(), host_names()).prop_map(|(target, host)| Action::AllowHosts { target, hosts: [host].into() }),
        1 => (target_names(), host_names()).prop_map(|(target, host)| Action::DenyHost { target, host }),
        1 => (target_names(), any::<bool>())
            .prop_map(|(target, any_host)| Action::SetAnyHost { target, any_host }),
        2 => (target_names(), groups(), prop::sample::select(AnaState::ALL.to_vec()))
            .prop_map(|(target, group, state)| Action::SetAnaState { target, group, state }),
        1 => (volume_names(), volume_names()).prop_map(|(volume, to)| Action::RenameVolume { volume, to }),
        1 => (volume_names(), prop::sample::select(vec![0u64, 512, 4096, 8192, 1000]), any::<bool>()).prop_map(
            |(volume, size_bytes, allow_shrink)| Action::ResizeVolume { volume, size_bytes, allow_shrink }
        ),
        1 => (ids(), prop::option::of(Just("write error".to_owned())))
            .prop_map(|(id, failure)| {
                Action::Report(NodeReport::LoseVolume { volume: VolumeId(id), failure })
            }),
        1 => ids().prop_map(|id| Action::ReopenVolume { volume: VolumeId(id) }),
        1 => (ids(), 0u64..4, prop::collection::vec(any::<u8>(), 0..4)).prop_map(|(id, generation, blob)| {
            Action::Report(NodeReport::SetReservation { volume: VolumeId(id), generation, blob })
        }),
        1 => prop::collection::vec(1u16..7, 0..6).prop_map(|ports| {
            let listen = ports.into_iter().map(|port| ([10, 0, 0, 1], port).into()).collect();
            Action::Report(NodeReport::SetPortals { listen })
        }),
        1 => (target_names(), 0u16..3).prop_map(|(target, port)| {
            let listen = [SocketAddr::from(([10, 0, 0, 1], port))].into();
            Action::SetListen { target, listen }
        }),
    ]
}

/// Returns true if `event` is consistent with the objects that exist, or no longer exist, in `state`.
pub(super) fn event_fits(state: &State, event: &Event) -> bool {
    let target = |name: &Name| state.exports().targets().get(name);
    match event {
        Event::AccessChanged { target: name }
        | Event::TargetCreated { target: name }
        | Event::TargetMoved { target: name } => target(name).is_some(),
        Event::AnaStateChanged { target: name, group, ana_group_id, state: ana } => {
            target(name).unwrap().ana_state(group) == *ana
                && target(name).unwrap().ana_group_id(&state.catalog().groups()[group]) == *ana_group_id
        }
        Event::ClusterInitialized => state.membership().cluster().is_some(),
        Event::ClusterVersionRaised { version } => state.membership().cluster_version() == *version,
        Event::JoinTokenRevoked { hash } => !state.membership().join_tokens().contains_key(hash),
        Event::JoinTokenCreated => !state.membership().join_tokens().is_empty(),
        Event::NodeJoined { node } | Event::NodeChanged { node } => {
            state.membership().nodes().contains_key(node)
        }
        Event::NodeRemoved { node } => state.membership.check_member(*node).is_err(),
        Event::TokenCreated { token } => state.tokens().all().contains_key(token),
        // A node's new token may have the name of the one that it replaces.
        Event::TokenRevoked { token } => {
            state.tokens().all().get(token).is_none_or(|token| token.node.is_some())
        }
        Event::IntentQueued { intent, node } => state.intents().all()[intent].node == *node,
        Event::IntentEnded { intent, .. } => !state.intents().all().contains_key(intent),
        Event::TombstoneAdded { node } => state.tombstones().of(*node).next().is_some(),
        Event::TombstonesCleared { node } => state.membership.is_member(*node),
        Event::OperationChanged { operation } => state.operations().all().contains_key(operation),
        Event::ProjectChanged | Event::SafeguardChanged | Event::TargetPrefixChanged => true,
        Event::Logged => !state.event_log().is_empty(),
        Event::ScheduleChanged { group } => state.catalog().groups().contains_key(group),
        Event::RecoveryAdvanced => state.membership().cluster().is_some(),
        Event::DeviceAdded { device } => state.devices().all()[device].state == DeviceState::Active,
        Event::DeviceClosed { device } => {
            state.devices().all().get(device).is_none_or(|device| device.state == DeviceState::Removed)
        }
        Event::DeviceDraining { device, operation } => {
            state.devices().all()[device].state == DeviceState::Draining
                && state.operations().all()[operation].is_running()
        }
        Event::DeviceFailed { device } => state.devices().all()[device].failure.is_some(),
        Event::DeviceReopened { device } => state.devices().all()[device].is_open(),
        Event::DeviceLost { device }
        | Event::DeviceGrown { device }
        | Event::DeviceClassChanged { device } => state.devices().all().contains_key(device),
        Event::DiskLocated { disk } => {
            state.devices().all().contains_key(disk)
                || state.catalog().volumes().contains_key(&VolumeId(*disk))
        }
        Event::DeviceMoved { device, from } => state.devices().all()[device].node != *from,
        Event::DeviceRemoved { device } => !state.devices().all().contains_key(device),
        Event::GroupsReassigned { groups } => !groups.is_empty(),
        Event::IncarnationChanged { .. } => true,
        Event::GroupLabelsChanged { group } | Event::GroupPolicyChanged { group } => {
            state.catalog().groups().contains_key(group)
        }
        Event::LaneUpdated { group, lane } => state
            .lanes()
            .record(*group, *lane)
            .is_none_or(|record| record.is_valid() && record.version.epoch > 0),
        Event::CheckStarted { operation, group } => match &state.operations().all()[operation].kind {
            OperationKind::CheckGroups { group: name } => {
                *group == name.as_ref().map(|name| state.catalog().groups()[name].id)
            }
            _ => false,
        },
        Event::DedupDomainJoined { group } => state.catalog().groups()[group].dedup.is_some(),
        Event::RebuildStarted { operation } => {
            state.operations().all()[operation].kind == OperationKind::RebuildReplicas {}
        }
        Event::PortalsChanged => !state.exports().portals().is_empty(),
        Event::OperationEnded { operation } => !state.operations().all()[operation].is_running(),
        Event::SnapshotCreated { group, snapshot } => {
            state.catalog().groups()[group].snapshots.last_key_value().unwrap().0 == snapshot
        }
        Event::SnapshotDeleted { group_id, snapshot, .. } => state
            .catalog()
            .group_by_id(*group_id)
            .is_none_or(|(_, group)| !group.snapshots.contains_key(snapshot)),
        Event::SnapshotRestored { group, snapshot, volumes } => {
            let snapshot = &state.catalog().groups()[group].snapshots[snapshot];
            let as_held = |id: &VolumeId| state.catalog().volumes()[id].size_bytes == snapshot.volumes[id];
            volumes.iter().all(as_held) && (volumes.len() == 1 || snapshot.volumes.keys().eq(volumes))
        }
        Event::DiscoveryChanged { generation } => state.exports().discovery_generation() == *generation,
        Event::HostChanged { host } => state.exports().hosts().contains_key(host),
        Event::HostLimitsChanged { host } | Event::HostLocated { host } => {
            state.exports().hosts().contains_key(host)
        }
        Event::VolumeLimitsChanged { volume } => state.catalog().volumes().contains_key(volume),
        Event::HostCreated { host } => state.exports().hosts().contains_key(host),
        Event::HostDeleted { host } => !state.exports().hosts().contains_key(host),
        Event::NamespaceAttached { target: name, nsid, volume } => {
            target(name).unwrap().namespaces.get(nsid) == Some(volume)
        }
        Event::NamespaceDetached { target: name, nsid, .. } => {
            target(name).is_none_or(|target| !target.namespaces.contains_key(nsid))
        }
        Event::GroupPreferenceChanged { group } => state.catalog().groups().contains_key(group),
        Event::UsageReported { node } => state.membership().nodes().contains_key(node),
        Event::NodeNamed { name } => state.membership().find_node(name).is_ok(),
        Event::ReservationSaved { volume, generation } => {
            state.catalog().volumes()[volume].reservation.as_ref().unwrap().generation == *generation
        }
        Event::TargetDeleted { target: name, .. } => target(name).is_none(),
        Event::TemporariesChanged | Event::ShareChanged => true,
        Event::BackupsChanged | Event::MirrorChanged | Event::MasterKeysChanged | Event::RotationChanged => {
            true
        }
        Event::ImportChanged { group } => state.imports().get(group).is_some(),
        Event::ImportEnded { group } => state.imports().get(group).is_none(),
        Event::VolumeCreated { volume } => state.catalog().volumes().contains_key(volume),
        Event::VolumeDeleted { volume, .. } => !state.catalog().volumes().contains_key(&volume.id),
        Event::VolumeLost { volume } => {
            matches!(state.catalog().volumes()[volume].backing, Backing::Image { .. })
        }
        Event::VolumeReopened { volume } => state.catalog().volumes()[volume].failure.is_none(),
        Event::VolumeRenamed { volume, from } => state.catalog().volumes()[volume].name != *from,
        Event::VolumeResized { volume, size_bytes, size_bytes_before, .. } => {
            state.catalog().volumes()[volume].size_bytes == *size_bytes && size_bytes != size_bytes_before
        }
    }
}

/// Returns element `pick` modulo the length of `all`, or `None` if it is empty.
fn nth<T>(pick: usize, all: impl Iterator<Item = T>) -> Option<T> {
    let all: Vec<T> = all.collect();
    let count = all.len();
    all.into_iter().nth(pick % count.max(1))
}

fn some_snapshot(state: &State, pick: usize) -> Option<SnapshotName> {
    let all = state.catalog().groups().iter().flat_map(|(group, of)| {
        let name =
            |snapshot: &Snapshot| SnapshotName { group: group.clone(), snapshot: snapshot.name.clone() };
        of.snapshots.values().map(name).collect::<Vec<_>>()
    });
    nth(pick, all)
}

fn some_member(state: &State, pick: usize) -> Option<SnapshotVolumeName> {
    let snapshot = some_snapshot(state, pick)?;
    let held = &state.catalog().find_snapshot(&snapshot).ok()?.1.volumes;
    let volume = &state.catalog().volumes()[nth(pick / 5, held.keys())?].name;
    Some(SnapshotVolumeName { snapshot, volume: Some(name(name_in_group(volume))) })
}

/// Rewrites 3 of 4 generated actions to use existing names and unique UUIDs. Otherwise almost all commands
/// would be rejected.
pub(super) fn steer(state: &State, action: &mut Action, pick: usize) -> Option<()> {
    if pick.is_multiple_of(4) {
        return None;
    }
    let fresh = Uuid::from_u128(u128::from(state.applied()) + 1000);
    let a_volume = || nth(pick, state.catalog().volume_names().keys()).cloned();
    let a_target = || nth(pick, state.exports().targets().keys()).cloned();
    let a_host = || nth(pick / 7, state.exports().hosts().keys()).cloned();
    match action {
        Action::AddDevice(new) => {
            (new.id, new.size_bytes) = (fresh, Some(1 << 40));
        }
        Action::CreateVolume(new) => {
            (new.id, new.size_bytes, new.block_size_bytes) = (VolumeId(fresh), Some(1 << 20), None);
            new.compression = None;
            if pick % 8 < 6 && state.active_devices().next().is_some() {
                new.backing = Backing::Log { thick: false };
            }
        }
        Action::CreateHost(new) => new.id = fresh,
        Action::CreateTarget(new) => new.id = fresh,
        Action::DrainDevice { device }
        | Action::ReopenDevice { device, .. }
        | Action::Report(NodeReport::LoseDevice { device })
        | Action::Report(NodeReport::FailDevice { device, .. }) => {
            *device = *nth(pick, state.devices().all().keys())?;
        }
        Action::RemoveDevice { device, .. } => {
            let over = |device: &&Device| device.state != DeviceState::Active;
            *device = nth(pick, state.devices().all().values().filter(over))?.id;
        }
        Action::Report(NodeReport::FinishOperation { operation, .. }) => {
            *operation = nth(pick, state.operations().all().values().filter(|o| o.is_running()))?.id;
        }
        Action::CreateSnapshot { snapshot, id } => {
            snapshot.group = nth(pick, state.log_volumes())?.group();
            let last = state.catalog().groups()[&snapshot.group].snapshots.last_key_value();
            // An engine never reuses the number of a deleted snapshot, to which clones may still refer.
            let origins =
                state.catalog().volumes_of(&snapshot.group).filter_map(|it| Some(it.origin?.snapshot));
            *id = Some(origins.fold(last.map_or(0, |(last, _)| *last), u64::max) + 1 + pick as u64 % 3);
        }
        Action::DeleteSnapshot { snapshot } => *snapshot = some_snapshot(state, pick)?,
        Action::RestoreSnapshot { snapshot, volume, .. } => {
            let from = some_member(state, pick)?;
            (*snapshot, *volume) = (from.snapshot, from.volume.filter(|_| pick.is_multiple_of(3)));
        }
        Action::AttachSnapshot { target, from, id, .. } => {
            (*target, *from, *id) = (a_target()?, some_member(state, pick)?, VolumeId(fresh));
        }
        Action::DetachSnapshot { target, from } => {
            let (to, attachment) =
                nth(pick, state.catalog().groups().keys().flat_map(|it| state.attached_snapshots(it)))?;
            (*target, *from) = (to.clone(), state.catalog().exported_name(attachment).parse().unwrap());
        }
        Action::DeleteGroup { group, .. } => *group = a_volume()?.group(),
        Action::CloneVolume(new) => {
            new.id = VolumeId(fresh);
            new.from = some_member(state, pick)?;
            new.name = volume_name(&format!("{}/{}", new.from.snapshot.group, ["x", "y", "z"][pick / 3 % 3]));
        }
        Action::SetGroupPolicy { group, compression, .. } => {
            *group = nth(pick, state.log_volumes())?.group();
            *compression = Some(Compression::ALL[pick / 4 % 3]);
        }
        Action::DeleteVolume { volume }
        | Action::ResizeVolume { volume, .. }
        | Action::SetVolumeLimits { volume, .. } => *volume = a_volume()?,
        Action::SetHostLimits { host, .. } | Action::SetHostNames { host, .. } => *host = a_host()?,
        Action::RenameVolume { volume, .. } => *volume = a_volume()?,
        Action::AttachVolume { target, volume, nsid } => {
            (*target, *volume, *nsid) = (a_target()?, a_volume()?, None);
        }
        Action::DetachVolume { target, volume } => {
            let attached = state.exports().targets().values().filter(|target| !target.namespaces.is_empty());
            let found = nth(pick, attached)?;
            *target = found.name.clone();
            *volume = state.catalog().volumes()[nth(pick / 5, found.namespaces.values())?].name.clone();
        }
        Action::SetChap { host, .. } | Action::ClearChap { host } => *host = a_host()?,
        Action::AllowHosts { target, hosts } => (*target, *hosts) = (a_target()?, [a_host()?].into()),
        Action::DenyHost { target, host } => {
            let found = nth(
                pick,
                state.exports().targets().values().filter(|target| !target.access.hosts.is_empty()),
            )?;
            *target = found.name.clone();
            *host = nth(pick / 5, found.access.hosts.iter())?.clone();
        }
        Action::SetAnyHost { target, .. } | Action::SetListen { target, .. } => *target = a_target()?,
        Action::SetAnaState { target, group, .. } => {
            let attached = state.exports().targets().values().filter(|target| !target.namespaces.is_empty());
            let found = nth(pick, attached)?;
            *target = found.name.clone();
            *group = state.catalog().volumes()[nth(pick / 5, found.namespaces.values())?].group();
        }
        Action::Report(NodeReport::UpdateLane { group, .. }) => *group = nth(pick, state.log_groups())?.1.id,
        Action::JoinDedupDomain { group, .. } => *group = nth(pick, state.log_volumes())?.group(),
        Action::Report(NodeReport::SetReservation { volume, .. }) => {
            *volume = state.catalog().volume_names()[&a_volume()?]
        }
        Action::Report(NodeReport::LoseVolume { volume, .. }) | Action::ReopenVolume { volume } => {
            let is_image = |volume: &&Volume| matches!(volume.backing, Backing::Image { .. });
            *volume = nth(pick, state.catalog().volumes().values().filter(is_image))?.id;
        }
        _ => {}
    }
    Some(())
}

fn steered() -> impl Strategy<Value = Vec<(Action, usize)>> {
    prop::collection::vec((actions(), 0..10_000usize), 1..120)
}

/// Every action succeeds often enough in the generated sequences.
#[test]
fn generated_sequences_cover_every_action() {
    let mut runner = TestRunner::deterministic();
    let mut successes = BTreeMap::<&str, u32>::new();
    for _ in 0..900 {
        let mut state = State::default();
        for (mut action, pick) in steered().new_tree(&mut runner).unwrap().current() {
            steer(&state, &mut action, pick);
            let label = action.label();
            let changed = state.apply(&command(action)).is_ok_and(|events| !events.is_empty());
            *successes.entry(label).or_default() += u32::from(changed);
        }
    }
    let rare: Vec<_> = successes.iter().filter(|(_, count)| **count < 10).collect();
    assert!(rare.is_empty() && successes.len() == 54, "{rare:?} of {successes:?}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn invariants_hold_after_every_command(actions in steered()) {
        let mut state = State::default();
        let mut second = State::default();
        for (time_ms, (mut action, pick)) in actions.into_iter().enumerate() {
            steer(&state, &mut action, pick);
            let command = Command { time_ms: time_ms as u64, action };
            let before = state.clone();
            let outcome = state.apply(&command);
            prop_assert_eq!(state.check(), Ok(()), "after {:?}", command);
            match &outcome {
                Ok(events) => {
                    prop_assert_eq!(state.applied(), before.applied() + 1);
                    for event in events {
                        prop_assert!(event_fits(&state, event), "{:?} of {:?}", event, command);
                    }
                    if events.is_empty() {
                        // Only the command count changed, so the service need not persist the command.
                        let mut counted = before.clone();
                        counted.applied += 1;
                        prop_assert_eq!(&state, &counted);
                    }
                }
                Err(_) => prop_assert_eq!(&state, &before),
            }
            // A second state machine that occasionally restarts from the serialized form must not diverge.
            let second_outcome = second.apply(&command);
            prop_assert_eq!(second_outcome, outcome);
            if pick.is_multiple_of(8) {
                second = State::decode(&second.encode()).unwrap();
                prop_assert_eq!(second.hash(), state.hash());
            }
        }
    }
}
