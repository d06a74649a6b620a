//! Seed inputs with segment contents, each smaller than 4 KiB.

use ashlar_engine::format::batch::{self, Item, ItemKind};
use ashlar_engine::format::checkpoint::{
    Checkpoint, DiscardedVersionRecord, ReflinkRecord, Root, SegmentRecord, SnapshotRecord,
    SnapshotVolumeRecord, TablePart, VolumeRecord,
};
use ashlar_engine::format::chunk_list::ChunkList;
use ashlar_engine::format::control::Control;
use ashlar_engine::format::lane_record::{self, LaneRecord, Run, RunEnd, Version};
use ashlar_engine::format::lineage::Lineage;
use ashlar_engine::format::record::{
    BlockChecksum, Extent, Header, control_checksum, decode_header, encode_header,
};
use ashlar_engine::format::relocation_index::RelocationIndex;
use ashlar_engine::format::scan::scan;
use ashlar_engine::format::stripe::{StripeRecord, StripeSource};
use ashlar_engine::format::translation::Target;
use ashlar_engine::format::{delta, map_page};
use ashlar_engine::ids::{
    Birth, CreationNumber, Epoch, GRANULE_BYTES, SegmentId, SegmentKind, SnapshotNumber, StoreSet,
};
use ashlar_engine::lane::Compression;
use ashlar_engine::log::{BlockLocation, Position};
use ashlar_engine::map::{Address, Entry};
use ashlar_engine::stripe::Code;
use ashlar_engine_fuzz::{ALIGN, KEY, LANE, SECRET, SEGMENT};
use ashlar_env::units::VolumeId;
use uuid::Uuid;

const VOLUME: u32 = 4;

pub fn all() {
    let save = |name: &str, kind: SegmentKind, bytes: &[u8]| {
        let found = scan(kind, SECRET, true, ALIGN, &padded(bytes.to_vec()));
        assert!(found.intact > 0 && found.corrupt.is_empty(), "{name}: {found:?}");
        super::structure("segment_format", name, (kind as u8 - 1, 4), bytes);
    };
    save("log-data", SegmentKind::Log, &data());
    save("log-controls", SegmentKind::Log, &record(0, 2, 6, &[], &controls()));
    let marker = lane_record().encode();
    save("log-marker", SegmentKind::Log, &record(0, 2, 6, &[], &[(Extent::Marker(&marker), Vec::new())]));
    super::save("segment_format", "lane-record", &[&[0], &marker[..]].concat());
    save("pages", SegmentKind::Map, &pages());
    let (blocks, moved) = items([1, 2, 3].map(|granules| (ItemKind::Block, stored(granules))).into());
    save("relocated", SegmentKind::Relocated, &[&blocks[..], &index(blocks.len(), &moved)].concat());
    save("relocation-index", SegmentKind::Relocated, &index(0, &moved));
    save("checkpoint", SegmentKind::Checkpoint, &padded(checkpoint().encode(SECRET)).repeat(2));
    assert_eq!(delta::decode(&delta_bytes()).map(|decoded| decoded.len()), Some(5));
    let segments = checkpoint().segments;
    save("checkpoint-part", SegmentKind::Checkpoint, &checkpoint().part(segments).encode(SECRET));
}

fn padded(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.resize(bytes.len().next_multiple_of(ALIGN), 0);
    bytes
}

/// Returns block data of `granules` granules.
fn stored(granules: u8) -> Vec<u8> {
    vec![granules; usize::from(granules) * GRANULE_BYTES]
}

fn entry(position: u32) -> Entry {
    Entry::new(Address { segment: SegmentId(2), position }, 64, 0x5EED, Birth(1))
}

/// Encodes a record for byte `offset` from `extents`, each with its part of the payload. `copy` is the preceding header.
fn record(
    offset: usize,
    sequence: u64,
    previous: u32,
    copy: &[u8],
    extents: &[(Extent<'_>, Vec<u8>)],
) -> Vec<u8> {
    let mut payload = Vec::new();
    for (_, bytes) in extents {
        payload.extend_from_slice(bytes);
        payload.resize(payload.len().next_multiple_of(GRANULE_BYTES), 0);
    }
    let header = Header {
        epoch: Epoch(5),
        sequence,
        previous,
        copy_bytes: copy.len() as u16,
        in_flight: 1,
        payload_bytes: payload.len() as u32,
        align_shift: ALIGN.ilog2() as u8,
    };
    let mut out = Vec::new();
    encode_header(&header, extents.iter().map(|(extent, _)| *extent), SECRET.at(offset as u32), &mut out);
    out.extend_from_slice(copy);
    [padded(out), padded(payload)].concat()
}

/// Encodes records with every kind of extent except control extents and markers.
fn data() -> Vec<u8> {
    let blocks = [stored(1), stored(3)];
    let checksums = blocks.each_ref().map(|block| BlockChecksum {
        value: SECRET.checksum_seed().checksum(block),
        granules: (block.len() / GRANULE_BYTES) as u8,
    });
    let extents = [
        (Extent::Data { volume: VOLUME, first: 7, checksums: &checksums }, blocks.concat()),
        (Extent::Zero { volume: VOLUME, first: 9, count: 2 }, Vec::new()),
        (Extent::Unmap { volume: VOLUME, first: 11, count: 1 << 20 }, Vec::new()),
    ];
    let next = [(Extent::Next(SegmentId(SEGMENT.0 + 1)), Vec::new())];
    let first = record(0, 2, 6, &[], &extents);
    let previous = decode_header(&first, KEY).expect("a valid record");
    let second = record(first.len(), 3, previous.link, previous.encoded(), &next);
    [first, second].concat()
}

fn lane_record() -> LaneRecord {
    let run = |first, end| Run { epoch: Epoch(5), first, replicas: StoreSet(3), end };
    let replay_start = SegmentId(1);
    LaneRecord {
        version: Version { epoch: Epoch(5), revision: 2 },
        root: Some(lane_record::Root { sequence: 9, segment: SegmentId(2), offset: 512, replay_start }),
        runs: vec![
            run(replay_start, RunEnd::Ended { segment: replay_start, length: 4096 }),
            run(SEGMENT, RunEnd::Open { floor: 2, limit: Some(7) }),
        ],
    }
}

fn controls() -> Vec<(Extent<'static>, Vec<u8>)> {
    let id = VolumeId(Uuid::from_u128(8));
    let all = [
        Control::Create { volume: VOLUME, id, size_bytes: 1 << 30, thick: true },
        Control::Clone { volume: 5, id, snapshot: SnapshotNumber(1), of: VOLUME, is_base: false },
        Control::Resize { volume: VOLUME, size_bytes: 1 << 31 },
        Control::Delete { volume: 5 },
        Control::Snapshot { number: SnapshotNumber(2) },
        Control::DeleteSnapshot { number: SnapshotNumber(1) },
        Control::Restore { number: SnapshotNumber(2) },
        Control::Compress { method: Compression::Zstd },
        Control::Reflink { volume: VOLUME, first: 9, entries: [entry(64), Entry::EMPTY].into() },
        Control::Noop,
        Control::RestoreIntent,
        Control::CreateInherited { volume: 6, id, size_bytes: 1 << 20, parent: id },
        Control::RetireSnapshot { number: SnapshotNumber(1) },
        Control::Detach { volume: 5 },
        Control::RestoreIntentFor { number: SnapshotNumber(1) },
    ];
    let extent = |control: Control| {
        let bytes = control.encode();
        (Extent::Control { bytes: bytes.len() as u32, checksum: control_checksum(KEY, &bytes) }, bytes)
    };
    all.map(extent).into()
}

/// Encodes a batch from item kinds and their stored bytes. Also returns the items.
fn items(all: Vec<(ItemKind, Vec<u8>)>) -> (Vec<u8>, Vec<Item>) {
    let (mut payload, mut items) = (Vec::new(), Vec::new());
    for (kind, stored) in all {
        let position = ((ALIGN + payload.len()) / GRANULE_BYTES) as u32;
        items.push(Item {
            kind,
            volume: VOLUME,
            block: 0,
            granules: (stored.len() / GRANULE_BYTES) as u8,
            checksum: SECRET.checksum_seed().checksum(&stored),
            birth: Birth(1),
            // Source addresses descend, so that no two items form a contiguous run.
            address: Address { segment: SegmentId(2), position: 512 - 8 * position },
            position,
        });
        payload.extend(stored);
    }
    let (lead_bytes, payload_bytes) = (ALIGN as u32, payload.len() as u32);
    let header = batch::Header { items: items.len() as u32, lead_bytes, payload_bytes };
    let (fixed, described) = batch::encode(&header, &items, KEY);
    (padded([padded(fixed.into()), payload, described].concat()), items)
}

fn pages() -> Vec<u8> {
    let page = |used: usize| {
        let mut entries = vec![Entry::EMPTY; 512];
        (0..used).for_each(|at| entries[at * 9] = entry(at as u32 * 64));
        let mut bytes = Vec::new();
        map_page::encode(entries.into_iter(), &mut bytes);
        bytes
    };
    items(vec![(ItemKind::Page(0), page(9)), (ItemKind::Page(1), page(1))]).0
}

/// Encodes the relocation index of `items` for byte `offset`.
fn index(offset: usize, items: &[Item]) -> Vec<u8> {
    let mut index = RelocationIndex::default();
    items.iter().for_each(|item| index.push(SEGMENT, item));
    index.encode(SECRET.at(offset as u32), ALIGN, ALIGN).expect("it is short")
}

/// Encodes a metadata delta: a segment start, data, cleared blocks, a control operation and a seal.
fn delta_bytes() -> Vec<u8> {
    let place = BlockLocation { segment: SegmentId(2), granule: 8 };
    let control = Control::Snapshot { number: SnapshotNumber(2) }.encode();
    let mut out = vec![1, 2, 0, 0, 0, 0, 3];
    out.extend([VOLUME, 7, 0].map(u32::to_le_bytes).concat());
    out.extend(&place.segment.0.to_le_bytes()[..5]);
    out.extend([place.granule, 1].map(u32::to_le_bytes).concat());
    out.extend([64, 1, 2, 3, 4, 4]);
    out.extend([VOLUME, 9, 0, 2].map(u32::to_le_bytes).concat());
    out.extend([5, control.len() as u8, 0, 0, 0]);
    out.extend(control);
    out.extend([2, 2, 0, 0, 0, 0, 0, 2, 0, 0]);
    out
}

fn checkpoint() -> Checkpoint {
    let root = Root { level: 1, page: entry(8) };
    let (size_bytes, origin, mapped, stored) = (1 << 30, Some((SnapshotNumber(1), 2)), 5, 320);
    let held =
        SnapshotVolumeRecord { volume: VOLUME, size_bytes, origin, mapped, stored, deduplicated: 0, root };
    let id = VolumeId(Uuid::from_u128(8));
    let volume =
        VolumeRecord { number: VOLUME, id, size_bytes, origin, mapped, stored, deduplicated: 0, root };
    let code = Code::new(2, 1).expect("a valid code");
    let stripe = StripeRecord { number: SegmentId(3), code, length: 65536, checksums: vec![1, 2, 3] };
    let mut chunks = ChunkList::originals(0b111);
    chunks.insert(1, CreationNumber::MAX);
    let segment = |id, kind, hosts, sealed| SegmentRecord {
        stripe: None,
        checksum: None,
        id,
        kind,
        targets: hosts,
        chunks: chunks.clone(),
        sealed,
        birth: Birth(1),
        live: 40,
    };
    Checkpoint {
        lane: LANE,
        segment: SEGMENT,
        offset: 0,
        is_part: false,
        lists_in_parts: false,
        has_duplicate: true,
        sequence: 9,
        epoch: Epoch(5),
        position: Position { segment: SegmentId(2), offset: 4096, sequence: 2, previous: 6 },
        birth: Birth(2),
        next_segment: 8,
        next_volume: 6,
        compression: Compression::Lz4,
        restoring: false,
        scrub: Default::default(),
        fanout_bits: 9,
        volumes: vec![volume],
        snapshots: vec![SnapshotRecord { number: SnapshotNumber(1), deleted: false, volumes: vec![held] }],
        lineage: Lineage {
            parents: [(VOLUME, VolumeId(Uuid::max()))].into(),
            bases: [VOLUME].into(),
            branch_points: [(SnapshotNumber(1), Birth(2))].into(),
            ..Lineage::default()
        },
        discarded: vec![DiscardedVersionRecord { volume: 3, floor: Birth(0), birth: Birth(1), root }],
        segments: vec![
            segment(
                SegmentId(1),
                SegmentKind::Log,
                Some([Target { segment: SegmentId(6), granules: 64, end: 72 }].into_iter().collect()),
                Some(65536),
            ),
            segment(SegmentId(2), SegmentKind::Log, None, None),
            SegmentRecord {
                stripe: Some(StripeSource {
                    stripe: stripe.into(),
                    index: 1,
                    secret: SECRET,
                    stores: vec![4, 0, 63],
                }),
                ..segment(SegmentId(6), SegmentKind::Relocated, None, Some(65536))
            },
        ],
        reflinks: vec![ReflinkRecord {
            address: entry(64).address(),
            granules: 64,
            original: true,
            count: 1,
        }],
        thick: vec![VOLUME],
        earlier_deltas: vec![(SegmentId(5), 512)],
        parts: vec![(SegmentId(5), 0)],
        table_parts: vec![TablePart { address: (SegmentId(9), 4096), last: SegmentId(3), live: 64 }],
        removed_segments: vec![SegmentId(4)],
        delta: delta_bytes(),
    }
}
