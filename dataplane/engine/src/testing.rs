//! An in-memory chunk store for tests, with injectable latency, failures, lack of space and crashes.
//!
//! A [`Medium`] is the persistent state. A test keeps it across crashes and creates a [`MemoryStore`] on it
//! for each run of the node. In a crash, each unacknowledged append is persisted, dropped, or torn at the
//! store's alignment. A chunk in a reused slot initially contains that slot's old data.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use ashlar_env::disk::DiskError;
use ashlar_env::{Buf, BufMut, Env};

use crate::chunks::{Chunk, ChunkStat, Chunks, Seal, StoreError, StoreInfo};
use crate::ids::{ChunkId, Epoch, LaneKey, SegmentSecret};
use crate::stripe::Code;

/// Returns true if `shards` are all shards of a stripe with `code`. Recomputes the parity from the formula in
/// `FORMATS.md`, without the library that has written it.
#[must_use]
pub fn is_valid_stripe(code: Code, shards: &[&[u8]]) -> bool {
    let multiply = |mut left: u8, right: u8| {
        (0..8).fold(0, |product, bit| {
            let term = left * (right >> bit & 1);
            left = left << 1 ^ (0x1d * (left >> 7));
            product ^ term
        })
    };
    let is_valid = |row: usize| {
        let mut sum = shards[row].to_vec();
        for (column, data) in shards[..code.data()].iter().enumerate() {
            let inverse =
                (1..=255).find(|it| multiply(*it, (row ^ column) as u8) == 1).expect("it is not zero");
            let products: [u8; 256] = std::array::from_fn(|byte| multiply(byte as u8, inverse));
            sum.iter_mut().zip(*data).for_each(|(sum, byte)| *sum ^= products[usize::from(*byte)]);
        }
        sum.iter().all(|byte| *byte == 0)
    };
    shards.len() == code.shards()
        && shards.iter().all(|shard| shard.len() == shards[0].len())
        && (code.data()..code.shards()).all(is_valid)
}

/// The faults that a medium injects.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Minimum latency of an operation. The actual latency is random, up to `delay_max`.
    pub delay_min: Duration,
    /// Maximum latency of an operation.
    pub delay_max: Duration,
    /// Number of further appends to accept before the medium fails permanently.
    pub fail_after: Option<u64>,
    /// Every mutating operation fails.
    pub failed: bool,
    /// Every operation fails.
    pub gone: bool,
    /// Every creation fails, as in a pool whose devices are all pinned by other replicas.
    pub is_pinned: bool,
    /// No operation completes.
    pub hangs: bool,
}

/// The state that survives a crash. Clones share it.
#[derive(Clone)]
pub struct Medium {
    inner: Rc<Inner>,
}

struct Inner {
    number: u128,
    chunk_bytes: u32,
    align_bytes: u32,
    slots: Cell<u32>,
    faults: Cell<Faults>,
    state: RefCell<State>,
    appends: Cell<u64>,
}

#[derive(Default)]
struct State {
    chunks: BTreeMap<ChunkId, Stored>,
    fences: BTreeMap<LaneKey, Epoch>,
    /// The old contents of freed slots.
    leftovers: Vec<Vec<u8>>,
    next_append: u64,
}

struct Stored {
    epoch: Epoch,
    secret: SegmentSecret,
    bytes: Vec<u8>,
    /// Offset of the next append; `None` after a restart, when the chunk accepts no appends.
    end: Option<u32>,
    /// Unacknowledged appends.
    pending: BTreeMap<u64, (u32, Vec<u8>)>,
    sealed: Option<Seal>,
}

impl Medium {
    /// Creates an empty medium with `slots` chunks of `chunk_bytes` each.
    #[must_use]
    pub fn new(number: u128, chunk_bytes: u32, align_bytes: u32, slots: u32) -> Self {
        let inner = Inner {
            number,
            chunk_bytes,
            align_bytes,
            slots: Cell::new(slots),
            faults: Cell::default(),
            state: RefCell::default(),
            appends: Cell::new(0),
        };
        Self { inner: Rc::new(inner) }
    }

    /// Changes the injected faults.
    pub fn set_faults(&self, change: impl FnOnce(&mut Faults)) {
        let mut faults = self.inner.faults.get();
        change(&mut faults);
        self.inner.faults.set(faults);
    }

    /// Returns true if every operation fails.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.inner.faults.get().gone
    }

    /// Returns true if `other` refers to the same medium.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        Rc::ptr_eq(&self.inner, &other.inner)
    }

    /// Sets the number of slots.
    pub fn set_slots(&self, slots: u32) {
        self.inner.slots.set(slots);
    }

    /// Returns the number of completed appends.
    #[must_use]
    pub fn appends(&self) -> u64 {
        self.inner.appends.get()
    }

    /// Simulates a power failure: each unacknowledged append is persisted, dropped or torn. `draw(n)`
    /// supplies random numbers below `n`. Returns the number of torn appends.
    pub fn crash(&self, mut draw: impl FnMut(u64) -> u64) -> usize {
        let align = self.inner.align_bytes as usize;
        let mut state = self.inner.state.borrow_mut();
        let mut torn = 0;
        for stored in state.chunks.values_mut() {
            for (at, bytes) in std::mem::take(&mut stored.pending).into_values() {
                let outcome = draw(3);
                torn += usize::from(outcome == 1 && bytes.len() > align);
                for (n, part) in bytes.chunks(align).enumerate() {
                    let kept = outcome == 0 || (outcome == 1 && draw(2) == 0);
                    if kept {
                        let from = at as usize + n * align;
                        stored.bytes[from..from + part.len()].copy_from_slice(part);
                    }
                }
            }
            stored.end = None;
        }
        torn
    }

    /// Returns true if an append to lane `key` with an epoch below `epoch` is in flight.
    fn is_appending(&self, key: LaneKey, epoch: Epoch) -> bool {
        let state = self.inner.state.borrow();
        let mut chunks = state.chunks.iter();
        chunks.any(|(id, stored)| id.lane.key == key && stored.epoch < epoch && !stored.pending.is_empty())
    }

    /// Returns the bytes and the seal of a chunk.
    #[must_use]
    pub fn chunk(&self, id: ChunkId) -> Option<(Vec<u8>, Option<Seal>)> {
        self.inner.state.borrow().chunks.get(&id).map(|stored| (stored.bytes.clone(), stored.sealed))
    }

    /// Silently corrupts a chunk by flipping `bits` in byte `at`.
    pub fn corrupt(&self, id: ChunkId, at: u32, bits: u8) {
        if let Some(stored) = self.inner.state.borrow_mut().chunks.get_mut(&id) {
            stored.bytes[at as usize] ^= bits;
        }
    }

    /// Erases all contents, as if the device had been replaced.
    pub fn erase(&self) {
        *self.inner.state.borrow_mut() = State::default();
    }

    /// Returns all chunks.
    #[must_use]
    pub fn list(&self) -> Vec<ChunkStat> {
        let state = self.inner.state.borrow();
        let stat = |(&id, stored): (&ChunkId, &Stored)| ChunkStat {
            id,
            epoch: stored.epoch,
            secret: stored.secret,
            sealed: stored.sealed,
        };
        state.chunks.iter().map(stat).collect()
    }
}

/// The store on a [`Medium`] for one run of a node.
#[derive(Clone)]
pub struct MemoryStore<E> {
    env: E,
    medium: Medium,
}

/// A handle to a chunk of a `MemoryStore`.
#[derive(Clone)]
pub struct MemoryChunk<E> {
    store: MemoryStore<E>,
    id: ChunkId,
    secret: SegmentSecret,
}

/// The result slot of an operation that runs in its own task, whether or not the caller waits.
struct DetachedResult<T> {
    done: RefCell<(Option<T>, Option<Waker>)>,
}

impl<E: Env> MemoryStore<E> {
    /// Creates a store on `medium`.
    #[must_use]
    pub fn new(env: E, medium: Medium) -> Self {
        Self { env, medium }
    }

    fn disk_error(what: &str) -> StoreError {
        StoreError::Disk(DiskError::Latched(what.into()))
    }

    /// Sleeps for the simulated latency of one operation.
    async fn simulate_latency(&self) {
        let faults = self.medium.inner.faults.get();
        if faults.hangs {
            std::future::pending::<()>().await;
        }
        let spread = faults.delay_max.saturating_sub(faults.delay_min).as_nanos() as u64;
        let delay = faults.delay_min + Duration::from_nanos(self.env.random_below(spread + 1));
        if !delay.is_zero() {
            self.env.sleep_until(self.env.now().plus(delay)).await;
        }
    }

    /// Runs `change` after the simulated latency, even if the returned future is not polled again.
    async fn run_detached<T: 'static>(
        &self,
        change: impl FnOnce(&mut State, &Inner) -> Result<T, StoreError> + 'static,
    ) -> Result<T, StoreError> {
        let result = Rc::new(DetachedResult { done: RefCell::new((None, None)) });
        let (store, shared) = (self.clone(), Rc::clone(&result));
        self.env.spawn(async move {
            store.simulate_latency().await;
            let inner = &store.medium.inner;
            let faults = inner.faults.get();
            let done = if faults.gone {
                Err(StoreError::Disk(DiskError::Gone))
            } else if faults.failed {
                Err(Self::disk_error("an earlier write failed"))
            } else {
                change(&mut inner.state.borrow_mut(), inner)
            };
            let mut slot = shared.done.borrow_mut();
            slot.0 = Some(done);
            let waker = slot.1.take();
            drop(slot);
            if let Some(waker) = waker {
                waker.wake();
            }
        });
        poll_fn(move |cx| {
            let mut slot = result.done.borrow_mut();
            match slot.0.take() {
                Some(done) => Poll::Ready(done),
                None => {
                    slot.1 = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }
}

fn check_fence(state: &State, key: LaneKey, epoch: Epoch) -> Result<(), StoreError> {
    match state.fences.get(&key) {
        Some(&fence) if epoch < fence => Err(StoreError::Fenced { fence: fence.0 }),
        _ => Ok(()),
    }
}

impl<E: Env> Chunks for MemoryStore<E> {
    type Chunk = MemoryChunk<E>;

    fn info(&self) -> StoreInfo {
        let inner = &self.medium.inner;
        StoreInfo {
            device: uuid::Uuid::from_u128(inner.number),
            chunk_bytes: inner.chunk_bytes,
            align_bytes: inner.align_bytes,
            slots: inner.slots.get(),
            free: inner.slots.get().saturating_sub(inner.state.borrow().chunks.len() as u32),
            failed: inner.faults.get().failed,
        }
    }

    fn create(
        &self,
        id: ChunkId,
        epoch: Epoch,
        secret: SegmentSecret,
    ) -> impl Future<Output = Result<Self::Chunk, StoreError>> + 'static {
        let store = self.clone();
        async move {
            let created = store.run_detached(move |state, inner| {
                check_fence(state, id.lane.key, epoch)?;
                if state.chunks.contains_key(&id) {
                    return Err(StoreError::Exists);
                }
                if inner.faults.get().is_pinned {
                    return Err(StoreError::NoDevice);
                }
                if state.chunks.len() >= inner.slots.get() as usize {
                    return Err(StoreError::Full);
                }
                let bytes = state.leftovers.pop().unwrap_or_else(|| vec![0; inner.chunk_bytes as usize]);
                let stored =
                    Stored { epoch, secret, bytes, end: Some(0), pending: BTreeMap::new(), sealed: None };
                state.chunks.insert(id, stored);
                Ok(())
            });
            created.await?;
            Ok(MemoryChunk { store: store.clone(), id, secret })
        }
    }

    fn open(&self, id: ChunkId) -> Option<Self::Chunk> {
        self.stat(id).map(|stat| MemoryChunk { store: self.clone(), id, secret: stat.secret })
    }

    fn stat(&self, id: ChunkId) -> Option<ChunkStat> {
        let state = self.medium.inner.state.borrow();
        state.chunks.get(&id).map(|stored| ChunkStat {
            id,
            epoch: stored.epoch,
            secret: stored.secret,
            sealed: stored.sealed,
        })
    }

    fn list(&self, key: Option<LaneKey>) -> Vec<ChunkStat> {
        let mut list = self.medium.list();
        list.retain(|stat| key.is_none_or(|key| key == stat.id.lane.key));
        list
    }

    fn delete(&self, id: ChunkId, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let store = self.clone();
        async move {
            let deleted = store.run_detached(move |state, _| {
                check_fence(state, id.lane.key, epoch)?;
                let stored = state.chunks.remove(&id).ok_or(StoreError::NotFound)?;
                state.leftovers.push(stored.bytes);
                Ok(())
            });
            deleted.await
        }
    }

    fn fence(&self, key: LaneKey, epoch: Epoch) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let store = self.clone();
        async move {
            let fenced = store.run_detached(move |state, _| {
                check_fence(state, key, epoch)?;
                state.fences.insert(key, epoch);
                Ok(())
            });
            fenced.await?;
            while store.medium.is_appending(key, epoch) {
                store.env.sleep_until(store.env.now().plus(Duration::from_micros(3))).await;
            }
            Ok(())
        }
    }
}

impl<E: Env> MemoryChunk<E> {
    /// Validates and registers an append. Returns its number.
    fn begin(&self, epoch: Epoch, offset: u32, bytes: Vec<u8>) -> Result<u64, StoreError> {
        let inner = &self.store.medium.inner;
        let mut faults = inner.faults.get();
        if let Some(left) = faults.fail_after {
            faults.failed = left == 0;
            faults.fail_after = left.checked_sub(1);
            inner.faults.set(faults);
        }
        if faults.failed || faults.gone {
            return Err(MemoryStore::<E>::disk_error("a write failed"));
        }
        let mut state = inner.state.borrow_mut();
        check_fence(&state, self.id.lane.key, epoch)?;
        let number = state.next_append;
        state.next_append += 1;
        let stored = state.chunks.get_mut(&self.id).ok_or(StoreError::NotFound)?;
        // With an empty append, a later writer asks whether the store remembers complete writes beyond `offset`.
        let may_ask = bytes.is_empty() && stored.pending.is_empty() && stored.end > Some(offset);
        let Some(end) = stored.end.filter(|_| stored.sealed.is_none() && (stored.epoch == epoch || may_ask))
        else {
            return Err(StoreError::Sealed);
        };
        if end != offset {
            return Err(StoreError::NotAtEnd { end, offset });
        }
        let align = inner.align_bytes as usize;
        let end = offset as usize + bytes.len();
        if !bytes.len().is_multiple_of(align)
            || !(offset as usize).is_multiple_of(align)
            || end > stored.bytes.len()
        {
            return Err(StoreError::OutOfRange);
        }
        stored.end = Some(end as u32);
        stored.pending.insert(number, (offset, bytes));
        Ok(number)
    }
}

impl<E: Env> Chunk for MemoryChunk<E> {
    fn secret(&self) -> SegmentSecret {
        self.secret
    }

    fn device(&self) -> Option<uuid::Uuid> {
        Some(uuid::Uuid::from_u128(self.store.medium.inner.number))
    }

    fn append(
        &self,
        epoch: Epoch,
        offset: u32,
        data: &[Buf],
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let aligned =
            data.iter().all(|piece| piece.len().is_multiple_of(self.store.info().align_bytes as usize));
        let chunk = self.clone();
        let mut bytes = Vec::with_capacity(data.iter().map(|piece| piece.len()).sum());
        data.iter().for_each(|piece| bytes.extend_from_slice(piece));
        async move {
            if !aligned {
                return Err(StoreError::OutOfRange);
            }
            let number = chunk.begin(epoch, offset, bytes)?;
            let id = chunk.id;
            let done = chunk.store.run_detached(move |state, inner| {
                // A fence raised in the meantime does not affect an append that has already started.
                let stored = state.chunks.get_mut(&id).ok_or(StoreError::NotFound)?;
                let (at, bytes) = stored.pending.remove(&number).ok_or(StoreError::NotFound)?;
                stored.bytes[at as usize..at as usize + bytes.len()].copy_from_slice(&bytes);
                inner.appends.set(inner.appends.get() + 1);
                Ok(())
            });
            done.await
        }
    }

    fn read(
        &self,
        offset: u32,
        mut buf: BufMut,
    ) -> impl Future<Output = Result<BufMut, StoreError>> + 'static {
        let chunk = self.clone();
        async move {
            chunk.store.simulate_latency().await;
            let inner = &chunk.store.medium.inner;
            if inner.faults.get().gone {
                return Err(MemoryStore::<E>::disk_error("the device is gone"));
            }
            let state = inner.state.borrow();
            let stored = state.chunks.get(&chunk.id).ok_or(StoreError::NotFound)?;
            let end = offset as usize + buf.len();
            let bytes = stored.bytes.get(offset as usize..end).ok_or(StoreError::OutOfRange)?;
            buf.copy_from_slice(bytes);
            drop(state);
            Ok(buf)
        }
    }

    fn seal(&self, epoch: Epoch, seal: Seal) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let chunk = self.clone();
        async move {
            let id = chunk.id;
            let sealed = chunk.store.run_detached(move |state, _| {
                check_fence(state, id.lane.key, epoch)?;
                let stored = state.chunks.get_mut(&id).ok_or(StoreError::NotFound)?;
                if stored.sealed.is_some_and(|earlier| earlier != seal) {
                    return Err(StoreError::Sealed);
                }
                assert!(
                    stored.pending.values().all(|(at, _)| *at >= seal.length),
                    "sealed over an append in flight"
                );
                stored.sealed = Some(seal);
                Ok(())
            });
            sealed.await
        }
    }
}
