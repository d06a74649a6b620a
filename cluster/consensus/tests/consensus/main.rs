//! Tests of whole clusters in virtual time, and of the stores.
//!
//! `ASHLAR_SEEDS` sets the number of seeds of the simulations, and `ASHLAR_FIRST_SEED` the first one.

mod checker;
mod hostile;
mod recovery;
mod scenarios;
mod slow;
mod storage;
mod undecodable;
mod world;

use std::ops::Range;

fn seeds(default: u64) -> Range<u64> {
    ashlar_sim::selection::seeds(0..default)
}

/// Runs `scenario` for each seed, and names the seed that fails.
fn for_seeds(default: u64, scenario: impl Fn(u64) -> checker::Verdict + std::panic::RefUnwindSafe) {
    for seed in seeds(default) {
        let verdict = std::panic::catch_unwind(|| scenario(seed)).unwrap_or_else(|_| Err("panic".to_owned()));
        if let Err(failure) = verdict {
            panic!("{failure}\nreproduce with ASHLAR_FIRST_SEED={seed} ASHLAR_SEEDS=1");
        }
    }
}
