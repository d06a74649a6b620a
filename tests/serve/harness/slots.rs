//! Reads the superblock and the slot headers of a device, without the help of a node.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use ashlar_engine::format::store::{Content, Label, SlotHeader, Superblock};

fn read_sector(file: &File, offset: u64) -> [u8; 512] {
    let mut bytes = [0; 512];
    file.read_exact_at(&mut bytes, offset).unwrap();
    bytes
}

/// Returns the first superblock of `device`.
pub fn superblock_of(device: &Path) -> Superblock {
    Superblock::decode(&read_sector(&File::open(device).unwrap(), 0)).unwrap()
}

/// Returns the label of each open or sealed chunk on `device`, with the offset of its data in bytes.
pub fn chunks_on(device: &Path) -> Vec<(u64, Label)> {
    let file = File::open(device).unwrap();
    let sector = |offset| read_sector(&file, offset);
    let geometry = superblock_of(device).geometry;
    let chunk_in = |slot| match SlotHeader::decode(&sector(geometry.slot_start(slot))).ok()?.content {
        Content::Open(label) | Content::Sealed(label, _) => Some((geometry.data_start(slot), label)),
        Content::Free => None,
    };
    (0..geometry.slots).filter_map(chunk_in).collect()
}
