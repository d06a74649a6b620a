//! Taking over a lane whose previous owner may still be running. `docs/design/replication.md` has the safety
//! argument. [`crate::lane::integrity::stores`] handles the later return of the stores that were unreachable.

use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;

use crate::chunks::{Chunks, StoreError};
use crate::ids::{Epoch, LaneId};
use crate::lane::integrity::stores::fence_deadline;
use crate::lane::{LaneConfig, LaneError};
use crate::log::{Coordinator, Remedy};
use crate::segment::{FenceMode, Listings, ReserveNumbers, Segments};
use crate::timeout::pause_tolerant_sleep;

/// The result of a takeover.
#[derive(Clone, Copy)]
pub(super) struct Takeover {
    pub epoch: Epoch,
    pub listings: Listings,
}

/// Obtains an epoch, fences the stores, and then lists their chunks. Returns `None`, and changes nothing, if
/// the coordinator issues no epochs.
pub(super) async fn take_over<E: Env, C: Chunks>(
    env: &E,
    segments: &Segments<C>,
    coordinator: &Rc<dyn Coordinator>,
    config: &LaneConfig,
) -> Result<Option<Takeover>, LaneError> {
    let lane = segments.lane();
    // The coordinator does not know the epochs of a lane that was written on a single node.
    let Some(epoch) = issue_epoch(&**coordinator, lane, newest_epoch(segments)).await? else {
        return Ok(None);
    };
    segments.share(epoch, reserve_from(coordinator, lane, epoch), config.log.planted.list_before_fence());
    let source = Rc::clone(coordinator);
    segments.set_sites(move || source.sites(lane));
    let mut listings = fence_enough(env, segments, &**coordinator, config).await?;
    // A lane with 1 replica cannot do without its draining members.
    let timeout =
        if segments.is_replicated() { config.log.fence_timeout } else { config.log.response_timeout };
    segments
        .list_draining(segments.all(), || pause_tolerant_sleep(env.clone(), timeout), &mut listings)
        .await?;
    let lag = pause_tolerant_sleep(env.clone(), config.log.fence_timeout);
    listings.has_timed_out |=
        segments.stripes().refresh_stores(epoch, true, lag, fence_deadline(env, config)).await?;
    let newest = newest_epoch(segments);
    if newest >= epoch {
        return Err(StoreError::Fenced { fence: newest.0 }.into());
    }
    segments.list().iter().for_each(|(_, stat)| segments.skip_to(stat.id.segment.0));
    Ok(Some(Takeover { epoch, listings }))
}

/// Fences and lists the stores. Fails if those that respond do not suffice, unless the coordinator permits one.
async fn fence_enough<E: Env, C: Chunks>(
    env: &E,
    segments: &Segments<C>,
    coordinator: &dyn Coordinator,
    config: &LaneConfig,
) -> Result<Listings, LaneError> {
    let (log, needed) = (&config.log, segments.min_replicas());
    let (mut stand_in_timeout, mut waited) = (log.stand_in_timeout, Duration::ZERO);
    loop {
        let timeout = stand_in_timeout.unwrap_or(log.response_timeout).max(log.fence_timeout);
        let [lag, deadline] =
            [log.fence_timeout, timeout].map(|time| pause_tolerant_sleep(env.clone(), time));
        let listings = segments.fence(segments.all(), FenceMode::Probe, lag, deadline).await?;
        let reachable = segments.visible();
        if segments.suffices(reachable) {
            return Ok(listings);
        }
        if listings.has_timed_out {
            waited += timeout;
        }
        let remedy = match (1..needed).contains(&reachable.len()) {
            true => coordinator.find_remedy(segments.lane(), segments.all().without(reachable), waited).await,
            false => Remedy::Nothing,
        };
        let why = match remedy {
            Remedy::OneReplica => return Ok(listings),
            Remedy::Wait if waited < log.response_timeout => {
                env.sleep_until(env.now().plus(log.create_retry_interval)).await;
                waited += log.create_retry_interval;
                continue;
            }
            Remedy::Replaced => "it is being reopened with a stand-in for one of its replicas".to_owned(),
            _ if listings.has_timed_out && stand_in_timeout.take().is_some() => continue,
            _ if reachable.len() < needed => {
                format!("{} of the group's replicas are reachable, and it needs {needed}", reachable.len())
            }
            _ => "the group's replicas in another site are unreachable, although their nodes are up".into(),
        };
        return Err(LaneError::Unavailable(why));
    }
}

/// Calls [`Coordinator::issue_epoch`].
pub(crate) async fn issue_epoch(
    coordinator: &dyn Coordinator,
    lane: LaneId,
    above: Epoch,
) -> Result<Option<Epoch>, LaneError> {
    let issued = coordinator.issue_epoch(lane, above).await;
    issued.map_err(|error| LaneError::Unavailable(format!("the control state issued no epoch: {error}")))
}

/// Returns the highest epoch of the visible chunks.
pub(super) fn newest_epoch<C: Chunks>(segments: &Segments<C>) -> Epoch {
    segments.list().iter().map(|(_, stat)| stat.epoch).max().unwrap_or(Epoch(0))
}

fn reserve_from(coordinator: &Rc<dyn Coordinator>, lane: LaneId, epoch: Epoch) -> ReserveNumbers {
    let coordinator = Rc::clone(coordinator);
    Box::new(move |first| {
        let coordinator = Rc::clone(&coordinator);
        Box::pin(async move {
            let reserved = coordinator.reserve_segments(lane, epoch, first).await;
            reserved.map_err(|_| match coordinator.newest_epoch(lane) {
                Some(newer) if newer > epoch => StoreError::Fenced { fence: newer.0 },
                _ => StoreError::NoSegmentNumber,
            })
        })
    })
}
