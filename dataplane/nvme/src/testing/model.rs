//! The controller model: registers, queues, a disk with a volatile cache, and fault injection.

use std::collections::BTreeMap;

use ashlar_env::Instant;

use super::Random;
use crate::PAGE_BYTES;
use crate::layout::Layout;
use crate::platform::Platform;
use crate::register::at;

mod execute;
mod identify;

/// Block size in bytes.
pub(super) const BLOCK: usize = 512;
/// Disk size in blocks.
pub(super) const BLOCKS: u64 = 48;
/// Size of the host's data memory in pages.
pub(super) const DATA_PAGES: usize = 48;

const CONTROL_BUS: u64 = 0x1000_0000;
/// The bus address of the host's data memory.
pub(super) const DATA_BUS: u64 = 0x4000_0000;
const MICROSECOND: u64 = 1000;

/// The faults to inject. Rates are per 1000 commands.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Rate of permanent errors.
    pub error: u64,
    /// Rate of transient errors.
    pub transient: u64,
    /// Rate of commands that are slow enough to time out.
    pub slow: u64,
    /// Rate of I/O commands that never complete.
    pub lost: u64,
    /// Rate of aborts that have no effect.
    pub abort_ignored: u64,
    /// Rate of admin commands that never complete.
    pub admin_lost: u64,
    /// Rate of duplicate or spurious completions.
    pub spurious: u64,
    /// Whether disabling the controller's DMA fails.
    pub dma_disable_fails: bool,
    /// Whether the controller ignores requests to disable or shut down.
    pub unstoppable: bool,
}

/// Limits of commands without data.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// The base-2 logarithm of the Write Zeroes and Verify limit in pages.
    pub(super) bytes_power: u8,
    /// The deallocation limit in blocks.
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

/// A command that the controller has fetched and not completed.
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

/// A simulated controller together with the host's memory.
#[derive(Debug)]
pub struct Model {
    pub(super) random: Random,
    pub(super) faults: Faults,
    now: Instant,
    control: Vec<u8>,
    pub(super) data: Vec<u8>,
    /// For each data page, whether it belongs to a command. Access to any other page is a violation.
    pub(super) dma_allowed: Vec<bool>,
    /// The first violation by the driver, such as DMA to a released buffer.
    pub(super) violation: Option<String>,
    cc: u32,
    csts: u32,
    aqa: u32,
    asq: u64,
    acq: u64,
    /// When a pending disable completes.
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
    /// The limits that the controller reports and enforces for commands without data.
    pub(super) limits: Option<Limits>,
    /// Whether the controller rejects Deallocate and Write Zeroes although it advertises them.
    pub(super) rejects_optional: bool,
    metadata_bytes: u8,
    durable: Vec<[u8; BLOCK]>,
    cache: BTreeMap<u64, [u8; BLOCK]>,
    gone: bool,
    /// The value that all registers return after hot removal.
    absent_value: u32,
    dma_disabled: bool,
    /// Number of duplicate or spurious completions posted.
    pub(super) spurious_sent: u64,
}

impl Model {
    /// Creates a controller with a zeroed disk.
    #[must_use]
    pub fn new(seed: u64, faults: Faults, layout: Layout) -> Self {
        let mut random = Random::new(seed ^ 0x0DE1);
        Self {
            offers_shadow: random.chance(500),
            offers_sgl: random.chance(500),
            has_cache: random.chance(800),
            // Decided from the seed, not the generator, so that the other runs keep their random sequence.
            limits: (seed % 5 == 1).then_some(Limits { bytes_power: 1, range_blocks: 10 }),
            rejects_optional: seed % 10 == 1,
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

    /// Advances time to `now` and executes the commands that are due, in random order.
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
        if self.csts & 1 != 0 && self.random.chance(self.faults.spurious / 8) {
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

    /// Drops all queues and commands. The admin queue's registers keep their values.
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

    /// Power-cycles the controller, which loses all registers and a random subset of the unflushed writes.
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

    /// Injects a fatal error, which only a reset clears. The cache may be lost.
    pub fn fail(&mut self) {
        if self.csts & 1 != 0 {
            self.csts |= 2;
            self.in_flight.clear();
            // Delay a pending disable long enough for the driver to see the fatal status.
            self.stops = self.stops.map(|at| at.max(Instant(self.now.0 + 3_000 * MICROSECOND)));
            if self.random.chance(500) {
                self.lose_cache();
            }
        }
    }

    /// Hot-removes the controller, which loses power and its cache. With [`Faults::dma_disable_fails`], only
    /// the registers disappear and the controller keeps executing its commands.
    pub fn hot_remove(&mut self) {
        self.gone = true;
        self.absent_value = !self.absent_value;
        if !self.faults.dma_disable_fails {
            self.lose_cache();
        }
    }

    /// Resets the controller and enables DMA, as the kernel does when the device is reopened.
    pub fn reopen(&mut self) {
        if self.gone {
            self.lose_cache();
        }
        self.gone = false;
        self.dma_disabled = false;
        self.stop();
        (self.cc, self.aqa, self.asq, self.acq) = (0, 0, 0, 0);
    }

    /// Posts a random asynchronous event, if a request for one is outstanding.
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

    /// Gives the current LBA format `bytes` of metadata per block. A second format has none.
    pub fn add_metadata(&mut self, bytes: u8) {
        self.metadata_bytes = bytes;
    }

    /// Disables all faults.
    pub fn clear_faults(&mut self) {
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

    /// Returns the host memory at a bus address. Records a violation if the controller may not access it.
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
            self.violate(format!("DMA of {len} bytes at unmapped address {bus:#x}"));
            return None;
        }
        let at = (bus - DATA_BUS) as usize;
        let pages = at / PAGE_BYTES..=(at + len - 1) / PAGE_BYTES;
        if self.dma_allowed[pages].iter().any(|dma_allowed| !dma_allowed) {
            let verb = if writes { "wrote to" } else { "read" };
            self.violate(format!("the controller {verb} {len} bytes at {bus:#x} after their release"));
            return None;
        }
        Some(&mut self.data[at..at + len])
    }

    fn violate(&mut self, message: String) {
        self.violation.get_or_insert(message);
    }

    /// Fetches the submissions up to `tail`.
    fn fetch(&mut self, queue: u16, tail: u16) {
        let Some(mut submission) = self.submissions.get(&queue).copied() else { return };
        if self.csts & 3 != 1 || tail >= submission.size {
            if tail >= submission.size {
                self.violate(format!("doorbell value {tail} for a queue of size {}", submission.size));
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

    /// Accepts a command and chooses its completion time.
    fn accept(&mut self, queue: u16, entry: [u8; 64]) {
        let command = InFlight { due: self.now, queue, entry };
        if self.in_flight.iter().any(|other| other.queue == queue && other.cid() == command.cid()) {
            self.violate(format!("duplicate command identifier {:#x} in queue {queue}", command.cid()));
        }
        let lost = if queue == 0 { self.faults.admin_lost } else { self.faults.lost };
        let nanos = if self.random.chance(lost) {
            u64::MAX / 2
        } else if queue != 0 && self.random.chance(self.faults.slow) {
            20_000 * MICROSECOND + self.random.below(150_000 * MICROSECOND)
        } else {
            self.random.below(2_000 * MICROSECOND)
        };
        self.in_flight.push(InFlight { due: Instant(self.now.0 + nanos), ..command });
    }

    /// Posts a completion to the completion queue of submission queue `queue`.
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

    /// Posts a completion that matches no command.
    fn send_spurious_completion(&mut self) {
        let queue = self.random.below(2) as u16;
        if self.submissions.contains_key(&queue) {
            self.spurious_sent += 1;
            let cid = 0xFF00 | self.random.below(256) as u16 | 0xF0;
            let status = self.random.below(0x8000) as u16;
            self.post(queue, cid, status, 0);
        }
    }

    /// Fetches submissions according to the shadow doorbells, and updates the event indexes.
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
    fn read_register(&mut self, at: u32) -> u32 {
        if self.gone {
            return self.absent_value;
        }
        // 512 entries, contiguous queues not required, 500 ms timeout, NVM command set.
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

    fn write_register(&mut self, at: u32, value: u32) {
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
