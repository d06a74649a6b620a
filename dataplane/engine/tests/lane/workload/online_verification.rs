//! Verification concurrent with writers, snapshots, compaction and crashes does not mistake changes for
//! corruption.

use crate::seeds::seeds;
use crate::workload::random::{Operations, RunOptions, Stats, run};

/// Regression seeds.
///
/// * `0x4e67`: compaction chose victims that would have taken more space after relocation, and no further change was possible.
/// * `0x5a03_6421_de42`: a block was readdressed into a segment from which another was released, so its count seemed steady.
const REGRESSION_SEEDS: [u64; 2] = [0x4e67, 0x5a03_6421_de42];

#[test]
fn concurrent_changes_are_not_reported_as_corruption() {
    let seeds = seeds(0..6);
    let mut stats = Stats::default();
    let options = RunOptions { verifies: true, ..Operations::All.into() };
    for seed in seeds.clone().chain(REGRESSION_SEEDS) {
        run(seed, options, |_| {}, &mut stats).unwrap_or_else(|failure| panic!("{failure}"));
    }
    if seeds.end - seeds.start >= 20 {
        let wanted = ["verified during writes", "counts were verified during writes"];
        assert_eq!(stats.marks.missing(&wanted), [""; 0], "never reached");
    }
}
