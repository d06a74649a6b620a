//! The buffer pools of a lane, ordered to prevent deadlock.
//!
//! A task that holds a buffer may wait only for a pool later in the order, never for the same or an earlier
//! one. Compaction, which writers wait for, uses only the last pool. Some task can therefore always make
//! progress.

use ashlar_env::Env;
use ashlar_env::buf::{BufPool, PoolPlan};

/// Size divisor for the rarely used pools.
const RARE_POOL_DIVISOR: usize = 4;

/// The pools, in acquisition order.
pub(crate) struct Buffers {
    /// For data copies: held across the read and the write, including while a snapshot blocks writers.
    pub copies: BufPool,
    /// For data copies of whole blocks by an admitted operation, which a snapshot waits for.
    pub blocks: BufPool,
    /// For read-modify-write of partial blocks: held until the log append completes, which may wait for
    /// space.
    pub partial_writes: BufPool,
    /// For compressed blocks: held until the log append completes.
    pub compressed: BufPool,
    /// For reads of partial blocks, and for reads whose buffer a device has kept. Nothing waits for it.
    pub spares: BufPool,
    /// For the concurrent device reads of fragmented data, and for read-ahead. Nothing waits for it, so a hung device
    /// may keep all of it.
    pub fragments: BufPool,
    /// For device I/O. The holder waits for nothing else.
    pub device: BufPool,
    /// The total number of buffers in the pools that are not for device I/O.
    host_buffers: usize,
}

impl Buffers {
    /// Creates pools of at most `bytes` bytes each. Their memory is allocated on demand.
    pub fn new(env: &impl Env, bytes: usize) -> Self {
        let pool = |bytes| env.pool(PoolPlan::for_bytes(bytes));
        let mut buffers = Self {
            copies: pool(bytes / RARE_POOL_DIVISOR),
            blocks: pool(bytes / RARE_POOL_DIVISOR),
            partial_writes: pool(bytes / RARE_POOL_DIVISOR),
            compressed: pool(bytes),
            spares: pool(bytes / RARE_POOL_DIVISOR),
            fragments: pool(bytes / 2),
            device: pool(bytes),
            host_buffers: 0,
        };
        buffers.host_buffers = buffers.free_count();
        buffers
    }

    fn free_count(&self) -> usize {
        [&self.copies, &self.blocks, &self.partial_writes, &self.compressed, &self.spares]
            .map(BufPool::free_count)
            .iter()
            .sum()
    }

    /// Returns the number of buffers that host operations hold.
    pub fn in_use(&self) -> usize {
        self.host_buffers - self.free_count()
    }
}
