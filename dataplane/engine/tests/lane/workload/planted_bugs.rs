//! Tests of the tests: each bug planted in or below a lane must be detected within a few seeds.

use std::ops::Range;

use ashlar_engine::lane::Planted;
use ashlar_sim::Planted as Below;

use crate::workload::random::{Acts, Course, Tally, run};

/// The planted bugs, each with the seed range that must detect it.
const BUGS: [(&str, Planted, Range<u64>); 5] = [
    ("chunks deleted before the checkpoint", Planted { delete_early: true, ..NONE }, 0..20),
    ("snapshots forgotten by compaction", Planted { ignore_snapshots: true, ..NONE }, 0..20),
    ("copies forgotten by compaction", Planted { ignore_reflinks: true, ..NONE }, 0..40),
    ("places given up too early", Planted { unlock_early: true, ..NONE }, 0..400),
    ("a checkpoint that has not seen all it says", Planted { position_ahead: true, ..NONE }, 0..20),
];

const NONE: Planted = Planted {
    delete_early: false,
    ignore_snapshots: false,
    skip_checksums: false,
    ignore_reflinks: false,
    unlock_early: false,
    position_ahead: false,
};

/// Returns true if one of `seeds` detects the bug, and prints that seed.
fn is_found(what: &str, seeds: &Range<u64>, planted: Planted, below: Below) -> bool {
    let course = Course { planted: below, ..Acts::All.into() };
    let fails = |seed| run(seed, course, |config| config.planted = planted, &mut Tally::default()).is_err();
    let found = seeds.clone().find(|seed| fails(*seed));
    println!("{what}: {found:?}");
    found.is_some()
}

#[test]
fn planted_bugs_are_found() {
    for (what, planted, seeds) in BUGS {
        assert!(is_found(what, &seeds, planted, SOUND), "{what}: not found with seeds {seeds:?}");
    }
}

/// Device bugs that falsely acknowledge durability, each with the seed range that must detect it.
const UNDONE: [(&str, Below, Range<u64>); 2] = [
    ("a write that is said to be durable and is not", Below { fua_stays_cached: true, ..SOUND }, 0..20),
    ("a flush that does nothing", Below { flush_does_nothing: true, ..SOUND }, 0..100),
];

const SOUND: Below = Below {
    fua_stays_cached: false,
    flush_does_nothing: false,
    net_swaps_bytes: false,
    disk_reads_stale: false,
    disk_repeats_write: false,
};

#[test]
fn flushes_that_are_dropped_are_found() {
    for (what, below, seeds) in UNDONE {
        assert!(is_found(what, &seeds, NONE, below), "{what}: not found with seeds {seeds:?}");
    }
}
