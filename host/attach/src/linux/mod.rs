//! The local Linux machine. All state is read from sysfs and the mount table.

mod disk;
mod format;
mod initiator;
mod iscsi;
mod keyring;
mod mounts;
mod nfs;
mod nvme;
mod system;

use std::collections::BTreeSet;
use std::net::{SocketAddr, SocketAddrV4, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{io, thread};

use uuid::Uuid;

use crate::connection::{GATEWAYS_DEFAULT, PathChoice};
use crate::host::{cannot_flush, not_mounted, prepare_mount, remove_mount_point, still_mounted};
use crate::names::Claim;
use crate::{
    Connection, Error, ErrorKind, FileSystem, Host, HostId, HostKeys, KeyDirectory, Mount, Result, Transport,
    Usage,
};
use disk::{Disk, open_exclusively};
use initiator::{Initiator, Session};
use mounts::Entry;
use nvme::Nvme;
pub use system::command as system_command;
use system::{command, run, wait_for};

/// How long the kernel may take to create, resize or remove a device.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a gateway may take to accept a TCP connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the kernel may take to notice that a session has been terminated.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a device may stay busy after an unmount, such as while a container's mount namespace is destroyed.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

const INITIATORS: [&dyn Initiator; 2] = [&Nvme::Tcp, &iscsi::Iscsi];

/// The machine on which this process runs. It needs root privileges, and the machine's `/dev` and `/sys`.
#[derive(Debug)]
pub struct LinuxHost {
    id: HostId,
    keys: Option<KeyDirectory>,
    gateways_max: u8,
}

impl LinuxHost {
    /// Creates the host. Does not access the system yet.
    pub fn new(id: HostId) -> Self {
        Self { id, keys: None, gateways_max: GATEWAYS_DEFAULT }
    }

    /// Returns the host with the NVMe keys in `directory`.
    #[must_use]
    pub fn with_keys(self, directory: KeyDirectory) -> Self {
        Self { keys: Some(directory), ..self }
    }

    /// Returns the host that connects each volume to `count` gateways.
    #[must_use]
    pub fn with_gateways(self, count: u8) -> Self {
        Self { gateways_max: count, ..self }
    }

    /// Returns the sessions of this identity. Another driver on the same machine has its own.
    fn own_sessions(&self, initiator: &dyn Initiator, volume_id: Uuid) -> Result<Vec<Session>> {
        sessions(initiator, volume_id, |_, claim| claim.host_key == self.id.key())
    }

    fn disk(&self, volume_id: Uuid) -> Result<Option<Disk>> {
        for initiator in INITIATORS {
            for session in self.own_sessions(initiator, volume_id)? {
                if let Some(disk) = initiator.disk(&session, volume_id)? {
                    return Ok(Some(disk));
                }
            }
        }
        Ok(None)
    }

    /// Logs in at the first of `gateways` that respond, until there are enough. Fails only if there is no session afterwards.
    fn add_paths(
        &self,
        initiator: &dyn Initiator,
        keys: &HostKeys,
        target: &str,
        gateways: &[Vec<SocketAddr>],
        present: &[Session],
    ) -> Result<()> {
        let paths = present.iter().filter_map(|it| Some((it.address?, it.is_live))).collect();
        let mut choice = PathChoice::new(gateways, self.gateways_max, paths);
        let addresses = gateways.concat();
        let mut has_path = !present.is_empty();
        let mut failures = Vec::new();
        for (address, probed) in probe(addresses.iter().copied().filter(|address| choice.wants(*address))) {
            if has_path && !initiator.has_multipath() {
                break;
            }
            if !choice.wants(address) {
                continue;
            }
            let probed =
                probed.or_else(|error| if initiator.is_unreachable(&error) { Err(error) } else { Ok(()) });
            match probed.map(|()| initiator.log_in(&self.id, keys, target, address)) {
                Ok(Ok(())) => {
                    choice.add(address);
                    has_path = true;
                }
                Ok(Err(error)) => failures.push(format!("{address}: {error}")),
                Err(error) => failures.push(format!("{address}: {error}")),
            }
        }
        if !has_path {
            let cause = format!("none of its {} paths works ({})", addresses.len(), failures.join("; "));
            return Err(Error::new(ErrorKind::Unavailable, format!("connect to {target}"), cause).hint(
                "check that this host reaches the addresses that the gateways listen on or advertise, and has the \
                 keys that `ashlar host show` lists; TLS also needs tlshd",
            ));
        }
        if present.is_empty() && !failures.is_empty() {
            tracing::warn!(target, "some paths are missing: {}", failures.join("; "));
        }
        Ok(())
    }
}

fn sessions(
    initiator: &dyn Initiator,
    volume_id: Uuid,
    select: impl Fn(&Session, Claim) -> bool,
) -> Result<Vec<Session>> {
    let mut all = initiator.sessions()?;
    all.retain(|it| {
        Claim::parse(&it.target).is_some_and(|claim| claim.volume_id == volume_id && select(it, claim))
    });
    Ok(all)
}

/// Ends the sessions that `list` returns, and waits until they are gone.
fn log_out(
    initiator: &dyn Initiator,
    volume_id: Uuid,
    list: impl Fn() -> Result<Vec<Session>>,
) -> Result<()> {
    let sessions = list()?;
    if sessions.is_empty() {
        return Ok(());
    }
    initiator.log_out(&sessions, volume_id)?;
    wait_for(DEVICE_TIMEOUT, || Ok(list()?.is_empty().then_some(())))?
        .ok_or_else(|| Error::io("remove", &sessions[0].directory, "timed out"))
}

/// Ends the sessions of fenced publications. Linux rejects a second namespace with the same UUID.
fn remove_stale_sessions(connection: &Connection) -> Result<()> {
    let Connection { volume_id, nqn, iqn, .. } = connection;
    for initiator in INITIATORS {
        let others = || sessions(initiator, *volume_id, |it, _| it.target != *nqn && it.target != *iqn);
        // If one stays alive, it has not been fenced off, and `connection` may be the outdated one.
        wait_for(TERMINATION_TIMEOUT, || Ok(others()?.iter().all(|it| !it.is_live).then_some(())))?
            .ok_or_else(|| {
                let cause = "this machine is connected to it through another target";
                Error::new(ErrorKind::InUse, format!("connect volume {volume_id}"), cause)
                    .hint("disconnect it first")
            })?;
        log_out(initiator, *volume_id, others)?;
    }
    Ok(())
}

/// Tries all addresses concurrently. The kernel would wait for minutes for each dead gateway, and block the
/// connection of other volumes meanwhile.
fn probe(addresses: impl Iterator<Item = SocketAddr>) -> Vec<(SocketAddr, io::Result<()>)> {
    let start = |address| {
        thread::spawn(move || (address, TcpStream::connect_timeout(&address, PROBE_TIMEOUT).map(drop)))
    };
    let probes: Vec<_> = addresses.map(start).collect();
    probes.into_iter().filter_map(|probe| probe.join().ok()).collect()
}

fn mounted_volume(target: &Path) -> Result<(Entry, Disk)> {
    let entry = Entry::at(target)?.ok_or_else(|| not_mounted(target))?;
    let disk = entry.disk().filter(|disk| disk.volume_id().is_some()).ok_or_else(|| not_mounted(target))?;
    Ok((entry, disk))
}

fn mounts_of(disk: &Disk) -> Result<Vec<Entry>> {
    Ok(Entry::all()?.into_iter().filter(|entry| entry.disk().as_ref() == Some(disk)).collect())
}

impl Host for LinuxHost {
    fn id(&self) -> &HostId {
        &self.id
    }

    fn keys(&self) -> Result<HostKeys> {
        self.keys.as_ref().map_or(Ok(HostKeys::default()), KeyDirectory::read)
    }

    fn connect(&self, connection: &Connection, transport: Transport) -> Result<PathBuf> {
        let volume_id = connection.volume_id;
        remove_stale_sessions(connection)?;
        // A connected volume keeps its protocol, because a second device would have a separate page cache.
        let transport = match self.own_sessions(&Nvme::Tcp, volume_id)?.first() {
            Some(session) => nvme::transport(session),
            None if self.own_sessions(&iscsi::Iscsi, volume_id)?.is_empty() => transport,
            None => Transport::Iscsi,
        };
        let (initiator, target, gateways): (&dyn Initiator, _, _) = match transport {
            Transport::Nvme => (&Nvme::Tcp, &connection.nqn, &connection.nvme_gateways),
            Transport::Rdma => (&Nvme::Rdma, &connection.nqn, &connection.rdma_gateways),
            Transport::Iscsi => (&iscsi::Iscsi, &connection.iqn, &connection.iscsi_gateways),
        };
        let present = self.own_sessions(initiator, volume_id)?;
        if present.is_empty() {
            initiator.prepare(&self.id, volume_id)?;
        }
        let keys = self.keys()?;
        if transport == Transport::Rdma && present.is_empty() {
            nvme::check_rdma(&keys, target, gateways)?;
        }
        if transport != Transport::Iscsi {
            nvme::install_keys(&self.id, &keys, target, &present)?;
        } else if present.is_empty() && !keys.is_empty() {
            let cause = "this machine has NVMe keys, which iSCSI would bypass";
            return Err(Error::new(ErrorKind::Invalid, format!("connect to {target}"), cause)
                .hint("use the transport nvme"));
        }
        self.add_paths(initiator, &keys, target, gateways, &present).inspect_err(|_| {
            if keys.tls.is_some() {
                let _ = keyring::remove(target);
            }
        })?;
        let ready = || match self.disk(volume_id)? {
            Some(disk) => Ok(initiator.merge_paths(disk, volume_id)?.filter(Disk::is_ready)),
            None => Ok(None),
        };
        if let Some(disk) = wait_for(DEVICE_TIMEOUT, ready)? {
            return Ok(disk.node());
        }
        if present.is_empty() {
            self.disconnect(volume_id, true)?;
        }
        Err(Error::new(ErrorKind::Unavailable, format!("connect to {target}"), "no block device appeared")
            .hint("check `ashlar status` and the kernel log; a container needs the host's /dev"))
    }

    fn volumes(&self) -> Result<BTreeSet<Uuid>> {
        let mut volumes = BTreeSet::new();
        for initiator in INITIATORS {
            let claims = initiator.sessions()?.into_iter().filter_map(|it| Claim::parse(&it.target));
            volumes.extend(claims.filter(|it| it.host_key == self.id.key()).map(|it| it.volume_id));
        }
        Ok(volumes)
    }

    fn device(&self, volume_id: Uuid) -> Result<Option<PathBuf>> {
        Ok(self.disk(volume_id)?.map(|disk| disk.node()))
    }

    fn is_live(&self, volume_id: Uuid) -> Result<bool> {
        INITIATORS.iter().try_fold(false, |is_live, initiator| {
            Ok(is_live || self.own_sessions(*initiator, volume_id)?.iter().any(|session| session.is_live))
        })
    }

    fn disconnect(&self, volume_id: Uuid, force: bool) -> Result<()> {
        if !force && let Some(disk) = self.disk(volume_id)? {
            let device = disk.node();
            if !mounts_of(&disk)?.is_empty() {
                return Err(still_mounted(&device));
            }
            if !self.is_live(volume_id)? {
                return Err(cannot_flush(&device));
            }
            let opened = wait_for(RELEASE_TIMEOUT, || match open_exclusively(&device, false) {
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(None),
                opened => Ok(Some(opened)),
            })?;
            let opened = opened.ok_or_else(|| still_mounted(&device))?;
            opened.and_then(|file| file.sync_all()).map_err(|error| Error::io("flush", &device, error))?;
        }
        INITIATORS.into_iter().try_for_each(|it| log_out(it, volume_id, || self.own_sessions(it, volume_id)))
    }

    fn disconnect_if_fenced(&self, volume_id: Uuid, is_fenced: &dyn Fn() -> Result<bool>) -> Result<()> {
        for initiator in INITIATORS {
            let listed = self.own_sessions(initiator, volume_id)?;
            if !listed.is_empty() && listed.iter().all(|session| !session.is_live) && is_fenced()? {
                tracing::warn!(%volume_id, "this host was fenced off; removing the device");
                // A later publication has another target name.
                let was_listed = |session: &Session, _| listed.iter().any(|it| it.target == session.target);
                log_out(initiator, volume_id, || sessions(initiator, volume_id, was_listed))?;
            }
        }
        Ok(())
    }

    fn ensure_file_system(
        &self,
        device: &Path,
        wanted: Option<FileSystem>,
        is_unwritten: &dyn Fn() -> Result<bool>,
    ) -> Result<FileSystem> {
        format::ensure(device, wanted, is_unwritten)
    }

    fn mount(&self, device: &Path, target: &Path, file_system: FileSystem, options: &[String]) -> Result<()> {
        // A clone has the UUID of its origin, which XFS rejects by default.
        let default = if file_system == FileSystem::Xfs { "nouuid" } else { "errors=remount-ro" };
        let options = options.iter().fold(default.to_owned(), |all, option| format!("{all},{option}"));
        let volume_id = Disk::of_node(device).and_then(|disk| disk.volume_id());
        let wanted = Mount { volume_id, is_block: false, read_only: mounts::is_read_only(&options) };
        if prepare_mount(target, self.mount_at(target)?, wanted)? {
            run(command("mount")
                .args(["-t", &file_system.to_string(), "-o", &options, "--"])
                .args([device, target]))?;
        }
        Ok(())
    }

    fn bind(&self, source: &Path, target: &Path, read_only: bool) -> Result<()> {
        let wanted = match self.mount_at(source)? {
            Some(mount) => Mount { read_only: read_only || mount.read_only, ..mount },
            None => Mount {
                volume_id: Disk::of_node(source).and_then(|it| it.volume_id()),
                is_block: true,
                read_only,
            },
        };
        if !prepare_mount(target, self.mount_at(target)?, wanted)? {
            return Ok(());
        }
        let mount = |options| run(command("mount").args(["-o", options, "--"]).args([source, target]));
        mount(if read_only { "bind,ro" } else { "bind" })?;
        // BusyBox ignores `ro` for a new bind mount.
        if read_only && self.mount_at(target)? != Some(wanted) {
            mount("remount,bind,ro").inspect_err(|_| drop(self.unmount(target)))?;
        }
        Ok(())
    }

    fn unmount(&self, target: &Path) -> Result<()> {
        while let Some(entry) = Entry::at(target)? {
            match entry.share {
                Some(_) => nfs::detach(&entry)?,
                None => run(command("umount").arg(entry.target))?,
            }
        }
        remove_mount_point(target)
    }

    fn mount_at(&self, target: &Path) -> Result<Option<Mount>> {
        Ok(Entry::at(target)?.map(|entry| entry.mount()))
    }

    fn grow(&self, target: &Path, min_bytes: u64) -> Result<u64> {
        let (entry, disk) = mounted_volume(target)?;
        let request = format!("grow the volume at {}", target.display());
        if disk.size_bytes()? < min_bytes {
            iscsi::rescan(&disk)?;
        }
        let size =
            wait_for(DEVICE_TIMEOUT, || Ok(Some(disk.size_bytes()?).filter(|size| *size >= min_bytes)))?;
        let size = size.ok_or_else(|| {
            Error::new(ErrorKind::OutOfRange, &request, format!("its device has less than {min_bytes} bytes"))
                .hint("expand the volume first")
        })?;
        if !entry.is_block() {
            let writable = mounts_of(&disk)?.into_iter().find(|it| !it.read_only && !it.is_block());
            let writable =
                writable.ok_or_else(|| Error::new(ErrorKind::Conflict, request, "it is read-only"))?;
            match entry.file_system.parse()? {
                FileSystem::Ext4 => run(command("resize2fs").arg(disk.node()))?,
                FileSystem::Xfs => run(command("xfs_growfs").arg(writable.target))?,
            }
        }
        Ok(size)
    }

    fn usage(&self, target: &Path) -> Result<Usage> {
        if Entry::at(target)?.is_none_or(|entry| entry.share.is_none()) {
            let (entry, disk) = mounted_volume(target)?;
            if entry.is_block() {
                return Ok(Usage { total_bytes: disk.size_bytes()?, ..Usage::default() });
            }
        }
        let stat =
            rustix::fs::statvfs(target).map_err(|error| Error::io("get the usage of", target, error))?;
        Ok(Usage {
            total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
            used_bytes: stat.f_blocks.saturating_sub(stat.f_bfree).saturating_mul(stat.f_frsize),
            available_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            total_inodes: stat.f_files,
            used_inodes: stat.f_files.saturating_sub(stat.f_ffree),
            available_inodes: stat.f_ffree,
        })
    }

    fn check_share_client(&self) -> Result<()> {
        nfs::check_client()
    }

    fn mount_share(
        &self,
        volume_id: Uuid,
        proxy: SocketAddrV4,
        target: &Path,
        options: &[String],
    ) -> Result<()> {
        let options = nfs::options(proxy, options);
        let wanted =
            Mount { volume_id: Some(volume_id), is_block: false, read_only: mounts::is_read_only(&options) };
        if prepare_mount(target, self.mount_at(target)?, wanted)? {
            nfs::mount(&self.id, volume_id, proxy, target, &options)?;
        }
        Ok(())
    }

    fn share_mounts(&self, volume_id: Uuid) -> Result<Vec<PathBuf>> {
        Ok(Entry::all()?.into_iter().filter(|it| it.share == Some(volume_id)).map(|it| it.target).collect())
    }

    fn is_share_in_use(&self, proxy: SocketAddrV4) -> Result<bool> {
        nfs::is_in_use(proxy)
    }

    fn abort_share(&self, volume_id: Uuid) -> Result<()> {
        Entry::all()?.iter().rev().filter(|entry| entry.share == Some(volume_id)).try_for_each(nfs::abort)
    }
}
