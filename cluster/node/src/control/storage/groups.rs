//! The availability of the groups that never leave this node: recovering their lanes, taking them offline, and
//! reopening them. The `shared` module does that for the others.
//!
//! The control state decides what exists. Recovery deletes the lanes, volumes and snapshots that it does not
//! list, which are left by actions that were prepared but not committed. It deletes nothing if the control
//! state is rolled back.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_control::service::ControlHandle;
use ashlar_engine::ids::{Epoch, LaneKey};
use ashlar_engine::lane::LaneError;
use ashlar_engine::lane_set::UnwrittenLane;
use ashlar_engine::log::Inventory;
use ashlar_env::units::VolumeId;
use ashlar_state::{Group, GroupId, Name, Policy, Reason, State};

use super::devices::MissingDevices;
use super::dispatch::Dispatcher;
use super::error::first_error;
use super::multi_lane;
use super::placement::GroupLane;
use super::rollback::RollbackDetector;
use crate::data::Stopped;
use crate::data::engine::{SharedInventory, code_of, compression_of};
use crate::ownership;
use crate::ownership::lane_keys;
use crate::platform::Platform;
use crate::settings::Planted;

const OFFLINE_CAUSE: &str = "it is offline until its devices are available";

/// Opens and closes the node's groups, and tracks those that are unavailable.
pub(super) struct Groups<P: Platform> {
    dispatcher: Rc<Dispatcher<P>>,
    rollback: Rc<RollbackDetector<P>>,
    control: ControlHandle,
    missing_devices: MissingDevices,
    inventory: SharedInventory,
    planted: Planted,
    /// Groups that were closed because they cannot be served for now. Their hosts wait for the path.
    offline: RefCell<BTreeSet<GroupId>>,
    /// Why the last attempt to open a lane failed.
    open_errors: RefCell<BTreeMap<LaneKey, String>>,
}

impl<P: Platform> Groups<P> {
    pub fn new(
        dispatcher: Rc<Dispatcher<P>>,
        rollback: Rc<RollbackDetector<P>>,
        control: ControlHandle,
        missing_devices: MissingDevices,
        inventory: SharedInventory,
        planted: Planted,
    ) -> Self {
        let (offline, open_errors) = Default::default();
        Self { dispatcher, rollback, control, missing_devices, inventory, planted, offline, open_errors }
    }

    pub fn offline(&self) -> BTreeSet<GroupId> {
        self.offline.borrow().clone()
    }

    pub fn is_offline(&self, group: GroupId) -> bool {
        self.offline.borrow().contains(&group)
    }

    /// Returns the cause for each group that is offline or could not be opened, among `only` or among all.
    pub fn outages(&self, only: Option<&BTreeSet<GroupId>>) -> BTreeMap<GroupId, String> {
        let (offline, open_errors) = (self.offline.borrow(), self.open_errors.borrow());
        let placement = self.dispatcher.placement();
        let all = || offline.iter().copied().chain(open_errors.keys().map(|key| placement.lane(*key).group));
        let outage = |group: GroupId| {
            let open_error = placement.lanes(group).iter().rev().find_map(|lane| open_errors.get(&lane.key));
            let cause = open_error.map(String::as_str).or(offline.contains(&group).then_some(OFFLINE_CAUSE));
            Some((group, cause?.to_owned()))
        };
        match only {
            Some(only) => only.iter().copied().filter_map(outage).collect(),
            None => all().filter_map(outage).collect(),
        }
    }

    /// Returns the lanes that are open on any reactor, except shared ones.
    pub async fn open_lanes(&self) -> Result<BTreeSet<LaneKey>, Stopped> {
        let open = self.dispatcher.on_all(async |engine| {
            let mut open = engine.lanes().open_lanes();
            open.retain(|key| !engine.lanes().is_shared(*key));
            open
        });
        Ok(open.await?.into_iter().flatten().collect())
    }

    /// Records that the pool no longer lists every chunk. Must precede the removal of a device that has data.
    pub fn invalidate_inventory(&self) {
        self.inventory.set(Inventory::Partial);
    }

    /// Updates the inventory after a missing device was abandoned, which the owners of shared groups wait for.
    pub async fn update_inventory(&self) {
        if !self.rollback.is_rolled_back() {
            self.inventory.set(self.take_inventory(&self.control.state()).await);
        }
    }

    /// Closes a group without a checkpoint, and marks it offline. A shared group reopens by itself instead.
    pub async fn take_offline(&self, group: GroupId) {
        let closed =
            self.dispatcher.on_group(group, async |engine, lane| engine.lanes().take_offline(lane.key).await);
        let _ = closed.await;
        if !self.is_shared(group) {
            self.offline.borrow_mut().insert(group);
        }
    }

    /// Returns true if the control state is older than the data on the devices.
    pub fn is_rolled_back(&self) -> bool {
        self.rollback.is_rolled_back()
    }

    /// Looks for data of a lost part of the log in a group whose lanes were just opened.
    pub async fn audit(&self, group: GroupId) {
        self.rollback.audit_group(group).await;
    }

    /// Returns true if `group` exists and is shared.
    pub fn is_shared(&self, group: GroupId) -> bool {
        self.control.state().group_by_id(group).is_some_and(|(_, group)| group.is_shared())
    }

    /// Takes the groups offline that have data only on devices outside the pool. Hosts of an offline group
    /// wait, whereas an open one would fail their reads. Returns the lanes with such data.
    pub async fn close_unreachable(&self) -> Result<Vec<LaneKey>, Stopped> {
        let lanes = self.dispatcher.on_all(async |engine| engine.lanes().with_unreachable_data().await);
        let lanes = lanes.await?.concat();
        for key in &lanes {
            let group = self.dispatcher.placement().lane(*key).group;
            self.take_offline(group).await;
        }
        Ok(lanes)
    }

    /// Reopens the groups of `state` that are closed or reject writes, as far as their devices allow.
    pub async fn reopen(&self, state: &State) -> Result<(), Reason> {
        // A failed lane that is still readable stays open if its recovery would fail. Recovery of an
        // unreplicated lane writes to all its devices, and needs all others to find the newest checkpoint.
        let is_device_missing = !self.missing_devices.is_empty();
        let on_failed = self.dispatcher.on_pool(async |pool| pool.lanes_on_failed_devices()).await?;
        let unreplicated = ownership::groups(state).filter(|(_, group)| group.policy.replicas == 1);
        let keep_open: BTreeSet<_> = unreplicated
            .flat_map(|(_, group)| lane_keys(group))
            .filter(|key| is_device_missing || on_failed.contains(key))
            .collect();
        let closed = self.dispatcher.on_all(async move |engine| {
            let (lanes, mut keep_open) = (engine.lanes(), keep_open);
            keep_open.extend(lanes.open_lanes().into_iter().filter(|key| lanes.is_shared(*key)));
            lanes.take_failed_offline(&keep_open).await
        });
        for key in closed.await?.concat() {
            self.offline.borrow_mut().insert(self.dispatcher.placement().lane(key).group);
        }
        self.recover(state).await;
        self.dispatcher.on_all(async |engine| engine.served().rebind()).await?;
        let open = self.open_lanes().await?;
        let placement = self.dispatcher.placement();
        let is_open = |group: GroupId| placement.lanes(group).iter().all(|lane| open.contains(&lane.key));
        self.offline.borrow_mut().retain(|group| !is_open(*group));
        Ok(())
    }

    /// Opens the lanes of `state` that are not open yet, and reconciles their groups with `state`.
    pub async fn recover(&self, state: &State) {
        for (_, group) in ownership::log_groups(state) {
            self.dispatcher.set_lane_count(group.id, group.policy.lanes);
        }
        self.open_errors.borrow_mut().clear();
        let Some(inventory) = self.publish_inventory(state).await else { return };
        let has_all_devices = inventory != Inventory::Partial;
        let Ok(stored) = self.dispatcher.on_pool(async |pool| pool.stored_lanes()).await else { return };
        let Ok(already_open) = self.open_lanes().await else { return };
        self.recover_stored(state, &stored - &already_open, has_all_devices).await;
        self.open_unwritten(&already_open, has_all_devices).await;
        for (name, group) in ownership::groups(state) {
            if lane_keys(group).all(|key| already_open.contains(&key)) {
                continue;
            }
            self.finish_restore(group.id).await;
            self.audit(group.id).await;
            if !self.rollback.is_rolled_back() {
                self.delete_orphans(state, name, group).await;
            }
            self.set_policy(group.id, group.policy).await;
        }
        self.dispatcher.publish_lane_counts().await;
    }

    /// Publishes whether the pool lists every chunk, which also lets other nodes use it. While devices are
    /// missing, the engine opens only the lanes that it can prove complete. Returns `None` if `state` is so old
    /// that it does not list all devices.
    pub async fn publish_inventory(&self, state: &State) -> Option<Inventory> {
        let inventory = self.take_inventory(state).await;
        let inventory = self.rollback.detect().await.then_some(inventory);
        self.inventory.set(inventory.unwrap_or(Inventory::Partial));
        inventory
    }

    /// Returns whether the pool lists every chunk on the devices of `state`.
    async fn take_inventory(&self, state: &State) -> Inventory {
        let lost_slots = self.dispatcher.on_pool(async |pool| {
            pool.stores().iter().map(|store| (store.device(), store.lost().len())).collect::<BTreeMap<_, _>>()
        });
        let Ok(lost_slots) = lost_slots.await else { return Inventory::Partial };
        if ownership::devices(state).any(|device| device.is_open() && !lost_slots.contains_key(&device.id)) {
            Inventory::Partial
        } else if lost_slots.values().any(|slots| *slots > 0) {
            Inventory::UnidentifiedSlots
        } else {
            Inventory::Complete
        }
    }

    /// Recovers the `stored` lanes that belong to the node's groups, and deletes those of deleted groups.
    async fn recover_stored(&self, state: &State, mut stored: BTreeSet<LaneKey>, has_all_devices: bool) {
        let is_rolled_back = self.rollback.is_rolled_back();
        // The replicas that a rolled-back state lists may have been superseded by those on a missing device.
        if is_rolled_back && !has_all_devices {
            return;
        }
        // ANA group ids approximate the order of creation, which reproduces the previous lane placement.
        let mut groups: Vec<_> = ownership::log_groups(state).map(|(_, group)| group).collect();
        groups.sort_by_key(|group| (group.ana_group_id, group.id));
        let mut out_of_space = Vec::new();
        for group in groups {
            for key in lane_keys(group).filter(|key| stored.contains(key)) {
                if self.recover_lane(key, group.policy.replicas).await == Err(LaneError::Full) {
                    out_of_space.push((key, group.policy.replicas));
                }
            }
        }
        if has_all_devices && (!is_rolled_back || self.planted.delete_on_lagging_state()) {
            for key in state.log_groups().chain(state.stored_groups()).flat_map(|(_, group)| lane_keys(group))
            {
                stored.remove(&key);
            }
            self.rollback.audit_pool(&stored).await;
            if !self.rollback.is_rolled_back() || self.planted.delete_on_lagging_state() {
                self.discard_unknown(stored).await;
            }
        }
        if !out_of_space.is_empty() {
            let _ = self.dispatcher.reclaim_space().await;
        }
        for (key, replicas) in out_of_space {
            let _ = self.recover_lane(key, replicas).await;
        }
    }

    /// Recovers a lane, and logs and records the outcome.
    async fn recover_lane(&self, key: LaneKey, replicas: u8) -> Result<(), LaneError> {
        let reactor = self.dispatcher.place(key);
        let open = self.dispatcher.on_engine(reactor, async move |engine| {
            engine.lanes().open_replicated(key, replicas.into()).await
        });
        match open.await {
            Ok(Ok(recovery)) => {
                self.open_errors.borrow_mut().remove(&key);
                let (reactor, replayed) = (reactor.0, recovery.replayed);
                tracing::info!(group = ?key, reactor, replayed, "recovered group");
            }
            Ok(Err(error)) => {
                tracing::error!(group = ?key, "cannot open group: {error}");
                self.open_errors.borrow_mut().insert(key, error.to_string());
                return Err(error);
            }
            Err(stopped) => tracing::error!(group = ?key, "cannot open group: {stopped}"),
        }
        Ok(())
    }

    /// Deletes the `stored` lanes, except those of shared groups, which only a tombstone deletes.
    async fn discard_unknown(&self, stored: BTreeSet<LaneKey>) {
        // A shared group is committed before its first chunk is created, but this node's state may lag.
        let is_current =
            async || self.planted.delete_on_lagging_state() || self.control.read_barrier().await.is_ok();
        if stored.is_empty() || !is_current().await {
            return;
        }
        let state = self.control.state();
        for key in stored {
            let is_shared = state.group_of_lane(GroupId(key.0)).is_some_and(|(_, group)| group.is_shared());
            if !is_shared || self.planted.delete_on_lagging_state() {
                self.discard_lane(key).await;
            }
        }
    }

    async fn discard_lane(&self, key: LaneKey) {
        let reactor = self.dispatcher.device_reactor();
        let discarded =
            self.dispatcher.on_engine(reactor, async move |engine| engine.lanes().discard(key).await);
        if let Ok(Err(error)) = discarded.await {
            tracing::error!(group = ?key, "cannot delete the remaining data of a deleted group: {error}");
        }
    }

    /// Opens the lanes that the control state records as never written, except those in `already_open`. They
    /// take no space until their first write.
    async fn open_unwritten(&self, already_open: &BTreeSet<LaneKey>, has_all_devices: bool) {
        // A first write may have been committed since the caller read its state. Other changes wait for it.
        let state = self.control.state();
        for (name, group) in ownership::groups(&state) {
            for &index in &group.unwritten_lanes {
                let lane = GroupLane::new(group.id, index.into(), group.policy.lanes.into());
                if already_open.contains(&lane.key) {
                    continue;
                }
                let volumes = state.volumes_of(name).filter(|volume| volume.backing.is_log());
                let spec = UnwrittenLane {
                    replicas: group.policy.replicas.into(),
                    compression: compression_of(group.policy.compression),
                    volumes: volumes.map(|it| (VolumeId(it.id.0), lane.part_bytes(it.size_bytes))).collect(),
                };
                match self.open_unwritten_lane(lane.key, spec, has_all_devices).await {
                    // Recovery may have failed on the remains of an interrupted first write.
                    Ok(()) => drop(self.open_errors.borrow_mut().remove(&lane.key)),
                    Err(cause) => {
                        tracing::error!(group = %name, lane = index, "cannot open group: {cause}");
                        self.open_errors.borrow_mut().insert(lane.key, cause);
                    }
                }
            }
        }
    }

    async fn open_unwritten_lane(
        &self,
        key: LaneKey,
        spec: UnwrittenLane,
        has_all_devices: bool,
    ) -> Result<(), String> {
        // A control state from a backup does not know of later first writes. Creating a lane fences it on
        // every device, so any one device can prove that a missing one holds nothing of it.
        let is_unfenced = self.dispatcher.on_pool(async move |pool| {
            let stores = pool.stores();
            !stores.is_empty() && stores.iter().all(|store| store.fence_of(key) == Epoch(0))
        });
        let sees_all_chunks = has_all_devices || is_unfenced.await?;
        let opened = self.dispatcher.on_lane(key, async move |engine| {
            if !sees_all_chunks && engine.lanes().lane(key).is_none() {
                return Err("a missing device may hold its data; nothing was changed".to_owned());
            }
            engine.lanes().open_unwritten(key, spec).await.map_err(|error| error.to_string())
        });
        opened.await?
    }

    /// Completes an interrupted restore of a striped group, and takes the group offline if it cannot.
    async fn finish_restore(&self, group: GroupId) {
        if self.dispatcher.placement().lanes(group).len() == 1 {
            return;
        }
        if let Err(cause) = self.try_finish_restore(group).await {
            tracing::error!(group = ?LaneKey(group.0), "group is offline: {cause}");
            self.take_offline(group).await;
        }
    }

    /// Completes an interrupted restore of a striped group whose lanes were just opened.
    pub async fn try_finish_restore(&self, group: GroupId) -> Result<(), String> {
        let lanes = self.dispatcher.on_group(group, async |engine, lane| {
            (engine.lanes().is_open(lane.key), engine.lanes().lane(lane.key).is_some())
        });
        let (are_open, are_written): (Vec<_>, Vec<_>) = lanes.await?.into_iter().unzip();
        if are_open.contains(&false) {
            return Err("some of its lanes cannot be opened".to_owned());
        }
        if are_written.contains(&false) {
            // A snapshot materializes all lanes, so there is none to restore.
            return Ok(());
        }
        let finished = multi_lane::finish_restore(&self.dispatcher, group).await;
        finished?.map_err(|error| error.to_string())
    }

    /// Deletes the volumes and snapshots of a group that `state` does not list.
    async fn delete_orphans(&self, state: &State, name: &Name, group: &Group) {
        let volumes: BTreeSet<_> = state.volumes_of(name).map(|volume| VolumeId(volume.id.0)).collect();
        let snapshots: BTreeSet<_> = group.snapshots.values().map(|snapshot| snapshot.id).collect();
        let deleted = self.dispatcher.on_group(group.id, async move |engine, GroupLane { key, .. }| {
            let Some(lane) = engine.lanes().lane(key) else { return Ok(()) };
            let report = lane.report();
            for volume in report.volumes.iter().filter(|volume| !volumes.contains(&volume.id)) {
                engine.lanes().delete_volume(key, volume.id).await?;
            }
            for snapshot in &report.snapshots {
                if !snapshot.deleted && !snapshots.contains(&u64::from(snapshot.number)) {
                    lane.retire_snapshot(snapshot.number).await?;
                }
            }
            Ok(())
        });
        if let Some(error) = first_error(deleted.await) {
            tracing::error!(
                group = ?LaneKey(group.id.0),
                "cannot delete orphaned volumes and snapshots: {error}"
            );
        }
    }

    /// Applies `policy` to future writes of a group, and starts the conversion of its existing data.
    pub async fn set_policy(&self, group: GroupId, policy: Policy) {
        let compression = compression_of(policy.compression);
        let results = self.dispatcher.on_group(group, async move |engine, lane| {
            engine.lanes().compress_unwritten(lane.key, compression).await;
            engine.lanes().set_erasure_code(lane.key, code_of(policy));
            match engine.lanes().lane(lane.key) {
                Some(lane) if lane.report().compression != compression => {
                    lane.set_compression(compression).await
                }
                _ => Ok(()),
            }
        });
        if let Some(error) = first_error(results.await) {
            tracing::error!(
                group = ?LaneKey(group.0),
                "cannot set the group policy, will retry at the next startup: {error}"
            );
        }
    }

    /// Updates the lane placement after a volume, and possibly its group, was created or deleted.
    pub async fn update_placement(&self, group: GroupId) {
        // An offline group must reopen on the reactors that serve its volumes.
        if self.dispatcher.reactors().count() == 1 || self.is_offline(group) || self.is_shared(group) {
            return;
        }
        let lanes = self
            .dispatcher
            .on_group(group, async |engine, lane| (lane.key, engine.lanes().is_open(lane.key)));
        for (key, is_open) in lanes.await.unwrap_or_default() {
            if !is_open {
                self.dispatcher.remove_lane(key);
            }
        }
        self.dispatcher.publish_lane_counts().await;
    }
}
