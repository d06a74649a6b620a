//! The targets scenario.

use ashlar_sim::Planted;
use ashlar_target_sim::scenario::{MARKS, run};
use ashlar_target_sim::seeds;

/// Default number of seeds.
const SEEDS: u64 = 8;
/// Number of seeds within which a planted bug must be detected.
const DETECTION_SEEDS: u64 = 150;

#[test]
fn hosts_of_both_protocols_see_a_linearizable_volume() {
    seeds::run(SEEDS, MARKS, &|seed| run(seed, Planted::default()));
}

/// A bug in the disk or network below the targets is detected, whichever protocol hits it.
#[test]
fn planted_bugs_are_found() {
    let none = Planted::default();
    for planted in [
        Planted { disk_reads_stale: true, ..none },
        Planted { disk_repeats_write: true, ..none },
        Planted { flush_does_nothing: true, ..none },
        Planted { fua_stays_cached: true, ..none },
        Planted { net_swaps_bytes: true, ..none },
    ] {
        let Some(failure) = (0..DETECTION_SEEDS).find_map(|seed| run(seed, planted).err()) else {
            panic!("not found within {DETECTION_SEEDS} seeds: {planted:?}");
        };
        println!("found by check={} seed={:#x}: {planted:?}", failure.check, failure.seed);
        assert_ne!(failure.check, "panic", "{failure}");
    }
}
