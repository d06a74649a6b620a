//! Common validation and dispatch of Fabrics and admin commands.

use ashlar_env::clock::Instant;

use crate::wire::sqe::{Fuse, admin, fabrics};
use crate::wire::{Cqe, Sqe, Status};

use super::controller::ControllerKey;
use super::identify::reports_usage;
use super::property::Change;
use super::response::{Outcome, Reply, Response};
use super::transfer::{QueueKind, data_transfer};
use super::{ConnectionId, ControllerManager, Effect, Queue};
use crate::transport::Transfer;

impl ControllerManager {
    /// Executes a command from an admin queue, or a Fabrics command from an I/O queue. `data` is the
    /// host-to-controller data, of the length given by [`data_transfer`]. The completion is delivered through
    /// [`Self::poll_effect`], immediately or later.
    pub fn command(&mut self, connection: ConnectionId, sqe: &Sqe, data: &[u8], now: Instant) {
        let cid = sqe.cid.get();
        match self.execute(connection, sqe, data, now) {
            Ok(Reply::Immediate(response)) => self.complete(connection, cid, Status::SUCCESS, response),
            Ok(Reply::Deferred) => {}
            Err(status) => self.complete(connection, cid, status, Response::DONE),
        }
        if let Some(queue) = self.queues.get(&connection) {
            self.deliver_events(queue.key);
        }
    }

    /// Returns the subsystem NQN and NSID if `sqe` is an Identify that reports the NUSE of a thin namespace.
    /// The caller measures that namespace and calls [`Self::set_allocated_blocks`] before [`Self::command`].
    #[must_use]
    pub fn needs_usage(&self, connection: ConnectionId, sqe: &Sqe) -> Option<(&str, u32)> {
        let key = self.queues.get(&connection).filter(|_| reports_usage(sqe))?.key;
        let nsid = sqe.nsid.get();
        let is_thin = self.active_namespace(key, nsid).ok()?.volume.thin;
        is_thin.then_some((self.controller(key).subsystem.as_str(), nsid))
    }

    pub(super) fn complete(
        &mut self,
        connection: ConnectionId,
        cid: u16,
        status: Status,
        response: Response,
    ) {
        let cqe = Cqe::new(cid, status, response.dw0, response.dw1);
        self.effects.push_back(Effect::Complete { connection, cid, cqe, data: response.data });
    }

    fn execute(&mut self, connection: ConnectionId, sqe: &Sqe, data: &[u8], now: Instant) -> Outcome {
        if sqe.is_authentication() {
            return self.authenticate(connection, sqe, data, now);
        }
        let Queue { key, qid } = *self.queues.get(&connection).ok_or(Status::INVALID_OPCODE)?;
        self.restart_keep_alive(key, now);
        if sqe.fuse() != Fuse::None {
            return Err(Status::INVALID_FIELD);
        }
        if sqe.opcode != admin::FABRICS && !self.controller(key).shared.is_ready() {
            return Err(Status::COMMAND_SEQUENCE_ERROR);
        }
        let kind = if qid == 0 { QueueKind::Admin } else { QueueKind::Io };
        let from_host = match data_transfer(sqe, kind, &self.config.limits)? {
            Transfer::FromHost(bytes) => bytes as usize,
            Transfer::None | Transfer::ToHost(_) => 0,
        };
        if data.len() != from_host {
            return Err(Status::DATA_SGL_LENGTH_INVALID);
        }
        match sqe.opcode {
            admin::FABRICS => self.fabrics(key, qid, sqe, now),
            _ => self.admin(key, sqe, data, now),
        }
    }

    fn fabrics(&mut self, key: ControllerKey, qid: u16, sqe: &Sqe, now: Instant) -> Outcome {
        match sqe.fabrics_type() {
            // This connection has a queue already.
            fabrics::CONNECT => Err(Status::COMMAND_SEQUENCE_ERROR),
            // Property Get and Property Set are valid only on the admin queue.
            _ if qid != 0 => Err(Status::INVALID_OPCODE),
            fabrics::PROPERTY_GET => {
                let controller = self.controller(key);
                let is_draining = self.draining.values().any(|admin| *admin == controller.admin);
                let queue_entries = self.config.limits.io_queue_entries_on(controller.fabric);
                controller.properties.get(sqe, queue_entries, is_draining)
            }
            fabrics::PROPERTY_SET => self.property_set(key, sqe, now),
            // OFCS does not advertise Disconnect.
            _ => Err(Status::INVALID_OPCODE),
        }
    }

    fn property_set(&mut self, key: ControllerKey, sqe: &Sqe, now: Instant) -> Outcome {
        let controller = self.controller_mut(key);
        match controller.properties.set(sqe)? {
            Change::None => {}
            Change::Enabled => controller.set_ready(true),
            Change::ShutDown => controller.set_ready(false),
            Change::Reset => {
                // Commands of the old queues may still be in flight, so the reset starts a new session.
                let session = self.new_session();
                self.controller_mut(key).reset(session, now);
                self.close_io_queues(key);
            }
        }
        self.restart_keep_alive(key, now);
        Ok(Response::DONE.into())
    }

    fn admin(&mut self, key: ControllerKey, sqe: &Sqe, data: &[u8], now: Instant) -> Outcome {
        match sqe.opcode {
            admin::IDENTIFY => {
                let controller = self.controllers.get_mut(&key).expect("every queue has a controller");
                let subsystem = controller.subsystem_in(&self.targets);
                self.identify.execute(&self.config, controller, subsystem, sqe)
            }
            admin::GET_LOG_PAGE => self.get_log_page(key, sqe, now),
            admin::GET_FEATURES => self.get_features(key, sqe, now),
            admin::SET_FEATURES => self.set_features(key, sqe, data, now),
            admin::ASYNC_EVENT => self.async_event_request(key, sqe.cid.get()),
            admin::KEEP_ALIVE if self.controller(key).keep_alive_ms == 0 => Err(Status::KEEP_ALIVE_INVALID),
            admin::KEEP_ALIVE => Ok(Response::DONE.into()),
            admin::ABORT if !self.controller(key).discovery => Ok(abort()),
            _ => Err(Status::INVALID_OPCODE),
        }
    }
}

/// Executes Abort (Base, section 5.1), which always reports "not aborted" in DW0 bit 0. Every command
/// completes on its own, and one reported as aborted could still take effect later. Abort completes
/// immediately, so at most one is outstanding.
fn abort() -> Reply {
    const NOT_ABORTED: u32 = 1;
    Response::value(NOT_ABORTED).into()
}
