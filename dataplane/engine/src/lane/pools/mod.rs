//! The memory that a lane reuses for I/O: `buffers` for data, and `objects` for futures and vectors.

mod buffers;
pub(super) mod objects;

use std::cell::RefCell;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::buf::{BufMut, BufPool, CLASS_BYTES, PoolPlan};

use self::buffers::Buffers;
use self::objects::{FuturePool, SlotsPool, VecPool};
use crate::lane::compression::zstd::Zstd;
use crate::lane::config::{LaneConfig, RELOCATION_STREAMS_MAX};

/// The memory that a lane reuses for I/O. It is private to the lane, so that the lane never waits for buffers
/// that its callers hold.
pub(crate) struct Pools {
    pub(super) buffers: Buffers,
    pub(super) batches: BufPool,
    pub(super) zstd: RefCell<Zstd>,
    pub(super) direct_reads: Rc<FuturePool>,
    pub(super) reads: Rc<FuturePool>,
    pub(super) fragment_reads: SlotsPool,
    pub(super) writes: Rc<FuturePool>,
    pub(super) checksums: Rc<VecPool<u32>>,
}

impl Pools {
    /// Creates the pools, which allocate their memory on demand.
    pub(crate) fn new(env: &impl Env, config: &LaneConfig) -> Self {
        Self {
            buffers: Buffers::new(env, config.scratch_bytes),
            // The extra stream is for map pages.
            batches: batch_pool(env, config.batch_bytes, RELOCATION_STREAMS_MAX + 1),
            zstd: RefCell::default(),
            direct_reads: Rc::default(),
            reads: Rc::default(),
            fragment_reads: SlotsPool::default(),
            writes: Rc::default(),
            checksums: Rc::default(),
        }
    }

    /// Allocates `len` bytes that a task may hold across a read and a write.
    pub(crate) async fn alloc_for_copy(&self, len: usize) -> BufMut {
        self.buffers.copies.alloc(len).await
    }

    /// Allocates `len` bytes in place of, or in addition to, the buffer that a reader has brought. It never waits: the
    /// holders of other buffers may be waiting for this read, or for its range lock.
    pub(super) fn spare_buffer(&self, len: usize) -> BufMut {
        self.buffers.spares.alloc_now(len)
    }

    /// Allocates `len` bytes for a device read whose buffer is kept during later ones. It never waits.
    pub(crate) fn read_ahead_buffer(&self, len: usize) -> BufMut {
        self.buffers.fragments.alloc_now(len)
    }

    /// Returns the number of buffers that host operations hold.
    pub(crate) fn buffers_in_use(&self) -> usize {
        self.buffers.in_use()
    }

    /// Returns the pool for device I/O. A task that holds one of its buffers must wait for nothing else.
    pub(crate) const fn device(&self) -> &BufPool {
        &self.buffers.device
    }
}

/// Creates the batch buffer pool for `streams` streams, each of which fills one batch while the previous one
/// is in flight. The pool is separate because writers that wait for space may hold all other buffers.
fn batch_pool(env: &impl Env, batch_bytes: usize, streams: usize) -> BufPool {
    let class = CLASS_BYTES.iter().position(|bytes| batch_bytes <= *bytes);
    let mut limits = [0; CLASS_BYTES.len()];
    limits[class.expect("a batch fits in a buffer")] = streams * 2;
    env.pool(PoolPlan { limits })
}
