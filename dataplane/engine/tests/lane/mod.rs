//! Tests of a lane on a chunk store on simulated disks. Volumes are linearizable registers across crashes,
//! snapshots are immutable, and the lane's own check passes whenever it is idle.

mod debug;
mod dedup;
pub mod devices;
mod erasure;
mod formats;
pub mod harness;
mod hostile_host;
mod recovery;
pub mod replication;
mod scale;
mod scans;
mod snapshots;
pub mod space;
mod volumes;
pub mod workload;
