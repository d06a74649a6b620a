//! The bounds on forwarded operations, and the windows that enforce them on a gateway.

use std::cell::Cell;

use ashlar_env::sync::WaitList;

/// The least that an operation counts against a limit in bytes, which therefore also limits their number.
pub(crate) const OPERATION_BYTES_MIN: usize = 16 << 10;

/// The bounds of one reactor. None may be 0, and each admits at least one operation.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The window of a connection for the operations of hosts, in bytes.
    pub connection_bytes: u32,
    /// The part of that window at which a volume sends no more reads, and likewise other operations, in bytes. A
    /// stalled or throttled volume thus does not block the others.
    pub volume_bytes: usize,
    /// The number of reads of bases that may be in flight to one node, for each rank. Those of all ranks together
    /// must not use up the 4096 calls of a service.
    pub base_reads: usize,
    /// The memory at which an owner admits only one operation of a rank for each volume, in bytes. One volume may use a
    /// quarter. The transport's windows do not cover operations that await a confirmation, or that have been cancelled.
    pub owner_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { connection_bytes: 64 << 20, volume_bytes: 12 << 20, base_reads: 240, owner_bytes: 256 << 20 }
    }
}

/// The total cost of some unanswered requests.
#[derive(Default)]
pub(crate) struct Window {
    used: Cell<usize>,
    opened: WaitList,
}

/// One request's part of a [`Window`].
pub(crate) struct Occupied<'a>(&'a Window, usize);

impl Window {
    /// Waits until less than `limit` is used, and adds `cost`.
    pub async fn occupy(&self, cost: usize, limit: usize) -> Occupied<'_> {
        self.opened.wait_until(|| self.used.get() < limit).await;
        self.used.update(|used| used + cost);
        Occupied(self, cost)
    }
}

impl Drop for Occupied<'_> {
    fn drop(&mut self) {
        self.0.used.update(|used| used - self.1);
        self.0.opened.notify();
    }
}
