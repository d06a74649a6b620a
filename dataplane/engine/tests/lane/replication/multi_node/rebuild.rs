//! The I/O of a rebuild, its order and its rate, and repairs from other nodes.

use ashlar_engine::ids::Epoch;
use ashlar_engine::lane::RebuildBudget;
use ashlar_env::Buf;
use ashlar_env::join::join;

use super::takeover::{read, write};
use super::*;
use crate::harness::helpers::pool;
use crate::harness::world::take_all_slots;

/// Segments that take several reads.
pub(super) const LARGE_SEGMENTS: Size = Size { nodes: 3, devices: 1, slots: 30, slot_bytes: 4 << 20 };

/// A record size of which no read is a multiple.
pub(super) const WRITE_BYTES: usize = 100 << 10;

pub(super) fn with_default_sizes(config: &mut Setup) {
    **config = LaneConfig::default();
    as_on_a_node(config);
}

/// Returns data whose first sector occurs in no other write.
pub(super) fn unique(with: u8) -> Buf {
    let mut data = pool().try_alloc(WRITE_BYTES).unwrap();
    data.iter_mut().enumerate().for_each(|(at, byte)| *byte = (at % 251) as u8 ^ with);
    data.freeze()
}

impl Cluster {
    fn appended_to(&self, at: usize) -> u64 {
        self.wire.appended.borrow()[&self.nodes[at]]
    }

    /// Flips a bit in the sector of node `at` that has the start of `data`.
    pub(super) async fn corrupt(&self, at: usize, data: &[u8]) {
        let (env, disk) = (self.world.control.env(self.nodes[at], 0), self.world.disks[at]);
        let image = self.world.control.image(disk);
        let find_in = |start| {
            let nth = image.read(start, 64 << 10).chunks(512).position(|sector| *sector == data[..512])?;
            Some(start + nth as u64 * 512)
        };
        let start = (0..image.size_bytes).step_by(64 << 10).find_map(find_in).expect("it was written");
        let mut sector = pool().alloc(512).await;
        sector.copy_from_slice(&data[..512]);
        sector[9] ^= 1;
        self.control_state.auditor.note_damage(at, start);
        env.open_disk(disk).write(start, sector.freeze(), Durability::Fua).await.unwrap();
    }

    /// Writes 10 MiB to volume 3, and reopens the lane with an empty store on node 2.
    pub(super) async fn lose_large_replica(&self) -> SimLane {
        let lane = self.create().await;
        self.fill(&lane).await;
        lane.close().await.unwrap();
        self.replace_node(2).await;
        self.notice_crashes().await;
        self.open(None).await.unwrap()
    }

    /// Creates volume 3, and writes 100 [`unique`] pieces to it.
    pub(super) async fn fill(&self, lane: &SimLane) {
        assert_eq!(lane.create_volume(VolumeId(Uuid::from_u128(9)), 16 << 20).await, Ok(3));
        for with in 1..=100 {
            let at = u64::from(with) * WRITE_BYTES as u64;
            lane.disk(3, 4096).write(at, unique(with), Durability::Fua).await.unwrap();
        }
    }
}

#[test]
fn a_replica_is_copied_in_large_reads_within_the_budget_of_its_new_node() {
    const BYTES_PER_SECOND: u64 = 2 << 20;
    script_on(LARGE_SEGMENTS, 1, with_default_sizes, |cluster| async move {
        let lane = cluster.lose_large_replica().await;
        let (bytes, wire) = (lane.replication_status().rebuild_bytes, &cluster.wire);
        let (reads, budget, mut last) = (wire.reads.get(), RebuildBudget::new(0), (0, 0));
        cluster.process(2).budget.set_rate(BYTES_PER_SECOND);
        let (rebuilt, time) =
            cluster.timed(lane.rebuild_within(&budget, |done, total| last = (done, total))).await;
        assert!(
            bytes > 10_000_000 && last.0 == last.1 && last.0.abs_diff(bytes) < 1 << 20,
            "{last:?} of {bytes}"
        );
        assert!(u64::from(wire.reads.get() - reads) <= (bytes >> 18) + rebuilt.unwrap() + 4);
        assert_eq!(lane.replication_status().degraded_segments, 0);
        let expected = Duration::from_millis(bytes * 1000 / BYTES_PER_SECOND);
        assert!(time.abs_diff(expected) < SHORT, "{time:?} instead of {expected:?}");
    });
}

/// The size of the volume whose replica is rebuilt under load.
const LOADED_BYTES: u64 = 192 << 20;

impl Cluster {
    /// Returns the 99th percentile of the latency of random reads and writes at depth 4, while `work` runs.
    async fn p99_during(&self, lane: &SimLane, work: impl Future<Output = ()>) -> Duration {
        let (latencies, is_done, work) = (RefCell::new(Vec::new()), Cell::new(false), Cell::new(Some(work)));
        let (disk, buffers) = (lane.disk(3, 4096), pool());
        let run = async |stream: u32| {
            if let Some(work) = work.take() {
                work.await;
                is_done.set(true);
            }
            while !is_done.get() {
                let (at, began) = (self.env.random_below(LOADED_BYTES / 4096) * 4096, self.env.now());
                match stream % 2 {
                    0 => drop(disk.read(at, buffers.alloc(4096).await).await.unwrap()),
                    _ => disk.write(at, filled(4096, 7), Durability::Fua).await.unwrap(),
                }
                latencies.borrow_mut().push(self.env.now().since(began));
            }
        };
        join((0..5).map(&run)).await;
        let mut latencies = latencies.take();
        latencies.sort();
        latencies[latencies.len() * 99 / 100]
    }
}

/// Replaces one of 3 nodes with `devices` each, while a host is busy. Returns the rate of the rebuild as a share of the
/// bandwidth of the new node's disks, and the factor by which it raises the host's p99.
fn rebuild_under_load(devices: usize, is_paced: bool) -> (f64, f64) {
    let result = Rc::new(Cell::new(None));
    let (size, measured) = (Size { nodes: 3, devices, slots: 60, slot_bytes: 4 << 20 }, Rc::clone(&result));
    script_on(size, 1, with_default_sizes, move |cluster| async move {
        // An NVMe disk with 2 GB/s and 80 us, slowed down until this network is no bottleneck.
        let (latency_mean, bytes_per_second) = (Duration::from_micros(3200), 50_000_000);
        let faults = DiskFaults { latency_mean, bytes_per_second, ..Profile::fault_free().disk };
        let limit_disks = || {
            cluster
                .world
                .disks
                .iter()
                .for_each(|disk| cluster.world.control.set_disk_faults(*disk, Some(faults)))
        };
        cluster.wire.is_unpaced.set(!is_paced);
        let lane = cluster.create().await;
        assert_eq!(lane.create_volume(VolumeId(Uuid::from_u128(9)), LOADED_BYTES).await, Ok(3));
        for at in (0..LOADED_BYTES).step_by(64 << 10) {
            lane.disk(3, 4096).write(at, filled(64 << 10, 1), Durability::Fua).await.unwrap();
        }
        limit_disks();
        let before = cluster.p99_during(&lane, cluster.sleep(Duration::from_secs(2))).await;
        lane.close().await.unwrap();
        cluster.replace_node(2).await;
        limit_disks();
        cluster.notice_crashes().await;
        let lane = cluster.open(None).await.unwrap();
        let (budget, bytes) = (cluster.process(0).budget.clone(), lane.replication_status().rebuild_bytes);
        let rebuild = async { assert!(lane.rebuild_within(&budget, |_, _| {}).await.unwrap() > 40) };
        let (during, time) = cluster.timed(cluster.p99_during(&lane, rebuild)).await;
        assert_eq!(lane.replication_status().degraded_segments, 0);
        let share = bytes as f64 / time.as_secs_f64() / (bytes_per_second * devices as u64) as f64;
        measured.set(Some((share, during.div_duration_f64(before))));
    });
    result.get().unwrap()
}

#[test]
fn a_rebuild_scales_with_the_devices_and_yields_to_hosts() {
    let [few, many] = [2, 8].map(|devices| rebuild_under_load(devices, true));
    let unpaced = rebuild_under_load(2, false);
    println!(
        "share of the disks' rate and rise of p99: {few:.2?} with 2 devices, {many:.2?} with 8, {unpaced:.2?} unpaced"
    );
    assert!(8.0 * many.0 >= 2.5 * 2.0 * few.0);
    assert!(few.0 >= 0.5 && many.0 >= 0.4);
    assert!(few.1 <= 2.0 && many.1 <= 2.0 && unpaced.1 > 2.0);
}

#[test]
fn a_segment_that_is_freed_during_its_copy_fails_no_rebuild() {
    script_on(LARGE_SEGMENTS, 1, with_default_sizes, |cluster| async move {
        let lane = cluster.lose_large_replica().await;
        // The next piece has then always been read, and waits for the append of the previous one.
        let slow = DiskFaults { bytes_per_second: 5_000_000, ..Profile::fault_free().disk };
        cluster.world.control.set_disk_faults(cluster.world.disks[2], Some(slow));
        let run = async |is_rebuild: bool| {
            if is_rebuild {
                return lane.rebuild_within(&RebuildBudget::new(0), |_, _| {}).await.map(drop);
            }
            cluster.sleep(Duration::from_millis(300)).await;
            lane.delete_volume(3).await?;
            lane.optimize().await.map(drop)
        };
        assert_eq!(join([true, false].map(&run)).await[..], [Ok(()), Ok(())]);
    });
}

#[test]
fn a_corrupt_source_is_not_copied() {
    // The first record is within a read, and the second one spans two.
    for with in [3, 10] {
        script_on(LARGE_SEGMENTS, 2, with_default_sizes, move |mut cluster| async move {
            let lane = cluster.lose_large_replica().await;
            // Whichever source the copy takes, a record of the first segment is corrupt there.
            cluster.corrupt(0, &unique(with)).await;
            cluster.corrupt(1, &unique(with + 5)).await;
            cluster.rebuild_all(&lane).await;
            lane.close().await.unwrap();
            [0, 1].into_iter().for_each(|node| cluster.crash(node));
            cluster.set_owner(2);
            cluster.planner().set_min_replicas(1);
            let stores = cluster.clients();
            cluster.sleep(SHORT).await;
            let (env, coordinator) = (cluster.world.env(), cluster.coordinator(2));
            let (lane, _) =
                Lane::open_with(env, stores, LANE, coordinator, cluster.world.config).await.unwrap();
            for with in [with, with + 5] {
                let (at, buf) = (u64::from(with) * WRITE_BYTES as u64, pool().alloc(WRITE_BYTES).await);
                assert_eq!(lane.disk(3, 4096).read(at, buf).await.unwrap()[..], unique(with)[..]);
            }
        });
    }
}

/// Node 2 has so few free slots that it gets no further segments. A move between its devices needs no further slot.
#[test]
fn copies_that_leave_the_last_slots_to_hosts_do_not_hold_up_a_drain() {
    let configure = |config: &mut Setup| {
        as_on_a_node(config);
        config.free_share_min = 256;
    };
    script_on(Size { devices: 2, ..THREE_NODES }, 3, configure, |cluster| async move {
        let lane = cluster.create().await;
        let volume = lane.create_volume(VolumeId(Uuid::from_u128(9)), 1 << 20).await.unwrap();
        for block in 0..200 {
            if block == 100 {
                cluster.crash(2);
            }
            lane.disk(volume, 4096).write(block * 4096, filled(4096, 1), Durability::Fua).await.unwrap();
        }
        cluster.restart(2);
        cluster.wait_for("the store is back", || lane.replication_status().absent.is_empty()).await;
        let pool = &cluster.process(2).pool;
        let device = pool.devices()[0].device();
        pool.set_leaving(device, true).unwrap();
        for id in take_all_slots(pool).await.into_iter().take(40) {
            pool.delete(id, Epoch(1)).await.unwrap();
        }
        for _ in 0..10 {
            cluster.sleep(Duration::from_secs(1)).await;
            lane.refresh_replicas().await;
            assert_eq!(lane.rebuild(|_, _| {}).await, Err(LaneError::Full));
        }
        assert_eq!(pool.chunks_on(device), 0);
    });
}

#[test]
fn segments_with_the_fewest_replicas_come_first() {
    script(3, as_on_a_node, |cluster| async move {
        let lane = cluster.create().await;
        let volume = lane.create_volume(VolumeId(Uuid::from_u128(9)), 1 << 20).await.unwrap();
        cluster.set_min_replicas(&lane, 1).await;
        // Only the last segments lack 2 replicas.
        for (node, blocks) in [(2, 0..140), (1, 140..150)] {
            cluster.crash(node);
            for block in blocks {
                lane.disk(volume, 4096).write(block * 4096, filled(4096, 1), Durability::Fua).await.unwrap();
            }
        }
        [1, 2].into_iter().for_each(|node| cluster.restart(node));
        cluster.wait_for("the stores are back", || lane.replication_status().absent.is_empty()).await;
        assert_eq!(lane.replication_status().replicas_min, 1);
        let mut endangered = Vec::new();
        lane.rebuild(|_, _| endangered.push(lane.replication_status().replicas_min == 1)).await.unwrap();
        assert!(
            endangered.len() > 10 && !endangered[endangered.len() / 2..].contains(&true),
            "{endangered:?}"
        );
    });
}

#[test]
fn a_returning_node_receives_what_was_written_meanwhile_and_its_open_segments() {
    /// The log and its successor, map pages, checkpoints, and the checkpoints of the rebuild itself.
    const OPEN_SEGMENTS: u64 = 5;
    // The data fills half of each store, which is where compaction starts to write too.
    let without_compaction = |config: &mut Setup| {
        as_on_a_node(config);
        config.free_share_min = 0;
    };
    for is_reopened in [false, true] {
        script(4, without_compaction, move |cluster| async move {
            let mut lane = cluster.create().await;
            let volume = lane.create_volume(VolumeId(Uuid::from_u128(9)), 2 << 20).await.unwrap();
            let fill = async |lane: &SimLane, blocks: std::ops::Range<u64>| {
                for block in blocks {
                    lane.disk(volume, 4096)
                        .write(block * 4096, filled(4096, 1), Durability::Fua)
                        .await
                        .unwrap();
                }
            };
            fill(&lane, 0..400).await;
            cluster.crash(2);
            let before = cluster.appended_to(1);
            if is_reopened {
                lane.abandon().await;
                lane = cluster.open(Some(2)).await.unwrap();
            }
            fill(&lane, 400..420).await;
            let (written, sent) = (cluster.appended_to(1) - before, cluster.appended_to(2));
            cluster.restart(2);
            cluster.wait_for("the store is back", || lane.replication_status().absent.is_empty()).await;
            cluster.rebuild_all(&lane).await;
            let received = cluster.appended_to(2) - sent;
            let limit = written + OPEN_SEGMENTS * u64::from(THREE_NODES.slot_bytes);
            assert!((20 * 4096..=limit).contains(&received), "{received} bytes, with a limit of {limit}");
            assert!(lane.replication_status().replica_bytes > 3 * limit);
        });
    }
}

#[test]
fn scrub_repairs_live_and_dead_data_from_other_nodes() {
    for (node, is_overwritten) in [(0, false), (2, false), (2, true)] {
        script(5, as_on_a_node, move |cluster| async move {
            let lane = cluster.create().await;
            write(&lane, 0, 7).await.unwrap();
            write(&lane, u64::from(!is_overwritten), 8).await.unwrap();
            lane.roll().await.unwrap();
            cluster.corrupt(node, &filled(4096, 7)).await;
            // The second pass finds nothing more.
            for _ in 0..2 {
                lane.scrub(1 << 40).await;
                assert_eq!(
                    (lane.report().scrub.corruptions, lane.replication_status().repaired),
                    (vec![], 1)
                );
            }
            assert_eq!(read(&lane, 0).await, Ok(7 + u8::from(is_overwritten)));
        });
    }
}
