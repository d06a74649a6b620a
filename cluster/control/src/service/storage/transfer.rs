//! The arguments of reads of snapshots, and of writes to importing groups.

use ashlar_api::ExtentView;
use ashlar_state::{ApiErrorKind, Group, GroupId, Name, Reason, State, Volume, VolumeId};
use serde::{Deserialize, Serialize};

/// The arguments of [`ControlHandle::snapshot_changes`](crate::service::ControlHandle::snapshot_changes).
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChangesQuery {
    /// The volume.
    pub volume: VolumeId,
    /// The snapshot to compare with, or `None` for zeros.
    pub from: Option<u64>,
    /// The snapshot whose extents are listed.
    pub to: u64,
    /// Start offset in the volume, in bytes.
    pub offset_bytes: u64,
    /// Maximum number of extents.
    pub extents_max: usize,
}

/// The arguments of [`ControlHandle::read_snapshot`](crate::service::ControlHandle::read_snapshot).
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotRead {
    /// The volume.
    pub volume: VolumeId,
    /// The snapshot's sequence number.
    pub snapshot: u64,
    /// The extents to read.
    pub extents: Vec<ExtentView>,
}

/// The arguments of [`ControlHandle::write_import`](crate::service::ControlHandle::write_import).
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportWrite {
    /// The writer's session.
    pub session: u64,
    /// The volume.
    pub volume: VolumeId,
    /// The extents to write.
    pub extents: Vec<ExtentView>,
    /// Their concatenated contents. Between nodes, they follow the serialized request.
    #[serde(skip)]
    pub data: Vec<u8>,
    /// The extents to deallocate.
    pub zeros: Vec<ExtentView>,
}

impl std::fmt::Debug for ImportWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ImportWrite").field("session", &self.session).finish_non_exhaustive()
    }
}

impl ImportWrite {
    /// Returns the volume, if `state` lets this write change it.
    ///
    /// # Errors
    /// [`ApiErrorKind::Conflict`] if its session is fenced.
    pub fn authorize<'a>(&self, state: &'a State, group: GroupId) -> Result<&'a Volume, Reason> {
        let (name, _) = owned_group(state, group)?;
        state.imports().check_session(name, self.session)?;
        let volume =
            state.catalog().volumes().get(&self.volume).filter(|it| it.group() == *name && !it.is_base());
        volume.ok_or_else(|| not_found(format!("group {name} has no volume {}", self.volume)))
    }
}

pub(in crate::service) fn not_found(cause: String) -> Reason {
    Reason::new(ApiErrorKind::NotFound, cause)
}

pub(in crate::service) fn owned_group(state: &State, id: GroupId) -> Result<(&Name, &Group), Reason> {
    let (name, group) =
        state.catalog().group_by_id(id).ok_or_else(|| not_found("the group was deleted".to_owned()))?;
    if group.owner != state.local_node() {
        let cause = format!("group {name} has moved to node {}", state.membership().node_name(group.owner));
        return Err(Reason::new(ApiErrorKind::Unavailable, cause).hint("retry"));
    }
    Ok((name, group))
}
