//! What runs on the control reactor. It reaches the data reactors only by calls.
//!
//! | Module | Contents |
//! |---|---|
//! | `node` | startup, shutdown, and the reaction to each change of the control state |
//! | `disks` | finding, identifying and opening disks |
//! | `storage` | the life cycle of devices and groups, snapshots, and long-running operations |
//! | `volumes` | opening, resizing and closing volumes of all kinds |
//! | `shared` | the groups that can fail over: the lease, takeovers and moves |
//! | `exports` | listen addresses, and the configuration of targets and QoS limits |

mod disks;
pub(crate) mod exports;
mod links;
pub(crate) mod node;
mod report;
mod shared;
mod storage;
mod volumes;
