//! Takes the record of a lane from the markers on its stores: after a recovery of the control state, without any control
//! state, and for a salvage. `docs/design/log.md` has the safety argument, and `tests/models/disks.pml` the model.

use super::stored::{StoredLane, no_checkpoint, read_checkpoint};
use crate::chunks::Chunks;
use crate::ids::{Epoch, SegmentKind, StoreSet};
use crate::lane::LaneError;
use crate::lane::loading::records::check_key;
use crate::log::recover::{MarkerSearch, RecoverError, salvage_log};
use crate::log::{Coordinator, Inventory, LaneRecord, Planted};
use crate::segment::Segments;

/// Reads the lane by the newest lane record, among those in the markers and the coordinator's record `known`.
///
/// The newest record may never have been committed, and only some replicas may have the tail of its last run.
/// That needs no special care, because the takeover treats this tail like that of a committed record.
///
/// `committed` is the lane as already read by `known`, if the coordinator is not in doubt. The search is then
/// only a precaution, so `committed` is returned if a device leaves during the search.
pub(super) async fn read_newest<C: Chunks>(
    segments: &Segments<C>,
    known: Option<LaneRecord>,
    committed: Option<StoredLane<C>>,
    planted: Planted,
) -> Result<StoredLane<C>, LaneError> {
    let mut search =
        MarkerSearch::new(segments, known.as_ref().map_or(Epoch(0), |it| it.version.epoch)).await;
    let marker = match (search.next().await, committed) {
        (Err(RecoverError::Interrupted { .. }), Some(committed)) => return Ok(committed),
        (marker, _) => marker?,
    };
    let Some(newest) = marker.into_iter().chain(known).max_by_key(|record| record.version) else {
        // A wrong key also hides all markers, and must not be reported as a lane without a checkpoint.
        check_keys(segments).await?;
        return Err(no_checkpoint());
    };
    let stored = StoredLane::read(segments, newest, planted).await?;
    // The newest marker may be damaged. Acknowledged records beyond the chosen log reveal that.
    search.check_reaches(&stored.log)?;
    Ok(stored)
}

/// Fails if the lane was written with another key, which makes all its markers unreadable.
async fn check_keys<C: Chunks>(segments: &Segments<C>) -> Result<(), LaneError> {
    for (store_number, stat) in segments.list(|_, stat| stat.id.kind == SegmentKind::Checkpoint).await {
        if let Some(chunk) = segments.store(store_number).open(stat.id) {
            check_key(segments, &chunk, stat.id.segment).await?;
        }
    }
    Ok(())
}

/// Checks that enough stores have listed all their devices to find the latest acknowledged write.
///
/// Each such write is on at least `min_replicas` of the n stores, so n - `min_replicas` + 1 complete answers
/// include one with that write. With stores A, B and C and a minimum of 2, a write on A and B is found by any
/// two answers. The `lost` stores have lost chunks, so their answers do not count.
pub(super) async fn check_answers<C: Chunks>(
    segments: &Segments<C>,
    min_replicas: usize,
    lost: StoreSet,
) -> Result<(), LaneError> {
    let mut answers = 0;
    for store in segments.visible().without(lost).iter().map(|at| segments.store(at)) {
        let inventory = segments
            .with_timeout(store.refresh_range(segments.lane().key, segments.horizon()..=u64::MAX))
            .await;
        answers += usize::from(inventory.is_ok_and(|it| it != Inventory::Partial));
    }
    // A store that has been abandoned is no longer in the layout, but may have had the newest writes.
    let all = segments.all().with(lost).len();
    let needed = (all + 1).saturating_sub(min_replicas);
    if answers >= needed {
        return Ok(());
    }
    Err(LaneError::Incomplete(format!(
        "since the recovery, {answers} of its {all} replicas have answered with all their devices, and it takes {needed} \
         to find its latest writes"
    )))
}

/// Commits the newest record whose checkpoint the `accepted` stores have, with as much of its log as they have.
///
/// # Errors
/// [`LaneError::Incomplete`] if one of those stores does not respond, or if they have nothing and another may.
/// [`LaneError::Lost`] if no store has a checkpoint.
pub(super) async fn salvage<C: Chunks>(
    segments: &Segments<C>,
    coordinator: &dyn Coordinator,
    accepted: StoreSet,
) -> Result<(), LaneError> {
    segments.restrict_to(accepted);
    // The salvage would otherwise lose more than the operator has accepted.
    if !accepted.and(segments.all()).without(segments.visible()).is_empty() {
        return Err(LaneError::Incomplete("a replica that its salvage needs does not respond".into()));
    }
    let sequence = |record: &LaneRecord| record.root.map(|root| root.sequence);
    let mut known = coordinator.record(segments.lane()).filter(|record| record.root.is_some());
    let was_written = known.is_some();
    let mut search = MarkerSearch::new(segments, Epoch(0)).await;
    // Try the lane records from the newest to the oldest, until one has a readable checkpoint.
    loop {
        let marker = search.next().await?;
        let is_last = marker.is_none();
        // The markers take precedence, because the runs in the coordinator's record may end before writes
        // that these stores have. That record is tried only when the search has passed its checkpoint, whose
        // marker may be damaged.
        let unmarked = known.take_if(|known| sequence(known) > marker.as_ref().and_then(sequence));
        for candidate in unmarked.into_iter().chain(marker) {
            match salvage_from(segments, candidate).await {
                Ok(record) => {
                    let committed = coordinator.commit(segments.lane(), record).await;
                    return committed.map_err(|error| RecoverError::Commit(error.to_string()).into());
                }
                // These stores lack the checkpoint, but may have an older one.
                Err(LaneError::Corrupt(_) | LaneError::Incomplete(_)) => {}
                Err(error) => return Err(error),
            }
        }
        if is_last {
            break;
        }
    }
    check_keys(segments).await?;
    // No checkpoint was found. The lane is lost only if it had one, and if every device has been searched.
    if !was_written {
        Ok(())
    } else if segments.visible() == segments.all() && segments.recovery_inventory() != Inventory::Partial {
        Err(LaneError::Lost)
    } else {
        Err(LaneError::Incomplete("the replicas that its salvage has accepted have no state of it".into()))
    }
}

/// Returns `record`, with its log ended where the stores first lack a log record. Fails if they lack its
/// checkpoint.
async fn salvage_from<C: Chunks>(
    segments: &Segments<C>,
    record: LaneRecord,
) -> Result<LaneRecord, LaneError> {
    // An earlier candidate may have registered its segments.
    segments.clear().await;
    let (checkpoint, _) = read_checkpoint(segments, record.root.ok_or_else(no_checkpoint)?).await?;
    Ok(salvage_log(segments, record, checkpoint.position).await?)
}
