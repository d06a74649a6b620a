//! What is done to a volume group of several lanes as a whole: in all of them, or in none.

use std::rc::Rc;

use ashlar_control::service::{ControlHandle, LogVolume};
use ashlar_engine::chunks::StoreError;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::LaneError;
use ashlar_engine::lane::multi_lane::RestoreError;
use ashlar_env::units::VolumeId as EngineVolume;
use ashlar_state::{GroupId, Reason};

use super::NodeStorage;
use super::home::{Home, reason};
use super::lanes::{self, Lane};

impl NodeStorage {
    /// Ends a restore of several lanes that was interrupted, if all are there. Where it cannot be ended none is served.
    pub(super) async fn finish_restore(&self, group: LaneKey) {
        let lanes = self.seats.lanes(group);
        if lanes.len() == 1 {
            return;
        }
        let open = self.open_groups().await.unwrap_or_default();
        let why = if lanes.iter().any(|lane| !open.contains(&lane.group)) {
            "some of its lanes cannot be opened".to_owned()
        } else if self.has_unwritten_lane(group).await {
            // A snapshot materializes all lanes, so there is none to restore.
            return;
        } else {
            match self.seats.run_in(group, move |home: Rc<Home>| home.finish_restore(lanes)).await {
                Ok(Ok(())) => return,
                Ok(Err(error)) => error.to_string(),
                Err(reason) => reason.cause,
            }
        };
        tracing::error!(?group, "group is offline: {why}");
        self.leave(group).await;
    }

    /// Closes a volume group that cannot be served for now, and says so to hosts.
    pub(super) async fn leave(&self, group: LaneKey) {
        self.shut(group).await;
        self.away.lock().expect("no panic while held").insert(GroupId(group.0));
    }

    /// Closes the groups that have data only on devices outside the pool. Hosts of a closed group wait for
    /// its path, where an open one would fail their reads. Returns the lanes that had to be closed; one on
    /// a busy reactor may still be open.
    pub(super) async fn close_unreachable(&self) -> Result<Vec<LaneKey>, Reason> {
        let unreachable = |home: Rc<Home>| async move { home.groups.with_unreachable_data().await };
        let lanes = self.seats.run_on_all(unreachable).await?.concat();
        for lane in &lanes {
            self.leave(self.seats.lane(*lane).of).await;
        }
        Ok(lanes)
    }

    /// Closes a volume group as it is.
    async fn shut(&self, group: LaneKey) {
        let shut = |home: Rc<Home>, lane: Lane| async move { home.groups.take_offline(lane.group).await };
        let _ = self.seats.run_in_lanes(group, shut).await;
    }

    /// Makes a volume in every lane of its group.
    pub(super) async fn create_in_lanes(&self, new: LogVolume) -> Result<(), Reason> {
        let group = LaneKey(new.group.0);
        if new.is_lazy {
            let devices = self.seats.run(|home| async move { home.groups.pool().writable_devices() }).await?;
            if devices < new.policy.replicas.into() {
                return Err(reason(&StoreError::NoDevice.into()));
            }
        }
        let create = move |home: Rc<Home>, lane: Lane| async move {
            let (group, size_bytes) = (GroupId(lane.group.0), lane.share_of(new.size_bytes));
            home.create_volume(&LogVolume { group, size_bytes, ..new }).await
        };
        let made = self.seats.run_in_lanes(group, create).await?;
        self.whole_or_none(group, EngineVolume(new.volume.0), made).await
    }

    /// Deletes a new volume again where one lane of its group could not make its share.
    pub(super) async fn whole_or_none(
        &self,
        group: LaneKey,
        volume: EngineVolume,
        made: Vec<Result<(), Reason>>,
    ) -> Result<(), Reason> {
        let has: Vec<_> = made.iter().map(Result::is_ok).collect();
        let made: Result<(), Reason> = made.into_iter().collect();
        if made.is_err() && has.contains(&true) {
            let delete = move |home: Rc<Home>, lane: Lane| async move {
                if has[lane.number] { home.groups.delete_volume(lane.group, volume).await } else { Ok(()) }
            };
            if let Some(error) = first_failure(self.seats.run_in_lanes(group, delete).await) {
                tracing::error!(
                    ?group,
                    "cannot delete a partially created volume, will retry at the next startup: {error}"
                );
            }
        }
        made
    }

    /// Restores all lanes of a group, or none. Where that was interrupted they are opened again, and it goes on.
    pub(super) async fn restore_lanes(&self, lanes: Vec<Lane>, snapshot: u64) -> Result<(), Reason> {
        let group = lanes[0].of;
        let restore = move |home: Rc<Home>| home.restore_all(lanes, snapshot);
        let error = match self.seats.run_in(group, restore.clone()).await? {
            Ok(()) => return Ok(()),
            Err(error @ RestoreError::NotStarted(_)) => return Err(lanes::unrestored(&error)),
            Err(error) => error,
        };
        tracing::error!(?group, "{error}");
        self.leave(group).await;
        if let Some(state) = self.control.get().map(ControlHandle::state) {
            self.serve_again(&state).await?;
        }
        if self.away().contains(&GroupId(group.0)) {
            return Err(lanes::unrestored(&error));
        }
        // That it could be opened does not say that it was restored: it may not have begun.
        match self.seats.run_in(group, restore).await? {
            Ok(()) => Ok(()),
            Err(error) => {
                if matches!(error, RestoreError::Incomplete(_)) {
                    self.leave(group).await;
                }
                Err(lanes::unrestored(&error))
            }
        }
    }
}

/// The first failure of something that was done in all lanes of a group; a reactor that does not answer is about to end.
pub(super) fn first_failure(done: Result<Vec<Result<(), LaneError>>, Reason>) -> Option<LaneError> {
    done.ok()?.into_iter().find_map(Result::err)
}
