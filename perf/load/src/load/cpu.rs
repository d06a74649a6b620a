//! Process CPU time and CPU affinity.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::thread::{CpuSet, sched_setaffinity};

/// Clock ticks of `/proc/PID/stat` in a second; the kernel's ABI fixes it at 100 (USER_HZ).
const TICKS_PER_SECOND: u64 = 100;

/// Returns the CPU time used by the live threads of process `pid`. Uses the scheduler's nanosecond counters
/// if available, otherwise `/proc/PID/stat` with 10 ms resolution.
///
/// # Errors
/// If the process does not exist.
pub fn cpu_time(pid: u32) -> io::Result<Duration> {
    let process = PathBuf::from(format!("/proc/{pid}"));
    match scheduler_time(&process) {
        Some(time) if !time.is_zero() => Ok(time),
        _ => tick_time(&process),
    }
}

/// Sums the first field of `schedstat`, the on-CPU time in nanoseconds, over all threads.
fn scheduler_time(process: &Path) -> Option<Duration> {
    let mut total_ns = 0;
    for task in fs::read_dir(process.join("task")).ok()? {
        let Ok(text) = fs::read_to_string(task.ok()?.path().join("schedstat")) else { continue };
        total_ns += text.split_whitespace().next()?.parse::<u64>().ok()?;
    }
    Some(Duration::from_nanos(total_ns))
}

fn tick_time(process: &Path) -> io::Result<Duration> {
    let text = fs::read_to_string(process.join("stat"))?;
    parse_stat(&text).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "unexpected /proc/PID/stat"))
}

/// Sums user and system time (fields 14 and 15) of a `stat` line. The name in field 2 may contain any
/// character, including `)`.
fn parse_stat(text: &str) -> Option<Duration> {
    let (_, fields) = text.rsplit_once(')')?;
    let mut fields = fields.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(Duration::from_millis((user + system) * 1000 / TICKS_PER_SECOND))
}

/// Pins this thread, and the threads it spawns, to `core`.
///
/// # Errors
/// If the core does not exist or this process may not use it.
pub fn pin_to(core: usize) -> io::Result<()> {
    if core >= CpuSet::MAX_CPU {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("there is no core {core}")));
    }
    let mut set = CpuSet::new();
    set.set(core);
    Ok(sched_setaffinity(None, &set)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_name_cannot_shift_the_fields() {
        let line = "42 (a) b (c)) S 1 1 1 0 -1 4194560 100 0 0 0 150 50 0 0 20 0 1 0 100 0 0";
        assert_eq!(parse_stat(line), Some(Duration::from_secs(2)));
        assert_eq!(parse_stat("42 (x) S 1"), None);
    }

    #[test]
    fn work_is_counted() {
        let pid = std::process::id();
        let before = cpu_time(pid).unwrap();
        let mut value = 1u64;
        while cpu_time(pid).unwrap() < before + Duration::from_millis(20) {
            (0..1_000_000).for_each(|_| value = std::hint::black_box(value.wrapping_mul(3)));
        }
        assert!(tick_time(&PathBuf::from("/proc/self")).is_ok());
    }

    #[test]
    fn nonexistent_core_is_rejected() {
        assert!(pin_to(CpuSet::MAX_CPU).is_err());
        assert!(pin_to(CpuSet::MAX_CPU - 1).is_err());
    }
}
