//! Bounce buffers, for data in memory that a controller cannot access by DMA.

use std::io;
use std::sync::Mutex;

use ashlar_env::buf::{BufPool, PoolPlan};

use crate::memory;
use crate::uring::SlabRange;

/// How many buffers of each size a controller has.
const PLAN: PoolPlan = PoolPlan { limits: [16, 8, 4, 4, 4] };

/// Pools of closed controllers, saved for reuse because their memory stays mapped until the process exits.
static SPARE: Mutex<Vec<Bounce>> = Mutex::new(Vec::new());

/// A pool of bounce buffers and its address range.
#[derive(Clone)]
pub(super) struct Bounce {
    pub(super) pool: BufPool,
    pub(super) range: SlabRange,
    pub(super) huge: bool,
}

impl Bounce {
    /// Returns a pool that no controller is using.
    pub(super) fn take() -> io::Result<Self> {
        let spare = SPARE.lock().expect("lock is not poisoned").pop();
        if let Some(spare) = spare {
            return Ok(spare);
        }
        let slab = memory::map(PLAN.total_bytes())?;
        let range = slab.range();
        let huge = slab.huge;
        // This slab is not registered with any ring: its index is above all of theirs.
        Ok(Self { pool: BufPool::on_slab(PLAN, slab.pages, u16::MAX), range, huge })
    }

    /// Saves the pool for reuse once no controller can access it. Outstanding buffers return to it when
    /// dropped.
    pub(super) fn recycle(self) {
        SPARE.lock().expect("lock is not poisoned").push(self);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_returned_pool_is_reused() {
        let first = Bounce::take().unwrap();
        let (address, all) = (first.range.address, first.pool.free_count());
        let late = first.pool.try_alloc(4096).unwrap();
        let other = Bounce::take().unwrap();
        assert_ne!(other.range.address, address);
        first.recycle();
        let again = Bounce::take().unwrap();
        drop(late);
        assert_eq!((again.range.address, again.pool.free_count()), (address, all));
    }
}
