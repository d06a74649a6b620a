//! The server: executes the requests of other nodes on the local pool.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use ashlar_engine::chunks::{Chunk, Chunks, Indexes, Inventory, Reservation, StoreError};
use ashlar_engine::ids::{ChunkId, Epoch, LaneId, LaneKey, REPLICAS_MAX};
use ashlar_engine::store::pool::{Pool, PoolChunk, ReplicaStore};
use ashlar_env::{Buf, BufMut, Disk, Env, Instant};
use ashlar_peer::{Endpoint, Request as Call};
use futures_lite::future::or;

use crate::GONE;
use crate::intake::{IN_FLIGHT_MAX, Job, Outcome, receive_requests};
use crate::wire::{Bytes, ChunkState, Detail, PAGE_CHUNKS_MAX, PoolStatus, Reply, Request, Wire};

/// The time after which a fence counts as hung. Further fences of its lane then fail at once.
const FENCE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of lanes that may be being fenced, so that a hung device leaves slots for other requests.
const FENCES_MAX: usize = IN_FLIGHT_MAX / 2;

/// Serves a pool to the other nodes.
pub struct Server<E, D> {
    env: E,
    pool: Pool<E, D>,
    epoch_min: Box<dyn Fn(LaneKey) -> Option<Epoch>>,
    /// Distinguishes this server from earlier ones of the node.
    boot: u64,
    replies: Cell<u64>,
    /// The start and the pool generation of the oldest fence in flight of each lane.
    fences: RefCell<BTreeMap<LaneKey, (Instant, u64)>>,
}

/// A reply and its payload.
type Response = (Reply, Option<Buf>);

impl<E: Env, D: Disk> Server<E, D> {
    /// Creates the server of `pool`.
    ///
    /// `epoch_min` returns the newest epoch of a lane that the local control state knows of, or `None` if
    /// other nodes must not change that lane. It rejects a deposed owner even if its fence is on a missing
    /// device.
    pub fn new(env: &E, pool: Pool<E, D>, epoch_min: impl Fn(LaneKey) -> Option<Epoch> + 'static) -> Self {
        let epoch_min = Box::new(epoch_min);
        let (replies, fences) = Default::default();
        Self { env: env.clone(), pool, epoch_min, boot: env.random_u64(), replies, fences }
    }

    /// Executes the requests of `endpoint`, which must offer the [`service`](crate::service), and counts them
    /// in `received`. Never completes.
    pub async fn serve(&self, endpoint: &Endpoint<E>, received: &AtomicU64) {
        receive_requests(&self.env, endpoint, received, |call, job| self.answer(call, job)).await;
    }

    /// Executes a request and replies. Returns once its memory is free.
    async fn answer(&self, mut call: Call, job: Job) {
        let mut execution = pin!(self.execute(job));
        let cancelled = async {
            call.cancelled().await;
            None
        };
        if let Some(outcome) = or(async { Some(execution.as_mut().await) }, cancelled).await {
            outcome.reply_to(call);
        } else {
            // Return the credit, so that a hung device does not block the connection's other requests.
            drop(call);
            execution.await;
        }
    }

    /// Executes `job`, which starts with the first poll.
    pub(crate) async fn execute(&self, job: Job) -> Outcome {
        Outcome::Io(match job {
            Job::Append { id, epoch, offset, data } => {
                self.append(id, epoch, offset, &data).await.map(|()| None)
            }
            Job::Read { id, offset, buf } => self.read(id, offset, buf).await.map(|buf| Some(buf.freeze())),
            Job::Manage(request) if self.pool.inventory().is_some() => {
                return Outcome::Managed(Box::new(Box::pin(self.manage(request)).await));
            }
            Job::Manage(_) => Err(GONE),
            Job::Invalid(error) => Err(error),
        })
    }

    async fn append(&self, id: ChunkId, epoch: Epoch, offset: u32, data: &[Buf]) -> Result<(), StoreError> {
        match self.chunk(id)?.append(epoch, offset, data).await {
            // The node or the device has restarted, and no longer knows where the chunk ends.
            Err(StoreError::Sealed) if self.pool.stat(id).is_none_or(|stat| stat.sealed.is_none()) => {
                Err(GONE)
            }
            appended => appended,
        }
    }

    /// Returns the pool as the store of a lane that has `indexes` here.
    fn store(&self, indexes: Indexes) -> ReplicaStore<E, D> {
        ReplicaStore::new(&self.pool, 0, indexes, None)
    }

    async fn read(&self, id: ChunkId, offset: u32, buf: BufMut) -> Result<BufMut, StoreError> {
        self.chunk(id)?.read(offset, buf).await
    }

    /// Returns a handle to a chunk. One that may be on a missing device is unreachable, not absent.
    fn chunk(&self, id: ChunkId) -> Result<PoolChunk<E, D>, StoreError> {
        self.pool.open(id).ok_or_else(|| match self.pool.inventory_of(id.lane.key) {
            Some(Inventory::Complete) => StoreError::NotFound,
            _ => GONE,
        })
    }

    /// Executes a request other than an append or a read. The reply shows the state after it.
    async fn manage(&self, request: Request) -> Response {
        let (mut detail, mut payload) = (Detail::None, None);
        let result = match request {
            Request::Create { id, epoch, .. }
            | Request::Seal { id, epoch, .. }
            | Request::Delete { id, epoch } => {
                let result = self.change(request, id, epoch).await;
                detail = Detail::Chunk { state: self.chunk_state(id) };
                result
            }
            Request::Fence { key, epoch, indexes } => self.fence(key, epoch, indexes).await,
            Request::List { lane, after } => {
                let (page, entries) = self.page(lane, after);
                (detail, payload) = (page, Some(entries));
                Ok(())
            }
            Request::Slot { id } => {
                if let Some(chunk) = self.pool.open(id)
                    && let Some((device, slot)) = chunk.device_slot().await
                {
                    detail = Detail::Slot { device, slot };
                }
                Ok(())
            }
            Request::Reserve { lane, epoch, segments, force, indexes } => {
                let (admitted, reservation) =
                    (self.admit(lane.key, epoch), Reservation { segments, replicas: 1 });
                if admitted.is_ok()
                    && let Err(segments) = self.store(indexes).reserve_space(lane, reservation, force).await
                {
                    detail = Detail::Refused { segments };
                }
                admitted
            }
            Request::Gc { lane } => {
                if self.pool.request_gc(lane).await {
                    detail = Detail::Reclaimed;
                }
                Ok(())
            }
            Request::Status | Request::Append { .. } | Request::Read { .. } => Ok(()),
        };
        (Reply { error: result.err(), status: self.status(), detail }, payload)
    }

    async fn change(&self, request: Request, id: ChunkId, epoch: Epoch) -> Result<(), StoreError> {
        self.admit(id.lane.key, epoch)?;
        match request {
            Request::Create { from_reserve: true, indexes, .. } => {
                self.store(indexes).create_reserved(id, epoch).await.map(drop)
            }
            Request::Create { indexes, .. } => self.store(indexes).create(id, epoch).await.map(drop),
            Request::Seal { seal, .. } => self.chunk(id)?.seal(epoch, seal).await,
            _ => self.pool.delete(id, epoch).await,
        }
    }

    async fn fence(&self, key: LaneKey, epoch: Epoch, indexes: Indexes) -> Result<(), StoreError> {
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
        let fenced = self.store(indexes).fence(key, epoch).await;
        let mut fences = self.fences.borrow_mut();
        if fences.get(&key) == Some(&started) {
            fences.remove(&key);
        }
        fenced
    }

    /// Fails unless the control state allows the writer of `epoch` to change lane `key`.
    fn check_epoch(&self, key: LaneKey, epoch: Epoch) -> Result<(), StoreError> {
        let min = (self.epoch_min)(key).filter(|_| epoch > Epoch(0)).ok_or(GONE)?;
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

    fn page(&self, lane: LaneId, after: Option<ChunkId>) -> (Detail, Buf) {
        let ids = self.pool.chunk_ids(lane, after, PAGE_CHUNKS_MAX);
        let mut entries = Bytes::new();
        ids.iter().filter_map(|id| self.chunk_state(*id)).for_each(|state| state.put(&mut entries));
        let last = ids.get(PAGE_CHUNKS_MAX - 1).copied();
        let inventory = self.pool.inventory_of(lane.key).unwrap_or(Inventory::Partial);
        (
            Detail::Page { fence: self.pool.fence_of(lane.key), last, inventory },
            Buf::from_heap(entries[..].into()),
        )
    }

    fn chunk_state(&self, id: ChunkId) -> Option<ChunkState> {
        let (stat, chunk) = (self.pool.stat(id)?, self.pool.open(id)?);
        let (device, blocks_drain) = (chunk.device(), self.pool.blocks_drain(id));
        Some(ChunkState { stat, device, is_failing: chunk.is_failing(), blocks_drain })
    }

    fn status(&self) -> Option<PoolStatus> {
        let inventory = self.pool.inventory()?;
        let infos: [_; REPLICAS_MAX] = std::array::from_fn(|index| self.pool.info_for(index + 1));
        self.replies.update(|replies| replies + 1);
        Some(PoolStatus {
            sequence: self.replies.get(),
            // The inventory changes alone when an operator abandons a missing device.
            generation: (self.boot ^ self.pool.generation()).wrapping_add(inventory as u64),
            chunk_bytes: infos[0].chunk_bytes,
            align_bytes: infos[0].align_bytes,
            slots: infos.map(|info| info.slots),
            free: infos.map(|info| info.free),
            writable_devices: self.pool.writable_devices().try_into().unwrap_or(u8::MAX),
            inventory,
        })
    }
}
