//! Proposes the release of draining holders whose data has been rebuilt.
//!
//! The status only suggests that an index is complete. The intent verifies it (`control/groups/handover.rs`).

use ashlar_control::service::ControlHandle;
use ashlar_engine::ids::ReplicaSet;
use ashlar_env::Env;
use ashlar_state::{Action, GroupId};

use super::{Singleton, Survey};
use crate::control::disks::Backoff;

/// Submits the releases one at a time, so that operators' requests do not queue behind many of them.
#[derive(Default)]
pub(super) struct Releases {
    task: Singleton,
    /// By group and epoch. A release that succeeds ends the epoch.
    backoff: Backoff<(GroupId, u64)>,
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
        let mut due = Vec::new();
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
}
