//! Volumes that serve an existing disk or file as it is: what a new one finds there, and on which reactor it lives.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use ashlar_env::mesh::ReactorId;
use ashlar_env::units::VolumeId;
use ashlar_runtime::{Backend, OpenDevice, OpenError, OpenOptions, PCI_PREFIX};
use ashlar_state::{Action, ApiError, ApiErrorKind, Backing as Stored, NewVolume, Reason, State, Volume};

use super::locate::{Wanted, image_advice, image_mismatch};
use super::paths::kept;
use super::probe::{Contents, Sighting, identity_of};
use super::reactor::{Backing, here};
use super::storage::check_not_member;
use super::{PREDECESSOR_TIME_MAX, RunningNode, kind_of, once_free_in_time, run_blocking};

/// What can be done about a disk that lost writes, or failed.
const AS_IT_IS: &str = "`ashlar volume reopen` brings the volume back online with its current contents; \
     hosts that wrote to it must remount it or reboot, because they assume that all their writes are \
     present";

impl RunningNode {
    /// Opens what a new volume is to serve, and fills in what it says of itself. It stays open until the volume is.
    pub(super) async fn prepare_image(&self, action: &mut Action) -> Result<(), ApiError> {
        let what = action.describe();
        let Action::CreateVolume(new) = action else { return Ok(()) };
        let Stored::Image { path } = &mut new.backing else { return Ok(()) };
        let refuse = |kind, why| ApiError::new(kind, what.clone(), why);
        let asked = path.clone();
        let found = run_blocking(move || find(&asked)).await.map_err(|(kind, why)| refuse(kind, why))?;
        path.clone_from(&found);
        let (at, read_only) = (PathBuf::from(&found), new.read_only);
        let disk = at.clone();
        let open = move || open_image(&at, read_only);
        // A controller whose last volume was deleted is still being stopped.
        let opened = match found.starts_with(PCI_PREFIX) {
            true => self.storage.once_closed(&disk, open).await,
            false => self.storage.open_in_time(&disk, open).await,
        };
        let (device, read_only) = opened.map_err(|error| refuse(kind_of(&error), error.to_string()))?;
        new.read_only |= read_only;
        let opened = device.clone();
        new.identity = identity_of(run_blocking(move || opened.names()).await);
        if new.identity.names.is_empty() {
            tracing::warn!(
                path = found,
                "the disk has no serial number or WWID: unless its path is a link, such as those in \
                 /dev/disk/by-path, it needs `ashlar volume reopen --image` after a reboot"
            );
        }
        fit(new, &device, &found).map_err(|why| refuse(ApiErrorKind::Invalid, why))?;
        self.book.lock().expect("no panic while held").prepared = Some((VolumeId(new.id.0), device));
        Ok(())
    }

    /// The volume that was prepared will not be.
    pub(super) fn forget_prepared(&self) {
        let prepared = self.book.lock().expect("no panic while held").prepared.take();
        // An NVMe controller is stopped by that, which takes a while.
        drop(prepared);
    }

    /// The image of a volume: as it was prepared, or opened now, for which it waits while it is in use by a predecessor.
    pub(super) async fn image_of(&self, volume: &Volume, path: &str) -> Result<Backing, String> {
        if let Some(why) = &volume.failure {
            return Err(format!("{why}. {AS_IT_IS}"));
        }
        let prepared = self.book.lock().expect("no panic while held").prepared.take();
        if let Some((_, device)) = prepared.filter(|(id, _)| id.0 == volume.id.0) {
            // The end of it may be less than a block.
            device.limit_size(volume.size_bytes);
            return Ok(Backing::Device(device));
        }
        let deadline = self.started + PREDECESSOR_TIME_MAX;
        let (at, read_only) = (PathBuf::from(path), volume.read_only);
        let open = move || open_image(&at, read_only);
        let opened = run_blocking(move || once_free_in_time(deadline, open.clone())).await;
        let (device, read_only) = opened?;
        self.check_identity(volume, path, &device).await?;
        if read_only && !volume.read_only {
            return Err(format!("{path} is no longer writable"));
        }
        if device.size_bytes() < volume.size_bytes {
            let has = device.size_bytes();
            return Err(format!("{path} has {has} bytes, but the volume needs {}", volume.size_bytes));
        }
        // It may have been made smaller than its disk.
        device.limit_size(volume.size_bytes);
        Ok(Backing::Device(device))
    }

    /// Reports `volume` as unavailable at startup, without opening its path. Returns `why`.
    pub(super) fn skip_image(&self, volume: &Volume, why: &str) -> String {
        let id = VolumeId(volume.id.0);
        self.images.miss(id, false);
        self.book.lock().expect("no panic while held").faults.insert(id, why.to_owned());
        why.to_owned()
    }

    /// Checks that `device`, just opened at `path`, is the disk of `volume`. The search that found the path
    /// held no lock, so this is the check that counts.
    async fn check_identity(&self, volume: &Volume, path: &str, device: &OpenDevice) -> Result<(), String> {
        let (opened, at, is_first) = (device.clone(), path.to_owned(), volume.identity.is_unknown());
        let examine = move || {
            let seen = Sighting::at(&at).ok();
            (identity_of(opened.names()), if is_first { seen.map(Sighting::read) } else { seen })
        };
        let (found, seen) = run_blocking(examine).await;
        let is_trusted = is_first || seen.as_ref().is_none_or(|seen| !seen.is_kernel_name);
        let state = self.control.get().map(|control| control.state());
        let ambiguity = seen.as_ref().zip(state.as_ref()).and_then(|(seen, state)| {
            Wanted::Image(volume, path).ambiguity(seen, &Wanted::all(state).collect::<Vec<_>>())
        });
        let why = match seen.map(|seen| seen.contents) {
            Some(Contents::Device(id))
                if state.is_some_and(|it| check_not_member(it.devices(), id).is_err()) =>
            {
                format!("{path} is now a different disk (device {id} of this node)")
            }
            _ if volume.identity.matches(&found).unwrap_or(is_trusted) => match ambiguity {
                Some(why) => why,
                None => return Ok(()),
            },
            _ => image_mismatch(path, &volume.identity, &found),
        };
        Err(format!("{why}. Nothing was changed; {}", image_advice(volume)))
    }

    /// Lets go of the disk of a volume: it was taken out, or is to be opened anew. Why it must not be served again before somebody
    /// says so, if it must not.
    pub(super) async fn lose_image(&self, id: VolumeId) -> Option<String> {
        let home = self.image_home(id)?;
        let take_out = move |_, _| async move { here().take_out(id) };
        let failure = self.reactors[home].call(take_out).await.ok().flatten();
        self.images.let_go(id, failure.is_some());
        self.storage.roads().forget(id.0);
        let why = match &failure {
            Some(why) => format!("{why}. {AS_IT_IS}"),
            None => "its disk was hot-removed; the volume comes back online when the disk returns".to_owned(),
        };
        tracing::error!(volume = %id.0, "pass-through volume is offline: {why}");
        self.book.lock().expect("no panic while held").faults.insert(id, why);
        failure
    }

    /// Serves the disk of a volume that is there again, or had failed.
    pub(super) async fn reopen_image(&self, state: &State, volume: &Volume) -> Result<(), Reason> {
        let Stored::Image { path } = &volume.backing else { return Ok(()) };
        let id = VolumeId(volume.id.0);
        let Some(home) = self.image_home(id) else {
            // It was not there when the node started.
            let volume = Volume { failure: None, ..volume.clone() };
            return self.open(state, &volume).await.map_err(|why| Reason::new(ApiErrorKind::Failed, why));
        };
        if self.images.is_in(id) {
            let failure = self.reactors[home].call(move |_, _| async move { here().image_failure(id) }).await;
            if failure.ok().flatten().is_none() {
                return Ok(());
            }
            self.lose_image(id).await;
        }
        let put_in = self.put_in(volume, path, home).await;
        let mut book = self.book.lock().expect("no panic while held");
        match put_in {
            Ok(()) => drop(book.faults.remove(&id)),
            Err(why) => {
                book.faults.insert(id, why.clone());
                return Err(Reason::new(ApiErrorKind::Conflict, why).hint(
                    "reconnect the volume's disk; one with another size or block size needs `--image PATH` and \
                     a restart of the node",
                ));
            }
        }
        Ok(())
    }

    /// Opens the disk of a volume that lives on reactor `home`, and puts it in where it is the same.
    async fn put_in(&self, volume: &Volume, path: &str, home: usize) -> Result<(), String> {
        let id = VolumeId(volume.id.0);
        let (at, read_only) = (PathBuf::from(path), volume.read_only);
        let opened = self.storage.once_closed(Path::new(path), move || open_image(&at, read_only)).await;
        let (device, _) = opened.map_err(|error| error.to_string())?;
        self.check_identity(volume, path, &device).await?;
        device.limit_size(volume.size_bytes);
        let given = device.clone();
        let put_in = self.reactors[home].call(move |_, _| async move { here().put_in(id, given) }).await;
        let put_in = put_in.map_err(|error| error.to_string())?;
        put_in.map_err(|why| format!("{path} does not match the volume's original disk: {why}"))?;
        self.images.note(id, &device);
        self.storage.roads().note(id.0, &device);
        Ok(())
    }

    /// The reactor of a volume that is served, or was until its disk went.
    fn image_home(&self, id: VolumeId) -> Option<usize> {
        let book = self.book.lock().expect("no panic while held");
        Some(usize::from(book.open.get(&id)?.parts[0].0.0))
    }

    /// Where a volume that needs no engine lives: on the next reactor in turn. But one reactor drives an NVMe controller, that of
    /// the devices: these may be other namespaces of it.
    pub(super) fn home_of(&self, backing: &Backing) -> ReactorId {
        if let Backing::Device(device) = backing
            && device.backend() == Backend::Vfio
        {
            return self.storage.devices_at();
        }
        let mut book = self.book.lock().expect("no panic while held");
        let home = ReactorId(book.next_home % self.reactors.len() as u16);
        book.next_home = home.0 + 1;
        home
    }
}

/// The path of what is there, as the control state keeps it.
pub(super) fn find(path: &str) -> Result<String, (ApiErrorKind, String)> {
    let found = kept(Path::new(path)).map_err(|error| (ApiErrorKind::Invalid, format!("{path}: {error}")))?;
    if !path.starts_with(PCI_PREFIX) {
        std::fs::metadata(path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => (ApiErrorKind::NotFound, format!("{path} does not exist on this node")),
            _ => (ApiErrorKind::Failed, format!("{path}: {error}")),
        })?;
    }
    let text = found.into_os_string().into_string();
    text.map_err(|path| (ApiErrorKind::Invalid, format!("{} is not UTF-8", path.display())))
}

/// Gives a new volume the size and blocks of its image, all of which it serves. Other blocks may be asked for.
fn fit(new: &mut NewVolume, device: &OpenDevice, path: &str) -> Result<(), String> {
    let info = device.info();
    let block_size_bytes = *new.block_size_bytes.get_or_insert(info.block_bytes.clamp(512, 4096));
    let whole = info.size_bytes / u64::from(block_size_bytes) * u64::from(block_size_bytes);
    if whole == 0 {
        return Err(format!("{path} has {} bytes, less than one block", info.size_bytes));
    }
    if *new.size_bytes.get_or_insert(whole) != whole {
        return Err(format!(
            "{path} has {whole} bytes, and a pass-through volume exports all of them; omit the size"
        ));
    }
    new.read_only |= info.read_only;
    Ok(())
}

/// Opens an image; for reading only where it cannot be written or need not be.
fn open_image(path: &Path, read_only: bool) -> Result<(OpenDevice, bool), OpenError> {
    let options = OpenOptions { read_only, ..OpenOptions::default() };
    match OpenDevice::open(path, options) {
        Err(OpenError::NotWritable { .. }) if !read_only => {
            let options = OpenOptions { read_only: true, ..options };
            OpenDevice::open(path, options).map(|device| (device, true))
        }
        opened => opened.map(|device| (device, read_only)),
    }
}
