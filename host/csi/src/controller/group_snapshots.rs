//! Snapshots of several volumes at one instant.
//!
//! A group snapshot is one snapshot of the cluster's group to which all its volumes belong. The name of that snapshot is the
//! ID of the group snapshot, so the ID survives a rename of the group.

use std::collections::BTreeSet;

use tonic::Code;
use uuid::Uuid;

use super::Controller;
use super::snapshots::{self, VolumeSnapshot};
use crate::error::{Error, Result, lock};
use crate::ids::{SnapshotId, existing_volume_id, group_snapshot_id, is_group_snapshot};
use crate::proto::*;
use crate::request::{check_snapshot_parameters, required};

/// Describes the part of the group snapshot `id` that contains `volumes`. Returns `None` if one of them is not in it.
fn describe(
    id: &str,
    members: &[VolumeSnapshot],
    volumes: &BTreeSet<Uuid>,
) -> Option<VolumeGroupSnapshotResponse> {
    let find =
        |volume: &Uuid| members.iter().find(|it| it.id.volume == *volume).map(VolumeSnapshot::describe);
    let snapshots: Vec<_> = volumes.iter().map(find).collect::<Option<_>>()?;
    let creation_time = snapshots.first()?.creation_time;
    let snapshot = VolumeGroupSnapshot {
        group_snapshot_id: id.to_owned(),
        snapshots,
        creation_time,
        ready_to_use: true,
    };
    Some(VolumeGroupSnapshotResponse { group_snapshot: Some(snapshot) })
}

fn mismatch(id: &str) -> Error {
    Error::invalid(format!(
        "snapshot_ids lists a snapshot that is not part of the group snapshot `{id:.256}`"
    ))
}

/// Returns the volumes of the snapshots that `request` lists.
fn listed_volumes(request: &VolumeGroupSnapshotRequest) -> Result<BTreeSet<Uuid>> {
    let id = &request.group_snapshot_id;
    let volume = |text: &String| {
        SnapshotId::parse(text)?.filter(|it| it.name == *id).map(|it| it.volume).ok_or_else(|| mismatch(id))
    };
    request.snapshot_ids.iter().map(volume).collect()
}

impl Controller {
    pub(crate) fn group_controller_get_capabilities(
        &self,
        _: GroupControllerGetCapabilitiesRequest,
    ) -> Result<GroupControllerGetCapabilitiesResponse> {
        let capability = ServiceCapability::new(GroupControllerRpc::CreateDeleteGetVolumeGroupSnapshot);
        Ok(GroupControllerGetCapabilitiesResponse { capabilities: vec![capability] })
    }

    /// Returns the snapshots of all volumes in this driver's group snapshot `id`; none if it does not exist.
    fn members(&self, id: &str) -> Result<Vec<VolumeSnapshot>> {
        let mut members = Vec::new();
        for snapshot in snapshots::list(&self.cluster, None)? {
            if is_group_snapshot(id)
                && snapshot.id.name == id
                && let Some(volume) = self.cluster.volume_by_id(snapshot.id.volume)?
                && self.owner.owns(&volume)?
            {
                members.push(snapshot);
            }
        }
        Ok(members)
    }

    pub(crate) fn create_volume_group_snapshot(
        &self,
        request: CreateVolumeGroupSnapshotRequest,
    ) -> Result<VolumeGroupSnapshotResponse> {
        let id = group_snapshot_id(&request.name)?;
        check_snapshot_parameters(&request.parameters)?;
        let sources: BTreeSet<_> =
            request.source_volume_ids.iter().map(|it| existing_volume_id(it)).collect::<Result<_>>()?;
        let first = *sources.first().ok_or_else(|| Error::missing("source_volume_ids"))?;
        let _guard = lock(&self.locks, format!("snapshot {id}"))?;
        let _source_guards: Vec<_> = sources.iter().map(|it| lock(&self.locks, it)).collect::<Result<_>>()?;
        let mut members = self.members(&id)?;
        if members.is_empty() {
            let volume = self.live_volume(first)?;
            for source in sources.iter().skip(1) {
                let other = self.live_volume(*source)?;
                if other.group != volume.group {
                    let cause = format!(
                        "the volumes {} and {} are in different groups, and cannot be snapshotted at one instant; \
                         no snapshot was taken; clone them with a storage class that has the parameter `group` or \
                         `group-from-claim`",
                        volume.name, other.name
                    );
                    return Err(Error::new(Code::FailedPrecondition, cause));
                }
            }
            snapshots::create(&self.cluster, &volume, &SnapshotId { volume: first, name: id.clone() })?;
            tracing::info!(snapshot = id, group = volume.group, "group snapshot created");
            members = self.members(&id)?;
        }
        describe(&id, &members, &sources).ok_or_else(|| {
            Error::new(Code::AlreadyExists, format!("the group snapshot {id} exists with other volumes"))
        })
    }

    pub(crate) fn get_volume_group_snapshot(
        &self,
        request: VolumeGroupSnapshotRequest,
    ) -> Result<VolumeGroupSnapshotResponse> {
        let id = required("group_snapshot_id", &request.group_snapshot_id)?;
        let members = self.members(id)?;
        if members.is_empty() {
            return Err(Error::not_found("group snapshot", id));
        }
        let mut volumes = listed_volumes(&request)?;
        if volumes.is_empty() {
            volumes.extend(members.iter().map(|it| it.id.volume));
        }
        describe(id, &members, &volumes).ok_or_else(|| mismatch(id))
    }

    pub(crate) fn delete_volume_group_snapshot(
        &self,
        request: VolumeGroupSnapshotRequest,
    ) -> Result<DeleteVolumeGroupSnapshotResponse> {
        let id = required("group_snapshot_id", &request.group_snapshot_id)?;
        if is_group_snapshot(id) {
            let _guard = lock(&self.locks, format!("snapshot {id}"))?;
            let members = self.members(id)?;
            let listed = listed_volumes(&request)?;
            if let Some(member) = members.first() {
                if !listed.is_empty() {
                    describe(id, &members, &listed).ok_or_else(|| mismatch(id))?;
                }
                member.delete(&self.cluster)?;
                tracing::info!(snapshot = id, "group snapshot deleted");
            }
            // After an interruption, the snapshot is gone, and only the request still leads to its volumes.
            for volume in listed.into_iter().chain(members.iter().map(|it| it.id.volume)) {
                self.release_retained(volume)?;
            }
        }
        Ok(DeleteVolumeGroupSnapshotResponse {})
    }
}
