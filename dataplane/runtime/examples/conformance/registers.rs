//! Multi-host linearizability test: threads write and read the same few blocks through several paths to one
//! volume, and every read must return a value that a register could hold at that time.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use ashlar_sim::Prng;
use ashlar_sim::check::volume::{VolumeChecker, WriteEnd};

const BLOCK_BYTES: usize = 512;
/// The number of contended blocks, and the maximum blocks per command.
const BLOCKS: u64 = 64;
const TRANSFER_MAX: u64 = 8;
/// Threads for each device.
const THREADS: u32 = 3;

/// A buffer aligned for direct I/O.
#[repr(align(4096))]
struct AlignedBuf([u8; TRANSFER_MAX as usize * BLOCK_BYTES]);

/// One thread of a host.
struct Host<'a> {
    device: &'a File,
    checker: &'a Mutex<VolumeChecker>,
    number: u32,
    random: Prng,
}

impl Host<'_> {
    fn with_checker<T>(&self, entry: impl FnOnce(&mut VolumeChecker) -> T) -> T {
        entry(&mut self.checker.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Issues one command and checks its result.
    fn step(&mut self, buf: &mut AlignedBuf) -> Result<(), String> {
        let lba = self.random.below(BLOCKS);
        let blocks = 1 + self.random.below(TRANSFER_MAX.min(BLOCKS - lba));
        let (start, data) = (lba * BLOCK_BYTES as u64, &mut buf.0[..blocks as usize * BLOCK_BYTES]);
        let failed = |error: std::io::Error| format!("lba={lba}: {error}");
        if self.random.below(2) == 0 {
            let ticket = self.with_checker(|checker| checker.begin_write(self.number, lba, data, false));
            self.device.write_all_at(data, start).map_err(failed)?;
            self.with_checker(|checker| checker.end_write(ticket, WriteEnd::Done))
                .map_err(|violation| violation.to_string())
        } else {
            let ticket = self.with_checker(|checker| checker.begin_read(lba, blocks));
            self.device.read_exact_at(data, start).map_err(failed)?;
            self.with_checker(|checker| checker.end_read(ticket, data))
                .map(drop)
                .map_err(|violation| violation.to_string())
        }
    }

    /// Issues commands until `end` and returns their number.
    fn run(mut self, end: Instant) -> Result<u64, String> {
        let mut buf = AlignedBuf([0; _]);
        let mut steps = 0;
        while Instant::now() < end {
            self.step(&mut buf)?;
            steps += 1;
        }
        Ok(steps)
    }
}

/// Runs the hosts for `seconds` on `paths`, which must lead to one zeroed volume. Overwrites its contents.
/// Returns the number of commands.
pub fn run(seconds: u64, paths: &[String]) -> Result<u64, String> {
    let open = |path: &String| {
        let opened = OpenOptions::new().read(true).write(true).custom_flags(libc::O_DIRECT).open(path);
        opened.map_err(|error| format!("{path}: {error}"))
    };
    let devices = paths.iter().map(open).collect::<Result<Vec<File>, String>>()?;
    let checker = Mutex::new(VolumeChecker::new(1, BLOCK_BYTES as u32, true));
    let end = Instant::now() + Duration::from_secs(seconds);
    std::thread::scope(|scope| {
        let hosts = (0..THREADS * devices.len() as u32).map(|number| {
            let device = &devices[(number / THREADS) as usize];
            let host = Host { device, checker: &checker, number, random: Prng::new(u64::from(number)) };
            scope.spawn(move || host.run(end))
        });
        let hosts: Vec<_> = hosts.collect();
        hosts.into_iter().map(|host| host.join().map_err(|_| "a thread panicked".to_owned())?).sum()
    })
}
