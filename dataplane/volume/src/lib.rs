//! Implementations of [`ashlar_env::Volume`].
//!
//! * [`BlockVolume`] serves any disk.
//! * [`Replaceable`] wraps such a disk so that it can be hot-removed and reinserted.
//! * [`Null`] discards writes and reads zeros.
//! * [`Remote`] forwards to a volume on another reactor, through one [`Exchange`] per reactor.
//! * [`Striped`] divides operations among the parts of a volume, which are on different reactors.
//! * [`AnyVolume`] is an enum over the volume types.
//! * [`Watched`] reports writes to commands that depend on a volume's blocks staying unchanged.
//! * [`Observed`] notices operations that are stuck or fail.
//! * [`Leased`] releases results only while the node's lease is valid.
//! * [`Gated`] can be closed to new operations and drained.
//! * [`OneOf`] and [`Switch`] choose between volumes.
//!
//! [`reservation`] is the persistent reservation state machine.
//!
//! **Architecture invariant:** this crate has no `unsafe` and does all I/O through the environment.

pub mod any;
pub mod block;
pub mod check;
mod gated;
mod leased;
pub mod null;
mod observed;
pub mod qos;
pub mod remote;
mod replaceable;
pub mod reservation;
mod start;
pub mod striped;
mod switch;
mod watched;

pub use any::AnyVolume;
pub use block::{BlockVolume, OpenError, ReflinkGroup, ResizeError, Settings, scratch_pool, volume_info};
pub use gated::{Flow, Gated, Progress, WriteGated};
pub use leased::{Lease, LeasePublisher, Leased};
pub use null::Null;
pub use observed::{Observed, Symptom};
pub use remote::{Exchange, Remote, VolumeMessage};
pub use replaceable::Replaceable;
pub use reservation::Reservations;
pub use reservation::persist::{NoStore, ReservationStore, StoreError};
pub use reservation::shared::SharedReservations;
pub use start::{OperationFuture, Start};
pub use striped::Striped;
pub use switch::{OneOf, Switch};
pub use watched::{Watched, Watcher};
