//! Rules for devices, volumes and snapshots that involve several domains.

use uuid::Uuid;

use super::State;
use super::safeguards::check_deletable;
use crate::devices::Devices;
use crate::error::{conflict, unavailable};
use crate::model::event::Outcome;
use crate::model::storage::dedup::redundancy;
use crate::model::storage::location::Location;
use crate::model::storage::volume::check_backing;
use crate::{
    Action, ApiErrorKind, Backing, DedupRole, Device, DeviceClass, DeviceState, DiskIdentity, Event, Name,
    NewClone, NewDevice, NewVolume, NodeId, OperationKind, Origin, Reason, SnapshotName, SnapshotVolumeName,
    Volume, VolumeId, VolumeName,
};
use crate::{ErrorCode, Group, Policy};

impl State {
    /// Adds a device to the local node, unless a pass-through volume uses its disk. A device of another node moves.
    pub(crate) fn add_device(&mut self, new: &NewDevice, time_ms: u64) -> Outcome {
        if self.devices.all().get(&new.id).is_some_and(|it| it.node != self.local_node() && it.is_open()) {
            let mut after = self.clone();
            let events = after.move_device(new, time_ms)?;
            *self = after;
            return Ok(events);
        }
        let size_bytes =
            self.devices.check_new(&self.membership, &self.tombstones, self.local_node(), new)?;
        if let Some(volume) = self.catalog.image_on(self.local_node(), &new.path) {
            return Err(Reason::new(
                ApiErrorKind::InUse,
                format!("pass-through volume {} uses {}", volume.name, new.path),
            )
            .hint("a disk cannot be both a device and a pass-through volume; choose another disk"));
        }
        let mut events = vec![self.devices.add(self.local_node(), new, size_bytes, time_ms)];
        events.extend(self.follow_active_devices(self.local_node()));
        Ok(events)
    }

    /// Gives a device of another node to the local one. The disk may have chunks of every store of its former
    /// node, so all these are now on the local node too. Takes linear time, and may fail halfway.
    fn move_device(&mut self, new: &NewDevice, time_ms: u64) -> Outcome {
        let device = self.devices.remove(new.id);
        let from = device.node;
        let to = self.local_node();
        if device.state == DeviceState::Draining {
            return Err(conflict(format!("node {} is draining it", self.membership.node_name(from)))
                .hint("first cancel that; `ashlar operation list` shows it"));
        }
        self.rerank(from);
        let moved = NewDevice {
            size_bytes: Some(device.size_bytes),
            class: new.class.or(Some(device.class)),
            secret_hash: device.secret_hash,
            ..new.clone()
        };
        let mut events = self.add_device(&moved, time_ms)?;
        events.push(Event::DeviceMoved { device: new.id, from });
        let is_last = !self.devices.of_node(from).any(Device::is_open);
        self.history.share_doubt(from, to);
        for name in self.catalog.stored_groups_of(from).map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.catalog.check_created(&name)?;
            let group = &self.catalog.groups()[&name];
            if self.tombstones.reserves_group(group.id, to) {
                return Err(
                    unavailable(format!("this node is still deleting data of group {name}")).hint("retry")
                );
            }
            self.lanes.share_cuts(group, from, to, is_last);
            let mut after = group.with_moved_disk(from, to);
            if is_last {
                after = self.placer().with_heirs(&after, from).unwrap_or(after);
            }
            // A store whose class has no device left on its node must stay writable until the planner has replaced it.
            let successor = |node: NodeId, used: DeviceClass| {
                let other = self.devices.active(node).next().filter(|_| node == from || node == to)?;
                used.includes(device.class).then_some(other.class)
            };
            self.placer().mark_stores(&mut after, successor);
            events.extend(self.commit_placement(&name, after, false)?);
        }
        self.check().map_err(|cause| conflict(format!("this node cannot hold its data: {cause}")))?;
        Ok(events)
    }

    /// Starts to drain a device, unless the data of the local node would have nowhere to go.
    pub(super) fn drain_device(&mut self, id: Uuid, time_ms: u64) -> Outcome {
        let device = self.devices.find(id)?;
        let path = device.path.clone();
        match device.state {
            DeviceState::Draining => return Ok(Vec::new()),
            DeviceState::Removed => {
                return Err(Reason::new(ApiErrorKind::Conflict, "it has already been drained"));
            }
            DeviceState::Active | DeviceState::Failed => {}
        }
        let others = self.devices.active(self.local_node()).filter(|other| other.id != id).count();
        if others == 0 && self.catalog.stored_group_count(self.local_node()) > 0 {
            let volumes = self.catalog.stored_volumes(self.local_node());
            let cause =
                format!("there is no other device to move its data to (log-structured volumes: {volumes})");
            let node = self.membership.node_name(device.node);
            let hint = format!("add another device first: ashlar device add PATH --node {node}");
            return Err(if device.state == DeviceState::Failed {
                let cause = format!("{cause}, and {}", self.catalog.describe_data_at_risk(self.local_node()));
                Reason::new(ApiErrorKind::InUse, cause)
                    .hint(format!("{hint}; only if the disk is beyond repair, --force abandons its data"))
            } else {
                Reason::new(ApiErrorKind::InUse, cause).hint(hint)
            });
        }
        let is_last = |class: &DeviceClass| {
            class.includes(device.class)
                && !self.devices.active(device.node).any(|it| it.id != id && class.includes(it.class))
        };
        if let Some(class) = self.catalog.store_classes(device.node).find(is_last) {
            let node = self.membership.node_name(device.node);
            let own = device.class;
            let waits = |group: &Group| {
                group.misplaced_stores().any(|it| it.node == device.node && group.class_of(it) == class)
            };
            if self.catalog.misplaced_groups().any(|(_, group)| waits(group)) {
                let cause = format!("it still has data of groups that are waiting to leave node {node}");
                return Err(Reason::new(ApiErrorKind::InUse, cause).hint(
                    "wait with `ashlar status --watch`, which also tells if a group has no place to go",
                ));
            }
            let cause =
                format!("node {node} stores groups of class {class}, and has no other device of that class");
            return Err(Reason::new(ApiErrorKind::InUse, cause).hint(format!(
                "first add one with `ashlar device add PATH --class {own} --node {node}`; or have the groups move to other nodes \
                 with `ashlar device set {path} --class retired --node {node}`, and wait until they have"
            )));
        }
        let kind = OperationKind::DrainDevice { device: id, path };
        let operation = self.start_operation(kind, time_ms);
        self.devices.start_drain(id);
        self.rerank(self.local_node());
        Ok(vec![Event::DeviceDraining { device: id, operation }])
    }

    /// Deletes the record of a drained or failed device. Neither counts towards the rank of its node.
    pub(super) fn remove_device(&mut self, id: Uuid, force: bool) -> Outcome {
        let state = self.devices.find(id)?.state;
        match state {
            DeviceState::Removed => {
                self.devices.remove(id);
                Ok(vec![Event::DeviceRemoved { device: id }])
            }
            DeviceState::Failed if force || self.catalog.stored_group_count(self.local_node()) == 0 => {
                let node = self.devices.remove(id).node;
                self.note_lost_data(node);
                for (_, group) in self.catalog.stored_groups_of(node) {
                    self.lanes.lose_replicas(group, group.layout.stores_on(node));
                }
                let mut events =
                    vec![Event::DeviceClosed { device: id }, Event::DeviceRemoved { device: id }];
                if !self.devices.of_node(node).any(Device::is_open) {
                    self.pass_stores_to_heirs(node, &mut events);
                }
                Ok(events)
            }
            DeviceState::Failed => {
                let cause =
                    format!("it failed, and {}", self.catalog.describe_data_at_risk(self.local_node()));
                Err(Reason::new(ApiErrorKind::InUse, cause).hint(
                    "without --force, `ashlar device remove` first moves the readable data to other devices; only \
                     if the disk is beyond repair, --force abandons its data",
                ))
            }
            DeviceState::Active | DeviceState::Draining => Err(Reason::new(
                ApiErrorKind::InUse,
                format!("it is {}, and its data must be migrated first", state.as_str()),
            )
            .hint("`ashlar device remove` drains it, and `ashlar operation list` shows the progress")),
        }
    }

    /// Runs a `rule` that may change the devices of the local node.
    pub(super) fn change_devices(&mut self, rule: impl FnOnce(&mut Devices) -> Outcome) -> Outcome {
        let mut events = rule(&mut self.devices)?;
        events.extend(self.follow_active_devices(self.local_node()));
        Ok(events)
    }

    /// Tells the catalog, which ranks the nodes for placement, that the devices of `node` may have changed.
    pub(super) fn rerank(&mut self, node: NodeId) {
        self.catalog.set_device_bytes(node, self.devices.capacity_bytes(node));
    }

    /// Records the path and the identity of a disk, and displaces the others that claim the path.
    pub(super) fn locate_disk(&mut self, disk: Uuid, path: &str, identity: Option<&DiskIdentity>) -> Outcome {
        check_backing(&Backing::Image { path: path.to_owned() })?;
        let former = self.update_location(disk, |own| {
            if own.path == path && identity == Some(&*own.identity) && !*own.displaced {
                return None;
            }
            (*own.identity, *own.displaced) = (identity.cloned().unwrap_or_default(), false);
            Some(std::mem::replace(own.path, path.to_owned()))
        })?;
        let Some(former) = former else { return Ok(Vec::new()) };
        let is_device = self.devices.all().contains_key(&disk);
        self.devices.displace(self.local_node(), path, disk);
        self.catalog.displace_images(self.local_node(), path, (!is_device).then_some(VolumeId(disk)));
        self.devices.record_former_path(disk, former);
        Ok(vec![Event::DiskLocated { disk }])
    }

    /// Records that another disk was found at the path of `disk`.
    pub(super) fn displace_disk(&mut self, disk: Uuid) -> Outcome {
        let was_displaced = self.update_location(disk, |own| std::mem::replace(own.displaced, true))?;
        Ok(if was_displaced { Vec::new() } else { vec![Event::DiskLocated { disk }] })
    }

    /// Changes the location of a device or pass-through volume, and returns the result of `change`.
    fn update_location<T>(
        &mut self,
        disk: Uuid,
        change: impl FnOnce(Location<'_>) -> T,
    ) -> Result<T, Reason> {
        match self.devices.location_mut(disk) {
            Some(location) => Ok(change(location)),
            None => self.catalog.update_image_location(disk, change),
        }
    }

    /// Creates a volume, and its group on the local node unless that exists.
    pub(super) fn create_volume(&mut self, new: &NewVolume, time_ms: u64) -> Outcome {
        self.catalog.check_new(&self.tombstones, new.id, &new.name)?;
        self.membership.check_storage_role(self.local_node())?;
        self.catalog.check_volume(
            &self.membership,
            &self.master_keys,
            &self.devices,
            self.local_node(),
            new,
        )?;
        let labels = self.catalog.labels_with(new)?;
        let name = new.name.group();
        let node = self.local_node();
        let mut events = Vec::new();
        match self.catalog.groups().contains_key(&name) {
            true => events.extend(self.catalog.set_labels(&name, labels)),
            // Only a command that is applied at once gets here. An intent creates the group when it is queued.
            false if new.backing.is_log() => {
                events.push(self.create_group(new, self.placer().plan_on_devices(new, node)?))
            }
            false => {
                let group = self.catalog.new_group(&self.tombstones, node, new, Policy::default());
                self.catalog.insert_group(name, group);
            }
        }
        events.insert(0, self.catalog.add_volume(new, time_ms));
        Ok(events)
    }

    /// Renames a volume. The only volume of a group may take the group with it.
    pub(super) fn rename_volume(&mut self, name: &VolumeName, to: &VolumeName) -> Outcome {
        let id = self.catalog.find_volume(name)?.id;
        if name == to {
            return Ok(Vec::new());
        }
        self.catalog.check_rename(&self.intents, name, to)?;
        self.check_not_temporary(&to.group(), crate::name_in_group(to))?;
        let group = name.group();
        let group_to = to.group();
        let events = match group == group_to {
            true => vec![Event::VolumeRenamed { volume: id, from: name.clone() }],
            false => self.rename_group(&group, &group_to)?,
        };
        self.catalog.rename_volume(id, to);
        Ok(events)
    }

    /// Exports a volume of a snapshot, through a hidden clone that lasts as long as the attachment.
    pub(super) fn attach_snapshot(
        &mut self,
        target: &Name,
        new: &NewClone,
        nsid: Option<u32>,
        time_ms: u64,
    ) -> Outcome {
        let (snapshot, source) = self.catalog.find_in_snapshot(&new.from)?;
        let origin = Some(Origin { snapshot: snapshot.id, volume: source.id });
        if self.attached_snapshots(&source.group()).any(|(to, it)| to == target && it.origin == origin) {
            return Err(Reason::new(ApiErrorKind::Exists, "it is already attached"));
        }
        let mut catalog = self.catalog.clone();
        let mut events = catalog.add_clone(&self.tombstones, new, true, time_ms)?;
        events.extend(self.exports.attach_volume(&catalog, target, &catalog.volumes()[&new.id], nsid)?);
        self.catalog = catalog;
        Ok(events)
    }

    /// Ends the attachment of a volume of a snapshot. Its owner then deletes it as an unused base.
    pub(super) fn detach_snapshot(&mut self, target: &Name, from: &SnapshotVolumeName) -> Outcome {
        let namespaces = self.exports.find_target(target)?.namespaces.values();
        // By name, because a recovery may have found the snapshot to be lost.
        let exact = from.to_string();
        let prefix = format!("{from}/");
        let mut found = namespaces.map(|id| &self.catalog.volumes()[id]).filter(|it| {
            let name = self.catalog.exported_name(it);
            it.is_attachment && (name == exact || name.starts_with(&prefix))
        });
        let hint = format!("ashlar target show {target}");
        match (found.next(), found.next()) {
            (Some(_), Some(_)) if from.volume.is_none() => {
                Err(Reason::new(ApiErrorKind::Invalid, "several of its volumes are attached; specify one")
                    .hint(hint))
            }
            (Some(attachment), _) => self.exports.detach_volume(&self.catalog, target, attachment),
            (None, _) => Err(Reason::new(ApiErrorKind::NotFound, "it is not attached").hint(hint)),
        }
    }

    /// Returns the attachments of the snapshots of `group` that are still attached, each with its target.
    pub fn attached_snapshots<'a>(&'a self, group: &'a Name) -> impl Iterator<Item = (&'a Name, &'a Volume)> {
        let attachments = self.catalog.volumes_of(group).filter(|it| it.is_attachment);
        attachments.filter_map(|it| Some((self.exports.attachments(it.id).first()?.0, it)))
    }

    /// Refuses an action that would expose or endanger the contents of a block store.
    pub(super) fn protect_block_store(&self, action: &Action) -> Result<(), Reason> {
        let Some(DedupRole::Store(domain)) =
            self.catalog.group_of(&self.devices, action).and_then(|group| group.dedup.as_ref())
        else {
            return Ok(());
        };
        let mut participants = self.catalog.dedup_participants(domain);
        let is_refused = match action {
            Action::AttachVolume { .. }
            | Action::CreateSnapshot { .. }
            | Action::CreateVolume(_)
            | Action::RenameVolume { .. }
            | Action::ResizeVolume { .. }
            | Action::Schedule { .. } => true,
            Action::DeleteGroup { .. } | Action::DeleteVolume { .. } => participants.next().is_some(),
            Action::SetGroupPolicy { group, replicas, erasure_code, failure_domain, .. } => {
                let store = &self.catalog.groups()[group];
                let (policy, domain) = self.placer().requested_layout(
                    store,
                    *replicas,
                    *erasure_code,
                    failure_domain.as_ref(),
                )?;
                let after = redundancy(&policy);
                let is_gathered = domain.is_device() && domain != store.failure_domain;
                participants.any(|(_, participant)| {
                    after < redundancy(&store.policy).min(redundancy(&participant.policy))
                        || (is_gathered
                            && (participant.failure_domain != domain || participant.owner != store.owner))
                })
            }
            _ => false,
        };
        if !is_refused {
            return Ok(());
        }
        let cause = format!("the group stores the shared blocks of dedup domain {domain}");
        Err(Reason::new(ApiErrorKind::InUse, cause)
            .hint("it is as redundant as the groups of the domain, and is deleted with the last of them"))
    }

    /// Records a snapshot that the engine has taken, and advances the schedule that it belongs to.
    pub(super) fn create_snapshot(&mut self, name: &SnapshotName, id: Option<u64>, time_ms: u64) -> Outcome {
        let id = self.catalog.check_new_snapshot(&self.tombstones, name, id)?;
        // This is the last step that can fail, and the first that changes anything.
        let is_scheduled = self.advance_schedule(name, time_ms)?;
        Ok(vec![self.catalog.add_snapshot(name, id, is_scheduled, !self.projects.is_unused(), time_ms)])
    }

    /// Deletes a snapshot, unless it is protected, or a backup, a mirror or a target holds it.
    pub(super) fn delete_snapshot(&mut self, name: &SnapshotName) -> Outcome {
        let (_, snapshot) = self.catalog.find_snapshot(name)?;
        check_deletable(&name.group, snapshot)?;
        self.check_not_held(&name.group, snapshot)?;
        Ok(vec![self.catalog.remove_snapshot(&name.group, snapshot.id)])
    }

    /// Restores a snapshot, or `only` one of its volumes. Without `force`, none of these may be attached. None may
    /// be a share, whose server keeps the file system mounted without any user's doing.
    pub(super) fn restore_snapshot(
        &mut self,
        name: &SnapshotName,
        only: Option<&Name>,
        force: bool,
    ) -> Outcome {
        let (snapshot, only) = self.catalog.find_restored(name, only)?;
        let volumes = only.map_or_else(|| snapshot.volumes.keys().copied().collect(), |volume| vec![volume]);
        volumes.iter().try_for_each(|id| self.exports.check_not_shared(&self.catalog.volumes()[id]))?;
        let attached = volumes.iter().find_map(|volume| {
            let (target, _) = *self.exports.attachments(*volume).first()?;
            Some((&self.catalog.volumes()[volume].name, target))
        });
        if let Some((volume, target)) = attached
            && !force
        {
            return Err(Reason::new(
                ErrorCode::VolumeAttached,
                format!("volume {volume} is attached to target {target}, and its contents would change while hosts use it"),
            )
            .hint(format!(
                "ashlar target detach {target} {volume}; or unmount it on every host and retry with --force"
            )));
        }
        Ok(vec![self.catalog.roll_back(&name.group, snapshot.id, volumes)])
    }
}

/// The deletion of volumes and groups.
impl State {
    /// Deletes a volume, unless a clone, a target or a share needs it. It leaves the snapshots that contain it, even
    /// those that a backup or a mirror holds. The last volume deletes its group.
    pub(super) fn delete_volume(&mut self, name: &VolumeName) -> Outcome {
        let volume = self.catalog.volume(name).map_or_else(|| self.catalog.find_volume(name), Ok)?;
        let id = volume.id;
        let group = name.group();
        self.catalog.check_unused_base(volume)?;
        self.catalog.groups()[&group].snapshots_of(id).try_for_each(|it| check_deletable(&group, it))?;
        self.exports.check_not_shared(volume)?;
        self.check_detached(volume, "it")?;
        let is_version = |it: &Volume| it.origin.is_some_and(|origin| origin.volume == id);
        if let Some((_, attachment)) = self.attached_snapshots(&group).find(|(_, it)| is_version(it)) {
            self.check_detached(attachment, "it")?;
        }
        if self.catalog.visible_volumes_of(&group).all(|other| other.id == id) {
            self.mirrors.check_not_primary(&group)?;
        }
        Ok(self.remove_volumes(&group, &[id]))
    }

    /// Deletes all volumes of a group. With `force`, they and its snapshots are detached first.
    pub(super) fn destroy_group(&mut self, name: &Name, force: bool) -> Outcome {
        self.catalog.find_group(name)?.snapshots.values().try_for_each(|it| check_deletable(name, it))?;
        let ids: Vec<_> = self.catalog.visible_volumes_of(name).map(|volume| volume.id).collect();
        if ids.is_empty() {
            self.catalog.check_created(name)?;
            return Err(Reason::new(
                ApiErrorKind::InUse,
                "it only holds data that clones in other groups share",
            )
            .hint(format!(
                "it goes when they are deleted or flattened; `ashlar group show {name}` lists them"
            )));
        }
        self.mirrors.check_not_primary(name)?;
        let mut events = Vec::new();
        for volume in self.catalog.volumes_of(name) {
            if !force {
                self.exports.check_not_shared(volume)?;
                self.check_detached(volume, &format!("volume {}", volume.name)).map_err(|reason| {
                    reason.hint("detach it, or unmount it on every host and retry with --force")
                })?;
            }
            let targets: Vec<_> =
                self.exports.attachments(volume.id).into_iter().map(|(it, _)| it.clone()).collect();
            for target in targets {
                events.extend(
                    self.exports.detach_volume(&self.catalog, &target, volume).expect("it is attached"),
                );
            }
        }
        events.extend(self.remove_volumes(name, &ids));
        Ok(events)
    }

    /// Checks that no target exports `volume`. The error calls the volume `subject`, but an attached snapshot by its name.
    fn check_detached(&self, volume: &Volume, subject: &str) -> Result<(), Reason> {
        let Some((target, _)) = self.exports.attachments(volume.id).first().copied() else { return Ok(()) };
        let name = self.catalog.exported_name(volume);
        let subject = if volume.is_attachment { name.as_str() } else { subject };
        Err(Reason::new(ErrorCode::VolumeAttached, format!("{subject} is attached to target {target}"))
            .hint(format!("ashlar target detach {target} {name}")))
    }

    /// Deletes the volumes `ids` of `group`, which nothing needs.
    fn remove_volumes(&mut self, group: &Name, ids: &[VolumeId]) -> Vec<Event> {
        let group_id = self.catalog.groups()[group].id;
        let mut events = self.catalog.remove_from_snapshots(group, ids);
        for id in ids {
            events.push(Event::VolumeDeleted { volume: Box::new(self.catalog.remove_volume(*id)), group_id });
        }
        if self.catalog.visible_volumes_of(group).next().is_some() {
            return events;
        }
        self.backups.forget_group(group_id);
        if self.catalog.volumes_of(group).next().is_none() {
            events.extend(self.delete_group(group));
            events.extend(self.fail_waiting_intents(group, "its group was deleted"));
            return events;
        }
        // Only bases remain, so the name is freed. If an operator has taken the hidden one, the group keeps its own.
        self.catalog.set_schedule(group, None);
        self.catalog.update_group(group, |it| it.labels = crate::Labels::default());
        // Its data still counts for the quota of its project.
        let prefix =
            self.tenancy().project_of(group.as_str()).map(|(it, _)| format!("{it}.")).unwrap_or_default();
        let hidden =
            Name::parse(&format!("{prefix}deleted-{:016x}", group_id.0)).expect("it is a valid name");
        events.extend(self.rename_group(group, &hidden).unwrap_or_default());
        events
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::*;
    use crate::*;

    fn identity(names: &[&str], attachment: &str) -> DiskIdentity {
        DiskIdentity {
            names: names.iter().map(|&name| name.into()).collect(),
            attachment: Some(attachment.into()),
        }
    }

    fn locate(disk: &str, path: &str) -> Action {
        Action::LocateDisk { disk: id_of(disk), path: path.into(), identity: Some(identity(&[disk], "1")) }
    }

    #[test]
    fn the_most_specific_common_name_decides() {
        let recorded = identity(&["wwid a", "serial s"], "1");
        assert_eq!(recorded.matches(&identity(&["wwid a", "serial t"], "2")), Some(true));
        assert_eq!(recorded.matches(&identity(&["wwid b", "serial s"], "1")), Some(false));
        assert_eq!(recorded.matches(&identity(&["serial s"], "2")), Some(true));
        assert_eq!(recorded.matches(&identity(&[], "2")), Some(false));
        let nameless = identity(&[], "1");
        assert_eq!(nameless.matches(&identity(&[], "1")), Some(true));
        assert_eq!(nameless.matches(&identity(&[], "2")), None);
    }

    #[test]
    fn disks_can_swap_paths() {
        let mut state = State::default();
        let image = NewVolume { backing: Backing::Image { path: "/c".into() }, ..new_volume("img") };
        let [a, b] = ["/a", "/b"].map(|path| Action::AddDevice(new_device(path)));
        run(&mut state, [a, b, Action::CreateVolume(image)]);
        for (disk, path) in [("/a", "/b"), ("/b", "/c"), ("img", "/a")] {
            assert_eq!(run(&mut state, [locate(disk, path)]), [Event::DiskLocated { disk: id_of(disk) }]);
            assert_eq!(run(&mut state, [locate(disk, path)]), []);
            assert_eq!(state.check(), Ok(()));
            assert_eq!(State::decode(&state.encode()).unwrap(), state);
            assert_eq!(state.device_at("/b").unwrap().id, id_of("/a"));
        }
        assert_eq!(state.disks().count(), 3);
        assert_eq!(state.device_at("/c").unwrap().former_paths, ["/b"]);
    }

    #[test]
    fn a_new_device_can_take_the_path_of_a_displaced_one() {
        let mut state = State::default();
        let new = Action::AddDevice(NewDevice { id: id_of("new"), ..new_device("/a") });
        run(&mut state, [Action::AddDevice(new_device("/a"))]);
        assert_eq!(state.apply(&command(new.clone())).unwrap_err().kind, ApiErrorKind::Exists);
        run(&mut state, [Action::Report(NodeReport::DisplaceDisk { disk: id_of("/a") }), new]);
        assert_eq!((state.devices().all().len(), state.device_at("/a").unwrap().id), (2, id_of("new")));
    }

    #[test]
    fn former_paths_are_bounded_and_include_the_first() {
        let mut state = State::default();
        run(&mut state, [Action::AddDevice(new_device("/a"))]);
        run(&mut state, (0..20).map(|number| locate("/a", &format!("/{number}"))));
        let former = &state.device_at("/19").unwrap().former_paths;
        assert_eq!((former.len(), &*former[0], &*former[7]), (8, "/a", "/18"));
    }
}
