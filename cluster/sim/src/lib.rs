//! Deterministic simulation of whole nodes and their hosts, in one thread. One seed gives one trace.
//!
//! * [`nodes`]: real nodes (control plane, engine, both targets) on a simulated platform, with an operator
//!   and under process, network and disk faults.
//! * [`targets`]: both targets over one pass-through volume, under harsher network faults.
//!
//! Both scenarios use the same host models. Each block is checked as one linearizable register across the
//! hosts of both protocols, including COMPARE AND WRITE racing with fused commands, and every PDU is checked
//! against its specification. `docs/design/simulation.md` describes the design.

mod counter;
mod host;
pub mod nodes;
pub mod targets;
