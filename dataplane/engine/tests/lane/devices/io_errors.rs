//! Random errors on one disk at a time, combined with long node pauses.
//!
//! Faults include unreadable sectors, misdirected reads, failed writes and flushes, latencies of seconds,
//! node pauses and clock jumps. With one replica, hosts see errors but never wrong data. With more replicas
//! they see no errors, even if that disk or another one is missing at the next startup. All data is present
//! once the disk is healthy again.

use std::time::Duration;

use ashlar_engine::lane::LaneError;
use ashlar_env::{Clock, Rng};
use ashlar_sim::{DiskFaults, Failure, Marks, Prng, Profile, Rate};

use crate::devices::faults::{seeds, work};
use crate::harness::scenario::{self, ROUNDS, Scenario, ScenarioConfig};
use crate::replication::replicas::{rebuild_all, rebuild_in_background};

/// The production threshold. With a lower one, a slow device would be dropped and then be lacking when
/// another device fails.
const SLOW_DEVICE: Duration = Duration::from_secs(2);

/// Returns the disk faults for `seed`.
fn draw(seed: u64) -> DiskFaults {
    let mut rng = Prng::split(seed, "errors", 1);
    let disk = Profile::swarm_with_disk_errors(seed).disk;
    let misdirects = rng.below(2) == 0;
    let misdirected_read = if misdirects { Rate(rng.below(5_000) as u32) } else { Rate::NEVER };
    DiskFaults { misdirected_read, slow_max: Duration::from_secs(5), ..disk }
}

impl Scenario {
    async fn pause(&self, most: Duration) {
        let time = Duration::from_nanos(self.env.random_below(most.as_nanos() as u64));
        self.env.sleep_until(self.env.now().plus(time)).await;
    }

    fn start_errors(&self, disk: usize) {
        let world = &self.workload.world;
        world.control.set_disk_faults(world.disks[disk], Some(self.faults));
    }

    fn heal(&self, disk: usize) {
        let world = &self.workload.world;
        world.control.set_disk_faults(world.disks[disk], None);
        world.control.heal_disk(world.disks[disk]);
    }

    /// Randomly pauses the node or advances its clock, possibly beyond all timeouts, or does neither.
    async fn disturb(&self) {
        let world = &self.workload.world;
        let time = Duration::from_millis(self.env.random_below(60_000));
        match self.env.random_below(6) {
            0 => {
                self.mark("a node was paused");
                world.control.pause(world.node, time);
            }
            1 => {
                self.mark("a clock jumped");
                world.control.jump_clock(world.node, time);
            }
            _ => {}
        }
        self.pause(Duration::from_secs(2)).await;
    }

    async fn run_unreplicated(self) {
        let mut lane = self.create().await;
        for _ in 0..ROUNDS {
            let busy = work(&self.workload, &lane);
            self.pause(Duration::from_millis(30)).await;
            self.tolerate(true);
            self.start_errors(0);
            self.disturb().await;
            self.workload.wait_idle(&self.env, &lane, &busy).await;
            self.read_all(&lane).await;
            self.workload.record_activity(&lane);
            drop(lane);
            self.restart();
            if self.env.random_below(2) == 0 {
                self.try_startup().await;
            }
            self.heal(0);
            self.restart();
            self.tolerate(false);
            let Some(found) = self.workload.open().await else { return };
            lane = found;
            self.workload.audit(&lane, &self.env).await;
        }
    }

    /// Attempts a startup while the disk returns errors. No data may be lost, whatever the outcome.
    async fn try_startup(&self) {
        let world = &self.workload.world;
        let pool = world.open_pool().await;
        if pool.stores().len() < world.disks.len() {
            // With one replica, the lane is not opened if a store is missing.
            return self.mark("a startup failed");
        }
        match world.open_on(&pool).await {
            Ok((lane, _)) => {
                self.mark("a lane was opened on a faulty disk");
                self.read_all(&lane).await;
                drop(lane);
            }
            // A read error can hide the committed checkpoint. The lane must open once the disk is healthy again.
            Err(
                LaneError::Corrupt(_)
                | LaneError::Incomplete(_)
                | LaneError::Store(_)
                | LaneError::Unavailable(_),
            ) => self.mark("a startup failed"),
            Err(error) => self.workload.fail(format!("open: {error}")),
        }
    }

    async fn run_replicated(self) {
        let (workload, env) = (&self.workload, &self.env);
        let mut lane = self.create().await;
        for _ in 0..ROUNDS {
            let (busy, stop) = (workload.work(&lane), rebuild_in_background(workload, &lane));
            self.pause(Duration::from_millis(30)).await;
            let disk = env.random_below(workload.world.disks.len() as u64) as usize;
            self.start_errors(disk);
            self.disturb().await;
            if env.random_below(3) > 0 {
                workload.wait_idle(env, &lane, &busy).await;
                workload.audit(&lane, env).await;
            }
            stop.set(true);
            workload.record_activity(&lane);
            drop(lane);
            match env.random_below(4) {
                0 => {
                    self.mark("a disk was replaced");
                    self.heal(disk);
                    workload.world.replace(disk);
                }
                1 => {
                    self.mark("a disk was missing");
                    workload.world.absent.borrow_mut().insert(disk);
                }
                _ => {}
            }
            self.restart();
            let Some(found) = workload.open().await else { return };
            workload.admin.reconcile(&found).await;
            workload.audit(&found, env).await;
            let busy = workload.work(&found);
            workload.wait_idle(env, &found, &busy).await;
            drop(found);
            self.heal(disk);
            workload.world.absent.borrow_mut().clear();
            self.restart();
            let Some(found) = workload.open().await else { return };
            lane = found;
            workload.admin.reconcile(&lane).await;
            workload.audit(&lane, env).await;
            rebuild_all(workload, env, &lane).await;
        }
    }
}

/// Runs one seed with `replicas` replicas on `disks` disks.
fn run(seed: u64, disks: usize, replicas: usize, marks: &mut Marks) -> Result<u64, Failure> {
    let kind = ScenarioConfig { name: "errors", disks, replicas, timeout: SLOW_DEVICE };
    scenario::run(
        seed,
        kind,
        marks,
        |_, _| draw(seed),
        move |scenario| async move {
            if replicas == 1 { scenario.run_unreplicated().await } else { scenario.run_replicated().await }
        },
    )
}

/// Regression seeds.
///
/// * 0, 4, 18, 26, 36, 42, 44: the node paused while one disk returned errors, and mistook the pause for a
///   timeout of the other disk.
/// * 148, 187: as above, combined with a clock jump.
/// * 17, 33, 39: the faulty disk delayed a new segment, which ended up with its only replica on that disk and
///   was unreadable.
/// * `0x59a7_99f8_1794`: it delayed a read of the takeover, with the same result.
/// * `0x59aa_55fc_cddb`: it delayed the creation of a replica that recovery rebuilt, and the retry found its ID taken.
/// * `0x5a34_0f5a_0f15`: the log gave up its preallocated segment for a wider one, discarded that too, and waited for ever.
const REGRESSION_SEEDS: [u64; 13] =
    [17, 18, 26, 33, 36, 39, 42, 44, 148, 187, 0x59a7_99f8_1794, 0x59aa_55fc_cddb, 0x5a34_0f5a_0f15];

/// Regression seeds with one replica, in which recovery misidentified the end of the log and truncated
/// acknowledged writes.
///
/// * 101, 437: one read of the last records returned wrong data.
/// * 254, 515: the last record was unreadable.
/// * 138, 516: one read of the newest checkpoint returned wrong data.
///
/// * 905: one read of the relocation index returned wrong data.
/// * `0x59b0_7618_d422`: the only header copy with the seal of a live segment was unreadable, and recovery deleted
///   the segment as unused.
const UNREPLICATED_REGRESSION_SEEDS: [u64; 8] = [101, 138, 254, 437, 515, 516, 905, 0x59b0_7618_d422];

/// Runs all seeds. Returns the number of errors that hosts saw.
fn all(disks: usize, replicas: usize, wanted: &[&str]) -> u64 {
    let seeds = seeds();
    let regressions = match replicas {
        _ if seeds.end - seeds.start == 1 => &[][..],
        1 => &UNREPLICATED_REGRESSION_SEEDS,
        2 => &REGRESSION_SEEDS,
        _ => &[],
    };
    let all = regressions.iter().copied().chain(seeds.clone());
    let (errors, marks) = scenario::all(all, |seed, marks| run(seed, disks, replicas, marks));
    if seeds.end - seeds.start >= 12 {
        assert_eq!(marks.missing(wanted), [""; 0], "never reached");
    }
    errors
}

#[test]
fn one_replica_on_a_faulty_disk() {
    let wanted = ["disk: latent sector error", "disk: write error", "a node was paused", "a clock jumped"];
    assert!(all(1, 1, &wanted) > 0, "hosts saw no errors");
}

#[test]
fn one_replica_on_two_disks_with_one_faulty() {
    assert!(
        all(2, 1, &["disk: write error", "a lane was opened on a faulty disk"]) > 0,
        "hosts saw no errors"
    );
}

#[test]
fn two_replicas_with_one_faulty() {
    assert_eq!(all(2, 2, &["a disk was replaced", "a disk was missing", "disk: write error"]), 0);
}

#[test]
fn two_replicas_on_three_disks_with_one_faulty() {
    assert_eq!(all(3, 2, &["a disk was replaced", "a disk was missing", "disk: write error"]), 0);
}

#[test]
fn three_replicas_with_one_faulty() {
    assert_eq!(all(3, 3, &["a disk was replaced", "a disk was missing", "disk: write error"]), 0);
}
