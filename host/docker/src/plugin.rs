//! The life cycle of Docker volumes on one machine.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use ashlar_attach::{
    Access, Cluster, Error, ErrorKind, FileSystem, Host, Owner, Result, SHARE_LABEL, Takeover, Transport,
    Uuid, VolumeLocks, VolumeOptions, VolumeView, object_name,
};
use ashlar_share::Shares;
use serde::Serialize;
use serde_json::json;

use crate::records::{Record, Records};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The configuration of a [`Plugin`].
#[derive(Clone, Debug)]
pub struct Settings {
    /// The directory for mount points and records. Docker must see it at the same path.
    pub state_dir: PathBuf,
    /// Precedes Docker's names in the cluster.
    pub prefix: String,
    /// The node that this machine is on; by default [`Cluster::local_node`].
    pub node: Option<String>,
    /// The protocol of all volumes.
    pub transport: Transport,
    /// How long another host must be without a connection before it loses a volume.
    pub takeover_delay: Duration,
}

/// A volume's name in the cluster, without the prefix of a project. It is also a safe file name.
pub(crate) struct Name(String);

/// A volume, as Docker receives it.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Description {
    name: String,
    mountpoint: PathBuf,
    #[serde(skip_serializing_if = "Option::is_none")]
    created_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<serde_json::Value>,
}

/// The volume driver of one machine.
pub struct Plugin {
    cluster: Cluster,
    owner: Owner,
    host: Arc<dyn Host>,
    settings: Settings,
    mounts: PathBuf,
    records: Records,
    shares: Shares,
    locks: VolumeLocks,
}

impl Plugin {
    /// Opens the state directory, and adopts the mounts of an earlier process. Does not wait for the cluster.
    pub fn open(cluster: Cluster, host: Arc<dyn Host>, shares: Shares, settings: Settings) -> Result<Self> {
        let records = Records::open(settings.state_dir.join("volumes"))?;
        let path = settings.state_dir.join("mounts");
        // Other users of the machine must not reach the files of containers.
        let mounts =
            DirBuilder::new().recursive(true).mode(0o700).create(&path).and_then(|()| path.canonicalize());
        let mounts = mounts.map_err(|error| Error::io("create", &path, error))?;
        let owner = Owner::new(cluster.clone(), "docker", &settings.prefix, "");
        shares.resume();
        Ok(Self { cluster, owner, host, settings, mounts, records, shares, locks: VolumeLocks::default() })
    }

    /// Validates a name of Docker's. A name that needs a hash is refused, because it could not be listed.
    pub(crate) fn name(&self, docker_name: &str) -> Result<Name> {
        let name = format!("{}{docker_name}", self.settings.prefix);
        if !docker_name.is_empty() && object_name(&name)? == name {
            return Ok(Name(name));
        }
        Err(Error::new(
            ErrorKind::Invalid,
            format!("use the volume name `{name:.140}`"),
            "it is invalid or reserved",
        )
        .hint("use up to 128 letters, digits, '.', '_' and '-', starting with a letter or digit"))
    }

    /// Returns the name in the cluster.
    fn qualify(&self, name: &Name) -> Result<String> {
        let qualified = self.cluster.qualify(&name.0)?;
        if !qualified.ends_with(&name.0) {
            let cause = "with the name of the project, it is too long";
            return Err(Error::new(ErrorKind::Invalid, format!("use the volume name `{}`", name.0), cause));
        }
        Ok(qualified)
    }

    /// Returns a volume of this plugin. All others are hidden from Docker.
    fn volume(&self, name: &Name) -> Result<VolumeView> {
        match self.cluster.volume(&self.qualify(name)?)? {
            Some(volume) if self.owner.owns(&volume)? => Ok(volume),
            _ => Err(Error::new(ErrorKind::NotFound, format!("find volume {}", name.0), "no such volume")),
        }
    }

    /// Returns the cluster's name for a snapshot of this plugin's volumes, and true if that is the snapshot of a share.
    fn source(&self, snapshot: &str) -> Result<(String, bool)> {
        let source = format!("{}{}{snapshot}", self.cluster.qualify("")?, self.settings.prefix);
        let name = source.split('/').next().unwrap_or_default();
        let mut is_share = false;
        for member in self.cluster.call(|client| client.snapshot(name))?.volumes {
            let volume = self.cluster.call(|client| client.volume(&member.volume))?;
            self.owner.check(&volume)?;
            is_share |= volume.labels.contains_key(SHARE_LABEL);
        }
        Ok((source, is_share))
    }

    pub(crate) fn create(&self, name: &Name, options: &VolumeOptions) -> Result<()> {
        if options.transport.is_some_and(|transport| transport != self.settings.transport) {
            let cause = format!("this plugin connects all volumes over {}", self.settings.transport);
            return Err(Error::new(ErrorKind::Invalid, "use the option `transport`", cause)
                .hint("start the plugin with --transport"));
        }
        let (snapshot, is_of_share) =
            options.snapshot.as_deref().map(|it| self.source(it)).transpose()?.unzip();
        let shared = options.shared || is_of_share == Some(true);
        let mut options = self.owner.mark(VolumeOptions { snapshot, shared, ..options.clone() });
        if shared {
            let file_system = options.file_system.map_or_else(|| "any".to_owned(), |it| it.to_string());
            options.labels.insert(SHARE_LABEL.to_owned(), file_system);
        }
        let options = &options;
        let file_system = options.file_system.unwrap_or_default();
        options.size_bytes.map_or(Ok(()), |size_bytes| file_system.check_size(size_bytes))?;
        let _lock = self.locks.lock(&name.0);
        let node = self.node();
        let qualified = self.qualify(name)?;
        self.owner.check_name(&qualified)?;
        if shared || file_system == FileSystem::default() {
            return self.cluster.create(&qualified, options, node.as_deref()).map(drop);
        }
        // The host of the first mount does not receive the options, so the file system must exist by then.
        self.cluster.create_prepared(&qualified, options, node.as_deref(), &|volume| {
            let record = self.begin_use(name, volume)?;
            let formatted = self.attach(&volume.name, volume.id, Some(file_system));
            formatted.and(self.release(name, &record))
        })?;
        Ok(())
    }

    pub(crate) fn remove(&self, name: &Name) -> Result<()> {
        let _lock = self.locks.lock(&name.0);
        if let Some(record) = self.records.get(&name.0)? {
            if self.is_used(name, &record)? {
                let request = format!("remove volume {}", name.0);
                let cause = "it is in use by a container on this host";
                let hint = format!("if none is running, run `umount {}`", self.mount_point(name).display());
                return Err(Error::new(ErrorKind::InUse, request, cause).hint(hint));
            }
            self.release(name, &record)?;
        }
        let qualified = self.qualify(name)?;
        self.owner.check_name(&qualified)?;
        // A host without a connection may only be cut off, with a container that still needs the data.
        self.cluster.delete(&qualified, Takeover::Never)
    }

    pub(crate) fn mount(&self, name: &Name, user: &str) -> Result<PathBuf> {
        let _lock = self.locks.lock(&name.0);
        let mounted = self.mounted_volume(name)?;
        let mut record = match self.records.get(&name.0)? {
            Some(record) if mounted == Some(record.volume_id) && self.is_working(&record)? => record,
            _ => {
                let volume = self.volume(name)?;
                let record = self.begin_use(name, &volume)?;
                let mounted = if record.is_share {
                    self.mount_share(name, &volume)
                } else {
                    self.attach_and_mount(name, &volume)
                };
                mounted.inspect_err(|_| {
                    if record.users.is_empty() {
                        // Maintenance retries if this fails.
                        let _ = self.release(name, &record);
                    }
                })?;
                record
            }
        };
        record.users.insert(user.to_owned());
        self.records.put(&name.0, &record)?;
        Ok(self.mount_point(name))
    }

    pub(crate) fn unmount(&self, name: &Name, user: &str) -> Result<()> {
        let _lock = self.locks.lock(&name.0);
        let Some(mut record) = self.records.get(&name.0)? else { return Ok(()) };
        record.users.remove(user);
        self.records.put(&name.0, &record)?;
        if record.users.is_empty() { self.release_unless_busy(name, &record) } else { Ok(()) }
    }

    /// Returns the mount point, or an empty path if the volume is not mounted.
    pub(crate) fn path(&self, name: &Name) -> Result<PathBuf> {
        let path = self.mount_point(name);
        Ok(if self.records.get(&name.0)?.is_some() && self.host.mount_at(&path)?.is_some() {
            path
        } else {
            PathBuf::new()
        })
    }

    pub(crate) fn get(&self, name: &Name) -> Result<Description> {
        let local = self.describe(name)?;
        let volume = match self.volume(name) {
            // Docker takes any error to mean that the volume is gone.
            Err(error) if error.kind() != ErrorKind::NotFound && self.records.get(&name.0)?.is_some() => {
                return Ok(local);
            }
            found => found?,
        };
        let created =
            humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(volume.created_ms));
        let status = json!({ "uuid": volume.id, "size_bytes": volume.size_bytes, "node": volume.node });
        Ok(Description { created_at: Some(created.to_string()), status: Some(status), ..local })
    }

    pub(crate) fn list(&self) -> Result<Vec<Description>> {
        let prefix = format!("{}{}", self.cluster.qualify("")?, self.settings.prefix);
        let volumes = self.owner.volumes()?;
        let names = volumes.iter().filter_map(|it| self.name(it.name.strip_prefix(&prefix)?).ok());
        names.map(|name| self.describe(&name)).collect()
    }

    /// Releases the volumes that an interrupted call, an outage or a reboot has left behind, disconnects those
    /// that another host has taken over, and adds missing paths to the others. Failures are logged.
    pub fn maintain(&self) {
        let names = self.records.names().inspect_err(|error| tracing::warn!("{error}"));
        for name in names.into_iter().flatten().map(Name) {
            if let Err(error) = self.maintain_volume(&name) {
                tracing::warn!(volume = name.0, "{error}");
            }
        }
    }

    fn maintain_volume(&self, name: &Name) -> Result<()> {
        // The holder of the lock may be waiting for I/O that only this ends.
        if let Some(record) = self.records.get(&name.0)?.filter(|record| !record.is_share) {
            self.cluster.disconnect_if_fenced(record.volume_id, &*self.host)?;
        }
        let Some(_lock) = self.locks.try_lock(&name.0) else { return Ok(()) };
        let Some(record) = self.records.get(&name.0)? else { return Ok(()) };
        // A release also needs a path. The server of a share looks after its own paths.
        let connected = if record.is_share { Ok(()) } else { self.add_paths(record.volume_id) };
        if !self.is_used(name, &record)? {
            self.release_unless_busy(name, &record)?;
        }
        connected
    }

    fn add_paths(&self, volume_id: Uuid) -> Result<()> {
        if self.host.device(volume_id)?.is_some()
            && let Some(connection) = self.cluster.connection(volume_id, self.host.id())?
        {
            self.host.connect(&connection, self.settings.transport)?;
        }
        Ok(())
    }

    fn describe(&self, name: &Name) -> Result<Description> {
        let docker_name = name.0[self.settings.prefix.len()..].to_owned();
        Ok(Description { name: docker_name, mountpoint: self.path(name)?, created_at: None, status: None })
    }

    fn node(&self) -> Option<String> {
        self.settings.node.clone().or_else(|| self.cluster.local_node())
    }

    fn mount_point(&self, name: &Name) -> PathBuf {
        self.mounts.join(&name.0)
    }

    fn mounted_volume(&self, name: &Name) -> Result<Option<Uuid>> {
        Ok(self.host.mount_at(&self.mount_point(name))?.and_then(|mount| mount.volume_id))
    }

    fn is_working(&self, record: &Record) -> Result<bool> {
        if record.is_share {
            Ok(self.shares.is_running(record.volume_id))
        } else {
            self.host.is_live(record.volume_id)
        }
    }

    /// Returns true if the record has users that count. Docker never unmounts those from before a reboot.
    fn is_used(&self, name: &Name, record: &Record) -> Result<bool> {
        Ok(!record.users.is_empty() && self.host.mount_at(&self.mount_point(name))?.is_some())
    }

    /// Persists the record of a volume that is about to be published.
    fn begin_use(&self, name: &Name, volume: &VolumeView) -> Result<Record> {
        let volume_id = volume.id;
        let is_share = volume.labels.contains_key(SHARE_LABEL);
        match self.records.get(&name.0)? {
            Some(earlier) if earlier.volume_id != volume_id => self.release(name, &earlier)?,
            Some(record) if self.is_used(name, &record)? => return Ok(record),
            _ => {}
        }
        let record = Record { volume_id, is_share, users: BTreeSet::new() };
        self.records.put(&name.0, &record)?;
        Ok(record)
    }

    /// Acquires and connects a volume, and formats it if it is blank.
    fn attach(
        &self,
        volume: &str,
        volume_id: Uuid,
        wanted: Option<FileSystem>,
    ) -> Result<(PathBuf, FileSystem)> {
        if let Some(node) = self.node() {
            self.cluster.try_locate(self.host.id(), &node);
        }
        let (Settings { takeover_delay, transport, .. }, began) = (&self.settings, Instant::now());
        let takeover = Takeover::After(*takeover_delay);
        let (connection, device) = loop {
            match self.cluster.attach(volume, &*self.host, Access::Exclusive, takeover, *transport) {
                // The previous container may still be stopping, or the connections of a dead host have yet to expire.
                Err(error) if error.kind() == ErrorKind::InUse && began.elapsed() < *takeover_delay => {
                    std::thread::sleep(RETRY_INTERVAL);
                }
                result => break result?,
            }
        };
        if connection.volume_id != volume_id {
            self.detach(connection.volume_id)?;
            return Err(Error::new(
                ErrorKind::Conflict,
                format!("mount volume {volume}"),
                "it was just replaced",
            ));
        }
        let file_system = self
            .host
            .ensure_file_system(&device, wanted, &|| self.cluster.is_unwritten(volume, volume_id))?;
        Ok((device, file_system))
    }

    fn attach_and_mount(&self, name: &Name, volume: &VolumeView) -> Result<()> {
        let volume_id = volume.id;
        let read_only = volume.read_only;
        let (target, (device, file_system)) =
            (self.mount_point(name), self.attach(&volume.name, volume_id, None)?);
        if self.mounted_volume(name)? != Some(volume_id) {
            // A dead mount remains if this host was fenced off.
            self.host.unmount(&target)?;
        }
        self.host.mount(&device, &target, file_system, read_only.then(|| "ro".to_owned()).as_slice())?;
        // Docker populates only an empty volume from the image, and databases initialise only an empty directory.
        // This fails if the directory has files, and e2fsck recreates it when needed.
        let _ = fs::remove_dir(target.join("lost+found"));
        if !read_only && let Err(error) = self.host.grow(&target, 0) {
            tracing::warn!(volume = name.0, "the file system keeps its size: {error}");
        }
        tracing::info!(volume = name.0, device = %device.display(), "mounted");
        Ok(())
    }

    /// Makes this machine a member of a share, and mounts that.
    fn mount_share(&self, name: &Name, volume: &VolumeView) -> Result<()> {
        self.cluster.enroll(&*self.host)?;
        if let Some(node) = self.node() {
            self.cluster.try_locate(self.host.id(), &node);
        }
        self.cluster.allow_member(&volume.name, self.host.id(), self.shares.key())?;
        let file_system = volume.labels.get(SHARE_LABEL).and_then(|it| it.parse().ok());
        self.shares.mount(volume.id, &self.mount_point(name), file_system, &[])?;
        tracing::info!(volume = name.0, "mounted as a share");
        Ok(())
    }

    /// Unmounts a share, and ends the membership of this machine.
    fn release_share(&self, name: &Name, volume_id: Uuid) -> Result<()> {
        let target = self.mount_point(name);
        self.host.unmount(&target)?;
        self.shares.leave(volume_id).inspect_err(|error| {
            // A container still has the share. Its locks survive a failover only while this process has a mount too.
            if error.kind() == ErrorKind::InUse && self.shares.is_running(volume_id) {
                let _ = self.shares.mount(volume_id, &target, None, &[]);
            }
        })?;
        self.cluster.deny_member(volume_id, self.host.id())
    }

    /// Releases a volume, unless a container has it in its own mount namespace. That happens after `docker
    /// cp`, which mounts and unmounts under the ID of the running container.
    fn release_unless_busy(&self, name: &Name, record: &Record) -> Result<()> {
        match self.release(name, record) {
            Err(error) if error.kind() == ErrorKind::InUse => Ok(()),
            result => result,
        }
    }

    /// Unmounts, disconnects and unpublishes a volume, and removes its record.
    fn release(&self, name: &Name, record: &Record) -> Result<()> {
        match record.is_share {
            true => self.release_share(name, record.volume_id)?,
            false => self.release_device(name, record.volume_id)?,
        }
        tracing::info!(volume = name.0, "released");
        self.records.remove(&name.0)
    }

    fn release_device(&self, name: &Name, id: Uuid) -> Result<()> {
        self.cluster.disconnect_if_fenced(id, &*self.host)?;
        if self.mounted_volume(name)? == Some(id) && !self.host.is_live(id)? {
            let request = format!("unmount volume {}", name.0);
            return Err(Error::new(ErrorKind::Unavailable, request, "all paths are down")
                .impact("it will be flushed and unmounted once a path has returned"));
        }
        self.host.unmount(&self.mount_point(name))?;
        self.detach(id)
    }

    fn detach(&self, volume_id: Uuid) -> Result<()> {
        self.host.disconnect(volume_id, false)?;
        self.cluster.unpublish_by_id(volume_id, Some(self.host.id()))
    }
}
