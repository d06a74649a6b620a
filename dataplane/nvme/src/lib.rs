//! The sans-IO core of a userspace NVMe driver.
//!
//! [`Driver`] initialises a controller, manages its queues, and handles timeouts, errors and hot removal. It
//! accesses registers and memory only through [`Platform`] and takes the time from its caller, so the same
//! code drives a device over VFIO (`ashlar-runtime`) and a single-threaded model ([`testing`]).
//!
//! **The controller is untrusted.** Its output is parsed once, into bounded values. A completion that matches
//! no command in flight only increments a counter and triggers a controller reset. A buffer is never released
//! while the controller can still write to it: it is free only after the command's own completion, the
//! deletion of its queue, a confirmed reset, or after the platform has disabled DMA ([`BufferState`]).
//!
//! **Architecture invariant:** no `unsafe`, no system calls, no clock, and no workspace dependency except
//! `ashlar-env`.
//!
//! Section numbers refer to the NVM Express Base Specification 2.0 and NVM Command Set Specification 1.0.

mod command;
mod completion;
mod driver;
mod identify;
mod layout;
mod operation;
mod passthrough;
mod platform;
mod pointer;
mod register;
mod ring;
mod smart;
mod split;
mod status;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use completion::Completion;
pub use driver::{
    BufferState, Config, Counters, Disposition, Driver, EndReason, Event, IoError, Namespace, Outcome,
    Planted, ReadQueue, Request, SubmitError,
};
pub use identify::{ControllerInfo, IdentifyError, NamespaceInfo, SglAlign, ignores_fua};
pub use layout::Layout;
pub use operation::Operation;
pub use passthrough::{PASSTHROUGH_BLOCKS_MAX, PASSTHROUGH_BYTES, PassthroughCommand};
pub use platform::{DmaRun, Platform};
pub use pointer::Misaligned;
pub use smart::Health;
pub use split::{Piece, Pieces, pieces};
pub use status::{Status, StatusClass};

/// The controller's memory page size in bytes.
pub const PAGE_BYTES: usize = 4096;

/// Maximum transfer size of one command in bytes.
pub const TRANSFER_MAX_BYTES: usize = 1 << 20;
