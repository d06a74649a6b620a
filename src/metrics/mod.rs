//! The node's Prometheus metrics. Collectors read the counters when `/metrics` is scraped.

mod backup;
mod cluster;
mod hardware;
mod space;
mod volumes;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use ashlar_api::LoadView;
use ashlar_control::service::{Live, load_view};
use ashlar_env::memcpy::{CopyPath, total_copied_bytes};
use ashlar_node::{Counters, EngineCounters, StorageCounters, TargetCounters, ThrottleTable};
use ashlar_runtime::{ControllerReport, ReactorStats};
use ashlar_state::State;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Registry, Unit};

use cluster::ClusterMetrics;
use space::{Space, SpaceMetrics};
use volumes::Volumes;

/// The registry behind `/metrics`.
pub(crate) struct NodeMetrics {
    registry: Registry,
    sample: Arc<Mutex<Sample>>,
    state: Arc<Mutex<State>>,
}

/// The values that are queried from the data path for each scrape. Empty if it does not respond.
#[derive(Debug, Default)]
struct Sample {
    /// Per-volume I/O counters and latencies.
    load: Option<LoadView>,
    space: Space,
}

impl NodeMetrics {
    /// Adds collectors for the node's `counters`, and for its named `reactors`, to `registry`.
    pub fn new(
        mut registry: Registry,
        counters: Counters,
        reactors: Vec<(String, Arc<ReactorStats>)>,
    ) -> Self {
        let sample = Arc::<Mutex<Sample>>::default();
        registry.register_collector(Box::new(Throttles(counters.throttles)));
        registry.register_collector(Box::new(Targets(counters.reactors)));
        registry.register_collector(Box::new(Reactors(counters.storage)));
        registry.register_collector(Box::new(Engine { counters: counters.engine }));
        registry.register_collector(Box::new(Stalls(reactors)));
        registry.register_collector(Box::new(Controllers));
        registry.register_collector(Box::new(Copies));
        registry.register_collector(Box::new(Volumes(Arc::clone(&sample))));
        registry.register_collector(Box::new(SpaceMetrics(Arc::clone(&sample))));
        let state = Arc::<Mutex<State>>::default();
        registry.register_collector(Box::new(backup::BackupMetrics(Arc::clone(&state))));
        registry.register_collector(Box::new(ClusterMetrics(Arc::clone(&state))));
        Self { registry, sample, state }
    }

    /// Renders all metrics in the text format. `live` is `None` if the data path did not respond.
    pub fn render(&self, state: &State, live: Option<&Live>) -> String {
        let sample =
            live.map(|live| Sample { load: Some(load_view(state, live)), space: Space::of(state, live) });
        *self.sample.lock().expect("no panic while held") = sample.unwrap_or_default();
        *self.state.lock().expect("no panic while held") = state.clone();
        ashlar_control::metrics::render(&self.registry)
    }
}

/// The counters of scrubbing and repair.
#[derive(Debug)]
struct Engine {
    counters: Arc<EngineCounters>,
}

impl Engine {
    /// Encodes the progress of scrubbing. A metric whose value is unknown is described, but has no sample.
    fn encode_scrub(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let scrub = *self.counters.scrub.lock().expect("no panic while held");
        let mut gauge = |name, help, unit: Option<&Unit>, value: Option<u64>| {
            let metric = encoder.encode_descriptor(name, help, unit, MetricType::Gauge)?;
            value.map_or(Ok(()), |value| ConstGauge::new(value).encode(metric))
        };
        let help = "1 while a scrub pass is running";
        gauge("ashlar_scrub_running", help, None, scrub.map(|scrub| scrub.running.into()))?;
        let help = "Bytes that the running scrub passes have verified";
        gauge("ashlar_scrub_done", help, Some(&Unit::Bytes), scrub.map(|scrub| scrub.done_bytes))?;
        let help = "Total bytes that the running scrub passes will verify";
        gauge("ashlar_scrub_size", help, Some(&Unit::Bytes), scrub.map(|scrub| scrub.total_bytes))?;
        let age_ms = scrub.and_then(|scrub| scrub.last_pass_age_ms);
        let help = "Time since the last scrub pass ended; absent if none has ended yet";
        gauge("ashlar_scrub_last_pass_age", help, Some(&Unit::Seconds), age_ms.map(|age_ms| age_ms / 1000))
    }
}

impl Collector for Engine {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let bytes = ConstCounter::new(self.counters.scrubbed_bytes.load(Ordering::Relaxed));
        let help = "Bytes read and verified by scrubbing";
        let metric =
            encoder.encode_descriptor("ashlar_scrub_read", help, Some(&Unit::Bytes), bytes.metric_type())?;
        bytes.encode(metric)?;
        let corruptions = ConstGauge::new(self.counters.corruptions.load(Ordering::Relaxed));
        let help = "Corrupt blocks and metadata structures found by scrubbing and not yet repaired";
        let metric =
            encoder.encode_descriptor("ashlar_scrub_corruptions", help, None, corruptions.metric_type())?;
        corruptions.encode(metric)?;
        self.encode_scrub(&mut encoder)?;
        let help = "Corrupt or missing segment replicas that were rebuilt";
        counter(&mut encoder, "ashlar_repaired_replicas", help, &self.counters.repaired)?;
        let help = "Repairs of a corrupt segment replica that failed because no replica was intact";
        counter(&mut encoder, "ashlar_failed_replica_repairs", help, &self.counters.unrepaired)
    }
}

/// In-memory copies of payload between sockets and devices.
#[derive(Debug)]
struct Copies;

impl Collector for Copies {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let kind = ConstCounter::new(0_u64).metric_type();
        let help = "Payload bytes copied in memory between socket and device, by code path";
        let mut metrics = encoder.encode_descriptor("ashlar_copied", help, Some(&Unit::Bytes), kind)?;
        for path in CopyPath::ALL {
            let label = [("path", path.as_str())];
            ConstCounter::new(total_copied_bytes(path)).encode(metrics.encode_family(&label)?)?;
        }
        Ok(())
    }
}

/// The state of the user-space NVMe driver. The SMART log of a controller is part of the metrics of its devices.
#[derive(Debug)]
struct Controllers;

/// Name, help and value of a controller metric.
type ControllerRow = (&'static str, &'static str, fn(&ControllerReport) -> u64);

const CONTROLLER_COUNTERS: [ControllerRow; 4] = [
    ("ashlar_controller_commands", "Commands submitted to the NVMe controller, including retries", |c| {
        c.counters.sent
    }),
    ("ashlar_controller_retried_commands", "Commands resubmitted to the NVMe controller", |c| {
        c.counters.retried
    }),
    ("ashlar_controller_aborts", "Abort commands issued for timed-out commands", |c| c.counters.aborts),
    ("ashlar_controller_resets", "Resets of the NVMe controller or one of its queues", |c| {
        c.counters.resets + c.counters.queue_resets
    }),
];

const CONTROLLER_STATES: [ControllerRow; 1] =
    [("ashlar_controller_failed", "1 if the NVMe controller has failed and receives no more writes", |c| {
        c.failed.into()
    })];

/// Encodes each row once per controller, as the kind of metric that `metric` creates.
fn encode_controllers<M: EncodeMetric>(
    encoder: &mut DescriptorEncoder<'_>,
    controllers: &[ControllerReport],
    rows: &[ControllerRow],
    metric: fn(u64) -> M,
) -> Result<(), std::fmt::Error> {
    for (name, help, value) in rows {
        let mut metrics = encoder.encode_descriptor(name, help, None, metric(0).metric_type())?;
        for controller in controllers {
            let label = [("pci", controller.address.as_str())];
            metric(value(controller)).encode(metrics.encode_family(&label)?)?;
        }
    }
    Ok(())
}

impl Collector for Controllers {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let controllers = ashlar_runtime::controllers();
        encode_controllers(&mut encoder, &controllers, &CONTROLLER_STATES, ConstGauge::new)?;
        encode_controllers(&mut encoder, &controllers, &CONTROLLER_COUNTERS, ConstCounter::new)
    }
}

fn counter(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    count: &AtomicU64,
) -> Result<(), std::fmt::Error> {
    let count = ConstCounter::new(count.load(Ordering::Relaxed));
    let metric = encoder.encode_descriptor(name, help, None, count.metric_type())?;
    count.encode(metric)
}

/// The delays that QoS limits have caused.
#[derive(Debug)]
struct Throttles(ThrottleTable);

impl Collector for Throttles {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let rows = self.0.rows();
        let kind = ConstCounter::new(0_u64).metric_type();
        let help = "Operations delayed by the QoS limits of a volume or host";
        let mut metrics = encoder.encode_descriptor("ashlar_throttled_operations", help, None, kind)?;
        for (label, name, stats) in &rows {
            let label = [(*label, name.as_str())];
            ConstCounter::new(stats.get().0).encode(metrics.encode_family(&label)?)?;
        }
        let help = "Total delay caused by the QoS limits of a volume or host";
        let mut metrics = encoder.encode_descriptor("ashlar_throttled", help, Some(&Unit::Seconds), kind)?;
        for (label, name, stats) in &rows {
            let label = [(*label, name.as_str())];
            ConstCounter::new(stats.get().1.as_secs_f64()).encode(metrics.encode_family(&label)?)?;
        }
        Ok(())
    }
}

/// The work of each reactor for the node's devices.
#[derive(Debug)]
struct Reactors(Vec<Arc<StorageCounters>>);

const REACTORS: [Row<StorageCounters>; 7] = [
    (
        "ashlar_reactor_peer_sent",
        "Bytes that a reactor has sent to other nodes: replicas, forwarded I/O and copies",
        Some(Unit::Bytes),
        |c| c.peer_sent_bytes.load(Ordering::Relaxed),
    ),
    ("ashlar_reactor_device_writes", "Writes that a reactor has submitted to devices", None, |c| {
        c.device_writes.load(Ordering::Relaxed)
    }),
    (
        "ashlar_reactor_replica_requests",
        "Requests for replicas that a reactor has received from other nodes",
        None,
        |c| c.replica_requests.load(Ordering::Relaxed),
    ),
    (
        "ashlar_reactor_volume_operations",
        "Operations on log-structured volumes that a reactor has executed",
        None,
        |c| c.volume_operations.load(Ordering::Relaxed),
    ),
    (
        "ashlar_reactor_io_requests",
        "Appends and reads that a reactor has received from other reactors for its devices",
        None,
        |c| c.messages.io_requests.load(Ordering::Relaxed),
    ),
    (
        "ashlar_reactor_io_replies",
        "Replies that a reactor has received for the appends and reads that it sent to other reactors",
        None,
        |c| c.messages.io_replies.load(Ordering::Relaxed),
    ),
    (
        "ashlar_reactor_pool_messages",
        "Messages to or from the pool that a reactor has received from other reactors",
        None,
        |c| c.messages.pool_messages.load(Ordering::Relaxed),
    ),
];

impl Collector for Reactors {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        for (name, help, unit, value) in &REACTORS {
            let mut metrics = encoder.encode_descriptor(name, help, unit.as_ref(), MetricType::Counter)?;
            for (reactor, counters) in self.0.iter().enumerate() {
                let label = [("reactor", reactor.to_string())];
                ConstCounter::new(value(counters)).encode(metrics.encode_family(&label)?)?;
            }
        }
        Ok(())
    }
}

/// The long steps of each reactor.
#[derive(Debug)]
struct Stalls(Vec<(String, Arc<ReactorStats>)>);

impl Collector for Stalls {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let help = "Steps in which one task has kept a reactor busy for 20 ms of processor time or more";
        let mut metrics =
            encoder.encode_descriptor("ashlar_reactor_stalls", help, None, MetricType::Counter)?;
        for (name, stats) in &self.0 {
            ConstCounter::new(stats.stalls.get())
                .encode(metrics.encode_family(&[("reactor", name.as_str())])?)?;
        }
        let help = "Processor time of the longest step of a reactor since the start";
        let unit = Some(&Unit::Seconds);
        let mut metrics =
            encoder.encode_descriptor("ashlar_reactor_longest_step", help, unit, MetricType::Gauge)?;
        for (name, stats) in &self.0 {
            let seconds = stats.step_ns_max.get() as f64 / 1e9;
            ConstGauge::new(seconds).encode(metrics.encode_family(&[("reactor", name.as_str())])?)?;
        }
        Ok(())
    }
}

/// The counters of the targets, by reactor.
#[derive(Debug)]
struct Targets(Vec<TargetCounters>);

/// Name, help, unit and value of a counter.
type Row<C> = (&'static str, &'static str, Option<Unit>, fn(&C) -> u64);

const NVME: [Row<ashlar_nvmeof::server::stats::IoCounts>; 11] = [
    ("ashlar_nvme_authentication_failures", "Failed DH-HMAC-CHAP transactions", None, |c| c.refused_logins),
    ("ashlar_nvme_reads", "NVMe read commands completed", None, |c| c.reads),
    ("ashlar_nvme_writes", "NVMe write commands completed", None, |c| c.writes),
    ("ashlar_nvme_other_commands", "Other NVMe I/O commands completed", None, |c| c.others),
    ("ashlar_nvme_read", "Bytes read by NVMe hosts", Some(Unit::Bytes), |c| c.read_bytes),
    ("ashlar_nvme_written", "Bytes written by NVMe hosts", Some(Unit::Bytes), |c| c.written_bytes),
    ("ashlar_nvme_failed_commands", "NVMe I/O commands that failed", None, |c| c.failed),
    ("ashlar_nvme_connections", "NVMe/TCP connections accepted", None, |c| c.connections),
    ("ashlar_nvme_refused_connections", "NVMe/TCP connections refused at a limit", None, |c| c.refused),
    ("ashlar_nvme_tls_handshakes", "TLS handshakes completed", None, |c| c.tls_handshakes),
    ("ashlar_nvme_tls_handshake_failures", "TLS handshakes that failed", None, |c| c.tls_handshake_failures),
];

const ISCSI: [Row<ashlar_iscsi::server::stats::IoCounts>; 12] = [
    ("ashlar_iscsi_reads", "SCSI read commands completed", None, |c| c.reads),
    ("ashlar_iscsi_writes", "SCSI write commands completed", None, |c| c.writes),
    ("ashlar_iscsi_other_commands", "Other SCSI commands completed", None, |c| c.others),
    ("ashlar_iscsi_read", "Bytes read by iSCSI initiators", Some(Unit::Bytes), |c| c.read_bytes),
    ("ashlar_iscsi_written", "Bytes written by iSCSI initiators", Some(Unit::Bytes), |c| c.written_bytes),
    ("ashlar_iscsi_failed_commands", "SCSI commands that failed", None, |c| c.failed),
    ("ashlar_iscsi_connections", "iSCSI connections accepted", None, |c| c.connections),
    ("ashlar_iscsi_refused_connections", "iSCSI connections refused at a limit", None, |c| c.refused),
    ("ashlar_iscsi_logins", "Successful iSCSI logins", None, |c| c.logins),
    ("ashlar_iscsi_refused_logins", "iSCSI logins refused", None, |c| c.refused_logins),
    ("ashlar_iscsi_received_pdus", "iSCSI PDUs received", None, |c| c.received_pdus),
    ("ashlar_iscsi_sent_pdus", "iSCSI PDUs sent", None, |c| c.sent_pdus),
];

const VHOST: [Row<ashlar_vhost::server::IoCounts>; 9] = [
    ("ashlar_vhost_reads", "vhost-user-blk read requests completed", None, |c| c.reads),
    ("ashlar_vhost_writes", "vhost-user-blk write requests completed", None, |c| c.writes),
    ("ashlar_vhost_other_requests", "Other vhost-user-blk requests completed", None, |c| c.others),
    ("ashlar_vhost_read", "Bytes read over vhost-user-blk", Some(Unit::Bytes), |c| c.read_bytes),
    ("ashlar_vhost_written", "Bytes written over vhost-user-blk", Some(Unit::Bytes), |c| c.written_bytes),
    ("ashlar_vhost_failed_requests", "vhost-user-blk requests that failed", None, |c| c.failed),
    ("ashlar_vhost_connections", "vhost-user connections accepted", None, |c| c.connections),
    ("ashlar_vhost_refused_connections", "vhost-user connections refused", None, |c| c.refused),
    ("ashlar_vhost_violations", "vhost-user connections and queues stopped for bad input", None, |c| {
        c.violations
    }),
];

/// Encodes the sum over the reactors of each row.
fn encode<C>(
    encoder: &mut DescriptorEncoder<'_>,
    rows: &[Row<C>],
    counts: &[C],
) -> Result<(), std::fmt::Error> {
    for (name, help, unit, value) in rows {
        let sum = ConstCounter::new(counts.iter().map(value).sum::<u64>());
        let metric = encoder.encode_descriptor(name, help, unit.as_ref(), sum.metric_type())?;
        sum.encode(metric)?;
    }
    Ok(())
}

impl Collector for Targets {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let nvme: Vec<_> = self.0.iter().map(|stats| stats.nvme.snapshot()).collect();
        encode(&mut encoder, &NVME, &nvme)?;
        let iscsi: Vec<_> = self.0.iter().map(|stats| stats.iscsi.snapshot()).collect();
        encode(&mut encoder, &ISCSI, &iscsi)?;
        let vhost: Vec<_> = self.0.iter().map(|stats| stats.vhost.snapshot()).collect();
        encode(&mut encoder, &VHOST, &vhost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_availability_of_the_data_path_is_reported() {
        let counters = Counters {
            reactors: Vec::new(),
            storage: Vec::new(),
            engine: Arc::default(),
            throttles: ThrottleTable::default(),
        };
        let metrics = NodeMetrics::new(Registry::default(), counters, Vec::new());
        for (live, is_up) in [(Some(Live::default()), 1), (None, 0)] {
            let text = metrics.render(&State::default(), live.as_ref());
            assert!(text.contains(&format!("ashlar_data_path_up {is_up}\n")), "{text}");
        }
    }
}
