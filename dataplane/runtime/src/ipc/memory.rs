//! Mappings of memory that belongs to another process.
//!
//! A seal keeps the file from shrinking. Its pages can still be missing: a hole in a file of hugepages cannot be filled
//! while the machine has no free one. The SIGBUS of such an access fails the mapping instead of ending the process.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::ptr;
use std::rc::Rc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering, compiler_fence};

use ashlar_env::ipc::{Account, Accounts, SharedMemory};
use rustix::fs::{MemfdFlags, SealFlags};
use vm_memory::VolatileSlice;

use super::disposal::Disposable;

const READ_WRITE: libc::c_int = libc::PROT_READ | libc::PROT_WRITE;

/// The action for SIGBUS that [`on_bus_error`] has replaced.
static PREVIOUS_ACTION: OnceLock<libc::sigaction> = OnceLock::new();

/// Mappings by their first address.
type Extents = RefCell<BTreeMap<usize, Rc<Extent>>>;

thread_local! {
    /// The mappings of this thread. A signal handler may read them, because no destructor needs to be registered.
    static EXTENTS: ManuallyDrop<Extents> = const { ManuallyDrop::new(RefCell::new(BTreeMap::new())) };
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
        let (flags, offset) = (libc::MAP_SHARED | libc::MAP_NORESERVE, offset.cast_signed());
        // SAFETY: a mapping at an address of the kernel's choice touches no memory that exists.
        let start = unsafe { libc::mmap(ptr::null_mut(), bytes, READ_WRITE, flags, fd.as_raw_fd(), offset) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: this advice only keeps the memory out of core dumps.
        unsafe { libc::madvise(start, bytes, libc::MADV_DONTDUMP) };
        Ok(Self { start, bytes })
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        // SAFETY: the mapping is ours, and is never borrowed.
        unsafe { libc::munmap(self.start, self.bytes) };
    }
}

/// What the handler of SIGBUS knows of the [`Pages`] of a mapping.
struct Extent {
    start: *mut libc::c_void,
    bytes: usize,
    has_failed: AtomicBool,
}

impl Extent {
    /// Puts private memory in place of the file. Returns false on failure. A signal handler may call this.
    fn detach(&self) -> bool {
        let flags = libc::MAP_FIXED | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        // SAFETY: the range is this mapping, whose contents may change at any time anyway.
        unsafe { libc::mmap(self.start, self.bytes, READ_WRITE, flags, -1, 0) != libc::MAP_FAILED }
    }
}

/// A mapping of a memory file. It stays on the thread that has created it.
pub struct SharedMapping {
    _pages: Disposable<Pages>,
    extent: Rc<Extent>,
    /// The requested range, which lies within the pages.
    start: *mut u8,
    bytes: usize,
}

impl SharedMapping {
    /// Maps `bytes` bytes of `file`, from `offset`, with an account of its own.
    ///
    /// # Errors
    /// The file is not sealed against shrinking or is too small, or the kernel's error.
    pub fn new(file: BorrowedFd<'_>, offset: u64, bytes: u64) -> io::Result<Self> {
        Self::charged(file, offset, bytes, &Accounts::new(0, u64::MAX).of(""))
    }

    pub(super) fn charged(
        file: BorrowedFd<'_>,
        offset: u64,
        bytes: u64,
        account: &Account,
    ) -> io::Result<Self> {
        // Only memory files have seals, so no later call waits for a file system.
        if !rustix::fs::fcntl_get_seals(file).is_ok_and(|seals| seals.contains(SealFlags::SHRINK)) {
            return Err(io::Error::other(
                "the memory is not sealed against shrinking; with QEMU, use memory-backend-memfd",
            ));
        }
        Self::unsealed(file, offset, bytes, account)
    }

    fn unsealed(file: BorrowedFd<'_>, offset: u64, bytes: u64, account: &Account) -> io::Result<Self> {
        let status = rustix::fs::fstat(file)?;
        let is_within = |end: &u64| bytes > 0 && *end <= status.st_size.cast_unsigned();
        let Some(end) = offset.checked_add(bytes).filter(is_within) else {
            return Err(io::Error::other("a range of memory is empty, or extends beyond its file"));
        };
        // The size of a hugepage, for a file of those.
        let page_bytes = (status.st_blksize as u64).max(4096);
        let first = offset - offset % page_bytes;
        PREVIOUS_ACTION.get_or_init(catch_bus_errors);
        let mapped_bytes = end.next_multiple_of(page_bytes) - first;
        let charge = account.charge_mapping(mapped_bytes).map_err(io::Error::other)?;
        let pages = Pages::map(file, first, mapped_bytes as usize)?;
        let start = pages.start.cast::<u8>().wrapping_add((offset - first) as usize);
        let extent =
            Rc::new(Extent { start: pages.start, bytes: pages.bytes, has_failed: AtomicBool::new(false) });
        EXTENTS.with(|extents| extents.borrow_mut().insert(extent.start.addr(), Rc::clone(&extent)));
        compiler_fence(Ordering::SeqCst);
        Ok(Self { _pages: Disposable::new(pages, charge), extent, start, bytes: bytes as usize })
    }
}

impl Drop for SharedMapping {
    fn drop(&mut self) {
        compiler_fence(Ordering::SeqCst);
        EXTENTS.with(|extents| extents.borrow_mut().remove(&self.extent.start.addr()));
        compiler_fence(Ordering::SeqCst);
    }
}

impl SharedMemory for SharedMapping {
    #[inline]
    fn slice(&self) -> VolatileSlice<'_> {
        // SAFETY: the range stays mapped for as long as `self` is borrowed, and is only accessed through such slices.
        unsafe { VolatileSlice::new(self.start, self.bytes) }
    }

    #[inline]
    fn has_failed(&self) -> bool {
        // The fence also keeps the compiler from reading the memory again in place of a copy that was validated.
        compiler_fence(Ordering::SeqCst);
        self.extent.has_failed.load(Ordering::Relaxed)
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
    // SAFETY: the kernel passes a valid `info`.
    let address = unsafe { (*info).si_addr() }.addr();
    let is_handled = EXTENTS.with(|extents| {
        let Ok(extents) = extents.try_borrow() else { return false };
        let Some((start, extent)) = extents.range(..=address).next_back() else { return false };
        let is_detached = address - start < extent.bytes && extent.detach();
        extent.has_failed.fetch_or(is_detached, Ordering::Relaxed);
        is_detached
    });
    if !is_handled && let Some(previous) = PREVIOUS_ACTION.get() {
        // SAFETY: the kernel has returned this action, and a signal handler may make the call.
        unsafe { libc::sigaction(libc::SIGBUS, previous, ptr::null_mut()) };
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use ashlar_env::ipc::MemoryFault;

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
    fn a_mapping_counts_against_its_account() {
        let (file, account) = (sealed_memory(8192).unwrap(), Accounts::new(0, u64::MAX).of("mappings"));
        let others = account.charge_mapping(48 << 40).unwrap();
        let map = || SharedMapping::charged(file.as_fd(), 0, 1, &account);
        assert!(map().is_err_and(|it| it.to_string().contains("share of the node's address space")));
        drop(others);
        let _mapping = map().unwrap();
        assert!(account.charge_mapping(48 << 40).is_err());
    }

    #[test]
    fn a_file_that_may_shrink_is_refused_and_a_missing_page_is_a_fault() {
        let file = rustix::fs::memfd_create("test", MemfdFlags::empty()).unwrap();
        rustix::fs::ftruncate(&file, 8192).unwrap();
        assert!(SharedMapping::new(file.as_fd(), 0, 8192).is_err_and(|it| it.to_string().contains("sealed")));
        let mapping =
            SharedMapping::unsealed(file.as_fd(), 0, 8192, &Accounts::new(0, u64::MAX).of("")).unwrap();
        let other = SharedMapping::new(sealed_memory(4096).unwrap().as_fd(), 0, 4096).unwrap();
        assert_eq!(mapping.store(4096, 1), Ok(()));
        rustix::fs::ftruncate(&file, 0).unwrap();
        assert_eq!(mapping.read(4096, &mut [0; 100]), Err(MemoryFault));
        assert_eq!((mapping.load(0), other.load(0)), (Err(MemoryFault), Ok(0)));
    }
}
