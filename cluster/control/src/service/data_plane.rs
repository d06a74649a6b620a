//! The interface between the control task and the node that it controls.

use core::net::SocketAddr;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use ashlar_env::counts::VolumeCounts;

use super::{LiveStorage, Storage};
use crate::api::ReactorLoadView;
use ashlar_state::{Action, ApiError, Event, GroupId, Name, State, VolumeId};

/// A boxed future that stays on its reactor.
pub type LocalBoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// An NVMe controller that a host has created.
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

/// An iSCSI session.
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

/// The runtime state of one target.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LiveTarget {
    /// Transport connections of hosts.
    pub connections: u64,
    /// Controllers of hosts.
    pub controllers: Vec<LiveController>,
    /// Its NVMe/TCP addresses.
    pub nvme_addresses: Vec<SocketAddr>,
    /// Sessions of hosts.
    pub sessions: Vec<LiveSession>,
    /// Its iSCSI addresses.
    pub iscsi_addresses: Vec<SocketAddr>,
}

/// The objects that a report must cover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// All objects.
    All,
    /// Per-volume and per-group entries are needed only for these objects, so that the cost of the report
    /// does not depend on the number of volumes. Devices, operations and targets are always reported.
    Objects {
        /// The volumes.
        volumes: Vec<VolumeId>,
        /// The groups.
        groups: Vec<GroupId>,
    },
}

impl Scope {
    /// No volumes and no groups.
    pub const NONE: Self = Self::Objects { volumes: Vec::new(), groups: Vec::new() };

    /// Returns the scope of one volume.
    pub fn volume(volume: VolumeId) -> Self {
        Self::Objects { volumes: vec![volume], groups: Vec::new() }
    }
}

/// The runtime state of a node, gathered on request.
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
    /// Whether every target admits any host regardless of the state, because it listens only on loopback.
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
    /// I/O counters by volume. A volume that is missing is not served.
    pub io: BTreeMap<VolumeId, VolumeCounts>,
    /// Why a volume cannot be served, by volume.
    pub faults: BTreeMap<VolumeId, String>,
    /// The runtime state of the storage engine.
    pub storage: LiveStorage,
    /// Other warnings, one sentence each.
    pub warnings: Vec<String>,
}

impl Live {
    /// Returns the report of a data plane that did not answer, with `warning` as the explanation.
    pub fn unknown(warning: String) -> Self {
        Live { warnings: vec![warning], ..Live::default() }
    }
}

/// A node's devices, reactors and targets, as the control task drives them.
///
/// Calls of `prepare`, `changed` and `abandoned` never overlap. Reservation saves and lane updates bypass
/// them and are committed while they wait, so all three may wait for host I/O.
pub trait DataPlane: 'static {
    /// Verifies that `action` can be performed, and fills in the values that only the node knows. `state` is
    /// the state before the action.
    ///
    /// For a new image, opens it and sets its absolute path, size, block size and `read_only`. For a resize,
    /// allocates the added space, which hosts must not see before `changed`; a shrinking volume must retain
    /// its data until then. The storage engine's part of the action runs afterwards, through
    /// [`DataPlane::storage`].
    ///
    /// After a success, either `changed` or `abandoned` is called. After an error, neither is.
    fn prepare<'a>(
        &'a self,
        state: &'a Arc<State>,
        action: &'a mut Action,
    ) -> LocalBoxFuture<'a, Result<(), ApiError>>;

    /// Releases the resources of a prepared action that was not committed. `state` is unchanged.
    fn abandoned<'a>(&'a self, state: &'a Arc<State>, action: &'a Action) -> LocalBoxFuture<'a, ()>;

    /// Applies the committed `events`, which led to `state`.
    ///
    /// The submitter is answered after this returns, so a client can connect to a new volume at once.
    /// Failures are reported as faults in [`Live`].
    fn changed<'a>(&'a self, state: &'a Arc<State>, events: &'a [Event]) -> LocalBoxFuture<'a, ()>;

    /// Returns the storage engine.
    fn storage(&self) -> &dyn Storage;

    /// Reports the current runtime state. May be called at any time, and may be cancelled.
    fn live<'a>(&'a self, state: &'a Arc<State>, scope: &'a Scope) -> LocalBoxFuture<'a, Live>;
}
