//! Read-only examination of disks: what identifies them, and what their first and last blocks say they are.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use ashlar_engine::format::store::{DecodeError, Geometry, PAGE_BYTES, Superblock};
use ashlar_runtime::{DiskNames, DiskProbe, spawn_blocking};
use ashlar_state::DiskIdentity;
use uuid::Uuid;

/// The longest that one [`Prober::survey`] waits for disks.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(5);

/// Most threads that one survey starts.
const SURVEY_THREADS: usize = 16;

/// How long a block device that is no pool device is not read again. It may belong to another program, or be
/// spun down.
const REREAD_INTERVAL: Duration = Duration::from_secs(600);

/// Formats that are mistaken for raw disk images: name, offset in bytes, and the magic number there.
const CONTAINERS: [(&str, usize, &[u8]); 13] = [
    ("qcow2", 0, b"QFI\xFB"),
    ("QED", 0, b"QED\0"),
    ("VMDK", 0, b"KDMV"),
    ("VMDK", 0, b"COWD"),
    ("VMDK", 0, b"# Disk DescriptorFile"),
    ("VHDX", 0, b"vhdxfile"),
    ("VHD", 0, b"conectix"),
    ("VDI", 64, b"\x7F\x10\xDA\xBE"),
    ("Parallels", 0, b"WithoutFreeSpace"),
    ("Parallels", 0, b"WithouFreSpacExt"),
    ("gzip", 0, b"\x1F\x8B\x08"),
    ("xz", 0, b"\xFD7zXZ\0"),
    ("zstd", 0, b"\x28\xB5\x2F\xFD"),
];

/// What a disk holds, judging by its ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Contents {
    /// It was not read, or could not be.
    Unread,
    /// The superblock of the pool device with this id.
    Device(Uuid),
    /// Superblocks that are corrupt, or of a later release.
    UnusableSuperblock,
    /// An image or archive of the named format.
    Container(&'static str),
    /// Anything else, or nothing.
    Other,
}

impl Contents {
    fn of([first, last]: &[Vec<u8>; 2], size_bytes: u64) -> Self {
        let decode = |page: &[u8]| Superblock::decode(page.first_chunk().expect("a page holds a superblock"));
        // The last block of a disk is also that of its last partition, which may be the actual device.
        let fills_disk = |it: &Superblock| {
            Geometry::second_superblock(size_bytes) == Some(it.geometry.size_bytes - u64::from(PAGE_BYTES))
        };
        let container = CONTAINERS.iter().find(|(_, offset, magic)| first[*offset..].starts_with(magic));
        match (decode(first), decode(last), container) {
            (Ok(superblock), ..) => Self::Device(superblock.device),
            (_, Ok(superblock), _) if fills_disk(&superblock) => Self::Device(superblock.device),
            (.., Some((format, ..))) => Self::Container(format),
            (
                Err(DecodeError::Blank | DecodeError::Magic),
                Ok(_) | Err(DecodeError::Blank | DecodeError::Magic),
                _,
            ) => Self::Other,
            _ => Self::UnusableSuperblock,
        }
    }
}

/// A file or block device as it was seen at one path.
#[derive(Clone, Debug)]
pub(super) struct Sighting {
    pub path: String,
    pub disk: DiskProbe,
    /// Whether `path` is a name that the kernel assigns in order of discovery, such as `/dev/sdb`, and not
    /// a file or a link.
    pub is_kernel_name: bool,
    pub identity: DiskIdentity,
    pub contents: Contents,
}

impl Sighting {
    /// Examines the disk at `path` without reading it. Blocks.
    ///
    /// # Errors
    /// Nothing is there, or it is no disk.
    pub fn at(path: &str) -> io::Result<Self> {
        let disk = DiskProbe::at(Path::new(path))?;
        if disk.is_block && disk.size_bytes == 0 {
            return Err(io::Error::new(ErrorKind::NotFound, "the device has no medium"));
        }
        Ok(Self {
            path: path.to_owned(),
            is_kernel_name: disk.is_block && !Path::new(path).is_symlink(),
            identity: identity_of(disk.names.clone()),
            disk,
            contents: Contents::Unread,
        })
    }

    /// Reads its contents, if they are readable. Blocks.
    pub fn read(self) -> Self {
        let contents = self.disk.read_ends().map(|ends| Contents::of(&ends, self.disk.size_bytes));
        Self { contents: contents.unwrap_or(Contents::Unread), ..self }
    }
}

/// Converts `names` to the form that the control state records.
pub(super) fn identity_of(names: DiskNames) -> DiskIdentity {
    DiskIdentity { names: names.persistent, attachment: names.attachment }
}

/// The result of a survey by path: `None` where nothing is. A path that could not be examined in time, or at
/// all, has no entry.
pub(super) type Survey = BTreeMap<String, Option<Sighting>>;

/// Examines many disks at once, any of which may hang.
#[derive(Default)]
pub(super) struct Prober(Arc<Mutex<Probes>>);

#[derive(Default)]
struct Probes {
    /// Paths that a thread is examining. A disk that hangs costs one thread, however often it is surveyed.
    in_flight: BTreeSet<String>,
    /// Block devices that were read and are no pool devices, and when that was.
    foreign: BTreeMap<String, (Sighting, Instant)>,
}

impl Prober {
    /// Examines the disks at `paths`, and reads each that has at least the given size in bytes. Blocks for
    /// at most 5 s.
    pub fn survey(&self, paths: BTreeMap<String, u64>) -> Survey {
        let deadline = Instant::now() + SURVEY_TIMEOUT;
        let threads = paths.len().min(SURVEY_THREADS);
        let (results, received) = mpsc::sync_channel(paths.len());
        let queue = Arc::new(Mutex::new(paths));
        for _ in 0..threads {
            let (probes, queue, results) = (Arc::clone(&self.0), Arc::clone(&queue), results.clone());
            let next = move || queue.lock().expect("no panic while held").pop_first();
            drop(spawn_blocking(move || {
                while let Some((path, read_from_bytes)) = next() {
                    if let Some(seen) = probe(&probes, &path, read_from_bytes) {
                        let _ = results.send((path, seen));
                    }
                }
            }));
        }
        drop(results);
        let next = || received.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok();
        std::iter::from_fn(next).collect()
    }
}

/// Returns the entry of a [`Survey`] for `path`, if it gets one.
fn probe(probes: &Mutex<Probes>, path: &str, read_from_bytes: u64) -> Option<Option<Sighting>> {
    let lock = || probes.lock().expect("no panic while held");
    if !lock().in_flight.insert(path.to_owned()) {
        return None;
    }
    let read = |seen: Sighting| {
        let before = lock().foreign.get(path).cloned();
        match before.filter(|(before, at)| before.disk == seen.disk && at.elapsed() < REREAD_INTERVAL) {
            Some((before, _)) => before,
            None => {
                let seen = seen.read();
                if seen.disk.is_block && matches!(seen.contents, Contents::Container(_) | Contents::Other) {
                    lock().foreign.insert(path.to_owned(), (seen.clone(), Instant::now()));
                }
                seen
            }
        }
    };
    let seen = match Sighting::at(path) {
        Ok(seen) if seen.disk.size_bytes >= read_from_bytes => Some(Some(read(seen))),
        Ok(seen) => Some(Some(seen)),
        Err(error) => (error.kind() == ErrorKind::NotFound).then_some(None),
    };
    lock().in_flight.remove(path);
    seen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_superblock_counts_at_either_end_but_not_that_of_a_partition() {
        let (device, size_bytes) = (Uuid::from_u128(7), 64 << 20);
        let geometry = Geometry::plan(size_bytes, 1 << 20, 4096, 1).unwrap();
        let superblock =
            Superblock { device, cluster: Uuid::nil(), compatible: 0, geometry }.encode().to_vec();
        let mut corrupt = superblock.clone();
        corrupt[40] ^= 1;
        let of =
            |first: &[u8], last: &[u8], size_bytes| Contents::of(&[first.into(), last.into()], size_bytes);
        assert_eq!(of(&superblock, &[0; 512], 2 * size_bytes), Contents::Device(device));
        assert_eq!(of(&corrupt, &superblock, size_bytes), Contents::Device(device));
        assert_eq!(of(&[1; 512], &superblock, 2 * size_bytes), Contents::Other);
        assert_eq!(of(&corrupt, &corrupt, size_bytes), Contents::UnusableSuperblock);
    }

    #[test]
    fn a_path_whose_last_probe_has_not_returned_is_unknown_and_not_absent() {
        let prober = Prober::default();
        prober.0.lock().unwrap().in_flight.insert("/none/hung".into());
        let survey = prober.survey(["/none/hung", "/none/absent"].map(|path| (path.into(), 0)).into());
        assert!(!survey.contains_key("/none/hung"));
    }
}
