//! The open-iscsi initiator, with multipath-tools if their daemon is running.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::disk::Disk;
use super::initiator::{Initiator, Session, socket_address};
use super::system::{attribute, command, entries, file_name, run, set_attribute};
use crate::{Error, ErrorKind, HostId, HostKeys, Result};

/// The seconds for which I/O waits for a session to recover. `multipathd` shortens it for its paths.
const RECOVERY_TIMEOUT: &str = "86400";

pub struct Iscsi;

fn iscsiadm(record: &[&str], operation: &[&str]) -> Result<()> {
    run(command("iscsiadm").args(record).args(operation))
}

fn update(record: &[&str], name: &str, value: &str) -> Result<()> {
    iscsiadm(record, &["-o", "update", "-n", name, "-v", value])
}

/// Returns the name of the open-iscsi interface that has the initiator name of `host`.
fn interface(host: &HostId) -> String {
    format!("ashlar-{:016x}", host.key())
}

fn session_number(directory: &Path) -> &str {
    file_name(directory).trim_start_matches("session")
}

/// Returns the volume's multipath device. Its WWID ends in the low 100 bits of the volume's UUID.
fn multipath_device(volume_id: Uuid) -> Result<Option<Disk>> {
    let suffix = volume_id.simple().to_string().split_off(7);
    let is_of_volume = |uuid: String| uuid.starts_with("mpath-") && uuid.ends_with(&suffix);
    Ok(Disk::all()?.into_iter().find(|disk| disk.attribute("dm/uuid").is_some_and(is_of_volume)))
}

fn remove_multipath_device(volume_id: Uuid) -> Result<()> {
    let Some(name) = multipath_device(volume_id)?.and_then(|disk| disk.attribute("dm/name")) else {
        return Ok(());
    };
    // The daemon may no longer manage the device.
    let _ = run(command("multipathd").args(["disablequeueing", "map", &name]));
    run(command("multipath").args(["-f", &name]))
}

/// Makes the kernel read the size of a SCSI or multipath device again. NVMe devices need no rescan.
pub fn rescan(disk: &Disk) -> Result<()> {
    let paths = disk.paths();
    for path in paths.iter().chain([disk]).filter(|path| path.directory().join("device/scsi_disk").exists()) {
        set_attribute(path.directory(), "device/rescan", "1")?;
    }
    disk.attribute("dm/name").map_or(Ok(()), |name| run(command("multipathd").args(["resize", "map", &name])))
}

impl Initiator for Iscsi {
    fn sessions(&self) -> Result<Vec<Session>> {
        let session = |directory: PathBuf| {
            let connection =
                format!("/sys/class/iscsi_connection/connection{}:0", session_number(&directory));
            let field = |name| attribute(Path::new(&connection), name).unwrap_or_default();
            Some(Session {
                target: attribute(&directory, "targetname")?,
                address: socket_address(&field("persistent_address"), &field("persistent_port")),
                is_live: attribute(&directory, "state")? == "LOGGED_IN",
                directory,
            })
        };
        Ok(entries("/sys/class/iscsi_session")?.into_iter().filter_map(session).collect())
    }

    fn prepare(&self, host: &HostId, volume_id: Uuid) -> Result<()> {
        // New paths would revive the device of a fenced publication, and with it an outdated page cache.
        let _ = remove_multipath_device(volume_id);
        if let Some(stale) = multipath_device(volume_id)? {
            let cause =
                format!("{} remains from an earlier connection, and is in use", stale.node().display());
            return Err(Error::new(ErrorKind::InUse, "connect the volume", cause).hint("unmount it first"));
        }
        let record = ["-m", "iface", "-I", &interface(host)];
        let shown = command("iscsiadm").args(record).output();
        if shown.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains(&host.iqn())) {
            return Ok(());
        }
        iscsiadm(&record, &["-o", "new"])?;
        update(&record, "iface.initiatorname", &host.iqn())
    }

    fn has_multipath(&self) -> bool {
        let sockets = std::fs::read("/proc/net/unix").unwrap_or_default();
        String::from_utf8_lossy(&sockets).contains("/org/kernel/linux/storage/multipathd")
    }

    fn log_in(&self, host: &HostId, _: &HostKeys, target: &str, address: SocketAddr) -> Result<()> {
        let record = ["-m", "node", "-T", target, "-p", &address.to_string(), "-I", &interface(host)];
        iscsiadm(&record, &["-o", "new"])?;
        update(&record, "node.startup", "manual")
            .and_then(|()| update(&record, "node.session.timeo.replacement_timeout", RECOVERY_TIMEOUT))
            .and_then(|()| iscsiadm(&record, &["--login"]))
            .inspect_err(|_| drop(iscsiadm(&record, &["-o", "delete"])))
    }

    fn disk(&self, session: &Session, volume_id: Uuid) -> Result<Option<Disk>> {
        let Ok(parent) = session.directory.join("device").canonicalize() else { return Ok(None) };
        let is_path =
            |disk: &Disk| disk.directory().starts_with(&parent) && disk.volume_id() == Some(volume_id);
        Ok(multipath_device(volume_id)?.or(Disk::all()?.into_iter().find(is_path)))
    }

    fn merge_paths(&self, disk: Disk, volume_id: Uuid) -> Result<Option<Disk>> {
        if !self.has_multipath() || disk.attribute("dm/name").is_some() {
            return Ok(Some(disk));
        }
        // By default, the daemon ignores unlisted WWIDs. These commands fail until udev has processed the disk.
        // Only the daemon creates the map: `multipath DEVICE` would race with it, and waits for udev without limit.
        let wwid = disk.attribute("device/wwid").unwrap_or_default().replace("naa.", "3");
        let _ = run(command("multipath").arg("-a").arg(disk.node()))
            .and_then(|()| run(command("multipathd").args(["add", "map", &wwid])));
        multipath_device(volume_id)
    }

    fn log_out(&self, sessions: &[Session], volume_id: Uuid) -> Result<()> {
        // A device that is still open stays without paths, and `prepare` refuses to reuse it.
        if let Err(error) = remove_multipath_device(volume_id) {
            tracing::warn!(%volume_id, "the multipath device remains: {error}");
        }
        for session in sessions {
            let ended = iscsiadm(&["-m", "session", "-r", session_number(&session.directory)], &["--logout"]);
            if session.directory.exists() {
                ended?;
            }
        }
        // The records are never used again, and the first deletion covers all portals.
        for session in sessions {
            let _ = iscsiadm(&["-m", "node", "-T", &session.target], &["-o", "delete"]);
        }
        Ok(())
    }
}
