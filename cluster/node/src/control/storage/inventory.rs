//! Whether the pool lists every chunk of the node.

use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_control::service::ControlHandle;
use ashlar_engine::ids::{ChunkId, Epoch, LaneKey};
use ashlar_engine::lane_set::lane_of;
use ashlar_engine::log::Inventory;
use ashlar_state::{Group, GroupId, State};

use super::dispatch::Dispatcher;
use super::placement::GroupLane;
use crate::data::engine::SharedInventory;
use crate::ownership;

/// Returns a predicate for the chunks of a lane that belong to no store of this node.
pub(super) fn unassigned(state: &State, key: LaneKey) -> impl Fn(ChunkId) -> bool + use<> {
    let group = state.catalog().group_of_lane(GroupId(key.0));
    let node = state.local_node();
    let [stores, shards] = group.map_or([0, 0], |(_, it)| it.layouts().map(|layout| layout.stores_on(node)));
    move |id| {
        let lacks = |mask: u64| mask.checked_shr(id.store_number.into()).is_none_or(|rest| rest & 1 == 0);
        (id.lane == lane_of(key) && lacks(stores)) || (id.lane == lane_of(key).shards() && lacks(shards))
    }
}

/// Tells the pool, and through it the owners of its lanes, how complete its listings are.
pub(super) struct PoolInventory {
    dispatcher: Rc<Dispatcher>,
    control: ControlHandle,
    published: SharedInventory,
}

impl PoolInventory {
    pub fn new(dispatcher: Rc<Dispatcher>, control: ControlHandle, published: SharedInventory) -> Self {
        Self { dispatcher, control, published }
    }

    /// Returns true if no device is missing.
    pub fn has_all_devices(&self) -> bool {
        self.published.get() != Inventory::Partial
    }

    /// Records that the pool no longer lists every chunk. Must precede the removal of a device that has data.
    pub fn invalidate(&self) {
        self.published.set(Inventory::Partial);
    }

    /// Compares the pool with the devices of `state`, after devices have joined it or were abandoned.
    pub async fn update(&self, state: &State) {
        self.published.set(self.take(state).await);
    }

    /// Checks that this node may open `group`. That takes no commit, so a refused group can be retried cheaply.
    ///
    /// # Errors
    /// The cause, for the operator.
    pub fn check_may_open(&self, group: &Group) -> Result<(), String> {
        let state = self.control.state();
        if let Some(cause) = state.explain_divergence(group) {
            return Err(cause);
        }
        let is_written = group.unwritten_lanes.len() < group.policy.lanes.into();
        if is_written && group.replica_nodes().eq([state.local_node()]) && !self.has_all_devices() {
            return Err("it has 1 replica, and a device is missing; no data was changed".to_owned());
        }
        Ok(())
    }

    /// Checks that the lanes which the control state records as unwritten in `group` are not on a missing device. An older
    /// state does not know of later first writes. Creating a lane fences it on every device, so any one device
    /// can prove that there was none, or only attempts under epochs that this state has issued.
    ///
    /// # Errors
    /// The cause, for the operator.
    pub async fn check_unwritten(&self, group: &Group) -> Result<(), String> {
        if self.has_all_devices() || !group.is_only_on(group.owner) || group.unwritten_lanes.is_empty() {
            return Ok(());
        }
        // A recovered state skips epochs. A backup that was taken during the first write knows its epoch too, and only
        // a second replica then shows the data.
        let trusts_epochs = !group.is_unconfirmed && group.policy.replicas > 1;
        let state = self.control.state();
        let known_fence = |index: &u8| {
            let key = GroupLane::new(group.id, (*index).into(), group.policy.lanes.into()).key;
            let issued = state.lanes().writer(GroupId(key.0), lane_of(key).index).epoch;
            (key, Epoch(if trusts_epochs { issued } else { 0 }))
        };
        let known: Vec<_> = group.unwritten_lanes.iter().map(known_fence).collect();
        let knows_all_attempts = self.dispatcher.on_pool(async move |pool| {
            !pool.devices().is_empty()
                && known.iter().all(|(key, known)| pool.chunks().fence_of(*key) <= *known)
        });
        if knows_all_attempts.await? { Ok(()) } else { Err("a missing device may hold its data".into()) }
    }

    async fn take(&self, state: &State) -> Inventory {
        let lost_slots = self.dispatcher.on_pool(async |pool| {
            pool.devices()
                .iter()
                .map(|store| (store.device(), store.status().lost_slots))
                .collect::<BTreeMap<_, _>>()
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
}
