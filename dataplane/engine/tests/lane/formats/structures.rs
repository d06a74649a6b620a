//! Encodes each structure with a distinct value in each field, and decodes it using its table in the
//! document.

use ashlar_codec::crc32c;
use ashlar_engine::chunks::Seal;
use ashlar_engine::format::batch::{self, Item, ItemKind};
use ashlar_engine::format::checkpoint::{
    Checkpoint, DiscardedVersionRecord, ReflinkRecord, Root, SegmentRecord, SnapshotRecord,
    SnapshotVolumeRecord, TablePart, VolumeRecord,
};
use ashlar_engine::format::control::{Control, StoreReference};
use ashlar_engine::format::delta::{self, DeltaEvent};
use ashlar_engine::format::lane_record::{self, LaneRecord, Run, RunEnd, Version};
use ashlar_engine::format::lineage::Lineage;
use ashlar_engine::format::map_page;
use ashlar_engine::format::record::{Extent, Header, encode_header};
use ashlar_engine::format::relocation_index::{RelocationIndex, bytes_max};
use ashlar_engine::format::store::{
    Content, DeviceSecret, FENCE_PAGE_ENTRIES, FenceEntry, FencePage, Geometry, Label, SlotHeader,
    StateFrame, Superblock, TABLE_PAGE_ENTRIES, TableDirectory, TablePage,
};
use ashlar_engine::format::stripe::{StripeRecord, StripeSource};
use ashlar_engine::format::translation::Target;
use ashlar_engine::ids::{
    Birth, ChunkId, CreationNumber, Epoch, LaneId, LaneKey, SegmentId, SegmentKind, SegmentSecret,
    SnapshotNumber, StoreSet,
};
use ashlar_engine::lane::Compression;
use ashlar_engine::log::{BlockChecksum, BlockLocation, Position};
use ashlar_engine::map::{Address, Entry};
use ashlar_engine::stripe::Code;
use ashlar_env::units::VolumeId;
use uuid::Uuid;

use super::document::{Document, Values, tag};
use ashlar_engine::format::chunk_list::ChunkList;

const KEY: u128 = 0x0102_0304_0506_0708;
const LANE: LaneId = LaneId { key: LaneKey(KEY as u64), index: 3 };
const SECRET_NUMBER: u128 = 0x2021_2223_2425_2627_2829_2A2B_2C2D_2E2F;
const SECRET: SegmentSecret = SegmentSecret(SECRET_NUMBER.to_le_bytes());
/// The offset of the structures in their segment.
const OFFSET: usize = 20;
const DEVICE: Uuid = Uuid::from_u128(0x1011_1213_1415_1617_1819_1A1B_1C1D_1E1F);

fn uuid(id: Uuid) -> u128 {
    u128::from_le_bytes(id.into_bytes())
}

fn crc(parts: &[&[u8]]) -> u128 {
    crc32c(&parts.concat()).into()
}

fn tag_of(purpose: u8, parts: &[&[u8]]) -> u128 {
    tag(SECRET_NUMBER, OFFSET, purpose, &parts.concat())
}

/// Decodes `bytes` using table `name`, and asserts that no bytes remain.
fn read(name: &str, mut bytes: &[u8]) -> Values {
    let values = Document::load().read(name, &mut bytes).unwrap_or_else(|| panic!("no {name}"));
    assert!(bytes.is_empty(), "{} bytes of a {name} are not in its table", bytes.len());
    values
}

#[track_caller]
fn assert_fields(found: &Values, expected: &[(&str, u128)]) {
    let named = |(name, number): &(&str, u128)| ((*name).to_owned(), *number);
    assert_eq!(found.flat(), expected.iter().map(named).collect::<Vec<_>>());
}

#[test]
fn superblock_and_fence_page() {
    let geometry = Geometry::plan(1 << 30, 64 << 10, 512, 3, 8192).unwrap();
    let secret = DeviceSecret(SECRET.0);
    let superblock =
        Superblock { device: DEVICE, secret, cluster: Uuid::from_u128(99), compatible: 5, geometry };
    let bytes = superblock.encode();
    let expected = [
        ("crc", crc(&[&bytes[..8], &bytes[12..]])),
        ("version", Document::load().version("superblock")),
        ("incompatible", 0),
        ("compatible", 5),
        ("device", uuid(DEVICE)),
        ("cluster", uuid(Uuid::from_u128(99))),
        ("size", 1 << 30),
        ("slot size", 64 << 10),
        ("slots", geometry.slots.into()),
        ("alignment", 512),
        ("fence pages", 3),
        ("fences start", 4096),
        ("slots start", geometry.slots_start.into()),
        ("state size", 8192),
        ("secret", SECRET_NUMBER),
    ];
    assert_fields(&read("superblock", &bytes), &expected);

    let bytes =
        StateFrame { device: DEVICE, sequence: 9, previous: 3, payload_bytes: 4, payload_crc: 5 }.encode();
    let expected = [
        ("crc", crc(&[&bytes[..8], &bytes[12..]])),
        ("previous", 3),
        ("device", uuid(DEVICE)),
        ("sequence", 9),
        ("length", 4),
        ("payload crc", 5),
    ];
    assert_fields(&read("state frame", &bytes), &expected);

    let mut entries = vec![None; FENCE_PAGE_ENTRIES];
    entries[FENCE_PAGE_ENTRIES - 1] = Some(FenceEntry { key: LaneKey(7), epoch: Epoch(8) });
    let mut bytes = [0; 4096];
    FencePage { device: DEVICE, page: 2, sequence: 9, entries }.encode(&mut bytes);
    let page = read("fence page", &bytes);
    let head =
        [("crc", crc(&[&bytes[..8], &bytes[12..]])), ("page", 2), ("device", uuid(DEVICE)), ("sequence", 9)];
    let mut expected: Vec<_> = head.map(|(name, number)| (name.to_owned(), number)).into();
    for nth in 0..FENCE_PAGE_ENTRIES {
        let last = nth + 1 == FENCE_PAGE_ENTRIES;
        expected.push((format!("fences {nth} lane key"), if last { 7 } else { 0 }));
        expected.push((format!("fences {nth} epoch"), if last { 8 } else { 0 }));
    }
    assert_eq!(page.flat(), expected);
}

#[test]
fn slot_header_in_each_state() {
    let creation = CreationNumber::checked(13).unwrap();
    let id = ChunkId { creation, ..ChunkId::original(LANE, SegmentId(11), SegmentKind::Relocated, 2) };
    let label = Label { id, epoch: Epoch(12), secret: SECRET };
    let seal = Seal { length: 4096 };
    let states = [Content::Free, Content::Open(label), Content::Sealed(label, seal)];
    for (content, state) in states.into_iter().zip(1..) {
        let bytes = SlotHeader { device: DEVICE, slot: 14, sequence: 15, content }.encode();
        let of_chunk = |number: u128| if state == 1 { 0 } else { number };
        let of_seal = |number: u128| if state == 3 { number } else { 0 };
        let expected = [
            ("crc", crc(&[&bytes[..8], &bytes[12..]])),
            ("state", state),
            ("kind", of_chunk(3)),
            ("store", of_chunk(2)),
            ("device", uuid(DEVICE)),
            ("sequence", 15),
            ("slot", 14),
            ("lane index", of_chunk(3)),
            ("lane key", of_chunk(KEY)),
            ("segment", of_chunk(11)),
            ("epoch", of_chunk(12)),
            ("length", of_seal(4096)),
            ("creation", of_chunk(13)),
            ("secret", of_chunk(SECRET_NUMBER)),
        ];
        assert_fields(&read("slot header", &bytes), &expected);
    }
}

#[test]
fn saved_slot_table() {
    let mut bytes = [0; 4096];
    TableDirectory { device: DEVICE, nonce: SECRET.0, sequence: 9, slots: vec![7, 8] }.encode(&mut bytes);
    let expected = [
        ("crc", crc(&[&bytes[..8], &bytes[12..]])),
        ("count", 2),
        ("device", uuid(DEVICE)),
        ("nonce", SECRET_NUMBER),
        ("sequence", 9),
        ("slots 0 slot", 7),
        ("slots 1 slot", 8),
    ];
    let mut found = read("table directory", &bytes).flat();
    found.retain(|(_, number)| *number != 0);
    assert_eq!(found, expected.map(|(name, number)| (name.to_owned(), number)));

    let creation = CreationNumber::checked(13).unwrap();
    let id = ChunkId { creation, ..ChunkId::original(LANE, SegmentId(11), SegmentKind::Map, 4) };
    let mut entries = [None; TABLE_PAGE_ENTRIES];
    entries[1] = Some(Content::Free);
    entries[62] =
        Some(Content::Sealed(Label { id, epoch: Epoch(12), secret: SECRET }, Seal { length: 4096 }));
    TablePage { number: 5, nonce: DEVICE.into_bytes(), entries }.encode(&mut bytes);
    let expected = [
        ("crc", crc(&[&bytes[..8], &bytes[12..]])),
        ("page", 5),
        ("nonce", uuid(DEVICE)),
        ("entries 1 state", 1),
        ("entries 62 state", 3),
        ("entries 62 kind", 2),
        ("entries 62 store", 4),
        ("entries 62 lane index", 3),
        ("entries 62 lane key", KEY),
        ("entries 62 segment", 11),
        ("entries 62 epoch", 12),
        ("entries 62 creation", 13),
        ("entries 62 secret", SECRET_NUMBER),
        ("entries 62 length", 4096),
    ];
    let mut found = read("table page", &bytes).flat();
    found.retain(|(_, number)| *number != 0);
    assert_eq!(found, expected.map(|(name, number)| (name.to_owned(), number)));
}

#[test]
fn a_record_with_all_kinds_of_extents() {
    let header = Header {
        epoch: Epoch(5),
        sequence: 6,
        previous: 7,
        copy_bytes: 9,
        in_flight: 8,
        payload_bytes: 4096 + 64,
        align_shift: 9,
    };
    let checksums = [BlockChecksum { value: 21, granules: 64 }, BlockChecksum { value: 22, granules: 1 }];
    let extents = [
        Extent::Data { volume: 31, first: 32, checksums: &checksums },
        Extent::Zero { volume: 33, first: 34, count: 35 },
        Extent::Unmap { volume: 36, first: 37, count: 38 },
        Extent::Control { bytes: 39, checksum: 40 },
        Extent::Next(SegmentId(41)),
    ];
    let mut bytes = Vec::new();
    let sum = encode_header(&header, extents.into_iter(), SECRET.at(OFFSET as u32), &mut bytes);
    assert_eq!(sum, ashlar_codec::data_checksum(0, &bytes));
    let extent = |nth: usize, numbers: [u128; 5]| {
        let names = ["kind", "volume", "first", "count", "checksum"];
        let named = names.into_iter().zip(numbers);
        named.map(move |(name, number)| (format!("extents {nth} {name}"), number)).collect::<Vec<_>>()
    };
    let head = [
        ("tag", tag_of(1, &[&bytes[24..]])),
        ("version", Document::load().version("record")),
        ("alignment", 9),
        ("header length", bytes.len() as u128),
        ("epoch", 5),
        ("sequence", 6),
        ("previous", 7),
        ("payload length", 4096 + 64),
        ("extent count", 5),
        ("in flight", 8),
        ("copy length", 9),
    ];
    let mut expected: Vec<_> = head.map(|(name, number)| (name.to_owned(), number)).into();
    expected.extend(extent(0, [1, 31, 32, 2, 0]));
    let checksums = [("0 value", 21), ("0 granules", 64), ("1 value", 22), ("1 granules", 1)];
    expected.extend(checksums.map(|(name, number)| (format!("extents 0 checksums {name}"), number)));
    expected.extend(extent(1, [2, 33, 34, 35, 0]));
    expected.extend(extent(2, [3, 36, 37, 38, 0]));
    expected.extend(extent(3, [4, 0, 0, 39, 40]));
    expected.extend(extent(4, [5, 0, 41, 0, 0]));
    assert_eq!(read("record", &bytes).flat(), expected);
}

#[test]
fn a_marker_and_its_lane_record() {
    let run = |epoch, first, replicas, end| Run {
        epoch: Epoch(epoch),
        first: SegmentId(first),
        replicas: StoreSet(replicas),
        end,
    };
    let root =
        lane_record::Root { sequence: 3, segment: SegmentId(4), offset: 5, replay_start: SegmentId(11) };
    let runs = vec![
        run(8, 10, 6, RunEnd::Ended { segment: SegmentId(12), length: 13 }),
        run(9, 14, 7, RunEnd::Open { floor: 15, limit: Some(16) }),
    ];
    let record = LaneRecord { version: Version { epoch: Epoch(1), revision: 2 }, root: Some(root), runs };
    let encoded = record.encode();
    let header = Header {
        epoch: Epoch(1),
        sequence: 1,
        previous: 0,
        copy_bytes: 0,
        in_flight: 0,
        payload_bytes: 0,
        align_shift: 9,
    };
    let mut bytes = Vec::new();
    encode_header(&header, [Extent::Marker(&encoded)].into_iter(), SECRET.at(OFFSET as u32), &mut bytes);
    let marker = read("record", &bytes);
    let extent = &marker.list("extents")[0];
    let fixed = ["kind", "volume", "first", "count", "checksum"].map(|name| extent.get(name));
    assert_eq!(fixed, [6, 0, 0, encoded.len() as u64, 0]);
    let expected = [
        ("epoch", 1),
        ("revision", 2),
        ("checkpoint", 3),
        ("root 0 segment", 4),
        ("root 0 byte", 5),
        ("root 0 log segment", 11),
        ("runs 0 epoch", 8),
        ("runs 0 first", 10),
        ("runs 0 replicas", 6),
        ("runs 0 ended", 1),
        ("runs 0 last", 12),
        ("runs 0 length", 13),
        ("runs 1 epoch", 9),
        ("runs 1 first", 14),
        ("runs 1 replicas", 7),
        ("runs 1 ended", 0),
        ("runs 1 floor", 15),
        ("runs 1 limit", 16),
    ];
    assert_fields(&extent.list("lane record")[0], &expected);
    assert_eq!(read("lane record", &LaneRecord { root: None, ..record }.encode()).get("checkpoint"), 0);
}

/// Returns the map entry of a copied block, and its expected fields.
fn entry() -> (Entry, [(&'static str, u128); 4]) {
    let entry =
        Entry::new(Address { segment: SegmentId(5 | 6 << 32 | 1 << 38), position: 9 }, 64, 0x5EED, Birth(0))
            .reflinked(Birth(3));
    (
        entry,
        [
            ("segment", 5),
            ("location", 9 | (3 + 64) << 18 | 6 << 26),
            ("checksum", 0x5EED),
            ("birth", 3 | 1 << 31),
        ],
    )
}

#[test]
fn control_operations() {
    let (id, document) = (VolumeId(DEVICE), Document::load());
    let create = |thick| Control::Create { volume: 1, id, size_bytes: 2, thick };
    let created = vec![("volume", 1), ("id", uuid(DEVICE)), ("size", 2)];
    let (entry, named) = entry();
    let [segment, place, checksum, birth] = named.map(|(_, number)| number);
    let copied = vec![
        ("volume", 1),
        ("first", 2),
        ("blocks 0 segment", segment),
        ("blocks 0 location", place),
        ("blocks 0 checksum", checksum),
        ("blocks 0 birth", birth),
    ];
    let cloned = vec![("volume", 1), ("id", uuid(DEVICE)), ("snapshot", 3), ("source volume", 4)];
    let all = [
        (create(false), created.clone()),
        (
            Control::Clone { volume: 1, id, snapshot: SnapshotNumber(3), of: 4, is_base: false },
            cloned.clone(),
        ),
        (Control::Resize { volume: 1, size_bytes: 2 }, vec![("volume", 1), ("size", 2)]),
        (Control::Delete { volume: 1 }, vec![("volume", 1)]),
        (Control::Snapshot { number: SnapshotNumber(2) }, vec![("snapshot", 2)]),
        (Control::DeleteSnapshot { number: SnapshotNumber(2) }, vec![("snapshot", 2)]),
        (Control::Restore { number: SnapshotNumber(2) }, vec![("snapshot", 2)]),
        (Control::Compress { method: Compression::Lz4 }, vec![("method", 1)]),
        (Control::Reflink { volume: 1, first: 2, entries: [entry].into() }, copied.clone()),
        (Control::Noop, Vec::new()),
        (create(true), created.clone()),
        (Control::RestoreIntent, Vec::new()),
        (
            Control::CreateInherited { volume: 1, id, size_bytes: 2, parent: id },
            [created, vec![("parent", uuid(DEVICE))]].concat(),
        ),
        (Control::Clone { volume: 1, id, snapshot: SnapshotNumber(3), of: 4, is_base: true }, cloned),
        (Control::RetireSnapshot { number: SnapshotNumber(2) }, vec![("snapshot", 2)]),
        (Control::Detach { volume: 1 }, vec![("volume", 1)]),
        (Control::RestoreIntentFor { number: SnapshotNumber(2) }, vec![("snapshot", 2)]),
        (
            Control::RestoreVolume { number: SnapshotNumber(2), volume: 1 },
            vec![("snapshot", 2), ("volume", 1)],
        ),
        (
            Control::Deduplicate {
                volume: 1,
                references: [StoreReference { block: 2, store_block: 3, checksum: 4 }].into(),
            },
            vec![
                ("volume", 1),
                ("references 0 block", 2),
                ("references 0 store block", 3),
                ("references 0 checksum", 4),
            ],
        ),
        (
            Control::RestoreVolumeIntent { number: SnapshotNumber(2), volume: 1 },
            vec![("snapshot", 2), ("volume", 1)],
        ),
        (Control::Reshare { volume: 1, first: 2, entries: [entry].into() }, copied),
    ];
    let codes = document.codes("Control operation");
    assert_eq!(codes.len(), all.len());
    for ((control, expected), code) in all.into_iter().zip(codes) {
        let bytes = control.encode();
        let mut rest = &bytes[..];
        let (found, values) = document.read_code("Control operation", &mut rest).expect("it has a row");
        assert_eq!((found, rest.len()), (code, 0), "{control:?}");
        assert_fields(&values, &expected);
    }
    // No other codes are defined.
    let defined = document.codes("Control operation");
    let mut undefined = (1..=u8::MAX).filter(|code| !defined.contains(code));
    assert!(undefined.all(|code| Control::decode(&[&[code][..], &[0; 99]].concat()).is_none()));
}

/// Concatenates little-endian integers, each given with its size in bytes.
fn packed(numbers: &[(u64, usize)]) -> Vec<u8> {
    numbers.iter().flat_map(|(number, size)| number.to_le_bytes().into_iter().take(*size)).collect()
}

#[test]
fn metadata_delta_events() {
    let document = Document::load();
    let place = BlockLocation { segment: SegmentId(3), granule: 4 };
    let checksums = [BlockChecksum { granules: 5, value: 6 }].into_iter().collect();
    let all = [
        (DeltaEvent::Opened(SegmentId(1)), packed(&[(1, 5)]), vec![("segment", 1)]),
        (DeltaEvent::Sealed(SegmentId(1), 2), packed(&[(1, 5), (2, 4)]), vec![("segment", 1), ("length", 2)]),
        (
            DeltaEvent::Data { volume: 1, first: 2, checksums, place },
            packed(&[(1, 4), (2, 8), (3, 5), (4, 4), (1, 4), (5, 1), (6, 4)]),
            vec![
                ("volume", 1),
                ("first", 2),
                ("segment", 3),
                ("position", 4),
                ("blocks 0 granules", 5),
                ("blocks 0 value", 6),
            ],
        ),
        (
            DeltaEvent::Clear { volume: 1, first: 2, count: 3 },
            packed(&[(1, 4), (2, 8), (3, 4)]),
            vec![("volume", 1), ("first", 2), ("count", 3)],
        ),
        (DeltaEvent::Control(Control::Noop), packed(&[(1, 4), (10, 1)]), vec![("control 0 byte", 10)]),
    ];
    assert_eq!(document.codes("Delta event"), (1..=all.len() as u8).collect::<Vec<_>>());
    for ((event, fields, expected), code) in all.into_iter().zip(1..) {
        let bytes = [&[code][..], &fields].concat();
        assert_eq!(delta::decode(&bytes), Some(vec![event]));
        let mut rest = &bytes[..];
        let (_, values) = document.read_code("Delta event", &mut rest).expect("it has a row");
        assert!(rest.is_empty());
        assert_fields(&values, &expected);
    }
}

#[test]
fn a_batch_and_its_items() {
    let header = batch::Header { items: 1, lead_bytes: 512, payload_bytes: 640 };
    let item = Item {
        kind: ItemKind::Page(11),
        volume: 12,
        block: 13,
        granules: 14,
        checksum: 15,
        birth: Birth(16),
        address: Address { segment: SegmentId(17), position: 18 },
        position: 19,
    };
    let (fixed, items) = batch::encode(&header, &[item], SECRET.at(OFFSET as u32));
    let expected = [
        ("tag", tag_of(3, &[&fixed[24..]])),
        ("version", Document::load().version("batch")),
        ("items", 1),
        ("payload start", 512),
        ("payload length", 640),
        ("contents tag", tag_of(4, &[&items])),
    ];
    assert_fields(&read("batch", &fixed), &expected);
    let mut expected = [
        ("kind", 2),
        ("level", 11),
        ("granules", 14),
        ("volume", 12),
        ("block", 13),
        ("checksum", 15),
        ("birth", 16),
        ("virtual segment", 17),
        ("virtual position", 18),
        ("position", 19),
    ];
    assert_fields(&read("item", &items), &expected);
    (expected[0], expected[1]) = (("kind", 1), ("level", 0));
    assert_fields(
        &read(
            "item",
            &batch::encode(&header, &[Item { kind: ItemKind::Block, ..item }], SECRET.at(OFFSET as u32)).1,
        ),
        &expected,
    );
}

/// Decodes a relocation index using only the document. Returns the source segment, source position and target
/// position of each granule.
fn decode_relocation_index(document: &Document, bytes: &[u8]) -> Vec<(u64, u64, u64)> {
    let mut rest = bytes;
    let header = document.read("batch", &mut rest).expect("the index has a batch header");
    assert_eq!((header.get("items"), header.get("payload start")), (0, 64));
    assert_eq!(header.get("payload length"), rest.len() as u64, "the payload extends to the end");
    let end = document
        .read("relocation index trailer", &mut &rest[rest.len() - 16..])
        .expect("the index has a trailer");
    assert_eq!(end.get("length"), rest.len() as u64);
    assert_eq!(header.wide("contents tag"), tag_of(4, &[rest]));
    let source_count = rest.split_off(..4).expect("a count");
    let mut all = Vec::new();
    for _ in 0..u32::from_le_bytes(source_count.try_into().unwrap()) {
        let source = document.read("source", &mut rest).expect("a source");
        let (stretches, steps) = (source.list("stretches"), source.list("steps"));
        for (nth, stretch) in stretches.iter().enumerate() {
            let ends = stretches.get(nth + 1).map_or(steps.len() as u64, |next| next.get("first step"));
            let (mut from, mut to) = (stretch.get("from"), stretch.get("to"));
            for step in stretch.get("first step")..ends {
                let length = match steps[step as usize].get("length") {
                    length @ 0..192 => length,
                    length => (length - 192) * 64,
                };
                if (step - stretch.get("first step")).is_multiple_of(2) {
                    all.extend((0..length).map(|nth| (source.get("segment"), from + nth, to + nth)));
                    to += length;
                }
                from += length;
            }
        }
    }
    all
}

#[test]
fn relocation_index_maps_sources_to_targets() {
    let (mut arrivals, mut expected, mut position) = (RelocationIndex::default(), Vec::new(), 8);
    for nth in 0..200_u32 {
        // A mix of adjacent full blocks, gaps, compressed blocks and blocks from a second segment.
        let (segment, from, granules) =
            (5 + nth % 7 / 6, nth * 64 + nth / 50 * 6400, if nth % 5 == 0 { 3 } else { 64 });
        let address = Address { segment: SegmentId(segment.into()), position: from };
        let item = Item {
            kind: ItemKind::Block,
            volume: 1,
            block: 0,
            granules,
            checksum: 0,
            birth: Birth(1),
            address,
            position,
        };
        arrivals.push(SegmentId(90), &item);
        let granule = |nth| (u64::from(segment), u64::from(from + nth), u64::from(position + nth));
        expected.extend((0..u32::from(granules)).map(granule));
        position += u32::from(granules);
    }
    let bytes = arrivals.encode(SECRET.at(OFFSET as u32), bytes_max(16 << 20, 4096), 512).expect("it fits");
    let mut found = decode_relocation_index(&Document::load(), &bytes);
    found.sort_unstable();
    expected.sort_unstable();
    assert_eq!(found, expected);
}

#[test]
fn dense_and_sparse_map_pages() {
    let (entry, named) = entry();
    assert_fields(&read("entry", &entry.encode()), &named);
    for (used, form) in [(3, 1), (500, 0)] {
        let entries: Vec<_> = (0..512).map(|nth| if nth < used { entry } else { Entry::EMPTY }).collect();
        let mut bytes = Vec::new();
        map_page::encode(entries.iter().copied(), &mut bytes);
        let head = [("entries", if form == 0 { 512 } else { used as u128 }), ("form", form)];
        assert_fields(&read("page", &bytes[..8]), &head);
        assert_eq!(super::reader::entries(&Document::load(), &bytes, 512).len(), used);
    }
}

/// Returns a root, and its page entry encoded as an integer.
fn root(level: u8, segment: u64) -> (Root, u128) {
    let page = Entry::new(Address { segment: SegmentId(segment), position: 8 }, 64, 77, Birth(2));
    (Root { level, page }, u128::from_le_bytes(page.encode()))
}

/// Returns a checkpoint with every field populated and no two values equal.
pub fn checkpoint() -> Checkpoint {
    let held = SnapshotVolumeRecord {
        volume: 41,
        size_bytes: 42,
        origin: Some((SnapshotNumber(43), 44)),
        mapped: 45,
        stored: 46,
        deduplicated: 0,
        root: root(4, 47).0,
    };
    let volume = VolumeRecord {
        number: 31,
        id: VolumeId(DEVICE),
        size_bytes: 32,
        origin: Some((SnapshotNumber(33), 34)),
        mapped: 35,
        stored: 36,
        deduplicated: 0,
        root: root(3, 37).0,
    };
    let segment = |id, targets, sealed, birth, live| {
        let (id, kind) = (SegmentId(id), SegmentKind::Log);
        let mut chunks = ChunkList::default();
        if Option::is_none(&sealed) {
            chunks = ChunkList::originals(0b101);
            chunks.insert(2, CreationNumber::checked(75).unwrap());
        }
        SegmentRecord { id, kind, targets, stripe: None, checksum: None, chunks, sealed, birth, live }
    };
    Checkpoint {
        lane: LANE,
        segment: SegmentId(10),
        offset: OFFSET as u32,
        is_part: true,
        lists_in_parts: false,
        has_duplicate: true,
        sequence: 12,
        epoch: Epoch(13),
        position: Position { segment: SegmentId(14), offset: 15, sequence: 16, previous: 17 },
        birth: Birth(18),
        next_segment: 19,
        next_volume: 21,
        compression: Compression::Zstd,
        restoring: true,
        scrub: ashlar_engine::format::checkpoint::ScrubCursor {
            started_ms: 22,
            ended_ms: 23,
            next: 24,
            corrupt: [25, 26, 27, 28],
        },
        fanout_bits: 9,
        volumes: vec![volume],
        snapshots: vec![SnapshotRecord { number: SnapshotNumber(40), deleted: true, volumes: vec![held] }],
        discarded: vec![DiscardedVersionRecord {
            volume: 51,
            floor: Birth(52),
            birth: Birth(53),
            root: root(5, 54).0,
        }],
        segments: vec![
            segment(
                61,
                Some(
                    [62_u32, 63]
                        .map(|it| Target {
                            segment: SegmentId(u64::from(it)),
                            granules: it + 100,
                            end: it + 200,
                        })
                        .into(),
                ),
                Some(64),
                Birth(65),
                66,
            ),
            segment(67, None, None, Birth(68), 69),
        ],
        reflinks: vec![ReflinkRecord {
            address: Address { segment: SegmentId(71), position: 72 },
            granules: 6,
            original: true,
            count: 73,
        }],
        thick: vec![74],
        earlier_deltas: vec![(SegmentId(77), 78)],
        parts: vec![(SegmentId(79), 80)],
        table_parts: vec![TablePart { address: (SegmentId(201), 202), last: SegmentId(203), live: 204 }],
        removed_segments: vec![SegmentId(81)],
        delta: vec![82, 83],
        lineage: Lineage::default(),
    }
}

#[test]
fn checkpoint_with_every_field() {
    let state = checkpoint();
    let bytes = state.encode(SECRET);
    let expected = [
        ("version", Document::load().version("checkpoint")),
        ("length", bytes.len() as u128),
        ("sequence", 12),
        ("duplicate", 1),
        ("flags", 2 | 4),
        ("lane key", KEY),
        ("lane index", 3),
        ("segment", 10),
        ("mark", tag(SECRET_NUMBER, 0, 6, &[])),
        ("tag", tag_of(5, &[&bytes[..64], &bytes[80..]])),
        ("epoch", 13),
        ("log segment", 14),
        ("log byte", 15),
        ("log sequence", 16),
        ("log previous", 17),
        ("birth", 18),
        ("next segment", 19),
        ("next volume", 21),
        ("compression", 2),
        ("fan-out", 9),
        ("scrub started", 22),
        ("scrub ended", 23),
        ("scrub next", 24),
        ("corrupt 0 segment", 25),
        ("corrupt 1 segment", 26),
        ("corrupt 2 segment", 27),
        ("corrupt 3 segment", 28),
        ("volumes 0 number", 31),
        ("volumes 0 id", uuid(DEVICE)),
        ("volumes 0 size", 32),
        ("volumes 0 origin snapshot", 33),
        ("volumes 0 origin volume", 34),
        ("volumes 0 mapped", 35),
        ("volumes 0 stored", 36),
        ("volumes 0 level", 3),
        ("volumes 0 root", root(3, 37).1),
        ("snapshots 0 number", 40),
        ("snapshots 0 deleted", 1),
        ("snapshots 0 volumes 0 volume", 41),
        ("snapshots 0 volumes 0 size", 42),
        ("snapshots 0 volumes 0 origin snapshot", 43),
        ("snapshots 0 volumes 0 origin volume", 44),
        ("snapshots 0 volumes 0 mapped", 45),
        ("snapshots 0 volumes 0 stored", 46),
        ("snapshots 0 volumes 0 level", 4),
        ("snapshots 0 volumes 0 root", root(4, 47).1),
        ("discarded 0 volume", 51),
        ("discarded 0 floor", 52),
        ("discarded 0 birth", 53),
        ("discarded 0 level", 5),
        ("discarded 0 root", root(5, 54).1),
        ("segments 0 number", 61),
        ("segments 0 kind", 1),
        ("segments 0 relocated", 1),
        ("segments 0 targets 0 segment", 62),
        ("segments 0 targets 0 granules", 162),
        ("segments 0 targets 0 end", 262),
        ("segments 0 targets 1 segment", 63),
        ("segments 0 targets 1 granules", 163),
        ("segments 0 targets 1 end", 263),
        ("segments 0 length", 64),
        ("segments 0 birth", 65),
        ("segments 0 live", 66),
        ("segments 0 listed", 0),
        ("segments 1 number", 67),
        ("segments 1 kind", 1),
        ("segments 1 relocated", 0),
        ("segments 1 length", 0xFFFF_FFFF),
        ("segments 1 birth", 68),
        ("segments 1 live", 69),
        ("segments 1 listed", 5),
        ("segments 1 copies 0 index", 2),
        ("segments 1 copies 0 creation", 75),
        ("reflinks 0 segment", 71),
        ("reflinks 0 position", 72),
        ("reflinks 0 granules", 6),
        ("reflinks 0 original", 1),
        ("reflinks 0 count", 73),
        ("thick 0 volume", 74),
        ("earlier deltas 0 segment", 77),
        ("earlier deltas 0 byte", 78),
        ("parts 0 segment", 79),
        ("parts 0 byte", 80),
        ("table parts 0 segment", 201),
        ("table parts 0 byte", 202),
        ("table parts 0 last", 203),
        ("table parts 0 live", 204),
        ("removed segments 0 segment", 81),
        ("delta 0 byte", 82),
        ("delta 1 byte", 83),
    ];
    assert_fields(&read("checkpoint", &bytes), &expected);
}

#[test]
fn lineage_follows_the_checkpoint() {
    let lineage = Lineage {
        bases: [1].into(),
        retained: [SnapshotNumber(2)].into(),
        branch_points: [(SnapshotNumber(3), Birth(4))].into(),
        restore_target: Some(SnapshotNumber(5)),
        restored_volume: Some(6),
        parents: [(7, VolumeId(DEVICE))].into(),
    };
    let bytes = Checkpoint { lineage, lists_in_parts: true, ..checkpoint() }.encode(SECRET);
    let mut rest = &bytes[..];
    let header = Document::load().read("checkpoint", &mut rest).expect("it is a checkpoint");
    assert_eq!(header.get("flags"), 2 | 4 | 8 | 32);
    let expected = [
        ("bases 0 volume", 1),
        ("retained 0 snapshot", 2),
        ("branch points 0 snapshot", 3),
        ("branch points 0 birth", 4),
        ("restore target", 5),
        ("restored volume", 6),
        ("parents 0 volume", 7),
        ("parents 0 parent", uuid(DEVICE)),
    ];
    assert_fields(&read("lineage", rest), &expected);
}

/// Sets the version, length and tag fields of an encoded checkpoint.
fn finished(mut bytes: Vec<u8>, version: u128) -> Vec<u8> {
    let length = bytes.len() as u32;
    bytes[8..12].copy_from_slice(&version.to_le_bytes()[..4]);
    bytes[12..16].copy_from_slice(&length.to_le_bytes());
    let tag = tag_of(5, &[&bytes[..64], &bytes[80..]]);
    bytes[64..80].copy_from_slice(&tag.to_le_bytes());
    bytes
}

#[test]
fn only_the_documented_checkpoint_version_is_decoded() {
    let documented = Document::load().version("checkpoint");
    for version in 1..=documented + 1 {
        let bytes = finished(checkpoint().encode(SECRET), version);
        assert_eq!(
            Checkpoint::decode(&bytes, SECRET.at(OFFSET as u32)),
            (version == documented).then(checkpoint)
        );
        assert_eq!(Checkpoint::has_other_version(&bytes, SECRET.at(OFFSET as u32)), version != documented);
    }
}

#[test]
fn deduplicated_counts_of_a_checkpoint() {
    let mut record = checkpoint();
    record.snapshots[0].volumes[0].deduplicated = 84;
    let values = read("checkpoint", &record.encode(SECRET));
    let counts = values.list("deduplicated").iter().map(|count| count.get("blocks"));
    assert_eq!(counts.collect::<Vec<_>>(), [0, 84]);
}

#[test]
fn stripe_of_a_segment() {
    let (number, code) = (SegmentId(91), Code::new(2, 1).unwrap());
    let stripe = StripeRecord { number, code, length: 92, checksums: vec![93, 94, 95] }.into();
    let mut record = checkpoint();
    record.segments[1].stripe =
        Some(StripeSource { stripe, index: 1, secret: SECRET, stores: vec![7, 0, 63] });
    record.segments[1].sealed = Some(90);
    let values = read("checkpoint", &record.encode(SECRET));
    let source = &values.list("segments")[1];
    assert_eq!([source.get("relocated"), source.get("length")], [2, 90]);
    let expected = [
        ("number", 91),
        ("data", 2),
        ("parity", 1),
        ("index", 1),
        ("length", 92),
        ("secret", SECRET_NUMBER),
        ("data checksums 0 value", 93),
        ("data checksums 1 value", 94),
        ("parity checksums 0 value", 95),
        ("data stores 0 value", 7),
        ("data stores 1 value", 0),
        ("parity stores 0 value", 63),
    ];
    assert_fields(&source.list("stripe")[0], &expected);
}

#[test]
fn checksum_of_an_encrypted_segment() {
    let mut record = checkpoint();
    (record.segments[1].checksum, record.segments[1].sealed) = (Some(91), Some(90));
    let encoded = record.encode(SECRET);
    let values = read("checkpoint", &encoded);
    let segment = &values.list("segments")[1];
    assert_eq!([segment.get("relocated"), segment.get("length")], [3, 90]);
    assert_eq!(segment.list("ciphertext")[0].get("checksum"), 91);
    assert_eq!(Checkpoint::decode(&encoded, SECRET.at(record.offset)).unwrap().segments, record.segments);
}
