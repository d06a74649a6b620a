//! Taking over a lane whose previous owner may still be running. `docs/design/takeover.md` has the safety
//! argument. [`crate::lane::integrity::stores`] handles the later return of the stores that were unreachable.

use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;

use super::Stores;
use crate::chunks::{ChunkStat, Chunks, StoreError};
use crate::encryption::LaneCipher;
use crate::ids::{ChecksumSeed, Epoch, LaneId, SecretGenerator, StoreSet};
use crate::lane::committer::committed_checkpoint;
use crate::lane::integrity::stores::fence_deadline;
use crate::lane::{LaneConfig, LaneError};
use crate::log::{Coordinator, Inventory, SpareAnswer, fencing, follow_layout, request_spare};
use crate::segment::{FenceMode, Fencing, Listings, Segments};
use crate::timeout::pause_tolerant_sleep;

/// The number of consecutive segments that a lane is assumed to have written to missing devices only: 64 GiB.
const UNSEEN_SEGMENTS_MAX: u64 = 4096;

/// The first invalid epoch. An epoch is the upper half of its checkpoints' numbers.
pub(super) const EPOCH_END: u64 = 1 << 31;

/// Maximum number of epochs that one takeover obtains. Each store may reveal a higher fence.
const EPOCHS_MAX: usize = crate::ids::REPLICAS_MAX + 2;

/// Obtains an epoch, fences the stores, and then lists their recent chunks. The fence comes first, so that
/// the previous owner cannot add a chunk after the listing. With `is_patient`, the takeover waits for a slow
/// store even if enough other stores have responded.
///
/// A store with a higher fence normally means that a newer owner exists, and the takeover fails. But a
/// coordinator that was recovered, or that of an offline tool, may issue an epoch that was used before. If
/// its records are in doubt, or all stores are on this node, the fence is therefore taken for that of an
/// earlier owner, and the takeover is repeated with a higher epoch.
pub(super) async fn take_over<E: Env, C: Chunks>(
    env: &E,
    stores: &Stores<C>,
    lane: LaneId,
    coordinator: &Rc<dyn Coordinator>,
    config: &LaneConfig,
    is_patient: bool,
) -> Result<(Segments<C>, Listings), LaneError> {
    let cipher =
        coordinator.data_key(lane).and_then(|key| LaneCipher::of(env, lane, key)).map_err(LaneError::Key)?;
    let mut above = Epoch(0);
    let mut epochs = 0;
    loop {
        let epoch = (coordinator.issue_epoch(lane, above).await)
            .map_err(|error| LaneError::Unavailable(format!("the control state issued no epoch: {error}")))?;
        epochs += 1;
        let fencing = fencing(coordinator, lane, epoch, config.log.planted);
        let segments = segments_of(env, stores.clone(), lane, fencing, cipher.clone(), config);
        // Hosts wait for the takeover, so it lists only the chunks from shortly before the replay on.
        let replay_start = committed_checkpoint(&**coordinator, lane).map_or(0, |root| root.replay_start.0);
        segments.set_horizon(replay_start.saturating_sub(config.recent_segments));
        let source = Rc::clone(coordinator);
        segments.set_sites(move || source.sites(lane));
        // The previous owner may have used a newer layout until this one has obtained its epoch.
        follow_layout(&segments, &**coordinator)
            .await
            .map_err(|error| LaneError::Unavailable(format!("its stores are not recorded: {error}")))?;
        // If the coordinator has issued a later epoch meanwhile, the higher fence is that of a real
        // successor.
        let is_predecessor = || {
            (segments.is_local() || coordinator.doubt(lane).is_some())
                && coordinator.newest_epoch(lane) <= Some(epoch)
        };
        let mut config = *segments.by_locality(*config, config.with_remote_store());
        if is_patient {
            config.log.fence_timeout = config.log.fence_timeout.max(config.log.response_timeout);
        }
        match fence_and_list(env, &segments, &**coordinator, &config).await {
            Err(LaneError::Store(StoreError::Fenced { fence })) if fence >= EPOCH_END => {
                return Err(LaneError::Corrupt(format!("a device has the out-of-range epoch {fence}")));
            }
            Err(LaneError::Store(StoreError::Fenced { fence }))
                if epochs < EPOCHS_MAX && is_predecessor() =>
            {
                above = Epoch(fence);
            }
            listings => return Ok((segments, listings?)),
        }
    }
}

/// Creates the segment set of a lane, with the timeouts of `config`.
fn segments_of<E: Env, C: Chunks>(
    env: &E,
    stores: Stores<C>,
    lane: LaneId,
    fencing: Fencing,
    cipher: LaneCipher,
    config: &LaneConfig,
) -> Segments<C> {
    let secrets = match config.planted.predictable_secrets() {
        true => SecretGenerator::predictable(lane.key),
        false => SecretGenerator::random(env),
    };
    let pool_env = env.clone();
    let segments = Segments::with_shards(
        lane,
        (stores.layout, stores.replicas),
        stores.shards,
        fencing,
        secrets,
        cipher,
        move |plan| pool_env.pool(plan),
    );
    stores.connect.into_iter().for_each(|connect| segments.set_connector(connect));
    if config.planted.unseeded_checksums() {
        segments.adopt_checksum_seed(ChecksumSeed(0));
    }
    segments.set_slice_items(config.slice_items);
    let [local, remote] =
        [config.log, config.log.with_remote_store()].map(|log| crate::segment::StoreTimeouts {
            response: log.response_timeout,
            lag: log.lag_timeout,
            needed_store: log.needed_store_timeout,
            last_store: log.last_store_timeout,
        });
    segments.set_timeouts(env.clone(), local, remote);
    segments
}

/// Fences and lists the stores of the replicas, and the stores for shards.
async fn fence_and_list<E: Env, C: Chunks>(
    env: &E,
    segments: &Segments<C>,
    coordinator: &dyn Coordinator,
    config: &LaneConfig,
) -> Result<Listings, LaneError> {
    let mut listings = fence_enough(env, segments, coordinator, config).await?;
    let lag = pause_tolerant_sleep(env.clone(), config.log.fence_timeout);
    listings.has_timed_out |= segments
        .stripes()
        .refresh_stores(segments.epoch(), segments.horizon(), true, lag, fence_deadline(env, config))
        .await?;
    // One walk over the chunks serves two purposes: new segment numbers must exceed all existing ones, and a
    // chunk of this epoch or a later one shows that another writer has used the epoch.
    let is_newer = |_, stat: &ChunkStat| {
        segments.skip_to(stat.id.segment.0);
        stat.epoch >= segments.epoch()
    };
    if let Some((_, stat)) = segments.list(is_newer).await.first() {
        return Err(StoreError::Fenced { fence: stat.epoch.0 }.into());
    }
    // The control state of a single node may be an old copy, which does not know the numbers on a missing device.
    if listings.inventory != Inventory::Complete && segments.is_local() {
        segments.skip_to(segments.next_number().saturating_add(UNSEEN_SEGMENTS_MAX));
    }
    segments.note_inventory(listings.inventory);
    Ok(listings)
}

/// Fences and lists the stores, and asks for a spare if those that respond are too few for writes. Fails if
/// no spare is available, unless the layout permits one replica.
async fn fence_enough<E: Env, C: Chunks>(
    env: &E,
    segments: &Segments<C>,
    coordinator: &dyn Coordinator,
    config: &LaneConfig,
) -> Result<Listings, LaneError> {
    let log = &config.log;
    let needed = segments.min_replicas();
    // The first rounds give up on a needed store early, because a spare can take its place. With a minimum of
    // one replica, the needed store is the last one, which no spare can replace.
    let mut needed_store_timeout = log.needed_store_timeout.filter(|_| needed > 1);
    let mut waited = Duration::ZERO;
    loop {
        let timeout = needed_store_timeout.unwrap_or(log.response_timeout).max(log.fence_timeout);
        let [lag, deadline] =
            [log.fence_timeout, timeout].map(|time| pause_tolerant_sleep(env.clone(), time));
        let asked = segments.all();
        let listings = segments.fence(asked, FenceMode::Probe, lag, deadline).await?;
        let reachable = segments.writable();
        if segments.suffices(reachable) {
            return Ok(listings);
        }
        if let Some(failure) = listings.failure.clone().filter(|_| segments.visible().is_empty()) {
            return Err(failure.into());
        }
        if listings.has_timed_out {
            waited += timeout;
        }
        let count = segments.redundancy(reachable);
        // A spare is empty, so it helps only if at least one store with the data has responded.
        let answer = match (1..needed).contains(&count) {
            true => Some(request_spare(segments, coordinator, reachable, StoreSet::EMPTY, waited).await),
            false => None,
        };

        let why = match answer {
            Some(SpareAnswer::Granted) => {
                // The stores that have just timed out are not waited for again.
                let spares = segments.all().without(asked);
                let deadline = pause_tolerant_sleep(env.clone(), timeout);
                segments.fence(spares, FenceMode::Probe, pending(), deadline).await?;
                if segments.suffices(segments.writable()) {
                    return Ok(listings);
                }
                continue;
            }
            Some(SpareAnswer::Unavailable) if segments.permits_one_replica() => {
                return Ok(listings);
            }
            // The missing stores may return, or the coordinator may grant a spare after a longer wait.
            Some(SpareAnswer::Later) if waited < log.response_timeout => {
                env.sleep_until(env.now().plus(log.create_retry_interval)).await;
                waited += log.create_retry_interval;
                continue;
            }

            // No spare has come. Give the slow stores one more round, with the full timeout.
            _ if listings.has_timed_out && needed_store_timeout.take().is_some() => continue,
            _ if count < needed => {
                format!("{count} of the group's replicas are reachable, and it needs {needed}")
            }
            _ => "the group's replicas in another site are unreachable, although their nodes are up".into(),
        };
        return Err(LaneError::Unavailable(why));
    }
}
