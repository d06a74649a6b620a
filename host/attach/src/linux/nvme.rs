//! The kernel's NVMe/TCP initiator.

use std::fs::File;
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::disk::Disk;
use super::initiator::{Initiator, Session, socket_address};
use super::system::{attribute, command, entries, run, set_attribute};
use crate::{Error, HostId, Result};

const FABRICS: &str = "/dev/nvme-fabrics";

/// I/O waits for as long as an outage lasts, because an error would shut the file system down. The default of
/// one queue per CPU would need thousands of sockets on a host with many volumes.
const OPTIONS: &str = "transport=tcp,ctrl_loss_tmo=-1,reconnect_delay=2,nr_io_queues=4";

pub struct Nvme;

fn open_fabrics() -> Result<File> {
    File::options().read(true).write(true).open(FABRICS).map_err(|error| {
        Error::io("open", Path::new(FABRICS), error)
            .hint("run as root, after `modprobe nvme-tcp`; a container needs the host's /dev")
    })
}

impl Initiator for Nvme {
    fn sessions(&self) -> Result<Vec<Session>> {
        let session = |directory: PathBuf| {
            let (state, address) = (attribute(&directory, "state")?, attribute(&directory, "address")?);
            let field = |key| address.split(',').find_map(|pair| pair.strip_prefix(key));
            Some(Session {
                target: attribute(&directory, "subsysnqn")?,
                address: socket_address(field("traddr=")?, field("trsvcid=")?),
                is_live: state == "live",
                directory,
            })
        };
        Ok(entries("/sys/class/nvme")?.into_iter().filter_map(session).collect())
    }

    fn prepare(&self, _: &HostId, _: Uuid) -> Result<()> {
        if !Path::new(FABRICS).exists() {
            // If this fails, the next error explains what to do.
            let _ = run(command("modprobe").arg("nvme-tcp"));
        }
        open_fabrics().map(drop)
    }

    fn has_multipath(&self) -> bool {
        attribute(Path::new("/sys/module/nvme_core/parameters"), "multipath").as_deref() == Some("Y")
    }

    fn log_in(&self, host: &HostId, target: &str, address: SocketAddr) -> Result<()> {
        let (ip, port, nqn, id) = (address.ip(), address.port(), host.nqn(), host.uuid());
        let line = format!("{OPTIONS},nqn={target},traddr={ip},trsvcid={port},hostnqn={nqn},hostid={id}");
        open_fabrics()?
            .write_all(line.as_bytes())
            .map_err(|error| Error::io("write", Path::new(FABRICS), error))
    }

    fn disk(&self, session: &Session, volume_id: Uuid) -> Result<Option<Disk>> {
        let is_of_target = |disk: &Disk| disk.attribute("device/subsysnqn").as_ref() == Some(&session.target);
        Ok(Disk::all()?.into_iter().find(|disk| is_of_target(disk) && disk.volume_id() == Some(volume_id)))
    }

    fn log_out(&self, sessions: &[Session], _: Uuid) -> Result<()> {
        // The kernel may have removed a controller meanwhile, and reused its number for another volume.
        let is_current = |it: &&Session| attribute(&it.directory, "subsysnqn").as_ref() == Some(&it.target);
        sessions
            .iter()
            .filter(is_current)
            .try_for_each(|it| set_attribute(&it.directory, "delete_controller", "1"))
    }
}
