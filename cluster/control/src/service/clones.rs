//! The steps that create a clone, or attach a snapshot.

use ashlar_state::{
    Action, ApiError, ApiErrorKind, Backing, Name, NewClone, NewVolume, NodeId, SnapshotVolumeName, VolumeId,
};
use uuid::Uuid;

use super::{Applied, ControlHandle};

impl ControlHandle {
    /// Creates the volume `new` as a clone of `from`, in any group. Its backing store and geometry are those of the
    /// source; its other options, and `node`, apply to its group as in any creation.
    ///
    /// The first clone in another group also creates the base of `from`, which lasts as long as the snapshot even
    /// if the clone then fails.
    pub async fn clone_volume(
        &self,
        from: SnapshotVolumeName,
        new: NewVolume,
        node: Option<NodeId>,
    ) -> Result<Applied, ApiError> {
        let request = format!("clone {from} to volume {}", new.name);
        let cloned = self.clone_in_steps(from, new, node, &request).await;
        cloned.map_err(|error| ApiError { request, ..error })
    }

    /// Exports `from` through `target`, read-only. `id` is a new UUID for the attachment.
    pub async fn attach_snapshot(
        &self,
        target: Name,
        from: SnapshotVolumeName,
        id: VolumeId,
        nsid: Option<u32>,
    ) -> Result<Applied, ApiError> {
        let (state, action) = (self.state(), Action::AttachSnapshot { target, from: from.clone(), id, nsid });
        let (group, snapshot) =
            state.catalog().find_snapshot(&from.snapshot).map_err(|it| it.into_error(action.describe()))?;
        // Outside the command queue, because it may take minutes.
        self.persist_snapshot(group.id, snapshot.id).await.map_err(|it| it.into_error(action.describe()))?;
        self.submit(action).await
    }

    async fn clone_in_steps(
        &self,
        from: SnapshotVolumeName,
        new: NewVolume,
        node: Option<NodeId>,
        request: &str,
    ) -> Result<Applied, ApiError> {
        let (mut state, group) = (self.state(), &from.snapshot.group);
        let (snapshot, source) =
            state.catalog().find_in_snapshot(&from).map_err(|reason| reason.into_error(request))?;
        // A clone that exceeds a quota must not leave a base behind.
        let lanes = new.lanes.or(Some(state.catalog().groups()[group].policy.lanes));
        let sized = NewVolume {
            backing: Backing::Log { thick: false },
            size_bytes: Some(snapshot.volumes[&source.id]),
            block_size_bytes: Some(source.block_size_bytes),
            lanes,
            // The data key is generated later, and costs nothing.
            encrypt: false,
            ..new.clone()
        };
        state.check_limits(Action::CreateVolume(sized)).map_err(|reason| reason.into_error(request))?;
        let is_local = new.name.group() == *group;
        if is_local || state.catalog().base_of(&from).is_none() {
            // Outside the command queue, because it may take minutes.
            let persisted = self.persist_snapshot(state.catalog().groups()[group].id, snapshot.id).await;
            persisted.map_err(|reason| reason.into_error(request))?;
            if is_local {
                let clone =
                    NewClone { id: new.id, from, name: new.name, is_base: false, read_only: new.read_only };
                return self.submit(Action::CloneVolume(clone)).await;
            }
            let id = VolumeId(Uuid::new_v5(&new.id.0, b"base"));
            state = self.submit(Action::CloneVolume(NewClone::base(id, from.clone()))).await?.state;
        }
        let deleted = || ApiError::new(ApiErrorKind::NotFound, request, "the snapshot has been deleted");
        let base = state.catalog().base_of(&from).ok_or_else(deleted)?;
        let inherited = state.catalog().groups()[group].policy.compression;
        let is_new_group = !state.catalog().groups().contains_key(&new.name.group());
        let clone = NewVolume {
            backing: Backing::Log { thick: false },
            size_bytes: Some(base.size_bytes),
            block_size_bytes: Some(base.block_size_bytes),
            compression: new.compression.or(is_new_group.then_some(inherited)),
            // All volumes of the source are large enough for these.
            lanes: new.lanes.or(is_new_group.then_some(state.catalog().groups()[group].policy.lanes)),
            parent: Some(base.id),
            encrypt: new.encrypt || (is_new_group && state.catalog().groups()[group].is_encrypted()),
            ..new
        };
        self.submit_on(Action::CreateVolume(clone), node).await
    }
}
