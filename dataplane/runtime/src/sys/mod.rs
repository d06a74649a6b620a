//! Safe wrappers for the system calls that the standard library does not provide.
//!
//! They use rustix where it has a safe function, and libc for memory mappings, memory policy and most ioctls.

pub(crate) mod epoll;
pub(crate) mod fs;
pub(crate) mod resources;

use std::io;
use std::num::NonZeroU64;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::ptr;

use ashlar_env::buf::Page;
use rustix::event::EventfdFlags;
use rustix::io::Errno;
use rustix::rand::{GetRandomFlags, getrandom};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};

/// Converts a negative system call result into the last OS error.
pub(crate) fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Returns the monotonic clock in nanoseconds since boot. Unlike `CLOCK_MONOTONIC`, it includes the time for
/// which the machine was suspended, during which a lease must expire.
pub(crate) fn monotonic_ns() -> u64 {
    read_ns(ClockId::Boottime)
}

/// Returns the processor time that this thread has used, in nanoseconds. Makes a system call.
pub(crate) fn thread_cpu_ns() -> u64 {
    read_ns(ClockId::ThreadCPUTime)
}

fn read_ns(clock: ClockId) -> u64 {
    let time = clock_gettime(clock);
    (time.tv_sec as u64).wrapping_mul(1_000_000_000).wrapping_add(time.tv_nsec as u64)
}

/// Fills `bytes` from the kernel's random generator.
pub(crate) fn fill_random(bytes: &mut [u8]) {
    let mut filled = 0;
    while filled < bytes.len() {
        match getrandom(&mut bytes[filled..], GetRandomFlags::empty()) {
            Ok(n) => filled += n,
            Err(Errno::INTR) => {}
            Err(error) => panic!("getrandom failed: {error}"),
        }
    }
}

/// Pins the calling thread to `core`.
pub(crate) fn pin_thread(core: usize) -> io::Result<()> {
    if core >= CpuSet::MAX_CPU {
        return Err(Errno::INVAL.into());
    }
    let mut set = CpuSet::new();
    set.set(core);
    Ok(sched_setaffinity(None, &set)?)
}

/// Lets the calling thread run on every core. New threads inherit their creator's affinity.
pub(crate) fn unpin_thread() {
    let mut set = CpuSet::new();
    (0..CpuSet::MAX_CPU).for_each(|core| set.set(core));
    // The kernel ignores the cores that this process may not use.
    let _ = sched_setaffinity(None, &set);
}

/// Returns the cores that the calling thread may run on, in ascending order.
pub(crate) fn allowed_cores() -> Vec<usize> {
    let Ok(set) = sched_getaffinity(None) else { return vec![0] };
    (0..CpuSet::MAX_CPU).filter(|&core| set.is_set(core)).collect()
}

/// Turns off the fast bins of glibc's malloc. Small blocks that a task frees in slices would collect there, and a later
/// allocation would merge them all in one step. The per-thread caches remain.
pub(crate) fn disable_malloc_fast_bins() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `mallopt` takes two integers and may be called at any time.
    unsafe {
        libc::mallopt(libc::M_MXFAST, 0);
    }
}

/// Bounds the number of glibc's malloc arenas. Other C libraries have none.
pub(crate) fn limit_malloc_arenas(count: u64) {
    #[cfg(target_env = "gnu")]
    // SAFETY: `mallopt` takes two integers and may be called at any time.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, count.try_into().unwrap_or(libc::c_int::MAX));
    }
    #[cfg(not(target_env = "gnu"))]
    let _ = count;
}

/// Maps `count` zeroed pages for the lifetime of the process. With `huge`, uses reserved hugepages or fails.
pub(crate) fn map_pages(count: usize, huge: bool) -> io::Result<&'static mut [Page]> {
    let bytes = count.checked_mul(size_of::<Page>()).filter(|&bytes| bytes > 0);
    let bytes = bytes.ok_or_else(|| io::Error::from_raw_os_error(libc::EINVAL))?;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | if huge { libc::MAP_HUGETLB } else { 0 };
    let access = libc::PROT_READ | libc::PROT_WRITE;
    // SAFETY: a fresh anonymous mapping touches no memory that exists.
    let memory = unsafe { libc::mmap(ptr::null_mut(), bytes, access, flags, -1, 0) };
    if memory == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the mapping is `count` pages long, page-aligned, zeroed (a valid `Page`), never unmapped, and
    // not referenced elsewhere.
    Ok(unsafe { std::slice::from_raw_parts_mut(memory.cast::<Page>(), count) })
}

/// Asks the kernel to back the uncommitted parts of `memory` with transparent hugepages.
pub(crate) fn prefer_hugepages(memory: &mut [Page]) {
    // SAFETY: this advice does not change the contents. A kernel without transparent hugepages rejects it.
    unsafe { libc::madvise(memory.as_mut_ptr().cast(), size_of_val(memory), libc::MADV_HUGEPAGE) };
}

/// Asks the kernel to allocate the uncommitted pages of `memory` on NUMA node `node`, regardless of which
/// thread touches them first.
pub(crate) fn prefer_node(memory: &[Page], node: u32) -> io::Result<()> {
    const WORD_BITS: usize = libc::c_ulong::BITS as usize;
    let mut nodes: [libc::c_ulong; 16] = [0; 16];
    let word = nodes.get_mut(node as usize / WORD_BITS).ok_or(io::ErrorKind::InvalidInput)?;
    *word = 1 << (node as usize % WORD_BITS);
    let start = memory.as_ptr();
    let bytes = size_of_val(memory);
    // The kernel reads one bit less than `maxnode`.
    let bits = nodes.len() * WORD_BITS + 1;
    // SAFETY: a policy changes no contents, the memory is ours, and `nodes` is valid for reads of `bits - 1`
    // bits.
    let result = unsafe {
        libc::syscall(libc::SYS_mbind, start, bytes, libc::MPOL_PREFERRED, nodes.as_ptr(), bits, 0)
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Creates a non-blocking eventfd.
pub(crate) fn eventfd() -> io::Result<OwnedFd> {
    Ok(rustix::event::eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?)
}

/// Increments an eventfd. Failure at the counter's limit is harmless, because it is readable anyway.
#[expect(clippy::host_endian_bytes, reason = "the kernel reads a native integer")]
pub(crate) fn signal_eventfd(fd: BorrowedFd<'_>) {
    let _ = rustix::io::write(fd, &1_u64.to_ne_bytes());
}

/// Resets an eventfd. Returns true if it had been signalled.
pub(crate) fn take_eventfd(fd: BorrowedFd<'_>) -> bool {
    rustix::io::read(fd, &mut [0_u8; 8]).is_ok_and(|len| len > 0)
}

/// Minimizes the calling thread's timer slack, which by default delays wakeups by up to 50 us.
pub(crate) fn minimize_timer_slack() {
    // On failure, timers only fire slightly later.
    let _ = rustix::thread::set_current_timer_slack(Some(NonZeroU64::MIN));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_bytes_differ() {
        let (mut a, mut b) = ([0; 64], [0; 64]);
        fill_random(&mut a);
        fill_random(&mut b);
        assert_ne!(a, b);
    }

    #[test]
    fn pinning_to_an_invalid_core_fails() {
        assert!(pin_thread(1 << 20).is_err());
    }
}
