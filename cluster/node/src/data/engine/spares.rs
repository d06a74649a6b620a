//! The spares that the coordinator of a lane commits and names. `docs/design/spares.md` has the design.

use std::time::Duration;

use ashlar_api::Phase;
use ashlar_engine::ids::{LaneId, REPLICAS_MAX, ReplicaSet, STORES_MAX};
use ashlar_engine::log::{CommitError, SpareAnswer, SpareRequest};
use ashlar_engine::segment::Spare;
use ashlar_env::Env;
use ashlar_state::{GroupId, LaneUpdate, SPARE_INDEXES};

use super::coordinator::ControlCoordinator;
use crate::recorded::{await_recorded, recording_nodes};

const _: () =
    assert!(SPARE_INDEXES.start as usize == REPLICAS_MAX && SPARE_INDEXES.end as usize == STORES_MAX);

/// How long a lane waits for a store whose node is up, before it does without. A connection is restored sooner.
const RECONNECT_TIME: Duration = Duration::from_millis(500);

/// How long a lane waits for a node to delete its former replica, so that this node can be a spare.
const DELETION_TIME: Duration = Duration::from_secs(8);

impl<E: Env> ControlCoordinator<E> {
    /// Implements [`Coordinator::spares`](ashlar_engine::log::Coordinator::spares).
    pub(super) async fn recorded_spares(self, lane: LaneId) -> Result<Vec<Spare>, CommitError> {
        let state = self.control.state();
        let group = state.catalog().group_of_lane(GroupId(lane.key.0)).map(|(_, group)| group);
        let Some(group) = group.filter(|group| !group.spares.is_empty()) else { return Ok(Vec::new()) };
        let ask = async |node| self.control.await_recorded(node, group.revision).await.ok();
        await_recorded(&self.env, recording_nodes(&state, group), ask).await.map_err(CommitError)?;
        let spare = |replica_index: u8| {
            let nodes = || group.writable_nodes(replica_index.into());
            let same_domain = nodes().fold(0, |mask, node| mask | state.placer().same_domain(group, node));
            Spare {
                replica_index,
                nodes: nodes().map(|node| node.0).collect(),
                same_domain: ReplicaSet(same_domain).without(ReplicaSet::single(replica_index)),
            }
        };
        Ok(group.spare_indexes().map(spare).collect())
    }

    /// Implements [`Coordinator::request_spare`](ashlar_engine::log::Coordinator::request_spare).
    pub(super) async fn commit_spare(self, lane: LaneId, request: SpareRequest) -> SpareAnswer {
        let SpareRequest { working, failed, full, waited } = request;
        let state = self.control.state();
        // A takeover under a superseded epoch must fail at once, because the takeover under the next epoch waits for it.
        let Some((name, group)) = self.current_group(&state, lane) else { return SpareAnswer::Unavailable };
        let placer = state.placer();
        let unresponsive =
            failed.and(ReplicaSet(placer.working_replicas(group) | placer.working_spares(group)));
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
        if group.spare_nodes().any(|spare| spare == node) {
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
