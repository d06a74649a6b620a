//! The controller manager for all subsystems of a node.
//!
//! The controller manager is a sans-IO object on one reactor. Connections on any reactor forward their
//! Connect, Fabrics and admin commands to it and apply the effects it returns. I/O commands bypass it. The
//! caller passes in the time; [`ControllerManager::next_deadline`] returns when to call
//! [`ControllerManager::tick`].
//!
//! **Invariants.** A controller lives exactly as long as its admin queue's connection. Terminating it first
//! sets [`ControllerShared::terminated`], then closes all its connections. Every command completes exactly
//! once, except Asynchronous Event Requests (completed by an event, or never) and commands on closed
//! connections. All state that a host can create is bounded: controllers, queues, events, notifications and
//! errors.
//!
//! **Why VS is 1.4.** Linux needs no later version for any implemented feature, and ESXi 7.0U3 predates NVMe
//! 2.0. Newer features have their own capability bits (for example Copy in ONCS), which are what hosts check.
//! The data structures and log pages that 2.0 requires are also supported, for hosts that request them
//! anyway.

mod ana;
mod authentication;
mod cntlids;
mod command;
mod config;
mod confirmation;
mod connect;
mod controller;
mod discovery;
mod error_log;
mod events;
mod features;
mod identify;
mod keep_alive;
mod log_pages;
mod property;
mod report;
mod reservation;
mod response;
mod shared;
mod transfer;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_env::clock::Instant;
use ashlar_env::reservation::{HostId, ReservationAction};
use ashlar_env::share::ProjectNumber;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::Issuer;
pub use ashlar_target_common::dispatcher::ConnectionId;

use crate::limits::Limits;
use crate::view::{Namespace, Subsystem, Targets};
use crate::wire::authentication::AUTHENTICATION_REQUIRED;
use crate::wire::{Cqe, Status};

use authentication::Authentications;
use cntlids::Cntlids;
use config::SubsystemState;
pub use confirmation::Ticket;
pub use connect::{Endpoints, parse_nqns};
use controller::{Controller, ControllerKey};
use identify::Identify;
use keep_alive::KeepAliveTimers;

pub use error_log::IoError;
pub use report::ControllerReport;
pub use shared::ControllerShared;
pub(crate) use shared::HOST_COMMAND_TIMEOUT;
pub use transfer::{QueueKind, data_transfer};

/// Configuration of the controller manager.
#[derive(Clone, Debug)]
pub struct ManagerConfig {
    /// Resource limits.
    pub limits: Limits,
    /// Lowest CNTLID to assign in each subsystem. The ranges of different cluster nodes do not overlap.
    pub cntlid_min: u16,
    /// Highest CNTLID to assign, at most FFEFh.
    pub cntlid_max: u16,
    /// Model Number (MN), at most 40 printable ASCII characters.
    pub model: String,
    /// Firmware Revision (FR), at most 8 printable ASCII characters.
    pub firmware: String,
    /// The first session number, greater than any that this node has assigned before. It also seeds the
    /// Discovery log page's generation counter, so that the counter increases across restarts.
    pub first_session: u64,
}

/// Maximum NSID and number of namespaces per subsystem (NN, MNAN). Together with [`ANA_GROUPS_MAX`] it keeps
/// the ANA log page within the smallest MDTS, which Linux requires. Namespaces with higher NSIDs are not
/// reported.
pub const NAMESPACES_MAX: u32 = 4096;
/// The largest ANA group id and number of ANA groups of a subsystem (ANAGRPMAX, NANAGRPID).
pub const ANA_GROUPS_MAX: u32 = 2048;
const _: () = assert!(ana::PAGE_BYTES_MAX <= 128 << 10);
/// Maximum number of controllers per host and subsystem; exceeds any realistic number of paths.
pub const CONTROLLERS_PER_HOST_AND_SUBSYSTEM_MAX: usize = 64;

/// An action that the controller manager's owner must perform.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Send a completion. The transport fills in SQHD.
    Complete {
        /// The connection to send on.
        connection: ConnectionId,
        /// Command identifier.
        cid: u16,
        /// Completion queue entry.
        cqe: Cqe,
        /// Data to send before the completion, zero-padded to the length given by [`data_transfer`].
        data: Option<Box<[u8]>>,
    },
    /// Close the connection without sending anything more. Calling [`ControllerManager::disconnected`] is
    /// then optional.
    Close {
        /// The connection to close.
        connection: ConnectionId,
    },
    /// Start the queue, whose host has authenticated. This precedes the completion of the last message.
    Authenticated {
        /// The queue's connection.
        connection: ConnectionId,
        /// The queue, which replaces the one that Connect returned.
        queue: Arc<ConnectedQueue>,
    },
    /// Report a failed authentication transaction to the operator.
    AuthenticationFailed {
        /// The transaction's connection.
        connection: ConnectionId,
        /// Why it failed.
        reason: &'static str,
    },
    /// Execute a reservation action on a volume (for feature 83h) and pass the result to
    /// [`ControllerManager::reserved`].
    Reserve {
        /// The connection that received the command.
        connection: ConnectionId,
        /// Command identifier.
        cid: u16,
        /// The volume to act on.
        volume: VolumeId,
        /// The host and session that issued the command.
        issuer: Issuer,
        /// The action to execute.
        action: ReservationAction,
    },
}

/// A queue created by a successful Connect.
#[derive(Clone, Debug)]
pub struct ConnectedQueue {
    /// The subsystem's NQN.
    pub subsystem: String,
    /// The project whose share the queue's connection and buffers use. `None` while the queue must authenticate.
    pub project: Option<ProjectNumber>,
    /// The host's identifier for reservations. Hosts with an NQN that leave HOSTID zero share one
    /// registration. A host with neither gets an identifier unique to the controller.
    pub host: HostId,
    /// The host's NQN; may be empty on targets that allow any host.
    pub host_nqn: String,
    /// Controller ID.
    pub cntlid: u16,
    /// Queue ID; 0 is the admin queue.
    pub qid: u16,
    /// Maximum number of outstanding commands on the queue.
    pub queue_entries: u16,
    /// True if SQ flow control is disabled: SQHD is FFFFh, and the C2HData SUCCESS flag may be used.
    pub sq_flow_control_disabled: bool,
    /// The [`Issuer::session`] of this queue's I/O commands; never reused by the node.
    pub session: u64,
    /// True for a discovery controller.
    pub discovery: bool,
    /// State shared between the controller and its queues.
    pub shared: Arc<ControllerShared>,
    /// DW0 of the Connect response: CNTLID in bits 15:0, and ATR.
    pub dw0: u32,
}

impl ConnectedQueue {
    /// Returns true if the queue belongs to no controller yet. It may only authenticate until
    /// [`Effect::Authenticated`].
    #[must_use]
    pub fn must_authenticate(&self) -> bool {
        self.dw0 & AUTHENTICATION_REQUIRED != 0
    }

    /// Returns true if the controller was terminated or reset after this I/O queue was created. No command of
    /// the queue may take effect after that. The host may learn of it before the queue's connection is told
    /// to close.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.shared.is_terminated() || self.shared.session.load(Ordering::Acquire) != self.session
    }
}

/// Why Connect failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectError {
    /// Completion status.
    pub status: Status,
    /// DW0 of the completion, which identifies the invalid parameter.
    pub dw0: u32,
}

/// The controller and queue ID of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Queue {
    key: ControllerKey,
    qid: u16,
}

/// The controller manager. See the module documentation.
#[derive(Debug)]
pub struct ControllerManager {
    config: ManagerConfig,
    started: Instant,
    targets: Arc<Targets>,
    subsystems: BTreeMap<String, SubsystemState>,
    controllers: BTreeMap<ControllerKey, Controller>,
    cntlids: Cntlids<ControllerKey>,
    /// Each controller, with the NQN of its host.
    by_host: BTreeSet<(String, ControllerKey)>,
    queues: BTreeMap<ConnectionId, Queue>,
    authentications: Authentications,
    /// The I/O queues that a reset has closed and that may still have operations in flight, with their admin queues.
    draining: BTreeMap<ConnectionId, ConnectionId>,
    timers: KeepAliveTimers,
    effects: VecDeque<Effect>,
    cntlid_next: u16,
    /// See [`Self::share_session_count`].
    sessions_begun: Arc<AtomicU64>,
    discovery_generation: u64,
    identify: Identify,
}

impl ControllerManager {
    /// Creates a controller manager without targets.
    ///
    /// # Panics
    /// If the CNTLID range is empty or includes reserved values (0, FFF0h and above).
    #[must_use]
    pub fn new(config: ManagerConfig, now: Instant) -> Self {
        assert!(
            0 < config.cntlid_min && config.cntlid_min <= config.cntlid_max && config.cntlid_max < 0xFFF0
        );
        Self {
            started: now,
            targets: Arc::default(),
            subsystems: BTreeMap::new(),
            controllers: BTreeMap::new(),
            cntlids: Cntlids::default(),
            by_host: BTreeSet::new(),
            queues: BTreeMap::new(),
            authentications: Authentications::default(),
            draining: BTreeMap::new(),
            timers: KeepAliveTimers::default(),
            effects: VecDeque::new(),
            cntlid_next: config.cntlid_min,
            sessions_begun: Arc::default(),
            discovery_generation: config.first_session.max(1),
            identify: Identify::default(),
            config,
        }
    }

    /// Counts sessions in `count`, which other targets may share. The number of a session is
    /// [`ManagerConfig::first_session`] plus the count before it. Call this before the first session begins.
    pub fn share_session_count(&mut self, count: Arc<AtomicU64>) {
        self.sessions_begun = count;
    }

    /// Replaces the range from which new controllers get their CNTLID.
    ///
    /// # Panics
    /// If the range is empty or includes reserved values.
    pub fn set_cntlids(&mut self, cntlids: RangeInclusive<u16>) {
        let (min, max) = cntlids.into_inner();
        assert!(0 < min && min <= max && max < 0xFFF0);
        (self.config.cntlid_min, self.config.cntlid_max) = (min, max);
        self.cntlid_next = self.cntlid_next.clamp(min, max);
    }

    /// Handles the loss of a connection. Losing an admin queue terminates its controller; losing an I/O queue
    /// removes only that queue. Does nothing if the controller manager closed the connection itself or does
    /// not know it.
    pub fn disconnected(&mut self, connection: ConnectionId) {
        self.draining.remove(&connection);
        self.authentications.remove(connection);
        match self.queues.remove(&connection) {
            None => {}
            Some(Queue { key, qid: 0 }) => self.terminate_controller(key),
            Some(Queue { key, qid }) => {
                self.controller_mut(key).io.remove(&qid);
            }
        }
    }

    /// Returns the next pending effect. Any other call may queue more.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    /// Returns when to call [`Self::tick`]. Any other call may change the deadline.
    #[must_use]
    pub fn next_deadline(&self) -> Instant {
        self.timers.next_deadline()
    }

    /// Terminates the controllers whose timers have expired.
    pub fn tick(&mut self, now: Instant) {
        for key in self.timers.expire(&self.controllers, now) {
            self.terminate_controller(key);
        }
    }

    /// Terminates the controller of `session`, if it still exists.
    pub fn end_session(&mut self, session: u64) {
        if let Some(key) = self.key_of(session) {
            self.terminate_controller(key);
        }
    }

    /// Records a failed I/O command in the error log of the connection's controller.
    pub fn io_error(&mut self, connection: ConnectionId, entry: IoError, _now: Instant) {
        if let Some(queue) = self.queues.get(&connection) {
            let key = queue.key;
            let controller = self.controller_mut(key);
            controller.errors.add(&entry, controller.fabric);
        }
    }

    /// Sets the NUSE of `volume`, in its logical blocks, until the next call.
    pub fn set_allocated_blocks(&mut self, volume: VolumeId, blocks: u64) {
        self.identify.set_allocated_blocks(volume, Some(blocks));
    }

    /// Drops the NUSE of a deleted volume.
    pub fn forget_volume(&mut self, volume: VolumeId) {
        self.identify.set_allocated_blocks(volume, None);
    }

    /// Returns the status of all controllers, oldest first.
    #[must_use]
    pub fn report(&self) -> Vec<ControllerReport> {
        self.controllers
            .values()
            .map(|it| ControllerReport::of(it, &self.authentications, &self.targets))
            .collect()
    }

    fn restart_keep_alive(&mut self, key: ControllerKey, now: Instant) {
        self.timers.restart(&self.controllers[&key], now);
    }

    fn key_of(&self, session: u64) -> Option<ControllerKey> {
        self.controllers.values().find(|it| it.session == session).map(|it| it.key)
    }

    fn subsystem_of(&self, key: ControllerKey) -> Option<&Subsystem> {
        self.controller(key).subsystem_in(&self.targets)
    }

    /// Returns an active namespace of the controller's subsystem. Fails with Invalid Namespace or Format for
    /// any other NSID, and with Invalid Field in Command on a discovery controller.
    fn active_namespace(&self, key: ControllerKey, nsid: u32) -> Result<&Namespace, Status> {
        let subsystem = self.subsystem_of(key).ok_or(Status::INVALID_FIELD)?;
        identify::find(subsystem, nsid)?.ok_or(Status::INVALID_NAMESPACE)
    }

    fn close(&mut self, connection: ConnectionId) {
        self.authentications.remove(connection);
        self.effects.push_back(Effect::Close { connection });
    }

    fn controller(&self, key: ControllerKey) -> &Controller {
        self.controllers.get(&key).expect("every queue has a controller")
    }

    fn controller_mut(&mut self, key: ControllerKey) -> &mut Controller {
        self.controllers.get_mut(&key).expect("every queue has a controller")
    }

    /// Removes the controller and closes all its connections.
    fn terminate_controller(&mut self, key: ControllerKey) {
        let Some(controller) = self.controllers.remove(&key) else { return };
        controller.shared.terminate();
        self.cntlids.remove(&controller.subsystem, controller.cntlid);
        self.by_host.remove(&(controller.host_nqn.clone(), key));
        self.timers.stop(key);
        for &connection in controller.io.values().chain([&controller.admin]) {
            // A connection that has already disconnected is no longer in the map.
            if self.queues.remove(&connection).is_some() {
                self.close(connection);
            }
        }
        if let Some(state) = self.subsystems.get_mut(&controller.subsystem) {
            state.retired.add(&controller.shared);
            state.retired_media_errors += controller.errors.media;
        }
    }

    /// Closes the controller's I/O queues without terminating the controller.
    fn close_io_queues(&mut self, key: ControllerKey) {
        let controller = self.controller_mut(key);
        let admin = controller.admin;
        let io = std::mem::take(&mut controller.io);
        for connection in io.into_values() {
            self.queues.remove(&connection);
            self.draining.insert(connection, admin);
            self.close(connection);
        }
    }

    fn new_session(&self) -> u64 {
        self.config.first_session + self.sessions_begun.fetch_add(1, Ordering::AcqRel)
    }
}
