//! Atomic creation of a file system on a blank device.
//!
//! An interrupted `mkfs` leaves a device that looks like a corrupt file system with valuable data. So `mkfs` runs
//! on a sparse file, which is then copied. The device's first block holds a marker during the copy, and the last
//! write replaces it with the superblock.

use std::fs::File;
use std::io::{self, Seek};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{FallocateFlags, MemfdFlags, Mode, OFlags, SeekFrom, fallocate, memfd_create, seek};

use super::disk::open_exclusively;
use super::system::{command, run};
use crate::host::accept_contents;
use crate::{Error, FileSystem, Result};

const BLOCK_BYTES: usize = 4096;
const CHUNK_BYTES: usize = 1 << 20;
/// Fills the first block of a device that was blank, and is being formatted.
const MARKER: &[u8; 32] = b"Ashlar: formatting in progress.\n";

fn marker_block() -> Vec<u8> {
    MARKER.repeat(BLOCK_BYTES / MARKER.len())
}

/// Returns the file system whose superblock is in `block`. The ext4 driver also mounts ext2 and ext3.
fn identify(block: &[u8; BLOCK_BYTES]) -> Option<FileSystem> {
    const EXT_MAGIC: Range<usize> = 1080..1082;
    if block.starts_with(b"XFSB") {
        return Some(FileSystem::Xfs);
    }
    (block[EXT_MAGIC] == 0xEF53_u16.to_le_bytes()).then_some(FileSystem::Ext4)
}

/// Implements [`Host::ensure_file_system`](crate::Host::ensure_file_system).
pub fn ensure(
    device: &Path,
    wanted: Option<FileSystem>,
    is_unwritten: &dyn Fn() -> Result<bool>,
) -> Result<FileSystem> {
    let unreadable = |error| Error::io("read", device, error).impact("the volume was not formatted");
    let mut first = [0; BLOCK_BYTES];
    File::open(device).and_then(|file| file.read_exact_at(&mut first, 0)).map_err(unreadable)?;
    if let Some(found) = identify(&first) {
        return accept_contents(device, Some(found), wanted);
    }

    let mut file = open_exclusively(device, true).map_err(|error| Error::io("open", device, error))?;
    // The cluster does not know of writes that are still in the page cache.
    file.sync_all().and_then(|()| file.read_exact_at(&mut first, 0)).map_err(unreadable)?;
    let size = file.seek(io::SeekFrom::End(0)).map_err(unreadable)?;
    let is_zero = |range| is_zero(&file, range).map_err(unreadable);
    let head = size.min(CHUNK_BYTES as u64);
    let was_interrupted = first[..] == marker_block();
    let is_blank = was_interrupted || is_zero(0..head)? && (is_unwritten()? || is_zero(head..size)?);
    if !is_blank {
        return accept_contents(device, None, wanted);
    }

    let file_system = wanted.unwrap_or_default();
    file_system.check_size(size)?;
    tracing::info!(device = %device.display(), %file_system, "formatting a blank volume");
    let failed = |error| Error::io("format", device, error).impact("the volume held no data");
    let image = sparse_file(size).map_err(failed)?;
    let arguments: &[_] = match file_system {
        FileSystem::Ext4 => &["-F", "-b", "4096", "-m", "0", "-E", "lazy_journal_init=1"],
        FileSystem::Xfs => &["-s", "size=4096"],
    };
    let input = image.try_clone().map_err(failed)?;
    run(command(&format!("mkfs.{file_system}"))
        .args(arguments)
        .args(["-q", "/proc/self/fd/0"])
        .stdin(input))?;
    if was_interrupted {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let start = BLOCK_BYTES as u64;
        fallocate(&file, flags, start, size - start).map_err(|errno| failed(errno.into()))?;
    }
    install(&image, &file).map_err(failed)?;
    Ok(file_system)
}

/// Creates an unnamed file: on disk, or in memory if the disk is read-only or limits the size of files.
fn sparse_file(size: u64) -> io::Result<File> {
    let sized = |opened: rustix::io::Result<std::os::fd::OwnedFd>| {
        let file = File::from(opened?);
        file.set_len(size).map(|()| file)
    };
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    sized(rustix::fs::open("/var/tmp", flags, Mode::RUSR | Mode::WUSR))
        .or_else(|_| sized(memfd_create("mkfs", MemfdFlags::CLOEXEC)))
}

/// Reads `range`, and yields the chunks that are not all zeros, with their offsets.
fn data_chunks(file: &File, range: Range<u64>) -> impl Iterator<Item = io::Result<(u64, Vec<u8>)>> {
    let end = range.end;
    let zeros = vec![0; CHUNK_BYTES];
    range.step_by(CHUNK_BYTES).filter_map(move |offset| {
        let mut chunk = vec![0; (end - offset).min(CHUNK_BYTES as u64) as usize];
        let read = file.read_exact_at(&mut chunk, offset);
        read.map(|()| (!zeros.starts_with(&chunk)).then_some((offset, chunk))).transpose()
    })
}

fn is_zero(file: &File, range: Range<u64>) -> io::Result<bool> {
    Ok(data_chunks(file, range).next().transpose()?.is_none())
}

/// Copies `image` to `device`, which contains zeros after its first block.
fn install(image: &File, device: &File) -> io::Result<()> {
    device.write_all_at(&marker_block(), 0)?;
    device.sync_all()?;
    let mut end = BLOCK_BYTES as u64;
    loop {
        let start = match seek(image, SeekFrom::Data(end)) {
            Err(rustix::io::Errno::NXIO) => break,
            start => start?,
        };
        end = seek(image, SeekFrom::Hole(start))?;
        for chunk in data_chunks(image, start..end) {
            let (offset, data) = chunk?;
            device.write_all_at(&data, offset)?;
        }
    }
    device.sync_all()?;
    let mut first = [0; BLOCK_BYTES];
    image.read_exact_at(&mut first, 0)?;
    device.write_all_at(&first, 0)?;
    device.sync_all()
}
