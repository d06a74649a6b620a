//! Reports the usage of the node's groups, and its capacity, to the control state.
//!
//! Each value is compared with the committed one, so a report that is lost is repeated, and an idle node sends none.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_engine::lane::ReplicationStatus;
use ashlar_env::{Env, Instant};
use ashlar_state::{
    Action, DeviceClass, Group, GroupUsage, NodeReport, State, StoreKind, USAGE_REPORTS_MAX, UsageReport,
};

use super::{Singleton, Survey};
use crate::control::storage::dispatch::Dispatcher;
use crate::data::Stopped;
use crate::data::engine::code_of;
use crate::ownership;
use crate::ownership::lane_keys;

/// The shortest time between two reports that change only byte counts.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Returns true if the planner or the quotas of projects read the reports.
pub(super) fn is_needed(state: &State) -> bool {
    state.membership().nodes().len() > 1 || !state.tenancy().projects().is_empty()
}

/// Commits the significant changes in batches.
#[derive(Default)]
pub(super) struct UsageReporter {
    task: Singleton,
    last_report: Option<Instant>,
    /// The capacity at the previous poll.
    capacity_bytes: Option<BTreeMap<DeviceClass, u64>>,
}

impl UsageReporter {
    /// Starts a report if `survey` differs enough from the control state.
    pub async fn report(
        &mut self,
        env: &impl Env,
        control: &ControlHandle,
        dispatcher: &Dispatcher,
        survey: &Survey,
    ) -> Result<(), Stopped> {
        let state = &survey.state;
        if !is_needed(state) {
            self.report_conversions(env, control, survey);
            return Ok(());
        }
        let committed = state.membership().reported_capacity(state.local_node());
        let has_storage = committed.is_some() || ownership::devices(state).next().is_some();
        if self.task.is_running() || !has_storage {
            return Ok(());
        }
        let known = state.clone();
        let capacity_bytes = dispatcher.on_pool(async move |pool| pool.usable_bytes(&known)).await?;
        // A device that is being added takes chunks only a moment after its commit.
        let is_steady =
            self.capacity_bytes.replace(capacity_bytes.clone()).is_some_and(|last| last == capacity_bytes);
        let capacity_bytes = Some(capacity_bytes).filter(|bytes| is_steady && committed != Some(bytes));
        // The planner acts on these at once.
        let mut urgent = Vec::new();
        let mut others = Vec::new();
        for (_, group) in survey.served_groups() {
            let Some(usage) = measure(dispatcher, survey, group).await? else { continue };
            if usage.differs_from(&group.usage) {
                let list = if usage.lacks_other_data_than(&group.usage) { &mut urgent } else { &mut others };
                list.push(UsageReport {
                    group: group.id,
                    epoch: group.epoch,
                    revision: group.revision,
                    layout_version: group.layout.version,
                    usage,
                });
            }
        }
        let is_due = self.last_report.is_none_or(|last| env.now().since(last) >= REPORT_INTERVAL);
        if capacity_bytes.is_none() && urgent.is_empty() && (others.is_empty() || !is_due) {
            return Ok(());
        }
        self.last_report = Some(env.now());
        let groups = urgent.into_iter().chain(others).take(USAGE_REPORTS_MAX).collect();
        self.submit(env, control, NodeReport::ReportUsage { capacity_bytes, groups });
        Ok(())
    }

    /// Reports only the end of conversions, on a node that reports no usage.
    fn report_conversions(&self, env: &impl Env, control: &ControlHandle, survey: &Survey) {
        let ended = survey.served_groups().filter(|(_, group)| {
            (group.usage.converting_from.is_some() || group.usage.incomplete != 0)
                && current_lanes(survey, group).is_some_and(|lanes| are_complete(&lanes))
        });
        let reports = ended.map(|(_, group)| UsageReport {
            group: group.id,
            epoch: group.epoch,
            revision: group.revision,
            layout_version: group.layout.version,
            usage: GroupUsage {
                converting_from: None,
                incomplete: 0,
                rebuild_bytes: 0,
                ..group.usage.clone()
            },
        });
        let groups: Vec<_> = reports.take(USAGE_REPORTS_MAX).collect();
        if !groups.is_empty() {
            self.submit(env, control, NodeReport::ReportUsage { capacity_bytes: None, groups });
        }
    }

    fn submit(&self, env: &impl Env, control: &ControlHandle, report: NodeReport) {
        let control = control.clone();
        self.task.spawn(env, async move {
            // The control plane logs a failure.
            let _ = control.submit(Action::Report(report)).await;
        });
    }
}

/// Returns the status of the lanes of `group`, if they have all adopted its layout.
fn current_lanes<'s>(survey: &'s Survey, group: &Group) -> Option<Vec<&'s ReplicationStatus>> {
    survey
        .lanes_of(group)
        .filter(|lanes| lanes.iter().all(|lane| lane.layout_version == group.layout.version))
}

/// Returns true if `lanes` have nothing left to copy.
fn are_complete(lanes: &[&ReplicationStatus]) -> bool {
    lanes.iter().all(|lane| lane.incomplete.is_empty() && lane.rebuild_bytes == 0)
}

/// Returns the usage of `group`, or `None` if it is not known.
async fn measure(
    dispatcher: &Dispatcher,
    survey: &Survey,
    group: &Group,
) -> Result<Option<GroupUsage>, Stopped> {
    let Some(lanes) = current_lanes(survey, group) else { return Ok(None) };
    let sum = |field: fn(&ReplicationStatus) -> u64| lanes.iter().map(|lane| field(lane)).sum();
    // Only projects show the live bytes, which change more often than the number of segments.
    let has_projects = !survey.state.tenancy().projects().is_empty();
    // A lane learns of a new layout and of a new code separately.
    let may_have_outdated_stripes = |lane: &&ReplicationStatus| {
        lane.shards.outdated_stripes > 0
            || (lane.shards.stripes > 0 && lane.shards.code != code_of(group.policy))
    };
    let mut usage = GroupUsage {
        bytes: sum(|lane| lane.compacted_bytes),
        live_bytes: if has_projects { sum(|lane| lane.live_bytes) } else { 0 },
        incomplete: lanes.iter().fold(0, |mask, lane| mask | lane.incomplete.0),
        rebuild_bytes: sum(|lane| lane.rebuild_bytes),
        shard_bytes: sum(|lane| lane.shard_bytes),
        incomplete_shards: lanes.iter().fold(0, |mask, lane| mask | lane.shards.incomplete.0),
        converting_from: group.usage.converting_from.filter(|_| !are_complete(&lanes)),
        outdated_parity: group.usage.outdated_parity.filter(|_| lanes.iter().any(may_have_outdated_stripes)),
        ..GroupUsage::default()
    };
    // The owner asks its open lanes for their garbage, and only the other nodes need the report.
    if !group.is_only_on(group.owner) {
        usage.reclaimable_bytes = sum(|lane| lane.replica_bytes - lane.compacted_bytes);
        usage.reclaimable_shard_bytes = sum(|lane| lane.reclaimable_shard_bytes);
    }
    if has_projects {
        let Some(held_bytes) = measure_held(dispatcher, group, &lanes).await? else { return Ok(None) };
        usage.held_bytes = Some(held_bytes);
    }
    for kind in group.store_kinds().filter(|kind| group.layout_of(*kind).copysets.len() > 1) {
        let Some(counts) = count_by_copyset(dispatcher, group, kind).await? else { return Ok(None) };
        // Segments also hold garbage, so each copyset gets its share of the compacted size.
        let bytes = if kind == StoreKind::Replicas { usage.bytes } else { usage.shard_bytes };
        let total = u128::from(counts.iter().sum::<u64>().max(1));
        let share = |count: &u64| (u128::from(bytes) * u128::from(*count) / total) as u64;
        *usage.further_bytes_mut(kind) = counts[1..].iter().map(share).collect();
    }
    Ok(Some(usage))
}

/// Returns the number of segments or stripes on each copyset of one `kind`, or `None` if a lane does not know its numbers.
async fn count_by_copyset(
    dispatcher: &Dispatcher,
    group: &Group,
    kind: StoreKind,
) -> Result<Option<Vec<u64>>, Stopped> {
    let mut totals = vec![0; group.layout_of(kind).copysets.len()];
    let kind = match kind {
        StoreKind::Replicas => ashlar_engine::layout::StoreKind::Replicas,
        StoreKind::Shards => ashlar_engine::layout::StoreKind::Shards,
    };
    for key in lane_keys(group) {
        let Some(reactor) = dispatcher.placement().reactor_of(key) else { return Ok(None) };
        let of_lane = dispatcher.on_engine(reactor, async move |engine| {
            engine.lanes().lane(key).map(|it| it.copyset_counts(kind))
        });
        // A lane that was never written has no segments.
        let Some(counts) = of_lane.await? else { continue };
        if counts.len() != totals.len() {
            return Ok(None);
        }
        totals.iter_mut().zip(counts).for_each(|(total, count)| *total += count);
    }
    Ok(Some(totals))
}

/// Returns [`GroupUsage::held_bytes`] of `group`, or `None` if a lane has closed. The survey reads the control state before
/// the `lanes`, so these have every snapshot of the group's revision.
async fn measure_held(
    dispatcher: &Dispatcher,
    group: &Group,
    lanes: &[&ReplicationStatus],
) -> Result<Option<u64>, Stopped> {
    if lanes.iter().all(|lane| !lane.has_snapshots) {
        return Ok(Some(0));
    }
    if group.dedup.is_none() {
        return Ok(Some(lanes.iter().map(|lane| lane.live_bytes).sum()));
    }
    // The live bytes omit the blocks that the snapshots hold in the block store, so the snapshots count in full.
    let mut held_bytes: u64 = 0;
    for key in lane_keys(group) {
        let Some(reactor) = dispatcher.placement().reactor_of(key) else { return Ok(None) };
        let of_lane = dispatcher.on_engine(reactor, async move |engine| {
            engine.lanes().lane(key).map(|lane| lane.snapshot_bytes())
        });
        let Some(bytes) = of_lane.await? else { return Ok(None) };
        held_bytes = held_bytes.saturating_add(bytes);
    }
    Ok(Some(held_bytes))
}
