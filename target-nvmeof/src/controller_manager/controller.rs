//! Per-controller state.

use core::net::{IpAddr, SocketAddr};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ashlar_env::clock::Instant;
use ashlar_env::reservation::HostId;
use ashlar_env::share::ProjectNumber;

use crate::view::{Fabric, Subsystem, Targets, TlsPeer};

use super::error_log::ErrorLog;
use super::events::Events;
use super::features::Features;
use super::property::Properties;
use super::reservation::Notifications;
use super::{ConnectionId, ControllerShared};

/// Identifies a controller on this node, whereas a CNTLID does so only within its subsystem. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ControllerKey(pub u64);

/// A controller, created by a Connect for an admin queue.
#[derive(Debug)]
pub(super) struct Controller {
    pub key: ControllerKey,
    pub cntlid: u16,
    pub subsystem: String,
    /// The project of the subsystem at the time of the Connect.
    pub project: Option<ProjectNumber>,
    pub host_nqn: String,
    /// The identifier used for reservations: the HOSTID, unless the host sent neither a HOSTID nor an NQN.
    pub host: HostId,
    /// HOSTID of the admin queue's Connect.
    pub connect_host_id: HostId,
    /// The address the host connected from.
    pub peer: IpAddr,
    pub discovery: bool,
    /// The fabric of all its queues.
    pub fabric: Fabric,
    /// The address the host connected to.
    pub local: SocketAddr,
    /// The TLS identity and key of all its queues.
    pub tls: Option<Arc<TlsPeer>>,
    pub connected: Instant,
    /// Changes on every controller reset, to distinguish I/O queues created before and after it.
    pub session: u64,
    pub shared: Arc<ControllerShared>,
    pub admin: ConnectionId,
    /// The I/O queues, by QID.
    pub io: BTreeMap<u16, ConnectionId>,
    /// Number of I/O queues allocated to the host (Number of Queues feature).
    pub io_queues_allocated: u16,
    pub properties: Properties,
    pub features: Features,
    pub events: Events,
    pub errors: ErrorLog,
    pub notifications: Notifications,
    /// Effective KATO in milliseconds; 0 if disabled.
    pub keep_alive_ms: u32,
    /// True if the host has read Identify Controller since it enabled the controller.
    pub identified: bool,
    /// Outstanding Get and Set Features commands forwarded to a volume ([`super::Effect::Reserve`]), by CID.
    pub pending_reservations: BTreeMap<u16, super::reservation::Persistence>,
}

impl Controller {
    /// Returns the controller's subsystem, or `None` for a discovery controller.
    pub fn subsystem_in<'a>(&self, targets: &'a Targets) -> Option<&'a Subsystem> {
        if self.discovery { None } else { targets.subsystems.get(&self.subsystem) }
    }

    /// Clears the state that a Controller Level Reset clears (Base, section 3.7.2).
    pub fn reset(&mut self, session: u64, now: Instant) {
        self.session = session;
        self.events.reset();
        self.features = Features::new(now);
        self.identified = false;
        self.shared.volatile_cache_reported.store(false, Ordering::Relaxed);
        self.shared.reset(session);
    }

    /// Records the VWC value that the host read in Identify Controller. Only the first read counts: the host
    /// driver decides then whether to send Flush commands, and does not see later reads by management tools.
    pub fn record_identify(&mut self, has_volatile_cache: bool) {
        if !self.identified {
            self.identified = true;
            self.shared.volatile_cache_reported.store(has_volatile_cache, Ordering::Relaxed);
        }
    }

    pub fn set_ready(&self, ready: bool) {
        self.shared.set_ready(ready);
    }
}
