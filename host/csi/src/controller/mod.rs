//! The controller service.

mod group_snapshots;
mod provision;
mod snapshots;

use std::collections::BTreeMap;

use ashlar_api::{MemberView, StatusView, VolumeView, usable_bytes};
use ashlar_attach::{Cluster, KeyKind, KeySeed, NodeId, Owner, Takeover, VolumeLocks};
use ashlar_state::{ChargeRate, DEVICES_MAX, DeviceClass, ErasureCode};
use uuid::Uuid;

use crate::error::{Error, Result, lock};
use crate::grouping::Grouping;
use crate::ids::{existing_volume_id, is_retained, live_volume, volume_id};
use crate::proto::*;
use crate::request::{Capability, Sizes, paginate, required, signed, volume_options};
use crate::topology;

/// The prefix of the names of new volumes, unless the operator chooses another.
pub const DEFAULT_PREFIX: &str = "csi-";

/// The controller service: manages volumes and snapshots, and grants machines access to them.
#[derive(Debug)]
pub struct Controller {
    cluster: Cluster,
    owner: Owner,
    prefix: String,
    segments: Map,
    host_keys: Option<(KeyKind, KeySeed)>,
    locks: VolumeLocks,
}

impl Controller {
    /// Creates the service. Volumes are accessible from the machines that have all topology `segments`.
    ///
    /// `prefix` separates the volumes of this orchestrator from those of others; see [`Owner`].
    pub fn new(cluster: Cluster, prefix: String, segments: Map) -> Self {
        let owner = Owner::new(cluster.clone(), "csi", &prefix, DEFAULT_PREFIX);
        Self { cluster, owner, prefix, segments, host_keys: None, locks: VolumeLocks::default() }
    }

    /// Returns the service that gives each machine a key of its own, which it derives from `seed`.
    #[must_use]
    pub fn with_host_keys(self, kind: KeyKind, seed: KeySeed) -> Self {
        Self { host_keys: Some((kind, seed)), ..self }
    }

    /// Looks up a volume, which may be [retained](is_retained). Fails if it is not this driver's.
    fn find_volume(&self, id: Uuid) -> Result<Option<VolumeView>> {
        let volume = self.cluster.volume_by_id(id)?;
        volume.iter().try_for_each(|volume| self.owner.check(volume))?;
        Ok(volume)
    }

    /// Looks up a volume of this driver that must not have been deleted.
    fn live_volume(&self, id: Uuid) -> Result<VolumeView> {
        let volume = live_volume(&self.cluster, id)?;
        self.owner.check(&volume)?;
        Ok(volume)
    }

    /// Registers the key of `node`, and returns the publish context from which the node derives it too.
    fn enroll(&self, node: &NodeId) -> Result<Map> {
        let Some((kind, seed)) = &self.host_keys else { return Ok(Map::new()) };
        let host = node.host();
        let _guard = self.locks.lock(&format!("host {host}"));
        if !self.cluster.enroll_remote(&host, &seed.keys_for(node, *kind)?)? {
            tracing::warn!(host = host.name(), "the host gets its key once it has released all its volumes");
            return Ok(Map::new());
        }
        Ok(Map::from([(kind.as_str().to_owned(), seed.public_text())]))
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
            ControllerRpc::ModifyVolume,
        ];
        Ok(ControllerGetCapabilitiesResponse { capabilities: rpcs.map(ServiceCapability::new).into() })
    }

    /// The publish context has no addresses, because it would outlive them. The node asks the cluster.
    pub(crate) fn controller_publish_volume(
        &self,
        request: ControllerPublishVolumeRequest,
    ) -> Result<ControllerPublishVolumeResponse> {
        let node = required("node_id", &request.node_id)?;
        let options = volume_options(&request.volume_context)?;
        let capability = Capability::parse(request.volume_capability.as_ref(), &options)?;
        let id = existing_volume_id(&request.volume_id)?;
        let _guard = lock(&self.locks, id)?;
        let volume = self.live_volume(id)?;
        let node = node.parse::<NodeId>()?;
        let host = node.host();
        let publish_context = self.enroll(&node)?;
        // The orchestrator decides when a node is dead, and then unpublishes its volumes.
        match capability.is_share() {
            true => self.cluster.allow_member(&volume.name, &host, node.member_key())?,
            false => drop(self.cluster.publish(&volume.name, &host, capability.access, Takeover::Never)?),
        }
        tracing::info!(volume = %id, host = host.name(), "volume published");
        self.cluster.try_locate(&host, &node.storage_node());
        Ok(ControllerPublishVolumeResponse { publish_context })
    }

    pub(crate) fn controller_unpublish_volume(
        &self,
        request: ControllerUnpublishVolumeRequest,
    ) -> Result<ControllerUnpublishVolumeResponse> {
        if let Some(id) = volume_id(&request.volume_id)? {
            let _guard = lock(&self.locks, id)?;
            if request.node_id.is_empty() {
                self.find_volume(id)?;
                self.cluster.unpublish_by_id(id, None)?;
            } else if let Ok(node) = request.node_id.parse::<NodeId>() {
                // The publication is this driver's, even if the volume no longer is.
                self.cluster.unpublish_machine(id, &node)?;
            }
            tracing::info!(volume = %id, node = request.node_id, "volume unpublished");
        }
        Ok(ControllerUnpublishVolumeResponse {})
    }

    pub(crate) fn controller_modify_volume(
        &self,
        request: ControllerModifyVolumeRequest,
    ) -> Result<ControllerModifyVolumeResponse> {
        let options = volume_options(&request.mutable_parameters)?;
        let id = existing_volume_id(&request.volume_id)?;
        let _guard = lock(&self.locks, id)?;
        self.cluster.modify(&self.live_volume(id)?, &options)?;
        tracing::info!(volume = %id, "volume modified");
        Ok(ControllerModifyVolumeResponse {})
    }

    pub(crate) fn controller_expand_volume(
        &self,
        request: ControllerExpandVolumeRequest,
    ) -> Result<ControllerExpandVolumeResponse> {
        let range = request.capacity_range.ok_or_else(|| Error::missing("capacity_range"))?;
        let sizes = Sizes::parse(Some(&range))?;
        let id = existing_volume_id(&request.volume_id)?;
        let _guard = lock(&self.locks, id)?;
        let volume = self.live_volume(id)?;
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
        self.live_volume(existing_volume_id(&volume_id)?)?;
        let (confirmed, message) =
            match Capability::parse_all(&volume_capabilities, &volume_options(&volume_context)?) {
                Ok(_) => (Some(Confirmed { volume_context, volume_capabilities }), String::new()),
                Err(error) => (None, error.0.message().to_owned()),
            };
        Ok(ValidateVolumeCapabilitiesResponse { confirmed, message })
    }

    pub(crate) fn list_volumes(&self, request: ListVolumesRequest) -> Result<ListVolumesResponse> {
        let mut volumes = self.owner.volumes()?;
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
        let volume = self.live_volume(existing_volume_id(&request.volume_id)?)?;
        Ok(ControllerGetVolumeResponse {
            volume: Some(self.describe(&volume)),
            status: Some(status(&volume)),
        })
    }

    /// Estimates how much data fits into the requested class and nodes with the requested redundancy, and into the project's quota.
    pub(crate) fn get_capacity(&self, request: GetCapacityRequest) -> Result<GetCapacityResponse> {
        let options = volume_options(&Grouping::parse(&request.parameters)?.other_parameters)?;
        // Kubernetes sends a capability with the access mode UNKNOWN.
        let mut capabilities = request.volume_capabilities;
        capabilities.retain(|it| it.access_mode.as_ref().is_some_and(|access| access.mode != 0));
        let is_reachable =
            request.accessible_topology.is_none_or(|it| topology::reaches(&self.segments, &it));
        if !is_reachable || Capability::parse_all(&capabilities, &options).is_err() {
            return Ok(GetCapacityResponse { available_capacity: 0 });
        }
        let StatusView { capacity, nodes, .. } = self.cluster.call(|client| client.status())?;
        let class = options.class.or(DeviceClass::parse(&capacity.default_class).ok()).unwrap_or_default();
        let Some(capacity) = capacity.classes.get(class.as_str()) else {
            return Ok(GetCapacityResponse { available_capacity: 0 });
        };
        let selector = options.node_selector.flatten();
        let selected =
            nodes.iter().filter(|node| selector.as_ref().is_none_or(|it| it.matches_labels(&node.labels)));
        let free = selected.filter_map(|node| Some((node, *capacity.node_free_bytes.get(&node.name)?)));
        let code = options.erasure_code.and_then(|it| ErasureCode::parse(&it).ok());
        let layout =
            code.map(|it| (it.data(), it.shards())).or(options.replicas.map(|replicas| (1, replicas)));
        let default_domain = if capacity.default_replicas > 1 { "node" } else { "device" };
        let available_bytes = match options.failure_domain.as_deref().unwrap_or(default_domain) {
            domain if domain == default_domain && layout.is_none() && selector.is_none() => {
                capacity.usable_free_bytes.unwrap_or(0)
            }
            "device" => {
                // A project cannot list the devices, so those of a node count as equally full.
                let (data, width) = layout.unwrap_or((1, 1));
                let on_node = |(node, bytes): (&MemberView, u64)| {
                    let is_member =
                        |name: &str| DeviceClass::parse(name).is_ok_and(|own| class.includes(own));
                    let devices: u64 = node
                        .classes
                        .iter()
                        .filter(|(name, _)| is_member(name))
                        .map(|(_, it)| it.devices)
                        .sum();
                    usable_bytes(
                        &vec![bytes / devices.max(1); DEVICES_MAX.min(devices as usize)],
                        data,
                        width,
                    )
                };
                free.map(on_node).fold(0, u64::saturating_add)
            }
            domain => {
                let mut domains = BTreeMap::<_, u64>::new();
                for (node, bytes) in free {
                    let value = if domain == "node" { Some(&node.name) } else { node.labels.get(domain) };
                    if let Some(sum) = value.map(|value| domains.entry(value).or_default()) {
                        *sum = sum.saturating_add(bytes);
                    }
                }
                let free_bytes: Vec<_> = domains.into_values().collect();
                // Few matching nodes lower the default replica count, but not to a single copy.
                let fewest = if selector.is_some() { capacity.default_replicas.min(2) } else { 0 };
                let replicas = free_bytes.len().clamp(fewest.into(), capacity.default_replicas.into());
                let (data, width) = layout.unwrap_or((1, replicas as u8));
                usable_bytes(&free_bytes, data, width)
            }
        };
        let is_local = options.failure_domain.as_deref() == Some("device");
        let replicas =
            options.replicas.unwrap_or(if is_local { 1 } else { capacity.default_replicas.max(1) });
        let admitted_bytes = self.admitted_bytes(ChargeRate::new(replicas, code))?;
        Ok(GetCapacityResponse { available_capacity: signed(available_bytes.min(admitted_bytes)) })
    }

    /// Returns the size of the largest new volume that the quota of the token's project admits at `rate`.
    fn admitted_bytes(&self, rate: ChargeRate) -> Result<u64> {
        let prefix = self.cluster.qualify("")?;
        let Some(name) = prefix.strip_suffix('.') else { return Ok(u64::MAX) };
        let project = self.cluster.call(|client| client.project(name))?;
        let left_bytes =
            project.quota_bytes.map(|quota_bytes| quota_bytes.saturating_sub(project.charged_bytes));
        Ok(left_bytes.map_or(u64::MAX, |bytes| rate.largest_volume_bytes(bytes)))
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
