//! A lane: one reactor's share of a volume group, with its own log, maps, snapshots and checkpoints.
//!
//! [`Lane`] is a facade (`api`) over components with private state. Each holds the `base` and handles to the
//! components that it uses. A component that needs work from a higher one submits it to `requests` or records it
//! in `findings`.
//!
//! The modules form layers, listed from the bottom up. Each imports only those before it.
//!
//! * `error`, `config`, `activity`: errors, limits and counters.
//! * `state`: the in-memory state. `shared` applies log operations to it, and `base` holds both.
//! * `compression`, `pools`, `pacing`: the stored form of blocks, reusable memory, and limits on background I/O.
//! * `requests`, `findings`: work for the background task, and known damage.
//! * `committer`: the oldest checkpoint that a recovery may use.
//! * `space`: watermarks, checkpoint headroom, memory budgets and write throttling.
//! * `loading`: reading the segment table of a checkpoint on demand.
//! * `fetch`, `segment_reader`: verified reads of single blocks and pages, and of whole segments.
//! * `batch_stream`, `relocations`: writing map pages and relocated blocks.
//! * `maps`: lookups and traversals of the maps.
//! * `reservation`: space reservation for thick volumes.
//! * `io`: host reads, writes and reflink copies.
//! * `copy`: copies of complete chunks, from device to device.
//! * `erasure`: encoding sealed segments, and repairing their shards.
//! * `checkpoint`: saving the state.
//! * `compaction`: garbage collection.
//! * `integrity`: scrubbing, verification, repair and rebuild.
//! * `volumes`: creating, resizing and deleting volumes.
//! * `snapshot`: snapshots, clones, restores, and the reclamation of deleted versions.
//! * `dedup`: background deduplication, and the block store of a domain.
//! * `defragmentation`: the rewrite of scattered ranges in logical order.
//! * `background`: the task that schedules checkpoints, reclamation and compaction.
//! * `handle`: connects the components, and defines [`Lane`] and [`VolumeDisk`].
//! * `recovery`: creating a lane, and opening it after a restart or crash.
//! * `api`: the public methods of [`Lane`], and operations across lanes.

mod activity;
mod api;
mod background;
mod base;
mod batch_stream;
mod checkpoint;
mod committer;
mod compaction;
mod compression;
mod config;
pub(crate) mod copy;
mod dedup;
mod defragmentation;
mod erasure;
mod error;
mod fetch;
mod findings;
mod handle;
mod integrity;
mod io;
mod loading;
mod maps;
mod pacing;
mod pools;
mod recovery;
mod relocations;
mod requests;
mod reservation;
mod segment_reader;
mod shared;
mod snapshot;
mod space;
mod state;
mod volumes;

pub use self::activity::Activity;
pub use self::api::multi_lane;
pub use self::api::space::{LaneReport, MapMemory, SnapshotReport, VolumeReport};
pub use self::config::{DefragmentationConfig, LaneConfig};
pub use self::error::LaneError;
pub(crate) use self::error::disk_error;
pub use self::findings::{OtherCopies, ScrubCorruption};
pub use self::handle::Lane;
pub use self::handle::volume_disk::{VolumeDisk, disk_info};
pub use self::integrity::health::ReplicationStatus;
pub use self::integrity::offline_check::{CheckReport, CorruptBlock, MapReport, ReferenceCounts};
pub use self::integrity::scrub::{ScrubProgress, ScrubReport};
pub use self::integrity::verify::{Corruption, CorruptionLocation, VerifyReport};
pub use self::io::parent::{Parent, ParentReply};
pub use self::pacing::rebuild_budget::RebuildBudget;
pub use self::recovery::{Recovery, Stores};
pub use self::snapshot::restore::RestorePoint;
pub(crate) use self::space::budget::Usage;
pub use self::state::VolumeNumber;
pub use crate::format::compression::Compression;
pub use crate::planted::Planted;
