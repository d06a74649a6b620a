//! Compares the committed chunk lists with the disks, throughout every simulation of several nodes.
//!
//! The auditor shares no state with the lane. It decodes each committed checkpoint from the durable contents of the disks,
//! and checks two invariants of `docs/design/segment-lists.md`:
//!
//! * A chunk enters a committed list only after it is durable, and a copy only after it is complete.
//! * No store deletes a chunk that the committed checkpoint lists.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use ashlar_engine::encryption::LaneCipher;
use ashlar_engine::format::checkpoint::{Checkpoint, CheckpointAddress, SegmentRecord};
use ashlar_engine::format::lane_record::Root;
use ashlar_engine::ids::{ChunkId, CreationNumber, SegmentId, SegmentKind};
use ashlar_sim::DiskImage;

use crate::harness::cold_start::{Slot, slots};
use crate::harness::world::{LANE, World};

/// The name under which the simulator reports a violation.
pub const CHECK: &str = "chunk lists";

/// The auditor of one lane.
pub struct Auditor {
    world: World,
    root: RefCell<Option<Root>>,
    /// The chunks that the checkpoint of `root` lists.
    listed: RefCell<BTreeSet<ChunkId>>,
    /// The chunks that were on a disk when the test replaced that disk.
    destroyed: RefCell<BTreeSet<ChunkId>>,
}

impl Auditor {
    pub fn new(world: &World) -> Self {
        let (root, listed, destroyed) = Default::default();
        Self { world: world.clone(), root, listed, destroyed }
    }

    /// Reads the lists of `root`, which the control state has just committed, and checks the chunks that are new in them.
    pub fn check_commit(&self, root: Option<Root>) {
        if self.root.replace(root) == root {
            return;
        }
        let disks = Disks::of(&self.world);
        let Some(table) = root.map_or(Some(BTreeMap::new()), |root| disks.segment_table(root)) else {
            return self.world.control.fail(CHECK, format!("no disk has the committed checkpoint {root:?}"));
        };
        let before = self.listed.take();
        for entry in table.values() {
            for id in chunks_of(entry) {
                let is_checked = before.contains(&id) || self.destroyed.borrow().contains(&id);
                if !is_checked && !disks.has_whole(id, entry) {
                    self.world
                        .control
                        .fail(CHECK, format!("{id:?} is listed before it is durable and complete"));
                }
                self.listed.borrow_mut().insert(id);
            }
        }
    }

    /// Checks a deletion that a store has carried out.
    pub fn check_deletion(&self, id: ChunkId) {
        if self.listed.borrow().contains(&id) {
            self.world
                .control
                .fail(CHECK, format!("{id:?} is deleted while the committed checkpoint lists it"));
        }
    }

    /// Records that the test is about to replace `world.disks[index]` with a blank disk.
    pub fn note_replacement(&self, index: usize) {
        let image = self.world.control.image(self.world.disks[index]);
        self.destroyed.borrow_mut().extend(slots(&image).iter().map(|slot| slot.label.id));
    }
}

/// Returns the replicas that `entry` lists, or the shards of its stripe.
fn chunks_of(entry: &SegmentRecord) -> impl Iterator<Item = ChunkId> {
    entry.chunks.iter().map(|(index, creation)| match &entry.stripe {
        Some(source) => ChunkId::shard(LANE.shards(), source.stripe.number, index, creation),
        None => ChunkId { creation, ..ChunkId::original(LANE, entry.id, entry.kind, index) },
    })
}

/// The durable contents of all disks at one moment.
struct Disks {
    images: Vec<DiskImage>,
    /// Every chunk, with the index of its disk in `images`.
    chunks: Vec<(usize, Slot)>,
    cipher: LaneCipher,
}

impl Disks {
    fn of(world: &World) -> Self {
        let images: Vec<_> = world.disks.iter().map(|disk| world.control.image(*disk)).collect();
        let on_disk = |(disk, image)| slots(image).into_iter().map(move |slot| (disk, slot));
        let chunks = images.iter().enumerate().flat_map(on_disk).collect();
        let cipher = world.key.as_ref().map(|key| LaneCipher::on_heap(LANE, key)).unwrap_or_default();
        Self { images, chunks, cipher }
    }

    /// Returns true if a disk has the chunk `id` of `entry`. Only the original of a replica may lack its seal.
    fn has_whole(&self, id: ChunkId, entry: &SegmentRecord) -> bool {
        let is_original = id.creation == CreationNumber::ORIGINAL && id.kind != SegmentKind::Shard;
        let is_whole = |slot: &Slot| slot.seal.map_or(is_original, |seal| Some(seal.length) >= entry.sealed);
        self.chunks.iter().any(|(_, slot)| slot.label.id == id && is_whole(slot))
    }

    fn checkpoint(&self, (segment, offset): CheckpointAddress) -> Option<Checkpoint> {
        let is_replica = |id: ChunkId| id.lane == LANE && id.segment == segment;
        self.chunks.iter().filter(|(_, slot)| is_replica(slot.label.id)).find_map(|(disk, slot)| {
            let read = |length_bytes: usize| {
                let start = slot.start + u64::from(offset);
                let mut bytes = self.images[*disk].read(start, length_bytes.next_multiple_of(512));
                self.cipher.decrypt(segment, offset, &mut bytes);
                bytes
            };
            Checkpoint::decode(&read(Checkpoint::length(&read(512))?), slot.label.secret.at(offset))
        })
    }

    fn segment_table(&self, root: Root) -> Option<BTreeMap<SegmentId, SegmentRecord>> {
        let newest = self.checkpoint((root.segment, root.offset))?;
        let mut table = BTreeMap::new();
        for address in newest.table_parts.iter().map(|part| part.address).chain(newest.parts) {
            table.extend(self.checkpoint(address)?.segments.into_iter().map(|entry| (entry.id, entry)));
        }
        table.extend(newest.segments.into_iter().map(|entry| (entry.id, entry)));
        newest.removed_segments.iter().for_each(|id| drop(table.remove(id)));
        Some(table)
    }
}
