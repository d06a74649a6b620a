//! Corrupt and foreign devices: which are rejected, with which error messages, and which are repaired.

use std::rc::Rc;

use ashlar_engine::chunks::{Chunk, Chunks, Seal, StoreError};
use ashlar_engine::format::store::{
    Content, Geometry, HEADER_BYTES, Label, SLOT_HEADERS_BYTES, SlotHeader, Superblock,
};
use ashlar_engine::ids::{Epoch, LaneKey, SegmentSecret};
use ashlar_engine::store::{ChunkStore, FormatError, FormatOptions, OpenError, OpenOptions, read_superblock};
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::{DiskError, Env};
use ashlar_sim::{DiskGeometry, DiskId, Profile, Sim, SimEnv};
use uuid::Uuid;

use super::model::id;
use super::{SLOTS, fault_free, geometry, options};
use crate::harness::faulty_disk::TestDisk;

type Store = ChunkStore<SimEnv, TestDisk>;

const PAGE: u64 = 4096;

fn plan() -> Geometry {
    Geometry::plan(geometry().size_bytes, options().slot_bytes, 512, 1, 0).unwrap()
}

/// Applies `change` to the page at byte offset `page`, bypassing the store.
async fn change(env: &SimEnv, disk: DiskId, page: u64, change: impl FnOnce(&mut [u8])) {
    let disk = TestDisk::open(env, disk);
    let mut bytes = disk.read(page, env.buffers().alloc(PAGE as usize).await).await.unwrap();
    change(&mut bytes);
    disk.write(page, bytes.freeze(), Durability::Fua).await.unwrap();
}

async fn corrupt(env: &SimEnv, disk: DiskId, page: u64) {
    change(env, disk, page, |bytes| bytes[100] ^= 4).await;
}

async fn format(env: &SimEnv, disk: DiskId) -> Store {
    Store::format(env.clone(), TestDisk::open(env, disk), options()).await.unwrap()
}

async fn open(env: &SimEnv, disk: DiskId) -> Result<Store, OpenError> {
    Store::open(env.clone(), TestDisk::open(env, disk)).await
}

/// Asserts that opening fails with `error` after `corrupt_data`, and that the message says what to do.
fn assert_open_fails<F: Future<Output = ()> + 'static>(
    corrupt_data: impl FnOnce(SimEnv, DiskId) -> F + 'static,
    error: OpenError,
) {
    fault_free(|env, disk| async move {
        drop(format(&env, disk).await);
        corrupt_data(env.clone(), disk).await;
        let found = open(&env, disk).await.err();
        assert_eq!(found, Some(error.clone()));
        let text = error.to_string();
        assert!(text.contains(". ") || text.contains("; "), "the message gives no advice: {text}");
    });
}

/// Sets one byte of a superblock and updates its checksum.
fn resealed(bytes: &mut [u8], at: usize, value: u8) {
    bytes[at] = value;
    bytes[8..12].fill(0);
    let crc = ashlar_codec::crc32c_append(ashlar_codec::crc32c(&bytes[..8]), &bytes[12..512]);
    bytes[8..12].copy_from_slice(&crc.to_le_bytes());
}

/// Applies the same change to both superblocks.
async fn both(env: SimEnv, disk: DiskId, how: impl Fn(&mut [u8])) {
    change(&env, disk, 0, &how).await;
    change(&env, disk, plan().size_bytes - PAGE, &how).await;
}

#[test]
fn each_open_failure_has_its_own_error() {
    assert_open_fails(|env, disk| both(env, disk, |b| b.fill(0)), OpenError::NotFormatted);
    assert_open_fails(|env, disk| both(env, disk, |b| b[..512].fill(7)), OpenError::Foreign);
    let beyond = |b: &mut [u8]| {
        b.fill(0);
        b[1080] = 0x53;
    };
    assert_open_fails(move |env, disk| both(env, disk, beyond), OpenError::Foreign);
    assert_open_fails(|env, disk| both(env, disk, |b| resealed(b, 12, 199)), OpenError::Newer { found: 199 });
    assert_open_fails(|env, disk| both(env, disk, |b| resealed(b, 12, 1)), OpenError::Older { found: 1 });
    assert_open_fails(
        |env, disk| both(env, disk, |b| resealed(b, 17, 1)),
        OpenError::UnknownFeatures { bits: 0x100 },
    );
    let what = "checksum mismatch".to_owned();
    let corruption = OpenError::Corrupt { first: what.clone(), second: what };
    assert_open_fails(|env, disk| both(env, disk, |b| b[70] ^= 1), corruption);
    let formatted_bytes = plan().size_bytes;
    let size_bytes = formatted_bytes - 4096;
    let shrink =
        move |env: SimEnv, disk| async move { TestDisk::open(&env, disk).resize(size_bytes).await.unwrap() };
    assert_open_fails(shrink, OpenError::Truncated { size_bytes, formatted_bytes });
}

#[test]
fn wrong_cluster_or_device_is_rejected() {
    fault_free(|env, disk| async move {
        drop(format(&env, disk).await);
        let other = Some(Uuid::from_u128(77));
        let open =
            async |options| Store::open_with(env.clone(), TestDisk::open(&env, disk), options).await.err();
        let (device, cluster) = (Uuid::from_u128(1), Uuid::from_u128(2));
        let mismatch = OpenOptions { cluster: other, ..OpenOptions::default() };
        let wanted = Uuid::from_u128(77);
        assert_eq!(open(mismatch).await, Some(OpenError::OtherCluster { device, found: cluster, wanted }));
        let mismatch = OpenOptions { device: other, ..OpenOptions::default() };
        assert_eq!(open(mismatch).await, Some(OpenError::OtherDevice { found: device, wanted }));
        let right = OpenOptions { cluster: Some(cluster), device: Some(device), ..OpenOptions::default() };
        assert_eq!(open(right).await, None);
    });
}

#[test]
fn each_format_draws_a_new_secret() {
    fault_free(|env, disk| async move {
        let first = format(&env, disk).await.superblock();
        assert_eq!(read_superblock(env.clone(), &TestDisk::open(&env, disk)).await, Ok(first));
        let options = FormatOptions { overwrite: true, ..options() };
        let second =
            Store::format(env.clone(), TestDisk::open(&env, disk), options).await.unwrap().superblock();
        assert!(second.device == first.device && second.secret != first.secret);
    });
}

#[test]
fn device_with_a_larger_block_size_is_rejected() {
    let sim = Sim::new(1, Profile::fault_free());
    let node = sim.node("node", 1);
    let fine = sim.disk("fine", geometry());
    let first = sim.control();
    sim.goal_on(node, 0, |env| async move {
        drop(format(&env, fine).await);
        let coarse = DiskGeometry { block_bytes: 4096, ..geometry() };
        let coarse = first.disk_from("coarse", coarse, &first.image(fine));
        let error = OpenError::Block { block_bytes: 4096, align_bytes: 512 };
        assert_eq!(open(&env, coarse).await.err(), Some(error));
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn non_blank_device_is_formatted_only_with_overwrite() {
    fault_free(|env, disk| async move {
        let again = |options: FormatOptions| Store::format(env.clone(), TestDisk::open(&env, disk), options);
        // The signature offsets of ext4, Linux RAID and btrfs, and one near the end, where ZFS has its last
        // label.
        for at in [1080, 4096, (64 << 10) + 64, plan().size_bytes - 2 * PAGE] {
            let (page, within) = (at / PAGE * PAGE, (at % PAGE) as usize);
            change(&env, disk, page, |bytes| bytes[within] = 0x53).await;
            assert_eq!(again(options()).await.err(), Some(FormatError::Occupied(OpenError::Foreign)), "{at}");
            change(&env, disk, page, |bytes| bytes[within] = 0).await;
        }
        change(&env, disk, 0, |bytes| bytes[0] = 0x53).await;
        let overwrite = FormatOptions { overwrite: true, device: Uuid::from_u128(5), ..options() };
        let store = again(overwrite).await.unwrap();
        store.create(id(1, 1), Epoch(1), SegmentSecret::NONE).await.unwrap();
        let error = again(options()).await.err();
        let (device, cluster) = (Uuid::from_u128(5), Uuid::from_u128(2));
        assert_eq!(error, Some(FormatError::AlreadyFormatted { device, cluster }));
        let store = again(FormatOptions { overwrite: true, ..options() }).await.unwrap();
        assert!(store.list(None).is_empty() && store.report().is_clean());
        let sizes = |slot_bytes| FormatOptions { slot_bytes, overwrite: true, ..options() };
        assert!(matches!(again(sizes(48 << 10)).await.err(), Some(FormatError::Sizes { .. })));
        assert!(matches!(again(sizes(32 << 20)).await.err(), Some(FormatError::Sizes { .. })));
        assert!(matches!(again(sizes(16 << 20)).await.err(), Some(FormatError::TooSmall { .. })));
        assert!(open(&env, disk).await.is_ok(), "failed formats changed nothing");
    });
}

#[test]
fn formatting_a_hung_disk_times_out() {
    let sim = Sim::new(1, Profile::fault_free());
    let (node, disk) = (sim.node("node", 1), sim.disk("disk", geometry()));
    sim.goal_on(node, 0, move |env| async move {
        let faulty = TestDisk::open(&env, disk);
        let count = Rc::clone(&faulty.fault_schedule);
        count.hangs.set(true);
        let formatted = ChunkStore::format(env.clone(), faulty, options()).await;
        assert_eq!(formatted.err(), Some(FormatError::Unresponsive));
        count.hangs.set(false);
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn interrupted_format_can_be_repeated() {
    fault_free(|env, disk| async move {
        drop(format(&env, disk).await);
        for page in [0, plan().size_bytes - PAGE] {
            change(&env, disk, page, |bytes| bytes.fill(0)).await;
        }
        let store = format(&env, disk).await;
        store.create(id(1, 1), Epoch(1), SegmentSecret::NONE).await.unwrap();
        for page in [0, plan().size_bytes - PAGE] {
            change(&env, disk, page, |bytes| bytes.fill(0)).await;
        }
        let error = Store::format(env.clone(), TestDisk::open(&env, disk), options()).await.err();
        assert_eq!(error, Some(FormatError::Occupied(OpenError::Foreign)), "a chunk is there");
    });
}

#[test]
fn one_good_superblock_is_enough() {
    for page in [0, plan().size_bytes - PAGE] {
        fault_free(move |env, disk| async move {
            drop(format(&env, disk).await);
            corrupt(&env, disk, page).await;
            let store = open(&env, disk).await.unwrap();
            assert_eq!(store.report().superblock.as_deref(), Some("checksum mismatch"));
        });
    }
}

/// A later release has crashed between the two superblocks while it converted the device.
#[test]
fn one_superblock_of_a_later_release_keeps_the_device_closed() {
    for page in [0, plan().size_bytes - PAGE] {
        let reseal = move |at, value| {
            async move |env: SimEnv, disk| {
                change(&env, disk, page, &|b: &mut [u8]| resealed(b, at, value)).await
            }
        };
        assert_open_fails(reseal(12, 199), OpenError::Newer { found: 199 });
        assert_open_fails(reseal(17, 1), OpenError::UnknownFeatures { bits: 0x100 });
    }
}

#[test]
fn the_patrol_does_not_overwrite_a_superblock_of_a_later_release() {
    fault_free(|env, disk| async move {
        let store = format(&env, disk).await;
        change(&env, disk, 0, &|b: &mut [u8]| resealed(b, 12, 199)).await;
        store.probe().await;
        assert!(store.failure().is_some());
        assert_eq!(open(&env, disk).await.err(), Some(OpenError::Newer { found: 199 }));
    });
}

/// Creates a store with a sealed chunk in slot 0, an open chunk in slot 1, and a fence.
async fn filled(env: &SimEnv, disk: DiskId) {
    let store = format(env, disk).await;
    store.fence(LaneKey(1), Epoch(3)).await.unwrap();
    let chunk = store.create(id(1, 1), Epoch(3), SegmentSecret::NONE).await.unwrap();
    chunk.append(Epoch(3), 0, &[ashlar_env::Buf::zeroes(512)]).await.unwrap();
    chunk.seal(Epoch(3), Seal { length: 512 }).await.unwrap();
    store.create(id(1, 2), Epoch(3), SegmentSecret::NONE).await.unwrap();
}

#[test]
fn corruption_of_either_copy_is_tolerated_and_repaired() {
    for side in [0, PAGE] {
        fault_free(move |env, disk| async move {
            filled(&env, disk).await;
            corrupt(&env, disk, plan().slot_start(0) + side).await;
            corrupt(&env, disk, plan().fence_page_start(0) + side).await;
            let store = open(&env, disk).await.unwrap();
            assert_eq!(store.report().slots_degraded, [0]);
            assert_eq!(store.report().fences_degraded, [0]);
            assert_eq!(store.fence_of(LaneKey(1)), Epoch(3));
            assert!(store.stat(id(1, 1)).unwrap().sealed.is_some());
            store.delete(id(1, 1), Epoch(3)).await.unwrap();
            store.fence(LaneKey(1), Epoch(4)).await.unwrap();
            let store = open(&env, disk).await.unwrap();
            assert!(store.report().is_clean(), "{:?}", store.report());
            assert_eq!((store.list(None).len(), store.fence_of(LaneKey(1))), (1, Epoch(4)));
        });
    }
}

#[test]
fn unreadable_copy_is_treated_as_corrupt() {
    let sim = Sim::new(1, Profile::fault_free());
    let node = sim.node("node", 1);
    let disk = sim.disk("disk", geometry());
    let control = sim.control();
    sim.goal_on(node, 0, |env| async move {
        filled(&env, disk).await;
        control.break_sectors(disk, plan().slot_start(0), 512);
        control.break_sectors(disk, plan().slot_start(1) + PAGE, 512);
        let store = open(&env, disk).await.unwrap();
        assert_eq!(
            (store.report().slots_degraded.as_slice(), store.list(None).len()),
            ([0, 1].as_slice(), 2)
        );
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn a_slot_without_a_header_is_lost_until_it_is_reclaimed() {
    fault_free(|env, disk| async move {
        filled(&env, disk).await;
        for side in [0, PAGE] {
            corrupt(&env, disk, plan().slot_start(0) + side).await;
        }
        let store = open(&env, disk).await.unwrap();
        assert_eq!((store.lost(), store.report().slots_lost.len()), (vec![0], 1));
        assert!(store.open(id(1, 1)).is_none());
        assert_eq!(store.info().free, SLOTS as u32 - 2);
        for segment in 3..7 {
            store.create(id(1, segment), Epoch(3), SegmentSecret::NONE).await.unwrap();
        }
        assert_eq!(
            store.create(id(1, 9), Epoch(3), SegmentSecret::NONE).await.err(),
            Some(StoreError::Full),
            "a lost slot is not allocated"
        );
        assert_eq!(store.reclaim(1).await, Err(StoreError::NotFound), "not lost");
        assert_eq!(store.reclaim(0).await, Ok(()));
        store.create(id(1, 9), Epoch(3), SegmentSecret::NONE).await.unwrap();
        let store = open(&env, disk).await.unwrap();
        assert!(store.lost().is_empty() && store.open(id(1, 9)).is_some());
    });
}

#[test]
fn store_with_lost_fences_is_read_only() {
    fault_free(|env, disk| async move {
        filled(&env, disk).await;
        for side in [0, PAGE] {
            corrupt(&env, disk, plan().fence_page_start(0) + side).await;
        }
        let store = open(&env, disk).await.unwrap();
        assert!(store.info().failed && store.failure().unwrap().contains("fence page 0"));
        assert_eq!(store.report().fences_lost, [0]);
        let rejected = store.create(id(2, 1), Epoch(1), SegmentSecret::NONE).await.err();
        assert!(matches!(rejected, Some(StoreError::Disk(DiskError::Latched(_)))));
        let chunk = store.open(id(1, 1)).unwrap();
        assert!(chunk.read(0, env.buffers().alloc(512).await).await.is_ok());
    });
}

/// Writes both headers of a slot.
async fn plant(env: &SimEnv, disk: DiskId, slot: u32, header: SlotHeader) {
    for side in [0, PAGE] {
        let bytes = header.encode();
        change(env, disk, plan().slot_start(slot) + side, |page| {
            page[..HEADER_BYTES].copy_from_slice(&bytes)
        })
        .await;
    }
}

#[test]
fn misplaced_stale_and_duplicate_headers_are_rejected() {
    fault_free(|env, disk| async move {
        filled(&env, disk).await;
        let device = Uuid::from_u128(1);
        let content = Content::Open(Label { id: id(1, 5), epoch: Epoch(9), secret: SegmentSecret::NONE });
        let header = SlotHeader { device, slot: 2, sequence: 1 << 40, content };
        plant(&env, disk, 3, header).await;
        plant(&env, disk, 4, SlotHeader { slot: 4, device: Uuid::from_u128(99), ..header }).await;
        // An open chunk with the same id as a sealed one, and a newer header.
        let duplicate = Content::Open(Label { id: id(1, 1), epoch: Epoch(3), secret: SegmentSecret::NONE });
        plant(&env, disk, 5, SlotHeader { slot: 5, content: duplicate, ..header }).await;
        // A sealed length that exceeds the slot.
        let length = plan().chunk_bytes() + 1;
        let long = Content::Sealed(
            Label { id: id(1, 6), epoch: Epoch(3), secret: SegmentSecret::NONE },
            Seal { length },
        );
        plant(&env, disk, 2, SlotHeader { content: long, ..header }).await;
        let store = open(&env, disk).await.unwrap();
        assert_eq!(store.lost(), [2, 3, 4, 5]);
        assert_eq!(store.list(None).len(), 2);
        assert!(store.stat(id(1, 1)).unwrap().sealed.is_some());
    });
}

#[test]
fn the_layout_is_as_documented() {
    let geometry = plan();
    assert_eq!(geometry.slots, SLOTS as u32);
    assert_eq!(geometry.data_start(0) - geometry.slot_start(0), u64::from(SLOT_HEADERS_BYTES));
    assert_eq!(geometry.slot_start(1) - geometry.slot_start(0), u64::from(geometry.slot_bytes));
    fault_free(|env, disk| async move {
        drop(format(&env, disk).await);
        let disk = TestDisk::open(&env, disk);
        for at in [0, plan().size_bytes - PAGE] {
            let page = disk.read(at, env.buffers().alloc(PAGE as usize).await).await.unwrap();
            let superblock = Superblock::decode(page[..512].try_into().unwrap()).unwrap();
            assert_eq!((superblock.geometry, superblock.device), (plan(), Uuid::from_u128(1)));
        }
    });
}

#[test]
fn read_only_device_is_readable() {
    let sim = Sim::new(1, Profile::fault_free());
    let node = sim.node("node", 1);
    let disk = sim.disk("disk", geometry());
    let control = sim.control();
    sim.goal_on(node, 0, |env| async move {
        filled(&env, disk).await;
        let read_only = DiskGeometry { read_only: true, ..geometry() };
        let disk = control.disk_from("read-only", read_only, &control.image(disk));
        let store = open(&env, disk).await.unwrap();
        assert!(store.info().failed);
        assert_eq!(store.list(None).len(), 2);
        assert!(matches!(store.delete(id(1, 1), Epoch(3)).await, Err(StoreError::Disk(_))));
        assert!(store.open(id(1, 1)).is_some(), "the chunk still exists");
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}
