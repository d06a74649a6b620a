//! The features, the configuration space and the requests of a virtio block device (VIRTIO 1.2, section 5.2).

use ashlar_env::ipc::{MemoryFault, SharedMemory};
use ashlar_env::units::{BlockRange, Lba};
use ashlar_env::volume::VolumeInfo;

use crate::memory::GuestMemory;
use crate::ring::Chain;
use crate::wire::{QUEUES_MAX, Reader, Writer};

/// The unit of addresses and of the capacity, whatever the block size.
pub const SECTOR_BYTES: u64 = 512;
/// The size of the header that starts each request.
pub const HEADER_BYTES: u32 = 16;
/// The size of the range that follows the header of a discard or of a write of zeros.
pub const RANGE_BYTES: u32 = 16;
/// The size of a serial number.
pub const SERIAL_BYTES: u32 = 20;
/// The size of the configuration space.
pub const CONFIG_BYTES: u32 = 60;

/// The number of data buffers that a driver should use. With the header and the status, they fit QEMU's default queue.
const SEGMENTS_MAX: u32 = 126;
/// The size of the ranges that a driver should discard or zero at once.
const RANGE_SECTORS_MAX: u32 = 1 << 21;
/// The flag with which a write of zeros may free the space.
const MAY_UNMAP: u32 = 1;

/// The feature bits of block devices.
pub mod feature {
    /// The configuration has the maximum number of data buffers.
    pub const SEGMENT_LIMIT: u64 = 1 << 2;
    /// The device is read-only.
    pub const READ_ONLY: u64 = 1 << 5;
    /// The configuration has the block size.
    pub const BLOCK_SIZE: u64 = 1 << 6;
    /// Writes are cached until a flush.
    pub const FLUSH: u64 = 1 << 9;
    /// The configuration has the physical block size.
    pub const TOPOLOGY: u64 = 1 << 10;
    /// There may be several queues.
    pub const MULTIQUEUE: u64 = 1 << 12;
    /// The device can discard.
    pub const DISCARD: u64 = 1 << 13;
    /// The device can write zeros.
    pub const WRITE_ZEROES: u64 = 1 << 14;
}

/// The types of requests.
pub mod kind {
    /// Reads data.
    pub const READ: u32 = 0;
    /// Writes data.
    pub const WRITE: u32 = 1;
    /// Makes the completed writes durable.
    pub const FLUSH: u32 = 4;
    /// Reads the serial number.
    pub const GET_ID: u32 = 8;
    /// Frees a range.
    pub const DISCARD: u32 = 11;
    /// Makes a range read as zeros.
    pub const WRITE_ZEROES: u32 = 13;
}

/// The last byte of a completed request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// The request has succeeded.
    Ok = 0,
    /// The request was invalid, or has failed.
    IoError = 1,
    /// The device does not know the request.
    Unsupported = 2,
}

impl From<MemoryFault> for Status {
    fn from(_: MemoryFault) -> Self {
        Self::IoError
    }
}

/// Returns the features of a device for `volume`.
pub(crate) fn features(volume: &VolumeInfo) -> u64 {
    let optional = [
        (volume.read_only, feature::READ_ONLY),
        (volume.volatile_cache, feature::FLUSH),
        (volume.thin && !volume.read_only, feature::DISCARD),
        (!volume.read_only, feature::WRITE_ZEROES),
    ];
    let always = feature::SEGMENT_LIMIT | feature::BLOCK_SIZE | feature::TOPOLOGY | feature::MULTIQUEUE;
    optional.into_iter().filter(|(is_offered, _)| *is_offered).fold(always, |all, (_, bit)| all | bit)
}

/// Returns the configuration space of a device for `volume`.
pub(crate) fn config(volume: &VolumeInfo) -> Vec<u8> {
    let block_bytes = volume.block_size.bytes();
    let block_sectors = block_bytes / SECTOR_BYTES as u32;
    let physical_exponent = volume.preferred_write_blocks.max(1).ilog2().min(15);
    // No limit on the size of a buffer, and no geometry.
    let space =
        Writer::default().u64(volume.blocks * u64::from(block_sectors)).u32(0).u32(SEGMENTS_MAX).u32(0);
    // The alignment offset shares a field with the exponent. There is no optimal I/O size.
    let space = space.u32(block_bytes).u16(physical_exponent as u16).u16(1 << physical_exponent).u32(0);
    let space = space.u16(volume.volatile_cache.into()).u16(QUEUES_MAX);
    let discard_sectors = volume.unmap_granularity_blocks.max(1).saturating_mul(block_sectors);
    let space = space.u32(RANGE_SECTORS_MAX).u32(1).u32(discard_sectors);
    space.u32(RANGE_SECTORS_MAX).u32(1).u32(volume.thin.into()).0
}

/// Returns the serial number of a device for `volume`: the first hexadecimal digits of its UUID.
pub(crate) fn serial(volume: &VolumeInfo) -> Vec<u8> {
    volume.id.0.simple().to_string().bytes().take(SERIAL_BYTES as usize).collect()
}

/// A valid request. Its range lies within the volume, and may be empty.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Command {
    Read(BlockRange),
    Write(BlockRange),
    Flush,
    GetId,
    Discard(BlockRange),
    WriteZeroes { range: BlockRange, free: bool },
}

impl Command {
    /// Parses the request in `chain`, which may divide its bytes among its buffers in any way.
    pub fn parse(
        chain: &Chain,
        memory: &GuestMemory<impl SharedMemory>,
        volume: &VolumeInfo,
    ) -> Result<Self, Status> {
        let input_bytes = chain.readable_bytes.checked_sub(HEADER_BYTES).ok_or(Status::IoError)?;
        let output_bytes = chain.total_bytes - chain.readable_bytes - 1;
        let read = |start| {
            let mut bytes = [0; 16];
            chain.read(memory, start, &mut bytes)?;
            let mut reader = Reader(&bytes);
            reader.u64().zip(reader.u64()).ok_or(Status::IoError)
        };
        // The type is followed by a priority, which is ignored.
        let (type_and_priority, sector) = read(0)?;
        let command = match type_and_priority as u32 {
            kind::READ if input_bytes == 0 => Self::Read(range_of(volume, sector, output_bytes.into())?),
            kind::WRITE => Self::Write(range_of(volume, sector, input_bytes.into())?),
            kind::FLUSH => Self::Flush,
            kind::GET_ID if output_bytes >= SERIAL_BYTES => Self::GetId,
            kind @ (kind::DISCARD | kind::WRITE_ZEROES) if input_bytes == RANGE_BYTES => {
                let (sector, count_and_flags) = read(HEADER_BYTES)?;
                let range = range_of(volume, sector, u64::from(count_and_flags as u32) * SECTOR_BYTES)?;
                match (kind, (count_and_flags >> 32) as u32) {
                    (kind::DISCARD, 0) => Self::Discard(range),
                    (kind::WRITE_ZEROES, flags @ (0 | MAY_UNMAP)) => {
                        Self::WriteZeroes { range, free: flags == MAY_UNMAP }
                    }
                    _ => return Err(Status::Unsupported),
                }
            }
            kind::READ | kind::GET_ID => return Err(Status::IoError),
            _ => return Err(Status::Unsupported),
        };
        let is_write = matches!(command, Self::Write(_) | Self::Discard(_) | Self::WriteZeroes { .. });
        if is_write && volume.read_only { Err(Status::IoError) } else { Ok(command) }
    }

    /// Returns the number of bytes that the command reads or writes in the guest's buffers for data.
    pub fn data_bytes(self, chain: &Chain) -> u32 {
        match self {
            Self::Read(_) => chain.total_bytes - chain.readable_bytes - 1,
            Self::Write(_) => chain.readable_bytes - HEADER_BYTES,
            Self::GetId => SERIAL_BYTES,
            Self::Flush | Self::Discard(_) | Self::WriteZeroes { .. } => 0,
        }
    }
}

/// Returns the blocks of `bytes` bytes from `sector`, if they are whole blocks of `volume`.
fn range_of(volume: &VolumeInfo, sector: u64, bytes: u64) -> Result<BlockRange, Status> {
    let shift = volume.block_size.shift();
    let start = sector.checked_mul(SECTOR_BYTES).ok_or(Status::IoError)?;
    let is_aligned = (start | bytes).trailing_zeros() >= u32::from(shift);
    let range = BlockRange::new(Lba(start >> shift), bytes >> shift);
    range.filter(|range| is_aligned && range.end().0 <= volume.blocks).ok_or(Status::IoError)
}
