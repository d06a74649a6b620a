//! What the control plane needs from the node it controls.

use core::net::SocketAddr;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_env::counts::VolumeCounts;

use super::{LiveStorage, Storage};
use crate::api::{Phase, ReactorLoadView};
use ashlar_state::{Action, ApiError, Event, Name, State, VolumeId};

/// A boxed future that may be sent between threads.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A controller that a host has created, as a target knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LiveController {
    /// Controller id (CNTLID).
    pub controller_id: u16,
    /// NQN the host gave at Connect.
    pub host_nqn: String,
    /// Number of I/O queues.
    pub io_queues: u32,
    /// Milliseconds since Connect.
    pub age_ms: u64,
}

/// A session that a host has, as the iSCSI target knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LiveSession {
    /// Target session identifying handle (TSIH).
    pub tsih: u16,
    /// Initiator session identifier (ISID).
    pub isid: [u8; 6],
    /// iSCSI name the host gave, in lower case.
    pub initiator: String,
    /// Tag of the portal group it logged in at.
    pub portal: u16,
    /// Milliseconds since it logged in.
    pub age_ms: u64,
}

/// What goes on in one target.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LiveTarget {
    /// Transport connections of hosts.
    pub connections: u64,
    /// Controllers of hosts.
    pub controllers: Vec<LiveController>,
    /// Where it is reached over NVMe/TCP.
    pub nvme_addresses: Vec<SocketAddr>,
    /// Sessions of hosts.
    pub sessions: Vec<LiveSession>,
    /// Where it is reached over iSCSI.
    pub iscsi_addresses: Vec<SocketAddr>,
}

/// A reactor that has yet to answer [`Node::probe`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unanswered {
    /// The reactor's number.
    pub reactor: u32,
    /// The age of its oldest unanswered probe.
    pub waited: Duration,
}

/// What goes on in a node, gathered when somebody asks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Live {
    /// Milliseconds since the node was started.
    pub uptime_ms: u64,
    /// Number of reactors.
    pub reactors: u32,
    /// Settings that the node lowered to fit the machine, one sentence each.
    pub reduced_limits: Vec<String>,
    /// How each reactor has spent its time.
    pub loads: Vec<ReactorLoadView>,
    /// Every target lets any host in, whatever the state says: only this machine can reach them.
    pub open_to_all: bool,
    /// Addresses that NVMe/TCP listens on.
    pub nvme_listen: Vec<SocketAddr>,
    /// Addresses that iSCSI listens on.
    pub iscsi_listen: Vec<SocketAddr>,
    /// All transport connections, those to discovery and those before Connect or login included.
    pub connections: u64,
    /// All controllers, discovery controllers included.
    pub controllers: u64,
    /// All iSCSI sessions, discovery sessions included.
    pub sessions: u64,
    /// By target. A target that is missing has no hosts.
    pub targets: BTreeMap<Name, LiveTarget>,
    /// What hosts did, by volume. A volume that is missing is not served.
    pub io: BTreeMap<VolumeId, VolumeCounts>,
    /// Why a volume cannot be served, by volume.
    pub faults: BTreeMap<VolumeId, String>,
    /// What goes on in the storage engine.
    pub storage: LiveStorage,
    /// What else needs attention, one sentence each.
    pub warnings: Vec<String>,
}

/// The node: devices, reactors, targets. Implemented by the binary.
///
/// `prepare`, `changed` and `abandoned` are called by one task, one after the other, never at once.
pub trait Node: Send + Sync + 'static {
    /// Makes sure that `action` can be carried out, and fills in what only the node knows.
    ///
    /// For a new image: opens it, makes its path absolute, sets its size and block size to those
    /// asked for if they fit and to the image's own if none were, and `read_only` if it cannot be
    /// written. For a resize: makes room for what grows, which hosts must not see before `changed`; what shrinks must
    /// keep its data until then. What the storage engine does for an action is asked of [`Node::storage`] instead, after this.
    /// `state` is the state before the action. If this refuses, nothing follows. Otherwise
    /// the action may still be refused by the state machine or fail to be stored; then `abandoned`
    /// follows, else `changed`. Never called for [`Action::SetReservation`], which is carried out while
    /// any of these three is waiting.
    fn prepare<'a>(
        &'a self,
        state: &'a Arc<State>,
        action: &'a mut Action,
    ) -> BoxFuture<'a, Result<(), ApiError>>;

    /// A prepared action will not be carried out, and `state` stays: whatever was opened for it can be closed.
    fn abandoned<'a>(&'a self, state: &'a Arc<State>, action: &'a Action) -> BoxFuture<'a, ()>;

    /// `state` is durable and now in force; `events` say how it differs from the one before.
    ///
    /// The caller is answered after this returns, so a client that is told of a new volume can
    /// connect to it. It cannot fail: what goes wrong shows as a fault in [`Live`]. It may wait for
    /// hosts' commands to end: reservations that those may be waiting for are saved meanwhile.
    fn changed<'a>(&'a self, state: &'a Arc<State>, events: &'a [Event]) -> BoxFuture<'a, ()>;

    /// The storage engine.
    fn storage(&self) -> &dyn Storage;

    /// What goes on now.
    fn live<'a>(&'a self, state: &'a Arc<State>) -> BoxFuture<'a, Live>;

    /// Where the node is in its life. `/readyz` and the refusal of changes follow it. Must not block.
    fn phase(&self) -> Phase;

    /// Probes the reactors that have not answered at or after `since`, and returns the one that has been
    /// silent longest, or `None` once all have answered. `/healthz` polls it. Must not block.
    fn probe(&self, since: Instant) -> Option<Unanswered>;

    /// Metrics in the text format that `/metrics` serves, with the names of `state` and what goes on from `live`: `None` where the
    /// data path has not said. [`crate::metrics::render`] makes it from a registry. Must not block.
    fn metrics(&self, state: &State, live: Option<&Live>) -> String;
}
