//! The objects of the refusals scenario, and the requests that the cluster must refuse.

use ashlar_api::{ReopenDeviceRequest, ReplaceDeviceRequest};
use ashlar_control::service::ControlHandle;
use ashlar_state::testing::{
    log_volume, name, new_host, new_target, set_compression, snapshot_name, volume_name,
};
use ashlar_state::{
    Action, AnaState, ApiError, Backing, BackupAction, Compression, ErasureCode, FailureDomain, MirrorAction,
    MirrorChange, NewHost, NewVolume, NodeChange, NodeId, NodeRole, NvmeSecurityAction, ProjectAction,
    ProjectLimits, ProjectName, QosChange, Retention, RotationAction, ScheduleAction, SnapshotVolumeName,
    TemporariesStep, VolumeId,
};
use uuid::Uuid;

use crate::cluster::admin::set_replicas;
use crate::cluster::directed::Script;

pub(super) const MIB: u64 = 1 << 20;

/// A burst size without a limit.
const INVALID_LIMITS: QosChange = QosChange {
    iops_max: None,
    iops_burst: Some(10),
    bandwidth_max_bytes: None,
    bandwidth_burst_bytes: None,
};

/// The call of the control plane that a route of the API makes.
#[derive(Clone, Debug)]
pub(super) enum Request {
    Actions(Vec<Action>),
    AddDevice { node: NodeId, path: &'static str, force: bool },
    AttachSnapshot { target: &'static str, id: VolumeId, nsid: Option<u32> },
    Clone(Box<NewVolume>),
    CloneCurrent(Box<NewVolume>),
    MoveGroup(NodeId),
    RemoveNode(NodeId),
    ReopenDevice { device: Uuid, path: &'static str },
    ReplaceDevice { old: Uuid, new: Uuid, path: &'static str },
    RotateMasterKey,
}

/// Returns the source of all clones and attachments.
fn source() -> SnapshotVolumeName {
    SnapshotVolumeName::parse("g@s/v1").expect("a valid name")
}

fn project(step: ProjectAction) -> Action {
    Action::Project { project: ProjectName::parse("acme").expect("a valid name"), step }
}

impl Request {
    pub async fn send(self, control: &ControlHandle) -> Result<(), ApiError> {
        match self {
            Self::Actions(actions) => control.submit_all(actions).await,
            Self::AddDevice { node, path, force } => {
                control.add_device_on(Some(node), path.into(), None, None, force).await.map(drop)
            }
            Self::AttachSnapshot { target, id, nsid } => {
                control.attach_snapshot(name(target), source(), id, nsid).await.map(drop)
            }
            Self::Clone(new) => control.clone_volume(source(), *new, None).await.map(drop),
            Self::CloneCurrent(new) => {
                control.clone_current(&volume_name("g/v1"), *new, None).await.map(drop)
            }
            Self::MoveGroup(to) => control.move_group(&name("g"), to).await.map(drop),
            Self::RemoveNode(node) => control.remove_node(node, false).await,
            Self::ReopenDevice { device, path } => {
                let state = control.state();
                let request = ReopenDeviceRequest { path: Some(path.into()), accept_loss: None };
                control.reopen_device(&state.devices().all()[&device], &request).await
            }
            Self::ReplaceDevice { old, new, path } => {
                let request = ReplaceDeviceRequest { path: path.into(), ..Default::default() };
                control.replace_device(&old.to_string(), new, &request).await.map(drop)
            }
            Self::RotateMasterKey => control.rotate_master_key(None, false).await.map(drop),
        }
    }
}

/// Builds requests for a cluster of 3 nodes in which target `g` exports volume `g/v1`.
pub(super) struct Requests<'a> {
    script: &'a Script,
    /// The node that the requests about nodes and disks name.
    node: NodeId,
}

impl<'a> Requests<'a> {
    pub fn new(script: &'a Script) -> Self {
        Self {
            script,
            node: script.bed.choose(script.group().replica_nodes()).expect("the group spans nodes"),
        }
    }

    fn new_id(&self) -> VolumeId {
        VolumeId(self.script.tenant.operator().new_id())
    }

    fn volume(&self, text: &str) -> NewVolume {
        NewVolume { id: self.new_id(), ..log_volume(text) }
    }

    /// Returns a volume of a group with two lanes.
    pub fn striped(&self, text: &str) -> NewVolume {
        NewVolume { size_bytes: Some(4 * MIB), lanes: Some(2), ..self.volume(text) }
    }

    /// Returns the actions that create the other objects.
    pub fn set_up(&self) -> Vec<Action> {
        let limits = ProjectLimits { quota_bytes: Some(MIB), objects_max: None };
        vec![
            Action::CreateSnapshot { snapshot: snapshot_name("g@s"), id: None },
            Action::CreateVolume(self.striped("striped/thin")),
            Action::CreateVolume(NewVolume { backing: Backing::Null, ..self.volume("null") }),
            Action::CreateHost(new_host("h")),
            Action::CreateTarget(new_target("t")),
            Action::AllowHosts { target: name("t"), hosts: [name("h")].into() },
            project(ProjectAction::Create { limits, adopt: false }),
        ]
    }

    /// Returns the requests that the cluster must refuse, in any order.
    pub fn refused(&self) -> Vec<Request> {
        let actions = [self.creations(), Self::of_storage(), Self::of_exports(), self.of_the_cluster()];
        let mut requests: Vec<_> =
            actions.into_iter().flatten().map(|it| Request::Actions(vec![it])).collect();
        requests.extend(Self::sequences().into_iter().map(Request::Actions));
        requests.extend(self.invalid_volumes().into_iter().map(|new| Request::Clone(new.into())));
        requests.extend(self.invalid_volumes().into_iter().map(|new| Request::CloneCurrent(new.into())));
        for path in ["/dev/absent", "/dev/copy", "/dev/tiny"] {
            requests.push(Request::ReplaceDevice { old: self.device(), new: self.new_id().0, path });
            requests.extend([false, true].map(|force| Request::AddDevice { node: self.node, path, force }));
        }
        requests.extend([
            Request::AttachSnapshot { target: "absent", id: self.new_id(), nsid: None },
            Request::AttachSnapshot { target: "g", id: self.new_id(), nsid: Some(1) },
            Request::MoveGroup(NodeId(99)),
            Request::RemoveNode(self.node),
            Request::ReopenDevice { device: self.device(), path: "/dev/blank" },
            Request::RotateMasterKey,
        ]);
        requests
    }

    /// Returns volumes that can be neither created nor cloned.
    fn invalid_volumes(&self) -> Vec<NewVolume> {
        vec![
            self.volume("g/v1"),
            self.volume("striped/thin"),
            self.volume("acme.beyond-quota"),
            NewVolume { replicas: Some(4), ..self.volume("new") },
            NewVolume {
                replicas: Some(2),
                failure_domain: Some(FailureDomain::Device),
                ..self.volume("new")
            },
            NewVolume { failure_domain: FailureDomain::parse("rack").ok(), ..self.volume("new") },
            NewVolume { erasure_code: ErasureCode::parse("4+2").ok(), ..self.volume("new") },
            NewVolume { encrypt: true, ..self.volume("new") },
        ]
    }

    fn creations(&self) -> Vec<Action> {
        let image =
            |path: &str| NewVolume { backing: Backing::Image { path: path.into() }, ..self.volume("new") };
        let refused_by_the_node = [
            NewVolume { backing: Backing::Memory, ..self.volume("new") },
            image("/dev/absent"),
            image("/dev/copy"),
            // The node has opened the disk when it finds that the size differs.
            image("/dev/blank"),
        ];
        self.invalid_volumes().into_iter().chain(refused_by_the_node).map(Action::CreateVolume).collect()
    }

    fn of_storage() -> Vec<Action> {
        let volume = || volume_name("g/v1");
        let schedule = ScheduleAction::Set { interval_seconds: 0, retention: Retention::default() };
        vec![
            Action::DeleteVolume { volume: volume() },
            Action::RenameVolume { volume: volume(), to: volume_name("striped/thin") },
            Action::ResizeVolume { volume: volume(), size_bytes: 4096, allow_shrink: false },
            Action::SetVolumeLimits { volume: volume(), change: INVALID_LIMITS },
            Action::FlattenVolume { volume: volume_name("absent") },
            Action::DeleteGroup { group: name("g"), force: false },
            Action::RenameGroup { group: name("g"), to: name("striped") },
            set_replicas(&name("g"), 4, 2),
            set_replicas(&name("g"), 2, 3),
            Action::PinGroup { group: name("g"), node: Some(NodeId(99)) },
            Action::JoinDedupDomain { group: name("null"), domain: name("d") },
            Action::OptimizeGroup { group: name("absent") },
            Action::CheckGroups { group: Some(name("absent")) },
            Action::CreateSnapshot { snapshot: snapshot_name("g@s"), id: None },
            Action::CreateSnapshot { snapshot: snapshot_name("null@s"), id: None },
            Action::RestoreSnapshot { snapshot: snapshot_name("g@s"), volume: None, force: false },
            Action::RestoreSnapshot {
                snapshot: snapshot_name("g@s"),
                volume: Some(name("absent")),
                force: true,
            },
            Action::DeleteSnapshot { snapshot: snapshot_name("g@absent") },
            Action::Schedule { group: name("g"), step: schedule },
            Action::Temporaries { group: name("g"), tag: name("absent"), step: TemporariesStep::Renew },
            Action::Backup(BackupAction::RemoveRepository { repository: name("absent") }),
            Action::Mirror(MirrorAction::Group { group: name("g"), change: MirrorChange::Sync }),
        ]
    }

    fn of_exports() -> Vec<Action> {
        vec![
            Action::CreateTarget(new_target("g")),
            Action::DeleteTarget { target: name("g"), force: false },
            Action::AttachVolume { target: name("g"), volume: volume_name("null"), nsid: Some(1) },
            Action::DetachVolume { target: name("g"), volume: volume_name("absent") },
            Action::DetachSnapshot { target: name("absent"), from: source() },
            Action::AllowHosts { target: name("t"), hosts: [name("absent")].into() },
            Action::DenyHost { target: name("absent"), host: name("h") },
            Action::SetAnaState { target: name("t"), group: name("absent"), state: AnaState::Inaccessible },
            Action::CreateHost(NewHost { nqn: new_host("h").nqn, ..new_host("twin") }),
            Action::DeleteHost { host: name("h") },
            Action::SetHostNames { host: name("absent"), nqn: new_host("h").nqn, iqn: None },
            Action::ClearChap { host: name("absent") },
            Action::NvmeSecurity { step: NvmeSecurityAction::ClearTls(name("absent")) },
        ]
    }

    /// Returns the only device of the owner of group `g`.
    fn device(&self) -> Uuid {
        let state = self.script.bed.state().expect("the nodes are up");
        state.devices().of_node(self.script.group().owner).next().expect("the owner has a device").id
    }

    fn of_the_cluster(&self) -> Vec<Action> {
        let device = self.device();
        let change = NodeChange { roles: Some([NodeRole::Control].into()), ..NodeChange::default() };
        vec![
            Action::DrainDevice { device },
            Action::RemoveDevice { device, force: false },
            Action::LocateDisk { disk: device, path: "/dev/copy".into(), identity: None },
            Action::UpdateNode { node: self.node, change },
            Action::DrainNode { node: NodeId(99), draining: true },
            Action::SetMaintenance { node: NodeId(99), until_ms: Some(1) },
            Action::CancelOperation { operation: 99 },
            Action::RevokeToken { token: name("absent") },
            Action::Rotation(RotationAction::SwitchCa { force: false }),
            project(ProjectAction::Create { limits: ProjectLimits::default(), adopt: false }),
        ]
    }

    /// Returns requests with several steps, of which only the last is invalid.
    fn sequences() -> Vec<Vec<Action>> {
        let labels = [("not a key".to_owned(), Some("x".to_owned()))].into();
        vec![
            vec![
                set_compression("g", Some(Compression::Lz4)),
                Action::SetGroupLabels { group: name("g"), labels },
            ],
            vec![
                Action::CreateHost(new_host("new")),
                Action::LocateHost { host: name("new"), node: Some(NodeId(99)) },
            ],
            vec![
                Action::SetAnyHost { target: name("t"), any_host: true },
                Action::SetHostLimits { host: name("h"), change: INVALID_LIMITS },
            ],
        ]
    }
}
