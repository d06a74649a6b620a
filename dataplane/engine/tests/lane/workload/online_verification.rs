//! Verification concurrent with writers, snapshots, compaction and crashes does not mistake changes for
//! corruption.

use crate::seeds::seeds;
use crate::workload::random::{Acts, Course, Tally, run};

/// Regression seed: compaction chose victims that would have taken more space after relocation, and no
/// further change was possible.
const NOTHING_GAINED: u64 = 0x4e67;

#[test]
fn what_changes_is_not_taken_for_damage() {
    let seeds = seeds(0..20);
    let mut tally = Tally::default();
    let course = Course { verifies: true, ..Acts::All.into() };
    for seed in seeds.clone().chain([NOTHING_GAINED]) {
        run(seed, course, |_| {}, &mut tally).unwrap_or_else(|failure| panic!("{failure}"));
    }
    if seeds.end - seeds.start >= 20 {
        let wanted = ["verified beside writers", "counts were judged beside writers"];
        assert_eq!(tally.marks.missing(&wanted), [""; 0], "never reached");
    }
}
