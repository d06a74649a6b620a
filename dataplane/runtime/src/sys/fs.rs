//! System calls on files and block devices, as thin safe functions.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use rustix::fs::{AtFlags, FallocateFlags, FsWord, IFlags, OFlags, SeekFrom, StatxFlags};
use rustix::io::Errno;

use crate::sys::check;

/// Switches direct I/O on.
pub(crate) fn set_direct(file: &File) -> io::Result<()> {
    let flags = rustix::fs::fcntl_getfl(file)?;
    Ok(rustix::fs::fcntl_setfl(file, flags | OFlags::DIRECT)?)
}

/// Returns the memory and offset alignment for direct I/O in bytes, both 0 if it is unsupported. Returns
/// `None` if the kernel does not report them.
pub(crate) fn direct_alignment(file: &File) -> io::Result<Option<(u32, u32)>> {
    let wanted = StatxFlags::BASIC_STATS | StatxFlags::DIOALIGN;
    let stat = rustix::fs::statx(file, c"", AtFlags::EMPTY_PATH, wanted)?;
    if stat.stx_mask & StatxFlags::DIOALIGN.bits() == 0 {
        return Ok(None);
    }
    Ok(Some((stat.stx_dio_mem_align, stat.stx_dio_offset_align)))
}

/// Returns the magic number of the file system that holds `file`.
fn file_system(file: &File) -> Option<FsWord> {
    rustix::fs::fstatfs(file).ok().map(|stat| stat.f_type)
}

/// Returns true if the file is on tmpfs.
pub(crate) fn is_in_memory(file: &File) -> bool {
    file_system(file) == Some(libc::TMPFS_MAGIC)
}

/// Returns true if the file system reserves space when a buffered write enters the page cache, so that
/// `ENOSPC` from `write` concerns only that write. NFS and FUSE also report failed writeback that way.
pub(crate) fn reserves_on_write(file: &File) -> bool {
    const ZFS_SUPER_MAGIC: FsWord = 0x2fc1_2fc1;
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
    file_system(file).is_none_or(|magic| !UNSTABLE.contains(&(magic as u32)))
}

/// Makes btrfs overwrite the empty `file` in place. Does nothing on other file systems.
pub(crate) fn disable_copy_on_write(file: &File) -> io::Result<()> {
    if file_system(file) != Some(libc::BTRFS_SUPER_MAGIC) {
        return Ok(());
    }
    // Also clears an inherited compression flag, which btrfs does not accept together with this one.
    Ok(rustix::fs::ioctl_setflags(file, IFlags::NOCOW)?)
}

/// Frees a range of a file; the file keeps its size.
pub(crate) fn punch_hole(file: &File, start: u64, len: u64) -> io::Result<()> {
    if i64::try_from(start).is_err() || i64::try_from(len).is_err() {
        return Err(Errno::FBIG.into());
    }
    Ok(rustix::fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, start, len)?)
}

/// Returns up to `max` data and hole runs in `start..end`, as (start, end, is data).
pub(crate) fn runs(file: &File, start: u64, end: u64, max: usize) -> io::Result<Vec<(u64, u64, bool)>> {
    let mut runs = Vec::new();
    let mut at = start;
    while at < end && runs.len() < max {
        // Find the next data. If there is none, the rest is a hole.
        let data = seek(file, at, SeekFrom::Data)?.unwrap_or(end).clamp(at, end);
        if data > at {
            runs.push((at, data, false));
        }
        if data >= end || runs.len() == max {
            break;
        }
        let hole = seek(file, data, SeekFrom::Hole)?.unwrap_or(end).clamp(data, end);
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
fn seek(file: &File, from: u64, kind: fn(u64) -> SeekFrom) -> io::Result<Option<u64>> {
    if i64::try_from(from).is_err() {
        return Ok(None);
    }
    // This moves the file position, on which no code depends.
    match rustix::fs::seek(file, kind(from)) {
        Ok(found) => Ok(Some(found)),
        Err(Errno::NXIO) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Returns the bytes available to ordinary users in the file system that holds `dir`.
///
/// # Errors
/// The directory cannot be opened or queried.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    free_and_total_bytes(&File::open(dir)?).map(|(free_bytes, _)| free_bytes)
}

/// Returns the bytes that are free for ordinary users in the file system that holds `file`, and its size.
pub(crate) fn free_and_total_bytes(file: &File) -> io::Result<(u64, u64)> {
    let stat = rustix::fs::fstatvfs(file)?;
    Ok((stat.f_bavail.saturating_mul(stat.f_frsize), stat.f_blocks.saturating_mul(stat.f_frsize)))
}

/// The geometry of a block device.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Geometry {
    pub(crate) logical_bytes: u32,
    pub(crate) physical_bytes: u32,
    pub(crate) read_only: bool,
}

/// Requests from `linux/fs.h` that neither rustix nor libc provides.
const BLKGETSIZE64: libc::Ioctl = 0x8008_1272_u32 as libc::Ioctl;
const BLKDISCARD: libc::Ioctl = 0x1277;
const BLKROGET: libc::Ioctl = 0x125e;

/// Asks a block device for its geometry.
pub(crate) fn block_geometry(file: &File) -> io::Result<Geometry> {
    let logical_bytes = rustix::fs::ioctl_blksszget(file)?;
    let physical_bytes = rustix::fs::ioctl_blkpbszget(file)?;
    let mut read_only: libc::c_int = 0;
    // SAFETY: the request writes an `int`.
    check(unsafe { libc::ioctl(file.as_raw_fd(), BLKROGET, &raw mut read_only) })?;
    Ok(Geometry { logical_bytes, physical_bytes, read_only: read_only != 0 })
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
