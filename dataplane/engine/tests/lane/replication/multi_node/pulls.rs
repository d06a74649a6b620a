//! Copies from node to node: their way, their verification without a key, and their fallback through the owner.
//!
//! The owner is node 0. In most tests, node 2 has lost its replica.

use std::pin::{Pin, pin};

use ashlar_codec::crc32c;
use ashlar_engine::ids::{DeviceClass, SegmentKind};
use ashlar_engine::lane::Planted;
use ashlar_engine::stripe::Code;
use ashlar_env::join::join;

use super::rebuild::{LARGE_SEGMENTS, WRITE_BYTES, unique, with_default_sizes};
use super::*;
use crate::harness::cold_start::read_slots;
use crate::harness::helpers::pool;

/// The lanes of these seeds are unencrypted and encrypted.
const SEEDS: [u64; 2] = [1, 3];

/// Segments of which there are enough to keep all streams busy.
const SMALL_SEGMENTS: Size = Size { nodes: 3, devices: 1, slots: 60, slot_bytes: 512 << 10 };

impl Cluster {
    /// Rebuilds the replica on node 2. Returns its size, the bytes that the owner has read, and the bytes that node 2 has asked
    /// of nodes 0 and 1.
    async fn count_reads_of_rebuild(&self, lane: &SimLane) -> (u64, u64, [u64; 2]) {
        let bytes = lane.replication_status().rebuild_bytes;
        self.wire.read_bytes.take();
        lane.rebuild(|_, _| {}).await.unwrap();
        assert_eq!(lane.replication_status().degraded_segments, 0);
        let counts = self.wire.read_bytes.take();
        let read = |by: usize, of: usize| counts.get(&(self.nodes[by], self.nodes[of])).copied().unwrap_or(0);
        (bytes, read(0, 0) + read(0, 1), [read(2, 0), read(2, 1)])
    }

    /// Overwrites block `block` of the oldest full log segment on node `at` with its next block, like a misdirected write.
    async fn misdirect(&self, at: usize, block: u64) {
        let (control, disk) = (&self.world.control, self.world.disks[at]);
        let slots = read_slots(&|start, len| control.read_durable(disk, start, len)).into_iter();
        let full = slots.filter(|it| {
            it.label.id.kind == SegmentKind::Log && it.seal.is_some_and(|it| it.length > 2 << 20)
        });
        let start = full.min_by_key(|it| it.label.id).expect("a segment is full").start + block * 4096;
        let mut next = pool().alloc(4096).await;
        next.copy_from_slice(&control.read_durable(disk, start + 4096, 4096));
        self.control_state.auditor.note_damage(at, start);
        control
            .env(self.nodes[at], 0)
            .open_disk(disk)
            .write(start, next.freeze(), Durability::Fua)
            .await
            .unwrap();
    }
}

#[test]
fn the_new_node_reads_from_all_replicas_and_the_owner_reads_next_to_nothing() {
    for seed in SEEDS {
        script_on(SMALL_SEGMENTS, seed, with_default_sizes, |cluster| async move {
            let lane = cluster.lose_large_replica().await;
            let (bytes, by_owner, pulled) = cluster.count_reads_of_rebuild(&lane).await;
            // An encrypted segment that was open when the lane was closed has no checksum.
            let by_owner_max = if cluster.world.key.is_some() { bytes / 10 } else { 0 };
            assert!(by_owner <= by_owner_max, "the owner has read {by_owner} of {bytes} bytes");
            assert!(pulled.iter().all(|pulled| *pulled > bytes / 4), "{pulled:?} of {bytes} bytes");
        });
    }
}

#[test]
fn a_node_that_cannot_reach_a_source_takes_the_other() {
    for is_hung in [false, true] {
        script_on(SMALL_SEGMENTS, 1, with_default_sizes, move |cluster| async move {
            let lane = cluster.lose_large_replica().await;
            if is_hung {
                cluster.wire.unanswered_reads.set(Some((cluster.nodes[2], cluster.nodes[1])));
            } else {
                cluster.world.control.set_partition(cluster.nodes[1], cluster.nodes[2], true);
            }
            let ((bytes, by_owner, pulled), time) =
                cluster.timed(cluster.count_reads_of_rebuild(&lane)).await;
            assert!(by_owner == 0 && pulled[0] >= bytes, "{by_owner} and {pulled:?} of {bytes} bytes");
            assert!(time < Duration::from_secs(10), "more than one round of copies has waited: {time:?}");
        });
    }
}

#[test]
fn the_owner_relays_if_the_new_node_reaches_no_source() {
    for seed in SEEDS {
        script_on(SMALL_SEGMENTS, seed, with_default_sizes, |cluster| async move {
            let lane = cluster.lose_large_replica().await;
            cluster.world.control.set_partition(cluster.nodes[1], cluster.nodes[2], true);
            cluster.wire.unanswered_reads.set(Some((cluster.nodes[2], cluster.nodes[0])));
            let (bytes, by_owner, _) = cluster.count_reads_of_rebuild(&lane).await;
            assert_eq!(by_owner, bytes);
        });
    }
}

/// Each source has another block in place of one of its blocks. All blocks end in their own CRC32C, so they have the same
/// CRC32C. The auditor verifies the copy.
async fn rebuild_from_corrupt_sources(cluster: Cluster) {
    let lane = cluster.create().await;
    assert_eq!(lane.create_volume(VolumeId(Uuid::from_u128(9)), 16 << 20).await, Ok(3));
    for write in 0..5_u64 {
        let mut data = pool().alloc(1 << 20).await;
        for (number, block) in (write << 8..).zip(data.chunks_mut(4096)) {
            block.copy_from_slice(&(number + 1).to_le_bytes().repeat(512));
            let crc = crc32c(&block[..4092]);
            block[4092..].copy_from_slice(&crc.to_le_bytes());
        }
        lane.disk(3, 4096).write(write << 20, data.freeze(), Durability::Fua).await.unwrap();
    }
    lane.close().await.unwrap();
    cluster.replace_node(2).await;
    cluster.notice_crashes().await;
    let lane = cluster.open(None).await.unwrap();
    cluster.misdirect(0, 100).await;
    cluster.misdirect(1, 400).await;
    cluster.rebuild_all(&lane).await;
    assert_eq!(cluster.world.control.marks().missing(&["pull: its source was not intact"]), [""; 0]);
}

#[test]
fn a_corrupt_source_never_becomes_a_replica() {
    let run = |seed, planted| {
        let configure = |config: &mut Setup| {
            with_default_sizes(config);
            config.planted = planted;
        };
        let (profile, marks) = (Profile::fault_free(), &mut Marks::default());
        simulate_on(LARGE_SEGMENTS, seed, profile, marks, configure, rebuild_from_corrupt_sources)
    };
    for seed in SEEDS {
        run(seed, Planted::default()).unwrap_or_else(|failure| panic!("{failure}"));
    }
    let planted = Planted { ignore_corrupt_pull: true, ..Planted::default() };
    assert_violates(
        &run(SEEDS[1], planted).expect_err("the planted bug was not detected"),
        1,
        "is valid up to",
    );
}

#[test]
fn the_layout_changes_while_an_announcement_has_no_answer() {
    script_on(SMALL_SEGMENTS, 1, with_default_sizes, |cluster| async move {
        let (lane, lost) = (cluster.lose_large_replica().await, &cluster.wire.lost_announcements);
        lost.set(Some(0));
        let change = async {
            while lost.get() == Some(0) {
                cluster.sleep(Duration::from_millis(1)).await;
            }
            cluster.set_min_replicas(&lane, 1).await;
        };
        join([pin!(change) as Pin<&mut dyn Future<Output = ()>>, pin!(cluster.rebuild_all(&lane))]).await;
    });
}

/// The copy on node 2 was verified when this owner made it, and has decayed since.
#[test]
fn an_earlier_copy_is_read_before_it_becomes_the_only_replica() {
    script_on(LARGE_SEGMENTS, 1, with_default_sizes, |cluster| async move {
        let lane = cluster.lose_large_replica().await;
        cluster.rebuild_all(&lane).await;
        cluster.misdirect(2, 100).await;
        cluster.planner().set_copysets(&[[2]]);
        cluster.set_min_replicas(&lane, 1).await;
        cluster.vacate(&lane).await;
        cluster.release().await;
        for with in 1..=100 {
            let (at, buf) = (u64::from(with) * WRITE_BYTES as u64, pool().alloc(WRITE_BYTES).await);
            assert!(lane.disk(3, 4096).read(at, buf).await.unwrap()[..] == unique(with)[..]);
        }
    });
}

/// Each node has a flash device and a hard disk.
#[test]
fn a_change_of_the_class_of_a_wide_lane_moves_nothing_between_nodes() {
    const HDD: DeviceClass = DeviceClass(100);
    script_on(Size { nodes: 5, devices: 2, ..SMALL_SEGMENTS }, 1, with_default_sizes, |cluster| async move {
        let (planner, wire) = (cluster.planner(), &cluster.wire);
        let set_class = |class| planner.change_stores(StoreSet(0b11111), |store| store.class = class);
        planner.set_copysets(&[[0, 1, 2], [0, 3, 4]]);
        set_class(DeviceClass::SSD);
        let lane = cluster.create_planned().await;
        for at in 0..5 {
            for (disk, class) in cluster.disks_of(at).zip([DeviceClass::SSD, HDD]) {
                cluster.process(at).pool.set_device_class(Uuid::from_u128(1 + disk as u128), class).unwrap();
            }
        }
        cluster.fill(&lane).await;
        cluster.rebuild_all(&lane).await;
        set_class(HDD);
        lane.await_layout().await;
        cluster.sleep(Duration::from_secs(3)).await;
        wire.read_bytes.take();
        for _ in 0..3 {
            lane.rebuild(|_, _| {}).await.unwrap();
        }
        let hard_disk_is_used = |at: usize| {
            let disk = cluster.world.disks[at + 5];
            read_slots(&|start, len| cluster.world.control.read_durable(disk, start, len)).len() > 5
        };
        assert!((0..3).all(hard_disk_is_used) && lane.replication_status().moving_bytes == 0);
        let mut reads = wire.read_bytes.take();
        reads.retain(|(by, of), _| by != of);
        assert!(reads.is_empty(), "{reads:?}");
    });
}

#[test]
fn an_intact_shard_moves_without_the_owner() {
    for seed in SEEDS {
        script_on(Size { nodes: 5, ..SMALL_SEGMENTS }, seed, with_default_sizes, |cluster| async move {
            let (shards, nodes) = (cluster.planner().of(StoreKind::Shards), &cluster.nodes);
            cluster.world.code.set(Code::new(2, 1));
            shards.set_copysets(&[[0, 1, 3]]);
            cluster.planner().set_copysets(&[[0, 1]]);
            let lane = cluster.create_planned().await;
            lane.set_erasure_code(cluster.world.code.get());
            cluster.fill(&lane).await;
            lane.encode_all().await.unwrap();
            cluster.wire.read_bytes.take();
            shards.replace(3, 4);
            cluster.vacate(&lane).await;
            let reads = cluster.wire.read_bytes.take();
            let from_source = [0, 4].map(|by| reads.get(&(nodes[by], nodes[3])).copied().unwrap_or(0));
            assert!(from_source[0] == 0 && from_source[1] > 4 << 20, "{reads:?}");
            cluster.audit(&lane).await;
        });
    }
}
