//! The kernel's NFS client, for shares.

use std::net::SocketAddrV4;
use std::path::Path;
use std::{fs, io};

use rustix::mount::{UnmountFlags, unmount};
use uuid::Uuid;

use super::mounts::Entry;
use super::system::{command, run, set_attribute};
use crate::{Error, ErrorKind, HostId, Result};

/// The mount options that a user may choose. Others could break locks or failover, or apply only to a local file system,
/// such as `discard`.
const PERMITTED_OPTIONS: &str = "ro rw noatime nodiratime relatime nodev noexec nosuid sync ac noac actimeo acregmin acregmax \
                                 acdirmin acdirmax lookupcache rsize wsize context";

/// Loads the NFS client if necessary. Fails with [`ErrorKind::Conflict`] if the kernel has none.
pub fn check_client() -> Result<()> {
    let is_loaded = || Path::new("/sys/module/nfsv4").exists();
    if !is_loaded() {
        // If this fails, the error below explains what to do.
        let _ = run(command("modprobe").arg("nfsv4"));
    }
    if !is_loaded() && !fs::read_to_string("/proc/filesystems").is_ok_and(|all| all.contains("\tnfs4\n")) {
        return Err(Error::new(
            ErrorKind::Conflict,
            "mount a share",
            "the kernel of this machine has no NFS 4 client",
        )
        .hint("install the kernel module nfsv4; no NFS programs are needed"));
    }
    // Linux 6.19 asks for delegations of directories. Ganesha before 9.11 answers with an error that reaches applications.
    let parameters = Path::new("/sys/module/nfsv4/parameters");
    if super::system::attribute(parameters, "directory_delegations").as_deref() == Some("Y") {
        tracing::warn!(
            "turning off nfsv4.directory_delegations, which the NFS servers of shares do not support"
        );
        set_attribute(parameters, "directory_delegations", "N")?;
    }
    Ok(())
}

/// Returns the options of a mount through `proxy`, with those of `chosen` that are permitted.
pub fn options(proxy: SocketAddrV4, chosen: &[String]) -> String {
    let is_permitted = |option: &&str| {
        // The value of `context` may contain commas, within quotes.
        let name = option.split('=').next().unwrap_or_default();
        PERMITTED_OPTIONS.split_whitespace().any(|it| it == name)
            && (name == "context" || !option.contains(','))
    };
    // With NFS 4.2, recent kernels use READ_PLUS, which the Ganesha of some distributions gets wrong.
    let fixed = format!(
        "vers=4.1,hard,proto=tcp,sec=sys,addr={},port={},clientaddr=127.0.0.1",
        proxy.ip(),
        proxy.port()
    );
    let all = chosen
        .iter()
        .flat_map(|it| if it.starts_with("context=") { vec![it.as_str()] } else { it.split(',').collect() });
    all.filter(is_permitted).chain([fixed.as_str()]).collect::<Vec<_>>().join(",")
}

/// Mounts the share behind `proxy`, without a helper program.
///
/// The kernel names itself to the server after the host name of the mounting process. Two machines with one name would cancel
/// each other's locks, so that process gets a name of its own.
pub fn mount(
    host: &HostId,
    volume_id: Uuid,
    proxy: SocketAddrV4,
    target: &Path,
    options: &str,
) -> Result<()> {
    let script = r#"hostname "$0" && exec mount -i -t nfs4 -o "$1" -- "$2" "$3""#;
    let name = format!("ashlar-{}", host.uuid().simple());
    let source = format!("{}:/{volume_id}", proxy.ip());
    run(command("unshare").args(["--uts", "sh", "-c", script, &name, options, &source]).arg(target))
}

/// Detaches a share. The program `umount` would wait for the server.
pub fn detach(entry: &Entry) -> Result<()> {
    unmount(&entry.target, UnmountFlags::DETACH).map_err(|error| Error::io("unmount", &entry.target, error))
}

/// Fails the requests of a mounted share that wait for its server. From Linux 6.5 on, also fails all later ones.
pub fn abort(entry: &Entry) -> Result<()> {
    set_attribute(&Path::new("/sys/fs/nfs").join(&entry.number), "shutdown", "1")?;
    unmount(&entry.target, UnmountFlags::FORCE | UnmountFlags::DETACH)
        .map_err(|error| Error::io("unmount", &entry.target, error))
}

/// Returns true if the kernel has a client of `proxy`, which it keeps while any mount namespace has that share.
pub fn is_in_use(proxy: SocketAddrV4) -> Result<bool> {
    let path = Path::new("/proc/net/nfsfs/servers");
    let name = proxy.ip().to_string();
    match fs::read_to_string(path) {
        Ok(table) => Ok(table.lines().any(|line| line.split_whitespace().last() == Some(&name))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(Error::io("read", path, error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_that_would_break_a_share_are_dropped() {
        let chosen = ["discard", "noatime,soft", "actimeo=1", "port=2049", "nolock"].map(String::from);
        let options = options("127.128.0.1:204".parse().unwrap(), &chosen);
        assert!(options.starts_with("noatime,actimeo=1,vers=4.1,hard,"), "{options}");
    }
}
