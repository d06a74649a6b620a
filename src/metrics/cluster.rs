//! Metrics that derive from the control state alone. Every node reports them for the whole cluster, so they
//! remain available when the node concerned is down.

use std::fmt::Error;
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

use ashlar_api::{ProjectView, master_key_problem};
use ashlar_state::{Node, OperationKind, State};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

/// Encodes the figures of the state of the current scrape.
#[derive(Debug)]
pub(super) struct ClusterMetrics(pub Arc<Mutex<State>>);

impl Collector for ClusterMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let state = self.0.lock().expect("no panic while held").clone();
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() * 1000;
        encode_nodes(&mut encoder, &state, now_ms)?;
        let running = |kind| state.operations().running().filter(|it| it.kind.label() == kind).count() as u64;
        let values = OperationKind::LABELS.into_iter().map(|kind| (kind, running(kind)));
        let help = "Operations of the cluster that have not ended, by kind";
        gauges(&mut encoder, "ashlar_operations_running", help, "kind", values)?;
        encode_quotas(&mut encoder, &state)?;
        encode_schedules(&mut encoder, &state, now_ms)
    }
}

fn encode_nodes(encoder: &mut DescriptorEncoder<'_>, state: &State, now_ms: u64) -> Result<(), Error> {
    let is_up = |node: &Node| {
        state.membership().nodes().len() == 1 || state.membership().incarnation_of(node.node_id).is_some()
    };
    let members = || state.membership().nodes().values().filter(|node| !node.removed);
    let values = members().map(|node| (node.name.as_str(), u64::from(is_up(node))));
    gauges(encoder, "ashlar_cluster_member_up", "1 if the node holds a lease", "member", values)?;
    let values =
        members().map(|node| (node.name.as_str(), u64::from(node.maintenance_until_ms > Some(now_ms))));
    gauges(
        encoder,
        "ashlar_cluster_member_maintenance",
        "1 if the node is in maintenance",
        "member",
        values,
    )?;
    let values =
        members().map(|node| (node.name.as_str(), u64::from(master_key_problem(state, node).is_some())));
    let help = "1 if the node lacks a master key that it needs, or would after a restart";
    gauges(encoder, "ashlar_master_key_missing", help, "member", values)?;

    let down = state.membership().nodes().values().filter(|node| !is_up(node));
    let ownerless = down.flat_map(|node| state.catalog().groups_of(node.node_id)).count() as u64;
    let totals = [
        (
            "ashlar_cluster_ownerless_groups",
            "Groups whose owner is down, and that no other node can serve",
            ownerless,
        ),
        ("ashlar_cluster_version", "The cluster version", u64::from(state.membership().cluster_version())),
    ];
    for (name, help, value) in totals {
        ConstGauge::new(value).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
    }
    Ok(())
}

fn encode_quotas(encoder: &mut DescriptorEncoder<'_>, state: &State) -> Result<(), Error> {
    /// Name, help and value of a metric.
    type Row = (&'static str, &'static str, fn(&ProjectView) -> Option<u64>);
    const ROWS: [Row; 6] = [
        ("ashlar_project_charged_bytes", "Pool space that counts for the project's quota", |it| {
            Some(it.charged_bytes)
        }),
        ("ashlar_project_quota_bytes", "Quota of the project, if it has one", |it| it.quota_bytes),
        ("ashlar_project_provisioned_bytes", "Size of the project's volumes", |it| {
            Some(it.provisioned_bytes)
        }),
        ("ashlar_project_stored_bytes", "One copy of the project's data, with snapshots", |it| {
            Some(it.stored_bytes)
        }),
        ("ashlar_project_volumes", "Volumes of the project", |it| Some(it.volumes)),
        ("ashlar_project_snapshots", "Snapshots of the project", |it| Some(it.snapshots)),
    ];
    let tenancy = state.tenancy();
    let projects: Vec<_> =
        tenancy.projects().iter().map(|(name, it)| ProjectView::of(state, name, it)).collect();
    for (name, help, value) in ROWS {
        let values = projects.iter().filter_map(|it| Some((it.name.as_str(), value(it)?)));
        gauges(encoder, name, help, "project", values)?;
    }
    let remotes = || state.mirrors().remotes().keys();
    let values = remotes().filter_map(|it| Some((it.as_str(), state.mirrors().limits_of(it).quota_bytes?)));
    gauges(
        encoder,
        "ashlar_remote_quota_bytes",
        "Quota of the paired cluster, if it has one",
        "remote",
        values,
    )?;
    let values = remotes().map(|it| (it.as_str(), tenancy.remote_bytes(it)));
    let help = "Size of the volumes that the paired cluster has mirrored to this one";
    gauges(encoder, "ashlar_remote_provisioned_bytes", help, "remote", values)
}

fn encode_schedules(encoder: &mut DescriptorEncoder<'_>, state: &State, now_ms: u64) -> Result<(), Error> {
    let active = || state.catalog().schedules().filter(|(name, ..)| !state.is_schedule_paused(name));
    let values = active()
        .map(|(name, _, it)| (name.as_str(), u64::from(it.is_overdue(now_ms) || it.failure.is_some())));
    gauges(
        encoder,
        "ashlar_schedule_overdue",
        "1 if the group's scheduled snapshot is late or has failed",
        "group",
        values,
    )?;
    let values = active().filter_map(|(name, _, it)| Some((name.as_str(), it.last_ms? / 1000)));
    let help = "Time of the group's last scheduled snapshot, since 1970 UTC";
    gauges(encoder, "ashlar_schedule_last_snapshot_timestamp_seconds", help, "group", values)
}

/// Encodes a family of gauges with one `label`.
fn gauges<'a>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    label: &str,
    values: impl Iterator<Item = (&'a str, u64)>,
) -> Result<(), Error> {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for (object, value) in values {
        ConstGauge::new(value).encode(family.encode_family(&[(label, object)])?)?;
    }
    Ok(())
}
