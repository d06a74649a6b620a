//! Resolves the name of a device: its UUID, or its path on any node.

use uuid::Uuid;

use ashlar_state::{ApiErrorKind, Device, ErrorCode, NodeId, Reason, State, is_same_disk};

/// Maximum number of devices that the error for an ambiguous name lists.
const CANDIDATES_LISTED_MAX: usize = 10;

/// Returns the only device that `name` refers to, on `node` or in the whole cluster.
///
/// # Errors
/// There is no such device, or there are several. The error lists them.
pub fn find_device<'a>(state: &'a State, name: &str, node: Option<NodeId>) -> Result<&'a Device, Reason> {
    only(state, name, node, &candidates(state, name, node))
}

/// Returns true if `name` is the UUID `id`, or the path `path`.
pub(super) fn is_name_of(name: &str, id: Uuid, path: &str) -> bool {
    Uuid::parse_str(name).map_or_else(|_| is_same_disk(name, path), |named| named == id)
}

/// Returns the devices of `node`, or of all nodes.
pub(super) fn devices_of(state: &State, node: Option<NodeId>) -> impl Iterator<Item = &Device> {
    state.devices().all().values().filter(move |device| node.is_none_or(|node| device.node == node))
}

pub(super) fn candidates<'a>(state: &'a State, name: &str, node: Option<NodeId>) -> Vec<&'a Device> {
    devices_of(state, node).filter(|device| is_name_of(name, device.id, &device.path)).collect()
}

pub(super) fn only<'a>(
    state: &State,
    name: &str,
    node: Option<NodeId>,
    candidates: &[&'a Device],
) -> Result<&'a Device, Reason> {
    let node_name = |node| state.membership().node_name(node);
    match candidates {
        [device] => Ok(*device),
        [] => {
            let place = node.map(|node| format!(" on node {}", node_name(node))).unwrap_or_default();
            Err(Reason::new(ApiErrorKind::NotFound, format!("there is no device {name}{place}"))
                .hint("run `ashlar device list` to see the existing devices"))
        }
        several => {
            let listed = several.iter().take(CANDIDATES_LISTED_MAX).map(|device| {
                let condition =
                    if device.displaced { "no longer at that path" } else { device.state.as_str() };
                format!("{} (node {}, {condition})", device.id, node_name(device.node))
            });
            let more = (several.len() > CANDIDATES_LISTED_MAX).then(|| "and others".to_owned());
            let listed: Vec<_> = listed.chain(more).collect();
            let hint = match several.iter().all(|device| device.node == several[0].node) {
                true => "name the device by its UUID",
                false => "name the device by its UUID, or add --node",
            };
            let cause = format!("{} devices have that path: {}", several.len(), listed.join(", "));
            Err(Reason::new(ErrorCode::DeviceAmbiguous, cause).hint(hint))
        }
    }
}
