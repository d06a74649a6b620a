//! Forwards volume operations from a gateway to the volume's owner.
//!
//! * [`Forwarded`] is the last step on a gateway. It sends every operation along its [`Route`], which may lead to
//!   the same node.
//! * [`Owner`] executes forwarded operations, and orders them with those of its own hosts ([`Local`]).
//! * [`LateWriteFilter`] takes the place of the owner for a volume that no other gateway can reach.
//! * An owner sends the reservation notices of its volumes to all [`Gateways`].
//! * The targets implement [`Hosts`].
//!
//! Each part of a striped volume is forwarded and ordered like a volume of its own.
//!
//! `docs/design/forwarding.md` describes the protocol, and why a late write cannot overwrite a newer one.
//!
//! **Architecture invariant:** this crate has no `unsafe` and does all I/O through the environment.

mod filter;
mod gateway;
mod history;
mod in_flight;
mod limits;
mod notices;
mod order;
mod owner;
mod route;
mod wire;

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use ashlar_env::reservation::Notice;
use ashlar_env::timeout::before;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{Issuer, WritePolicy};
use ashlar_env::{Env, Instant};
use ashlar_peer::{Encryption, NodeId, Service, ServiceId};

pub use filter::{LateWriteFilter, Suspect, WriteHistory};
pub use gateway::Forwarded;
pub use limits::Limits;
pub use notices::{Gateways, NoticeBatch};
pub use owner::{Local, Owner, Source};
pub use route::{Link, Route, Way};
#[doc(hidden)]
pub use wire::fuzz;

/// The service for the operations of hosts.
const OPERATIONS: ServiceId = ServiceId::new(12).unwrap();
/// The service for messages that operations wait for, and that therefore must not share their window.
const CONTROL: ServiceId = ServiceId::new(13).unwrap();
/// The service for reads of bases, which operations wait for too.
const BASE_READS: ServiceId = ServiceId::new(14).unwrap();

/// How long a write holds its place in the owner's order while its session is being confirmed. A dead
/// gateway delays overlapping writes for this long, so it is shorter than a failover.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// How long an operation keeps trying after its first failure. Several times the duration of a takeover.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the services that the endpoint of an [`Owner`] must offer.
#[must_use]
pub fn services(encryption: Encryption, limits: Limits) -> [Service; 3] {
    // The other two windows must never be the limit. Their requests have no payload.
    let windows = [(OPERATIONS, limits.connection_bytes), (CONTROL, 1 << 30), (BASE_READS, u32::MAX)];
    windows.map(|(id, window_bytes)| Service { id, window_bytes, encryption })
}

/// Distinguishes the processes that have run on one node, because session numbers restart. All reactors
/// of a process use the same value, such as the node's durable boot count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BootId(pub u64);

/// The process to which a host is connected: a gateway, or `None` for the owner itself.
type Origin = Option<(NodeId, BootId)>;

/// The result of [`Hosts::confirm`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// The host used the session at some moment after the call.
    Proven,
    /// The session is open, but its host answers no probes, and may have abandoned it.
    Unprovable {
        /// A time on this node's clock before which the host sent no command in the session.
        began: Instant,
    },
    /// The session has ended.
    Ended,
}

/// The hosts that are connected to this node, by [`Issuer::session`].
pub trait Hosts: 'static {
    /// Makes a round trip to the host, to find out whether the host still used `session` at some moment after
    /// this call. Data that the host may have sent earlier, such as a keepalive, proves nothing. The future may
    /// be dropped.
    fn confirm(&self, session: u64) -> Pin<Box<dyn Future<Output = Liveness>>>;

    /// Ends `session`, without completing its commands, aborts or resets. Called when one of its
    /// writes may still take effect, so that the host's retry arrives in another session. A
    /// [`Self::confirm`] that follows must not complete before the session has ended.
    fn disconnect(&self, session: u64);

    /// Ends `session` like [`Self::disconnect`], because its host answers no probes and its updates may be late.
    fn revoke(&self, session: u64) {
        self.disconnect(session);
    }

    /// Returns the number of sessions that have begun in this process. A session counts before its host can send a command.
    fn sessions_begun(&self) -> u64;

    /// Returns the value that [`Self::sessions_begun`] took when `session` began, which is at least 1. Returns `None` if no
    /// network carries the commands of the session, so that they cannot be late.
    fn session_ordinal(&self, session: u64) -> Option<u64>;

    /// Returns whether the writes of `issuer` may start, as far as the targets know without a round trip.
    fn write_policy(&self, issuer: Issuer) -> WritePolicy;

    /// Delivers a notice that a host of another node has caused.
    fn notify(&self, notice: Notice);

    /// Reports that a host of another node has reset the logical unit of a volume. Only SCSI hosts need that.
    fn notify_reset(&self, _volume: VolumeId) {}
}

/// Returns the liveness of a session of this node, or `None` if its host does not answer in time.
async fn confirm(env: &impl Env, hosts: &dyn Hosts, session: u64) -> Option<Liveness> {
    before(env, env.now().plus(CONFIRM_TIMEOUT), hosts.confirm(session)).await
}

/// Revokes a session whose update may be late, and returns true once the session has ended. A host that has begun to
/// answer probes keeps its session, because the next attempt of the update gets a proof.
async fn revoke_unprovable(env: &impl Env, hosts: &dyn Hosts, session: u64) -> bool {
    let is_unprovable = matches!(confirm(env, hosts, session).await, Some(Liveness::Unprovable { .. }));
    if is_unprovable {
        hosts.revoke(session);
        confirm(env, hosts, session).await;
    }
    is_unprovable
}
