//! The data plane of a node, assembled from the engine, the volumes and both targets.
//!
//! A [`Node`] is generic over its [`Platform`]: the `ashlar` binary supplies Linux, and the simulator supplies
//! a model. It runs on the platform's control reactor, next to the control task, and implements the control
//! plane's `DataPlane` interface. Host I/O runs on the data reactors and never passes through it.
//!
//! | Module | Runs on | Contents |
//! |---|---|---|
//! | `node` | control reactor | startup, shutdown, and the reaction to each change of the control state |
//! | `disks` | control reactor | finding, identifying and opening disks |
//! | `storage` | both | the pool of devices, and the lanes of log-structured volumes |
//! | `volumes` | control reactor | opening, resizing and closing volumes of all kinds |
//! | `shared` | control reactor | the groups that can fail over: the lease, takeovers and moves |
//! | `exports` | control reactor | listen addresses, and the configuration of targets and QoS limits |
//! | `reactor` | data reactors | the targets, the volume handles, and the queue of control messages |
//!
//! **Architecture invariant:** this crate reaches disks, sockets, clocks and other reactors only through
//! `ashlar-env` and [`Platform`]. It has no threads and no process-wide state, so many nodes can share one
//! simulation.

mod counters;
mod disks;
mod either;
mod exports;
mod hangs;
mod links;
mod node;
pub mod platform;
mod reactor;
mod report;
mod settings;
mod shared;
mod storage;
mod volumes;

pub use counters::{Counters, StorageCounters, TargetCounters, ThrottleRow, ThrottleTable};
pub use exports::{Addresses, CannotListen, Protocol};
pub use node::Node;
pub use platform::Platform;
pub use reactor::Message;
pub use settings::{FlowLimits, Planted, Settings, TargetLimits};
pub use storage::{EngineCounters, check_offline};
