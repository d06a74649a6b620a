//! Deliberate bugs that test the simulator and its checkers.
//!
//! The checkers must detect each within a stated number of seeds (`tests/simulator/`). The bugs are switches
//! in the simulated world, so production code does not contain them.

/// The set of enabled bugs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Planted {
    /// A FUA write completes while it is still in the volatile cache.
    pub fua_stays_cached: bool,
    /// A flush completes without making anything durable.
    pub flush_does_nothing: bool,
    /// Two adjacent bytes of a stream are occasionally swapped.
    pub net_swaps_bytes: bool,
    /// A read occasionally returns a sector's contents from before its last write.
    pub disk_reads_stale: bool,
    /// A write is occasionally applied a second time later.
    pub disk_repeats_write: bool,
}
