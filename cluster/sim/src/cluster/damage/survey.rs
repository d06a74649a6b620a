//! The chunks of a cluster, read from the disks as they were written, without the help of a node.

use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_engine::chunks::Seal;
use ashlar_engine::format::store::{Content, PAGE_BYTES, SLOT_HEADERS_BYTES, SlotHeader, Superblock};
use ashlar_engine::ids::{ChunkId, LaneKey, SegmentId, SegmentKind};
use ashlar_engine::stripe::Code;
use ashlar_engine::testing::is_valid_stripe;
use ashlar_sim::{DiskId, DiskImage};
use ashlar_state::{GroupId, Name, State, StoreRole, store_mask};

use crate::cluster::testbed::Testbed;

/// The size of a sector, and of one copy of a slot header.
pub const SECTOR_BYTES: u64 = PAGE_BYTES as u64;

/// Identifies a segment or a stripe.
pub type Key = (LaneKey, SegmentId, SegmentKind);

/// The replicas of each segment and the shards of each stripe, ordered by their store or their shard index.
pub type Survey = BTreeMap<Key, Vec<Stored>>;

/// A chunk on a disk.
#[derive(Clone)]
pub struct Stored {
    pub id: ChunkId,
    pub seal: Option<Seal>,
    pub node: Name,
    pub disk: DiskId,
    /// The offset of its slot, in bytes.
    pub slot: u64,
    /// The length of its durable data, in bytes.
    pub length: u64,
    image: Rc<DiskImage>,
}

impl Stored {
    /// Returns what tells the chunk from the others of its segment or stripe: the store of a replica, or the index of a shard.
    pub fn position(&self) -> u8 {
        if self.id.kind == SegmentKind::Shard { self.id.shard_index() } else { self.id.store_number }
    }

    pub fn key(&self) -> Key {
        (self.id.lane.key, self.id.segment, self.id.kind)
    }

    /// Returns the offset of its data, in bytes.
    pub fn start(&self) -> u64 {
        self.slot + u64::from(SLOT_HEADERS_BYTES)
    }

    /// Returns the sector at byte `offset` of its disk.
    pub fn sector(&self, offset: u64) -> Vec<u8> {
        self.image.read(offset, SECTOR_BYTES as usize)
    }

    fn data(&self) -> Vec<u8> {
        self.image.read(self.start(), self.length as usize)
    }
}

impl std::fmt::Debug for Stored {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { id, node, disk, length, .. } = self;
        let state = if self.seal.is_some() { "sealed" } else { "open" };
        write!(f, "chunk {} of {:?} ({state}, {length} bytes, {node}, {disk:?})", id.store_number, self.key())
    }
}

fn array<const N: usize>(image: &DiskImage, offset: u64) -> [u8; N] {
    image.read(offset, N).try_into().expect("it has that length")
}

/// Lists the chunks on the connected disks of all members.
pub fn survey(bed: &Testbed) -> Survey {
    let mut survey = Survey::new();
    for machine in bed.members() {
        for chunk in machine.bays.disks().into_iter().flat_map(|disk| chunks_on(bed, &machine.name, disk)) {
            survey.entry(chunk.key()).or_default().push(chunk);
        }
    }
    survey.values_mut().for_each(|chunks| chunks.sort_by_key(Stored::position));
    survey
}

fn chunks_on(bed: &Testbed, node: &Name, disk: DiskId) -> Vec<Stored> {
    let image = Rc::new(bed.control.image(disk));
    let Ok(Superblock { geometry, .. }) = Superblock::decode(&array(&image, 0)) else { return Vec::new() };
    let chunk_in = |number| {
        let slot = geometry.slot_start(number);
        let headers = [slot, slot + SECTOR_BYTES].map(|at| SlotHeader::decode(&array(&image, at)));
        let (id, seal, length) = match headers.into_iter().flatten().max_by_key(|it| it.sequence)?.content {
            Content::Sealed(label, seal) => (label.id, Some(seal), seal.length.into()),
            Content::Open(label) => {
                // Anything older than the header is from an earlier use of the slot.
                let created = bed.control.last_write(disk, slot).unwrap_or(u64::MAX);
                let sectors = (geometry.data_start(number)..geometry.slot_start(number + 1))
                    .step_by(SECTOR_BYTES as usize);
                let written = sectors.take_while(|at| bed.control.last_write(disk, *at) > Some(created));
                (label.id, None, written.count() as u64 * SECTOR_BYTES)
            }
            Content::Free => return None,
        };
        Some(Stored { id, seal, node: node.clone(), disk, slot, length, image: Rc::clone(&image) })
    };
    (0..geometry.slots).filter_map(chunk_in).collect()
}

/// Returns how many of `chunks`, those of one segment or stripe, can be lost. Returns `None` unless that is at least
/// 1, and all are complete, valid and where they belong.
pub fn redundancy(state: &State, chunks: &[Stored]) -> Option<u8> {
    let first = &chunks[0];
    let (lane, is_stripe) = (GroupId(first.id.lane.key.0), first.id.kind == SegmentKind::Shard);
    let (_, group) = state.catalog().group_of_lane(lane)?;
    let layout = if is_stripe { &group.shard_layout } else { &group.layout };
    let sources = store_mask(layout.moves.iter().filter(|it| it.to.is_some()).map(|it| it.from));
    let stores = sources | layout.mask_of(|store| store.role == StoreRole::Regular);
    let is_in_place = |(index, chunk): (usize, &Stored)| {
        let Ok(node) = state.membership().find_node(&chunk.node).map(|it| it.node_id) else { return false };
        let store_number = chunk.id.store_number;
        (stores & layout.stores_on(node)) >> store_number & 1 == 1
            && (!is_stripe || usize::from(chunk.position()) == index)
            && chunks[..index].iter().all(|it| it.id.store_number != store_number)
            && chunk.seal == first.seal
    };
    if first.length < SECTOR_BYTES || !chunks.iter().enumerate().all(is_in_place) {
        return None;
    }
    let data: Vec<_> = chunks.iter().map(Stored::data).collect();
    if is_stripe {
        let code = group.policy.erasure_code.filter(|_| first.seal.is_some())?;
        let shards: Vec<_> = data.iter().map(Vec::as_slice).collect();
        let is_valid = is_valid_stripe(Code::new(code.data(), code.parity()).expect("a valid code"), &shards);
        return is_valid.then_some(code.parity());
    }
    let root = state.lanes().record(lane, 0)?.root?;
    let is_complete =
        chunks.len() == usize::from(group.policy.replicas) && data.iter().all(|it| *it == data[0]);
    // A takeover does without the absent replicas of a segment that it replays.
    let is_replayed = first.id.kind == SegmentKind::Log && first.id.segment.0 >= root.replay_start;
    (is_complete && chunks.len() > 1).then_some(if is_replayed { 1 } else { group.policy.replicas - 1 })
}

/// Fails the run if replicas with the same seal were written with different data, as when damage has been copied.
pub fn compare_replicas(bed: &Testbed, chunks: &[Stored]) {
    let sealed: Vec<_> =
        chunks.iter().filter(|it| it.seal.is_some() && it.id.kind != SegmentKind::Shard).collect();
    for pair in sealed.windows(2).filter(|pair| pair[0].seal == pair[1].seal) {
        let (one, other) = (pair[0].data(), pair[1].data());
        if one != other {
            let byte = one.iter().zip(&other).take_while(|(one, other)| one == other).count();
            bed.env.fail("replicas", format!("{pair:?} differ at byte {byte}; {:?}", bed.damage));
        }
    }
}
