//! Runs a random workload through the driver against the controller model, and checks the results.
//!
//! 1. The workload runs with faults enabled.
//! 2. Faults are disabled. Every request must complete, and a driver that ended is replaced.
//! 3. All blocks are read, the power is cut, the controller is reopened, and all blocks are read again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_env::Instant;
use ashlar_env::disk::DiskError;

use super::model::{BLOCK, BLOCKS, DATA_BUS, DATA_PAGES};
use super::oracle::{fill, stamp};
use super::{Faults, Model, Oracle, Random};
use crate::layout::Layout;
use crate::platform::DmaRun;
use crate::{
    BufferState, Config, Disposition, Driver, EndReason, Event, IoError, Operation, Outcome, PAGE_BYTES,
    Planted, ReadQueue, Request, SubmitError,
};

/// Coverage marks: states that a range of seeds must reach between them.
pub const MARKS: &[&str] = &[
    "abort",
    "ended: cache lost",
    "ended: removed",
    "ended: unresponsive",
    "ended: too many resets",
    "event",
    "failed",
    "health",
    "held",
    "read queue recreated",
    "read queue closed",
    "spurious completion",
    "queue reset",
    "rejected",
    "reset",
    "retried",
    "shadow doorbells",
];

/// How long an operation may take after faults are disabled, in virtual time.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(8);

/// A failed check.
#[derive(Debug)]
pub struct Failure {
    /// The name of the check.
    pub check: &'static str,
    /// A description of the failure, including the seed.
    pub message: String,
}

/// Statistics of a run.
#[derive(Debug, Default)]
pub struct Report {
    /// Number of operations that received an outcome.
    pub operations: u64,
    /// The [`MARKS`] that were reached.
    pub marks: BTreeSet<&'static str>,
}

/// An operation in flight.
struct Pending {
    operation: Operation,
    lba: u64,
    blocks: u64,
    stamps: Vec<u64>,
    pages: Vec<usize>,
    offset: usize,
    /// For a flush: the block versions that it covers.
    versions: Vec<u64>,
}

struct Harness {
    seed: u64,
    random: Random,
    model: Model,
    driver: Driver,
    /// The owner of the second queue, in runs that delegate it.
    read_queue: Option<ReadQueue>,
    was_closed: bool,
    config: Config,
    oracle: Oracle,
    now: Instant,
    work: BTreeMap<u64, Pending>,
    busy: Vec<u64>,
    next: u64,
    /// Rates of fatal errors, power cuts and hot removals, per 1000 steps.
    controller_fault_rates: [u64; 3],
    fault_free: bool,
    report: Report,
    depth: usize,
}

/// Runs one simulation with faults derived from `seed`.
///
/// # Errors
/// Returns the first check that failed.
pub fn run(seed: u64, planted: Option<Planted>) -> Result<Report, Failure> {
    Harness::new(seed, planted, false).run()
}

/// Runs one simulation without faults, in which no timeout, reset, retry or failure may occur.
///
/// # Errors
/// Returns the first check that failed.
pub fn run_fault_free(seed: u64) -> Result<Report, Failure> {
    Harness::new(seed, None, true).run()
}

fn random_faults(random: &mut Random) -> Faults {
    // A few controllers never complete any admin command.
    let unresponsive = random.chance(20);
    let mut rate = |max: u64| if random.chance(350) { random.below(max) + 1 } else { 0 };
    Faults {
        error: rate(30),
        transient: rate(80),
        slow: rate(40),
        lost: rate(15),
        abort_ignored: rate(700),
        admin_lost: if unresponsive { 1000 } else { rate(40) },
        spurious: rate(4),
        dma_disable_fails: rate(3) > 2,
        unstoppable: rate(4) > 2,
    }
}

impl Harness {
    fn new(seed: u64, planted: Option<Planted>, fault_free: bool) -> Self {
        let mut random = Random::new(seed);
        let layout = Layout::new(1 + random.below(2) as u16, 3 + random.below(9) as u16);
        let faults = if fault_free { Faults::default() } else { random_faults(&mut random) };
        let mut controller_fault =
            |max: u64| if !fault_free && random.chance(350) { random.below(max) + 1 } else { 0 };
        let controller_fault_rates = [controller_fault(2), controller_fault(2), controller_fault(1)];
        let config = Config {
            io_timeout: Duration::from_millis(40),
            abort_timeout: Duration::from_millis(15),
            admin_timeout: Duration::from_millis(40),
            status_interval: Duration::from_millis(10),
            planted,
            ..Config::new(layout)
        };
        Self {
            seed,
            model: Model::new(seed, faults, layout),
            driver: Driver::new(config),
            read_queue: None,
            was_closed: false,
            config,
            oracle: Oracle::default(),
            now: Instant(1),
            work: BTreeMap::new(),
            busy: vec![0; BLOCKS as usize],
            next: 1,
            controller_fault_rates,
            fault_free,
            report: Report::default(),
            depth: 1 + random.below(10) as usize,
            random,
        }
    }

    fn fail<T>(&self, check: &'static str, message: impl std::fmt::Display) -> Result<T, Failure> {
        Err(Failure { check, message: format!("seed {:#x}, {} ns: {message}", self.seed, self.now.0) })
    }

    fn run(mut self) -> Result<Report, Failure> {
        for _ in 0..1500 {
            self.step(true)?;
            if self.driver.ended().is_some() && !self.reopen()? {
                return Ok(self.report);
            }
            self.controller_fault();
        }
        self.model.clear_faults();
        if !self.drain()? || !self.verify_all()? {
            return Ok(self.report);
        }
        self.model.cut_power();
        self.oracle.cache_may_be_lost();
        self.model.reopen();
        (self.driver, self.read_queue) = (Driver::new(self.config), None);
        self.verify_all()?;
        Ok(self.report)
    }

    /// Randomly injects a controller-wide fault or event.
    fn controller_fault(&mut self) {
        let [fail, cut, hot_remove] = self.controller_fault_rates;
        if self.random.chance(fail) {
            self.model.fail();
        } else if self.random.chance(cut) {
            self.model.cut_power();
        } else if self.random.chance(hot_remove) {
            self.model.hot_remove();
        } else if self.random.chance(5) {
            self.model.raise_event();
        }
    }

    /// Advances time, polls the model and the driver, and optionally submits requests.
    fn step(&mut self, submits: bool) -> Result<(), Failure> {
        self.now = self.now.plus(Duration::from_micros(50 + self.random.below(500)));
        self.model.advance(self.now);
        self.driver.poll(&mut self.model, self.now);
        self.poll_read_queue();
        self.take_outcomes()?;
        self.take_events()?;
        if submits {
            while self.work.len() < self.depth && self.random.chance(700) {
                if !self.submit_random()? {
                    break;
                }
            }
            if self.random.chance(800) {
                self.driver.ring_doorbell(&mut self.model);
            }
        }
        if let Some(message) = &self.model.violation {
            return self.fail("memory", message);
        }
        let counters = self.driver.counters();
        let spurious_completions = counters.spurious_completions
            + self.read_queue.as_ref().map_or(0, |read_queue| read_queue.counters().spurious_completions);
        if spurious_completions > 0 && self.model.spurious_sent == 0 {
            return self.fail("spurious", "a compliant controller was blamed for a spurious completion");
        }
        if self.fault_free && (counters.resets > 0 || counters.retried > 0 || counters.aborts > 0) {
            return self.fail("fault-free", format!("{counters:?} without a fault"));
        }
        self.mark_counters();
        Ok(())
    }

    /// Polls the read queue at random intervals, as another thread would.
    fn poll_read_queue(&mut self) {
        // Decided from the seed, not the generator, so that the other runs keep their random sequence.
        if self.read_queue.is_none() && self.seed.is_multiple_of(3) {
            self.read_queue = self.driver.delegate(1);
            self.was_closed = false;
        }
        if let Some(read_queue) = &mut self.read_queue
            && (self.fault_free || self.random.chance(500))
        {
            read_queue.poll(&mut self.model, self.now);
            let was_closed = std::mem::replace(&mut self.was_closed, !read_queue.is_open());
            if self.was_closed {
                self.mark("read queue closed");
            } else if was_closed {
                self.mark("read queue recreated");
            }
        }
    }

    fn mark(&mut self, mark: &'static str) {
        self.report.marks.insert(mark);
    }

    fn mark_counters(&mut self) {
        let counters = self.driver.counters();
        let counted = [
            (counters.aborts, "abort"),
            (counters.queue_resets, "queue reset"),
            (counters.resets, "reset"),
            (counters.retried, "retried"),
            (counters.spurious_completions, "spurious completion"),
        ];
        for (count, mark) in counted {
            if count > 0 {
                self.mark(mark);
            }
        }
        if self.model.offers_shadow && self.driver.is_ready() {
            self.mark("shadow doorbells");
        }
    }

    /// Reopens the controller after the driver ended. Returns false if DMA could not be disabled.
    fn reopen(&mut self) -> Result<bool, Failure> {
        match self.driver.ended() {
            Some(EndReason::LostCache) => self.mark("ended: cache lost"),
            Some(EndReason::Gone) => self.mark("ended: removed"),
            Some(EndReason::Unresponsive) => self.mark("ended: unresponsive"),
            Some(EndReason::TooManyResets(_)) => self.mark("ended: too many resets"),
            Some(EndReason::Setup(_) | EndReason::Closed) | None => {}
            Some(other) => return self.fail("ended", format!("unexpected reason: {other}")),
        }
        if self.fault_free {
            return self.fail("fault-free", "the driver ended without a fault");
        }
        if let Some(mut read_queue) = self.read_queue.take() {
            read_queue.poll(&mut self.model, self.now);
            while let Some(outcome) = read_queue.pop_outcome() {
                self.take_outcome(outcome)?;
            }
        }
        if !self.work.is_empty() || self.driver.outstanding() > 0 {
            return self.fail("outcome", "the driver ended, and operations have no outcome");
        }
        if self.driver.holds_memory() {
            return Ok(false);
        }
        self.model.reopen();
        self.oracle.cache_may_be_lost();
        self.driver = Driver::new(self.config);
        Ok(true)
    }

    /// Runs until nothing is in flight and the driver is ready. Returns false if [`Self::reopen`] does.
    fn drain(&mut self) -> Result<bool, Failure> {
        let until = self.now.plus(LIVENESS_TIMEOUT);
        loop {
            self.step(false)?;
            if self.driver.ended().is_some() && !self.reopen()? {
                return Ok(false);
            }
            if self.work.is_empty() && self.driver.is_ready() {
                return Ok(true);
            }
            if self.now >= until {
                let left: Vec<_> = self.work.keys().collect();
                return self.fail("liveness", format!("{left:?} never complete, or the driver is not ready"));
            }
        }
    }

    /// Reads and checks every block. Returns false if [`Self::reopen`] does.
    fn verify_all(&mut self) -> Result<bool, Failure> {
        let mut lba = 0;
        if !self.drain()? {
            return Ok(false);
        }
        let until = self.now.plus(LIVENESS_TIMEOUT);
        while lba < BLOCKS {
            let blocks = 8.min(BLOCKS - lba);
            if self.submit(Operation::Read, lba, blocks)? {
                lba += blocks;
                continue;
            }
            self.step(false)?;
            // The controller may have been removed earlier, and the driver only notices now.
            if self.driver.ended().is_some() {
                if !self.reopen()? {
                    return Ok(false);
                }
                lba = 0;
            }
            if self.now >= until {
                return self.fail("liveness", format!("block {lba} cannot be read"));
            }
        }
        self.drain()
    }

    /// Submits a random request. Returns false if it cannot be submitted now.
    fn submit_random(&mut self) -> Result<bool, Failure> {
        let lba = self.random.below(BLOCKS);
        let blocks = 1 + self.random.below((BLOCKS - lba).min(32));
        let flag = self.random.chance(300);
        let operation = match self.random.below(12) {
            0..=3 => Operation::Read,
            4..=7 => Operation::Write { fua: flag },
            8 => Operation::Flush,
            9 => Operation::WriteZeroes { fua: flag, deallocate: self.random.chance(500) },
            10 => Operation::Deallocate,
            _ => Operation::Verify,
        };
        self.submit(operation, lba, blocks)
    }

    fn submit(&mut self, operation: Operation, lba: u64, blocks: u64) -> Result<bool, Failure> {
        let (lba, blocks) = if operation == Operation::Flush { (0, 0) } else { (lba, blocks) };
        // Respect the per-command limit, as the driver's real caller does.
        let max = self.driver.info().map_or(1, |info| info.blocks_max(operation, 9));
        let blocks = blocks.min(max.into());
        let range = lba as usize..(lba + blocks) as usize;
        if operation != Operation::Flush && self.busy[range.clone()].iter().any(|&busy| busy != 0) {
            return Ok(false);
        }
        let offset =
            if operation.has_data() { 4 * self.random.below(PAGE_BYTES as u64 / 4) as usize } else { 0 };
        let bytes = if operation.has_data() { blocks as usize * BLOCK } else { 0 };
        let Some(pages) = self.allocate_pages((offset + bytes).div_ceil(PAGE_BYTES)) else {
            return Ok(false);
        };
        let token = self.next;
        self.next += 1;
        let stamps: Vec<u64> = match operation {
            Operation::Write { .. } => (0..blocks).map(|at| token << 8 | at).collect(),
            _ => vec![0; blocks as usize],
        };
        let work =
            Pending { operation, lba, blocks, stamps, pages, offset, versions: self.oracle.versions() };
        let mut data = vec![0xA5; bytes];
        if matches!(operation, Operation::Write { .. }) {
            for (block, stamp) in data.as_chunks_mut::<BLOCK>().0.iter_mut().zip(&work.stamps) {
                fill(block, *stamp);
            }
        }
        self.copy_buffer(&work, &mut data, true);
        let runs = runs(&work.pages, offset, bytes);
        let request = Request { token, nsid: 1, operation, lba, blocks: blocks as u32, runs: &runs };
        let queue = self.random.below(u64::from(self.config.layout.queues())) as usize;
        let submitted = match &mut self.read_queue {
            Some(read_queue) if queue == 1 && operation == Operation::Read => {
                read_queue.submit(&mut self.model, self.now, &request)
            }
            Some(_) => self.driver.submit(&mut self.model, self.now, 0, &request),
            None => self.driver.submit(&mut self.model, self.now, queue, &request),
        };
        match submitted {
            Ok(()) => {
                self.busy[range].fill(token);
                self.work.insert(token, work);
                Ok(true)
            }
            Err(SubmitError::NotReady | SubmitError::Full | SubmitError::Ended(_)) => {
                self.free_pages(&work.pages);
                Ok(false)
            }
            Err(other) => self.fail("rejected", format!("{request:?}: {other}")),
        }
    }

    /// Allocates `count` free data pages and allows the controller to access them.
    fn allocate_pages(&mut self, count: usize) -> Option<Vec<usize>> {
        let from = self.random.below(DATA_PAGES as u64) as usize;
        let order = (0..DATA_PAGES).map(|at| (from + at) % DATA_PAGES);
        let pages: Vec<usize> = order.filter(|&page| !self.model.dma_allowed[page]).take(count).collect();
        if pages.len() < count {
            return None;
        }
        pages.iter().for_each(|&page| self.model.dma_allowed[page] = true);
        Some(pages)
    }

    fn free_pages(&mut self, pages: &[usize]) {
        for &page in pages {
            self.model.dma_allowed[page] = false;
            self.model.data[page * PAGE_BYTES..(page + 1) * PAGE_BYTES].fill(0x5A);
        }
    }

    /// Copies `data` into an operation's buffer if `into` is true, and out of it otherwise.
    fn copy_buffer(&mut self, work: &Pending, data: &mut [u8], into: bool) {
        for (at, byte) in data.iter_mut().enumerate() {
            let at = work.offset + at;
            let memory = &mut self.model.data[work.pages[at / PAGE_BYTES] * PAGE_BYTES + at % PAGE_BYTES];
            if into {
                *memory = *byte;
            } else {
                *byte = *memory;
            }
        }
    }

    fn take_outcomes(&mut self) -> Result<(), Failure> {
        while let Some(outcome) = self.driver.pop_outcome() {
            self.take_outcome(outcome)?;
        }
        while let Some(outcome) = self.read_queue.as_mut().and_then(ReadQueue::pop_outcome) {
            self.take_outcome(outcome)?;
        }
        Ok(())
    }

    fn take_outcome(&mut self, Outcome { token, result, memory }: Outcome) -> Result<(), Failure> {
        let Some(work) = self.work.remove(&token) else {
            return self.fail("outcome", format!("operation {token} completed twice"));
        };
        self.report.operations += 1;
        let mut data = vec![0; if work.operation.has_data() { work.stamps.len() * BLOCK } else { 0 }];
        self.copy_buffer(&work, &mut data, false);
        match memory {
            BufferState::Free => self.free_pages(&work.pages),
            BufferState::Held => self.mark("held"),
        }
        if work.operation != Operation::Flush {
            self.busy[work.lba as usize..(work.lba + work.blocks) as usize].fill(0);
        }
        let Err(error) = result else { return self.check_success(&work, &data) };
        self.mark("failed");
        let disposition = error.disposition(work.operation);
        let has_ended = matches!(error, IoError::Ended(_));
        if work.operation.is_optional() && disposition == Disposition::Latched && !has_ended {
            return self.fail("latched", format!("{:?}: {error}", work.operation));
        }
        if self.model.rejects_optional && disposition == Disposition::Rejected(DiskError::Unsupported) {
            self.mark("rejected");
        } else if self.fault_free {
            return self.fail("fault-free", format!("{:?} failed: {error}", work.operation));
        }
        if work.operation.modifies() {
            let blocks = (work.lba..).zip(&work.stamps);
            blocks.for_each(|(lba, &stamp)| self.oracle.write_failed(lba, stamp));
        }
        Ok(())
    }

    fn check_success(&mut self, work: &Pending, data: &[u8]) -> Result<(), Failure> {
        for (index, (lba, &value)) in (work.lba..).zip(&work.stamps).enumerate() {
            match work.operation {
                Operation::Write { fua } | Operation::WriteZeroes { fua, .. } => {
                    self.oracle.wrote(lba, value, fua || !self.model.has_cache);
                }
                Operation::Deallocate => self.oracle.deallocated(lba),
                Operation::Read => {
                    let found = stamp(&data[index * BLOCK..(index + 1) * BLOCK]);
                    if let Err(message) = found.and_then(|found| self.oracle.read(lba, found)) {
                        return self.fail("register", message);
                    }
                }
                _ => {}
            }
        }
        if work.operation == Operation::Flush {
            self.oracle.flushed(&work.versions);
        }
        Ok(())
    }

    fn take_events(&mut self) -> Result<(), Failure> {
        while let Some(event) = self.driver.pop_event() {
            match event {
                Event::Asynchronous { .. } => self.mark("event"),
                Event::Health(health) if health.temperature_k == 310 => self.mark("health"),
                Event::NamespaceGone(_) | Event::NamespaceChanged(_) => {
                    return self
                        .fail("namespace", "the driver reported a namespace change that did not happen");
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Returns the runs of an operation's buffer, merging adjacent pages.
fn runs(pages: &[usize], offset: usize, bytes: usize) -> Vec<DmaRun> {
    let mut runs: Vec<DmaRun> = Vec::new();
    let mut left = bytes;
    for (index, &page) in pages.iter().enumerate() {
        let skip = if index == 0 { offset } else { 0 };
        let len = (PAGE_BYTES - skip).min(left);
        left -= len;
        let bus = DATA_BUS + (page * PAGE_BYTES + skip) as u64;
        match runs.last_mut() {
            Some(last) if last.bus + last.len as u64 == bus => last.len += len,
            _ => runs.push(DmaRun { bus, len }),
        }
    }
    runs
}
