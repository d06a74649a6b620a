//! Black-box benchmarking and testing of the target: a load generator, and an echo server that shows the limit
//! of the kernel's sockets.
//!
//! * [`client`], [`iscsi`]: the NVMe/TCP and iSCSI initiators of [`ashlar_initiator`].
//! * [`vhost`]: a front end of vhost-user-blk.
//! * [`load`]: workload generation, data verification and results.
//! * [`echo`]: a minimal server that returns NVMe/TCP-shaped responses.
//! * [`report`]: aggregation of measurements.
//! * [`scale`]: the control plane of a large cluster, in one process.
//! * [`ballast`]: the metadata of terabytes, for a cluster on sparse files.
//!
//! The binaries are `ashlar-load`, `ashlar-gap`, `ashlar-echo`, `ashlar-report`, `ashlar-scale` and `ashlar-ballast`.
//! `perf/compare` runs them against Ashlar and its peers in turn; `scripts/bench` runs all benchmarks.

pub use ashlar_initiator::{iscsi, nvme as client};

pub mod ballast;
pub mod echo;
pub mod load;
pub mod report;
pub mod scale;
pub mod vhost;
