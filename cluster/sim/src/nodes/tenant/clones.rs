//! The changes of a tenant that clones its volumes into other groups, flattens them and restores any snapshot.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_sim::conformance::sleep;
use ashlar_state::{Action, Name, NewVolume, SnapshotName, SnapshotVolumeName, VolumeName};

use super::{Tenant, TenantVolume};
use crate::host::Volume;
use crate::nodes::operator::Object;

const GROUPS_MAX: usize = 3;
const VOLUMES_MAX: usize = 4;
const SNAPSHOTS_MAX: usize = 3;

impl Tenant {
    /// Makes the tenant use clones in any group.
    #[must_use]
    pub fn with_clones(self) -> Self {
        Self { has_clones: true, ..self }
    }

    /// Makes one random change.
    pub(super) async fn change_clones(&mut self) {
        let Some((snapshot, volume)) = self.choose(self.images()) else {
            self.create_snapshot(self.any_group()).await;
            return;
        };
        match self.random_below(16) {
            0..5 if self.volumes.len() < VOLUMES_MAX => {
                let is_new = self.groups().len() < GROUPS_MAX && self.random_below(4) > 0;
                let group = if is_new { self.new_group_name() } else { self.any_group() };
                self.clone_volume(&snapshot, &volume, &group).await;
            }
            0..6 => self.delete_volume().await,
            6..9 if self.snapshots.len() < SNAPSHOTS_MAX => {
                drop(self.create_snapshot(self.any_group()).await)
            }
            6..10 => self.delete_snapshot().await,
            10 => self.delete_group(&snapshot.group).await,
            11 | 12 => {
                if self.snapshots.len() < SNAPSHOTS_MAX && self.random_below(3) > 0 {
                    self.create_snapshot(snapshot.group.clone()).await;
                }
                self.restore(&snapshot).await;
            }
            13 | 14 => {
                let clones = self.volumes.iter().filter(|(_, volume)| volume.origin.is_some());
                if let Some((name, _)) = self.choose(clones) {
                    self.flatten(name).await;
                    if self.random_below(2) == 0 {
                        self.cancel_flattening(name).await;
                    }
                }
            }
            _ => self.grow_volume().await,
        }
    }

    /// Makes each kind of change once.
    pub(super) async fn tour_clones(&mut self) {
        self.start_hosts().await;
        let first = self.create_snapshot(self.name.clone()).await;
        let (volume, group) = (self.images().remove(0).1, self.new_group_name());
        let clone = self.clone_volume(&first, &volume, &group).await;
        self.start_hosts().await;
        let second = self.create_snapshot(group.clone()).await;
        // The snapshot keeps this flattening from ending.
        self.flatten(&clone).await;
        self.cancel_flattening(&clone).await;
        let nested = self.clone_volume(&second, &clone, &first.group).await;
        self.start_hosts().await;
        self.create_snapshot(group.clone()).await;
        self.restore(&second).await;
        self.start_hosts().await;
        self.delete_group(&group).await;
        self.start_hosts().await;
        self.flatten(&nested).await;
    }

    /// Clones the first volume into a new group. Returns that group and the clone's model.
    pub async fn clone_into_new_group(&mut self) -> (Name, Rc<Volume>) {
        let snapshot = self.create_snapshot(self.name.clone()).await;
        let group = self.new_group_name();
        let clone = self.clone_first_volume(&snapshot, &group).await;
        (group, clone)
    }

    /// Clones the first volume into the existing `group`, from a new snapshot. Returns the clone's model.
    pub async fn clone_into_group(&mut self, group: &Name) -> Rc<Volume> {
        let snapshot = self.create_snapshot(self.name.clone()).await;
        self.clone_first_volume(&snapshot, group).await
    }

    async fn clone_first_volume(&mut self, snapshot: &SnapshotName, group: &Name) -> Rc<Volume> {
        let volume = self.images().remove(0).1;
        let clone = self.clone_volume(snapshot, &volume, group).await;
        Rc::clone(&self.volumes[&clone].model)
    }

    /// Creates a clone in another group, takes a snapshot of it, and starts to flatten it. The snapshot then
    /// still needs the origin.
    pub async fn flatten_clone_with_snapshot(&mut self) {
        self.set_up().await;
        self.start_hosts().await;
        let snapshot = self.create_snapshot(self.name.clone()).await;
        let (volume, group) = (self.images().remove(0).1, self.new_group_name());
        let clone = self.clone_volume(&snapshot, &volume, &group).await;
        self.create_snapshot(group).await;
        self.flatten(&clone).await;
        self.await_hosts().await;
    }

    /// Deletes all snapshots and starts to flatten all volumes, so that no base remains in use.
    pub async fn release_origins(&mut self) {
        for name in self.volumes.keys() {
            self.flatten(name).await;
        }
        while !self.snapshots.is_empty() {
            self.delete_snapshot().await;
        }
    }

    fn groups(&self) -> BTreeSet<Name> {
        self.volumes.keys().map(VolumeName::group).collect()
    }

    pub(super) fn any_group(&self) -> Name {
        self.choose(self.groups()).expect("the last volume is never deleted")
    }

    fn new_group_name(&self) -> Name {
        Name::parse(&format!("{}-{}", self.name, self.last_number + 1)).expect("a valid name")
    }

    pub(super) async fn clone_into_other_group(
        &self,
        from: SnapshotVolumeName,
        name: &VolumeName,
        size_bytes: u64,
    ) {
        let is_new = !self.groups().contains(&name.group());
        let lanes_max = if self.is_tour { 1 } else { self.plan.lanes };
        let lanes = is_new.then(|| 1 + self.random_below(lanes_max.into()) as u8);
        let is_nested = from.snapshot.group != self.name;
        self.operator.clone_volume(from, NewVolume { lanes, ..self.new_volume(name) }, size_bytes).await;
        let marks = self.env().marks();
        marks.hit(if is_new { "clones: in a new group" } else { "clones: in an existing group" });
        ashlar_sim::sometimes!(marks, is_nested, "clones: of a clone");
        ashlar_sim::sometimes!(
            marks,
            lanes.is_some_and(|it| it != self.plan.lanes),
            "clones: with other lanes"
        );
    }

    /// Starts to flatten `volume`.
    pub async fn flatten(&self, volume: &VolumeName) {
        self.operator.repeat(Vec::new(), Action::FlattenVolume { volume: volume.clone() }).await;
    }

    /// Cancels the flattening of `volume` after a random time, unless it has ended by then.
    async fn cancel_flattening(&self, volume: &VolumeName) {
        sleep(self.env(), Duration::from_millis(1 << self.random_below(10))).await;
        let mut states = self.operator.machines().iter().filter_map(|machine| machine.state());
        let running =
            states.find_map(|state| Some(state.flattening_of(state.catalog().volume(volume)?.id)?.id));
        if let Some(operation) = running {
            self.operator.repeat(Vec::new(), Action::CancelOperation { operation }).await;
        }
    }

    /// Deletes all snapshots and volumes of `group`, unless it is the last one.
    async fn delete_group(&mut self, group: &Name) {
        if self.groups().len() == 1 {
            return;
        }
        let clones = self.volumes.iter().filter(|(name, _)| name.group() != *group);
        let is_parent = clones.filter_map(|(_, it)| it.origin.as_ref()).any(|it| it.group == *group);
        ashlar_sim::sometimes!(self.env().marks(), is_parent, "clones: parent group deleted");
        let snapshots: Vec<_> = self.snapshots.keys().filter(|it| it.group == *group).cloned().collect();
        for snapshot in snapshots {
            self.remove_snapshot(snapshot).await;
        }
        let volumes: Vec<_> = self.volumes.keys().filter(|it| it.group() == *group).cloned().collect();
        for volume in volumes {
            self.remove_volume(volume).await;
        }
    }

    /// Restores `snapshot` or one of its volumes, and checks them. They get new namespace IDs, which their former hosts
    /// do not use.
    async fn restore(&mut self, snapshot: &SnapshotName) {
        let mut members: Vec<_> =
            self.snapshots[snapshot].iter().map(|(name, it)| (name.clone(), it.size_bytes)).collect();
        let mut volume = None;
        if members.len() > 1 && self.random_below(2) == 0 {
            members = Vec::from_iter(self.choose(members));
            volume = Name::parse(ashlar_state::name_in_group(&members[0].0)).ok();
            self.env().marks().hit("clones: one volume restored");
        }
        let mut origins = Vec::new();
        for (name, _) in &members {
            origins.push(self.detach(name).await.origin);
        }
        let sizes =
            members.iter().map(|(name, size_bytes)| (Object::Volume(name.clone()), Some(*size_bytes)));
        let restore = Action::RestoreSnapshot { snapshot: snapshot.clone(), volume, force: false };
        self.operator.repeat(sizes.collect(), restore).await;
        let number =
            |name: &SnapshotName| name.snapshot.as_str()[1..].parse::<u32>().expect("it is numbered");
        let is_older =
            self.snapshots.keys().any(|it| it.group == snapshot.group && number(it) > number(snapshot));
        ashlar_sim::sometimes!(self.env().marks(), is_older, "clones: older snapshot restored");
        for ((name, size_bytes), origin) in members.into_iter().zip(origins) {
            self.last_number += 1;
            let model = self.attach_image(&name, snapshot, &name).await;
            self.volumes.insert(name, TenantVolume { model, size_bytes, origin });
        }
    }
}
