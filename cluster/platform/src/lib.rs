//! The Linux platform of a node: its reactors, resource budget and disks.
//!
//! This crate instantiates the generic node for the real runtime, and exports it through functions that are
//! not generic. A change to the command line therefore does not recompile the data path.

mod budget;
mod dh_worker;
mod linux;
pub mod master_keys;
mod node;
pub mod offline;
mod paths;
mod placement;
mod signals;
mod watchdog;

pub use linux::{Linux, Machine, Message, is_assigned};
pub use node::{ControlSetup, NodeHandle};
pub use paths::pending_mount;
pub use signals::NodeSignals;
pub use watchdog::Watchdog;
