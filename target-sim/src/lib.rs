//! Deterministic simulation of both targets. One node serves one volume over NVMe/TCP and iSCSI on several
//! reactors, under network faults, crashes and power failures. The host models are initiators written from
//! the specifications, independently of the targets.
//!
//! Each block is checked as one linearizable register across the hosts of both protocols, including COMPARE
//! AND WRITE racing with fused commands. The crash oracle checks durability, and every PDU is checked against
//! its specification. A seed has hosts of one or both protocols; `tests/targets.rs` runs the seeds.

#[allow(dead_code, reason = "shared with tests that use more of it")]
#[path = "../../target-iscsi/tests/common/bytes.rs"]
mod bytes;
mod iscsi;
mod nemesis;
mod node;
mod nvme;
mod plan;

pub use nemesis::run;
pub use plan::MARKS;
