//! The node as hosts see it over NVMe/TCP and iSCSI.

mod discovery;
pub mod iscsi;
mod namespace_utilization;
pub mod nvme_keys;
mod sequences;
mod zero_copy;
