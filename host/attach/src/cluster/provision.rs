//! Creation, expansion and deletion of volumes.
//!
//! A volume that takes several steps to create has a [provisional name](incomplete_name) until a rename commits it.

use std::collections::BTreeMap;

use ashlar_api::{
    Backing, CloneVolumeRequest, CreateVolumeRequest, GroupView, QosLimits, UpdateGroupRequest,
    UpdateVolumeRequest, VolumeView,
};
use ashlar_client::Client;
use ashlar_config::Bytes;
use ashlar_state::{SnapshotVolumeName, VOLUME_BYTES_MAX, VolumeName};

use super::policy::{check_backup, is_automatic_snapshot, set_limits_and_schedule, stop_mirror};
use super::{Cluster, find_volume, publish};
use crate::error::unless;
use crate::names::hash;
use crate::options::BACKUP_LABEL;
use crate::{Error, ErrorKind, OWNER_LABEL, Result, SHARE_LABEL, Takeover, VolumeOptions};

const DEFAULT_SIZE_BYTES: u64 = 1 << 30;

/// A step that completes a new volume.
type Prepare<'a> = &'a dyn Fn(&VolumeView) -> Result<()>;

impl Cluster {
    /// Creates a volume, or returns the existing one. A plain `name` gets a group of its own. `GROUP/NAME` joins that group,
    /// which is created if necessary. `preferred_node` gets the first replica of a new group if it can.
    ///
    /// Fails with [`ErrorKind::Exists`] if the existing volume is smaller, or has another policy or source.
    pub fn create(
        &self,
        name: &str,
        options: &VolumeOptions,
        preferred_node: Option<&str>,
    ) -> Result<VolumeView> {
        let options = &self.in_project(options)?;
        self.on_one_node(|client| Creation { client, name, options, preferred_node }.run(None))
    }

    /// Creates a volume as [`Self::create`] does, but gives it its name only after `prepare` has succeeded.
    pub fn create_prepared(
        &self,
        name: &str,
        options: &VolumeOptions,
        preferred_node: Option<&str>,
        prepare: Prepare<'_>,
    ) -> Result<VolumeView> {
        let options = &self.in_project(options)?;
        self.on_one_node(|client| Creation { client, name, options, preferred_node }.run(Some(prepare)))
    }

    /// Grows a volume to at least `size_bytes`.
    pub fn expand(&self, name: &str, size_bytes: u64) -> Result<VolumeView> {
        check_size(name, size_bytes)?;
        self.on_one_node(|client| expand(client, client.volume(name)?, size_bytes))
    }

    /// Deletes a volume if it exists, or else the remains of its interrupted creation.
    ///
    /// Fails with [`ErrorKind::InUse`] if it has snapshots that are not [automatic](is_automatic_snapshot), or a user
    /// that `takeover` does not displace.
    pub fn delete(&self, name: &str, takeover: Takeover) -> Result<()> {
        for name in [&incomplete_name(name), name] {
            let Some(volume) = self.volume(name)? else { continue };
            let is_manual = |name: &String| !name.rsplit('@').next().is_some_and(is_automatic_snapshot);
            if let Some(snapshot) = self.snapshots_of(&volume)?.into_iter().map(|it| it.name).find(is_manual)
            {
                return Err(Error::new(
                    ErrorKind::InUse,
                    format!("delete volume {name}"),
                    "it has snapshots",
                )
                .hint(format!("delete them first: ashlar snapshot delete {snapshot}")));
            }
            self.delete_exactly(&volume, takeover)?;
        }
        Ok(())
    }

    /// Fails with [`ErrorKind::InUse`] if `volume` is protected. The cluster would refuse the deletion itself, but not the
    /// steps before it, such as ending the mirror.
    pub fn check_unprotected(volume: &VolumeView) -> Result<()> {
        if !volume.protected {
            return Ok(());
        }
        let cause = "its group or one of its snapshots is protected";
        Err(Error::new(ErrorKind::InUse, format!("delete volume {}", volume.name), cause)
            .hint(format!("see `ashlar group show {0}` and `ashlar snapshot list {0}`", volume.group)))
    }

    /// Deletes `volume` from its group, its snapshots and its mirror, but not another volume that has taken its name
    /// while this call waited or failed over.
    pub fn delete_exactly(&self, volume: &VolumeView, takeover: Takeover) -> Result<()> {
        Self::check_unprotected(volume)?;
        self.on_one_node(|client| {
            publish::vacate(client, volume, takeover)?;
            if find_volume(client, &volume.name)?.is_some_and(|found| found.id == volume.id) {
                if client.group(&volume.group)?.volumes.len() == 1 {
                    stop_mirror(client, &volume.group)?;
                }
                unless(ErrorKind::NotFound, client.delete_volume(&volume.name))?;
            }
            Ok(())
        })
    }

    /// Deletes the remains of an interrupted creation, but never a complete volume.
    pub fn discard_incomplete(&self, name: &str) -> Result<()> {
        unless(ErrorKind::NotFound, self.call(|client| client.delete_volume(&incomplete_name(name))))
            .map(drop)
    }

    /// Removes all publications of a volume. Fails with [`ErrorKind::InUse`] if `takeover` does not displace one.
    pub fn vacate(&self, volume: &VolumeView, takeover: Takeover) -> Result<()> {
        self.on_one_node(|client| publish::vacate(client, volume, takeover))
    }
}

/// Returns the name of the volume `name` while it is incomplete. It is in the same group.
pub(super) fn incomplete_name(name: &str) -> String {
    match name.split_once('/') {
        Some((group, member)) => format!("{group}/incomplete-{}", hash(member).simple()),
        None => format!("{name}/incomplete"),
    }
}

fn check_size(name: &str, size_bytes: u64) -> Result<()> {
    if (1..=VOLUME_BYTES_MAX).contains(&size_bytes) {
        return Ok(());
    }
    let cause = format!("the size must be from 1 byte to {}", Bytes::new(VOLUME_BYTES_MAX));
    Err(Error::new(ErrorKind::OutOfRange, format!("give volume {name} {size_bytes} bytes"), cause))
}

fn expand(client: &Client, volume: VolumeView, size_bytes: u64) -> Result<VolumeView> {
    if volume.size_bytes >= size_bytes {
        return Ok(volume);
    }
    let request = UpdateVolumeRequest { size_bytes: Some(size_bytes), ..Default::default() };
    Ok(client.update_volume(&volume.name, &request)?)
}

/// One attempt to create a volume.
struct Creation<'a> {
    client: &'a Client,
    name: &'a str,
    options: &'a VolumeOptions,
    preferred_node: Option<&'a str>,
}

impl Creation<'_> {
    fn error(&self, kind: ErrorKind, cause: impl std::fmt::Display) -> Error {
        Error::new(kind, format!("create volume {}", self.name), cause)
    }

    fn run(&self, prepare: Option<Prepare<'_>>) -> Result<VolumeView> {
        let client = self.client;
        let incomplete = incomplete_name(self.name);
        let group =
            VolumeName::parse(self.name).map_err(|error| self.error(ErrorKind::Invalid, error))?.group();
        self.options.size_bytes.map_or(Ok(()), |size_bytes| check_size(self.name, size_bytes))?;
        let existing = unless(ErrorKind::NotFound, client.group(group.as_str()))?;
        let members = existing.as_ref().map_or(&[][..], |it| &it.volumes);
        let is_new = !members.iter().any(|member| member == self.name);
        if let Some(existing) = &existing
            && members.iter().any(|member| member != self.name && *member != incomplete)
        {
            if is_new && group.as_str() == self.name {
                return Err(self.error(ErrorKind::Exists, "a group of that name has other volumes"));
            }
            self.check_protection_matches(existing)?;
        }
        if is_new {
            self.check_source()?;
            check_backup(client, &BTreeMap::new(), self.options)?;
            if prepare.is_none() && self.options.snapshot.is_none() && !members.contains(&incomplete) {
                self.allocate(self.name)?;
            } else if let Err(error) = self.complete(&incomplete, prepare) {
                // A retry resumes after an outage. The volume is attached while another host prepares it.
                if error.kind() != ErrorKind::Unavailable {
                    let _ = client.delete_volume(&incomplete);
                }
                // A concurrent call may have completed it.
                find_volume(client, self.name)?.ok_or(error)?;
            }
        }
        let volume = self.check_matches(client.volume(self.name)?, self.options.size_bytes)?;
        let completed = self
            .add_backup_label(&volume)
            .and_then(|()| set_limits_and_schedule(client, &volume, self.options));
        if let Err(error) = completed {
            // The caller may not retry, and knows no ID by which to delete the volume.
            if is_new && error.kind() != ErrorKind::Unavailable {
                let _ = client.delete_volume(self.name);
            }
            return Err(error);
        }
        Ok(volume)
    }

    /// Checks that the options would replace neither the snapshot schedule nor the backup label of a `group` with other
    /// volumes. A shorter retention would delete the snapshots of those volumes.
    fn check_protection_matches(&self, group: &GroupView) -> Result<()> {
        let VolumeOptions { snapshot_interval_seconds, snapshot_retention, labels, .. } = self.options;
        let mut difference = None;
        if let Some(interval_seconds) = *snapshot_interval_seconds
            && let Some(present) = self.client.schedules()?.schedules.iter().find(|it| it.group == group.name)
            && (present.interval_seconds, present.retention) != (interval_seconds, *snapshot_retention)
        {
            difference = Some("snapshot schedule");
        }
        if labels.get(BACKUP_LABEL).zip(group.labels.get(BACKUP_LABEL)).is_some_and(|(new, old)| new != old) {
            difference = Some("setting of `backup`");
        }
        difference.map_or(Ok(()), |property| {
            let cause = format!("its group {} has other volumes, and another {property}", group.name);
            Err(self.error(ErrorKind::Exists, cause).hint("give all volumes of a group the same options"))
        })
    }

    /// Adds the label that [`Self::allocate`] omits, because the first backup must record the volume's final name.
    fn add_backup_label(&self, volume: &VolumeView) -> Result<()> {
        if let Some(name) = self.options.labels.get(BACKUP_LABEL) {
            let labels = [(BACKUP_LABEL.to_owned(), Some(name.clone()))].into();
            self.client.update_group(&volume.group, &UpdateGroupRequest { labels, ..Default::default() })?;
        }
        Ok(())
    }

    fn complete(&self, incomplete: &str, prepare: Option<Prepare<'_>>) -> Result<()> {
        self.allocate(incomplete)?;
        let volume = self.check_matches(self.client.volume(incomplete)?, None)?;
        if volume.cloned_from().is_some() != self.options.snapshot.is_some() {
            return Err(self
                .error(ErrorKind::Exists, "an interrupted request had another source")
                .hint("retry"));
        }
        let volume = expand(self.client, volume, self.options.size_bytes.unwrap_or(0))?;
        prepare.map_or(Ok(()), |prepare| prepare(&volume))?;
        let rename = UpdateVolumeRequest { name: Some(self.name.to_owned()), ..Default::default() };
        self.client.update_volume(incomplete, &rename)?;
        Ok(())
    }

    /// Checks that the snapshot, if there is one, exists and fits into the requested size.
    fn check_source(&self) -> Result<()> {
        let Some(source) = &self.options.snapshot else { return Ok(()) };
        let source =
            SnapshotVolumeName::parse(source).map_err(|error| self.error(ErrorKind::Invalid, error))?;
        let snapshot = source.snapshot.to_string();
        // A project sees a template only in the list.
        let template = self.client.templates()?.templates.into_iter().find(|it| it.name == snapshot);
        let mut volumes: Vec<_> = match template {
            Some(template) => template.volumes.into_iter().map(|it| (it.name, it.size_bytes)).collect(),
            None => self
                .client
                .snapshot(&snapshot)?
                .volumes
                .into_iter()
                .map(|it| (it.volume, it.size_bytes))
                .collect(),
        };
        if let Some(wanted) = &source.volume {
            volumes.retain(|(name, _)| name.rsplit('/').next() == Some(wanted.as_str()));
        }
        match (&volumes[..], self.options.size_bytes) {
            ([(_, source_bytes)], Some(size))
                if ashlar_state::round_up_to_block(size, None) < *source_bytes =>
            {
                let cause =
                    format!("{source} has {}, more than the requested size", Bytes::new(*source_bytes));
                Err(self.error(ErrorKind::OutOfRange, cause))
            }
            _ => Ok(()),
        }
    }

    /// Creates or clones the volume under `name`, unless that exists.
    fn allocate(&self, name: &str) -> Result<()> {
        let mut options = self.options.clone();
        let source_group = options.snapshot.as_deref().and_then(|source| source.split('@').next());
        if source_group == name.split('/').next() {
            // A clone in the group of its snapshot takes no policy. The caller compares that of the group with the options.
            options = VolumeOptions { snapshot: options.snapshot, ..VolumeOptions::default() };
        }
        let (class, node_selector) = options.devices();
        let VolumeOptions {
            size_bytes,
            replicas,
            erasure_code,
            compression,
            dedup,
            encrypt,
            failure_domain,
            snapshot,
            mut labels,
            ..
        } = options;
        labels.remove(BACKUP_LABEL);
        let name = name.to_owned();
        let preferred_node = self.preferred_node.map(str::to_owned);
        let created = match snapshot {
            Some(from) => self.client.create_clone(&CloneVolumeRequest {
                read_only: false,
                from,
                name,
                replicas,
                erasure_code,
                compression,
                dedup,
                encrypt,
                failure_domain,
                class,
                node_selector,
                node: None,
                labels,
                preferred_node,
            }),
            None => self.client.create_volume(&CreateVolumeRequest {
                name,
                backing: Backing::Log { thick: false },
                size_bytes: size_bytes.or(Some(DEFAULT_SIZE_BYTES)),
                block_size_bytes: None,
                read_only: false,
                compression,
                replicas,
                erasure_code,
                min_replicas: None,
                failure_domain,
                class,
                node_selector,
                lanes: None,
                dedup,
                encrypt,
                limits: QosLimits::default(),
                force: false,
                node: None,
                labels,
                preferred_node,
            }),
        };
        unless(ErrorKind::Exists, created).map(drop)
    }

    fn check_matches(&self, volume: VolumeView, min_bytes: Option<u64>) -> Result<VolumeView> {
        fn differs<T: PartialEq>(wanted: &Option<T>, actual: Option<T>) -> bool {
            wanted.is_some() && *wanted != actual
        }
        let options = self.options;
        let GroupView {
            replicas,
            erasure_code,
            compression,
            dedup,
            failure_domain,
            class,
            node_selector,
            ..
        } = self.client.group(&volume.group)?;
        let (wanted_class, wanted_selector) = options.devices();
        let source = options.snapshot.as_deref().and_then(|source| source.split('/').next());
        let origin = volume.cloned_from().map(|origin| origin.trim_end_matches(" (deleted)"));
        let differences = [
            ("backing store", !volume.backing.is_log()),
            ("size", min_bytes.is_some_and(|min_bytes| volume.size_bytes < min_bytes)),
            ("replica count", differs(&options.replicas, erasure_code.is_none().then_some(replicas))),
            ("erasure code", differs(&options.erasure_code, erasure_code)),
            ("compression", differs(&options.compression, Some(compression))),
            ("dedup domain", differs(&options.dedup, dedup)),
            ("encryption setting", options.encrypt && !volume.encrypted),
            ("failure domain", differs(&options.failure_domain, Some(failure_domain))),
            ("device class", differs(&wanted_class, class)),
            ("node selector", options.node_selector.is_some() && wanted_selector != node_selector),
            (
                "setting of `shared`",
                differs(&options.labels.get(SHARE_LABEL), volume.labels.get(SHARE_LABEL)),
            ),
            ("source", differs(&source, origin)),
            (
                "owner",
                volume
                    .labels
                    .get(OWNER_LABEL)
                    .is_some_and(|it| differs(&options.labels.get(OWNER_LABEL), Some(it))),
            ),
        ];
        match differences.iter().find(|(_, differs)| *differs) {
            Some((property, _)) => Err(self
                .error(ErrorKind::Exists, format!("it already exists with another {property}"))
                .hint("choose another name")),
            None => Ok(volume),
        }
    }
}
