//! A userspace NVMe driver, without the parts that touch a machine.
//!
//! [`Driver`] brings a controller up, keeps its queues, and decides what follows when commands are late, fail, or
//! the controller is gone. It reaches registers and memory through [`Platform`] alone and learns the time from its
//! caller, so the same code drives a device over VFIO (`ashlar-runtime`) and a model in one thread ([`testing`]).
//!
//! **The controller is hostile.** What it says is parsed once, into bounded values; a completion that fits no
//! command that is under way changes nothing but a counter, and has the controller reset. What it may still write
//! to is never given back: memory of a command is free after the command's own completion, after its queue was
//! deleted, after a reset that the controller confirmed, or after the platform cut it off ([`Memory`]).
//!
//! **Architecture invariant:** no `unsafe`, no system call, no clock, and nothing of ours but `ashlar-env`.
//!
//! Section numbers are those of the NVM Express Base Specification 2.0 and the NVM Command Set Specification 1.0.

mod command;
mod completion;
mod driver;
mod identify;
mod layout;
mod limits;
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
    Config, Counters, Driver, EndReason, Event, IoError, Memory, Namespace, Operation, Outcome, Planted,
    ReadQueue, Refused, Request, Verdict,
};
pub use identify::{ControllerInfo, IdentifyError, NamespaceInfo, SglAlign, forgets_fua};
pub use layout::Layout;
pub use passthrough::{PASSTHROUGH_BLOCKS_MAX, PASSTHROUGH_BYTES, PassthroughCommand};
pub use platform::{Platform, Run};
pub use pointer::Misaligned;
pub use smart::Health;
pub use split::{Piece, Pieces, pieces};
pub use status::{Class, Status};

/// The page of the controller's addressing, in bytes.
pub const PAGE_BYTES: usize = 4096;

/// The largest transfer of one command, in bytes.
pub const TRANSFER_MAX_BYTES: usize = 1 << 20;
