//! System calls on files and block devices, as thin safe functions.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use crate::sys::check;

/// Switches direct I/O on.
pub(crate) fn set_direct(file: &File) -> io::Result<()> {
    // SAFETY: no pointers are passed.
    let flags = check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETFL) })?;
    // SAFETY: as above.
    check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, flags | libc::O_DIRECT) }).map(drop)
}

/// Returns the memory and offset alignment for direct I/O in bytes, both 0 if it is unsupported. Returns
/// `None` if the kernel does not report them.
pub(crate) fn direct_alignment(file: &File) -> io::Result<Option<(u32, u32)>> {
    // SAFETY: all zeros is a valid `statx`.
    let mut stat: libc::statx = unsafe { std::mem::zeroed() };
    // SAFETY: the path is an empty C string, which names the descriptor itself; `stat` is valid for the
    // write.
    check(unsafe {
        libc::statx(
            file.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            libc::STATX_BASIC_STATS | libc::STATX_DIOALIGN,
            &raw mut stat,
        )
    })?;
    if stat.stx_mask & libc::STATX_DIOALIGN == 0 {
        return Ok(None);
    }
    Ok(Some((stat.stx_dio_mem_align, stat.stx_dio_offset_align)))
}

/// Returns the magic number of the file system that holds `file`.
fn file_system(file: &File) -> Option<libc::c_long> {
    // SAFETY: all zeros is a valid `statfs`.
    let mut stat: libc::statfs = unsafe { std::mem::zeroed() };
    // SAFETY: `stat` is valid for the write.
    let told = unsafe { libc::fstatfs(file.as_raw_fd(), &raw mut stat) } == 0;
    told.then_some(stat.f_type)
}

/// Returns true if the file is on tmpfs.
pub(crate) fn is_in_memory(file: &File) -> bool {
    file_system(file) == Some(libc::TMPFS_MAGIC)
}

/// Returns true if the file system reserves space when a buffered write enters the page cache, so that
/// `ENOSPC` from `write` concerns only that write. NFS and FUSE also report failed writeback that way.
pub(crate) fn reserves_on_write(file: &File) -> bool {
    const ZFS_SUPER_MAGIC: libc::c_long = 0x2fc1_2fc1;
    let known = [
        libc::EXT4_SUPER_MAGIC,
        libc::XFS_SUPER_MAGIC,
        libc::BTRFS_SUPER_MAGIC,
        libc::F2FS_SUPER_MAGIC,
        ZFS_SUPER_MAGIC,
    ];
    file_system(file).is_some_and(|magic| known.contains(&magic))
}

/// Whether the file system of `file` stores inode numbers, instead of making them up after each mount.
pub(crate) fn has_stable_inodes(file: &File) -> bool {
    // FAT, exFAT, FUSE, CIFS and SMB2, from the kernel's `include/uapi/linux/magic.h`.
    const UNSTABLE: [u32; 5] = [0x4D44, 0x2011_BAB0, 0x6573_5546, 0xFF53_4D42, 0xFE53_4D42];
    // SAFETY: all zeros is a valid `statfs`.
    let mut stat: libc::statfs = unsafe { std::mem::zeroed() };
    // SAFETY: `stat` is valid for the write.
    let failed = unsafe { libc::fstatfs(file.as_raw_fd(), &raw mut stat) } != 0;
    failed || !UNSTABLE.contains(&(stat.f_type as u32))
}

/// Makes btrfs overwrite the empty `file` in place. Does nothing on other file systems.
pub(crate) fn disable_copy_on_write(file: &File) -> io::Result<()> {
    const FS_NOCOW_FL: libc::c_int = 0x0080_0000;
    if file_system(file) != Some(libc::BTRFS_SUPER_MAGIC) {
        return Ok(());
    }
    // Also clears an inherited compression flag, which btrfs does not accept together with this one.
    let flags = FS_NOCOW_FL;
    // SAFETY: the request reads an `int`.
    check(unsafe { libc::ioctl(file.as_raw_fd(), libc::FS_IOC_SETFLAGS, &raw const flags) }).map(drop)
}

/// Frees a range of a file; the file keeps its size.
pub(crate) fn punch_hole(file: &File, start: u64, len: u64) -> io::Result<()> {
    let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    let (Ok(start), Ok(len)) = (libc::off_t::try_from(start), libc::off_t::try_from(len)) else {
        return Err(io::Error::from_raw_os_error(libc::EFBIG));
    };
    // SAFETY: no pointers are passed.
    check(unsafe { libc::fallocate(file.as_raw_fd(), mode, start, len) }).map(drop)
}

/// Returns up to `most` data and hole runs in `start..end`, as (start, end, is data).
pub(crate) fn runs(file: &File, start: u64, end: u64, most: usize) -> io::Result<Vec<(u64, u64, bool)>> {
    let mut runs = Vec::new();
    let mut at = start;
    while at < end && runs.len() < most {
        // Find the next data. If there is none, the rest is a hole.
        let data = seek(file, at, libc::SEEK_DATA)?.unwrap_or(end).clamp(at, end);
        if data > at {
            runs.push((at, data, false));
        }
        if data >= end || runs.len() == most {
            break;
        }
        let hole = seek(file, data, libc::SEEK_HOLE)?.unwrap_or(end).clamp(data, end);
        if hole == data {
            // A hole was punched concurrently: return the runs found so far.
            break;
        }
        runs.push((data, hole, true));
        at = hole;
    }
    Ok(runs)
}

/// Returns the offset of the next data or hole (`kind`), or `None` if there is none before the end of the
/// file.
fn seek(file: &File, from: u64, kind: libc::c_int) -> io::Result<Option<u64>> {
    let Ok(from) = libc::off_t::try_from(from) else { return Ok(None) };
    // SAFETY: no pointers are passed. No code depends on the file position.
    let found = unsafe { libc::lseek(file.as_raw_fd(), from, kind) };
    match u64::try_from(found) {
        Ok(found) => Ok(Some(found)),
        Err(_) => match io::Error::last_os_error() {
            error if error.raw_os_error() == Some(libc::ENXIO) => Ok(None),
            error => Err(error),
        },
    }
}

/// Returns the bytes available to ordinary users in the file system that holds `folder`.
///
/// # Errors
/// The directory cannot be opened or queried.
pub fn free_bytes(folder: &Path) -> io::Result<u64> {
    free_and_total_bytes(&File::open(folder)?).map(|(free_bytes, _)| free_bytes)
}

/// Returns the bytes that are free for ordinary users in the file system that holds `file`, and its size.
pub(crate) fn free_and_total_bytes(file: &File) -> io::Result<(u64, u64)> {
    // SAFETY: all zeros is a valid `statvfs`.
    let mut stat: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: `stat` is valid for the write.
    check(unsafe { libc::fstatvfs(file.as_raw_fd(), &raw mut stat) })?;
    Ok((stat.f_bavail.saturating_mul(stat.f_frsize), stat.f_blocks.saturating_mul(stat.f_frsize)))
}

/// The geometry of a block device.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Geometry {
    pub(crate) logical_bytes: u32,
    pub(crate) physical_bytes: u32,
    pub(crate) read_only: bool,
}

/// `BLKGETSIZE64`, `BLKPBSZGET`, `BLKDISCARD`: not in the `libc` crate.
const BLKGETSIZE64: libc::Ioctl = 0x8008_1272_u32 as libc::Ioctl;
const BLKPBSZGET: libc::Ioctl = 0x127b;
const BLKDISCARD: libc::Ioctl = 0x1277;
const BLKROGET: libc::Ioctl = 0x125e;

/// Asks a block device for its geometry.
pub(crate) fn block_geometry(file: &File) -> io::Result<Geometry> {
    let mut logical: libc::c_int = 0;
    let mut physical: libc::c_uint = 0;
    let mut read_only: libc::c_int = 0;
    let fd = file.as_raw_fd();
    // SAFETY: the request writes an `int`.
    check(unsafe { libc::ioctl(fd, libc::BLKSSZGET, &raw mut logical) })?;
    // SAFETY: the request writes an `unsigned int`.
    check(unsafe { libc::ioctl(fd, BLKPBSZGET, &raw mut physical) })?;
    // SAFETY: the request writes an `int`.
    check(unsafe { libc::ioctl(fd, BLKROGET, &raw mut read_only) })?;
    Ok(Geometry { logical_bytes: logical as u32, physical_bytes: physical, read_only: read_only != 0 })
}

/// The size of a block device, in bytes.
pub(crate) fn block_size_bytes(file: &File) -> io::Result<u64> {
    let mut bytes = 0_u64;
    // SAFETY: the request writes 64 bits.
    check(unsafe { libc::ioctl(file.as_raw_fd(), BLKGETSIZE64, &raw mut bytes) })?;
    Ok(bytes)
}

/// Discards a range of a block device. Blocks.
pub(crate) fn block_discard(file: &File, start: u64, len: u64) -> io::Result<()> {
    let range = [start, len];
    // SAFETY: the request reads two numbers of 64 bits.
    check(unsafe { libc::ioctl(file.as_raw_fd(), BLKDISCARD, range.as_ptr()) }).map(drop)
}
