//! Mappings of memory that belongs to another process.
//!
//! A seal keeps the file from shrinking. Its pages can still be missing: a hole in a file of hugepages cannot be filled
//! while the machine has no free one. The SIGBUS of such an access fails the mapping instead of ending the process.

use std::cell::Cell;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::ptr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicUsize, Ordering, compiler_fence};

use ashlar_env::ipc::{MemoryFault, SharedMemory};
use rustix::fs::{MemfdFlags, SealFlags};

use super::Disposable;

/// Maximum size of all mappings: half of the address space, so that the process's own allocations never fail.
const MAPPED_BYTES_MAX: usize = 64 << 40;
const READ_WRITE: libc::c_int = libc::PROT_READ | libc::PROT_WRITE;

static MAPPED_BYTES: AtomicUsize = AtomicUsize::new(0);
/// The action for SIGBUS that [`on_bus_error`] has replaced.
static PREVIOUS_ACTION: OnceLock<libc::sigaction> = OnceLock::new();

thread_local! {
    /// The mapping that this thread is accessing, or null.
    static ACCESSED: Cell<*const SharedMapping> = const { Cell::new(ptr::null()) };
}

/// Creates `bytes` bytes of zeroed memory that can neither shrink nor grow.
///
/// # Errors
/// The kernel's.
pub fn sealed_memory(bytes: u64) -> io::Result<OwnedFd> {
    let fd = rustix::fs::memfd_create("ashlar", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
    rustix::fs::ftruncate(&fd, bytes)?;
    rustix::fs::fcntl_add_seals(&fd, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
    Ok(fd)
}

/// A range of whole pages, which is unmapped when it is dropped.
struct Pages {
    start: *mut libc::c_void,
    bytes: usize,
}

// SAFETY: a mapping belongs to the process, so any thread may unmap it.
unsafe impl Send for Pages {}

impl Pages {
    fn map(fd: BorrowedFd<'_>, offset: u64, bytes: usize) -> io::Result<Self> {
        let add = |total: usize| total.checked_add(bytes).filter(|total| *total <= MAPPED_BYTES_MAX);
        if MAPPED_BYTES.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_err() {
            return Err(io::Error::other("the node has mapped too much memory of other processes"));
        }
        let (flags, offset) = (libc::MAP_SHARED | libc::MAP_NORESERVE, offset.cast_signed());
        // SAFETY: a mapping at an address of the kernel's choice touches no memory that exists.
        let start = unsafe { libc::mmap(ptr::null_mut(), bytes, READ_WRITE, flags, fd.as_raw_fd(), offset) };
        if start == libc::MAP_FAILED {
            let error = io::Error::last_os_error();
            MAPPED_BYTES.fetch_sub(bytes, Ordering::Relaxed);
            return Err(error);
        }
        // SAFETY: this advice only keeps the memory out of core dumps.
        unsafe { libc::madvise(start, bytes, libc::MADV_DONTDUMP) };
        Ok(Self { start, bytes })
    }

    /// Puts private memory in place of the file. Returns false on failure. A signal handler may call this.
    fn detach(&self) -> bool {
        let flags = libc::MAP_FIXED | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        // SAFETY: the range is this mapping, whose contents may change at any time anyway.
        unsafe { libc::mmap(self.start, self.bytes, READ_WRITE, flags, -1, 0) != libc::MAP_FAILED }
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        // SAFETY: the mapping is ours, and is never borrowed.
        unsafe { libc::munmap(self.start, self.bytes) };
        MAPPED_BYTES.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A mapping of a memory file.
pub struct SharedMapping {
    pages: Disposable<Pages>,
    /// The requested range, which lies within `pages`.
    start: *mut u8,
    bytes: u64,
    has_failed: AtomicBool,
}

impl SharedMapping {
    /// Maps `bytes` bytes of `file`, from `offset`.
    ///
    /// # Errors
    /// The file is not sealed against shrinking or is too small, or the kernel's error.
    pub fn new(file: BorrowedFd<'_>, offset: u64, bytes: u64) -> io::Result<Self> {
        // Only memory files have seals, so no later call waits for a file system.
        if !rustix::fs::fcntl_get_seals(file).is_ok_and(|seals| seals.contains(SealFlags::SHRINK)) {
            return Err(io::Error::other(
                "the memory is not sealed against shrinking; with QEMU, use memory-backend-memfd",
            ));
        }
        Self::unsealed(file, offset, bytes)
    }

    fn unsealed(file: BorrowedFd<'_>, offset: u64, bytes: u64) -> io::Result<Self> {
        let status = rustix::fs::fstat(file)?;
        let is_within = |end: &u64| bytes > 0 && *end <= status.st_size.cast_unsigned();
        let Some(end) = offset.checked_add(bytes).filter(is_within) else {
            return Err(io::Error::other("a range of memory is empty, or extends beyond its file"));
        };
        // The size of a hugepage, for a file of those.
        let page_bytes = (status.st_blksize as u64).max(4096);
        let first = offset - offset % page_bytes;
        PREVIOUS_ACTION.get_or_init(catch_bus_errors);
        let pages = Pages::map(file, first, (end.next_multiple_of(page_bytes) - first) as usize)?;
        let start = pages.start.cast::<u8>().wrapping_add((offset - first) as usize);
        Ok(Self { pages: Disposable::new(pages), start, bytes, has_failed: AtomicBool::new(false) })
    }

    /// Calls `access` with the address of the `bytes` bytes at `offset`, if they are mapped and have the alignment.
    #[inline]
    fn access<T>(
        &self,
        offset: u64,
        bytes: usize,
        alignment: usize,
        access: impl FnOnce(*mut u8) -> T,
    ) -> Result<T, MemoryFault> {
        let address = self.start.wrapping_add(offset as usize);
        let is_within = offset <= self.bytes && bytes as u64 <= self.bytes - offset;
        if !is_within || !address.addr().is_multiple_of(alignment) {
            return Err(MemoryFault);
        }
        ACCESSED.set(ptr::from_ref(self));
        // The fences also keep the compiler from reading the memory again in place of a copy that was validated.
        compiler_fence(Ordering::SeqCst);
        let result = access(address);
        compiler_fence(Ordering::SeqCst);
        ACCESSED.set(ptr::null());
        if self.has_failed.load(Ordering::Relaxed) { Err(MemoryFault) } else { Ok(result) }
    }
}

impl SharedMemory for SharedMapping {
    #[inline]
    fn read(&self, offset: u64, to: &mut [u8]) -> Result<(), MemoryFault> {
        self.access(offset, to.len(), 1, |from| {
            // SAFETY: the range is mapped and is never borrowed, so it does not overlap `to`. Any bytes are valid.
            unsafe { ptr::copy_nonoverlapping(from, to.as_mut_ptr(), to.len()) }
        })
    }

    #[inline]
    fn write(&self, offset: u64, from: &[u8]) -> Result<(), MemoryFault> {
        self.access(offset, from.len(), 1, |to| {
            // SAFETY: the range is mapped and is never borrowed, so it does not overlap `from`.
            unsafe { ptr::copy_nonoverlapping(from.as_ptr(), to, from.len()) }
        })
    }

    #[inline]
    fn load(&self, offset: u64) -> Result<u16, MemoryFault> {
        self.access(offset, 2, 2, |address| {
            // SAFETY: the integer is mapped and aligned, and no other thread of this process accesses the mapping.
            u16::from_le(unsafe { AtomicU16::from_ptr(address.cast()) }.load(Ordering::Acquire))
        })
    }

    #[inline]
    fn store(&self, offset: u64, value: u16) -> Result<(), MemoryFault> {
        self.access(offset, 2, 2, |address| {
            // SAFETY: as for `load`.
            unsafe { AtomicU16::from_ptr(address.cast()) }.store(value.to_le(), Ordering::Release);
        })
    }

    #[inline]
    fn set_bits(&self, offset: u64, bits: u8) -> Result<(), MemoryFault> {
        self.access(offset, 1, 1, |address| {
            // SAFETY: as for `load`.
            unsafe { AtomicU8::from_ptr(address) }.fetch_or(bits, Ordering::Release);
        })
    }
}

/// Installs [`on_bus_error`], and returns the action that it replaces.
fn catch_bus_errors() -> libc::sigaction {
    let handler: extern "C" fn(libc::c_int, *mut libc::siginfo_t, *mut libc::c_void) = on_bus_error;
    // SAFETY: all zeros are a valid action with an empty mask. The handler has the signature that SA_SIGINFO asks for.
    unsafe {
        let (mut action, mut previous): (libc::sigaction, libc::sigaction) = std::mem::zeroed();
        action.sa_sigaction = handler as libc::sighandler_t;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        libc::sigaction(libc::SIGBUS, &raw const action, &raw mut previous);
        previous
    }
}

/// Lets a faulting access to a [`SharedMapping`] continue in private memory. Any other fault recurs under the previous
/// action.
extern "C" fn on_bus_error(_: libc::c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
    // SAFETY: the kernel passes a valid `info`. A pointer in `ACCESSED` is that of the mapping which the interrupted
    // code borrows.
    let (address, mapping) = unsafe { ((*info).si_addr().addr(), ACCESSED.get().as_ref()) };
    if let Some(SharedMapping { pages, has_failed, .. }) = mapping
        && address.wrapping_sub(pages.start.addr()) < pages.bytes
        && pages.detach()
    {
        has_failed.store(true, Ordering::Relaxed);
    } else if let Some(previous) = PREVIOUS_ACTION.get() {
        // SAFETY: the kernel has returned this action, and a signal handler may make the call.
        unsafe { libc::sigaction(libc::SIGBUS, previous, ptr::null_mut()) };
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn mappings_share_their_file_within_bounds() {
        let file = sealed_memory(16384).unwrap();
        let whole = SharedMapping::new(file.as_fd(), 0, 16384).unwrap();
        let part = SharedMapping::new(file.as_fd(), 5000, 10).unwrap();
        part.write(0, &[1, 2, 3, 4]).unwrap();
        part.store(4, 0x0605).unwrap();
        part.set_bits(0, 0x80).unwrap();
        let mut bytes = [0; 6];
        whole.read(5000, &mut bytes).unwrap();
        assert_eq!((bytes, whole.load(5002)), ([0x81, 2, 3, 4, 5, 6], Ok(0x0403)));
        for offset in [1, 10, u64::MAX - 1] {
            assert_eq!(part.load(offset), Err(MemoryFault), "{offset}");
        }
        assert_eq!(part.read(5, &mut bytes), Err(MemoryFault));
        for (offset, bytes) in [(0, 0), (0, 16385), (16384, 1), (u64::MAX, 2)] {
            assert!(SharedMapping::new(file.as_fd(), offset, bytes).is_err(), "{offset} {bytes}");
        }
    }

    #[test]
    fn a_file_that_may_shrink_is_refused_and_a_missing_page_is_a_fault() {
        let file = rustix::fs::memfd_create("test", MemfdFlags::empty()).unwrap();
        rustix::fs::ftruncate(&file, 8192).unwrap();
        assert!(SharedMapping::new(file.as_fd(), 0, 8192).is_err_and(|it| it.to_string().contains("sealed")));
        let mapping = SharedMapping::unsealed(file.as_fd(), 0, 8192).unwrap();
        assert_eq!(mapping.store(4096, 1), Ok(()));
        rustix::fs::ftruncate(&file, 0).unwrap();
        assert_eq!(mapping.read(4096, &mut [0; 100]), Err(MemoryFault));
        assert_eq!(mapping.load(0), Err(MemoryFault));
    }
}
