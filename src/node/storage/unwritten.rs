//! Lanes that the control state records as never written. They take no space until their first write: see
//! `dataplane/engine/src/groups/unwritten.rs`.

use std::collections::BTreeSet;
use std::rc::Rc;

use ashlar_control::service::ControlHandle;
use ashlar_engine::ids::{Epoch, LaneKey};
use ashlar_engine::lane_set::UnwrittenLane;
use ashlar_env::units::VolumeId;
use ashlar_state::{Reason, State};

use super::NodeStorage;
use super::home::{Home, engine_compression, reason};
use super::lanes::Lane;

impl NodeStorage {
    /// Opens the never-written lanes of `state`, except those in `open_before`, which were open before the caller
    /// began to recover lanes. `all_there`: no device is missing.
    pub(super) async fn start_unwritten(
        &self,
        state: &State,
        open_before: &BTreeSet<LaneKey>,
        all_there: bool,
    ) {
        // A first write may have been committed since `state` was read. Other changes wait for the caller.
        let newest = self.control.get().map(ControlHandle::state);
        let state = newest.as_deref().unwrap_or(state);
        for (name, group) in state.groups() {
            for &number in &group.unwritten_lanes {
                let lane = Lane::new(LaneKey(group.id.0), number.into(), group.policy.lanes.into());
                if open_before.contains(&lane.group) {
                    continue;
                }
                let volumes = state.volumes_of(name).filter(|volume| volume.backing.is_log());
                let unwritten = UnwrittenLane {
                    replicas: group.policy.replicas.into(),
                    compression: engine_compression(group.policy.compression),
                    volumes: volumes.map(|it| (VolumeId(it.id.0), lane.share_of(it.size_bytes))).collect(),
                };
                let opened = self.open_unwritten(lane.group, unwritten, all_there).await;
                let mut open_errors = self.open_errors.lock().expect("no panic while held");
                // Recovery fails on what an interrupted first write has left.
                open_errors.remove(&lane.group);
                if let Err(why) = opened {
                    tracing::error!(group = %name, lane = number, "cannot open group: {why}");
                    open_errors.insert(lane.group, why);
                }
            }
        }
    }

    async fn open_unwritten(&self, id: LaneKey, group: UnwrittenLane, all_there: bool) -> Result<(), String> {
        // A control state from a backup does not know of later first writes. Creating a lane fences it on every
        // device, so any one device can tell that a missing one holds nothing of it.
        let is_unfenced = move |home: Rc<Home>| async move {
            let stores = home.groups.pool().stores();
            !stores.is_empty() && stores.iter().all(|store| store.fence_of(id) == Epoch(0))
        };
        let sees_all =
            all_there || self.seats.run_surely(is_unfenced).await.map_err(|reason| reason.cause)?;
        let open = move |home: Rc<Home>| async move {
            if !sees_all && home.groups.lane(id).is_none() {
                return Err("a missing device may hold its data; nothing was changed".to_owned());
            }
            home.groups.open_unwritten(id, group).await.map_err(|error| error.to_string())
        };
        self.seats.run_in(id, open).await.map_err(|reason| reason.cause)?
    }

    /// Returns true if a lane of the volume group is open and on no device.
    pub(super) async fn has_unwritten_lane(&self, group: LaneKey) -> bool {
        let is_unwritten = |home: Rc<Home>, lane: Lane| async move {
            home.groups.is_open(lane.group) && home.groups.lane(lane.group).is_none()
        };
        self.seats.run_in_lanes(group, is_unwritten).await.is_ok_and(|lanes| lanes.contains(&true))
    }

    /// Materializes all lanes of a volume group that were never written.
    pub(super) async fn materialize(&self, group: LaneKey) -> Result<(), Reason> {
        let materialize = |home: Rc<Home>, lane: Lane| async move {
            home.groups.materialize(lane.group).await.map_err(|error| reason(&error))
        };
        self.seats.run_in_lanes(group, materialize).await?.into_iter().collect()
    }
}
