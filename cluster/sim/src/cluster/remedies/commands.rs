//! The command line of the simulated operator.
//!
//! The simulator has no HTTP server. Each command therefore makes the one call of the control plane that its route makes,
//! and has no logic of its own.

use ashlar_control::service::ControlHandle;
use ashlar_state::ApiError;

/// Runs the command that consists of `words`, starting with `ashlar`.
pub(super) async fn run(control: &ControlHandle, words: &[String]) -> Result<(), ApiError> {
    let state = control.state();
    let node_id = |name: &str| {
        let node = state.membership().nodes().iter().find(|(_, node)| node.name.as_str() == name);
        *node.expect("the remedy names a node").0
    };
    let words: Vec<_> = words.iter().map(String::as_str).collect();
    match words[1..] {
        ["device", "replace", old, new] => {
            let request = ashlar_api::ReplaceDeviceRequest { path: new.into(), ..Default::default() };
            let new_id = uuid::Uuid::new_v5(&uuid::Uuid::nil(), old.as_bytes());
            control.replace_device(old, new_id, &request).await.map(drop)
        }
        ["device", "reopen", device] | ["device", "reopen", device, "--path", _] => {
            let device = ashlar_control::service::find_device(&state, device, None)
                .expect("the remedy names a device");
            control.reopen_device(device, words.get(4).copied()).await
        }
        ["device", "add", path, "--node", node] => {
            control.add_device_on(Some(node_id(node)), path.into(), None, false).await.map(drop)
        }
        _ => panic!("the simulated operator does not know the command {words:?}"),
    }
}
