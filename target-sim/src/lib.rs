//! Both targets in the simulator: a node that serves one volume by NVMe/TCP and iSCSI on several reactors, under
//! models of hosts (initiators written from the specifications, apart from the targets), network faults, crashes and
//! power failures.
//!
//! Every block is checked as one linearizable register over the hosts of both protocols, compare-and-writes against
//! fused pairs included, durability by the crash oracle, and every PDU against its specification. A seed has hosts of
//! one protocol or of both; `tests/targets.rs` runs the seeds.

#[allow(dead_code, reason = "other tests need more of it")]
#[path = "../../target-iscsi/tests/common/bytes.rs"]
mod bytes;
mod iscsi;
mod nemesis;
mod node;
mod nvme;
mod plan;

pub use nemesis::run;
pub use plan::MARKS;
