//! The control plane: the layer between requests and the state machine.
//!
//! [`ControlPlane`] is a task on the control reactor. It commits actions and drives the [`DataPlane`]. Other
//! threads reach it through a [`ControlHandle`].

mod add_device;
mod check;
mod data_plane;
mod handle;
mod health;
mod metrics;
mod plane;
mod storage;
mod storage_views;
mod views;

pub use check::{CheckedGroup, Corruption, check_view};
pub use data_plane::{DataPlane, Live, LiveController, LiveSession, LiveTarget, LocalBoxFuture, Scope};
pub use handle::{Applied, ControlHandle};
pub use metrics::ControlMetrics;
pub use plane::{ControlPlane, open, open_in_memory};
pub use storage::{Diff, DiffQuery, DiskContents, LiveStorage, LogVolume, Progress, SnapshotSpace, Storage};
pub use storage_views::{device_view, group_view, operation_view, snapshot_view};
pub use views::{host_view, load_view, status_view, target_view, volume_view};
