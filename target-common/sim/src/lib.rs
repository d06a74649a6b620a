//! Host models of both protocols, and the simulation of the targets without a control plane or the engine.
//!
//! Each block is checked as one linearizable register across the hosts of both protocols, including COMPARE AND
//! WRITE racing with fused commands, and every PDU is checked against its specification. The simulation of whole
//! nodes uses the same hosts. `docs/design/simulation.md` describes the design.

pub mod bugs;
pub mod counter;
pub mod host;
pub mod node;
pub mod scenario;
pub mod seeds;
pub mod vhost;
