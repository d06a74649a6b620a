//! Read-only examination of disks: their identity, and the format that their first and last blocks indicate.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::format::store::{DecodeError, Geometry, PAGE_BYTES, Superblock};
use ashlar_env::sync::WaitList;
use ashlar_env::{Clock, Instant, Spawn};
use ashlar_state::Device;

use crate::data::engine::claim::DeviceClaim;
use crate::platform::{DiskAccess, DiskMetadata};

/// A size threshold in bytes with which a scan reads no disk.
pub(super) const NEVER_READ: u64 = u64::MAX;

/// The timeout of one [`Prober::scan`].
const SCAN_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of disks that one scan examines concurrently. On Linux, each occupies a thread.
const SCAN_CONCURRENCY: usize = 16;

/// How long the contents of a block device that is not a pool device are cached. It may belong to another
/// program, or be spun down.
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

/// A disk's contents, judging by its first and last blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Contents {
    /// It was not read, or could not be.
    Unread,
    /// The superblock of a pool device, or an imitation of one.
    Device(DeviceClaim),
    /// Superblocks that are corrupt, or of another format version.
    UnusableSuperblock,
    /// An image or archive of the named format.
    Container(&'static str),
    /// Whatever a host has written; see [`super::host_disks`].
    HostData,
    /// Anything else, or nothing.
    Other,
}

impl Contents {
    /// Returns true if the disk is `device`, or a copy of it.
    pub fn proves(self, device: &Device) -> bool {
        matches!(self, Self::Device(claim) if claim.proves(device))
    }

    fn of([first, last]: &[Vec<u8>; 2], size_bytes: u64) -> Self {
        let decode = |page: &[u8]| Superblock::decode(page.first_chunk().expect("a page holds a superblock"));
        // The last block of a disk is also that of its last partition, which may be the actual device.
        let fills_disk = |it: &Superblock| {
            Geometry::second_superblock(size_bytes) == Some(it.geometry.size_bytes - u64::from(PAGE_BYTES))
        };
        let container = CONTAINERS.iter().find(|(_, offset, magic)| first[*offset..].starts_with(magic));
        match (decode(first), decode(last), container) {
            (Ok(superblock), ..) => Self::Device(DeviceClaim::of(&superblock)),
            (_, Ok(superblock), _) if fills_disk(&superblock) => Self::Device(DeviceClaim::of(&superblock)),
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

/// The result of examining the file or block device at one path.
#[derive(Clone, Debug)]
pub(super) struct Probe {
    pub path: String,
    pub disk: DiskMetadata,
    pub contents: Contents,
}

impl Probe {
    /// Examines the disk at `path` without reading it.
    ///
    /// # Errors
    /// Nothing is there, or it is not a disk.
    pub async fn at(access: &impl DiskAccess, path: &str) -> io::Result<Self> {
        let disk = access.metadata(path).await?;
        if disk.is_block && disk.size_bytes == 0 {
            return Err(io::Error::new(ErrorKind::NotFound, "the device has no medium"));
        }
        Ok(Self { path: path.to_owned(), disk, contents: Contents::Unread })
    }

    /// Returns true if the path tells the disk from others with the same names. The links in `by-id` are made from the
    /// serial number, so they add no evidence to it.
    pub fn has_stable_path(&self) -> bool {
        !self.disk.is_kernel_name && !self.path.starts_with("/dev/disk/by-id/")
    }

    /// Reads the disk's contents, if they are readable.
    pub async fn read(self, access: &impl DiskAccess) -> Self {
        let ends = access.read_ends(&self.disk).await;
        Self {
            contents: ends.map_or(Contents::Unread, |ends| Contents::of(&ends, self.disk.size_bytes)),
            ..self
        }
    }
}

/// The result of a scan by path: `None` where nothing exists. A path that could not be examined, or not in
/// time, has no entry.
pub(super) type Scan = BTreeMap<String, Option<Probe>>;

/// Examines many disks concurrently, any of which may hang.
pub(super) struct Prober<A: DiskAccess> {
    env: A::Env,
    access: Rc<A>,
    /// Paths that are being examined. A disk that hangs costs one call, however often it is scanned.
    in_flight: RefCell<BTreeSet<String>>,
    /// Block devices that were read and are not pool devices, with the time of the read.
    foreign: RefCell<BTreeMap<String, (Probe, Instant)>>,
}

/// The state that the workers of one scan share.
#[derive(Default)]
struct ScanProgress {
    queue: RefCell<BTreeMap<String, u64>>,
    results: RefCell<Scan>,
    remaining: Cell<usize>,
    finished: WaitList,
}

impl<A: DiskAccess + 'static> Prober<A> {
    pub fn new(env: A::Env, access: Rc<A>) -> Rc<Self> {
        Rc::new(Self { env, access, in_flight: RefCell::default(), foreign: RefCell::default() })
    }

    /// Examines the disks at `paths`, and reads each that has at least the given size in bytes. Takes at
    /// most 5 s.
    pub async fn scan(self: &Rc<Self>, paths: BTreeMap<String, u64>) -> Scan {
        let count = paths.len();
        let progress =
            ScanProgress { queue: paths.into(), remaining: count.into(), ..ScanProgress::default() };
        let progress = Rc::new(progress);
        // The workers outlive a timeout, so that a path stays in flight until its call has returned.
        for _ in 0..count.min(SCAN_CONCURRENCY) {
            self.env.spawn(Rc::clone(self).run_worker(Rc::clone(&progress)));
        }
        let finished = progress.finished.wait_until(|| progress.remaining.get() == 0);
        futures_lite::future::or(finished, self.env.sleep_until(self.env.now().plus(SCAN_TIMEOUT))).await;
        progress.results.take()
    }

    /// Has the next scans read the disks again that were not pool devices.
    pub fn forget_contents(&self) {
        self.foreign.take();
    }

    async fn run_worker(self: Rc<Self>, progress: Rc<ScanProgress>) {
        let next = || progress.queue.borrow_mut().pop_first();
        while let Some((path, read_from_bytes)) = next() {
            if let Some(probe) = self.probe(&path, read_from_bytes).await {
                progress.results.borrow_mut().insert(path, probe);
            }
            progress.remaining.set(progress.remaining.get() - 1);
        }
        progress.finished.notify();
    }

    /// Returns the entry of a [`Scan`] for `path`, if it gets one.
    async fn probe(&self, path: &str, read_from_bytes: u64) -> Option<Option<Probe>> {
        if !self.in_flight.borrow_mut().insert(path.to_owned()) {
            return None;
        }
        let entry = match Probe::at(&*self.access, path).await {
            // The read of a volume could wait for this very node, and the path would then seem unexamined.
            Ok(probe) if probe.disk.size_bytes >= read_from_bytes && !probe.disk.is_volume => {
                Some(Some(self.read_cached(probe).await))
            }
            Ok(probe) => Some(Some(probe)),
            Err(error) => (error.kind() == ErrorKind::NotFound).then_some(None),
        };
        self.in_flight.borrow_mut().remove(path);
        entry
    }

    async fn read_cached(&self, probe: Probe) -> Probe {
        if let Some((cached, read_at)) = self.foreign.borrow().get(&probe.path)
            && cached.disk == probe.disk
            && self.env.now().since(*read_at) < REREAD_INTERVAL
        {
            return cached.clone();
        }
        let probe = probe.read(&*self.access).await;
        if probe.disk.is_block && matches!(probe.contents, Contents::Container(_) | Contents::Other) {
            self.foreign.borrow_mut().insert(probe.path.clone(), (probe.clone(), self.env.now()));
        }
        probe
    }
}

#[cfg(test)]
mod tests {
    use ashlar_api::SelectedBackend;
    use ashlar_engine::format::store::DeviceSecret;
    use ashlar_env::DiskInfo;
    use ashlar_sim::{Profile, Sim, SimDisk, SimEnv};
    use ashlar_state::DiskIdentity;
    use uuid::Uuid;

    use super::*;
    use crate::platform::{OpenDisk, OpenError, OpenMode};

    #[test]
    fn a_superblock_counts_at_either_end_but_not_that_of_a_partition() {
        let (device, size_bytes) = (Uuid::from_u128(7), 64 << 20);
        let geometry = Geometry::plan(size_bytes, 1 << 20, 4096, 1, 0).unwrap();
        let superblock = Superblock {
            device,
            secret: DeviceSecret([1; 16]),
            cluster: Uuid::nil(),
            compatible: 0,
            geometry,
        };
        let claim = DeviceClaim::of(&superblock);
        let superblock = superblock.encode().to_vec();
        let mut corrupt = superblock.clone();
        corrupt[40] ^= 1;
        let of =
            |first: &[u8], last: &[u8], size_bytes| Contents::of(&[first.into(), last.into()], size_bytes);
        assert_eq!(of(&superblock, &[0; 512], 2 * size_bytes), Contents::Device(claim));
        assert_eq!(of(&corrupt, &superblock, size_bytes), Contents::Device(claim));
        assert_eq!(of(&[1; 512], &superblock, 2 * size_bytes), Contents::Other);
        assert_eq!(of(&corrupt, &corrupt, size_bytes), Contents::UnusableSuperblock);
    }

    /// A machine on which `/hung` never responds and no other path exists. Counts the calls for `/hung`.
    #[derive(Default)]
    struct HungDisk(Cell<u32>);

    #[derive(Clone)]
    enum NoDisk {}

    impl OpenDisk for NoDisk {
        type Env = SimEnv;
        type Disk = SimDisk;

        fn info(&self) -> DiskInfo {
            match *self {}
        }
        fn backend(&self) -> SelectedBackend {
            match *self {}
        }
        async fn identity(&self) -> DiskIdentity {
            match *self {}
        }
        fn is_gone(&self) -> bool {
            match *self {}
        }
        fn limit_size(&self, _: u64) {}
        fn attach(self, _: &SimEnv) -> io::Result<SimDisk> {
            match self {}
        }
        fn attach_read_only(self, _: &SimEnv) -> io::Result<SimDisk> {
            match self {}
        }
    }

    impl DiskAccess for HungDisk {
        type Env = SimEnv;
        type Disk = SimDisk;
        type OpenDisk = NoDisk;

        async fn metadata(&self, path: &str) -> io::Result<DiskMetadata> {
            if path == "/hung" {
                self.0.set(self.0.get() + 1);
                std::future::pending::<()>().await;
            }
            Err(ErrorKind::NotFound.into())
        }
        async fn open(&self, _: &str, _: OpenMode) -> Result<NoDisk, OpenError> {
            unreachable!("a scan opens nothing")
        }
        async fn create(&self, _: &str, _: u64) -> Result<NoDisk, OpenError> {
            unreachable!("a scan creates nothing")
        }
        async fn remove_file(&self, _: &str) {}
        async fn exists(&self, _: &str) -> io::Result<bool> {
            Ok(false)
        }
        async fn read_ends(&self, _: &DiskMetadata) -> io::Result<[Vec<u8>; 2]> {
            Err(ErrorKind::NotFound.into())
        }
    }

    #[test]
    fn a_path_that_hangs_is_unknown_and_costs_one_call() {
        let sim = Sim::new(1, Profile::fault_free());
        sim.goal_on(sim.node("node", 1), 0, |env| async move {
            let access = Rc::new(HungDisk::default());
            let prober = Prober::new(env, Rc::clone(&access));
            for _ in 0..2 {
                let scan = prober.scan(["/hung", "/absent"].map(|path| (path.into(), 0)).into()).await;
                assert!(!scan.contains_key("/hung"));
                assert!(scan["/absent"].is_none());
            }
            assert_eq!(access.0.get(), 1);
        });
        sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    }
}
