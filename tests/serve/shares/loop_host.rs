//! A host that mounts real file systems without a kernel initiator: QEMU's iSCSI client exports a volume through FUSE, under a
//! loop device. The kernel's NFS client is faked. Tests reach the proxies with libnfs instead.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use ashlar_attach::*;

use crate::harness::node::TIMEOUT;

pub struct LoopHost {
    fake: FakeHost,
    directory: PathBuf,
    /// The QEMU process of each connected volume.
    daemons: Mutex<BTreeMap<Uuid, Child>>,
    /// The mount point of each volume that this host has mounted itself.
    mounts: Mutex<BTreeSet<PathBuf>>,
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().unwrap();
    let failure =
        || Error::new(ErrorKind::Failed, format!("run {command:?}"), String::from_utf8_lossy(&output.stderr));
    output.status.success().then_some(()).ok_or_else(failure)
}

impl LoopHost {
    pub fn new(id: HostId, directory: PathBuf) -> Self {
        Self { fake: FakeHost::new(id), directory, daemons: Mutex::default(), mounts: Mutex::default() }
    }

    fn export(&self, volume_id: Uuid) -> PathBuf {
        self.directory.join(format!("{volume_id}.disk"))
    }
}

/// Implements methods of [`Host`] by those of the fake.
macro_rules! faked {
    ($($method:ident($($name:ident: $type:ty),*) -> $result:ty;)*) => {$(
        fn $method(&self, $($name: $type),*) -> $result {
            self.fake.$method($($name),*)
        }
    )*};
}

impl Host for LoopHost {
    faked! {
        id() -> &HostId;
        keys() -> Result<HostKeys>;
        volumes() -> Result<BTreeSet<Uuid>>;
        device(volume_id: Uuid) -> Result<Option<PathBuf>>;
        bind(source: &Path, target: &Path, read_only: bool) -> Result<()>;
        mount_at(target: &Path) -> Result<Option<Mount>>;
        usage(target: &Path) -> Result<Usage>;
        check_share_client() -> Result<()>;
        mount_share(volume_id: Uuid, proxy: SocketAddrV4, target: &Path, options: &[String]) -> Result<()>;
        share_mounts(volume_id: Uuid) -> Result<Vec<PathBuf>>;
        is_share_in_use(proxy: SocketAddrV4) -> Result<bool>;
        abort_share(volume_id: Uuid) -> Result<()>;
    }

    fn connect(&self, connection: &Connection, _: Transport) -> Result<PathBuf> {
        let (Connection { volume_id, iqn, nsid, .. }, export) =
            (connection, self.export(connection.volume_id));
        if self.is_live(*volume_id)? {
            return Ok(export);
        }
        fs::write(&export, "").unwrap();
        let (portal, initiator) = (connection.iscsi_gateways[0][0], self.id().iqn());
        let device =
            format!("node-name=d,driver=iscsi,transport=tcp,portal={portal},target={iqn},lun={nsid}");
        let mut command = Command::new("qemu-storage-daemon");
        command.arg("--blockdev").arg(format!("{device},initiator-name={initiator}"));
        command
            .arg("--export")
            .arg(format!("fuse,id=e,node-name=d,mountpoint={},writable=on", export.display()));
        self.daemons.lock().unwrap().insert(*volume_id, command.spawn().unwrap());
        let began = Instant::now();
        while fs::metadata(&export).map_or(0, |it| it.len()) == 0 {
            if !self.is_live(*volume_id)? || began.elapsed() > TIMEOUT {
                return Err(Error::new(
                    ErrorKind::Unavailable,
                    "connect",
                    "QEMU has not exported the volume",
                ));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(export)
    }

    fn is_live(&self, volume_id: Uuid) -> Result<bool> {
        Ok(self
            .daemons
            .lock()
            .unwrap()
            .get_mut(&volume_id)
            .is_some_and(|it| it.try_wait().unwrap().is_none()))
    }

    fn disconnect(&self, volume_id: Uuid, _: bool) -> Result<()> {
        let daemon = self.daemons.lock().unwrap().remove(&volume_id);
        if let Some(mut daemon) = daemon {
            daemon.kill().and_then(|()| daemon.wait()).unwrap();
            let _ = run(Command::new("umount").arg("-cl").arg(self.export(volume_id)));
        }
        Ok(())
    }

    fn disconnect_if_fenced(&self, volume_id: Uuid, is_fenced: &dyn Fn() -> Result<bool>) -> Result<()> {
        if is_fenced()? { self.disconnect(volume_id, true) } else { Ok(()) }
    }

    fn ensure_file_system(
        &self,
        device: &Path,
        wanted: Option<FileSystem>,
        is_unwritten: &dyn Fn() -> Result<bool>,
    ) -> Result<FileSystem> {
        LinuxHost::new(self.id().clone()).ensure_file_system(device, wanted, is_unwritten)
    }

    fn mount(&self, device: &Path, target: &Path, file_system: FileSystem, options: &[String]) -> Result<()> {
        // All machines of a test have one kernel, in which a paused one still has the file system's UUID.
        let own = if file_system == FileSystem::Xfs { "nouuid" } else { "rw" };
        fs::create_dir_all(target).unwrap();
        // `mount -o loop` would examine all loop devices, and wait for that of a paused machine.
        let script = r#"set -e; loop=$(losetup -f --show "$0"); trap 'losetup -d $loop' EXIT; mount -o "$1" $loop "$2""#;
        run(Command::new("sh")
            .args(["-c", script])
            .arg(device)
            .arg(format!("{own},{}", options.join(",")))
            .arg(target))?;
        self.mounts.lock().unwrap().insert(target.to_owned());
        Ok(())
    }

    fn unmount(&self, target: &Path) -> Result<()> {
        if self.mounts.lock().unwrap().remove(target) {
            run(Command::new("umount").arg("-c").arg(target))?;
        }
        self.fake.unmount(target)
    }

    /// QEMU's export keeps its size.
    fn grow(&self, _: &Path, min_bytes: u64) -> Result<u64> {
        Ok(min_bytes)
    }
}
