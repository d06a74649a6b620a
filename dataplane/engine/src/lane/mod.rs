//! A lane: one reactor's share of a volume group, with its own log, maps, snapshots and checkpoints.
//!
//! [`Lane`] is a facade (`api`) over components with private state. Each holds the `base` and handles to the
//! components that it uses; `components` connects them, and their dependencies have no cycle. A component
//! that needs work from a higher one submits it to `requests` or records it in `integrity::findings`.
//!
//! * `state`: the in-memory state. `shared` applies log operations to it.
//! * `maps`: lookups and traversals of the maps.
//! * `io`: reads, writes, reflink copies and compression.
//! * `checkpoint`, `recovery`: saving the state, and loading it after a restart or crash.
//! * `loading`: reading the segment table of a checkpoint on demand.
//! * `compaction`: garbage collection.
//! * `dedup`: deduplication, as a participant in a domain or as its block store.
//! * `erasure`: encoding sealed segments, and repairing their shards.
//! * `defragmentation`: the rewrite of scattered ranges in logical order.
//! * `volumes`: creating, resizing and deleting volumes.
//! * `snapshot`: snapshots, clones, restores, and the reclamation of deleted versions.
//! * `space`: watermarks, space reservation, memory budgets and write throttling.
//! * `integrity`: scrubbing, verification, repair and rebuild.
//! * `background`: the task that schedules checkpoints, reclamation and compaction.

mod activity;
mod api;
mod background;
mod base;
mod checkpoint;
mod compaction;
mod components;
mod config;
mod dedup;
mod defragmentation;
mod erasure;
mod error;
mod integrity;
mod io;
mod loading;
mod maps;
mod recovery;
mod requests;
mod shared;
mod snapshot;
mod space;
mod state;
mod volumes;

use std::rc::Rc;

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::lane::components::Components;

pub use self::activity::Activity;
pub use self::api::space::{LaneReport, MapMemory, SnapshotReport, VolumeReport};
pub use self::config::{DefragmentationConfig, LaneConfig};
pub use self::error::LaneError;
pub(crate) use self::error::disk_error;
pub use self::integrity::budget::RebuildBudget;
pub use self::integrity::findings::{OtherCopies, ScrubCorruption};
pub use self::integrity::health::ReplicationStatus;
pub use self::integrity::offline_check::{CheckReport, CorruptBlock, MapReport, ReferenceCounts};
pub use self::integrity::scrub::{ScrubProgress, ScrubReport};
pub use self::integrity::verify::{Corruption, CorruptionLocation, VerifyReport};
pub use self::io::parent::{Parent, ParentReply};
pub use self::io::volume_disk::{VolumeDisk, disk_info};
pub use self::recovery::{Recovery, Stores};
pub use self::snapshot::multi_lane;
pub use self::snapshot::restore::RestorePoint;
pub(crate) use self::space::budget::Usage;
pub use self::state::VolumeNumber;
pub use crate::format::compression::Compression;
pub use crate::planted::Planted;

/// A handle to a lane. Clones refer to the same lane.
pub struct Lane<E: Env, C: Chunks>(Rc<Components<E, C>>);

impl<E: Env, C: Chunks> Clone for Lane<E, C> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}
