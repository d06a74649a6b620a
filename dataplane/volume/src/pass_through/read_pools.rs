//! The buffers for reads on behalf of other operations.

use std::cell::OnceCell;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_env::buf::{BufPool, PoolPlan};
use ashlar_env::volume::Rank;

/// One reactor's pool for each [`Rank`]. The caller of a read may hold a buffer of any lower rank, also on another
/// node, so the read must not wait for one of those. Clones share the pools.
#[derive(Clone)]
pub struct ReadPools {
    plan: PoolPlan,
    pools: Rc<[OnceCell<BufPool>; Rank::COUNT]>,
}

impl ReadPools {
    /// Creates the pools, each of which `plan` limits. Their memory is allocated on demand.
    #[must_use]
    pub fn new(plan: PoolPlan) -> Self {
        Self { plan, pools: Rc::default() }
    }

    /// Returns the pool of `rank`. That of hosts is the reactor's own.
    pub(super) fn get<'a>(&'a self, env: &'a impl Env, rank: Rank) -> &'a BufPool {
        match rank {
            Rank::HOST => env.buffers(),
            _ => self.pools[rank.index()].get_or_init(|| env.pool(self.plan)),
        }
    }

    /// Returns the number of buffers in use, apart from those of hosts.
    #[must_use]
    pub fn in_use(&self) -> usize {
        let limit: usize = self.plan.limits.iter().sum();
        self.pools.iter().filter_map(OnceCell::get).map(|pool| limit - pool.free_count()).sum()
    }
}
