//! Online checks: verifies groups on request, one reactor at a time, while hosts use them.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_control::service::{CheckedGroup, ControlHandle, Corruption};
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::VerifyReport;
use ashlar_env::Spawn;
use ashlar_state::{GroupId, Name, State, VolumeId};
use futures_lite::future::{or, pending};

use super::{finish, is_shutting_down, released};
use crate::control::storage::dispatch::Dispatcher;
use crate::control::storage::placement::GroupLane;
use crate::data::Stopped;
use crate::ownership::lane_keys;
use crate::platform::Platform;

/// The lanes of each group that a check must cover.
type Targets = BTreeMap<Name, Vec<LaneKey>>;

/// Runs checks and collects their findings.
pub(crate) struct Checker<P: Platform> {
    env: P::Env,
    dispatcher: Rc<Dispatcher>,
    control: ControlHandle,
}

impl<P: Platform> Checker<P> {
    pub fn new(env: P::Env, dispatcher: Rc<Dispatcher>, control: ControlHandle) -> Self {
        Self { env, dispatcher, control }
    }

    /// Starts to verify `group`, or all groups, in the background.
    pub async fn start(self: &Rc<Self>, operation: u64, group: Option<GroupId>) {
        let only = self.lanes_of(group);
        let _ = self
            .dispatcher
            .on_all(async move |engine| engine.verifier().prepare(operation, only.as_deref()))
            .await;
        let checker = Rc::clone(self);
        self.env.spawn(async move {
            let cancel = async {
                released(&checker.control, operation).await;
                checker.dispatcher.on_all(async move |engine| engine.verifier().cancel(operation)).await?;
                // The run notices that, and cleans up.
                pending().await
            };
            let _ = or(checker.run(operation, group), cancel).await;
        });
    }

    /// Fails a check that was running when the node last stopped.
    pub fn fail_interrupted(&self, operation: u64) {
        let env = self.env.clone();
        let control = self.control.clone();
        let failure = Some("it was interrupted by a shutdown of the node".to_owned());
        self.env.spawn(async move { finish(&env, &control, operation, failure).await });
    }

    /// Returns the findings of a check so far, or `None` if they are no longer retained.
    pub async fn findings(&self, operation: u64) -> Option<Vec<CheckedGroup>> {
        let reactors = self.dispatcher.on_all(async move |engine| engine.verifier().findings(operation));
        let reactors: Vec<_> = reactors.await.ok()?.into_iter().collect::<Option<_>>()?;
        let mut groups = Vec::new();
        let mut index_of = BTreeMap::new();
        for (key, report) in reactors.into_iter().flatten() {
            let lane = self.dispatcher.placement().lane(key);
            let index = *index_of.entry(lane.group).or_insert(groups.len());
            if index == groups.len() {
                groups.push(CheckedGroup {
                    group: lane.group,
                    blocks: 0,
                    pages: 0,
                    read_bytes: 0,
                    verified_segments: 0,
                    corruptions: Vec::new(),
                    more_corruptions: 0,
                });
            }
            add_findings(&mut groups[index], &lane, report);
        }
        Some(groups)
    }

    async fn run(&self, operation: u64, group: Option<GroupId>) -> Result<(), Stopped> {
        let before = self.targets(group);
        let only = self.lanes_of(group);
        let state = self.control.state();
        let results = self
            .dispatcher
            .on_all(async move |engine| engine.verifier().run(operation, only.as_deref(), &state).await);
        let verified: Result<Vec<_>, String> = results.await?.into_iter().collect();
        self.dispatcher.on_all(async move |engine| engine.progress().remove(operation)).await?;
        let failure = match verified {
            Ok(verified) => {
                let verified = verified.into_iter().flatten().collect();
                let failure = describe_skipped(&before, &self.control.state(), &verified);
                if failure.is_some() && is_shutting_down(&self.control) {
                    return Ok(());
                }
                failure
            }
            Err(cause) => Some(cause),
        };
        finish(&self.env, &self.control, operation, failure).await;
        Ok(())
    }

    fn lanes_of(&self, group: Option<GroupId>) -> Option<Vec<LaneKey>> {
        Some(self.dispatcher.placement().lanes(group?).iter().map(|lane| lane.key).collect())
    }

    fn targets(&self, only: Option<GroupId>) -> Targets {
        let state = self.control.state();
        let groups = state.log_groups();
        let groups = groups.filter(|(_, group)| only.is_none_or(|only| only == group.id));
        groups.map(|(name, group)| (name.clone(), lane_keys(group).collect())).collect()
    }
}

/// Describes the groups that existed both `before` and `after` a check but were not `verified`, if any. That
/// includes a group that has moved, because its new owner may not check it.
fn describe_skipped(before: &Targets, after: &State, verified: &BTreeSet<LaneKey>) -> Option<String> {
    let is_skipped = |(name, lanes): &(&Name, &Vec<LaneKey>)| {
        after.catalog().groups().get(*name).is_some_and(|group| lane_keys(group).eq(lanes.iter().copied()))
            && after.catalog().has_log_volume(name)
            && !lanes.iter().all(|lane| verified.contains(lane))
    };
    let names: Vec<_> = before.iter().filter(is_skipped).map(|(name, _)| name.as_str()).collect();
    match names[..] {
        [] => None,
        [name] => Some(format!("group {name} is offline and was not checked; see `ashlar status`")),
        _ => Some(format!(
            "{} groups are offline and were not checked: {}; see `ashlar status`",
            names.len(),
            names.join(", ")
        )),
    }
}

/// Adds the findings of one lane to those of its group.
fn add_findings(group: &mut CheckedGroup, lane: &GroupLane, report: VerifyReport) {
    group.blocks += report.blocks;
    group.pages += report.pages;
    group.read_bytes += report.bytes;
    group.verified_segments += report.counted;
    group.more_corruptions += report.more_corruptions;
    group.corruptions.extend(report.corruptions.into_iter().map(|found| Corruption {
        volume: found.volume.map(|id| VolumeId(id.0)),
        snapshot: found.snapshot.map(u64::from),
        in_volume: found.in_volume,
        // In a striped group, blocks between the first and the last may belong to other lanes.
        blocks: Some((lane.volume_block(*found.blocks.start()), lane.volume_block(*found.blocks.end()))),
        slot: found.location.and_then(|location| location.slot),
        segment_offset: found.location.map(|location| (location.segment.0, location.byte)),
        repaired: found.repaired,
        has_intact_replica: found.has_intact_replica,
        cause: found.what,
    }));
    group.corruptions.extend(report.corrupt_shards.iter().map(|(location, repaired)| Corruption {
        slot: location.slot,
        repaired: *repaired,
        cause: format!("shard {} of stripe {} is corrupt", location.replica, location.segment.0),
        ..Corruption::default()
    }));
    group.corruptions.extend(report.miscounted.iter().map(|(segment, recorded, found)| Corruption {
        segment_offset: Some((segment.0, 0)),
        cause: format!(
            "space accounting records {recorded} live granules of 64 bytes, but {found} were found"
        ),
        ..Corruption::default()
    }));
}
