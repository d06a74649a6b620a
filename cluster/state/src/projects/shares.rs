//! The [shares](ashlar_env::share) of a project in the limits of the cluster: the size of the control state, the targets, the
//! operations, and each node's queue of intents. Unlike a quota, a share depends on what the others hold.

use ashlar_env::share;

use super::Tenancy;
use super::quota::size_text;
use crate::backups::Backups;
use crate::operations::{RUNNING_MAX, Subject};
use crate::{
    Action, ApiErrorKind, BackupAction, DeviceState, INTENTS_PER_NODE_MAX, Name, NodeId, ProjectName, Reason,
    VolumeId, VolumeName, state_area_bytes,
};

/// For reservations, a project may hold this many times what remains free. A project that has used up its share with other
/// objects can then still fence a failed host.
const RESERVATION_HELD_PER_FREE_MAX: usize = 3;

impl Tenancy<'_> {
    /// Returns what the projects have left of their space in the control state, in bytes. Together they get half of the
    /// smallest state area. The other half is for the cluster's own objects, the event log and the latest changes.
    fn free_state_bytes(self) -> usize {
        let devices = self.devices.all().values().filter(|device| device.state == DeviceState::Active);
        let smallest_bytes = devices.map(|device| device.size_bytes).min().unwrap_or(u64::MAX);
        let used_bytes: usize = self.projects().keys().map(|project| self.usage(project).state_bytes).sum();
        (state_area_bytes(smallest_bytes) as usize / 2).saturating_sub(used_bytes)
    }

    /// Checks that the control state can take `added_bytes` for `project`, which counts as holding `held_bytes`.
    pub(super) fn check_state_share(
        self,
        project: &ProjectName,
        held_bytes: usize,
        added_bytes: usize,
    ) -> Result<(), Reason> {
        if added_bytes == 0 || share::fits(held_bytes, added_bytes, self.free_state_bytes()) {
            return Ok(());
        }
        let cause = format!(
            "project {project} would exceed its share of the control state, of which its objects take about {}",
            size_text(self.usage(project).state_bytes as u128)
        );
        Err(Reason::new(ApiErrorKind::Limit, cause).hint(
            "delete unused snapshots, labels, hosts or targets; every device has a copy of the control state, so an \
             admin can raise the share by removing the smallest devices",
        ))
    }

    /// Checks that the saved reservations of `volume` may have `blob_bytes`.
    pub(super) fn check_reservation_share(self, volume: VolumeId, blob_bytes: usize) -> Result<(), Reason> {
        let Some(volume) = self.catalog.volumes().get(&volume) else { return Ok(()) };
        let Some((project, _)) = self.project_of(volume.name.as_str()) else { return Ok(()) };
        let held_bytes = self.usage(project).state_bytes / RESERVATION_HELD_PER_FREE_MAX;
        self.check_state_share(project, held_bytes, blob_bytes.saturating_sub(volume.reservation_bytes()))
    }

    /// Checks that `project` may have `added` more targets. A cluster with many iSCSI portals allows few in total.
    pub(super) fn check_target_share(self, project: &ProjectName, added: usize) -> Result<(), Reason> {
        let held = self.usage(project).targets as usize;
        let free = self.exports.free_targets();
        if share::fits(held, added, free) {
            return Ok(());
        }
        let cause =
            format!("project {project} has {held} targets, which is its share of the cluster's limit");
        Err(Reason::new(ApiErrorKind::Limit, cause)
            .hint("attach the volumes to an existing target, or delete one"))
    }

    /// Checks that the project of `action` may have the operation that the action starts, if there is one.
    pub(super) fn check_operation_share(self, action: &Action) -> Result<(), Reason> {
        match action {
            Action::FlattenVolume { volume } => self.check_flattening_share(volume),
            Action::Backup(BackupAction::Start { task, .. }) => {
                let Some((project, _)) = self.project_of(task.group().as_str()) else { return Ok(()) };
                Backups::check_scheduled_share(self.operations, project, task)
            }
            _ => Ok(()),
        }
    }

    /// A flattening runs until the earlier snapshots of its volume are deleted, so a project can keep one for ever.
    fn check_flattening_share(self, name: &VolumeName) -> Result<(), Reason> {
        let Some((project, _)) = self.project_of(name.as_str()) else { return Ok(()) };
        let starts_operation = self.catalog.volume(name).is_some_and(|volume| {
            let is_clone = volume.origin.is_some() || volume.parent.is_some();
            is_clone && self.operations.of(&Subject::Clone(volume.id)).is_none()
        });
        let held = self.operations.running().filter(|it| project.contains_operation(it)).count();
        let free = RUNNING_MAX.saturating_sub(self.operations.running().count());
        if share::fits(held, starts_operation.into(), free) {
            return Ok(());
        }
        let cause = format!("project {project} has {held} running operations, which is its share");
        Err(Reason::new(ApiErrorKind::Limit, cause)
            .hint("wait for some of those in `ashlar operation list --running`, or cancel them"))
    }

    /// Checks that `node` may queue another intent about `group`.
    pub(crate) fn check_intent_share(self, node: NodeId, group: &Name) -> Result<(), Reason> {
        let Some((project, _)) = self.project_of(group.as_str()) else { return Ok(()) };
        let held = self.intents.of_project(project).filter(|intent| intent.node == node).count();
        if share::fits(held, 1, INTENTS_PER_NODE_MAX - self.intents.count_of(node)) {
            return Ok(());
        }
        let cause = format!("project {project} has {held} pending requests on one node, which is its share");
        Err(Reason::new(ApiErrorKind::Limit, cause).hint("retry later, with fewer requests at a time"))
    }
}
