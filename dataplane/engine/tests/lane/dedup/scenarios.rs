//! Scripted deduplication: what is shared and freed when, and what it costs.

use std::future::Future;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_codec::{crc32c, data_checksum};
use ashlar_engine::dedup::{CallError, DedupConfig};
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::{Compression, LaneConfig};
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::timeout::within;
use ashlar_env::{Buf, Clock};
use ashlar_sim::{Crash, DiskGeometry, Profile, Sim};

use super::{BLOCK, Content, Domain, STORE, block_of, range, read, sleep, write};
use crate::body::{Body, boxed};
use crate::harness::helpers::{id, pool};
use crate::harness::world::World;
use crate::seeds::reproducible;

/// The blocks of an image, and of each write.
const IMAGE: u64 = 1024;
const WRITE: usize = 64;

const HOUR: Duration = Duration::from_secs(3600);

fn run<F: Future<Output = ()> + 'static>(index_bytes: usize, body: impl FnOnce(Rc<Domain>) -> F + 'static) {
    let dedup = DedupConfig { index_bytes, ..DedupConfig::default() };
    run_with(LaneConfig { dedup, ..LaneConfig::default() }, body);
}

fn run_with<F: Future<Output = ()> + 'static>(
    config: LaneConfig,
    body: impl FnOnce(Rc<Domain>) -> F + 'static,
) {
    run_boxed(config, boxed(body));
}

fn run_boxed(config: LaneConfig, body: Body<'static, Rc<Domain>>) {
    let sim = reproducible(Sim::new(7, Profile::fault_free()));
    let control = sim.control();
    let mut world = World::new(&control, config, DiskGeometry::of_bytes(128 << 20));
    world.slot_bytes = 1 << 20;
    let driver = control.node("driver", 1);
    control.goal_on(driver, 0, |_| async move { body(Domain::create(world, 3, 2 * IMAGE).await).await });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

fn image(seed: Content) -> Vec<Content> {
    (seed << 32..).take(IMAGE as usize).collect()
}

async fn write_image(domain: &Domain, participant: u64, first: u64, contents: &[Content]) {
    for (first, contents) in (first..).step_by(WRITE).zip(contents.chunks(WRITE)) {
        write(&domain.lane(participant), 1, first, contents).await.unwrap();
    }
}

async fn assert_image(domain: &Domain, (participant, volume): (u64, u32), contents: &[Content]) {
    for (first, contents) in (0..).step_by(WRITE).zip(contents.chunks(WRITE)) {
        assert_eq!(read(&domain.lane(participant), volume, first, contents.len()).await.unwrap(), contents);
    }
}

/// Writes image 1 to the first two participants, and deduplicates it.
async fn share_image(domain: &Domain) {
    write_image(domain, 1, 0, &image(1)).await;
    write_image(domain, 2, 0, &image(1)).await;
    domain.optimize().await.unwrap();
}

#[test]
fn duplicates_are_stored_once_and_unique_blocks_stay_private() {
    run(1 << 20, |domain| async move {
        domain.lane(2).set_compression(Compression::Lz4).await.unwrap();
        write_image(&domain, 1, IMAGE, &image(2)).await;
        share_image(&domain).await;
        assert_eq!(domain.stored_blocks().await, IMAGE);
        assert_eq!([domain.deduplicated_blocks(1).await, domain.deduplicated_blocks(2).await], [IMAGE; 2]);
        assert_eq!(domain.lane(1).report().volumes[0].stored_bytes, IMAGE * BLOCK as u64);
        assert!(domain.lane(2).report().physical_bytes <= 5 << 20, "{:?}", domain.lane(2).report());
        domain.crash(Crash::Power).await;
        assert_image(&domain, (1, 1), &[image(1), image(2)].concat()).await;
        assert_image(&domain, (2, 1), &image(1)).await;
        domain.check().await;
    });
}

#[test]
fn a_later_copy_is_deduplicated_inline_even_after_the_index_was_lost() {
    run(1 << 20, |domain| async move {
        share_image(&domain).await;
        domain.crash(Crash::Power).await;
        sleep(&domain.world.env(), Duration::from_secs(1)).await;
        // Each write has a new block and a zero block among the duplicates.
        let mut contents = image(1);
        for (nth, write) in (1..).zip(contents.chunks_mut(WRITE)) {
            (write[7], write[9]) = (nth, 0);
        }
        write_image(&domain, 3, 0, &contents).await;
        let logged_bytes = domain.lane(3).report().logged_bytes;
        assert!(logged_bytes < IMAGE * BLOCK as u64 / 10, "{logged_bytes}");
        domain.crash(Crash::Power).await;
        assert_image(&domain, (3, 1), &contents).await;
        assert_eq!(domain.deduplicated_blocks(3).await, IMAGE - 2 * IMAGE / WRITE as u64);
        domain.check().await;
    });
}

#[test]
fn an_index_of_one_byte_per_block_finds_most_of_an_image() {
    // The candidates have 24 entries and the hints 48, for 1024 blocks.
    run(IMAGE as usize, |domain| async move {
        share_image(&domain).await;
        write_image(&domain, 3, 0, &image(1)).await;
        for participant in 1..=3 {
            let blocks = domain.deduplicated_blocks(participant).await;
            assert!(blocks >= IMAGE * 8 / 10, "participant {participant}: {blocks}");
            assert_image(&domain, (participant, 1), &image(1)).await;
        }
    });
}

#[test]
fn background_rounds_deduplicate_and_free_blocks_and_then_rest() {
    run(1 << 20, |domain| async move {
        let env = domain.world.env();
        write_image(&domain, 1, 0, &image(1)).await;
        sleep(&env, HOUR / 12).await;
        write_image(&domain, 2, 0, &image(1)).await;
        sleep(&env, HOUR / 12).await;
        assert_eq!([domain.deduplicated_blocks(1).await, domain.deduplicated_blocks(2).await], [IMAGE; 2]);
        let checkpoints = domain.lane(1).activity().checkpoints;
        sleep(&env, HOUR / 12).await;
        assert_eq!(domain.lane(1).activity().checkpoints, checkpoints, "an idle participant is written to");
        for participant in [1, 2] {
            domain.lane(participant).disk(1, 4096).discard(range(0, IMAGE)).await.unwrap();
        }
        sleep(&env, HOUR / 12).await;
        assert_eq!(domain.lane(STORE.0).report().volumes[0].mapped_bytes, 0);
    });
}

#[test]
fn a_block_is_freed_with_the_last_volume_snapshot_or_clone_that_has_it() {
    run(1 << 20, |domain| async move {
        share_image(&domain).await;
        let (first, second) = (domain.lane(1), domain.lane(2));
        let snapshot = first.snapshot().await.unwrap();
        first.disk(1, 4096).discard(range(0, IMAGE)).await.unwrap();
        second.delete_volume(1).await.unwrap();
        domain.optimize().await.unwrap();
        assert_eq!(domain.stored_blocks().await, IMAGE);

        let clone = first.clone_volume(id(2), snapshot, 1).await.unwrap();
        assert_image(&domain, (1, clone), &image(1)).await;
        first.copy(clone, &[range(0, 100)], 1, 0).await.unwrap();
        first.delete_volume(clone).await.unwrap();
        first.delete_snapshot(snapshot).await.unwrap();
        domain.optimize().await.unwrap();
        assert_eq!(domain.stored_blocks().await, 100);
        assert_image(&domain, (1, 1), &image(1)[..100]).await;
        domain.check().await;
    });
}

#[test]
fn nothing_is_freed_while_a_participant_is_unreachable() {
    run(1 << 20, |domain| async move {
        share_image(&domain).await;
        domain.lane(1).delete_volume(1).await.unwrap();
        domain.unreachable.borrow_mut().insert(LaneKey(2));
        assert_eq!(domain.optimize().await, Err(CallError::Unavailable));
        assert_eq!(domain.stored_blocks().await, IMAGE);
    });
}

#[test]
fn without_the_store_writes_continue_and_reads_of_its_blocks_fail() {
    run(1 << 20, |domain| async move {
        share_image(&domain).await;
        domain.unreachable.borrow_mut().insert(STORE);
        let (env, lane) = (domain.world.env(), domain.lane(1));
        let start = env.now();
        write_image(&domain, 3, 0, &image(1)).await;
        assert!(env.now().since(start) < Duration::from_secs(1));
        assert_image(&domain, (3, 1), &image(1)).await;
        assert_eq!(read(&lane, 1, 0, 1).await, Err(DiskError::Gone));
        domain.unreachable.take();
        assert_image(&domain, (1, 1), &image(1)).await;
    });
}

#[test]
fn a_partial_write_that_waits_for_the_store_delays_no_snapshot() {
    run(1 << 20, |domain| async move {
        share_image(&domain).await;
        domain.unreachable.borrow_mut().insert(STORE);
        let (env, lane, second) = (domain.world.env(), domain.lane(1), Duration::from_secs(1));
        let disk = lane.disk(1, 512);
        let mut partial = pin!(disk.write(3584, Buf::from_heap(vec![0_u8; 512].into()), Durability::Fua));
        assert_eq!(within(&env, second, &mut partial).await, None);
        within(&env, second, lane.snapshot()).await.expect("the snapshot does not wait").unwrap();
        domain.unreachable.take();
        partial.await.unwrap();
        assert_image(&domain, (1, 1), &image(1)).await;
    });
}

#[test]
fn wrong_data_in_the_store_is_not_returned_and_verification_finds_it() {
    run(1 << 20, |domain| async move {
        share_image(&domain).await;
        let report = domain.verify(1).await;
        assert!(report.is_valid() && report.blocks == IMAGE, "{report:?}");
        write(&domain.lane(STORE.0), 1, 1, &[99]).await.unwrap();
        assert!(matches!(read(&domain.lane(1), 1, 0, 8).await, Err(DiskError::Medium(_))));
        let corruptions = domain.verify(1).await.corruptions;
        assert!(matches!(&corruptions[..], [only] if only.blocks == (0..=0)), "{corruptions:?}");
        // The corrupt block replaces no intact copy, inline or in a scan.
        write_image(&domain, 3, 0, &image(1)).await;
        domain.optimize().await.unwrap();
        assert_image(&domain, (3, 1), &image(1)).await;
    });
}

#[test]
fn thick_volumes_and_participants_that_may_not_share_keep_their_blocks() {
    run(1 << 20, |domain| async move {
        share_image(&domain).await;
        let lane = domain.lane(3);
        let thick = lane.create_thick_volume(id(2), 1 << 20).await.unwrap();
        write(&lane, thick, 0, &image(1)[..WRITE]).await.unwrap();
        domain.optimize().await.unwrap();
        domain.may_share.set(false);
        write_image(&domain, 3, 0, &image(1)).await;
        domain.optimize().await.unwrap();
        assert!(lane.report().volumes.iter().all(|volume| volume.deduplicated_bytes == 0));
        assert_image(&domain, (1, 1), &image(1)).await;
    });
}

/// The bit-reversed polynomials of CRC32C, and of the CRC64 of ECMA-182 and of NVMe, with their widths.
const CRCS: [(u64, usize); 3] = [(0x82F6_3B78, 32), (0xC96C_5795_D787_0F42, 64), (0x9A6C_9329_AC4B_C9B5, 64)];

fn crc(polynomial: u64, bytes: &[u8]) -> u64 {
    let bits = bytes.iter().flat_map(|byte| (0..8).map(move |bit| u64::from(byte >> bit & 1)));
    bits.fold(0, |crc, bit| crc >> 1 ^ (polynomial * ((crc ^ bit) & 1)))
}

/// Returns a block that differs from `block` by the product of all [`CRCS`], and thus has the same CRCs.
fn colliding(block: &[u8]) -> Vec<u8> {
    let mut product = vec![true];
    for (polynomial, width) in CRCS {
        let mut next = vec![false; product.len() + width];
        for shift in (0..=width).filter(|shift| *shift == 0 || polynomial >> (shift - 1) & 1 == 1) {
            next[shift..].iter_mut().zip(&product).for_each(|(sum, bit)| *sum ^= bit);
        }
        product = next;
    }
    let mut other = block.to_vec();
    product.iter().enumerate().for_each(|(at, bit)| other[at / 8] ^= u8::from(*bit) << (at % 8));
    other
}

#[test]
fn a_freed_block_with_the_checksum_of_zeros_is_not_read_as_zeros() {
    let dedup = DedupConfig { index_bytes: 1 << 20, ..DedupConfig::default() };
    let mut config = LaneConfig { dedup, ..LaneConfig::default() };
    // Under a random seed, 1 block in 4 billion has the checksum of zeros.
    config.planted.unseeded_checksums = true;
    run_with(config, |domain| async move {
        let forged = Buf::from_heap(crate::harness::helpers::colliding_with_zeros().into());
        assert_eq!(data_checksum(0, &forged), data_checksum(0, &[0; BLOCK]));
        for participant in [1, 2] {
            domain.lane(participant).disk(1, 4096).write(0, forged.clone(), Durability::Fua).await.unwrap();
        }
        domain.optimize().await.unwrap();
        domain.lane(STORE.0).disk(1, 4096).discard(range(1, 1)).await.unwrap();
        assert!(matches!(read(&domain.lane(1), 1, 0, 1).await, Err(DiskError::Medium(_))));
    });
}

#[test]
fn blocks_with_the_same_crcs_are_not_merged() {
    run(1 << 20, |domain| async move {
        let (original, forged) = (block_of(1), colliding(&block_of(1)));
        assert!(original != forged && crc32c(&original) == crc32c(&forged));
        assert!(CRCS.iter().all(|(polynomial, _)| crc(*polynomial, &original) == crc(*polynomial, &forged)));
        let disk = domain.lane(3).disk(1, 4096);
        let write_forged = |start| disk.write(start, Buf::from_heap(forged[..].into()), Durability::Fua);
        // The first meets the original in a scan, and the second inline.
        write_forged(0).await.unwrap();
        write_image(&domain, 1, 0, &[1, 1]).await;
        domain.optimize().await.unwrap();
        write_forged(BLOCK as u64).await.unwrap();
        assert_eq!((domain.stored_blocks().await, domain.deduplicated_blocks(3).await), (1, 0));
        domain.optimize().await.unwrap();
        assert_eq!((domain.stored_blocks().await, domain.deduplicated_blocks(3).await), (2, 2));
        let found = disk.read(0, pool().try_alloc(2 * BLOCK).unwrap()).await.unwrap();
        assert!(found[..] == forged.repeat(2));
        assert_image(&domain, (1, 1), &[1, 1]).await;
    });
}

#[test]
fn a_batch_refers_to_the_store_for_each_of_its_blocks_that_the_store_has() {
    run(1 << 20, |domain| async move {
        share_image(&domain).await;
        let (shared, lane) = (image(1), domain.lane(3));
        let writes = [(40, shared[5]), (41, 7), (3, 0), (9, shared[6]), (8, shared[7]), (1, 8)];
        let ranges = writes.map(|(block, _)| range(block, 1));
        let data = Buf::from_heap(writes.map(|(_, content)| block_of(content)).concat().into());
        lane.disk(1, 4096).write_scattered(&ranges, &data).unwrap().await.unwrap();

        let mut expected = [0; 64];
        writes.iter().for_each(|(block, content)| expected[*block as usize] = *content);
        assert_image(&domain, (3, 1), &expected).await;
        drop(lane);
        domain.crash(Crash::Power).await;
        assert_image(&domain, (3, 1), &expected).await;
        assert_eq!(domain.deduplicated_blocks(3).await, 3);
        domain.check().await;
    });
}
