//! The shares that one driver has mounted on its machine.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::sleep;
use std::time::Duration;

use ashlar_attach::{Cluster, Error, ErrorKind, FileSystem, Host, KeySeed, Result};
use ashlar_state::MemberKey;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::context::Context;
use crate::member;
use crate::status::{Phase, now};
use crate::{Settings, ganesha};

/// The port of every proxy. Only root can listen on it, so no user can pose as a share while the driver restarts. The kernel
/// takes its own privileged ports from 665 on.
const PROXY_PORT: u16 = 204;
const RECORD_FILE: &str = "proxy.json";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a mount waits for a server, and a departure for the end of this machine's server, in leases.
const WAIT_LEASES_MAX: u32 = 15;
/// How long the kernel may keep a share after its last unmount, such as while a container's mount namespace is destroyed.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// What a restarted driver needs to resume a share. The kernel keeps calling the address that it has mounted.
#[derive(Debug, Deserialize, Serialize)]
struct Record {
    proxy: SocketAddrV4,
    file_system: Option<String>,
}

/// A share that this process takes part in.
#[derive(Clone)]
struct Joined {
    context: Arc<Context>,
    proxy: SocketAddrV4,
    /// The locked directory, which keeps a second process from taking part under the same identity.
    _lock: Arc<File>,
}

/// The shares of one driver. The caller serialises the calls for one volume.
///
/// Mounted shares stall while the process is not running, and continue once a new one has [resumed](Self::resume) them.
pub struct Shares {
    cluster: Cluster,
    host: Arc<dyn Host>,
    seed: KeySeed,
    settings: Settings,
    joined: Mutex<BTreeMap<Uuid, Joined>>,
}

impl Shares {
    /// Creates the empty set for the machine `host`, whose key derives from `seed`. Does not contact the cluster.
    ///
    /// Fails with [`ErrorKind::Invalid`] if the cluster would refuse the lease of `settings`.
    pub fn new(cluster: Cluster, host: Arc<dyn Host>, seed: KeySeed, settings: Settings) -> Result<Self> {
        settings.lease_ms()?;
        Ok(Self { cluster, host, seed, settings, joined: Mutex::default() })
    }

    /// Returns the key with which this machine must be made a member.
    pub fn key(&self) -> MemberKey {
        self.seed.member_key()
    }

    /// Takes part again in all shares that an earlier process has left mounted. Failures are logged.
    pub fn resume(&self) {
        for entry in fs::read_dir(&self.settings.directory).into_iter().flatten().flatten() {
            let Some(volume_id) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
                continue;
            };
            let resume = || match self.read_record(volume_id)? {
                Some(record) if self.host.is_share_in_use(record.proxy)? => {
                    self.join(volume_id, record.file_system.map(|it| it.parse()).transpose()?).map(drop)
                }
                _ => Ok(()),
            };
            resume().unwrap_or_else(|error| tracing::warn!(volume = %volume_id, "{error}"));
        }
    }

    /// Returns true from the first [`Self::mount`] of a volume until [`Self::leave`], also across restarts.
    pub fn contains(&self, volume_id: Uuid) -> bool {
        self.directory(volume_id).exists()
    }

    /// Returns true while this process takes part in the share.
    pub fn is_running(&self, volume_id: Uuid) -> bool {
        self.joined().get(&volume_id).is_some_and(|it| !it.context.status.has_ended())
    }

    /// Mounts a share at `target`, once a member serves it. This machine must be a member, and may become the server.
    ///
    /// A blank volume gets `file_system`, by default XFS if it is large enough. Fails with [`ErrorKind::Conflict`] if the volume
    /// has another file system or other data, or if this machine lacks the NFS client or server. After a failure, the caller
    /// should call [`Self::leave`].
    pub fn mount(
        &self,
        volume_id: Uuid,
        target: &Path,
        file_system: Option<FileSystem>,
        options: &[String],
    ) -> Result<()> {
        if !self.is_running(volume_id) {
            self.host.check_share_client()?;
            ganesha::check_installed()?;
        }
        let Joined { context, proxy, .. } = self.join(volume_id, file_system)?;
        let deadline = self.deadline();
        let request = format!("mount share {volume_id}");
        while !context.is_answered() {
            let failure = context.status.failure.borrow().clone();
            let is_transient =
                |it: &Error| [ErrorKind::Unavailable, ErrorKind::NotFound].contains(&it.kind());
            match failure {
                _ if context.status.has_ended() => {
                    return Err(Error::new(
                        ErrorKind::Conflict,
                        request,
                        "this machine is not one of its members",
                    ));
                }
                Some(error) if !is_transient(&error) || now() > deadline => return Err(error),
                None if now() > deadline => {
                    return Err(Error::new(
                        ErrorKind::Unavailable,
                        request,
                        "its server does not answer this machine",
                    )
                    .hint("check that this machine reaches the address in `ashlar share list`"));
                }
                _ => sleep(POLL_INTERVAL),
            }
        }
        self.host.mount_share(volume_id, proxy, target, options)
    }

    /// Stops taking part in a share. If this machine serves it, another member takes over.
    ///
    /// Fails with [`ErrorKind::InUse`] while the share is mounted on this machine, in any mount namespace.
    pub fn leave(&self, volume_id: Uuid) -> Result<()> {
        let request = format!("leave share {volume_id}");
        let directory = self.directory(volume_id);
        if let Some(Record { proxy, .. }) = self.read_record(volume_id)? {
            let deadline = now() + RELEASE_TIMEOUT;
            while self.host.is_share_in_use(proxy)? {
                if now() > deadline {
                    return Err(Error::new(ErrorKind::InUse, request, "it is still mounted on this machine"));
                }
                sleep(POLL_INTERVAL);
            }
        }
        let joined = self.joined().get(&volume_id).cloned();
        if let Some(Joined { context, .. }) = joined {
            context.status.phase.send_if_modified(|phase| {
                matches!(phase, Phase::Running).then(|| *phase = Phase::Leaving).is_some()
            });
            let deadline = self.deadline();
            while !context.status.has_ended() {
                if now() > deadline {
                    return Err(Error::new(
                        ErrorKind::Unavailable,
                        request,
                        "this machine is still unmounting its volume",
                    ));
                }
                sleep(POLL_INTERVAL);
            }
        }
        self.drop_earlier_server(volume_id)?;
        self.joined().remove(&volume_id);
        // Only known files are removed, because a recursive removal could reach into the volume.
        let files =
            [RECORD_FILE, "proxy.new", "ganesha.conf"].map(|name| fs::remove_file(directory.join(name)));
        match files
            .into_iter()
            .chain([fs::remove_dir(&directory)])
            .filter_map(io::Result::err)
            .find(is_not_absence)
        {
            Some(error) => Err(Error::io("remove", &directory, error)),
            None => Ok(()),
        }
    }

    /// Removes the device and the mount of an earlier process that was the server. Once another member has fenced them, they
    /// would block every `sync` on this machine. The clients resend what that server had not made durable.
    fn drop_earlier_server(&self, volume_id: Uuid) -> Result<()> {
        self.host.disconnect(volume_id, true)?;
        self.host.unmount(&self.directory(volume_id).join("volume"))
    }

    fn deadline(&self) -> Duration {
        now() + WAIT_LEASES_MAX * self.settings.lease
    }

    fn joined(&self) -> MutexGuard<'_, BTreeMap<Uuid, Joined>> {
        self.joined.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn directory(&self, volume_id: Uuid) -> PathBuf {
        self.settings.directory.join(volume_id.to_string())
    }

    fn read_record(&self, volume_id: Uuid) -> Result<Option<Record>> {
        let path = self.directory(volume_id).join(RECORD_FILE);
        match fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Err(error) if !is_not_absence(&error) => Ok(None),
            read => read.map(Some).map_err(|error| Error::io("read", &path, error)),
        }
    }

    /// Starts the member of a share, unless it is running.
    fn join(&self, volume_id: Uuid, file_system: Option<FileSystem>) -> Result<Joined> {
        let earlier = self.joined().get(&volume_id).cloned();
        match earlier {
            Some(joined) if matches!(*joined.context.status.phase.borrow(), Phase::Running) => {
                return Ok(joined.clone());
            }
            // Its mounts have failed for good, and must be gone before the share is mounted again.
            Some(ended) => {
                drop(ended);
                self.leave(volume_id)?;
            }
            None => {}
        }
        let path = self.directory(volume_id);
        let created =
            DirBuilder::new().recursive(true).mode(0o700).create(&path).and_then(|()| path.canonicalize());
        let directory = created.map_err(|error| Error::io("create", &path, error))?;
        let lock = File::open(&directory).map_err(|error| Error::io("open", &directory, error))?;
        lock.try_lock().map_err(|_| {
            Error::new(
                ErrorKind::InUse,
                format!("mount share {volume_id}"),
                "another process on this machine has it",
            )
        })?;
        let earlier = self.read_record(volume_id)?;
        // The mounts of this machine need their proxy even if this fails.
        if earlier.is_some()
            && let Err(error) = self.drop_earlier_server(volume_id)
        {
            tracing::warn!(volume = %volume_id, "{error}");
        }
        let proxy = earlier.map_or_else(new_proxy_address, |it| it.proxy);
        let listener = TcpListener::bind(proxy)
            .map_err(|error| Error::new(ErrorKind::Failed, format!("listen on {proxy}"), error))?;
        let record = Record { proxy, file_system: file_system.map(|it| it.to_string()) };
        write_record(&directory, &record).map_err(|error| Error::io("write to", &directory, error))?;
        let context = Context {
            cluster: self.cluster.clone(),
            host: self.host.clone(),
            key: self.seed.signing_key().clone(),
            settings: self.settings.clone(),
            volume_id,
            file_system,
            directory,
            status: Arc::default(),
        };
        let joined = Joined { context: member::start(context, listener)?, proxy, _lock: Arc::new(lock) };
        self.joined().insert(volume_id, joined.clone());
        Ok(joined)
    }
}

/// Returns a random address in 127.128.0.0/9. If another share has it, the mount fails, and its repetition gets another.
fn new_proxy_address() -> SocketAddrV4 {
    let [high, middle, low, ..] = *Uuid::new_v4().as_bytes();
    SocketAddrV4::new(Ipv4Addr::new(127, high | 128, middle, low.clamp(1, 254)), PROXY_PORT)
}

fn is_not_absence(error: &io::Error) -> bool {
    error.kind() != io::ErrorKind::NotFound
}

fn write_record(directory: &Path, record: &Record) -> io::Result<()> {
    let temporary = directory.join("proxy.new");
    let mut file = File::create(&temporary)?;
    file.write_all(&serde_json::to_vec(record)?)?;
    file.sync_all()?;
    fs::rename(temporary, directory.join(RECORD_FILE))
}
