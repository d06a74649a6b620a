//! Verifying groups beside their hosts, when somebody asks for it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::api::Phase;
use ashlar_control::service::{CheckedGroup, Damaged, Progress};
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::{Corruption, LaneError, VerifyReport};
use ashlar_env::{Clock, Spawn};
use ashlar_state::{Group, GroupId, Name, VolumeId};

use super::home::Home;
use super::lanes::Lane;
use crate::node::reservations::Control;

/// What is read at most, in bytes a second. It also rests longer than it reads, so that hosts hardly notice.
const BYTES_PER_SECOND: u64 = 256 << 20;

/// Checks that are remembered.
const KEPT: usize = 8;

/// How often progress is told, and whether the check is to end.
const LOOK: Duration = Duration::from_millis(50);

/// The last checks, by operation.
pub(super) type Checks = RefCell<BTreeMap<u64, Rc<Check>>>;

/// A check, over or not.
#[derive(Default)]
pub(super) struct Check {
    /// What was found, by group.
    found: RefCell<Vec<(LaneKey, Rc<RefCell<VerifyReport>>)>>,
    /// Somebody wants it to end.
    is_stopped: Cell<bool>,
}

impl Home {
    /// Gets ready to verify `group`, or all, as far as they are on this reactor.
    pub fn expect_check(&self, operation: u64, group: Option<LaneKey>) {
        let mut checks = self.checks.borrow_mut();
        checks.insert(operation, Rc::default());
        while checks.len() > KEPT {
            checks.pop_first();
        }
        let size = |group: &LaneKey| {
            let report = self.groups.lane(*group).map(|lane| lane.report());
            report.map_or(0, |report| report.live_bytes * u64::from(report.replicas))
        };
        let total_bytes = self.groups_of(group).iter().map(size).sum();
        self.drains.borrow_mut().insert(operation, Progress { done_bytes: 0, total_bytes });
    }

    /// Begins to verify `group`, or all, reactor by reactor; says so to the control plane when it has ended.
    pub fn check(self: Rc<Self>, operation: u64, group: Option<LaneKey>, control: Control) {
        let home = Rc::clone(&self);
        self.env().spawn(async move {
            let seats = &home.seats;
            let before = wanted(&control, group);
            let checked = move |home: Rc<Self>| async move { home.check_here(operation, group).await };
            let checked = seats.run_on_all(checked).await.map_err(|reason| reason.cause);
            let checked = checked.and_then(|all| all.into_iter().collect::<Result<Vec<_>, String>>());
            let over = move |home: Rc<Self>| async move { home.drains.borrow_mut().remove(&operation) };
            let _ = seats.run_on_all(over).await;
            let failure = match checked {
                Ok(checked) => {
                    let missed = missed(&before, &wanted(&control, group), &checked.concat());
                    if missed.is_some() {
                        home.unless_it_stops(&control).await;
                    }
                    missed
                }
                Err(why) => Some(why),
            };
            home.finish(operation, failure, &control).await;
        });
    }

    /// Waits for the end of a node that stops: it has closed its groups, so operations fail, and the next start sees to them.
    pub(super) async fn unless_it_stops(&self, control: &Control) {
        while control.get().is_some_and(|control| control.node().phase() == Phase::Draining) {
            self.env().sleep_until(self.env().now().plus(LOOK)).await;
        }
    }

    /// `group`, if it is open on this reactor, or all that are.
    fn groups_of(&self, group: Option<LaneKey>) -> Vec<LaneKey> {
        let mut open = self.groups.open_lanes();
        open.retain(|open| group.is_none_or(|group| group == self.seats.lane(*open).of));
        open
    }

    /// Verifies those groups that are on this reactor. Which.
    async fn check_here(&self, operation: u64, group: Option<LaneKey>) -> Result<Vec<LaneKey>, String> {
        let check = self.checks.borrow().get(&operation).cloned().unwrap_or_default();
        let (mut verified, mut before) = (Vec::new(), 0);
        for group in self.groups_of(group) {
            if !self.groups.is_open(group) {
                continue;
            }
            let found = Rc::<RefCell<VerifyReport>>::default();
            check.found.borrow_mut().push((group, Rc::clone(&found)));
            let Some(lane) = self.groups.lane(group) else {
                // It was never written, so there is nothing to read.
                verified.push(group);
                continue;
            };
            let watched = async {
                while !check.is_stopped.get() {
                    self.note_bytes(operation, before + found.borrow().bytes);
                    self.env().sleep_until(self.env().now().plus(LOOK)).await;
                }
                Err("the check was cancelled".to_owned())
            };
            let verify = async {
                match lane.verify(BYTES_PER_SECOND, &found).await {
                    Err(LaneError::Closed) => Ok(false),
                    ended => ended.map(|_| true).map_err(|error| error.to_string()),
                }
            };
            if futures_lite::future::or(verify, watched).await? {
                verified.push(group);
            }
            before += found.borrow().bytes;
            self.note_bytes(operation, before);
        }
        Ok(verified)
    }

    fn note_bytes(&self, operation: u64, done_bytes: u64) {
        if let Some(progress) = self.drains.borrow_mut().get_mut(&operation) {
            progress.done_bytes = done_bytes;
            progress.total_bytes = progress.total_bytes.max(done_bytes);
        }
    }

    /// Ends a check early.
    pub fn stop_check(&self, operation: u64) {
        if let Some(check) = self.checks.borrow().get(&operation) {
            check.is_stopped.set(true);
        }
    }

    /// What a check has found so far.
    pub fn checked(&self, operation: u64) -> Option<Vec<CheckedGroup>> {
        let check = self.checks.borrow().get(&operation).cloned()?;
        let found = check.found.borrow();
        let checked = |(group, found): &(LaneKey, Rc<RefCell<VerifyReport>>)| {
            checked_group(&self.seats.lane(*group), &found.borrow())
        };
        Some(found.iter().map(checked).collect())
    }
}

/// The groups of the control state that are to be verified, by name, with their lanes.
type Wanted = BTreeMap<Name, Vec<LaneKey>>;

fn wanted(control: &Control, only: Option<LaneKey>) -> Wanted {
    let Some(control) = control.get() else { return Wanted::new() };
    let state = control.state();
    let groups = state.log_groups().filter(|(_, group)| only.is_none_or(|only| only.0 == group.id.0));
    let lanes = |group: &Group| group.lanes().map(|lane| LaneKey(lane.0)).collect();
    groups.map(|(name, group)| (name.clone(), lanes(group))).collect()
}

/// What to say of groups that were there `before` and `after` the check and are not among those `verified`.
fn missed(before: &Wanted, after: &Wanted, verified: &[LaneKey]) -> Option<String> {
    let is_missed = |(name, lanes): &(&Name, &Vec<LaneKey>)| {
        after.get(*name) == Some(*lanes) && !lanes.iter().all(|lane| verified.contains(lane))
    };
    let names: Vec<_> = before.iter().filter(is_missed).map(|(name, _)| name.as_str()).collect();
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

/// What was found in groups, those with several lanes as one.
pub(super) fn joined(found: Vec<CheckedGroup>) -> Vec<CheckedGroup> {
    let mut all: Vec<CheckedGroup> = Vec::new();
    for one in found {
        match all.iter_mut().find(|sum| sum.group == one.group) {
            None => all.push(one),
            Some(sum) => {
                sum.blocks += one.blocks;
                sum.pages += one.pages;
                sum.read_bytes += one.read_bytes;
                sum.verified_segments += one.verified_segments;
                sum.damages.extend(one.damages);
                sum.more_damages += one.more_damages;
            }
        }
    }
    all
}

fn checked_group(lane: &Lane, found: &VerifyReport) -> CheckedGroup {
    let miscounted = found.miscounted.iter().map(|(segment, counted, met)| Damaged {
        place: Some((segment.0, 0)),
        what: format!("space accounting records {counted} live granules of 64 bytes, but {met} were found"),
        ..Damaged::default()
    });
    CheckedGroup {
        group: GroupId(lane.of.0),
        blocks: found.blocks,
        pages: found.pages,
        read_bytes: found.bytes,
        verified_segments: found.counted,
        damages: found.corruptions.iter().map(|damage| damaged(lane, damage)).chain(miscounted).collect(),
        more_damages: found.more_corruptions,
    }
}

fn damaged(lane: &Lane, damage: &Corruption) -> Damaged {
    Damaged {
        volume: damage.volume.map(|id| VolumeId(id.0)),
        snapshot: damage.snapshot.map(u64::from),
        in_volume: damage.in_volume,
        // Of a page's blocks others than the first and the last may be another lane's.
        blocks: Some((lane.whole_block(*damage.blocks.start()), lane.whole_block(*damage.blocks.end()))),
        slot: damage.location.and_then(|place| place.slot),
        place: damage.location.map(|place| (place.segment.0, place.byte)),
        mended: damage.repaired,
        what: damage.what.clone(),
    }
}
