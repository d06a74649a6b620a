//! Sizes, limits and timeouts of the log.

use std::time::Duration;

/// The time for which a store on another node may lag behind the others.
const LAG_TIMEOUT: Duration = Duration::from_millis(150);

/// The time for which a lane waits for a store that it needs, before it asks for a spare. A node that has died loses its
/// lease sooner, and a spare for one that is merely slow costs a copy of the segments that are written meanwhile.
const NEEDED_STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// The time after which a node is given up that the lane cannot do without.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// The configuration of a log. The defaults suit real devices; tests use much smaller values.
#[derive(Clone, Copy, Debug)]
pub struct LogConfig {
    /// Maximum number of records in flight, 1 to 1024. A larger window hides device latency; a smaller one
    /// yields larger records.
    pub window: usize,
    /// Maximum size of a record with several operations, in bytes, including the header. A larger operation
    /// gets a record of its own.
    pub record_bytes_max: usize,
    /// Minimum payload size, in bytes, at which the aligned part is passed to the stores without a copy.
    pub zero_copy_bytes_min: usize,
    /// Maximum segment size in bytes, capped by the stores' chunk size.
    pub segment_bytes_max: u32,
    /// A replica is slow if an append takes longer than both this multiple of its recent p99.9 latency and
    /// `latency_floor`.
    pub latency_multiple: u32,
    /// The append latency up to which a replica is never considered slow.
    pub latency_floor: Duration,
    /// Timeout for a store to raise a fence, or to create or seal a chunk, once another store has responded.
    /// Also the timeout of an append to a replica without which too few would remain.
    pub response_timeout: Duration,
    /// Timeout for a store although no other has responded. With `None`, hosts wait for a paused device instead of
    /// getting errors, until its node abandons it.
    pub last_store_timeout: Option<Duration>,
    /// Time for which a store may lag behind `min_replicas` others in any operation except an append to the
    /// log. `None` leaves only `response_timeout`.
    pub lag_timeout: Option<Duration>,
    /// Time after which a store is given up although too few others have responded, so that the log can continue on a
    /// spare. `None` leaves only `response_timeout`.
    pub needed_store_timeout: Option<Duration>,
    /// Maximum time for which operations wait while fewer than `min_replicas` stores are available.
    pub replica_wait_max: Duration,
    /// Timeout for a store to raise the fence of an issued epoch and list its chunks, once `min_replicas`
    /// stores have responded. A failover waits this long for an unresponsive store.
    pub fence_timeout: Duration,
    /// Retry interval for creating a segment that the log needs in order to continue, and for fencing a store
    /// that was unreachable.
    pub create_retry_interval: Duration,
    /// Time without an operation after which the log appends an empty record. Until then, recovery takes damage to the
    /// last records for a torn write.
    pub idle_delay: Duration,
    /// True if the lane changes to [`Self::across_nodes`] for as long as its layout has a store on another node.
    pub follows_layout: bool,
    /// Bugs for the tests to find.
    #[doc(hidden)]
    pub planted: Planted,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            window: 8,
            record_bytes_max: 256 << 10,
            zero_copy_bytes_min: 32 << 10,
            segment_bytes_max: u32::MAX,
            latency_multiple: 8,
            latency_floor: Duration::from_millis(20),
            response_timeout: Duration::from_secs(1),
            last_store_timeout: None,
            lag_timeout: None,
            needed_store_timeout: None,
            replica_wait_max: Duration::from_secs(10),
            fence_timeout: Duration::from_millis(500),
            create_retry_interval: Duration::from_millis(100),
            idle_delay: Duration::from_millis(100),
            follows_layout: false,
            planted: Planted::default(),
        }
    }
}

impl LogConfig {
    /// Returns the configuration for a log whose stores are on several nodes. Nodes fail more often than devices, so that
    /// log leaves a replica behind sooner.
    #[must_use]
    pub const fn across_nodes(self) -> Self {
        Self {
            latency_multiple: 2,
            latency_floor: LAG_TIMEOUT,
            lag_timeout: Some(LAG_TIMEOUT),
            fence_timeout: LAG_TIMEOUT,
            response_timeout: NODE_TIMEOUT,
            last_store_timeout: Some(NODE_TIMEOUT),
            needed_store_timeout: Some(NEEDED_STORE_TIMEOUT),
            ..self
        }
    }

    /// Returns the configuration that applies while the layout has a store on another node.
    pub(crate) const fn with_remote_store(self) -> Self {
        if self.follows_layout { self.across_nodes() } else { self }
    }
}

ashlar_env::planted_bugs! {
    /// Bugs planted on purpose: the tests must find them.
    pub struct Planted {
        /// A record is acknowledged when the first replica has it.
        acknowledge_first,
        /// Records are acknowledged as they complete, not in order.
        acknowledge_unordered,
        /// The log continues on fewer replicas than its minimum.
        continue_below_minimum,
        /// A switch is not committed.
        drop_uncommitted,
        /// Operations fail although a recovery may still replay their records, and their blocks stay readable.
        fail_uncommitted,
        /// Recovery does not check that a record chains to its predecessor.
        skip_chain,
        /// Recovery does not verify payloads.
        skip_payload,
        /// Recovery skips the fence, so stores keep accepting appends from older writers.
        skip_fence,
        /// A new owner lists a store's chunks before it fences the store.
        list_before_fence,
        /// A takeover drops the tail instead of writing it to its new run.
        drop_tail,
        /// A takeover ends the old run after the tail, although an absent replica may lack that.
        keep_tail_in_place,
        /// A takeover that postpones its switch ends the run before the tail, as only the run's writer may.
        end_by_successor,
        /// The writer deletes its new run if the commit of the switch fails.
        lost_reply_is_refusal,
        /// A takeover that postpones its switch commits no limit.
        no_limit,
        /// A takeover accepts an open run that ends below its floor.
        no_floor,
        /// Hosts read the tail of a postponed switch before a floor includes it.
        read_provisional_tail,
        /// A takeover seeks the proof of an acknowledgement only in the segment in which its walk has ended.
        ignore_next_segment,
        /// A takeover ends the open run at a segment of which a store that responds has no chunk.
        absent_chunk_is_end,
        /// A takeover that sees one replica commits no cut, so that the other replicas are never compared with that one.
        forget_unseen,
        /// The writer switches only to those stores of its old run that have not failed.
        switch_within_old_run,
        /// A root is committed without a marker.
        checkpoint_without_marker,
        /// A marker may not take the log's slots, and its root is committed even if the marker finds no room.
        commit_before_marker,
        /// A takeover that postpones its switch seals and sweeps as if it had switched.
        sweep_before_switch,
        /// A recovery from the disks takes an older marker although a newer run proves an acknowledgement.
        ignore_newer_run,
        /// A takeover that finds no free slot deletes nothing.
        no_sweep_before_switch,
        /// Every switch may take the last slots of a store.
        any_switch_takes_last_slots,
        /// A switch retains the runs without operations.
        keep_empty_runs,
        /// The assertions that the other bugs trip are skipped, so that a test can show that its own checks find them.
        skip_assertions,
    }
}
