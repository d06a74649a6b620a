//! The control plane: the layer between requests and the state machine.
//!
//! [`ControlPlane`] is a task on the control reactor. It replicates the state with Raft and drives the
//! [`DataPlane`]. Other threads reach it through a [`ControlHandle`]. `docs/design/control-plane.md` has the
//! design.

mod check;
mod clones;
mod data_plane;
mod dedup;
mod devices;
mod erasure;
mod gather;
mod handle;
mod healer;
mod healing_views;
mod health;
mod metrics;
mod ownership;
mod peer;
mod plane;
mod protection;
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
pub use data_plane::{
    DataPlane, IoReport, Live, LiveController, LiveSession, LiveTarget, LiveVhostDevice, LocalBoxFuture,
    Scope, Unanswered,
};
pub use erasure::check_conversion_space;
pub use handle::{Applied, ClusterStatus, ControlHandle, MemberStatus};
pub use healer::HealingReport;
pub use healing_views::{add_loss_to_plan, explanation_view, healing_warnings, plan_view, rebuild_view};
pub use health::{
    CUT_OFF_WARNING, IoSymptom, NO_LEASE_WARNING, omit_effects_of_lost_quorum, single_points_of_failure,
    sole_paths, sole_relays,
};
pub use metrics::ControlMetrics;
pub use ownership::{Fitness, LeaseFollower, NodeLease, OwnershipChanges, OwnershipFeed};
pub use peer::decode_peer_message;
pub use plane::ControlPlane;
pub use protection::transfer::{
    ChangesQuery, ImportWrite, SnapshotRead, TRANSFER_BYTES_MAX, TRANSFER_EXTENTS_MAX,
    TRANSFER_ZERO_BYTES_MAX, Transfers,
};
pub use salvage::plan_salvage;
pub use security::audit::AUDIT_TARGET;
pub use security::certificates::{Lifetime, Subject};
pub use security::monitor::CredentialMonitor;
pub use space::{LastKnown, SpaceHistory, last_known_usable_bytes};
pub use startup::{HealingConfig, NodeConfig, Startup};
pub use storage::{
    Diff, DiffQuery, DiskContents, FoundCopy, LiveStorage, LogClone, LogVolume, PoolSpace, Progress,
    SnapshotSpace, Storage,
};
pub use storage_views::{device_view, group_view, operation_view, snapshot_view};
pub use views::{host_view, load_view, member_view, member_views, status_view, target_view, volume_view};
