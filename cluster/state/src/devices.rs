//! The devices of all nodes, and their lifecycle.
//!
//! This domain does not know what a device stores. The machine decides whether one may be drained or removed.

use std::collections::BTreeSet;

use uuid::Uuid;

use crate::error::{ensure, truncate_failure};
use crate::map::{MultiMap, count};
use crate::membership::Membership;
use crate::model::event::Outcome;
use crate::model::storage::device::is_absolute;
use crate::model::storage::location::Location;
use crate::tombstones::Tombstones;
use crate::{
    ApiErrorKind, CLASSES_MAX, DEVICE_BYTES_MIN, DEVICES_MAX, Device, DeviceClass, DeviceFilter, DeviceState,
    ErasureCode, ErrorCode, Event, IMAGE_PATH_BYTES_MAX, Map, NewDevice, Node, NodeId, Reason,
    ReplacedDevice, is_same_disk,
};

/// Maximum number of former paths recorded per device.
const FORMER_PATHS_MAX: usize = 8;

/// The devices by UUID.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Devices {
    devices: Map<Uuid, Device>,
    /// Derived from `devices`.
    by_node: MultiMap<NodeId, Uuid>,
    /// The size of the active devices of each node, in bytes. Derived from `devices`.
    active_bytes: Map<NodeId, u128>,
    /// The number and the size of the active devices of each node and class, in bytes. Derived from `devices`.
    active_by_class: Map<(NodeId, DeviceClass), (usize, u128)>,
    /// The number of devices of each class, in any state. Derived from `devices`.
    classes: Map<DeviceClass, usize>,
}

impl Devices {
    /// Builds the domain from its stored records, which need not satisfy the invariants.
    pub(crate) fn new(devices: Map<Uuid, Device>) -> Self {
        let mut this = Self::default();
        devices.values().for_each(|device| this.index(device, true));
        Self { devices, ..this }
    }

    /// Returns all devices by UUID.
    pub fn all(&self) -> &Map<Uuid, Device> {
        &self.devices
    }

    /// Looks up a device by id. The error tells the operator how to find an existing one.
    pub fn find(&self, id: Uuid) -> Result<&Device, Reason> {
        self.devices.get(&id).ok_or_else(|| {
            Reason::new(ApiErrorKind::NotFound, format!("there is no device {id}"))
                .hint("run `ashlar device list` to see the existing devices")
        })
    }

    /// Returns the devices of `node`, ordered by UUID.
    pub fn of_node(&self, node: NodeId) -> impl Iterator<Item = &Device> {
        self.by_node.get(&node).map(|id| &self.devices[id])
    }

    /// Returns the devices of `node` that accept new data.
    pub(crate) fn active(&self, node: NodeId) -> impl Iterator<Item = &Device> {
        self.of_node(node).filter(|device| device.state == DeviceState::Active)
    }

    /// Returns the device of `node` at `path`. Returns a displaced or removed device only if there is no
    /// other.
    pub(crate) fn at(&self, node: NodeId, path: &str) -> Option<&Device> {
        let at = self.of_node(node).filter(|device| is_same_disk(&device.path, path));
        at.min_by_key(|device| (device.displaced, !device.is_open()))
    }

    /// Returns the size of the active devices of `node`, in bytes.
    pub(crate) fn capacity_bytes(&self, node: NodeId) -> u128 {
        self.active_bytes.get(&node).copied().unwrap_or(0)
    }

    /// Returns the size of the active devices of each node that has any, in bytes.
    pub(crate) fn capacities(&self) -> &Map<NodeId, u128> {
        &self.active_bytes
    }

    /// Returns the classes that devices have, ordered by name.
    pub fn classes(&self) -> impl ExactSizeIterator<Item = DeviceClass> {
        self.classes.keys().copied()
    }

    /// Returns the size of the active devices of `node` that belong to `class`, in bytes for each of their own classes.
    pub(crate) fn class_sizes(
        &self,
        node: NodeId,
        class: DeviceClass,
    ) -> impl Iterator<Item = (DeviceClass, u128)> {
        let included = self.active_by_class.of_node(node).filter(move |(own, _)| class.includes(*own));
        included.map(|(own, (_, bytes))| (own, *bytes))
    }

    /// Returns the size of the active devices of `node` that belong to `class`, in bytes.
    pub(crate) fn class_bytes(&self, node: NodeId, class: DeviceClass) -> u128 {
        self.class_sizes(node, class).map(|(_, bytes)| bytes).sum()
    }

    /// Returns the number of active devices of `node` that belong to `class`.
    pub fn active_count(&self, node: NodeId, class: DeviceClass) -> usize {
        self.active_by_class.of_node(node).filter(|(own, _)| class.includes(*own)).map(|(_, it)| it.0).sum()
    }

    /// Checks that `node` matches the selector of `filter`, and has an active device of its class.
    pub(crate) fn check_suits(&self, node: &Node, filter: DeviceFilter<'_>) -> Result<(), Reason> {
        let name = &node.name;
        let class = filter.class;
        if let Some(selector) = filter.nodes.filter(|selector| !selector.matches(&node.profile.labels)) {
            let cause = format!("node {name} does not match the node selector {selector}");
            return Err(Reason::new(ApiErrorKind::Conflict, cause)
                .hint("choose another node, or set its labels with `ashlar node set`"));
        }
        if self.active_count(node.node_id, class) == 0 {
            return Err(Reason::new(
                ErrorCode::NotEnoughDevices,
                format!("node {name} has no active device of class {class}"),
            )
            .hint("choose another node or class; `ashlar device list` shows the classes"));
        }
        Ok(())
    }

    /// Checks that a device can get `class`, in place of the class of the existing device `former`.
    ///
    /// # Errors
    /// The class is a composite one, or the devices have too many classes.
    pub fn check_class(&self, class: DeviceClass, former: Option<&Device>) -> Result<(), Reason> {
        if class.is_composite() {
            let cause = format!("{class} stands for several classes, so only a group can have it");
            return Err(
                Reason::new(ApiErrorKind::Invalid, cause).hint("choose nvme, ssd, hdd or a name of your own")
            );
        }
        if self.classes.contains_key(&class) {
            return Ok(());
        }
        let freed = usize::from(former.is_some_and(|device| self.classes[&device.class] == 1));
        if self.classes.len() - freed >= CLASSES_MAX {
            return Err(Reason::new(
                ApiErrorKind::Limit,
                format!("the devices may have at most {CLASSES_MAX} classes"),
            )
            .hint("run `ashlar device list` to see the existing classes"));
        }
        match self
            .classes()
            .chain([DeviceClass::HDD])
            .find(|it| *it != class && it.number() == class.number())
        {
            Some(other) => Err(Reason::new(
                ApiErrorKind::Conflict,
                format!("the name {class} has the same hash as {other}"),
            )
            .hint("choose another name")),
            None => Ok(()),
        }
    }

    /// Gives an existing device a class that [`Self::check_class`] has accepted.
    pub(crate) fn set_class(&mut self, id: Uuid, class: DeviceClass) {
        self.update(id, |device| device.class = class);
    }

    /// Returns the nodes that can take a new replica.
    pub(crate) fn storage_nodes<'a>(&'a self, membership: &'a Membership) -> impl Iterator<Item = &'a Node> {
        self.active_bytes.keys().filter_map(|node| membership.nodes().get(node)).filter(|node| !node.removed)
    }

    /// Checks that `node` has a device for each shard of `code`.
    pub(crate) fn check_enough_for(
        &self,
        membership: &Membership,
        code: ErasureCode,
        node: NodeId,
    ) -> Result<(), Reason> {
        let devices = self.of_node(node).filter(|device| device.state == DeviceState::Active).count();
        if devices >= code.shards().into() {
            return Ok(());
        }
        let needed = code.shards();
        let name = membership.node_name(node);
        let cause = format!(
            "the erasure code {code} needs {needed} nodes, or {needed} active devices on one node, but node {name} has \
             {devices}"
        );
        Err(Reason::new(ApiErrorKind::Conflict, cause)
            .hint(format!("add nodes, add devices with `ashlar device add PATH --node {name}`, or choose a code with fewer shards")))
    }

    /// Checks that `node` has an active device for each of `replicas` replicas.
    pub(crate) fn check_replica_count(&self, replicas: u8, node: NodeId) -> Result<(), Reason> {
        let devices = self.active(node).count();
        if devices >= replicas.into() {
            return Ok(());
        }
        let cause =
            format!("each replica needs its own active device: {replicas} requested, {devices} available");
        Err(Reason::new(ErrorCode::NotEnoughDevices, cause)
            .hint("add devices with `ashlar device add PATH --node NODE`, or request fewer replicas"))
    }

    /// Checks that `node` can get the device `new`, and returns its size in bytes.
    pub(crate) fn check_new(
        &self,
        membership: &Membership,
        tombstones: &Tombstones,
        node: NodeId,
        new: &NewDevice,
    ) -> Result<u64, Reason> {
        if self.devices.contains_key(&new.id) {
            let cause = format!("a device with the UUID {} already exists", new.id);
            return Err(Reason::new(ApiErrorKind::Exists, cause));
        }
        tombstones.check_not_deleted(new.id)?;
        membership.check_storage_role(node)?;
        if self.devices.len() >= DEVICES_MAX {
            let cause = format!("the limit of {DEVICES_MAX} devices has been reached");
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        let Some(size_bytes) = new.size_bytes else {
            return Err(Reason::new(ApiErrorKind::Invalid, "no size was given")
                .hint("specify the size of the file to create, e.g. --size 100GiB"));
        };
        check_device(&new.path, size_bytes)?;
        self.check_class(new.class.unwrap_or(DeviceClass::SSD), None)?;
        if let Some(old) = new.replaces
            && self.find(old)?.node != node
        {
            return Err(Reason::new(ApiErrorKind::Conflict, format!("device {old} belongs to another node")));
        }
        if self.at(node, &new.path).is_some_and(|it| it.claims_path() && new.replaces != Some(it.id)) {
            return Err(Reason::new(
                ApiErrorKind::Exists,
                format!("{} is already a device of this node", new.path),
            ));
        }
        Ok(size_bytes)
    }

    /// Adds a device that [`Self::check_new`] has accepted. It replaces the record of a removed one at its path.
    pub(crate) fn add(&mut self, node: NodeId, new: &NewDevice, size_bytes: u64, time_ms: u64) -> Event {
        let replaces = new.replaces.map(|id| ReplacedDevice { id, path: self.devices[&id].path.clone() });
        if let Some(old) = new.replaces {
            self.mark(old, |old| old.is_leaving = true);
        }
        if let Some(old) = replaces.as_ref().filter(|old| is_same_disk(&old.path, &new.path)) {
            self.mark(old.id, |old| old.displaced |= old.is_open());
        }
        if let Some(before) = self.at(node, &new.path).filter(|device| !device.displaced) {
            assert!(!before.is_open(), "two open devices would claim one path");
            self.remove(before.id);
        }
        let device = Device {
            id: new.id,
            secret_hash: new.secret_hash,
            node,
            path: new.path.clone(),
            size_bytes,
            class: new.class.unwrap_or(DeviceClass::SSD),
            added_ms: time_ms,
            state: DeviceState::Active,
            failure: None,
            identity: new.identity.clone(),
            displaced: false,
            former_paths: Vec::new(),
            is_abandoned: false,
            is_ahead: false,
            is_leaving: false,
            replaces,
        };
        self.insert(device);
        Event::DeviceAdded { device: new.id }
    }

    /// Marks an active or failed device as draining.
    pub(crate) fn start_drain(&mut self, id: Uuid) {
        self.update(id, |device| {
            assert!(matches!(device.state, DeviceState::Active | DeviceState::Failed));
            device.state = DeviceState::Draining;
            device.is_leaving = true;
        });
    }

    /// Completes a drain. The device becomes removed, or returns to its previous state if the drain `failed`.
    /// A drained device that has a replacement loses its record too.
    pub(crate) fn finish_drain(&mut self, id: Uuid, failed: bool) -> Vec<Event> {
        let Some(device) = self.devices.get(&id).filter(|device| device.state == DeviceState::Draining)
        else {
            return Vec::new();
        };
        if !failed && self.of_node(device.node).any(|new| new.is_replacement_of(id)) {
            self.remove(id);
            return vec![Event::DeviceClosed { device: id }, Event::DeviceRemoved { device: id }];
        }
        let state = match (failed, &device.failure) {
            (false, _) => DeviceState::Removed,
            (true, None) => DeviceState::Active,
            (true, Some(_)) => DeviceState::Failed,
        };
        self.update(id, |device| device.state = state);
        Vec::from_iter((!failed).then_some(Event::DeviceClosed { device: id }))
    }

    /// Records the first failure of an open device. A drain continues.
    pub(crate) fn fail(&mut self, id: Uuid, cause: &str) -> Outcome {
        let device = self.find(id)?;
        if device.failure.is_some() || !device.is_open() {
            return Ok(Vec::new());
        }
        self.update(id, |device| {
            device.failure = Some(truncate_failure(cause));
            if device.state == DeviceState::Active {
                device.state = DeviceState::Failed;
            }
        });
        Ok(vec![Event::DeviceFailed { device: id }])
    }

    /// Records a larger size. Devices never shrink, so a smaller one is an outdated report and is ignored.
    pub(crate) fn grow(&mut self, id: Uuid, size_bytes: u64) -> Outcome {
        let device = self.find(id)?;
        if size_bytes <= device.size_bytes {
            return Ok(Vec::new());
        }
        check_device(&device.path, size_bytes)?;
        self.update(id, |device| device.size_bytes = size_bytes);
        Ok(vec![Event::DeviceGrown { device: id }])
    }

    /// Emits the event for a hot-removed device. The state itself does not change.
    pub(crate) fn lose(&self, id: Uuid) -> Outcome {
        self.find(id)?;
        Ok(vec![Event::DeviceLost { device: id }])
    }

    /// Brings a device back online. With `clear_failure`, a failed device becomes active, and an active one stops leaving.
    pub(crate) fn reopen(&mut self, id: Uuid, clear_failure: bool) -> Outcome {
        if !self.find(id)?.is_open() {
            return Err(Reason::new(ApiErrorKind::Conflict, "it was removed and contains no data"));
        }
        if clear_failure && self.devices[&id].state == DeviceState::Active {
            self.mark(id, |device| device.is_leaving = false);
        }
        if clear_failure && self.devices[&id].state == DeviceState::Failed {
            self.update(id, |device| (device.state, device.failure) = (DeviceState::Active, None));
        }
        Ok(vec![Event::DeviceReopened { device: id }])
    }

    /// Changes the marks of a device, on which no index depends.
    pub(crate) fn mark(&mut self, id: Uuid, change: impl FnOnce(&mut Device)) {
        change(self.devices.get_mut(&id).expect("the device exists"));
    }

    /// Returns the location of the device `disk` for a change, if there is such a device.
    pub(crate) fn location_mut(&mut self, disk: Uuid) -> Option<Location<'_>> {
        let Device { path, identity, displaced, .. } = self.devices.get_mut(&disk)?;
        Some(Location { path, identity, displaced })
    }

    /// Marks the devices of `node` at `path` as displaced, except for `disk`, which was found there.
    pub(crate) fn displace(&mut self, node: NodeId, path: &str, disk: Uuid) {
        let devices = self.of_node(node).filter(|other| other.id != disk && is_same_disk(&other.path, path));
        for other in devices.map(|other| other.id).collect::<Vec<_>>() {
            self.devices.get_mut(&other).expect("listed above").displaced = true;
        }
    }

    /// Records that `disk`, if it is a device, was at the path `former` before.
    pub(crate) fn record_former_path(&mut self, disk: Uuid, former: String) {
        if let Some(device) = self.devices.get_mut(&disk)
            && former != device.path
            && !device.former_paths.contains(&former)
        {
            if device.former_paths.len() == FORMER_PATHS_MAX {
                // The first is the path at which it was added, which the configuration most likely has.
                device.former_paths.remove(1);
            }
            device.former_paths.push(former);
        }
    }

    /// Deletes the records of all devices of `node`.
    pub(crate) fn remove_all_of(&mut self, node: NodeId) {
        for device in self.of_node(node).map(|device| device.id).collect::<Vec<_>>() {
            self.remove(device);
        }
    }

    /// Gives the devices of node `from` to node `to`.
    pub(crate) fn reassign(&mut self, from: NodeId, to: NodeId) {
        let one = |node: NodeId| if node == from { to } else { node };
        *self = Self::new(self.devices.map_values(|it| Device { node: one(it.node), ..it }));
    }

    fn insert(&mut self, device: Device) {
        assert!(!self.devices.contains_key(&device.id), "device {} exists", device.id);
        self.index(&device, true);
        self.devices.insert(device.id, device);
    }

    /// Deletes and returns the record of a device, which must exist.
    pub(crate) fn remove(&mut self, id: Uuid) -> Device {
        let device = self.devices.remove(&id).expect("the device exists");
        self.index(&device, false);
        device
    }

    fn update(&mut self, id: Uuid, change: impl FnOnce(&mut Device)) {
        let mut device = self.remove(id);
        change(&mut device);
        self.insert(device);
    }

    /// Adds the index entries of `device` if it is `present`, and otherwise removes them.
    fn index(&mut self, device: &Device, present: bool) {
        self.by_node.set(device.node, device.id, present);
        self.classes.update(device.class, |total| count(total, 1, present));
        if device.state == DeviceState::Active {
            self.active_bytes.update(device.node, |total| count(total, device.size_bytes.into(), present));
            self.active_by_class.update((device.node, device.class), |(devices, bytes)| {
                count(devices, 1, present);
                count(bytes, device.size_bytes.into(), present);
            });
        }
    }

    /// Checks that the devices are stored under their ids.
    pub(crate) fn check_keys(&self) -> Result<(), String> {
        for (id, device) in &self.devices {
            ensure(*id == device.id, || format!("device {} is stored under another UUID", device.path))?;
        }
        Ok(())
    }

    /// Checks the path, the size, the class and the state of each device.
    pub(crate) fn check(&self) -> Result<(), String> {
        let are_valid = self.classes.len() <= CLASSES_MAX && !self.classes().any(DeviceClass::is_composite);
        ensure(are_valid, || "the devices have invalid classes".into())?;
        let mut paths = BTreeSet::new();
        for device in self.devices.values() {
            let path = &device.path;
            check_device(path, device.size_bytes)
                .map_err(|reason| format!("device {path}: {}", reason.cause))?;
            ensure(device.displaced || paths.insert((device.node, path)), || {
                format!("two devices have the path {path}")
            })?;
            let failed = device.failure.is_some();
            ensure(
                match device.state {
                    DeviceState::Active => !failed,
                    DeviceState::Failed => failed,
                    DeviceState::Draining | DeviceState::Removed => true,
                },
                || {
                    format!(
                        "device {path} has the state {}, but failure recorded: {failed}",
                        device.state.as_str()
                    )
                },
            )?;
        }
        Ok(())
    }
}

/// Validates a device's path without accessing the device.
pub fn check_device_path(path: &str) -> Result<(), Reason> {
    if !is_absolute(path) || path.len() > IMAGE_PATH_BYTES_MAX || path.contains('\0') {
        return Err(Reason::new(
            ApiErrorKind::Invalid,
            "the device path must be absolute or a PCI address, and have at most 4096 bytes and no NUL byte",
        ));
    }
    Ok(())
}

/// Validates a device's path and size without accessing the device.
fn check_device(path: &str, size_bytes: u64) -> Result<(), Reason> {
    check_device_path(path)?;
    if size_bytes < DEVICE_BYTES_MIN {
        let cause = format!("the device has {size_bytes} bytes; the minimum is {DEVICE_BYTES_MIN}");
        return Err(Reason::new(ApiErrorKind::Invalid, cause));
    }
    Ok(())
}

impl<V: crate::map::Value> Map<(NodeId, DeviceClass), V> {
    /// Returns the entries of `node`, ordered by class.
    pub(crate) fn of_node(&self, node: NodeId) -> impl Iterator<Item = (DeviceClass, &V)> {
        let following = self.range((node, DeviceClass::LOWEST)..);
        following.take_while(move |((own, _), _)| *own == node).map(|((_, class), value)| (*class, value))
    }
}
