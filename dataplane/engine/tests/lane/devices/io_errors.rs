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
use crate::harness::scenario::{self, Kind, Life, ROUNDS};
use crate::replication::replicas::{keep, make_whole};

/// The production threshold. With a lower one, a slow device would be dropped and then be lacking when
/// another device fails.
const SLOW_DEVICE: Duration = Duration::from_secs(2);

/// Returns the disk faults for `seed`.
fn draw(seed: u64) -> DiskFaults {
    let mut rng = Prng::split(seed, "errors", 1);
    let disk = Profile::swarm_with_disk_errors(seed).disk;
    let strays = rng.below(2) == 0;
    let misdirected_read = if strays { Rate(rng.below(5_000) as u32) } else { Rate::NEVER };
    DiskFaults { misdirected_read, slow_max: Duration::from_secs(5), ..disk }
}

impl Life {
    async fn pause(&self, most: Duration) {
        let time = Duration::from_nanos(self.env.random_below(most.as_nanos() as u64));
        self.env.sleep_until(self.env.now().plus(time)).await;
    }

    fn begin_to_err(&self, disk: usize) {
        let world = &self.story.world;
        world.control.set_disk_faults(world.disks[disk], Some(self.faults));
    }

    fn be_well(&self, disk: usize) {
        let world = &self.story.world;
        world.control.set_disk_faults(world.disks[disk], None);
        world.control.heal_disk(world.disks[disk]);
    }

    /// Randomly pauses the node or advances its clock, possibly beyond all timeouts, or does neither.
    async fn disturb(&self) {
        let world = &self.story.world;
        let time = Duration::from_millis(self.env.random_below(60_000));
        match self.env.random_below(6) {
            0 => {
                self.mark("a node stood still");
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

    async fn on_a_disk_that_errs(self) {
        let mut lane = self.create().await;
        for _ in 0..ROUNDS {
            let busy = work(&self.story, &lane);
            self.pause(Duration::from_millis(30)).await;
            self.tolerate(true);
            self.begin_to_err(0);
            self.disturb().await;
            self.story.rest(&self.env, &lane, &busy).await;
            self.read_all(&lane).await;
            self.story.note(&lane);
            drop(lane);
            self.restart();
            if self.env.random_below(2) == 0 {
                self.start_in_vain().await;
            }
            self.be_well(0);
            self.restart();
            self.tolerate(false);
            let Some(found) = self.story.open().await else { return };
            lane = found;
            self.story.audit(&lane, &self.env).await;
        }
    }

    /// Attempts a startup while the disk returns errors. No data may be lost, whatever the outcome.
    async fn start_in_vain(&self) {
        let world = &self.story.world;
        let pool = world.open_pool().await;
        if pool.stores().len() < world.disks.len() {
            // With one replica, the lane is not opened if a store is missing.
            return self.mark("a start failed");
        }
        match world.open_on(&pool).await {
            Ok((lane, _)) => {
                self.mark("a lane was opened on a disk that errs");
                self.read_all(&lane).await;
                drop(lane);
            }
            Err(LaneError::Corrupt(_) | LaneError::Store(_)) => self.mark("a start failed"),
            Err(error) => self.story.fail(format!("open: {error}")),
        }
    }

    async fn beside_others(self) {
        let (story, env) = (&self.story, &self.env);
        let mut lane = self.create().await;
        for _ in 0..ROUNDS {
            let (busy, over) = (story.work(&lane), keep(story, &lane));
            self.pause(Duration::from_millis(30)).await;
            let disk = env.random_below(story.world.disks.len() as u64) as usize;
            self.begin_to_err(disk);
            self.disturb().await;
            if env.random_below(3) > 0 {
                story.rest(env, &lane, &busy).await;
                story.audit(&lane, env).await;
            }
            over.set(true);
            story.note(&lane);
            drop(lane);
            match env.random_below(4) {
                0 => {
                    self.mark("a disk was replaced");
                    self.be_well(disk);
                    story.world.replace(disk);
                }
                1 => {
                    self.mark("a disk was away");
                    story.world.absent.borrow_mut().insert(disk);
                }
                _ => {}
            }
            self.restart();
            let Some(found) = story.open().await else { return };
            story.admin.reconcile(&found).await;
            story.audit(&found, env).await;
            let busy = story.work(&found);
            story.rest(env, &found, &busy).await;
            drop(found);
            self.be_well(disk);
            story.world.absent.borrow_mut().clear();
            self.restart();
            let Some(found) = story.open().await else { return };
            lane = found;
            story.admin.reconcile(&lane).await;
            story.audit(&lane, env).await;
            make_whole(story, env, &lane).await;
        }
    }
}

/// Runs one seed with `copies` replicas on `disks` disks.
fn run(seed: u64, disks: usize, copies: usize, marks: &mut Marks) -> Result<u64, Failure> {
    let kind = Kind { name: "errors", disks, copies, patience: SLOW_DEVICE };
    scenario::run(
        seed,
        kind,
        marks,
        |_, _| draw(seed),
        move |life| async move {
            if copies == 1 { life.on_a_disk_that_errs().await } else { life.beside_others().await }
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
const FAILED_ONCE: [u64; 10] = [17, 18, 26, 33, 36, 39, 42, 44, 148, 187];

/// Regression seeds with one replica, in which recovery misidentified the end of the log and truncated
/// acknowledged writes.
///
/// * 101, 437: one read of the last records returned wrong data.
/// * 254, 515: the last record was unreadable.
/// * 138, 516: one read of the newest checkpoint returned wrong data.
///
/// * 905: one read of the relocation index returned wrong data.
const FAILED_ONCE_ALONE: [u64; 7] = [101, 138, 254, 437, 515, 516, 905];

/// Runs all seeds. Returns the number of errors that hosts saw.
fn all(disks: usize, copies: usize, wanted: &[&str]) -> u64 {
    let seeds = seeds();
    let again = match copies {
        _ if seeds.end - seeds.start == 1 => &[][..],
        1 => &FAILED_ONCE_ALONE,
        2 => &FAILED_ONCE,
        _ => &[],
    };
    let all = again.iter().copied().chain(seeds.clone());
    let (errors, marks) = scenario::all(all, |seed, marks| run(seed, disks, copies, marks));
    if seeds.end - seeds.start >= 12 {
        assert_eq!(marks.missing(wanted), [""; 0], "never reached");
    }
    errors
}

#[test]
fn one_copy_on_a_disk_that_errs() {
    let wanted = ["disk: latent sector error", "disk: write error", "a node stood still", "a clock jumped"];
    assert!(all(1, 1, &wanted) > 0, "nobody noticed");
}

#[test]
fn one_copy_on_two_disks_of_which_one_errs() {
    assert!(all(2, 1, &["disk: write error", "a lane was opened on a disk that errs"]) > 0, "nobody noticed");
}

#[test]
fn two_copies_of_which_one_errs() {
    assert_eq!(all(2, 2, &["a disk was replaced", "a disk was away", "disk: write error"]), 0);
}

#[test]
fn two_copies_on_three_disks_of_which_one_errs() {
    assert_eq!(all(3, 2, &["a disk was replaced", "a disk was away", "disk: write error"]), 0);
}

#[test]
fn three_copies_of_which_one_errs() {
    assert_eq!(all(3, 3, &["a disk was replaced", "a disk was away", "disk: write error"]), 0);
}
