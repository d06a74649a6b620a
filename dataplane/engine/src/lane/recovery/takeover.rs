//! Taking over a lane whose previous owner may still be running, and the later return of the stores that
//! were unreachable. `docs/design/replication.md` has the safety argument.

use std::rc::Rc;

use ashlar_env::Env;

use super::segments_of;
use crate::chunks::{Chunk, Chunks, Inventory, StoreError};
use crate::ids::{Epoch, LaneId, SegmentKind};
use crate::lane::{Inner, Lane, LaneConfig, LaneError};
use crate::log::Coordinator;
use crate::segment::{Replica, ReplicaSet, ReserveNumbers, Segments};
use crate::timeout::pause_tolerant_sleep;

/// The result of a takeover.
#[derive(Clone, Copy)]
pub(super) struct Takeover {
    pub epoch: Epoch,
    /// How complete the stores' listings are.
    pub inventory: Inventory,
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
    segments.share(epoch, reserve_from(coordinator, lane, epoch), config.log.planted.list_before_fence);
    let deadline = pause_tolerant_sleep(env.clone(), config.log.fence_timeout);
    let inventory = segments.fence(segments.all(), deadline).await?;
    if segments.visible().is_empty() {
        return Err(LaneError::Unavailable("no store of the group is reachable".into()));
    }
    let newest = newest_epoch(segments);
    if newest >= epoch {
        return Err(StoreError::Fenced { fence: newest.0 }.into());
    }
    segments.list().iter().for_each(|(_, stat)| segments.skip_to(stat.id.segment.0));
    Ok(Some(Takeover { epoch, inventory }))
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
        let segments = segments_of(&env, stores.clone(), id, &config);
        segments.share(epoch, Box::new(|_| unreachable!("no segment is created")), false);
        let deadline = pause_tolerant_sleep(env.clone(), config.log.fence_timeout);
        let inventory = match segments.fence(segments.all(), deadline).await {
            Err(StoreError::Fenced { fence }) if config.log.planted.delete_with_fence_epoch => {
                return Box::pin(Self::discard(env, stores, id, Epoch(fence), config)).await;
            }
            fenced => fenced?,
        };
        if inventory == Inventory::Partial {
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
    /// Takes the absent stores into use when they return, until the lane is closed or has failed.
    pub(crate) async fn watch_absent_stores(self: Rc<Self>) {
        while self.unless_stopped(self.segments.wait_for_absent()).await {
            let retry = self.env.sleep_until(self.env.now().plus(self.config.log.create_retry_interval));
            self.fence_returned_stores().await;
            self.unless_stopped(retry).await;
        }
    }

    /// Fences and lists the absent stores that appear to be reachable, and reconciles their chunks.
    pub(crate) async fn fence_returned_stores(&self) {
        let is_up = |replica_index: &u8| self.segments.store(*replica_index).can_hold(0);
        let returned: ReplicaSet = self.segments.absent().iter().filter(is_up).collect();
        if returned.is_empty() {
            return;
        }
        let deadline = pause_tolerant_sleep(self.env.clone(), self.config.log.fence_timeout);
        match self.segments.fence(returned, deadline).await {
            Ok(_) => self.reconcile_chunks(returned).await,
            Err(fenced) => drop(self.fail(fenced.into())),
        }
    }

    /// Adopts the valid replicas on `stores` that the lane does not use, so that they need no rebuild, and
    /// deletes the chunks of segments that the lane does not have. Does nothing unless the lane is shared: a
    /// local pool reconciles a device before it rejoins.
    pub(crate) async fn reconcile_chunks(&self, stores: ReplicaSet) {
        if !self.segments.is_shared() {
            return;
        }
        let mut chunks = self.segments.list();
        chunks.retain(|(replica_index, _)| stores.contains(*replica_index));
        for (replica_index, stat) in &chunks {
            let (id, store) = (stat.id, self.segments.store(*replica_index));
            // Replay trusts only the replicas that a segment was closed with.
            let is_replayed = id.kind == SegmentKind::Log && id.segment >= self.checkpointer.replay_start();
            let is_valid =
                stat.sealed.is_some_and(|seal| self.sealed_at(id.segment) == Some((id.kind, seal.length)));
            if is_valid
                && !is_replayed
                && !self.segments.replica_set(id.segment).contains(*replica_index)
                && self.segments.find(id.segment, id.kind, *replica_index) == id
                && let Some(chunk) = store.open(id).filter(|chunk| !chunk.is_failing())
            {
                self.segments.replace(id.segment, Replica { replica_index: *replica_index, chunk });
            }
        }
        chunks.retain(|(_, stat)| self.segments.is_unknown(stat.id.segment));
        for (replica_index, stat) in chunks {
            if self.segments.absent().contains(replica_index) {
                continue;
            }
            let deleted = self.segments.store(replica_index).delete(stat.id, self.epoch);
            match self.segments.with_timeout(deleted).await {
                Ok(()) | Err(StoreError::NotFound) => {}
                Err(fenced @ StoreError::Fenced { .. }) => return drop(self.fail(fenced.into())),
                // The next call continues.
                Err(_) => return,
            }
        }
    }
}
