//! Deterministic simulation of whole nodes and their hosts, in one thread. One seed gives one trace.
//!
//! * [`nodes`]: real nodes (control plane, engine, both targets) on a simulated platform, with an operator
//!   and under process, network and disk faults.
//! * [`cluster`]: the same nodes with groups that are replicated across them, through failovers.
//! * [`targets`]: both targets over one pass-through volume, under harsher network faults.
//!
//! All scenarios use the same host models. Each block is checked as one linearizable register across the
//! hosts of both protocols, including COMPARE AND WRITE racing with fused commands, and every PDU is checked
//! against its specification. `docs/design/simulation.md` describes the design.

mod agenda;
pub mod cluster;
mod counter;
mod host;
pub mod log;
pub mod nodes;
pub mod targets;
