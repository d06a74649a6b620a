//! The work of a replica: receiving recovery points, and rolling back to the last complete one.
//!
//! A transfer overwrites the volumes, while the snapshot of the previous point protects that one. The volumes equal
//! that point unless the record marks them as dirty, which it does before the first change.

use ashlar_state::{
    Action, ApiErrorKind, IncomingPoint, MirrorChange, MirrorRole, Name, NewVolume, Reason, RecoveryPoint,
    TransferCursor, Volume, VolumeId, VolumeName,
};

use super::{DISCARDED_PREFIX, Worker, common_point};
use crate::service::{PlantedBug, failed_step};
use crate::wire::{Request, Response, Side, invalid_response};

impl Worker<'_> {
    /// Receives the newest point of the primary, or takes over from it.
    pub(super) async fn follow(&mut self) -> Result<(), Reason> {
        self.finish_transfer().await?;
        let Some(recent) = self.recent_side().filter(Side::is_source) else { return Ok(()) };
        if !self.has_work(&recent) {
            return self.refresh_description(false).await;
        }
        let other = self.service.remotes.current_side(&self.own).await?;
        let Some(other) = other.filter(|other| self.has_work(other)) else { return Ok(()) };
        if other.interval_ms != self.own.interval_ms {
            let change = MirrorChange::SetInterval(other.interval_ms);
            self.service.change(self.group, change).await.map_err(failed_step)?;
        }
        let Some(newest) = other.points.last() else { return Ok(()) };
        if self.has_point(newest) {
            return if other.is_final {
                self.assume(MirrorRole::Promoting, self.own.progress.clone()).await
            } else {
                Ok(())
            };
        }
        self.refresh_description(true).await?;
        let is_offered =
            |it: &IncomingPoint| it.base.iter().chain([&it.name]).all(|name| other.points.contains(name));
        let incoming = match self.own.progress.incoming.clone().filter(is_offered) {
            Some(incoming) => self.resume_transfer(incoming).await?,
            None => self.begin_transfer(&other, newest).await?,
        };
        if incoming.cursor.is_none() {
            self.prepare_volumes(&incoming).await?;
            self.record_cursor(TransferCursor::default()).await?;
        }
        if incoming.cursor.is_none_or(|cursor| cursor.received_bytes == 0) {
            self.admit(&incoming).await?;
        }
        let copied = self.copy(&incoming).await;
        let cursor = self.own.progress.incoming.as_ref().and_then(|it| it.cursor);
        let has_data = cursor.is_some_and(|it| it.received_bytes > 0);
        if has_data && copied.as_ref().is_err_and(|reason| reason.kind == ApiErrorKind::NoSpace) {
            // The next attempt begins a new transfer, which frees the data of this one before it asks for space.
            self.shortage.failures += 1;
            self.shortage.failed_ms = self.service.runtime.now_ms();
            self.record(|progress| progress.incoming = None).await?;
        }
        copied?;
        self.shortage.failures = 0;
        self.finish_transfer().await
    }

    fn has_point(&self, name: &Name) -> bool {
        self.own.progress.points.iter().any(|point| point.name == *name)
    }

    fn has_work(&self, other: &Side) -> bool {
        let is_behind = other.points.last().is_some_and(|newest| !self.has_point(newest));
        let has_news = is_behind || other.is_final || other.interval_ms != self.own.interval_ms;
        other.is_source() && !other.is_paused && has_news
    }

    async fn begin_transfer(&mut self, other: &Side, name: &Name) -> Result<IncomingPoint, Reason> {
        let base = common_point(&self.own, other).cloned();
        let base_name = base.as_ref().map(|base| base.name.clone());
        let asked_ms = self.service.runtime.now_ms();
        let request = Request::Layout { id: self.own.id, point: name.clone(), base: base_name.clone() };
        let Response::Layout { mut layout, age_ms } =
            self.service.remotes.call(&self.own.remote, request).await?
        else {
            return Err(invalid_response());
        };
        if layout.encrypted {
            self.check_encryption()?;
        }
        // No write of an earlier transfer may land from here on.
        self.claim().await?;
        if base.is_some() {
            self.restore_point().await?;
        }
        self.delete_unused_snapshots().await?;
        let state = self.service.control.state();
        if state.catalog().find_snapshot(&self.snapshot_name(name)).is_ok() {
            return Err(Reason::new(
                ApiErrorKind::InUse,
                format!("an earlier snapshot {name} is still in use"),
            ));
        }
        let base = base.and_then(|base| state.catalog().snapshot_of_point(self.group, &base));
        for volume in &mut layout.volumes {
            let id = self.own.volume_id(volume.key);
            volume.is_incremental &= base.is_some_and(|base| base.volumes.contains_key(&id));
        }
        let time_ms = asked_ms.saturating_sub(age_ms);
        let incoming = IncomingPoint { name: name.clone(), time_ms, base: base_name, layout, cursor: None };
        self.record(|it| (it.is_dirty, it.incoming) = (true, Some(incoming.clone()))).await?;
        Ok(incoming)
    }

    /// Drops the volumes from an interrupted transfer that the primary has deleted since it began.
    async fn resume_transfer(&mut self, mut incoming: IncomingPoint) -> Result<IncomingPoint, Reason> {
        let request = Request::Layout { id: self.own.id, point: incoming.name.clone(), base: None };
        let Response::Layout { layout, .. } = self.service.remotes.call(&self.own.remote, request).await?
        else {
            return Err(invalid_response());
        };
        incoming.retain_volumes(|volume| layout.volumes.iter().any(|it| it.key == volume.key));
        if incoming.layout.volumes.is_empty() {
            return Err(invalid_response());
        }
        self.record(|progress| progress.incoming = Some(incoming.clone())).await?;
        Ok(incoming)
    }

    /// Checks that this side will encrypt the data that it receives.
    fn check_encryption(&self) -> Result<(), Reason> {
        let state = self.service.control.state();
        if state.catalog().groups().get(self.group).is_some_and(|group| !group.is_encrypted()) {
            let cause = "the primary is encrypted, but its replica is not; mirror it to a new group";
            return Err(Reason::new(ApiErrorKind::Conflict, cause));
        }
        crate::service::require_master_key(&state)
    }

    fn volumes(&self) -> Vec<Volume> {
        self.service.control.state().catalog().visible_volumes_of(self.group).cloned().collect()
    }

    /// Logs an event if the new group survives fewer than the `tolerated_failures` of its primary.
    async fn warn_of_low_redundancy(&self, tolerated_failures: u8) {
        let control = &self.service.control;
        let own = control.state().catalog().groups().get(self.group).and_then(ashlar_api::RedundancyView::of);
        if let Some(own) = own.filter(|own| own.tolerated_failures < tolerated_failures) {
            let note =
                format!("Group {} is less redundant than its primary. The group has {own}.", self.group);
            control.log_event(ashlar_state::Severity::Warning, "low_redundancy", note).await;
        }
    }

    /// Returns a name that only the volume `id` can have.
    fn spare_name(&self, prefix: &str, id: VolumeId) -> VolumeName {
        VolumeName::parse(&format!("{}/{prefix}-{}", self.group, id.0.simple())).expect("it is a valid name")
    }

    /// Gives each volume of `incoming` its size, and the contents to which its changes apply.
    async fn prepare_volumes(&self, incoming: &IncomingPoint) -> Result<(), Reason> {
        let layout = &incoming.layout;
        let existing = self.volumes();
        for wanted in &layout.volumes {
            let id = self.own.volume_id(wanted.key);
            let size_bytes = wanted.size_bytes;
            let Some(volume) = existing.iter().find(|volume| volume.id == id) else {
                let state = self.service.control.state();
                let name = wanted.name_in(self.group);
                let name = if state.catalog().volume(&name).is_some() {
                    self.spare_name("incoming", id)
                } else {
                    name
                };
                let is_first = !state.catalog().groups().contains_key(self.group);
                let new = NewVolume {
                    size_bytes: Some(size_bytes),
                    block_size_bytes: Some(wanted.block_size_bytes),
                    read_only: wanted.read_only,
                    compression: is_first.then_some(layout.compression),
                    lanes: is_first.then_some(layout.lanes),
                    encrypt: layout.encrypted,
                    ..NewVolume::thin(id, name)
                };
                self.submit(Action::CreateVolume(new)).await?;
                if is_first {
                    self.warn_of_low_redundancy(layout.tolerated_failures).await;
                }
                continue;
            };
            if volume.size_bytes != size_bytes {
                self.submit(Action::ResizeVolume {
                    volume: volume.name.clone(),
                    size_bytes,
                    allow_shrink: true,
                })
                .await?;
            }
            if !wanted.is_incremental {
                self.clear(id, size_bytes).await?;
            }
        }
        Ok(())
    }

    /// Makes a transfer that has all its data the current point. This needs no remote, so a promotion can do it too.
    async fn finish_transfer(&mut self) -> Result<(), Reason> {
        let complete = self.own.progress.incoming.as_ref().filter(|it| it.is_complete());
        let Some(IncomingPoint { name, time_ms, layout, cursor, .. }) = complete.cloned() else {
            return Ok(());
        };
        let names: Vec<_> =
            layout.volumes.iter().map(|it| (self.own.volume_id(it.key), it.name_in(self.group))).collect();
        let is_wanted = |id| names.iter().any(|(wanted, _)| *wanted == id);
        if self.volumes().iter().any(|it| !is_wanted(it.id) && !self.is_retained(it.id)) {
            // The previous point is about to lose a volume. Until the next one, the volumes themselves are the point.
            self.record(|progress| progress.points.clear()).await?;
        }
        self.delete_volumes_except(&is_wanted).await?;
        for (id, to) in names {
            let state = self.service.control.state();
            let Some(volume) = state.catalog().volumes().get(&id).filter(|volume| volume.name != to) else {
                continue;
            };
            if let Some(holder) = state.catalog().volume(&to) {
                self.submit(Action::RenameVolume {
                    volume: to.clone(),
                    to: self.spare_name("renamed", holder.id),
                })
                .await?;
            }
            self.submit(Action::RenameVolume { volume: volume.name.clone(), to }).await?;
        }
        let snapshot = self.ensure_snapshot(&name).await?;
        self.record(|progress| {
            progress.points = vec![RecoveryPoint::new(&snapshot, time_ms)];
            (progress.is_confirmed, progress.is_dirty, progress.incoming) = (true, false, None);
            progress.last_transfer_bytes = cursor.unwrap_or_default().received_bytes;
            progress.received_bytes = progress.received_bytes.saturating_add(progress.last_transfer_bytes);
        })
        .await
    }

    /// Returns true if the volume `id` is protected, or if a snapshot has discarded writes of it, or is being read by a
    /// test failover or a host.
    fn is_retained(&self, id: VolumeId) -> bool {
        let state = self.service.control.state();
        let pin = state.mirrors().all().get(self.group).and_then(|it| it.pin.as_ref());
        let pinned =
            pin.filter(|(_, until_ms)| self.service.runtime.now_ms() < *until_ms).map(|(name, _)| name);
        let mut snapshots =
            state.catalog().groups().get(self.group).into_iter().flat_map(|group| group.snapshots_of(id));
        let mut attached = state.attached_snapshots(self.group).filter_map(|(_, it)| it.origin);
        snapshots.any(|it| it.name.as_str().starts_with(DISCARDED_PREFIX) || pinned == Some(&it.name))
            || attached.any(|origin| origin.volume == id)
            || state.catalog().volumes().get(&id).is_some_and(|volume| state.is_protected(volume))
    }

    /// Deletes the volumes that are not wanted. One that [is retained](Self::is_retained) is renamed instead.
    async fn delete_volumes_except(&self, is_wanted: &dyn Fn(VolumeId) -> bool) -> Result<(), Reason> {
        for Volume { id, name: volume, .. } in self.volumes().into_iter().filter(|it| !is_wanted(it.id)) {
            let to = self.spare_name("deleted", id);
            if !self.is_retained(id) {
                self.submit(Action::DeleteVolume { volume }).await?;
            } else if volume != to {
                self.submit(Action::RenameVolume { volume, to }).await?;
            }
        }
        Ok(())
    }

    /// Abandons the transfer in progress, and restores the volumes of the current point.
    async fn restore_point(&mut self) -> Result<(), Reason> {
        // Recorded first, because the cursor is no longer true once the restore has begun.
        self.record(|progress| progress.incoming = None).await?;
        if let Some(point) = self.own.progress.points.first().filter(|_| self.own.progress.is_dirty) {
            self.service.control.prepare_restore(self.group_id()?, point.snapshot).await?;
            self.submit(Action::RestoreSnapshot {
                snapshot: self.snapshot_name(&point.name),
                volume: None,
                force: false,
            })
            .await?;
        }
        Ok(())
    }

    /// Makes the group equal to its last complete point. Without one, deletes its volumes.
    async fn roll_back(&mut self) -> Result<(), Reason> {
        self.finish_transfer().await?;
        if self.own.progress.is_dirty && !self.service.has_bug(PlantedBug::PromoteWithoutRollback) {
            self.restore_point().await?;
            self.delete_unused_snapshots().await?;
            let state = self.service.control.state();
            let point = self
                .own
                .progress
                .points
                .first()
                .and_then(|it| state.catalog().snapshot_of_point(self.group, it));
            self.delete_volumes_except(&|id| point.is_some_and(|point| point.volumes.contains_key(&id)))
                .await?;
        }
        self.record(|progress| progress.is_dirty = false).await
    }

    pub(super) async fn promote(&mut self) -> Result<(), Reason> {
        self.roll_back().await?;
        self.assume(MirrorRole::Primary, self.own.progress.clone()).await
    }

    /// Prepares a paused side for its removal, and returns its revision.
    pub async fn abandon(&mut self) -> Result<u64, Reason> {
        if self.own.role.is_receiver() {
            self.claim().await?;
            self.roll_back().await?;
        }
        Ok(self.own.revision)
    }
}
