//! Per-volume I/O counters and latency histograms.

use std::fmt::Error;
use std::sync::{Arc, Mutex};

use ashlar_api::{IoCountersView, LatencyView, VolumeLoadView};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;

use super::Sample;

/// Encodes the per-volume load of the current sample.
#[derive(Debug)]
pub(super) struct Volumes(pub Arc<Mutex<Sample>>);

/// Name, help, unit and value of a counter.
type Row = (&'static str, &'static str, Option<Unit>, fn(&IoCountersView) -> u64);

const COUNTERS: [Row; 7] = [
    ("ashlar_volume_reads", "Read commands on the volume", None, |io| io.reads),
    ("ashlar_volume_writes", "Write commands on the volume", None, |io| io.writes),
    ("ashlar_volume_read", "Bytes read from the volume", Some(Unit::Bytes), |io| io.read_bytes),
    ("ashlar_volume_written", "Bytes written to the volume", Some(Unit::Bytes), |io| io.written_bytes),
    ("ashlar_volume_flushes", "Flush commands on the volume", None, |io| io.flushes),
    ("ashlar_volume_deallocates", "Deallocate and write-zeroes commands on the volume", None, |io| {
        io.deallocates
    }),
    ("ashlar_volume_failed_commands", "Commands that ended with an I/O error", None, |io| io.errors),
];

type Histogram = (&'static str, &'static str, fn(&VolumeLoadView) -> &LatencyView);

const HISTOGRAMS: [Histogram; 2] = [
    ("ashlar_volume_read_latency", "Read latency in the node, including QoS delays", |volume| {
        &volume.read_latency
    }),
    ("ashlar_volume_write_latency", "Write latency in the node, including QoS delays", |volume| {
        &volume.write_latency
    }),
];

/// The lowest bucket bound in microseconds, and the number of bounds. Each is twice the previous one.
const BOUND_US_MIN: u64 = 32;
const BOUNDS: usize = 18;

/// Returns the non-cumulative count for each upper bound in seconds. The last bound is infinite.
fn buckets(latency: &LatencyView) -> Vec<(f64, u64)> {
    let bound_us = |at: usize| BOUND_US_MIN << at;
    let mut buckets: Vec<_> = (0..BOUNDS).map(|at| (bound_us(at) as f64 / 1e6, 0)).collect();
    buckets.push((f64::INFINITY, 0));
    for bucket in &latency.buckets {
        let at = (0..BOUNDS).find(|&at| bucket.upper_bound_us <= bound_us(at)).unwrap_or(BOUNDS);
        buckets[at].1 += bucket.count;
    }
    buckets
}

fn encode_latency(mut encoder: MetricEncoder<'_>, latency: &LatencyView) -> Result<(), Error> {
    let count = latency.buckets.iter().map(|bucket| bucket.count).sum();
    encoder.encode_histogram::<NoLabelSet>(latency.total_us as f64 / 1e6, count, &buckets(latency), None)
}

impl Collector for Volumes {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let sample = self.0.lock().expect("no panic while held");
        let is_up = ConstGauge::new(u64::from(sample.load.is_some()));
        let help = "1 if the data path responds; otherwise 0, and volume and space metrics are absent";
        let kind = is_up.metric_type();
        is_up.encode(encoder.encode_descriptor("ashlar_data_path_up", help, None, kind)?)?;
        let volumes = sample.load.as_ref().map_or(&[][..], |load| &load.volumes);
        for (name, help, unit, value) in COUNTERS {
            let kind = ConstCounter::new(0_u64).metric_type();
            let mut metrics = encoder.encode_descriptor(name, help, unit.as_ref(), kind)?;
            for volume in volumes {
                let label = [("volume", volume.name.as_str())];
                ConstCounter::new(value(&volume.io)).encode(metrics.encode_family(&label)?)?;
            }
        }
        for (name, help, latency) in HISTOGRAMS {
            let kind = MetricType::Histogram;
            let mut metrics = encoder.encode_descriptor(name, help, Some(&Unit::Seconds), kind)?;
            for volume in volumes {
                let label = [("volume", volume.name.as_str())];
                encode_latency(metrics.encode_family(&label)?, latency(volume))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use ashlar_api::{LatencyBucketView, LoadView};
    use prometheus_client::registry::Registry;

    use super::*;

    #[test]
    fn latencies_are_a_histogram() {
        let buckets = [(2, 5), (48, 3), (64, 1), (1 << 40, 1)];
        let buckets =
            buckets.map(|(upper_bound_us, count)| LatencyBucketView { upper_bound_us, count }).to_vec();
        let volume = VolumeLoadView {
            name: "v".into(),
            io: IoCountersView { writes: 9, ..IoCountersView::default() },
            read_latency: LatencyView { total_us: 1_500_000, buckets },
            write_latency: LatencyView::default(),
        };
        let load = LoadView { volumes: vec![volume], ..LoadView::default() };
        let sample = Sample { load: Some(load), ..Sample::default() };
        let mut registry = Registry::default();
        registry.register_collector(Box::new(Volumes(Arc::new(Mutex::new(sample)))));
        let text = ashlar_control::metrics::render(&registry);
        for line in [
            "ashlar_volume_writes_total{volume=\"v\"} 9",
            "ashlar_volume_read_latency_seconds_sum{volume=\"v\"} 1.5",
            "ashlar_volume_read_latency_seconds_count{volume=\"v\"} 10",
            "ashlar_volume_read_latency_seconds_bucket{le=\"0.000032\",volume=\"v\"} 5",
            "ashlar_volume_read_latency_seconds_bucket{le=\"0.000064\",volume=\"v\"} 9",
            "ashlar_volume_read_latency_seconds_bucket{le=\"+Inf\",volume=\"v\"} 10",
        ] {
            assert!(text.lines().any(|found| found == line), "no {line} in\n{text}");
        }
    }
}
