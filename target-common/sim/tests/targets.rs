//! Runs seeds of the targets scenario, and checks that it is deterministic and detects planted bugs.

use std::collections::BTreeSet;
use std::process::Command;

use ashlar_sim::{Failure, Planted, Report};
use ashlar_target_sim::bugs::Bug;
use ashlar_target_sim::scenario::{MARKS, RARE_MARKS, RDMA_MARKS, run, run_over_rdma};
use ashlar_target_sim::seeds;

/// Default number of seeds.
const SEEDS: u64 = 25;
/// Number of seeds from which the rare marks must be reached too.
const RARE_COVERAGE_SEEDS: u64 = 500;

#[test]
fn hosts_of_both_protocols_see_linearizable_volumes() {
    let is_long = seeds::setting("ASHLAR_SEEDS").is_some_and(|count| count >= RARE_COVERAGE_SEEDS);
    let marks = [MARKS, if is_long { RARE_MARKS } else { &[] }].concat();
    seeds::run(SEEDS, &marks, &|seed| run(seed, Planted::default(), None));
}

#[test]
fn rdma_hosts_see_linearizable_volumes() {
    seeds::run(12, RDMA_MARKS, &run_over_rdma);
}

/// Returns the first failure within `seeds` seeds.
fn detect(seeds: u64, planted: Planted, bug: Option<Bug>) -> Failure {
    let failure = (0..seeds).find_map(|seed| run(seed, planted, bug).err());
    let failure = failure.unwrap_or_else(|| panic!("not found within {seeds} seeds: {bug:?} {planted:?}"));
    println!(
        "found by check={} seed={}: {bug:?} {planted:?}: {}",
        failure.check, failure.seed, failure.message
    );
    assert!(failure.reproduce.contains(&format!("SEED={:#x} ", failure.seed)), "{failure}");
    failure
}

#[test]
fn planted_bugs_of_disks_and_the_network_are_found() {
    let none = Planted::default();
    for planted in [
        Planted { disk_reads_stale: true, ..none },
        Planted { disk_repeats_write: true, ..none },
        Planted { flush_does_nothing: true, ..none },
        Planted { fua_stays_cached: true, ..none },
        Planted { net_swaps_bytes: true, ..none },
    ] {
        let failure = detect(150, planted, None);
        assert_ne!(failure.check, "panic", "{failure}");
    }
}

macro_rules! volume_bugs {
    ($($name:ident: $bug:ident within $seeds:literal by $checks:expr;)*) => {$(
        #[test]
        fn $name() {
            let failure = detect($seeds, Planted::default(), Some(Bug::$bug));
            assert!($checks.contains(&failure.check.as_str()), "found by another check: {failure}");
        }
    )*};
}

volume_bugs! {
    a_fua_write_that_is_not_durable_is_found: EarlyFua within 60 by ["register"];
    a_skipped_flush_is_found: NoFlush within 60 by ["register"];
    a_dropped_write_is_found: DroppedWrite within 10 by ["register"];
    swapped_blocks_are_found: SwappedBlocks within 10 by ["register"];
    a_stale_read_is_found: StaleRead within 40 by ["register"];
    a_non_atomic_compare_and_write_is_found: NonAtomicCompareAndWrite within 60 by ["compare-and-write", "register"];
    a_foreign_buffer_is_found: ForeignBuffer within 10 by ["register"];
    a_lost_completion_is_found: LostReply within 10 by ["liveness", "leak"];
    a_leaked_buffer_is_found: LeakedBuffer within 10 by ["leak", "liveness"];
}

#[test]
#[ignore = "runs as a child process of a_seed_reproduces_its_run"]
fn print_hashes() {
    for seed in [0, 1, 2, 7] {
        let Report { steps, event_hash, disk_hashes, .. } = run(seed, Planted::default(), None).unwrap();
        println!("\nsteps={steps} events={event_hash:x} disks={disk_hashes:x?}");
    }
}

/// Two processes have different addresses and hash keys, on which no event may depend.
#[test]
fn a_seed_reproduces_its_run() {
    let [first, second] = [(); 2].map(|()| {
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.args(["--ignored", "--exact", "print_hashes", "--nocapture"]).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        text.lines().filter(|line| line.starts_with("steps=")).map(str::to_owned).collect::<Vec<_>>()
    });
    assert_eq!(first, second);
    assert_eq!(BTreeSet::from_iter(&first).len(), 4, "{first:?}");
}
