//! Reports the stores that the lanes have vacated.
//!
//! A lane's statement that it has vacated a store is final for as long as that store keeps leaving, so the group stays open.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_engine::lane::ReplicationStatus;
use ashlar_env::{Env, Instant};
use ashlar_state::{Action, Group, GroupId, NodeReport, Store, StoreKind, store_mask};

use super::{Singleton, Survey};
use crate::control::disks::Backoff;
use crate::ownership::lane_keys;

/// The time for which a group keeps spares that it no longer needs. A node that has failed once may soon fail again, and a
/// lane that has a spare leaves it behind after 150 ms instead of 2 s.
const SPARE_IDLE_TIME: Duration = Duration::from_secs(30);

/// Submits one report at a time, so that operators' requests do not queue behind many of them.
#[derive(Default)]
pub(super) struct VacatedStores {
    task: Singleton,
    /// By group, epoch and layout version. A report that succeeds changes the version.
    backoff: Backoff<(GroupId, u64, u64)>,
    /// Since when each group has not needed its spares.
    idle_since: BTreeMap<GroupId, Instant>,
}

impl VacatedStores {
    /// Starts to report the stores that each group no longer needs, unless earlier reports are still running.
    pub fn propose(&mut self, env: &impl Env, control: &ControlHandle, survey: &Survey) {
        if self.task.is_running() {
            return;
        }
        let key_of = |group: &Group| (group.id, group.epoch, group.layout.version);
        self.backoff.retain(|key| {
            survey.state.catalog().group_by_id(key.0).is_some_and(|(_, it)| key_of(it) == *key)
        });
        let now = env.now();
        let was_idle_since = std::mem::take(&mut self.idle_since);
        let mut due = Vec::new();
        for (name, group) in
            survey.served_groups().filter(|(_, it)| it.is_moving() || it.layout.spares().count() > 0)
        {
            let Some(lanes) = survey.lanes_of(group) else { continue };
            // All lanes share the group's stores, so a store is vacated only if every lane says so.
            let vacated = lanes.iter().fold(u64::MAX, |mask, lane| mask & lane.vacated.0);
            let spares = store_mask(group.layout.spares().map(|store| store.number));
            let is_idle =
                spares != 0 && spares & !vacated == 0 && lanes.iter().all(|it| it.incomplete.is_empty());
            let idle_since = is_idle.then(|| was_idle_since.get(&group.id).copied().unwrap_or(now));
            self.idle_since.extend(idle_since.map(|since| (group.id, since)));
            let has_idled = idle_since.is_some_and(|since| now.since(since) >= SPARE_IDLE_TIME);
            // An operator may be waiting to remove the node of a spare.
            let is_departing = |store: &Store| {
                !survey.state.placer().works_for(store.node, group.class_of(store))
                    || survey.state.membership().is_leaving(store.node)
            };
            // The report turns an unwanted spare into a leaving store. Only a later report removes that
            // store, because a lane may still switch to a spare.
            let unwanted =
                spares & group.layout.mask_of(|store| has_idled || (is_idle && is_departing(store)));
            let stores = vacated & (group.layout.mask_of(Store::is_leaving) | unwanted);
            let vacated_shards = lanes.iter().fold(u64::MAX, |mask, lane| mask & lane.shards.vacated.0);
            // A report covers one layout. If both have vacated stores, the shards follow in a later poll.
            let (kind, stores) =
                match (stores, vacated_shards & group.shard_layout.mask_of(Store::is_leaving)) {
                    (0, 0) => continue,
                    (0, shard_stores) => (StoreKind::Shards, shard_stores),
                    _ => (StoreKind::Replicas, stores),
                };
            let action = Action::Report(NodeReport::VacateStores {
                group: name.clone(),
                kind,
                layout_version: oldest_layout(group, &lanes),
                stores,
                lanes: examined_lanes(group, survey),
            });
            if self.backoff.is_due(key_of(group), now) {
                due.push((group.id, group.epoch, action));
            }
        }
        if due.is_empty() {
            return;
        }
        let control = control.clone();
        self.task.spawn(env, async move {
            for (id, epoch, action) in due {
                if control.state().catalog().group_by_id(id).is_some_and(|(_, group)| group.epoch == epoch) {
                    // The control plane logs the outcome.
                    let _ = control.submit_in_epoch(action, epoch).await;
                }
            }
        });
    }
}

/// Returns the layout version that `group` and all its `lanes` have reached.
fn oldest_layout(group: &Group, lanes: &[&ReplicationStatus]) -> u64 {
    lanes.iter().map(|lane| lane.layout_version).fold(group.layout.version, u64::min)
}

/// Returns the bit mask of the lanes of `group` whose status is in `survey`.
fn examined_lanes(group: &Group, survey: &Survey) -> u32 {
    let examined = (0..).zip(lane_keys(group)).filter(|(_, key)| survey.lanes.contains_key(key));
    examined.fold(0, |mask, (index, _): (u32, _)| mask | 1 << index)
}
