//! The registry of the node's sessions. It decides admission, session reinstatement, and which sessions a
//! reset affects. One reactor owns it. It sees logins, logouts, task management and configuration changes,
//! but never I/O. It is sans-IO: the caller polls for replies to connections.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_env::clock::Instant;
use ashlar_env::share::{self, ProjectNumber};
use ashlar_env::units::VolumeId;
use ashlar_target_common::confirmation::Confirmation;

use super::message::{ConnectionId, Registration, Reply, Request};
use crate::limits::Limits;
use crate::login::Established;
use crate::login::parameters::Parameters;
use crate::view::{Target, Targets};
use crate::wire::LoginStatus;
use crate::wire::request::Isid;

/// One session, as an operator sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionReport {
    /// The target's name in lower case; `None` for a discovery session.
    pub target: Option<String>,
    /// The initiator's name in lower case.
    pub initiator: String,
    /// The initiator's part of the session identifier.
    pub isid: Isid,
    /// The target's part of the session identifier.
    pub tsih: u16,
    /// The tag of the portal group through which the session logged in.
    pub portal: u16,
    /// The time of the login.
    pub since: Instant,
}

struct Entry {
    report: SessionReport,
    /// The project of the target at the time of the login.
    project: Option<ProjectNumber>,
    /// The connection ID.
    cid: u16,
    parameters: Parameters,
    /// The local address to which the initiator connected.
    local: SocketAddr,
    /// True once [`Reply::End`] has been sent.
    ending: bool,
    session: u64,
    /// The number of the latest confirmation that the initiator has proved.
    proven: u64,
    ignores_pings: bool,
    is_closed: bool,
}

/// A requested confirmation; see [`Registry::confirm`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    connection: ConnectionId,
    number: u64,
}

impl Entry {
    /// Returns true if login `other` reinstates this session (RFC 7143, section 6.3.5).
    fn is_replaced_by(&self, other: &Established) -> bool {
        self.is_of(other) && self.report.portal == other.portal_tag
    }

    /// Returns true if this session must end before login `other` succeeds, because it is being reinstated or
    /// is already ending, as after a move to another portal. Otherwise its commands in flight could take
    /// effect after those of the new session.
    fn blocks(&self, other: &Established) -> bool {
        self.is_of(other) && (self.ending || self.report.portal == other.portal_tag)
    }

    fn is_of(&self, other: &Established) -> bool {
        let report = &self.report;
        report.target.is_some()
            && (&report.target, &report.initiator, report.isid)
                == (&other.target, &other.initiator, other.isid)
    }
}

/// A task management function that waits for other sessions.
struct Job {
    from: ConnectionId,
    tag: u32,
    waits_for: BTreeSet<ConnectionId>,
}

/// The sessions of a node; see the module documentation.
pub struct Registry {
    targets: Arc<Targets>,
    sessions_max: u32,
    per_initiator_max: u32,
    sessions: BTreeMap<ConnectionId, Entry>,
    /// The sessions of each target that has any.
    by_target: BTreeMap<String, BTreeSet<ConnectionId>>,
    /// Logins that wait for the session that they reinstate to end.
    pending: Vec<(ConnectionId, Box<Established>)>,
    jobs: BTreeMap<u64, Job>,
    next_job: u64,
    first_session: u64,
    sessions_begun: Arc<AtomicU64>,
    confirmations: u64,
    last_tsih: u16,
    effects: VecDeque<(ConnectionId, Reply)>,
}

impl Registry {
    /// Creates an empty registry. Session numbers start at `first_session`, which must exceed all numbers
    /// used before the node's last restart.
    #[must_use]
    pub fn new(limits: &Limits, first_session: u64) -> Self {
        Self {
            targets: Arc::default(),
            sessions_max: limits.sessions_max.clamp(1, u32::from(u16::MAX - 1)),
            per_initiator_max: limits.sessions_per_initiator_max,
            sessions: BTreeMap::new(),
            by_target: BTreeMap::new(),
            pending: Vec::new(),
            jobs: BTreeMap::new(),
            next_job: 1,
            first_session: first_session.max(1),
            sessions_begun: Arc::default(),
            confirmations: 0,
            last_tsih: 0,
            effects: VecDeque::new(),
        }
    }

    /// Counts sessions in `count`, from which their numbers follow.
    pub fn share_session_count(&mut self, count: Arc<AtomicU64>) {
        self.sessions_begun = count;
    }

    /// Applies a configuration. Ends sessions whose target was removed, whose initiator lost access, or whose
    /// portal no longer serves the target. In the last case, the next login is redirected.
    /// Visits only the sessions of the targets that the previous configuration does not share.
    pub fn set_targets(&mut self, targets: Arc<Targets>) {
        for change in targets.targets.changes_since(&self.targets.targets) {
            for &connection in self.by_target.get(change.name).into_iter().flatten() {
                let entry = self.sessions.get_mut(&connection).expect("the index has only sessions");
                let admits = |target: &Target| {
                    target.access.allowed_host(&entry.report.initiator).is_some()
                        && target.is_reached_at(entry.local)
                };
                if !change.after.is_some_and(admits) && !entry.ending {
                    entry.ending = true;
                    self.effects.push_back((connection, Reply::End));
                }
            }
        }
        self.targets = targets;
    }

    /// Returns the next reply to deliver to a connection.
    pub fn poll_effect(&mut self) -> Option<(ConnectionId, Reply)> {
        self.effects.pop_front()
    }

    /// Returns the current sessions.
    #[must_use]
    pub fn report(&self) -> Vec<SessionReport> {
        self.sessions.values().map(|entry| entry.report.clone()).collect()
    }

    /// Handles a request from a connection.
    pub fn request(&mut self, from: ConnectionId, request: Request, now: Instant) {
        match request {
            Request::Register(established) => self.register(from, established, now),
            Request::Disconnected => self.disconnected(from, now),
            Request::Quiesce { tag, lun } => self.quiesce(from, tag, lun),
            Request::EndAll => self.end_all(from),
            Request::Quiesced(job) => {
                self.mark_quiesced(from, |number| number == job);
            }
            Request::Confirmed(number) => {
                self.update(from, |entry| (entry.proven, entry.ignores_pings) = (number, false));
            }
            Request::IgnoresPings => self.update(from, |entry| entry.ignores_pings = true),
            Request::Closed => self.update(from, |entry| entry.is_closed = true),
        }
    }

    fn update(&mut self, connection: ConnectionId, change: impl FnOnce(&mut Entry)) {
        if let Some(entry) = self.sessions.get_mut(&connection) {
            change(entry);
        }
    }

    /// Starts a confirmation of `session`. Returns `None` if there is no such session.
    pub fn confirm(&mut self, session: u64) -> Option<Ticket> {
        let (&connection, _) = self.sessions.iter().find(|(_, entry)| entry.session == session)?;
        self.confirmations += 1;
        self.effects.push_back((connection, Reply::Confirm(self.confirmations)));
        Some(Ticket { connection, number: self.confirmations })
    }

    /// Returns the state of a confirmation. Any other call may change it.
    #[must_use]
    pub fn confirmation(&self, ticket: Ticket) -> Confirmation {
        match self.sessions.get(&ticket.connection) {
            Some(entry) if entry.proven >= ticket.number => Confirmation::Proven,
            Some(entry) if entry.ending || entry.is_closed => Confirmation::Ended,
            Some(entry) if entry.ignores_pings => Confirmation::Unprovable { began: entry.report.since },
            Some(_) => Confirmation::Pending,
            None => Confirmation::Ended,
        }
    }

    /// Ends `session`, if it still exists.
    pub fn end_session(&mut self, session: u64) {
        let found = self.sessions.iter_mut().find(|(_, entry)| entry.session == session);
        if let Some((&connection, entry)) = found
            && !std::mem::replace(&mut entry.ending, true)
        {
            self.effects.push_back((connection, Reply::End));
        }
    }

    fn register(&mut self, from: ConnectionId, mut established: Box<Established>, now: Instant) {
        let answer = self.rejoin(&mut established).and_then(|()| self.admit(&established)).map(|()| {
            // The initiator has abandoned, or will abandon, an earlier pending login for the same session.
            let same = |(_, other): &(ConnectionId, Box<Established>)| {
                (&other.target, &other.initiator, other.isid, other.portal_tag)
                    == (&established.target, &established.initiator, established.isid, established.portal_tag)
            };
            let (superseded, left): (Vec<_>, Vec<_>) = std::mem::take(&mut self.pending)
                .into_iter()
                .partition(|other| established.target.is_some() && same(other));
            self.pending = left;
            for (other, _) in superseded {
                self.refuse(other, LoginStatus::ServiceUnavailable);
            }
            let mut waits = false;
            for (&connection, entry) in &mut self.sessions {
                waits |= entry.blocks(&established);
                if entry.is_replaced_by(&established) && !std::mem::replace(&mut entry.ending, true) {
                    self.effects.push_back((connection, Reply::End));
                }
            }
            waits
        });
        match answer {
            Ok(true) => self.pending.push((from, established)),
            Ok(false) => self.grant(from, &established, now),
            Err(status) => self.refuse(from, status),
        }
    }

    fn refuse(&mut self, connection: ConnectionId, status: LoginStatus) {
        self.effects.push_back((connection, Reply::Registered(Err(status))));
    }

    /// Validates connection reinstatement: a login with a non-zero TSIH (section 6.3.4). A session has only
    /// one connection, so the CID must match. The old connection's commands end as if the session had ended.
    fn rejoin(&self, established: &mut Established) -> Result<(), LoginStatus> {
        if established.tsih == 0 {
            return Ok(());
        }
        let is_it =
            |entry: &&Entry| entry.is_replaced_by(established) && entry.report.tsih == established.tsih;
        let entry = self.sessions.values().find(is_it).ok_or(LoginStatus::NoSuchSession)?;
        if entry.cid != established.cid {
            return Err(LoginStatus::TooManyConnections);
        }
        established.parameters = established.parameters.within(&entry.parameters);
        Ok(())
    }

    fn admit(&self, established: &Established) -> Result<(), LoginStatus> {
        if !established.is_admitted_by(&self.targets) {
            return Err(LoginStatus::NotAuthorized);
        }
        let target = established.target.as_ref().and_then(|name| self.targets.targets.get(name));
        if target.is_some_and(|target| !target.is_reached_at(established.local)) {
            // The retry will be redirected to the target's new portal.
            return Err(LoginStatus::ServiceUnavailable);
        }
        let others = self.sessions.values().filter(|entry| !entry.is_replaced_by(established));
        let mut all = self.pending.len() as u32;
        let mut own = 0;
        let mut discovery = 0;
        let project = self.project_of(established);
        let mut of_project = self.pending.iter().filter(|(_, it)| self.project_of(it) == project).count();
        for entry in others {
            all += 1;
            of_project += usize::from(entry.project == project);
            // Discovery needs no secret, so a stranger could use it to reach the limit of the name that it claims.
            own +=
                u32::from(entry.report.target.is_some() && entry.report.initiator == established.initiator);
            discovery += usize::from(entry.report.target.is_none());
        }
        let full = all >= self.sessions_max
            || own >= self.per_initiator_max
            // A project can register any number of initiator names.
            || project.is_some() && !share::fits(of_project, 1, (self.sessions_max - all) as usize)
            // Any peer can open discovery sessions under any name. They get a share like a project: with a fixed half,
            // the hosts of a project that holds the other half could take all sessions.
            || established.target.is_none() && !share::fits(discovery, 1, (self.sessions_max - all) as usize);
        if full { Err(LoginStatus::OutOfResources) } else { Ok(()) }
    }

    fn project_of(&self, established: &Established) -> Option<ProjectNumber> {
        self.targets.targets.get(established.target.as_ref()?)?.project
    }

    fn grant(&mut self, connection: ConnectionId, established: &Established, now: Instant) {
        let requested_tsih = Some(established.tsih).filter(|tsih| *tsih != 0);
        let Some(tsih) = requested_tsih.or_else(|| self.free_tsih()) else {
            return self.refuse(connection, LoginStatus::OutOfResources);
        };
        let session = self.first_session + self.sessions_begun.fetch_add(1, Ordering::AcqRel);
        let report = SessionReport {
            target: established.target.clone(),
            initiator: established.initiator.clone(),
            isid: established.isid,
            tsih,
            portal: established.portal_tag,
            since: now,
        };
        let &Established { cid, parameters, local, .. } = established;
        let (ending, proven, ignores_pings, is_closed) = Default::default();
        let project = self.project_of(established);
        let entry = Entry {
            report,
            project,
            cid,
            parameters,
            local,
            ending,
            session,
            proven,
            ignores_pings,
            is_closed,
        };
        if let Some(target) = &established.target {
            self.by_target.entry(target.clone()).or_default().insert(connection);
        }
        self.sessions.insert(connection, entry);
        self.effects
            .push_back((connection, Reply::Registered(Ok(Registration { tsih, session, parameters }))));
    }

    fn free_tsih(&mut self) -> Option<u16> {
        let used: BTreeSet<u16> = self.sessions.values().map(|entry| entry.report.tsih).collect();
        let after = (1..u16::MAX).map(|step| self.last_tsih.wrapping_add(step));
        let free = after.into_iter().find(|tsih| !matches!(*tsih, 0 | u16::MAX) && !used.contains(tsih))?;
        self.last_tsih = free;
        Some(free)
    }

    fn disconnected(&mut self, connection: ConnectionId, now: Instant) {
        if let Some(target) = self.sessions.remove(&connection).and_then(|entry| entry.report.target)
            && self.by_target.get_mut(&target).is_some_and(|all| all.remove(&connection) && all.is_empty())
        {
            self.by_target.remove(&target);
        }
        self.pending.retain(|(waiting, _)| *waiting != connection);
        self.mark_quiesced(connection, |_| true);
        self.jobs.retain(|_, job| job.from != connection);
        let sessions = &self.sessions;
        let free = |established: &Established| !sessions.values().any(|entry| entry.blocks(established));
        let (ready, left): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.pending).into_iter().partition(|(_, established)| free(established));
        self.pending = left;
        for (waiting, established) in ready {
            // The configuration may have changed meanwhile.
            match self.admit(&established) {
                Ok(()) => self.grant(waiting, &established, now),
                Err(status) => self.refuse(waiting, status),
            }
        }
    }

    fn quiesce(&mut self, from: ConnectionId, tag: u32, lun: Option<u16>) {
        let job = self.next_job;
        self.next_job += 1;
        let target = self.sessions.get(&from).and_then(|entry| entry.report.target.as_deref());
        let affected = target.map(|target| self.sharing(target, lun)).unwrap_or_default();
        let mut waits_for = BTreeSet::new();
        for (&id, entry) in self.sessions.iter().filter(|(id, _)| **id != from) {
            let luns = entry.report.target.as_ref().and_then(|target| affected.get(target));
            if let Some(luns) = luns.cloned() {
                waits_for.insert(id);
                self.effects.push_back((id, Reply::Quiesce { job, luns }));
            }
        }
        self.jobs.insert(job, Job { from, tag, waits_for });
        self.finish_jobs();
    }

    /// Returns the targets and LUNs that export the volume at `lun` of `target`, or any of its volumes if
    /// `lun` is `None`. A logical unit is a volume, so a write through another target could otherwise take
    /// effect after the reset. `None` in the result means all LUNs.
    fn sharing(&self, target: &str, lun: Option<u16>) -> BTreeMap<String, Option<BTreeSet<u16>>> {
        let targets = &self.targets.targets;
        let units = targets.get(target).into_iter().flat_map(|target| &target.units);
        let volumes: BTreeSet<VolumeId> = units
            .filter(|(of, _)| lun.is_none_or(|lun| lun == **of))
            .map(|(_, unit)| unit.volume.id)
            .collect();
        let mut sharing: BTreeMap<_, _> = targets
            .iter()
            .map(|(name, other)| {
                let units = other.units.iter().filter(|(_, unit)| volumes.contains(&unit.volume.id));
                (name.clone(), Some(units.map(|(lun, _)| *lun).collect::<BTreeSet<_>>()))
            })
            .filter(|(_, luns)| luns.as_ref().is_some_and(|luns| !luns.is_empty()))
            .collect();
        // Include `target` even if it has been removed from the configuration.
        sharing.insert(target.to_owned(), lun.map(|lun| BTreeSet::from([lun])));
        sharing
    }

    /// Records that a session has quiesced for the jobs that match `which`.
    fn mark_quiesced(&mut self, connection: ConnectionId, which: impl Fn(u64) -> bool) {
        for (_, job) in self.jobs.iter_mut().filter(|(number, _)| which(**number)) {
            job.waits_for.remove(&connection);
        }
        self.finish_jobs();
    }

    fn finish_jobs(&mut self) {
        let done: Vec<u64> =
            self.jobs.iter().filter(|(_, job)| job.waits_for.is_empty()).map(|(number, _)| *number).collect();
        for Job { from, tag, .. } in done.into_iter().filter_map(|number| self.jobs.remove(&number)) {
            self.effects.push_back((from, Reply::AllQuiesced { tag }));
        }
    }

    fn end_all(&mut self, from: ConnectionId) {
        let Some(target) = self.sessions.get(&from).and_then(|entry| entry.report.target.clone()) else {
            return;
        };
        for (&id, entry) in &mut self.sessions {
            let is_target_reset = entry.report.target.as_ref() == Some(&target);
            if is_target_reset && !std::mem::replace(&mut entry.ending, true) {
                self.effects.push_back((id, Reply::End));
            }
        }
    }
}

#[cfg(test)]
mod tests;
