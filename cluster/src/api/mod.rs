//! What travels over `/v1`: the types shared by server and client.
//!
//! Requests hold names as plain text, so that a bad one is answered with a sentence that says what is
//! wrong with it. Sizes are bytes, times are milliseconds since 1970 UTC, and both say so in their names.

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
