//! The interface between a node and the machine that it runs on.

mod disks;
pub(crate) mod message;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ashlar_env::{Instant, Mesh, Net, ReactorId};
pub use ashlar_nvmeof::authentication;
use ashlar_state::Reason;
use message::Message;

pub use self::disks::*;

/// The message type of the mesh between the data reactors of platform `P`.
pub type MeshMessage<P> = Message<<<P as DiskAccess>::Env as Net>::Accepted>;

/// All that a data reactor needs to start. A [`Platform`] passes it to [`start_reactor`](crate::start_reactor).
///
/// Its contents are opaque, because they belong to the code above this interface.
pub struct ReactorSetup(pub(crate) Box<dyn std::any::Any + Send>);

/// A machine with reactors, disks and network addresses: Linux, or a simulated node.
///
/// The value lives on the control reactor, which is separate from the data reactors and not part of their
/// mesh.
pub trait Platform: DiskAccess + Sized + 'static {
    /// A data reactor's end of the links to the other data reactors.
    type Mesh: Mesh<MeshMessage<Self>>;

    /// Returns the environment of the control reactor.
    fn env(&self) -> &Self::Env;

    /// Returns the number of data reactors, at least 1.
    fn reactors(&self) -> u16;

    /// Runs [`start_reactor`](crate::start_reactor) on a data reactor. The node calls this once per reactor.
    ///
    /// An implementation that is neither generic nor inlined keeps the data path in its own crate.
    fn start_reactor(&self, reactor: ReactorId, setup: ReactorSetup);

    /// Returns how a data reactor has spent its time since it started.
    fn load(&self, reactor: ReactorId) -> ReactorLoad;

    /// Returns the time of a monitor's next poll, after one that ended at `now`. A platform may move it by up to half
    /// of `interval`, so that monitors share their wake-ups.
    fn next_poll(now: Instant, interval: Duration) -> Instant {
        now.plus(interval)
    }

    /// Returns the worker for the Diffie-Hellman computations of NVMe authentication.
    fn dh_worker(&self) -> Arc<dyn authentication::Worker>;

    /// Creates a disk of `size_bytes` in memory, on the data reactor of `env`.
    fn memory_disk(env: &Self::Env, size_bytes: u64) -> Self::Disk;

    /// Detaches an accepted connection from its reactor, so that another can adopt it. Returns `None`, and
    /// closes the connection, if the process lacks the resources.
    fn release(stream: <Self::Env as Net>::Stream) -> Option<<Self::Env as Net>::Accepted>;

    /// Returns false if no network interface has the IP address of `address`.
    fn is_assigned(&self, address: SocketAddr) -> bool;

    /// Checks that one more device or image can be opened while `disks` are in use.
    ///
    /// # Errors
    /// The resource limit that forbids it.
    fn check_disk_count(&self, disks: usize) -> Result<(), Reason>;

    /// Checks that a memory volume of `size_bytes` can be filled while others take `used_bytes`.
    ///
    /// # Errors
    /// The resource limit that forbids it.
    fn check_memory_volume(&self, size_bytes: u64, used_bytes: u64) -> Result<(), Reason>;
}

/// How a reactor has spent its time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReactorLoad {
    /// Time spent running tasks.
    pub busy: Duration,
    /// Time spent polling for work.
    pub polling: Duration,
    /// Time spent asleep.
    pub asleep: Duration,
}
