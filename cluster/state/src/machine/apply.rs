//! The entry points that change the state, and the dispatch of actions to their rules.

use std::collections::BTreeSet;

use super::State;
use super::audit::Audit;
use crate::LaneUpdate;
use crate::exports::Exports;
use crate::exports::share::ShareContext;
use crate::model::event::Outcome;
use crate::{
    Action, ApiError, ApiErrorKind, Change, Command, Event, JoinToken, LANE_REPORTS_MAX, LaneReport, NodeId,
    NodeReport, Placement, ProjectAction, ProjectName, Proposal, Reason, Severity, Target, TargetPrefix,
    Tombstone,
};

/// The effects of a proposal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Effects {
    /// The events, in order.
    pub events: Vec<Event>,
    /// The nodes whose storage must act on the events. Events about targets and hosts concern all nodes.
    pub nodes: BTreeSet<NodeId>,
    /// For a [`Change::UpdateLanes`], the events or the refusal of each update, in order. Otherwise empty.
    pub parts: Vec<Result<Vec<Event>, ApiError>>,
}

impl State {
    /// Applies `command` at once and returns the resulting events. The caller does the data plane's part
    /// around it, so there are no intents or tombstones. New groups and devices belong to the local node.
    ///
    /// A command whose effect is already in place succeeds without events. On error the state is unchanged,
    /// including [`State::applied`].
    pub fn apply(&mut self, command: &Command) -> Result<Vec<Event>, ApiError> {
        let Command { time_ms, action } = command;
        self.check_import_access(action)
            .and_then(|()| self.tenancy().admit(action))
            .and_then(|()| self.catalog.check_unambiguous(action))
            .map_err(|reason| reason.into_error(action.describe()))?;
        let action = action.without_session();
        let node = self.placer().node_of(action).unwrap_or(self.local_node());
        self.transition(node, *time_ms, |state| {
            state.within_quota(action, |state| state.dispatch(action, *time_ms))
        })
        .map_err(|reason| reason.into_error(action.describe()))
    }

    /// Applies a proposal of the node `proposer`. The result does not depend on the local node. A
    /// proposal without events changes nothing, not even [`State::applied`].
    ///
    /// # Errors
    /// If the proposal is refused; the state is then unchanged. An intent that fails is not an error here,
    /// but is reported by [`Event::IntentEnded`].
    pub fn apply_proposal(&mut self, proposer: NodeId, proposal: &Proposal) -> Result<Effects, ApiError> {
        let Proposal { time_ms, change, .. } = proposal;
        let to_error = |reason: Reason| reason.into_error(change.describe());
        // A joiner is authorized by its token.
        if !matches!(change, Change::Submit { action: Action::JoinNode { .. }, .. }) {
            self.membership.check_member(proposer).map_err(to_error)?;
        }
        self.membership.check_version_of(change).map_err(to_error)?;
        self.check_not_recovering(change).map_err(to_error)?;
        let applied = self.applied;
        let node = match change {
            Change::Submit { action, epoch, placement } => self
                .check_import_access(action)
                .and_then(|()| self.check_wrapping(action))
                .and_then(|()| self.tenancy().admit(action))
                .and_then(|()| self.catalog.check_unambiguous(action))
                .and_then(|()| self.placer().route(proposer, action.without_session(), *epoch, placement)),
            Change::Cancel { intent } => self.intents.find(*intent).map(|intent| intent.node),
            Change::UpdateLanes { reports } => {
                return self.update_lanes(proposer, reports, *time_ms).map_err(to_error);
            }
            Change::Finish { .. } | Change::ClearTombstones { .. } | Change::ReassignGroups => Ok(proposer),
        }
        .map_err(to_error)?;
        let events = self
            .transition(node, *time_ms, |state| match change {
                Change::Submit { action, placement, .. } => {
                    let action = action.without_session();
                    state.within_quota(action, |state| match state.must_queue(action) {
                        true => state.queue_intent(proposer, action, placement, *time_ms),
                        false => state.execute(action, *time_ms),
                    })
                }
                Change::Finish { intent, epoch, result } => {
                    state.finish_intent(*intent, *epoch, result.as_ref(), *time_ms)
                }
                Change::UpdateLanes { .. } => unreachable!("its updates were applied one by one"),
                Change::ReassignGroups => Ok(state.continue_reassignment()),
                Change::Cancel { intent } => state.cancel_intent(*intent),
                Change::ClearTombstones { tombstones } => {
                    state.tombstones.clear(state.local_node(), tombstones)
                }
            })
            .map_err(to_error)?;
        if events.is_empty() {
            self.applied = applied;
        }
        let nodes = events.iter().find_map(|event| match event {
            Event::CheckStarted { operation, .. } => Some(self.operations.all()[operation].nodes.clone()),
            Event::DeviceMoved { from, .. } => Some([node, *from].into()),
            _ => None,
        });
        let nodes = nodes.unwrap_or_else(|| [node].into());
        Ok(Effects { events, nodes, parts: Vec::new() })
    }

    /// Applies each of the `reports` exactly like a proposal of its own.
    fn update_lanes(
        &mut self,
        proposer: NodeId,
        reports: &[LaneReport],
        time_ms: u64,
    ) -> Result<Effects, Reason> {
        if reports.len() > LANE_REPORTS_MAX {
            return Err(Reason::new(
                ApiErrorKind::Limit,
                format!("a batch has at most {LANE_REPORTS_MAX} updates"),
            ));
        }
        let mut total = Effects { nodes: [proposer].into(), ..Effects::default() };
        for LaneReport { group, lane, epoch, update } in reports.iter().cloned() {
            let action = Action::Report(NodeReport::UpdateLane { group, lane, update });
            let change = Change::Submit { action, epoch, placement: Placement::default() };
            let part =
                self.apply_proposal(proposer, &Proposal { time_ms, actor: None, change }).map(|it| it.events);
            total.events.extend(part.iter().flatten().cloned());
            total.parts.push(part);
        }
        Ok(total)
    }

    /// Runs the `rule` of a submitted `action`, and undoes it if it takes a project above its quota. Only the result shows
    /// the placement of a new group, and thus what the group costs.
    fn within_quota(&mut self, action: &Action, rule: impl FnOnce(&mut Self) -> Outcome) -> Outcome {
        let Some((project, quota_bytes)) = self.tenancy().quota_for(action) else { return rule(self) };
        let before = self.clone();
        let events = rule(self)?;
        let before_bytes = before.tenancy().charged_bytes(&project);
        if let Err(reason) = self.tenancy().check_charge(action, &project, quota_bytes, before_bytes) {
            *self = before;
            return Err(reason);
        }
        Ok(events)
    }

    /// Checks whether a limit of its project would refuse `action` now, before a request takes the steps that lead to it.
    ///
    /// # Errors
    /// Only if a limit would be exceeded. Other faults are left to the submission.
    pub fn check_limits(&self, action: Action) -> Result<(), Reason> {
        self.tenancy().admit(&action)?;
        if self.tenancy().quota_for(&action).is_none() {
            return Ok(());
        }
        match self.clone().rehearse_submission(action, None) {
            Err(error) if error.kind == ApiErrorKind::Limit => Err(error.into_reason()),
            _ => Ok(()),
        }
    }

    /// Checks that the rules would accept all `actions` in this order, before a request commits the first. `node` is the
    /// owner of a group that an action creates.
    ///
    /// # Errors
    /// The first refusal. A temporary obstacle only ends the check, because a submission waits for some of those.
    pub fn check_sequence(&self, actions: &[Action], node: Option<NodeId>) -> Result<(), ApiError> {
        let mut state = self.clone();
        match actions.iter().try_for_each(|action| state.rehearse_submission(action.clone(), node)) {
            Err(error) if error.kind == ApiErrorKind::Unavailable => Ok(()),
            result => result,
        }
    }

    /// Applies `action` to a copy of the state as if all nodes were reachable, and the responsible one succeeded at once.
    fn rehearse_submission(&mut self, action: Action, node: Option<NodeId>) -> Result<(), ApiError> {
        let local = self.local_node();
        let placement =
            Placement { node, reachable: self.membership.nodes().keys().copied().collect(), spread: true };
        let proposal = Proposal { time_ms: 0, actor: None, change: Change::submit(self, action, placement) };
        let effects = self.apply_proposal(local, &proposal)?;
        if let Some(&Event::IntentQueued { intent, .. }) = effects.events.first() {
            // Without its intent, the state is the one in which the submission has validated the action.
            let intent = self.intents.dequeue(intent);
            *self = self.preview(&intent)?.after.seen_from(local);
        }
        Ok(())
    }

    /// Runs `rule` with `node` as the local node, and counts it as one command if it succeeds.
    pub(super) fn transition(
        &mut self,
        node: NodeId,
        time_ms: u64,
        rule: impl FnOnce(&mut Self) -> Outcome,
    ) -> Outcome {
        let local = self.local_node();
        self.set_local_node(node);
        let mut outcome = rule(self);
        if let Ok(events) = &mut outcome {
            self.replace_abandoned_nodes(events);
            self.follow_operations(events, time_ms);
            if !self.exports.shares().is_empty() {
                let ended =
                    self.with_shares(time_ms, |exports, context| exports.follow_deletions(context, events));
                events.extend(ended);
            }
            self.applied += 1;
            self.advance_revision(events);
        }
        self.set_local_node(local);
        // The check takes linear time, so tests that build large states must call it themselves.
        #[cfg(test)]
        if outcome.as_ref().is_ok_and(|events| !events.is_empty()) && self.applied < 64 {
            assert_eq!(self.check(), Ok(()), "after {outcome:?}");
        }
        outcome
    }

    /// Applies `action` on behalf of the local node, and records tombstones for the data that it deletes.
    pub(super) fn execute(&mut self, action: &Action, time_ms: u64) -> Outcome {
        let action = self.with_defaults(action.clone());
        self.exports.admit(&action)?;
        let mut events = self.dispatch(&action, time_ms)?;
        // The tombstones of a deleted group also stand for its last volume.
        let is_covered = events.iter().any(|event| matches!(event, Event::GroupsReassigned { .. }));
        let tombstones: Vec<_> =
            events.iter().filter_map(Tombstone::of_event).filter(|_| !is_covered).collect();
        for tombstone in tombstones {
            // The removal of a repository deletes snapshots of groups that other nodes own.
            let owner = match tombstone {
                Tombstone::Snapshot { group, .. } => self.catalog.group_by_id(group).map(|(_, it)| it.owner),
                _ => None,
            };
            let node = owner.unwrap_or(self.local_node());
            if !self.membership.is_removed(node) {
                events.push(self.tombstones.add(node, tombstone));
            }
        }
        Ok(events)
    }

    /// Fills in the values that depend on the order of commands, which a proposer cannot know.
    fn with_defaults(&self, mut action: Action) -> Action {
        match &mut action {
            Action::AttachVolume { target, volume, nsid: nsid @ None } => {
                // Repeating an attachment must not look like a request for another namespace id.
                let volume = self.catalog.volume(volume).map(|volume| volume.id);
                let is_new = |target: &&Target| volume.is_some_and(|id| target.nsid_of(id).is_none());
                *nsid = self.exports.targets().get(target).filter(is_new).and_then(Target::next_nsid);
            }
            Action::AttachSnapshot { target, nsid: nsid @ None, .. } => {
                *nsid = self.exports.targets().get(target).and_then(Target::next_nsid);
            }
            Action::Report(NodeReport::SetReservation { volume, generation: generation @ 0, .. }) => {
                let saved = self.catalog.volumes().get(volume).and_then(|volume| volume.reservation.as_ref());
                *generation = saved.map_or(0, |saved| saved.generation).saturating_add(1);
            }
            _ => {}
        }
        action
    }

    /// Runs the rule of `action`: that of its domain, or one of the machine if the action spans domains.
    pub(crate) fn dispatch(&mut self, action: &Action, time_ms: u64) -> Outcome {
        self.protect_block_store(action)?;
        self.check_group_protection(action)?;
        match action {
            Action::Report(report) => self.apply_report(report, time_ms),

            // Commands for the cluster, its nodes and its tokens.
            Action::InitCluster(cluster) => self.membership.init_cluster(cluster),
            Action::RaiseClusterVersion { to } => self.membership.raise_cluster_version(*to),
            Action::CreateJoinToken { hash, expires_at_ms, reusable } => {
                self.membership.create_join_token(*hash, JoinToken::new(*expires_at_ms, *reusable), time_ms)
            }
            Action::RevokeJoinToken { hash } => self.membership.revoke_join_token(hash),
            Action::JoinNode { token, node } => self.join_node(token, node, time_ms),
            Action::UpdateNode { node, change } => self.update_node(*node, change),
            Action::DrainNode { node, draining } => self.drain_node(*node, *draining, time_ms),
            Action::SetMaintenance { node, until_ms } => {
                self.membership.change_service(*node, |it| it.maintenance_until_ms = *until_ms)
            }
            Action::ReplaceNode { node } => self.abandon_node(*node),
            Action::Project { project, step } => self.apply_project(project, step, time_ms),
            Action::CreateToken(new) => self.tokens.create(&self.membership, new, time_ms),
            Action::RevokeToken { token } => self.tokens.revoke(token),

            // Commands for devices and operations.
            Action::AddDevice(new) => self.add_device(new, time_ms),
            Action::DrainDevice { device } => self.drain_device(*device, time_ms),
            Action::LocateDisk { disk, path, identity } => self.locate_disk(*disk, path, identity.as_ref()),
            Action::RemoveDevice { device, force } => self.remove_device(*device, *force),
            Action::SetDeviceClass { device, class } => self.set_device_class(*device, *class),
            Action::ReopenDevice { device, clear_failure } => {
                self.change_devices(|it| it.reopen(*device, *clear_failure))
            }
            Action::CheckGroups { group } => self.operations.start_check(
                &self.membership,
                &self.catalog,
                self.local_node(),
                group.as_ref(),
                time_ms,
            ),
            Action::OptimizeGroup { group } => self.optimize_group(group, time_ms),
            Action::ReportOperation { operation, epoch, report } => {
                self.report_operation(*operation, *epoch, report)
            }
            Action::CancelOperation { operation } => self.cancel_operation(*operation, time_ms),

            // Commands for volumes and snapshots.
            Action::CreateVolume(new) => self.create_volume(new, time_ms),
            Action::CloneVolume(new) => self.catalog.clone_volume(&self.tombstones, new, time_ms),
            Action::DeleteVolume { volume } => self.delete_volume(volume),
            Action::FlattenVolume { volume } => self.flatten_volume(volume, time_ms),
            Action::RenameVolume { volume, to } => self.rename_volume(volume, to),
            Action::ReopenVolume { volume } => self.catalog.reopen_volume(*volume),
            Action::ResizeVolume { volume, size_bytes, allow_shrink } => {
                self.catalog.resize_volume(volume, *size_bytes, *allow_shrink)
            }
            Action::SetVolumeLimits { volume, change } => self.catalog.set_volume_limits(volume, change),
            Action::CreateSnapshot { snapshot, id } => self.create_snapshot(snapshot, *id, time_ms),
            Action::DeleteSnapshot { snapshot } => self.delete_snapshot(snapshot),
            Action::RestoreSnapshot { snapshot, volume, force } => {
                self.restore_snapshot(snapshot, volume.as_ref(), *force)
            }
            Action::ProtectGroup { group, protected } => self.protect_group(group, *protected),
            Action::ProtectSnapshot { snapshot, protected } => {
                self.mark_snapshot(snapshot, *protected, |it| &mut it.is_protected)
            }
            Action::OfferTemplate { snapshot, offered } => self.offer_template(snapshot, *offered),
            Action::Schedule { group, step } => self.apply_schedule(group, step, time_ms),

            // Commands for groups and their placement.
            Action::DeleteGroup { group, force } => self.destroy_group(group, *force),
            Action::RenameGroup { group, to } => self.rename_group(group, to),
            Action::SetGroupLabels { group, labels } => {
                self.mirrors.check_own_labels(group).and_then(|()| self.catalog.change_labels(group, labels))
            }
            Action::JoinDedupDomain { group, domain } => self.catalog.join_dedup_domain(group, domain),
            Action::SetGroupPolicy {
                group,
                compression,
                replicas,
                erasure_code,
                min_replicas,
                failure_domain,
            } => self.set_group_policy(
                group,
                *compression,
                *replicas,
                *erasure_code,
                *min_replicas,
                failure_domain.as_ref(),
            ),
            Action::SetGroupDevices { group, class, node_selector, any_node } => {
                self.set_group_devices(group, *class, node_selector.as_ref(), *any_node)
            }
            Action::MoveGroup { group, to } => self.move_group(group, *to),
            Action::PinGroup { group, node } => match *node {
                Some(to) if !self.master_keys.can_open(to, self.catalog.find_group(group)?) => {
                    Err(self.membership.lacks_master_key(to))
                }
                _ => self
                    .catalog
                    .set_preference(&self.membership, &self.devices, group, *node, |it| &mut it.pinned),
            },
            Action::ReplaceStore { group, kind, from, skip, to, cause } => {
                self.replace_store(group, *kind, (*from, *skip), *to, *cause)
            }
            Action::AddCopyset { group, kind, nodes } => self.add_copyset(group, *kind, nodes),

            // Commands for targets and hosts.
            Action::CreateTarget(new) => self.exports.create_target(new, &self.target_prefix(), time_ms),
            Action::SetTargetPrefix(prefix) => Ok(self.set_target_prefix(prefix)),
            Action::DeleteTarget { target, force } => {
                self.exports.delete_target(&self.catalog, self.applied, target, *force)
            }
            Action::AttachVolume { target, volume, nsid } => {
                let volume = self.catalog.find_volume(volume)?;
                self.exports.check_attachable(volume, target)?;
                self.exports.attach_volume(&self.catalog, target, volume, *nsid)
            }
            Action::DetachVolume { target, volume } => {
                let volume = self.catalog.find_volume(volume)?;
                self.exports.check_detachable(volume, target)?;
                self.exports.detach_volume(&self.catalog, target, volume)
            }
            Action::AttachSnapshot { target, from, id, nsid } => {
                self.attach_snapshot(target, &crate::NewClone::base(*id, from.clone()), *nsid, time_ms)
            }
            Action::DetachSnapshot { target, from } => self.detach_snapshot(target, from),
            Action::SetAnaState { target, group, state } => {
                self.exports.set_ana_state(&self.catalog, target, group, *state)
            }
            Action::SetListen { target, listen } => self.exports.set_listen(target, listen),
            Action::SetAnyHost { target, any_host } => self.exports.set_any_host(target, *any_host),
            Action::AllowHosts { target, hosts } => self.exports.allow_hosts(target, hosts),
            Action::DenyHost { target, host } => self.exports.deny_host(target, host),
            Action::CreateHost(new) => self.exports.create_host(new, time_ms),
            Action::DeleteHost { host } => self.exports.delete_host(host),
            Action::SetHostNames { host, nqn, iqn } => {
                self.exports.set_host_names(host, nqn.as_ref(), iqn.as_ref())
            }
            Action::SetHostLimits { host, change } => self.exports.set_host_limits(host, change),
            Action::LocateHost { host, node } => {
                node.iter().try_for_each(|node| self.membership.check_member(*node))?;
                self.exports.locate_host(host, *node)
            }
            Action::SetChap { host, secret, mutual, user } => {
                self.exports.set_chap(host, secret.as_ref(), mutual.as_ref(), user.as_ref())
            }
            Action::ClearChap { host } => self.exports.clear_chap(host),
            Action::NvmeSecurity { step } => self.exports.apply_nvme_security(step),
            Action::Share { volume, host, step } => self.with_shares(time_ms, |exports, context| {
                exports.change_share(context, context.catalog.find_volume(volume)?, host, step)
            }),

            // Features that have their own commands and reports.
            Action::Backup(action) => self.apply_backup(action, time_ms),
            Action::Import(action) => self.apply_import(action),
            Action::Log(action) => {
                self.event_log.apply(self.membership.node_name(self.local_node()), action, time_ms)
            }
            Action::MasterKey(action) => self.apply_key_action(action, time_ms),
            Action::Rotation(action) => self.apply_rotation(action, time_ms),
            Action::Mirror(action) => self.apply_mirror(action, time_ms),
            Action::Temporaries { group, tag, step } => self.apply_temporaries(group, tag, *step, time_ms),
            Action::Recovery(action) => self.apply_recovery(action, time_ms),
            #[cfg(any(test, feature = "testing"))]
            Action::Announce { message } => {
                self.log(Severity::Info, "announcement", message.clone(), time_ms);
                Ok(vec![Event::Logged])
            }
        }
    }

    fn apply_report(&mut self, report: &NodeReport, time_ms: u64) -> Outcome {
        match report {
            NodeReport::DisplaceDisk { disk } => self.displace_disk(*disk),
            NodeReport::FailDevice { device, cause } => self.change_devices(|it| it.fail(*device, cause)),
            NodeReport::FinishOperation { operation, failure } => {
                self.finish_operation(*operation, failure.as_deref(), time_ms)
            }
            NodeReport::FollowHost { group, node } => {
                self.catalog
                    .set_preference(&self.membership, &self.devices, group, *node, |it| &mut it.follows)
            }
            NodeReport::GrowDevice { device, size_bytes } => {
                self.change_devices(|it| it.grow(*device, *size_bytes))
            }
            NodeReport::InitNode { id, name } => {
                self.membership.init_node(self.local_node(), *id, name, time_ms)
            }
            NodeReport::LoseDevice { device } => self.devices.lose(*device),
            NodeReport::LoseVolume { volume, failure } => {
                self.catalog.lose_volume(*volume, failure.as_deref())
            }
            NodeReport::RebuildReplicas => self.operations.start_rebuild(self.local_node(), time_ms),
            NodeReport::RenameNode { name } => self.rename_node(name),
            NodeReport::ReportUsage { capacity_bytes, groups } => {
                self.report_usage(capacity_bytes.as_ref(), groups)
            }
            NodeReport::SetPortals { listen } => self.exports.set_portals(self.local_node(), listen),
            NodeReport::SetReservation { volume, generation, blob } => {
                self.catalog.set_reservation(*volume, *generation, blob)
            }
            NodeReport::VacateStores { group, kind, layout_version, stores, lanes } => {
                self.vacate_stores(group, *kind, *layout_version, *stores, *lanes)
            }
            NodeReport::UpdateLane { group, update: LaneUpdate::AddSpare { node }, .. } => {
                self.add_spare(*group, *node)
            }
            NodeReport::UpdateLane { group, lane, update } => {
                self.lanes.update(&mut self.catalog, *group, *lane, update)
            }
        }
    }

    fn with_shares<T>(&mut self, time_ms: u64, rule: impl FnOnce(&mut Exports, &ShareContext<'_>) -> T) -> T {
        let prefix = &self.target_prefix();
        rule(
            &mut self.exports,
            &ShareContext { catalog: &self.catalog, applied: self.applied, prefix, time_ms },
        )
    }

    fn set_target_prefix(&mut self, prefix: &TargetPrefix) -> Vec<Event> {
        let former = self.target_prefix.replace(prefix.clone());
        if former == self.target_prefix { Vec::new() } else { vec![Event::TargetPrefixChanged] }
    }

    fn apply_project(&mut self, project: &ProjectName, step: &ProjectAction, time_ms: u64) -> Outcome {
        let events = self.projects.apply(project, step, time_ms)?;
        if *step == ProjectAction::Delete {
            self.mirrors.forget_project(project);
        }
        Ok(events)
    }

    /// Advances the revision if `events` change what the devices store.
    fn advance_revision(&mut self, events: &[Event]) {
        for event in events {
            let is_revision = match event {
                Event::DeviceAdded { .. }
                | Event::DeviceClassChanged { .. }
                | Event::SnapshotDeleted { .. } => true,
                Event::VolumeDeleted { volume, .. } => volume.backing.is_log(),
                _ => false,
            };
            if let Some(name) = self.catalog.group_with_new_data(event) {
                let revision = self.history.revise();
                self.catalog.update_group(&name, |group| group.revision = revision);
            } else if is_revision {
                self.history.revise();
            }
        }
    }

    /// Appends an entry about the local node, from a rule that has succeeded and returns an event.
    pub(crate) fn log(&mut self, severity: Severity, kind: &str, message: String, time_ms: u64) {
        let node = self.membership.node_name(self.local_node());
        self.event_log.record(node, None, severity, kind, message, time_ms);
    }

    /// Logs the `events` that led from `before` to this state. `cause` is the proposal and its proposer, or `None`
    /// for a change that consensus has decided.
    pub fn audit(&mut self, before: &State, cause: Option<(NodeId, &Proposal)>, events: &[Event]) {
        if events.is_empty() {
            return;
        }

        if let Some((_, proposal)) = cause {
            self.event_log.timestamp(proposal.time_ms);
        }
        let mut submitted = cause;
        // An intent is logged when its outcome is known.
        if let Some(Event::IntentQueued { intent, .. }) = events.first()
            && self.intents.all().contains_key(intent)
        {
            self.intents
                .set_actor(*intent, submitted.take().and_then(|(_, proposal)| proposal.actor.clone()));
        }
        let entries = Audit::entries(before, self, cause, submitted, events);
        entries.into_iter().for_each(|entry| self.event_log.append(entry));
    }
}

impl Change {
    /// Builds a [`Change::Submit`] under the epoch that `state` has.
    pub fn submit(state: &State, action: Action, placement: Placement) -> Self {
        Self::Submit { epoch: state.epoch_of(&action), action, placement }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{command, name};
    use crate::*;

    #[test]
    fn node_is_initialized_once() {
        let mut state = State::default();
        let init =
            command(Action::Report(NodeReport::InitNode { id: uuid::Uuid::from_u128(1), name: name("a") }));
        let error =
            state.apply(&command(Action::Report(NodeReport::RenameNode { name: name("b") }))).unwrap_err();
        assert_eq!(error.kind, ApiErrorKind::NotFound);
        assert_eq!(state.apply(&init).unwrap(), [Event::NodeNamed { name: name("a") }]);
        assert_eq!(state.apply(&init).unwrap_err().kind, ApiErrorKind::Exists);
        assert_eq!(
            state.apply(&command(Action::Report(NodeReport::RenameNode { name: name("b") }))).unwrap().len(),
            1
        );
        assert_eq!(
            state.apply(&command(Action::Report(NodeReport::RenameNode { name: name("b") }))).unwrap(),
            []
        );
        assert_eq!(state.node().unwrap().id, uuid::Uuid::from_u128(1));
        assert_eq!(state.node().unwrap().name, name("b"));
        assert_eq!(state.applied(), 3);
    }
}
