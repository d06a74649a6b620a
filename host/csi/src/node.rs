//! The node service. A viewer token suffices, because it only reads from the cluster, and signs its commands as the member of a
//! share.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use ashlar_api::VolumeView;
use ashlar_attach::{
    Access, Cluster, ErrorKind, Host, KeyDirectory, KeyKind, KeySeed, Mount, NodeId, Transport, VolumeGuard,
    VolumeLocks, VolumeOptions,
};
use ashlar_share::Shares;
use tonic::Code;
use uuid::Uuid;

use crate::error::{Error, Result, lock, tolerate};
use crate::ids::{existing_volume_id, live_volume, volume_id};
use crate::proto::*;
use crate::request::{Capability, MountOptions, Sizes, mount_point, required, signed, volume_options};
use crate::topology;

/// The configuration of a [`Node`].
#[derive(Clone, Debug, Default)]
pub struct NodeSettings {
    /// The protocol of volumes that specify none.
    pub transport: Transport,
    /// The storage node that should get the first replica of this machine's volumes.
    pub storage_node: Option<String>,
    /// The topology segments of this machine.
    pub segments: Map,
    /// Connects and mounts a volume in `NodePublishVolume`. Swarm needs this, because it never unstages.
    pub no_staging: bool,
}

/// The identity of the machine of a [`Node`].
#[derive(Clone, Debug)]
pub struct Machine {
    /// The ID that `seed` determines.
    pub id: NodeId,
    /// Its secret.
    pub seed: KeySeed,
    /// Where its host reads its keys.
    pub keys: KeyDirectory,
}

/// The node service: connects and mounts the volumes that have been published to this machine.
pub struct Node {
    cluster: Cluster,
    host: Arc<dyn Host>,
    machine: Machine,
    shares: Shares,
    settings: NodeSettings,
    /// The volumes for which a call is in flight.
    calls: VolumeLocks,
    /// The volumes that a call or the periodic refresh is working on.
    changes: VolumeLocks,
}

impl Node {
    /// Creates the service, and resumes the shares that an earlier process has mounted. Does not wait for the cluster.
    ///
    /// # Panics
    /// Unless `host` has the [identity](NodeId::host) of `machine`.
    pub fn new(
        cluster: Cluster,
        host: Arc<dyn Host>,
        machine: Machine,
        shares: Shares,
        settings: NodeSettings,
    ) -> Self {
        assert_eq!(*host.id(), machine.id.host(), "the controller publishes to the host of the node ID");
        shares.resume();
        Self {
            cluster,
            host,
            machine,
            shares,
            settings,
            calls: Default::default(),
            changes: Default::default(),
        }
    }

    /// Fails with `ABORTED` while another call for the volume is in flight, as the CSI specification asks. A refresh is
    /// awaited instead, because the orchestrator does not know of it, and would report a failure and back off.
    fn lock_for_call(&self, id: Uuid) -> Result<[VolumeGuard<'_>; 2]> {
        Ok([lock(&self.calls, id)?, self.changes.lock(&id.to_string())])
    }

    pub(crate) fn node_get_capabilities(
        &self,
        _: NodeGetCapabilitiesRequest,
    ) -> Result<NodeGetCapabilitiesResponse> {
        let staging = (!self.settings.no_staging).then_some(NodeRpc::StageUnstageVolume);
        let rpcs = [NodeRpc::GetVolumeStats, NodeRpc::ExpandVolume].into_iter().chain(staging);
        Ok(NodeGetCapabilitiesResponse { capabilities: rpcs.map(ServiceCapability::new).collect() })
    }

    pub(crate) fn node_get_info(&self, _: NodeGetInfoRequest) -> Result<NodeGetInfoResponse> {
        let topology = topology::of_machine(&self.settings.segments, self.settings.storage_node.as_deref());
        Ok(NodeGetInfoResponse { node_id: self.machine.id.to_string(), accessible_topology: Some(topology) })
    }

    pub(crate) fn node_stage_volume(
        &self,
        request: NodeStageVolumeRequest,
    ) -> Result<NodeStageVolumeResponse> {
        let path = mount_point("staging_target_path", &request.staging_target_path)?;
        let options = volume_options(&request.volume_context)?;
        let capability = Capability::parse(request.volume_capability.as_ref(), &options)?;
        let id = existing_volume_id(&request.volume_id)?;
        let _guards = self.lock_for_call(id)?;
        self.store_keys(&request.publish_context)?;
        self.attach(id, path, &capability, &options)?;
        Ok(NodeStageVolumeResponse {})
    }

    pub(crate) fn node_unstage_volume(
        &self,
        request: NodeUnstageVolumeRequest,
    ) -> Result<NodeUnstageVolumeResponse> {
        let path = mount_point("staging_target_path", &request.staging_target_path)?;
        if let Some(id) = volume_id(&request.volume_id)? {
            let _guards = self.lock_for_call(id)?;
            self.unmount(id, path)?;
            self.disconnect(id)?;
        }
        Ok(NodeUnstageVolumeResponse {})
    }

    pub(crate) fn node_publish_volume(
        &self,
        request: NodePublishVolumeRequest,
    ) -> Result<NodePublishVolumeResponse> {
        let target = mount_point("target_path", &request.target_path)?;
        let options = volume_options(&request.volume_context)?;
        let capability = Capability::parse(request.volume_capability.as_ref(), &options)?;
        let capability = capability.restrict(request.readonly)?;
        let id = existing_volume_id(&request.volume_id)?;
        let _guards = self.lock_for_call(id)?;
        if self.settings.no_staging {
            self.store_keys(&request.publish_context)?;
            self.attach(id, target, &capability, &options)?;
        } else {
            let source = self.staged(id, &request.staging_target_path, &capability)?;
            self.remove_dead_mount(target)?;
            self.host.bind(&source, target, capability.read_only)?;
        }
        Ok(NodePublishVolumeResponse {})
    }

    pub(crate) fn node_unpublish_volume(
        &self,
        request: NodeUnpublishVolumeRequest,
    ) -> Result<NodeUnpublishVolumeResponse> {
        let target = mount_point("target_path", &request.target_path)?;
        if let Some(id) = volume_id(&request.volume_id)? {
            let _guards = self.lock_for_call(id)?;
            self.unmount(id, target)?;
            // While a container still holds the file system, this fails, which postpones the fencing.
            if self.settings.no_staging {
                self.disconnect(id)?;
            }
        }
        Ok(NodeUnpublishVolumeResponse {})
    }

    pub(crate) fn node_get_volume_stats(
        &self,
        request: NodeGetVolumeStatsRequest,
    ) -> Result<NodeGetVolumeStatsResponse> {
        let path = Path::new(required("volume_path", &request.volume_path)?);
        let mount = self.mount_of(existing_volume_id(&request.volume_id)?, path)?;
        let usage = self.host.usage(path)?;
        let entry = |unit: Unit, total, used, available| VolumeUsage {
            available: signed(available),
            total: signed(total),
            used: signed(used),
            unit: unit.into(),
        };
        let bytes = entry(Unit::Bytes, usage.total_bytes, usage.used_bytes, usage.available_bytes);
        let inodes = entry(Unit::Inodes, usage.total_inodes, usage.used_inodes, usage.available_inodes);
        Ok(NodeGetVolumeStatsResponse {
            usage: if mount.is_block { vec![bytes] } else { vec![bytes, inodes] },
        })
    }

    pub(crate) fn node_expand_volume(
        &self,
        request: NodeExpandVolumeRequest,
    ) -> Result<NodeExpandVolumeResponse> {
        let path = Path::new(required("volume_path", &request.volume_path)?);
        let sizes = Sizes::parse(request.capacity_range.as_ref())?;
        let id = existing_volume_id(&request.volume_id)?;
        let _guards = self.lock_for_call(id)?;
        self.mount_of(id, path)?;
        let size_bytes = live_volume(&self.cluster, id)?.size_bytes;
        if !sizes.contains(size_bytes) {
            let message = format!("volume {id} has {size_bytes} bytes, which is outside the requested range");
            return Err(Error::new(Code::OutOfRange, message));
        }
        // The server of a share grows its file system by itself.
        let size_bytes =
            if self.shares.contains(id) { size_bytes } else { self.host.grow(path, size_bytes)? };
        Ok(NodeExpandVolumeResponse { capacity_bytes: signed(size_bytes) })
    }

    fn disconnect(&self, id: Uuid) -> Result<()> {
        if self.shares.contains(id) { self.shares.leave(id) } else { self.host.disconnect(id, false) }?;
        tracing::info!(volume = %id, "volume disconnected");
        Ok(())
    }

    fn mount_share(&self, id: Uuid, path: &Path, options: &MountOptions, read_only: bool) -> Result<()> {
        let flags: Vec<_> = options.flags.iter().cloned().chain(read_only.then(|| "ro".to_owned())).collect();
        self.shares.mount(id, path, options.file_system, &flags).inspect_err(|_| {
            // Orchestrators do not undo a failed call. This fails if the share has another mount.
            let _ = self.shares.leave(id);
        })?;
        tracing::info!(volume = %id, ?path, "share mounted");
        Ok(())
    }

    /// Derives the keys that the controller has registered for this machine.
    fn store_keys(&self, publish_context: &Map) -> Result<()> {
        let Machine { seed, keys, .. } = &self.machine;
        for kind in KeyKind::ALL {
            if let Some(controller) = publish_context.get(kind.as_str()) {
                keys.add(&seed.own_keys(self.host.id(), controller, kind)?)?;
            }
        }
        Ok(())
    }

    /// Connects a volume, and mounts it at `path` unless it is a raw device that is only being staged.
    fn attach(&self, id: Uuid, path: &Path, capability: &Capability, options: &VolumeOptions) -> Result<()> {
        let volume = live_volume(&self.cluster, id)?;
        if let Some(mount) = capability.mount.as_ref().filter(|mount| mount.is_share) {
            return self.mount_share(id, path, mount, capability.read_only);
        }
        let not_published = || {
            let message = format!("volume {id} is not published to {} with this access mode", self.host.id());
            Error::new(Code::FailedPrecondition, message)
        };
        let connection = self.cluster.connection(id, self.host.id())?;
        let connection = connection.filter(|it| it.access == capability.access).ok_or_else(not_published)?;
        let device = self.host.connect(&connection, options.transport.unwrap_or(self.settings.transport))?;
        let mounted = self.remove_dead_mount(path).and_then(|()| match &capability.mount {
            Some(mount) => self.mount(&volume, &device, path, mount, capability),
            None if self.settings.no_staging => Ok(self.host.bind(&device, path, capability.read_only)?),
            None if self.host.mount_at(path)?.is_none() => Ok(()),
            None => Err(Error::new(Code::AlreadyExists, "a file system is staged at this path")),
        });
        match &mounted {
            Ok(()) => tracing::info!(volume = %id, ?device, ?path, "volume attached"),
            // Orchestrators do not undo a failed call. An interrupted one may have left the connection.
            Err(_) => tolerate(ErrorKind::InUse, self.host.disconnect(id, false))?,
        }
        mounted
    }

    fn mount(
        &self,
        volume: &VolumeView,
        device: &Path,
        path: &Path,
        options: &MountOptions,
        &Capability { access, read_only, .. }: &Capability,
    ) -> Result<()> {
        let is_unwritten = || match access {
            Access::ReadOnly => Err(ashlar_attach::Error::new(
                ErrorKind::Conflict,
                format!("mount volume {}", volume.name),
                "it has no file system, and is published read-only",
            )),
            _ => self.cluster.is_unwritten(&volume.name, volume.id),
        };
        let file_system = match self.host.ensure_file_system(device, options.file_system, &is_unwritten) {
            Err(error) if error.kind() == ErrorKind::Conflict && self.host.mount_at(path)?.is_some() => {
                return Err(Error::new(Code::AlreadyExists, error.to_string()));
            }
            result => result?,
        };
        let flags: Vec<_> = options.flags.iter().cloned().chain(read_only.then(|| "ro".to_owned())).collect();
        self.host.mount(device, path, file_system, &flags).map_err(|error| match access {
            Access::ReadOnly => error.hint(
                "readers cannot replay a journal: take the source from an unmounted volume, or accept the loss of its \
                 latest changes with the mount option `norecovery`",
            ),
            _ => error,
        })?;
        // A clone may be larger than its source. A failure must not make the data inaccessible.
        if !self.mount_of(volume.id, path)?.read_only
            && let Err(error) = self.host.grow(path, 0)
        {
            tracing::warn!(volume = %volume.id, "the file system keeps its size: {error}");
        }
        Ok(())
    }

    /// Returns the mount point or the device of a staged volume.
    fn staged(&self, id: Uuid, path: &str, capability: &Capability) -> Result<PathBuf> {
        let not_staged = || {
            Error::new(
                Code::FailedPrecondition,
                format!("volume {id} is not staged with this access type at `{path:.256}`"),
            )
        };
        if path.is_empty() {
            return Err(not_staged());
        }
        let path = mount_point("staging_target_path", path)?;
        match (&capability.mount, self.host.mount_at(path)?) {
            (Some(_), Some(mount)) if mount.volume_id == Some(id) => Ok(path.to_owned()),
            (None, None) => self.host.device(id)?.ok_or_else(not_staged),
            _ => Err(not_staged()),
        }
    }

    fn mount_of(&self, id: Uuid, path: &Path) -> Result<Mount> {
        let mount = self.host.mount_at(path)?.filter(|mount| mount.volume_id == Some(id));
        mount.ok_or_else(|| {
            Error::new(Code::NotFound, format!("volume {id} is not mounted at the specified path"))
        })
    }

    /// Removes a mount whose device has disappeared after fencing.
    fn remove_dead_mount(&self, path: &Path) -> Result<()> {
        if self.host.mount_at(path)?.is_some_and(|mount| mount.volume_id.is_none()) {
            self.host.unmount(path)?;
        }
        Ok(())
    }

    /// Unmounts `path`, unless another volume is there. Discards cached writes only if the host is fenced off.
    fn unmount(&self, id: Uuid, path: &Path) -> Result<()> {
        if self.host.mount_at(path)?.and_then(|mount| mount.volume_id).is_some_and(|other| other != id) {
            return Ok(());
        }
        // The device of a share belongs to its server, and not to this mount.
        let is_stalled = || {
            Result::Ok(
                !self.shares.contains(id) && self.host.device(id)?.is_some() && !self.host.is_live(id)?,
            )
        };
        if is_stalled()? {
            self.cluster.disconnect_if_fenced(id, &*self.host)?;
            self.add_paths(id)?;
        }
        if is_stalled()? {
            let message =
                format!("all paths to volume {id} are down; it stays mounted to preserve cached writes");
            return Err(Error::new(Code::Unavailable, message));
        }
        Ok(self.host.unmount(path)?)
    }

    /// Adds paths to new gateways, and removes the devices of volumes that have been fenced off, so that their
    /// containers can exit. [`serve`](crate::serve) calls this periodically.
    pub fn refresh_paths(&self) {
        let volumes = match self.host.volumes() {
            Ok(volumes) => volumes,
            Err(error) => return tracing::warn!("paths were not refreshed: {error}"),
        };
        for id in volumes.into_iter().filter(|id| !self.shares.contains(*id)) {
            let refresh = || {
                // Without the lock, whose holder may be waiting for I/O.
                self.cluster.disconnect_if_fenced(id, &*self.host)?;
                self.changes.try_lock(&id.to_string()).map_or(Ok(()), |_guard| self.add_paths(id))
            };
            if let Err(error) = refresh() {
                tracing::warn!(volume = %id, "paths were not refreshed: {}", error.0.message());
            }
        }
    }

    fn add_paths(&self, id: Uuid) -> Result<()> {
        if self.host.device(id)?.is_some()
            && let Some(connection) = self.cluster.connection(id, self.host.id())?
        {
            self.host.connect(&connection, self.settings.transport)?;
        }
        Ok(())
    }
}
