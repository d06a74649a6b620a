//! The controller service.

mod provision;
mod snapshots;

use std::collections::BTreeSet;

use ashlar_api::{DeviceState, VolumeView};
use ashlar_attach::{Cluster, HostId, Takeover, VolumeLocks};
use ashlar_state::ErasureCode;

use crate::error::{Error, Result, lock};
use crate::ids::{existing_volume_id, is_retained, live_volume, volume_id};
use crate::proto::*;
use crate::request::{Capability, Sizes, paginate, required, signed, volume_options};
use crate::topology;

/// The replica count of a volume without a policy, if the cluster has that many storage nodes.
const DEFAULT_REPLICAS: u64 = 3;

/// The controller service: manages volumes and snapshots, and grants machines access to them.
#[derive(Debug)]
pub struct Controller {
    cluster: Cluster,
    prefix: String,
    segments: Map,
    locks: VolumeLocks,
}

impl Controller {
    /// Creates the service. Volumes are accessible from the machines that have all topology `segments`.
    ///
    /// `CreateVolume` returns an existing volume of the requested name, so `prefix` must separate the names of
    /// this orchestrator from all others in the cluster.
    pub fn new(cluster: Cluster, prefix: String, segments: Map) -> Self {
        Self { cluster, prefix, segments, locks: VolumeLocks::default() }
    }

    pub(crate) fn controller_get_capabilities(
        &self,
        _: ControllerGetCapabilitiesRequest,
    ) -> Result<ControllerGetCapabilitiesResponse> {
        let rpcs = [
            ControllerRpc::CreateDeleteVolume,
            ControllerRpc::PublishUnpublishVolume,
            ControllerRpc::ListVolumes,
            ControllerRpc::GetCapacity,
            ControllerRpc::CreateDeleteSnapshot,
            ControllerRpc::ListSnapshots,
            ControllerRpc::CloneVolume,
            ControllerRpc::ExpandVolume,
            ControllerRpc::VolumeCondition,
            ControllerRpc::GetVolume,
        ];
        Ok(ControllerGetCapabilitiesResponse { capabilities: rpcs.map(ServiceCapability::new).into() })
    }

    /// Returns no publish context, because it would outlive the gateways' addresses. The node asks the cluster.
    pub(crate) fn controller_publish_volume(
        &self,
        request: ControllerPublishVolumeRequest,
    ) -> Result<ControllerPublishVolumeResponse> {
        let host: HostId = required("node_id", &request.node_id)?.parse()?;
        let options = volume_options(&request.volume_context)?;
        let capability = Capability::parse(request.volume_capability.as_ref(), &options)?;
        let id = existing_volume_id(&request.volume_id)?;
        let _guard = lock(&self.locks, id)?;
        let volume = live_volume(&self.cluster, id)?;
        if !self.cluster.is_registered(&host)? {
            return Err(Error::not_found("node", &request.node_id));
        }
        // The orchestrator decides when a node is dead, and then unpublishes its volumes.
        self.cluster.publish(&volume.name, &host, capability.access, Takeover::Never)?;
        tracing::info!(volume = %id, host = host.name(), "volume published");
        Ok(ControllerPublishVolumeResponse {})
    }

    pub(crate) fn controller_unpublish_volume(
        &self,
        request: ControllerUnpublishVolumeRequest,
    ) -> Result<ControllerUnpublishVolumeResponse> {
        let host: Option<HostId> =
            (!request.node_id.is_empty()).then(|| request.node_id.parse()).transpose()?;
        if let Some(id) = volume_id(&request.volume_id)? {
            let _guard = lock(&self.locks, id)?;
            self.cluster.unpublish_by_id(id, host.as_ref())?;
            tracing::info!(volume = %id, host = request.node_id, "volume unpublished");
        }
        Ok(ControllerUnpublishVolumeResponse {})
    }

    pub(crate) fn controller_expand_volume(
        &self,
        request: ControllerExpandVolumeRequest,
    ) -> Result<ControllerExpandVolumeResponse> {
        let range = request.capacity_range.ok_or_else(|| Error::missing("capacity_range"))?;
        let sizes = Sizes::parse(Some(&range))?;
        let id = existing_volume_id(&request.volume_id)?;
        let _guard = lock(&self.locks, id)?;
        let volume = live_volume(&self.cluster, id)?;
        let size_bytes = sizes.smallest(volume.size_bytes, volume.block_size_bytes)?;
        let capacity_bytes = signed(self.cluster.expand(&volume.name, size_bytes)?.size_bytes);
        tracing::info!(volume = %id, capacity_bytes, "volume expanded");
        // A raw device needs the node too, because an iSCSI initiator must rescan.
        Ok(ControllerExpandVolumeResponse { capacity_bytes, node_expansion_required: true })
    }

    pub(crate) fn validate_volume_capabilities(
        &self,
        request: ValidateVolumeCapabilitiesRequest,
    ) -> Result<ValidateVolumeCapabilitiesResponse> {
        let ValidateVolumeCapabilitiesRequest { volume_id, volume_context, volume_capabilities } = request;
        if volume_capabilities.is_empty() {
            return Err(Error::missing("volume_capabilities"));
        }
        live_volume(&self.cluster, existing_volume_id(&volume_id)?)?;
        let (confirmed, message) =
            match Capability::parse_all(&volume_capabilities, &volume_options(&volume_context)?) {
                Ok(_) => (Some(Confirmed { volume_context, volume_capabilities }), String::new()),
                Err(error) => (None, error.0.message().to_owned()),
            };
        Ok(ValidateVolumeCapabilitiesResponse { confirmed, message })
    }

    pub(crate) fn list_volumes(&self, request: ListVolumesRequest) -> Result<ListVolumesResponse> {
        let mut volumes = self.cluster.volumes()?;
        volumes.retain(|volume| !is_retained(volume));
        let next_token =
            paginate(&mut volumes, |it| it.id.to_string(), &request.starting_token, request.max_entries)?;
        let entry =
            |volume| VolumeEntry { volume: Some(self.describe(volume)), status: Some(status(volume)) };
        Ok(ListVolumesResponse { entries: volumes.iter().map(entry).collect(), next_token })
    }

    pub(crate) fn controller_get_volume(
        &self,
        request: ControllerGetVolumeRequest,
    ) -> Result<ControllerGetVolumeResponse> {
        let volume = live_volume(&self.cluster, existing_volume_id(&request.volume_id)?)?;
        Ok(ControllerGetVolumeResponse {
            volume: Some(self.describe(&volume)),
            status: Some(status(&volume)),
        })
    }

    /// Estimates how much data fits into the pool with the requested redundancy.
    pub(crate) fn get_capacity(&self, request: GetCapacityRequest) -> Result<GetCapacityResponse> {
        let options = volume_options(&request.parameters)?;
        // Kubernetes sends a capability with the access mode UNKNOWN.
        let mut capabilities = request.volume_capabilities;
        capabilities.retain(|it| it.access_mode.as_ref().is_some_and(|access| access.mode != 0));
        let is_reachable =
            request.accessible_topology.is_none_or(|it| topology::reaches(&self.segments, &it));
        if !is_reachable || Capability::parse_all(&capabilities, &options).is_err() {
            return Ok(GetCapacityResponse { available_capacity: 0 });
        }
        let mut devices = self.cluster.call(|client| client.devices())?.devices;
        devices.retain(|device| device.state == DeviceState::Active && device.fault.is_none());
        let nodes = devices.iter().map(|device| &device.node).collect::<BTreeSet<_>>().len() as u64;
        let free_bytes: u64 = devices.iter().filter_map(|device| device.space.free_bytes).sum();
        let raw_bytes = free_bytes + self.cluster.call(|client| client.status())?.capacity.reclaimable_bytes;
        let (data, width): (u64, u64) = match options.erasure_code.and_then(|it| ErasureCode::parse(&it).ok())
        {
            Some(code) => (code.data().into(), code.shards().into()),
            None => (1, options.replicas.map_or(nodes.clamp(1, DEFAULT_REPLICAS), u64::from)),
        };
        let spans_nodes = options.failure_domain.map_or(nodes > 1, |domain| domain != "device");
        let domains = if spans_nodes { nodes } else { devices.len() as u64 };
        let available_bytes = if domains < width { 0 } else { raw_bytes / width * data };
        Ok(GetCapacityResponse { available_capacity: signed(available_bytes) })
    }

    fn describe(&self, volume: &VolumeView) -> Volume {
        Volume {
            capacity_bytes: signed(volume.size_bytes),
            volume_id: volume.id.to_string(),
            accessible_topology: topology::of_volume(&self.segments),
            ..Volume::default()
        }
    }
}

fn status(volume: &VolumeView) -> VolumeStatus {
    let message = volume.fault.clone().unwrap_or_else(|| format!("served by node {}", volume.node));
    VolumeStatus { volume_condition: Some(VolumeCondition { abnormal: volume.fault.is_some(), message }) }
}
