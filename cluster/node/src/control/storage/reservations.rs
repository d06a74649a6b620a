//! The space reservations of thick volumes across a restart of a node.
//!
//! Suppose that node B has a replica of a thick volume, and restarts while the group is closed, or before its owner A has
//! reconnected. The thin groups of node C could then fill the pool of B. So A records each reservation in the control state,
//! and B restores the reservations from there before it serves any lane.

use ashlar_engine::chunks::StoreNumbers;
use ashlar_engine::lane_set::lane_of;
use ashlar_state::{GroupId, State, StoreRole};

use super::dispatch::Dispatcher;
use crate::control::slices;
use crate::ownership::lane_keys;

/// Records the reservations of the open lanes of `group`. A request that raises a reservation calls this before its commit.
pub(super) async fn record(dispatcher: &Dispatcher, group: GroupId) {
    let recorded = dispatcher.on_group(group, async |engine, lane| {
        if let Some(lane) = engine.lanes().lane(lane.key) {
            lane.record_reservation().await;
        }
    });
    // The next owner records the reservations of a node that is stopping.
    let _ = recorded.await;
}

/// Gives the pool the reservations that `state` records for this node.
pub(super) async fn restore(dispatcher: &Dispatcher, state: &State) {
    let state = state.clone();
    let restored = dispatcher.on_pool(async move |pool| {
        slices::for_each(state.stored_groups(), |(_, group)| {
            let active =
                group.layout.mask_of(|it| it.node == state.local_node() && it.role == StoreRole::Regular);
            for key in lane_keys(group) {
                let chunks = state.lanes().reservation(GroupId(key.0)).into_iter().flatten();
                let own = chunks.filter(|(store, _)| ashlar_state::store_mask([**store]) & active != 0);
                if let Some(segments) = own.map(|(_, chunks)| *chunks).max() {
                    pool.chunks().restore_reservation(
                        lane_of(key),
                        group.class_on(state.local_node()),
                        segments,
                        StoreNumbers { active, retained: 0 },
                    );
                }
            }
        })
        .await;
    });
    let _ = restored.await;
}
