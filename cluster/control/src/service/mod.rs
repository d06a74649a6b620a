//! The control plane of a node: what stands between requests and the state machine.

mod add_device;
mod check;
mod control;
mod health;
mod metrics;
mod node;
mod storage;
mod storage_views;
mod views;

pub use check::check_view;
pub use check::{CheckedGroup, Damaged};
pub use control::{ControlHandle, ControlPlane, Done, open};
pub use metrics::ControlMetrics;
pub use node::{BoxFuture, Live, LiveController, LiveSession, LiveTarget, Node, Unanswered};
pub use storage::{Diff, DiffQuery, DiskContents, LiveStorage, LogVolume, Progress, SnapshotSpace, Storage};
pub use storage_views::{device_view, group_view};
pub use storage_views::{operation_view, snapshot_view};
pub use views::{host_view, load_view, status_view, target_view, volume_view};
