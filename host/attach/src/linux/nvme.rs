//! The kernel's NVMe initiator, over TCP or RDMA.

use std::fs::File;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use ashlar_state::{DhchapSecret, NvmeKey};
use uuid::Uuid;

use super::disk::Disk;
use super::initiator::{Initiator, Session, socket_address};
use super::keyring;
use super::system::{attribute, command, entries, run, set_attribute};
use crate::{Error, ErrorKind, HostId, HostKeys, Result, Transport};

const FABRICS: &str = "/dev/nvme-fabrics";
const RDMA_DEVICES: &str = "/sys/class/infiniband";

/// I/O waits for as long as an outage lasts, because an error would shut the file system down. The default of
/// one queue per CPU would need thousands of sockets on a host with many volumes.
const OPTIONS: &str = "ctrl_loss_tmo=-1,reconnect_delay=2,nr_io_queues=4";

/// The initiator that logs in over one fabric. It lists and ends the sessions of both.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Nvme {
    Tcp,
    Rdma,
}

impl Nvme {
    fn fabric(self) -> &'static str {
        if self == Self::Rdma { "rdma" } else { "tcp" }
    }

    fn open_fabrics(self) -> Result<File> {
        File::options().read(true).write(true).open(FABRICS).map_err(|error| {
            let hint = format!(
                "run as root, after `modprobe nvme-{}`; a container needs the host's /dev",
                self.fabric()
            );
            Error::io("open", Path::new(FABRICS), error).hint(hint)
        })
    }
}

/// Returns the transport of an NVMe session.
pub fn transport(session: &Session) -> Transport {
    let is_rdma = attribute(&session.directory, "transport").as_deref() == Some("rdma");
    if is_rdma { Transport::Rdma } else { Transport::Nvme }
}

/// Fails if no connection to `gateways` over RDMA can succeed.
pub fn check_rdma(keys: &HostKeys, target: &str, gateways: &[Vec<SocketAddr>]) -> Result<()> {
    let (kind, cause, hint) = if keys.tls.is_some() {
        (ErrorKind::Invalid, "this machine has a TLS key, which RDMA would bypass", "use the transport nvme")
    } else if gateways.is_empty() {
        let hint = "set nvmeof.rdma_listen on the gateways, or use the transport nvme";
        (ErrorKind::Invalid, "no gateway offers it over RDMA", hint)
    } else if entries(RDMA_DEVICES)?.is_empty() {
        (
            ErrorKind::Unavailable,
            "this machine has no RDMA device",
            "check `rdma link`, or use the transport nvme",
        )
    } else {
        return Ok(());
    };
    Err(Error::new(kind, format!("connect to {target}"), cause).hint(hint))
}

/// Returns the DH-HMAC-CHAP keys by their names as connect options and sysfs attributes, the host key first.
fn dhchap_options(keys: &HostKeys) -> impl Iterator<Item = (&'static str, &DhchapSecret)> {
    let options = [("dhchap_secret", &keys.dhchap), ("dhchap_ctrl_secret", &keys.controller)];
    options.into_iter().filter_map(|(name, key)| Some((name, key.as_ref()?)))
}

/// Gives the kernel the current keys for `target`. Those of its `sessions` that have other DH-HMAC-CHAP keys
/// authenticate again, without a disconnect.
pub fn install_keys(host: &HostId, keys: &HostKeys, target: &str, sessions: &[Session]) -> Result<()> {
    for Session { directory, .. } in sessions {
        for (name, key) in dhchap_options(keys) {
            // The kernel refuses a key for a controller that was created without one.
            let installed = attribute(directory, name).and_then(|text| DhchapSecret::parse(&text).ok());
            if installed.is_some_and(|installed| installed != *key) {
                set_attribute(directory, name, &key.expose())?;
            }
        }
    }
    keys.tls.as_ref().map_or(Ok(()), |key| keyring::install(key, &host.nqn(), target))
}

impl Initiator for Nvme {
    fn sessions(&self) -> Result<Vec<Session>> {
        let session = |directory: PathBuf| {
            let state = attribute(&directory, "state")?;
            let address = attribute(&directory, "address")?;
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
            let _ = run(command("modprobe").arg(format!("nvme-{}", self.fabric())));
        }
        self.open_fabrics().map(drop)
    }

    fn is_unreachable(&self, error: &io::Error) -> bool {
        // An RDMA address need not have a TCP listener. A refusal shows that its machine is up.
        *self == Self::Tcp || error.kind() != io::ErrorKind::ConnectionRefused
    }

    fn has_multipath(&self) -> bool {
        attribute(Path::new("/sys/module/nvme_core/parameters"), "multipath").as_deref() == Some("Y")
    }

    fn log_in(&self, host: &HostId, keys: &HostKeys, target: &str, address: SocketAddr) -> Result<()> {
        let ip = address.ip();
        let port = address.port();
        let nqn = host.nqn();
        let id = host.uuid();
        let fabric = self.fabric();
        let mut line = format!(
            "transport={fabric},{OPTIONS},nqn={target},traddr={ip},trsvcid={port},hostnqn={nqn},hostid={id}"
        );
        line.extend(dhchap_options(keys).map(|(name, key)| format!(",{name}={}", key.expose())));
        if keys.tls.is_some() {
            line.push_str(",tls");
        }
        self.open_fabrics()?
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
        let with_tls: Vec<_> = sessions.iter().filter(|it| it.directory.join("tls_key").exists()).collect();
        sessions
            .iter()
            .filter(is_current)
            .try_for_each(|it| set_attribute(&it.directory, "delete_controller", "1"))?;
        let remaining = self.sessions()?;
        for ended in with_tls.into_iter().filter(|ended| remaining.iter().all(|it| it.target != ended.target))
        {
            // A leftover key opens nothing, because the name of a publication is never reused.
            let _ = keyring::remove(&ended.target);
        }
        Ok(())
    }
}
