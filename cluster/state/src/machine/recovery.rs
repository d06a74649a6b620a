//! The recovery of a cluster that has lost its quorum. `docs/design/disaster-recovery.md` has the design.
//!
//! A new quorum starts from whichever state its first node has. Each node then offers the copies on its devices, and a
//! newer one replaces the state. Once all devices were examined, every group is put in doubt, and the cluster runs again.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::State;
use crate::error::{conflict, list_names};
use crate::membership::FORMER_ID_MIN;
use crate::model::event::Outcome;
use crate::{
    Action, ApiErrorKind, Change, Device, DeviceFinding, DeviceState, Event, Group, GroupId, KeyAction,
    LaneCut, Name, Node, NodeId, Position, Reason, RecoveryAction, Severity, Unlisted, VolumeId,
};

impl State {
    /// Returns the state from which a recovery starts if its first node has none.
    #[must_use]
    pub fn lost() -> Self {
        let mut state = Self::default();
        state.history.begin_recovery(state.position(), None);
        state
    }

    /// Starts a recovery from this state, if it has had a quorum. Later changes do not advance its [`Self::position`].
    ///
    /// If the state has changes beyond the `committed` position, any copy beyond that replaces it, because copies have
    /// only committed changes.
    pub fn begin_recovery(&mut self, committed: Option<Position>) {
        if self.membership.cluster().is_some() {
            let own = self.position();
            let certain = committed.filter(|it| it.history == own.history).unwrap_or(own);
            self.history.begin_recovery(certain, self.tag_key());
        }
    }

    /// Returns the version of the state. During a recovery, returns that of the newest state so far.
    pub fn position(&self) -> Position {
        self.history.position(self.applied)
    }

    /// Returns false if the copy at `position` cannot replace the state of this recovery.
    pub fn may_be_superseded_by(&self, position: &Position) -> bool {
        let own = self.position();
        match self.history.cluster() {
            None => !position.cluster.is_nil(),
            Some(_) if (own.cluster, own.secret) != (position.cluster, position.secret) => false,
            Some(_) if position.history == own.history => {
                (position.revision, position.applied) > (own.revision, own.applied)
            }
            Some(_) => !self.history.is_ancestor(position.history),
        }
    }

    /// Returns true if `copy` continues the state of this recovery. One of a diverging history does not.
    pub fn is_superseded_by(&self, copy: &Self) -> bool {
        !copy.history.is_recovering()
            && self.may_be_superseded_by(&copy.position())
            && (self.history.cluster().is_none() || copy.history.includes(&self.position()))
    }

    /// Returns the devices that a recovery waits for. Any of them may have a newer state.
    pub fn awaited_devices(&self) -> impl Iterator<Item = &Device> {
        let is_awaited = |device: &&Device| {
            self.history.recovery().is_some_and(|it| !it.examined.contains(&device.id))
                && device.is_open()
                && !device.is_abandoned
        };
        self.devices.all().values().filter(is_awaited)
    }

    /// Returns why the recovery in progress has passed over disks, each cause with the node of its disk.
    pub fn passed_over_disks(&self) -> impl Iterator<Item = (NodeId, &str)> {
        let by_node = self.history.recovery().into_iter().flat_map(|recovery| &recovery.problems);
        by_node.flat_map(|(node, problems)| problems.iter().map(move |problem| (*node, problem.as_str())))
    }

    /// Returns the volumes and the snapshots that `lane` must have. A lane creates an object before the state lists it,
    /// and deletes it only after the state has dropped it, so the lack of one is a loss.
    pub fn required_in_lane(&self, lane: GroupId) -> (Vec<VolumeId>, Vec<u64>) {
        // A salvage has accepted the loss, and a state that was rolled back is expected to predate deletions. The owner
        // then reports what the lanes lack. A recovered state is no exception, because the devices record a deletion
        // before a lane performs it. A lane that was never written has its volumes only in memory.
        let is_binding = |group: &Group| {
            !group.is_salvaged
                && !group.is_rolled_back
                && !group.unwritten_lanes.iter().any(|it| group.id.0 + u64::from(*it) == lane.0)
        };
        let Some((name, group)) = self.catalog.group_of_lane(lane).filter(|(_, group)| is_binding(group))
        else {
            return Default::default();
        };
        let volumes = self.catalog.volumes_of(name).filter(|it| it.backing.is_log() && it.failure.is_none());
        (volumes.map(|it| it.id).collect(), group.snapshots.keys().copied().collect())
    }

    /// Refuses a change that a newer state could contradict, while a recovery looks for one.
    pub(super) fn check_not_recovering(&self, change: &Change) -> Result<(), Reason> {
        let Change::Submit { action, .. } = change else { return Ok(()) };
        let is_accepted = matches!(
            action,
            Action::CreateJoinToken { .. }
                | Action::RevokeJoinToken { .. }
                | Action::JoinNode { .. }
                | Action::UpdateNode { .. }
                | Action::Log(_)
                | Action::MasterKey(KeyAction::Report(_))
                | Action::Recovery(
                    RecoveryAction::Offer { .. } | RecoveryAction::Examine { .. } | RecoveryAction::Resume
                )
        );
        if is_accepted || !self.history.is_recovering() {
            return Ok(());
        }
        Err(conflict("the cluster is being recovered").hint("`ashlar status` shows what it waits for"))
    }

    /// Makes every node a former one, and drops the work that a lost part of the log may have completed. Returns the
    /// new id of `survivor`.
    pub(super) fn dissolve(&mut self, survivor: Option<NodeId>, time_ms: u64) -> Option<NodeId> {
        let nodes: Vec<_> = self.membership.nodes().values().map(|node| (node.node_id, node.slot)).collect();
        let former_id = |slot: u16| NodeId(FORMER_ID_MIN + u64::from(slot));
        for &(node, _) in &nodes {
            self.vacate(node, "the control state was recovered", time_ms);
        }
        self.discard_pending_work();
        self.membership.drop_join_tokens();
        for &(node, slot) in &nodes {
            if Some(node) != survivor && !self.has_data(node) {
                self.delete_node(node);
            } else if node != former_id(slot) {
                self.reassign(node, former_id(slot));
            }
        }
        nodes.into_iter().find(|(node, _)| Some(*node) == survivor).map(|(_, slot)| former_id(slot))
    }

    pub(super) fn apply_recovery(&mut self, action: &RecoveryAction, time_ms: u64) -> Outcome {
        // The steps are rare, and on a copy none can fail halfway.
        let mut after = self.clone();
        let node = self.local_node();
        let mut events = match action {
            RecoveryAction::Offer { offset, text, is_last } => {
                let recovery = after.history.recovery_mut()?;
                recovery.add_part(node, *offset, text)?;
                if *is_last {
                    let text = recovery.take_offer(node);
                    after.adopt(&text, time_ms)?;
                }
                Vec::new()
            }
            RecoveryAction::Examine { devices, problems } => {
                after.history.recovery_mut()?.examine(node, devices, problems)?;
                after.follow_devices(devices)?;
                let is_complete = after.history.recovery_mut()?.problems.is_empty()
                    && after.history.cluster().is_some()
                    && after.awaited_devices().next().is_none();
                if is_complete { after.end_recovery(time_ms)? } else { Vec::new() }
            }
            RecoveryAction::Resume => after.end_recovery(time_ms)?,
            RecoveryAction::ReportDevice { device, finding } => after.report_device(*device, *finding)?,
            RecoveryAction::OverruleDevices => after.overrule_devices(time_ms),
            RecoveryAction::DropUnlisted => {
                after.drop_unlisted(time_ms);
                Vec::new()
            }
            RecoveryAction::DescribeGroup(description) => {
                after.report_description(description)?;
                Vec::new()
            }
            RecoveryAction::ListFoundGroups => after.list_found_groups(time_ms)?,
            RecoveryAction::ConfirmPool { unlisted } => {
                after.history.confirm_pool(node, unlisted);
                Vec::new()
            }
            RecoveryAction::ConfirmGroup { group, unlisted } => {
                after.confirm_group(*group, unlisted, time_ms)?
            }
            RecoveryAction::ReportDivergence { lane, node, epoch } => {
                after.report_divergence(*lane, *node, *epoch, time_ms)
            }
            RecoveryAction::Salvage { group, keep, replicas } => {
                after.salvage(group, *keep, *replicas, time_ms)?
            }
        };
        if events.is_empty()
            && (&after.history, &after.devices, &after.lanes) == (&self.history, &self.devices, &self.lanes)
        {
            return Ok(events);
        }
        *self = after;
        events.push(Event::RecoveryAdvanced);
        Ok(events)
    }

    /// Replaces the state by the encoded `copy`, if that is newer. The members of the new quorum stay.
    fn adopt(&mut self, copy: &str, time_ms: u64) -> Result<(), Reason> {
        let invalid =
            |cause: String| Reason::new(ApiErrorKind::Invalid, format!("the copy is unusable: {cause}"));
        let mut next = Self::decode(copy.as_bytes()).map_err(|error| invalid(error.to_string()))?;
        if !self.is_superseded_by(&next) {
            return Ok(());
        }
        next.history.continue_recovery(&self.history, next.applied);
        next.restore_secrets(self);
        next.dissolve(None, time_ms);
        let members: Vec<&Node> = self.membership.nodes().values().filter(|node| !node.removed).collect();
        for member in &members {
            let records = || next.membership.nodes().values().filter(|it| it.removed);
            let is_renamed =
                |it: &&Node| it.id == member.id && members.iter().all(|other| other.name != it.name);
            let former = records().find(|it| it.name == member.name).or_else(|| records().find(is_renamed));
            next.seat((*member).clone(), former.map(|it| it.node_id))?;
            next.membership.set_incarnation(member.node_id, self.membership.incarnation_of(member.node_id));
            if let Some(keys) = self.master_keys.keys_of(member.node_id) {
                next.master_keys.record(member.node_id, keys)?;
            }
        }
        next.membership.take_quorum_of(&self.membership);
        next.applied = next.applied.max(self.applied);
        next.assignment_version = next.assignment_version.max(self.assignment_version);
        next.set_local_node(self.local_node());
        next.check().map_err(invalid)?;
        *self = next;
        Ok(())
    }

    /// Lets the local node take the place of a former one under another name, if it has that node's `devices` and
    /// nothing of its own.
    fn follow_devices(&mut self, devices: &BTreeSet<Uuid>) -> Result<(), Reason> {
        let node = self.local_node();
        let owners: BTreeSet<_> =
            devices.iter().filter_map(|id| Some(self.devices.all().get(id)?.node)).collect();
        let Some(&former) = owners.first().filter(|it| owners.len() == 1 && self.membership.is_removed(**it))
        else {
            return Ok(());
        };
        if self.has_data(node) {
            return Ok(());
        }
        let member = self.membership.nodes()[&node].clone();
        self.membership.delete_record(node);
        self.seat(member, Some(former))
    }

    /// Starts a new history from the newest state so far.
    fn end_recovery(&mut self, time_ms: u64) -> Outcome {
        self.history.recovery_mut()?;
        let Some(quorum) = self.membership.cluster().filter(|_| self.history.cluster().is_some()) else {
            return Err(conflict("no copy of the control state was found yet").hint("see `ashlar status`"));
        };
        let pools: BTreeSet<_> =
            self.devices.all().values().filter(|it| it.is_open()).map(|it| it.node).collect();
        let missing = self.awaited_devices().count();
        self.history.end_recovery(quorum.id, pools.into_iter());
        self.history.revise();
        let groups = self.catalog.groups().iter().filter(|(_, group)| group.has_lanes());
        let mut events = self.doubt_groups(groups.map(|(name, _)| name.clone()).collect(), time_ms);
        events.extend(self.suspend_imports());
        if self.master_keys.current().is_some() {
            // The key of the new authority is plain.
            self.master_keys.start_rewrapping();
        }
        let message = format!("the cluster was recovered (devices that were not examined: {missing})");
        self.log(Severity::Warning, "cluster_recovered", message, time_ms);
        for message in self.restored_access() {
            self.log(Severity::Warning, "access_restored", message, time_ms);
        }
        Ok(events)
    }

    /// Returns sentences that list who has access to the cluster, and whose secrets must be replaced.
    pub fn restored_access(&self) -> Vec<String> {
        const NAMES_PER_LINE: usize = 32;
        let tokens = self.tokens.all().values().filter(|it| it.node.is_none());
        let open = self.exports.targets().values().filter(|it| it.access.any_host);
        let lists: [(&str, Vec<String>); 4] = [
            ("valid API tokens", tokens.map(|it| format!("{} ({})", it.name, it.role.as_str())).collect()),
            ("known hosts", self.exports.hosts().keys().map(Name::to_string).collect()),
            ("targets that allow any host", open.map(|it| it.name.to_string()).collect()),
            ("secrets that were not recovered, and must be set again", self.holders_of_withheld_secrets()),
        ];
        let lines =
            lists.iter().flat_map(|(what, names)| names.chunks(NAMES_PER_LINE).map(move |it| (what, it)));
        lines.map(|(what, names)| format!("{what}: {}", names.join(", "))).collect()
    }

    /// Has the owners of `groups` derive the recovery metadata of their lanes from the devices, and compare the
    /// contents with the state.
    pub(super) fn doubt_groups(&mut self, groups: Vec<Name>, time_ms: u64) -> Vec<Event> {
        for name in &groups {
            let revision = self.history.revision();
            self.lanes.doubt(&self.catalog.groups()[name], time_ms);
            self.catalog
                .update_group(name, |group| (group.is_unconfirmed, group.revision) = (true, revision));
        }
        self.reopen_groups(&groups, "its group is being recovered")
    }

    fn report_device(&mut self, id: Uuid, finding: DeviceFinding) -> Outcome {
        let device = self.devices.find(id)?;
        if device.node != self.local_node() {
            return Err(conflict("the device belongs to another node"));
        }
        let has_only_copy = self.stored_groups().any(|(_, group)| !group.can_fail_over());
        match finding {
            DeviceFinding::Absent if device.is_abandoned && !has_only_copy => {
                if device.state == DeviceState::Active {
                    self.change_devices(|it| it.fail(id, "it was abandoned with its node"))?;
                }
                return self.remove_device(id, true);
            }
            DeviceFinding::Absent | DeviceFinding::Returned => {
                self.devices.mark(id, |it| it.is_abandoned = false)
            }
            DeviceFinding::Ahead => self.devices.mark(id, |it| it.is_ahead = true),
        }
        Ok(Vec::new())
    }

    fn drop_unlisted(&mut self, time_ms: u64) {
        let node = self.local_node();
        if self.history.nodes_in_doubt().any(|it| it == node) {
            self.note_lost_data(node);
            self.history.forget(node);
            let message = "the node discards data that is newer than the control state".to_owned();
            self.log(Severity::Warning, "newer_data_dropped", message, time_ms);
        }
    }

    fn overrule_devices(&mut self, time_ms: u64) -> Vec<Event> {
        let ahead: Vec<_> = self.local_devices().filter(|it| it.is_ahead).map(|it| it.id).collect();
        if ahead.is_empty() {
            return Vec::new();
        }
        let message = "the node discards the newer control state on its devices".to_owned();
        self.log(Severity::Warning, "newer_data_dropped", message, time_ms);
        self.history.overrule_devices(self.local_node());
        ahead.into_iter().for_each(|id| self.devices.mark(id, |it| it.is_ahead = false));
        self.history.revise();
        let groups: Vec<_> = self.stored_groups().map(|(name, _)| name.clone()).collect();
        for name in &groups {
            self.catalog.update_group(name, |group| group.is_rolled_back = true);
        }
        [self.doubt_groups(groups, time_ms), self.suspend_imports()].concat()
    }

    /// Records that `node` may no longer have all that was written to it, for the groups that are listed later.
    pub(super) fn note_lost_data(&mut self, node: NodeId) {
        if let Some(record) = self.membership.nodes().get(&node) {
            self.history.note_lost_data(record.id);
        }
    }

    fn confirm_group(&mut self, id: GroupId, unlisted: &Unlisted, time_ms: u64) -> Outcome {
        let Some((name, group)) = self.catalog.group_by_id(id).filter(|(_, it)| it.is_unconfirmed) else {
            return Ok(Vec::new());
        };
        let name = name.clone();
        let mut unlisted = unlisted.clone();
        // The operator may have deleted these since the recovery, while the group was not open.
        let is_wanted = |volume: &VolumeId| self.tombstones.check_not_deleted(volume.0).is_ok();
        unlisted.volumes.retain(|volume, _| is_wanted(volume));
        unlisted.snapshots.retain(|id, volumes| {
            volumes.retain(|volume, _| is_wanted(volume));
            !self.tombstones.is_deleted_snapshot(group, *id) && !volumes.is_empty()
        });
        let mut events = self.catalog.list_found(&name, &unlisted, time_ms)?;
        if !events.is_empty() {
            self.check().map_err(|cause| conflict(format!("its contents cannot be listed: {cause}")))?;
            let message = format!(
                "group {name} had volumes or snapshots that the recovered control state lacked, or listed as smaller; \
                 the names of new ones begin with lost-found"
            );
            self.log(Severity::Warning, "lost_found", message, time_ms);
        }
        for number in &unlisted.absent_snapshots {
            let Some(snapshot) = self.catalog.groups()[&name].snapshots.get(number) else { continue };
            let message =
                format!("snapshot {name}@{} was deleted, because the group lacks it", snapshot.name);
            self.log(Severity::Warning, "snapshot_lost", message, time_ms);
            events.push(self.catalog.remove_snapshot(&name, *number));
        }
        let lost = self.catalog.mark_lost(&name, &unlisted.absent_volumes);
        if !lost.is_empty() {
            let message =
                format!("group {name} lacks the data of these volumes; delete them: {}", list_names(lost));
            self.log(Severity::Error, "volumes_lost", message, time_ms);
        }
        let group = &self.catalog.groups()[&name];
        if group.is_salvaged && group.policy.lanes > 1 {
            // The snapshots that any lane lacks were removed above.
            let remedy = match group.snapshots.values().last() {
                Some(snapshot) => format!(
                    "`ashlar snapshot restore {name}@{}` returns to the newest snapshot that all lanes have",
                    snapshot.name
                ),
                None => "no snapshot is in all lanes, so restore a backup if the order of writes matters"
                    .to_owned(),
            };
            let message = format!("the lanes of group {name} may end at different times; {remedy}");
            self.log(Severity::Warning, "salvage_unordered", message, time_ms);
        }
        self.catalog.update_group(&name, |group| {
            group.is_unconfirmed = false;
            group.is_salvaged = false;
            group.is_rolled_back = false;
        });
        events.push(Event::LaneUpdated { group: id, lane: 0 });
        Ok(events)
    }
}

/// Groups whose replicas disagree about what was acknowledged, and the operator's choice between them.
impl State {
    /// Returns the cuts whose nodes the owners have yet to read completely, each with its lane.
    pub fn unchecked_cuts(&self) -> impl Iterator<Item = (GroupId, &LaneCut)> {
        self.lanes.cuts().filter(|(_, cut)| !cut.has_diverged)
    }

    /// Returns the groups whose owners have yet to compare some device of `node` with a cut.
    pub fn groups_with_unchecked_cuts(&self, node: NodeId) -> BTreeSet<&Name> {
        let cuts = self.unchecked_cuts().filter(|(_, cut)| cut.node == node);
        cuts.filter_map(|(lane, _)| Some(self.catalog.group_of_lane(lane)?.0)).collect()
    }

    /// Returns the cuts of `lane` on the local node, whose chunks may then have writes that the lane's history lacks.
    pub fn local_cuts(&self, lane: GroupId) -> impl Iterator<Item = &LaneCut> {
        self.lanes.cuts_of(lane).iter().filter(|cut| cut.node == self.local_node())
    }

    /// Returns true if the local node must delete no chunk of `lane` by itself, even if it has left the group, because of a cut.
    /// A cut in any lane of the group counts, because a salvage that returns to the history of a node does so in all lanes.
    pub fn retains_local_history(&self, lane: GroupId) -> bool {
        let retains = |lane| self.local_cuts(lane).any(|cut| cut.has_diverged || cut.examined.is_none());
        match self.catalog.group_of_lane(lane) {
            Some((_, group)) => group.lanes().any(retains),
            None => retains(lane),
        }
    }

    /// Returns a cut beyond which a node has proven acknowledged writes of `group`.
    pub fn divergence(&self, group: &Group) -> Option<&LaneCut> {
        let cuts = group.lanes().flat_map(|lane| self.lanes.cuts_of(lane));
        cuts.filter(|cut| cut.has_diverged).min_by_key(|cut| !self.can_return_to(group, cut))
    }

    /// Returns true if a salvage of `group` can return to the history on the node of `cut`. That node must have that history in
    /// all lanes, so none of its cuts may have become overdue.
    pub fn can_return_to(&self, group: &Group, cut: &LaneCut) -> bool {
        let has_lost_history = |other: &LaneCut| {
            (other.node, other.store) == (cut.node, cut.store) && !other.is_mixed && other.examined.is_some()
        };
        !cut.is_mixed && !group.lanes().flat_map(|lane| self.lanes.cuts_of(lane)).any(has_lost_history)
    }

    /// Explains to the operator why `group` is not served, if it has diverged.
    pub fn explain_divergence(&self, group: &Group) -> Option<String> {
        let node = self.membership.node_name(self.divergence(group)?.node);
        Some(format!("node {node} has acknowledged writes that the group has continued without"))
    }

    fn report_divergence(&mut self, lane: GroupId, node: NodeId, epoch: u64, time_ms: u64) -> Vec<Event> {
        let is_pending = |cut: &LaneCut| (cut.node, cut.epoch) == (node, epoch) && !cut.has_diverged;
        let group =
            self.catalog.group_of_lane(lane).filter(|_| self.lanes.cuts_of(lane).iter().any(is_pending));
        let Some(name) = group.map(|(name, _)| name.clone()) else { return Vec::new() };
        self.lanes.change_cuts(lane, |cuts| {
            cuts.iter_mut().filter(|cut| is_pending(cut)).for_each(|cut| cut.has_diverged = true);
        });
        let node = self.membership.node_name(node);
        let message =
            format!("group {name} has stopped, because node {node} has acknowledged writes that it lacks");
        self.log(Severity::Error, "group_diverged", message, time_ms);
        self.reopen_groups(&[name], "the replicas of its group have diverged")
    }

    pub(super) fn salvage(
        &mut self,
        name: &Name,
        keep: Option<NodeId>,
        replicas: u64,
        time_ms: u64,
    ) -> Outcome {
        let group = self.catalog.find_group(name)?.clone();
        self.catalog.check_created(name)?;
        if !group.has_lanes() {
            return Err(conflict("it has no log-structured volumes"));
        }
        let mut events = match (self.divergence(&group).cloned(), keep) {
            (None, None) if replicas == 0 => {
                return Err(conflict("none of its replica nodes is up with a working device")
                    .hint("start one, or move its disks to a node that joins"));
            }
            (None, None) => {
                self.lanes.salvage(&group, replicas);
                Vec::new()
            }
            (None, Some(_)) => return Err(conflict("its replicas have not diverged").hint("omit --keep")),
            (Some(cut), Some(node)) if node == cut.node && self.can_return_to(&group, &cut) => {
                self.return_to(name, &cut)?
            }
            (Some(cut), Some(node))
                if group.is_replica_node(node) && (node != cut.node || node == group.owner) =>
            {
                group
                    .lanes()
                    .for_each(|lane| self.lanes.change_cuts(lane, |it| it.retain(|it| it.node != cut.node)));
                Vec::new()
            }
            (Some(cut), Some(node)) if node == cut.node => {
                let cause = match cut.is_mixed {
                    true => "that node also has data of the current history, so its own cannot be continued",
                    false => "that node has deleted its history while a disk was missing",
                };
                return Err(conflict(cause).hint("name another replica node with --keep"));
            }
            (Some(cut), _) => {
                let current = group.replica_nodes().filter(|node| *node != cut.node);
                let other = self.membership.node_name(cut.node);
                let current = current.map(|it| self.membership.node_name(it)).collect();
                return Err(conflict(format!(
                    "it has two histories: on {other}, and on {}",
                    list_names(current)
                ))
                .hint("name a node of the history to continue with --keep"));
            }
        };
        let revision = self.history.revise();
        self.catalog.update_group(name, |group| {
            group.is_unconfirmed = true;
            group.is_salvaged = true;
            group.revision = revision;
        });
        self.log(Severity::Warning, "group_salvaged", format!("group {name} may have lost writes"), time_ms);
        events.extend(self.reopen_groups(std::slice::from_ref(name), "its group is being salvaged"));
        Ok(events)
    }

    /// Gives the store of `cut` a place in the first copyset again, and has the group continue from that store alone.
    fn return_to(&mut self, name: &Name, cut: &LaneCut) -> Result<Vec<Event>, Reason> {
        self.membership.check_member(cut.node)?;
        let Some(after) =
            self.placer().with_returned_store(&self.catalog.groups()[name], cut.store, cut.node)
        else {
            return Err(conflict("its replicas were rearranged since, so that history cannot be continued"));
        };
        self.lanes.salvage(&after, 1 << cut.store);
        after.lanes().for_each(|lane| self.lanes.change_cuts(lane, Vec::clear));
        let events = self.commit_placement(name, after, false)?;
        self.check().map_err(|cause| conflict(format!("that history cannot be continued: {cause}")))?;
        Ok(events)
    }
}
