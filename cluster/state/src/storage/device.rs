//! Devices: the disks that store a node's log-structured volumes.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::operation::OperationKind;
use crate::machine::apply::Outcome;
use crate::model::{Backing, IMAGE_PATH_BYTES_MAX};
use crate::{ApiErrorKind, DiskIdentity, Event, NewDevice, NodeId, Reason, State, Volume};

/// Maximum number of devices in a cluster.
pub const DEVICES_MAX: usize = 4096;
/// Minimum device size in bytes: enough for a few chunks and their headers.
pub const DEVICE_BYTES_MIN: u64 = 1 << 30;
/// Maximum length of a stored failure reason, in bytes.
pub const FAILURE_BYTES_MAX: usize = 1024;

/// Lifecycle state of a device.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum DeviceState {
    /// The device accepts new data.
    Active,
    /// The device's data is being migrated to other devices.
    Draining,
    /// A write failed, and the device is no longer written. Its data is rebuilt elsewhere if a replica
    /// exists.
    Failed,
    /// The device is empty and closed, and can be unplugged.
    Removed,
}

impl DeviceState {
    /// Returns the name used on the command line and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            DeviceState::Active => "active",
            DeviceState::Draining => "draining",
            DeviceState::Failed => "failed",
            DeviceState::Removed => "removed",
        }
    }
}

/// A disk of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Device {
    /// UUID; also stored on the disk itself.
    pub id: Uuid,
    /// The node that has the disk.
    pub node: NodeId,
    /// Absolute path on the node: a block device or a file; or `pci:` and the address of an NVMe controller.
    pub path: String,
    /// Size in bytes.
    pub size_bytes: u64,
    /// When it was added, in milliseconds since 1970 UTC.
    pub added_ms: u64,
    /// Lifecycle state.
    pub state: DeviceState,
    /// The cause, if the device has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// Distinguishes the disk from a block-level copy, which has the same superblock.
    #[serde(default, skip_serializing_if = "DiskIdentity::is_unknown")]
    pub identity: DiskIdentity,
    /// Whether another disk was found at `path`.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub displaced: bool,
    /// Paths that it had before, oldest first. A configuration that still names one means this device.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_paths: Vec<String>,
}

impl Device {
    /// Returns true unless the device has been drained and closed.
    pub fn is_open(&self) -> bool {
        self.state != DeviceState::Removed
    }

    /// Returns true if no other device or volume may use its path.
    pub fn claims_path(&self) -> bool {
        self.is_open() && !self.displaced
    }
}

/// Path prefix of NVMe controllers that use the node's user-space driver.
const PCI_PREFIX: &str = "pci:";

/// Returns true if `path` does not depend on the node's working directory.
pub(crate) fn is_absolute(path: &str) -> bool {
    path.starts_with('/') || path.starts_with(PCI_PREFIX)
}

/// Returns true if two paths name the same disk, judging by their text only. A controller without a namespace
/// means its first namespace, and `/dev/ng0n1` is the same disk as `/dev/nvme0n1`.
pub fn is_same_disk(one: &str, other: &str) -> bool {
    one == other || normalize(one) == normalize(other)
}

/// Returns a text that is equal for two paths exactly if [`is_same_disk`] is true.
pub(crate) fn disk_key(path: &str) -> String {
    let (kind, rest) = normalize(path);
    format!("{kind} {rest}")
}

fn normalize(path: &str) -> (&str, &str) {
    if path.starts_with(PCI_PREFIX) {
        return (PCI_PREFIX, path.strip_suffix("/1").unwrap_or(path));
    }
    let number = path.strip_prefix("/dev/ng").or_else(|| path.strip_prefix("/dev/nvme"));
    number.map_or(("", path), |number| ("/dev/nvme", number))
}

/// Validates a device's path and size without accessing the device.
pub(crate) fn check_device(path: &str, size_bytes: u64) -> Result<(), Reason> {
    let invalid = |cause: String| Err(Reason::new(ApiErrorKind::Invalid, cause));
    if !is_absolute(path) || path.len() > IMAGE_PATH_BYTES_MAX || path.contains('\0') {
        return invalid(
            "the device path must be absolute or a PCI address, and have at most 4096 bytes and no NUL byte"
                .into(),
        );
    }
    if size_bytes < DEVICE_BYTES_MIN {
        return invalid(format!("the device has {size_bytes} bytes; the minimum is {DEVICE_BYTES_MIN}"));
    }
    Ok(())
}

/// Truncates a failure reason to [`FAILURE_BYTES_MAX`] at a character boundary.
pub(crate) fn truncate_failure(cause: &str) -> String {
    let end = (0..=cause.len().min(FAILURE_BYTES_MAX)).rev().find(|end| cause.is_char_boundary(*end));
    cause[..end.unwrap_or(0)].to_owned()
}

impl State {
    /// Looks up a device by id. The error tells the operator how to find an existing one.
    pub fn find_device(&self, id: Uuid) -> Result<&Device, Reason> {
        self.devices.get(&id).ok_or_else(|| {
            Reason::new(ApiErrorKind::NotFound, format!("there is no device {id}"))
                .hint("run `ashlar device list` to see the existing devices")
        })
    }

    /// Returns the devices of `node`, ordered by UUID.
    pub fn devices_of(&self, node: NodeId) -> impl Iterator<Item = &Device> {
        self.index.devices.get(&node).map(|id| &self.devices[id])
    }

    /// Returns the devices of the local node, ordered by UUID.
    pub fn local_devices(&self) -> impl Iterator<Item = &Device> {
        self.devices_of(self.local_node())
    }

    /// Returns the local node's device at `path`. Returns a displaced or removed device only if there is no
    /// other.
    pub fn device_at(&self, path: &str) -> Option<&Device> {
        let at = self.local_devices().filter(|device| is_same_disk(&device.path, path));
        at.min_by_key(|device| (device.displaced, !device.is_open()))
    }

    /// Returns the paths of all disks that the local node uses: open devices and images.
    pub fn disks(&self) -> impl Iterator<Item = &str> {
        let devices = self.local_devices().filter(|device| device.claims_path()).map(|device| &*device.path);
        let images = self.images().filter_map(|volume| match &volume.backing {
            Backing::Image { path } if !volume.displaced => Some(&**path),
            _ => None,
        });
        devices.chain(images)
    }

    /// Checks that no open device and no volume of the local node uses the disk at `path`.
    pub fn check_unused(&self, path: &str) -> Result<(), Reason> {
        if self.device_at(path).is_some_and(Device::claims_path) {
            return Err(Reason::new(ApiErrorKind::InUse, format!("{path} is a device of this node"))
                .hint("omit --image to store the volume on the node's devices"));
        }
        if let Some(volume) = self.image_at(path) {
            return Err(Reason::new(
                ApiErrorKind::InUse,
                format!("volume {} already uses {path}", volume.name),
            )
            .hint("two volumes on one disk would overwrite each other's data; attach that volume, or choose another disk"));
        }
        Ok(())
    }

    /// Returns the local node's devices that accept new data.
    pub fn active_devices(&self) -> impl Iterator<Item = &Device> {
        self.local_devices().filter(|device| device.state == DeviceState::Active)
    }

    pub(crate) fn add_device(&mut self, new: &NewDevice, time_ms: u64) -> Outcome {
        if self.devices.contains_key(&new.id) {
            let cause = format!("a device with the UUID {} already exists", new.id);
            return Err(Reason::new(ApiErrorKind::Exists, cause));
        }
        self.check_not_deleted(new.id)?;
        self.check_storage_role()?;
        if self.devices.len() >= DEVICES_MAX {
            let cause = format!("the limit of {DEVICES_MAX} devices has been reached");
            return Err(Reason::new(ApiErrorKind::Limit, cause));
        }
        let Some(size_bytes) = new.size_bytes else {
            return Err(Reason::new(ApiErrorKind::Invalid, "no size was given")
                .hint("specify the size of the file to create, e.g. --size 100GiB"));
        };
        check_device(&new.path, size_bytes)?;
        let before = self.device_at(&new.path).filter(|device| !device.displaced);
        let before = before.map(|device| (device.id, device.is_open()));
        if let Some((_, true)) = before {
            return Err(Reason::new(
                ApiErrorKind::Exists,
                format!("{} is already a device of this node", new.path),
            ));
        }
        if let Some(volume) = self.image_at(&new.path) {
            return Err(Reason::new(
                ApiErrorKind::InUse,
                format!("pass-through volume {} uses {}", volume.name, new.path),
            )
            .hint("a disk cannot be both a device and a pass-through volume; choose another disk"));
        }
        if let Some((removed, false)) = before {
            self.remove_device_record(removed);
        }
        let device = Device {
            id: new.id,
            node: self.local_node(),
            path: new.path.clone(),
            size_bytes,
            added_ms: time_ms,
            state: DeviceState::Active,
            failure: None,
            identity: new.identity.clone(),
            displaced: false,
            former_paths: Vec::new(),
        };
        self.insert_device(device);
        Ok(vec![Event::DeviceAdded { device: new.id }])
    }

    /// Returns the local node's pass-through volume at `path`, unless it is displaced.
    pub fn image_at(&self, path: &str) -> Option<&Volume> {
        self.image_on(self.local_node(), path)
    }

    pub(crate) fn image_on(&self, node: NodeId, path: &str) -> Option<&Volume> {
        self.index.image_paths.get(&(node, disk_key(path))).next().map(|id| &self.volumes[id])
    }

    pub(crate) fn drain_device(&mut self, id: Uuid, time_ms: u64) -> Outcome {
        let device = self.find_device(id)?;
        let path = device.path.clone();
        match device.state {
            DeviceState::Draining => return Ok(Vec::new()),
            DeviceState::Removed => {
                return Err(Reason::new(ApiErrorKind::Conflict, "it has already been drained"));
            }
            DeviceState::Active | DeviceState::Failed => {}
        }
        let others = self.active_devices().filter(|other| other.id != id).count();
        let volumes = self.stored_volumes();
        if others == 0 && volumes > 0 {
            let cause =
                format!("there is no other device to move its data to (log-structured volumes: {volumes})");
            let hint = "add another device first: ashlar device add PATH";
            return Err(if device.state == DeviceState::Failed {
                let cause = format!("{cause}, and {}", self.describe_data_at_risk());
                Reason::new(ApiErrorKind::InUse, cause)
                    .hint(format!("{hint}; only if the disk is beyond repair, --force abandons its data"))
            } else {
                Reason::new(ApiErrorKind::InUse, cause).hint(hint)
            });
        }
        let kind = OperationKind::DrainDevice { device: id, path };
        let operation = self.start_operation(kind, [self.local_node()].into(), time_ms);
        self.update_device(id, |device| device.state = DeviceState::Draining);
        Ok(vec![Event::DeviceDraining { device: id, operation }])
    }

    /// Completes a drain. The device becomes removed, or returns to its previous state if the drain `failed`.
    pub(crate) fn finish_drain(&mut self, id: Uuid, failed: bool) -> Option<Event> {
        let device = self.devices.get(&id).filter(|device| device.state == DeviceState::Draining)?;
        let state = match (failed, &device.failure) {
            (false, _) => DeviceState::Removed,
            (true, None) => DeviceState::Active,
            (true, Some(_)) => DeviceState::Failed,
        };
        self.update_device(id, |device| device.state = state);
        (!failed).then_some(Event::DeviceClosed { device: id })
    }

    pub(crate) fn fail_device(&mut self, id: Uuid, cause: &str) -> Outcome {
        let device = self.find_device(id)?;
        if device.failure.is_some() || !device.is_open() {
            return Ok(Vec::new());
        }
        self.update_device(id, |device| {
            device.failure = Some(truncate_failure(cause));
            if device.state == DeviceState::Active {
                device.state = DeviceState::Failed;
            }
        });
        Ok(vec![Event::DeviceFailed { device: id }])
    }

    /// Records a larger size. Devices never shrink, so a smaller one is an outdated report and is ignored.
    pub(crate) fn grow_device(&mut self, id: Uuid, size_bytes: u64) -> Outcome {
        let device = self.find_device(id)?;
        if size_bytes <= device.size_bytes {
            return Ok(Vec::new());
        }
        check_device(&device.path, size_bytes)?;
        self.update_device(id, |device| device.size_bytes = size_bytes);
        Ok(vec![Event::DeviceGrown { device: id }])
    }

    /// Emits the event for a hot-removed device. The state itself does not change.
    pub(crate) fn lose_device(&self, id: Uuid) -> Outcome {
        self.find_device(id)?;
        Ok(vec![Event::DeviceLost { device: id }])
    }

    /// Brings a device back online. With `clear_failure`, a failed device becomes active.
    pub(crate) fn reopen_device(&mut self, id: Uuid, clear_failure: bool) -> Outcome {
        if !self.find_device(id)?.is_open() {
            return Err(Reason::new(ApiErrorKind::Conflict, "it was removed and contains no data"));
        }
        if clear_failure && self.devices[&id].state == DeviceState::Failed {
            self.update_device(id, |device| (device.state, device.failure) = (DeviceState::Active, None));
        }
        Ok(vec![Event::DeviceReopened { device: id }])
    }

    /// Returns the number of volumes that have data on the local node's devices.
    fn stored_volumes(&self) -> usize {
        let foreign = self.stored_groups().filter(|(_, group)| group.owner != self.local_node());
        let counts = foreign.filter_map(|(_, group)| self.index.log_volume_counts.get(&group.id));
        self.usage().log_volumes + counts.sum::<usize>()
    }

    /// Describes the data that would be lost with a device, for an error message.
    fn describe_data_at_risk(&self) -> String {
        const LISTED_MAX: usize = 5;
        let single: Vec<_> = self.log_groups().filter(|(_, group)| group.policy.replicas == 1).collect();
        if single.is_empty() {
            return "its replicas may not have been rebuilt on other devices yet".to_owned();
        }
        let named: Vec<_> = single.iter().take(LISTED_MAX).map(|(name, _)| name.as_str()).collect();
        let more = match single.len().saturating_sub(LISTED_MAX) {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        format!("it has the only replica of data of these groups: {}{more}", named.join(", "))
    }

    pub(crate) fn remove_device(&mut self, id: Uuid, force: bool) -> Outcome {
        let state = self.find_device(id)?.state;
        let volumes = self.stored_volumes();
        match state {
            DeviceState::Removed => {
                self.remove_device_record(id);
                Ok(vec![Event::DeviceRemoved { device: id }])
            }
            DeviceState::Failed if force || volumes == 0 => {
                self.remove_device_record(id);
                Ok(vec![Event::DeviceClosed { device: id }, Event::DeviceRemoved { device: id }])
            }
            DeviceState::Failed => {
                let cause = format!("it failed, and {}", self.describe_data_at_risk());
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
}
