//! The server: executes the requests of other reactors and nodes on the pool. Appends and reads bypass it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::{Disk, Env, Instant};

use crate::chunks::{Chunk, Chunks, Inventory, Reservation, StoreError, StoreNumbers};
use crate::ids::{ChunkId, DeviceClass, Epoch, LaneId, LaneKey, REPLICAS_MAX};
use crate::protocol::{
    BoxedFuture, ChunkState, ClassSpace, Detail, GONE, PAGE_CHUNKS_MAX, Place, PoolReply, PoolRequest,
    PoolStatus, REPLY_CLASSES_MAX,
};
use crate::store::PoolService;
use crate::store::pool::{Pool, PoolChunk, ReplicaStore};

/// The time after which a fence counts as hung. Further fences of its lane then fail at once.
const FENCE_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of lanes that may be being fenced: half of the requests that a reactor takes from other nodes, so that a
/// hung device leaves the others to further requests.
const FENCES_MAX: usize = 2048;

/// Serves a pool to other reactors and nodes.
pub struct PoolServer<E, D> {
    env: E,
    pool: Pool<E, D>,
    epoch_min: Box<dyn Fn(LaneKey) -> Epoch>,
    /// Distinguishes this server from earlier ones of the node.
    boot: u64,
    replies: Cell<u64>,
    /// The start and the pool generation of the oldest fence in flight of each lane.
    fences: RefCell<BTreeMap<LaneKey, (Instant, u64)>>,
}

impl<E: Env, D: Disk> PoolServer<E, D> {
    /// Serves `pool` until the result is dropped.
    ///
    /// `epoch_min` returns the newest epoch of a lane that the local control state knows of. It rejects a deposed owner
    /// even if its fence is on a missing device.
    #[must_use]
    pub fn start(env: &E, pool: Pool<E, D>, epoch_min: impl Fn(LaneKey) -> Epoch + 'static) -> Rc<Self> {
        let (env, epoch_min, boot) = (env.clone(), Box::new(epoch_min), env.random_u64());
        let (replies, fences) = Default::default();
        let server = Rc::new(Self { env, pool, epoch_min, boot, replies, fences });
        server.pool.driver().set_service(Rc::<Self>::downgrade(&server));
        server
    }

    async fn answer(&self, request: PoolRequest) -> PoolReply {
        // A listener would ask again at once if it was refused.
        if self.pool.inventory().is_none() && !matches!(request, PoolRequest::ListenForGc { .. }) {
            return PoolReply::REFUSED;
        }
        let result = self.run(request).await;
        let (detail, chunks) = match request {
            PoolRequest::List { lane, after } => self.page(lane, after),
            PoolRequest::Create { id, .. }
            | PoolRequest::Seal { id, .. }
            | PoolRequest::Delete { id, .. }
            | PoolRequest::Locate { id } => (Detail::None, self.chunk_state(id).into_iter().collect()),
            _ => (result.clone().unwrap_or(Detail::None), Vec::new()),
        };
        let classes = self.pool.partial_classes().into_iter().take(REPLY_CLASSES_MAX);
        let classes = classes.map(|class| self.space(class)).collect();
        PoolReply { error: result.err(), status: self.status(), classes, detail, chunks }
    }

    async fn run(&self, request: PoolRequest) -> Result<Detail, StoreError> {
        if let PoolRequest::Create { id, epoch, .. }
        | PoolRequest::Seal { id, epoch, .. }
        | PoolRequest::Delete { id, epoch } = request
        {
            self.admit(id.lane.key, epoch)?;
        }
        match request {
            PoolRequest::Status | PoolRequest::Locate { .. } | PoolRequest::List { .. } => {}
            PoolRequest::Create { id, epoch, secret, reserve, store_numbers, class } => {
                self.store(store_numbers, class).create_reserved(id, epoch, secret, reserve).await?;
            }
            PoolRequest::Seal { id, epoch, seal } => self.chunk(id)?.seal(epoch, seal).await?,
            PoolRequest::Delete { id, epoch } => self.pool.delete(id, epoch).await?,
            PoolRequest::Fence { key, epoch, store_numbers } => self.fence(key, epoch, store_numbers).await?,
            PoolRequest::Reserve { lane, epoch, segments, force, store_numbers, class } => {
                self.admit(lane.key, epoch)?;
                let reservation = Reservation { segments, replicas: 1 };
                if let Err(segments) =
                    self.store(store_numbers, class).reserve_space(lane, reservation, force).await
                {
                    return Ok(Detail::Refused { segments });
                }
            }
            PoolRequest::Gc { lane, class } => {
                if self.pool.request_gc_in(class, lane).await {
                    return Ok(Detail::Reclaimed);
                }
            }
            PoolRequest::AnnounceRepair { lane, rank } => {
                if !self.pool.announce_repair(lane, rank).await {
                    return Ok(Detail::Outranked);
                }
            }
            PoolRequest::ListenForGc { lane, response } => self.pool.next_gc_request(lane, response).await,
        }
        Ok(Detail::None)
    }

    /// Returns the pool as the store of a lane that has `store_numbers` on the devices of `class` here.
    fn store(&self, store_numbers: StoreNumbers, class: DeviceClass) -> ReplicaStore<E, D> {
        let store = ReplicaStore::new(&self.pool, 0, store_numbers, None);
        store.set_class(class);
        store
    }

    /// Returns a handle to a chunk. One that may be on a missing device is unreachable, not absent.
    fn chunk(&self, id: ChunkId) -> Result<PoolChunk<E, D>, StoreError> {
        self.pool.open(id).ok_or_else(|| match self.pool.inventory_of(id.lane.key) {
            Some(Inventory::Complete) => StoreError::NotFound,
            _ => GONE,
        })
    }

    async fn fence(&self, key: LaneKey, epoch: Epoch, store_numbers: StoreNumbers) -> Result<(), StoreError> {
        self.check_epoch(key, epoch)?;
        let started @ (now, generation) = (self.env.now(), self.pool.generation());
        let oldest = {
            let mut fences = self.fences.borrow_mut();
            // The device that an earlier fence waits for may have failed or left.
            fences.retain(|_, fence| fence.1 == generation);
            if fences.len() >= FENCES_MAX {
                return Err(GONE);
            }
            *fences.entry(key).or_insert(started)
        };
        if now.since(oldest.0) > FENCE_TIMEOUT {
            return Err(GONE);
        }
        let fenced = self.store(store_numbers, DeviceClass::ANY).fence(key, epoch).await;
        let mut fences = self.fences.borrow_mut();
        if fences.get(&key) == Some(&started) {
            fences.remove(&key);
        }
        fenced
    }

    /// Fails unless the control state allows the writer of `epoch` to change lane `key`.
    fn check_epoch(&self, key: LaneKey, epoch: Epoch) -> Result<(), StoreError> {
        let min = (epoch > Epoch(0)).then(|| (self.epoch_min)(key)).ok_or(GONE)?;
        if epoch < min { Err(StoreError::Fenced { fence: min.0 }) } else { Ok(()) }
    }

    /// Admits a change by the writer that has fenced the lane here. A lane that was discarded has no fence,
    /// so a deposed owner cannot recreate its chunks.
    fn admit(&self, key: LaneKey, epoch: Epoch) -> Result<(), StoreError> {
        self.check_epoch(key, epoch)?;
        let fence = self.pool.fence_of(key);
        if epoch != fence {
            return Err(if epoch < fence { StoreError::Fenced { fence: fence.0 } } else { GONE });
        }
        Ok(())
    }

    fn page(&self, lane: LaneId, after: Option<ChunkId>) -> (Detail, Vec<ChunkState>) {
        let ids = self.pool.chunk_ids(lane, after, PAGE_CHUNKS_MAX);
        let fence = self.pool.fence_of(lane.key);
        let last = ids.get(PAGE_CHUNKS_MAX - 1).copied();
        let inventory = self.pool.inventory_of(lane.key).unwrap_or(Inventory::Partial);
        (
            Detail::Page { fence, last, inventory },
            ids.into_iter().filter_map(|id| self.chunk_state(id)).collect(),
        )
    }

    fn chunk_state(&self, id: ChunkId) -> Option<ChunkState> {
        self.pool.open(id)?.state()
    }

    fn status(&self) -> Option<PoolStatus> {
        let inventory = self.pool.inventory()?;
        let info = self.pool.info();
        self.replies.update(|replies| replies + 1);
        Some(PoolStatus {
            sequence: self.replies.get(),
            // The inventory changes alone when an operator abandons a missing device.
            generation: (self.boot ^ self.pool.generation()).wrapping_add(inventory as u64),
            chunk_bytes: info.chunk_bytes,
            align_bytes: info.align_bytes,
            space: self.space(self.pool.common_class()),
            inventory,
        })
    }

    fn space(&self, class: DeviceClass) -> ClassSpace {
        let infos: [_; REPLICAS_MAX] = std::array::from_fn(|index| self.pool.info_for(class, index + 1));
        ClassSpace {
            class,
            slots: infos.map(|info| info.slots),
            free: infos.map(|info| info.free),
            writable_devices: u8::try_from(self.pool.writable_devices(class)).unwrap_or(u8::MAX),
            has_failed: infos[0].failed,
        }
    }
}

impl<E: Env, D: Disk> PoolService for PoolServer<E, D> {
    fn execute(self: Rc<Self>, request: PoolRequest) -> BoxedFuture<PoolReply> {
        Box::pin(async move { self.answer(request).await })
    }

    fn locate(&self, id: ChunkId) -> Result<Place, StoreError> {
        Ok(self.chunk(id)?.state().ok_or(GONE)?.place)
    }
}
