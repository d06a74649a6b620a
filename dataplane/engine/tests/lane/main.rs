//! Tests of a lane on a chunk store on simulated disks. Volumes are linearizable registers across crashes,
//! snapshots are immutable, and the lane's own check passes whenever it is idle.

mod debug;
mod dedup;
mod devices;
#[path = "../common/epochs.rs"]
mod epochs;
mod erasure;
mod formats;
mod harness;
mod recovery;
mod replication;
#[path = "../common/seeds.rs"]
mod seeds;
mod snapshots;
mod space;
mod volumes;
mod workload;
