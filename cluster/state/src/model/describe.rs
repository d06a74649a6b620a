//! The descriptions and labels of actions.

use crate::{Action, JoinToken, NodeId, RotationAction};

impl Action {
    /// Like [`Self::describe`], but calls a node by the name that `name_of` returns.
    pub fn describe_with(&self, name_of: impl FnOnce(NodeId) -> String) -> String {
        let text = self.describe();
        match self {
            Action::DrainNode { node, .. }
            | Action::SetMaintenance { node, .. }
            | Action::Rotation(RotationAction::RequestKey(node))
            | Action::UpdateNode { node, .. } => text.replace(&node.to_string(), &name_of(*node)),
            _ => text,
        }
    }

    /// Returns a human-readable description of the action, used as the `request` of an error.
    pub fn describe(&self) -> String {
        match self {
            Action::Report(report) => report.describe(),
            Action::AddDevice(new) => format!("add device {}", new.path),
            Action::AllowHosts { target, hosts } => {
                let noun = if hosts.len() == 1 { "host" } else { "hosts" };
                let names = crate::error::list_names(hosts.iter().map(ToString::to_string).collect());
                format!("allow {noun} {names} on target {target}")
            }
            Action::AttachSnapshot { target, from, .. } => format!("attach {from} to target {target}"),
            Action::DetachSnapshot { target, from } => format!("detach {from} from target {target}"),
            Action::DeleteGroup { group, .. } => format!("delete group {group}"),
            Action::Temporaries { tag, step, .. } => step.describe(tag),
            Action::Share { volume, host, step } => step.describe(volume, host),
            Action::AttachVolume { target, volume, .. } => {
                format!("attach volume {volume} to target {target}")
            }
            Action::Recovery(step) => step.describe(),
            Action::NvmeSecurity { step } => step.describe(),
            Action::ClearChap { host } => format!("disable CHAP for host {host}"),
            Action::CheckGroups { group: Some(group) } => format!("verify group {group}"),
            Action::CheckGroups { group: None } => "verify all groups".to_owned(),
            Action::CloneVolume(new) => format!("clone {} to volume {}", new.from, new.name),
            Action::OptimizeGroup { group } => format!("optimize group {group}"),
            Action::JoinDedupDomain { group, domain } => {
                format!("add group {group} to dedup domain {domain}")
            }
            Action::CreateHost(new) => format!("add host {}", new.name),
            Action::CreateSnapshot { snapshot, .. } => format!("create snapshot {snapshot}"),
            Action::CreateTarget(new) => format!("create target {}", new.name),
            Action::CreateVolume(new) => format!("create volume {}", new.name),
            Action::DeleteHost { host } => format!("remove host {host}"),
            Action::DeleteSnapshot { snapshot } => format!("delete snapshot {snapshot}"),
            Action::DeleteTarget { target, .. } => format!("delete target {target}"),
            Action::DeleteVolume { volume } => format!("delete volume {volume}"),
            Action::DenyHost { target, host } => format!("deny host {host} on target {target}"),
            Action::DetachVolume { target, volume } => format!("detach volume {volume} from target {target}"),
            Action::LocateDisk { disk, path, .. } => format!("record {path} as the disk of {disk}"),
            Action::DrainDevice { device } => format!("drain device {device}"),
            Action::CancelOperation { operation } => format!("cancel operation {operation}"),
            Action::ReportOperation { operation, .. } => {
                format!("record the progress of operation {operation}")
            }
            #[cfg(any(test, feature = "testing"))]
            Action::Announce { .. } => "make an announcement".to_owned(),
            Action::RaiseClusterVersion { to } => format!("raise the cluster version to {to}"),
            Action::Backup(action) => action.describe(),
            Action::Mirror(action) => action.describe(),
            Action::MasterKey(action) => action.describe(),
            Action::Rotation(action) => action.describe(),
            Action::Import(action) => action.describe(),
            Action::InitCluster(_) => "initialise the cluster".to_owned(),
            Action::CreateJoinToken { .. } => "create a join token".to_owned(),
            Action::RevokeJoinToken { hash } => format!("revoke join token {}", JoinToken::id(hash)),
            Action::JoinNode { node, .. } => format!("add node {} to the cluster", node.name),
            Action::UpdateNode { node, .. } => format!("change node {node}"),
            Action::Project { project, step } => step.describe(project),
            Action::CreateToken(new) => format!("create token {}", new.name),
            Action::RevokeToken { token } => format!("revoke token {token}"),
            Action::SetHostNames { host, .. } => format!("set the NQN or IQN of host {host}"),
            Action::RemoveDevice { device, .. } => format!("remove device {device}"),
            Action::ReopenDevice { device, .. } => format!("bring device {device} back online"),
            Action::ReopenVolume { volume } => format!("reopen volume {volume}"),
            Action::FlattenVolume { volume } => format!("flatten volume {volume}"),
            Action::RenameGroup { group, to } => format!("rename group {group} to {to}"),
            Action::RenameVolume { volume, to } => format!("rename volume {volume} to {to}"),
            Action::ResizeVolume { volume, size_bytes, .. } => {
                format!("resize volume {volume} to {size_bytes} bytes")
            }
            Action::RestoreSnapshot { snapshot, volume: Some(volume), .. } => {
                format!("restore {snapshot}/{volume}")
            }
            Action::RestoreSnapshot { snapshot, .. } => format!("restore snapshot {snapshot}"),
            Action::Log(_) => "update the event log".to_owned(),
            Action::Schedule { group, step } => step.describe(group),
            Action::SetAnaState { target, group, state } => {
                format!("set group {group} of target {target} to {}", state.as_str())
            }
            Action::SetAnyHost { target, any_host: true } => format!("allow any host on target {target}"),
            Action::SetAnyHost { target, any_host: false } => {
                format!("allow only listed hosts on target {target}")
            }
            Action::SetChap { host, secret: None, mutual: None, .. } => {
                format!("set the CHAP user name of host {host}")
            }
            Action::SetChap { host, .. } => format!("set the CHAP secrets of host {host}"),
            Action::ProtectGroup { group, protected: true } => format!("protect group {group}"),
            Action::ProtectGroup { group, protected: false } => format!("unprotect group {group}"),
            Action::ProtectSnapshot { snapshot, protected: true } => format!("protect snapshot {snapshot}"),
            Action::ProtectSnapshot { snapshot, protected: false } => {
                format!("unprotect snapshot {snapshot}")
            }
            Action::OfferTemplate { snapshot, offered: true } => format!("offer template {snapshot}"),
            Action::OfferTemplate { snapshot, offered: false } => format!("withdraw template {snapshot}"),
            Action::SetTargetPrefix(prefix) => format!("set the target prefix {prefix}"),
            Action::SetGroupLabels { group, .. } => format!("change the labels of group {group}"),
            Action::SetGroupPolicy { group, .. } => format!("change group {group}"),
            Action::SetGroupDevices { group, .. } => {
                format!("change the class or the nodes of group {group}")
            }
            Action::SetDeviceClass { device, class } => {
                format!("set the class of device {device} to {class}")
            }
            Action::MoveGroup { group, .. } => format!("move group {group}"),
            Action::ReplaceStore { group, kind, .. } => format!("move a {} of group {group}", kind.noun()),
            Action::AddCopyset { group, .. } => format!("add a copyset to group {group}"),
            Action::LocateHost { host, node: Some(_) } => format!("set the node of host {host}"),
            Action::LocateHost { host, node: None } => format!("clear the node of host {host}"),
            Action::PinGroup { group, node: Some(_) } => format!("pin group {group}"),
            Action::PinGroup { group, node: None } => format!("unpin group {group}"),
            Action::DrainNode { node, draining: true } => format!("drain node {node}"),
            Action::DrainNode { node, draining: false } => format!("stop draining node {node}"),
            Action::SetMaintenance { node, until_ms: Some(_) } => {
                format!("start the maintenance of node {node}")
            }
            Action::SetMaintenance { node, until_ms: None } => format!("end the maintenance of node {node}"),
            Action::ReplaceNode { node } => format!("replace the replicas of node {node}"),
            Action::SetHostLimits { host, .. } => format!("change the limits of host {host}"),
            Action::SetListen { target, .. } => format!("change the listen addresses of target {target}"),
            Action::SetVolumeLimits { volume, .. } => format!("change the limits of volume {volume}"),
        }
    }

    /// Returns a short label for logs and metrics, unique per variant.
    pub fn label(&self) -> &'static str {
        match self {
            Action::Report(report) => report.label(),
            Action::AddDevice(_) => "add_device",
            Action::AllowHosts { .. } => "allow_host",
            Action::AttachSnapshot { .. } => "attach_snapshot",
            Action::DetachSnapshot { .. } => "detach_snapshot",
            Action::DeleteGroup { .. } => "delete_group",
            Action::Temporaries { .. } => "temporaries",
            Action::Share { .. } => "share",
            Action::AttachVolume { .. } => "attach_volume",
            Action::Recovery(step) => step.label(),
            Action::NvmeSecurity { step } => step.label(),
            Action::ClearChap { .. } => "clear_chap",
            Action::CheckGroups { .. } => "check_groups",
            Action::CloneVolume(_) => "clone_volume",
            Action::OptimizeGroup { .. } => "optimize_group",
            Action::JoinDedupDomain { .. } => "join_dedup_domain",
            Action::CreateHost(_) => "create_host",
            Action::CreateSnapshot { .. } => "create_snapshot",
            Action::CreateTarget(_) => "create_target",
            Action::CreateVolume(_) => "create_volume",
            Action::DeleteHost { .. } => "delete_host",
            Action::DeleteSnapshot { .. } => "delete_snapshot",
            Action::DeleteTarget { .. } => "delete_target",
            Action::DeleteVolume { .. } => "delete_volume",
            Action::DenyHost { .. } => "deny_host",
            Action::DetachVolume { .. } => "detach_volume",
            Action::LocateDisk { .. } => "locate_disk",
            Action::DrainDevice { .. } => "drain_device",
            Action::CancelOperation { .. } => "cancel_operation",
            Action::ReportOperation { .. } => "report_operation",
            #[cfg(any(test, feature = "testing"))]
            Action::Announce { .. } => "announce",
            Action::RaiseClusterVersion { .. } => "raise_cluster_version",
            Action::Backup(_) => "backup",
            Action::Mirror(action) => action.label(),
            Action::MasterKey(_) => "master_key",
            Action::Rotation(_) => "rotation",
            Action::Import(_) => "import",
            Action::InitCluster(_) => "init_cluster",
            Action::CreateJoinToken { .. } => "create_join_token",
            Action::RevokeJoinToken { .. } => "revoke_join_token",
            Action::JoinNode { .. } => "join_node",
            Action::UpdateNode { .. } => "update_node",
            Action::Project { step, .. } => step.label(),
            Action::CreateToken(_) => "create_token",
            Action::RevokeToken { .. } => "revoke_token",
            Action::SetHostNames { .. } => "set_host_names",
            Action::RemoveDevice { .. } => "remove_device",
            Action::ReopenDevice { .. } => "reopen_device",
            Action::ReopenVolume { .. } => "reopen_volume",
            Action::FlattenVolume { .. } => "flatten_volume",
            Action::RenameGroup { .. } => "rename_group",
            Action::RenameVolume { .. } => "rename_volume",
            Action::ResizeVolume { .. } => "resize_volume",
            Action::RestoreSnapshot { .. } => "restore_snapshot",
            Action::Log(_) => "log",
            Action::Schedule { step, .. } => step.label(),
            Action::SetAnaState { .. } => "set_ana_state",
            Action::SetAnyHost { .. } => "set_any_host",
            Action::SetChap { .. } => "set_chap",
            Action::ProtectGroup { protected: true, .. } => "protect_group",
            Action::ProtectGroup { protected: false, .. } => "unprotect_group",
            Action::ProtectSnapshot { protected: true, .. } => "protect_snapshot",
            Action::ProtectSnapshot { protected: false, .. } => "unprotect_snapshot",
            Action::OfferTemplate { offered: true, .. } => "offer_template",
            Action::OfferTemplate { offered: false, .. } => "withdraw_template",
            Action::SetTargetPrefix(_) => "set_target_prefix",
            Action::SetGroupLabels { .. } => "set_group_labels",
            Action::SetGroupPolicy { .. } => "set_group_policy",
            Action::SetGroupDevices { .. } => "set_group_devices",
            Action::SetDeviceClass { .. } => "set_device_class",
            Action::MoveGroup { .. } => "move_group",
            Action::ReplaceStore { .. } => "replace_store",
            Action::AddCopyset { .. } => "add_copyset",
            Action::LocateHost { .. } => "locate_host",
            Action::PinGroup { .. } => "pin_group",
            Action::DrainNode { .. } => "drain_node",
            Action::SetMaintenance { .. } => "set_maintenance",
            Action::ReplaceNode { .. } => "replace_node",
            Action::SetHostLimits { .. } => "set_host_limits",
            Action::SetListen { .. } => "set_listen",
            Action::SetVolumeLimits { .. } => "set_volume_limits",
        }
    }
}
