//! The contract of the HTTP API `/v1`: the types of its requests and responses, and its limits.
//!
//! Requests carry names as plain strings, so that an invalid name gets an error that explains the problem.
//! Sizes are in bytes and times in milliseconds since 1970 UTC. Field names end in the unit.

mod check;
mod cluster;
mod devices;
mod findings;
mod hardware;
mod healing;
mod health;
mod load;
mod protection;
mod redundancy;
mod requests;
mod scrub;
mod security;
mod shares;
mod space;
mod storage;
pub mod timeout;
mod tokens;
mod vhost;
mod views;

pub use check::{CheckRequest, CheckView, CheckedGroupView, CorruptionView};
pub use cluster::{
    CreateJoinTokenRequest, JoinTokenList, JoinTokenSummary, JoinTokenView, MemberList, MemberState,
    MemberView, NodeClassView, RemovalView, UpdateNodeRequest,
};
pub use devices::{
    DataLossView, DeviceRemovalView, GroupLossView, LossVerdict, RemovalMethod, ReopenDeviceRequest,
    ReplaceDeviceRequest, ReplacementView,
};
pub use findings::{
    Definition, Finding, OmittedFindings, Remedy, RemedyTemplate, Severity, Subject, SubjectKind,
    bound_findings, codes,
};
pub use hardware::{DeviceIoView, DeviceLatencyView, HardwareView};
pub use healing::{
    ExplanationView, MaintenanceRequest, MoveView, NodePlanView, PinGroupRequest, PlanView, PlannedChange,
    RebuildView, ReplicaRole, ReplicaView, RiskView, SolePathList, SolePathView,
};
pub use health::Health;
pub use load::{
    LatencyBucketView, LatencyView, LoadGapView, LoadHistoryView, LoadPointView, LoadRange, LoadRatesView,
    LoadView, ReactorLoadView, VolumeLoadView,
};
pub use protection::backups::{
    AddRepositoryRequest, BackupGroupView, BackupJobRequest, BackupList, BackupView, RepositoryList,
    RepositoryView, SelectorScheduleRequest, SelectorScheduleView,
};
pub use protection::events::{EventList, EventQuery, EventView};
pub use protection::mirror::{
    AddRemoteRequest, CreatePairingTokenRequest, EnableMirrorRequest, InactiveTargetView, MirrorCommand,
    MirrorExportsView, MirrorList, MirrorState, MirrorView, PairingTokenText, PairingTokenView, RemoteList,
    RemoteView, TestFailoverRequest, TestFailoverView, UpdateRemoteRequest,
};
pub use protection::schedules::{ScheduleList, ScheduleView, SetScheduleRequest};
pub use redundancy::RedundancyView;
pub use requests::{
    AllowHostRequest, AnaStateRequest, AttachVolumeRequest, ChapRequest, CreateHostRequest,
    CreateTargetRequest, CreateVolumeRequest, ReopenVolumeRequest, UpdateHostRequest, UpdateTargetRequest,
    UpdateVolumeRequest,
};
pub use scrub::ScrubView;
pub use security::master_keys::{
    AbandonMasterKeyRequest, MasterKeyView, NodeKeysView, RotateMasterKeyRequest, master_key_problem,
};
pub use security::nvme::{DhchapView, NvmeKeysRequest, TlsPolicyRequest};
pub use security::projects::{
    CreateProjectRequest, ProjectList, ProjectView, TemplateList, TemplateView, TemplateVolumeView,
    UpdateProjectRequest,
};
pub use security::rotation::{
    CaBundleView, CaPhase, CaStep, NodeKeyView, RotateCaRequest, RotationView, issuer_header,
};
pub use shares::{
    AllowMemberRequest, MemberCommand, MemberRequest, ShareList, ShareMemberView, ShareServerView,
    ShareSummary, ShareView,
};
pub use space::{DedupDomainView, LastKnownSpaceView, SpaceView, usable_bytes};
pub use storage::{
    AddDeviceRequest, CloneVolumeRequest, CreateSnapshotRequest, DeviceBackend, DeviceList, DeviceSpaceView,
    DeviceView, DiffView, ExtentView, GroupList, GroupView, LastKnownDeviceSpaceView, MoveGroupRequest,
    OperationList, OperationView, RenameGroupRequest, RestoreSnapshotRequest, SalvageRequest, SalvageView,
    SelectedBackend, SnapshotList, SnapshotView, SnapshotVolumeView, UpdateDeviceRequest, UpdateGroupRequest,
};
pub use tokens::{
    CallerView, CreateTokenRequest, CreatedTokenView, MalformedToken, TokenList, TokenSecret, TokenView,
};
pub use vhost::{VHOST_PATH_BYTES_MAX, VhostDeviceView, vhost_socket_path};
pub use views::{
    AnaGroupView, AttachmentView, CapacityView, ChapMode, ClassCapacityView, ControllerView, CountsView,
    ErrorBody, HostList, HostView, IoCountersView, LastKnownClusterSpaceView, NamespaceView, NodeView, Phase,
    SessionView, StatusView, TargetList, TargetView, VolumeList, VolumeView,
};

pub use ashlar_state::{
    AnaState, ApiError, ApiErrorKind, Backing, Compression, DeviceState, ErrorCode, ErrorEffect, NodeRole,
    OperationState, QosChange, QosLimits, Role, Selector,
};

/// Maximum number of concurrent connections, given enough file descriptors and memory.
pub const CONNECTIONS_MAX: usize = 256;

/// The response header with the issuer of the API's certificates, once a node has been removed. Its value is the
/// issuer's generation, a space, and its DER certificate in hexadecimal.
pub const ISSUER_HEADER: &str = "ashlar-issuer";
