//! The sizes and limits of a lane.

use std::time::Duration;

use crate::dedup::DedupConfig;
use crate::log::LogConfig;
use crate::map::Shape;
use crate::planted::Planted;
use crate::slices::SLICE_ITEMS;

/// Maximum number of relocation streams.
pub(super) const RELOCATION_STREAMS_MAX: usize = 3;

/// The limits of defragmentation.
#[derive(Clone, Copy, Debug)]
pub struct DefragmentationConfig {
    /// The number of blocks in a range, the unit of a rewrite. A power of 2, up to 128.
    pub range_blocks: u64,
    /// A range that takes fewer device reads is never rewritten. At least 2.
    pub fragments_min: usize,
    /// The highest rate at which a lane rewrites ranges in the background. Must not be 0.
    pub bytes_per_second: u64,
}

impl Default for DefragmentationConfig {
    fn default() -> Self {
        // A record never spans segments, so ranges of 1 MiB would leave 1/16 of each unused.
        Self { range_blocks: 128, fragments_min: 4, bytes_per_second: 128 << 20 }
    }
}

/// The sizes and limits of a lane. Tests make them tiny, so that rare code paths run often.
#[derive(Clone, Copy, Debug)]
pub struct LaneConfig {
    /// The configuration of the log.
    pub log: LogConfig,
    /// The shape of the maps. Fixed when the lane is created.
    pub shape: Shape,
    /// Bytes logged since the last checkpoint at which the next one starts. Bounds log replay after a crash.
    pub checkpoint_bytes: u64,
    /// The least to which the node lowers `checkpoint_bytes` while many lanes are busy, to shorten a failover.
    pub checkpoint_bytes_min: u64,
    /// Bytes logged since the last checkpoint at which writers stall.
    pub checkpoint_bytes_max: u64,
    /// The size of the map cache, in leaves (8 KiB each). Up to half of it holds the translations of relocated blocks.
    pub leaves_max: usize,
    /// Maximum size of each of the lane's private buffer pools, in bytes.
    pub scratch_bytes: usize,
    /// Maximum size of a batch of map pages or relocated blocks, in bytes. This is the largest background
    /// write that competes with host I/O on a device.
    pub batch_bytes: usize,
    /// Total size of metadata deltas, in bytes, at which a full checkpoint is due; large volumes may exceed
    /// it. Recovery applies them at a few million writes per second.
    pub delta_bytes_max: usize,
    /// The low watermark: with less than this share of a store's slots free, in units of 1/256, compaction
    /// takes any victim and throttles writers. 0 disables compaction.
    pub free_share_min: u32,
    /// The bytes that throttled writers may log at once. Occasional writers never notice the throttle. It must be
    /// small against the size of a segment.
    pub burst_bytes: u64,
    /// How long a write or a rebuild that finds a store full waits for the lanes on other nodes to free a slot.
    pub remote_gc_timeout: Duration,
    /// Maximum number of segments compacted before a checkpoint frees them.
    pub victims_max: usize,
    /// Compaction uses one additional age-separated relocation stream per this many slots.
    pub slots_per_stream: u32,
    /// Maximum number of relocated segments in the table per segment with chunks. Above it, relocated blocks
    /// are readdressed before full checkpoints.
    pub relocated_ratio_max: usize,
    /// Maximum size of the segment table, or of the volume and snapshot lists, in one checkpoint record, in
    /// bytes. Capped at 1/4 of a segment.
    pub table_bytes_max: usize,
    /// A takeover first lists only the chunks from this many segment numbers before the start of the replay on.
    pub recent_segments: u64,
    /// True if a lane whose segment table has parts serves hosts before it has loaded them.
    pub defers_loading: bool,
    /// The number of segments or chunks that a walk over all of them visits before other tasks run.
    pub slice_items: usize,
    /// The number of segments that each status examines although they are not known to have changed. The status of a
    /// smaller lane is exact, and the estimate of the garbage in a larger one lags behind.
    pub sample_segments: usize,
    /// The number of changed segments beyond which a status is unknown until they have been visited in slices.
    pub status_segments_max: usize,
    /// The lowest scrub read rate for all groups of a node together, in bytes per second; 0 disables scrubbing.
    pub scrub_bytes_per_second: u64,
    /// The time in which all lanes are to be scrubbed. The rate rises as far as that takes.
    pub scrub_period: Duration,
    /// Maximum number of reflinked blocks; beyond it, copies fall back to copying data. Each takes about 64
    /// bytes of memory and 13 bytes in every checkpoint, which must fit in a segment.
    pub shared_blocks_max: usize,
    /// The limits of the lane's block store, if it has one.
    pub dedup: DedupConfig,
    /// The limits of defragmentation.
    pub defragmentation: DefragmentationConfig,
    /// The time for which a sealed segment stays replicated before it is erasure-coded, unless space is short.
    pub encode_delay: Duration,
    /// A segment with less live data than this share of its capacity is left to compaction, and not encoded.
    pub encode_live_percent_min: u8,
    /// Deliberate bugs that the tests must detect.
    #[doc(hidden)]
    pub planted: Planted,
}

impl LaneConfig {
    /// Returns the configuration for a lane whose stores are on several nodes. Nodes fail more often than
    /// devices and hosts wait for a takeover, so it excludes replicas sooner and replays less.
    #[must_use]
    pub fn across_nodes(self) -> Self {
        Self {
            log: self.log.across_nodes(),
            checkpoint_bytes: self.checkpoint_bytes.min(64 << 20),
            checkpoint_bytes_max: self.checkpoint_bytes_max.min(256 << 20),
            checkpoint_bytes_min: 4 << 20,
            delta_bytes_max: self.delta_bytes_max.min(8 << 20),
            // Other nodes poll the store every second, and check their idle lanes every second.
            remote_gc_timeout: Duration::from_secs(3),
            ..self
        }
    }

    /// Returns the configuration that applies while the layout has a store on another node.
    pub(crate) fn with_remote_store(self) -> Self {
        if self.log.follows_layout { self.across_nodes() } else { self }
    }
}

impl Default for LaneConfig {
    fn default() -> Self {
        Self {
            log: LogConfig::default(),
            shape: Shape::DEFAULT,
            checkpoint_bytes: 256 << 20,
            checkpoint_bytes_min: u64::MAX,
            checkpoint_bytes_max: 1 << 30,
            leaves_max: 64 << 10,
            scratch_bytes: 32 << 20,
            batch_bytes: 1 << 20,
            delta_bytes_max: 32 << 20,
            free_share_min: 8,
            burst_bytes: 256 << 10,
            remote_gc_timeout: Duration::ZERO,
            victims_max: 8,
            slots_per_stream: 128,
            relocated_ratio_max: 2,
            table_bytes_max: 256 << 10,
            recent_segments: 4096,
            defers_loading: true,
            slice_items: SLICE_ITEMS,
            sample_segments: 2048,
            status_segments_max: 4096,
            scrub_bytes_per_second: 0,
            scrub_period: Duration::from_secs(14 * 86_400),
            shared_blocks_max: 256 << 10,
            dedup: DedupConfig::default(),
            defragmentation: DefragmentationConfig::default(),
            encode_live_percent_min: 25,
            encode_delay: Duration::from_secs(10),
            planted: Planted::default(),
        }
    }
}
