//! Opens a valid store image after applying arbitrary corruption.
//!
//! Checks that the store opens or returns an error; that every slot is used, free or lost; that each chunk is
//! readable up to its stated length; and that exactly the free slots can be allocated.

use std::cell::RefCell;

use ashlar_engine::chunks::{Chunk, Chunks, Seal, StoreError};
use ashlar_engine::ids::{ChunkId, Epoch, LaneId, LaneKey, SegmentId, SegmentKind, SegmentSecret};
use ashlar_engine::store::{ChunkStore, FormatOptions};
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::{Buf, Env};
use ashlar_sim::{DiskGeometry, DiskImage, Profile, Sim, SimDisk, SimEnv};
use uuid::Uuid;

use crate::reseal;

const PAGE: usize = 4096;
const SLOTS: u64 = 4;
const SLOT_BYTES: u64 = 32 << 10;

/// Number of pages read when the store is opened: 2 copies each of the superblock, 1 fence page and 4 slot
/// headers.
const PAGES: u64 = 2 + 2 + 2 * SLOTS;

/// A change to one byte of the image.
#[derive(Clone, Copy, Debug)]
pub struct Patch {
    /// The page index, modulo the number of pages.
    pub page: u8,
    /// The byte offset in the page, modulo the page size.
    pub at: u16,
    /// Its new value.
    pub value: u8,
}

impl Patch {
    const BYTES: usize = 4;

    /// Encodes the patch as fuzzer input.
    #[must_use]
    pub fn encode(self) -> [u8; Self::BYTES] {
        let [low, high] = self.at.to_le_bytes();
        [self.page, low, high, self.value]
    }

    fn decode(bytes: &[u8; Self::BYTES]) -> Self {
        Self { page: bytes[0], at: u16::from_le_bytes([bytes[1], bytes[2]]), value: bytes[3] }
    }
}

fn geometry() -> DiskGeometry {
    DiskGeometry::of_bytes(SLOT_BYTES * (SLOTS + 1) + PAGE as u64)
}

fn page_start(page: u64) -> u64 {
    let size = geometry().size_bytes;
    match page {
        0 => 0,
        1 => size - PAGE as u64,
        2 | 3 => (page - 1) * PAGE as u64,
        _ => SLOT_BYTES + (page - 4) / 2 * SLOT_BYTES + (page - 4) % 2 * PAGE as u64,
    }
}

fn id(segment: u64) -> ChunkId {
    let lane = LaneId { key: LaneKey(1), index: 0 };
    ChunkId::original(lane, SegmentId(segment), SegmentKind::Log, 0)
}

/// Runs `task` in a simulation with one disk, initialized from `image` or else empty. Returns the resulting
/// image.
fn run<F: Future<Output = ()> + 'static>(
    image: Option<&DiskImage>,
    task: impl FnOnce(SimEnv, SimDisk) -> F,
) -> DiskImage {
    let sim = Sim::new(0, Profile::fault_free());
    let node = sim.node("node", 1);
    let disk = match image {
        Some(image) => sim.disk_from("disk", geometry(), image),
        None => sim.disk("disk", geometry()),
    };
    sim.goal_on(node, 0, |env| {
        let disk = env.open_disk(disk);
        task(env, disk)
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    sim.image(disk)
}

/// Creates a store with a sealed chunk, an open chunk, a previously used free slot, and a fence.
async fn make(env: SimEnv, disk: SimDisk) {
    let options = FormatOptions::new(Uuid::from_u128(1), Uuid::from_u128(2));
    let options = FormatOptions { slot_bytes: SLOT_BYTES as u32, fence_entries: 1, ..options };
    let store = ChunkStore::format(env, disk, options).await.expect("a blank disk is formatted");
    store.fence(LaneKey(1), Epoch(3)).await.expect("a slot is free");
    for segment in 1..=3 {
        let chunk = store.create(id(segment), Epoch(3), SegmentSecret::NONE).await.expect("a slot is free");
        chunk.append(Epoch(3), 0, &[Buf::zeroes(512)]).await.expect("it is open");
        if segment != 2 {
            let seal = Seal { length: 512 };
            chunk.seal(Epoch(3), seal).await.expect("it is open");
        }
    }
    store.delete(id(3), Epoch(3)).await.expect("it is there");
}

thread_local! {
    static IMAGE: RefCell<Option<DiskImage>> = const { RefCell::new(None) };
}

/// Fuzzes opening a store. `data` is a sequence of 4-byte patches, applied in order. A page with an even
/// number of patches gets its checksum recomputed.
pub fn store_open(data: &[u8]) {
    let image = IMAGE.with_borrow_mut(|image| image.get_or_insert_with(|| run(None, make)).clone());
    let patches: Vec<Patch> =
        data.as_chunks::<{ Patch::BYTES }>().0.iter().take(64).map(Patch::decode).collect();
    run(Some(&image), |env, disk| async move {
        for page in 0..PAGES {
            let of_page: Vec<&Patch> =
                patches.iter().filter(|patch| u64::from(patch.page) % PAGES == page).collect();
            if !of_page.is_empty() {
                apply(&env, &disk, page, &of_page).await;
            }
        }
        if let Ok(store) = ChunkStore::open(env.clone(), disk).await {
            use_all(&env, &store).await;
        }
    });
}

async fn apply(env: &SimEnv, disk: &SimDisk, page: u64, patches: &[&Patch]) {
    let buf = env.buffers().alloc(PAGE).await;
    let mut bytes = disk.read(page_start(page), buf).await.expect("the disk is healthy");
    for patch in patches {
        bytes[usize::from(patch.at) % PAGE] = patch.value;
    }
    if patches.len().is_multiple_of(2) {
        let is_fence = page == 2 || page == 3;
        reseal(&mut bytes[..if is_fence { PAGE } else { 512 }]);
    }
    disk.write(page_start(page), bytes.freeze(), Durability::Fua).await.expect("the disk is healthy");
}

async fn use_all(env: &SimEnv, store: &ChunkStore<SimEnv, SimDisk>) {
    let info = store.info();
    let chunks = store.list(None);
    assert_eq!(chunks.len() + store.lost().len() + info.free as usize, info.slots as usize);
    for stat in &chunks {
        let chunk = store.open(stat.id).expect("it is listed");
        let len = stat.sealed.map_or(info.chunk_bytes, |seal| seal.length.next_multiple_of(info.align_bytes));
        for at in (0..len).step_by(PAGE) {
            let buf = env.buffers().alloc((len - at).min(PAGE as u32) as usize).await;
            chunk.read(at, buf).await.expect("the disk is healthy");
        }
    }
    for segment in 0..=info.free {
        let lane = LaneId { key: LaneKey(u64::MAX), index: u16::MAX };
        let id = ChunkId::original(lane, SegmentId(segment.into()), SegmentKind::Relocated, 3);
        let taken = store.stat(id).is_some();
        match store.create(id, Epoch(u64::MAX), SegmentSecret::NONE).await.err() {
            None => assert!(segment < info.free && !taken && !info.failed),
            Some(StoreError::Exists) => assert!(taken),
            Some(StoreError::Full) => assert_eq!(store.info().free, 0),
            Some(StoreError::Disk(_)) => assert!(info.failed),
            Some(other) => panic!("{other}"),
        }
    }
}
