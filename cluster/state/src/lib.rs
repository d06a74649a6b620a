//! The control state as a pure state machine.
//!
//! [`State::apply`] turns a state and a [`Command`] into the next state and the [`Event`]s that describe the
//! change, or returns an [`ApiError`] and leaves the state unchanged. This crate uses no clock, randomness,
//! I/O or unordered map, so the same command sequence gives the same state on every machine. [`State::hash`]
//! can verify that.
//!
//! In a cluster, [`State::apply_proposal`] applies the entries of the replicated log instead. It uses the same
//! rules, but checks who may submit an action, and queues an [`Intent`] where a node has work to do.
//!
//! The modules form layers. `model` has the records, commands and events. Each *domain*, such as [`Membership`] or
//! [`Catalog`], owns some of the records with their indexes and rules, and takes the lower domains that a rule needs as
//! arguments. `placer` chooses nodes, `machine` composes the domains, and `planner` reads the result.

mod backups;
mod catalog;
mod devices;
mod error;
mod event_log;
mod exports;
mod history;
mod imports;
mod intents;
mod lanes;
mod machine;
mod map;
mod master_keys;
mod membership;
mod mirror;
mod model;
mod names;
mod operations;
mod placer;
mod planner;
mod projects;
mod secret;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod tokens;
mod tombstones;

pub use ashlar_crypto::wrap::MasterKey;
pub use backups::Backups;
pub use catalog::Catalog;
pub use catalog::index::Usage;
pub use devices::{Devices, check_device_path};
pub use error::{ApiError, ApiErrorKind, ErrorCode, ErrorEffect, FAILURE_BYTES_MAX, Reason};
pub use event_log::EventLog;
pub use exports::Exports;
pub use history::{History, OFFER_BYTES_MAX};
pub use imports::Imports;
pub use intents::Intents;
pub use lanes::Lanes;
pub use machine::apply::Effects;
pub use machine::failover::REASSIGNED_GROUPS_MAX;
pub use machine::intents::Preview;
pub use machine::{State, StateHash};
pub use map::Map;
pub use master_keys::MasterKeys;
pub use membership::Membership;
pub use mirror::Mirrors;
pub use model::cluster::description::{DESCRIPTION_BYTES_MAX, DescribedGroup};
pub use model::cluster::identity::Cluster;
pub use model::cluster::join::{JOIN_TOKENS_MAX, JoinError, JoinToken, NewNode};
pub use model::cluster::node::{NODES_MAX, Node, NodeChange, NodeId, NodeProfile, NodeRole};
pub use model::cluster::project::{
    PROJECT_OBJECTS_DEFAULT, PROJECTS_MAX, Project, ProjectAction, ProjectLimits, ProjectUsage,
    SNAPSHOTS_PER_OBJECT,
};
pub use model::cluster::recovery::{ClusterSecret, DeviceFinding, Position, RecoveryAction, Unlisted};
pub use model::cluster::rotation::{
    ApiIssuer, ApiIssuers, CaRotation, KeyRotation, RotationAction, Rotations,
};
pub use model::cluster::token::{ApiToken, NewToken, Role, TOKENS_MAX};
pub use model::cluster::version::{CLUSTER_VERSION, CLUSTER_VERSIONS};
pub use model::codec::DecodeError;
pub use model::command::{Action, Command, NewClone, NewDevice, NewHost, NewTarget, NewVolume};
pub use model::event::Event;
pub use model::export::chap::{
    CHAP_SECRET_CHARS_MAX, CHAP_SECRET_CHARS_MIN, CHAP_SECRET_CHARS_USUAL_MAX, Chap, ChapSecret,
    ChapSecretError, ChapUser,
};
pub use model::export::host::{HOSTS_MAX, Host};
pub use model::export::provenance::Provenance;
pub use model::export::share::{
    LeaseStep, LeaseTerms, MemberKey, SHARE_LEASE_MS, SHARE_MEMBERS_MAX, Share, ShareLease, ShareStep,
};
pub use model::export::target::{
    ANA_GROUP_ID_MAX, Access, AnaState, LISTEN_PER_TARGET_MAX, NAMESPACES_PER_TARGET_MAX, SERIAL_CHARS,
    ScsiPortIds, TARGETS_MAX, Target,
};
pub use model::intent::proposal::{Change, LANE_REPORTS_MAX, LaneReport, Proposal};
pub use model::intent::queue::{INTENTS_PER_NODE_MAX, Intent};
pub use model::intent::routing::Placement;
pub use model::intent::tombstone::{CLEARED_TOMBSTONES_MAX, TOMBSTONES_PER_NODE_MAX, Tombstone};
pub use model::layout::dependencies::Dependency;
pub use model::layout::domain::FailureDomain;
pub use model::layout::moves::{MoveCause, StoreMove};
pub use model::layout::stores::{COPYSETS_MAX, Layout, STORES_MAX, Store, StoreKind, StoreRole, store_mask};
pub use model::layout::usage::{FULL_PERCENT, GroupUsage, NodeLoad, USAGE_REPORTS_MAX, UsageReport};
pub use model::operation::{
    OPERATIONS_ENDED_MAX, Operation, OperationKind, OperationProgress, OperationReport, OperationState,
};
pub use model::protection::backup::job::{BackupJob, BackupTask};
pub use model::protection::backup::location::{BackupKey, BackupLocation, S3Credentials};
pub use model::protection::backup::restore::{LostRange, RestoreLoss, RestoreOptions, VolumeLoss};
pub use model::protection::backup::{
    BackupAction, BackupProblems, BackupRepository, BackupSchedule, BackupSeries, GroupSchedules, ScheduleId,
    SelectorSchedule,
};
pub use model::protection::event_log::{LogAction, LogEntry, Severity};
pub use model::protection::export_copy::{
    Attachment, COPIED_OBJECTS_MAX, EXPORT_COPY_BYTES_MAX, ExportChange, ExportCopy, GroupDescription,
    MirrorExports, TargetCopy,
};
pub use model::protection::import::{IMPORTS_MAX, Import, ImportAction, ImportPurpose};
pub use model::protection::mirror::{
    IncomingPoint, MIRRORED_VOLUMES_MAX, MIRRORS_MAX, Mirror, MirrorAction, MirrorChange, MirrorProgress,
    MirrorRole, MirroredVolume, NewMirror, PointLayout, RECOVERY_POINTS_MAX, RecoveryPoint, TransferCursor,
};
pub use model::protection::remote::{
    PairSecret, PairingToken, REMOTE_ADDRESSES_MAX, REMOTES_MAX, Remote, RemoteChange, RemoteLimits,
    RemoteTrust,
};
pub use model::protection::retention::Retention;
pub use model::protection::schedule::{Schedule, ScheduleAction};
pub use model::protection::temporaries::{Temporaries, TemporariesStep};
pub use model::protection::time::format_utc;
pub use model::qos::{LIMIT_BYTES_MAX, LIMIT_BYTES_MIN, LIMIT_IOPS_MAX, QosChange, QosLimits};
pub use model::report::NodeReport;
pub use model::security::data_key::DataKey;
pub use model::security::holders::{Rewrap, SecretHolder};
pub use model::security::master_key::{KeyAction, REWRAPS_MAX};
pub use model::security::nvme::{Dhchap, DhchapPair, NvmeKeyChange, NvmeSecurityAction, Rotating};
pub use model::storage::clone::ANCESTORS_MAX;
pub use model::storage::dedup::{BLOCK_STORE_BYTES, DedupRole};
pub use model::storage::device::{
    DEVICE_BYTES_MIN, DEVICES_MAX, Device, DeviceState, ReplacedDevice, is_same_disk, state_area_bytes,
};
pub use model::storage::erasure::{ErasureCode, PARITY_SHARDS_MAX, SHARDS_MAX};
pub use model::storage::group::{
    Compression, Group, GroupId, LANES_MAX, Policy, REPLICAS_MAX, STRIPED_BYTES_MIN,
};
pub use model::storage::lane::{
    ExaminedChunk, LANE_RUNS_MAX, LaneCut, LaneDoubt, LaneRecord, LaneRoot, LaneRun, LaneRunEnd, LaneUpdate,
    LaneVersion, LaneWriter, RESERVED_SEGMENTS,
};
pub use model::storage::location::DiskIdentity;
pub use model::storage::snapshot::{
    Origin, SNAPSHOTS_PER_GROUP_MAX, Snapshot, ambiguous_volume, name_in_group,
};
pub use model::storage::volume::{
    Backing, IMAGE_PATH_BYTES_MAX, RESERVATION_BYTES_MAX, Reservation, VOLUME_BYTES_MAX, VOLUMES_MAX, Volume,
    VolumeId, no_device, round_up_to_block,
};
pub use names::class::{
    CLASS_CHARS_MAX, CLASSES_MAX, DeviceClass, DeviceFilter, NODE_SELECTOR_CHARS_MAX, NodeSelector,
};
pub use names::labels::{LABEL_CHARS_MAX, LABELS_MAX, Labels, Selector};
pub use names::object::{
    DISCOVERY_NQN, IQN_BYTES_MAX, Iqn, NAME_CHARS_MAX, NAMING_AUTHORITY, NQN_BYTES_MAX, Name, NameError, Nqn,
    TargetPrefix, VolumeName,
};
pub use names::project::{PROJECT_CHARS_MAX, ProjectName};
pub use names::snapshot::{SnapshotName, SnapshotVolumeName};
pub use operations::Operations;
pub use placer::Placer;
pub use placer::conversion::MeasuredSpace;
pub use placer::demand::SpaceDemand;
pub use placer::new_group::REPLICAS_DEFAULT;
pub use planner::forecast::{Forecast, NodeForecast, Risk, Scenario};
pub use planner::{Move, Observations, Observer, PlannerSettings};
pub use projects::{ChargeRate, Tenancy};
pub use secret::key_ring::{KeyRing, MASTER_KEYS_MAX, NodeKeys, parse_master_keys};
pub use secret::keys::{PublicKey, SecretHash, SecretKey};
pub use secret::nvme_keys::{
    DhchapGroup, DhchapHash, DhchapSecret, NvmeKey, TlsPolicy, TlsSecret, contains_nvme_key,
};
pub use secret::value::{KeyId, Secret, SecretValue, Withheld, Wrapped};
pub use tokens::Tokens;
pub use tombstones::Tombstones;
