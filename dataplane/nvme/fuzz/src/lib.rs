//! The NVMe driver's fuzz targets as functions, so that tests and examples can call them too.
//!
//! `examples/nvme_seeds.rs` writes the corpora.

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_env::Instant;
use ashlar_nvme::testing::MockPlatform;
use ashlar_nvme::{
    Completion, Config, ControllerInfo, DmaRun, Driver, Health, Layout, NamespaceInfo, Operation, PAGE_BYTES,
    Platform, Request, TRANSFER_MAX_BYTES,
};

/// Opcodes of the fuzz script. Each step is one action of the controller, the host or the clock.
pub mod step {
    /// Completes the newest admin command successfully. The next 4 bytes are its result.
    pub const ADMIN_DONE: u8 = 0;
    /// Writes the next 16 bytes to the admin completion queue.
    pub const ADMIN_ENTRY: u8 = 1;
    /// Writes the next 16 bytes to the I/O completion queue.
    pub const IO_ENTRY: u8 = 2;
    /// Writes to the Identify page. The next 2 bytes are the offset and the following 64 are the data.
    pub const IDENTIFY: u8 = 3;
    /// Sets CSTS to the next byte. FFh sets all 32 bits.
    pub const STATUS: u8 = 4;
    /// Advances the clock. The next byte is the duration in milliseconds.
    pub const TIME: u8 = 5;
    /// Submits a request from the host.
    pub const SUBMIT: u8 = 6;
    /// Completes the newest I/O command. The next 2 bytes are its status.
    pub const IO_DONE: u8 = 7;
    /// Number of opcodes.
    pub const COUNT: u8 = 8;
}

const LAYOUT_DEPTH: u16 = 4;
const ADMIN_SUBMISSIONS: usize = 0;
const ADMIN_COMPLETIONS: usize = PAGE_BYTES;
const IDENTIFY: usize = 2 * PAGE_BYTES;
const IO_SUBMISSIONS: usize = 6 * PAGE_BYTES;
const IO_COMPLETIONS: usize = 7 * PAGE_BYTES;
const CSTS: usize = 0x1C / 4;

/// The controller's view of a queue pair.
struct Ring {
    submissions: usize,
    completions: usize,
    depth: usize,
    at: usize,
    phase: bool,
}

impl Ring {
    /// Writes an entry at the completion queue's tail, with the current phase tag.
    fn post(&mut self, platform: &mut MockPlatform, mut entry: [u8; 16]) {
        entry[14] = entry[14] & !1 | u8::from(self.phase);
        platform.store(self.completions + self.at * 16, &entry);
        self.at += 1;
        if self.at == self.depth {
            self.at = 0;
            self.phase = !self.phase;
        }
    }

    fn post_raw(&self, platform: &mut MockPlatform, entry: [u8; 16]) {
        platform.store(self.completions + self.at * 16, &entry);
    }

    /// Returns the identifier of the last command that the host announced through `doorbell`.
    fn last_cid(&self, platform: &mut MockPlatform, doorbell: u32) -> [u8; 2] {
        let tail = platform
            .writes
            .iter()
            .rev()
            .find(|(at, _)| *at == doorbell)
            .map_or(0, |(_, tail)| *tail as usize);
        let slot = (tail + self.depth - 1) % self.depth;
        let mut cid = [0; 2];
        platform.load(self.submissions + slot * 64 + 2, &mut cid);
        cid
    }
}

/// Runs the driver against a controller scripted by `data`.
///
/// # Panics
/// If a request does not get exactly one outcome, or the driver's state exceeds its bounds.
pub fn nvme_controller(data: &[u8]) {
    let layout = Layout::new(1, LAYOUT_DEPTH);
    let mut platform = MockPlatform::new(layout.total_bytes() / PAGE_BYTES);
    platform.registers[0] = 63 | 1 << 24;
    platform.registers[1] = 1 << 5;
    let mut driver = Driver::new(Config { io_timeout: Duration::from_millis(40), ..Config::new(layout) });
    let mut admin = Ring {
        submissions: ADMIN_SUBMISSIONS,
        completions: ADMIN_COMPLETIONS,
        depth: 32,
        at: 0,
        phase: true,
    };
    let mut io = Ring {
        submissions: IO_SUBMISSIONS,
        completions: IO_COMPLETIONS,
        depth: usize::from(LAYOUT_DEPTH),
        at: 0,
        phase: true,
    };
    let mut input = data.iter().copied();
    let mut now = Instant(1);
    let mut open: BTreeSet<u64> = BTreeSet::new();
    let mut next = 0;
    while let Some(step) = input.next() {
        let mut bytes =
            |bytes: &mut [u8]| bytes.iter_mut().for_each(|byte| *byte = input.next().unwrap_or(0));
        let mut entry = [0; 16];
        match step % step::COUNT {
            step::ADMIN_DONE => {
                bytes(&mut entry[..4]);
                entry[12..14].copy_from_slice(&admin.last_cid(&mut platform, 0x1000));
                admin.post(&mut platform, entry);
            }
            step::ADMIN_ENTRY => {
                bytes(&mut entry);
                admin.post_raw(&mut platform, entry);
            }
            step::IO_ENTRY => {
                bytes(&mut entry);
                io.post_raw(&mut platform, entry);
            }
            step::IDENTIFY => {
                let (mut at, mut content) = ([0; 2], [0; 64]);
                bytes(&mut at);
                bytes(&mut content);
                let at = usize::from(u16::from_le_bytes(at)) % (PAGE_BYTES - content.len());
                platform.store(IDENTIFY + at, &content);
            }
            step::STATUS => {
                let mut status = [0];
                bytes(&mut status);
                platform.registers[CSTS] = if status[0] == u8::MAX { u32::MAX } else { u32::from(status[0]) };
                if status[0] & 1 == 0 {
                    (admin.at, admin.phase, io.at, io.phase) = (0, true, 0, true);
                }
            }
            step::TIME => {
                let mut elapsed_ms = [0];
                bytes(&mut elapsed_ms);
                now = now.plus(Duration::from_millis(elapsed_ms[0].into()));
            }
            step::SUBMIT => {
                let mut params = [0; 3];
                bytes(&mut params);
                if submit(&mut driver, &mut platform, now, params, next) {
                    open.insert(next);
                }
                next += 1;
            }
            _ => {
                bytes(&mut entry[14..]);
                entry[10] = 1;
                entry[12..14].copy_from_slice(&io.last_cid(&mut platform, 0x1008));
                io.post(&mut platform, entry);
            }
        }
        now = now.plus(Duration::from_micros(10));
        driver.poll(&mut platform, now);
        while let Some(outcome) = driver.pop_outcome() {
            assert!(open.remove(&outcome.token), "outcome for an unknown token");
        }
        assert_eq!(open.len(), driver.outstanding(), "every command without an outcome is in use");
        assert!(driver.ended().is_none() || open.is_empty(), "the driver ended with commands outstanding");
        assert!(std::iter::from_fn(|| driver.pop_event()).count() <= 256);
        assert!(driver.namespaces().count() <= 64);
    }
}

fn submit(
    driver: &mut Driver,
    platform: &mut MockPlatform,
    now: Instant,
    params: [u8; 3],
    token: u64,
) -> bool {
    let Some(namespace) = driver.namespaces().next().cloned() else { return false };
    let operation = match params[0] % 7 {
        0 => Operation::Read,
        1 => Operation::Write { fua: true },
        2 => Operation::Flush,
        3 => Operation::Deallocate,
        4 => Operation::WriteZeroes { fua: false, deallocate: true },
        5 => Operation::Compare,
        _ => Operation::Verify,
    };
    let blocks = u32::from(params[1]) + 1;
    let len = (blocks as usize) << namespace.info.block_shift;
    let runs = [DmaRun { bus: 0x9000_0000 + 4 * u64::from(params[2]), len }];
    let lba = u64::from(params[2]);
    let request = Request { token, nsid: namespace.nsid, operation, lba, blocks, runs: &runs };
    driver.submit(platform, now, 0, &request).is_ok()
}

/// Parses arbitrary bytes as an Identify page, a SMART log or a completion entry. The first byte selects the
/// parser; the rest is the page, padded with zeros.
///
/// # Panics
/// If a parser accepts a value that is out of bounds.
pub fn nvme_pages(data: &[u8]) {
    let Some((&which, rest)) = data.split_first() else { return };
    let mut page = Box::new([0; PAGE_BYTES]);
    let len = rest.len().min(PAGE_BYTES);
    page[..len].copy_from_slice(&rest[..len]);
    match which % 4 {
        0 => {
            if let Ok(mut info) = ControllerInfo::parse(&page) {
                assert!((PAGE_BYTES..=TRANSFER_MAX_BYTES).contains(&info.transfer_max_bytes));
                assert!((1..=256).contains(&info.aborts_max));
                assert!(info.model.len() <= 40 && info.model.is_ascii() && info.serial.len() <= 20);
                info.apply_limits(&page);
                for operation in [Operation::Read, Operation::Verify, Operation::Deallocate] {
                    assert!((1..=1 << 16).contains(&info.blocks_max(operation, 12)));
                }
            }
        }
        1 => {
            if let Ok(info) = NamespaceInfo::parse(&page) {
                assert!((9..=12).contains(&info.block_shift) && info.blocks > 0);
                assert_eq!(info.size_bytes() >> info.block_shift, info.blocks);
                assert!(info.physical_bytes.is_power_of_two() && info.physical_bytes <= 4096);
            }
        }
        2 => {
            let health = Health::parse(&page);
            assert_eq!(health.read_only(), page[0] & 8 != 0);
        }
        _ => {
            let entry: &[u8; 16] = page[..16].try_into().expect("16 bytes");
            let completion = Completion::parse(entry);
            assert_eq!(completion.phase, entry[14] & 1 != 0);
            assert!(!completion.status.to_string().is_empty());
        }
    }
}
