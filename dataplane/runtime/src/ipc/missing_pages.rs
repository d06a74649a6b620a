//! Keeps this process from allocating the pages of another process's memory file.
//!
//! The kernel charges a page to the process that touches it first, for as long as anyone retains the page. In a range that
//! is registered with a userfaultfd, it raises SIGBUS instead of allocating. See userfaultfd(2) and ioctl_userfaultfd(2).

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::sync::OnceLock;

/// Needs no privilege. It suffices, because no system call is given an address in shared memory.
const USER_MODE_ONLY: libc::c_int = 1;
const API_VERSION: u64 = 0xaa;
const FEATURE_SIGBUS: u64 = 1 << 7;
const MODE_MISSING: u64 = 1;
/// Its argument has the version, the features, and a result.
const IOCTL_API: libc::Ioctl = libc::_IOWR::<[u64; 3]>(0xaa, 0x3f);
/// Its argument has the start, the length, the mode, and a result.
const IOCTL_REGISTER: libc::Ioctl = libc::_IOWR::<[u64; 4]>(0xaa, 0);

/// Never closed, because that would end all registrations.
static USERFAULTFD: OnceLock<OwnedFd> = OnceLock::new();

fn open() -> io::Result<OwnedFd> {
    // SAFETY: the call takes only flags.
    let fd = unsafe { libc::syscall(libc::SYS_userfaultfd, libc::O_CLOEXEC | USER_MODE_ONLY) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new.
    let fd = unsafe { OwnedFd::from_raw_fd(fd as RawFd) };
    let mut argument = [API_VERSION, FEATURE_SIGBUS, 0];
    // SAFETY: the argument has the size that the request encodes.
    match unsafe { libc::ioctl(fd.as_raw_fd(), IOCTL_API, argument.as_mut_ptr()) } {
        0 => Ok(fd),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Makes an access to a missing page of the mapping at `start` raise SIGBUS, until the mapping ends.
///
/// # Safety
/// The range is a mapping of a memory file, and is never borrowed.
pub(super) unsafe fn forbid_allocation(start: *mut libc::c_void, bytes: usize) -> io::Result<()> {
    let fd = match USERFAULTFD.get() {
        Some(fd) => fd,
        // A failure is not remembered, because a lack of descriptors passes.
        None => open().map(|fd| USERFAULTFD.get_or_init(|| fd))?,
    };
    let mut argument = [start.addr() as u64, bytes as u64, MODE_MISSING, 0];
    // SAFETY: the argument has the size that the request encodes.
    if unsafe { libc::ioctl(fd.as_raw_fd(), IOCTL_REGISTER, argument.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // Otherwise khugepaged may copy the file's pages into hugepages at the expense of this process. The call fails only
    // on a kernel without khugepaged.
    // SAFETY: this advice changes no contents.
    unsafe { libc::madvise(start, bytes, libc::MADV_NOHUGEPAGE) };
    Ok(())
}
