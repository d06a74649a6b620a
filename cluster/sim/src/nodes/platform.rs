//! The platform of a simulated node: its reactors, and its disks by path.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use ashlar_api::{DeviceBackend, SelectedBackend};
use ashlar_engine::format::store::StateFrame;
use ashlar_env::disk::{DiskError, DiskProbe, Durability};
use ashlar_env::units::ByteRange;
use ashlar_env::{Buf, BufMut, Disk, DiskInfo, Env, ReactorId};
use ashlar_node::platform::authentication::{InlineWorker, Worker};
use ashlar_node::platform::{
    DiskAccess, DiskMetadata, MeshMessage, OpenDisk, OpenError, OpenErrorKind, OpenMode, Platform,
    ReactorLoad, ReactorSetup,
};
use ashlar_sim::{Control, DiskId, NodeId, SimDisk, SimEnv, SimMesh};
use ashlar_state::{ApiErrorKind, DEVICE_BYTES_MIN, DiskIdentity, Reason};

/// The size that the control plane is told for every disk, because it admits no smaller device. The engine
/// sees the real size, which is small so that formatting is fast and segments are reused.
const NOMINAL_BYTES: u64 = DEVICE_BYTES_MIN;
const PAGE_BYTES: usize = 4096;

/// The disks that are connected to a machine. They stay connected across crashes.
#[derive(Default)]
pub struct Bays {
    by_path: RefCell<BTreeMap<String, Attachment>>,
    last_attachment: Cell<u64>,
    /// Every disk that has ever been connected.
    history: RefCell<Vec<DiskId>>,
    /// The flags of removed disks, which live as long as the node has a handle to them.
    removed: RefCell<Vec<Weak<AtomicBool>>>,
    /// The disks that are connected again after a removal, until the node opens them.
    returned: RefCell<BTreeSet<DiskId>>,
    written_bytes: Arc<AtomicU64>,
}

/// A disk, from when it is connected until it is removed.
#[derive(Clone)]
struct Attachment {
    disk: DiskId,
    number: u64,
    is_gone: Arc<AtomicBool>,
    /// Shared by all disks of the machine.
    written_bytes: Arc<AtomicU64>,
}

impl Attachment {
    fn identity(&self) -> DiskIdentity {
        DiskIdentity {
            names: vec![format!("serial SIM{}", self.disk.0)],
            attachment: Some(self.number.to_string()),
        }
    }
}

impl Bays {
    /// Connects `disk` at the unused `path`.
    pub fn plug(&self, path: &str, disk: DiskId) {
        tracing::info!(path, ?disk, "plug");
        if self.history.borrow().contains(&disk) {
            self.returned.borrow_mut().insert(disk);
        }
        self.history.borrow_mut().push(disk);
        self.last_attachment.set(self.last_attachment.get() + 1);
        let attachment = Attachment {
            disk,
            number: self.last_attachment.get(),
            is_gone: Arc::default(),
            written_bytes: Arc::clone(&self.written_bytes),
        };
        assert!(self.by_path.borrow_mut().insert(path.to_owned(), attachment).is_none(), "{path} is in use");
    }

    /// Hot-removes `disk`, and returns the path that it had.
    pub fn unplug(&self, control: &Control, disk: DiskId) -> String {
        let path = self.path_of(disk);
        let attachment = self.by_path.borrow_mut().remove(&path).expect("found above");
        attachment.is_gone.store(true, Ordering::Relaxed);
        self.removed.borrow_mut().push(Arc::downgrade(&attachment.is_gone));
        self.returned.borrow_mut().remove(&disk);
        tracing::info!(path, ?disk, "unplug");
        control.unplug_disk(disk);
        path
    }

    /// Hot-removes all disks.
    pub fn unplug_all(&self, control: &Control) {
        for disk in self.disks() {
            self.unplug(control, disk);
        }
    }

    pub fn disks(&self) -> Vec<DiskId> {
        self.by_path.borrow().values().map(|attachment| attachment.disk).collect()
    }

    /// Returns the connected disks and the removed ones.
    pub fn all_disks(&self) -> Vec<DiskId> {
        self.history.borrow().clone()
    }

    /// Returns the number of removed disks that the node still has open. A simulated disk reports its removal
    /// only to I/O, so an idle node may find out long after the disk has returned.
    pub fn stale_handles(&self) -> u8 {
        self.removed.borrow().iter().filter(|flag| flag.strong_count() > 0).count() as u8
    }

    /// Returns true if the node has yet to reopen a disk that has returned. It must first notice the removal,
    /// and then needs a quorum.
    pub fn has_disk_to_reopen(&self) -> bool {
        !self.returned.borrow().is_empty()
    }

    /// Returns the number of bytes that have been written to all disks, apart from the copies of the control state.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Returns the path of the connected `disk`.
    pub fn path_of(&self, disk: DiskId) -> String {
        let bays = self.by_path.borrow();
        bays.iter().find(|(_, attachment)| attachment.disk == disk).expect("the disk is connected").0.clone()
    }

    fn at(&self, path: &str) -> io::Result<Attachment> {
        self.by_path.borrow().get(path).cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

/// One incarnation of a simulated machine. Its last reactor is the control reactor.
pub struct SimPlatform {
    control: Control,
    env: SimEnv,
    meshes: Vec<SimMesh<MeshMessage<Self>>>,
    bays: Rc<Bays>,
    /// The disks that this process has opened.
    locks: RefCell<BTreeMap<DiskId, Weak<Attachment>>>,
}

impl SimPlatform {
    /// Creates the platform for the current incarnation of `node`, which has `reactors` data reactors.
    pub fn new(control: &Control, node: NodeId, reactors: u16, bays: Rc<Bays>) -> Self {
        Self {
            control: control.clone(),
            env: control.env(node, reactors),
            meshes: control.mesh_of(node, reactors),
            bays,
            locks: RefCell::default(),
        }
    }
}

impl Platform for SimPlatform {
    type Mesh = SimMesh<MeshMessage<Self>>;

    fn env(&self) -> &SimEnv {
        &self.env
    }

    fn reactors(&self) -> u16 {
        self.meshes.len() as u16
    }

    fn start_reactor(&self, reactor: ReactorId, setup: ReactorSetup) {
        let mesh = self.meshes[usize::from(reactor.0)].clone();
        self.control.spawn_on(self.env.node(), reactor.0, |env| async move {
            ashlar_node::start_reactor::<Self>(&env, &mesh, setup)
        });
    }

    fn load(&self, _: ReactorId) -> ReactorLoad {
        ReactorLoad::default()
    }

    fn dh_worker(&self) -> Arc<dyn Worker> {
        Arc::new(InlineWorker)
    }

    fn memory_disk(_: &SimEnv, _: u64) -> LockedDisk {
        unreachable!("check_memory_volume refuses all memory volumes")
    }

    fn release(stream: ashlar_sim::SimStream) -> Option<ashlar_sim::SimAccepted> {
        Some(stream.release())
    }

    fn is_assigned(&self, address: SocketAddr) -> bool {
        let ip = address.ip();
        ip.is_unspecified()
            || ip.is_loopback()
            || (0..=u8::MAX).any(|network| self.env.node().ip(network) == ip)
    }

    fn check_disk_count(&self, _: usize) -> Result<(), Reason> {
        Ok(())
    }

    fn check_memory_volume(&self, _: u64, _: u64) -> Result<(), Reason> {
        Err(Reason::new(ApiErrorKind::Limit, "a simulated node has no memory for volumes"))
    }
}

impl DiskAccess for SimPlatform {
    type Env = SimEnv;
    type Disk = LockedDisk;
    type OpenDisk = SimOpenDisk;

    async fn open(&self, path: &str, _: OpenMode) -> Result<SimOpenDisk, OpenError> {
        let error = |kind, cause| OpenError { kind, message: format!("{path} {cause}") };
        let attachment = self.bays.at(path).map_err(|_| error(OpenErrorKind::NotFound, "does not exist"))?;
        let mut locks = self.locks.borrow_mut();
        let holder = locks.get(&attachment.disk).and_then(Weak::upgrade);
        if holder.is_some_and(|holder| !holder.is_gone.load(Ordering::Relaxed)) {
            return Err(error(OpenErrorKind::InUse, "is in use"));
        }
        let info = DiskInfo { size_bytes: NOMINAL_BYTES, ..self.env.open_disk(attachment.disk).info() };
        let lock = Arc::new(attachment);
        locks.insert(lock.disk, Arc::downgrade(&lock));
        self.bays.returned.borrow_mut().remove(&lock.disk);
        Ok(SimOpenDisk { lock, info })
    }

    async fn create(&self, path: &str, _: u64) -> Result<SimOpenDisk, OpenError> {
        let message = format!("cannot create {path}: a simulated node has no file system");
        Err(OpenError { kind: OpenErrorKind::NotWritable, message })
    }

    async fn remove_file(&self, path: &str) {
        self.env.fail("platform", format!("the node removed {path}, which it did not create"));
    }

    async fn exists(&self, path: &str) -> io::Result<bool> {
        Ok(self.bays.at(path).is_ok())
    }

    async fn metadata(&self, path: &str) -> io::Result<DiskMetadata> {
        Ok(DiskMetadata {
            target: path.into(),
            is_block: true,
            is_kernel_name: true,
            size_bytes: NOMINAL_BYTES,
            identity: self.bays.at(path)?.identity(),
            lower: Vec::new(),
            is_volume: false,
        })
    }

    async fn read_ends(&self, metadata: &DiskMetadata) -> io::Result<[Vec<u8>; 2]> {
        let disk = self.env.open_disk(self.bays.at(&metadata.target.to_string_lossy())?.disk);
        let read = async |start| {
            let page = self.env.buffers().alloc(PAGE_BYTES).await;
            disk.read(start, page).await.map(|page| page.to_vec()).map_err(io::Error::other)
        };
        Ok([read(0).await?, read(disk.info().size_bytes - PAGE_BYTES as u64).await?])
    }

    async fn unclaimed_block_devices(&self) -> Vec<String> {
        self.bays.by_path.borrow().keys().cloned().collect()
    }
}

/// An open simulated disk.
#[derive(Clone)]
pub struct SimOpenDisk {
    lock: Arc<Attachment>,
    info: DiskInfo,
}

impl OpenDisk for SimOpenDisk {
    type Env = SimEnv;
    type Disk = LockedDisk;

    fn info(&self) -> DiskInfo {
        self.info
    }

    fn backend(&self) -> SelectedBackend {
        SelectedBackend { backend: DeviceBackend::Block, fallback_reason: None }
    }

    async fn identity(&self) -> DiskIdentity {
        self.lock.identity()
    }

    fn is_gone(&self) -> bool {
        self.lock.is_gone.load(Ordering::Relaxed)
    }

    fn limit_size(&self, _: u64) {}

    fn attach(self, env: &SimEnv) -> io::Result<LockedDisk> {
        if self.is_gone() {
            return Err(io::Error::other(DiskError::Gone));
        }
        Ok(LockedDisk { disk: env.open_disk(self.lock.disk), lock: self.lock })
    }

    fn attach_read_only(self, env: &SimEnv) -> io::Result<LockedDisk> {
        self.attach(env)
    }
}

/// A simulated disk that cannot be opened again until it is dropped.
#[derive(Clone)]
pub struct LockedDisk {
    disk: SimDisk,
    lock: Arc<Attachment>,
}

impl Disk for LockedDisk {
    fn info(&self) -> DiskInfo {
        self.disk.info()
    }

    fn read(&self, start: u64, buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        self.disk.read(start, buf)
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let is_state = data.first_chunk().is_some_and(|header| StateFrame::decode(header).is_ok());
        // Zeros erase earlier frames.
        if !is_state && data.iter().any(|byte| *byte != 0) {
            self.lock.written_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
        }
        self.disk.write(start, data, durability)
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.disk.flush()
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.disk.discard(range)
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        free: bool,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.disk.write_zeroes(range, free, durability)
    }

    fn preallocate(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.disk.preallocate(range)
    }

    fn probe(&self) -> impl Future<Output = Result<DiskProbe, DiskError>> + 'static {
        self.disk.probe()
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.disk.resize(size_bytes)
    }
}
