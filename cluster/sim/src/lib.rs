//! Deterministic simulation of whole nodes and their hosts, in one thread. One seed gives one trace.
//!
//! * [`nodes`]: real nodes (control plane, engine, both targets) on a simulated platform, with an operator
//!   and under process, network and disk faults.
//! * [`cluster`]: the same nodes with groups that are replicated across them, through failovers.
//!
//! All scenarios use the host models of [`ashlar_target_sim`]. `docs/design/simulation.md` describes the design.

mod agenda;
pub mod cluster;
pub mod log;
pub mod nodes;

use ashlar_target_sim::{counter, host};
