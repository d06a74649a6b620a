//! The data path: reads, writes and reflink copies, with their locks, pools and compression.

mod allocation_query;
pub(super) mod batch_stream;
mod buffer_pools;
pub(super) mod compression;
mod leak_check;
mod object_pools;
pub(super) mod parent;
pub(super) mod range_guard;
mod read;
mod read_failover;
mod read_fast_path;
mod reflink;
pub(super) mod volume_disk;
pub(super) mod write;
mod zstd;

use std::cell::RefCell;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::buf::{BufMut, BufPool};

use self::batch_stream::batch_pool;
use self::buffer_pools::Buffers;
use self::object_pools::{FuturePool, VecPool};
use self::zstd::Zstd;
use crate::lane::LaneConfig;
use crate::lane::compaction::STREAMS_MAX;
use crate::map::Entry;

/// The memory that a lane reuses for I/O. It is private to the lane, so that the lane never waits for buffers
/// that its callers hold.
pub(crate) struct Pools {
    buffers: Buffers,
    batches: BufPool,
    zstd: RefCell<Zstd>,
    direct_reads: Rc<FuturePool>,
    reads: Rc<FuturePool>,
    writes: Rc<FuturePool>,
    checksums: Rc<VecPool<u32>>,
    entries: Rc<VecPool<Entry>>,
    runs: Rc<VecPool<read::Run>>,
}

impl Pools {
    /// Creates the pools, which allocate their memory on demand.
    pub(crate) fn new(env: &impl Env, config: &LaneConfig) -> Self {
        Self {
            buffers: Buffers::new(env, config.scratch_bytes),
            // The extra stream is for map pages.
            batches: batch_pool(env, config.batch_bytes, STREAMS_MAX + 1),
            zstd: RefCell::default(),
            direct_reads: Rc::default(),
            reads: Rc::default(),
            writes: Rc::default(),
            checksums: Rc::default(),
            entries: Rc::default(),
            runs: Rc::default(),
        }
    }

    /// Allocates `len` bytes that a task may hold across a read and a write.
    pub(crate) async fn alloc_for_copy(&self, len: usize) -> BufMut {
        self.buffers.copies.alloc(len).await
    }

    /// Allocates `len` bytes in place of, or in addition to, the buffer that a reader has brought. It never waits: the
    /// holders of other buffers may be waiting for this read, or for its range lock.
    fn spare_buffer(&self, len: usize) -> BufMut {
        self.buffers.spares.alloc_now(len)
    }

    /// Returns the pool for device I/O. A task that holds one of its buffers must wait for nothing else.
    pub(crate) const fn device(&self) -> &BufPool {
        &self.buffers.device
    }
}
