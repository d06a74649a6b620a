//! Taking over a lane whose previous owner may still be running, and the later return of the stores that
//! were unreachable. `docs/design/replication.md` has the safety argument.

use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::timeout::with_deadline;

use super::segments_of;
use crate::chunks::{Chunk, Chunks, Inventory, StoreError, timeout_error};
use crate::encryption::LaneCipher;
use crate::ids::{Epoch, LaneId, ReplicaSet, SegmentKind};
use crate::lane::{Inner, Lane, LaneConfig, LaneError};
use crate::log::{Coordinator, Remedy};
use crate::segment::{FenceMode, Listings, Replica, ReserveNumbers, Segments};
use crate::timeout::pause_tolerant_sleep;

/// Maximum interval between attempts to use a store again, in retry intervals. Each attempt with a store that
/// still lags delays writes once.
const BACKOFF_MAX: u32 = 32;

/// The time, in retry intervals, for which a store must have worked to reset that interval.
const STABLE_INTERVALS: u32 = 100;

/// Minimum interval between two sweeps of a store that is in use.
const SWEEP_INTERVAL_MIN: Duration = Duration::from_secs(60);

/// The share of that interval for each segment, which bounds the cost of listing a large lane.
const SWEEP_INTERVAL_PER_SEGMENT: Duration = Duration::from_millis(20);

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

/// Returns the deadline for fencing and listing a store that the caller cannot do without.
fn fence_deadline<E: Env>(env: &E, config: &LaneConfig) -> impl Future<Output = ()> + use<E> {
    pause_tolerant_sleep(env.clone(), config.log.response_timeout.max(config.log.fence_timeout))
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

impl<E: Env, C: Chunks> Lane<E, C> {
    /// Returns the epoch under which the lane is written.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.0.epoch
    }

    /// Returns the lane's stores, by replica index.
    pub(crate) fn stores(&self) -> &[C] {
        self.0.segments.stores()
    }

    /// Lists the chunks on the stores of a shared lane again, so that [`Self::replication_status`] reflects
    /// the devices that other nodes have lost or regained.
    pub async fn refresh_replicas(&self) {
        let segments = &self.0.segments;
        if !segments.is_shared() {
            return;
        }
        let present = segments.all().without(segments.absent());
        let listings = present.iter().map(|at| (at, segments.store(at).refresh_listing(self.0.id.key)));
        segments.join_stores(segments.timer(), listings).await;
        self.0.list_draining(present).await;
        self.0.adopt_listings(present);
        self.0.refresh_shard_stores(true).await;
    }

    /// Deletes all chunks of a lane that is not open, under the caller's `epoch`. The fences remain.
    ///
    /// # Errors
    /// [`StoreError::Fenced`] if a newer writer has taken over, and [`LaneError::Unavailable`] if a store is
    /// unreachable; nothing is deleted then. After any other error, calling it again deletes the remainder.
    pub async fn discard(
        env: E,
        stores: Vec<C>,
        id: LaneId,
        epoch: Epoch,
        config: LaneConfig,
    ) -> Result<(), LaneError> {
        // Deletion reads nothing, so it needs no key.
        let segments = segments_of(&env, stores.clone().into(), id, LaneCipher::default(), &config);
        segments.share(epoch, Box::new(|_| unreachable!("no segment is created")), false);
        let deadline = fence_deadline(&env, &config);
        let mut listings = match segments.fence(segments.all(), FenceMode::List, pending(), deadline).await {
            Err(StoreError::Fenced { fence }) if config.log.planted.delete_with_fence_epoch() => {
                return Box::pin(Self::discard(env, stores, id, Epoch(fence), config)).await;
            }
            fenced => fenced?,
        };
        segments.list_draining(segments.all(), || fence_deadline(&env, &config), &mut listings).await?;
        if listings.inventory == Inventory::Partial {
            // The unreachable stores may be the only ones that a newer writer has fenced.
            return Err(LaneError::Unavailable("a store of the group is unreachable".into()));
        }
        for (replica_index, stat) in segments.list() {
            match segments.store(replica_index).delete(stat.id, epoch).await {
                Ok(()) | Err(StoreError::NotFound) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

impl<E: Env, C: Chunks> Inner<E, C> {
    /// Takes a store into use again whenever it is absent or the log lacks it, until the lane is closed or
    /// has failed.
    pub(crate) async fn watch_store(self: Rc<Self>, replica_index: u8) {
        let (segments, store) = (&self.segments, ReplicaSet::single(replica_index));
        let interval = self.config.log.create_retry_interval;
        let sleep = |intervals: u32| self.env.sleep_until(self.env.now().plus(interval * intervals));
        let is_unused = || self.log().replica_set().without(segments.absent()).and(store).is_empty();
        let (mut backoff, mut last_attempt) = (1, self.env.now());
        while self.unless_stopped(self.sweep_until(replica_index, is_unused)).await {
            if self.env.now().since(last_attempt) > interval * STABLE_INTERVALS {
                backoff = 1;
            }
            // Writes wait for this store if the lane has too few others.
            let due = with_deadline(segments.wait_until(|| segments.lacks_stores()), sleep(backoff - 1));
            if !self.unless_stopped(async { _ = due.await }).await {
                return;
            }
            let has_returned = self.fence_if_returned(replica_index).await;
            if !segments.absent().contains(replica_index) {
                self.log().add_replicas().await;
            }
            if has_returned {
                self.list_draining(store).await;
                self.reconcile_chunks(store).await;
            }
            if !self.unless_stopped(sleep(1)).await {
                return;
            }
            (backoff, last_attempt) = ((backoff * 2).min(BACKOFF_MAX), self.env.now());
        }
    }

    /// Deletes the unneeded chunks of a store at intervals, until `condition` holds. A create or a delete whose
    /// connection is lost can leave a chunk behind, although the store never becomes absent.
    async fn sweep_until(&self, replica_index: u8, condition: impl Fn() -> bool) {
        let segments = &self.segments;
        loop {
            let interval = SWEEP_INTERVAL_MIN.max(SWEEP_INTERVAL_PER_SEGMENT * segments.count() as u32);
            let due = self.env.sleep_until(self.env.now().plus(interval));
            if with_deadline(due, segments.wait_until(&condition)).await.is_some() {
                return;
            }
            if segments.with_timeout(segments.store(replica_index).refresh_listing(self.id.key)).await.is_ok()
            {
                self.reconcile_chunks(ReplicaSet::single(replica_index)).await;
            }
        }
    }

    /// Fences and lists a store if it is absent but appears to be reachable. Returns true if that has taken
    /// it into use again.
    async fn fence_if_returned(&self, replica_index: u8) -> bool {
        let (segments, store) = (&self.segments, ReplicaSet::single(replica_index));
        if !segments.absent().contains(replica_index) || !segments.store(replica_index).can_hold(0) {
            return false;
        }
        let deadline = fence_deadline(&self.env, &self.config);
        if let Err(fenced) = segments.fence(store, FenceMode::List, pending(), deadline).await {
            self.fail(fenced.into());
        }
        if segments.absent().contains(replica_index) {
            return false;
        }
        self.adopt_listings(store);
        self.renew_reservation().await;
        true
    }

    /// Makes the draining members of `stores` visible if they respond promptly.
    pub(crate) async fn list_draining(&self, stores: ReplicaSet) {
        let lag = || pause_tolerant_sleep(self.env.clone(), self.config.log.fence_timeout);
        if let Err(fenced) = self.segments.list_draining(stores, lag, &mut Listings::default()).await {
            self.fail(fenced.into());
        }
    }

    /// Adopts the valid replicas on `stores` that the lane does not use, so that they need no rebuild, and
    /// drops those of sealed segments that the stores no longer have.
    fn adopt_listings(&self, stores: ReplicaSet) {
        let segments = &self.segments;
        let stores = stores.without(segments.absent());
        for segment in segments.ids() {
            let Some((kind, length)) = self.sealed_at(segment) else { continue };
            // Replay trusts only the replicas that a segment was closed with.
            let is_replayed = kind == SegmentKind::Log && segment >= self.checkpointer.replay_start();
            for replica_index in stores.iter() {
                let (store, id) =
                    (segments.store(replica_index), segments.find(segment, kind, replica_index));
                let (stat, used) = (store.stat(id), segments.replica_set(segment));
                // The last handle is retained, because the chunk's device may return.
                if stat.is_none() && used.len() > 1 {
                    segments.drop_replicas(segment, ReplicaSet::single(replica_index));
                }
                // The handle in use may be on a draining member, if an interrupted rebuild has sealed its copy.
                if (!used.contains(replica_index) || segments.with_draining_members().contains(replica_index))
                    && !is_replayed
                    && stat.and_then(|stat| stat.sealed).is_some_and(|seal| seal.length == length)
                    && let Some(chunk) = store.open(id).filter(|chunk| !chunk.is_failing())
                {
                    segments.replace(segment, Replica { replica_index, chunk });
                }
            }
        }
    }

    /// Adopts the valid replicas on `stores`, and deletes the chunks that the lane does not need.
    ///
    /// A local pool reconciles a device before it rejoins. Its lanes therefore delete only open chunks of their own
    /// epoch, which a slow device leaves when it completes a create that has timed out.
    pub(crate) async fn reconcile_chunks(&self, stores: ReplicaSet) {
        let mut chunks = self.segments.list();
        if self.segments.is_shared() {
            self.adopt_listings(stores);
        } else {
            chunks.retain(|(_, stat)| stat.sealed.is_none() && stat.epoch == self.epoch);
        }
        for (replica_index, stat) in chunks {
            let is_reachable = stores.without(self.segments.absent()).contains(replica_index);
            if self.check().is_err() || !is_reachable || !self.segments.is_garbage(replica_index, stat.id) {
                continue;
            }
            let (store, segment) = (self.segments.store(replica_index), stat.id.segment);
            if stat.sealed.is_some() && self.segments.contains(segment) {
                // The handle in use may lead to either copy.
                let retained = store.open(self.segments.find(segment, stat.id.kind, replica_index));
                let Some(chunk) = retained.filter(|chunk| !chunk.is_failing()) else { continue };
                self.segments.replace(segment, Replica { replica_index, chunk });
            }
            let deleted = store.delete(stat.id, self.epoch);
            match self.segments.with_timeout(deleted).await {
                Ok(()) | Err(StoreError::NotFound) => {}
                Err(fenced @ StoreError::Fenced { .. }) => return drop(self.fail(fenced.into())),
                // A drain of a failed device waits for an attempt to delete each of its stale chunks.
                Err(error) if error.is_device_error() && error != timeout_error() => {}
                // The next call continues.
                Err(_) => return,
            }
        }
    }
}
