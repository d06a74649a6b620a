//! Creates a volume from an image.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use ashlar_api::{CreateVolumeRequest, UpdateGroupRequest, UpdateVolumeRequest, VolumeView};
use ashlar_client::{Client, Reply};
use ashlar_state::{ApiErrorKind, Backing, ErrorEffect, Labels, VolumeName};
use rustix::fs::{Mode, OFlags, open};
use rustix::io::Errno;

use crate::access::Access;
use crate::copy::{Copier, Direction};
use crate::error::{check_cancelled, error, in_request, io_error};
use crate::extents::Extents;
use crate::format::Header;
use crate::temporary::Registration;
use crate::{Format, Monitor, qemu};

/// The parameters of [`import()`].
#[derive(Clone, Debug)]
pub struct ImportOptions {
    /// The image: a regular file or a block device. Its contents are not trusted.
    pub file: PathBuf,
    /// The format; by default the file's extension, otherwise raw.
    pub format: Option<Format>,
    /// The directory for the raw copy of an image in another format.
    pub scratch_dir: PathBuf,
    /// The time without a sign of this process after which the cluster deletes the incomplete volume.
    pub cleanup_after: Duration,
    /// The writable log-structured volume to create. Its size defaults to the image's.
    pub volume: CreateVolumeRequest,
}

/// Creates a volume with the contents of an image.
///
/// # Errors
/// If the volume exists, the image is invalid or refers to other files, or the copy fails or is cancelled. An
/// incomplete volume never has the requested name.
pub fn import(client: &Client, options: &ImportOptions, monitor: &dyn Monitor) -> Reply<VolumeView> {
    let request = format!("import {} to volume {}", options.file.display(), options.volume.name);
    // The cluster deletes the temporary objects of a transfer that has failed.
    run(client, options, monitor)
        .inspect_err(|_| client.forget_changes())
        .map_err(|error| in_request(error, request))
}

fn run(client: &Client, options: &ImportOptions, monitor: &dyn Monitor) -> Reply<VolumeView> {
    let name = unused_name(client, &options.volume.name)?;
    let image = Image::open(&options.file, options.format, monitor)?;
    let file_bytes = image.size_bytes;
    if options.volume.size_bytes.is_some_and(|bytes| bytes < file_bytes) {
        let cause = format!("the image needs a volume of {file_bytes} bytes");
        return Err(error(ApiErrorKind::Invalid, cause, "increase or omit --size"));
    }

    // A group that exists outlives a failed import, and its labels select backup schedules.
    let labels = &options.volume.labels;
    let defers_labels = !labels.is_empty() && check_existing_group(client, &name, labels)?;

    // A volume cannot join a group later, so it starts in its final one.
    let mut objects = Registration::new(client, &name.group(), "import", options.cleanup_after, monitor)?;
    let request = CreateVolumeRequest {
        name: format!("{}/{}.partial", name.group(), objects.tag),
        size_bytes: options.volume.size_bytes.or(Some(file_bytes)),
        labels: if defers_labels { BTreeMap::new() } else { labels.clone() },
        ..options.volume.clone()
    };
    let volume = client.create_volume(&request)?;

    let converted = image.convert(&options.scratch_dir, monitor)?;
    let raw = converted.as_ref().unwrap_or(&image.file);
    let extents = Extents::of_file(raw, file_bytes, &volume)?;
    let access = Access::grant(client, &objects.tag, &volume)?;
    let mut copier = Copier::new(Direction::ToVolume { file_bytes }, raw, &volume, extents, monitor);
    if volume.backing == (Backing::Log { thick: true }) {
        // The volume's reservation has taken all the space that the copy needs.
        objects.admit_copy(0)?;
    } else {
        copier.respect_host_reserve(&objects)?;
    }
    copier.run(&access.nvme)?;
    image.check_unchanged()?;
    check_cancelled(monitor)?;

    objects.keeps_volume = true;
    let mut volume = rename(client, &volume, &name)?;
    if defers_labels {
        add_labels(client, &mut volume, labels)?;
    }
    if volume.snapshots > 0 {
        monitor.warn(format!("snapshots taken during the import contain only a part of {name}"));
    }
    Ok(volume)
}

fn unused_name(client: &Client, name: &str) -> Reply<VolumeName> {
    let parsed =
        VolumeName::parse(name).map_err(|cause| error(ApiErrorKind::Invalid, cause.to_string(), ""))?;
    match client.volume(name) {
        Ok(_) => Err(error(ApiErrorKind::Exists, "the volume already exists", "choose another name")),
        Err(error) if error.detail.kind == ApiErrorKind::NotFound => Ok(parsed),
        Err(error) => Err(error),
    }
}

/// Returns whether the group of `volume` exists. Fails if that group cannot get `labels` in addition to its own.
fn check_existing_group(
    client: &Client,
    volume: &VolumeName,
    labels: &BTreeMap<String, String>,
) -> Reply<bool> {
    let mut group = match client.group(volume.group().as_str()) {
        Err(error) if error.detail.kind == ApiErrorKind::NotFound => return Ok(false),
        reply => reply?,
    };
    for (key, value) in labels {
        if let Some(own) = group.labels.insert(key.clone(), value.clone()).filter(|own| own != value) {
            let cause = format!("group {} has the label {key}={own}", group.name);
            return Err(error(
                ApiErrorKind::Conflict,
                cause,
                "omit the label, or change it with `ashlar group label`",
            ));
        }
    }
    Labels::try_from(group.labels).map_err(|cause| error(ApiErrorKind::Invalid, cause.to_string(), ""))?;
    Ok(true)
}

/// Adds `labels` to the group of the complete `volume`.
fn add_labels(client: &Client, volume: &mut VolumeView, labels: &BTreeMap<String, String>) -> Reply<()> {
    let labels = labels.iter().map(|(key, value)| (key.clone(), Some(value.clone()))).collect();
    let request = UpdateGroupRequest { labels, ..Default::default() };
    let group = client.update_group(&volume.group, &request).map_err(|mut error| {
        error.detail.effect = error.detail.effect.max(ErrorEffect::Partial);
        error.detail.impact = format!("the complete image is in volume {}", volume.name);
        error.detail.hint = "set the labels with `ashlar group label`".into();
        error
    })?;
    volume.labels = group.labels;
    Ok(())
}

/// Gives a complete volume its name. It is retained on failure, because the copy may have taken hours.
fn rename(client: &Client, volume: &VolumeView, name: &VolumeName) -> Reply<VolumeView> {
    let request = UpdateVolumeRequest { name: Some(name.to_string()), ..Default::default() };
    let renamed = client.update_volume(&volume.name, &request).map_err(|mut error| {
        let caveat = if error.may_have_changed() { ", which may have been renamed" } else { "" };
        error.detail.effect = error.detail.effect.max(ErrorEffect::Partial);
        error.detail.impact = format!("the complete image is in volume {}{caveat}", volume.name);
        error.detail.hint = "rename it at once with `ashlar volume rename`, or delete it".into();
        error
    })?;
    // Its temporary target is about to be deleted.
    Ok(VolumeView {
        rounded_up_from_bytes: volume.rounded_up_from_bytes,
        redundancy: volume.redundancy.clone(),
        attached: Vec::new(),
        ..renamed
    })
}

/// An open image that refers to no other file.
struct Image {
    file: File,
    format: Format,
    /// The size of the virtual disk.
    size_bytes: u64,
    modified: Option<SystemTime>,
}

impl Image {
    fn open(path: &Path, format: Option<Format>, monitor: &dyn Monitor) -> Reply<Self> {
        let failed = |cause| io_error("read the image", cause);
        // Opening a pipe would block.
        let metadata = path.metadata().map_err(failed)?;
        if !metadata.is_file() && !metadata.file_type().is_block_device() {
            return Err(error(ApiErrorKind::Invalid, "it is not a regular file or a block device", ""));
        }
        // A mounted device would change during the copy.
        let exclusive = if metadata.is_file() { OFlags::empty() } else { OFlags::EXCL };
        let mut file = match open(path, OFlags::RDONLY | OFlags::CLOEXEC | exclusive, Mode::empty()) {
            Err(Errno::BUSY) => return Err(error(ApiErrorKind::InUse, "the device is in use", "unmount it")),
            opened => File::from(opened.map_err(|errno| failed(errno.into()))?),
        };
        let file_bytes = file.seek(SeekFrom::End(0)).map_err(failed)?;
        let mut header: Header = [0; _];
        let header_bytes = file_bytes.min(header.len() as u64) as usize;
        file.read_exact_at(&mut header[..header_bytes], 0).map_err(failed)?;
        let format = Format::of_image(format, path, &header)?;
        let size_bytes =
            if format == Format::Raw { file_bytes } else { qemu::inspect(&file, format, monitor)? };
        if size_bytes == 0 {
            return Err(error(ApiErrorKind::Invalid, "the image is empty", ""));
        }
        Ok(Self { file, format, size_bytes, modified: metadata.modified().ok() })
    }

    /// Converts the image to a sparse raw file without a name. Returns `None` if it is raw already.
    fn convert(&self, scratch_dir: &Path, monitor: &dyn Monitor) -> Reply<Option<File>> {
        if self.format == Format::Raw {
            return Ok(None);
        }
        let raw = tempfile::tempfile_in(scratch_dir)
            .map_err(|cause| io_error(&format!("create a file in {}", scratch_dir.display()), cause))?;
        let destination = qemu::Inherited::new(&raw)?;
        qemu::convert(
            (&self.file, self.format),
            (&destination.path(), Format::Raw),
            self.size_bytes,
            monitor,
        )?;
        Ok(Some(raw))
    }

    fn check_unchanged(&self) -> Reply<()> {
        let metadata = self.file.metadata().map_err(|cause| io_error("read the image", cause))?;
        if metadata.is_file() && metadata.modified().ok() != self.modified {
            let hint = "stop the virtual machine or the download that writes to it";
            return Err(error(ApiErrorKind::InUse, "the image changed during the import", hint));
        }
        Ok(())
    }
}
