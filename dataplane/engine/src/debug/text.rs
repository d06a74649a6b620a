//! Formats on-disk structures as text, one field per line.
//!
//! The text has no checksum of a block or page, because it is copied into reports, and XXH3 is not designed to hide its seed.

use std::fmt::Write as _;

use super::dump::DumpError;
use crate::format::batch::{Item, ItemKind};
use crate::format::checkpoint::{Checkpoint, Root, SegmentRecord};
use crate::format::control::Control;
use crate::format::delta::{self, DeltaEvent};
use crate::format::lane_record::{LaneRecord, RunEnd};
use crate::format::lineage::Lineage;
use crate::format::record::{BlockChecksum, Extent, Record, verify_payload};
use crate::format::scan::{batch_at, checkpoint_at, record_at};
use crate::format::store::{Content, DecodeError, Label, Superblock};
use crate::format::stripe::StripeSource;
use crate::format::{map_page, relocation_index};
use crate::ids::{ChecksumSeed, CreationNumber, GRANULE_BYTES, SegmentKind, SnapshotNumber};
use crate::map::Entry;

pub(super) fn line(out: &mut String, depth: usize, text: impl std::fmt::Display) {
    writeln!(out, "{:width$}{text}", "", width = depth * 2).expect("writing to a string cannot fail");
}

pub(super) fn field(out: &mut String, name: &str, value: impl std::fmt::Display) {
    line(out, 1, format!("{name:<24} {value}"));
}

pub(super) fn put_superblock(out: &mut String, name: &str, at: u64, found: &Result<Superblock, DecodeError>) {
    line(out, 0, format!("superblock {name}, at byte {at}"));
    let decoded = match found {
        Ok(decoded) => decoded,
        Err(error) => return field(out, "corrupt", error),
    };
    let geometry = &decoded.geometry;
    field(out, "device", decoded.device);
    field(out, "cluster", decoded.cluster);
    field(out, "compatible features", format!("{:#x}", decoded.compatible));
    field(out, "size in bytes", geometry.size_bytes);
    field(out, "slot size in bytes", geometry.slot_bytes);
    field(out, "slots", geometry.slots);
    field(out, "alignment in bytes", geometry.align_bytes);
    field(out, "fence pages", geometry.fence_pages);
    field(out, "fences at byte", geometry.fence_start);
    field(out, "slots at byte", geometry.slots_start);
}

fn kind(kind: SegmentKind) -> &'static str {
    match kind {
        SegmentKind::Log => "log",
        SegmentKind::Map => "map",
        SegmentKind::Relocated => "relocated",
        SegmentKind::Checkpoint => "checkpoints",
        SegmentKind::Shard => "shard",
    }
}

pub(super) fn content(content: &Content) -> String {
    let (label, state) = match content {
        Content::Free => return "free".into(),
        Content::Open(label) => (label, "open".to_owned()),
        Content::Sealed(label, seal) => (label, format!("sealed at {} bytes", seal.length)),
    };
    let id = &label.id;
    format!(
        "{:016x}/{}/{} ({}), store {}, epoch {}, {state}",
        id.lane.key.0,
        id.lane.index,
        id.segment.0,
        kind(id.kind),
        match id.kind {
            SegmentKind::Shard => format!("{}, shard {}", id.store_number, id.shard_index()),
            _ => chunk_text(id.store_number, id.creation),
        },
        label.epoch.0
    )
}

fn entry(entry: Entry) -> String {
    if entry.is_empty() {
        return if entry.is_inherited() { "inherited" } else { "empty" }.into();
    }
    if let Some(block) = entry.store_block() {
        return format!("block {block} of the block store, birth {}", entry.birth());
    }
    let address = entry.address();
    format!(
        "segment {} byte {}, {} bytes, birth {}{}",
        address.segment.0,
        u64::from(address.position) * GRANULE_BYTES as u64,
        usize::from(entry.granules()) * GRANULE_BYTES,
        entry.birth(),
        if entry.is_reflink() { ", reflink" } else { "" }
    )
}

/// Lists the records, batches or checkpoints in `bytes`, the contents of a chunk, one per line. `align` is
/// the store's alignment in bytes.
#[must_use]
pub fn contents(Label { id, secret, .. }: Label, is_sealed: bool, align: usize, bytes: &[u8]) -> String {
    let mut out = String::new();
    let state = if is_sealed { format!("sealed at {} bytes", bytes.len()) } else { "open".into() };
    line(&mut out, 0, format!("segment {} ({}), {state}", id.segment.0, kind(id.kind)));
    let mut at = 0;
    while at + align <= bytes.len() {
        let found = match id.kind {
            SegmentKind::Log => record_at(secret, bytes, at)
                .map(|decoded| (decoded.total_bytes(), record_line(&decoded, &bytes[at..])))
                .ok(),
            SegmentKind::Map | SegmentKind::Relocated => batch_at(secret, bytes, at, align)
                .map(|(total, items)| (total, format!("batch of {} items", items.len()))),
            SegmentKind::Checkpoint => checkpoint_at(secret, bytes, at, align)
                .and_then(|(total, state)| Some((total, format!("checkpoint {}", state?.sequence)))),
            SegmentKind::Shard => Some((bytes.len(), format!("shard {} of a stripe", id.shard_index()))),
        };
        let Some((total, text)) = found else { break };
        line(&mut out, 1, format!("byte {at:>9}, {total:>8} bytes: {text}"));
        at += total;
    }
    if at < bytes.len() && is_sealed {
        line(&mut out, 1, format!("byte {at:>9}: corrupt; the segment ends at byte {}", bytes.len()));
    }
    out
}

fn record_line(record: &Record<'_>, bytes: &[u8]) -> String {
    let mut checksums = Vec::new();
    let mut extents = 0;
    record.for_each(&mut checksums, |_, _| extents += 1);
    let next = record.next().map_or(String::new(), |next| format!(", next segment {}", next.0));
    let verified = match verify_payload(record, bytes) {
        Ok(()) => String::new(),
        Err(error) => format!("; {error}"),
    };
    let header = &record.header;
    format!("record {}, epoch {}, {extents} extents{next}{verified}", header.sequence, header.epoch.0)
}

/// Formats all fields of the structure at offset `byte` of a chunk.
///
/// # Errors
/// [`DumpError::NotFound`] if no intact structure starts there.
pub fn structure_at(
    Label { id, secret, .. }: Label,
    align: usize,
    bytes: &[u8],
    byte: u32,
) -> Result<String, DumpError> {
    let at = byte as usize;
    let not_found = |why: String| {
        DumpError::NotFound(format!(
            "no intact structure starts at byte {at} of segment {}: {why}",
            id.segment.0
        ))
    };
    if at >= bytes.len() {
        return Err(not_found(format!("the segment has {} bytes", bytes.len())));
    }
    let mut out = String::new();
    match id.kind {
        SegmentKind::Log => {
            let record = record_at(secret, bytes, at).map_err(|error| not_found(error.to_string()))?;
            put_record(&mut out, &record, &bytes[at..]);
        }
        SegmentKind::Map | SegmentKind::Relocated => {
            let (total, items) =
                batch_at(secret, bytes, at, align).ok_or_else(|| not_found("no batch".to_owned()))?;
            line(&mut out, 0, format!("batch of {} items, {total} bytes", items.len()));
            items.iter().for_each(|item| put_item(&mut out, secret.checksum_seed(), item, bytes));
            let sources = relocation_index::sources(&bytes[at..at + total], secret, (at + total) as u32)
                .filter(|_| items.is_empty());
            for (segment, granules) in sources.into_iter().flatten() {
                let moved = u64::from(granules) * GRANULE_BYTES as u64;
                line(&mut out, 1, format!("{moved} bytes relocated from segment {}", segment.0));
            }
        }
        SegmentKind::Checkpoint => {
            let state = checkpoint_at(secret, bytes, at, align).and_then(|(_, state)| state);
            put_state(&mut out, &state.ok_or_else(|| not_found("no checkpoint".to_owned()))?);
        }
        SegmentKind::Shard => return Err(not_found("it is a shard of a stripe".to_owned())),
    }
    Ok(out)
}

fn item_text(item: &Item) -> String {
    let what = match item.kind {
        ItemKind::Block => format!("block {} of volume {}", item.block, item.volume),
        ItemKind::Page(level) => {
            format!("page of level {level} from block {} of volume {}", item.block, item.volume)
        }
    };
    let granule = GRANULE_BYTES as u64;
    format!(
        "{what}: byte {}, {} bytes, birth {}, virtual address segment {} byte {}",
        u64::from(item.position) * granule,
        u64::from(item.granules) * granule,
        item.birth,
        item.address.segment.0,
        u64::from(item.address.position) * granule
    )
}

/// Prints a batch item, including the entries of a page. `bytes` is the whole segment.
fn put_item(out: &mut String, seed: ChecksumSeed, item: &Item, bytes: &[u8]) {
    match item.kind {
        ItemKind::Block => line(out, 1, item_text(item)),
        ItemKind::Page(_) => put_page(out, seed, item, bytes),
    }
}

/// Prints a map page with its non-empty entries.
pub(super) fn put_page(out: &mut String, seed: ChecksumSeed, item: &Item, bytes: &[u8]) {
    line(out, 1, item_text(item));
    let start = item.position as usize * GRANULE_BYTES;
    let stored = bytes.get(start..start + usize::from(item.granules) * GRANULE_BYTES);
    let Some(stored) = stored.filter(|stored| seed.checksum(stored) == item.checksum) else {
        return line(out, 2, "corrupt: checksum mismatch");
    };
    let Some(entries) = map_page::decode_any(stored) else {
        return line(out, 2, "corrupt: not a valid map page");
    };
    for (nth, found) in entries.iter().enumerate().filter(|(_, entry)| !entry.is_empty()) {
        let name = match item.kind {
            ItemKind::Page(0) => format!("block {}", item.block.saturating_add(nth as u64)),
            _ => format!("child {nth}"),
        };
        line(out, 2, format!("{name}: {}", entry(*found)));
    }
}

/// Prints the stored size of each block, starting at block `first`.
fn put_sizes(out: &mut String, first: u64, checksums: &[BlockChecksum]) {
    for (block, checksum) in (first..).zip(checksums) {
        let stored = usize::from(checksum.granules) * GRANULE_BYTES;
        line(out, 2, format!("block {block}: {stored} bytes"));
    }
}

fn put_record(out: &mut String, record: &Record<'_>, bytes: &[u8]) {
    let header = &record.header;
    line(out, 0, format!("record {}", header.sequence));
    field(out, "epoch", header.epoch.0);
    field(out, "sequence", header.sequence);
    field(out, "records in flight", header.in_flight);
    field(out, "previous link", format!("{:08x}", header.previous));
    field(out, "link", format!("{:08x}", record.link));
    field(out, "alignment in bytes", record.align_bytes());
    field(out, "payload at byte", record.payload_at());
    field(out, "payload bytes", header.payload_bytes);
    field(out, "total bytes", record.total_bytes());
    let payload = verify_payload(record, bytes).map_or_else(|error| error.to_string(), |()| "intact".into());
    field(out, "payload", payload);
    let mut checksums = Vec::new();
    record.for_each(&mut checksums, |extent, place| match extent {
        Extent::Data { volume, first, checksums } => {
            line(
                out,
                1,
                format!("data: volume {volume}, {} blocks from {first}, at byte {place}", checksums.len()),
            );
            put_sizes(out, first, checksums);
        }
        Extent::Zero { volume, first, count } => {
            line(out, 1, format!("zero: volume {volume}, {count} blocks from {first}"));
        }
        Extent::Unmap { volume, first, count } => {
            line(out, 1, format!("unmap: volume {volume}, {count} blocks from {first}"));
        }
        Extent::Control { bytes: len, checksum } => {
            let control = bytes.get(place..place + len as usize).and_then(Control::decode);
            let text = control.map_or("unknown".into(), |control| format!("{control:?}"));
            line(out, 1, format!("control: {len} bytes, checksum {checksum:08x}: {text}"));
        }
        Extent::Marker(bytes) => LaneRecord::decode(bytes).iter().for_each(|record| put_marker(out, record)),
        Extent::Next(segment) => line(out, 1, format!("next: segment {}", segment.0)),
    });
}

/// Prints all fields of a checkpoint.
pub(super) fn put_state(out: &mut String, state: &Checkpoint) {
    field(out, "sequence", state.sequence);
    field(out, "lane key", format!("{:016x}", state.lane.key.0));
    field(out, "lane index", state.lane.index);
    field(out, "in segment", state.segment.0);
    field(out, "epoch", state.epoch.0);
    field(out, "duplicated", if state.has_duplicate { "yes" } else { "no" });
    field(out, "is a part", state.is_part);
    field(out, "restore in progress", state.restoring);
    let position = &state.position;
    field(out, "replay starts at", format!("segment {} byte {}", position.segment.0, position.offset));
    field(out, "next record", position.sequence);
    field(out, "previous link", format!("{:08x}", position.previous));
    field(out, "birth", state.birth);
    field(out, "next segment", state.next_segment);
    field(out, "next volume", state.next_volume);
    field(out, "compression", state.compression.as_str());
    field(out, "fan-out", 1_u64 << state.fanout_bits.min(63));
    put_lists(out, state);
    for (segment, byte) in &state.earlier_deltas {
        line(out, 1, format!("earlier delta: in segment {}, at byte {byte}", segment.0));
    }
    for (segment, byte) in state.table_parts.iter().map(|part| &part.address).chain(&state.parts) {
        line(out, 1, format!("part: in segment {}, at byte {byte}", segment.0));
    }
    put_delta(out, state);
}

/// Prints the origin, usage and map root of a volume version.
fn put_version(
    out: &mut String,
    origin: Option<(SnapshotNumber, u32)>,
    (mapped, stored): (i64, i64),
    root: Root,
) {
    if let Some((snapshot, of)) = origin {
        line(out, 2, format!("clone of volume {of} in snapshot {snapshot}"));
    }
    line(out, 2, format!("mapped {mapped} blocks, stored {stored} granules"));
    line(out, 2, root_text(root));
}

fn root_text(root: Root) -> String {
    format!("root of level {}: {}", root.level, entry(root.page))
}

/// Prints the lists of a checkpoint or checkpoint part.
pub(super) fn put_lists(out: &mut String, state: &Checkpoint) {
    for volume in &state.volumes {
        let thick = if state.thick.contains(&volume.number) { ", thick" } else { "" };
        let number = volume.number;
        let id = volume.id.0;
        let size = volume.size_bytes;
        line(out, 1, format!("volume {number} ({id}), {size} bytes{thick}"));
        put_version(out, volume.origin, (volume.mapped, volume.stored), volume.root);
    }
    for snapshot in &state.snapshots {
        let deleting = if snapshot.deleted { ", being deleted" } else { "" };
        line(out, 1, format!("snapshot {}{deleting}", snapshot.number));
        for held in &snapshot.volumes {
            line(
                out,
                1,
                format!("volume {} in snapshot {}, {} bytes", held.volume, snapshot.number, held.size_bytes),
            );
            put_version(out, held.origin, (held.mapped, held.stored), held.root);
        }
    }
    let Lineage { bases, parents, branch_points, restore_target, restored_volume, retained } = &state.lineage;
    bases
        .iter()
        .for_each(|volume| line(out, 1, format!("volume {volume} is a base of clones in other lanes")));
    parents
        .iter()
        .for_each(|(volume, parent)| line(out, 1, format!("volume {volume} inherits from {}", parent.0)));
    retained.iter().for_each(|number| line(out, 1, format!("snapshot {number} is retained")));
    for (number, birth) in branch_points {
        line(out, 1, format!("snapshot {number} was restored at birth {birth}"));
    }
    restore_target.iter().for_each(|number| line(out, 1, format!("snapshot {number} is being restored")));
    restored_volume.iter().for_each(|volume| line(out, 1, format!("only volume {volume} is being restored")));
    for version in &state.discarded {
        let volume = version.volume;
        let floor = version.floor;
        let birth = version.birth;
        let root = root_text(version.root);
        line(out, 1, format!("discarded: volume {volume}, floor {floor}, birth {birth}, {root}"));
    }
    state.segments.iter().for_each(|segment| line(out, 1, segment_text(segment)));
    for removed in &state.removed_segments {
        line(out, 1, format!("segment {} was removed", removed.0));
    }
    for block in &state.reflinks {
        let address = block.address;
        let original = if block.original { "the original and " } else { "" };
        let byte = u64::from(address.position) * GRANULE_BYTES as u64;
        let place = format!("segment {} byte {byte}, {} granules", address.segment.0, block.granules);
        line(out, 1, format!("shared: {place}, referenced by {original}{} reflinks", block.count));
    }
}

fn segment_text(segment: &SegmentRecord) -> String {
    let length = segment.sealed.map_or("open".to_owned(), |length| format!("sealed at {length} bytes"));
    let target = segment.targets.as_ref().map_or(String::new(), |targets| {
        let targets: Vec<_> = targets.iter().map(|target| target.segment.0.to_string()).collect();
        format!(", relocated to {}", if targets.is_empty() { "none".into() } else { targets.join(", ") })
    });
    let id = segment.id.0;
    let kind = kind(segment.kind);
    let live = segment.live;
    let stripe = segment.stripe.as_ref().map_or(String::new(), |source| {
        let StripeSource { stripe, index, stores, .. } = source;
        format!(", shard {index} of stripe {} ({}) on stores {stores:?}", stripe.number.0, stripe.code)
    });
    let chunks: Vec<_> = segment.chunks.iter().map(|(index, creation)| chunk_text(index, creation)).collect();
    let chunks = if chunks.is_empty() { String::new() } else { format!(", chunks {}", chunks.join(", ")) };
    let birth = segment.birth;
    format!("segment {id} ({kind}), {length}, {live} granules live, birth {birth}{target}{stripe}{chunks}")
}

/// Describes the chunk that a list has for the store or the shard `index`.
fn chunk_text(index: u8, creation: CreationNumber) -> String {
    match creation {
        CreationNumber::ORIGINAL => index.to_string(),
        copy => format!("{index} (copy {:x})", copy.get()),
    }
}

/// Prints the metadata delta of a checkpoint.
pub(super) fn put_delta(out: &mut String, state: &Checkpoint) {
    let Some(all) = delta::decode(&state.delta) else {
        return field(out, "corrupt", "the metadata delta cannot be decoded");
    };
    for event in all {
        match event {
            DeltaEvent::Opened(segment) => line(out, 1, format!("log: continues in segment {}", segment.0)),
            DeltaEvent::Sealed(segment, length) => {
                line(out, 1, format!("log: segment {} is sealed at {length} bytes", segment.0));
            }
            DeltaEvent::Data { volume, first, checksums, place } => {
                let byte = u64::from(place.granule) * GRANULE_BYTES as u64;
                let place = format!("segment {} byte {byte}", place.segment.0);
                line(
                    out,
                    1,
                    format!(
                        "log: data: volume {volume}, {} blocks from {first}, at {place}",
                        checksums.len()
                    ),
                );
                put_sizes(out, first, &checksums);
            }
            DeltaEvent::Clear { volume, first, count } => {
                line(out, 1, format!("log: cleared: volume {volume}, {count} blocks from {first}"));
            }
            DeltaEvent::Control(control) => line(out, 1, format!("log: {control:?}")),
            DeltaEvent::Unknown => line(out, 1, "log: unknown control operation"),
        }
    }
}

fn put_marker(out: &mut String, record: &LaneRecord) {
    line(out, 1, format!("marker: epoch {} revision {}", record.version.epoch.0, record.version.revision));
    if let Some(root) = record.root {
        line(
            out,
            2,
            format!("checkpoint {} in segment {} at byte {}", root.sequence, root.segment.0, root.offset),
        );
    }
    for run in &record.runs {
        let end = match run.end {
            RunEnd::Open { floor, limit: None } => format!("open, floor {floor}"),
            RunEnd::Open { floor, limit: Some(limit) } => format!("open, floor {floor}, limit {limit}"),
            RunEnd::Ended { segment, length } => format!("to segment {} byte {length}", segment.0),
        };
        let replicas: Vec<_> = run.replicas.iter().collect();
        line(
            out,
            2,
            format!(
                "run of epoch {} on replicas {replicas:?}: from segment {}, {end}",
                run.epoch.0, run.first.0
            ),
        );
    }
}
