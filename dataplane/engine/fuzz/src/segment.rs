//! Fuzzes segment contents: log records, batches of pages and relocated blocks, and checkpoints.
//!
//! Each input is scanned to its end, formatted, and processed as in recovery. Every decoded structure must
//! survive a round trip through its encoder.

use ashlar_engine::debug::text::{contents, structure_at};
use ashlar_engine::format::batch::{self, ITEM_BYTES, ItemKind};
use ashlar_engine::format::checkpoint::{self, Checkpoint};
use ashlar_engine::format::control::Control;
use ashlar_engine::format::delta::{self, DeltaEvent};
use ashlar_engine::format::extent_header::ExtentHeader;
use ashlar_engine::format::lane_record::LaneRecord;
use ashlar_engine::format::record::{self, Extent, decode_header, encode_header};
use ashlar_engine::format::scan::scan;
use ashlar_engine::format::store::Label;
use ashlar_engine::format::translation::Runs;
use ashlar_engine::format::{map_page, relocation_index};
use ashlar_engine::ids::{
    ChunkId, Epoch, GRANULE_BYTES, LaneId, LaneKey, SegmentId, SegmentKind, SegmentSecret, TagKey, TagPurpose,
};
use ashlar_engine::map::Address;

/// The lane that owns the segment.
pub const LANE: LaneId = LaneId { key: LaneKey(1), index: 2 };
/// The segment's number.
pub const SEGMENT: SegmentId = SegmentId(3);
/// The segment's secret.
pub const SECRET: SegmentSecret = SegmentSecret([4; 16]);
/// The key of the segment's first structure.
pub const KEY: TagKey = SECRET.at(0);
/// The store's alignment in bytes.
pub const ALIGN: usize = 512;

/// Number of entries per map node.
const FANOUT: usize = 512;

/// Fuzzes the segment decoders. The first byte, modulo 4, selects the kind of segment in the remaining bytes:
/// log, pages, relocated blocks or checkpoints. The tags of the first structure are recomputed unless
/// that byte's highest bit is set.
pub fn segment_format(data: &[u8]) {
    let Some((&which, rest)) = data.split_first() else { return };
    // The blocks of a block store, and the messages about them, need no checksum or context.
    ashlar_engine::dedup::message::fuzz(rest);
    let header = ExtentHeader::decode(1, rest);
    assert_eq!(ExtentHeader::decode(1, &header.encode()), header);
    // In a marker, a lane record of another length needs two further fields to match.
    assert!(LaneRecord::decode(rest).is_none_or(|record| record.encode() == rest));
    let kind = SegmentKind::from_code(which % 4 + 1).expect("there are four");
    let mut bytes = rest.to_vec();
    bytes.resize(rest.len().next_multiple_of(ALIGN), 0);
    if which & 0x80 == 0 && !bytes.is_empty() {
        match kind {
            SegmentKind::Log => reseal_record(&mut bytes),
            SegmentKind::Map | SegmentKind::Relocated => reseal_batch(&mut bytes),
            SegmentKind::Checkpoint | SegmentKind::Shard => reseal_checkpoint(&mut bytes),
        }
    }
    let id = ChunkId::original(LANE, SEGMENT, kind, 0);
    let label = Label { id, epoch: Epoch(1), secret: SECRET };
    for is_sealed in [false, true] {
        let found = scan(kind, SECRET, is_sealed, ALIGN, &bytes);
        let _ = contents(label, is_sealed, ALIGN, &bytes);
        assert!(found.intact <= (bytes.len() / ALIGN) as u64, "no structure is counted twice");
    }
    let _ = structure_at(label, ALIGN, &bytes, 0);
    match kind {
        SegmentKind::Log => log(&bytes),
        SegmentKind::Map | SegmentKind::Relocated => batches(&bytes),
        SegmentKind::Checkpoint | SegmentKind::Shard => checkpoint(&bytes),
    }
}

fn u32_at(bytes: &[u8], at: usize) -> usize {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes")) as usize
}

fn put(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

/// Clamps the field at offset `at` to `max` and returns its value.
fn bound(bytes: &mut [u8], at: usize, max: usize) -> usize {
    let value = u32_at(bytes, at).min(max);
    put(bytes, at, value as u32);
    value
}

fn reseal_record(bytes: &mut [u8]) {
    let len = bound(bytes, 28, bytes.len()).max(record::FIXED_BYTES);
    let tag = KEY.tag(TagPurpose::RecordHeader, &bytes[24..len]);
    bytes[8..24].copy_from_slice(&tag);
}

fn reseal_batch(bytes: &mut [u8]) {
    let lead = bound(bytes, 32, bytes.len());
    let start = lead + bound(bytes, 36, bytes.len() - lead);
    let items = bound(bytes, 28, (bytes.len() - start) / ITEM_BYTES);
    // A batch without items is a relocation index.
    let contents = if items == 0 { lead..start } else { start..start + items * ITEM_BYTES };
    let tag = KEY.tag(TagPurpose::BatchContents, &bytes[contents]);
    bytes[48..64].copy_from_slice(&tag);
    let tag = KEY.tag(TagPurpose::BatchHeader, &bytes[24..64]);
    bytes[8..24].copy_from_slice(&tag);
}

fn reseal_checkpoint(bytes: &mut [u8]) {
    let len = bound(bytes, 12, bytes.len()).max(checkpoint::HEADER_BYTES);
    bytes[48..64].copy_from_slice(&KEY.tag(TagPurpose::CheckpointMark, &[]));
    let tag = KEY.tag_of_parts(TagPurpose::Checkpoint, &[&bytes[..64], &bytes[80..len]]);
    bytes[64..80].copy_from_slice(&tag);
}

/// Checks that the header of the first record re-encodes to the same bytes.
fn log(bytes: &[u8]) {
    let Ok(record) = decode_header(bytes, KEY) else { return };
    let mut extents = Vec::new();
    record.for_each(&mut Vec::new(), |extent, place| {
        let mut header = Vec::new();
        encode_header(&record.header, std::iter::once(extent), KEY, &mut header);
        extents.extend_from_slice(&header[record::FIXED_BYTES..]);
        let marker = if let Extent::Marker(encoded) = extent { Some(encoded) } else { None };
        assert_eq!(record.marker().map(|it| it.encode()).as_deref(), marker);
        if let Extent::Control { bytes: len, .. } = extent
            && let Some(control) = bytes.get(place..place + len as usize).and_then(Control::decode)
        {
            assert_control_round_trips(&control);
        }
    });
    let mut header = Vec::new();
    encode_header(&record.header, std::iter::empty(), KEY, &mut header);
    assert_eq!((&header[24..28], &header[32..56]), (&bytes[24..28], &bytes[32..56]));
    assert_eq!(header[60..64], bytes[60..64]);
    assert_eq!(extents, bytes[record::FIXED_BYTES..u32_at(bytes, 28)]);
}

fn assert_control_round_trips(control: &Control) {
    assert_eq!(Control::decode(&control.encode()).as_ref(), Some(control));
}

/// Round-trips the first batch. Compares decoded values, because the decoder ignores reserved fields.
fn batches(bytes: &[u8]) {
    let Some((header, items)) = batch::decode(bytes, KEY) else { return };
    let (fixed, rest) = batch::encode(&header, &items, KEY);
    let again = batch::decode_header(&fixed, KEY).expect("the header was just encoded");
    assert_eq!((again.header, again.items(&rest).as_ref()), (header, Some(&items)));
    for item in items.iter().filter(|item| item.kind != ItemKind::Block) {
        let start = item.position as usize * GRANULE_BYTES;
        let stored = bytes.get(start..start + usize::from(item.granules) * GRANULE_BYTES);
        if let Some(entries) = stored.and_then(|stored| map_page::decode(stored, FANOUT)) {
            let mut again = Vec::new();
            map_page::encode(entries.iter().copied(), &mut again);
            assert_eq!(map_page::decode(&again, FANOUT), Some(entries));
        }
    }
    if let Some(tail) = bytes.get(..header.bytes().next_multiple_of(ALIGN)) {
        relocated(tail);
    }
}

/// Decodes a relocation index as recovery does, and checks its address translation.
fn relocated(tail: &[u8]) {
    let Some(decoded) = relocation_index::decode(tail, SEGMENT, SECRET, tail.len() as u32) else { return };
    let all: Vec<_> = decoded.into_iter().map(|(_, runs)| runs).collect();
    for runs in all.iter().cloned().chain([Runs::merged(all.clone())]) {
        assert!(runs.targets().iter().all(|(host, _)| *host == SEGMENT));
        for run in runs.all() {
            let to = Address { segment: SEGMENT, position: run.to };
            assert_eq!(runs.translate(run.from), Some(to), "{run:?}");
        }
    }
}

/// Round-trips the first checkpoint. Compares decoded values, because decoding ignores unknown flags.
fn checkpoint(bytes: &[u8]) {
    let Some(state) = Checkpoint::decode(bytes, KEY) else { return };
    assert_eq!(Checkpoint::decode(&state.encode(SECRET), KEY).as_ref(), Some(&state));
    let decoded = delta::decode(&state.delta);
    for event in decoded.into_iter().flatten() {
        match event {
            DeltaEvent::Control(control) => assert_control_round_trips(&control),
            DeltaEvent::Data { first, checksums, .. } => {
                assert!(record::is_range(first, checksums.len() as u64))
            }
            DeltaEvent::Clear { first, count, .. } => assert!(record::is_range(first, count.into())),
            DeltaEvent::Opened(_) | DeltaEvent::Sealed(..) | DeltaEvent::Unknown => {}
        }
    }
}
