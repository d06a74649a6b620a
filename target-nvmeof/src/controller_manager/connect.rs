//! The Connect command (Base, section 6.3).

use core::net::{IpAddr, SocketAddr};
use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_env::clock::Instant;
use ashlar_env::reservation::HostId;
use ashlar_env::share::{self, ProjectNumber};
use ashlar_target_common::admission::EVICTION_AGE;
use zerocopy::FromBytes;

use crate::authentication::Authenticator;
use crate::limits::ADMIN_QUEUE_ENTRIES_MAX;
use crate::view::{DISCOVERY_NQN, Fabric, Subsystem, TlsPeer};
use crate::wire::authentication::AUTHENTICATION_REQUIRED;
use crate::wire::fabrics::{
    CATTR_DISABLE_SQ_FLOW_CONTROL, CONTROLLER_ANY, ConnectCommand, ConnectData, host_nqn, nqn,
};
use crate::wire::{Sqe, Status};

use super::controller::{Controller, ControllerKey};
use super::error_log::ErrorLog;
use super::events::Events;
use super::features::Features;
use super::keep_alive::round_timeout;
use super::property::Properties;
use super::reservation::Notifications;
use super::{
    CONTROLLERS_PER_HOST_AND_SUBSYSTEM_MAX, ConnectError, ConnectedQueue, ConnectionId, ControllerManager,
    ControllerShared, Queue,
};

/// Returns Connect Invalid Parameters for the field at byte `offset` of the SQE.
const fn invalid_sqe_field(offset: u32) -> ConnectError {
    ConnectError { status: Status::CONNECT_PARAMETER, dw0: offset }
}

/// Returns Connect Invalid Parameters for the field at byte `offset` of the Connect data.
const fn invalid_data_field(offset: u32) -> ConnectError {
    ConnectError { status: Status::CONNECT_PARAMETER, dw0: 1 << 16 | offset }
}

const QUEUE_ID: ConnectError = invalid_sqe_field(42);
const QUEUE_SIZE: ConnectError = invalid_sqe_field(44);
const CONTROLLER_ID: ConnectError = invalid_data_field(16);
const SUBSYSTEM: ConnectError = invalid_data_field(256);
const HOST: ConnectError = invalid_data_field(512);

impl From<Status> for ConnectError {
    fn from(status: Status) -> Self {
        Self { status, dw0: 0 }
    }
}

impl ConnectError {
    /// Returns a human-readable reason for the operator.
    #[must_use]
    pub fn reason(self) -> &'static str {
        match self {
            SUBSYSTEM => "no such target at this address",
            HOST => "the host NQN is invalid",
            CONTROLLER_ID => "the requested controller does not exist or belongs to another host",
            QUEUE_ID | QUEUE_SIZE => "invalid queue ID or queue size",
            Self { status: Status::CONNECT_HOST, .. } => "the host is not allowed to access this target",
            Self { status: Status::CONNECT_BUSY, .. } => {
                "the connection or controller limit of the host, its project or the node has been reached"
            }
            Self { status: Status::COMMAND_SEQUENCE_ERROR, .. } => {
                "the queue is already connected, or its controller is not enabled"
            }
            Self { status: Status::INTERNAL_ERROR, .. } => {
                "this node cannot unwrap the host's keys; check its master key"
            }
            _ => "malformed Connect command",
        }
    }
}

/// Returns HOSTNQN and SUBNQN from Connect data. Both are untrusted and may contain unprintable characters.
#[must_use]
pub fn parse_nqns(data: &[u8]) -> (String, String) {
    let Ok(data) = ConnectData::ref_from_bytes(data) else { return Default::default() };
    let name = |field: &[u8]| {
        let text = field.split(|&byte| byte == 0).next().unwrap_or_default();
        String::from_utf8_lossy(text).into_owned()
    };
    (name(&data.host_nqn), name(&data.subsystem_nqn))
}

/// The two ends of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoints {
    /// The kind of network between them.
    pub fabric: Fabric,
    /// The address that the host connected to.
    pub local: SocketAddr,
    /// The address that the host connected from.
    pub peer: IpAddr,
    /// The identity and the key that the host has proved in a TLS handshake.
    pub tls: Option<Arc<TlsPeer>>,
}

/// A Connect that takes effect when its host has authenticated.
#[derive(Debug)]
pub(super) struct PendingConnect {
    pub endpoints: Endpoints,
    pub subsystem: String,
    /// The CNTLID in the response.
    pub cntlid: u16,
    /// For an I/O queue, the session of its controller.
    session: Option<u64>,
    command: ConnectCommand,
    data: Box<[u8]>,
}

impl PendingConnect {
    pub fn is_admin(&self) -> bool {
        self.session.is_none()
    }
}

/// A Connect command that has been parsed and validated.
struct Request<'a> {
    command: ConnectCommand,
    host: HostId,
    cntlid: u16,
    subsystem: &'a str,
    host_nqn: &'a str,
    peer: IpAddr,
}

impl Request<'_> {
    /// True if the host sent neither a HOSTNQN nor a HOSTID.
    fn is_anonymous(&self) -> bool {
        self.host_nqn.is_empty() && self.host == HostId::default()
    }

    /// Returns true if `controller` belongs to the requesting host. Hosts without an NQN are distinguished by
    /// HOSTID, or by source address if they have no HOSTID either.
    fn is_host_of(&self, controller: &Controller) -> bool {
        controller.host_nqn == self.host_nqn
            && (!self.host_nqn.is_empty() || controller.connect_host_id == self.host)
            && (!self.is_anonymous() || controller.peer == self.peer)
    }

    /// Returns the identifier under which the host registers for reservations. An anonymous host counts as a
    /// separate host on each controller; session numbers do not repeat, even across restarts, and the CNTLID
    /// tells the nodes apart.
    fn reservation_host(&self, cntlid: u16, session: u64) -> HostId {
        let prefix = u64::from_be_bytes(*b"ASHLan\0\0") | u64::from(cntlid);
        let anonymous = HostId((u128::from(prefix) << 64 | u128::from(session)).to_be_bytes());
        if self.is_anonymous() { anonymous } else { self.host }
    }
}

fn parse(command: ConnectCommand, data: &[u8], peer: IpAddr) -> Result<Request<'_>, ConnectError> {
    let Ok(data) = ConnectData::ref_from_bytes(data) else {
        return Err(Status::DATA_SGL_LENGTH_INVALID.into());
    };
    if command.record_format.get() != 0 {
        return Err(Status::CONNECT_FORMAT.into());
    }
    Ok(Request {
        command,
        host: HostId(data.host_id),
        cntlid: data.controller_id.get(),
        subsystem: nqn(&data.subsystem_nqn).ok_or(SUBSYSTEM)?,
        host_nqn: host_nqn(&data.host_nqn).ok_or(HOST)?,
        peer: peer.to_canonical(),
    })
}

impl ControllerManager {
    /// Executes Connect on a connection without a queue. `data` is the Connect data as received; its length
    /// is validated here.
    ///
    /// # Errors
    /// The status and DW0 to complete the command with.
    pub fn connect(
        &mut self,
        connection: ConnectionId,
        endpoints: Endpoints,
        sqe: &Sqe,
        data: &[u8],
        now: Instant,
    ) -> Result<Arc<ConnectedQueue>, ConnectError> {
        let request = parse(sqe.as_connect(), data, endpoints.peer)?;
        if self.queues.contains_key(&connection) || self.authentications.contains(connection) {
            return Err(Status::COMMAND_SEQUENCE_ERROR.into());
        }
        self.validate(&request, &endpoints)?;
        if request.subsystem == DISCOVERY_NQN && endpoints.fabric == Fabric::Rdma {
            self.make_room_for_rdma_discovery(now)?;
        }
        let command = request.command;
        let qid = request.command.queue_id.get();
        let cntlid = if qid == 0 {
            self.allocate_cntlid(request.subsystem).ok_or(Status::CONNECT_BUSY)?
        } else {
            request.cntlid
        };
        // nvme-cli passes no key to the kernel for a discovery controller.
        if request.subsystem == DISCOVERY_NQN
            || self.targets.dhchap(request.host_nqn, request.subsystem).is_none()
        {
            return Ok(self.create_queue(connection, &endpoints, &request, cntlid, now));
        }
        let session = self.requested_controller(&request).map(|it| it.session);
        let subsystem = request.subsystem.to_owned();
        let pending = PendingConnect { endpoints, subsystem, cntlid, session, command, data: data.into() };
        self.authentications.insert(
            connection,
            Authenticator::new(request.host_nqn, request.subsystem),
            pending,
        );
        Ok(Arc::new(unauthenticated_queue(&request, cntlid)))
    }

    /// Executes a Connect whose host has authenticated. Repeats the validation, because the configuration, the
    /// controller and the host's other connections may have changed.
    pub(super) fn finish_connect(
        &mut self,
        connection: ConnectionId,
        pending: &PendingConnect,
        now: Instant,
    ) -> Result<Arc<ConnectedQueue>, ConnectError> {
        let request = parse(pending.command, &pending.data, pending.endpoints.peer)?;
        self.validate(&request, &pending.endpoints)?;
        let is_current = match pending.session {
            Some(session) => self.requested_controller(&request).is_some_and(|it| it.session == session),
            None => (self.config.cntlid_min..=self.config.cntlid_max).contains(&pending.cntlid),
        };
        if !is_current {
            return Err(CONTROLLER_ID);
        }
        Ok(self.create_queue(connection, &pending.endpoints, &request, pending.cntlid, now))
    }

    /// Returns the controller that a Connect for an I/O queue names. One for an admin queue names none.
    fn requested_controller(&self, request: &Request<'_>) -> Option<&Controller> {
        Some(self.controller(self.cntlids.get(request.subsystem, request.cntlid)?))
    }

    fn validate(&self, request: &Request<'_>, endpoints: &Endpoints) -> Result<(), ConnectError> {
        self.check_access(request, endpoints)?;
        let credentials = self.targets.credentials(request.host_nqn, request.subsystem);
        if request.subsystem != DISCOVERY_NQN && credentials.is_some_and(|host| host.unavailable) {
            return Err(Status::INTERNAL_ERROR.into());
        }
        let tls = endpoints.tls.as_deref();
        self.targets.check_tls(request.host_nqn, request.subsystem, tls).map_err(|_| Status::CONNECT_HOST)?;
        let connections: usize =
            self.controllers_charged_to(request, endpoints.fabric).map(|it| 1 + it.io.len()).sum();
        if connections >= self.config.limits.connections_per_host_max as usize {
            return Err(Status::CONNECT_BUSY.into());
        }
        match request.command.queue_id.get() {
            0 => self.validate_admin(request, endpoints.fabric),
            qid => self.validate_io(request, qid, endpoints),
        }
    }

    /// Returns the controllers that count against the limits of the requesting host. Any peer can claim an NQN
    /// for discovery, so the discovery controllers of a host with credentials are counted separately, by address.
    /// An RDMA peer can claim the address too, so those on another fabric never count. Any peer can also claim the NQN
    /// at a subsystem that ignores the credentials, so the controllers of such subsystems are counted separately too.
    fn controllers_charged_to(
        &self,
        request: &Request<'_>,
        fabric: Fabric,
    ) -> impl Iterator<Item = &Controller> {
        let has_credentials = self.targets.hosts.get(request.host_nqn).is_some();
        let is_protected = self.targets.credentials(request.host_nqn, request.subsystem).is_some();
        let account = (request.subsystem == DISCOVERY_NQN).then_some(request.peer);
        self.controllers.values().filter(move |controller| {
            request.is_host_of(controller)
                && (!controller.discovery || controller.fabric == fabric)
                && (!has_credentials || controller.discovery.then_some(controller.peer) == account)
                && self.targets.credentials(request.host_nqn, &controller.subsystem).is_some() == is_protected
        })
    }

    fn check_access(&self, request: &Request<'_>, endpoints: &Endpoints) -> Result<(), ConnectError> {
        let fabric = endpoints.fabric;
        let local = endpoints.local;
        if request.subsystem == DISCOVERY_NQN {
            return Ok(());
        }
        let subsystem = self.targets.subsystems.get(request.subsystem);
        // A subsystem that does not listen on this address is treated as nonexistent.
        let is_exported = |subsystem: &&Subsystem| {
            self.targets.is_io_port(fabric, local) && subsystem.is_exported_at(local)
        };
        let subsystem = subsystem.filter(is_exported).ok_or(SUBSYSTEM)?;
        if subsystem.access.allows(request.host_nqn) { Ok(()) } else { Err(Status::CONNECT_HOST.into()) }
    }

    fn validate_admin(&self, request: &Request<'_>, fabric: Fabric) -> Result<(), ConnectError> {
        if request.cntlid != CONTROLLER_ANY {
            return Err(CONTROLLER_ID);
        }
        check_queue_size(&request.command, ADMIN_QUEUE_ENTRIES_MAX)?;
        let cntlids = self.config.cntlid_max - self.config.cntlid_min + 1;
        let capacity = usize::from(self.config.limits.controllers_max);
        let in_subsystem = self.cntlids.of(request.subsystem).count();
        let same_host =
            self.controllers_charged_to(request, fabric).filter(|it| it.subsystem == request.subsystem);
        if self.controllers.len() >= capacity
            || in_subsystem >= cntlids.into()
            || same_host.count() >= CONTROLLERS_PER_HOST_AND_SUBSYSTEM_MAX
            // Discovery is open to any host NQN, so it gets a share like a project. With a fixed half, the hosts of a
            // project that holds the other half could take all controllers.
            || request.subsystem == DISCOVERY_NQN && !share::fits(in_subsystem, 1, capacity - self.controllers.len())
        {
            return Err(Status::CONNECT_BUSY.into());
        }
        // A project can register any number of NQNs, so the limits per host do not bind it.
        if let Some(project) = self.project_of(request) {
            let held = self.controllers.values().filter(|it| it.project == Some(project)).count();
            if !share::fits(held, 1, capacity - self.controllers.len()) {
                return Err(Status::CONNECT_BUSY.into());
            }
        }
        Ok(())
    }

    fn project_of(&self, request: &Request<'_>) -> Option<ProjectNumber> {
        self.targets.subsystems.get(request.subsystem)?.project
    }

    /// Keeps RDMA to half of the discovery controllers, because no limit per address holds there. The oldest one
    /// makes room for a newcomer, as among connections.
    fn make_room_for_rdma_discovery(&mut self, now: Instant) -> Result<(), ConnectError> {
        let cntlids = self.config.cntlid_max - self.config.cntlid_min + 1;
        let allowance = self.config.limits.controllers_max.div_ceil(2).min(cntlids).div_ceil(2);
        let held = || self.controllers.values().filter(|it| it.discovery && it.fabric == Fabric::Rdma);
        if held().count() >= usize::from(allowance) {
            let oldest = held().next().filter(|it| now.since(it.connected) >= EVICTION_AGE);
            let key = oldest.ok_or(Status::CONNECT_BUSY)?.key;
            self.terminate_controller(key);
        }
        Ok(())
    }

    /// Creates the queue of a validated Connect, and for an admin queue its controller.
    fn create_queue(
        &mut self,
        connection: ConnectionId,
        endpoints: &Endpoints,
        request: &Request<'_>,
        cntlid: u16,
        now: Instant,
    ) -> Arc<ConnectedQueue> {
        let qid = request.command.queue_id.get();
        if qid == 0 {
            self.create_controller(connection, endpoints, request, cntlid, now);
        }
        let key = self.cntlids.get(request.subsystem, cntlid).expect("the controller exists");
        if qid != 0 {
            self.controller_mut(key).io.insert(qid, connection);
        }
        self.queues.insert(connection, Queue { key, qid });
        self.restart_keep_alive(key, now);
        let controller = self.controller(key);
        Arc::new(ConnectedQueue {
            project: controller.project,
            host: controller.host,
            session: controller.session,
            shared: Arc::clone(&controller.shared),
            dw0: u32::from(cntlid),
            ..unauthenticated_queue(request, cntlid)
        })
    }

    fn create_controller(
        &mut self,
        connection: ConnectionId,
        endpoints: &Endpoints,
        request: &Request<'_>,
        cntlid: u16,
        now: Instant,
    ) {
        let discovery = request.subsystem == DISCOVERY_NQN;
        let session = self.new_session();
        let key = ControllerKey(session);
        let controller = Controller {
            key,
            cntlid,
            subsystem: request.subsystem.to_owned(),
            project: self.project_of(request),
            host_nqn: request.host_nqn.to_owned(),
            host: request.reservation_host(cntlid, session),
            connect_host_id: request.host,
            peer: request.peer,
            discovery,
            fabric: endpoints.fabric,
            local: endpoints.local,
            tls: endpoints.tls.clone(),
            connected: now,
            session,
            shared: Arc::new(ControllerShared {
                session: session.into(),
                last_traffic_ns: now.0.into(),
                ..Default::default()
            }),
            admin: connection,
            io: BTreeMap::new(),
            io_queues_allocated: if discovery { 0 } else { self.config.limits.io_queues_max },
            properties: Properties::new(discovery),
            features: Features::new(now),
            events: Events::new(discovery),
            errors: ErrorLog::default(),
            notifications: Notifications::default(),
            keep_alive_ms: round_timeout(request.command.keep_alive_ms.get()),
            pending_reservations: BTreeMap::new(),
            identified: false,
        };
        self.cntlids.insert(request.subsystem, cntlid, key);
        self.by_host.insert((controller.host_nqn.clone(), key));
        self.controllers.insert(key, controller);
    }

    fn validate_io(
        &self,
        request: &Request<'_>,
        qid: u16,
        endpoints: &Endpoints,
    ) -> Result<(), ConnectError> {
        check_queue_size(&request.command, self.config.limits.io_queue_entries_on(endpoints.fabric))?;
        let controller = self.requested_controller(request).ok_or(CONTROLLER_ID)?;
        // Every mismatch gets the same status, so that a host cannot probe for other hosts' controllers.
        if !request.is_host_of(controller)
            || controller.connect_host_id != request.host
            || controller.fabric != endpoints.fabric
            || controller.tls != endpoints.tls
            || controller.discovery
        {
            return Err(CONTROLLER_ID);
        }
        if qid > controller.io_queues_allocated {
            return Err(QUEUE_ID);
        }
        if controller.io.contains_key(&qid) || !controller.shared.is_ready() {
            return Err(Status::COMMAND_SEQUENCE_ERROR.into());
        }
        Ok(())
    }

    /// Allocates a CNTLID of `subsystem`. IDs are assigned round-robin, so that a released ID is not reused soon. If none is
    /// unused, an unauthenticated connection is closed to release one.
    fn allocate_cntlid(&mut self, subsystem: &str) -> Option<u16> {
        let min = self.config.cntlid_min;
        let max = self.config.cntlid_max;
        let next = self.cntlid_next;
        let is_unused = |id: &u16| {
            self.cntlids.get(subsystem, *id).is_none() && !self.authentications.is_reserved(subsystem, *id)
        };
        let Some(cntlid) = (next..=max).chain(min..next).find(is_unused) else {
            let (cntlid, connection) = self.authentications.eviction_victim(subsystem, min..=max)?;
            self.close(connection);
            return Some(cntlid);
        };
        self.cntlid_next = if cntlid == max { min } else { cntlid + 1 };
        Some(cntlid)
    }
}

fn check_queue_size(command: &ConnectCommand, entries_max: u16) -> Result<(), ConnectError> {
    if (1..entries_max).contains(&command.queue_size.get()) { Ok(()) } else { Err(QUEUE_SIZE) }
}

/// Returns the queue of a validated Connect, without access to any controller.
fn unauthenticated_queue(request: &Request<'_>, cntlid: u16) -> ConnectedQueue {
    ConnectedQueue {
        subsystem: request.subsystem.to_owned(),
        project: None,
        host: request.host,
        host_nqn: request.host_nqn.to_owned(),
        cntlid,
        qid: request.command.queue_id.get(),
        queue_entries: request.command.queue_size.get() + 1,
        sq_flow_control_disabled: request.command.attributes & CATTR_DISABLE_SQ_FLOW_CONTROL != 0,
        session: 0,
        discovery: request.subsystem == DISCOVERY_NQN,
        shared: Arc::default(),
        dw0: u32::from(cntlid) | AUTHENTICATION_REQUIRED,
    }
}
