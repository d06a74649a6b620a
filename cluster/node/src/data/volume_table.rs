//! The volumes that hosts can reach through one reactor.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use ashlar_control::service::{ControlHandle, DataFault, DataFaultKind};
use ashlar_env::reservation::HostId;
use ashlar_env::spawn::Pacer;
use ashlar_env::stripes::{PartKey, Stripes};
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::volume::{Issuer, Operation, Rank, VolumeInfo};
use ashlar_env::{BufPool, Mesh, ReactorId, Spawn, Volume};
use ashlar_forwarding::{BootId, Hosts, LateWriteFilter};
use ashlar_iscsi::scsi::Shared;
use ashlar_nvmeof::view::{SLICE_VOLUMES, Subsystem, Targets};
use ashlar_state::{Map, State};
use ashlar_volume::qos::{FairShare, Limits, Throttle};
use ashlar_volume::remote::Exchange;
use ashlar_volume::striped::{self, Components, Striped};
use ashlar_volume::{
    BlockVolume, Gate, Lease, Null, ReflinkGroup, Replaceable, Settings, SharedReservations, Symptom,
    Watcher, scratch_pool,
};

use super::disk::NodeDisk;
use super::gateway_volume::{Destination, Direct, GatewayVolume, Routed};
use super::hangs::WatchedDisk;
use super::histories::Histories;
use super::owner_volume::{Home, OwnerVolume, Storage, VolumeExchange};
use super::reservations::{ControlReservationStore, ReservationStores, restore};
use super::routing::{Context, Routing};
use super::sweep::Sweep;
use super::{Claim, Claims, Peers, Writer};
use crate::platform::{OpenDisk, Platform};
use crate::settings::{FlowLimits, Planted};

/// The number of operations that the volumes of a reactor have in flight while several compete: about the
/// parallelism of one NVMe drive.
const SHARED_DEPTH: u32 = 32;

const NOT_OPEN: &str = "the volume is not open on this reactor";

/// The way to a direct volume, and the claim of the hosts that use that way.
type ClaimedDirect<P> = (Rc<Direct<P>>, Claim);

/// The home reactor and the geometry of a volume, or of one lane's part of a striped volume.
pub(crate) type Part = (ReactorId, VolumeInfo);

/// The home of a log-structured volume as a whole, and those of its parts if it is striped.
type Homes = Vec<(PartKey, Part)>;

/// The properties with which a volume is opened.
#[derive(Clone, Debug)]
pub(crate) struct VolumeSpec {
    pub id: VolumeId,
    pub block_size: BlockSize,
    pub size_bytes: u64,
    pub read_only: bool,
    /// Shared by all parts of a striped volume.
    pub reservations: SharedReservations,
    /// The epoch of its group, if that has lanes.
    pub group_epoch: Option<u64>,
    /// The base from which it may inherit blocks.
    pub parent: Option<VolumeId>,
    /// True if it is a base itself.
    pub is_base: bool,
}

impl VolumeSpec {
    /// Returns the properties of a volume of the control state.
    ///
    /// # Errors
    /// The cause, if its saved reservations cannot be decoded.
    pub fn of(state: &State, volume: &ashlar_state::Volume) -> Result<Self, String> {
        let id = VolumeId(volume.id.0);
        let group = &state.catalog().groups()[&volume.group()];
        Ok(Self {
            id,
            block_size: BlockSize::new(volume.block_size_bytes).unwrap_or(BlockSize::B4096),
            size_bytes: volume.size_bytes,
            read_only: volume.read_only,
            reservations: SharedReservations::of_parts(
                id,
                restore(volume.reservation.as_ref(), group.has_lanes())?,
            ),
            group_epoch: group.has_lanes().then_some(group.epoch),
            parent: volume.parent.map(|base| VolumeId(base.0)),
            is_base: volume.is_parent(),
        })
    }
}

/// The parts of a reactor that its volume table uses.
pub(super) struct TableSetup<P: Platform> {
    pub boot: BootId,
    pub claims: Claims,
    pub control: ControlHandle,
    pub histories: Histories,
    pub hosts: Rc<dyn Hosts>,
    pub access_lease: Lease,
    pub peers: Rc<Peers<P::Env>>,
    pub scsi: Arc<Shared>,
    pub throttle: Throttle<P::Env>,
    /// Counts the operations on log-structured volumes that the reactor executes.
    pub operations: Arc<AtomicU64>,
    pub flow: FlowLimits,
    pub planted: Planted,
}

/// A reactor's handles to all open volumes of the node, and to all that its targets export. A volume whose home
/// is another reactor or another node has a handle that forwards operations there.
pub(crate) struct VolumeTable<P: Platform> {
    env: P::Env,
    reactor: ReactorId,
    exchange: VolumeExchange<P>,
    control: ControlHandle,
    /// The open volumes and parts whose home is this reactor.
    volumes: RefCell<BTreeMap<VolumeId, Storage<P>>>,
    /// The open pass-through, memory and null volumes of all reactors. Hosts use them *directly*, without a route.
    direct_owners: RefCell<BTreeMap<VolumeId, OwnerVolume<P>>>,
    histories: Histories,
    hosts: Rc<dyn Hosts>,
    /// The layout of each open log-structured volume, and its homes.
    homes: RefCell<BTreeMap<VolumeId, (Stripes, Homes)>>,
    /// The handles that targets hold.
    exported: RefCell<BTreeMap<VolumeId, GatewayVolume<P>>>,
    /// The direct handles among them, each with the claim of its hosts.
    direct: RefCell<BTreeMap<VolumeId, ClaimedDirect<P>>>,
    claims: Claims,
    /// The detached volumes that had a routed handle. The targets have their counters until they are deleted.
    detached: RefCell<BTreeMap<VolumeId, ()>>,
    /// The volumes of the latest state, and the walks that look for deleted ones in `detached` and in `bases`.
    listed: RefCell<Map<ashlar_state::VolumeId, ashlar_state::Volume>>,
    detached_sweep: RefCell<Sweep<VolumeId>>,
    bases_sweep: RefCell<Sweep<VolumeId>>,
    routing: Routing<P>,
    /// The routed handles of the bases that this reactor's clones have read, each with the rank of those reads.
    bases: RefCell<BTreeMap<VolumeId, (Routed<P>, Rank)>>,
    read_pool: BufPool,
    planted: Planted,
    /// The disks of the pass-through volumes whose home is this reactor.
    images: RefCell<BTreeMap<VolumeId, Replaceable<P::Disk>>>,
    reservations: ReservationStores<P::Env>,
    throttle: Throttle<P::Env>,
    /// Reports writes, which invalidate the iSCSI target's copy tokens.
    watcher: Watcher,
    fair_share: FairShare,
    reflink_group: ReflinkGroup<P::Env, NodeDisk<P>, ControlReservationStore<P::Env>>,
    /// The argument of the last [`Self::set_targets`].
    targets: RefCell<Arc<Targets>>,
    /// The number of their namespaces with each volume.
    attachments: RefCell<BTreeMap<VolumeId, usize>>,
    scratch: BufPool,
    assembly_pool: BufPool,
}

impl<P: Platform> VolumeTable<P> {
    /// Creates an empty table.
    pub(super) fn new(env: &P::Env, mesh: &P::Mesh, setup: TableSetup<P>) -> Self {
        let TableSetup {
            boot,
            claims,
            control,
            histories,
            hosts,
            access_lease,
            peers,
            scsi,
            throttle,
            operations,
            flow,
            planted,
        } = setup;
        let exchange = Exchange::new(mesh.clone());
        let watcher = Watcher::new(scsi.tokens.watch(), env.clone());
        let assembly_pool = striped::assembly_pool();
        let routing = Routing::start(Context {
            env: env.clone(),
            assembly_pool: assembly_pool.clone(),
            operations,
            reactor: mesh.local_id(),
            boot,
            claims: claims.clone(),
            control: control.clone(),
            histories: histories.clone(),
            hosts: Rc::clone(&hosts),
            limits: flow.forwarding,
            access_lease,
            peers,
            scsi,
            exchange: exchange.clone(),
            throttle: throttle.clone(),
            watcher: watcher.clone(),
        });
        Self {
            env: env.clone(),
            reactor: mesh.local_id(),
            targets: RefCell::default(),
            attachments: RefCell::default(),
            exchange,
            control: control.clone(),
            volumes: RefCell::default(),
            direct_owners: RefCell::default(),
            histories,
            hosts,
            homes: RefCell::default(),
            exported: RefCell::default(),
            direct: RefCell::default(),
            claims,
            detached: RefCell::default(),
            listed: RefCell::default(),
            detached_sweep: RefCell::default(),
            bases_sweep: RefCell::default(),
            routing,
            bases: RefCell::default(),
            read_pool: ashlar_env::Env::pool(env, flow.read_pool),
            planted,
            images: RefCell::default(),
            reservations: ReservationStores::new(env.clone(), control),
            throttle,
            watcher,
            fair_share: FairShare::new(SHARED_DEPTH),
            reflink_group: ReflinkGroup::default(),
            scratch: scratch_pool(),
            assembly_pool,
        }
    }

    /// Returns the receiver of the mesh, which the reactor must run.
    pub(super) fn exchange(&self) -> VolumeExchange<P> {
        self.exchange.clone()
    }

    #[cfg(feature = "testing")]
    pub fn read_pool(&self) -> &BufPool {
        &self.read_pool
    }

    /// Opens a log-structured volume, or one part of it, whose lane runs on this reactor. Nothing reaches it until it
    /// is served.
    pub fn open_log(&self, spec: &VolumeSpec, disk: NodeDisk<P>) -> Result<VolumeInfo, String> {
        Ok(self.insert(self.block_volume(spec, disk)?))
    }

    fn block_volume(&self, spec: &VolumeSpec, disk: NodeDisk<P>) -> Result<Storage<P>, String> {
        let settings = Settings {
            id: spec.id,
            block_size: spec.block_size,
            read_only: spec.read_only,
            reservations: spec.reservations.clone(),
            scratch: self.scratch.clone(),
        };
        let volume = BlockVolume::new(self.env.clone(), disk, settings, self.reservations.open(spec));
        let volume = volume.map_err(|error| error.to_string())?;
        if spec.is_base || !self.planted.share_host_buffers() {
            volume.set_read_pool(&self.read_pool);
        }
        // The readers of its clones hold shares of the reactor while they wait for a base.
        if !spec.is_base {
            volume.share(&self.fair_share);
        }
        volume.join_reflink_group(&self.reflink_group);
        Ok(Storage::Block(volume))
    }

    /// Opens a null volume.
    pub fn open_null(
        &self,
        id: VolumeId,
        block_size: BlockSize,
        size_bytes: u64,
    ) -> Result<VolumeInfo, String> {
        let null = Null::new(id, block_size, size_bytes >> block_size.shift());
        Ok(self.publish(Storage::Null(null.ok_or("the volume has no blocks")?)))
    }

    /// Opens a memory volume.
    pub fn open_memory(&self, spec: &VolumeSpec) -> Result<VolumeInfo, String> {
        let disk = NodeDisk::Memory(P::memory_disk(&self.env, spec.size_bytes));
        Ok(self.publish(self.block_volume(spec, disk)?))
    }

    /// Opens a pass-through volume, whose operations fail while its disk has hung for longer than `timeout`.
    pub fn open_image(
        &self,
        spec: &VolumeSpec,
        disk: P::OpenDisk,
        timeout: Duration,
    ) -> Result<VolumeInfo, String> {
        let disk =
            Replaceable::new(self.env.clone(), disk.attach(&self.env).map_err(|error| error.to_string())?);
        let volume = spec.id.0;
        let watched = WatchedDisk::with_timeout(&self.env, disk.clone(), timeout, move || {
            tracing::error!(%volume, "disk has made no progress for {timeout:?}; failing its I/O until it responds");
        });
        let info = self.publish(self.block_volume(spec, NodeDisk::Image(watched))?);
        self.images.borrow_mut().insert(spec.id, disk);
        Ok(info)
    }

    /// Makes a direct volume reachable from this reactor and from the others.
    fn publish(&self, storage: Storage<P>) -> VolumeInfo {
        let id = storage.info().id;
        self.remove_direct_owner(id);
        let filter = matches!(storage, Storage::Block(_)).then(|| {
            let history = self.histories.take(PartKey::whole(id));
            LateWriteFilter::new(self.env.clone(), Rc::clone(&self.hosts), history)
        });
        let owner = OwnerVolume::Sole(Rc::new(Home { filter, guards: None, storage: storage.clone() }));
        self.exchange.publish(owner.clone());
        self.set_direct_owner(id, owner);
        self.insert(storage)
    }

    /// Adds or replaces the owner of a direct volume. Operations that wait for a QoS limit go to the replacement.
    fn set_direct_owner(&self, id: VolumeId, owner: OwnerVolume<P>) {
        if let Some((direct, _)) = self.direct.borrow().get(&id) {
            direct.owner.replace(owner.clone());
        }
        self.direct_owners.borrow_mut().insert(id, owner);
    }

    fn remove_direct_owner(&self, id: VolumeId) {
        let owner = self.direct_owners.borrow_mut().remove(&id);
        if let Some(filter) = owner.as_ref().and_then(OwnerVolume::filter) {
            self.histories.keep(PartKey::whole(id), filter);
        }
    }

    fn insert(&self, storage: Storage<P>) -> VolumeInfo {
        let info = storage.info();
        self.volumes.borrow_mut().insert(info.id, storage);
        info
    }

    fn storage(&self, id: VolumeId) -> Option<Storage<P>> {
        self.volumes.borrow().get(&id).cloned()
    }

    /// Adds or updates the handle to a direct volume, unless this reactor is its home.
    pub fn link(&self, (home, info): Part) {
        if home != self.reactor {
            self.volumes.borrow_mut().remove(&info.id);
            self.set_direct_owner(info.id, OwnerVolume::OtherReactor(self.exchange.remote(home, info)));
        }
    }

    /// Records the `parts` of a log-structured volume, after it was opened or resized.
    pub fn link_log(&self, info: VolumeInfo, parts: &[Part]) {
        let (stripes, (first_home, _)) = (Stripes::of_blocks(parts.len(), info.block_size), parts[0]);
        let mut homes = vec![(PartKey::whole(info.id), (first_home, info))];
        if parts.len() > 1 {
            homes
                .extend(parts.iter().enumerate().map(|(index, part)| (PartKey::part(info.id, index), *part)));
            if first_home == self.reactor {
                self.open_coordinator(info, stripes, parts);
            }
        }
        self.homes.borrow_mut().insert(info.id, (stripes, homes));
    }

    /// Opens or resizes a striped volume as a whole, for the compare-and-writes that cross a stripe boundary.
    fn open_coordinator(&self, info: VolumeInfo, stripes: Stripes, parts: &[Part]) {
        if let Some(Storage::Coordinator(striped)) = self.storage(info.id) {
            return striped.set_info(info);
        }
        // The mesh leads to the current gate of each part, also of one on this reactor.
        let parts = parts.iter().map(|&(home, part)| self.exchange.remote(home, part)).collect();
        let assembly_pool = self.assembly_pool.clone();
        let components = Components { info, stripes, parts, coordinator: None, assembly_pool };
        self.insert(Storage::Coordinator(Striped::new(self.env.clone(), components)));
    }

    pub(super) fn routing(&self) -> &Routing<P> {
        &self.routing
    }

    /// Serves an open volume and its parts under `epoch`, as far as this reactor is their home.
    pub(super) fn serve_at_home(&self, id: VolumeId, epoch: u64, lease: &Lease) {
        let Some((stripes, homes)) = self.homes.borrow().get(&id).cloned() else { return };
        for (key, _) in homes {
            if let Some(volume) = self.storage(key.id()) {
                self.routing.serve_at_home(key, stripes, volume, epoch, lease.clone());
            }
        }
    }

    /// Directs the operations on an open volume and its parts to their homes, as far as those are other reactors.
    pub(super) fn serve_from_home(&self, id: VolumeId, epoch: u64) {
        let Some((_, homes)) = self.homes.borrow().get(&id).cloned() else { return };
        for (key, (home, info)) in homes.into_iter().filter(|(_, (home, _))| *home != self.reactor) {
            self.routing.serve_from(key, home, info, epoch);
        }
    }

    /// Returns true if targets have a handle to a volume that is not routed.
    fn is_direct(&self, id: VolumeId) -> bool {
        self.direct.borrow().contains_key(&id)
    }

    /// Creates the direct handle of an open volume. Its operations wait for the volume's former writers.
    fn add_direct(&self, id: VolumeId) -> Option<Rc<Direct<P>>> {
        let owner = RefCell::new(self.direct_owners.borrow().get(&id)?.clone());
        let direct = Rc::new(Direct { gate: Gate::new(self.env.clone()), owner });
        let claim = self.claims.add(id, Writer::Hosts);
        self.claims.hold(&self.env, id, &direct.gate);
        self.direct.borrow_mut().insert(id, (Rc::clone(&direct), claim));
        Some(direct)
    }

    /// Closes the direct handle of a volume, if it has one. Its claim lasts until its writes have ended.
    fn retire_direct(&self, id: VolumeId) {
        let Some((direct, claim)) = self.direct.borrow_mut().remove(&id) else { return };
        direct.gate.close();
        claim.detach();
        self.env.spawn(async move {
            direct.gate.drained().await;
            drop(claim);
        });
    }

    /// Applies a new control state to a slice of the routes. Returns formerly routed volumes that it has deleted. The caller
    /// must repeat that while [`Self::is_outdated`].
    pub(super) fn update(&self, state: &State) -> Vec<VolumeId> {
        self.routing.update(state);
        let mut bases_sweep = self.bases_sweep.borrow_mut();
        let mut detached_sweep = self.detached_sweep.borrow_mut();
        let listed = state.catalog().volumes();
        if !self.listed.replace(listed.clone()).is_clone_of(listed) {
            bases_sweep.request();
            detached_sweep.request();
        }
        let is_deleted = |id: &VolumeId| !listed.contains_key(&ashlar_state::VolumeId(id.0));
        let bases = bases_sweep.next_slice(&self.bases.borrow());
        for id in bases.into_iter().filter(is_deleted) {
            self.bases.borrow_mut().remove(&id);
            self.routing.remove_path(id);
        }
        let mut deleted = detached_sweep.next_slice(&self.detached.borrow());
        deleted.retain(|id| is_deleted(id) && self.detached.borrow_mut().remove(id).is_some());
        deleted
    }

    /// Returns true if [`Self::update`] has further slices to apply.
    pub(super) fn is_outdated(&self) -> bool {
        self.routing.has_outdated_routes()
            || !self.bases_sweep.borrow().is_complete()
            || !self.detached_sweep.borrow().is_complete()
    }

    /// Returns the handle through which clones read a base, and the rank of their reads, unless the base is deleted.
    pub(super) fn base(&self, id: VolumeId) -> Option<(Routed<P>, Rank)> {
        const _: () = assert!(Rank::of_base(ashlar_state::ANCESTORS_MAX - 1).is_some());
        if let Some((routed, rank)) = self.bases.borrow().get(&id) {
            return Some((routed.clone(), *rank));
        }
        let state = self.control.state();
        let base = state.catalog().volumes().get(&ashlar_state::VolumeId(id.0))?;
        let rank = Rank::of_base(state.catalog().ancestors_of(base).count())?;
        let routed = self.routing.add_path(&state, base)?;
        self.bases.borrow_mut().insert(id, (routed.clone(), rank));
        Some((routed, rank))
    }

    /// Closes a volume. Operations in flight complete normally. Returns false if hosts still have a path to it.
    pub(super) fn remove(&self, id: VolumeId) -> bool {
        self.routing.close(id);
        let _ = self.exchange.withdraw(id);
        self.volumes.borrow_mut().remove(&id);
        self.remove_direct_owner(id);
        self.homes.borrow_mut().remove(&id);
        self.images.borrow_mut().remove(&id);
        self.reservations.close(id);
        !self.exported.borrow().contains_key(&id) || self.is_direct(id)
    }

    /// Returns the handle through which a target uses a volume.
    pub(super) fn exported(&self, id: VolumeId) -> Option<GatewayVolume<P>> {
        let state = self.control.state();
        if let Some(handle) = self.exported.borrow().get(&id) {
            let is_usable = !self.is_direct(id) || self.direct_owners.borrow().contains_key(&id);
            return is_usable.then(|| handle.clone());
        }
        let volume = state.catalog().volumes().get(&ashlar_state::VolumeId(id.0))?;
        let destination = match self.routing.add_path(&state, volume) {
            Some(routed) => Destination::Routed(routed),
            None => Destination::Direct(self.add_direct(id)?),
        };
        let handle =
            GatewayVolume::new(&self.env, id, self.watcher.clone(), self.throttle.clone(), destination);
        self.exported.borrow_mut().insert(id, handle.clone());
        Some(handle)
    }

    /// Replaces the targets. Pending operations on a volume that has none of its former attachments fail, so that
    /// they cannot overwrite the data of its next user or of a restored snapshot. The volume may already be
    /// attached again, because a node that lags applies several changes at once.
    pub(super) async fn set_targets(&self, targets: &Arc<Targets>) {
        let before = self.targets.replace(Arc::clone(targets));
        let changes: Vec<_> = targets.subsystems.changes_since(&before.subsystems).collect();
        let mut pacer = Pacer::new(SLICE_VOLUMES);
        for (id, is_kept) in changes.iter().flat_map(|it| attachments(it.before, it.after)) {
            if !is_kept {
                self.remove_attachment(id);
            }
            pacer.step().await;
        }
        for (id, is_kept) in changes.iter().flat_map(|it| attachments(it.after, it.before)) {
            *self.attachments.borrow_mut().entry(id).or_default() += usize::from(!is_kept);
            // Hosts must not learn of a size or a path state before the handle has it.
            self.routing.update_routes(&self.control.state(), &[id]);
            pacer.step().await;
        }
    }

    fn remove_attachment(&self, id: VolumeId) {
        let mut attachments = self.attachments.borrow_mut();
        let count = attachments.get_mut(&id).expect("the previous targets were counted");
        *count -= 1;
        if *count == 0 {
            attachments.remove(&id);
            self.withdraw_exported(id);
        }
    }

    fn withdraw_exported(&self, id: VolumeId) {
        if let Some(handle) = self.exported.borrow_mut().remove(&id) {
            handle.withdraw();
            self.retire_direct(id);
            if self.routing.remove_path(id) {
                self.detached.borrow_mut().insert(id, ());
                // The targets may lag behind the deletion of the volume.
                self.detached_sweep.borrow_mut().request();
            }
        }
    }

    /// Applies new QoS limits, also to operations that are already waiting.
    pub fn set_limits(&self, limits: Arc<Limits>) {
        self.throttle.set(limits);
    }

    /// Returns what is wrong with the I/O of this reactor's hosts, and with that of the volumes that it serves.
    pub(super) fn symptoms(&self) -> Vec<(VolumeId, Symptom)> {
        let mut symptoms = self.routing.delays();
        for (id, handle) in self.exported.borrow().iter() {
            let observer = handle.observer();
            symptoms.extend([observer.delay(), observer.errors()].into_iter().flatten().map(|it| (*id, it)));
        }
        symptoms
    }

    /// Returns the volumes on which an operation has failed with a medium error since the last call.
    pub(super) fn take_medium_errors(&self) -> Vec<VolumeId> {
        let exported = self.exported.borrow();
        let failing = exported.iter().filter(|(_, handle)| handle.observer().take_medium_error());
        failing.map(|(id, _)| *id).collect()
    }

    /// Returns the volumes whose operations wait for a QoS limit.
    pub(super) fn throttled(&self) -> BTreeSet<VolumeId> {
        self.throttle.delayed_volumes()
    }

    fn image(&self, id: VolumeId) -> Option<Replaceable<P::Disk>> {
        self.images.borrow().get(&id).cloned()
    }

    /// Returns why a pass-through volume must stay offline until an operator reopens it, if it must.
    pub fn image_failure(&self, id: VolumeId) -> Option<String> {
        self.image(id)?.failure()
    }

    /// Returns the pass-through volumes whose disks have failed or refuse writes.
    pub fn image_faults(&self) -> Vec<(VolumeId, DataFault)> {
        let fault = |disk: &Replaceable<P::Disk>| match disk.failure() {
            Some(failure) => Some(DataFaultKind::DiskFailed.because(failure)),
            None => {
                disk.refuses_writes().then(|| DataFaultKind::DiskReadOnly.because("its disk refuses writes"))
            }
        };
        self.images.borrow().iter().filter_map(|(id, disk)| Some((*id, fault(disk)?))).collect()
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
        match self.storage(id) {
            Some(Storage::Block(volume)) => {
                volume.grow_disk(size_bytes).await.map_err(|error| error.to_string())
            }
            _ => Ok(()),
        }
    }

    /// Resizes a volume of this reactor.
    pub async fn resize(&self, id: VolumeId, size_bytes: u64) -> Result<VolumeInfo, String> {
        let info = match self.storage(id) {
            Some(Storage::Block(volume)) => {
                volume.resize(size_bytes, true).await.map_err(|error| error.to_string())?
            }
            Some(Storage::Null(null)) => self.open_null(id, null.info().block_size, size_bytes)?,
            Some(Storage::Coordinator(_)) | None => return Err(NOT_OPEN.into()),
        };
        self.exchange.announce(info);
        Ok(info)
    }

    /// Waits for the operations that had started on this reactor before a log-structured volume was detached.
    pub(super) async fn drain_detached(&self, id: VolumeId) {
        self.routing.update(&self.control.state());
        self.drain_gates(&[id]).await;
    }

    /// Waits for the operations that have passed this reactor's current gates of `volumes`.
    pub(super) async fn drain_gates(&self, volumes: &[VolumeId]) {
        let gates: Vec<_> = volumes.iter().flat_map(|id| self.routing.gates(*id)).collect();
        for gate in gates {
            gate.drained().await;
        }
    }

    /// Makes all completed writes to this reactor's volumes durable, for a clean shutdown.
    pub async fn flush(&self) {
        let issuer = Issuer::new(HostId::default(), 0);
        let all: Vec<_> = self.volumes.borrow().values().cloned().collect();
        for storage in all {
            let Storage::Block(volume) = storage else { continue };
            // A volume reports a failed flush to the hosts whose writes it affects.
            let _ = volume.execute(issuer, Operation::Flush).await;
        }
    }
}

/// Returns the volumes of `subsystem`, each with true if `other` has it under the same namespace id.
fn attachments(
    subsystem: Option<&Subsystem>,
    other: Option<&Subsystem>,
) -> impl Iterator<Item = (VolumeId, bool)> {
    subsystem.into_iter().flat_map(|it| &it.namespaces).map(move |(nsid, namespace)| {
        let in_other = other.and_then(|it| it.namespaces.get(nsid)).map(|it| it.volume.id);
        (namespace.volume.id, in_other == Some(namespace.volume.id))
    })
}
