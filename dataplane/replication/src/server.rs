//! The server: executes the requests of other nodes on the local pool.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use ashlar_engine::chunks::{Chunk, Chunks, Inventory, Reservation, StoreError};
use ashlar_engine::ids::{ChunkId, Epoch, LaneId, LaneKey};
use ashlar_engine::store::pool::{Pool, PoolChunk, ReplicaStore};
use ashlar_env::buf::{MAX_BYTES, PoolPlan};
use ashlar_env::slots::Slots;
use ashlar_env::{Buf, BufMut, BufPool, Disk, Env, Instant, memcpy};
use ashlar_peer::{COPY_PATH, Endpoint, Payload, Request as Call};
use futures_lite::future::or;
use smallvec::SmallVec;

use crate::wire::{
    Bytes, ChunkState, Detail, PADDED_BYTES_MAX, PADDING_END, PAGE_CHUNKS_MAX, PoolStatus, Reply, Request,
    Wire,
};
use crate::{CHUNKS, GONE};

/// The number of requests, and the bytes that they hold, at which the server takes no more. The transport's
/// windows do not cover requests that were cancelled while a device still works on them.
const IN_FLIGHT_MAX: usize = 4096;
const IN_FLIGHT_BYTES_MAX: usize = 256 << 20;

/// The time after which a fence counts as hung. Further fences of its lane then fail at once.
const FENCE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of lanes that may be being fenced, so that a hung device leaves slots for other requests.
const FENCES_MAX: usize = IN_FLIGHT_MAX / 2;

/// The number of requests that start before the server yields to other tasks.
const BATCH_MAX: usize = 128;

/// The size of the pool for the data of reads, in bytes. Beyond it, buffers come from the heap.
const BUFFER_POOL_BYTES: usize = 32 << 20;

struct Server<E, D, A> {
    env: E,
    pool: Pool<E, D>,
    /// The view through which chunks are created.
    store: ReplicaStore<E, D>,
    epoch_min: A,
    buffers: BufPool,
    /// Distinguishes this server from earlier ones of the node.
    boot: u64,
    replies: Cell<u64>,
    /// The start and the pool generation of the oldest fence in flight of each lane.
    fences: RefCell<BTreeMap<LaneKey, (Instant, u64)>>,
}

/// A reply and its payload.
type Response = (Reply, Option<Buf>);

/// Serves `pool` to the other nodes. `endpoint` must offer the [`service`](crate::service). Never completes.
///
/// `epoch_min` returns the newest epoch of a lane that the local control state knows of, or `None` if other
/// nodes must not change that lane. It rejects a deposed owner even if its fence is on a missing device.
pub async fn serve<E: Env, D: Disk>(
    env: &E,
    endpoint: &Endpoint<E>,
    pool: Pool<E, D>,
    epoch_min: impl Fn(LaneKey) -> Option<Epoch>,
) {
    let server = Server {
        store: ReplicaStore::all(&pool, 1).remove(0),
        buffers: env.pool(PoolPlan::for_bytes(BUFFER_POOL_BYTES)),
        boot: env.random_u64(),
        replies: Cell::new(0),
        fences: RefCell::default(),
        env: env.clone(),
        pool,
        epoch_min,
    };
    let mut next = pin!(endpoint.receive(CHUNKS));
    let (mut in_flight, mut in_flight_bytes) = (Slots::new(IN_FLIGHT_MAX), 0);
    poll_fn(|cx| {
        while let Poll::Ready(Some((_, bytes))) = in_flight.poll_next(cx) {
            in_flight_bytes -= bytes;
        }
        for _ in 0..BATCH_MAX {
            if in_flight.is_full() || in_flight_bytes >= IN_FLIGHT_BYTES_MAX {
                return Poll::Pending;
            }
            let Poll::Ready(call) = next.as_mut().poll(cx) else { return Poll::Pending };
            next.set(endpoint.receive(CHUNKS));
            let bytes =
                call.message.payload.iter().map(|buf| buf.len()).sum::<usize>() + call.reply_bytes_max();
            let id = in_flight.insert(server.answer(call, bytes)).ok().expect("a slot is free");
            // The first poll starts the request, so requests take effect in the order of their arrival.
            if in_flight.poll_one(id, cx).is_pending() {
                in_flight_bytes += bytes;
            }
        }
        env.yield_task(cx);
        Poll::Pending
    })
    .await
}

impl<E: Env, D: Disk, A: Fn(LaneKey) -> Option<Epoch>> Server<E, D, A> {
    /// Executes a request and replies. Returns `held_bytes` once its memory is free.
    async fn answer(&self, mut call: Call, held_bytes: usize) -> usize {
        let (request, payload) =
            (Request::decode(&call.message.args), std::mem::take(&mut call.message.payload));
        let mut execution = pin!(self.execute(request, payload, call.reply_bytes_max()));
        let cancelled = async {
            call.cancelled().await;
            None
        };
        if let Some((reply, data)) = or(async { Some(execution.as_mut().await) }, cancelled).await {
            call.reply(&reply.encode(), data.as_slice());
        } else {
            // Return the credit, so that a hung device does not block the connection's other requests.
            drop(call);
            execution.await;
        }
        held_bytes
    }

    async fn execute(&self, request: Option<Request>, payload: Payload, reply_bytes: usize) -> Response {
        match request {
            Some(Request::Append { id, epoch, offset, padding_bytes }) => {
                (Reply::of(self.append(id, epoch, offset, padding_bytes.into(), payload).await), None)
            }
            Some(Request::Read { id, offset }) => match self.read(id, offset, reply_bytes).await {
                Ok(data) => (Reply::of(Ok(())), Some(data.freeze())),
                Err(error) => (Reply::of(Err(error)), None),
            },
            Some(request) if self.pool.inventory().is_some() => Box::pin(self.manage(request)).await,
            _ => (Reply::of(Err(GONE)), None),
        }
    }

    async fn append(
        &self,
        id: ChunkId,
        epoch: Epoch,
        offset: u32,
        padding_bytes: usize,
        payload: Payload,
    ) -> Result<(), StoreError> {
        let data: SmallVec<[Buf; 4]> = match padding_bytes {
            0 => payload.into_iter().map(BufMut::freeze).collect(),
            _ => [self.pad(payload, padding_bytes).ok_or(StoreError::OutOfRange)?].into_iter().collect(),
        };
        if !self.pool.is_shared(id.lane.key) {
            return Err(GONE);
        }
        self.chunk(id)?.append(epoch, offset, &data).await
    }

    /// Restores the zeros that the client has omitted. Returns `None` if the lengths are invalid.
    fn pad(&self, payload: Payload, padding_bytes: usize) -> Option<Buf> {
        let sent: &[u8] = payload.first().map_or(&[], |buf| buf);
        let (head, tail) = sent.split_at_checked(PADDING_END.checked_sub(padding_bytes)?)?;
        let len = Some(PADDING_END + tail.len()).filter(|len| *len <= PADDED_BYTES_MAX)?;
        let mut data = self.allocate(len);
        memcpy::copy(COPY_PATH, &mut data[..head.len()], head);
        data[head.len()..PADDING_END].fill(0);
        memcpy::copy(COPY_PATH, &mut data[PADDING_END..], tail);
        Some(data.freeze())
    }

    async fn read(&self, id: ChunkId, offset: u32, len: usize) -> Result<BufMut, StoreError> {
        if !(1..=MAX_BYTES).contains(&len) {
            return Err(StoreError::OutOfRange);
        }
        self.chunk(id)?.read(offset, self.allocate(len)).await
    }

    /// Allocates without waiting, which would let later requests overtake this one.
    fn allocate(&self, len: usize) -> BufMut {
        let overflow = || BufPool::on_heap(PoolPlan { limits: [1; _] }).try_alloc(len);
        self.buffers.try_alloc(len).or_else(overflow).expect("a new pool has a buffer of every size")
    }

    /// Returns a handle to a chunk. One that may be on a missing device is unreachable, not absent.
    fn chunk(&self, id: ChunkId) -> Result<PoolChunk<E, D>, StoreError> {
        self.pool.open(id).ok_or_else(|| match self.pool.inventory() {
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
            Request::Fence { key, epoch } => self.fence(key, epoch).await,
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
            Request::Reserve { lane, epoch, segments, force } => {
                let (admitted, reservation) =
                    (self.admit(lane.key, epoch), Reservation { segments, replicas: 1 });
                if admitted.is_ok()
                    && let Err(segments) = self.pool.reserve_space(lane, reservation, force).await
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
            Request::Create { from_reserve: true, .. } => {
                self.store.create_reserved(id, epoch).await.map(drop)
            }
            Request::Create { .. } => self.store.create(id, epoch).await.map(drop),
            Request::Seal { seal, .. } => self.chunk(id)?.seal(epoch, seal).await,
            _ => self.pool.delete(id, epoch).await,
        }
    }

    async fn fence(&self, key: LaneKey, epoch: Epoch) -> Result<(), StoreError> {
        self.check_epoch(key, epoch)?;
        self.pool.share(key);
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
        let fenced = self.pool.fence(key, epoch).await;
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
        self.pool.share(key);
        Ok(())
    }

    fn page(&self, lane: LaneId, after: Option<ChunkId>) -> (Detail, Buf) {
        let ids = self.pool.chunk_ids(lane, after, PAGE_CHUNKS_MAX);
        let mut entries = Bytes::new();
        ids.iter().filter_map(|id| self.chunk_state(*id)).for_each(|state| state.put(&mut entries));
        let last = ids.get(PAGE_CHUNKS_MAX - 1).copied();
        (Detail::Page { fence: self.pool.fence_of(lane.key), last }, Buf::from_heap(entries[..].into()))
    }

    fn chunk_state(&self, id: ChunkId) -> Option<ChunkState> {
        let (stat, chunk) = (self.pool.stat(id)?, self.pool.open(id)?);
        let (device, blocks_drain) = (chunk.device(), self.pool.blocks_drain(id));
        Some(ChunkState { stat, device, is_failing: chunk.is_failing(), blocks_drain })
    }

    fn status(&self) -> Option<PoolStatus> {
        let (inventory, info) = (self.pool.inventory()?, self.pool.info());
        self.replies.update(|replies| replies + 1);
        Some(PoolStatus {
            sequence: self.replies.get(),
            // The inventory changes alone when an operator abandons a missing device.
            generation: (self.boot ^ self.pool.generation()).wrapping_add(inventory as u64),
            chunk_bytes: info.chunk_bytes,
            align_bytes: info.align_bytes,
            slots: info.slots,
            free: info.free,
            is_writable: self.pool.writable_devices() > 0,
            inventory,
        })
    }
}
