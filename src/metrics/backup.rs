//! Metrics of backups. They derive from the control state, so every node reports the same values.

use std::sync::{Arc, Mutex};

use ashlar_api::BackupGroupView;
use ashlar_backup::views::repository_list;
use ashlar_state::State;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

/// Name, help and value of a metric.
type Row = (&'static str, &'static str, fn(&BackupGroupView) -> Option<u64>);

const ROWS: [Row; 6] = [
    ("ashlar_backup_damaged", "Number of the group's backups that need a damaged object", |it| {
        Some(it.damaged_backups.into())
    }),
    (
        "ashlar_backup_catalog_rebuilt",
        "1 if the group's catalog was lost, and awaits `ashlar backup repair`",
        |it| Some(it.catalog_rebuilt.into()),
    ),
    (
        "ashlar_backup_last_success_timestamp_seconds",
        "Time of the group's snapshot that was last backed up, since 1970 UTC",
        |it| Some(it.last_success_ms? / 1000),
    ),
    ("ashlar_backup_last_uploaded_bytes", "Bytes that the group's last backup uploaded", |it| {
        it.last_success_ms.and(Some(it.last_uploaded_bytes))
    }),
    ("ashlar_backup_failing", "1 if the group's last backup has failed or is retrying", |it| {
        Some(it.error.is_some().into())
    }),
    ("ashlar_backup_overdue", "1 if the group's schedule has produced no backup for two intervals", |it| {
        Some(it.overdue.into())
    }),
];

#[derive(Debug)]
pub(super) struct BackupMetrics(pub Arc<Mutex<State>>);

impl Collector for BackupMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let state = self.0.lock().expect("no panic while held").clone();
        let repositories = repository_list(&state).repositories;
        for (name, help, value) in ROWS {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for repository in &repositories {
                for (group, value) in repository.groups.iter().filter_map(|it| Some((&it.group, value(it)?)))
                {
                    let labels = [("group", group.as_str()), ("repository", repository.name.as_str())];
                    ConstGauge::new(value).encode(family.encode_family(&labels)?)?;
                }
            }
        }
        Ok(())
    }
}
