//! Load statistics of a node.

use std::collections::BTreeMap;

use ashlar_env::counts::LatencyHistogram;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::IoCountersView;

/// Cumulative counters since node startup. The difference between two samples gives rates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LoadView {
    /// Milliseconds since the node was started.
    pub uptime_ms: u64,
    /// Statistics per reactor, ordered by number.
    pub reactors: Vec<ReactorLoadView>,
    /// Statistics per served volume, ordered by name.
    pub volumes: Vec<VolumeLoadView>,
}

/// The period that a load history covers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum LoadRange {
    /// The last 5 minutes, in intervals of 5 s.
    Recent,
    /// The last hour, in intervals of 30 s.
    #[default]
    Hour,
}

/// The recent host I/O of the cluster or of one volume, summed over the gateways.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct LoadHistoryView {
    /// The length of each interval, in milliseconds.
    pub interval_ms: u64,
    /// One point per interval, oldest first. The last interval may not have ended.
    pub points: Vec<LoadPointView>,
    /// The periods for which a gateway's I/O is unknown, because it does not answer or was restarted since.
    pub gaps: Vec<LoadGapView>,
}

/// The host I/O in one interval.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct LoadPointView {
    /// The start of the interval.
    pub start_ms: u64,
    /// The averages, or null if they are unknown.
    pub rates: Option<LoadRatesView>,
    /// True if a gateway has a gap in this interval. IOPS and throughput are then lower bounds.
    pub is_partial: bool,
}

/// Averages of successful reads and writes.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct LoadRatesView {
    /// Reads per second.
    pub read_iops: f32,
    /// Writes per second.
    pub write_iops: f32,
    /// Read throughput.
    pub read_bytes_per_second: f32,
    /// Write throughput.
    pub written_bytes_per_second: f32,
    /// Mean read latency in the node, or null without reads.
    pub read_latency_us: Option<f32>,
    /// Mean write latency in the node, or null without writes.
    pub write_latency_us: Option<f32>,
}

/// A period that a gateway's load history lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LoadGapView {
    /// The name of the node.
    pub node: String,
    /// The start of the period.
    pub start_ms: u64,
    /// The end of the period.
    pub end_ms: u64,
}

/// Time accounting of a reactor.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReactorLoadView {
    /// Reactor number.
    pub number: u32,
    /// Nanoseconds spent working.
    pub busy_ns: u64,
    /// Nanoseconds spent polling without finding work. The CPU appears busy but has spare capacity.
    pub polling_ns: u64,
    /// Nanoseconds asleep.
    pub sleep_ns: u64,
    /// Number of host connections that the reactor currently serves.
    pub connections: u64,
}

/// Host I/O statistics of a volume, summed over the nodes that hosts are connected to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeLoadView {
    /// Volume name.
    pub name: String,
    /// Command and byte counters.
    pub io: IoCountersView,
    /// Histogram of read latency in the node. Includes QoS throttling and excludes the network.
    #[serde(default)]
    pub read_latency: LatencyView,
    /// Histogram of write latency.
    #[serde(default)]
    pub write_latency: LatencyView,
}

/// A latency histogram.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LatencyView {
    /// Sum of all latencies, in microseconds.
    pub total_us: u64,
    /// Buckets in order of increasing latency.
    pub buckets: Vec<LatencyBucketView>,
}

/// One bucket of a latency histogram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LatencyBucketView {
    /// Exclusive upper bound, in microseconds. Latencies in the bucket are at least 2/3 of this value.
    pub upper_bound_us: u64,
    /// Number of operations in the bucket.
    pub count: u64,
}

impl LatencyView {
    /// Returns the histogram of the commands of both.
    #[must_use]
    pub fn plus(self, other: &Self) -> Self {
        let mut counts = BTreeMap::<u64, u64>::new();
        for bucket in self.buckets.iter().chain(&other.buckets) {
            let count = counts.entry(bucket.upper_bound_us).or_default();
            *count = count.saturating_add(bucket.count);
        }
        let buckets =
            counts.into_iter().map(|(upper_bound_us, count)| LatencyBucketView { upper_bound_us, count });
        Self { total_us: self.total_us.saturating_add(other.total_us), buckets: buckets.collect() }
    }
}

impl From<&LatencyHistogram> for LatencyView {
    fn from(latencies: &LatencyHistogram) -> Self {
        let buckets =
            latencies.iter().map(|(upper_bound_us, count)| LatencyBucketView { upper_bound_us, count });
        Self { total_us: latencies.total_us(), buckets: buckets.collect() }
    }
}
