//! The volumes that hosts can reach through one reactor.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_env::reservation::HostId;
use ashlar_env::stripes::Stripes;
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::volume::{Issuer, Operation, Rank, VolumeInfo};
use ashlar_env::{BufPool, Mesh, ReactorId, Spawn, Volume};
use ashlar_forwarding::{BootId, Hosts};
use ashlar_iscsi::scsi::Shared;
use ashlar_nvmeof::view::Targets;
use ashlar_state::State;
use ashlar_volume::qos::{FairShare, Limited, Limits, Throttle};
use ashlar_volume::remote::Exchange;
use ashlar_volume::striped::{self, Components, FifoMutex, Striped};
use ashlar_volume::{
    AnyVolume, BlockVolume, Gated, Lease, Null, Observed, OneOf, ReflinkGroup, Replaceable, Settings,
    SharedReservations, Switch, Symptom, Watched, Watcher, WriteGated, scratch_pool,
};

use super::disk::NodeDisk;
use super::hangs::WatchedDisk;
use super::reservations::{ControlReservationStore, ReservationStores, restore};
use super::routing::{Context, Published, Routed, Routing};
use super::{Claim, Claims, Peers, Writer};
use crate::platform::{DiskAccess, MeshMessage, OpenDisk, Platform};
use crate::settings::{FlowLimits, Planted};

/// The number of operations that the volumes of a reactor have in flight while several compete: about the
/// parallelism of one NVMe drive.
const SHARED_DEPTH: u32 = 32;

const NOT_OPEN: &str = "the volume is not open on this reactor";

/// A volume without QoS limits.
pub(super) type BareVolume<P> = AnyVolume<
    <P as DiskAccess>::Env,
    NodeDisk<P>,
    <P as Platform>::Mesh,
    MeshMessage<P>,
    ControlReservationStore<<P as DiskAccess>::Env>,
>;

/// A volume as the targets use it.
pub(super) type ExportedVolume<P> =
    Watched<Limited<<P as DiskAccess>::Env, Observed<Switch<OneOf<Direct<P>, Routed<P>>>>>>;

/// A volume that hosts use without a route.
type Direct<P> = WriteGated<<P as DiskAccess>::Env, Switch<BareVolume<P>>>;

/// A base volume as its clones read it.
pub(super) type BaseVolume<P> = OneOf<BareVolume<P>, Routed<P>>;

pub(super) type VolumeExchange<P> = Exchange<<P as Platform>::Mesh, MeshMessage<P>, Published<P>>;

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
    /// The epoch of its group, if that has lanes.
    pub shared_epoch: Option<u64>,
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
        let (id, group) = (VolumeId(volume.id.0), &state.groups()[&volume.group()]);
        Ok(Self {
            id,
            block_size: BlockSize::new(volume.block_size_bytes).unwrap_or(BlockSize::B4096),
            size_bytes: volume.size_bytes,
            read_only: volume.read_only,
            reservations: SharedReservations::of_parts(
                id,
                restore(volume.reservation.as_ref(), group.has_lanes())?,
            ),
            shared_epoch: group.has_lanes().then_some(group.epoch),
            parent: volume.parent.map(|base| VolumeId(base.0)),
            is_base: volume.is_base(),
        })
    }
}

/// The parts of a reactor that its volume table uses.
pub(super) struct TableSetup<P: Platform> {
    pub boot: BootId,
    pub claims: Claims,
    pub control: ControlHandle,
    pub hosts: Rc<dyn Hosts>,
    pub access_lease: Lease,
    pub peers: Rc<Peers<P::Env>>,
    pub scsi: Arc<Shared>,
    /// The same on all reactors of the node.
    pub cross_stripe_lock: FifoMutex,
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
    /// The open volumes, each with its home reactor, or that of its first part.
    volumes: RefCell<BTreeMap<VolumeId, (ReactorId, BareVolume<P>)>>,
    /// The handles that targets hold.
    exported: RefCell<BTreeMap<VolumeId, ExportedVolume<P>>>,
    /// The direct handles among them, each with the claim of its hosts.
    direct: RefCell<BTreeMap<VolumeId, (Direct<P>, Claim)>>,
    claims: Claims,
    /// The detached volumes that had a routed handle. The targets have their counters until they are deleted.
    detached: RefCell<BTreeSet<VolumeId>>,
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
    targets: RefCell<Option<Arc<Targets>>>,
    scratch: BufPool,
    cross_stripe_lock: FifoMutex,
    assembly_pool: BufPool,
}

impl<P: Platform> VolumeTable<P> {
    /// Creates an empty table.
    pub(super) fn new(env: &P::Env, mesh: &P::Mesh, setup: TableSetup<P>) -> Self {
        let TableSetup {
            boot,
            claims,
            control,
            hosts,
            access_lease,
            peers,
            scsi,
            cross_stripe_lock,
            flow,
            planted,
        } = setup;
        let exchange = Exchange::new(mesh.clone());
        let (throttle, watcher) =
            (Throttle::new(env.clone()), Watcher::new(scsi.tokens.watch(), env.clone()));
        let routing = Routing::start(Context {
            env: env.clone(),
            reactor: mesh.local_id(),
            boot,
            claims: claims.clone(),
            control: control.clone(),
            hosts,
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
            exchange,
            control: control.clone(),
            volumes: RefCell::default(),
            exported: RefCell::default(),
            direct: RefCell::default(),
            claims,
            detached: RefCell::default(),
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
            cross_stripe_lock,
            assembly_pool: striped::assembly_pool(),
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

    /// Opens a volume on `disk`, with this reactor as its home.
    pub fn open(&self, spec: &VolumeSpec, disk: NodeDisk<P>) -> Result<VolumeInfo, String> {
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
        Ok(self.publish(AnyVolume::Block(volume)))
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
        let info = self.open(spec, NodeDisk::Image(watched))?;
        self.images.borrow_mut().insert(spec.id, disk);
        Ok(info)
    }

    /// Makes a volume reachable from this reactor and from the others.
    fn publish(&self, volume: BareVolume<P>) -> VolumeInfo {
        let info = volume.info();
        self.exchange.publish(OneOf::First(volume.clone()));
        self.insert(info.id, self.reactor, volume);
        info
    }

    /// Adds a volume or replaces it. Operations that wait for a QoS limit go to the replacement.
    fn insert(&self, id: VolumeId, home: ReactorId, volume: BareVolume<P>) {
        if let Some((WriteGated(gate), _)) = self.direct.borrow().get(&id) {
            gate.volume().set(volume.clone());
        }
        if let Some(gate) = self.routing.gate(id) {
            gate.volume().volume().volume().set(volume.clone());
        }
        self.volumes.borrow_mut().insert(id, (home, volume));
    }

    fn bare(&self, id: VolumeId) -> Option<BareVolume<P>> {
        self.volumes.borrow().get(&id).map(|(_, volume)| volume.clone())
    }

    /// Adds or updates the handle to a volume that consists of `parts`, unless this reactor is the home of
    /// the whole volume.
    pub fn link(&self, info: VolumeInfo, parts: &[Part]) {
        let volume = match *parts {
            [(home, _)] if home == self.reactor => return,
            [(home, part)] => AnyVolume::Remote(self.exchange.remote(home, part)),
            _ => {
                let part = |&(home, info): &Part| match self.bare(info.id) {
                    Some(AnyVolume::Block(part)) if home == self.reactor => striped::Part::Local(part),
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
        self.insert(info.id, parts[0].0, volume);
    }

    pub(super) fn routing(&self) -> &Routing<P> {
        &self.routing
    }

    /// Serves an open volume under `epoch` if this reactor is its home.
    pub(super) fn serve_at_home(&self, id: VolumeId, epoch: u64, lease: Lease) {
        self.route_if_needed(&self.control.state(), id);
        if let Some((_, volume)) = self.volumes.borrow().get(&id).filter(|(home, _)| *home == self.reactor) {
            self.routing.serve_at_home(id, volume.clone(), epoch, lease);
        }
    }

    /// Directs the operations on an open volume to its home, if that is another reactor.
    pub(super) fn serve_from_home(&self, id: VolumeId, epoch: u64) {
        if let Some((home, volume)) = self.volumes.borrow().get(&id).filter(|(home, _)| *home != self.reactor)
        {
            self.routing.serve_from(*home, volume.info(), epoch);
        }
    }

    /// Routes all log-structured volumes from now on, including those that targets already export.
    pub(super) fn set_has_peers(&self, state: &State) {
        self.routing.set_has_peers();
        self.exported.borrow().keys().for_each(|id| self.route_if_needed(state, *id));
    }

    /// Replaces the direct handle that targets have to a volume, if the volume needs a routed one.
    fn route_if_needed(&self, state: &State, id: VolumeId) {
        if self.is_direct(id)
            && let Some(volume) = state.volumes().get(&ashlar_state::VolumeId(id.0))
            && let Some(routed) = self.routing.add_path(state, volume)
        {
            self.exported.borrow()[&id].volume().volume().volume().set(OneOf::Second(routed));
            self.retire_direct(id);
        }
    }

    /// Returns true if targets have a handle to a volume that is not routed.
    fn is_direct(&self, id: VolumeId) -> bool {
        self.direct.borrow().contains_key(&id)
    }

    /// Creates the direct handle of an open volume. Its operations wait for the volume's former writers.
    fn add_direct(&self, id: VolumeId) -> Option<Direct<P>> {
        let gate = Gated::new(self.env.clone(), Switch::new(self.bare(id)?));
        let claim = self.claims.add(id, Writer::Hosts);
        self.claims.hold(&self.env, id, &gate);
        self.direct.borrow_mut().insert(id, (WriteGated(gate.clone()), claim));
        Some(WriteGated(gate))
    }

    /// Gives up the direct handle of a volume, if it has one. Its claim lasts until its writes have ended.
    fn retire_direct(&self, id: VolumeId) {
        let Some((WriteGated(gate), claim)) = self.direct.borrow_mut().remove(&id) else { return };
        claim.detach();
        self.env.spawn(async move {
            gate.drained().await;
            gate.close();
            drop(claim);
        });
    }

    /// Applies a new control state to the routes. Returns the formerly routed volumes that it has deleted.
    pub(super) fn update(&self, state: &State) -> Vec<VolumeId> {
        self.routing.update(state);
        let is_deleted = |id: &VolumeId| !state.volumes().contains_key(&ashlar_state::VolumeId(id.0));
        for (id, _) in self.bases.borrow_mut().extract_if(.., |id, _| is_deleted(id)) {
            self.routing.remove_path(id);
        }
        self.detached.borrow_mut().extract_if(.., is_deleted).collect()
    }

    /// Returns the handle through which clones read a base, and the rank of their reads, unless the base is deleted or
    /// not open on a single node.
    pub(super) fn base(&self, id: VolumeId) -> Option<(BaseVolume<P>, Rank)> {
        const _: () = assert!(Rank::of_base(ashlar_state::ANCESTORS_MAX - 1).is_some());
        if let Some((routed, rank)) = self.bases.borrow().get(&id) {
            return Some((OneOf::Second(routed.clone()), *rank));
        }
        let state = self.control.state();
        let base = state.volumes().get(&ashlar_state::VolumeId(id.0))?;
        let rank = Rank::of_base(state.catalog().ancestors_of(base).count())?;
        let Some(routed) = self.routing.add_path(&state, base) else {
            return Some((OneOf::First(self.bare(id)?), rank));
        };
        self.bases.borrow_mut().insert(id, (routed.clone(), rank));
        Some((OneOf::Second(routed), rank))
    }

    /// Closes a volume. Operations in flight complete normally. Returns false if hosts still have a path to it.
    pub(super) fn remove(&self, id: VolumeId) -> bool {
        self.routing.close(id);
        let _ = self.exchange.withdraw(id);
        self.volumes.borrow_mut().remove(&id);
        self.images.borrow_mut().remove(&id);
        self.reservations.close(id);
        !self.exported.borrow().contains_key(&id) || self.is_direct(id)
    }

    /// Returns the handle through which a target uses a volume.
    pub(super) fn exported(&self, id: VolumeId) -> Option<ExportedVolume<P>> {
        let state = self.control.state();
        self.route_if_needed(&state, id);
        if let Some(handle) = self.exported.borrow().get(&id) {
            return (!self.is_direct(id) || self.bare(id).is_some()).then(|| handle.clone());
        }
        let volume = match self.routing.add_path(&state, state.volumes().get(&ashlar_state::VolumeId(id.0))?)
        {
            Some(routed) => OneOf::Second(routed),
            None => OneOf::First(self.add_direct(id)?),
        };
        let observed = Observed::new(self.env.clone(), Switch::new(volume));
        let handle = Watched::new(Limited::new(observed, self.throttle.clone()), self.watcher.clone());
        self.exported.borrow_mut().insert(id, handle.clone());
        Some(handle)
    }

    /// Replaces the targets. Pending operations on a volume that has none of its former attachments fail, so that
    /// they cannot overwrite the data of its next user or of a restored snapshot. The volume may already be
    /// attached again, because a node that lags applies several changes at once.
    pub(super) fn set_targets(&self, targets: &Arc<Targets>) {
        let before = self.targets.replace(Some(Arc::clone(targets)));
        let mut retained = BTreeSet::new();
        for (nqn, subsystem) in &targets.subsystems {
            let Some(former) = before.as_ref().and_then(|it| it.subsystems.get(nqn)) else { continue };
            let volumes = subsystem.namespaces.iter().map(|(nsid, namespace)| (nsid, namespace.volume.id));
            let is_unchanged = |nsid, id| former.namespaces.get(nsid).is_some_and(|it| it.volume.id == id);
            retained.extend(volumes.filter(|(nsid, id)| is_unchanged(*nsid, *id)).map(|(_, id)| id));
        }
        for (id, mut handle) in self.exported.borrow_mut().extract_if(.., |id, _| !retained.contains(id)) {
            handle.volume_mut().withdraw();
            if let Some((WriteGated(gate), _)) = self.direct.borrow().get(&id) {
                gate.close();
            }
            self.retire_direct(id);
            if self.routing.remove_path(id) {
                self.detached.borrow_mut().insert(id);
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
            let observed = handle.volume().volume();
            symptoms.extend([observed.delay(), observed.errors()].into_iter().flatten().map(|it| (*id, it)));
        }
        symptoms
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
            Some(AnyVolume::Block(volume)) => {
                volume.grow_disk(size_bytes).await.map_err(|error| error.to_string())
            }
            _ => Ok(()),
        }
    }

    /// Resizes a volume of this reactor.
    pub async fn resize(&self, id: VolumeId, size_bytes: u64) -> Result<VolumeInfo, String> {
        let info = match self.bare(id) {
            Some(AnyVolume::Block(volume)) => {
                volume.resize(size_bytes, true).await.map_err(|error| error.to_string())?
            }
            Some(AnyVolume::Null(null)) => self.open_null(id, null.info().block_size, size_bytes)?,
            Some(AnyVolume::Remote(_) | AnyVolume::Striped(_)) | None => return Err(NOT_OPEN.into()),
        };
        self.exchange.announce(info);
        Ok(info)
    }

    /// Waits for the operations that had started on a volume before it was detached, if this reactor is its home.
    pub(super) async fn drain_detached(&self, id: VolumeId) {
        let at_home = self.volumes.borrow().get(&id).filter(|(home, _)| *home == self.reactor).cloned();
        let Some((_, volume)) = at_home else { return };
        if self.routing.gate(id).is_some() {
            self.routing.update(&self.control.state());
        }
        match self.routing.gate(id) {
            Some(gate) => gate.drained().await,
            // It fails only if the volume has been closed.
            None => _ = volume.execute(Issuer::new(HostId::default(), 0), Operation::Barrier).await,
        }
    }

    /// Makes all completed writes to this reactor's volumes durable, for a clean shutdown.
    pub async fn flush(&self) {
        let issuer = Issuer::new(HostId::default(), 0);
        let all: Vec<_> = self.volumes.borrow().values().map(|(_, volume)| volume.clone()).collect();
        for volume in all.into_iter().filter(|volume| matches!(volume, AnyVolume::Block(_))) {
            // A volume reports a failed flush to the hosts whose writes it affects.
            let _ = volume.execute(issuer, Operation::Flush).await;
        }
    }
}
