//! Snapshots.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use ashlar_api::VolumeView;
use ashlar_attach::{Cluster, ErrorKind};
use tonic::Code;

use super::Controller;
use crate::error::{Error, Result, lock, tolerate};
use crate::ids::{SnapshotId, existing_volume_id, is_group_snapshot};
use crate::proto::*;
use crate::request::{check_snapshot_parameters, paginate, required, signed};

/// One volume in a snapshot of its group.
pub struct VolumeSnapshot {
    pub id: SnapshotId,
    /// `GROUP@SNAPSHOT`.
    pub cluster_name: String,
    pub size_bytes: u64,
    pub created_ms: u64,
}

impl VolumeSnapshot {
    pub fn describe(&self) -> Snapshot {
        Snapshot {
            size_bytes: signed(self.size_bytes),
            snapshot_id: self.id.to_string(),
            source_volume_id: self.id.volume.to_string(),
            creation_time: Some((UNIX_EPOCH + Duration::from_millis(self.created_ms)).into()),
            ready_to_use: true,
            group_snapshot_id: if is_group_snapshot(&self.id.name) {
                self.id.name.clone()
            } else {
                String::new()
            },
        }
    }

    /// Deletes the snapshot. The cluster retains the blocks that its clones need.
    pub fn delete(&self, cluster: &Cluster) -> Result<()> {
        match cluster.call(|client| client.delete_snapshot(&self.cluster_name)) {
            // The snapshot still exists if another controller has renamed its volume.
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Err(Error::new(Code::Aborted, format!("snapshot {} changed concurrently; retry", self.id)))
            }
            result => Ok(result?),
        }
    }
}

/// Returns the snapshots of the volumes of `group`, or of all volumes.
pub fn list(cluster: &Cluster, group: Option<&str>) -> Result<Vec<VolumeSnapshot>> {
    let mut all = Vec::new();
    for snapshot in cluster.call(|client| client.snapshots(group))?.snapshots {
        all.extend(snapshot.volumes.iter().filter_map(|volume| {
            Some(VolumeSnapshot {
                id: SnapshotId::of(&snapshot, volume.volume_id)?,
                cluster_name: snapshot.name.clone(),
                size_bytes: volume.size_bytes,
                created_ms: snapshot.created_ms,
            })
        }));
    }
    Ok(all)
}

/// Returns the snapshots that contain `volume`, including temporary ones.
pub fn of_volume(cluster: &Cluster, volume: &VolumeView) -> Result<Vec<VolumeSnapshot>> {
    Ok(list(cluster, Some(&volume.group))?.into_iter().filter(|it| it.id.volume == volume.id).collect())
}

pub fn find(cluster: &Cluster, volume: &VolumeView, id: &SnapshotId) -> Result<Option<VolumeSnapshot>> {
    Ok(of_volume(cluster, volume)?.into_iter().find(|snapshot| snapshot.id == *id))
}

/// Creates a snapshot, unless it exists.
pub fn create(cluster: &Cluster, volume: &VolumeView, id: &SnapshotId) -> Result<()> {
    let name = id.cluster_name(volume);
    tolerate(ErrorKind::Exists, cluster.call(|client| client.create_snapshot(&name)))
}

impl Controller {
    /// Deletes a snapshot, if it exists.
    pub(super) fn remove_snapshot(&self, id: &SnapshotId) -> Result<()> {
        let Some(volume) = self.find_volume(id.volume)? else { return Ok(()) };
        find(&self.cluster, &volume, id)?.map_or(Ok(()), |snapshot| snapshot.delete(&self.cluster))
    }

    /// Returns the snapshots of all volumes of this driver, or of the one whose ID is `source`.
    fn own_snapshots(&self, source: &str) -> Result<Vec<VolumeSnapshot>> {
        if source.is_empty() {
            let owned: BTreeSet<_> = self.owner.volumes()?.iter().map(|volume| volume.id).collect();
            return Ok(list(&self.cluster, None)?
                .into_iter()
                .filter(|it| owned.contains(&it.id.volume))
                .collect());
        }
        match source.parse().map_or(Ok(None), |id| self.cluster.volume_by_id(id))? {
            Some(volume) if self.owner.owns(&volume)? => of_volume(&self.cluster, &volume),
            _ => Ok(Vec::new()),
        }
    }

    pub(crate) fn create_snapshot(&self, request: CreateSnapshotRequest) -> Result<CreateSnapshotResponse> {
        let name = required("name", &request.name)?;
        check_snapshot_parameters(&request.parameters)?;
        let id = SnapshotId::new(existing_volume_id(&request.source_volume_id)?, name)?;
        let _guards = (lock(&self.locks, format!("snapshot {}", id.name))?, lock(&self.locks, id.volume)?);
        self.find_volume(id.volume)?;
        // CSI names are unique across volumes, the cluster's only within a group.
        let mut same_name = list(&self.cluster, None)?;
        same_name.retain(|snapshot| snapshot.id.name == id.name);
        if same_name.is_empty() {
            let volume = self.live_volume(id.volume)?;
            create(&self.cluster, &volume, &id)?;
            tracing::info!(snapshot = %id, "snapshot created");
            same_name.extend(find(&self.cluster, &volume, &id)?);
        }
        let taken =
            || Error::new(Code::AlreadyExists, format!("another volume has a snapshot named {}", id.name));
        let snapshot = same_name.iter().find(|snapshot| snapshot.id == id).ok_or_else(taken)?;
        Ok(CreateSnapshotResponse { snapshot: Some(snapshot.describe()) })
    }

    pub(crate) fn delete_snapshot(&self, request: DeleteSnapshotRequest) -> Result<DeleteSnapshotResponse> {
        if let Some(id) = SnapshotId::parse(&request.snapshot_id)? {
            let _guard = lock(&self.locks, id.volume)?;
            if !is_group_snapshot(&id.name) {
                self.remove_snapshot(&id)?;
                tracing::info!(snapshot = %id, "snapshot deleted");
            } else if let Some(volume) = self.find_volume(id.volume)?
                && find(&self.cluster, &volume, &id)?.is_some()
            {
                let cause =
                    format!("snapshot {id} is part of the group snapshot {}; delete that instead", id.name);
                return Err(Error::invalid(cause));
            }
            self.release_retained(id.volume)?;
        }
        Ok(DeleteSnapshotResponse {})
    }

    pub(crate) fn list_snapshots(&self, request: ListSnapshotsRequest) -> Result<ListSnapshotsResponse> {
        let passes = |filter: &str, value: String| filter.is_empty() || filter == value;
        let source = request.snapshot_id.split('@').next().filter(|volume| !volume.is_empty());
        let mut snapshots = self.own_snapshots(source.unwrap_or(&request.source_volume_id))?;
        snapshots.retain(|VolumeSnapshot { id, .. }| {
            !id.is_temporary()
                && passes(&request.snapshot_id, id.to_string())
                && passes(&request.source_volume_id, id.volume.to_string())
        });
        let next_token =
            paginate(&mut snapshots, |it| it.id.to_string(), &request.starting_token, request.max_entries)?;
        let entries = snapshots.iter().map(|it| SnapshotEntry { snapshot: Some(it.describe()) }).collect();
        Ok(ListSnapshotsResponse { entries, next_token })
    }
}
