//! The work of a member from the acquisition of a lease to its end: connect the volume, mount it, and run the NFS server.
//!
//! Any access to the volume can block for as long as the volume has no path. That must neither delay the lease nor keep the
//! NFS server alive, so the work has three threads: one supervises the NFS server, one looks after the file system, and one
//! ends blocked I/O once this machine has been fenced.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::{self, JoinHandle, sleep};
use std::time::Duration;

use ashlar_api::MemberCommand;
use ashlar_attach::{Error, ErrorKind, FileSystem, Result};
use ashlar_state::Name;

use crate::context::Context;
use crate::election::Duty;
use crate::ganesha::{Ganesha, Layout};
use crate::status::{SharedTime, now};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);
const PATH_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The times after which a server gives up, in leases: for its start, without a path to the volume, and without an answer from
/// its NFS server.
const START_LEASES_MAX: u32 = 30;
const PATHLESS_LEASES_MAX: u32 = 3;
const SILENT_LEASES_MAX: u32 = 8;

/// What the threads of one server share.
#[derive(Default)]
struct Progress {
    /// The server counts as stuck at this time, unless it makes progress.
    deadline: SharedTime,
    must_stop: AtomicBool,
    /// True once the cluster has ended the lease.
    is_fenced: AtomicBool,
    is_done: AtomicBool,
}

/// One term of this machine as the server.
pub struct Server {
    context: Arc<Context>,
    progress: Arc<Progress>,
    thread: JoinHandle<()>,
}

impl Server {
    /// Starts to serve under the lease with `target`.
    pub fn start(context: &Arc<Context>, target: Name) -> Self {
        let progress = Arc::new(Progress::default());
        progress.deadline.set(now() + START_LEASES_MAX * context.settings.lease);
        let term = Term { context: context.clone(), progress: progress.clone() };
        Self { context: context.clone(), progress, thread: thread::spawn(move || term.run(&target)) }
    }

    /// Returns [`Duty::Serving`] while the lease is worth keeping.
    pub fn duty(&self) -> Duty {
        let is_useful = !self.is_finished()
            && !self.progress.is_fenced.load(SeqCst)
            && now() < self.progress.deadline.get();
        if is_useful { Duty::Serving } else { Duty::Unfit }
    }

    pub fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }

    /// Ends the term with a clean unmount, if that takes no longer than a lease.
    pub fn stop(&self) {
        self.progress.stop(&self.context);
    }

    /// Ends the term after the cluster has ended the lease, or may do so at any moment.
    pub fn abandon(&self) {
        // The clients must not see the errors that the removal of the device causes.
        self.context.status.valid_until.set(Duration::ZERO);
        self.stop();
        self.progress.is_fenced.store(true, SeqCst);
    }
}

impl Progress {
    fn stop(&self, context: &Context) {
        if !self.must_stop.swap(true, SeqCst) {
            self.deadline.set(now() + context.settings.lease);
        }
        context.status.nfs_server.send_replace(None);
    }
}

struct Term {
    context: Arc<Context>,
    progress: Arc<Progress>,
}

fn gives_up(cause: &str) -> Error {
    Error::new(ErrorKind::Unavailable, "serve the share", cause)
}

impl Term {
    fn mount_point(&self) -> PathBuf {
        self.context.directory.join("volume")
    }

    fn must_stop(&self) -> bool {
        self.progress.must_stop.load(SeqCst)
    }

    /// Ends the term because of `result`, if that is an error.
    fn stop_after(&self, result: Result<()>) {
        if let Err(error) = result
            && !self.must_stop()
        {
            tracing::warn!(volume = %self.context.volume_id, "giving up the share: {error}");
            self.context.status.failure.send_replace(Some(error));
        }
        self.progress.stop(&self.context);
    }

    fn run(&self, target: &Name) {
        let Context { host, volume_id, .. } = &*self.context;
        thread::scope(|scope| {
            scope.spawn(|| self.end_io_once_fenced());
            match self.mount(target) {
                Ok(layout) => thread::scope(|scope| {
                    scope.spawn(|| self.stop_after(self.look_after(&layout)));
                    let mut running = None;
                    self.stop_after(self.supervise(&layout, &mut running));
                }),
                Err(error) => self.stop_after(Err(error)),
            }
            // The unmount has flushed all that can be flushed.
            for result in [host.unmount(&self.mount_point()), host.disconnect(*volume_id, true)] {
                result.unwrap_or_else(|error| tracing::warn!(volume = %volume_id, "{error}"));
            }
            self.progress.is_done.store(true, SeqCst);
        });
        tracing::info!(volume = %volume_id, "no longer serving the share");
    }

    fn end_io_once_fenced(&self) {
        while !self.progress.is_done.load(SeqCst) {
            if self.progress.is_fenced.load(SeqCst) {
                // The next round repeats a failure.
                let _ = self.context.host.disconnect_if_fenced(self.context.volume_id, &|| Ok(true));
            }
            sleep(CHECK_INTERVAL);
        }
    }

    /// Gets access to the volume, formats it if it is blank, and mounts it.
    fn mount(&self, target: &Name) -> Result<Layout> {
        let context = &*self.context;
        let mount_point = self.mount_point();
        let share =
            context.command(&context.cluster, MemberCommand::Attach { target: target.to_string() })?;
        let device = self.connect()?;
        // An earlier process may have left the mount of a device that is gone now.
        context.host.unmount(&mount_point)?;
        let file_system = self.ensure_file_system(&device, &share.volume, share.size_bytes)?;
        // NFS promises that a change of a directory or of a file's size is durable once it is acknowledged. Ganesha leaves that
        // to the file system.
        let durability = if file_system == FileSystem::Xfs { "wsync" } else { "sync" };
        let options = [durability, "discard", "nodev", "nosuid"].map(str::to_owned);
        context.host.mount(&device, &mount_point, file_system, &options)?;
        Layout::open(&mount_point)
    }

    /// Connects the paths to the volume that are missing.
    fn connect(&self) -> Result<PathBuf> {
        let Context { cluster, host, volume_id, settings, .. } = &*self.context;
        let connection = cluster.connection(*volume_id, host.id())?;
        host.connect(&connection.ok_or_else(|| gives_up("this machine has been fenced"))?, settings.transport)
    }

    fn ensure_file_system(&self, device: &Path, volume: &str, size_bytes: u64) -> Result<FileSystem> {
        let Context { cluster, host, volume_id, file_system: wanted, .. } = &*self.context;
        let ensure =
            |wanted| host.ensure_file_system(device, wanted, &|| cluster.is_unwritten(volume, *volume_id));
        if wanted.is_some() || FileSystem::Xfs.check_size(size_bytes).is_err() {
            return ensure(*wanted);
        }
        // XFS is only the preference for a blank volume.
        ensure(Some(FileSystem::Xfs))
            .or_else(|it| if it.kind() == ErrorKind::Conflict { ensure(None) } else { Err(it) })
    }

    /// Keeps the NFS server `running` while the lease is valid.
    fn supervise(&self, layout: &Layout, running: &mut Option<Ganesha>) -> Result<()> {
        let Context { status, settings, host, volume_id, directory, .. } = &*self.context;
        let mut started_at = now();
        let mut had_path_at = now();
        while !self.must_stop() {
            self.progress.deadline.set(now() + PATHLESS_LEASES_MAX * settings.lease);
            if status.valid_until.elapsed() > settings.lease && running.is_some() {
                // No traffic passes, so Ganesha would soon expire its clients, and free their locks. After a restart, the clients
                // reclaim those instead.
                tracing::warn!(volume = %volume_id, "stopping the NFS server until the cluster confirms the lease");
                status.nfs_server.send_replace(None);
                *running = None;
            } else if status.is_valid() && running.is_none() {
                let (ganesha, namespace) = Ganesha::start(layout, directory, *volume_id, settings)?;
                (*running, started_at, had_path_at) = (Some(ganesha), now(), now());
                status.nfs_server.send_replace(Some(Arc::new(namespace)));
                tracing::info!(volume = %volume_id, "serving the share");
            }
            if let Some(ganesha) = running {
                ganesha.check()?;
                had_path_at = if host.is_live(*volume_id)? { now() } else { had_path_at };
                if now() > had_path_at + PATHLESS_LEASES_MAX * settings.lease {
                    return Err(gives_up("all paths from this machine to the volume are down"));
                }
                if now() > started_at.max(status.answered_at.get()) + SILENT_LEASES_MAX * settings.lease {
                    return Err(gives_up("the NFS server does not answer at the share's address"));
                }
            }
            sleep(CHECK_INTERVAL);
        }
        Ok(())
    }

    /// Follows the size of the volume and the gateways of the cluster, and notices a file system that has failed.
    fn look_after(&self, layout: &Layout) -> Result<()> {
        let Context { status, settings, host, volume_id, .. } = &*self.context;
        let began = now();
        let mut grown_bytes = 0;
        let mut upkept_at = Duration::ZERO;
        let mut refreshed_at = began;
        let report = |error: Error| tracing::warn!(volume = %volume_id, "{error}");
        while !self.must_stop() {
            sleep(CHECK_INTERVAL);
            if now() < upkept_at + UPKEEP_INTERVAL || status.nfs_server.borrow().is_none() {
                continue;
            }
            upkept_at = now();
            layout.check()?;
            if now() > began + settings.nfs_lease() {
                layout.reserve();
            }
            if now() > refreshed_at + PATH_REFRESH_INTERVAL {
                refreshed_at = now();
                self.connect().map(drop).unwrap_or_else(report);
            }
            let size_bytes = status.share.borrow().as_ref().map_or(0, |share| share.size_bytes);
            if size_bytes > grown_bytes {
                // After a failure, the next server or the next expansion tries again.
                grown_bytes = size_bytes;
                host.grow(&self.mount_point(), size_bytes).map(drop).unwrap_or_else(report);
            }
        }
        Ok(())
    }
}
