//! The cluster's volumes as the source of a backup and as the destination of a restore.

use std::cell::RefCell;
use std::collections::BTreeMap;

use ashlar_api::ExtentView;
use ashlar_control::service::ControlHandle;
use ashlar_state::{
    Action, ApiErrorKind, Backing, BackupJob, Group, GroupId, Name, Reason, RestoreOptions, Snapshot,
    SnapshotName, State, VolumeId, VolumeName,
};
use futures_util::future::LocalBoxFuture;
use uuid::Uuid;

use super::policy::{Blueprint, layout_of};
use crate::create::{Page, Source};
use crate::format::{Extent, Manifest, Origin, REGION_BLOCKS, Summary, Volume};
use crate::restore::Sink;
use crate::{Error, Result};

const EXTENTS_PER_PAGE: usize = 4096;

fn views(extents: &[Extent]) -> Vec<ExtentView> {
    extents.iter().map(|it| ExtentView { offset_bytes: it.start, length_bytes: it.end - it.start }).collect()
}

/// Returns the name that `volume` has in `group`.
fn moved(volume: &VolumeName, group: &Name) -> Result<VolumeName> {
    let name =
        volume.as_str().split_once('/').map_or(group.to_string(), |(_, name)| format!("{group}/{name}"));
    VolumeName::parse(&name).map_err(|error| Error::invalid(error.to_string()))
}

fn deleted(what: &str) -> Error {
    Error::Refused(ApiErrorKind::NotFound, format!("the {what} was deleted"))
}

fn find_group(state: &State, id: GroupId) -> Result<(&Name, &Group)> {
    state.catalog().group_by_id(id).ok_or_else(|| deleted("group"))
}

/// Looks up a volume of a snapshot. A deleted one leaves the snapshot before the next attempt, but a lost one stays.
pub(crate) fn readable_volume(state: &State, id: VolumeId) -> Result<&ashlar_state::Volume> {
    let volume = state
        .catalog()
        .volumes()
        .get(&id)
        .ok_or_else(|| Error::Unavailable("a volume was deleted".into()))?;
    if volume.failure.is_some() {
        let cause =
            format!("volume {} of the snapshot was lost; delete it, or back up a new snapshot", volume.name);
        return Err(Error::Refused(ApiErrorKind::Conflict, cause));
    }
    Ok(volume)
}

/// Submits a creation. If that of an earlier attempt has overtaken it, the next attempt finds the object.
async fn create(control: &ControlHandle, action: Action) -> Result<()> {
    match control.submit(action).await {
        Err(error) if error.kind == ApiErrorKind::Exists => Err(Error::Unavailable(error.to_string())),
        other => Ok(other.map(drop)?),
    }
}

pub(super) struct SnapshotSource<'a> {
    control: &'a ControlHandle,
    group: GroupId,
    snapshot: Snapshot,
    is_full: bool,
}

impl<'a> SnapshotSource<'a> {
    /// Returns the snapshot `name`, and first takes it if it `is_own` and does not exist.
    pub async fn take(
        control: &'a ControlHandle,
        group: GroupId,
        name: &Name,
        is_own: bool,
        is_full: bool,
    ) -> Result<Self> {
        let state = control.state();
        let (group_name, record) = find_group(&state, group)?;
        if is_own && record.snapshot(name).is_none() {
            let snapshot = SnapshotName { group: group_name.clone(), snapshot: name.clone() };
            create(control, Action::CreateSnapshot { snapshot, id: None }).await?;
        }
        let snapshot = find_group(&control.state(), group)?.1.snapshot(name).cloned();
        Ok(Self { control, group, snapshot: snapshot.ok_or_else(|| deleted("snapshot"))?, is_full })
    }

    /// Describes the backup of the snapshot, without regions.
    pub fn manifest(&self, job: &BackupJob, backup: &SnapshotName) -> Result<Manifest> {
        let state = self.control.state();
        let mut volumes = Vec::new();
        for (id, size_bytes) in &self.snapshot.volumes {
            let volume = readable_volume(&state, *id)?;
            volumes.push(Volume {
                id: id.0,
                name: moved(&volume.name, &backup.group)?,
                size_bytes: *size_bytes,
                block_size_bytes: volume.block_size_bytes,
                thick: volume.backing == Backing::Log { thick: true },
                limits: volume.limits,
                regions: BTreeMap::new(),
            });
        }
        let summary = Summary {
            id: job.id,
            name: backup.snapshot.clone(),
            origin: Origin {
                group: self.group,
                snapshot: self.snapshot.id,
                created_ms: self.snapshot.created_ms,
            },
            scheduled: job.task.is_scheduled(),
            schedules: job.schedules.clone(),
            size_bytes: volumes.iter().map(|volume| volume.size_bytes).fold(0, u64::saturating_add),
            uploaded_bytes: 0,
            regions: 0,
        };
        let (_, group) = find_group(&state, self.group)?;
        Ok(Manifest {
            summary,
            group: backup.group.clone(),
            compression: group.policy.compression,
            encrypted: group.is_encrypted(),
            layout: Some(layout_of(group)),
            labels: group.labels.clone(),
            region_blocks: REGION_BLOCKS,
            volumes,
        })
    }
}

impl Source for SnapshotSource<'_> {
    fn has_base(&self, origin: &Origin) -> bool {
        let state = self.control.state();
        let base = state
            .catalog()
            .group_by_id(self.group)
            .and_then(|(_, group)| group.snapshots.get(&origin.snapshot));
        !self.is_full
            && origin.group == self.group
            && base.is_some_and(|it| it.created_ms == origin.created_ms)
    }

    fn is_in_base(&self, volume: Uuid, base: u64) -> bool {
        let state = self.control.state();
        let base = state.catalog().group_by_id(self.group).and_then(|(_, group)| group.snapshots.get(&base));
        base.is_some_and(|it| it.volumes.contains_key(&VolumeId(volume)))
    }

    fn changes(
        &self,
        volume: Uuid,
        base: Option<u64>,
        offset_bytes: u64,
    ) -> LocalBoxFuture<'_, Result<Page>> {
        Box::pin(async move {
            let diff = self.control.snapshot_changes(
                self.group,
                VolumeId(volume),
                base,
                self.snapshot.id,
                offset_bytes,
                EXTENTS_PER_PAGE,
            );
            let diff = diff.await.map_err(|reason| retry_on(ApiErrorKind::NotFound, reason))?;
            let extents = diff.extents.iter().map(|it| it.offset_bytes..it.offset_bytes + it.length_bytes);
            Ok((extents.collect(), diff.next_offset_bytes))
        })
    }

    fn read(&self, volume: Uuid, extents: Vec<Extent>) -> LocalBoxFuture<'_, Result<Vec<u8>>> {
        Box::pin(async move {
            let read =
                self.control.read_snapshot(self.group, VolumeId(volume), self.snapshot.id, views(&extents));
            read.await.map_err(|reason| retry_on(ApiErrorKind::NotFound, reason))
        })
    }
}

/// Leaves an error of `kind` to the next attempt, which sees the deleted base or volume, or the suspended import, in the state.
fn retry_on(kind: ApiErrorKind, reason: Reason) -> Error {
    if reason.kind == kind { Error::Unavailable(reason.cause) } else { reason.into() }
}

pub(super) struct ImportSink<'a> {
    control: &'a ControlHandle,
    group: &'a Name,
    session: u64,
    options: &'a RestoreOptions,
    /// True if an earlier attempt has created the group, which may have a part of the data already.
    is_resumed: bool,
    /// See [`Blueprint::remarks`].
    pub remarks: RefCell<Vec<String>>,
    /// The new volumes, by the UUIDs in the backup.
    volumes: RefCell<BTreeMap<Uuid, (GroupId, VolumeId)>>,
}

impl<'a> ImportSink<'a> {
    pub fn new(
        control: &'a ControlHandle,
        group: &'a Name,
        session: u64,
        options: &'a RestoreOptions,
    ) -> Self {
        let is_resumed = control.state().catalog().groups().contains_key(group);
        Self {
            control,
            group,
            session,
            options,
            is_resumed,
            remarks: RefCell::default(),
            volumes: RefCell::default(),
        }
    }

    /// Makes a suspended restore wait for the operator, who alone knows whether the group was in use.
    pub fn check_session(&self) -> Result<()> {
        self.control.state().imports().check_session(self.group, self.session).map_err(|reason| {
            Error::Unavailable(format!(
                "{}. Cancel the operation to open the group as it is, which may be incomplete",
                reason.cause
            ))
        })
    }
}

impl Sink for ImportSink<'_> {
    fn skips_damage(&self) -> bool {
        self.options.skip_damaged
    }

    fn prepare<'a>(&'a self, manifest: &'a mut Manifest) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let blueprint = Blueprint::new(&self.control.state(), manifest, self.group, self.options)?;
            self.remarks.replace(blueprint.remarks.clone());
            for volume in &mut manifest.volumes {
                volume.name = moved(&volume.name, self.group)?;
                volume.thick = self.options.thick.unwrap_or(volume.thick);
                let state = self.control.state();
                let name = volume.name.clone();
                if state.catalog().volume(&name).is_none() {
                    let new = blueprint.volume(volume, !state.catalog().groups().contains_key(self.group));
                    let created =
                        create(self.control, Action::CreateVolume(new.clone()).in_import(self.session)).await;
                    created.map_err(|error| Blueprint::explain(&new, error))?;
                }
                let state = self.control.state();
                let ids = (
                    state.catalog().find_group(self.group)?.id,
                    state.catalog().volume(&name).ok_or_else(|| deleted("volume"))?.id,
                );
                self.volumes.borrow_mut().insert(volume.id, ids);
            }
            Ok(())
        })
    }

    fn admit(&self, data_bytes: u64) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let group = self.control.state().catalog().find_group(self.group)?.id;
            Ok(self.control.admit_copy(group, if self.is_resumed { 0 } else { data_bytes }).await?)
        })
    }

    fn write(&self, volume: Uuid, extents: Vec<Extent>, data: Vec<u8>) -> LocalBoxFuture<'_, Result<()>> {
        let (group, volume) = self.volumes.borrow()[&volume];
        Box::pin(async move {
            let write =
                self.control.write_import(group, self.session, volume, views(&extents), data, Vec::new());
            write.await.map_err(|reason| retry_on(ApiErrorKind::Conflict, reason))
        })
    }
}
