//! The log-structured storage engine.
//!
//! From the bottom up:
//!
//! * [`chunks`] is the interface of a device (or, later, another node): fixed-size append-only chunks.
//!   [`store`] implements it on an [`ashlar_env::Disk`]. A lane keeps its replicas on the stores of its [`layout`].
//! * [`segment`] replicates an append-only segment across several chunk stores. [`log`] writes records into a
//!   chain of segments, acknowledges them in order, and recovers the end of the chain after a crash.
//! * [`encryption`] converts between the plaintext of a segment and the bytes in its chunks.
//! * [`stripe`] stores sealed segments with an erasure code instead of replicas.
//! * [`map`] is the copy-on-write tree from a volume's block numbers to the addresses of their data.
//! * [`lane`] combines them: volume reads and writes, checkpoints, recovery, snapshots and compaction.
//! * [`dedup`] stores the blocks that several lanes have in common only once.
//! * [`remote`] lets lanes use the pool of another reactor or node, through the chunk [`protocol`].
//! * [`puller`] copies a chunk to this node from any other, for the owner of its lane.
//! * [`lane_set`] manages the lanes of one reactor over a local or remote pool of devices.
//! * [`format`](mod@format) defines the on-disk structures.
//! * [`debug`] verifies a stopped store and dumps its on-disk structures.
//!
//! **Architecture invariant:** this crate accesses disks, time, randomness and tasks only through
//! `ashlar-env`. It has no global state and no simulator-specific code paths.

pub mod chunks;
pub mod debug;
pub mod dedup;
pub mod encryption;
pub mod format;
pub mod ids;
pub mod lane;
pub mod lane_set;
pub mod layout;
pub mod log;
pub mod map;
mod planted;
pub mod protocol;
pub mod puller;
pub mod remote;
mod rw_lock;
mod salvage;
pub mod segment;
mod slices;

pub mod store;
pub mod stripe;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod testing;
mod timeout;
mod uncommitted;
