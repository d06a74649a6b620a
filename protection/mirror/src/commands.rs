//! The requests of operators about mirrors. Most only commit a decision, which the worker then carries out.

use ashlar_api::{EnableMirrorRequest, MirrorCommand, MirrorView, TestFailoverView};
use ashlar_state::MirrorRole::{Demoting, HandingOver, Primary, Promoting, Replica, Suspended};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, ExportChange, Group, Mirror, MirrorAction, MirrorChange, MirrorExports,
    Name, NewMirror, NewVolume, Reason, SnapshotName, SnapshotVolumeName, State, VolumeId, VolumeName,
    name_in_group,
};

use crate::service::MirrorService;
use crate::wire::{Request, Side, point_suffix};
use crate::worker::{self, Worker};

/// How long the snapshot of a test failover is retained if its node fails meanwhile.
const PIN_LIFETIME_MS: u64 = 15 * 60_000;

pub(crate) fn parse_name(text: &str, what: &str) -> Result<Name, ApiError> {
    Name::parse(text).map_err(|error| ApiError::new(ApiErrorKind::Invalid, what, error.to_string()))
}

fn conflict(cause: impl Into<String>) -> Reason {
    Reason::new(ApiErrorKind::Conflict, cause)
}

impl MirrorService {
    /// Starts to mirror a group. If it is already mirrored to that remote, sets the interval, and creates the
    /// replica if that is missing.
    pub async fn enable(&self, request: EnableMirrorRequest) -> Result<MirrorView, ApiError> {
        let parse = |text: &str| parse_name(text, "enable a mirror");
        let group = parse(&request.group)?;
        let remote = parse(&request.remote)?;
        let interval_ms = request.interval_ms;
        let remote_group = parse(request.remote_group.as_ref().unwrap_or(&request.group))?;
        let fail = |reason: Reason| reason.into_error(format!("mirror group {group} to remote {remote}"));
        let state = self.current_state().await.map_err(fail)?;
        self.remotes.refresh(&remote).await;
        self.remotes.status(&remote).map_err(fail)?;
        if state.catalog().groups().get(&group).is_some_and(Group::is_encrypted) {
            let hint = "the remote of an encrypted group needs a master key of its own";
            self.remotes.call(&remote, Request::CheckEncryption).await.map_err(|it| fail(it).hint(hint))?;
        }
        let existing = state.mirrors().all().get(&group);
        let change = match existing {
            Some(it) if it.remote == remote && it.role == Primary => MirrorChange::SetInterval(interval_ms),
            Some(it) => {
                let cause = format!("it already has the role {} with remote {}", it.role.as_str(), it.remote);
                return Err(fail(
                    conflict(cause).hint("a group has one replica, and its primary sets the interval"),
                ));
            }
            None => {
                let id = self.new_uuid();
                let volume_mask = self.new_uuid();
                let remote = remote.clone();
                MirrorChange::Create(NewMirror { id, remote, volume_mask, interval_ms, is_primary: true })
            }
        };
        let after = self.change(&group, change).await?;
        let &Mirror { id, revision, .. } = after.mirrors().find(&group).map_err(fail)?;
        let invite = Request::Invite { id, group: remote_group, interval_ms };
        if let Err(reason) = self.remotes.call(&remote, invite).await {
            let is_undone = existing.is_none()
                && reason.kind != ApiErrorKind::Unavailable
                && self.change(&group, MirrorChange::Remove { revision }).await.is_ok();
            let error = fail(reason)
                .hint("repeat the command; if the name is in use there, choose another with --as");
            return Err(if is_undone {
                self.control.forget_steps();
                error
            } else {
                error.partial("this side is enabled, but may have no replica")
            });
        }
        let shares_secrets = after.mirrors().exports_of(&group).is_some_and(|it| it.shares_secrets);
        if let Some(wanted) = request.copy_secrets.filter(|wanted| *wanted != shares_secrets) {
            let changed = self.change_exports(&group, ExportChange::ShareSecrets(wanted)).await;
            changed.map_err(|error| error.partial("the mirror is enabled").hint("repeat the command"))?;
            // The replica may have fetched the hosts already, and does so again with the next point.
            let _ = self.change(&group, MirrorChange::Sync).await;
        }
        self.mirror(&group).await
    }

    /// Commits `command`, which completes in the background. Repeating it is harmless.
    pub async fn command(&self, group: &Name, command: MirrorCommand) -> Result<MirrorView, ApiError> {
        let verb = match command {
            MirrorCommand::Sync => "synchronize",
            MirrorCommand::Pause => "pause the mirror of",
            MirrorCommand::Resume => "resume the mirror of",
            MirrorCommand::Failover { .. } => "fail over",
            MirrorCommand::Promote { .. } => "promote",
            MirrorCommand::Demote { .. } => "demote",
        };
        let decision = self.decide(group, command).await;
        if let Some(change) = decision.map_err(|reason| reason.into_error(format!("{verb} group {group}")))? {
            let detaches = matches!(
                command,
                MirrorCommand::Failover { detach: true } | MirrorCommand::Demote { detach: true, .. }
            );
            if detaches {
                self.detach_and_change(group, change).await?;
            } else {
                self.change_when_settled(group, change).await?;
            }
        }
        // This is the only place that requests an activation. Nothing that a remote sends leads here.
        if matches!(command, MirrorCommand::Promote { data_only: false, .. })
            && self.control.state().mirrors().exports_of(group).is_some_and(MirrorExports::is_pending)
        {
            let activate = MirrorAction::Exports { group: group.clone(), change: ExportChange::Activate };
            let impact = "the group is being promoted, but may not be exported";
            self.submit_when_settled(activate)
                .await
                .map_err(|it| it.partial(impact).hint("repeat the command"))?;
        }
        self.mirror(group).await
    }

    /// Detaches the volumes of `group` so that a promotion can attach them again, and commits `change`.
    async fn detach_and_change(&self, group: &Name, change: MirrorChange) -> Result<(), ApiError> {
        self.change_exports(group, ExportChange::RememberAttachments).await?;
        let steps = async {
            let state = self.control.state();
            for volume in state.catalog().visible_volumes_of(group) {
                for (target, _) in state.exports().attachments(volume.id) {
                    // As separate actions, because each waits until all gateways have applied it.
                    let detach = Action::DetachVolume { target: target.clone(), volume: volume.name.clone() };
                    self.control.submit(detach).await?;
                }
            }
            self.change_when_settled(group, change).await
        };
        steps.await.map_err(|error| {
            let hint =
                format!("repeat the command, or attach them again with `ashlar mirror promote {group}`");
            error.partial("the data is intact, but volumes may have been detached").hint(hint)
        })
    }

    async fn change_when_settled(&self, group: &Name, change: MirrorChange) -> Result<(), ApiError> {
        self.submit_when_settled(MirrorAction::Group { group: group.clone(), change }).await
    }

    /// Commits `action` between two intents of the worker, because an import session cannot change during one.
    async fn submit_when_settled(&self, action: MirrorAction) -> Result<(), ApiError> {
        const ATTEMPTS_MAX: usize = 50;
        for _ in 1..ATTEMPTS_MAX {
            match self.control.submit(Action::Mirror(action.clone())).await {
                Err(error) if error.kind == ApiErrorKind::Unavailable && error.is_refusal() => {
                    self.control.read_barrier().await.map_err(|_| error)?;
                    self.runtime.sleep(worker::TICK).await;
                }
                result => return result.map(drop),
            }
        }
        self.control.submit(Action::Mirror(action)).await.map(drop)
    }

    /// Returns the change for `command`, or `None` if it has already been made.
    async fn decide(&self, group: &Name, command: MirrorCommand) -> Result<Option<MirrorChange>, Reason> {
        let state = self.current_state().await?;
        let own = state.mirrors().find(group)?;
        let set_role =
            |role, may_discard| MirrorChange::SetRole { revision: own.revision, role, may_discard };
        Ok(Some(match (command, own.role) {
            (MirrorCommand::Sync, _) => MirrorChange::Sync,
            (MirrorCommand::Pause, Primary | Replica) => MirrorChange::SetPaused(true),
            (MirrorCommand::Resume, role) if role != Suspended => MirrorChange::SetPaused(false),
            (MirrorCommand::Failover { .. }, HandingOver)
            | (MirrorCommand::Promote { .. }, Primary | Promoting)
            | (MirrorCommand::Demote { .. }, Replica) => return Ok(None),
            (MirrorCommand::Failover { .. }, Primary) => {
                if !self.other_side(own).await?.is_some_and(|other| other.role == Replica && !other.is_paused)
                {
                    let cause = format!("remote {} has no active replica of it", own.remote);
                    return Err(conflict(cause).hint(format!("see `ashlar mirror show {group}`")));
                }
                set_role(HandingOver, false)
            }
            (MirrorCommand::Promote { force, .. }, role) => {
                if !force {
                    self.check_promotion(group, own).await?;
                }
                set_role(if role == Replica { Promoting } else { Primary }, false)
            }
            (MirrorCommand::Demote { discard, .. }, _) => {
                self.check_demotion(&state, group, own, discard).await?;
                set_role(Demoting, discard)
            }
            (_, role) => {
                let cause = format!("this side has the role {}", role.as_str());
                let hint =
                    format!("see `ashlar mirror show {group}`; a planned failover starts on the primary");
                return Err(conflict(cause).hint(hint));
            }
        }))
    }

    async fn other_side(&self, own: &Mirror) -> Result<Option<Side>, Reason> {
        self.remotes.refresh(&own.remote).await;
        self.remotes.recent_side(own)
    }

    async fn check_promotion(&self, group: &Name, own: &Mirror) -> Result<(), Reason> {
        if own.role == Suspended {
            return Err(conflict(
                "the control state was rolled back, so the volumes may hold part of a transfer",
            )
            .hint("specify --force to open them unchanged, which is right if they had been promoted"));
        }
        if own.role != Replica {
            return Err(conflict("the other side may be a primary too").hint(
                "specify --force to accept that; a side that was suspended may also hold part of a transfer",
            ));
        }
        if self.other_side(own).await.ok().flatten().is_some_and(|other| other.is_source()) {
            let cause = format!("its primary on remote {} is running, and may have newer data", own.remote);
            return Err(conflict(cause).hint(format!(
                "run `ashlar mirror failover {group}` there, which loses nothing; or specify --force"
            )));
        }
        Ok(())
    }

    /// Refuses a demotion that would only take the group offline. The worker repeats these checks once hosts can no
    /// longer write.
    async fn check_demotion(
        &self,
        state: &State,
        group: &Name,
        own: &Mirror,
        discard: bool,
    ) -> Result<(), Reason> {
        let Some(other) = self.other_side(own).await?.filter(Side::is_source) else {
            return Err(conflict(format!("remote {} has no primary of it", own.remote)).hint(format!(
                "to exchange the roles, run `ashlar mirror failover {group}` on the primary"
            )));
        };
        if !discard && self.has_changed(state, group, worker::common_point(own, &other), None).await? {
            return Err(conflict(format!("it may have writes that remote {} lacks (split brain)", own.remote)).hint(
                "demote the side whose writes you can do without, with --discard; they are retained as a snapshot",
            ));
        }
        Ok(())
    }

    /// Ends this side of a mirror. A replica becomes an ordinary group with its last complete snapshot, or is
    /// deleted if it has none.
    pub async fn disable(&self, group: &Name) -> Result<(), ApiError> {
        let fail = |reason: Reason| {
            let error = reason.into_error(format!("disable the mirror of group {group}"));
            error.partial("the mirror is paused").hint("repeat the command, or resume the mirror")
        };
        self.change_when_settled(group, MirrorChange::SetPaused(true)).await?;
        let mut worker = Worker::new(self, group).map_err(fail)?;
        // A demoting side can have been suspended before.
        if matches!(worker.role(), Suspended | Demoting)
            && self.control.state().catalog().visible_volumes_of(group).next().is_some()
        {
            return Err(fail(conflict("its volumes may hold part of a transfer")).hint(format!(
                "run `ashlar mirror promote {group} --force` first, and check the data or restore a snapshot"
            )));
        }
        let revision = worker.abandon().await.map_err(fail)?;
        let state = self.change(group, MirrorChange::Remove { revision }).await?;
        let snapshots =
            state.catalog().groups().get(group).into_iter().flat_map(|group| group.snapshots.values());
        for snapshot in snapshots.filter(|it| point_suffix(&it.name).is_some()) {
            let snapshot = SnapshotName { group: group.clone(), snapshot: snapshot.name.clone() };
            // A snapshot that remains, for example because a backup holds it, is an ordinary one from now on.
            let _ = self.control.submit(Action::DeleteSnapshot { snapshot }).await;
        }
        Ok(())
    }

    /// Clones the last complete snapshot of the replica `group` into the new group `to`. Mirroring continues.
    pub async fn test_failover(&self, group: &Name, to: &Name) -> Result<TestFailoverView, ApiError> {
        let fail = |reason: Reason| reason.into_error(format!("test the failover of group {group}"));
        let mut state = self.current_state().await.map_err(fail)?;
        if state.catalog().groups().contains_key(to) {
            return Err(fail(Reason::new(ApiErrorKind::Exists, format!("group {to} already exists"))));
        }
        let point_in = |state: &State| -> Result<Name, Reason> {
            let own = state.mirrors().find(group)?;
            let point = own.progress.points.first().filter(|_| own.role == Replica);
            Ok(point.ok_or_else(|| conflict("it is not a replica with a complete snapshot"))?.name.clone())
        };
        let snapshot = loop {
            let point = point_in(&state).map_err(fail)?;
            let pin = (point.clone(), self.runtime.now_ms().saturating_add(PIN_LIFETIME_MS));
            state = self.change(group, MirrorChange::SetPin(Some(pin))).await?;
            // Otherwise a transfer has completed first, and the worker may be deleting the snapshot.
            if point_in(&state).is_ok_and(|current| current == point) {
                break SnapshotName { group: group.clone(), snapshot: point };
            }
        };
        let cloned = self.clone_all(&state, &snapshot, to).await;
        // The pin expires by itself.
        let _ = self.change(group, MirrorChange::SetPin(None)).await;
        Ok(TestFailoverView { snapshot: snapshot.to_string(), volumes: cloned? })
    }

    async fn clone_all(
        &self,
        state: &State,
        snapshot: &SnapshotName,
        to: &Name,
    ) -> Result<Vec<String>, ApiError> {
        let (_, found) = state
            .catalog()
            .find_snapshot(snapshot)
            .map_err(|it| it.into_error(format!("clone {snapshot}")))?;
        let mut clones = Vec::new();
        for volume in found.volumes.keys().map(|id| &state.catalog().volumes()[id]) {
            let from = SnapshotVolumeName {
                snapshot: snapshot.clone(),
                volume: Name::parse(name_in_group(&volume.name)).ok(),
            };
            let name = format!("{to}{}", &volume.name.as_str()[snapshot.group.as_str().len()..]);
            let new = NewVolume::thin(
                VolumeId(self.new_uuid()),
                VolumeName::parse(&name).expect("both parts are valid"),
            );
            let new = NewVolume { read_only: volume.read_only, ..new };
            if let Err(error) = self.clone_when_settled(from, new).await {
                return Err(
                    error.partial(format!("the replica is intact; group {to} may have some of the clones"))
                );
            }
            clones.push(name);
        }
        clones.sort();
        Ok(clones)
    }

    /// Creates a clone even if its group changes its owner, as a new group often does for balance.
    async fn clone_when_settled(&self, from: SnapshotVolumeName, mut new: NewVolume) -> Result<(), ApiError> {
        const ATTEMPTS_MAX: usize = 5;
        for _ in 1..ATTEMPTS_MAX {
            let error = match self.control.clone_volume(from.clone(), new.clone(), None).await {
                Err(error) if error.kind == ApiErrorKind::Unavailable => error,
                result => return result.map(drop),
            };
            tracing::debug!(volume = %new.name, cause = error.cause, "repeating a clone");
            self.runtime.sleep(worker::TICK).await;
            if self.current_state().await.map_err(|_| error)?.catalog().volumes().contains_key(&new.id) {
                return Ok(());
            }
            // The id of a new group derives from it, and must not be reused.
            new.id = VolumeId(self.new_uuid());
        }
        self.control.clone_volume(from, new, None).await.map(drop)
    }
}
