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

/// Cumulative host I/O counters of the whole cluster. Two samples give rates if they agree in
/// `unreported_nodes`, and neither `volumes` nor a counter has decreased.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TotalLoadView {
    /// Milliseconds since the responding node was started.
    pub uptime_ms: u64,
    /// Number of volumes in the sums.
    pub volumes: u64,
    /// Command and byte counters.
    pub io: IoCountersView,
    /// Histogram of read latency.
    pub read_latency: LatencyView,
    /// Histogram of write latency.
    pub write_latency: LatencyView,
    /// Nodes that did not report. The sums lack the I/O of the hosts that are connected to them.
    pub unreported_nodes: Vec<String>,
}

impl TotalLoadView {
    /// Returns the sums over the volumes of `load`.
    pub fn of(load: &LoadView, unreported_nodes: Vec<String>) -> Self {
        let mut total = Self { uptime_ms: load.uptime_ms, unreported_nodes, ..Self::default() };
        for volume in &load.volumes {
            total.volumes += 1;
            total.io = total.io.plus(&volume.io);
            total.read_latency = total.read_latency.plus(&volume.read_latency);
            total.write_latency = total.write_latency.plus(&volume.write_latency);
        }
        total
    }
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
