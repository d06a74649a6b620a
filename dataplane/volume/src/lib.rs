//! Implementations of [`ashlar_env::Volume`], and the steps that an operation takes on its way to one.
//!
//! * [`BlockVolume`] serves any disk.
//! * [`Replaceable`] wraps such a disk so that it can be hot-removed and reinserted.
//! * [`Null`] discards writes and reads zeros.
//! * [`Remote`] forwards to a volume on another reactor, through one [`Exchange`] per reactor.
//! * [`Striped`] divides operations among the parts of a volume, which are on different reactors.
//!
//! The steps hold no volume. The node's `GatewayVolume` and `OwnerVolume` call them in this order:
//!
//! * [`Watcher`] reports writes to commands that depend on a volume's blocks staying unchanged.
//! * [`qos::Admission`] applies rate limits.
//! * [`Observer`] notices operations that are stuck or fail.
//! * [`Gate`] can be closed to new operations and drained.
//! * [`LeaseGuard`] releases results only while the node's lease is valid.
//!
//! [`reservation`] is the persistent reservation state machine.
//!
//! **Architecture invariant:** this crate has no `unsafe` and does all I/O through the environment.

pub mod block;
pub mod check;
mod gate;
mod lease;
pub mod null;
mod observer;
pub mod qos;
pub mod remote;
mod replaceable;
pub mod reservation;
mod start;
pub mod striped;
mod watcher;

pub use block::{BlockVolume, OpenError, ReflinkGroup, ResizeError, Settings, scratch_pool, volume_info};
pub use gate::{Flow, Gate, GateEntry, Progress};
pub use lease::{Lease, LeaseGuard, LeasePublisher};
pub use null::Null;
pub use observer::{Observation, Observer, Symptom};
pub use remote::{Exchange, Remote, VolumeMessage};
pub use replaceable::Replaceable;
pub use reservation::Reservations;
pub use reservation::persist::{NoStore, ReservationStore, StoreError};
pub use reservation::shared::SharedReservations;
pub use start::{BoxedOperation, OperationFuture, OperationResult, Start};
pub use striped::Striped;
pub use watcher::Watcher;
