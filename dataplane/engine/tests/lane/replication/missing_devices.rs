//! Any subset of the devices is missing for any number of startups and then returns untouched.
//!
//! A lane may refuse to open or to load while devices are missing. If it loads, only the segments that it reports as
//! unreachable fail, and only with a path error. Once all devices are back, it has every acknowledged write.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::Chunks;
use ashlar_engine::format::batch;
use ashlar_engine::format::relocation_index::RelocationIndex;
use ashlar_engine::ids::{ChunkId, Epoch, SegmentId, SegmentKind, SegmentSecret};
use ashlar_engine::lane::{LaneError, VerifyReport};
use ashlar_engine::log::{Coordinator, Inventory};
use ashlar_env::disk::{Disk, DiskError, Durability};
use ashlar_env::{Clock, Rng};
use ashlar_sim::{Crash, SimEnv};

use crate::harness::cold_start::sealed;
use crate::harness::faulty_disk::{InjectedFault, TestDisk};
use crate::harness::helpers::{filled, id, pool, read, write};
use crate::harness::host::Tolerance;
use crate::harness::scenario::{self, Scenario, ScenarioConfig};
use crate::harness::world::{LANE, SimLane, World};
use crate::replication::device_loss;
use crate::replication::replicas::{rebuild_all, rebuild_in_background};
use crate::seeds::seeds;
use ashlar_engine::store::Pool;

/// Outages per seed.
const OUTAGES: u32 = 4;

/// No device is slow in these runs, so none is dropped from a segment for its latency.
const NO_TIMEOUT: Duration = Duration::from_secs(1000);

/// Returns the devices whose bits are set in `mask`.
fn subset(mask: u64) -> BTreeSet<usize> {
    (0..u64::BITS as usize).filter(|device| mask >> device & 1 == 1).collect()
}

async fn sleep_below(env: &SimEnv, micros: u64) {
    env.sleep_until(env.now().plus(Duration::from_micros(env.random_below(micros)))).await;
}

impl Scenario {
    /// Runs random work, optionally with a concurrent rebuild, and crashes during or after it.
    async fn work_and_crash(&self, lane: SimLane) {
        let (workload, env) = (&self.workload, &self.env);
        let busy = workload.work(&lane);
        if env.random_below(2) == 0 {
            rebuild_in_background(workload, &lane);
        }
        match env.random_below(2) {
            0 => sleep_below(env, 60_000).await,
            _ => workload.wait_idle(env, &lane, &busy).await,
        }
        workload.record_activity(&lane);
        drop(lane);
        self.restart();
    }

    /// Starts once without a random, non-empty subset of the devices. `has_all_replicas` is true if no
    /// segment lacked a replica when the node stopped. Returns true if the lane opened.
    async fn start_with_missing_devices(&self, has_all_replicas: bool) -> bool {
        let (workload, env) = (&self.workload, &self.env);
        let world = &workload.world;
        let devices = world.disks.len() as u64;
        // Small subsets are as likely as all others together, because the lane opens with those.
        let missing = match env.random_below(2) {
            0 => subset(1 << env.random_below(devices) | 1 << env.random_below(devices)),
            _ => subset(1 + env.random_below((1 << devices) - 1)),
        };
        let must_open = has_all_replicas && missing.len() < world.replicas;
        let exceeds_redundancy = missing.len() >= world.replicas;
        *world.absent.borrow_mut() = missing;
        let pool = world.open_pool().await;
        let opening = async {
            let (lane, _) = world.open_on(&pool).await?;
            // A lane that is certain to load must serve before that.
            if !must_open {
                lane.loaded().await?;
            }
            Ok::<_, LaneError>(lane)
        };
        let lane = match opening.await {
            Ok(lane) => lane,
            Err(error) => {
                if must_open {
                    workload.fail(format!("refused although every segment has a replica: {error}"));
                }
                self.mark("refused to open");
                self.restart();
                return false;
            }
        };
        self.mark(if exceeds_redundancy { "opened beyond its redundancy" } else { "opened degraded" });
        if env.random_below(4) == 0 {
            // Recovery's own changes are the only trace of this startup.
            drop(lane);
            self.restart();
            return true;
        }
        if !must_open {
            lane.update_status().await;
            if lane.unreachable_segments() > 0 {
                self.serve_until_devices_return(&pool, &lane).await;
            }
        }
        workload.admin.reconcile(&lane).await;
        self.read_all(&lane).await;
        if env.random_below(3) == 0 {
            let busy = workload.work(&lane);
            rebuild_in_background(workload, &lane);
            sleep_below(env, 60_000).await;
            assert!(exceeds_redundancy || lane.unreachable_segments() == 0);
            let missing = world.absent.borrow().clone();
            for device in missing {
                world.rejoin(&pool, device).await;
            }
            workload.wait_idle(env, &lane, &busy).await;
            self.mark("devices rejoined an open lane");
        }
        drop(pool);
        self.work_and_crash(lane).await;
        true
    }

    /// Reads all blocks of a lane with unreachable segments, and then returns the missing devices to the open lane.
    async fn serve_until_devices_return(&self, pool: &Pool<SimEnv, TestDisk>, lane: &SimLane) {
        let (world, hosts) = (&self.workload.world, self.workload.admin.hosts());
        let tolerate =
            |outage| hosts.iter().for_each(|host| host.tolerance.update(|it| Tolerance { outage, ..it }));
        let errors_before: Vec<_> = hosts.iter().map(|host| host.errors.get()).collect();
        self.mark("opened with unreachable segments");
        tolerate(true);
        self.workload.admin.read_all_before_reconciling(lane).await;
        tolerate(false);
        // The campaign allows no other error.
        hosts.iter().zip(errors_before).for_each(|(host, errors)| host.errors.set(errors));
        let missing = world.absent.borrow().clone();
        for device in missing {
            world.rejoin(pool, device).await;
        }
        lane.update_status().await;
        assert_eq!(lane.unreachable_segments(), 0);
    }

    async fn through_outages(self) {
        let (workload, env) = (&self.workload, &self.env);
        let mut lane = self.create().await;
        let mut has_all_replicas = true;
        for _ in 0..OUTAGES {
            self.work_and_crash(lane).await;
            for _ in 0..=env.random_below(4) {
                has_all_replicas &= !self.start_with_missing_devices(has_all_replicas).await;
            }
            workload.world.absent.borrow_mut().clear();
            let Some(opened) = workload.open().await else { return };
            lane = opened;
            workload.admin.reconcile(&lane).await;
            workload.audit(&lane, env).await;
            has_all_replicas = env.random_below(4) > 0;
            if has_all_replicas {
                rebuild_all(workload, env, &lane).await;
            }
        }
    }
}

/// Runs `regressions`, which are seeds that once failed, and the usual seeds.
fn campaign(devices: usize, replicas: usize, regressions: &[u64], wanted: &[&str]) {
    let seeds = seeds(0..4);
    let kind = ScenarioConfig { name: "missing", disks: devices, replicas, timeout: NO_TIMEOUT };
    let all = regressions.iter().copied().filter(|_| seeds.end - seeds.start > 1).chain(seeds.clone());
    let (errors, marks) = scenario::all(all, |seed, marks| {
        scenario::run(seed, kind, marks, |_, faults| faults, Scenario::through_outages)
    });
    assert_eq!(errors, 0, "hosts saw I/O errors");
    if seeds.end - seeds.start >= 6 {
        assert_eq!(marks.missing(wanted), [""; 0], "never reached");
    }
}

#[test]
fn one_replica_on_three_devices() {
    campaign(3, 1, &[], &["refused to open"]);
}

#[test]
fn two_replicas_on_two_devices() {
    campaign(2, 2, &[], &["refused to open", "opened degraded"]);
}

#[test]
fn two_replicas_on_four_devices() {
    campaign(
        4,
        2,
        &[],
        &[
            "refused to open",
            "opened degraded",
            "opened with unreachable segments",
            "victim with live data compacted",
        ],
    );
}

/// Seed 204: an empty, unsealed segment without replicas stayed in the table, so the lane stayed degraded.
/// Seed 37: a lane switched its log to one device, and only then found that a part of its segment table was missing.
#[test]
fn three_replicas_on_five_devices() {
    campaign(5, 3, &[37, 204], &["refused to open", "opened degraded"]);
}

/// Restarts without the devices in `missing`, and opens the lane.
async fn restart(world: &World, missing: &BTreeSet<usize>) -> Result<SimLane, LaneError> {
    world.restart(Crash::Power);
    world.absent.borrow_mut().clone_from(missing);
    world.open().await.map(|(lane, _)| lane)
}

/// Asserts that block `n` of `volume` was last written with pattern `patterns[n]`.
async fn verify(lane: &SimLane, volume: u32, patterns: &[u8]) {
    for (block, pattern) in (0..).zip(patterns) {
        assert!(read(lane, volume, block * 4096, 4096).await == filled(4096, *pattern)[..], "block {block}");
    }
}

/// Overwrites `count` random blocks, and records their new patterns.
async fn overwrite(env: &SimEnv, lane: &SimLane, volume: u32, patterns: &mut [u8], count: usize) {
    for _ in 0..count {
        let block = env.random_below(patterns.len() as u64);
        let pattern = &mut patterns[block as usize];
        *pattern = pattern.wrapping_add(1);
        write(lane, volume, block * 4096, 4096, *pattern).await;
    }
}

/// Creates a volume, fills it with pattern 1 and returns its number and patterns.
async fn fill(lane: &SimLane, blocks: u64) -> (u32, Vec<u8>) {
    let volume = lane.create_volume(id(1), blocks * 4096).await.unwrap();
    for block in 0..blocks {
        write(lane, volume, block * 4096, 4096, 1).await;
    }
    (volume, vec![1; blocks as usize])
}

/// With some of these pairs of devices missing, the log is present, but the map pages for its last write are not. A switch of the
/// log would make the lane depend on the devices of the new run, although it has served no host.
#[test]
fn a_refused_opening_commits_nothing() {
    let refusals = Rc::new(RefCell::new(String::new()));
    let pairs = (0..1u64 << 6).filter(|mask| mask.count_ones() == 2);
    for (missing, rolls) in pairs.flat_map(|mask| (0..4).map(move |rolls| (subset(mask), rolls))) {
        let refusals = Rc::clone(&refusals);
        device_loss::run(6, move |world, _| async move {
            let lane = world.create(&world.format().await).await;
            let (volume, _) = fill(&lane, 200).await;
            lane.close().await.unwrap();
            drop(lane);
            let lane = restart(&world, &BTreeSet::new()).await.unwrap();
            for _ in 0..rolls {
                lane.roll().await.unwrap();
            }
            write(&lane, volume, 0, 4096, 2).await;
            let before = world.commits.record(LANE);
            drop(lane);
            if let Err(error) = restart(&world, &missing).await {
                refusals.borrow_mut().push_str(&error.to_string());
                assert_eq!(world.commits.record(LANE), before, "without {missing:?}: {error}");
            }
        });
    }
    assert!(
        refusals.borrow().contains("a part of its metadata has no replica"),
        "no opening has lacked a map page"
    );
}

/// The parts of this segment table fill several checkpoint segments, and the lane reads them only after it has opened. With some of
/// these pairs of devices missing, it has the log, the root and the map pages, but not all parts.
#[test]
fn a_lane_does_not_open_without_a_part_of_its_segment_table() {
    device_loss::run(4, |mut world, _| async move {
        (world.config.table_bytes_max, world.config.recent_segments) = (1, 0);
        let lane = world.create(&world.format().await).await;
        fill(&lane, 1500).await;
        drop(lane);
        let mut has_lacked_part = false;
        for missing in (0..16u64).filter(|mask| mask.count_ones() == 2).map(subset).cycle().take(120) {
            let lane = restart(&world, &BTreeSet::new()).await.unwrap();
            lane.loaded().await.unwrap();
            lane.close().await.unwrap();
            let before = world.commits.record(LANE);
            drop(lane);
            match restart(&world, &missing).await {
                Ok(lane) => assert_eq!(lane.loaded().await, Ok(()), "without {missing:?}"),
                Err(error) => {
                    assert_eq!(world.commits.record(LANE), before, "without {missing:?}: {error}");
                    has_lacked_part = error.to_string().contains("a part of its metadata has no replica");
                }
            }
            if has_lacked_part {
                return;
            }
        }
        panic!("no opening has lacked a part");
    });
}

#[test]
fn relocated_blocks_survive_a_startup_without_both_of_their_devices() {
    relocated_blocks_survive(Inventory::Partial);
}

#[test]
fn relocated_blocks_survive_a_startup_with_unreadable_slot_headers() {
    relocated_blocks_survive(Inventory::UnidentifiedSlots);
}

/// Only relocation targets record where compaction moved blocks. A startup that does not see the chunks of
/// two devices, for the reason that `inventory` gives, must not conclude that a target is empty.
fn relocated_blocks_survive(inventory: Inventory) {
    device_loss::run(4, move |world, env| async move {
        let mut lane = world.create(&world.format().await).await;
        let (volume, mut patterns) = fill(&lane, 600).await;
        overwrite(&env, &lane, volume, &mut patterns, 600).await;
        let pairs = (0..16u64).filter(|mask| mask.count_ones() == 2).map(subset);
        for missing in pairs.cycle().take(24) {
            overwrite(&env, &lane, volume, &mut patterns, 30).await;
            lane.reclaim_space().await.unwrap();
            assert!(lane.activity().relocated > 0);
            lane.close().await.unwrap();
            drop(lane);
            world.restart(Crash::Power);
            *world.absent.borrow_mut() = missing;
            let pool = world.open_pool().await;
            pool.set_inventory_source(move || Some(inventory));
            if let Ok((lane, _)) = world.open_on(&pool).await {
                // Closing writes a full checkpoint.
                let _ = lane.close().await;
            }
            drop(pool);
            lane = restart(&world, &BTreeSet::new()).await.unwrap();
            verify(&lane, volume, &patterns).await;
        }
    });
}

/// A lost write exposes the previous contents of a slot, which may end with the index of another segment.
#[test]
fn relocated_blocks_survive_a_foreign_index_in_one_replica() {
    for (device, has_damaged_batches) in [(0, false), (0, true), (1, true)] {
        device_loss::run(2, move |world, env| async move {
            let lane = world.create(&world.format().await).await;
            let (volume, mut patterns) = fill(&lane, 300).await;
            overwrite(&env, &lane, volume, &mut patterns, 200).await;
            lane.reclaim_space().await.unwrap();
            // Only a sealed target has an index.
            lane.prepare_close().await;
            lane.close().await.unwrap();
            drop(lane);
            let image = world.control.image(world.disks[device]);
            let disk = world.env().open_disk(world.disks[device]);
            let mut replaced = 0;
            for chunk in sealed(&image) {
                for (sector, offset) in chunk.bytes.chunks(512).zip((0..).step_by(512)) {
                    let batch = batch::decode_header(sector, chunk.secret.at(offset));
                    let Some(len) = batch.filter(|it| it.header.items == 0).map(|it| it.header.bytes())
                    else {
                        continue;
                    };
                    let other = SegmentSecret([1; 16]).at(offset);
                    let mut index = pool().alloc(len).await;
                    index.copy_from_slice(&RelocationIndex::default().encode(other, len, len).unwrap());
                    disk.write(chunk.start + u64::from(offset), index.freeze(), Durability::Fua)
                        .await
                        .unwrap();
                    replaced += 1;
                }
            }
            assert!(replaced > 0);
            drop(disk);
            if has_damaged_batches {
                damage_first_batches(&world).await;
            }
            let lane = restart(&world, &BTreeSet::new()).await.unwrap();
            verify(&lane, volume, &patterns).await;
            let activity = lane.activity();
            match has_damaged_batches {
                true => assert!(activity.targets_loaded_from_index > 0),
                false => assert!(activity.targets_loaded_from_batches > 0),
            }
        });
    }
}

/// Damages the header of the first batch in every replica of each sealed target of compaction. Only an intact index can then
/// locate the relocated blocks.
async fn damage_first_batches(world: &World) {
    for &id in &world.disks {
        let image = world.control.image(id);
        let disk = world.env().open_disk(id);
        for chunk in sealed(&image) {
            let has_index = chunk.bytes.chunks(512).zip((0..).step_by(512)).any(|(sector, offset)| {
                let secrets = [chunk.secret, SegmentSecret([1; 16])];
                let batch = secrets.iter().find_map(|it| batch::decode_header(sector, it.at(offset)));
                batch.is_some_and(|it| it.header.items == 0)
            });
            if has_index {
                let mut sector = pool().alloc(512).await;
                sector.copy_from_slice(&chunk.bytes[..512]);
                sector[0] ^= 1;
                disk.write(chunk.start, sector.freeze(), Durability::Fua).await.unwrap();
            }
        }
    }
}

/// Recovery would commit that end of the log, although the missing replica has the record.
#[test]
fn unreadable_record_does_not_end_the_log_while_a_device_is_missing() {
    device_loss::run(2, |world, _| async move {
        let lane = world.create(&world.format().await).await;
        let (volume, _) = fill(&lane, 1).await;
        write(&lane, volume, 0, 4096, 0xA7).await;
        drop(lane);
        let image = world.control.image(world.disks[1]);
        let (bytes, record) = (image.read(0, image.size_bytes as usize), filled(4096, 0xA7));
        let sector = bytes.chunks(512).position(|sector| sector == &record[..512]).unwrap();
        world.control.break_sectors(world.disks[1], 512 * sector as u64, 512);

        assert!(restart(&world, &BTreeSet::from([0])).await.is_err(), "only device 0 has the last write");
        verify(&restart(&world, &BTreeSet::new()).await.unwrap(), volume, &[0xA7]).await;
    });
}

/// A crash leaves the newest checkpoint, or a new log segment, on one device only. A startup without that
/// device recovers from the older state and cleans up. The leftovers must not count when the device returns.
#[test]
fn leftovers_on_a_missing_device_are_ignored_when_it_returns() {
    for device in 0..2 {
        for delay_us in (0..60).map(|step| step * 100) {
            device_loss::run(2, move |world, env| async move {
                let lane = world.create(&world.format().await).await;
                let (volume, mut patterns) = fill(&lane, 10).await;
                // The other device falls behind, and loses what it has not written when the power fails.
                world.disk_states[1 - device].slow.set(Duration::from_micros(400));
                world.control.spawn_on(world.node, world.reactor, move |_| async move {
                    let _ = lane.roll().await;
                });
                env.sleep_until(env.now().plus(Duration::from_micros(delay_us))).await;
                let next = world.fault_schedule.issued.get() + 1 + delay_us / 100 % 2;
                world.fault_schedule.injected.set(Some((next, InjectedFault::Crash(Crash::Power))));
                env.sleep_until(env.now().plus(Duration::from_secs(1))).await;
                world.disk_states[1 - device].slow.set(Duration::ZERO);

                let lane = restart(&world, &BTreeSet::from([device])).await.unwrap();
                overwrite(&env, &lane, volume, &mut patterns, 2).await;
                drop(lane);
                let lane = restart(&world, &BTreeSet::new()).await.unwrap();
                verify(&lane, volume, &patterns).await;
                assert!(lane.check().await.unwrap().is_valid());
            });
        }
    }
}

/// An old copy of the control state does not know the segment numbers that were reserved after it was made.
#[test]
fn new_segments_skip_the_numbers_on_a_missing_device() {
    device_loss::run(3, |world, _| async move {
        let pool = world.format_pool().await;
        let lane = world.create(&world.lane_stores(pool.clone()).await).await;
        fill(&lane, 1).await;
        let unseen = SegmentId(1000);
        let target = ChunkId::original(LANE, unseen, SegmentKind::Relocated, 0);
        pool.stores()[2].create(target, Epoch(1), SegmentSecret::NONE).await.unwrap();
        drop((lane, pool));

        world.restart(Crash::Power);
        world.absent.borrow_mut().insert(2);
        let pool = world.open_pool().await;
        let _opened = world.open_on(&pool).await.unwrap();
        let chunks = pool.list(Some(LANE.key));
        let new = chunks.iter().filter(|stat| stat.epoch > Epoch(1) && stat.sealed.is_none());
        let lowest = new.map(|stat| stat.id.segment).min();
        assert!(lowest > Some(unseen), "{lowest:?}");
    });
}

#[test]
fn a_lane_notices_when_all_replicas_of_a_segment_leave_the_pool() {
    device_loss::run(2, |world, _| async move {
        let pool = world.format_pool().await;
        let lane = world.create(&world.lane_stores(pool.clone()).await).await;
        let (volume, patterns) = fill(&lane, 40).await;
        let devices: Vec<_> = pool.stores().iter().map(|store| store.device()).collect();
        pool.set_inventory_source(|| Some(Inventory::Partial));
        pool.remove(devices[0], true).unwrap();
        assert_eq!(missing_segments(&lane).await, (0, 0));
        pool.remove(devices[1], true).unwrap();
        assert!(matches!(missing_segments(&lane).await, (1.., 0)));
        // The listed chunks of a device that returns need no rebuild.
        world.rejoin(&pool, 0).await;
        verify(&lane, volume, &patterns[..1]).await;
    });
}

/// Returns the number of the lane's unreachable segments, and that of its lost ones.
async fn missing_segments(lane: &SimLane) -> (usize, usize) {
    lane.update_status().await;
    (lane.unreachable_segments(), lane.lost_segments())
}

#[test]
fn a_segment_is_lost_only_once_no_device_has_it() {
    device_loss::run(2, |world, _| async move {
        let pool = world.format_pool().await;
        let lane = world.create(&world.lane_stores(pool.clone()).await).await;
        fill(&lane, 40).await;
        device_loss::fail(&world, &pool, 1).await;
        pool.remove(pool.stores()[0].device(), true).unwrap();
        assert_eq!(missing_segments(&lane).await, (0, 0), "a failed device is readable");
        pool.remove(pool.stores()[0].device(), true).unwrap();
        assert!(matches!(missing_segments(&lane).await, (0, 1..)));
    });
}

#[test]
fn a_lane_continues_when_one_of_its_devices_is_removed_and_rejoins() {
    for (device, writes_while_removed) in [(0, 0), (1, 0), (0, 100), (1, 100)] {
        device_loss::run(2, move |world, env| async move {
            let pool = world.format_pool().await;
            let lane = world.create(&world.lane_stores(pool.clone()).await).await;
            let (volume, mut patterns) = fill(&lane, 100).await;
            // The removed store must have finished its background work before the disk is opened again.
            env.sleep_until(env.now().plus(Duration::from_secs(60))).await;
            pool.remove(pool.stores()[device].device(), true).unwrap();
            overwrite(&env, &lane, volume, &mut patterns, writes_while_removed).await;
            world.rejoin(&pool, device).await;
            device_loss::rebuild_all(&env, &lane).await;
            overwrite(&env, &lane, volume, &mut patterns, 100).await;
            assert_eq!(lane.failure(), None);
            drop((lane, pool));
            let lane = restart(&world, &BTreeSet::from([1 - device])).await.unwrap();
            verify(&lane, volume, &patterns).await;
        });
    }
}

#[test]
fn a_device_that_is_removed_from_an_idle_lane_is_not_reported_as_corrupt() {
    for (device, scrubs) in [(0, false), (1, false), (0, true), (1, true)] {
        device_loss::run(2, move |world, env| async move {
            let lane = world.create(&world.format().await).await;
            fill(&lane, 100).await;
            // Background work must not be the first to notice the removal.
            env.sleep_until(env.now().plus(Duration::from_secs(60))).await;
            world.disk_states[device].gone.set(true);
            if scrubs {
                lane.scrub(u64::MAX).await;
            } else {
                let report = RefCell::<VerifyReport>::default();
                lane.verify(u64::MAX, &report).await.unwrap();
                let report = report.into_inner();
                assert!(report.blocks >= 100 && report.corruptions.is_empty(), "{report:?}");
            }
            assert_eq!((lane.scrub_progress().corruptions, lane.failure()), (0, None));
        });
    }
}

#[test]
fn a_checkpoint_waits_for_an_unreachable_map_page_and_writes_get_path_errors_meanwhile() {
    device_loss::run(4, |mut world, _| async move {
        // The map has a root and 8 leaves.
        const BLOCKS: u64 = 64;
        world.config.free_share_min = 0;
        drop(world.format().await);
        let start_without = async |world: &World, absent: &[usize]| {
            world.restart(Crash::Power);
            *world.absent.borrow_mut() = absent.iter().copied().collect();
            let pool = world.open_pool().await;
            let (lane, _) = world.open_on(&pool).await.unwrap();
            lane.loaded().await.unwrap();
            (pool, lane)
        };
        world.absent.borrow_mut().extend([2, 3]);
        let lane = world.create(&world.stores().await).await;
        let volume = lane.create_volume(id(1), BLOCKS * 4096).await.unwrap();
        for block in 0..BLOCKS {
            write(&lane, volume, block * 4096, 4096, 1).await;
        }
        lane.close().await.unwrap();
        // The checkpoint, the log, the root and the first leaf get a replica on device 2 or 3.
        let (_, lane) = start_without(&world, &[1]).await;
        write(&lane, volume, 0, 4096, 2).await;
        lane.close().await.unwrap();

        let (devices, lane) = start_without(&world, &[0, 1]).await;
        lane.update_status().await;
        assert!(lane.unreachable_segments() > 0 && lane.lost_segments() == 0);
        let (disk, last) = (lane.disk(volume, 4096), (BLOCKS - 1) * 4096);
        assert_eq!(disk.read(last, pool().alloc(4096).await).await.err(), Some(DiskError::Gone));
        let mut written = 2;
        while let Ok(()) = disk.write(last, filled(4096, written + 1), Durability::Fua).await {
            written = written.checked_add(1).filter(|count| *count < u8::MAX).expect("the log has a limit");
        }
        assert!(written > 2);
        assert_eq!(disk.write(last, filled(4096, 0xFF), Durability::Fua).await, Err(DiskError::Gone));
        assert_eq!((lane.activity().checkpoints, lane.failure()), (0, None));
        assert!(read(&lane, volume, last, 4096).await == filled(4096, written)[..]);

        for device in [0, 1] {
            world.rejoin(&devices, device).await;
        }
        lane.update_status().await;
        assert_eq!(lane.unreachable_segments(), 0);
        write(&lane, volume, last, 4096, 1).await;
        assert!(lane.check().await.unwrap().is_valid());
        for block in 1..BLOCKS {
            assert!(read(&lane, volume, block * 4096, 4096).await == filled(4096, 1)[..], "block {block}");
        }
    });
}
