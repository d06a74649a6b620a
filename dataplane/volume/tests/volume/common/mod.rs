//! Helpers for tests of volumes. Tasks run in random order, and the disk transfers one block at a time in random order,
//! so that any missing lock causes a torn write.
#![allow(dead_code, reason = "each test uses a part")]

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{Future, poll_fn, ready};
use std::rc::Rc;
use std::task::{Poll, Waker};

use ashlar_env::buf::{Buf, BufMut, BufPool, PoolPlan};
use ashlar_env::disk::{Disk, DiskError, DiskInfo, Durability};
use ashlar_env::reservation::HostId;
use ashlar_env::units::{BlockRange, BlockSize, ByteRange, Lba, VolumeId};
use ashlar_env::volume::Issuer;
use ashlar_env::{Env, Rng, Spawn};
use ashlar_sim::Prng;
use ashlar_sim::script::ScriptEnv;
use ashlar_volume::{BlockVolume, NoStore, ReservationStore, Reservations, Settings, scratch_pool};

pub mod mesh;
pub mod part;

/// A block volume over a fresh disk.
pub fn serve(
    env: &ScriptEnv,
    info: DiskInfo,
    block_size: BlockSize,
) -> (BlockVolume<ScriptEnv, MemoryDisk>, MemoryDisk) {
    serve_with(env, info, block_size, Reservations::default(), NoStore)
}

/// Creates a block volume on a fresh disk, with the given reservations and store.
pub fn serve_with<S: ReservationStore>(
    env: &ScriptEnv,
    info: DiskInfo,
    block_size: BlockSize,
    reservations: Reservations,
    store: S,
) -> (BlockVolume<ScriptEnv, MemoryDisk, S>, MemoryDisk) {
    let disk = MemoryDisk::new(env, info);
    let volume = BlockVolume::new(env.clone(), disk.clone(), settings(block_size, reservations), store);
    (volume.unwrap(), disk)
}

pub fn settings(block_size: BlockSize, reservations: Reservations) -> Settings {
    let reservations = reservations.into();
    Settings { id: volume_id(1), block_size, read_only: false, reservations, scratch: scratch_pool() }
}

/// A buffer of the reactor with these bytes.
pub fn filled(env: &ScriptEnv, bytes: &[u8]) -> Buf {
    let mut buf = env.buffers().try_alloc(bytes.len()).unwrap();
    buf.copy_from_slice(bytes);
    buf.freeze()
}

pub fn range(first: u64, blocks: u64) -> BlockRange {
    BlockRange::new(Lba(first), blocks).unwrap()
}

pub fn volume_id(n: u128) -> VolumeId {
    VolumeId(uuid::Uuid::from_u128(n))
}

pub fn host(n: u8) -> HostId {
    HostId([n; 16])
}

pub fn issuer(n: u8) -> Issuer {
    Issuer::new(host(n), u64::from(n))
}

/// Creates an environment with buffers for a few concurrent commands.
pub fn new_env(seed: u64) -> ScriptEnv {
    ScriptEnv::seeded(seed, BufPool::on_heap(PoolPlan { limits: [16, 8, 4, 4, 4] }))
}

/// Returns the properties of a test disk with a volatile cache and a discard that zeroes.
pub fn disk_info(size_bytes: u64, block_bytes: u32) -> DiskInfo {
    DiskInfo {
        size_bytes,
        block_bytes,
        physical_block_bytes: 4096,
        volatile_cache: true,
        read_only: false,
        discard_granularity_bytes: 4096,
        discard_zeroes: true,
        atomic_write_bytes: 0,
    }
}

enum Work {
    Read(BufMut),
    Write(Buf),
    Zero,
    Garbage,
    Flush,
}

struct Pending {
    ticket: u64,
    start: u64,
    len: u64,
    done: u64,
    work: Work,
}

type Finished = Result<Option<BufMut>, DiskError>;

#[derive(Default)]
struct State {
    bytes: Vec<u8>,
    pending: Vec<Pending>,
    finished: BTreeMap<u64, Finished>,
    wakers: BTreeMap<u64, Waker>,
    /// Wakes the task that moves the blocks.
    mover: Option<Waker>,
    next_ticket: u64,
    zeroes_unsupported: bool,
    resizable: bool,
    fail_next: Option<DiskError>,
    log: Vec<&'static str>,
}

/// A RAM disk. Operations continue if their future is dropped.
#[derive(Clone)]
pub struct MemoryDisk {
    info: Rc<Cell<DiskInfo>>,
    state: Rc<RefCell<State>>,
}

impl MemoryDisk {
    pub fn new(env: &ScriptEnv, info: DiskInfo) -> Self {
        let bytes = vec![0; info.size_bytes as usize];
        let state = State { bytes, resizable: true, ..State::default() };
        let disk = Self { info: Rc::new(Cell::new(info)), state: Rc::new(RefCell::new(state)) };
        let (moved, mut rng) = (disk.clone(), Prng::new(env.random_u64()));
        env.spawn(poll_fn(move |cx| {
            if moved.step(&mut rng) {
                cx.waker().wake_by_ref();
            } else {
                moved.state.borrow_mut().mover = Some(cx.waker().clone());
            }
            Poll::Pending
        }));
        disk
    }

    pub fn bytes(&self) -> Vec<u8> {
        self.state.borrow().bytes.clone()
    }

    pub fn set_info(&self, info: DiskInfo) {
        self.info.set(info);
        self.state.borrow_mut().bytes.resize(info.size_bytes as usize, 0);
    }

    pub fn fix_size(&self) {
        self.state.borrow_mut().resizable = false;
    }

    pub fn forbid_zeroes(&self) {
        self.state.borrow_mut().zeroes_unsupported = true;
    }

    pub fn fail_next(&self, error: DiskError) {
        self.state.borrow_mut().fail_next = Some(error);
    }

    /// Returns the operations issued since the last call, except reads.
    pub fn take_log(&self) -> Vec<&'static str> {
        std::mem::take(&mut self.state.borrow_mut().log)
    }

    fn submit(&self, start: u64, len: u64, work: Work) -> impl Future<Output = Finished> + use<> {
        let block = u64::from(self.info.get().block_bytes);
        let mut state = self.state.borrow_mut();
        let ticket = state.next_ticket;
        state.next_ticket += 1;
        let aligned = start.is_multiple_of(block) && len.is_multiple_of(block);
        if let Some(error) = state.fail_next.take() {
            state.finished.insert(ticket, Err(error));
        } else if !aligned || start + len > state.bytes.len() as u64 {
            state.finished.insert(ticket, Err(DiskError::OutOfRange));
        } else {
            state.pending.push(Pending { ticket, start, len, done: 0, work });
            if let Some(mover) = state.mover.take() {
                mover.wake();
            }
        }
        let shared = Rc::clone(&self.state);
        poll_fn(move |cx| {
            let mut state = shared.borrow_mut();
            if let Some(finished) = state.finished.remove(&ticket) {
                return Poll::Ready(finished);
            }
            state.wakers.insert(ticket, cx.waker().clone());
            Poll::Pending
        })
    }

    fn submit_unit(
        &self,
        start: u64,
        len: u64,
        work: Work,
    ) -> impl Future<Output = Result<(), DiskError>> + use<> {
        let submitted = self.submit(start, len, work);
        async move { submitted.await.map(|_| ()) }
    }

    /// Moves one block of one operation.
    fn step(&self, rng: &mut Prng) -> bool {
        let block = u64::from(self.info.get().block_bytes);
        let mut guard = self.state.borrow_mut();
        let state = &mut *guard;
        if state.pending.is_empty() {
            return false;
        }
        let at = rng.index(state.pending.len());
        let op = &mut state.pending[at];
        if op.done < op.len {
            let done = op.done as usize;
            let disk = &mut state.bytes[(op.start + op.done) as usize..][..block as usize];
            match &mut op.work {
                Work::Read(buf) => buf[done..][..block as usize].copy_from_slice(disk),
                Work::Write(data) => disk.copy_from_slice(&data[done..][..block as usize]),
                Work::Zero => disk.fill(0),
                Work::Garbage => disk.fill(0xdb),
                Work::Flush => {}
            }
            op.done += block;
        }
        if op.done >= op.len {
            let op = state.pending.swap_remove(at);
            let buf = if let Work::Read(buf) = op.work { Some(buf) } else { None };
            state.finished.insert(op.ticket, Ok(buf));
            let waker = state.wakers.remove(&op.ticket);
            drop(guard);
            if let Some(waker) = waker {
                waker.wake();
            }
        }
        true
    }
}

impl Disk for MemoryDisk {
    fn info(&self) -> DiskInfo {
        self.info.get()
    }

    fn read(&self, start: u64, buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        let len = buf.len() as u64;
        let read = self.submit(start, len, Work::Read(buf));
        async move { read.await.map(|buf| buf.expect("a read gives its buffer back")) }
    }

    fn is_memory(&self) -> bool {
        true
    }

    /// Returns the current bytes, even in the middle of a write.
    fn read_now(&self, start: u64, out: &mut [u8]) -> bool {
        let state = self.state.borrow();
        let found = state.bytes.get(start as usize..start as usize + out.len());
        found.map(|found| out.copy_from_slice(found)).is_some()
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.state.borrow_mut().log.push(if durability == Durability::Fua { "write fua" } else { "write" });
        let len = data.len() as u64;
        self.submit_unit(start, len, Work::Write(data))
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.state.borrow_mut().log.push("flush");
        self.submit_unit(0, 0, Work::Flush)
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.state.borrow_mut().log.push("discard");
        let zeroes = self.info.get().discard_zeroes;
        self.submit_unit(range.start, range.len, if zeroes { Work::Zero } else { Work::Garbage })
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        free: bool,
        _: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let unsupported = self.state.borrow().zeroes_unsupported;
        let done = if unsupported {
            None
        } else {
            self.state.borrow_mut().log.push(if free { "zero and free" } else { "zero" });
            Some(self.submit_unit(range.start, range.len, Work::Zero))
        };
        async move {
            match done {
                Some(done) => done.await,
                None => Err(DiskError::Unsupported),
            }
        }
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        if self.state.borrow().resizable {
            self.set_info(DiskInfo { size_bytes, ..self.info.get() });
        }
        ready(Ok(()))
    }
}
