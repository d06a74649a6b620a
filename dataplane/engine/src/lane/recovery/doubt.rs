//! Derives the coordinator's records of a lane from its stores, after a recovery of the control state or for a salvage.
//! `docs/design/disaster-recovery.md` has the safety argument.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_env::Env;

use super::Stores;
use super::find_checkpoint::newest_up_to;
use super::takeover::take_over;
use crate::chunks::Chunks;
use crate::format::checkpoint::{Checkpoint, SegmentRecord};
use crate::ids::{LaneId, ReplicaSet, SegmentId, SegmentKind};
use crate::lane::committer::committed_checkpoint;
use crate::lane::{LaneConfig, LaneError};
use crate::log::recover::{DerivedLog, RecoverError, derive_log};
use crate::log::{CheckpointMin, Coordinator, Doubt, Inventory};
use crate::segment::Segments;

/// Maximum number of checkpoints that are considered. All but the last were never committed.
const CANDIDATES_MAX: usize = 64;

/// Commits the checkpoint and the decisions that the stores of `lane` show, if those of `coordinator` are in doubt.
/// Changes no chunk.
///
/// # Errors
/// [`LaneError::Incomplete`] if the stores that respond may lack acknowledged writes. Otherwise as for a recovery.
pub(super) async fn resolve_doubt<E: Env, C: Chunks>(
    env: &E,
    stores: &Stores<C>,
    lane: LaneId,
    coordinator: &Rc<dyn Coordinator>,
    config: &LaneConfig,
) -> Result<(), LaneError> {
    if coordinator.doubt(lane).is_none() {
        return Ok(());
    }
    // A store that is merely slow may be the only one with the latest writes.
    let mut config = *config;
    config.log.fence_timeout = config.log.fence_timeout.max(config.log.response_timeout);
    config.recent_segments = u64::MAX;
    let (segments, _) = take_over(env, stores, lane, coordinator, &config).await?;
    let Some(doubt) = coordinator.doubt(lane) else { return Ok(()) };
    let are_binding = matches!(doubt, Doubt::Outdated { .. }) && !config.planted.open_stale_replica();
    if let Doubt::Salvaged(accepted) = doubt {
        segments.restrict_to(accepted);
    }
    let check_answers = async || match doubt {
        Doubt::Outdated { min_replicas, lost } if are_binding => {
            check_answers(&segments, min_replicas, lost).await
        }
        // Otherwise it would lose more than the operator has accepted.
        Doubt::Salvaged(accepted) if !accepted.and(segments.all()).without(segments.visible()).is_empty() => {
            let cause = "a replica that its salvage needs does not respond";
            Err(LaneError::Incomplete(cause.to_owned()))
        }
        _ => Ok(()),
    };
    check_answers().await?;
    let derived = choose_checkpoint(&segments, &**coordinator, are_binding).await?;
    // The search skips the chunks of a store that fails meanwhile.
    check_answers().await?;
    let derived = derived.map(|(checkpoint, log)| (checkpoint, log.decisions));
    let committed = coordinator.commit_derived(lane, segments.epoch(), derived).await;
    committed.map_err(|error| RecoverError::Commit(error.to_string()).into())
}

/// Checks that any `min_replicas` stores include one that lists all it has received.
async fn check_answers<C: Chunks>(
    segments: &Segments<C>,
    min_replicas: usize,
    lost: ReplicaSet,
) -> Result<(), LaneError> {
    let mut answers = 0;
    for store in segments.visible().without(lost).iter().map(|at| segments.store(at)) {
        let inventory = segments.with_timeout(store.refresh_listing(segments.lane().key)).await;
        answers +=
            usize::from(inventory.is_ok_and(|it| it != Inventory::Partial) && !store.has_unlisted_holders());
    }
    let (all, needed) = (segments.all().len(), (segments.all().len() + 1).saturating_sub(min_replicas));
    if answers >= needed {
        return Ok(());
    }
    Err(LaneError::Incomplete(format!(
        "since the recovery, {answers} of its {all} replicas have answered with all their devices, and it takes {needed} \
         to find its latest writes"
    )))
}

/// Returns the checkpoint from which the log leads furthest, and that log. Among those, it prefers one that has all
/// its segments, and then the newest. Returns `None` if the lane has never had one.
///
/// The newest checkpoint alone would not do. If it was never committed, a later recovery may have deleted its segments.
async fn choose_checkpoint<C: Chunks>(
    segments: &Segments<C>,
    coordinator: &dyn Coordinator,
    are_binding: bool,
) -> Result<Option<(CheckpointMin, DerivedLog)>, LaneError> {
    let (lane, epoch) = (segments.lane(), segments.epoch());
    let known = committed_checkpoint(coordinator, lane);
    let (mut candidates, mut sequence_max) = (Vec::new(), u64::MAX);
    while candidates.len() < CANDIDATES_MAX {
        // The known epoch rules out the checkpoints that its recovery has passed over.
        let record = match newest_up_to(segments, known.filter(|_| are_binding), sequence_max).await {
            Ok(record) => record,
            Err(LaneError::Corrupt(_)) if !candidates.is_empty() => break,
            Err(LaneError::Corrupt(_)) if known.is_none() => return Ok(None),
            Err(LaneError::Corrupt(_)) if !are_binding => {
                if segments.all().without(segments.visible()).is_empty()
                    && segments.recovery_inventory() != Inventory::Partial
                {
                    return Err(LaneError::Lost);
                }
                let cause = "the replicas that its salvage has accepted have no state of it";
                return Err(LaneError::Incomplete(cause.to_owned()));
            }
            Err(error) => return Err(error),
        };
        if let Some(known) = known.filter(|known| are_binding && record.sequence < known.sequence) {
            if !candidates.is_empty() {
                break;
            }
            let cause = format!(
                "found checkpoint {}, but checkpoint {} was committed",
                record.sequence, known.sequence
            );
            return Err(LaneError::Incomplete(cause));
        }
        let log = derive_log(segments, coordinator, record.position, are_binding).await?;
        let is_complete = count_missing(segments, &record) <= record.lost.into();
        let is_final = is_complete && log.defect.is_none();
        let checkpoint =
            CheckpointMin { lane, epoch, sequence: record.sequence, segment: record.position.segment };
        candidates.push((is_complete, checkpoint, log));
        match record.sequence.checked_sub(1) {
            Some(earlier) if !is_final => sequence_max = earlier,
            _ => break,
        }
    }
    let best = candidates.into_iter().min_by_key(|(is_complete, _, log)| Reverse((log.tip(), *is_complete)));
    let (_, checkpoint, log) = best.expect("the search has found a checkpoint");
    match log.defect {
        Some(RecoverError::Missing { segment }) if are_binding => Err(LaneError::Incomplete(format!(
            "its log continues in segment {}, which no reachable replica has",
            segment.0
        ))),
        Some(defect) if are_binding => Err(defect.into()),
        _ => Ok(Some((checkpoint, log))),
    }
}

/// Returns the number of segments that `record` needs, and that the visible stores lack.
fn count_missing<C: Chunks>(segments: &Segments<C>, record: &Checkpoint) -> usize {
    let table: BTreeMap<_, _> = record.segments.iter().map(|it| (it.id, it)).collect();
    let durable =
        |id: SegmentId| record.open.iter().find(|(open, _)| *open == id).map_or(0, |(_, bytes)| *bytes);
    let is_present = |it: &SegmentRecord| {
        if let Some(member) = &it.stripe {
            return segments.stripes().may_have(&member.stripe);
        }
        let has_enough = |at| {
            let stat = segments.store(at).stat(segments.find(it.id, it.kind, at));
            stat.is_some_and(|stat| {
                stat.sealed.is_none_or(|seal| seal.length >= it.sealed.unwrap_or(durable(it.id)))
            })
        };
        segments.visible().iter().any(has_enough)
    };
    let is_replayed = |it: &SegmentRecord| it.kind == SegmentKind::Log && it.id >= record.position.segment;
    let lacks = |it: &&SegmentRecord| match &it.targets {
        Some(targets) => {
            !targets.iter().all(|target| table.get(&target.segment).is_some_and(|it| is_present(it)))
        }
        None => !is_replayed(it) && !is_present(it),
    };
    // The counts of live data do not include the deltas.
    let has_deltas = !record.delta.is_empty() || !record.earlier_deltas.is_empty();
    let is_needed = |it: &&SegmentRecord| it.live > 0 || (has_deltas && it.kind == SegmentKind::Log);
    record.segments.iter().filter(is_needed).filter(lacks).count()
}
