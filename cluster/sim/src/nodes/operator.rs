//! The operator's connection to a control plane, and the model that the control state is checked against.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Rng;
use ashlar_sim::SimEnv;
use ashlar_sim::conformance::sleep;
use ashlar_state::{
    Action, ApiError, ApiErrorKind, ErrorCode, GroupId, Name, NewClone, NewVolume, SnapshotName,
    SnapshotVolumeName, State, VolumeId, VolumeName,
};
use uuid::Uuid;

use super::machine::Machine;
use crate::counter::Counter;

/// Something that the operator creates in the control state.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Object {
    Device(Uuid),
    /// Its value is the size in bytes.
    Volume(VolumeName),
    Snapshot(SnapshotName),
    Target(Name),
    /// A volume's attachment to a target. Its value is the namespace ID.
    Namespace(Name, VolumeName),
    Host(Name),
    /// A host's permission to use a target.
    Access(Name, Name),
}

/// The objects that exist, each with its value, or 0 if it has none.
type Catalog = BTreeMap<Object, u64>;

fn catalog_of(state: &State) -> Catalog {
    let mut catalog = Catalog::new();
    catalog.extend(state.devices().all().keys().map(|id| (Object::Device(*id), 0)));
    let volumes = state.catalog().volumes().values().filter(|volume| !volume.is_base());
    catalog.extend(volumes.map(|it| (Object::Volume(it.name.clone()), it.size_bytes)));
    catalog.extend(state.exports().hosts().keys().map(|name| (Object::Host(name.clone()), 0)));
    for (name, group) in state.catalog().groups().iter() {
        for snapshot in group.snapshots.values() {
            catalog.insert(
                Object::Snapshot(SnapshotName { group: name.clone(), snapshot: snapshot.name.clone() }),
                0,
            );
        }
    }
    for (name, target) in state.exports().targets().iter() {
        catalog.insert(Object::Target(name.clone()), 0);
        for (nsid, volume) in &target.namespaces {
            catalog.insert(
                Object::Namespace(name.clone(), state.catalog().volumes()[volume].name.clone()),
                (*nsid).into(),
            );
        }
        catalog
            .extend(target.access.hosts.iter().map(|host| (Object::Access(name.clone(), host.clone()), 0)));
    }
    catalog
}

/// Returns true if `error` reports a disk that is missing, slow or failing. None of these explains corruption, a lack
/// of space or an unknown object.
fn is_disk_error(error: &ApiError) -> bool {
    matches!(error.code, ErrorCode::NotEnoughDevices | ErrorCode::DiskIoError)
}

/// Where an operator's commands go, and where the groups that it creates are stored.
pub enum Site {
    /// One node, with groups on its own devices.
    Node(Rc<Machine>),
    /// Any node, with groups that span nodes. Commands must be submitted one at a time, because
    /// a node's state is known to be current only up to the command that it has answered.
    Cluster(Vec<Rc<Machine>>),
}

/// Submits commands, on behalf of any number of tasks that change different objects.
pub struct Operator {
    pub env: SimEnv,
    site: Site,
    /// Counts the commands that are submitted.
    pub commands: Counter,
    /// The objects that this operator has ever submitted a command for.
    changed: RefCell<BTreeSet<Object>>,
    /// The effects of all completed commands.
    expected: RefCell<Catalog>,
    /// The effects of the commands in flight; `None` for a deletion.
    pending: RefCell<BTreeMap<Object, Option<u64>>>,
    /// The volumes whose creation was refused. Each attempt has its own UUID, so a retry cannot explain one of them.
    refused_volumes: RefCell<BTreeMap<VolumeId, VolumeName>>,
    /// The groups for which a command was refused.
    refused_groups: RefCell<BTreeSet<Name>>,
}

impl Operator {
    pub fn new(env: SimEnv, site: Site) -> Rc<Self> {
        let (changed, expected, pending, refused_volumes, refused_groups) = Default::default();
        Rc::new(Self {
            env,
            site,
            commands: Counter::default(),
            changed,
            expected,
            pending,
            refused_volumes,
            refused_groups,
        })
    }

    /// Returns the machines of the site.
    pub fn machines(&self) -> &[Rc<Machine>] {
        match &self.site {
            Site::Node(machine) => std::slice::from_ref(machine),
            Site::Cluster(machines) => machines,
        }
    }

    /// Returns any machine of the site.
    pub fn machine(&self) -> &Rc<Machine> {
        match &self.site {
            Site::Node(machine) => machine,
            Site::Cluster(machines) => &machines[self.env.random_below(machines.len() as u64) as usize],
        }
    }

    /// Returns true if the operator sends commands to any node, and spreads groups over nodes.
    pub fn uses_any_node(&self) -> bool {
        matches!(self.site, Site::Cluster(_))
    }

    fn fault_generation(&self) -> Option<u64> {
        self.machines().iter().map(|machine| machine.fault_generation()).sum()
    }

    /// Returns a version 4 UUID. The IDs of a striped volume's parts are unique only for that version.
    pub fn new_id(&self) -> Uuid {
        let bits = u128::from(self.env.random_u64()) << 64 | u128::from(self.env.random_u64());
        uuid::Builder::from_random_bytes(bits.to_le_bytes()).into_uuid()
    }

    /// Returns the objects that commands in flight are changing.
    pub fn pending(&self) -> Vec<Object> {
        self.pending.borrow().keys().cloned().collect()
    }

    pub async fn create(&self, object: Object, action: Action) {
        self.change(object, Some(0), action).await;
    }

    pub async fn delete(&self, object: Object, action: Action) {
        self.change(object, None, action).await;
    }

    /// Submits `action`, which gives `object` the `value`, until it has taken effect.
    pub async fn change(&self, object: Object, value: Option<u64>, action: Action) {
        let is_done = |state: &State| catalog_of(state).get(&object).copied() == value;
        self.submit(vec![(object.clone(), value)], action, None, is_done).await;
    }

    /// Creates the volume `new` as a clone of `from`, which has `size_bytes`, in any group.
    pub async fn clone_volume(&self, from: SnapshotVolumeName, new: NewVolume, size_bytes: u64) {
        let name = new.name.clone();
        let effects = vec![(Object::Volume(name.clone()), Some(size_bytes))];
        self.submit(effects, Action::CreateVolume(new), Some(from), |state| {
            state.catalog().volume(&name).is_some()
        })
        .await;
    }

    /// Submits `action`, which is idempotent, until it is acknowledged.
    pub async fn repeat(&self, effects: Vec<(Object, Option<u64>)>, action: Action) {
        self.submit(effects, action, None, |_| false).await;
    }

    /// Submits `action` until it is acknowledged or `is_done`. With a `source`, the volume that it creates is a clone.
    ///
    /// The node may refuse only while it is starting, stopping or without a quorum, or because of a faulty disk.
    async fn submit(
        &self,
        effects: Vec<(Object, Option<u64>)>,
        mut action: Action,
        source: Option<SnapshotVolumeName>,
        is_done: impl Fn(&State) -> bool,
    ) {
        self.changed.borrow_mut().extend(effects.iter().map(|(object, _)| object.clone()));
        self.pending.borrow_mut().extend(effects.iter().cloned());
        let mut pause = Duration::from_millis(10);
        let mut were_all_refused = true;
        let machine = loop {
            let (machine, submitted, uses_any_node) = (self.machine(), action.clone(), self.uses_any_node());
            self.commands.increment();
            machine.log(action.describe());
            let (generation, source) = (self.fault_generation(), source.clone());
            let reply = machine.call(async move |control| {
                let node = (!uses_any_node).then(|| control.state().local_node());
                match (submitted, source) {
                    (Action::CreateVolume(new), Some(from)) => {
                        // As for any request to the API.
                        control.read_barrier().await.map_err(|reason| reason.into_error("clone"))?;
                        control.clone_volume(from, new, node).await
                    }
                    (action, _) => control.submit_on(action, node).await,
                }
            });
            let mut error = match reply.await {
                Some(Ok(_)) => break machine,
                Some(Err(error)) => Some(error),
                None => None,
            };
            error.iter().for_each(|error| machine.log(format_args!("failed: {}", error.cause)));
            match &error {
                Some(error) if error.is_refusal() => self.record_refusal(&action, &effects),
                _ => were_all_refused = false,
            }
            let had_disk_fault = generation.is_none() || generation != self.fault_generation();
            // An earlier attempt may have gone through another node.
            if uses_any_node
                && machine.call(async |control| control.read_barrier().await.is_ok()).await != Some(true)
            {
                error = None;
            } else if were_all_refused && let Some(object) = self.first_changed(machine, &effects) {
                self.env.fail("refusal", format!("{object:?} has changed despite {error:?}"));
            } else if machine.state().is_some_and(|state| is_done(&state)) {
                self.env.marks().hit("operator: unacknowledged command took effect");
                break machine;
            }
            match error {
                None => {}
                Some(error) if error.kind == ApiErrorKind::Unavailable => {
                    self.env.marks().hit("operator: node unavailable");
                }
                // An earlier attempt, whose outcome was unknown, is still in progress.
                Some(error) if error.code == ErrorCode::CreationPending => {}
                // A device keeps its UUID in a retry.
                Some(error) if error.code == ErrorCode::DeletionPending => {}
                Some(error)
                    if error.code == ErrorCode::MasterKeyRequired
                        && self.machines().iter().any(|it| it.keys.has_changed()) =>
                {
                    self.env.marks().hit("operator: command failed without a master key");
                }
                Some(error) if had_disk_fault && is_disk_error(&error) => {
                    self.env.marks().hit("operator: command failed on a faulty disk")
                }
                Some(error) => {
                    // A lost command is the more useful diagnosis.
                    self.verify_on(machine);
                    self.env.fail("command", format!("{}: {error}", error.code));
                }
            }
            sleep(&self.env, pause).await;
            pause = (pause * 2).min(Duration::from_secs(1));
            // The API draws a UUID for each request. A group's id, which must never be reused, derives from it.
            if let Action::CreateVolume(NewVolume { id, .. }) | Action::CloneVolume(NewClone { id, .. }) =
                &mut action
            {
                *id = VolumeId(self.new_id());
            }
        };
        self.env.marks().hit(&format!("operator: {}", action.label()));
        for (object, value) in effects {
            self.pending.borrow_mut().remove(&object);
            match value {
                Some(value) => self.expected.borrow_mut().insert(object, value),
                None => self.expected.borrow_mut().remove(&object),
            };
        }
        self.verify_on(machine);
    }

    fn record_refusal(&self, action: &Action, effects: &[(Object, Option<u64>)]) {
        self.env.marks().hit("operator: command refused");
        if let Action::CreateVolume(NewVolume { id, name, .. })
        | Action::CloneVolume(NewClone { id, name, .. }) = action
        {
            self.refused_volumes.borrow_mut().insert(*id, name.clone());
        }
        self.refused_groups.borrow_mut().extend(effects.iter().filter_map(|(object, _)| match object {
            Object::Volume(name) => Some(name.group()),
            Object::Snapshot(name) => Some(name.group.clone()),
            _ => None,
        }));
    }

    /// Returns an object that has its new value from `effects` on `machine`. No other task changes these objects.
    fn first_changed(&self, machine: &Machine, effects: &[(Object, Option<u64>)]) -> Option<Object> {
        let found = catalog_of(&*machine.state()?);
        let expected = self.expected.borrow();
        let changed = effects.iter().find(|(object, value)| {
            found.get(object) == value.as_ref() && expected.get(object) != value.as_ref()
        });
        changed.map(|(object, _)| object.clone())
    }

    /// Checks that refused commands have left nothing in the engines. Call it once the faults and the commands have ended,
    /// and before a restart, which would delete such remains.
    pub async fn verify_refusals(&self) {
        // A node that was unreachable undoes its work after its return.
        const POLLS_MAX: usize = 100;
        let mut polls = 0;
        while let Some(remains) = self.remains_of_refusals().await {
            polls += 1;
            if polls == POLLS_MAX {
                self.env.fail("refusal", remains);
            }
            sleep(&self.env, Duration::from_millis(200)).await;
        }
    }

    /// Describes a volume or snapshot that only an engine has, in a group for which a command was refused.
    async fn remains_of_refusals(&self) -> Option<String> {
        if self.refused_groups.borrow().is_empty() {
            return None;
        }
        for machine in self.machines().iter().filter(|machine| machine.is_member()) {
            let (Some(objects), Some(state)) = (machine.objects().await, machine.state()) else { continue };
            for (key, lane) in objects.open_lanes {
                let Some((name, group)) = state.catalog().group_of_lane(GroupId(key.0)) else {
                    return Some(format!("{} has the lane {key:?} of no group", machine.name));
                };
                let volume = lane
                    .volumes
                    .iter()
                    .find(|it| !state.catalog().volumes().contains_key(&VolumeId(it.id.0)));
                let snapshot = lane
                    .snapshots
                    .iter()
                    .find(|it| !it.deleted && !group.snapshots.contains_key(&u64::from(it.number)));
                if self.refused_groups.borrow().contains(name) && (volume.is_some() || snapshot.is_some()) {
                    return Some(format!(
                        "unlisted in group {name} on {}: {volume:?}, {snapshot:?}",
                        machine.name
                    ));
                }
            }
        }
        None
    }

    /// Checks that the control state, if the node is up, holds the effects of all completed commands and
    /// nothing that was not asked for.
    pub fn verify(&self) {
        self.machines().iter().for_each(|machine| self.verify_on(machine));
    }

    fn verify_on(&self, machine: &Machine) {
        let Some(state) = machine.state() else { return };
        let (found, expected, pending) = (catalog_of(&state), self.expected.borrow(), self.pending.borrow());
        // In a cluster, the objects of the other nodes' operators are checked by those.
        let is_alone = state.membership().nodes().len() == 1 && matches!(self.site, Site::Node(_));
        for (id, name) in self.refused_volumes.borrow().iter() {
            if state.catalog().volume(name).is_some_and(|volume| volume.id == *id) {
                self.env.fail("refusal", format!("a refused request has created volume {name}"));
            }
        }
        let changed = self.changed.borrow();
        for object in found.keys().filter(|_| is_alone).chain(changed.iter()) {
            let (found, expected) = (found.get(object).copied(), expected.get(object).copied());
            if found != expected && pending.get(object) != Some(&found) {
                self.env.fail("catalog", format!("{object:?}: expected {expected:?}, found {found:?}"));
            }
        }
    }
}
