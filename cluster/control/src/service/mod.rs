//! The control plane: the layer between requests and the state machine.
//!
//! [`ControlPlane`] is a task on the control reactor. It replicates the state with Raft and drives the
//! [`DataPlane`]. Other threads reach it through a [`ControlHandle`]. `docs/design/control-plane.md` has the
//! design.
//!
//! The modules form layers, and none imports a later one:
//!
//! 1. `storage` and `data_plane` are the interfaces to the node, and `message` has what nodes ask each other.
//! 2. `handle` queues requests and publishes the state. `replica` connects it to Raft.
//! 3. `reconciler`, `healer`, `lane_batches`, `reassignment`, `security` and `protection` work on the replica.
//! 4. `peer` answers the requests of any node with their help.
//! 5. `submit` and `gather` involve several nodes through `peer`.
//! 6. `plane` runs them all.

mod check;
mod clones;
mod concurrency;
mod config;
mod data_plane;
mod dedup;
mod devices;
mod erasure;
mod gather;
mod handle;
mod healer;
mod healing_views;
mod health;
mod lane_batches;
mod message;
mod metrics;
mod outages;
mod ownership;
mod peer;
mod plane;
mod protection;
mod reassignment;
mod reconciler;
mod recovery;
mod replica;
mod revocation;
mod salvage;
mod security;
mod space;
mod startup;
mod storage;
mod storage_views;
mod submit;
#[cfg(test)]
mod tests;
mod upgrade;
mod views;

pub use ashlar_member::{DataPort, JoinToken, ReportedRemovals, Seeds};
pub use check::{CheckedGroup, Corruption, check_view};
pub use config::HealingConfig;
pub use data_plane::{
    DataPlane, HealingReport, IoReport, IoSymptom, LastKnown, Live, LiveController, LiveSession, LiveTarget,
    LiveVhostDevice, Scope, SpaceHistory, Unanswered,
};
pub use devices::find_device;
pub use erasure::check_conversion_space;
pub use handle::{Applied, ClusterStatus, CommittedSteps, ControlHandle, MemberStatus};
pub use healing_views::{add_loss_to_plan, explanation_view, plan_view};
pub use health::{sole_paths, sole_relays};
pub use message::{Lifetime, Subject};
pub use metrics::{ControlMetrics, CredentialMonitor};
pub use ownership::{Fitness, LeaseFollower, NodeLease, OwnershipChanges, OwnershipFeed};
pub use peer::decode_peer_message;
pub use plane::ControlPlane;
pub use protection::transfer::{TRANSFER_BYTES_MAX, TRANSFER_EXTENTS_MAX, TRANSFER_ZERO_BYTES_MAX};
pub use replica::AUDIT_TARGET;
pub use salvage::plan_salvage;
pub use space::{available_classes, last_known_usable_bytes};
pub use startup::{NodeConfig, Startup};
pub use storage::devices::{
    DeviceFault, DeviceFaultKind, DeviceSurvey, DiskSurvey, LiveRedundancy, PathKind, Presence,
};
pub use storage::faults::{DataFault, DataFaultKind};
pub use storage::transfer::{ChangesQuery, ImportWrite, SnapshotRead};
pub use storage::{
    Diff, DiffQuery, DiskContents, FoundCopy, LiveStorage, LocalBoxFuture, LogClone, LogVolume, PoolSpace,
    Progress, SnapshotSpace, Storage, Transfers,
};
pub use storage_views::{device_view, group_view, operation_view, snapshot_view};
pub use views::{host_view, load_view, member_view, member_views, status_view, target_view, volume_view};
