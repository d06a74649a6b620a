//! The NFS server of one share: an NFS-Ganesha process, and its records on the volume.
//!
//! | Path on the volume | Contents |
//! |---|---|
//! | `files/` | what the clients see |
//! | `.ashlar-share/v4recov/`, `v4old/` | one directory for each client that may reclaim its locks; Ganesha maintains them |
//! | `.ashlar-share/epoch` | the number of the latest start of a server |
//! | `.ashlar-share/reserve` | space that is freed for those records when a server starts |

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_attach::{Error, ErrorKind, Result, system_command};
use rustix::fs::{FallocateFlags, fallocate};
use uuid::Uuid;

use crate::Settings;

/// The port on which Ganesha listens in its own network namespace.
pub const NFS_PORT: u16 = 2049;

const FILES: &str = "files";
const RECORDS: &str = ".ashlar-share";
const RESERVE_BYTES: u64 = 2 << 20;
/// Maximum number of files and directories in [`RECORDS`]. A client has a few.
const RECORDS_MAX: usize = 100_000;

/// Prepares Ganesha's namespaces, and then becomes Ganesha. An empty `/run` hides the machine's rpcbind and D-Bus, where
/// Ganesha would take the place of another NFS server.
const LAUNCHER: &str = "ip link set lo up && mount -t tmpfs ashlar-share /run && mkdir /run/ganesha && \
                        exec ganesha.nfsd -F -L STDERR -p /run/ganesha/pid -f \"$0\" -E \"$1\"";

/// Checks that the programs of a server are installed.
pub fn check_installed() -> Result<()> {
    let script =
        "for name in ganesha.nfsd setpriv unshare ip; do command -v $name >/dev/null || echo $name; done";
    let output = system_command("sh").args(["-c", script]).output();
    let missing =
        output.map_or_else(|_| "sh".to_owned(), |it| String::from_utf8_lossy(&it.stdout).into_owned());
    if missing.is_empty() {
        return Ok(());
    }
    let cause = format!("this machine lacks {}", missing.trim().replace('\n', ", "));
    Err(Error::new(ErrorKind::Conflict, "take part in a share", cause).hint(
        "any member may have to serve it: install nfs-ganesha, nfs-ganesha-vfs, util-linux and iproute2",
    ))
}

/// The mounted file system of a share.
pub struct Layout {
    root: PathBuf,
}

impl Layout {
    /// Opens the file system at `root`, and creates the directories if it is empty.
    ///
    /// Fails with [`ErrorKind::Conflict`] if it has other files, which the clients would not see, or if its records lead
    /// out of the volume.
    pub fn open(root: &Path) -> Result<Self> {
        let failed = |error| Error::io("prepare the share in", root, error);
        let this = Self { root: root.to_owned() };
        if let Some(path) = this.find_foreign_entry().map_err(failed)? {
            let cause = format!("{path:?} on the volume is neither a directory nor a regular file");
            return Err(Error::new(ErrorKind::Conflict, "serve the share", cause)
                .impact("the files are unchanged")
                .hint("mount the volume as an ordinary one, and remove that entry"));
        }
        if !this.record("").is_dir() {
            for entry in fs::read_dir(root).map_err(failed)? {
                if entry.map_err(failed)?.file_name() != "lost+found" {
                    return Err(Error::new(
                        ErrorKind::Conflict,
                        "serve the share",
                        "the volume has files, but is not a share",
                    )
                    .impact("the files are unchanged")
                    .hint("create a new share, and copy the files into it"));
                }
            }
        }
        // The records come first, because they mark the file system as a share.
        let directories = [this.record("v4recov"), this.record("v4old"), root.join(FILES)];
        directories.iter().try_for_each(fs::create_dir_all).map_err(failed)?;
        Ok(this)
    }

    /// Returns a symbolic link, a device or the like among the paths that this process and Ganesha use as root.
    ///
    /// A tenant can write any file system onto a volume before it becomes a share. A link in place of a record would make root
    /// overwrite or delete a file of this machine. Nobody can add a link later, because clients see only the inside of `files`.
    fn find_foreign_entry(&self) -> io::Result<Option<PathBuf>> {
        let mut pending = vec![PathBuf::from(RECORDS), PathBuf::from(FILES)];
        let mut count = 0;
        while let Some(path) = pending.pop() {
            let kind = match fs::symlink_metadata(self.root.join(&path)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                metadata => metadata?.file_type(),
            };
            if !kind.is_dir() && !kind.is_file() {
                return Ok(Some(path));
            }
            if kind.is_dir() && path != Path::new(FILES) {
                for entry in fs::read_dir(self.root.join(&path))? {
                    count += 1;
                    if count > RECORDS_MAX {
                        return Err(io::Error::other(format!(
                            "{RECORDS} has more than {RECORDS_MAX} entries"
                        )));
                    }
                    pending.push(path.join(entry?.file_name()));
                }
            }
        }
        Ok(None)
    }

    fn record(&self, name: &str) -> PathBuf {
        self.root.join(RECORDS).join(name)
    }

    fn open_record(&self, name: &str) -> io::Result<File> {
        File::options().read(true).write(true).create(true).truncate(false).open(self.record(name))
    }

    /// Fails if the file system has shut down or has become read-only, as it does after an I/O error.
    pub fn check(&self) -> Result<()> {
        self.open_record("epoch").map(drop).map_err(|error| Error::io("write to", &self.root, error))
    }

    /// Sets space aside for the next start. A full file system could otherwise not record its clients.
    pub fn reserve(&self) {
        // If the file system is full, the next call tries again.
        if let Ok(file) = self.open_record("reserve")
            && file.metadata().is_ok_and(|it| it.len() < RESERVE_BYTES)
        {
            let _ = fallocate(&file, FallocateFlags::empty(), 0, RESERVE_BYTES);
        }
    }

    /// Prepares the records for a new server, and returns its epoch.
    ///
    /// The epoch is the verifier of unstable writes (RFC 8881, section 18.32.3). If two servers had the same one, a client would
    /// not resend the writes that the first had lost. Ganesha's default, the second of its start, can repeat.
    fn begin_epoch(&self) -> io::Result<u64> {
        self.open_record("reserve")?.set_len(0)?;
        // Ganesha forgets the clients in v4old when it starts. They are there if its predecessor died during the grace period.
        for entry in fs::read_dir(self.record("v4old"))? {
            let entry = entry?;
            let current = self.record("v4recov");
            let current = current.join(entry.file_name());
            if !current.exists() {
                fs::rename(entry.path(), current)?;
            }
        }
        let file = self.open_record("epoch")?;
        let mut bytes = [0; 8];
        file.read_at(&mut bytes, 0)?;
        // The time keeps the epoch rising after the volume was restored to a snapshot.
        let seconds = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let epoch = seconds.max(u64::from_le_bytes(bytes).wrapping_add(1));
        file.write_all_at(&epoch.to_le_bytes(), 0)?;
        file.sync_all()?;
        Ok(epoch)
    }

    fn configuration(&self, volume_id: Uuid, settings: &Settings) -> io::Result<String> {
        let root = self.root.to_str().filter(|path| !path.contains(['"', '\\', '\n']));
        let root = root.ok_or_else(|| io::Error::other("Ganesha cannot be given this path"))?;
        let lease = settings.nfs_lease().as_secs();
        let grace = settings.nfs_grace().as_secs();
        let (fsid_major, fsid_minor) = volume_id.as_u64_pair();
        // Clients recognise a server by its owner and scope, so all servers of the share have the same.
        Ok(format!(
            r#"NFS_CORE_PARAM {{
    NFS_Port = {NFS_PORT}; Protocols = 4; Enable_UDP = false; Enable_NLM = false; Enable_RQUOTA = false;
    Clustered = false; RPC_Max_Connections = 4096; Allow_Set_Io_Flusher_Fail = true;
}}
NFS_KRB5 {{ Active_krb5 = false; }}
NFSV4 {{
    Minor_Versions = 0, 1; Lease_Lifetime = {lease}; Grace_Period = {grace};
    RecoveryBackend = fs; RecoveryRoot = "{root}/{RECORDS}";
    Server_Owner = "ashlar-{volume_id}"; Server_Scope = "ashlar-{volume_id}";
    Only_Numeric_Owners = true; UseGetpwnam = true;
}}
EXPORT {{
    Export_Id = 1; Path = "{root}/{FILES}"; Pseudo = "/{volume_id}"; Filesystem_Id = {}.{};
    Access_Type = RW; Squash = none; SecType = sys; Protocols = 4; Transports = TCP;
    FSAL {{ Name = VFS; }}
}}
"#,
            fsid_major >> 1,
            fsid_minor >> 1
        ))
    }
}

/// Logs a message of Ganesha. Each start has dozens, and some complain about services that a share does not use.
fn log(volume: Uuid, line: &str) {
    const ROUTINE: [&str; 7] =
        [":EVENT :", ":WARN :", ":NULL :", ":DBUS :", ":NFS CB :", "Cannot register", "Unknown parameter"];
    match line.split_once("] ").map_or(line, |(_, message)| message) {
        // architecture: allows wording, because this only chooses the level of the log entry
        message if message.contains("IN GRACE") => tracing::info!(%volume, "ganesha: {message}"),
        // architecture: allows wording, because this only chooses the level of the log entry
        message if ROUTINE.iter().any(|it| message.contains(it)) => {
            tracing::debug!(%volume, "ganesha: {message}")
        }
        message => tracing::warn!(%volume, "ganesha: {message}"),
    }
}

/// A running Ganesha. It is killed when this value is dropped, or when the thread that started it ends.
pub struct Ganesha(Child);

impl Ganesha {
    /// Starts a server for `layout`, with its configuration in `directory`. Returns it with its network namespace, which nothing
    /// but the proxy can reach. It does not listen yet.
    pub fn start(
        layout: &Layout,
        directory: &Path,
        volume_id: Uuid,
        settings: &Settings,
    ) -> Result<(Self, File)> {
        let start = || -> io::Result<_> {
            let epoch = layout.begin_epoch()?;
            let path = directory.join("ganesha.conf");
            fs::write(&path, layout.configuration(volume_id, settings)?)?;
            let mut command = system_command("setpriv");
            command.args(["--pdeathsig", "KILL", "unshare", "--net", "--mount", "--propagation", "slave"]);
            command.args(["sh", "-c", LAUNCHER]).arg(path).arg(epoch.to_string()).stdin(Stdio::null());
            // File handles contain the file system's UUID, which must not come from a cache about an earlier device.
            let mut this = Self(command.env("BLKID_FILE", "/dev/null").stderr(Stdio::piped()).spawn()?);
            let messages = BufReader::new(this.0.stderr.take().expect("it is piped"));
            std::thread::spawn(move || {
                for line in messages.split(b'\n').map_while(io::Result::ok) {
                    log(volume_id, &String::from_utf8_lossy(&line));
                }
            });
            let namespace = this.namespace()?;
            Ok((this, namespace))
        };
        start().map_err(|error| Error::new(ErrorKind::Failed, "start the NFS server", error))
    }

    /// Waits until the process has left the network namespace of this one.
    fn namespace(&mut self) -> io::Result<File> {
        let own = fs::metadata("/proc/self/ns/net")?.ino();
        loop {
            if let Some(status) = self.0.try_wait()? {
                return Err(io::Error::other(format!("it has ended with {status}")));
            }
            let namespace = File::open(format!("/proc/{}/ns/net", self.0.id()))?;
            if namespace.metadata()?.ino() != own {
                return Ok(namespace);
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Fails if the process has ended.
    pub fn check(&mut self) -> Result<()> {
        let cause = match self.0.try_wait() {
            Ok(None) => return Ok(()),
            Ok(Some(status)) => format!("the NFS server has ended with {status}"),
            Err(error) => error.to_string(),
        };
        Err(Error::new(ErrorKind::Failed, "serve the share", cause)
            .hint("see its messages in the driver's log"))
    }
}

impl Drop for Ganesha {
    /// An orderly shutdown would gain nothing: the clients resend what the server has not made durable.
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
