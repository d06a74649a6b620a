//! Tests of a lane on a chunk store on simulated disks. Volumes are linearizable registers across crashes,
//! snapshots are immutable, and the lane's own check passes whenever it is idle.

mod acts;
mod anew;
mod at_once;
mod atomic;
mod away;
mod backing;
mod buffers;
mod capacity;
mod copies;
mod crash;
mod crowd;
mod debug;
mod deletion;
mod disk;
#[path = "../common/epochs.rs"]
mod epochs;
mod errors;
mod faults;
mod formats;
mod gone;
mod hangs;
mod host;
mod kept;
mod life;
mod many;
mod media;
mod missing;
mod nodes;
mod planted;
mod random;
mod replicas;
mod rules;
mod same;
#[path = "../common/seeds.rs"]
mod seeds;
mod several;
mod space;
mod thick;
mod together;
mod twins;
mod unwritten;
mod verify;
mod world;
