//! The checkpoint record: all metadata other than map pages that recovery needs before it replays the log.
//! `FORMATS.md` specifies its fields.
//!
//! Lists that are too long for one record are first written as parts (`checkpoint_parts`). An
//! incremental checkpoint lists only the segments that changed since its base, which is one of its parts.
//!
//! In a record with metadata deltas ([`crate::format::delta`]), the other fields are those of the last full
//! checkpoint, except for the log position, the segment locations and the next numbers. Applying the deltas
//! in order leads to the log position.

use ashlar_env::units::VolumeId;

use super::applied::Position;
use super::compression::Compression;
use super::lineage::Lineage;
use super::map_entry::{Address, Entry};
use super::stripe::StripeSource;
use super::translation::{Target, Targets};
use super::wire::{Reader, Writer};
use crate::format::chunk_list::ChunkList;
use crate::ids::{
    Birth, Epoch, LaneId, LaneKey, SegmentId, SegmentKind, SegmentSecret, SnapshotNumber, TAG_BYTES, Tag,
    TagKey, TagPurpose,
};

/// Size of the header, which contains the checkpoint's length and ends with its tag, in bytes.
pub const HEADER_BYTES: usize = TAG_AT + TAG_BYTES;

const MAGIC: [u8; 8] = *b"ASHLchk\n";
const VERSION: u32 = 100;
const DUPLICATE_AT: usize = 28;
const FLAGS_AT: usize = 29;
const LOCATION_AT: usize = 32;
const MARK_AT: usize = 48;
const TAG_AT: usize = MARK_AT + TAG_BYTES;
/// The bytes that name the lane and the segment, and the mark. Encryption leaves them in the clear at the start of a
/// segment.
pub(crate) const LABEL: std::ops::Range<usize> = LOCATION_AT..TAG_AT;
const OPEN: u32 = u32::MAX;
/// The location code of a segment that is stored in a stripe.
const ENCODED: u8 = 2;
/// The location code of a segment that has replicas, and a checksum of its ciphertext.
const WITH_CHECKSUM: u8 = 3;
const RESTORING: u8 = 1 << 1;
const PART: u8 = 1 << 2;
const LISTS_IN_PARTS: u8 = 1 << 3;
/// The record ends with a [`Lineage`].
const LINEAGE: u8 = 1 << 5;
/// Encoded size of a volume, in bytes.
pub const VOLUME_BYTES: usize = 69;
/// Encoded size of a snapshot excluding its volumes, in bytes.
const SNAPSHOT_BYTES: usize = 9;
/// Encoded size of a volume within a snapshot, in bytes.
pub const SNAPSHOT_VOLUME_BYTES: usize = 53;
/// Encoded size of a segment without its targets, stripe and chunk list, in bytes.
const SEGMENT_BYTES: usize = 23;
/// The highest root level: 2^63 blocks at the smallest fan-out.
const LEVEL_MAX: u8 = 63;

/// The address of a checkpoint record: segment and byte offset.
pub type CheckpointAddress = (SegmentId, u32);

/// A checkpoint record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The lane that wrote the record.
    pub lane: LaneId,
    /// The segment that contains the record.
    pub segment: SegmentId,
    /// The record's byte offset in that segment. A duplicate has the offset of its original. It is not stored:
    /// the record's tag is valid only for this offset.
    pub offset: u32,
    /// True if this record is only a part, which a later checkpoint refers to.
    pub is_part: bool,
    /// True if the volume and snapshot lists are stored in the parts.
    pub lists_in_parts: bool,
    /// True if a duplicate of the record follows it; see `lane::loading::records`.
    pub has_duplicate: bool,
    /// The sequence number, which increases with each checkpoint.
    pub sequence: u64,
    /// The writer's epoch.
    pub epoch: Epoch,
    /// The log position at which replay starts.
    pub position: Position,
    /// The birth assigned to new writes.
    pub birth: Birth,
    /// The number of the next segment.
    pub next_segment: u64,
    /// The number of the next volume.
    pub next_volume: u32,
    /// The compression method for new blocks.
    pub compression: Compression,
    /// True while a restore of all lanes of the group is in progress: see [`crate::lane::multi_lane`].
    pub restoring: bool,
    /// The binary logarithm of the maps' fan-out.
    pub fanout_bits: u8,
    /// The progress of scrubbing.
    pub scrub: ScrubCursor,
    /// The volumes.
    pub volumes: Vec<VolumeRecord>,
    /// The snapshots.
    pub snapshots: Vec<SnapshotRecord>,
    /// Volume versions that await reclamation.
    pub discarded: Vec<DiscardedVersionRecord>,
    /// The entries of the segment table that `table_parts` and `parts` lack, or that have changed.
    pub segments: Vec<SegmentRecord>,
    /// Reference counts of reflinked blocks.
    pub reflinks: Vec<ReflinkRecord>,
    /// The numbers of the thick volumes.
    pub thick: Vec<u32>,
    /// The checkpoints that contain the earlier metadata deltas, oldest first.
    pub earlier_deltas: Vec<CheckpointAddress>,
    /// The addresses of the parts with volumes and snapshots, and then that of the base.
    pub parts: Vec<CheckpointAddress>,
    /// The parts with the older entries of the segment table, in ascending order. They are read on demand.
    pub table_parts: Vec<TablePart>,
    /// Segments that the parts may list but that have since been removed.
    pub removed_segments: Vec<SegmentId>,
    /// The metadata delta: the operations logged since the previous checkpoint.
    pub delta: Vec<u8>,
    /// Branches, base volumes and retained snapshots.
    pub lineage: Lineage,
}

/// A reference to a part of the segment table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TablePart {
    /// The address of its record.
    pub address: CheckpointAddress,
    /// Its highest segment number. It covers all numbers after that of the previous part.
    pub last: SegmentId,
    /// The live granules of its segments.
    pub live: i64,
}

impl TablePart {
    /// Returns the reference to `part`, which has at least one segment, and has been written.
    #[must_use]
    pub fn of(part: &Checkpoint) -> Self {
        let last = part.segments.last().expect("a part of the table is not empty").id;
        Self {
            address: (part.segment, part.offset),
            last,
            live: part.segments.iter().map(|it| it.live).sum(),
        }
    }
}

/// The progress of a lane's scrubbing. Times are in milliseconds since 1970 UTC, and 0 means never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubCursor {
    /// When the current or last pass started.
    pub started_ms: u64,
    /// When the last complete pass ended.
    pub ended_ms: u64,
    /// The lowest segment or stripe number that the current pass has not verified, or 0 between passes.
    pub next: u64,
    /// The lowest numbers of the segments and stripes with an unrepaired corruption, followed by zeros.
    pub corrupt: [u64; 4],
}

/// The root of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Root {
    /// The root's level; leaves are at level 0.
    pub level: u8,
    /// The entry that addresses the root page.
    pub page: Entry,
}

/// A volume in a checkpoint record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeRecord {
    /// The volume's number in the lane.
    pub number: u32,
    /// The volume's UUID.
    pub id: VolumeId,
    /// Size in bytes.
    pub size_bytes: u64,
    /// For a clone, the source snapshot and the source volume in it.
    pub origin: Option<(SnapshotNumber, u32)>,
    /// Mapped blocks.
    pub mapped: i64,
    /// Granules that the mapped blocks occupy.
    pub stored: i64,
    /// Mapped blocks whose data is in the block store of the dedup domain.
    pub deduplicated: i64,
    /// The root of the block map.
    pub root: Root,
}

/// A snapshot in a checkpoint record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotRecord {
    /// The snapshot's number.
    pub number: SnapshotNumber,
    /// True if the snapshot is deleted but not yet reclaimed.
    pub deleted: bool,
    /// The volumes that the snapshot contains.
    pub volumes: Vec<SnapshotVolumeRecord>,
}

/// A volume's state within a snapshot, in a checkpoint record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotVolumeRecord {
    /// The volume's number.
    pub volume: u32,
    /// Size in bytes when the snapshot was taken.
    pub size_bytes: u64,
    /// For a clone, the source snapshot and the source volume in it.
    pub origin: Option<(SnapshotNumber, u32)>,
    /// Mapped blocks.
    pub mapped: i64,
    /// Granules that the mapped blocks occupy.
    pub stored: i64,
    /// Mapped blocks whose data is in the block store of the dedup domain.
    pub deduplicated: i64,
    /// The root of the block map.
    pub root: Root,
}

/// A volume version that awaits reclamation, in a checkpoint record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscardedVersionRecord {
    /// The volume's number.
    pub volume: u32,
    /// Blocks and pages with a birth up to this value belong to other versions.
    pub floor: Birth,
    /// The lane's birth when the version was discarded.
    pub birth: Birth,
    /// The root of the block map.
    pub root: Root,
}

/// A segment table entry in a checkpoint record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentRecord {
    /// The segment's number.
    pub id: SegmentId,
    /// The kind of data that the segment stores.
    pub kind: SegmentKind,
    /// The relocation targets, if the segment no longer has chunks of its own.
    pub targets: Option<Targets>,
    /// The stripe that stores the segment instead of replicas. A relocated segment has none.
    pub stripe: Option<StripeSource>,
    /// The checksum of the stored bytes. Only a sealed segment that is encrypted, and that has replicas, can have one.
    pub checksum: Option<u32>,
    /// The replicas of the segment, or the shards of its stripe. A relocated segment has none, and neither has a log
    /// segment without a length, which its run lists.
    pub chunks: ChunkList,
    /// The length in bytes. Only a log segment that the replay reads can lack it. A map or relocation segment that is
    /// still being written has the length that is durable, and ends there if the lane is recovered from this record.
    pub sealed: Option<u32>,
    /// The birth of the first data written to the segment.
    pub birth: Birth,
    /// Granules that map entries reference.
    pub live: i64,
}

/// A reflinked block in a checkpoint record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReflinkRecord {
    /// The block's address.
    pub address: Address,
    /// The stored size, in granules.
    pub granules: u8,
    /// True if the block that the data was written to still references it.
    pub original: bool,
    /// The number of reflinks.
    pub count: u32,
}

impl SnapshotRecord {
    /// Returns the encoded size, in bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        SNAPSHOT_BYTES + SNAPSHOT_VOLUME_BYTES * self.volumes.len()
    }
}

impl SegmentRecord {
    /// Returns the encoded size, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        SEGMENT_BYTES
            + self.targets.as_ref().map_or(0, |targets| 4 + 13 * targets.len())
            + self.stripe.as_ref().map_or(0, StripeSource::bytes)
            + self.checksum.map_or(0, |_| 4)
            + self.chunks.bytes()
    }
}

impl Checkpoint {
    /// Encodes the record for its offset in the segment with `secret`, without alignment padding.
    #[must_use]
    pub fn encode(&self, secret: SegmentSecret) -> Vec<u8> {
        let mut out = Writer(Vec::with_capacity(256 + self.segments.len() * 40 + self.delta.len()));
        let bit = |is_set, bit| if is_set { bit } else { 0 };
        let flags = bit(self.restoring, RESTORING)
            | bit(self.is_part, PART)
            | bit(!self.lineage.is_empty(), LINEAGE)
            | bit(self.lists_in_parts, LISTS_IN_PARTS);
        out.bytes(&MAGIC).u32(VERSION).u32(0).u64(self.sequence).u32(0);
        out.u8(u8::from(self.has_duplicate)).u8(flags).bytes(&[0; 2]);
        out.u64(self.lane.key.0).bytes(&self.lane.index.to_le_bytes()).u8(0).segment(self.segment);
        out.bytes(&mark(secret)).bytes(&[0; TAG_BYTES]).u64(self.epoch.0);
        let position = &self.position;
        out.segment(position.segment).u32(position.offset).u64(position.sequence).u32(position.previous);
        out.u32(self.birth.0)
            .u64(self.next_segment)
            .u32(self.next_volume)
            .u8(self.compression.code())
            .u8(self.fanout_bits);
        out.u64(self.scrub.started_ms).u64(self.scrub.ended_ms).u64(self.scrub.next);
        self.scrub.corrupt.iter().fold(&mut out, |out, number| out.u64(*number));
        out.u32(self.volumes.len() as u32);
        for volume in &self.volumes {
            let (snapshot, of) = volume.origin.unwrap_or((SnapshotNumber::NONE, 0));
            out.u32(volume.number).bytes(volume.id.0.as_bytes()).u64(volume.size_bytes);
            out.u32(snapshot.0).u32(of).u64(volume.mapped as u64).u64(volume.stored as u64);
            put_root(&mut out, volume.root);
        }
        out.u32(self.snapshots.len() as u32);
        for snapshot in &self.snapshots {
            out.u32(snapshot.number.0).u8(u8::from(snapshot.deleted)).u32(snapshot.volumes.len() as u32);
            for member in &snapshot.volumes {
                let (snapshot, of) = member.origin.unwrap_or((SnapshotNumber::NONE, 0));
                out.u32(member.volume).u64(member.size_bytes).u32(snapshot.0).u32(of);
                out.u64(member.mapped as u64).u64(member.stored as u64);
                put_root(&mut out, member.root);
            }
        }
        out.u32(self.discarded.len() as u32);
        for version in &self.discarded {
            out.u32(version.volume).u32(version.floor.0).u32(version.birth.0);
            put_root(&mut out, version.root);
        }
        out.u32(self.segments.len() as u32);
        for segment in &self.segments {
            out.segment(segment.id).u8(segment.kind as u8);
            if let Some(targets) = &segment.targets {
                targets.iter().fold(out.u8(1).u32(targets.len() as u32), |out, it| {
                    out.segment(it.segment).u32(it.granules).u32(it.end)
                });
            } else if let Some(source) = &segment.stripe {
                source.encode(out.u8(ENCODED));
            } else if let Some(checksum) = segment.checksum {
                out.u8(WITH_CHECKSUM).u32(checksum);
            } else {
                out.u8(0);
            }
            out.u32(segment.sealed.unwrap_or(OPEN));
            out.u32(segment.birth.0).u64(segment.live as u64);
            segment.chunks.encode(&mut out);
        }
        out.u32(self.reflinks.len() as u32);
        for block in &self.reflinks {
            out.segment(block.address.segment).u32(block.address.position).u8(block.granules);
            out.u8(u8::from(block.original)).u32(block.count);
        }
        out.u32(self.thick.len() as u32);
        for volume in &self.thick {
            out.u32(*volume);
        }
        for addresses in [&self.earlier_deltas, &self.parts] {
            out.u32(addresses.len() as u32);
            addresses.iter().fold(&mut out, |out, (segment, byte)| out.segment(*segment).u32(*byte));
        }
        out.u32(self.table_parts.len() as u32);
        for TablePart { address: (segment, byte), last, live } in &self.table_parts {
            out.segment(*segment).u32(*byte).segment(*last).u64(*live as u64);
        }
        self.removed_segments
            .iter()
            .fold(out.u32(self.removed_segments.len() as u32), |out, removed_segments| {
                out.segment(*removed_segments)
            });
        out.u32(self.delta.len() as u32).bytes(&self.delta);
        if self.deduplicated_counts().all(|count| count == 0) {
            out.u32(0);
        } else {
            out.u32(self.deduplicated_counts().count() as u32);
            self.deduplicated_counts().fold(&mut out, |out, count| out.u64(count as u64));
        }
        if flags & LINEAGE != 0 {
            self.lineage.encode(&mut out);
        }
        let mut bytes = out.0;
        let len = bytes.len() as u32;
        bytes[12..16].copy_from_slice(&len.to_le_bytes());
        let tag = tag(&bytes, secret.at(self.offset));
        bytes[TAG_AT..HEADER_BYTES].copy_from_slice(&tag);
        bytes
    }

    /// Returns the number of deduplicated blocks of each volume, and then of each volume in each snapshot.
    pub fn deduplicated_counts(&self) -> impl Iterator<Item = i64> {
        let members = self.snapshots.iter().flat_map(|snapshot| &snapshot.volumes);
        self.volumes.iter().map(|volume| volume.deduplicated).chain(members.map(|member| member.deduplicated))
    }

    /// Reads the list of [`Self::deduplicated_counts`], which is empty if all are 0.
    fn read_deduplicated_counts(&mut self, fields: &mut Reader<'_>) -> Option<()> {
        let len = fields.count(8).filter(|len| *len == 0 || *len == self.deduplicated_counts().count())?;
        let volumes = self.volumes.iter_mut().map(|volume| &mut volume.deduplicated);
        let members = self.snapshots.iter_mut().flat_map(|snapshot| &mut snapshot.volumes);
        for count in volumes.chain(members.map(|member| &mut member.deduplicated)).take(len) {
            *count = fields.u64()? as i64;
        }
        Some(())
    }

    /// Returns the record length in bytes from the first [`HEADER_BYTES`] of `bytes`, or `None` if they are
    /// not a checkpoint header. A host may have written them, unless they are [marked](Self::is_marked).
    #[must_use]
    pub fn length(bytes: &[u8]) -> Option<usize> {
        let mut fields = Reader(bytes.get(..HEADER_BYTES)?);
        let is_valid = fields.array()? == MAGIC && fields.u32()? != 0;
        let len = fields.u32()? as usize;
        (is_valid && len >= HEADER_BYTES).then_some(len)
    }

    /// Returns true if `bytes` starts with a sector that the engine has written as the start of a checkpoint in the
    /// segment with `secret`. The checkpoint may be torn or corrupt.
    #[must_use]
    pub fn is_marked(bytes: &[u8], secret: SegmentSecret) -> bool {
        bytes.get(MARK_AT..TAG_AT).is_some_and(|found| found == mark(secret))
    }

    /// Returns true if `bytes` starts with neither the magic number nor a plausible version and length.
    pub(crate) fn is_garbled(bytes: &[u8]) -> bool {
        let mut fields = Reader(bytes);
        fields.array() != Some(MAGIC) && (fields.u32() > Some(0xFF) || fields.u32() > Some(16 << 20))
    }

    /// Returns true if `bytes` starts with an intact checkpoint of a version that this release does not read.
    #[must_use]
    pub fn has_other_version(bytes: &[u8], key: TagKey) -> bool {
        verified(bytes, key).is_some_and(|(version, _)| version != VERSION)
    }

    /// Returns the sequence number in a record's header, without verifying the tag.
    #[must_use]
    pub fn sequence(bytes: &[u8]) -> Option<u64> {
        Reader(bytes.get(16..)?).u64()
    }

    /// Returns the lane and segment named in a record, without verifying the tag.
    #[must_use]
    pub fn location(bytes: &[u8]) -> Option<(LaneId, SegmentId)> {
        let mut fields = Reader(bytes.get(LOCATION_AT..HEADER_BYTES)?);
        let lane = LaneId { key: LaneKey(fields.u64()?), index: u16::from_le_bytes(fields.array()?) };
        fields.u8().filter(|reserved| *reserved == 0)?;
        Some((lane, fields.segment()?))
    }

    /// Decodes the record at the start of `bytes`. `key` is that of the place where it was read or, for a duplicate,
    /// that of the original. Returns `None` if it is absent, corrupt, of another version or from another place.
    #[must_use]
    pub fn decode(bytes: &[u8], key: TagKey) -> Option<Self> {
        let (_, bytes) = verified(bytes, key).filter(|(version, _)| *version == VERSION)?;
        let mut fields = Reader(&bytes[HEADER_BYTES..]);
        let mut record =
            Self::fields(&mut fields, Self::location(bytes)?, key.offset(), Self::sequence(bytes)?)?;
        record.has_duplicate = bytes[DUPLICATE_AT] == 1;
        record.restoring = bytes[FLAGS_AT] & RESTORING != 0;
        record.is_part = bytes[FLAGS_AT] & PART != 0;
        record.lists_in_parts = bytes[FLAGS_AT] & LISTS_IN_PARTS != 0;
        let len = fields.count(1)?;
        let (delta, rest) = fields.0.split_at(len);
        (record.delta, fields.0) = (delta.into(), rest);
        record.read_deduplicated_counts(&mut fields)?;
        if bytes[FLAGS_AT] & LINEAGE != 0 {
            record.lineage = Lineage::decode(&mut fields)?;
        }
        fields.is_empty().then_some(record)
    }

    fn fields(
        fields: &mut Reader<'_>,
        (lane, segment_id): (LaneId, SegmentId),
        offset: u32,
        sequence: u64,
    ) -> Option<Self> {
        Some(Self {
            lane,
            segment: segment_id,
            offset,
            is_part: false,
            lists_in_parts: false,
            has_duplicate: false,
            sequence,
            epoch: Epoch(fields.u64()?),
            position: Position {
                segment: fields.segment()?,
                offset: fields.u32()?,
                sequence: fields.u64()?,
                previous: fields.u32()?,
            },
            birth: Birth(fields.u32()?),
            next_segment: fields.u64()?,
            next_volume: fields.u32()?,
            compression: Compression::from_code(fields.u8()?)?,
            restoring: false,
            fanout_bits: fields.u8()?,
            scrub: ScrubCursor {
                started_ms: fields.u64()?,
                ended_ms: fields.u64()?,
                next: fields.u64()?,
                corrupt: [fields.u64()?, fields.u64()?, fields.u64()?, fields.u64()?],
            },
            volumes: list(fields, VOLUME_BYTES, volume)?,
            snapshots: list(fields, SNAPSHOT_BYTES, snapshot)?,
            discarded: list(fields, 29, discarded)?,
            segments: list(fields, SEGMENT_BYTES, segment)?,
            reflinks: list(fields, 15, reflinks)?,
            thick: list(fields, 4, |fields| fields.u32())?,
            earlier_deltas: list(fields, 9, segment_offset)?,
            parts: list(fields, 9, segment_offset)?,
            table_parts: list(fields, 22, table_part)?,
            removed_segments: list(fields, 5, |fields| fields.segment())?,
            delta: Vec::new(),
            lineage: Lineage::default(),
        })
    }
}

/// Returns the bytes that begin every checkpoint of the segment with `secret`, and that no host can predict.
fn mark(secret: SegmentSecret) -> Tag {
    secret.at(0).tag(TagPurpose::CheckpointMark, &[])
}

fn tag(record: &[u8], key: TagKey) -> Tag {
    key.tag_of_parts(TagPurpose::Checkpoint, &[&record[..TAG_AT], &record[HEADER_BYTES..]])
}

/// Verifies the tag of the record at the start of `bytes`, and returns its version and exact bytes.
fn verified(bytes: &[u8], key: TagKey) -> Option<(u32, &[u8])> {
    let bytes = bytes.get(..Checkpoint::length(bytes)?)?;
    let version = u32::from_le_bytes(bytes[8..12].try_into().ok()?);
    (bytes[TAG_AT..HEADER_BYTES] == tag(bytes, key)).then_some((version, bytes))
}

fn list<T>(
    fields: &mut Reader<'_>,
    each: usize,
    read: impl Fn(&mut Reader<'_>) -> Option<T>,
) -> Option<Vec<T>> {
    let count = fields.count(each)?;
    (0..count).map(|_| read(fields)).collect()
}

fn segment_offset(fields: &mut Reader<'_>) -> Option<(SegmentId, u32)> {
    Some((fields.segment()?, fields.u32()?))
}

fn table_part(fields: &mut Reader<'_>) -> Option<TablePart> {
    Some(TablePart { address: segment_offset(fields)?, last: fields.segment()?, live: fields.u64()? as i64 })
}

fn put_root(out: &mut Writer, root: Root) {
    out.u8(root.level).bytes(&root.page.encode());
}

fn root(fields: &mut Reader<'_>) -> Option<Root> {
    let level = fields.u8().filter(|level| *level <= LEVEL_MAX)?;
    Some(Root { level, page: Entry::decode(&fields.array()?)? })
}

fn volume(fields: &mut Reader<'_>) -> Option<VolumeRecord> {
    let number = fields.u32()?;
    let id = VolumeId(uuid::Uuid::from_bytes(fields.array()?));
    let size_bytes = fields.u64()?;
    let origin = Some((SnapshotNumber(fields.u32()?), fields.u32()?)).filter(|(_, of)| *of != 0);
    let mapped = fields.u64()? as i64;
    let stored = fields.u64()? as i64;
    Some(VolumeRecord {
        number,
        id,
        size_bytes,
        origin,
        mapped,
        stored,
        deduplicated: 0,
        root: root(fields)?,
    })
}

fn snapshot(fields: &mut Reader<'_>) -> Option<SnapshotRecord> {
    let number = SnapshotNumber(fields.u32()?);
    let deleted = fields.u8()? != 0;
    let volumes = list(fields, SNAPSHOT_VOLUME_BYTES, member)?;
    Some(SnapshotRecord { number, deleted, volumes })
}

fn member(fields: &mut Reader<'_>) -> Option<SnapshotVolumeRecord> {
    let volume = fields.u32()?;
    let size_bytes = fields.u64()?;
    let origin = Some((SnapshotNumber(fields.u32()?), fields.u32()?)).filter(|(_, of)| *of != 0);
    let mapped = fields.u64()? as i64;
    let stored = fields.u64()? as i64;
    Some(SnapshotVolumeRecord {
        volume,
        size_bytes,
        origin,
        mapped,
        stored,
        deduplicated: 0,
        root: root(fields)?,
    })
}

fn discarded(fields: &mut Reader<'_>) -> Option<DiscardedVersionRecord> {
    let volume = fields.u32()?;
    let floor = Birth(fields.u32()?);
    let birth = Birth(fields.u32()?);
    Some(DiscardedVersionRecord { volume, floor, birth, root: root(fields)? })
}

fn segment(fields: &mut Reader<'_>) -> Option<SegmentRecord> {
    let id = fields.segment()?;
    let kind = SegmentKind::from_code(fields.u8()?).filter(|kind| *kind != SegmentKind::Shard)?;

    let mut stripe = None;
    let mut checksum = None;
    let targets = match fields.u8()? {
        0 => None,
        ENCODED => {
            stripe = Some(StripeSource::decode(fields)?);
            None
        }
        WITH_CHECKSUM => {
            checksum = Some(fields.u32()?);
            None
        }
        _ => Some((0..fields.count(13)?).map(|_| target(fields)).collect::<Option<_>>()?),
    };
    let sealed = Some(fields.u32()?).filter(|len| *len != OPEN);
    Some(SegmentRecord {
        id,
        kind,
        targets,
        stripe,
        checksum,
        sealed,
        birth: fields.birth()?,
        live: fields.u64()? as i64,
        chunks: ChunkList::decode(fields)?,
    })
}

fn target(fields: &mut Reader<'_>) -> Option<Target> {
    Some(Target { segment: fields.segment()?, granules: fields.u32()?, end: fields.u32()? })
}

fn reflinks(fields: &mut Reader<'_>) -> Option<ReflinkRecord> {
    let address = Address { segment: fields.segment()?, position: fields.u32()? };
    let granules = fields.u8()?;
    let original = fields.u8()? != 0;
    Some(ReflinkRecord { address, granules, original, count: fields.u32()? })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use proptest::prelude::*;

    pub const SECRET: SegmentSecret = SegmentSecret([7; TAG_BYTES]);
    const KEY: TagKey = SECRET.at(8192);

    pub fn sample() -> Checkpoint {
        let page = Entry::new(Address { segment: SegmentId(3), position: 8 }, 64, 77, Birth(2));
        let root = Root { level: 1, page };
        let id = VolumeId(uuid::Uuid::from_u128(5));
        let member = SnapshotVolumeRecord {
            volume: 1,
            size_bytes: 1 << 30,
            origin: Some((SnapshotNumber(1), 2)),
            mapped: 4,
            stored: 256,
            deduplicated: 0,
            root,
        };
        Checkpoint {
            lane: LaneId { key: LaneKey(9), index: 0 },
            segment: SegmentId(6),
            offset: 8192,
            is_part: true,
            lists_in_parts: false,
            has_duplicate: true,
            sequence: 4,
            epoch: Epoch(2),
            position: Position { segment: SegmentId(7), offset: 4096, sequence: 99, previous: 1 },
            birth: Birth(3),
            next_segment: 8,
            next_volume: 3,
            compression: Compression::Zstd,
            restoring: true,
            fanout_bits: 9,
            scrub: ScrubCursor { started_ms: 2000, ended_ms: 1000, next: 5, corrupt: [3, 4, 0, 0] },
            volumes: vec![
                VolumeRecord {
                    number: 1,
                    id,
                    size_bytes: 1 << 30,
                    origin: None,
                    mapped: 5,
                    stored: 320,
                    deduplicated: 0,
                    root,
                },
                VolumeRecord {
                    number: 2,
                    id,
                    size_bytes: 1 << 20,
                    origin: Some((SnapshotNumber(1), 1)),
                    mapped: 0,
                    stored: 0,
                    deduplicated: 0,
                    root: Root { level: 0, page: Entry::EMPTY },
                },
            ],
            snapshots: vec![SnapshotRecord {
                number: SnapshotNumber(1),
                deleted: true,
                volumes: vec![member],
            }],
            discarded: vec![DiscardedVersionRecord { volume: 4, floor: Birth(1), birth: Birth(2), root }],
            segments: vec![
                SegmentRecord {
                    id: SegmentId(1),
                    kind: SegmentKind::Log,
                    targets: Some(
                        [5, 6].map(|it| Target { segment: SegmentId(it), granules: 32, end: 40 }).into(),
                    ),
                    stripe: None,
                    checksum: None,
                    chunks: ChunkList::default(),
                    sealed: Some(65536),
                    birth: Birth(1),
                    live: 40,
                },
                SegmentRecord {
                    id: SegmentId(7),
                    kind: SegmentKind::Log,
                    targets: None,
                    stripe: None,
                    checksum: None,
                    chunks: ChunkList::originals(5),
                    sealed: None,
                    birth: Birth(1),
                    live: 0,
                },
            ],
            reflinks: vec![ReflinkRecord {
                address: Address { segment: SegmentId(1), position: 77 },
                granules: 64,
                original: false,
                count: 3,
            }],
            thick: vec![2],
            earlier_deltas: vec![(SegmentId(5), 512)],
            parts: vec![(SegmentId(4), 0), (SegmentId(5), 0)],
            table_parts: vec![TablePart { address: (SegmentId(6), 4096), last: SegmentId(2), live: 640 }],
            removed_segments: vec![SegmentId(2)],
            delta: vec![2, 1, 0, 0, 0, 0, 2, 0, 0],
            lineage: Lineage::default(),
        }
    }

    #[test]
    fn encoding_round_trips_and_detects_every_changed_byte() {
        let apart = Checkpoint { lists_in_parts: true, ..sample() };
        assert_eq!(Checkpoint::decode(&apart.encode(SECRET), KEY), Some(apart));
        for lists_in_parts in [false, true] {
            let mut record = Checkpoint { lists_in_parts, ..sample() };
            (record.volumes[1].deduplicated, record.snapshots[0].volumes[0].deduplicated) = (2, 3);
            assert_eq!(Checkpoint::decode(&record.encode(SECRET), KEY), Some(record));
        }
        let record = sample();
        let mut bytes = record.encode(SECRET);
        assert_eq!(Checkpoint::decode(&bytes, KEY), Some(record.clone()));
        for at in 0..bytes.len() {
            bytes[at] ^= 1;
            assert_eq!(Checkpoint::decode(&bytes, KEY), None, "byte {at}");
            bytes[at] ^= 1;
        }
        bytes.extend_from_slice(&[0; 99]);
        assert_eq!(Checkpoint::decode(&bytes, KEY), Some(record));
    }

    #[test]
    fn a_checkpoint_belongs_at_one_offset_of_one_segment() {
        let (bytes, other) = (sample().encode(SECRET), SegmentSecret([8; TAG_BYTES]));
        let keys = [SECRET.at(4096), KEY, other.at(8192)];
        assert_eq!(keys.map(|key| Checkpoint::decode(&bytes, key).is_some()), [false, true, false]);
        assert_eq!([SECRET, other].map(|secret| Checkpoint::is_marked(&bytes, secret)), [true, false]);
    }

    #[test]
    fn a_lineage_round_trips() {
        let lineage = Lineage {
            bases: [2].into(),
            parents: [(2, VolumeId(uuid::Uuid::max()))].into(),
            branch_points: [(SnapshotNumber(1), Birth(3))].into(),
            restore_target: Some(SnapshotNumber(2)),
            restored_volume: Some(1),
            retained: [SnapshotNumber(1)].into(),
        };
        for lists_in_parts in [false, true] {
            let record = Checkpoint { lists_in_parts, lineage: lineage.clone(), ..sample() };
            assert_eq!(Checkpoint::decode(&record.encode(SECRET), KEY), Some(record));
        }
    }

    #[test]
    fn an_encoded_segment_round_trips() {
        let code = ashlar_erasure::Code::new(2, 1).unwrap();
        let stripe = crate::format::stripe::StripeRecord {
            number: SegmentId(9),
            code,
            length: 8192,
            checksums: vec![1, 2, 3],
        };
        let source = StripeSource { stripe: stripe.into(), index: 1, secret: SECRET, stores: vec![0, 63, 5] };
        let mut record = sample();
        record.segments[1].stripe = Some(source.clone());
        assert_eq!(Checkpoint::decode(&record.encode(SECRET), KEY), Some(record.clone()));
        record.segments[1].stripe = Some(StripeSource { index: 2, ..source });
        assert_eq!(Checkpoint::decode(&record.encode(SECRET), KEY), None, "a parity shard stores no segment");
    }

    #[test]
    fn any_number_of_relocation_targets_round_trips() {
        for count in [0_u32, 1, 254, 255, 256, 70_000] {
            let mut record = sample();
            record.segments[0].targets = Some(
                (0..count)
                    .map(|it| Target { segment: SegmentId(it.into()), granules: it, end: !it })
                    .collect(),
            );
            assert_eq!(Checkpoint::decode(&record.encode(SECRET), KEY), Some(record), "{count}");
        }
    }

    #[test]
    fn reported_sizes_match_the_encoding() {
        let (record, mut less) = (sample(), sample());
        (less.volumes, less.snapshots, less.segments) = (Vec::new(), Vec::new(), Vec::new());
        let snapshots: usize = record.snapshots.iter().map(SnapshotRecord::bytes).sum();
        let segments: usize = record.segments.iter().map(SegmentRecord::bytes).sum();
        let bytes = record.volumes.len() * VOLUME_BYTES + snapshots + segments;
        assert_eq!(record.encode(SECRET).len() - less.encode(SECRET).len(), bytes);
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _ = Checkpoint::decode(&bytes, KEY);
            let _ = Checkpoint::fields(&mut Reader(&bytes), (sample().lane, SegmentId(1)), 0, 1);
            let _ = Lineage::decode(&mut Reader(&bytes));
        }
    }
}
