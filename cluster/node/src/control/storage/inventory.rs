//! Whether the pool lists every chunk of the node, and whether the control state may be trusted with it.

use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_control::service::ControlHandle;
use ashlar_engine::log::Inventory;
use ashlar_state::{GroupId, State};

use super::dispatch::Dispatcher;
use super::rollback::RollbackDetector;
use crate::data::engine::SharedInventory;
use crate::ownership;
use crate::platform::Platform;

/// Tells the engines of all reactors, and through them the other nodes, how complete the pool's listings are.
pub(super) struct PoolInventory<P: Platform> {
    dispatcher: Rc<Dispatcher<P>>,
    rollback: Rc<RollbackDetector<P>>,
    control: ControlHandle,
    published: SharedInventory,
}

impl<P: Platform> PoolInventory<P> {
    pub fn new(
        dispatcher: Rc<Dispatcher<P>>,
        rollback: Rc<RollbackDetector<P>>,
        control: ControlHandle,
        published: SharedInventory,
    ) -> Self {
        Self { dispatcher, rollback, control, published }
    }

    /// Returns the value that the coordinators read.
    pub fn published(&self) -> SharedInventory {
        self.published.clone()
    }

    /// Returns true if no device is missing.
    pub fn has_all_devices(&self) -> bool {
        self.published.get() != Inventory::Partial
    }

    /// Records that the pool no longer lists every chunk. Must precede the removal of a device that has data.
    pub fn invalidate(&self) {
        self.published.set(Inventory::Partial);
    }

    /// Compares the pool with the devices of `state`, after devices have joined it or were abandoned. Once it has them
    /// all, also looks for lanes that only a lost part of the log has listed.
    pub async fn update(&self, state: &State) {
        let inventory = self.take(state).await;
        let lists_all_devices = self.rollback.detect().await;
        let inventory = if lists_all_devices { inventory } else { Inventory::Partial };
        if inventory != Inventory::Partial && !self.rollback.is_rolled_back() {
            let Ok(mut unlisted) = self.dispatcher.on_pool(async |pool| pool.stored_lanes()).await else {
                return;
            };
            let state = self.control.state();
            unlisted.retain(|key| !state.stores_lane(GroupId(key.0)));
            self.rollback.audit_pool(&unlisted).await;
        }
        self.published.set(inventory);
    }

    /// Checks that this node may open groups.
    ///
    /// # Errors
    /// The cause, if the replicas that the control state knows may have been superseded by those on a missing device.
    pub fn check_may_open(&self) -> Result<(), String> {
        if self.rollback.is_rolled_back() && !self.has_all_devices() {
            return Err("the control state is older than the data on the devices, and a device is missing from it or \
                 from the node; no data was changed"
                .to_owned());
        }
        Ok(())
    }

    async fn take(&self, state: &State) -> Inventory {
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
}
