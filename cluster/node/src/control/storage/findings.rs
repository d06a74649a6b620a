//! Findings about corrupt data, full storage below devices, and groups that reject writes.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_api::{Definition, Finding, codes};
use ashlar_config::Bytes;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::{LaneError, OtherCopies, ScrubCorruption};
use ashlar_engine::store::BackingReport;
use ashlar_state::{Name, State, VolumeId};
use uuid::Uuid;

use super::dispatch::Dispatcher;
use super::error::is_commit_failure;
use super::placement::GroupLane;
use crate::data::interface::DynEngine;

/// Maximum number of corruptions that a finding lists individually.
const CORRUPTIONS_LISTED_MAX: usize = 5;

/// A problem, as a data reactor knows it: by ID instead of by name.
enum Problem {
    LostSlots {
        device: Uuid,
        slots: usize,
    },
    LowBacking {
        device: Uuid,
        report: BackingReport,
    },
    /// The first few of the `count` corruptions of a lane that fall under `definition`.
    Corruptions {
        lane: LaneKey,
        definition: &'static Definition,
        listed: Vec<ScrubCorruption>,
        count: usize,
    },
    Failure {
        lane: LaneKey,
        error: LaneError,
    },
}

/// Returns the findings about the devices and lanes of all reactors. A group has at most one finding per code.
pub(super) async fn collect(dispatcher: &Dispatcher, state: &State) -> Vec<Finding> {
    let problems = dispatcher.on_all(async |engine| problems(engine).await).await.unwrap_or_default();
    let placement = dispatcher.placement();
    let group_of = |lane| Some(state.catalog().group_by_id(placement.lane(lane).group)?.0);
    let mut findings = Vec::new();
    let mut damage = BTreeMap::new();
    let mut uncommitted = BTreeSet::new();
    for problem in problems.into_iter().flatten() {
        match problem {
            Problem::LostSlots { device, slots } => findings.extend(lost_slots(state, device, slots)),
            Problem::LowBacking { device, report } => findings.extend(low_backing(state, device, &report)),
            Problem::Corruptions { lane, definition, listed, count } => {
                let Some(group) = group_of(lane) else { continue };
                let damage =
                    damage.entry((group, definition.code)).or_insert_with(|| Damage::new(definition));
                damage.count += count;
                damage.details.extend(listed.iter().map(|it| describe(state, &placement.lane(lane), it)));
            }
            Problem::Failure { lane, error: LaneError::Corrupt(defect) } => {
                let Some(group) = group_of(lane) else { continue };
                let definition = &codes::integrity::GROUP_METADATA_CORRUPT;
                let damage =
                    damage.entry((group, definition.code)).or_insert_with(|| Damage::new(definition));
                damage.is_read_only = true;
                damage.details.insert(0, format!("Writes fail: {defect}."));
            }
            Problem::Failure { lane, error } if is_commit_failure(&error) => {
                uncommitted.extend(group_of(lane))
            }
            // The device that caused the failure is reported instead.
            Problem::Failure { .. } => {}
        }
    }
    findings.extend(damage.into_iter().map(|((group, _), damage)| damage.into_finding(group)));
    findings.extend(failed_commit(state, &uncommitted));
    findings
}

async fn problems(engine: &dyn DynEngine) -> Vec<Problem> {
    let mut problems = Vec::new();
    if let Some(pool) = engine.local_pool() {
        for store in pool.devices() {
            if let slots @ 1.. = store.status().lost_slots {
                problems.push(Problem::LostSlots { device: store.device(), slots });
            }
        }
        problems.extend(
            pool.low_backings().into_iter().map(|(device, report)| Problem::LowBacking { device, report }),
        );
    }
    for (lane, report) in engine.lanes().reports().await {
        let mut corruptions = report.scrub.corruptions;
        corruptions.sort_by_key(|corruption| classify(corruption).code);
        for alike in corruptions.chunk_by(|a, b| classify(a).code == classify(b).code) {
            let listed = alike.iter().take(CORRUPTIONS_LISTED_MAX).cloned().collect();
            problems.push(Problem::Corruptions {
                lane,
                definition: classify(&alike[0]),
                listed,
                count: alike.len(),
            });
        }
    }
    for lane in engine.lanes().open_lanes() {
        let failure = engine.lanes().lane(lane).and_then(|lane| lane.failure());
        problems.extend(failure.map(|error| Problem::Failure { lane, error }));
    }
    problems
}

/// Chooses the advice. Data is to be rewritten only if it is known to have no usable copy.
fn classify(corruption: &ScrubCorruption) -> &'static Definition {
    match (corruption.other_copies, corruption.block) {
        (OtherCopies::Intact | OtherCopies::Unverified, _) => &codes::integrity::REPLICA_CORRUPT,
        (OtherCopies::Unusable, Some(_)) => &codes::integrity::BLOCKS_CORRUPT,
        (OtherCopies::Unusable, None) => &codes::integrity::GROUP_METADATA_CORRUPT,
    }
}

/// The corruptions of one kind in all lanes of a group.
struct Damage {
    definition: &'static Definition,
    count: usize,
    /// One sentence for each listed corruption.
    details: Vec<String>,
    is_read_only: bool,
}

impl Damage {
    fn new(definition: &'static Definition) -> Self {
        Self { definition, count: 0, details: Vec::new(), is_read_only: false }
    }

    fn into_finding(self, group: &Name) -> Finding {
        let finding = |cause: String| Finding::new(self.definition, group, cause);
        let finding = match self.count {
            _ if self.is_read_only => {
                finding(format!("Group {group} is read-only, because its metadata is corrupt."))
            }
            1 => finding(format!("Group {group} has 1 unrepaired corruption.")),
            count => finding(format!("Group {group} has {count} unrepaired corruptions.")),
        };
        self.details.into_iter().take(CORRUPTIONS_LISTED_MAX).fold(finding, Finding::impact)
    }
}

fn describe(state: &State, lane: &GroupLane, corruption: &ScrubCorruption) -> String {
    let volume = corruption.volume.and_then(|id| state.catalog().volumes().get(&VolumeId(id.0)));
    let location = match volume.zip(corruption.block) {
        Some((volume, block)) => {
            format!("Volume {}, block {} of 4 KiB", volume.name, lane.volume_block(block))
        }
        None => format!("Segment {}, byte {}", corruption.segment.0, corruption.byte),
    };
    let outlook = match corruption.other_copies {
        OtherCopies::Intact => "; another replica is intact",
        OtherCopies::Unverified => "",
        OtherCopies::Unusable => "; no intact replica is reachable",
    };
    format!("{location}: {}{outlook}.", corruption.what)
}

/// Returns the words for a device of this node, unless the device has been removed.
pub(super) fn describe_device(state: &State, id: Uuid) -> Option<String> {
    let node = state.membership().node_name(state.local_node());
    Some(format!("device {} of node {node}", state.devices().all().get(&id)?.path))
}

fn lost_slots(state: &State, id: Uuid, slots: usize) -> Option<Finding> {
    let cause =
        format!("Both headers are corrupt in {slots} of the slots on {}.", describe_device(state, id)?);
    Some(Finding::new(&codes::integrity::SLOT_HEADERS_CORRUPT, id, cause))
}

fn low_backing(state: &State, id: Uuid, report: &BackingReport) -> Option<Finding> {
    let device = describe_device(state, id)?;
    let cause = match report.file.map(|file| Bytes::new(file.free_bytes).rounded()) {
        Some(free) if report.is_full => {
            format!("The file system below {device} is full, or a quota is reached ({free} free).")
        }
        Some(free) => format!("The file system below {device} is nearly full ({free} free)."),
        None => format!("The thin pool or file system below {device} is full."),
    };
    let finding = Finding::new(&codes::node::BACKING_SPACE_LOW, id, cause);
    Some(if report.is_full {
        finding.impact("Writes that need new space on the device fail.")
    } else {
        finding
    })
}

fn failed_commit(state: &State, groups: &BTreeSet<&Name>) -> Option<Finding> {
    let impact = match (groups.first()?, groups.len() - 1) {
        (first, 0) => format!("Group {first} rejects writes."),
        (first, others) => format!("Group {first} and {others} more reject writes."),
    };
    let node = state.membership().node_name(state.local_node());
    let cause = format!("Node {node} could not commit a change of the control state.");
    Some(Finding::new(&codes::node::STATE_COMMIT_FAILED, &node, cause).impact(impact))
}
