//! Proposes the release of draining holders whose data has been rebuilt, and of spares that are no longer needed.
//!
//! The status only suggests that an index is complete. The intent verifies it (`control/groups/handover.rs`).

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_engine::ids::ReplicaSet;
use ashlar_env::{Env, Instant};
use ashlar_state::{Action, GroupId, Name};

use super::{Singleton, Survey};
use crate::control::disks::Backoff;

/// The time for which a group keeps spares that it no longer needs. A node that has failed once may soon fail again, and a
/// lane that has a spare leaves it behind after 150 ms instead of 2 s.
const SPARE_IDLE_TIME: Duration = Duration::from_secs(30);

/// Submits the releases one at a time, so that operators' requests do not queue behind many of them.
#[derive(Default)]
pub(super) struct Releases {
    task: Singleton,
    /// By group and epoch. A release that succeeds ends the epoch.
    backoff: Backoff<(GroupId, u64)>,
    /// Since when each group has not needed its spares.
    idle_since: BTreeMap<GroupId, Instant>,
}

impl Releases {
    /// Starts to release what looks complete in each group, unless earlier releases are still running.
    pub fn propose(&mut self, env: &impl Env, control: &ControlHandle, survey: &Survey) {
        if self.task.is_running() {
            return;
        }
        self.backoff.retain(|(id, epoch)| {
            survey.state.catalog().group_by_id(*id).is_some_and(|(_, it)| it.epoch == *epoch)
        });
        let mut due = self.release_spares(env.now(), survey);
        for (name, group) in survey.served_groups().filter(|(_, group)| group.is_moving()) {
            let Some(lanes) = survey.lanes_of(group) else { continue };
            let draining = ReplicaSet(group.draining_indexes());
            let index = lanes.iter().fold(draining, |set, lane| set.and(lane.releasable)).iter().next();
            let indexes =
                lanes.iter().fold(group.draining_shard_indexes(), |mask, it| mask & !it.shards.unplaced);
            let release = match index {
                Some(index) => Action::ReleaseDraining { group: name.clone(), index },
                None if indexes != 0 => Action::ReleaseShards { group: name.clone(), indexes },
                None => continue,
            };
            if self.backoff.is_due((group.id, group.epoch), env.now()) {
                due.push((name.clone(), group.epoch, release));
            }
        }
        if due.is_empty() {
            return;
        }
        let control = control.clone();
        self.task.spawn(env, async move {
            for (group, epoch, release) in due {
                if control.state().catalog().groups().get(&group).is_some_and(|group| group.epoch == epoch) {
                    // The control plane logs the outcome.
                    let _ = control.submit(release).await;
                }
            }
        });
    }

    /// Returns the releases of spares that are due, each with its group and epoch.
    fn release_spares(&mut self, now: Instant, survey: &Survey) -> Vec<(Name, u64, Action)> {
        let (before, mut due) = (std::mem::take(&mut self.idle_since), Vec::new());
        for (name, group) in survey.served_groups().filter(|(_, it)| !it.spares.is_empty() && !it.is_moving())
        {
            if !survey
                .lanes_of(group)
                .is_some_and(|lanes| lanes.iter().all(|it| it.is_complete_without_spares))
            {
                continue;
            }
            let since =
                *self.idle_since.entry(group.id).or_insert(before.get(&group.id).copied().unwrap_or(now));
            // An operator may be waiting to remove that node.
            let is_leaving =
                |node| !survey.state.placer().is_working(node) || survey.state.membership().is_leaving(node);
            let is_due = now.since(since) >= SPARE_IDLE_TIME || group.spare_nodes().any(is_leaving);
            if is_due && self.backoff.is_due((group.id, group.epoch), now) {
                due.push((name.clone(), group.epoch, Action::ReleaseSpares { group: name.clone() }));
            }
        }
        due
    }
}
