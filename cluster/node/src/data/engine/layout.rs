//! The layout that the coordinator of a lane hands to the engine, and the spares that it commits.
//! `docs/design/placement.md` and `docs/design/spares.md` have the design.

use std::time::Duration;

use ashlar_api::Phase;
use ashlar_engine::ids::{DeviceClass, LaneId, STORES_MAX, StoreSet};
use ashlar_engine::layout::{Layout, StoreRecord};
use ashlar_engine::log::{CommitError, SpareAnswer, SpareRequest};
use ashlar_env::Env;
use ashlar_state::{Group, LaneUpdate, State, Store, StoreKind};

use super::coordinator::ControlCoordinator;
use crate::recorded::{await_recorded, recording_nodes};

const _: () = assert!(ashlar_state::STORES_MAX as usize == STORES_MAX);

/// How long a lane waits for a store whose node is up, before it does without. A connection is restored sooner.
const RECONNECT_TIME: Duration = Duration::from_millis(500);

/// How long a lane waits for a node to delete its former replica, so that this node can be a spare.
const DELETION_TIME: Duration = Duration::from_secs(8);

/// Returns the engine's form of `class`.
pub(crate) fn engine_class(class: ashlar_state::DeviceClass) -> DeviceClass {
    DeviceClass(class.number())
}

/// Returns the engine's form of the layout of `group`.
pub(crate) fn engine_layout(state: &State, group: &Group) -> Layout {
    let placer = state.placer();
    let records = |kind| {
        let record = |store: &Store| StoreRecord {
            number: store.number,
            joined: store.joined,
            nodes: store.nodes().map(|node| node.0).collect(),
            domain: placer.domain_number(group, kind, store),
            is_leaving: store.is_leaving(),
            class: engine_class(group.class_of(store)),
        };
        group.layout_of(kind).stores.iter().map(record).collect()
    };
    Layout {
        version: group.layout.version,
        stores: records(StoreKind::Replicas),
        copysets: group.layout.copyset_masks().map(StoreSet).collect(),
        min_replicas: group.policy.usual_min_replicas().into(),
        permits_one_replica: group.policy.min_replicas == 1,
        shard_stores: records(StoreKind::Shards),
        shard_copysets: group.shard_layout.copyset_masks().map(StoreSet).collect(),
    }
}

impl<E: Env> ControlCoordinator<E> {
    /// Implements [`Coordinator::layout`](ashlar_engine::log::Coordinator::layout).
    pub(super) async fn recorded_layout(self, lane: LaneId) -> Result<Layout, CommitError> {
        let state = self.control.state();
        let Some((_, group)) = self.current_group(&state, lane) else {
            return Err(CommitError("the group was reassigned or deleted".to_owned()));
        };
        let ask = async |node| self.control.await_recorded(node, group.revision).await.ok();
        await_recorded(&self.env, recording_nodes(&state, group), ask).await.map_err(CommitError)?;
        Ok(engine_layout(&state, group))
    }

    /// Implements [`Coordinator::request_spare`](ashlar_engine::log::Coordinator::request_spare).
    pub(super) async fn commit_spare(self, lane: LaneId, request: SpareRequest) -> SpareAnswer {
        let SpareRequest { working, failed, full, waited } = request;
        let state = self.control.state();
        // A takeover under a superseded epoch must fail at once, because the takeover under the next epoch waits for it.
        let Some((name, group)) = self.current_group(&state, lane) else { return SpareAnswer::Unavailable };
        let placer = state.placer();
        let staying = group.layout.mask_of(|store| !store.is_leaving());
        let unresponsive = failed.and(StoreSet(placer.working_stores(group, StoreKind::Replicas) & staying));
        if !unresponsive.is_empty() && waited < RECONNECT_TIME {
            return SpareAnswer::Later;
        }
        let Some(node) = placer.find_spare(group, working.0, failed.with(full).0) else {
            // An owner that reaches neither of two nodes may be cut off itself, and must not keep the only copy of a write.
            let may_go_alone =
                unresponsive.len() < 2 && (waited >= DELETION_TIME || !placer.is_deleting_replica_of(group));
            return if may_go_alone || group.policy.min_replicas > 1 {
                SpareAnswer::Unavailable
            } else {
                SpareAnswer::Later
            };
        };
        if group.layout.spares().any(|spare| spare.node == node) {
            return SpareAnswer::Granted;
        }
        if self.control.phase() == Phase::Draining {
            return SpareAnswer::Later;
        }
        tracing::warn!(group = %name, node = %state.membership().node_name(node), "continuing on a spare");
        match self.submit(lane, LaneUpdate::AddSpare { node }).await {
            Ok(()) => SpareAnswer::Granted,
            Err(_) => SpareAnswer::Later,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_engine_and_the_control_state_agree_on_classes() {
        let classes = ["any", "flash", "nvme", "ssd", "hdd", "archive"]
            .map(|it| ashlar_state::DeviceClass::parse(it).unwrap());
        for (a, b) in classes.into_iter().flat_map(|a| classes.map(|b| (a, b))) {
            assert_eq!(engine_class(a).includes(engine_class(b)), a.includes(b), "{a} and {b}");
        }
    }
}
