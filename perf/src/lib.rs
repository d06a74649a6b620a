//! Black-box benchmarking and testing of the target: an NVMe/TCP host, an iSCSI initiator, a load generator
//! built on them, and an echo server that shows the limit of the kernel's sockets.
//!
//! * [`client`]: the host. [`client::Controller`] initializes a controller, [`client::Queue`] transfers
//!   commands and data without blocking or allocating, and [`client::raw`] sends arbitrary bytes for tests.
//! * [`iscsi`]: the initiator, with an equivalent interface in [`iscsi::Session`].
//! * [`load`]: workload generation, data verification and results.
//! * [`echo`]: a minimal server that returns NVMe/TCP-shaped responses.
//! * [`report`]: aggregation of measurements.
//! * [`scale`]: the control plane of a large cluster, in one process.
//!
//! The binaries are `ashlar-load`, `ashlar-gap`, `ashlar-echo`, `ashlar-report` and `ashlar-scale`.
//! `perf/compare` runs them against Ashlar and its peers in turn; `scripts/bench` runs all benchmarks.

pub mod client;
pub mod echo;
pub mod iscsi;
pub mod load;
pub mod report;
pub mod scale;
