//! Deletion of the replicas and shards that this node no longer stores.
//!
//! A tombstone orders the deletion. It misses the chunks on a missing device, and those that the owner creates
//! before it has closed the group, so a sweep follows. A deposed owner that was paused can create chunks at any later
//! time, so sweeps also repeat.
//!
//! A store can join this node while its group stays open. A sweep therefore lists chunks *before* it asks the control state
//! about them, and deletes only the listed ones. For example, node C lists a chunk, and then reads a state in which C has no
//! store. Owner A adds a store on C a moment later. The chunks that A creates there are not in the list, so they stay.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_engine::chunks::{ChunkStat, StoreError};
use ashlar_engine::ids::{ChunkId, Epoch, LaneKey};
use ashlar_engine::segment::UnseenStore;
use ashlar_env::Clock;
use ashlar_env::sync::WaitList;
use ashlar_state::{GroupId, State};
use futures_lite::future::or;
use uuid::Uuid;

use super::dispatch::Dispatcher;
use super::inventory::{PoolInventory, unassigned};
use crate::data::engine::unseen::unseen_store;
use crate::data::interface::DynChunks;
use crate::settings::Planted;

/// The delay of a sweep, in which the owner closes a deleted group. It also limits the rate of sweeps.
const SWEEP_DELAY: Duration = Duration::from_secs(10);

/// The longest time between two sweeps. One that finds nothing does no I/O.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of consecutive attempts to delete a part of a lane.
const PART_ATTEMPTS: usize = 4;

/// Returns true if `state` cannot tell whether the local chunks of `lane` are needed.
fn is_retained(state: &State, lane: GroupId) -> bool {
    match state.catalog().group_of_lane(lane) {
        Some((_, group)) => group.is_unconfirmed || state.retains_local_history(lane),
        None => state.history().retains_unlisted(state.local_node(), lane),
    }
}

/// Returns the cuts of lane `key` on this node.
fn local_cuts(state: &State, key: LaneKey) -> Vec<UnseenStore> {
    state.local_cuts(GroupId(key.0)).map(unseen_store).collect()
}

/// Takes the chunks out of `ids` that may prove a rollback beyond one of `cuts`. Returns true if the lane has any.
///
/// A device may have returned a moment ago, so that the owner has not read its chunks yet.
async fn spare_proofs(
    pool: &dyn DynChunks,
    key: LaneKey,
    cuts: &[UnseenStore],
    ids: &mut Vec<ChunkId>,
) -> bool {
    if cuts.is_empty() {
        return false;
    }
    let may_have_proof = |chunk: &ChunkStat| {
        cuts.iter().any(|it| it.store_number == chunk.id.store_number && it.may_have_proof_in(chunk))
    };
    let proofs = pool.chunks_of_lane_where(key, &may_have_proof).await;
    ids.retain(|id| !proofs.contains(id));
    !proofs.is_empty()
}

/// Deletes the chunks that no longer belong on this node.
pub(super) struct StoredReplicas {
    dispatcher: Rc<Dispatcher>,
    inventory: Rc<PoolInventory>,
    control: ControlHandle,
    planted: Planted,
    /// The lanes whose tombstones arrived since the last sweep was scheduled.
    deleted: RefCell<BTreeSet<LaneKey>>,
    is_sweep_requested: Cell<bool>,
    /// The device of another node that is in the pool, although the state does not say so yet.
    arriving: Cell<Option<Uuid>>,
    /// The number of deletions in progress.
    deletions: Cell<usize>,
    requested: WaitList,
}

impl StoredReplicas {
    pub fn new(
        dispatcher: Rc<Dispatcher>,
        inventory: Rc<PoolInventory>,
        control: ControlHandle,
        planted: Planted,
    ) -> Self {
        let (deleted, requested) = Default::default();
        Self {
            dispatcher,
            inventory,
            control,
            planted,
            deleted,
            is_sweep_requested: Cell::new(true),
            arriving: Cell::new(None),
            deletions: Cell::new(0),
            requested,
        }
    }

    /// Deletes the `lanes` lanes of a group, as ordered by a tombstone.
    pub async fn delete(&self, group: GroupId, lanes: u8) {
        for key in (0..u64::from(lanes)).map(|index| LaneKey(group.0 + index)) {
            let ids = self.list(key).await;
            // A node that has only lost shards may get a store of the group at any time.
            let may_rejoin = self.control.state().catalog().group_of_lane(group).is_some();
            let is_current = !may_rejoin || self.control.read_barrier().await.is_ok();
            let state = self.control.state();
            // A cut in another lane of the group counts too. The sweep deletes the lane once the cuts have ended.
            let has_cut = state.local_cuts(GroupId(key.0)).next().is_some();
            if !is_current || has_cut || state.retains_local_history(GroupId(key.0)) {
                self.deleted.borrow_mut().insert(key);
            } else if state.stores_lane(GroupId(key.0)) {
                self.discard_unassigned(key).await;
            } else {
                // The owner may still have chunks open. The sweep retries, and logs a failure that lasts.
                let _ = self.discard(&state, key, ids).await;
                self.deleted.borrow_mut().insert(key);
            }
        }
        self.request_sweep();
    }

    /// Stops all deletions, because the chunks on `device` would look like garbage until its move is committed.
    pub async fn pause_for(&self, device: Uuid) {
        self.arriving.set(Some(device));
        self.requested.wait_until(|| self.deletions.get() == 0).await;
    }

    /// Returns true while a device of another node is joining the pool, and the state does not list it here yet.
    pub fn is_paused(&self) -> bool {
        self.arriving.get().is_some()
    }

    /// Ends the pause for `device`, if there is one.
    pub fn resume_after(&self, device: Uuid) {
        self.arriving.update(|arriving| arriving.filter(|it| *it != device));
    }

    /// Runs `deletion`, unless deletions are paused.
    async fn unless_paused<T>(&self, deletion: impl Future<Output = T>) -> Option<T> {
        if self.is_paused() {
            return None;
        }
        self.deletions.update(|count| count + 1);
        let output = deletion.await;
        self.deletions.update(|count| count - 1);
        self.requested.notify();
        Some(output)
    }

    pub fn request_sweep(&self) {
        self.is_sweep_requested.set(true);
        self.requested.notify();
    }

    /// Sweeps after startup, after each request, and periodically. Never returns.
    pub async fn run_sweeps(self: Rc<Self>, clock: impl Clock) {
        loop {
            let requested = self.requested.wait_until(|| self.is_sweep_requested.take());
            // Only an owner on another node can create chunks unnoticed.
            let is_due = async {
                self.control
                    .wait_for_state(|state| (state.membership().nodes().len() > 1).then_some(()))
                    .await;
                clock.sleep_until(clock.now().plus(SWEEP_INTERVAL)).await;
            };
            or(requested, is_due).await;
            let deleted = self.deleted.take();
            clock.sleep_until(clock.now().plus(SWEEP_DELAY)).await;
            if !self.sweep(&deleted).await {
                self.deleted.borrow_mut().extend(deleted);
                self.request_sweep();
            }
        }
    }

    /// Deletes the stored lanes that do not belong on this node. Those of unknown groups must be among `deleted` while a
    /// device is missing, because only that device may show that the state is outdated. Returns false after a failure.
    pub async fn sweep(&self, deleted: &BTreeSet<LaneKey>) -> bool {
        let listing = self.dispatcher.on_pool(async |pool| pool.chunks().parts().await);
        let Ok(parts) = listing.await else { return true };
        let mut stored: BTreeSet<_> = parts.keys().copied().collect();
        let is_garbage = |state: &State, key: &LaneKey| match state.catalog().group_of_lane(GroupId(key.0)) {
            Some(_) => !state.stores_lane(GroupId(key.0)),
            // A request that is repeated with the same volume UUID creates a group with the same id.
            None => {
                (deleted.contains(key) || self.inventory.has_all_devices())
                    && state.intents().next_of(state.local_node()).is_none()
            }
        };
        let state = self.control.state();
        let has_unassigned = |key: &LaneKey| {
            state.stores_lane(GroupId(key.0)) && parts[key].iter().copied().any(unassigned(&state, *key))
        };
        stored.retain(|key| deleted.contains(key) || is_garbage(&state, key) || has_unassigned(key));
        let is_careful = !self.planted.delete_on_lagging_state();
        if stored.is_empty() {
            return true;
        }
        let mut listings = Vec::new();
        for key in stored {
            listings.push((key, self.list(key).await));
        }
        // The owner's state may be ahead of this node's.
        if is_careful && self.control.read_barrier().await.is_err() {
            return false;
        }
        let mut is_complete = true;
        for (key, ids) in listings {
            let state = self.control.state();
            if is_retained(&state, GroupId(key.0)) && !self.planted.collect_on_recovered_state() {
                continue;
            }
            if is_garbage(&state, &key) {
                is_complete &= self.discard(&state, key, ids).await.unwrap_or_else(|error| {
                    tracing::warn!(group = ?key, "cannot delete a replica of a group, will retry: {error}");
                    false
                });
            } else if has_unassigned(&key) {
                is_complete &= self.discard_unassigned(key).await;
            } else {
                is_complete &= state.stores_lane(GroupId(key.0));
            }
        }
        is_complete
    }

    /// Returns the chunks of a lane.
    async fn list(&self, key: LaneKey) -> Vec<ChunkId> {
        let listing = self.dispatcher.on_pool(async move |pool| pool.chunks().chunks_of_lane(key).await);
        listing.await.unwrap_or_default()
    }

    /// Deletes the [`unassigned`] chunks of a lane that has other chunks on this node. Returns false after a failure.
    async fn discard_unassigned(&self, key: LaneKey) -> bool {
        // The owner still uses this node, so each of its epochs interrupts the deletion.
        for _ in 0..PART_ATTEMPTS {
            let mut ids = self.list(key).await;
            if self.control.read_barrier().await.is_err() {
                return false;
            }
            let state = self.control.state();
            if !state.stores_lane(GroupId(key.0)) {
                return true;
            }
            let is_unassigned = unassigned(&state, key);
            ids.retain(|id| is_unassigned(*id));
            let last_epoch = Epoch(state.lanes().writer(GroupId(key.0), 0).epoch);
            let cuts = local_cuts(&state, key);
            let deleted = self.dispatcher.on_pool(async move |pool| {
                spare_proofs(pool.chunks(), key, &cuts, &mut ids).await;
                pool.chunks().discard_chunks(&ids, last_epoch).await
            });
            let Some(deleted) = self.unless_paused(deleted).await else { return false };
            match deleted {
                Ok(Ok(false)) => {}
                Ok(Ok(true)) | Err(_) => return true,
                Ok(Err(error)) => {
                    tracing::warn!(group = ?key, "cannot delete former chunks of a group, will retry: {error}");
                    return false;
                }
            }
        }
        false
    }

    /// Deletes the chunks `ids` and the fences of a lane that does not belong on this node in `state`.
    /// Returns false while deletions are paused.
    async fn discard(&self, state: &State, key: LaneKey, mut ids: Vec<ChunkId>) -> Result<bool, StoreError> {
        // If the group lives on, a later owner may make this node a replica node again.
        let lane = GroupId(key.0);
        let group = state.catalog().group_of_lane(lane).filter(|_| !self.planted.delete_on_lagging_state());
        let last_epoch = Epoch(group.map_or(u64::MAX, |_| state.lanes().writer(lane, 0).epoch));
        let cuts = local_cuts(state, key);
        let deleted = self.dispatcher.on_pool(async move |pool| {
            let has_proofs = spare_proofs(pool.chunks(), key, &cuts, &mut ids).await;
            pool.chunks().discard_chunks(&ids, last_epoch).await?;
            if has_proofs { Ok(()) } else { pool.chunks().forget_lane(key, last_epoch).await }
        });
        let Some(deleted) = self.unless_paused(deleted).await else { return Ok(false) };
        // A stopped reactor needs no retry.
        deleted.unwrap_or(Ok(())).map(|()| true)
    }
}
