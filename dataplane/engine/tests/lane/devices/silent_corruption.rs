//! Media that lose, misdirect or corrupt acknowledged writes, or lose existing data. With one replica, reads
//! return correct data or an error, and recovery either opens the lane or refuses to. With two replicas, one
//! of them on a healthy disk, hosts see no errors.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::format::control::Control;
use ashlar_engine::lane::{Compression, LaneConfig, LaneError};
use ashlar_env::disk::{Disk, Durability};
use ashlar_env::units::ByteRange;
use ashlar_env::{Clock, Env, Rng};
use ashlar_sim::{Crash, DiskFaults, DiskGeometry, Failure, Marks, Prng, Profile, Rate, Sim};

use crate::devices::faults::{seeds, work};
use crate::harness::cold_start::sealed;
use crate::harness::helpers::{self, filled, id, write};
use crate::harness::scenario::{self, ROUNDS, Scenario, ScenarioConfig};
use crate::harness::world::{SimLane, World, tiny};
use crate::seeds::reproducible;

/// Chooses a random mix of silent device faults and latent sector errors.
fn draw(rng: &mut Prng, disk: DiskFaults) -> DiskFaults {
    let mut rate = |most: u64| if rng.below(2) == 0 { Rate::NEVER } else { Rate(rng.below(most) as u32) };
    DiskFaults {
        latent_read_error: rate(20_000),
        lost_write: rate(20_000),
        misdirected_write: rate(20_000),
        bit_rot: rate(20_000),
        ..disk
    }
}

impl Scenario {
    /// Enables or disables the faults of the first disk.
    fn set_faulty(&self, is_faulty: bool) {
        let world = &self.workload.world;
        world.control.set_disk_faults(world.disks[0], is_faulty.then_some(self.faults));
    }

    /// Appends a few records that are not lost. Only a later record proves that a record was acknowledged, so
    /// a lost write at the log's tail is indistinguishable from a crash. Returns true if the lane accepts
    /// them.
    async fn append_marker_records(&self, lane: &SimLane) -> bool {
        for _ in 0..3 {
            if lane.set_compression(Compression::None).await.is_err() {
                return false;
            }
        }
        true
    }

    async fn run_on_faulty_medium(self) {
        let control = &self.workload.world.control;
        let disk = self.workload.world.disks[0];
        let mut lane = self.create().await;
        for _ in 0..ROUNDS {
            let busy = work(&self.workload, &lane);
            self.env
                .sleep_until(self.env.now().plus(Duration::from_micros(self.env.random_below(30_000))))
                .await;
            self.tolerate(true);
            self.set_faulty(true);
            self.workload.wait_idle(&self.env, &lane, &busy).await;
            self.set_faulty(false);
            self.read_all(&lane).await;
            if !self.append_marker_records(&lane).await {
                self.mark("a lane stopped accepting writes");
                control.heal_disk(disk);
            }
            drop(lane);
            self.restart();
            lane = match self.workload.world.open().await {
                Ok((lane, _)) => lane,
                Err(error) => {
                    // The medium can destroy both duplicates of the committed checkpoint, which makes the lane incomplete.
                    if !matches!(
                        error,
                        LaneError::Corrupt(_) | LaneError::Incomplete(_) | LaneError::Store(_)
                    ) {
                        return self.workload.fail(format!("open: {error}"));
                    }
                    self.mark("a lane failed to open");
                    control.heal_disk(disk);
                    self.restart();
                    // The failed startup must not have modified anything.
                    let Some(lane) = self.workload.open().await else { return };
                    lane
                }
            };
            self.read_all(&lane).await;
        }
        drop(lane);
        control.heal_disk(disk);
        self.restart();
        let Some(lane) = self.workload.open().await else { return };
        // Blocks that an earlier startup could not locate stay unreadable, because their relocation is
        // recorded only with the blocks themselves.
        self.read_all(&lane).await;
    }

    /// Keeps the second disk from being so slow that a takeover leaves it behind, which happens after 500 ms whatever the lane's
    /// timeouts are. The lane would then continue with the faulty disk alone.
    fn limit_delays_of_healthy_disk(&self) {
        let never = Rate::NEVER;
        let healthy = DiskFaults {
            slow_max: self.faults.slow_max.min(Duration::from_millis(100)),
            latent_read_error: never,
            lost_write: never,
            misdirected_write: never,
            bit_rot: never,
            ..self.faults
        };
        let world = &self.workload.world;
        world.control.set_disk_faults(world.disks[1], Some(healthy));
    }

    async fn run_with_healthy_replica(self) {
        let mut lane = self.create().await;
        self.limit_delays_of_healthy_disk();
        self.set_faulty(true);
        for _ in 0..ROUNDS {
            let busy = self.workload.work(&lane);
            if self.env.random_below(2) == 0 {
                let time = Duration::from_micros(self.env.random_below(60_000));
                self.env.sleep_until(self.env.now().plus(time)).await;
            } else {
                self.workload.wait_idle(&self.env, &lane, &busy).await;
                self.read_all(&lane).await;
                self.workload.admin.compare(&lane, &self.env).await;
            }
            self.workload.record_activity(&lane);
            drop(lane);
            self.restart();
            let Some(found) = self.workload.open().await else { return };
            lane = found;
            self.workload.admin.reconcile(&lane).await;
            self.read_all(&lane).await;
            self.workload.admin.compare(&lane, &self.env).await;
        }
    }
}

/// Runs one seed with `replicas` replicas on the same number of disks.
fn run(seed: u64, replicas: usize, marks: &mut Marks) -> Result<u64, Failure> {
    // Use a long timeout: dropping the healthy device for being slow would leave only the faulty one.
    let kind =
        ScenarioConfig { name: "media", disks: replicas, replicas, timeout: Duration::from_secs(1000) };
    scenario::run(seed, kind, marks, draw, move |scenario| async move {
        if replicas == 1 {
            scenario.run_on_faulty_medium().await
        } else {
            scenario.run_with_healthy_replica().await
        }
    })
}

/// Regression seeds.
///
/// * 110, 243: an unreadable sector anywhere in the next 1 MiB was mistaken for the end of the log, and the
///   acknowledged writes after it were lost.
/// * 147: recovery had to rebuild both replicas of the last log segment, because each lacked a record that
///   the other had. It found no device for the first, because it avoided the device that held the new
///   segment's other replica.
/// * 1000006: a crash interrupted the deletion of a relocation target without live data. Its replica on the
///   healthy disk was gone, the other was unreadable, and recovery failed.
/// * 722: a disk with unreadable fences accepts no writes, so a map segment could not be sealed on it.
///   Recovery failed although the other disk accepted the seal.
/// * 813: recovery read an unacknowledged record that only the faulty disk had. A second read of it failed,
///   and recovery did not retry without the record.
/// * 5: likewise, but recovery took that record for damaged in all replicas, and kept its torn blocks.
/// * 99031376976988: the replay needed an unreadable map page before the segment table was loaded, and the
///   opening blamed a missing device.
const REGRESSION_SEEDS: [u64; 8] = [110, 243, 147, 1_000_006, 722, 813, 5, 99_031_376_976_988];

fn all(replicas: usize) -> u64 {
    scenario::all(REGRESSION_SEEDS.into_iter().chain(seeds()), |seed, marks| run(seed, replicas, marks)).0
}

#[test]
fn reads_from_a_faulty_medium_are_correct_or_fail() {
    assert!(all(1) > 0, "hosts saw no errors");
}

#[test]
fn healthy_replica_masks_a_faulty_medium() {
    assert_eq!(all(2), 0);
}

/// Overwrites blocks in pairs, so that each has an older version, then cuts the power and makes sector `bad`
/// unreadable. Returns the outcome of recovery and the sectors that hold data.
fn with_bad_sector(bad: Option<u64>) -> (Result<u32, LaneError>, Vec<u64>) {
    let sim = reproducible(Sim::new(4, Profile::fault_free()));
    let control = sim.control();
    let config = LaneConfig { checkpoint_bytes: 1 << 20, checkpoint_bytes_max: 4 << 20, ..tiny(3) };
    let world = World::new(&control, config, DiskGeometry::of_bytes(2 << 20));
    let (result, used) = (Rc::new(RefCell::new(Ok(0))), Rc::new(RefCell::new(Vec::new())));
    let (outcome, seen) = (Rc::clone(&result), Rc::clone(&used));
    let chaos = control.node("chaos", 1);
    control.goal_on(chaos, 0, move |_| async move {
        let lane = world.create(&world.format().await).await;
        let volume = lane.create_volume(id(1), 64 << 10).await.unwrap();
        for round in 1..=4 {
            for at in 0..8 {
                write(&lane, volume, at * 8192, 8192, round).await;
            }
        }
        for _ in 0..3 {
            // Append records, because only a later record proves that a write was acknowledged.
            lane.set_compression(Compression::None).await.unwrap();
        }
        drop(lane);
        world.restart(Crash::Power);
        let image = world.control.image(world.disks[0]);
        let is_used = |sector: &u64| image.read(sector * 512, 512).iter().any(|byte| *byte != 0);
        seen.borrow_mut().extend((0..image.size_bytes / 512).filter(is_used));
        if let Some(bad) = bad {
            world.control.break_sectors(world.disks[0], bad * 512, 512);
        }
        let opened = world.open().await;
        *outcome.borrow_mut() = match opened {
            Err(error) => Err(error),
            Ok((lane, _)) => {
                let mut errors = 0;
                for block in 0..16 {
                    let buf = world.env().buffers().alloc(4096).await;
                    match lane.disk(volume, 512).read(block * 4096, buf).await {
                        Ok(data) => {
                            let half = block as usize % 2 * 4096;
                            let last = &filled(8192, 4)[half..half + 4096];
                            assert!(data[..] == *last, "block {block} has stale data");
                        }
                        Err(_) => errors += 1,
                    }
                }
                Ok(errors)
            }
        };
    });
    sim.run().unwrap_or_else(|failure| panic!("sector {bad:?}: {failure}"));
    (result.replace(Ok(0)), used.take())
}

#[test]
fn no_single_bad_sector_causes_stale_reads() {
    let (baseline, used) = with_bad_sector(None);
    assert_eq!(baseline, Ok(0));
    let (mut intact, mut degraded, mut rejected) = (0, 0, 0);
    for bad in used {
        match with_bad_sector(Some(bad)).0 {
            Ok(0) => intact += 1,
            Ok(_) => degraded += 1,
            Err(LaneError::Corrupt(_) | LaneError::Store(_)) => rejected += 1,
            Err(error) => panic!("sector {bad}: {error}"),
        }
    }
    println!("opened {intact} times intact, {degraded} times with errors, rejected {rejected} times");
    assert!(intact > 0 && degraded > rejected && rejected > 0, "{intact} {degraded} {rejected}");
}

/// Zeroes each sector of a log segment in turn, and then compacts. One of those sectors has the operation that took the first
/// snapshot. Without that operation, compaction would ask the first snapshot for the block of the second, and drop that block.
#[test]
fn compaction_of_a_damaged_segment_loses_no_intact_block() {
    const SECTORS_MAX: usize = 48;
    for damaged in 0..=SECTORS_MAX {
        helpers::run(move |world| async move {
            let lane = world.create(&world.format().await).await;
            let volume = lane.create_volume(id(1), 2 * 4096).await.unwrap();
            let mut snapshots = Vec::new();
            for pattern in [0x10, 0x20] {
                write(&lane, volume, 0, 4096, pattern).await;
                snapshots.push((lane.snapshot().await.unwrap(), pattern));
            }
            lane.roll().await.unwrap();
            write(&lane, volume, 0, 4096, 0x30).await;

            let mut operation = Control::Snapshot { number: snapshots[0].0 }.encode();
            operation.resize(512, 0);
            let mut chunks = sealed(&world.control.image(world.disks[0])).into_iter();
            let chunk = chunks.find(|chunk| chunk.bytes.chunks(512).any(|it| it == operation)).unwrap();
            assert!(chunk.bytes.len() <= 512 * SECTORS_MAX, "some sectors are never damaged");
            let sector = chunk.bytes.chunks(512).nth(damaged);
            if sector.is_some() {
                let disk = world.env().open_disk(world.disks[0]);
                disk.write(chunk.start + 512 * damaged as u64, filled(512, 0), Durability::Fua)
                    .await
                    .unwrap();
            }

            lane.optimize().await.unwrap();
            assert!(sector.is_some() || lane.activity().relocated > 0, "the segment is no victim");
            for (snapshot, pattern) in snapshots {
                let written = filled(4096, pattern).to_vec();
                let is_lost = written.chunks(512).any(|it| Some(it) == sector);
                let read = lane.read_snapshot(volume, snapshot, &[ByteRange { start: 0, len: 4096 }]).await;
                assert_eq!(read.ok(), (!is_lost).then_some(written), "sector {damaged}, {snapshot:?}");
            }
        });
    }
}
