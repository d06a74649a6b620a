//! The transport in the simulator.
//!
//! `ASHLAR_SEEDS=1000 cargo test -p ashlar-peer --test peer` runs more seeds, and
//! `ASHLAR_FIRST_SEED` sets the first.

mod calls;
mod cluster;
mod cost;
mod hostile;
mod join;
mod random;
mod routing;
