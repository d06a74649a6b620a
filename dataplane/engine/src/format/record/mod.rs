//! Pure functions that encode and decode log records. `FORMATS.md` specifies the fields.
//!
//! A record is a header with extents, a copy of the preceding record's header, and a payload. The payload starts and ends
//! at a multiple of the store's alignment. The header contains the alignment (512 to 4096 bytes), so a record can be parsed
//! without knowing the store. The payload holds the data of the extents, in extent order.
//!
//! Every byte of a record is verified: the header by its [tag](crate::ids::TagKey), which also binds the record to its
//! segment and offset, the copy and the payload by checksums in the header, and the padding by being zero. At 1M
//! records/s, the sequence number overflows after 580,000 years.

use std::ops::Range;

use ashlar_codec::data_checksum;

use super::lane_record::LaneRecord;
use crate::ids::{
    BLOCK_GRANULES, ChecksumSeed, Epoch, GRANULE_BYTES, SegmentId, TAG_BYTES, Tag, TagKey, TagPurpose,
};

/// The first bytes of each record.
pub const MAGIC: [u8; 8] = [0x89, b'A', b'L', b'R', 0x0D, 0x0A, 0x1A, 0x0A];

/// The version of the format.
pub const VERSION: u16 = 100;

/// Bytes of a header without extents.
pub const FIXED_BYTES: usize = 64;

/// Size of an extent without its block checksums, in bytes.
pub const EXTENT_BYTES: usize = 24;

/// Size of a block's checksum entry, in bytes.
pub const CHECKSUM_BYTES: usize = 8;

/// Maximum size of a header with its extents, in bytes: about 1000 small writes.
pub const HEADER_BYTES_MAX: usize = 32 << 10;

/// Maximum size of all that precedes the payload, in bytes: a header, and the copy of another.
pub const HEADERS_BYTES_MAX: usize = 2 * HEADER_BYTES_MAX;

/// Maximum payload size in bytes, equal to the largest transfer.
pub const PAYLOAD_BYTES_MAX: usize = 1 << 20;

/// Maximum number of blocks in a data extent.
pub const DATA_BLOCKS_MAX: usize = PAYLOAD_BYTES_MAX / crate::ids::BLOCK_BYTES;

/// Exclusive upper limit of block numbers, so that byte addresses fit in 64 bits.
pub const BLOCK_END_MAX: u64 = 1 << 52;

/// Returns true if `count` blocks starting at `first` form a valid, non-empty block range.
#[must_use]
pub fn is_range(first: u64, count: u64) -> bool {
    count > 0 && first.checked_add(count).is_some_and(|end| end <= BLOCK_END_MAX)
}

const TAG_AT: usize = 8;

/// The tag covers all bytes of the header from here on.
const TAG_END: usize = TAG_AT + TAG_BYTES;

// The largest data extent fits in a header, and any header fits in a 1 MiB read.
const _: () = assert!(FIXED_BYTES + EXTENT_BYTES + DATA_BLOCKS_MAX * CHECKSUM_BYTES <= HEADER_BYTES_MAX);
const _: () = assert!(HEADERS_BYTES_MAX < 1 << 20 && HEADER_BYTES_MAX <= u16::MAX as usize);

/// The checksum and stored size of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockChecksum {
    /// The [checksum](ChecksumSeed::checksum) of its stored bytes.
    pub value: u32,
    /// Stored size in granules: 64 if uncompressed, 1 to 63 if compressed, and 0 in [`Self::HOLE`].
    pub granules: u8,
}

impl BlockChecksum {
    /// Marks an all-zero block within a data operation. The record stores it in a zero extent, without a
    /// checksum.
    pub const HOLE: Self = Self { value: 0, granules: 0 };

    /// Returns true if this is [`Self::HOLE`].
    #[must_use]
    pub const fn is_hole(&self) -> bool {
        self.granules == 0
    }
}

/// Returns the total stored size of the blocks described by `checksums`, in bytes.
#[must_use]
pub fn stored_bytes(checksums: &[BlockChecksum]) -> usize {
    checksums.iter().map(|checksum| usize::from(checksum.granules) * GRANULE_BYTES).sum()
}

/// A header without its extents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The writer's epoch.
    pub epoch: Epoch,
    /// The record's sequence number in the lane's log.
    pub sequence: u64,
    /// The [link](Record::link) of the preceding record; 0 for a lane's first record.
    pub previous: u32,
    /// The length of the copy of that record's header, which follows this header, in bytes. 0 if there is none.
    pub copy_bytes: u16,
    /// The number of immediately preceding records that were in flight when this one was sent.
    pub in_flight: u16,
    /// The payload's length in bytes.
    pub payload_bytes: u32,
    /// The binary logarithm of the alignment.
    pub align_shift: u8,
}

/// An extent to be encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent<'a> {
    /// Blocks with data.
    Data {
        /// the volume's number in the lane
        volume: u32,
        /// the first block
        first: u64,
        /// one checksum per block
        checksums: &'a [BlockChecksum],
    },
    /// Blocks of zeros.
    Zero {
        /// the volume's number in the lane
        volume: u32,
        /// the first block
        first: u64,
        /// how many blocks
        count: u32,
    },
    /// Unmapped blocks.
    Unmap {
        /// the volume's number in the lane
        volume: u32,
        /// the first block
        first: u64,
        /// how many blocks
        count: u32,
    },
    /// Opaque bytes for the layer above.
    Control {
        /// the length in bytes
        bytes: u32,
        /// their [`control_checksum`]
        checksum: u32,
    },
    /// The log continues in this segment.
    Next(SegmentId),
    /// An encoded [`LaneRecord`], which is part of the header.
    Marker(&'a [u8]),
}

impl Extent<'_> {
    /// Returns the encoded size of the extent in the header, in bytes.
    #[must_use]
    pub fn header_bytes(&self) -> usize {
        match self {
            Self::Data { checksums, .. } => EXTENT_BYTES + checksums.len() * CHECKSUM_BYTES,
            Self::Marker(bytes) => EXTENT_BYTES + bytes.len(),
            _ => EXTENT_BYTES,
        }
    }
}

/// The reason a byte sequence is not a valid record. In a log scan it indicates the end of the log, or
/// corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The input is too short to decide.
    #[error("{need} bytes are needed")]
    Short {
        /// The number of bytes required.
        need: usize,
    },
    /// The magic number does not match.
    #[error("no record starts here")]
    Magic,
    /// The format version is unknown.
    #[error("unsupported record version {0} (expected {VERSION})")]
    Version(u16),
    /// The header length is out of range.
    #[error("invalid header length of {0} bytes")]
    HeaderBytes(u32),
    /// The tag does not match: the header is corrupt, or the engine has not written it at this place.
    #[error("header checksum mismatch")]
    Tag,
    /// A reserved field is not 0.
    #[error("a reserved field at byte {0} is not 0")]
    Reserved(usize),
    /// The alignment is out of range.
    #[error("invalid alignment of 2^{0} bytes")]
    Align(u8),
    /// The extents overrun the header or do not fill it.
    #[error("the extents do not fill the header")]
    Extents,
    /// An extent has an unknown kind.
    #[error("an extent has the unknown kind {0}")]
    Kind(u8),
    /// An extent is empty, too long, or beyond the largest block number.
    #[error("invalid extent range: {count} blocks from block {first}")]
    Range {
        /// The first block.
        first: u64,
        /// The number of blocks.
        count: u32,
    },
    /// A block's stored size is 0 or too large.
    #[error("invalid block size of {0} granules")]
    Granules(u8),
    /// A next extent is not the record's only extent, or names no segment.
    #[error("a next extent must be the only extent and name a segment")]
    Next,
    /// A marker extent is not the record's only extent, or has no valid lane record.
    #[error("a marker extent must be the only extent and contain a lane record")]
    Marker,
    /// The payload length does not match the extents.
    #[error("the payload length of {0} bytes does not match the extents")]
    PayloadBytes(u32),
    /// The copy of the preceding record's header does not match its link.
    #[error("checksum mismatch in the copy of the preceding header")]
    Copy,
    /// A checksum of the payload does not match.
    #[error("payload checksum mismatch at byte {0}")]
    Payload(usize),
    /// The padding is not zero.
    #[error("the padding before byte {0} is not zero")]
    Padding(usize),
}

/// Returns the checksum of a control operation in the record with `key`. It is keyed, because a host can predict the
/// operations that its copy commands cause, and could otherwise prepare other bytes with the same checksum.
#[must_use]
pub fn control_checksum(key: TagKey, bytes: &[u8]) -> u32 {
    u32_at(&key.tag(TagPurpose::Control, bytes), 0)
}

/// Appends a header with `extents` to `out`, for the place of `key`. Returns its [link](Record::link). The copy of the
/// preceding header is not part of it.
///
/// # Panics
/// If the header with its extents exceeds [`HEADER_BYTES_MAX`].
pub fn encode_header<'a>(
    header: &Header,
    extents: impl Iterator<Item = Extent<'a>>,
    key: TagKey,
    out: &mut Vec<u8>,
) -> u32 {
    let start = out.len();
    out.extend_from_slice(&[0; FIXED_BYTES]);
    let mut count = 0u32;
    for extent in extents {
        encode_extent(&extent, out);
        count += 1;
    }
    let bytes = &mut out[start..];
    let length = bytes.len();
    assert!(length <= HEADER_BYTES_MAX, "header too long: {length} bytes");
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[24..26].copy_from_slice(&VERSION.to_le_bytes());
    bytes[26] = header.align_shift;
    bytes[28..32].copy_from_slice(&(length as u32).to_le_bytes());
    bytes[32..40].copy_from_slice(&header.epoch.0.to_le_bytes());
    bytes[40..48].copy_from_slice(&header.sequence.to_le_bytes());
    bytes[48..52].copy_from_slice(&header.previous.to_le_bytes());
    bytes[52..56].copy_from_slice(&header.payload_bytes.to_le_bytes());
    bytes[56..60].copy_from_slice(&count.to_le_bytes());
    bytes[60..62].copy_from_slice(&header.in_flight.to_le_bytes());
    bytes[62..64].copy_from_slice(&header.copy_bytes.to_le_bytes());
    let tag = header_tag(key, bytes);
    bytes[TAG_AT..TAG_END].copy_from_slice(&tag);
    link_of(bytes)
}

/// Returns the [link](Record::link) of the `encoded` header. It needs no seed: a host cannot predict the header's tag.
fn link_of(encoded: &[u8]) -> u32 {
    data_checksum(0, encoded)
}

fn encode_extent(extent: &Extent<'_>, out: &mut Vec<u8>) {
    let (kind, volume, first, count, control, checksums): (u8, u32, u64, u32, u32, &[BlockChecksum]) =
        match *extent {
            Extent::Data { volume, first, checksums } => {
                (1, volume, first, checksums.len() as u32, 0, checksums)
            }
            Extent::Zero { volume, first, count } => (2, volume, first, count, 0, &[]),
            Extent::Unmap { volume, first, count } => (3, volume, first, count, 0, &[]),
            Extent::Control { bytes, checksum } => (4, 0, 0, bytes, checksum, &[]),
            Extent::Next(segment) => (5, 0, segment.0, 0, 0, &[]),
            Extent::Marker(bytes) => (6, 0, 0, bytes.len() as u32, 0, &[]),
        };
    out.extend_from_slice(&[kind, 0, 0, 0]);
    out.extend_from_slice(&volume.to_le_bytes());
    out.extend_from_slice(&first.to_le_bytes());
    out.extend_from_slice(&count.to_le_bytes());
    out.extend_from_slice(&control.to_le_bytes());
    for checksum in checksums {
        out.extend_from_slice(&checksum.value.to_le_bytes());
        out.extend_from_slice(&[checksum.granules, 0, 0, 0]);
    }
    if let Extent::Marker(bytes) = extent {
        out.extend_from_slice(bytes);
    }
}

fn header_tag(key: TagKey, header: &[u8]) -> Tag {
    key.tag(TagPurpose::RecordHeader, &header[TAG_END..])
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

/// A decoded header with verified tag and lengths. Borrows the bytes it was decoded from.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    /// The fixed part.
    pub header: Header,
    /// The checksum of the whole header: the next record's `previous`.
    pub link: u32,
    key: TagKey,
    encoded: &'a [u8],
    extents: &'a [u8],
    /// The unverified copy of the preceding header; empty if the decoded bytes end within it.
    copy: &'a [u8],
}

/// Decodes and validates the header at the start of `bytes`, which were read from the place of `key`.
///
/// # Errors
/// [`RecordError::Short`] if `bytes` ends within the header; otherwise the first defect found.
pub fn decode_header(bytes: &[u8], key: TagKey) -> Result<Record<'_>, RecordError> {
    if bytes.len() < FIXED_BYTES {
        return Err(RecordError::Short { need: FIXED_BYTES });
    }
    if bytes[..8] != MAGIC {
        return Err(RecordError::Magic);
    }
    let version = u16_at(bytes, 24);
    if version != VERSION {
        return Err(RecordError::Version(version));
    }
    let length = u32_at(bytes, 28);
    if (length as usize) < FIXED_BYTES || length as usize > HEADER_BYTES_MAX {
        return Err(RecordError::HeaderBytes(length));
    }
    let Some((bytes, rest)) = bytes.split_at_checked(length as usize) else {
        return Err(RecordError::Short { need: length as usize });
    };
    if bytes[TAG_AT..TAG_END] != header_tag(key, bytes) {
        return Err(RecordError::Tag);
    }
    if bytes[27] != 0 {
        return Err(RecordError::Reserved(27));
    }
    let header = Header {
        epoch: Epoch(u64_at(bytes, 32)),
        sequence: u64_at(bytes, 40),
        previous: u32_at(bytes, 48),
        copy_bytes: u16_at(bytes, 62),
        in_flight: u16_at(bytes, 60),
        payload_bytes: u32_at(bytes, 52),
        align_shift: bytes[26],
    };
    if !(9..=12).contains(&header.align_shift) {
        return Err(RecordError::Align(header.align_shift));
    }
    if usize::from(header.copy_bytes) > HEADER_BYTES_MAX {
        return Err(RecordError::HeaderBytes(header.copy_bytes.into()));
    }
    if header.payload_bytes as usize > PAYLOAD_BYTES_MAX {
        return Err(RecordError::PayloadBytes(header.payload_bytes));
    }
    let extents = &bytes[FIXED_BYTES..];
    let payload = check_extents(extents, u32_at(bytes, 56))?;
    if payload != header.payload_bytes as usize {
        return Err(RecordError::PayloadBytes(header.payload_bytes));
    }
    let copy = rest.get(..header.copy_bytes.into()).unwrap_or_default();
    Ok(Record { header, link: link_of(bytes), key, encoded: bytes, extents, copy })
}

/// Checks that `bytes` holds exactly `count` valid extents. Returns their payload length in bytes.
fn check_extents(bytes: &[u8], count: u32) -> Result<usize, RecordError> {
    let mut at = 0;
    let mut payload = 0;
    for _ in 0..count {
        let extent = bytes.get(at..at + EXTENT_BYTES).ok_or(RecordError::Extents)?;
        if extent[1..4] != [0; 3] {
            return Err(RecordError::Reserved(FIXED_BYTES + at + 1));
        }
        at += EXTENT_BYTES;
        let first = u64_at(extent, 8);
        let blocks = u32_at(extent, 16);
        let range = RecordError::Range { first, count: blocks };
        let in_volume = is_range(first, blocks.into());
        if extent[0] != 4 && u32_at(extent, 20) != 0 {
            return Err(RecordError::Reserved(FIXED_BYTES + at - 4));
        }
        match extent[0] {
            1 => {
                if !in_volume || blocks as usize > DATA_BLOCKS_MAX {
                    return Err(range);
                }
                let end = at + blocks as usize * CHECKSUM_BYTES;
                for checksum in
                    bytes.get(at..end).ok_or(RecordError::Extents)?.as_chunks::<CHECKSUM_BYTES>().0
                {
                    payload += usize::from(check_checksum_entry(checksum)?) * GRANULE_BYTES;
                }
                at = end;
            }
            2 | 3 if !in_volume => return Err(range),
            2 | 3 => {}
            4 if first != 0 || u32_at(extent, 4) != 0 || blocks as usize > PAYLOAD_BYTES_MAX => {
                return Err(range);
            }
            4 => payload += (blocks as usize).next_multiple_of(GRANULE_BYTES),
            5 => {
                let named = first > 0 && first <= SegmentId::MAX.0;
                if count != 1 || !named || blocks != 0 || u32_at(extent, 4) != 0 {
                    return Err(RecordError::Next);
                }
            }
            6 => {
                if count != 1
                    || first != 0
                    || u32_at(extent, 4) != 0
                    || LaneRecord::decode(&bytes[at..]).is_none()
                {
                    return Err(RecordError::Marker);
                }
                at += blocks as usize;
            }
            kind => return Err(RecordError::Kind(kind)),
        }
    }
    if at == bytes.len() { Ok(payload) } else { Err(RecordError::Extents) }
}

fn check_checksum_entry(checksum: &[u8]) -> Result<u8, RecordError> {
    if checksum[4] == 0 || checksum[4] > BLOCK_GRANULES {
        return Err(RecordError::Granules(checksum[4]));
    }
    if checksum[5..8] == [0; 3] { Ok(checksum[4]) } else { Err(RecordError::Reserved(FIXED_BYTES)) }
}

impl<'a> Record<'a> {
    /// Returns the store's alignment, in bytes.
    #[must_use]
    pub fn align_bytes(&self) -> usize {
        1 << self.header.align_shift
    }

    /// Returns the offset of the payload in the record, in bytes.
    #[must_use]
    pub fn payload_at(&self) -> usize {
        self.copy_range().end.next_multiple_of(self.align_bytes())
    }

    /// Returns the length of the whole record including padding, in bytes.
    #[must_use]
    pub fn total_bytes(&self) -> usize {
        self.payload_at() + (self.header.payload_bytes as usize).next_multiple_of(self.align_bytes())
    }

    /// Returns the sequence number below which every record was acknowledged before this one was sent.
    #[must_use]
    pub fn acknowledged_below(&self) -> u64 {
        self.header.sequence.saturating_sub(self.header.in_flight.into())
    }

    /// Returns the bytes of the header, with its extents.
    #[must_use]
    pub const fn encoded(&self) -> &'a [u8] {
        self.encoded
    }

    /// Returns the header of the preceding record from its copy, if that is intact and belongs at the place of `key`. The
    /// copy has the tag of the original, so a host can forge neither.
    #[must_use]
    pub fn previous_header(&self, key: TagKey) -> Option<Self> {
        decode_header(self.copy, key).ok()
    }

    /// Returns the bytes of the record that have the copy of the preceding header.
    pub(crate) fn copy_range(&self) -> Range<usize> {
        self.encoded.len()..self.encoded.len() + usize::from(self.header.copy_bytes)
    }

    /// Returns true if `bytes` are the header of the preceding record.
    pub(crate) fn follows(&self, bytes: &[u8]) -> bool {
        link_of(bytes) == self.header.previous
    }

    /// Returns the key of the record's place.
    pub(crate) const fn key(&self) -> TagKey {
        self.key
    }

    /// Returns the seed of the checksums of the record's blocks.
    pub(crate) const fn checksum_seed(&self) -> ChecksumSeed {
        self.key.checksum_seed()
    }

    /// Returns true if `bytes` are the control operation of this record that has `checksum`.
    pub(crate) fn is_control(&self, bytes: &[u8], checksum: u32) -> bool {
        control_checksum(self.key, bytes) == checksum
    }

    /// Returns the segment in which the log continues, if this is a *next* record.
    #[must_use]
    pub fn next(&self) -> Option<SegmentId> {
        let is_next = self.extents.first() == Some(&5);
        is_next.then(|| SegmentId(u64_at(self.extents, 8)))
    }

    /// Returns the lane record, if this is a marker.
    #[must_use]
    pub fn marker(&self) -> Option<LaneRecord> {
        LaneRecord::decode(self.extents.get(EXTENT_BYTES..).filter(|_| self.extents[0] == 6)?)
    }

    /// Returns false for an empty record, a *next* record and a marker.
    #[must_use]
    pub fn has_operations(&self) -> bool {
        matches!(self.extents.first(), Some(1..=4))
    }

    /// Calls `each` with every extent and the byte offset of its payload in the record. `checksums` is a
    /// reusable scratch buffer.
    pub fn for_each(&self, checksums: &mut Vec<BlockChecksum>, mut each: impl FnMut(Extent<'_>, usize)) {
        let mut at = 0;
        let mut payload_offset = self.payload_at();
        while at < self.extents.len() {
            let extent = &self.extents[at..at + EXTENT_BYTES];
            at += EXTENT_BYTES;
            let volume = u32_at(extent, 4);
            let first = u64_at(extent, 8);
            let count = u32_at(extent, 16);
            match extent[0] {
                1 => {
                    let end = at + count as usize * CHECKSUM_BYTES;
                    checksums.clear();
                    checksums.extend(
                        self.extents[at..end].as_chunks::<CHECKSUM_BYTES>().0.iter().map(|checksum| {
                            BlockChecksum { value: u32_at(checksum, 0), granules: checksum[4] }
                        }),
                    );
                    at = end;
                    each(Extent::Data { volume, first, checksums }, payload_offset);
                    payload_offset += stored_bytes(checksums);
                }
                2 => each(Extent::Zero { volume, first, count }, payload_offset),
                3 => each(Extent::Unmap { volume, first, count }, payload_offset),
                4 => {
                    each(Extent::Control { bytes: count, checksum: u32_at(extent, 20) }, payload_offset);
                    payload_offset += (count as usize).next_multiple_of(GRANULE_BYTES);
                }
                5 => each(Extent::Next(SegmentId(first)), payload_offset),
                _ => return each(Extent::Marker(&self.extents[at..]), payload_offset),
            }
        }
    }
}

/// Verifies all that follows the header of `record`. `bytes` must start at the record's header.
///
/// # Errors
/// [`RecordError::Short`] if `bytes` ends within the record; [`RecordError::Copy`], [`RecordError::Payload`] or
/// [`RecordError::Padding`] on corruption.
pub fn verify_payload(record: &Record<'_>, bytes: &[u8]) -> Result<(), RecordError> {
    let total = record.total_bytes();
    let bytes = bytes.get(..total).ok_or(RecordError::Short { need: total })?;
    let zero = |from: usize, to: usize| match bytes[from..to].iter().any(|&byte| byte != 0) {
        true => Err(RecordError::Padding(to)),
        false => Ok(()),
    };
    let copy = record.copy_range();
    // A repair leaves zeros in place of a copy that no replica has. No host's data is lost with it.
    if !record.follows(&bytes[copy.clone()]) && zero(copy.start, copy.end).is_err() {
        return Err(RecordError::Copy);
    }
    zero(copy.end, record.payload_at())?;
    let mut at = 0;
    let mut payload_offset = record.payload_at();
    while at < record.extents.len() {
        let extent = &record.extents[at..at + EXTENT_BYTES];
        at += EXTENT_BYTES;
        let count = u32_at(extent, 16) as usize;
        if extent[0] == 1 {
            let end = at + count * CHECKSUM_BYTES;
            for checksum in record.extents[at..end].as_chunks::<CHECKSUM_BYTES>().0 {
                let block_end = payload_offset + usize::from(checksum[4]) * GRANULE_BYTES;
                if record.checksum_seed().checksum(&bytes[payload_offset..block_end]) != u32_at(checksum, 0) {
                    return Err(RecordError::Payload(payload_offset));
                }
                payload_offset = block_end;
            }
            at = end;
        } else if extent[0] == 4 {
            if !record.is_control(&bytes[payload_offset..payload_offset + count], u32_at(extent, 20)) {
                return Err(RecordError::Payload(payload_offset));
            }
            let end = payload_offset + count.next_multiple_of(GRANULE_BYTES);
            zero(payload_offset + count, end)?;
            payload_offset = end;
        } else if extent[0] == 6 {
            at += count;
        }
    }
    zero(payload_offset, total)
}

#[cfg(test)]
mod tests;
