//! The load generator: workload generation, data verification and results.

mod connections;
mod cpu;
pub mod multipath;
mod options;
mod pattern;
mod port;
mod report;
mod run;
mod shadow;
mod vhost_port;

pub use cpu::{cpu_time, pin_to};
pub use options::{Options, Pattern, Protocol};
pub use port::Failure;
pub use report::{Latency, Report};
pub use run::{LoadError, run};
pub use shadow::{Fault, Known, Shadow, check_sectors, fill_sectors};
