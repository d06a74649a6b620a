//! The dispatch of actions to their rules.

use strsim::levenshtein;

use crate::{Action, ApiError, ApiErrorKind, Command, Event, JoinToken, NodeId, Reason, State};

/// Result of a rule: the events of its change, or the reason for rejecting it.
///
/// A rule acts on behalf of the local node. Every rule validates before it mutates, so an error leaves the state unchanged.
pub(crate) type Outcome = Result<Vec<Event>, Reason>;

impl State {
    /// Applies `command` at once and returns the resulting events. The caller does the data plane's part
    /// around it, so there are no intents or tombstones. New groups and devices belong to the local node.
    ///
    /// A command whose effect is already in place succeeds without events. On error the state is unchanged,
    /// including [`State::applied`].
    pub fn apply(&mut self, command: &Command) -> Result<Vec<Event>, ApiError> {
        let Command { time_ms, action } = command;
        self.check_import_access(action).map_err(|reason| reason.into_error(action.describe()))?;
        let action = action.without_session();
        let node = self.node_of(action).unwrap_or(self.local_node());
        self.transition(node, |state| state.dispatch(action, *time_ms))
            .map_err(|reason| reason.into_error(action.describe()))
    }

    /// Runs `rule` with `node` as the local node, and counts it as one command if it succeeds.
    pub(crate) fn transition(&mut self, node: NodeId, rule: impl FnOnce(&mut Self) -> Outcome) -> Outcome {
        let local = self.local_node();
        self.set_local_node(node);
        let mut outcome = rule(self);
        if let Ok(events) = &mut outcome {
            self.replace_abandoned_nodes(events);
            self.applied += 1;
            self.advance_generation(events);
        }
        self.set_local_node(local);
        // The check takes linear time, so tests that build large states must call it themselves.
        #[cfg(test)]
        if outcome.as_ref().is_ok_and(|events| !events.is_empty()) && self.applied < 64 {
            assert_eq!(self.check(), Ok(()), "after {outcome:?}");
        }
        outcome
    }

    pub(crate) fn dispatch(&mut self, action: &Action, time_ms: u64) -> Outcome {
        self.protect_block_store(action)?;
        match action {
            Action::AddDevice(new) => self.add_device(new, time_ms),
            Action::AllowHost { target, host } => self.allow_host(target, host),
            Action::AttachVolume { target, volume, nsid } => self.attach_volume(target, volume, *nsid),
            Action::AcceptRollback { generation } => self.accept_rollback(*generation),
            Action::ConfirmListed { group } => Ok(self.confirm_listed(*group)),
            Action::NvmeSecurity { step } => self.apply_nvme_security(step),
            Action::ClearChap { host } => self.clear_chap(host),
            Action::CheckGroups { group } => self.start_check(group.as_ref(), time_ms),
            Action::CloneVolume(new) => self.clone_volume(new, time_ms),
            Action::CreateSnapshot { snapshot, id } => self.create_snapshot(snapshot, *id, time_ms),
            Action::CreateHost(new) => self.create_host(new, time_ms),
            Action::CreateTarget(new) => self.create_target(new, time_ms),
            Action::CreateVolume(new) => self.create_volume(new, time_ms),
            Action::DeleteHost { host } => self.delete_host(host),
            Action::DeleteSnapshot { snapshot } => self.delete_snapshot(snapshot),
            Action::DeleteTarget { target, force } => self.delete_target(target, *force),
            Action::DeleteVolume { volume } => self.delete_volume(volume),
            Action::DenyHost { target, host } => self.deny_host(target, host),
            Action::DetachVolume { target, volume } => self.detach_volume(target, volume),
            Action::DisplaceDisk { disk } => self.displace_disk(*disk),
            Action::LocateDisk { disk, path, identity } => self.locate_disk(*disk, path, identity.as_ref()),
            Action::DrainDevice { device } => self.drain_device(*device, time_ms),
            Action::FailDevice { device, cause } => self.fail_device(*device, cause),
            Action::FinishOperation { operation, failure } => {
                self.finish_operation(*operation, failure.as_deref(), time_ms)
            }
            Action::Backup(action) => self.apply_backup(action, time_ms),
            Action::MasterKey(action) => self.apply_key_action(action),
            Action::Mirror(action) => self.apply_mirror(action, time_ms),
            Action::Import(action) => self.apply_import(action),
            Action::InitCluster(cluster) => self.init_cluster(cluster),
            #[cfg(any(test, feature = "testing"))]
            Action::Announce { message } => {
                self.log_as(None, crate::Severity::Info, "announcement", message.clone(), time_ms);
                Ok(vec![Event::Logged])
            }
            Action::RaiseClusterVersion { to } => self.raise_cluster_version(*to),
            Action::InitNode { id, name } => self.init_node(*id, name, time_ms),
            Action::CreateJoinToken { hash, expires_at_ms, reusable } => {
                self.create_join_token(*hash, JoinToken::new(*expires_at_ms, *reusable), time_ms)
            }
            Action::RevokeJoinToken { hash } => self.revoke_join_token(hash),
            Action::JoinNode { token, node } => self.join_node(token, node, time_ms),
            Action::UpdateNode { node, change } => self.update_node(*node, change),
            Action::CreateToken(new) => self.create_token(new, time_ms),
            Action::RevokeToken { token } => self.revoke_token(token),
            Action::StopCheck { operation } => self.stop_check(*operation, time_ms),
            Action::UpdateLane { group, lane, update } => self.update_lane(*group, *lane, update),
            Action::SetPortals { listen } => self.set_portals(listen),
            Action::OptimizeGroup { group } => self.start_optimization(group, time_ms),
            Action::JoinDedupDomain { group, domain } => self.join_dedup_domain(group, domain),
            Action::RebuildReplicas => self.rebuild_replicas(time_ms),
            Action::RemoveDevice { device, force } => self.remove_device(*device, *force),
            Action::GrowDevice { device, size_bytes } => self.grow_device(*device, *size_bytes),
            Action::LoseDevice { device } => self.lose_device(*device),
            Action::LoseVolume { volume, failure } => self.lose_volume(*volume, failure.as_deref()),
            Action::SetHostNames { host, nqn, iqn } => self.set_host_names(host, nqn.as_ref(), iqn.as_ref()),
            Action::ReopenDevice { device, clear_failure } => self.reopen_device(*device, *clear_failure),
            Action::ReopenVolume { volume } => self.reopen_volume(*volume),
            Action::FlattenVolume { volume } => self.flatten_volume(volume),
            Action::FinishFlatten { volume, pending } => Ok(self.finish_flatten(*volume, pending.as_ref())),
            Action::RenameGroup { group, to } => self.rename_group(group, to),
            Action::RenameNode { name } => self.rename_node(name),
            Action::RenameVolume { volume, to } => self.rename_volume(volume, to),
            Action::ResizeVolume { volume, size_bytes, allow_shrink } => {
                self.resize_volume(volume, *size_bytes, *allow_shrink)
            }
            Action::RestoreSnapshot { snapshot, force } => self.restore_snapshot(snapshot, *force),
            Action::Log(action) => self.apply_log(action, time_ms),
            Action::Schedule { group, step } => self.apply_schedule(group, step, time_ms),
            Action::SetAnaState { target, group, state } => self.set_ana_state(target, group, *state),
            Action::SetAnyHost { target, any_host } => self.set_any_host(target, *any_host),
            Action::SetChap { host, secret, mutual, user } => {
                self.set_chap(host, secret.as_ref(), mutual.as_ref(), user.as_ref())
            }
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
            Action::MoveGroup { group, to } => self.move_group(group, *to),
            Action::ReplaceMember { group, from, to, cause } => {
                self.replace_member(group, *from, *to, *cause)
            }
            Action::ExtendReplica { group, index, node } => self.extend_replica(group, *index, *node),
            Action::ReleaseDraining { group, index } => self.release_draining(group, *index),
            Action::ReplaceShard { group, from, to, cause } => self.replace_shard(group, *from, *to, *cause),
            Action::ReleaseShards { group, indexes } => self.release_shards(group, *indexes),
            Action::ReportUsage { capacity_bytes, groups } => self.report_usage(*capacity_bytes, groups),
            Action::FollowHost { group, node } => self.set_preference(group, *node, |it| &mut it.follows),
            Action::PinGroup { group, node } => match *node {
                Some(to) if !self.can_open(to, self.find_group(group)?) => Err(self.lacks_master_key(to)),
                _ => self.set_preference(group, *node, |it| &mut it.pinned),
            },
            Action::DrainNode { node, draining } => self.change_service(*node, |it| it.draining = *draining),
            Action::SetMaintenance { node, until_ms } => {
                self.change_service(*node, |it| it.maintenance_until_ms = *until_ms)
            }
            Action::ReplaceNode { node } => self.replace_node(*node),
            Action::SetHostLimits { host, change } => self.set_host_limits(host, change),
            Action::SetListen { target, listen } => self.set_listen(target, listen),
            Action::SetReservation { volume, generation, blob } => {
                self.set_reservation(*volume, *generation, blob)
            }
            Action::SetVolumeLimits { volume, change } => self.set_volume_limits(volume, change),
        }
    }

    /// Increments the discovery generation counter and returns the event for it.
    pub(crate) fn discovery_changed(&mut self) -> Event {
        self.discovery_generation += 1;
        Event::DiscoveryChanged { generation: self.discovery_generation }
    }
}

/// Builds a not-found error that suggests the closest existing name.
pub(crate) fn not_found<'a>(what: &str, name: &str, existing: impl Iterator<Item = &'a str>) -> Reason {
    let reason = Reason::new(ApiErrorKind::NotFound, format!("there is no {what} {name}"));
    match nearest(name, existing) {
        Some(near) => reason.hint(format!("did you mean {near}?")),
        None => reason.hint(format!("run `ashlar {what} list` to see the existing {what}s")),
    }
}

/// Returns the existing name closest to `name`, if the edit distance is at most 1/3 of the length of `name`.
fn nearest<'a>(name: &str, existing: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    const CANDIDATES_MAX: usize = 10_000;
    // A comparison takes time in proportion to the product of the two lengths.
    const STEPS_MAX: usize = 20_000_000;
    let limit = name.len().div_ceil(3);
    existing
        .take(CANDIDATES_MAX)
        .filter(|candidate| candidate.len().abs_diff(name.len()) <= limit)
        .take(STEPS_MAX / name.len().pow(2).max(1))
        .map(|candidate| (levenshtein(name, candidate), candidate))
        .filter(|(distance, _)| *distance <= limit)
        .min()
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{command, name};

    #[test]
    fn node_is_initialized_once() {
        let mut state = State::default();
        let init = command(Action::InitNode { id: uuid::Uuid::from_u128(1), name: name("a") });
        let error = state.apply(&command(Action::RenameNode { name: name("b") })).unwrap_err();
        assert_eq!(error.kind, ApiErrorKind::NotFound);
        assert_eq!(state.apply(&init).unwrap(), [Event::NodeNamed { name: name("a") }]);
        assert_eq!(state.apply(&init).unwrap_err().kind, ApiErrorKind::Exists);
        assert_eq!(state.apply(&command(Action::RenameNode { name: name("b") })).unwrap().len(), 1);
        assert_eq!(state.apply(&command(Action::RenameNode { name: name("b") })).unwrap(), []);
        assert_eq!(state.node().unwrap().id, uuid::Uuid::from_u128(1));
        assert_eq!(state.node().unwrap().name, name("b"));
        assert_eq!(state.applied(), 3);
    }

    #[test]
    fn hint_suggests_the_closest_name() {
        assert_eq!(levenshtein("kitten", "sitting"), 3);
        assert_eq!(levenshtein("", "abc"), 3);
        assert_eq!(nearest("vmwrae", ["vmware", "lab"].into_iter()), Some("vmware"));
        assert_eq!(nearest("db", ["vmware"].into_iter()), None);
        assert!(not_found("volume", "dbb", ["db"].into_iter()).hint.contains("did you mean db?"));
    }
}
