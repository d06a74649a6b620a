//! Tests of the tests: each bug planted in or below a lane must be detected within a few seeds.

use std::ops::Range;

use ashlar_engine::lane::Planted;
use ashlar_sim::Planted as SimBugs;

use crate::workload::random::{Operations, RunOptions, Stats, run};

/// The planted bugs, each with the seed range that must detect it.
const BUGS: [(&str, Planted, Range<u64>); 6] = [
    ("overwritten blocks defragmented", Planted { replace_blindly: true, ..NONE }, 0..100),
    ("chunks deleted before the checkpoint", Planted { delete_early: true, ..NONE }, 0..20),
    ("snapshots ignored by compaction", Planted { ignore_snapshots: true, ..NONE }, 0..20),
    ("reflinks ignored by compaction", Planted { ignore_reflinks: true, ..NONE }, 0..40),
    ("range locks released too early", Planted { unlock_early: true, ..NONE }, 0..400),
    ("a checkpoint position ahead of its state", Planted { position_ahead: true, ..NONE }, 0..20),
];

const NONE: Planted = Planted {
    repair_from_corrupt: false,
    ignore_corrupt_pull: false,
    ignore_grants: false,
    ignore_pending_grants: false,
    replace_blindly: false,
    sweep_before_commit: false,
    lists_without_commit: false,
    list_before_copy: false,
    sweep_last_copy: false,
    free_before_parity: false,
    delete_early: false,
    ignore_snapshots: false,
    skip_checksums: false,
    ignore_reflinks: false,
    unlock_early: false,
    position_ahead: false,
    vacate_early: false,
    open_stale_replica: false,
    predictable_secrets: false,
    unseeded_checksums: false,
};

/// Returns true if one of `seeds` detects the bug, and prints that seed.
fn is_detected(what: &str, seeds: &Range<u64>, planted: Planted, sim_bugs: SimBugs) -> bool {
    let options = RunOptions { planted: sim_bugs, ..Operations::All.into() };
    let fails = |seed| run(seed, options, |config| config.planted = planted, &mut Stats::default()).is_err();
    // The searches for the rare bugs start at a seed that has found them.
    let first = match planted {
        Planted { replace_blindly: true, .. } => 27,
        Planted { unlock_early: true, .. } => 25,
        _ => seeds.start,
    };
    let found = (first..seeds.end).chain(seeds.start..first).find(|seed| fails(*seed));
    println!("{what}: {found:?}");
    found.is_some()
}

#[test]
fn planted_bugs_are_detected() {
    for (what, planted, seeds) in BUGS {
        assert!(is_detected(what, &seeds, planted, NO_SIM_BUGS), "{what}: not found with seeds {seeds:?}");
    }
}

/// Device bugs that falsely acknowledge durability, each with the seed range that must detect it.
const DURABILITY_BUGS: [(&str, SimBugs, Range<u64>); 2] = [
    ("a FUA write that stays in the cache", SimBugs { fua_stays_cached: true, ..NO_SIM_BUGS }, 0..20),
    ("a flush that does nothing", SimBugs { flush_does_nothing: true, ..NO_SIM_BUGS }, 0..100),
];

const NO_SIM_BUGS: SimBugs = SimBugs {
    fua_stays_cached: false,
    flush_does_nothing: false,
    net_swaps_bytes: false,
    disk_reads_stale: false,
    disk_repeats_write: false,
};

#[test]
fn dropped_flushes_are_detected() {
    for (what, sim_bugs, seeds) in DURABILITY_BUGS {
        assert!(is_detected(what, &seeds, NONE, sim_bugs), "{what}: not found with seeds {seeds:?}");
    }
}
