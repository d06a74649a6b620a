//! Regression seeds, each with the bug that it exposed.

use crate::workload::random::{Acts, Tally, run};

const KEPT: [(u64, Acts, &str); 9] = [
    (
        0x1b0_984a_bffd,
        Acts::Few,
        "a checkpoint from an earlier life of the slot, behind the last one of its present life, was taken for the newest",
    ),
    (77053, Acts::All, "what nobody held any more was not in a checkpoint whose cut it was held at"),
    (771_482, Acts::All, "what a restore did away with was counted in the volume that it brought back"),
    (
        121,
        Acts::All,
        "on a small full store compaction took the slots that a checkpoint needs to give any back",
    ),
    (510_243, Acts::All, "the same: a volume that was made smaller could not grow again"),
    (835, Acts::All, "a checkpoint that found no space was tried again at once, for ever"),
    (1385, Acts::All, "what a compaction had only begun to move before a crash was taken for moved"),
    (3_000_524, Acts::All, "a write whose future was dropped came in the middle of the verification"),
    (1428, Acts::All, "the same, with a page of a map"),
];

#[test]
fn seeds_that_failed_do_not_fail_again() {
    for (seed, acts, what) in KEPT {
        run(seed, acts, |_| {}, &mut Tally::default()).unwrap_or_else(|failure| panic!("{what}: {failure}"));
    }
}
