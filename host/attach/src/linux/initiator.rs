//! The interface of the kernel's initiators.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use uuid::Uuid;

use super::disk::Disk;
use crate::{HostId, HostKeys, Result};

/// One path to a target: an NVMe controller or an iSCSI session.
pub struct Session {
    /// Its directory in sysfs.
    pub directory: PathBuf,
    /// The target's NQN or IQN.
    pub target: String,
    pub address: Option<SocketAddr>,
    pub is_live: bool,
}

/// The initiator of one protocol.
pub trait Initiator {
    /// Returns its sessions with all targets.
    fn sessions(&self) -> Result<Vec<Session>>;

    /// Prepares for the first session of a publication.
    fn prepare(&self, host: &HostId, volume_id: Uuid) -> Result<()>;

    /// Returns false if a login is worth trying although a TCP connection to its address has failed with `error`.
    fn is_unreachable(&self, _error: &io::Error) -> bool {
        true
    }

    /// Returns true if several paths are merged into one device.
    fn has_multipath(&self) -> bool;

    fn log_in(&self, host: &HostId, keys: &HostKeys, target: &str, address: SocketAddr) -> Result<()>;

    /// Returns the volume's device, if `session` is one of its paths.
    fn disk(&self, session: &Session, volume_id: Uuid) -> Result<Option<Disk>>;

    /// Returns the device that merges `disk` with the volume's other paths, once that exists.
    fn merge_paths(&self, disk: Disk, _volume_id: Uuid) -> Result<Option<Disk>> {
        Ok(Some(disk))
    }

    /// Ends `sessions`, and fails the I/O that waits for them.
    fn log_out(&self, sessions: &[Session], volume_id: Uuid) -> Result<()>;
}

pub fn socket_address(ip: &str, port: &str) -> Option<SocketAddr> {
    Some(SocketAddr::new(ip.parse().ok()?, port.parse().ok()?))
}
