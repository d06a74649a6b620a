//! The volumes that hosts can reach through one reactor.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;

use ashlar_control::service::ControlHandle;
use ashlar_env::reservation::HostId;
use ashlar_env::stripes::Stripes;
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::volume::{Issuer, Operation, VolumeInfo};
use ashlar_env::{BufPool, Mesh, ReactorId, Volume};
use ashlar_volume::qos::{FairShare, Limited, Limits, Throttle};
use ashlar_volume::remote::{self, Exchange};
use ashlar_volume::striped::{self, Components, FifoMutex, Striped};
use ashlar_volume::{
    AnyVolume, Null, PassThrough, ReflinkGroup, Replaceable, Settings, SharedReservations, Watched, Watcher,
    scratch_pool,
};

use super::disk::NodeDisk;
use super::reservations::{ControlReservationStore, restore};
use crate::platform::{DiskAccess, MeshMessage, OpenDisk, Platform};

/// The number of operations that the volumes of a reactor have in flight while several compete: about the
/// parallelism of one NVMe drive.
const SHARED_DEPTH: u32 = 32;

const NOT_OPEN: &str = "the volume is not open on this reactor";

/// A volume without QoS limits.
type BareVolume<P> = AnyVolume<
    <P as DiskAccess>::Env,
    NodeDisk<P>,
    <P as Platform>::Mesh,
    MeshMessage<P>,
    ControlReservationStore,
>;

/// A volume as the targets use it.
pub(super) type ExportedVolume<P> = Watched<Limited<<P as DiskAccess>::Env, BareVolume<P>>>;

type VolumeExchange<P> = Exchange<<P as Platform>::Mesh, MeshMessage<P>, BareVolume<P>>;

/// The home reactor and the geometry of a volume, or of one lane's part of a striped volume.
pub(crate) type Part = (ReactorId, VolumeInfo);

/// The properties with which a volume is opened.
#[derive(Clone, Debug)]
pub(crate) struct VolumeSpec {
    pub id: VolumeId,
    pub block_size: BlockSize,
    pub size_bytes: u64,
    pub read_only: bool,
    /// Shared by all parts of a striped volume.
    pub reservations: SharedReservations,
}

impl VolumeSpec {
    /// Returns the properties of a volume of the control state.
    ///
    /// # Errors
    /// The cause, if its saved reservations cannot be decoded.
    pub fn of(volume: &ashlar_state::Volume) -> Result<Self, String> {
        let id = VolumeId(volume.id.0);
        Ok(Self {
            id,
            block_size: BlockSize::new(volume.block_size_bytes).unwrap_or(BlockSize::B4096),
            size_bytes: volume.size_bytes,
            read_only: volume.read_only,
            reservations: SharedReservations::of_parts(id, restore(volume.reservation.as_ref())?),
        })
    }
}

/// A reactor's handles to all open volumes of the node. A volume whose home is another reactor has a handle
/// that forwards operations there.
pub(crate) struct VolumeTable<P: Platform> {
    env: P::Env,
    reactor: ReactorId,
    exchange: VolumeExchange<P>,
    volumes: RefCell<BTreeMap<VolumeId, ExportedVolume<P>>>,
    /// The volumes that a target exports.
    attached: RefCell<BTreeSet<VolumeId>>,
    /// The disks of the pass-through volumes whose home is this reactor.
    images: RefCell<BTreeMap<VolumeId, Replaceable<P::Disk>>>,
    reservation_store: ControlReservationStore,
    throttle: Throttle<P::Env>,
    /// Reports writes, which invalidate the iSCSI target's copy tokens.
    watcher: Watcher,
    fair_share: FairShare,
    reflink_group: ReflinkGroup<P::Env, NodeDisk<P>, ControlReservationStore>,
    scratch: BufPool,
    cross_stripe_lock: FifoMutex,
    assembly_pool: BufPool,
}

impl<P: Platform> VolumeTable<P> {
    /// Creates an empty table. All reactors of the node must use the same `cross_stripe_lock`.
    pub(super) fn new(
        env: &P::Env,
        mesh: &P::Mesh,
        control: ControlHandle,
        watcher: Watcher,
        cross_stripe_lock: FifoMutex,
    ) -> Self {
        Self {
            env: env.clone(),
            reactor: mesh.local_id(),
            exchange: Exchange::new(mesh.clone(), remote::Limits::default()),
            volumes: RefCell::default(),
            attached: RefCell::default(),
            images: RefCell::default(),
            reservation_store: ControlReservationStore(control),
            throttle: Throttle::new(env.clone()),
            watcher,
            fair_share: FairShare::new(SHARED_DEPTH),
            reflink_group: ReflinkGroup::default(),
            scratch: scratch_pool(),
            cross_stripe_lock,
            assembly_pool: striped::assembly_pool(),
        }
    }

    /// Returns the receiver of the mesh, which the reactor must run.
    pub(super) fn exchange(&self) -> VolumeExchange<P> {
        self.exchange.clone()
    }

    /// Opens a volume on `disk`, with this reactor as its home.
    pub fn open(&self, spec: &VolumeSpec, disk: NodeDisk<P>) -> Result<VolumeInfo, String> {
        let settings = Settings {
            id: spec.id,
            block_size: spec.block_size,
            read_only: spec.read_only,
            reservations: spec.reservations.clone(),
            scratch: self.scratch.clone(),
        };
        let volume = PassThrough::new(self.env.clone(), disk, settings, self.reservation_store.clone());
        let volume = volume.map_err(|error| error.to_string())?;
        volume.share(&self.fair_share);
        volume.join_reflink_group(&self.reflink_group);
        Ok(self.publish(AnyVolume::PassThrough(volume)))
    }

    /// Opens a null volume.
    pub fn open_null(
        &self,
        id: VolumeId,
        block_size: BlockSize,
        size_bytes: u64,
    ) -> Result<VolumeInfo, String> {
        let null = Null::new(id, block_size, size_bytes >> block_size.shift());
        Ok(self.publish(AnyVolume::Null(null.ok_or("the volume has no blocks")?)))
    }

    /// Opens a memory volume.
    pub fn open_memory(&self, spec: &VolumeSpec) -> Result<VolumeInfo, String> {
        self.open(spec, NodeDisk::Memory(P::memory_disk(&self.env, spec.size_bytes)))
    }

    /// Opens a pass-through volume.
    pub fn open_image(&self, spec: &VolumeSpec, disk: P::OpenDisk) -> Result<VolumeInfo, String> {
        let disk =
            Replaceable::new(self.env.clone(), disk.attach(&self.env).map_err(|error| error.to_string())?);
        let info = self.open(spec, NodeDisk::Image(disk.clone()))?;
        self.images.borrow_mut().insert(spec.id, disk);
        Ok(info)
    }

    /// Makes a volume reachable from this reactor and from the others.
    fn publish(&self, volume: BareVolume<P>) -> VolumeInfo {
        let info = volume.info();
        self.exchange.publish(volume.clone());
        self.insert(info.id, volume);
        info
    }

    /// Adds a volume or replaces it. Operations that wait for a QoS limit go to the replacement.
    fn insert(&self, id: VolumeId, volume: BareVolume<P>) {
        match self.volumes.borrow_mut().entry(id) {
            Entry::Occupied(mut entry) => entry.get_mut().volume_mut().replace(volume),
            Entry::Vacant(entry) => {
                entry.insert(Watched::new(Limited::new(volume, self.throttle.clone()), self.watcher.clone()));
            }
        }
    }

    fn bare(&self, id: VolumeId) -> Option<BareVolume<P>> {
        self.volumes.borrow().get(&id).map(|volume| volume.volume().volume().clone())
    }

    /// Adds or updates the handle to a volume that consists of `parts`, unless this reactor is the home of
    /// the whole volume.
    pub fn link(&self, info: VolumeInfo, parts: &[Part]) {
        let volume = match *parts {
            [(home, _)] if home == self.reactor => return,
            [(home, part)] => AnyVolume::Remote(self.exchange.remote(home, part)),
            _ => {
                let part = |&(home, info): &Part| match self.bare(info.id) {
                    Some(AnyVolume::PassThrough(part)) if home == self.reactor => striped::Part::Local(part),
                    _ => striped::Part::Remote(self.exchange.remote(home, info)),
                };
                let components = Components {
                    info,
                    stripes: Stripes::of_blocks(parts.len(), info.block_size),
                    parts: parts.iter().map(part).collect(),
                    cross_stripe_lock: self.cross_stripe_lock.clone(),
                    assembly_pool: self.assembly_pool.clone(),
                };
                AnyVolume::Striped(Striped::new(self.env.clone(), components))
            }
        };
        self.insert(info.id, volume);
    }

    /// Removes a volume. Operations in flight complete normally.
    pub(super) fn remove(&self, id: VolumeId) {
        let _ = self.exchange.withdraw(id);
        self.volumes.borrow_mut().remove(&id);
        self.images.borrow_mut().remove(&id);
    }

    /// Returns the handle through which a target uses a volume.
    pub(super) fn exported(&self, id: VolumeId) -> Option<ExportedVolume<P>> {
        self.volumes.borrow().get(&id).cloned()
    }

    /// Sets the volumes that targets export. Throttled operations on a volume that was detached fail, so that
    /// they cannot overwrite the data of its next user or of a restored snapshot.
    pub(super) fn set_attached(&self, attached: BTreeSet<VolumeId>) {
        let mut volumes = self.volumes.borrow_mut();
        for id in self.attached.borrow().difference(&attached) {
            if let Some(volume) = volumes.get_mut(id) {
                volume.volume_mut().withdraw();
            }
        }
        self.attached.replace(attached);
    }

    /// Applies new QoS limits, also to operations that are already waiting.
    pub fn set_limits(&self, limits: Arc<Limits>) {
        self.throttle.set(limits);
    }

    fn image(&self, id: VolumeId) -> Option<Replaceable<P::Disk>> {
        self.images.borrow().get(&id).cloned()
    }

    /// Returns why a pass-through volume must stay offline until an operator reopens it, if it must.
    pub fn image_failure(&self, id: VolumeId) -> Option<String> {
        self.image(id)?.failure()
    }

    /// Releases the disk of a pass-through volume. Returns the result of [`Self::image_failure`].
    pub fn remove_image(&self, id: VolumeId) -> Option<String> {
        self.image(id)?.hot_remove()
    }

    /// Gives a pass-through volume its disk back.
    pub fn reinsert_image(&self, id: VolumeId, disk: P::OpenDisk) -> Result<(), String> {
        let image = self.image(id).ok_or(NOT_OPEN)?;
        image.reinsert(disk.attach(&self.env).map_err(|error| error.to_string())?)
    }

    /// Grows the disk below a volume of this reactor. Hosts see the new size only after [`Self::resize`].
    pub async fn grow_disk(&self, id: VolumeId, size_bytes: u64) -> Result<(), String> {
        match self.bare(id) {
            Some(AnyVolume::PassThrough(volume)) => {
                volume.grow_disk(size_bytes).await.map_err(|error| error.to_string())
            }
            _ => Ok(()),
        }
    }

    /// Resizes a volume of this reactor.
    pub async fn resize(&self, id: VolumeId, size_bytes: u64) -> Result<VolumeInfo, String> {
        let info = match self.bare(id) {
            Some(AnyVolume::PassThrough(volume)) => {
                volume.resize(size_bytes, true).await.map_err(|error| error.to_string())?
            }
            Some(AnyVolume::Null(null)) => self.open_null(id, null.info().block_size, size_bytes)?,
            Some(AnyVolume::Remote(_) | AnyVolume::Striped(_)) | None => return Err(NOT_OPEN.into()),
        };
        self.exchange.announce(info);
        Ok(info)
    }

    /// Makes all completed writes to this reactor's volumes durable, for a clean shutdown.
    pub async fn flush(&self) {
        let issuer = Issuer::new(HostId::default(), 0);
        let all: Vec<_> =
            self.volumes.borrow().values().map(|volume| volume.volume().volume().clone()).collect();
        for volume in all.into_iter().filter(|volume| matches!(volume, AnyVolume::PassThrough(_))) {
            // A volume reports a failed flush to the hosts whose writes it affects.
            let _ = volume.execute(issuer, Operation::Flush).await;
        }
    }
}
