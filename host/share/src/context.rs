//! What the threads of one member have in common.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread::sleep;

use ashlar_api::{MemberCommand, MemberRequest, ShareView};
use ashlar_attach::{Cluster, FileSystem, Host, Result};
use ashlar_crypto::signing::SigningKey;
use uuid::Uuid;

use crate::Settings;
use crate::proxy::PROBES_PER_LEASE;
use crate::status::Status;

/// What all threads of a member use.
pub struct Context {
    pub cluster: Cluster,
    pub host: Arc<dyn Host>,
    pub key: SigningKey,
    pub settings: Settings,
    pub volume_id: Uuid,
    /// The file system that the volume must have; `None` for any.
    pub file_system: Option<FileSystem>,
    /// The share's own directory on this machine.
    pub directory: PathBuf,
    pub status: Arc<Status>,
}

impl Context {
    pub fn host_name(&self) -> Result<String> {
        self.cluster.qualify(&self.host.id().name())
    }

    /// Signs `command` and sends it through `cluster`. The share must have been read before.
    pub fn command(&self, cluster: &Cluster, command: MemberCommand) -> Result<ShareView> {
        let volume =
            self.status.share.borrow().as_ref().map(|share| share.volume.clone()).unwrap_or_default();
        let host = self.host_name()?;
        let request =
            MemberRequest { signature: self.key.sign(&command.signed_bytes(self.volume_id, &host)), command };
        cluster.call(|client| client.member_command(&volume, &host, &request))
    }

    /// Returns true if the server has answered this machine recently.
    pub fn is_answered(&self) -> bool {
        self.status.answered_at.elapsed() < self.settings.lease / PROBES_PER_LEASE * 5 / 2
    }

    /// Keeps a request of the kernel in flight whenever the server is away.
    ///
    /// An idle NFS client notices a new server only when it renews its lease, which may be after the grace period. These requests
    /// make it reclaim its locks at once.
    pub fn keep_client_awake(&self) {
        while !self.status.has_ended() {
            if let Some(mount) = self.host.share_mounts(self.volume_id).unwrap_or_default().first() {
                let _ = rustix::fs::statvfs(mount);
            }
            sleep(self.settings.lease / 2);
        }
    }
}
