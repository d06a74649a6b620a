//! The data path: reads, writes and reflink copies, with their locks, pools and compression.

pub(super) mod allocation_query;
pub(super) mod batch_stream;
pub(super) mod buffer_pools;
pub(super) mod compression;
pub(super) mod leak_check;
pub(super) mod object_pools;
pub(super) mod range_guard;
pub(super) mod read;
pub(super) mod read_failover;
pub(super) mod read_fast_path;
pub(super) mod reflink;
pub(super) mod rw_lock;
pub(super) mod volume_disk;
pub(super) mod write;
pub(super) mod zstd;
