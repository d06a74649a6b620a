//! Regression seeds, each with the bug that it exposed.

use crate::workload::random::{Operations, Stats, run};

const REGRESSION_SEEDS: [(u64, Operations, &str); 10] = [
    (
        0x1b0_984a_bffd,
        Operations::Basic,
        "a stale checkpoint from an earlier use of the slot was mistaken for the newest",
    ),
    (77053, Operations::All, "a checkpoint omitted data that was still referenced at its barrier"),
    (771_482, Operations::All, "blocks discarded by a restore were counted in the restored volume"),
    (
        121,
        Operations::All,
        "on a small full store, compaction took the slots that a checkpoint needs to free space",
    ),
    (510_243, Operations::All, "compaction took the checkpoint's slots, so a shrunk volume could not grow"),
    (835, Operations::All, "a checkpoint that ran out of space was retried in a busy loop"),
    (1385, Operations::All, "a relocation interrupted by a crash was treated as complete"),
    (3_000_524, Operations::All, "a cancelled write took effect during verification"),
    (93, Operations::All, "on a full store, writes waited forever for rounds that gained nothing in all"),
    (1428, Operations::All, "a cancelled write changed a map page during verification"),
];

#[test]
fn regression_seeds_pass() {
    for (seed, operations, what) in REGRESSION_SEEDS {
        run(seed, operations, |_| {}, &mut Stats::default())
            .unwrap_or_else(|failure| panic!("{what}: {failure}"));
    }
}
