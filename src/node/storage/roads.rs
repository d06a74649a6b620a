//! Which way I/O takes to each device, and which the configuration wants.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use ashlar_config::{Backend as Wanted, Device};
use ashlar_control::api::{DeviceBackend, SelectedBackend};
use ashlar_runtime::{Backend, OpenDevice, OpenError, OpenOptions};
use uuid::Uuid;

use crate::node::paths::canonical;

/// The roads to the devices of a node, and to the images of its volumes.
#[derive(Debug, Default)]
pub(crate) struct Roads {
    /// Those to be used by NVMe commands where that works, by where their names lead.
    by_commands: BTreeSet<PathBuf>,
    taken: Mutex<BTreeMap<Uuid, SelectedBackend>>,
}

impl Roads {
    /// As the configuration wants them.
    pub fn new(devices: &[Device]) -> Self {
        let by_commands = devices.iter().filter_map(|device| match device {
            // One that is not there may come later, under the path that was written.
            Device::Path { path, backend: Wanted::Auto } => Some(canonical(path).unwrap_or(path.clone())),
            _ => None,
        });
        Self { by_commands: by_commands.collect(), taken: Mutex::default() }
    }

    /// Opens a device that is there. Blocks.
    pub fn open(&self, path: &Path) -> Result<OpenDevice, OpenError> {
        let passthrough = canonical(path).is_ok_and(|at| self.by_commands.contains(&at));
        OpenDevice::open(path, OpenOptions { passthrough, ..OpenOptions::default() })
    }

    /// Takes note of how a device is reached, or the image of a volume of that identity.
    pub fn note(&self, id: Uuid, opened: &OpenDevice) {
        let backend = match opened.backend() {
            Backend::File => DeviceBackend::File,
            Backend::Block => DeviceBackend::Block,
            Backend::Passthrough => DeviceBackend::Passthrough,
            Backend::Vfio => DeviceBackend::Vfio,
        };
        let route = SelectedBackend { backend, fallback_reason: opened.fallback_reason().map(str::to_owned) };
        self.taken.lock().expect("no panic while held").insert(id, route);
    }

    /// The device is closed.
    pub fn forget(&self, id: Uuid) {
        self.taken.lock().expect("no panic while held").remove(&id);
    }

    /// Returns true if the device, or the image of the volume, with this id is open.
    pub fn is_open(&self, id: Uuid) -> bool {
        self.taken.lock().expect("no panic while held").contains_key(&id)
    }

    /// Whether an open device, or the image of a volume, is a disk and no file.
    pub fn is_disk(&self, id: Uuid) -> bool {
        let taken = self.taken.lock().expect("no panic while held");
        taken.get(&id).is_some_and(|route| route.backend != DeviceBackend::File)
    }

    /// How each open device is reached.
    pub fn routes(&self) -> BTreeMap<Uuid, SelectedBackend> {
        self.taken.lock().expect("no panic while held").clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configuration_is_kept_by_the_path_without_links() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path().canonicalize().unwrap();
        std::fs::write(folder.join("disk"), b"").unwrap();
        std::os::unix::fs::symlink(folder.join("disk"), folder.join("link")).unwrap();
        let device = |name: &str, backend| Device::Path { path: folder.join(name), backend };
        let roads = Roads::new(&[device("link", Wanted::Auto), device("other", Wanted::Block)]);
        assert_eq!(roads.by_commands, BTreeSet::from([folder.join("disk")]));
    }

    #[test]
    fn a_route_is_known_while_the_device_is_open() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk");
        std::fs::write(&path, [0; 8192]).unwrap();
        let (roads, id) = (Roads::default(), Uuid::new_v4());
        roads.note(id, &roads.open(&path).unwrap());
        assert_eq!(
            roads.routes()[&id],
            SelectedBackend { backend: DeviceBackend::File, fallback_reason: None }
        );
        assert!(!roads.is_disk(id));
        roads.forget(id);
        assert!(roads.routes().is_empty());
    }
}
