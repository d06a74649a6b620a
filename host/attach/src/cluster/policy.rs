//! The properties of a volume that can change: redundancy, limits, schedules and labels.

use std::collections::BTreeMap;

use ashlar_api::{
    QosChange, SetScheduleRequest, SnapshotView, UpdateGroupRequest, UpdateVolumeRequest, VolumeView,
};
use ashlar_client::Client;
use ashlar_state::{Labels, MirrorRole, Name, Schedule, Selector};

use super::Cluster;
use crate::error::unless;
use crate::options::BACKUP_LABEL;
use crate::{Error, ErrorKind, Result, VolumeOptions};

/// Returns true if `name`, without its group, is that of a snapshot that a schedule, a backup or a mirror has taken.
pub fn is_automatic_snapshot(name: &str) -> bool {
    let is_hex =
        |text: &str, digits| text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    match name.split('-').collect::<Vec<_>>()[..] {
        ["backup", repository, job] => is_hex(repository, 8) && job.parse::<u64>().is_ok(),
        ["mirror", point] => is_hex(point, 32),
        _ => Name::parse(name).is_ok_and(|name| Schedule::is_reserved(&name)),
    }
}

impl Cluster {
    /// Gives a volume the properties that `options` specify. The others are unchanged.
    ///
    /// Fails with [`ErrorKind::Invalid`] if an option is fixed at creation.
    pub fn modify(&self, volume: &VolumeView, options: &VolumeOptions) -> Result<()> {
        let fixed = [
            ("size", options.size_bytes.is_some()),
            ("encrypt", options.encrypt && !volume.encrypted),
            ("fs", options.file_system.is_some()),
            ("shared", options.shared),
            ("snapshot", options.snapshot.is_some()),
            ("transport", options.transport.is_some()),
        ];
        if let Some((key, _)) = fixed.iter().find(|(_, is_set)| *is_set) {
            let cause = format!("`{key}` is fixed when a volume is created");
            return Err(Error::new(ErrorKind::Invalid, format!("modify volume {}", volume.name), cause));
        }
        let options = self.in_project(options)?;
        self.on_one_node(|client| {
            let group = client.group(&volume.group)?;
            check_backup(client, &group.labels, &options)?;
            let (class, node_selector) = options.devices();
            let request = UpdateGroupRequest {
                compression: options.compression.filter(|wanted| *wanted != group.compression),
                replicas: options.replicas.filter(|it| *it != group.replicas || group.erasure_code.is_some()),
                erasure_code: options
                    .erasure_code
                    .clone()
                    .filter(|it| group.erasure_code.as_ref() != Some(it)),
                failure_domain: options.failure_domain.clone().filter(|it| *it != group.failure_domain),
                class: class.filter(|it| group.class.as_ref() != Some(it)),
                node_selector: node_selector.filter(|it| group.node_selector.as_ref() != Some(it)),
                any_node: options.node_selector == Some(None) && group.node_selector.is_some(),
                dedup: options.dedup.clone().filter(|it| group.dedup.as_ref() != Some(it)),
                labels: options
                    .labels
                    .iter()
                    .map(|(key, value)| (key.clone(), Some(value.clone())))
                    .collect(),
                ..UpdateGroupRequest::default()
            };
            if request != UpdateGroupRequest::default() {
                client.update_group(&volume.group, &request)?;
            }
            set_limits_and_schedule(client, volume, &options)
        })
    }

    /// Ends the snapshot schedule, the mirror, and the backup schedules that name a group. Their results remain.
    pub fn stop_protection(&self, group: &str) -> Result<()> {
        self.on_one_node(|client| {
            stop_mirror(client, group)?;
            unless(ErrorKind::NotFound, client.remove_schedule(group))?;
            for repository in client.backup_repositories()?.repositories {
                if repository.groups.iter().any(|it| it.group == group && it.own_schedule.is_some()) {
                    client.set_backup_schedule(&repository.name, group, None)?;
                }
            }
            Ok(())
        })
    }

    /// Returns the snapshots that contain `volume`.
    pub fn snapshots_of(&self, volume: &VolumeView) -> Result<Vec<SnapshotView>> {
        let mut snapshots = self.call(|client| client.snapshots(Some(&volume.group)))?.snapshots;
        snapshots.retain(|snapshot| snapshot.volumes.iter().any(|it| it.volume_id == volume.id));
        Ok(snapshots)
    }

    /// Returns `options` with the project's prefix on the names that lack it, except for that of a template.
    pub(super) fn in_project(&self, options: &VolumeOptions) -> Result<VolumeOptions> {
        let prefix = self.project_prefix()?;
        let qualify = |name: &String| format!("{prefix}{}", name.strip_prefix(prefix).unwrap_or(name));
        let snapshot = match &options.snapshot {
            Some(source) if !source.starts_with(prefix) && self.is_template(prefix, source)? => {
                Some(source.clone())
            }
            source => source.as_ref().map(qualify),
        };
        Ok(VolumeOptions { dedup: options.dedup.as_ref().map(qualify), snapshot, ..options.clone() })
    }

    /// Returns true if `source` is in a template. Fails if the project with `prefix` has a snapshot of that name too.
    fn is_template(&self, prefix: &str, source: &str) -> Result<bool> {
        let name = source.split('/').next().unwrap_or_default();
        if !self.call(Client::templates)?.templates.iter().any(|template| template.name == name) {
            return Ok(false);
        }
        let own = format!("{prefix}{name}");
        if unless(ErrorKind::NotFound, self.call(|client| client.snapshot(&own)))?.is_some() {
            let cause = format!("the name matches both a template and the snapshot {own}");
            return Err(Error::new(ErrorKind::Invalid, format!("clone {source}"), cause)
                .hint(format!("specify {own}, or rename its group to use the template")));
        }
        Ok(true)
    }
}

pub(super) fn set_limits_and_schedule(
    client: &Client,
    volume: &VolumeView,
    options: &VolumeOptions,
) -> Result<()> {
    if options.limits != QosChange::default() {
        let request = UpdateVolumeRequest { limits: Some(options.limits), ..Default::default() };
        client.update_volume(&volume.name, &request)?;
    }
    match options.snapshot_interval_seconds {
        None => {}
        Some(0) => drop(unless(ErrorKind::NotFound, client.remove_schedule(&volume.group))?),
        interval_seconds => {
            let request = SetScheduleRequest { interval_seconds, retention: options.snapshot_retention };
            client.set_schedule(&volume.group, &request)?;
        }
    }
    Ok(())
}

/// Checks that the option `backup` has an effect on a group with the labels `present`. A typing error must not leave a
/// volume without backups.
pub(super) fn check_backup(
    client: &Client,
    present: &BTreeMap<String, String>,
    options: &VolumeOptions,
) -> Result<()> {
    let Some(name) = options.backup.as_ref().filter(|name| *name != "none") else { return Ok(()) };
    let invalid =
        |cause: String| Error::new(ErrorKind::Invalid, format!("use the option `backup={name}`"), cause);
    let mut all = present.clone();
    all.extend(options.labels.clone());
    let with = Labels::try_from(all).map_err(|error| invalid(error.to_string()))?;
    let without = with.changed([(BACKUP_LABEL, None)]).map_err(|error| invalid(error.to_string()))?;
    let repositories = client.backup_repositories()?.repositories;
    let mut selectors =
        repositories.iter().flat_map(|it| &it.selectors).filter_map(|it| Selector::parse(&it.selector).ok());
    if selectors.any(|selector| selector.matches(&with) && !selector.matches(&without)) {
        return Ok(());
    }
    Err(invalid("no backup schedule selects that label".to_owned()).hint(format!(
        "an admin can add one: ashlar backup schedule --selector {BACKUP_LABEL}={name} --allow-empty --every 24h"
    )))
}

/// Stops mirroring a group of which this cluster is the primary. The replica keeps its data.
pub(super) fn stop_mirror(client: &Client, group: &str) -> Result<()> {
    match client.mirror(group).map_err(Error::from) {
        Ok(mirror) if mirror.role == MirrorRole::Primary => Ok(client.disable_mirror(group)?),
        // If a mirror that this token cannot see prevents a deletion, that says so.
        Err(error) if ![ErrorKind::NotFound, ErrorKind::Denied].contains(&error.kind()) => Err(error),
        _ => Ok(()),
    }
}
