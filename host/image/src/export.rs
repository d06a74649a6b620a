//! Copies a volume or a snapshot to an image.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ashlar_api::VolumeView;
use ashlar_client::{Client, Reply};
use ashlar_state::{ApiErrorKind, Name, SnapshotVolumeName};
use tempfile::{NamedTempFile, TempDir};

use crate::access::Access;
use crate::copy::{Copier, Direction};
use crate::error::{check_cancelled, error, in_request, io_error};
use crate::extents::Extents;
use crate::temporary::{Registration, unique_name};
use crate::{Format, Monitor, qemu};

/// The parameters of [`export()`].
#[derive(Clone, Debug)]
pub struct ExportOptions {
    /// A volume, `GROUP@SNAPSHOT/VOLUME`, or `GROUP@SNAPSHOT` if the snapshot has only one volume.
    pub source: String,
    /// The image to create.
    pub file: PathBuf,
    /// The format; by default the file's extension, otherwise raw.
    pub format: Option<Format>,
    /// Replaces an existing regular file.
    pub overwrite: bool,
    /// Reads a detached volume directly instead of from a temporary snapshot.
    pub no_snapshot: bool,
    /// The time without a sign of this process after which the cluster deletes the temporary objects.
    pub cleanup_after: Duration,
}

/// The result of [`export()`].
#[derive(Clone, Copy, Debug, serde::Serialize)]
pub struct ExportedImage {
    /// The format of the image.
    pub format: Format,
    /// The size of the virtual disk.
    pub size_bytes: u64,
    /// The total size of its non-zero 4 KiB blocks.
    pub data_bytes: u64,
}

/// Creates a sparse image with the contents that a volume has at one instant.
///
/// # Errors
/// If the file exists, the source does not, or the copy fails or is cancelled. An incomplete image never has
/// the requested name.
pub fn export(client: &Client, options: &ExportOptions, monitor: &dyn Monitor) -> Reply<ExportedImage> {
    let request = format!("export {} to {}", options.source, options.file.display());
    // The cluster deletes the temporary objects of a transfer that has failed.
    run(client, options, monitor)
        .inspect_err(|_| client.forget_changes())
        .map_err(|error| in_request(error, request))
}

fn run(client: &Client, options: &ExportOptions, monitor: &dyn Monitor) -> Reply<ExportedImage> {
    let format = options.format.unwrap_or_else(|| Format::of_path(&options.file));
    let output = PartialFile::create(&options.file, options.overwrite, &unique_name("export"))?;
    let image = if format == Format::Raw {
        download(client, options, output.file.as_file(), monitor)?
    } else {
        qemu::check_installed(monitor)?;
        let raw = tempfile::tempfile_in(&output.directory)
            .map_err(|cause| io_error("create a scratch file", cause))?;
        let image = download(client, options, &raw, monitor)?;
        qemu::convert((&raw, Format::Raw), (output.file.path(), format), image.size_bytes, monitor)?;
        ExportedImage { format, ..image }
    };
    check_cancelled(monitor)?;
    output.commit(monitor).map_err(|cause| io_error("save the image", cause))?;
    Ok(image)
}

/// Copies the source to the empty file `raw`.
fn download(
    client: &Client,
    options: &ExportOptions,
    raw: &File,
    monitor: &dyn Monitor,
) -> Reply<ExportedImage> {
    let is_snapshot = options.source.contains('@');
    let source = match (is_snapshot, options.no_snapshot) {
        (true, true) => return Err(error(ApiErrorKind::Invalid, "it is a snapshot", "omit --no-snapshot")),
        (true, false) => volume_in_snapshot(client, &options.source)?,
        (false, _) => client.volume(&options.source)?,
    };
    let group = Name::parse(&source.group).map_err(invalid)?;
    let objects = Registration::new(client, &group, "export", options.cleanup_after, monitor)?;
    let tag = &objects.tag;
    let volume = match (is_snapshot, options.no_snapshot) {
        (true, _) => source,
        (false, true) => detached_volume(client, &options.source, tag)?,
        (false, false) => take_snapshot(client, &source, tag)?,
    };
    raw.set_len(volume.size_bytes).map_err(|cause| io_error("set the size of the image", cause))?;
    let access = Access::grant(client, tag, &volume)?;
    let extents = Extents::of_volume(&access.iscsi, &volume, monitor)?;
    let data_bytes = Copier::new(Direction::ToFile, raw, &volume, extents, monitor).run(&access.nvme)?;
    if options.no_snapshot {
        let version =
            |volume: &VolumeView| (volume.size_bytes, volume.io.map_or(0, |io| io.writes + io.deallocates));
        if version(&detached_volume(client, &volume.name, tag)?) != version(&volume) {
            return Err(error(ApiErrorKind::InUse, "the volume may have changed during the export", "retry"));
        }
    }
    Ok(ExportedImage { format: Format::Raw, size_bytes: volume.size_bytes, data_bytes })
}

/// Returns the volume `name`, unless it is attached to another target than `tag`.
fn detached_volume(client: &Client, name: &str, tag: &str) -> Reply<VolumeView> {
    let volume = client.volume(name)?;
    if let Some(other) = volume.attached.iter().find(|attachment| attachment.target != tag) {
        let cause = format!("it is attached to target {}, so hosts could change it", other.target);
        return Err(error(ApiErrorKind::InUse, cause, "detach it, or omit --no-snapshot"));
    }
    Ok(volume)
}

/// Takes the temporary snapshot of `volume`, and returns the volume in it.
fn take_snapshot(client: &Client, volume: &VolumeView, tag: &str) -> Reply<VolumeView> {
    let snapshot = client.create_snapshot(&format!("{}@{tag}", volume.group)).map_err(|mut error| {
        use ApiErrorKind::{Conflict, Invalid, Limit, NoSpace};
        if matches!(error.detail.kind, Conflict | Invalid | Limit | NoSpace) {
            error.detail.hint = "detach the volume from its targets, and specify --no-snapshot".into();
        }
        error
    })?;
    let name = volume.name.rsplit('/').next().unwrap_or_default();
    let member = snapshot.member(name)?;
    Ok(VolumeView {
        name: format!("{}/{name}", snapshot.name),
        size_bytes: member.size_bytes,
        ..volume.clone()
    })
}

/// Returns the volume that `from` names, with that name and with its size in the snapshot.
fn volume_in_snapshot(client: &Client, from: &str) -> Reply<VolumeView> {
    let parsed = SnapshotVolumeName::parse(from).map_err(invalid)?;
    let snapshot = client.snapshot(&parsed.snapshot.to_string())?;
    let member = match (&parsed.volume, &snapshot.volumes[..]) {
        (Some(name), _) => snapshot.member(name.as_str())?,
        (None, [only]) => only,
        (None, all) => {
            let cause = format!("the snapshot contains {} volumes", all.len());
            return Err(error(ApiErrorKind::Invalid, cause, &format!("specify one of them: {from}/VOLUME")));
        }
    };
    Ok(VolumeView { name: from.to_owned(), size_bytes: member.size_bytes, ..client.volume(&member.volume)? })
}

fn invalid(cause: ashlar_state::NameError) -> ashlar_client::ClientError {
    error(ApiErrorKind::Invalid, cause.to_string(), "")
}

/// An image in a temporary directory next to its destination. It already has its final file name, because a
/// VMDK image records that.
struct PartialFile {
    file: NamedTempFile,
    directory: TempDir,
    destination: PathBuf,
    overwrite: bool,
}

impl PartialFile {
    fn create(path: &Path, overwrite: bool, tag: &str) -> Reply<Self> {
        let failed = |cause| io_error("create the image", cause);
        let not_a_file =
            || error(ApiErrorKind::Invalid, "the destination is not a regular file", "name a new file");
        if path == Path::new("-") || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
            return Err(not_a_file());
        }
        let destination = std::path::absolute(path).map_err(failed)?;
        match destination.symlink_metadata() {
            Ok(existing) if !existing.is_file() => return Err(not_a_file()),
            Ok(_) if !overwrite => {
                return Err(error(ApiErrorKind::Exists, "the file already exists", "--force replaces it"));
            }
            Err(cause) if cause.kind() != io::ErrorKind::NotFound => return Err(failed(cause)),
            _ => {}
        }
        let (parent, name) = destination.parent().zip(destination.file_name()).ok_or_else(not_a_file)?;
        let directory = tempfile::Builder::new()
            .prefix(tag)
            .suffix(".partial")
            .rand_bytes(0)
            .tempdir_in(parent)
            .map_err(failed)?;
        let file =
            tempfile::Builder::new().prefix(name).rand_bytes(0).tempfile_in(&directory).map_err(failed)?;
        Ok(Self { file, directory, destination, overwrite })
    }

    /// Makes the image durable, and moves it to its destination atomically.
    fn commit(self, monitor: &dyn Monitor) -> io::Result<()> {
        self.file.as_file().sync_all()?;
        if self.overwrite {
            self.file.persist(&self.destination)?;
        } else {
            self.file.persist_noclobber(&self.destination)?;
        }
        let parent = self.destination.parent().expect("checked at creation");
        if let Err(cause) = File::open(parent).and_then(|directory| directory.sync_all()) {
            monitor.warn(format!("failed to flush {} ({cause}); run `sync`", parent.display()));
        }
        Ok(())
    }
}
