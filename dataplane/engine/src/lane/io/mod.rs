//! The data path: reads, writes and reflink copies, with their locks, pools and compression.
//!
//! A [`read`] looks its blocks up in the maps, and has [`fetch`] read their stored bytes. A
//! [`write`](mod@write) builds log operations, which [`append`] admits to the log.

mod allocation_query;
pub(super) mod append;
pub(super) mod batch_stream;
mod buffer_pools;
pub(super) mod compression;
pub(super) mod fetch;
pub(super) mod object_pools;
pub(super) mod parent;
pub(super) mod range_guard;
pub(super) mod read;
mod read_failover;
mod read_fast_path;
mod reflink;
mod runs;
pub(super) mod translator;
pub(super) mod volume_disk;
pub(super) mod write;
mod zstd;

use std::cell::RefCell;
use std::future::Future;
use std::pin::{Pin, pin};
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::buf::{BufMut, BufPool};
use ashlar_env::join::join;

use self::batch_stream::batch_pool;
use self::buffer_pools::Buffers;
use self::object_pools::{FuturePool, SlotsPool, VecPool};
use self::zstd::Zstd;
use crate::ids::{BLOCK_BYTES, BLOCK_SHIFT};
use crate::lane::LaneConfig;
use crate::lane::compaction::relocations::STREAMS_MAX;

/// The memory that a lane reuses for I/O. It is private to the lane, so that the lane never waits for buffers
/// that its callers hold.
pub(crate) struct Pools {
    buffers: Buffers,
    batches: BufPool,
    zstd: RefCell<Zstd>,
    direct_reads: Rc<FuturePool>,
    reads: Rc<FuturePool>,
    fragment_reads: SlotsPool,
    writes: Rc<FuturePool>,
    checksums: Rc<VecPool<u32>>,
    runs: Rc<VecPool<runs::Run>>,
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
            fragment_reads: SlotsPool::default(),
            writes: Rc::default(),
            checksums: Rc::default(),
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

/// Returns true if the `len` bytes at `start` are whole blocks.
const fn is_block_aligned(start: u64, len: usize) -> bool {
    start.is_multiple_of(BLOCK_BYTES as u64) && len.is_multiple_of(BLOCK_BYTES)
}

/// Returns the half-open range of blocks that covers the bytes `start..end`.
const fn blocks(start: u64, end: u64) -> (u64, u64) {
    (start >> BLOCK_SHIFT, end.div_ceil(BLOCK_BYTES as u64))
}

/// Runs two futures concurrently.
pub(crate) async fn join_two<A: Future, B: Future>(first: A, second: B) -> (A::Output, B::Output) {
    let (mut first_output, mut second_output) = (None, None);
    {
        let first = pin!(async { first_output = Some(first.await) });
        let second = pin!(async { second_output = Some(second.await) });
        let both: [Pin<&mut dyn Future<Output = ()>>; 2] = [first, second];
        join(both).await;
    }
    first_output.zip(second_output).expect("both have completed")
}
