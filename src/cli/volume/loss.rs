//! Describes the data that a deletion or a restore would destroy, for the confirmation prompts.
//!
//! An unknown figure never counts as zero: a prompt says that nothing is lost only if the cluster has confirmed that.

use ashlar_api::{ApiError, Backing, ErrorCode, GroupView, SnapshotView, VolumeView};
use ashlar_client::{Client, ClientError};
use ashlar_config::Bytes;

use crate::cli::error::CliError;
use crate::cli::group::listed;
use crate::cli::output::time_ago;

/// Maximum number of volumes that are compared with a snapshot for one prompt.
const COMPARED_VOLUMES_MAX: usize = 20;

/// Fails if `group` is protected, so that no prompt announces a loss that the cluster will refuse.
pub(crate) fn check_group(group: &GroupView) -> Result<(), CliError> {
    if group.protected { Err(refusal("group", &group.name, "protected", "group unprotect")) } else { Ok(()) }
}

/// Fails if `snapshot` cannot be deleted, so that no prompt announces a loss that the cluster will refuse.
pub(crate) fn check_snapshot(snapshot: &SnapshotView) -> Result<(), CliError> {
    match (snapshot.protected, snapshot.template) {
        (true, _) => Err(refusal("snapshot", &snapshot.name, "protected", "snapshot unprotect")),
        (false, true) => Err(refusal("snapshot", &snapshot.name, "a template", "template withdraw")),
        (false, false) => Ok(()),
    }
}

fn refusal(kind: &str, name: &str, property: &str, command: &str) -> CliError {
    let hint = format!("if the data is no longer needed, first run `ashlar {command} {name}`");
    let error =
        ApiError::new(ErrorCode::Protected, "discard the data", format!("{kind} {name} is {property}"));
    ClientError::from(error.hint(hint)).into()
}

/// Returns the amount of current data that is deleted with `volume`, in bytes, if that is known.
fn lost_bytes(volume: &VolumeView) -> Option<u64> {
    match volume.backing {
        Backing::Image { .. } | Backing::Null => Some(0),
        // The figure of a clone omits the inherited blocks, of which the clone may be the last user.
        Backing::Log { .. } if volume.origin.is_none() && volume.fault.is_none() => {
            volume.space.logical_bytes
        }
        Backing::Log { .. } | Backing::Memory => None,
    }
}

/// Returns a clause about the deletion of `volume`, which is in `snapshots`.
pub(super) fn of_volume(volume: &VolumeView, snapshots: &[SnapshotView]) -> String {
    let mut text = match (&volume.backing, lost_bytes(volume)) {
        (Backing::Image { path }, _) => format!("its image {path} is not modified"),
        (_, Some(0)) if snapshots.is_empty() => "it holds no data".to_owned(),
        (_, Some(0) | None) => "its data is lost".to_owned(),
        (_, Some(bytes)) => format!("its data is lost ({})", Bytes::new(bytes).rounded()),
    };
    for (is_only, phrase) in [(false, ", also in the snapshots"), (true, "; these snapshots go with it:")] {
        let affected = snapshots.iter().filter(|it| (it.volumes.len() == 1) == is_only);
        let names: Vec<_> = affected.map(|it| it.name.clone()).collect();
        text.extend((!names.is_empty()).then(|| format!("{phrase} {}", listed(&names))));
    }
    text
}

/// Returns sentences about the deletion of `group`.
pub(crate) fn of_group(client: &Client, group: &GroupView) -> Result<String, CliError> {
    let total_bytes: Option<u64> = client.volumes_of(&group.name)?.volumes.iter().map(lost_bytes).sum();
    let effect = match total_bytes {
        Some(0) if group.snapshots == 0 => "No data is lost.".to_owned(),
        Some(0) | None => "Their data is lost.".to_owned(),
        Some(bytes) => format!("Their data is lost ({} in the volumes).", Bytes::new(bytes).rounded()),
    };
    Ok(effect + &surviving(&group.clones))
}

fn surviving(clones: &[String]) -> String {
    if clones.is_empty() {
        String::new()
    } else {
        format!(" These clones keep their data: {}.", listed(clones))
    }
}

/// Returns true if `volume` is known to have the same contents now as in `snapshot`.
fn is_unchanged(client: &Client, snapshot: &SnapshotView, volume: &str) -> bool {
    let size_bytes = snapshot.volumes.iter().find(|it| it.volume == volume).map(|it| it.size_bytes);
    let diff = client.diff(&snapshot.name, None, volume.rsplit('/').next(), 0);
    diff.is_ok_and(|diff| diff.extents.is_empty() && diff.next_offset_bytes.is_none())
        && client.volume(volume).is_ok_and(|now| Some(now.size_bytes) == size_bytes)
}

/// Returns sentences about the deletion of `snapshot`.
pub(crate) fn of_snapshot(client: &Client, snapshot: &SnapshotView) -> String {
    let volumes = snapshot.volumes.iter().map(|it| &it.volume).enumerate();
    let changed = volumes
        .filter(|(index, volume)| *index >= COMPARED_VOLUMES_MAX || !is_unchanged(client, snapshot, volume));
    let changed: Vec<_> = changed.map(|(_, volume)| volume.clone()).collect();
    let effect = match changed.is_empty() {
        true => "No data is lost, because they have not changed since the snapshot.".to_owned(),
        false => format!("This version of {} ({}) is lost.", listed(&changed), time_ago(snapshot.created_ms)),
    };
    effect + &surviving(&snapshot.clones)
}

/// Returns sentences about the restore of `volumes` from `source`. A restore deletes no snapshot, so only the writes after
/// the latest one are lost. A later snapshot that expires does not count.
pub(crate) fn of_restore(
    client: &Client,
    source: &SnapshotView,
    volumes: &[&str],
) -> Result<String, CliError> {
    let group = source.group.as_str();
    let snapshots = client.snapshots(Some(group))?.snapshots;
    let latest = snapshots.iter().rfind(|it| it.id > source.id && !it.expires).unwrap_or(source);
    let changed = volumes
        .iter()
        .enumerate()
        .filter(|(index, volume)| *index >= COMPARED_VOLUMES_MAX || !is_unchanged(client, latest, volume));
    let changed: Vec<_> = changed.map(|(_, volume)| (*volume).to_owned()).collect();
    if changed.is_empty() {
        return Ok(format!("No data is lost, because snapshot {} has the current contents.", latest.name));
    }
    let has_later = snapshots.last().is_some_and(|it| it.id > latest.id);
    let reason = if has_later { ", because the later snapshots expire" } else { "" };
    Ok(format!(
        "The writes to {} since snapshot {} ({}) are lost{reason}; `ashlar snapshot create {group}` would keep them.",
        listed(&changed),
        latest.name,
        time_ago(latest.created_ms)
    ))
}
