//! A seed fully determines a run. Otherwise failures could not be reproduced.

use crate::harness::world::on_reactor;
use crate::seeds::seeds;
use crate::workload::random::{Operations, Stats, run};

/// Compares the complete reports of two runs: steps, events and final disk contents.
#[test]
fn runs_with_the_same_seed_are_identical() {
    for seed in seeds(0..4) {
        for reactor in [0, 1] {
            let once = || {
                let ran = on_reactor(reactor, || run(seed, Operations::All, |_| {}, &mut Stats::default()));
                ran.unwrap_or_else(|failure| panic!("{failure}"))
            };
            assert_eq!(once(), once(), "seed {seed}");
        }
    }
}
