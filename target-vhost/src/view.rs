//! The configuration of the target.

use std::collections::BTreeMap;

use ashlar_env::reservation::HostId;
use ashlar_env::share::ProjectNumber;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::InitiatorKey;

/// The sockets of one reactor, by path. All sockets of a volume must be on the same reactor.
pub type Sockets = BTreeMap<String, Grant>;

/// The access of one host to one volume. Any change ends its connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The volume.
    pub volume: VolumeId,
    /// The NQN of the target through which the host may use the volume.
    pub target: String,
    /// The volume's namespace id in that target.
    pub nsid: u32,
    /// Whether the target forbids writes.
    pub read_only: bool,
    /// The host's name.
    pub host: String,
    /// The host's identity for reservations.
    pub host_id: HostId,
    /// The host's identity for rate limits.
    pub initiator: InitiatorKey,
    /// The project whose share the socket and its connections use.
    pub project: Option<ProjectNumber>,
}
