//! Fuzzes segment contents: log records, batches of pages and relocated blocks, and checkpoints.
//!
//! Each input is scanned to its end, formatted, and processed as in recovery. Every decoded structure must
//! survive a round trip through its encoder.

use ashlar_codec::{crc32c, crc32c_append};
use ashlar_engine::debug::text::{contents, structure_at};
use ashlar_engine::format::batch::{self, ITEM_BYTES, ItemKind};
use ashlar_engine::format::checkpoint::{self, Checkpoint};
use ashlar_engine::format::control::Control;
use ashlar_engine::format::delta::{self, DeltaEvent};
use ashlar_engine::format::extent_header::ExtentHeader;
use ashlar_engine::format::map_page;
use ashlar_engine::format::record::{self, Extent, decode_header, encode_header};
use ashlar_engine::format::relocation_index;
use ashlar_engine::format::scan::scan;
use ashlar_engine::format::translation::Runs;
use ashlar_engine::ids::{ChunkId, GRANULE_BYTES, LaneId, LaneKey, SegmentId, SegmentKind};
use ashlar_engine::map::Address;

/// The lane that owns the segment.
pub const LANE: LaneId = LaneId { key: LaneKey(1), index: 2 };
/// The segment's number.
pub const SEGMENT: SegmentId = SegmentId(3);
/// The store's alignment in bytes.
pub const ALIGN: usize = 512;

/// Number of entries per map node.
const FANOUT: usize = 512;

/// Fuzzes the segment decoders. The first byte, modulo 4, selects the kind of segment in the remaining bytes:
/// log, pages, relocated blocks or checkpoints. The checksums of the first structure are recomputed unless
/// that byte's highest bit is set.
pub fn segment_format(data: &[u8]) {
    let Some((&which, rest)) = data.split_first() else { return };
    // The blocks of a block store, and the messages about them, need no checksum or context.
    ashlar_engine::dedup::message::fuzz(rest);
    let header = ExtentHeader::decode(1, rest);
    assert_eq!(ExtentHeader::decode(1, &header.encode()), header);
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
    let id = ChunkId { lane: LANE, segment: SEGMENT, kind, replica_index: 0 };
    for is_sealed in [false, true] {
        let found = scan(id, is_sealed, ALIGN, &bytes);
        let _ = contents(id, is_sealed, ALIGN, &bytes);
        assert!(found.intact <= (bytes.len() / ALIGN) as u64, "no structure is counted twice");
    }
    let _ = structure_at(id, ALIGN, &bytes, 0);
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
    const CRC_AT: usize = record::FIXED_BYTES - 4;
    let len = bound(bytes, 12, bytes.len()).max(record::FIXED_BYTES);
    let crc = crc32c_append(crc32c(&bytes[..CRC_AT]), &bytes[record::FIXED_BYTES..len]);
    put(bytes, CRC_AT, crc);
}

fn reseal_batch(bytes: &mut [u8]) {
    const CRC_AT: usize = 40;
    let lead = bound(bytes, 32, bytes.len());
    let start = lead + bound(bytes, 36, bytes.len() - lead);
    let items = bound(bytes, 12, (bytes.len() - start) / ITEM_BYTES);
    if items == 0 && start >= batch::HEADER_BYTES + 16 {
        // This is a relocation index, which ends with its own checksum.
        let end = start.next_multiple_of(ALIGN);
        let len = bound(bytes, end - 16, end - batch::HEADER_BYTES);
        let crc = crc32c(&bytes[end - len.max(16)..end - 12]);
        put(bytes, end - 12, crc);
    }
    put(bytes, CRC_AT, 0);
    let crc = crc32c_append(crc32c(&bytes[..batch::HEADER_BYTES]), &bytes[start..start + items * ITEM_BYTES]);
    put(bytes, CRC_AT, crc);
}

fn reseal_checkpoint(bytes: &mut [u8]) {
    const CRC_AT: usize = 24;
    let len = bound(bytes, 12, bytes.len()).max(checkpoint::HEADER_BYTES);
    put(bytes, CRC_AT, 0);
    let crc = crc32c(&bytes[..len]);
    put(bytes, CRC_AT, crc);
}

/// Checks that the header of the first record re-encodes to the same bytes.
fn log(bytes: &[u8]) {
    let Ok(record) = decode_header(bytes) else { return };
    let mut extents = Vec::new();
    record.for_each(&mut Vec::new(), |extent, place| {
        let mut header = Vec::new();
        encode_header(&record.header, std::iter::once(extent), &mut header);
        extents.extend_from_slice(&header[record::FIXED_BYTES..]);
        if let Extent::Control { bytes: len, .. } = extent
            && let Some(control) = bytes.get(place..place + len as usize).and_then(Control::decode)
        {
            assert_control_round_trips(&control);
        }
    });
    let mut header = Vec::new();
    encode_header(&record.header, std::iter::empty(), &mut header);
    assert_eq!((&header[..12], &header[16..56]), (&bytes[..12], &bytes[16..56]));
    assert_eq!(extents, bytes[record::FIXED_BYTES..u32_at(bytes, 12)]);
}

fn assert_control_round_trips(control: &Control) {
    assert_eq!(Control::decode(&control.encode()).as_ref(), Some(control));
}

/// Round-trips the first batch. Compares decoded values, because the decoder ignores reserved fields.
fn batches(bytes: &[u8]) {
    let Some(header) = batch::peek(bytes) else { return };
    let Some(items) = bytes.get(header.items_at()..).and_then(|rest| batch::decode(bytes, rest)) else {
        return;
    };
    let (fixed, rest) = batch::encode(&header, &items);
    assert_eq!((batch::peek(&fixed), batch::decode(&fixed, &rest).as_ref()), (Some(header), Some(&items)));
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
    let Some(decoded) = relocation_index::decode(tail, LANE, SEGMENT) else { return };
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
    let Some(state) = Checkpoint::decode(bytes) else { return };
    assert_eq!(Checkpoint::decode(&state.encode()).as_ref(), Some(&state));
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
