//! The controller: registers, queues, a disk with a volatile cache, and faults.

use std::collections::BTreeMap;

use ashlar_env::Instant;

use super::Random;
use crate::PAGE_BYTES;
use crate::layout::Layout;
use crate::platform::Platform;
use crate::register::at;

mod execute;
mod identify;

/// Bytes of a block.
pub(super) const BLOCK: usize = 512;
/// Blocks of the disk.
pub(super) const BLOCKS: u64 = 48;
/// Pages of the host's data memory.
pub(super) const DATA_PAGES: usize = 48;

const CONTROL_BUS: u64 = 0x1000_0000;
/// The bus address of the host's data memory.
pub(super) const DATA_BUS: u64 = 0x4000_0000;
const MICROSECOND: u64 = 1000;

/// How often what goes wrong, in parts per thousand of the commands, if nothing else is said.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Commands that fail for good.
    pub error: u64,
    /// Commands that fail for now.
    pub transient: u64,
    /// Commands that take longer than the driver waits.
    pub late: u64,
    /// Commands that never end.
    pub lost: u64,
    /// Aborts that do nothing.
    pub abort_ignored: u64,
    /// Admin commands that never end.
    pub admin_lost: u64,
    /// Completions sent twice or with nonsense.
    pub hostile: u64,
    /// Whether it cannot be cut off from memory.
    pub dma_disable_fails: bool,
    /// Whether it refuses to stop when told to.
    pub unstoppable: bool,
}

/// Limits of commands without data.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Of Write Zeroes and Verify, in pages: a power of two.
    pub(super) bytes_power: u8,
    /// Of a deallocation.
    pub(super) range_blocks: u32,
}

#[derive(Clone, Copy, Debug)]
struct Submission {
    bus: u64,
    size: u16,
    head: u16,
    completions: u16,
}

#[derive(Clone, Copy, Debug)]
struct Completions {
    bus: u64,
    size: u16,
    tail: u16,
    phase: bool,
}

/// A command that the controller has.
#[derive(Clone, Debug)]
struct InFlight {
    due: Instant,
    queue: u16,
    entry: [u8; 64],
}

impl InFlight {
    fn cid(&self) -> u16 {
        u16::from_le_bytes([self.entry[2], self.entry[3]])
    }
}

/// The controller and the memory of the host.
#[derive(Debug)]
pub struct Model {
    pub(super) random: Random,
    pub(super) faults: Faults,
    now: Instant,
    control: Vec<u8>,
    pub(super) data: Vec<u8>,
    /// Which data pages the host has lent to commands: all others are not to be touched.
    pub(super) dma_allowed: Vec<bool>,
    /// The first time the controller touched what was not its own.
    pub(super) violation: Option<String>,
    cc: u32,
    csts: u32,
    aqa: u32,
    asq: u64,
    acq: u64,
    /// When it will have stopped.
    stops: Option<Instant>,
    starts: Option<Instant>,
    submissions: BTreeMap<u16, Submission>,
    completions: BTreeMap<u16, Completions>,
    in_flight: Vec<InFlight>,
    events: Vec<u16>,
    shadow: bool,
    pub(super) offers_shadow: bool,
    pub(super) offers_sgl: bool,
    pub(super) has_cache: bool,
    /// What it says of commands without data, and keeps to.
    pub(super) limits: Option<Limits>,
    /// Whether it refuses Deallocate and Write Zeroes, though it says that it knows them.
    pub(super) refuses_optional: bool,
    metadata_bytes: u8,
    durable: Vec<[u8; BLOCK]>,
    cache: BTreeMap<u64, [u8; BLOCK]>,
    gone: bool,
    /// What its registers read as while it is gone.
    absent_value: u32,
    dma_disabled: bool,
    /// Fatal status, power cuts and nonsense that were really done.
    pub(super) spurious_sent: u64,
}

impl Model {
    /// A controller with a disk of zeros.
    #[must_use]
    pub fn new(seed: u64, faults: Faults, layout: Layout) -> Self {
        let mut random = Random::new(seed ^ 0x0DE1);
        Self {
            offers_shadow: random.chance(500),
            offers_sgl: random.chance(500),
            has_cache: random.chance(800),
            // By the seed, so that all other runs are what they were before there were limits.
            limits: (seed % 5 == 1).then_some(Limits { bytes_power: 1, range_blocks: 10 }),
            refuses_optional: seed % 10 == 1,
            random,
            faults,
            now: Instant(0),
            control: vec![0; layout.total_bytes()],
            data: vec![0; DATA_PAGES * PAGE_BYTES],
            dma_allowed: vec![false; DATA_PAGES],
            violation: None,
            cc: 0,
            csts: 0,
            aqa: 0,
            asq: 0,
            acq: 0,
            stops: None,
            starts: None,
            submissions: BTreeMap::new(),
            completions: BTreeMap::new(),
            in_flight: Vec::new(),
            events: Vec::new(),
            shadow: false,
            metadata_bytes: 0,
            durable: vec![[0; BLOCK]; BLOCKS as usize],
            cache: BTreeMap::new(),
            gone: false,
            absent_value: 0,
            dma_disabled: false,
            spurious_sent: 0,
        }
    }

    /// Lets time pass: what is due happens, in any order.
    pub fn advance(&mut self, now: Instant) {
        self.now = now;
        if self.gone && !self.faults.dma_disable_fails {
            return;
        }
        self.poll_shadow_doorbells();
        while let Some(index) = self.pick_due() {
            let command = self.in_flight.swap_remove(index);
            self.execute(command);
        }
        if self.stops.is_some_and(|at| at <= now) {
            self.stop();
        }
        if self.starts.is_some_and(|at| at <= now) {
            self.starts = None;
            self.csts |= 1;
        }
        if self.csts & 1 != 0 && self.random.chance(self.faults.hostile / 8) {
            self.send_spurious_completion();
        }
    }

    fn pick_due(&mut self) -> Option<usize> {
        let now = self.now;
        let due = |command: &InFlight| command.due <= now;
        let count = self.in_flight.iter().filter(|command| due(command)).count();
        let chosen = self.random.below(count.max(1) as u64) as usize;
        self.in_flight
            .iter()
            .enumerate()
            .filter(|(_, command)| due(command))
            .nth(chosen)
            .map(|(index, _)| index)
    }

    /// Everything of a running controller is forgotten; the admin queue's registers stay.
    fn stop(&mut self) {
        self.stops = None;
        self.starts = None;
        self.csts = 0;
        self.submissions.clear();
        self.completions.clear();
        self.in_flight.clear();
        self.events.clear();
        self.shadow = false;
    }

    /// Its power goes and comes: any part of what was not flushed is lost, and all registers.
    pub fn cut_power(&mut self) {
        self.lose_cache();
        self.stop();
        (self.cc, self.aqa, self.asq, self.acq) = (0, 0, 0, 0);
    }

    fn lose_cache(&mut self) {
        for (lba, block) in std::mem::take(&mut self.cache) {
            if self.random.chance(500) {
                self.durable[lba as usize] = block;
            }
        }
    }

    /// It fails: only a reset helps, and its cache may be lost.
    pub fn fail(&mut self) {
        if self.csts & 1 != 0 {
            self.csts |= 2;
            self.in_flight.clear();
            // Long enough to be seen, where it is being stopped.
            self.stops = self.stops.map(|at| at.max(Instant(self.now.0 + 3_000 * MICROSECOND)));
            if self.random.chance(500) {
                self.lose_cache();
            }
        }
    }

    /// It vanishes, and with its power its cache; or only its registers do, and it goes on with what it has.
    pub fn hot_remove(&mut self) {
        self.gone = true;
        self.absent_value = !self.absent_value;
        if !self.faults.dma_disable_fails {
            self.lose_cache();
        }
    }

    /// Whoever opens it next resets it first, as the kernel does, and lets it reach memory.
    pub fn reopen(&mut self) {
        if self.gone {
            self.lose_cache();
        }
        self.gone = false;
        self.dma_disabled = false;
        self.stop();
        (self.cc, self.aqa, self.asq, self.acq) = (0, 0, 0, 0);
    }

    /// Says that something happened.
    pub fn raise_event(&mut self) {
        if let Some(cid) = self.events.pop() {
            let result = match self.random.below(3) {
                0 => 0x0002_0001,
                1 => 0x0004_0002,
                _ => 0x0001_0000,
            };
            self.post(0, cid, 0, result);
        }
    }

    /// Has so many bytes of metadata with each block from now on, and a second format without.
    pub fn add_metadata(&mut self, bytes: u8) {
        self.metadata_bytes = bytes;
    }

    /// Has no more faults.
    pub fn heal(&mut self) {
        self.faults = Faults::default();
    }

    fn read_block(&self, lba: u64) -> [u8; BLOCK] {
        self.cache.get(&lba).copied().unwrap_or(self.durable[lba as usize])
    }

    fn write_block(&mut self, lba: u64, block: [u8; BLOCK], durable: bool) {
        if durable || !self.has_cache {
            self.cache.remove(&lba);
            self.durable[lba as usize] = block;
        } else {
            self.cache.insert(lba, block);
        }
    }

    /// The bytes of host memory at a bus address. What is not lent is a violation.
    fn memory(&mut self, bus: u64, len: usize, writes: bool) -> Option<&mut [u8]> {
        if self.dma_disabled {
            return None;
        }
        let control_end = CONTROL_BUS + self.control.len() as u64;
        if (CONTROL_BUS..control_end).contains(&bus) && bus + len as u64 <= control_end {
            let at = (bus - CONTROL_BUS) as usize;
            return Some(&mut self.control[at..at + len]);
        }
        let data_end = DATA_BUS + self.data.len() as u64;
        if len == 0 || bus < DATA_BUS || bus + len as u64 > data_end {
            self.violate(format!("{len} bytes at {bus:#x}, where there is no memory"));
            return None;
        }
        let at = (bus - DATA_BUS) as usize;
        let pages = at / PAGE_BYTES..=(at + len - 1) / PAGE_BYTES;
        if self.dma_allowed[pages].iter().any(|dma_allowed| !dma_allowed) {
            let verb = if writes { "wrote to" } else { "read" };
            self.violate(format!("it {verb} {len} bytes at {bus:#x} after they were taken back"));
            return None;
        }
        Some(&mut self.data[at..at + len])
    }

    fn violate(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }

    /// Takes the submissions up to `tail`.
    fn fetch(&mut self, queue: u16, tail: u16) {
        let Some(mut submission) = self.submissions.get(&queue).copied() else { return };
        if self.csts & 3 != 1 || tail >= submission.size {
            if tail >= submission.size {
                self.violate(format!("a doorbell of {tail} for a queue of {}", submission.size));
            }
            return;
        }
        while submission.head != tail {
            let bus = submission.bus + u64::from(submission.head) * 64;
            let mut entry = [0; 64];
            if let Some(bytes) = self.memory(bus, 64, false) {
                entry.copy_from_slice(bytes);
            }
            submission.head = (submission.head + 1) % submission.size;
            self.submissions.insert(queue, submission);
            self.accept(queue, entry);
        }
    }

    /// Decides when a command ends.
    fn accept(&mut self, queue: u16, entry: [u8; 64]) {
        let command = InFlight { due: self.now, queue, entry };
        if self.in_flight.iter().any(|other| other.queue == queue && other.cid() == command.cid()) {
            self.violate(format!("two commands {:#x} in queue {queue}", command.cid()));
        }
        let lost = if queue == 0 { self.faults.admin_lost } else { self.faults.lost };
        let nanos = if self.random.chance(lost) {
            u64::MAX / 2
        } else if queue != 0 && self.random.chance(self.faults.late) {
            20_000 * MICROSECOND + self.random.below(150_000 * MICROSECOND)
        } else {
            self.random.below(2_000 * MICROSECOND)
        };
        self.in_flight.push(InFlight { due: Instant(self.now.0 + nanos), ..command });
    }

    /// Puts a completion into the queue's ring.
    fn post(&mut self, queue: u16, cid: u16, status: u16, result: u32) {
        let Some(submission) = self.submissions.get(&queue).copied() else { return };
        let Some(mut ring) = self.completions.get(&submission.completions).copied() else { return };
        let mut entry = [0; 16];
        entry[..4].copy_from_slice(&result.to_le_bytes());
        entry[8..10].copy_from_slice(&submission.head.to_le_bytes());
        entry[10..12].copy_from_slice(&queue.to_le_bytes());
        let last = u32::from(cid) | u32::from(ring.phase) << 16 | u32::from(status) << 17;
        entry[12..].copy_from_slice(&last.to_le_bytes());
        let bus = ring.bus + u64::from(ring.tail) * 16;
        if let Some(bytes) = self.memory(bus, 16, true) {
            bytes.copy_from_slice(&entry);
        }
        ring.tail += 1;
        if ring.tail == ring.size {
            ring.tail = 0;
            ring.phase = !ring.phase;
        }
        self.completions.insert(submission.completions, ring);
    }

    /// A completion that fits no command.
    fn send_spurious_completion(&mut self) {
        let queue = self.random.below(2) as u16;
        if self.submissions.contains_key(&queue) {
            self.spurious_sent += 1;
            let cid = 0xFF00 | self.random.below(256) as u16 | 0xF0;
            let status = self.random.below(0x8000) as u16;
            self.post(queue, cid, status, 0);
        }
    }

    /// Takes tails from memory where doorbells lie there, and says when it wants to be woken.
    fn poll_shadow_doorbells(&mut self) {
        if !self.shadow {
            return;
        }
        let queues: Vec<u16> = self.submissions.keys().copied().filter(|queue| *queue != 0).collect();
        for queue in queues {
            let slot = usize::from(queue) * 8;
            let tail = self.load_u32(Layout::DOORBELLS + slot) as u16;
            self.fetch(queue, tail);
            let wanted = if self.random.chance(500) { tail } else { self.random.below(16) as u16 };
            self.store(Layout::EVENT_INDEXES + slot, &u32::from(wanted).to_le_bytes());
        }
    }
}

impl Platform for Model {
    fn register(&mut self, at: u32) -> u32 {
        if self.gone {
            return self.absent_value;
        }
        // 512 entries, no contiguous rings asked for, 500 ms, NVM command set.
        let cap: u64 = 511 | 1 << 24 | 1 << 37;
        match at {
            at::CAP => cap as u32,
            0x04 => (cap >> 32) as u32,
            at::VS => 0x0001_0400,
            at::CC => self.cc,
            at::CSTS => self.csts,
            at::AQA => self.aqa,
            at::ASQ => self.asq as u32,
            0x2C => (self.asq >> 32) as u32,
            at::ACQ => self.acq as u32,
            0x34 => (self.acq >> 32) as u32,
            _ => 0,
        }
    }

    fn set_register(&mut self, at: u32, value: u32) {
        if self.gone {
            return;
        }
        let half = |old: u64, high: bool| {
            let value = u64::from(value);
            if high { old & 0xFFFF_FFFF | value << 32 } else { old & !0xFFFF_FFFF | value }
        };
        match at {
            at::CC => self.set_cc(value),
            at::AQA => self.aqa = value,
            at::ASQ => self.asq = half(self.asq, false),
            0x2C => self.asq = half(self.asq, true),
            at::ACQ => self.acq = half(self.acq, false),
            0x34 => self.acq = half(self.acq, true),
            at::DOORBELLS.. => {
                let slot = (at - at::DOORBELLS) / 4;
                if slot.is_multiple_of(2) {
                    self.fetch((slot / 2) as u16, value as u16);
                }
            }
            _ => {}
        }
    }

    fn register_bytes(&self) -> u32 {
        0x2000
    }

    fn control_bytes(&self) -> usize {
        self.control.len()
    }

    fn control_bus(&self, at: usize) -> u64 {
        CONTROL_BUS + at as u64
    }

    fn load(&mut self, at: usize, out: &mut [u8]) {
        out.copy_from_slice(&self.control[at..at + out.len()]);
    }

    fn load_u32(&mut self, at: usize) -> u32 {
        u32::from_le_bytes(self.control[at..at + 4].try_into().expect("4 bytes"))
    }

    fn store(&mut self, at: usize, bytes: &[u8]) {
        self.control[at..at + bytes.len()].copy_from_slice(bytes);
    }

    fn barrier(&mut self) {}

    fn disable_dma(&mut self) -> bool {
        self.dma_disabled = !self.faults.dma_disable_fails;
        self.dma_disabled
    }
}
