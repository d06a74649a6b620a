//! Routing around links that are broken or work only partly.
//!
//! One [`LinkMonitor`] per node probes the paths that are in use, and records the choice in [`Routes`](crate::Routes). The clients of
//! all reactors follow that table, and connect through a relay while it names one.

mod monitor;
mod probe;

pub use monitor::LinkMonitor;
