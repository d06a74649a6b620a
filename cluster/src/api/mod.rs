//! Request and response types of `/v1`, shared by server and client.
//!
//! Requests carry names as plain strings, so that an invalid name gets an error that explains the problem.
//! Sizes are in bytes and times in milliseconds since 1970 UTC. Field names end in the unit.

mod check;
mod load;
mod requests;
mod scrub;
mod storage;
mod views;

pub use check::{CheckRequest, CheckView, CheckedGroupView, DamageView};
pub use load::{LatencyCountView, LatencyView, LoadView, ReactorLoadView, VolumeLoadView};
pub use requests::{
    AllowHostRequest, AnaStateRequest, AttachVolumeRequest, ChapRequest, CreateHostRequest,
    CreateTargetRequest, CreateVolumeRequest, ReopenVolumeRequest, UpdateHostRequest, UpdateTargetRequest,
    UpdateVolumeRequest,
};
pub use scrub::ScrubView;
pub use storage::{
    AddDeviceRequest, CloneVolumeRequest, CreateSnapshotRequest, DeviceList, DeviceRoad, DeviceRoute,
    DeviceSpaceView, DeviceView, DiffView, ExtentView, GroupList, OperationList, OperationState,
    OperationView, RestoreSnapshotRequest, SnapshotList, SnapshotView, SnapshotVolumeView, SpaceView,
    UpdateGroupRequest, VolumeGroupView,
};
pub use views::{
    AttachmentView, CapacityView, ChapMode, ControllerView, CountsView, ErrorBody, ErrorView, GroupView,
    Health, HostList, HostView, IoCountersView, NamespaceView, NodeView, Phase, SessionView, StatusView,
    TargetList, TargetView, VolumeList, VolumeView,
};

pub use crate::state::{AnaState, Backing, Compression, DeviceState, QosChange, QosLimits, RefusalKind};
