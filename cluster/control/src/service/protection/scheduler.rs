//! The task that takes and prunes the scheduled snapshots of the groups that this node owns.
//!
//! It persists nothing, so a new owner continues from the control state alone.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use crate::service::Storage;
use crate::service::replica::Replica;
use ashlar_api::Phase;
use ashlar_env::{Env, Instant};
use ashlar_state::{
    Action, ApiErrorKind, Group, GroupId, Name, Schedule, ScheduleAction, SnapshotName, State,
};

/// The pause between passes. The task polls, because the wall clock may jump.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after the first failed snapshot, and the limit up to which it doubles.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
/// The interval between attempts to delete an expired snapshot that is held.
const PRUNE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a pass waits for a group to open.
const OPEN_TIMEOUT: Duration = Duration::from_millis(200);

/// The cached state of a group, which avoids needless work.
#[derive(Default)]
struct Progress {
    /// The earliest time of the next snapshot, and the delay that led to it, after a failure.
    retry: Option<(Instant, Duration)>,
    /// The schedule as of the last pruning, and when to prune again if it remains the same.
    pruned: Option<(Schedule, Instant)>,
}

/// Runs the schedules. Sets no timer while this node has none.
pub(in crate::service) async fn run_schedules<E: Env>(
    replica: &Replica<E>,
    storage: &dyn Storage,
) -> Infallible {
    let mut groups = BTreeMap::<GroupId, Progress>::new();
    loop {
        let state = replica
            .handle()
            .wait_for_state(|state| state.catalog().schedules_of(replica.id()).next().map(|_| state.clone()))
            .await;
        let mut previous = std::mem::take(&mut groups);
        for (name, group, _) in state.catalog().schedules_of(replica.id()) {
            let mut progress = previous.remove(&group.id).unwrap_or_default();
            visit(replica, storage, name, &mut progress).await;
            groups.insert(group.id, progress);
        }
        replica.sleep(PASS_INTERVAL).await;
    }
}

/// Prunes the snapshots of one group, and takes one if it is due. Pruning comes first, because it may free the
/// space that the snapshot needs.
async fn visit<E: Env>(replica: &Replica<E>, storage: &dyn Storage, name: &Name, progress: &mut Progress) {
    let state = replica.state();
    let control = replica.handle();
    let env = replica.env();
    let Some(group) = state.catalog().groups().get(name).filter(|group| group.owner == replica.id()) else {
        return;
    };
    let Some(schedule) = group.schedule.as_deref() else { return };
    if control.phase() != Phase::Ready || state.is_schedule_paused(name) || group.is_unconfirmed {
        return;
    }
    let submit = |step| control.submit(Action::Schedule { group: name.clone(), step });

    if progress.pruned.as_ref().is_none_or(|(pruned, again)| pruned != schedule || *again <= env.now()) {
        let again = if group.expired_snapshots().next().is_none() {
            Instant::FAR_FUTURE
        } else if submit(ScheduleAction::Prune).await.is_ok_and(|applied| !applied.events.is_empty()) {
            env.now()
        } else {
            env.now().plus(PRUNE_INTERVAL)
        };
        progress.pruned = Some((schedule.clone(), again));
    }

    if !schedule.is_due(env.wall_ms()) || progress.retry.is_some_and(|(at, _)| env.now() < at) {
        return;
    }
    let earlier = progress.retry.take();
    let Err(cause) = take_snapshot(replica, storage, &state, name, group).await else { return };
    let delay = earlier.map_or(RETRY_DELAY_MIN, |(_, delay)| RETRY_DELAY_MAX.min(2 * delay));
    progress.retry = Some((env.now().plus(delay), delay));
    // A single failure is normal during a failover.
    if earlier.is_some() && schedule.failure.is_none() {
        let _ = submit(ScheduleAction::Fail { cause }).await;
    }
}

/// Takes the snapshot that is due, or returns why that failed.
async fn take_snapshot<E: Env>(
    replica: &Replica<E>,
    storage: &dyn Storage,
    state: &State,
    name: &Name,
    group: &Group,
) -> Result<(), String> {
    // An intent for a group that cannot write would delay all other intents of this node.
    let regular = group.layout.mask_of(|store| store.role == ashlar_state::StoreRole::Regular);
    if (state.membership().live_stores(group) & regular).count_ones() < group.policy.min_replicas.into() {
        return Err("too few of its replica nodes are up".to_owned());
    }
    let opened = replica.timeout(OPEN_TIMEOUT, storage.await_group(group.id, group.epoch)).await;
    opened.ok_or("its owner has not opened it")?.map_err(|reason| reason.cause)?;
    let snapshot =
        SnapshotName { group: name.clone(), snapshot: Schedule::snapshot_name(replica.env().wall_ms()) };
    match replica.handle().submit(Action::CreateSnapshot { snapshot, id: None }).await {
        Err(error) if error.kind != ApiErrorKind::Exists => Err(error.cause),
        _ => Ok(()),
    }
}
