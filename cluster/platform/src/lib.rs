//! The Linux platform of a node: its reactors, resource budget and disks.
//!
//! This crate instantiates the generic data path for the real runtime, and exports it through functions that are
//! not generic. The code of the control reactor is instantiated in `ashlar-daemon`.

mod budget;
mod dh_worker;
mod linux;
pub mod offline;
mod paths;
mod placement;
mod watchdog;

pub use linux::{Linux, Machine, Message, is_assigned};
pub use paths::pending_mount;
pub use watchdog::Watchdog;
