//! Mappings of memory that belongs to another process.
//!
//! A seal keeps the file from shrinking. Its pages can still be missing, because the other process can punch holes. An
//! access to a hole raises SIGBUS if this process [must not allocate](super::missing_pages) the page, or finds no free
//! hugepage. That fails the mapping instead of ending the process.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::ptr;
use std::rc::Rc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering, compiler_fence};

use ashlar_env::ipc::{Account, Accounts, MissingPages, SharedMemory};
use rustix::fs::{FallocateFlags, MemfdFlags, SealFlags};
use vm_memory::VolatileSlice;

use super::Descriptor;
use super::disposal::Disposable;
use super::missing_pages::forbid_allocation;

const READ_WRITE: libc::c_int = libc::PROT_READ | libc::PROT_WRITE;
/// The size of the largest single access to shared memory.
const ACCESS_BYTES_MAX: usize = ashlar_env::buf::MAX_BYTES;
/// What a mapping is charged beyond its size. Page tables take 1/512 of the mapped size, and each end of a mapping can
/// need two more tables of 4 KiB.
const EDGE_BYTES: u64 = 4 * 4096 * 512;

/// The action for SIGBUS that [`on_bus_error`] has replaced.
static PREVIOUS_ACTION: OnceLock<libc::sigaction> = OnceLock::new();

/// Mappings by their first address.
type Extents = RefCell<BTreeMap<usize, Rc<Extent>>>;

thread_local! {
    /// The mappings of this thread. A signal handler may read them, because no destructor needs to be registered.
    static EXTENTS: ManuallyDrop<Extents> = const { ManuallyDrop::new(RefCell::new(BTreeMap::new())) };
}

/// Creates `bytes` bytes of zeroed and allocated memory that can neither shrink nor grow.
///
/// # Errors
/// The kernel's.
pub fn sealed_memory(bytes: u64) -> io::Result<OwnedFd> {
    let fd = rustix::fs::memfd_create("ashlar", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
    // The kernel refuses an empty range.
    if bytes > 0 {
        rustix::io::retry_on_intr(|| rustix::fs::fallocate(&fd, FallocateFlags::empty(), 0, bytes))?;
    }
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
        let flags = libc::MAP_SHARED | libc::MAP_NORESERVE;
        let offset = offset.cast_signed();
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
    page_bytes: usize,
    /// The address at which an access has found a page missing, or 0.
    missing_at: AtomicUsize,
}

impl Extent {
    /// Puts empty private memory in place of the pages that an access to `address` can touch. Returns false on failure. A
    /// signal handler may call this. To replace all pages would stall the reactor while the kernel unmaps them.
    fn detach_around(&self, address: usize) -> bool {
        let offset = address - self.start.addr();
        let first = offset.saturating_sub(ACCESS_BYTES_MAX) / self.page_bytes * self.page_bytes;
        let end = (offset + ACCESS_BYTES_MAX).next_multiple_of(self.page_bytes).min(self.bytes);
        let start = self.start.wrapping_byte_add(first);
        let flags = libc::MAP_FIXED | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        // SAFETY: the range lies in this mapping, whose contents may change at any time anyway.
        unsafe { libc::mmap(start, end - first, READ_WRITE, flags, -1, 0) != libc::MAP_FAILED }
    }
}

/// A mapping of a memory file. It stays on the thread that has created it.
pub struct SharedMapping {
    _pages: Disposable<Pages>,
    /// Keeps [`Extent::detach_around`] from dropping the last reference to the file, which would free it on the reactor.
    _file: Descriptor,
    extent: Rc<Extent>,
    /// True once the private pages that the failed access has touched are freed.
    is_discarded: Cell<bool>,
    /// The requested range, which lies within the pages.
    start: *mut u8,
    bytes: usize,
}

impl SharedMapping {
    /// Maps `bytes` bytes of `file`, from `offset`, with an account of its own. The file is trusted, and may have holes.
    ///
    /// # Errors
    /// The file is not sealed against shrinking or is too small, or the kernel's error.
    pub fn new(file: BorrowedFd<'_>, offset: u64, bytes: u64) -> io::Result<Self> {
        let accounts = Accounts::new(8, u64::MAX).with_missing_pages(MissingPages::Allocate);
        Self::charged(file, offset, bytes, &accounts.of("", ""))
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
        let must_exist = account.missing_pages() == MissingPages::Fail;
        // This protects nothing, since holes can come later. It tells an honest front end at once, instead of at some read.
        if must_exist && (status.st_blocks as u64) < status.st_size.cast_unsigned() / 512 {
            return Err(io::Error::other(
                "the memory is not preallocated; with QEMU, use prealloc=on and no balloon, or else set \
                 vhost.require_prealloc = false",
            ));
        }
        // The size of a hugepage, for a file of those.
        let page_bytes = (status.st_blksize as u64).max(4096);
        let first = offset - offset % page_bytes;
        PREVIOUS_ACTION.get_or_init(catch_bus_errors);
        let mapped_bytes = end.next_multiple_of(page_bytes) - first;
        let charge = account.charge_mapping(mapped_bytes + EDGE_BYTES).map_err(io::Error::other)?;
        let file_charge = account.charge_descriptors(1).map_err(io::Error::other)?;
        let retained = Descriptor::new(file.try_clone_to_owned()?, file_charge);
        let pages = Disposable::new(Pages::map(file, first, mapped_bytes as usize)?, charge);
        if must_exist {
            // SAFETY: only memory files have seals, and the pages are accessed only through volatile slices.
            unsafe { forbid_allocation(pages.start, pages.bytes) }.map_err(|error| {
                io::Error::other(format!(
                    "cannot guard the memory with userfaultfd: {error}; allow the node that system call, or set \
                     vhost.require_prealloc = false"
                ))
            })?;
        }
        let start = pages.start.cast::<u8>().wrapping_add((offset - first) as usize);
        let extent = Rc::new(Extent {
            start: pages.start,
            bytes: pages.bytes,
            page_bytes: page_bytes as usize,
            missing_at: AtomicUsize::new(0),
        });
        EXTENTS.with(|extents| extents.borrow_mut().insert(extent.start.addr(), Rc::clone(&extent)));
        compiler_fence(Ordering::SeqCst);
        let is_discarded = Cell::new(false);
        Ok(Self { _pages: pages, _file: retained, extent, is_discarded, start, bytes: bytes as usize })
    }

    /// Frees the private pages that the failed access at `address` has touched. No account pays for those, and the other
    /// process can delay the release of the mapping.
    #[cold]
    fn discard(&self, address: usize) {
        if !self.is_discarded.replace(true) {
            self.extent.detach_around(address);
        }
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
        // A mapping fails only once, because each failure divides it, and the kernel limits the number of pieces.
        let bytes = if self.has_failed() { 0 } else { self.bytes };
        // SAFETY: the range stays mapped for as long as `self` is borrowed, and is only accessed through such slices.
        unsafe { VolatileSlice::new(self.start, bytes) }
    }

    #[inline]
    fn has_failed(&self) -> bool {
        // The fence also keeps the compiler from reading the memory again in place of a copy that was validated.
        compiler_fence(Ordering::SeqCst);
        let missing_at = self.extent.missing_at.load(Ordering::Relaxed);
        if missing_at != 0 {
            self.discard(missing_at);
        }
        missing_at != 0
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
        let is_detached = address - start < extent.bytes && extent.detach_around(address);
        if is_detached {
            extent.missing_at.store(address, Ordering::Relaxed);
        }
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

    const MIB: u64 = 1 << 20;

    fn account(missing_pages: MissingPages) -> Account {
        Accounts::new(64, u64::MAX).with_missing_pages(missing_pages).of("host", "mappings")
    }

    fn punch(file: &OwnedFd, offset: u64, bytes: u64) {
        rustix::fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, bytes)
            .unwrap();
    }

    fn allocated_bytes(file: &OwnedFd) -> u64 {
        rustix::fs::fstat(file).unwrap().st_blocks as u64 * 512
    }

    /// Returns the number of pages in memory among the `bytes` bytes at `offset`, which are whole pages.
    fn resident_pages(mapping: &SharedMapping, offset: u64, bytes: u64) -> usize {
        let mut states = vec![0_u8; bytes as usize / 4096];
        let start = mapping.start.wrapping_add(offset as usize);
        // SAFETY: `states` has a byte for each page.
        assert_eq!(unsafe { libc::mincore(start.cast(), bytes as usize, states.as_mut_ptr()) }, 0);
        states.iter().filter(|state| **state & 1 != 0).count()
    }

    #[test]
    fn no_access_allocates_a_page_of_another_process() {
        type Access = fn(&SharedMapping, u64) -> Result<(), MemoryFault>;
        let accesses: [Access; 4] = [
            |it, offset| it.write(offset, &vec![1; ACCESS_BYTES_MAX]),
            |it, offset| it.read(offset, &mut vec![0; ACCESS_BYTES_MAX]),
            |it, offset| it.load(offset).map(drop),
            |it, offset| it.set_bits(offset, 1),
        ];
        for access in accesses {
            let file = sealed_memory(10 * MIB).unwrap();
            let mapping =
                SharedMapping::charged(file.as_fd(), 0, 10 * MIB, &account(MissingPages::Fail)).unwrap();
            assert_eq!(access(&mapping, 4 * MIB), Ok(()));
            punch(&file, 2 * MIB, 8 * MIB);
            for offset in [4 * MIB, 8 * MIB, 0] {
                assert_eq!(access(&mapping, offset), Err(MemoryFault));
            }
            assert_eq!((allocated_bytes(&file), resident_pages(&mapping, 2 * MIB, 8 * MIB)), (2 * MIB, 0));
        }
    }

    #[test]
    fn memory_with_a_hole_is_refused_unless_its_account_may_allocate() {
        let file = sealed_memory(4 * MIB).unwrap();
        punch(&file, 2 * MIB, 2 * MIB);
        let map = |missing_pages| SharedMapping::charged(file.as_fd(), 0, 4 * MIB, &account(missing_pages));
        assert!(map(MissingPages::Fail).is_err_and(|it| it.to_string().contains("prealloc=on")));
        assert_eq!(map(MissingPages::Allocate).unwrap().store(2 * MIB, 1), Ok(()));
        assert!(allocated_bytes(&file) > 2 * MIB);
    }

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
        let (file, account) = (sealed_memory(8192).unwrap(), account(MissingPages::Fail));
        let others = account.charge_mapping(24 << 40).unwrap();
        let map = || SharedMapping::charged(file.as_fd(), 0, 1, &account);
        assert!(map().is_err_and(|it| it.to_string().contains("share of the node's address space")));
        drop(others);
        let _mapping = map().unwrap();
        assert!(account.charge_mapping((24 << 40) - EDGE_BYTES).is_err());
    }

    #[test]
    fn a_file_that_may_shrink_is_refused_and_a_missing_page_is_a_fault() {
        let file = rustix::fs::memfd_create("test", MemfdFlags::empty()).unwrap();
        rustix::fs::ftruncate(&file, 8192).unwrap();
        assert!(SharedMapping::new(file.as_fd(), 0, 8192).is_err_and(|it| it.to_string().contains("sealed")));
        let mapping =
            SharedMapping::unsealed(file.as_fd(), 0, 8192, &account(MissingPages::Allocate)).unwrap();
        let other = SharedMapping::new(sealed_memory(4096).unwrap().as_fd(), 0, 4096).unwrap();
        assert_eq!(mapping.store(4096, 1), Ok(()));
        rustix::fs::ftruncate(&file, 0).unwrap();
        assert_eq!(mapping.read(4096, &mut [0; 100]), Err(MemoryFault));
        assert_eq!((mapping.load(0), other.load(0)), (Err(MemoryFault), Ok(0)));
    }
}
