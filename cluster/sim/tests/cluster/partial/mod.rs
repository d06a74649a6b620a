//! Partial failures.

mod erasure;
mod links;
mod outages;
mod owners;
mod random;
mod redundancy;
mod saturation;
mod single_node;
mod state_disks;
mod status;

use std::time::Duration;

use ashlar_cluster_sim::cluster::directed::Measured;

/// Runs `seeds` seeds by default, and asserts that none measures more than `limit`.
fn assert_within(limit: Duration, seeds: u64, run: impl Fn(u64) -> Measured) {
    crate::run_seeds(seeds, &[], |seed| {
        let (report, time) = run(seed)?;
        println!("seed {seed}: {time:?}");
        assert!(time <= limit, "seed {seed} took {time:?}, more than {limit:?}");
        Ok(report)
    });
}
