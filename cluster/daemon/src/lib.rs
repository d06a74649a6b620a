//! The control side of a node on Linux: its control task, signals and master keys.
//!
//! This crate instantiates the generic control plane and the node's `control` module, and exports them through
//! functions that are not generic. It contains none of the data path, which is compiled in `ashlar-platform`.

pub mod master_keys;
mod node;
mod signals;

pub use node::{ControlSetup, NodeHandle};
pub use signals::NodeSignals;
