//! The node as hosts see it over NVMe/TCP, iSCSI and vhost-user-blk.

mod discovery;
pub mod iscsi;
mod late_writes;
mod namespace_utilization;
pub mod nvme_keys;
mod sequences;
mod vhost;
mod zero_copy;
