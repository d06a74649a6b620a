//! Volume I/O, on one lane and on several that share a pool.

mod atomic_writes;
mod buffer_exhaustion;
mod reflink;
mod remote_lanes;
mod semantics;
mod shared_store;
mod unwritten;
