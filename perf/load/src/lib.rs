//! Black-box benchmarking and testing of the target: a load generator, and an echo server that shows the limit
//! of the kernel's sockets.
//!
//! * [`client`], [`iscsi`]: the NVMe/TCP and iSCSI initiators of [`ashlar_initiator`].
//! * [`vhost`]: a front end of vhost-user-blk.
//! * [`load`]: workload generation, data verification and results.
//! * [`echo`]: a minimal server that returns NVMe/TCP-shaped responses.
//!
//! The binaries are `ashlar-load`, `ashlar-gap` and `ashlar-echo`. `perf/compare` runs them against Ashlar and its peers
//! in turn.

pub use ashlar_initiator::{iscsi, nvme as client};

pub mod echo;
pub mod load;
pub mod vhost;
