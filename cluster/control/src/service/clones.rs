//! The steps that create a clone, or attach a snapshot.

use ashlar_state::{
    Action, ApiError, ApiErrorKind, Backing, Group, Name, NewClone, NewVolume, NodeId, SnapshotName,
    SnapshotVolumeName, State, Temporaries, TemporariesStep, Volume, VolumeId, VolumeName, name_in_group,
};
use uuid::Uuid;

use super::{Applied, ControlHandle};

/// The time after which the leader deletes the snapshot of a clone whose request was interrupted.
const TEMPORARY_SNAPSHOT_SECONDS: u32 = 120;

impl ControlHandle {
    /// Creates the volume `new` as a clone of `from`, in any group. Its backing store and geometry are those of the
    /// source; its other options, and `node`, apply to its group as in any creation.
    ///
    /// The first clone in another group also creates the base of `from`, which lasts as long as the snapshot even
    /// if a node then fails to create the clone.
    pub async fn clone_volume(
        &self,
        from: SnapshotVolumeName,
        new: NewVolume,
        node: Option<NodeId>,
    ) -> Result<Applied, ApiError> {
        let request = format!("clone {from} to volume {}", new.name);
        let cloned = self.clone_in_steps(from, new, node, &request, false).await;
        cloned.map_err(|error| ApiError { request, ..error })
    }

    /// Creates the volume `new` as a clone of the current contents of `source`. It takes a temporary snapshot, and deletes
    /// that whether or not the clone succeeds.
    pub async fn clone_current(
        &self,
        source: &VolumeName,
        new: NewVolume,
        node: Option<NodeId>,
    ) -> Result<Applied, ApiError> {
        let request = format!("clone {source} to volume {}", new.name);
        let as_request = |error| ApiError { request: request.clone(), ..error };
        let state = self.state();
        let volume = state.catalog().find_volume(source).map_err(|reason| reason.into_error(&request))?;
        let group = source.group();
        let tag = format!("{}clone-{:08x}", Temporaries::tag_prefix(&group), new.id.0.as_fields().0);
        let tag = Name::parse(&tag)
            .map_err(|error| ApiError::new(ApiErrorKind::Invalid, &request, error.to_string()))?;
        let snapshot = SnapshotName { group: group.clone(), snapshot: tag.clone() };
        let from = SnapshotVolumeName {
            snapshot: snapshot.clone(),
            volume: Name::parse(name_in_group(source)).ok(),
        };
        let temporaries = |step| Action::Temporaries { group: group.clone(), tag: tag.clone(), step };

        let take_snapshot = Action::CreateSnapshot { snapshot, id: None };
        let mut steps = vec![take_snapshot.clone()];
        if new.name.group() == group {
            steps.push(clone_within_group(&from, &new));
        } else {
            let base = VolumeId(Uuid::new_v5(&new.id.0, b"base"));
            let clone = inheriting(&state, &new, volume, volume.size_bytes, base);
            steps.push(Action::CloneVolume(NewClone::base(base, from.clone())));
            steps.push(trial_creation(clone, &state.catalog().groups()[&group]));
        }
        state.check_sequence(&steps, node).map_err(as_request)?;

        let internal = self.without_actor();
        let begin = TemporariesStep::Begin { lifetime_seconds: TEMPORARY_SNAPSHOT_SECONDS };
        internal.submit(temporaries(begin)).await.map_err(as_request)?;
        let cloned = match internal.submit(take_snapshot).await {
            Ok(_) => self.clone_in_steps(from, new, node, &request, true).await,
            Err(error) => Err(error),
        };
        // If this fails, the snapshot expires.
        let ended = internal.submit(temporaries(TemporariesStep::End { keep_volume: true })).await;
        if ended.is_ok() && cloned.is_err() {
            self.forget_steps();
        }
        cloned.map_err(as_request)
    }

    /// Exports `from` through `target`, read-only. `id` is a new UUID for the attachment.
    pub async fn attach_snapshot(
        &self,
        target: Name,
        from: SnapshotVolumeName,
        id: VolumeId,
        nsid: Option<u32>,
    ) -> Result<Applied, ApiError> {
        let state = self.state();
        let action = Action::AttachSnapshot { target, from: from.clone(), id, nsid };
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
        is_snapshot_temporary: bool,
    ) -> Result<Applied, ApiError> {
        let state = self.state();
        let (snapshot, source) =
            state.catalog().find_in_snapshot(&from).map_err(|reason| reason.into_error(request))?;
        let group = &state.catalog().groups()[&from.snapshot.group];
        // Outside the command queue, because it may take minutes.
        let persist = || async {
            self.persist_snapshot(group.id, snapshot.id).await.map_err(|reason| reason.into_error(request))
        };
        if new.name.group() == from.snapshot.group {
            let action = clone_within_group(&from, &new);
            self.confine(&action)?;
            state.check_limits(action.clone()).map_err(|reason| reason.into_error(request))?;
            persist().await?;
            return self.submit(action).await;
        }
        let clone_of = |base| inheriting(&state, &new, source, snapshot.volumes[&source.id], base);
        if let Some(base) = state.catalog().base_of(&from) {
            return self.submit_on(Action::CreateVolume(clone_of(base.id)), node).await;
        }

        let base = VolumeId(Uuid::new_v5(&new.id.0, b"base"));
        let create_base = Action::CloneVolume(NewClone::base(base, from.clone()));
        // A refused clone must leave no base behind.
        self.confine(&create_base)?;
        self.confine(&Action::CreateVolume(NewVolume { parent: None, ..clone_of(base) }))?;
        state.check_sequence(&[create_base.clone(), trial_creation(clone_of(base), group)], node)?;
        persist().await?;
        // An entry in a project's event log would reveal that no other project has cloned the template.
        let submitter =
            if state.tenancy().is_template(&from.snapshot) { self.without_actor() } else { self.clone() };
        let with_base = submitter.submit(create_base).await?.state;
        // A concurrent request may have created the base first.
        let deleted = || ApiError::new(ApiErrorKind::NotFound, request, "the snapshot has been deleted");
        let base = with_base.catalog().base_of(&from).ok_or_else(deleted)?;
        let cloned = self.submit_on(Action::CreateVolume(clone_of(base.id)), node).await;
        if is_snapshot_temporary {
            return cloned;
        }
        cloned.map_err(|error| {
            error.partial("the snapshot has a hidden base for clones now, which is deleted with the snapshot")
        })
    }
}

fn clone_within_group(from: &SnapshotVolumeName, new: &NewVolume) -> Action {
    Action::CloneVolume(NewClone {
        id: new.id,
        from: from.clone(),
        name: new.name.clone(),
        is_base: false,
        read_only: new.read_only,
    })
}

/// Returns `new` as a volume that inherits `size_bytes` from `base`, which is a version of `source` in another group.
fn inheriting(state: &State, new: &NewVolume, source: &Volume, size_bytes: u64, base: VolumeId) -> NewVolume {
    let group = &state.catalog().groups()[&source.group()];
    let is_new_group = !state.catalog().groups().contains_key(&new.name.group());
    NewVolume {
        backing: Backing::Log { thick: false },
        size_bytes: Some(size_bytes),
        block_size_bytes: Some(source.block_size_bytes),
        compression: new.compression.or(is_new_group.then_some(group.policy.compression)),
        // All volumes of the source are large enough for these.
        lanes: new.lanes.or(is_new_group.then_some(group.policy.lanes)),
        parent: Some(base),
        encrypt: new.encrypt || (is_new_group && group.is_encrypted()),
        ..new.clone()
    }
}

/// Returns the creation of `clone` for a check. The key of `source` stands in for the one that is generated later.
fn trial_creation(clone: NewVolume, source: &Group) -> Action {
    Action::CreateVolume(NewVolume { data_key: source.data_key.clone().filter(|_| clone.encrypt), ..clone })
}
