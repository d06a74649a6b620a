//! The command line of the simulated operator.
//!
//! The simulator has no HTTP server. Each command therefore makes the one call of the control plane that its route makes,
//! and has no logic of its own.

use ashlar_control::service::{ControlHandle, Scope, plan_salvage};
use ashlar_state::{Action, ApiError, ApiErrorKind, Name, VolumeName};

/// Runs the command that consists of `words`, starting with `ashlar`.
pub(super) async fn run(control: &ControlHandle, words: &[String]) -> Result<(), ApiError> {
    let state = control.state();
    let node_id = |name: &str| {
        let node = state.membership().nodes().iter().find(|(_, node)| node.name.as_str() == name);
        *node.expect("the remedy names a node").0
    };
    let words: Vec<_> = words.iter().map(String::as_str).collect();
    match words[1..] {
        ["device", "remove", device] => {
            let device = ashlar_control::service::find_device(&state, device, None)
                .expect("the remedy names a device");
            control.remove_device(device, false, None).await.map(drop)
        }
        ["device", "replace", old, new] => {
            let request = ashlar_api::ReplaceDeviceRequest { path: new.into(), ..Default::default() };
            let new_id = uuid::Uuid::new_v5(&uuid::Uuid::nil(), old.as_bytes());
            control.replace_device(old, new_id, &request).await.map(drop)
        }
        ["device", "reopen", device] | ["device", "reopen", device, "--path", _] => {
            let device = ashlar_control::service::find_device(&state, device, None)
                .expect("the remedy names a device");
            let path = words.get(5).map(ToString::to_string);
            control.reopen_device(device, &ashlar_api::ReopenDeviceRequest { path, accept_loss: None }).await
        }
        ["device", "add", path, "--node", node] => {
            let request = ashlar_api::AddDeviceRequest { path: path.into(), ..Default::default() };
            control.add_requested_device(node_id(node), request).await.map(drop)
        }
        ["node", "maintenance", node, "--end"] => {
            control.submit(Action::SetMaintenance { node: node_id(node), until_ms: None }).await.map(drop)
        }
        ["node", "drain", node, "--cancel"] => {
            control.submit(Action::DrainNode { node: node_id(node), draining: false }).await.map(drop)
        }
        ["node", "remove", node, "--force"] => {
            let shown = control.node_loss(node_id(node)).await;
            control.abandon_node(node_id(node), Some(shown.token)).await
        }
        ["node", "remove", node] => match control.remove_node(node_id(node), false).await {
            // The command line then drains the node. No remedy removes a node that has replicas to wait for.
            Err(error) if error.kind == ApiErrorKind::InUse => {
                control.submit(Action::DrainNode { node: node_id(node), draining: true }).await?;
                control.remove_node(node_id(node), false).await
            }
            result => result,
        },
        ["group", "set", group, "--min-replicas", count] => {
            let action = Action::SetGroupPolicy {
                group: Name::parse(group).expect("the remedy names a group"),
                compression: None,
                replicas: None,
                erasure_code: None,
                min_replicas: Some(count.parse().expect("the remedy has a number")),
                failure_domain: None,
            };
            control.submit(action).await.map(drop)
        }
        ["group", "set", group, "--class", class, "--any-node"] => {
            let group = Name::parse(group).expect("the remedy names a group");
            control
                .submit(crate::cluster::classes::set_devices(&group, class.parse().ok(), None))
                .await
                .map(drop)
        }
        ["group", "salvage", group] | ["group", "salvage", group, "--keep", _] => {
            let group = Name::parse(group).expect("the remedy names a group");
            let live = control.live(&state, Scope::All).await;
            let (_, actions) = plan_salvage(&state, &live, &group, words.get(5).copied().map(node_id))?;
            for action in actions {
                control.submit(action).await?;
            }
            Ok(())
        }
        ["volume", "flatten", volume] => {
            let volume = VolumeName::parse(volume).expect("the remedy names a volume");
            control.submit(Action::FlattenVolume { volume }).await.map(drop)
        }
        ["volume", "reopen", volume] => {
            let volume = VolumeName::parse(volume).ok().and_then(|name| state.catalog().volume(&name));
            control
                .submit(Action::ReopenVolume { volume: volume.expect("the remedy names a volume").id })
                .await
                .map(drop)
        }
        _ => panic!("the simulated operator does not know the command {words:?}"),
    }
}
