//! A simulated host that issues I/O to one volume and records every operation in a ledger.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::units::ByteRange;
use ashlar_env::volume::BATCH_WRITES_MAX;
use ashlar_env::{Clock, Env, Rng};
use ashlar_sim::check::Value;
use ashlar_sim::check::stamp::{Corruption, value_of};
use ashlar_sim::check::volume::{VolumeChecker, WriteEnd};

use crate::harness::world::{SimLane, World};

/// The errors that do not fail the test.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tolerance {
    /// The disk may be full.
    pub full: bool,
    /// The volume may be temporarily shrunk.
    pub range: bool,
    /// Devices that have the only copy of some data may be absent.
    pub outage: bool,
    /// Devices may fail.
    pub faults: bool,
}

impl Tolerance {
    fn allows(self, error: &DiskError) -> bool {
        match error {
            DiskError::NoSpace => self.full || self.faults,
            DiskError::OutOfRange => self.range,
            DiskError::Gone => self.outage || self.faults,
            _ => self.faults,
        }
    }
}

/// Takes the volume, the byte offset and the data of a write that is about to start. Returns a check for its acknowledgement.
pub type WatchWrite = fn(u32, u64, &[u8]) -> Box<dyn FnOnce()>;

/// A volume and the model of its contents.
#[derive(Clone)]
pub struct Host {
    pub world: World,
    pub number: u32,
    pub block: u32,
    pub blocks: u64,
    pub ledger: Rc<RefCell<VolumeChecker>>,
    pub tolerance: Rc<Cell<Tolerance>>,
    /// No new operation starts while this is set.
    pub is_paused: Rc<Cell<bool>>,
    /// Number of operations in flight.
    pub active: Rc<Cell<u32>>,
    /// Maximum operation size in bytes.
    pub io_bytes_max: u64,
    /// One in this many operations is cancelled in flight; 0 disables cancellation.
    pub cancel_one_in: u64,
    /// Number of tolerated errors.
    pub errors: Rc<Cell<u64>>,
    pub first_writer: Rc<Cell<u32>>,
    /// The volume to which this volume's initial data was originally written.
    pub origin: u32,
    /// True once the volume has been deleted.
    pub is_deleted: Rc<Cell<bool>>,
    /// Sees every write of data.
    pub watch_write: Option<WatchWrite>,
}

/// Maximum number of writers per host.
const WRITERS_MAX: u32 = 16;

impl Host {
    pub fn new(world: &World, number: u32, block: u32, blocks: u64) -> Self {
        let ledger =
            Rc::new(RefCell::new(VolumeChecker::new(u64::from(number), block, false).with_atomic_writes()));
        Self {
            world: world.clone(),
            number,
            block,
            blocks,
            ledger,
            tolerance: Rc::default(),
            is_paused: Rc::default(),
            active: Rc::default(),
            io_bytes_max: 32 << 10,
            cancel_one_in: 0,
            errors: Rc::default(),
            first_writer: Rc::default(),
            origin: number,
            is_deleted: Rc::default(),
            watch_write: None,
        }
    }

    /// Returns a host for volume `number` with the same geometry and error tolerance.
    pub fn another(&self, number: u32) -> Self {
        let tolerance = Rc::new(Cell::new(self.tolerance.get()));
        Self {
            tolerance,
            errors: Rc::clone(&self.errors),
            ..Self::new(&self.world, number, self.block, self.blocks)
        }
    }

    /// Tells the ledger that each operation in flight has either taken effect by now or never will.
    ///
    /// A lane has no volatile cache, so its history must stay linearizable across a power failure too. The ledger thus also
    /// notices that a write which was read, but not acknowledged, is undone.
    pub fn note_crash(&self) {
        self.ledger.borrow_mut().process_died();
    }

    pub fn fail(&self, what: impl std::fmt::Display) {
        self.world.control.fail("lane", format!("volume {}: {what}", self.number));
    }

    fn range(&self, first: u64, count: u64) -> ByteRange {
        ByteRange { start: first * u64::from(self.block), len: count * u64::from(self.block) }
    }

    /// Performs one random operation as `writer`.
    pub async fn step(&self, lane: &SimLane, writer: u32) {
        let env = self.world.env();
        while self.is_paused.get() {
            env.sleep_until(env.now().plus(Duration::from_micros(200))).await;
        }
        if self.is_deleted.get() {
            return;
        }
        self.active.set(self.active.get() + 1);
        let longest = self.io_bytes_max / u64::from(self.block);
        let first = env.random_below(self.blocks);
        let count = 1 + env.random_below((self.blocks - first).min(longest));
        match env.random_below(12) {
            0..4 => self.read(lane, first, count).await,
            4..8 => self.write(lane, writer, first, count, 0..0).await,
            8 => self.write_batch(lane, writer, count).await,
            9 => {
                let hole = first + env.random_below(count);
                let end = hole + 1 + env.random_below(first + count - hole);
                // The hole must not cover the whole write, because that is a different command.
                let end = if end - hole == count { hole } else { end };
                self.write(lane, writer, first, count, hole..end).await;
            }
            10 => self.clear(lane, first, count, false).await,
            _ => self.clear(lane, first, count, true).await,
        }
        self.active.set(self.active.get() - 1);
    }

    /// Waits until no operation is in flight, and blocks new ones until [`Self::release`].
    pub async fn hold(&self) {
        let env = self.world.env();
        self.is_paused.set(true);
        while self.active.get() > 0 {
            env.sleep_until(env.now().plus(Duration::from_micros(200))).await;
        }
    }

    /// Resumes I/O after [`Self::hold`].
    pub fn release(&self) {
        self.is_paused.set(false);
    }

    pub async fn read(&self, lane: &SimLane, first: u64, count: u64) {
        let range = self.range(first, count);
        let pool = self.world.env().buffers().clone();
        let mut done = 0;
        // Simulated buffer pools may be tiny, but have at least one buffer of each size.
        while done < range.len {
            let len = (range.len - done).min(16 << 10);
            let (first, count) = ((range.start + done) / u64::from(self.block), len / u64::from(self.block));
            let buf = pool.alloc(len as usize).await;
            let ticket = self.ledger.borrow_mut().begin_read(first, count);
            match lane.disk(self.number, self.block).read(range.start + done, buf).await {
                Ok(data) => {
                    if let Err(violation) = self.ledger.borrow_mut().end_read(ticket, &data) {
                        self.fail(violation);
                    }
                }
                Err(error) => {
                    self.ledger.borrow_mut().drop_read(ticket);
                    self.record_error(&format!("read of {count} blocks from {first}"), &error);
                }
            }
            done += len;
        }
    }

    fn record_error(&self, what: &str, error: &DiskError) {
        if self.tolerance.get().allows(error) {
            self.errors.set(self.errors.get() + 1);
        } else {
            self.fail(format!("{what}: {error}"));
        }
    }

    /// Writes `count` blocks starting at `first`. The blocks in `holes` are filled with zeros.
    pub async fn write(&self, lane: &SimLane, writer: u32, first: u64, count: u64, holes: Range<u64>) {
        let range = self.range(first, count);
        let mut data = self.world.env().buffers().alloc(range.len as usize).await;
        let writer = self.first_writer.get() + writer;
        let ticket = self.ledger.borrow_mut().begin_sparse_write(writer, first, &mut data, holes, true);
        let disk = lane.disk(self.number, self.block);
        let check = self.watch_write.map(|watch| watch(self.number, range.start, &data));
        let result = self.maybe_cancelled(disk.write(range.start, data.freeze(), Durability::Fua)).await;
        if let (Some(check), Some(Ok(()))) = (check, &result) {
            check();
        }
        self.end(ticket, result);
    }

    /// Writes about `count` blocks as a batch of 4 KiB writes to random places. Some of the writes are zeros.
    async fn write_batch(&self, lane: &SimLane, writer: u32, count: u64) {
        let (env, page_blocks) = (self.world.env(), u64::from(4096 / self.block));
        let Some(pages) = Some(self.blocks / page_blocks).filter(|pages| *pages > 0) else { return };
        let mut firsts = Vec::new();
        for _ in 0..count.div_ceil(page_blocks).min(BATCH_WRITES_MAX as u64) {
            let first = env.random_below(pages) * page_blocks;
            firsts.extend((!firsts.contains(&first)).then_some(first));
        }
        let mut data = env.buffers().alloc(firsts.len() * 4096).await;
        let (writer, mut checks) = (self.first_writer.get() + writer, Vec::new());
        let ranges: Vec<_> = firsts.iter().map(|first| self.range(*first, page_blocks)).collect();
        let begin = |((first, range), page): ((&u64, &ByteRange), &mut [u8])| {
            if env.random_below(8) == 0 {
                page.fill(0);
                return self.ledger.borrow_mut().begin_zeroes(*first, page_blocks, true);
            }
            let ticket = self.ledger.borrow_mut().begin_write(writer, *first, page, true);
            checks.extend(self.watch_write.map(|watch| watch(self.number, range.start, page)));
            ticket
        };
        let tickets: Vec<_> = firsts.iter().zip(&ranges).zip(data.chunks_mut(4096)).map(begin).collect();
        let write = lane.disk(self.number, self.block).write_scattered(&ranges, &data.freeze());
        let result = self.maybe_cancelled(write.expect("a lane takes whole blocks")).await;
        if result == Some(Ok(())) {
            checks.into_iter().for_each(|check| check());
        }
        tickets.into_iter().for_each(|ticket| self.end(ticket, result.clone()));
    }

    pub async fn clear(&self, lane: &SimLane, first: u64, count: u64, unmap: bool) {
        let range = self.range(first, count);
        let ticket = self.ledger.borrow_mut().begin_zeroes(first, count, true);
        let disk = lane.disk(self.number, self.block);
        let result = if unmap {
            self.maybe_cancelled(disk.discard(range)).await
        } else {
            self.maybe_cancelled(disk.write_zeroes(range, true, Durability::Fua)).await
        };
        self.end(ticket, result);
    }

    /// Runs `operation`, but sometimes drops it early and returns `None`. It may then still take effect.
    async fn maybe_cancelled<T>(&self, operation: impl Future<Output = T>) -> Option<T> {
        let env = self.world.env();
        if self.cancel_one_in == 0 || env.random_below(self.cancel_one_in) > 0 {
            return Some(operation.await);
        }
        let time = Duration::from_micros(env.random_below(3000));
        let mut timer = pin!(env.sleep_until(env.now().plus(time)));
        let mut operation = pin!(operation);
        std::future::poll_fn(|cx| match operation.as_mut().poll(cx) {
            Poll::Ready(done) => Poll::Ready(Some(done)),
            Poll::Pending => timer.as_mut().poll(cx).map(|()| None),
        })
        .await
    }

    fn end(&self, ticket: ashlar_sim::check::volume::WriteTicket, result: Option<Result<(), DiskError>>) {
        let end = match result {
            None => {
                self.world.control.marks().hit("a write was cancelled in flight");
                WriteEnd::Unknown
            }
            Some(Ok(())) => WriteEnd::Done,
            // A failed write may have taken effect, but must not do so later. A large one that runs out of space may be
            // partly applied.
            Some(Err(error)) => {
                self.record_error("write", &error);
                if error == DiskError::NoSpace {
                    self.world.control.marks().hit("a write ran out of space");
                    WriteEnd::Fenced
                } else {
                    WriteEnd::Failed
                }
            }
        };
        if let Err(violation) = self.ledger.borrow_mut().end_write(ticket, end) {
            self.fail(violation);
        }
    }

    /// Reads the whole volume and checks it against the ledger.
    pub async fn read_all(&self, lane: &SimLane) {
        let step = (16 << 10) / u64::from(self.block);
        for first in (0..self.blocks).step_by(step as usize) {
            self.read(lane, first, step.min(self.blocks - first)).await;
        }
    }

    pub fn size_bytes(&self) -> u64 {
        self.blocks * u64::from(self.block)
    }

    /// Returns the contents of volume `number`, which must have this volume's size and no writers.
    pub async fn read_volume(&self, lane: &SimLane, number: u32) -> Option<Vec<u8>> {
        let (pool, disk) = (self.world.env().buffers().clone(), lane.disk(number, 512));
        let size = self.size_bytes();
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < size {
            let len = (size - bytes.len() as u64).min(16 << 10);
            let buf = pool.alloc(len as usize).await;
            match disk.read(bytes.len() as u64, buf).await {
                Ok(data) => bytes.extend_from_slice(&data),
                Err(error) => {
                    self.record_error(&format!("read of volume {number} at byte {}", bytes.len()), &error);
                    return None;
                }
            }
        }
        Some(bytes)
    }

    /// Returns the position, originally written position and value of each nonzero block in `bytes`. A copied
    /// block keeps the stamp of its source.
    fn stamps(&self, origin: u32, bytes: &[u8]) -> Vec<(u64, u64, Value)> {
        let sectors = u64::from(self.block / 512);
        let mut stamps = Vec::new();
        for (unit, block) in (0..).zip(bytes.chunks(self.block as usize)) {
            let volume = u64::from(origin);
            let (from, value) = match value_of(volume, unit * sectors, block) {
                Err(Corruption::Misdirected { of, .. }) => (of / sectors, value_of(volume, of, block)),
                value => (unit, value),
            };
            match value {
                Ok(Value::ZERO) => {}
                Ok(value) => stamps.push((unit, from, value)),
                Err(corruption) => self.fail(corruption),
            }
        }
        stamps
    }

    /// Resets the ledger to the contents `bytes`, which were written by hosts of volume `origin`.
    pub fn reset_ledger(&self, origin: u32, bytes: &[u8]) {
        let mut ledger = VolumeChecker::new(u64::from(origin), self.block, false).with_atomic_writes();
        for (unit, from, value) in self.stamps(origin, bytes) {
            let ticket = ledger.begin_copy(&[(from, value)], unit, true);
            ledger.end_write(ticket, WriteEnd::Done).expect("the write was not rejected");
        }
        *self.ledger.borrow_mut() = ledger;
        // Write sequence numbers restart, so new writer ids are needed.
        self.world.next_writer.set(self.world.next_writer.get() + WRITERS_MAX);
        self.first_writer.set(self.world.next_writer.get());
    }

    /// Copies `count` blocks from `from` to `to`. The volume must have no concurrent writers, and `bytes`
    /// must be its full contents.
    pub async fn copy(&self, lane: &SimLane, bytes: &[u8], from: u64, to: u64, count: u64) {
        let mut values: Vec<_> = (from..from + count).map(|unit| (unit, Value::ZERO)).collect();
        for (unit, stamped, value) in self.stamps(self.origin, bytes) {
            if (from..from + count).contains(&unit) {
                values[(unit - from) as usize] = (stamped, value);
            }
        }
        let ticket = self.ledger.borrow_mut().begin_copy(&values, to, true);
        let copy =
            lane.disk(self.number, self.block).copy(self.range(from, count), to * u64::from(self.block));
        let result = copy.await;
        self.end(ticket, Some(result));
    }
}
