//! Ballast: the metadata of terabytes without their data, added to the sparse devices of a stopped cluster.
//!
//! The segments look like those of a lane that has been compacted once: 2 relocation targets hold what was live in 3
//! sources. They have slot headers, relocation indexes and entries in the last checkpoint, and take 12 KiB per chunk.
//! No map refers to them, and their contents are invalid, so the group must not be scrubbed, checked or rebuilt.
//!
//! The control state names the checkpoint by its address and its sequence number, so the last checkpoint is overwritten
//! in place. It must have been committed: the cluster must have been idle, and had a quorum, when it was killed.

use ashlar_engine::format::chunk_list::ChunkList;
use ashlar_engine::ids::{
    BLOCK_BYTES, BLOCK_GRANULES, ChunkId, CreationNumber, SegmentId, SegmentKind, SegmentSecret,
};
use std::fs::File;
use std::io::{Error, Result};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ashlar_engine::chunks::Seal;
use ashlar_engine::format::checkpoint::{Checkpoint, SegmentRecord, TablePart};
use ashlar_engine::format::relocation_index;
use ashlar_engine::format::store::{Content, HEADER_BYTES, Label, PAGE_BYTES, SlotHeader, Superblock};
use ashlar_engine::format::stripe::{StripeRecord, StripeSource};
use ashlar_engine::format::translation::{Run, Runs, Target, granules as granules_of};
use ashlar_engine::lane::LaneConfig;
use ashlar_engine::stripe::Code;

const PAGE: usize = PAGE_BYTES as usize;

/// The number of slots that are searched for the lane. A store allocates the lowest ones first.
const SEARCHED_SLOTS: u32 = 8192;

/// The distance from the lane's next segment number to the ballast, which exceeds any reserved range.
const NUMBER_GAP: u64 = 1 << 20;

/// The secret of all added segments, to which no host ever writes.
const SECRET: SegmentSecret = SegmentSecret([1; 16]);

/// What to add, and where.
#[derive(Debug, Clone, clap::Args)]
pub struct Plan {
    /// Size of one copy of the segments, in GiB.
    #[arg(long)]
    pub gib: u32,
    /// The device files of all nodes. They must store exactly one lane, which is not encrypted. If it has stripes, the
    /// segments get the same erasure code.
    #[arg(required = true)]
    pub devices: Vec<PathBuf>,
}

/// A device, and the chunks that it had.
struct Device {
    file: File,
    superblock: Superblock,
    chunks: Vec<(u32, Label)>,
    /// The slots from here on hold ballast.
    end: u32,
}

impl Device {
    fn open(path: &Path) -> Result<Self> {
        let file = File::options().read(true).write(true).open(path)?;
        let superblock = Superblock::decode(&read(&file, 0)?).map_err(Error::other)?;
        let (geometry, mut chunks) = (superblock.geometry, Vec::new());
        for slot in 0..geometry.slots.min(SEARCHED_SLOTS) {
            let header = SlotHeader::decode(&read(&file, geometry.slot_start(slot))?);
            if let Ok(SlotHeader { content: Content::Open(label) | Content::Sealed(label, _), .. }) = header {
                chunks.push((slot, label));
            }
        }
        Ok(Self { file, superblock, chunks, end: geometry.slots })
    }

    /// Returns the label of the newest chunk of `kind`.
    fn newest(&self, kind: SegmentKind) -> Option<Label> {
        self.chunks.iter().map(|(_, it)| *it).filter(|it| it.id.kind == kind).max_by_key(|it| it.id.segment)
    }

    /// Returns the device's checkpoints other than parts, each with its offset on the device and the secret of its
    /// segment.
    fn checkpoints(&self) -> Result<Vec<((u64, SegmentSecret), Checkpoint)>> {
        let (geometry, mut found) = (self.superblock.geometry, Vec::new());
        for (slot, label) in self.chunks.iter().filter(|(_, it)| it.id.kind == SegmentKind::Checkpoint) {
            let (mut bytes, mut at) = (vec![0; geometry.chunk_bytes() as usize], 0);
            self.file.read_exact_at(&mut bytes, geometry.data_start(*slot))?;
            while let Some(record) = Checkpoint::decode(&bytes[at..], label.secret.at(at as u32)) {
                let start = geometry.data_start(*slot) + at as u64;
                at += record.encode(label.secret).len().next_multiple_of(PAGE)
                    * (1 + usize::from(record.has_duplicate));
                found.extend((!record.is_part).then_some(((start, label.secret), record)));
            }
        }
        Ok(found)
    }

    /// Adds a chunk that is sealed at `length` bytes, and ends with `tail`.
    fn add(&mut self, label: Label, length: u32, tail: &[u8]) -> Result<()> {
        let used = self.chunks.last().map_or(0, |(slot, _)| slot + 1);
        self.end =
            self.end.checked_sub(1).filter(|end| *end >= used).ok_or(Error::other("a device is full"))?;
        let (Superblock { device, geometry, .. }, slot) = (self.superblock, self.end);
        let content = Content::Sealed(label, Seal { length });
        let mut page = [0; PAGE];
        page[..HEADER_BYTES].copy_from_slice(&SlotHeader { device, slot, sequence: 1, content }.encode());
        self.file.write_all_at([page; 2].as_flattened(), geometry.slot_start(slot))?;
        self.file.write_all_at(tail, geometry.data_start(slot) + u64::from(length) - tail.len() as u64)
    }

    /// Adds a replica of `segment`, if the device has one of the lane's checkpoints.
    fn add_replica(&mut self, segment: SegmentId, kind: SegmentKind, length: u32, tail: &[u8]) -> Result<()> {
        let Some(Label { id, epoch, .. }) = self.newest(SegmentKind::Checkpoint) else { return Ok(()) };
        self.add(
            Label {
                id: ChunkId { segment, kind, store_number: id.store_number, ..id },
                epoch,
                secret: SECRET,
            },
            length,
            tail,
        )
    }
}

fn read<const N: usize>(file: &File, offset: u64) -> Result<[u8; N]> {
    let mut bytes = [0; N];
    file.read_exact_at(&mut bytes, offset).map(|()| bytes)
}

fn padded(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.resize(bytes.len().next_multiple_of(PAGE), 0);
    bytes
}

/// Returns the translations of the 2 sources of an even and of an odd target, for segments of `blocks`. Two thirds of
/// the blocks were live, at irregular intervals.
fn translations(blocks: u32) -> [[Runs; 2]; 2] {
    let granules = u32::from(BLOCK_GRANULES);
    [[0..blocks, 0..blocks / 2], [blocks / 2..blocks, 0..blocks]].map(|sources| {
        let mut to = 0;
        sources.map(|range| {
            let live = range.filter(|block| block % 3 != ((block / 3).wrapping_mul(0x9e37_79b9) >> 16) % 3);
            let run = |block| {
                to += granules;
                Run { from: block * granules, granules, target: SegmentId(0), to }
            };
            Runs::new(live.map(run).collect())
        })
    })
}

/// Adds the ballast of `plan`.
///
/// # Errors
/// If a device is unreadable or full, or the devices do not have exactly one lane.
pub fn add(plan: &Plan) -> Result<()> {
    let mut devices = plan.devices.iter().map(|path| Device::open(path)).collect::<Result<Vec<_>>>()?;
    let checkpoints = devices.iter().map(Device::checkpoints).collect::<Result<Vec<_>>>()?;
    let last = checkpoints.iter().flatten().map(|(_, it)| it).max_by_key(|it| it.sequence);
    let mut record = last.ok_or(Error::other("the devices have no checkpoint"))?.clone();
    if checkpoints.iter().flatten().any(|(_, it)| it.lane != record.lane) {
        return Err(Error::other("the devices have more than one lane"));
    }
    let earlier = checkpoints.iter().flatten().flat_map(|(_, it)| &it.segments);
    let code = earlier.filter_map(|it| it.stripe.as_ref()).map(|it| it.stripe.code).next_back();
    // Only the newest chunk of each kind matters from here on, and the highest slot.
    for device in &mut devices {
        let kept = [SegmentKind::Checkpoint, SegmentKind::Shard].map(|kind| device.newest(kind));
        let last = device.chunks.last().copied();
        device.chunks.retain(|chunk| kept.contains(&Some(chunk.1)) || Some(*chunk) == last);
    }

    let first = record.next_segment + NUMBER_GAP;
    let (table, end) = add_segments(&mut devices, &record, first, plan.gib, code)?;
    record.next_segment = end;
    add_parts(&mut devices, &mut record, &table)?;
    for (device, checkpoints) in devices.iter().zip(checkpoints) {
        for ((offset, secret), _) in checkpoints.iter().filter(|(_, it)| it.sequence == record.sequence) {
            let bytes = padded(record.encode(*secret)).repeat(1 + usize::from(record.has_duplicate));
            device.file.write_all_at(&bytes, *offset)?;
        }
        device.file.sync_all()?;
    }
    Ok(())
}

/// Writes the chunks of `gib` of segments, numbered from `first`. Returns their table, and the next free number.
fn add_segments(
    devices: &mut [Device],
    record: &Checkpoint,
    first: u64,
    gib: u32,
    code: Option<Code>,
) -> Result<(Vec<SegmentRecord>, u64)> {
    let geometry = devices[0].superblock.geometry;
    let (length, width) = (geometry.chunk_bytes(), code.map_or(1, Code::data) as u64);
    // The batch descriptors take the rest.
    let blocks = length / (BLOCK_BYTES as u32 + 72) / 6 * 6;
    let count = ((u64::from(gib) << 30) / u64::from(geometry.slot_bytes)).next_multiple_of(2 * width);
    let (first_target, first_stripe) = (first + count / 2 * 3, first + count / 2 * 5);
    // Each device gets the chunks of the store numbers that it has already.
    let indexes = |kind| {
        devices.iter().filter_map(|it| it.newest(kind)).fold(0, |mask, it| mask | 1 << it.id.store_number)
    };
    let listed = indexes(if code.is_some() { SegmentKind::Shard } else { SegmentKind::Checkpoint });
    let entry = |id, targets: Option<_>, stripe, live| SegmentRecord {
        chunks: ChunkList::originals(if targets.is_none() { listed } else { 0 }),
        id: SegmentId(id),
        kind: SegmentKind::Relocated,
        targets,
        stripe,
        checksum: None,
        sealed: Some(length),
        birth: record.birth,
        live,
    };
    let live = blocks / 3 * 2 * u32::from(BLOCK_GRANULES);
    let source = |nth: u64| {
        let target = |offset, granules| Target {
            segment: SegmentId(first_target + nth / 3 * 2 + offset),
            granules,
            end: granules_of(length as usize),
        };
        let targets = match nth % 3 {
            1 => [target(0, live / 2), target(1, live / 2)].into(),
            other => [target(other / 2, live)].into_iter().collect(),
        };
        entry(first + nth, Some(targets), None, live.into())
    };
    let (mut table, runs): (Vec<_>, _) = ((0..count / 2 * 3).map(source).collect(), translations(blocks));
    for nth in 0..count {
        let (target, source) = (SegmentId(first_target + nth), first + nth / 2 * 3 + nth % 2);
        let sources: Vec<_> = (source..).map(SegmentId).zip(runs[nth as usize % 2].clone()).collect();
        let index_at = |offset| {
            let index = relocation_index::encode(&sources, SECRET.at(offset), length as usize, PAGE);
            index.expect("an index is smaller than its segment")
        };
        // The index ends the segment, so its offset follows from its length.
        let index = index_at(length - index_at(0).len() as u32);
        let stripe = code.map(|code| {
            let (number, checksums) = (SegmentId(first_stripe + nth / width), vec![0; code.shards()]);
            StripeSource {
                stripe: Arc::new(StripeRecord { number, code, length, checksums }),
                index: (nth % width) as u8,
                stores: (0..code.shards() as u8).collect(),
                secret: SECRET,
            }
        });
        for device in &mut *devices {
            match (&stripe, device.newest(SegmentKind::Shard)) {
                (None, _) => device.add_replica(target, SegmentKind::Relocated, length, &index)?,
                (Some(source), Some(Label { id, epoch, .. })) => {
                    let id = ChunkId::shard(
                        id.lane,
                        source.stripe.number,
                        id.store_number,
                        id.store_number,
                        CreationNumber::ORIGINAL,
                    );
                    if id.store_number == source.index {
                        device.add(Label { id, epoch, secret: SegmentSecret::NONE }, length, &index)?;
                    } else if source.index == 0 && u64::from(id.store_number) >= width {
                        device.add(Label { id, epoch, secret: SegmentSecret::NONE }, length, &[])?;
                    }
                }
                (Some(_), None) => {}
            }
        }
        table.push(entry(target.0, None, stripe, 0));
    }
    Ok((table, first_stripe + count))
}

/// Writes `table` in new checkpoint segments, as the last table parts of `record`.
fn add_parts(devices: &mut [Device], record: &mut Checkpoint, table: &[SegmentRecord]) -> Result<()> {
    let entry_bytes = table.iter().map(SegmentRecord::bytes).max().unwrap_or(1);
    let part_bytes = LaneConfig::default().table_bytes_max;
    let per_segment = devices[0].superblock.geometry.chunk_bytes() as usize / (part_bytes + PAGE);
    let parts: Vec<_> = table.chunks(part_bytes / entry_bytes).collect();
    for parts in parts.chunks(per_segment.max(1)) {
        let (segment, mut bytes) = (SegmentId(record.next_segment), Vec::new());
        record.next_segment += 1;
        for entries in parts {
            let (offset, sequence) = (bytes.len() as u32, record.table_parts.len() as u64 + 1);
            let part = Checkpoint {
                segment,
                offset,
                sequence,
                has_duplicate: false,
                ..record.part(entries.to_vec())
            };
            bytes.append(&mut padded(part.encode(SECRET)));
            record.table_parts.push(TablePart::of(&part));
        }
        // A recovery reads beyond the last record.
        bytes.resize(devices[0].superblock.geometry.chunk_bytes() as usize, 0);
        for device in &mut *devices {
            device.add_replica(segment, SegmentKind::Checkpoint, bytes.len() as u32, &bytes)?;
        }
    }
    Ok(())
}
