//! A host for tests on machines without kernel initiators.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Barrier, Mutex, MutexGuard, PoisonError};

use uuid::Uuid;

use crate::host::{
    accept_contents, cannot_flush, not_mounted, prepare_mount, remove_mount_point, still_mounted,
};
use crate::{
    Connection, Error, ErrorKind, FileSystem, Host, HostId, HostKeys, KeyDirectory, Mount, Result, Transport,
    Usage,
};

/// The size of a device that has not been grown.
const DEVICE_BYTES: u64 = 1 << 30;

/// A [`Host`] whose devices and mounts exist only in memory. Its mount points are real.
#[derive(Debug)]
pub struct FakeHost {
    id: HostId,
    state: Mutex<State>,
    keys: Option<KeyDirectory>,
}

#[derive(Debug, Default)]
struct State {
    connections: BTreeMap<Uuid, Connection>,
    without_paths: BTreeSet<Uuid>,
    /// The file system of each volume that is not blank; `None` for other data.
    contents: BTreeMap<Uuid, Option<FileSystem>>,
    sizes: BTreeMap<Uuid, u64>,
    mounts: BTreeMap<PathBuf, Mount>,
    /// The volume behind each proxy that has been mounted.
    proxies: BTreeMap<SocketAddrV4, Uuid>,
    format_count: usize,
    failing: BTreeSet<String>,
    pausing: BTreeMap<String, Arc<Barrier>>,
}

fn device_of(volume_id: Uuid) -> PathBuf {
    format!("/dev/fake/{volume_id}").into()
}

impl State {
    fn volume_of(&self, device: &Path) -> Option<Uuid> {
        self.connections.keys().copied().find(|id| device_of(*id) == device)
    }

    fn mounted(&self, target: &Path) -> Result<Uuid> {
        self.mounts.get(target).and_then(|mount| mount.volume_id).ok_or_else(|| not_mounted(target))
    }

    fn add_mount(&mut self, target: &Path, mount: Mount) -> Result<()> {
        prepare_mount(target, self.mounts.get(target).copied(), mount)?;
        self.mounts.insert(target.to_owned(), mount);
        Ok(())
    }

    fn remove_device(&mut self, volume_id: Uuid) {
        self.connections.remove(&volume_id);
        self.without_paths.remove(&volume_id);
        for mount in self.mounts.values_mut() {
            mount.volume_id.take_if(|id| *id == volume_id);
        }
    }
}

impl FakeHost {
    /// Creates a host on which all volumes appear blank.
    pub fn new(id: HostId) -> Self {
        Self { id, state: Mutex::default(), keys: None }
    }

    /// Returns the host with the NVMe keys in `directory`.
    #[must_use]
    pub fn with_keys(self, directory: KeyDirectory) -> Self {
        Self { keys: Some(directory), ..self }
    }

    /// Returns the current connections.
    pub fn connections(&self) -> Vec<Connection> {
        self.state().connections.values().cloned().collect()
    }

    /// Returns the current mount points.
    pub fn mounts(&self) -> Vec<PathBuf> {
        self.state().mounts.keys().cloned().collect()
    }

    /// Returns the address through which a share was mounted.
    pub fn proxy_of(&self, volume_id: Uuid) -> Option<SocketAddrV4> {
        self.state().proxies.iter().find(|(_, id)| **id == volume_id).map(|(proxy, _)| *proxy)
    }

    /// Returns the number of file systems that it has created.
    pub fn format_count(&self) -> usize {
        self.state().format_count
    }

    /// Makes the next call of the [`Host`] method of this name fail.
    pub fn fail_next(&self, method: &str) {
        self.state().failing.insert(method.to_owned());
    }

    /// Makes the next call of the [`Host`] method of this name pause. The first wait on the returned barrier ends when the call
    /// has begun, and the second wait lets the call continue.
    pub fn pause_next(&self, method: &str) -> Arc<Barrier> {
        self.state().pausing.entry(method.to_owned()).or_insert_with(|| Arc::new(Barrier::new(2))).clone()
    }

    /// Makes a volume appear to contain data without a file system.
    pub fn set_foreign_data(&self, volume_id: Uuid) {
        self.state().contents.insert(volume_id, None);
    }

    /// Takes all paths of a volume down until it is disconnected. An unmount, which would hang, fails meanwhile.
    pub fn lose_paths(&self, volume_id: Uuid) {
        self.state().without_paths.insert(volume_id);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn enter(&self, method: &str) -> Result<MutexGuard<'_, State>> {
        let pause = self.state().pausing.remove(method);
        if let Some(barrier) = pause {
            barrier.wait();
            barrier.wait();
        }
        let mut state = self.state();
        if state.failing.remove(method) {
            return Err(Error::new(ErrorKind::Failed, method, "injected failure"));
        }
        Ok(state)
    }
}

impl Host for FakeHost {
    fn id(&self) -> &HostId {
        &self.id
    }

    fn keys(&self) -> Result<HostKeys> {
        self.keys.as_ref().map_or(Ok(HostKeys::default()), KeyDirectory::read)
    }

    fn connect(&self, connection: &Connection, _: Transport) -> Result<PathBuf> {
        let mut state = self.enter("connect")?;
        let id = connection.volume_id;
        if state.connections.get(&id).is_some_and(|earlier| earlier.nqn != connection.nqn) {
            state.remove_device(id);
        }
        state.connections.insert(id, connection.clone());
        Ok(device_of(id))
    }

    fn volumes(&self) -> Result<BTreeSet<Uuid>> {
        Ok(self.enter("volumes")?.connections.keys().copied().collect())
    }

    fn device(&self, volume_id: Uuid) -> Result<Option<PathBuf>> {
        Ok(self.enter("device")?.connections.get(&volume_id).map(|_| device_of(volume_id)))
    }

    fn is_live(&self, volume_id: Uuid) -> Result<bool> {
        let state = self.enter("is_live")?;
        Ok(state.connections.contains_key(&volume_id) && !state.without_paths.contains(&volume_id))
    }

    fn disconnect(&self, volume_id: Uuid, force: bool) -> Result<()> {
        let mut state = self.enter("disconnect")?;
        if !force && state.mounts.values().any(|mount| mount.volume_id == Some(volume_id)) {
            return Err(still_mounted(&device_of(volume_id)));
        }
        if !force && state.without_paths.contains(&volume_id) {
            return Err(cannot_flush(&device_of(volume_id)));
        }
        state.remove_device(volume_id);
        Ok(())
    }

    fn disconnect_if_fenced(&self, volume_id: Uuid, is_fenced: &dyn Fn() -> Result<bool>) -> Result<()> {
        let mut state = self.enter("disconnect_if_fenced")?;
        if state.without_paths.contains(&volume_id) && is_fenced()? {
            state.remove_device(volume_id);
        }
        Ok(())
    }

    fn ensure_file_system(
        &self,
        device: &Path,
        wanted: Option<FileSystem>,
        is_unwritten: &dyn Fn() -> Result<bool>,
    ) -> Result<FileSystem> {
        let mut state = self.enter("ensure_file_system")?;
        let id = state.volume_of(device).ok_or_else(|| Error::io("open", device, "no such device"))?;
        if let Some(found) = state.contents.get(&id) {
            return accept_contents(device, *found, wanted);
        }
        is_unwritten()?;
        state.format_count += 1;
        state.contents.insert(id, Some(wanted.unwrap_or_default()));
        Ok(wanted.unwrap_or_default())
    }

    fn mount(&self, device: &Path, target: &Path, _: FileSystem, options: &[String]) -> Result<()> {
        let mut state = self.enter("mount")?;
        let volume_id = state.volume_of(device);
        let read_only = options.iter().any(|option| option == "ro");
        state.add_mount(target, Mount { volume_id, is_block: false, read_only })
    }

    fn bind(&self, source: &Path, target: &Path, read_only: bool) -> Result<()> {
        let mut state = self.enter("bind")?;
        let device = Mount { volume_id: state.volume_of(source), is_block: true, read_only };
        let source = state.mounts.get(source).copied().unwrap_or(device);
        state.add_mount(target, Mount { read_only: read_only || source.read_only, ..source })
    }

    fn unmount(&self, target: &Path) -> Result<()> {
        let mut state = self.enter("unmount")?;
        if state.mounted(target).is_ok_and(|id| state.without_paths.contains(&id)) {
            return Err(Error::io("unmount", target, "it would wait for a path"));
        }
        state.mounts.remove(target);
        remove_mount_point(target)
    }

    fn mount_at(&self, target: &Path) -> Result<Option<Mount>> {
        Ok(self.enter("mount_at")?.mounts.get(target).copied())
    }

    fn grow(&self, target: &Path, min_bytes: u64) -> Result<u64> {
        let mut state = self.enter("grow")?;
        let id = state.mounted(target)?;
        let size = state.sizes.entry(id).or_insert(DEVICE_BYTES);
        *size = min_bytes.max(*size);
        Ok(*size)
    }

    fn usage(&self, target: &Path) -> Result<Usage> {
        let state = self.enter("usage")?;
        let total_bytes = state.sizes.get(&state.mounted(target)?).copied().unwrap_or(DEVICE_BYTES);
        let raw = Usage { total_bytes, ..Usage::default() };
        let empty = Usage { available_bytes: total_bytes, total_inodes: 1024, available_inodes: 1024, ..raw };
        Ok(if state.mounts[target].is_block { raw } else { empty })
    }

    fn check_share_client(&self) -> Result<()> {
        self.enter("check_share_client").map(drop)
    }

    fn mount_share(
        &self,
        volume_id: Uuid,
        proxy: SocketAddrV4,
        target: &Path,
        options: &[String],
    ) -> Result<()> {
        let mut state = self.enter("mount_share")?;
        let read_only = options.iter().any(|option| option == "ro");
        state.proxies.retain(|_, id| *id != volume_id);
        state.proxies.insert(proxy, volume_id);
        state.add_mount(target, Mount { volume_id: Some(volume_id), is_block: false, read_only })
    }

    fn share_mounts(&self, volume_id: Uuid) -> Result<Vec<PathBuf>> {
        let state = self.state();
        let is_share = state.proxies.values().any(|id| *id == volume_id);
        let mounts = state.mounts.iter().filter(|(_, mount)| is_share && mount.volume_id == Some(volume_id));
        Ok(mounts.map(|(target, _)| target.clone()).collect())
    }

    fn is_share_in_use(&self, proxy: SocketAddrV4) -> Result<bool> {
        let volume_id = self.state().proxies.get(&proxy).copied();
        volume_id.map_or(Ok(false), |id| Ok(!self.share_mounts(id)?.is_empty()))
    }

    fn abort_share(&self, volume_id: Uuid) -> Result<()> {
        self.share_mounts(volume_id)?.iter().try_for_each(|target| self.unmount(target))
    }
}
