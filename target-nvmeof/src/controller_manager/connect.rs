//! The Connect command (Base, section 6.3).

use core::net::{IpAddr, SocketAddr};
use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_env::clock::Instant;
use ashlar_env::reservation::HostId;
use zerocopy::FromBytes;

use crate::limits::ADMIN_QUEUE_ENTRIES_MAX;
use crate::view::{DISCOVERY_NQN, Subsystem};
use crate::wire::fabrics::{
    CATTR_DISABLE_SQ_FLOW_CONTROL, CONTROLLER_ANY, ConnectCommand, ConnectData, host_nqn, nqn,
};
use crate::wire::{Sqe, Status};

use super::controller::Controller;
use super::error_log::ErrorLog;
use super::events::Events;
use super::features::Features;
use super::keep_alive::KeepAlive;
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
                "the connection or controller limit of the host or the node has been reached"
            }
            Self { status: Status::COMMAND_SEQUENCE_ERROR, .. } => {
                "the queue is already connected, or its controller is not enabled"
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

/// The addresses of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoints {
    /// The address that the host connected to.
    pub local: SocketAddr,
    /// The address that the host connected from.
    pub peer: IpAddr,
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
        Endpoints { local, peer }: Endpoints,
        sqe: &Sqe,
        data: &[u8],
        now: Instant,
    ) -> Result<Arc<ConnectedQueue>, ConnectError> {
        let request = parse(sqe.as_connect(), data, peer)?;
        if self.queues.contains_key(&connection) {
            return Err(Status::COMMAND_SEQUENCE_ERROR.into());
        }
        self.check_access(&request, local)?;
        if self.host_connection_count(&request) >= self.config.limits.connections_per_host_max as usize {
            return Err(Status::CONNECT_BUSY.into());
        }
        let granted = match request.command.queue_id.get() {
            0 => self.connect_admin(connection, local, &request, now)?,
            qid => self.connect_io(connection, &request, qid, now)?,
        };
        Ok(Arc::new(granted))
    }

    fn host_connection_count(&self, request: &Request<'_>) -> usize {
        let same_host = self.controllers.values().filter(|controller| request.is_host_of(controller));
        same_host.map(|controller| 1 + controller.io.len()).sum()
    }

    fn check_access(&self, request: &Request<'_>, local: SocketAddr) -> Result<(), ConnectError> {
        if request.subsystem == DISCOVERY_NQN {
            return Ok(());
        }
        let subsystem = self.targets.subsystems.get(request.subsystem);
        // A subsystem that does not listen on this address is treated as nonexistent.
        let is_exported =
            |subsystem: &&Subsystem| self.targets.is_io_port(local) && subsystem.is_exported_at(local);
        let subsystem = subsystem.filter(is_exported).ok_or(SUBSYSTEM)?;
        if subsystem.access.allows(request.host_nqn) { Ok(()) } else { Err(Status::CONNECT_HOST.into()) }
    }

    fn connect_admin(
        &mut self,
        connection: ConnectionId,
        local: SocketAddr,
        request: &Request<'_>,
        now: Instant,
    ) -> Result<ConnectedQueue, ConnectError> {
        if request.cntlid != CONTROLLER_ANY {
            return Err(CONTROLLER_ID);
        }
        let entries = queue_entries(&request.command, ADMIN_QUEUE_ENTRIES_MAX)?;
        let cntlid = self.allocate_cntlid(request).ok_or(Status::CONNECT_BUSY)?;
        let discovery = request.subsystem == DISCOVERY_NQN;
        let session = self.new_session();
        let controller = Controller {
            cntlid,
            subsystem: request.subsystem.to_owned(),
            host_nqn: request.host_nqn.to_owned(),
            host: request.reservation_host(cntlid, session),
            connect_host_id: request.host,
            peer: request.peer,
            discovery,
            local,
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
            keep_alive: KeepAlive::new(request.command.keep_alive_ms.get()),
            pending_reservations: BTreeMap::new(),
            identified: false,
        };
        let granted = connected_queue(&controller, &request.command, 0, entries);
        self.controllers.insert(cntlid, controller);
        self.queues.insert(connection, Queue { cntlid, qid: 0 });
        self.restart_keep_alive(cntlid, now);
        Ok(granted)
    }

    fn connect_io(
        &mut self,
        connection: ConnectionId,
        request: &Request<'_>,
        qid: u16,
        now: Instant,
    ) -> Result<ConnectedQueue, ConnectError> {
        let entries = queue_entries(&request.command, self.config.limits.io_queue_entries_max)?;
        let controller = self.controllers.get_mut(&request.cntlid).ok_or(CONTROLLER_ID)?;
        // Every mismatch gets the same status, so that a host cannot probe for other hosts' controllers.
        if controller.subsystem != request.subsystem
            || !request.is_host_of(controller)
            || controller.connect_host_id != request.host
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
        controller.io.insert(qid, connection);
        let granted = connected_queue(controller, &request.command, qid, entries);
        self.queues.insert(connection, Queue { cntlid: granted.cntlid, qid });
        self.restart_keep_alive(granted.cntlid, now);
        Ok(granted)
    }

    /// Allocates an unused CNTLID, or returns `None` if a controller limit is reached. IDs are assigned
    /// round-robin, so that a released ID is not reused soon.
    fn allocate_cntlid(&mut self, request: &Request<'_>) -> Option<u16> {
        let same_host = |controller: &&Controller| {
            request.is_host_of(controller) && controller.subsystem == request.subsystem
        };
        let (min, max) = (self.config.cntlid_min, self.config.cntlid_max);
        let capacity = usize::from(self.config.limits.controllers_max.min(max - min + 1));
        let discovery = self.controllers.values().filter(|controller| controller.discovery).count();
        if self.controllers.len() >= capacity
            || self.controllers.values().filter(same_host).count() >= CONTROLLERS_PER_HOST_AND_SUBSYSTEM_MAX
            // Discovery is open to any host NQN, so it must not be able to use up all controllers.
            || request.subsystem == DISCOVERY_NQN && discovery >= capacity.div_ceil(2)
        {
            return None;
        }
        let next = self.cntlid_next;
        let cntlid = (next..=max).chain(min..next).find(|id| !self.controllers.contains_key(id))?;
        self.cntlid_next = if cntlid == max { min } else { cntlid + 1 };
        Some(cntlid)
    }
}

fn queue_entries(command: &ConnectCommand, max: u16) -> Result<u16, ConnectError> {
    match command.queue_size.get() {
        0 => Err(QUEUE_SIZE),
        last if last >= max => Err(QUEUE_SIZE),
        last => Ok(last + 1),
    }
}

fn connected_queue(
    controller: &Controller,
    command: &ConnectCommand,
    qid: u16,
    queue_entries: u16,
) -> ConnectedQueue {
    ConnectedQueue {
        subsystem: controller.subsystem.clone(),
        host: controller.host,
        host_nqn: controller.host_nqn.clone(),
        cntlid: controller.cntlid,
        qid,
        queue_entries,
        sq_flow_control_disabled: command.attributes & CATTR_DISABLE_SQ_FLOW_CONTROL != 0,
        session: controller.session,
        discovery: controller.discovery,
        shared: Arc::clone(&controller.shared),
        dw0: u32::from(controller.cntlid),
    }
}
