//! Writes the seed corpora. Run `cargo run --example engine_seeds` in this folder.

use std::fs;
use std::path::Path;

use ashlar_engine::chunks::Seal;
use ashlar_engine::format::store::{
    Content, DeviceSecret, FENCE_PAGE_ENTRIES, FenceEntry, FencePage, Geometry, Label, PAGE_BYTES,
    SlotHeader, Superblock, TableDirectory, TablePage,
};
use ashlar_engine::ids::{ChunkId, Epoch, LaneId, LaneKey, SegmentId, SegmentKind, SegmentSecret};
use ashlar_engine_fuzz::{Patch, segment_format, store_format, store_open};
use uuid::Uuid;

mod segments;

/// Patches to a device image, as (page, offset, value).
type Changes = &'static [(u8, u16, u8)];

fn save(target: &str, name: &str, bytes: &[u8]) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target);
    fs::create_dir_all(&folder).expect("the folder of the corpus");
    fs::write(folder.join(name), bytes).expect("an input");
    match target {
        "store_format" => store_format(bytes),
        "segment_format" => segment_format(bytes),
        _ => store_open(bytes),
    }
}

/// Saves two seeds for structure type `which` of `count`: one whose checksum the target recomputes, and one
/// it leaves unchanged.
fn structure(target: &str, name: &str, (which, count): (u8, u8), bytes: &[u8]) {
    save(target, name, &[&[which], bytes].concat());
    let raw = (0x80..=u8::MAX).find(|first| first % count == which).expect("one of them");
    save(target, &format!("{name}-raw"), &[&[raw], bytes].concat());
}

fn formats() {
    let (device, cluster) = (Uuid::from_u128(1), Uuid::from_u128(2));
    for (name, slot_bytes) in [("large", 16 << 20), ("tiny", 16 << 10)] {
        let geometry = Geometry::plan(1 << 30, slot_bytes, 4096, 2, 0).expect("it fits");
        let superblock =
            Superblock { device, secret: DeviceSecret([3; 16]), cluster, compatible: 0, geometry };
        structure("store_format", &format!("superblock-{name}"), (0, 3), &superblock.encode());
    }
    let lane = LaneId { key: LaneKey(0x1234), index: 5 };
    let id = ChunkId::original(lane, SegmentId(6), SegmentKind::Relocated, 2);
    let label = Label { id, epoch: Epoch(9), secret: SegmentSecret([10; 16]) };
    let seal = Seal { length: 12345 };
    let contents =
        [("free", Content::Free), ("open", Content::Open(label)), ("sealed", Content::Sealed(label, seal))];
    for (name, content) in contents {
        structure(
            "store_format",
            &format!("slot-{name}"),
            (1, 3),
            &SlotHeader { device, slot: 3, sequence: 8, content }.encode(),
        );
    }
    let mut entries = vec![None; FENCE_PAGE_ENTRIES];
    entries[1] = Some(FenceEntry { key: LaneKey(7), epoch: Epoch(3) });
    let mut bytes = [0; PAGE_BYTES as usize];
    FencePage { device, page: 0, sequence: 4, entries }.encode(&mut bytes);
    structure("store_format", "fences", (2, 3), &bytes);
    TableDirectory { device, nonce: [4; 16], sequence: 9, slots: vec![1, 2] }.encode(&mut bytes);
    structure("store_format", "table-directory", (2, 3), &bytes);
    let entries = std::array::from_fn(|at| contents.get(at).map(|(_, content)| *content));
    TablePage { number: 1, nonce: [4; 16], entries }.encode(&mut bytes);
    structure("store_format", "table-page", (2, 3), &bytes);
}

fn store_images() {
    save("store_open", "unchanged", &[]);
    let rows: [(&str, Changes); 7] = [
        ("superblock", &[(0, 70, 1)]),
        ("superblocks", &[(0, 70, 1), (1, 70, 1)]),
        ("slots", &[(0, 76, 1), (0, 77, 0), (1, 76, 1), (1, 77, 0)]),
        ("fence", &[(2, 72, 9), (2, 73, 0), (3, 72, 8), (3, 73, 0)]),
        ("header", &[(4, 12, 2), (4, 76, 0)]),
        ("headers", &[(4, 12, 1), (5, 12, 1)]),
        ("duplicates", &[(6, 56, 1), (6, 32, 99), (7, 56, 1), (7, 32, 99)]),
    ];
    for (name, patches) in rows {
        let bytes: Vec<u8> =
            patches.iter().flat_map(|&(page, at, value)| Patch { page, at, value }.encode()).collect();
        save("store_open", name, &bytes);
    }
}

fn main() {
    formats();
    store_images();
    segments::all();
}
