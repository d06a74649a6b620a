//! The sockets and the devices of the vhost-user-blk target.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use uuid::Uuid;

/// Maximum length of the path of a Unix socket.
pub const VHOST_PATH_BYTES_MAX: usize = 107;

/// Returns the path of the socket through which `host` reaches `volume`. It does not depend on the volume's name, so
/// that a running guest can reconnect after a rename.
pub fn vhost_socket_path(directory: &str, host: &str, volume: Uuid) -> String {
    format!("{}/{host}/{volume}.sock", directory.trim_end_matches('/'))
}

/// A disk of a virtual machine that is connected over vhost-user-blk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VhostDeviceView {
    /// Name of the host whose socket it uses.
    pub host: String,
    /// Namespace id of the volume.
    pub nsid: u32,
    /// Name of the node that it is connected to.
    pub node: String,
    /// Number of queues in use; 0 while the guest is paused or has no driver.
    pub queues: u32,
    /// Milliseconds since it connected.
    pub age_ms: u64,
}
