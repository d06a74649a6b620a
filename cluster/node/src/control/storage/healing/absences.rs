//! Logs when the owner of a group stops or resumes using a replica.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::ReplicationStatus;
use ashlar_env::Instant;
use ashlar_state::{GroupId, NodeId, State, Store, StoreRole};

use crate::ownership::lane_keys;

/// The shortest time between two reports on one group. A change within it is logged afterwards, if it lasts.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// What was last logged about a group.
struct Report {
    absent: BTreeSet<NodeId>,
    at: Instant,
}

/// The last report on each group that this node owns.
#[derive(Default)]
pub(super) struct AbsenceLog {
    reports: BTreeMap<GroupId, Report>,
}

impl AbsenceLog {
    /// Logs the changes, given the status of the open `lanes`. A replica is absent if any lane lacks it.
    pub fn update(&mut self, state: &State, lanes: &BTreeMap<LaneKey, ReplicationStatus>, now: Instant) {
        self.reports.retain(|id, _| {
            state.catalog().group_by_id(*id).is_some_and(|(_, it)| it.owner == state.local_node())
        });
        for (name, group) in state.log_groups() {
            let last = self.reports.get(&group.id);
            if last.is_some_and(|last| now.since(last.at) < REPORT_INTERVAL)
                || !lane_keys(group).all(|key| lanes.contains_key(&key))
            {
                continue;
            }
            let mut absent = BTreeSet::new();
            let mut has_changed = false;
            for Store { number, node, .. } in
                group.layout.stores.iter().filter(|it| it.role == StoreRole::Regular)
            {
                let is_absent = lane_keys(group).any(|key| lanes[&key].absent.contains(*number));
                absent.extend(is_absent.then_some(*node));
                if is_absent == last.is_some_and(|last| last.absent.contains(node)) {
                    continue;
                }
                has_changed = true;
                let node = state.membership().node_name(*node);
                if is_absent {
                    tracing::warn!(group = %name, %node, "continuing without a replica that has failed or does not respond");
                } else {
                    tracing::info!(group = %name, %node, "using a replica again");
                }
            }
            if has_changed {
                self.reports.insert(group.id, Report { absent, at: now });
            }
        }
    }
}
