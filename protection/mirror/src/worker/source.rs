//! The work of a side that may have data of its own: a primary, and one that is stepping down.

use std::collections::BTreeMap;

use ashlar_control::service::DiffQuery;
use ashlar_state::{
    ApiErrorKind, MirrorProgress, MirrorRole, Name, RECOVERY_POINTS_MAX, Reason, RecoveryPoint, Severity,
    State,
};

use super::{DISCARDED_PREFIX, Worker, common_point};
use crate::service::{MirrorService, PlantedBug};
use crate::wire::{Side, point_name, point_suffix};

impl Worker<'_> {
    /// Takes a recovery point when one is due, and releases those that the other side has superseded.
    pub(super) async fn publish(&mut self) -> Result<(), Reason> {
        let state = self.service.control.state();
        if self
            .own
            .progress
            .points
            .iter()
            .any(|it| state.catalog().snapshot_of_point(self.group, it).is_none())
        {
            // The snapshot was deleted with its last volume. A new epoch drops its point.
            self.claim().await?;
        }
        let Some(other) = self.recent_side() else { return Ok(()) };
        if let Some(common) = self.own.progress.points.iter().rposition(|it| other.points.contains(&it.name))
        {
            self.record(|progress| {
                progress.points.drain(..common);
                progress.is_confirmed = true;
                progress.is_sync_pending &= progress.is_due || progress.points.len() > 1;
            })
            .await?;
        }
        if other.role != MirrorRole::Replica {
            let state = self.service.control.state();
            let base = common_point(&self.own, &other);
            if !self.own.progress.has_diverged
                && self.service.has_changed(&state, self.group, base, None).await?
            {
                self.report_divergence(&other).await?;
            }
            // A comparison reads the maps, so it is not repeated at every tick.
            self.service.runtime.sleep(super::TICK * 4).await;
            return Ok(());
        }
        self.record(|progress| progress.has_diverged = false).await?;
        let progress = &self.own.progress;
        // A point that is still in transit delays the next, so that a slow link does not accumulate snapshots.
        let is_due = progress.points.last().is_none_or(|last| {
            other.points.contains(&last.name)
                && last.time_ms.abs_diff(self.service.runtime.now_ms()) >= self.own.interval_ms
        });
        if is_due || progress.is_due {
            self.take_point().await?;
        }
        Ok(())
    }

    async fn take_point(&mut self) -> Result<(), Reason> {
        self.delete_unused_snapshots().await?;
        let name = point_name(self.service.new_uuid());
        let time_ms = self.service.runtime.now_ms();
        let snapshot = self.ensure_snapshot(&name).await?;
        let is_final = self.own.role != MirrorRole::Primary;
        self.record(|progress| {
            // The oldest points are the likeliest to be the base, or to be in transit.
            progress.points.truncate(RECOVERY_POINTS_MAX - 1);
            progress.points.push(RecoveryPoint::new(&snapshot, time_ms));
            (progress.is_due, progress.is_final) = (false, is_final);
        })
        .await
    }

    async fn report_divergence(&mut self, other: &Side) -> Result<(), Reason> {
        self.record(|progress| progress.has_diverged = true).await?;
        if other.role == MirrorRole::Primary {
            let text = "this side has writes that the other side lacks, although that is a primary";
            self.log(Severity::Error, "mirror_diverged", text).await;
        }
        Ok(())
    }

    /// Returns true if `other` has the role that this side is leaving.
    fn is_successor(&self, other: &Side) -> bool {
        let has_final_point =
            self.own.progress.points.last().is_some_and(|it| other.points.contains(&it.name));
        match other.role {
            MirrorRole::Primary => true,
            // The other side may already be handing the role back.
            MirrorRole::HandingOver => has_final_point || self.own.role == MirrorRole::Demoting,
            _ => false,
        }
    }

    /// Takes the final point, and becomes a replica once that loses nothing, or nothing that is not discarded.
    pub(super) async fn step_down(&mut self) -> Result<(), Reason> {
        if !self.service.control.state().catalog().groups().contains_key(self.group) {
            // A suspended replica that had received nothing.
            return self.assume(MirrorRole::Replica, MirrorProgress::default()).await;
        }
        if !self.own.progress.is_final {
            self.take_point().await?;
        }
        if self.own.progress.has_diverged || !self.recent_side().is_some_and(|it| self.is_successor(&it)) {
            return Ok(());
        }
        let other = self.service.remotes.current_side(&self.own).await?.filter(|it| self.is_successor(it));
        let (Some(other), Some(last)) = (other, self.own.progress.points.last().cloned()) else {
            return Ok(());
        };
        let state = self.service.control.state();
        let mut base = common_point(&self.own, &other).cloned();
        let has_changed =
            match self.service.has_changed(&state, self.group, base.as_ref(), Some(last.snapshot)).await {
                // A state that was rolled back may list a snapshot that the engine has deleted.
                Err(reason) if self.own.may_discard && reason.kind != ApiErrorKind::Unavailable => {
                    base = None;
                    true
                }
                result => result?,
            };
        if has_changed {
            if !self.own.may_discard {
                return self.report_divergence(&other).await;
            }
            let name = format!("{DISCARDED_PREFIX}{}", point_suffix(&last.name).unwrap_or_default());
            self.ensure_snapshot(&Name::parse(&name).expect("it is a valid name")).await?;
            let text = format!("the discarded writes are retained in snapshot {}@{name}", self.group);
            self.log(Severity::Warning, "mirror_discarded", &text).await;
        }
        let progress = MirrorProgress {
            is_confirmed: base.is_some(),
            // Without a common point, this side has nothing that is known to be consistent until it has been copied.
            points: Vec::from_iter(base),
            is_dirty: has_changed,
            ..self.own.progress.clone()
        };
        self.assume(MirrorRole::Replica, progress).await
    }
}

impl MirrorService {
    /// Returns true if `group` may differ from `base`: in snapshot `to`, or else at present.
    pub(crate) async fn has_changed(
        &self,
        state: &State,
        group: &Name,
        base: Option<&RecoveryPoint>,
        to: Option<u64>,
    ) -> Result<bool, Reason> {
        let volumes: BTreeMap<_, _> =
            state.catalog().visible_volumes_of(group).map(|it| (it.id, it.size_bytes)).collect();
        if volumes.is_empty() || self.has_bug(PlantedBug::IgnoreSplitBrain) {
            return Ok(false);
        }
        // A deleted volume also leaves the snapshot, so a comparison of the volumes would miss it.
        let base = base.and_then(|point| {
            state.catalog().snapshot_of_point(group, point).filter(|it| point.has_all_volumes(it))
        });
        let Some(from) = base.filter(|base| base.volumes == volumes).map(|base| base.id) else {
            return Ok(true);
        };
        let group = state.catalog().groups()[group].id;
        for volume in volumes.into_keys().filter(|_| to != Some(from)) {
            let mut next = Some(0);
            while let Some(offset_bytes) = next {
                let page = match to {
                    Some(to) => {
                        self.control.snapshot_changes(group, volume, Some(from), to, offset_bytes, 1).await?
                    }
                    None => {
                        self.control
                            .diff(DiffQuery { group, volume, from, to, offset_bytes, extents_max: 1 })
                            .await?
                    }
                };
                if !page.extents.is_empty() {
                    return Ok(true);
                }
                next = page.next_offset_bytes;
            }
        }
        Ok(false)
    }
}
