//! Authentication of queues.
//!
//! The Connect of a host with a key is validated and answered, but takes effect only when the host has
//! authenticated. Until then it has no controller, queue ID, session or share of the host's limits. It holds at
//! most a CNTLID, which it loses if the IDs run out.

use core::net::{IpAddr, Ipv4Addr};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use ashlar_env::clock::Instant;

use super::cntlids::Cntlids;
use super::connect::PendingConnect;
use super::controller::Controller;
use super::response::{Outcome, Reply, Response};
use super::transfer::{QueueKind, data_transfer};
use super::{ConnectionId, ControllerManager, Effect};
use crate::authentication::{Authenticator, Job, JobOutput, Step};
use crate::view::{DhchapKey, Fabric};
use crate::wire::sqe::fabrics;
use crate::wire::{Sqe, Status};

/// The authentication state of all connections of hosts with a key.
#[derive(Debug, Default)]
pub(super) struct Authentications {
    entries: BTreeMap<ConnectionId, Entry>,
    /// The CNTLIDs that unauthenticated admin queues were given.
    reserved: Cntlids<(IpAddr, ConnectionId)>,
    /// The connections that wait for the worker, by source address and ticket.
    waiting: BTreeMap<(IpAddr, u64), ConnectionId>,
    /// The latest ticket. They count from 1.
    ticket: u64,
    last_served: Option<IpAddr>,
    is_worker_busy: bool,
}

#[derive(Debug)]
struct Entry {
    authenticator: Authenticator,
    peer: IpAddr,
    /// The Connect, until the first transaction succeeds.
    pending: Option<Box<PendingConnect>>,
    /// The CID and the ticket of the Authentication Send that waits for its computation.
    deferred: Option<(u16, u64)>,
}

impl Authentications {
    pub fn insert(
        &mut self,
        connection: ConnectionId,
        authenticator: Authenticator,
        pending: PendingConnect,
    ) {
        let peer = match pending.endpoints.fabric {
            Fabric::Tcp => pending.endpoints.peer.to_canonical(),
            // RDMA peers can claim any address, so they count as one.
            Fabric::Rdma => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        };
        if pending.is_admin() {
            self.reserved.insert(&pending.subsystem, pending.cntlid, (peer, connection));
        }
        self.entries.insert(
            connection,
            Entry { authenticator, peer, pending: Some(Box::new(pending)), deferred: None },
        );
    }

    pub fn remove(&mut self, connection: ConnectionId) {
        self.take_pending(connection);
        if let Some(Entry { peer, deferred: Some((_, ticket)), .. }) = self.entries.remove(&connection) {
            self.waiting.remove(&(peer, ticket));
        }
    }

    pub fn contains(&self, connection: ConnectionId) -> bool {
        self.entries.contains_key(&connection)
    }

    pub fn is_reserved(&self, subsystem: &str, cntlid: u16) -> bool {
        self.reserved.get(subsystem, cntlid).is_some()
    }

    /// Returns a reserved CNTLID of the source address that holds the most in `subsystem`, and its connection.
    pub fn eviction_victim(
        &self,
        subsystem: &str,
        cntlids: RangeInclusive<u16>,
    ) -> Option<(u16, ConnectionId)> {
        let mut counts = BTreeMap::<IpAddr, usize>::new();
        for (_, (peer, _)) in self.reserved.of(subsystem) {
            *counts.entry(peer).or_default() += 1;
        }
        let candidates = self.reserved.of(subsystem).filter(|(cntlid, _)| cntlids.contains(cntlid));
        candidates
            .max_by_key(|(_, (peer, _))| counts[peer])
            .map(|(cntlid, (_, connection))| (cntlid, connection))
    }

    /// Returns the key that each queue of `controller` proved last.
    pub fn proven_keys(&self, controller: &Controller) -> impl Iterator<Item = Option<&DhchapKey>> {
        let queues = controller.io.values().chain([&controller.admin]);
        queues.map(move |connection| self.entries.get(connection)?.authenticator.proven_key())
    }

    fn take_pending(&mut self, connection: ConnectionId) -> Option<Box<PendingConnect>> {
        let pending = self.entries.get_mut(&connection)?.pending.take()?;
        if pending.is_admin() {
            self.reserved.remove(&pending.subsystem, pending.cntlid);
        }
        Some(pending)
    }

    fn defer(&mut self, connection: ConnectionId, cid: u16) {
        let entry = self.entries.get_mut(&connection).expect("the connection has just sent a message");
        self.ticket += 1;
        entry.deferred = Some((cid, self.ticket));
        self.waiting.insert((entry.peer, self.ticket), connection);
    }

    fn next_job(&mut self, fill_random: &mut dyn FnMut(&mut [u8])) -> Option<(ConnectionId, Job)> {
        if self.is_worker_busy {
            return None;
        }
        let following = self.last_served.and_then(|peer| self.waiting.range((peer, u64::MAX)..).next());
        let (&(peer, ticket), &connection) = following.or(self.waiting.first_key_value())?;
        self.waiting.remove(&(peer, ticket));
        (self.last_served, self.is_worker_busy) = (Some(peer), true);
        let entry = self.entries.get_mut(&connection).expect("a removed connection does not wait");
        Some((connection, entry.authenticator.start_job(fill_random)))
    }
}

impl ControllerManager {
    /// Returns the next Diffie-Hellman computation, unless the result of the previous one is outstanding. Source
    /// addresses are served round-robin, so a flood from one address delays another by one computation at a
    /// time. `fill_random` must be cryptographically secure.
    pub fn poll_job(&mut self, fill_random: &mut dyn FnMut(&mut [u8])) -> Option<(ConnectionId, Job)> {
        self.authentications.next_job(fill_random)
    }

    /// Processes the result of a job from [`Self::poll_job`]. Its connection may have closed.
    pub fn job_finished(&mut self, connection: ConnectionId, output: JobOutput) {
        self.authentications.is_worker_busy = false;
        let Some(entry) = self.authentications.entries.get_mut(&connection) else { return };
        let Some((cid, _)) = entry.deferred.take() else { return };
        let settings =
            self.targets.dhchap(entry.authenticator.host_nqn(), entry.authenticator.subsystem_nqn());
        if let Step::Failed(reason) = entry.authenticator.finish_job(output, settings) {
            self.effects.push_back(Effect::AuthenticationFailed { connection, reason });
        }
        self.complete(connection, cid, Status::SUCCESS, Response::DONE);
    }

    /// Executes Authentication Send or Authentication Receive. A failed transaction does not fail the command:
    /// the host learns of it from the next message.
    pub(super) fn authenticate(
        &mut self,
        connection: ConnectionId,
        sqe: &Sqe,
        data: &[u8],
        now: Instant,
    ) -> Outcome {
        let entry = self.authentications.entries.get_mut(&connection).ok_or(Status::INVALID_OPCODE)?;
        data_transfer(sqe, QueueKind::Unauthenticated, &self.config.limits)?;
        if entry.deferred.is_some() {
            return Err(Status::COMMAND_SEQUENCE_ERROR);
        }
        let cid = sqe.cid.get();
        let host_nqn = entry.authenticator.host_nqn();
        let settings = self.targets.dhchap(host_nqn, entry.authenticator.subsystem_nqn());
        if settings.is_none() && entry.pending.is_some() {
            return Ok(self.request_reconnect(connection, cid));
        }
        let (response, step) = if sqe.fabrics_type() == fabrics::AUTHENTICATION_SEND {
            (Response::DONE, entry.authenticator.send(data, settings))
        } else {
            let (message, step) = entry.authenticator.receive(sqe.cdw11.get(), settings)?;
            (Response::data(&message, sqe.cdw11.get()), step)
        };
        match step {
            Step::Continue => {}
            Step::Compute => {
                self.authentications.defer(connection, cid);
                return Ok(Reply::Deferred);
            }
            Step::Failed(reason) => {
                self.effects.push_back(Effect::AuthenticationFailed { connection, reason })
            }
            Step::Succeeded => {
                if let Some(pending) = self.authentications.take_pending(connection) {
                    let Ok(queue) = self.finish_connect(connection, &pending, now) else {
                        return Ok(self.request_reconnect(connection, cid));
                    };
                    self.effects.push_back(Effect::Authenticated { connection, queue });
                }
            }
        }
        Ok(response.into())
    }

    /// Ends a connection whose Connect would now get a different answer. Failure1 would make Linux stop
    /// reconnecting.
    fn request_reconnect(&mut self, connection: ConnectionId, cid: u16) -> Reply {
        self.complete(connection, cid, Status::CONNECT_BUSY, Response::DONE);
        self.close(connection);
        Reply::Deferred
    }

    /// Returns true if a queue of `controller` has not proved a valid key of its host.
    pub(super) fn is_unauthenticated(&self, controller: &Controller) -> bool {
        let Some(credentials) = self.targets.credentials(&controller.host_nqn, &controller.subsystem) else {
            return false;
        };
        let lacks_proof = credentials.dhchap.as_ref().is_some_and(|settings| {
            self.authentications
                .proven_keys(controller)
                .any(|key| !key.is_some_and(|key| settings.accepts(key)))
        });
        !controller.discovery && (credentials.unavailable || lacks_proof)
    }
}
