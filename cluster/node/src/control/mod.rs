//! What runs on the control reactor. It reaches the data reactors only by calls, which see the
//! trait objects of `data::interface`.
//!
//! | Module | Contents |
//! |---|---|
//! | `node` | startup, shutdown, and the reaction to each change of the control state |
//! | `disks` | finding, identifying and opening disks |
//! | `storage` | the life cycle of devices and groups, snapshots, and long-running operations |
//! | `volumes` | opening, resizing and closing volumes of all kinds |
//! | `groups` | the lifecycle of groups: the lease, takeovers and moves |
//! | `exports` | listen addresses, and the configuration of targets and QoS limits |

mod disks;
pub(crate) mod exports;
mod groups;
mod links;
mod load_sampler;
pub(crate) mod node;
mod report;
mod slices;
mod storage;
mod volumes;
