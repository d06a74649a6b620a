//! Leak detection for tests: the lane resources that host operations hold. None may remain once all have
//! ended.

use ashlar_env::Env;

use crate::chunks::Chunks;
use crate::lane::Lane;

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Returns the name and amount of each resource that operations currently hold.
    #[doc(hidden)]
    #[must_use]
    pub fn held_resources(&self) -> Vec<(&'static str, u64)> {
        let inner = &*self.0;
        let (locks, orphans) = inner.range_locks.counts();
        let all = [
            ("range locks", locks as u64),
            ("range locks of cancelled operations", orphans as u64),
            ("shared write locks", inner.write_lock.shared_count() as u64),
            ("reserved bytes", inner.reservation.claimed_bytes()),
            ("log operations", inner.log().backlog() as u64),
            ("buffers", inner.pools.buffers.in_use() as u64),
        ];
        all.into_iter().filter(|(_, count)| *count > 0).collect()
    }
}
