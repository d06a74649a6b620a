//! The messages and services of CSI 1.12, with the field numbers of the specification.
//!
//! Only the fields that the driver uses are declared. In particular, secrets are skipped during decoding and cannot
//! reach a log. The members of a `oneof` are optional fields, and messages of the same layout share a type; neither
//! changes the encoding.

// The specification documents the fields.
#![allow(missing_docs, unused_qualifications)]

use std::collections::BTreeMap;

use prost_types::Timestamp;

include!(concat!(env!("OUT_DIR"), "/csi.v1.Identity.rs"));
include!(concat!(env!("OUT_DIR"), "/csi.v1.Controller.rs"));
include!(concat!(env!("OUT_DIR"), "/csi.v1.Node.rs"));

/// A `map<string, string>`.
pub type Map = BTreeMap<String, String>;

/// Declares messages whose fields have the form `NUMBER name: Type [prost's encoding]`.
macro_rules! messages {
    ($($(#[$doc:meta])* $name:ident { $($tag:tt $field:ident: $type:ty [$($encoding:tt)*]),* $(,)? })*) => {$(
        $(#[$doc])*
        #[derive(Clone, PartialEq, prost::Message)]
        pub struct $name {
            $(#[prost($($encoding)*, tag = $tag)] pub $field: $type,)*
        }
    )*};
}

macro_rules! enumerations {
    ($($name:ident $variants:tt)*) => {$(
        #[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
        #[repr(i32)]
        pub enum $name $variants
    )*};
}

enumerations! {
    PluginService { Controller = 1, VolumeAccessibilityConstraints = 2 }
    VolumeExpansion { Online = 1 }
    ControllerRpc {
        CreateDeleteVolume = 1,
        PublishUnpublishVolume = 2,
        ListVolumes = 3,
        GetCapacity = 4,
        CreateDeleteSnapshot = 5,
        ListSnapshots = 6,
        CloneVolume = 7,
        ExpandVolume = 9,
        VolumeCondition = 11,
        GetVolume = 12,
    }
    NodeRpc { StageUnstageVolume = 1, GetVolumeStats = 2, ExpandVolume = 3 }
    Mode {
        SingleNodeWriter = 1,
        SingleNodeReaderOnly = 2,
        MultiNodeReaderOnly = 3,
        MultiNodeSingleWriter = 4,
        MultiNodeMultiWriter = 5,
    }
    Unit { Bytes = 1, Inodes = 2 }
}

// Identity service
messages! {
    GetPluginInfoRequest {}
    GetPluginInfoResponse { 1 name: String [string], 2 vendor_version: String [string] }
    GetPluginCapabilitiesRequest {}
    GetPluginCapabilitiesResponse { 1 capabilities: Vec<PluginCapability> [message, repeated] }
    PluginCapability {
        1 service: Option<Feature> [message],
        2 volume_expansion: Option<Feature> [message],
    }
    ProbeRequest {}
    ProbeResponse { 1 ready: Option<bool> [message] }
}

// Types that several services use
messages! {
    /// A [`PluginService`], [`VolumeExpansion`], [`ControllerRpc`] or [`NodeRpc`].
    Feature { 1 kind: i32 [int32] }
    ServiceCapability { 1 rpc: Option<Feature> [message] }
    VolumeCapability {
        1 block: Option<BlockVolume> [message],
        2 mount: Option<MountVolume> [message],
        3 access_mode: Option<AccessMode> [message],
    }
    BlockVolume {}
    MountVolume { 1 fs_type: String [string], 2 mount_flags: Vec<String> [string, repeated] }
    /// A [`Mode`].
    AccessMode { 1 mode: i32 [int32] }
    CapacityRange { 1 required_bytes: i64 [int64], 2 limit_bytes: i64 [int64] }
    Topology { 1 segments: Map [btree_map = "string, string"] }
    VolumeCondition { 1 abnormal: bool [bool], 2 message: String [string] }
}

// Controller service
messages! {
    Volume {
        1 capacity_bytes: i64 [int64],
        2 volume_id: String [string],
        3 volume_context: Map [btree_map = "string, string"],
        4 content_source: Option<VolumeContentSource> [message],
        5 accessible_topology: Vec<Topology> [message, repeated],
    }
    VolumeContentSource { 1 snapshot: Option<SourceId> [message], 2 volume: Option<SourceId> [message] }
    SourceId { 1 id: String [string] }
    VolumeStatus {
        2 volume_condition: Option<VolumeCondition> [message],
    }
    VolumeEntry { 1 volume: Option<Volume> [message], 2 status: Option<VolumeStatus> [message] }
    TopologyRequirement {
        1 requisite: Vec<Topology> [message, repeated],
        2 preferred: Vec<Topology> [message, repeated],
    }
    Snapshot {
        1 size_bytes: i64 [int64],
        2 snapshot_id: String [string],
        3 source_volume_id: String [string],
        4 creation_time: Option<Timestamp> [message],
        5 ready_to_use: bool [bool],
    }
    SnapshotEntry { 1 snapshot: Option<Snapshot> [message] }
    CreateVolumeRequest {
        1 name: String [string],
        2 capacity_range: Option<CapacityRange> [message],
        3 volume_capabilities: Vec<VolumeCapability> [message, repeated],
        4 parameters: Map [btree_map = "string, string"],
        6 volume_content_source: Option<VolumeContentSource> [message],
        7 accessibility_requirements: Option<TopologyRequirement> [message],
        8 mutable_parameters: Map [btree_map = "string, string"],
    }
    CreateVolumeResponse { 1 volume: Option<Volume> [message] }
    DeleteVolumeRequest { 1 volume_id: String [string] }
    DeleteVolumeResponse {}
    ControllerPublishVolumeRequest {
        1 volume_id: String [string],
        2 node_id: String [string],
        3 volume_capability: Option<VolumeCapability> [message],
        6 volume_context: Map [btree_map = "string, string"],
    }
    ControllerPublishVolumeResponse {}
    ControllerUnpublishVolumeRequest { 1 volume_id: String [string], 2 node_id: String [string] }
    ControllerUnpublishVolumeResponse {}
    ValidateVolumeCapabilitiesRequest {
        1 volume_id: String [string],
        2 volume_context: Map [btree_map = "string, string"],
        3 volume_capabilities: Vec<VolumeCapability> [message, repeated],
    }
    ValidateVolumeCapabilitiesResponse {
        1 confirmed: Option<Confirmed> [message],
        2 message: String [string],
    }
    Confirmed {
        1 volume_context: Map [btree_map = "string, string"],
        2 volume_capabilities: Vec<VolumeCapability> [message, repeated],
    }
    ListVolumesRequest { 1 max_entries: i32 [int32], 2 starting_token: String [string] }
    ListVolumesResponse {
        1 entries: Vec<VolumeEntry> [message, repeated],
        2 next_token: String [string],
    }
    ControllerGetVolumeRequest { 1 volume_id: String [string] }
    ControllerGetVolumeResponse {
        1 volume: Option<Volume> [message],
        2 status: Option<VolumeStatus> [message],
    }
    GetCapacityRequest {
        1 volume_capabilities: Vec<VolumeCapability> [message, repeated],
        2 parameters: Map [btree_map = "string, string"],
        3 accessible_topology: Option<Topology> [message],
    }
    GetCapacityResponse { 1 available_capacity: i64 [int64] }
    ControllerGetCapabilitiesRequest {}
    ControllerGetCapabilitiesResponse { 1 capabilities: Vec<ServiceCapability> [message, repeated] }
    CreateSnapshotRequest {
        1 source_volume_id: String [string],
        2 name: String [string],
        4 parameters: Map [btree_map = "string, string"],
    }
    CreateSnapshotResponse { 1 snapshot: Option<Snapshot> [message] }
    DeleteSnapshotRequest { 1 snapshot_id: String [string] }
    DeleteSnapshotResponse {}
    ListSnapshotsRequest {
        1 max_entries: i32 [int32],
        2 starting_token: String [string],
        3 source_volume_id: String [string],
        4 snapshot_id: String [string],
    }
    ListSnapshotsResponse {
        1 entries: Vec<SnapshotEntry> [message, repeated],
        2 next_token: String [string],
    }
    ControllerExpandVolumeRequest {
        1 volume_id: String [string],
        2 capacity_range: Option<CapacityRange> [message],
    }
    ControllerExpandVolumeResponse {
        1 capacity_bytes: i64 [int64],
        2 node_expansion_required: bool [bool],
    }
}

// Node service
messages! {
    NodeStageVolumeRequest {
        1 volume_id: String [string],
        3 staging_target_path: String [string],
        4 volume_capability: Option<VolumeCapability> [message],
        6 volume_context: Map [btree_map = "string, string"],
    }
    NodeStageVolumeResponse {}
    NodeUnstageVolumeRequest { 1 volume_id: String [string], 2 staging_target_path: String [string] }
    NodeUnstageVolumeResponse {}
    NodePublishVolumeRequest {
        1 volume_id: String [string],
        3 staging_target_path: String [string],
        4 target_path: String [string],
        5 volume_capability: Option<VolumeCapability> [message],
        6 readonly: bool [bool],
        8 volume_context: Map [btree_map = "string, string"],
    }
    NodePublishVolumeResponse {}
    NodeUnpublishVolumeRequest { 1 volume_id: String [string], 2 target_path: String [string] }
    NodeUnpublishVolumeResponse {}
    NodeGetVolumeStatsRequest { 1 volume_id: String [string], 2 volume_path: String [string] }
    NodeGetVolumeStatsResponse { 1 usage: Vec<VolumeUsage> [message, repeated] }
    /// Usage in a [`Unit`].
    VolumeUsage {
        1 available: i64 [int64],
        2 total: i64 [int64],
        3 used: i64 [int64],
        4 unit: i32 [int32],
    }
    NodeExpandVolumeRequest {
        1 volume_id: String [string],
        2 volume_path: String [string],
        3 capacity_range: Option<CapacityRange> [message],
    }
    NodeExpandVolumeResponse { 1 capacity_bytes: i64 [int64] }
    NodeGetCapabilitiesRequest {}
    NodeGetCapabilitiesResponse { 1 capabilities: Vec<ServiceCapability> [message, repeated] }
    NodeGetInfoRequest {}
    NodeGetInfoResponse {
        1 node_id: String [string],
        3 accessible_topology: Option<Topology> [message],
    }
}

impl ServiceCapability {
    /// Wraps a [`ControllerRpc`] or a [`NodeRpc`].
    pub fn new(rpc: impl Into<i32>) -> Self {
        Self { rpc: Some(Feature { kind: rpc.into() }) }
    }
}
