//! A lane's log: records are appended to a chain of replicated segments, acknowledged in order, and recovered
//! after a crash.
//!
//! # Writing
//!
//! [`Log::append`] queues an operation immediately, so call order is log order. The log's driver task
//! (`writer.rs`) batches queued operations into a record ([`crate::format::record`]) and sends it to every
//! replica as soon as fewer than [`LogConfig::window`] records are in flight. At queue depth 1 there is no
//! batching delay; at depth 128 one record carries dozens of operations. A record is *applied* once it and
//! all earlier records are durable on every replica: the [`Sink`] is notified of each operation and its
//! location, and then the waiting callers are woken, both in log order. A log that falls idle appends one empty
//! record (`idle.rs`).
//!
//! # Rolling
//!
//! The next segment is always preallocated. When a record does not fit, the log ends the segment with a
//! *next* record, which names the following segment, and appends continue there immediately. Records are
//! applied in order, so nothing in the new segment is acknowledged before the *next* record is durable on
//! every replica. Following the chain therefore finds every acknowledged record, whether or not the old
//! segment was sealed. A segment is sealed in the background once its last record is applied.
//! [`Log::sealed_position`] waits until all segments before the current one are sealed; a checkpoint may then
//! use that position as the start of recovery.
//!
//! # When a replica fails
//!
//! A *run* is a stretch of the log on fixed replicas, and the [`Coordinator`] lists the runs in the lane record. If an
//! append fails or times out, or a replica returns ([`Log::add_replicas`]), the log *switches* to a new run (`switch.rs`).
//!
//! While fewer than [`LogConfig::min_replicas`] stores work, the switch waits (`reconfigure.rs`). An operation that fails
//! meanwhile does not take effect later (`failure.rs`).
//!
//! # When the pool is full
//!
//! The preallocated segment serves as a reserve. If its successor cannot be created, operations with data
//! fail with [`LogError::Full`], and the rest of the current segment is left to operations that free space:
//! unmap, zero and control. Each rejected operation makes the log retry creating a segment. Once that
//! succeeds, writes resume.

mod apply;
mod assemble;
mod config;
mod coordinator;
mod failure;
mod idle;
mod invariants;
mod latency;
mod op;
mod postponed;
mod preallocate;
mod reconfigure;
pub mod recover;
mod send;
mod slow_replica;
mod state;
mod stores;
mod switch;
mod writer;

pub use crate::chunks::Inventory;
pub use crate::format::applied::Event;
pub use crate::format::applied::{Applied, AppliedOp, BlockLocation, Position};
pub use crate::format::lane_record::{LaneRecord, Root, Run, RunEnd, Version};
pub use crate::format::record::BlockChecksum;
pub use config::{LogConfig, Planted};
pub use coordinator::{
    Commit, CommitError, Conversion, Coordinator, Doubt, LocalCoordinator, Objects, SpareAnswer,
    SpareRequest, fencing,
};
pub use op::{BlockNumbers, LogError, Op, Sink};
pub use recover::{RecoverError, Recovered, recover};
pub(crate) use stores::{follow_layout, request_spare};
pub use writer::{Append, Log};
