//! The derivation of event log entries from changes of the state.
//!
//! An action is logged if it has an actor. Internal actions have none, so they appear only through the faults and
//! recoveries that this module lists.

use uuid::Uuid;

use super::State;
use crate::Severity::{Error, Info, Warning};
use crate::error::list_names;
use crate::{
    Action, BackupAction, BackupTask, Change, Event, ExportChange, Group, KeyAction, LogEntry, MirrorAction,
    MirrorChange, Name, NodeId, Operation, OperationState, Proposal, RemoteChange, ScheduleAction, Severity,
    TemporariesStep,
};

/// Returns the value of [`LogEntry::is_destructive`] for `action`.
fn is_destructive(action: &Action) -> bool {
    matches!(
        action.without_session(),
        Action::DeleteVolume { .. }
            | Action::DeleteGroup { .. }
            | Action::DeleteSnapshot { .. }
            | Action::ProtectGroup { protected: false, .. }
            | Action::ProtectSnapshot { protected: false, .. }
            | Action::OfferTemplate { .. }
            | Action::Temporaries { step: TemporariesStep::End { .. }, .. }
            | Action::RestoreSnapshot { .. }
            | Action::ResizeVolume { allow_shrink: true, .. }
            | Action::RenameVolume { .. }
            | Action::RenameGroup { .. }
            | Action::RemoveDevice { .. }
            | Action::Schedule { step: ScheduleAction::Set { .. }, .. }
            | Action::Backup(
                BackupAction::RemoveRepository { .. }
                    | BackupAction::SetSchedule { .. }
                    | BackupAction::SetSelectorSchedule { .. }
                    | BackupAction::Start { task: BackupTask::Delete { .. } | BackupTask::Prune { .. }, .. }
            )
            | Action::Mirror(MirrorAction::Group {
                change: MirrorChange::SetRole { may_discard: true, .. } | MirrorChange::Remove { .. },
                ..
            })
            | Action::Mirror(
                MirrorAction::Remote { change: RemoteChange::CreateToken(_) | RemoteChange::Add { .. }, .. }
                    | MirrorAction::Exports { change: ExportChange::ShareSecrets(true), .. }
            )
            | Action::MasterKey(KeyAction::Abandon(_))
            | Action::CreateToken(_)
            | Action::CreateJoinToken { .. }
    )
}

/// The entries for one change.
pub(super) struct Audit<'a> {
    before: &'a State,
    after: &'a State,
    time_ms: Option<u64>,
    entries: Vec<LogEntry>,
}

impl<'a> Audit<'a> {
    /// Returns the entries for the `events` that led from `before` to `after`. `submitted` is `cause`, unless that has
    /// only queued an intent.
    pub(super) fn entries(
        before: &'a State,
        after: &'a State,
        cause: Option<(NodeId, &Proposal)>,
        submitted: Option<(NodeId, &Proposal)>,
        events: &[Event],
    ) -> Vec<LogEntry> {
        let time_ms = cause.map(|(_, proposal)| proposal.time_ms);
        let mut audit = Audit { before, after, time_ms, entries: Vec::new() };
        if let Some((node, Proposal { actor: Some(actor), change: Change::Submit { action, .. }, .. })) =
            submitted
            && !matches!(action, Action::Log(_))
        {
            audit.request(node, actor, action, None);
        }
        for event in events {
            match event {
                Event::IncarnationChanged { node } => audit.incarnation(*node, events),
                _ => _ = audit.event(event, cause.map(|(node, _)| node)),
            }
        }
        if let Some((_, Proposal { change: Change::ReassignGroups, .. })) = cause
            && let Some((node, _)) = before.membership().reassignments().first_key_value()
        {
            audit.failovers(*node, events);
        }
        audit.entries
    }

    /// Describes `action` with the names of nodes and devices, because their ids mean nothing once they are removed.
    fn describe_by_name(&self, action: &Action) -> String {
        let state = self.before;
        let text = action.describe_with(|node| state.membership().node_name(node));
        match action {
            Action::MoveGroup { to, .. }
            | Action::PinGroup { node: Some(to), .. }
            | Action::ReplaceStore { to, .. } => {
                format!("{text} to node {}", state.membership().node_name(*to))
            }
            Action::LocateHost { node: Some(node), .. } => {
                format!("{text} to {}", state.membership().node_name(*node))
            }
            Action::DrainDevice { device }
            | Action::RemoveDevice { device, .. }
            | Action::SetDeviceClass { device, .. }
            | Action::ReopenDevice { device, .. } => match state.devices().all().get(device) {
                Some(it) => format!("{text} ({} on node {})", it.path, state.membership().node_name(it.node)),
                None => text,
            },
            Action::CreateToken(new) => {
                let project = new.project.as_ref().map(|it| format!(" in project {it}")).unwrap_or_default();
                format!("{text} with the role {}{project}", new.role.as_str())
            }
            _ => text,
        }
    }

    fn node_name(&self, node: NodeId) -> String {
        let state =
            if self.after.membership().nodes().contains_key(&node) { self.after } else { self.before };
        state.membership().node_name(node)
    }

    fn push(&mut self, severity: Severity, kind: &str, node: NodeId, message: String) {
        let time_ms = self.time_ms;
        let node = self.node_name(node);
        self.entries.push(LogEntry {
            time_ms,
            severity,
            kind: kind.into(),
            actor: None,
            node,
            message,
            is_destructive: false,
        });
    }

    fn request(&mut self, node: NodeId, actor: &Name, action: &Action, failure: Option<&str>) {
        let request = self.describe_by_name(action);
        match failure {
            None => self.push(Info, action.label(), node, request),
            Some(cause) => self.push(Warning, "request_failed", node, format!("cannot {request}: {cause}")),
        }
        let entry = self.entries.last_mut().expect("pushed above");
        (entry.actor, entry.is_destructive) =
            (Some(actor.clone()), failure.is_none() && is_destructive(action));
    }

    /// Logs `event` if it is notable. Returns `None` if its object is gone.
    fn event(&mut self, event: &Event, proposer: Option<NodeId>) -> Option<()> {
        let before = self.before;
        let after = self.after;
        match event {
            // A displaced request is submitted again, and logged with that outcome.
            Event::IntentEnded { intent, origin, error, is_displaced: false, .. } => {
                let intent = before.intents().all().get(intent)?;
                let failure = error.as_ref().map(|it| it.cause.as_str());
                if let Some(actor) = &intent.actor {
                    self.request(*origin, actor, &intent.action, failure);
                }
            }
            Event::NodeJoined { node } => self.node(Info, "node_joined", *node, "has joined the cluster"),
            Event::NodeRemoved { node } => self.node(Info, "node_removed", *node, "has left the cluster"),
            Event::ClusterVersionRaised { version } => {
                self.push(
                    Info,
                    "cluster_upgraded",
                    proposer?,
                    format!("the cluster version is now {version}"),
                );
            }
            Event::MasterKeysChanged
                if before.master_keys().is_rewrapping() && !after.master_keys().is_rewrapping() =>
            {
                self.push(
                    Info,
                    "secrets_rewrapped",
                    proposer?,
                    format!("master key {} wraps all secrets", after.master_keys().current()?),
                );
            }
            Event::DeviceFailed { device } => {
                let cause = after.devices().all().get(device)?.failure.as_deref().unwrap_or_default();
                self.device(Error, "device_failed", device, &format!("has failed: {cause}"))?;
            }
            Event::DeviceLost { device } => self.device(Error, "device_missing", device, "is missing")?,
            Event::DeviceReopened { device } => {
                self.device(Info, "device_online", device, "is back online")?
            }
            Event::VolumeLost { volume } => {
                self.push(
                    Error,
                    "volume_offline",
                    proposer?,
                    format!("volume {} is offline", after.catalog().volumes().get(volume)?.name),
                );
            }
            Event::VolumeReopened { volume } => {
                self.push(
                    Info,
                    "volume_online",
                    proposer?,
                    format!("volume {} is back online", after.catalog().volumes().get(volume)?.name),
                );
            }
            Event::OperationEnded { operation } => {
                let operation = after.operations().all().get(operation)?;
                self.operation(
                    operation,
                    proposer.filter(|it| operation.nodes.contains(it)).unwrap_or(operation.runner()),
                );
            }
            _ => {}
        }
        Some(())
    }

    fn node(&mut self, severity: Severity, kind: &str, node: NodeId, what: &str) {
        self.push(severity, kind, node, format!("node {} {what}", self.node_name(node)));
    }

    fn device(&mut self, severity: Severity, kind: &str, id: &Uuid, what: &str) -> Option<()> {
        let device = self.after.devices().all().get(id)?;
        self.push(severity, kind, device.node, format!("device {} {what}", device.path));
        Some(())
    }

    fn operation(&mut self, operation: &Operation, node: NodeId) {
        let (severity, kind, verb) = match (operation.report.state, &operation.report.message) {
            (OperationState::Failed, _) => (Error, "operation_failed", "has failed"),
            (OperationState::Partial, _) => (Error, "restore_partial", "is incomplete"),
            // A backup has a remark only if earlier ones are corrupt.
            (OperationState::Done, Some(_))
                if operation.kind.backup().is_some_and(|job| job.task.source().is_some()) =>
            {
                (Warning, "backup_repaired", "is complete")
            }
            (OperationState::Done, _) if !operation.kind.is_routine() => {
                (Info, "operation_completed", "is complete")
            }
            // A cancellation is logged as a request.
            _ => return,
        };
        let detail = operation.report.message.as_ref().map(|text| format!(": {text}")).unwrap_or_default();
        let message = format!("operation {} ({}) {verb}{detail}", operation.id, operation.kind.describe());
        self.push(severity, kind, node, message);
    }

    /// Logs that `node` is up or down, and the consequences for the first slice of its groups.
    fn incarnation(&mut self, node: NodeId, events: &[Event]) {
        match self.after.membership().incarnation_of(node) {
            Some(_) => self.node(Info, "node_up", node, "is up"),
            None => self.node(Warning, "node_down", node, "is down: its lease has ended"),
        }
        self.failovers(node, events);
    }

    /// Logs the reassignment of one slice of the groups of `node`, in at most 2 entries.
    fn failovers(&mut self, node: NodeId, events: &[Event]) {
        let before = self.before;
        let after = self.after;
        let ids = events.iter().flat_map(|event| match event {
            Event::GroupsReassigned { groups } => groups.as_slice(),
            _ => &[],
        });
        let mut moved = Vec::new();
        let mut ownerless = Vec::new();
        for (name, group) in ids.filter_map(|id| after.catalog().group_by_id(*id)) {
            if after.membership().incarnation_of(group.owner).is_none() {
                ownerless.push(name.to_string());
            } else if before
                .catalog()
                .groups()
                .get(name)
                .is_some_and(|former: &Group| former.owner != group.owner)
            {
                moved.push(format!("{name} to node {}", after.membership().node_name(group.owner)));
            }
        }
        if !moved.is_empty() {
            self.push(Warning, "failover", node, format!("groups have failed over: {}", list_names(moved)));
        }
        if !ownerless.is_empty() {
            let message = format!("all replica nodes of these groups are down: {}", list_names(ownerless));
            self.push(Error, "group_unavailable", node, message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::*;
    use crate::*;

    fn commit(state: &mut State, actor: Option<&str>, change: Change) {
        let (before, proposal) =
            (state.clone(), Proposal { time_ms: TIME_MS, actor: actor.map(name), change });
        let events = state.apply_proposal(N1, &proposal).unwrap().events;
        state.audit(&before, Some((N1, &proposal)), &events);
    }

    fn request(state: &mut State, actor: Option<&str>, action: Action) {
        let change = Change::submit(state, action, Placement::default());
        commit(state, actor, change);
    }

    fn lose(state: &mut State, node: NodeId) {
        let before = state.clone();
        let events = state.end_incarnation(node);
        state.audit(&before, None, &events);
    }

    fn kinds(state: &State) -> Vec<&str> {
        state.event_log().before(u64::MAX).map(|(_, entry)| entry.kind.as_str()).collect()
    }

    #[test]
    fn requests_are_logged_once_with_their_outcome() {
        let mut state = storage_cluster_of(1);
        request(&mut state, None, Action::CreateHost(new_host("internal")));
        for volume in ["a", "b"] {
            request(&mut state, Some("alice"), Action::CreateVolume(log_volume(volume)));
        }
        assert!(state.event_log().is_empty());
        state = State::decode(&state.encode()).unwrap();
        let finish = result_of(&state, state.intents().next_of(N1).unwrap());
        commit(&mut state, None, finish);
        let intent = state.intents().next_of(N1).unwrap().id;
        commit(&mut state, None, Change::Cancel { intent });
        assert_eq!(kinds(&state), ["request_failed", "create_volume"]);
        assert!(state.event_log().before(u64::MAX).all(|(_, entry)| entry.actor == Some(name("alice"))));
    }

    #[test]
    fn failover_takes_one_entry_and_gets_the_time_of_the_next_proposal() {
        let mut state = storage_cluster_of(3);
        for number in 0..8 {
            perform(&mut state, N2, Action::CreateVolume(volume_in_domain(&format!("v{number}"), "node")));
        }
        lose(&mut state, N2);
        assert!(state.event_log().needs_timestamp());
        request(
            &mut state,
            None,
            Action::Report(NodeReport::FailDevice {
                device: device_on(N1, "/d").id,
                cause: "timeout".into(),
            }),
        );
        assert_eq!(kinds(&state), ["device_failed", "failover", "node_down"]);
        assert!(state.event_log().before(u64::MAX).all(|(_, entry)| entry.time_ms == Some(TIME_MS)));
    }

    #[test]
    fn granting_access_to_another_cluster_is_destructive() {
        let token = PairingToken {
            hash: SecretHash::of(&[1; 32]),
            expires_at_ms: 1,
            replace: false,
            quota_bytes: None,
        };
        let change = RemoteChange::CreateToken(token);
        assert!(is_destructive(&Action::Mirror(MirrorAction::Remote { name: name("west"), change })));
        for shares in [false, true] {
            let change = ExportChange::ShareSecrets(shares);
            assert_eq!(
                is_destructive(&Action::Mirror(MirrorAction::Exports { group: name("vm"), change })),
                shares
            );
        }
    }

    #[test]
    fn ending_temporaries_is_destructive_because_it_deletes_any_snapshot_of_that_name() {
        let action = |step| Action::Temporaries { group: name("vm"), tag: name("monday"), step };
        assert!(is_destructive(&action(TemporariesStep::End { keep_volume: true })));
        assert!(!is_destructive(&action(TemporariesStep::Begin { lifetime_seconds: 1 })));
    }
}
