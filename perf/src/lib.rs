//! The tools of the benchmarks, apart from the load generator, which is the crate `ashlar-load`.
//!
//! * [`report`]: aggregation of measurements.
//! * [`scale`]: the control plane of a large cluster, in one process.
//! * [`ballast`]: the metadata of terabytes, for a cluster on sparse files.
//!
//! The binaries are `ashlar-report`, `ashlar-scale` and `ashlar-ballast`. `scripts/bench` runs all benchmarks.

pub mod ballast;
pub mod report;
pub mod scale;
