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
        let all = [
            ("places among the changes in flight", inner.ranges.in_flight() as u64),
            ("places of changes that were dropped", inner.orphans.borrow().len() as u64),
            ("places behind the gate", inner.gate.inside() as u64),
            ("bytes of promised space", inner.held_bytes.get()),
            ("operations of the log", inner.log().backlog() as u64),
            ("buffers", inner.buffers.held_by_hosts() as u64),
        ];
        all.into_iter().filter(|(_, count)| *count > 0).collect()
    }
}
