//! One reactor's part in the paths to log-structured volumes: it serves the volumes that the node owns, and
//! keeps each host-facing handle routed to its volume's owner. Each part of a striped volume is served and routed on its
//! own. See `docs/design/forwarding.md`.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use ashlar_control::service::ControlHandle;
use ashlar_env::stripes::{PartKey, STRIPE_BYTES, Stripes};
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::volume::VolumeInfo;
use ashlar_env::{BufPool, Clock, Env, ReactorId, Spawn};
use ashlar_forwarding::{
    BootId, Forwarded, Gateways, Hosts, LateWriteFilter, Limits, Link, Owner, Route, Way,
};
use ashlar_iscsi::scsi::Shared;
use ashlar_peer::{Client, Destination};
use ashlar_state::{self as state, Backing, NodeId, State};
use ashlar_volume::qos::Throttle;
use ashlar_volume::striped::{self, Components, info_of};
use ashlar_volume::{Gate, Lease, LeaseGuard, Observer, Progress, Striped, Symptom, Watcher, volume_info};

use super::gateway_volume::{Forwarder, Routed};
use super::histories::Histories;
use super::owner_volume::{Guards, Home, InTurn, OwnerVolume, Storage, VolumeExchange};
use super::sweep::Sweep;
use super::{Claims, MANAGER_REACTOR, Peers};
use crate::platform::Platform;

/// Returns true if the cluster has several members.
pub(crate) fn has_peers(state: &State) -> bool {
    state.membership().nodes().values().filter(|node| !node.removed).nth(1).is_some()
}

/// Returns the geometry of a log-structured volume, which every gateway exports whether or not it is open.
pub(crate) fn routed_info(state: &State, volume: &state::Volume) -> Option<VolumeInfo> {
    let Backing::Log { .. } = volume.backing else { return None };
    let id = VolumeId(volume.id.0);
    let block_size = BlockSize::new(volume.block_size_bytes)?;
    let disk = ashlar_engine::lane::disk_info(volume.size_bytes, volume.block_size_bytes);
    let whole = volume_info(id, block_size, volume.read_only, disk);
    if state.catalog().groups().get(&volume.group())?.policy.lanes <= 1 {
        return Some(whole);
    }
    Some(info_of(id, STRIPE_BYTES >> block_size.shift(), &[whole, VolumeInfo { blocks: 0, ..whole }]))
}

/// The parts of a reactor that routing uses.
pub(super) struct Context<P: Platform> {
    pub env: P::Env,
    pub assembly_pool: BufPool,
    pub reactor: ReactorId,
    pub boot: BootId,
    pub claims: Claims,
    pub control: ControlHandle,
    pub histories: Histories,
    pub hosts: Rc<dyn Hosts>,
    pub limits: Limits,
    /// Counts the operations that pass this reactor's gates.
    pub operations: Arc<AtomicU64>,
    /// Valid while the targets have every revocation that the cluster has acknowledged.
    pub access_lease: Lease,
    pub peers: Rc<Peers<P::Env>>,
    pub scsi: Arc<Shared>,
    pub exchange: VolumeExchange<P>,
    pub throttle: Throttle<P::Env>,
    pub watcher: Watcher,
}

/// A volume or part that this node serves or has served, until it is closed.
struct Serving<P: Platform> {
    epoch: u64,
    /// The way to its gate. `None` once it has been withdrawn.
    handle: Option<OwnerVolume<P>>,
    /// Present on its home reactor.
    home: Option<AtHome<P>>,
}

impl<P: Platform> Serving<P> {
    fn gate(&self) -> Option<&Gate<P::Env>> {
        self.home.as_ref().map(|home| &home.guards.gate)
    }

    fn filter(&self) -> Option<&LateWriteFilter<P::Env>> {
        self.handle.as_ref()?.filter()
    }
}

/// The state of a served volume or part on the reactor of its lane.
struct AtHome<P: Platform> {
    storage: Storage<P>,
    guards: Guards<P::Env>,
    observer: Observer,
    watcher: Watcher,
}

/// A handle that targets export, or through which clones read a base.
struct Path<P: Platform> {
    handle: Routed<P>,
    /// The routes to the whole volume, and to each part if it is striped.
    branches: Vec<Branch<P>>,
    /// The epoch of its group at the last update.
    epoch: Cell<Option<u64>>,
}

struct Branch<P: Platform> {
    key: PartKey,
    handle: Forwarder<P>,
    /// The epoch of its route, and whether that leads to this node's open volume.
    route: Cell<Option<(u64, bool)>>,
}

pub(super) struct Routing<P: Platform> {
    context: Context<P>,
    owner: Owner<P::Env, InTurn<P>>,
    serving: RefCell<BTreeMap<PartKey, Serving<P>>>,
    paths: RefCell<BTreeMap<VolumeId, Path<P>>>,
    links: RefCell<BTreeMap<NodeId, Weak<Link<P::Env>>>>,
    /// The latest live incarnation of each node.
    incarnations: RefCell<BTreeMap<NodeId, u64>>,
    /// True once the node has had peers. The updates of its volumes are ordered from then on.
    has_had_peers: Cell<bool>,
    is_isolated: Cell<bool>,
    /// The latest state that [`Self::update`] has seen.
    applied: RefCell<Option<State>>,
    /// The walk that applies it to `paths`.
    sweep: RefCell<Sweep<VolumeId>>,
    /// The volumes that got a gate since then, and thus by a state that [`Self::update`] may never see.
    newly_gated: RefCell<BTreeSet<VolumeId>>,
}

impl<P: Platform> Routing<P> {
    /// Starts to answer the operations that other nodes forward to this reactor.
    pub fn start(context: Context<P>) -> Self {
        let owner = Owner::new(context.env.clone(), Rc::clone(&context.hosts), context.limits);
        owner.set_gateways(OtherGateways {
            control: context.control.clone(),
            peers: Rc::clone(&context.peers),
        });
        if let Some(endpoint) = context.peers.endpoint().cloned() {
            let owner = owner.clone();
            context.env.spawn(async move { owner.run(&endpoint).await });
        }
        let (serving, paths, links, incarnations, has_had_peers, is_isolated, applied) = Default::default();
        Self {
            context,
            owner,
            serving,
            paths,
            links,
            incarnations,
            has_had_peers,
            is_isolated,
            applied,
            sweep: RefCell::default(),
            newly_gated: RefCell::default(),
        }
    }

    pub fn owner(&self) -> &Owner<P::Env, InTurn<P>> {
        &self.owner
    }

    /// Orders and confirms all updates from now on, because they may arrive through other gateways too.
    pub fn set_has_peers(&self) {
        if self.has_had_peers.replace(true) {
            return;
        }
        let served: Vec<_> =
            self.serving.borrow().iter().filter(|(_, it)| it.handle.is_some()).map(|(key, _)| *key).collect();
        for key in served {
            // The updates in flight have no place in the order, so later ones must wait for them.
            self.replace_gate(key);
            self.reroute(key);
        }
    }

    /// Ensures that nothing is served without an order once other nodes may have served it.
    fn check_for_peers(&self) {
        if !self.has_had_peers.get() && has_peers(&self.context.control.state()) {
            self.set_has_peers();
        }
    }

    /// Sets whether the node is cut off from its cluster, which fails the operations that need the cluster.
    pub fn set_isolated(&self, is_isolated: bool) {
        self.is_isolated.set(is_isolated);
        self.update(&self.context.control.state());
        for branch in self.paths.borrow().values().flat_map(|path| &path.branches) {
            branch.handle.set_isolated(is_isolated);
        }
    }

    /// Returns the volumes for which this reactor's hosts, or the gateways that use it, wait for this node.
    pub fn awaited_volumes(&self) -> Vec<VolumeId> {
        let paths = self.paths.borrow();
        let is_waiting = |path: &Path<P>| path.branches.iter().any(|it| it.handle.is_waiting_for_volume());
        let local = paths.iter().filter(|(_, path)| is_waiting(path)).map(|(id, _)| *id);
        local.chain(self.owner.requested_volumes()).collect()
    }

    /// Creates the handle of a volume, or returns `None` if it is not log-structured.
    pub fn add_path(&self, state: &State, volume: &state::Volume) -> Option<Routed<P>> {
        let info = routed_info(state, volume)?;
        let group = state.catalog().groups().get(&volume.group())?;
        let Context { env, boot, hosts, access_lease, limits, assembly_pool, .. } = &self.context;
        let stripes = Stripes::of_blocks(group.policy.lanes.max(1).into(), info.block_size);
        // The parts together must not take more of a connection than any other volume.
        let limits = Limits { volume_bytes: limits.volume_bytes.div_ceil(stripes.parts()), ..*limits };
        let branch = |key| {
            let handle = Forwarded::new(env.clone(), *boot, Rc::clone(hosts), key, info, limits);
            if !volume.is_parent() {
                handle.set_access_lease(access_lease.clone());
            }
            Branch::<P> { key, handle, route: Cell::new(None) }
        };
        let mut branches = vec![branch(PartKey::whole(info.id))];
        let whole = branches[0].handle.clone();
        let handle = if stripes.parts() == 1 {
            Routed::OneLane(whole)
        } else {
            branches.extend((0..stripes.parts()).map(|index| branch(PartKey::part(info.id, index))));
            let parts = branches[1..].iter().map(|it| it.handle.clone()).collect();
            let coordinator = Some(whole);
            let assembly_pool = assembly_pool.clone();
            let components = Components { info, stripes, parts, coordinator, assembly_pool };
            Routed::Striped(Striped::new(env.clone(), components))
        };
        let path = Path { handle: handle.clone(), branches, epoch: Cell::new(Some(group.epoch)) };
        self.route(state, info.id, &path);
        self.paths.borrow_mut().insert(info.id, path);
        Some(handle)
    }

    /// Removes the routed handle of a detached volume. Returns false if it has none.
    pub fn remove_path(&self, id: VolumeId) -> bool {
        let Some(path) = self.paths.borrow_mut().remove(&id) else { return false };
        if let Routed::Striped(striped) = &path.handle {
            striped.abort_all();
        }
        path.branches.iter().for_each(|branch| branch.handle.abort_all());
        self.context.scsi.tokens.set_foreign(id, false, self.context.env.now());
        true
    }

    /// Serves a volume or part whose home is this reactor, unless it is already served under `epoch`. `stripes` is the
    /// layout of the whole volume.
    pub fn serve_at_home(
        &self,
        key: PartKey,
        stripes: Stripes,
        storage: Storage<P>,
        epoch: u64,
        lease: Lease,
    ) {
        self.check_for_peers();
        if !self.is_serving(key, epoch) {
            let Context { env, watcher, .. } = &self.context;
            let for_part = |index: u8| watcher.for_part(stripes, index.into());
            let watcher = key.index.map_or_else(|| watcher.clone(), for_part);
            self.open_gate(key, storage, LeaseGuard::new(env.clone(), lease), watcher, epoch);
        }
    }

    /// Serves `storage` through a new gate. The operations that wait before the previous one never start.
    fn open_gate(
        &self,
        key: PartKey,
        storage: Storage<P>,
        lease: LeaseGuard<P::Env>,
        watcher: Watcher,
        epoch: u64,
    ) -> Gate<P::Env> {
        let Context { env, throttle, exchange, control, operations, histories, hosts, .. } = &self.context;
        if let Some(filter) = self.serving.borrow().get(&key).and_then(Serving::filter) {
            histories.keep(key, filter);
        }
        // An owner has no use for the history, because it has every session confirmed.
        let history = histories.take(key);
        let previous = self.serving.borrow().get(&key).and_then(Serving::gate).cloned();
        let gate = match previous {
            Some(previous) => previous.replace(env.clone()),
            None => Gate::counting(env.clone(), Arc::clone(operations)),
        };
        let guards = Guards { gate: gate.clone(), lease };
        let observer = Observer::new(env.clone());
        let home = |filter| Rc::new(Home { filter, guards: Some(guards.clone()), storage: storage.clone() });
        let handle = if self.has_had_peers.get() {
            let in_turn =
                |throttle| InTurn::new(key.volume, watcher.clone(), throttle, observer.clone(), home(None));
            // The operations of this node's hosts have passed the rate limits on their own reactors.
            let forwarded = in_turn(throttle.clone());
            let local = in_turn(Throttle::new(env.clone()));
            OwnerVolume::Ordered(self.owner.serve_split(key, forwarded, local, epoch))
        } else {
            gate.refuse_as_aborted();
            OwnerVolume::Sole(home(Some(LateWriteFilter::new(env.clone(), Rc::clone(hosts), history))))
        };
        exchange.publish_as(key.id(), handle.clone());
        gate.admit_writes(false);
        if is_attached(&control.state(), key.volume) {
            self.admit_hosts(key.volume, &gate);
        }
        self.newly_gated.borrow_mut().insert(key.volume);
        let home = Some(AtHome { storage, guards, observer, watcher });
        self.serving.borrow_mut().insert(key, Serving { epoch, handle: Some(handle), home });
        self.reroute(key);
        gate
    }

    /// Replaces the gate of a volume or part, if this reactor is its home. The new one starts no operation until those
    /// of the old one have ended.
    fn replace_gate(&self, key: PartKey) {
        let (storage, lease, watcher, epoch) = {
            let serving = self.serving.borrow();
            let Some(Serving { epoch, home: Some(home), .. }) = serving.get(&key) else { return };
            (home.storage.clone(), home.guards.lease.clone(), home.watcher.clone(), *epoch)
        };
        if let Storage::Coordinator(striped) = &storage {
            // A later step would pass the new gate of a part.
            striped.abort_all();
        }
        self.open_gate(key, storage, lease, watcher, epoch).hold_until_drained();
    }

    /// Opens `gate` to the writes of hosts, behind those of imports.
    fn admit_hosts(&self, id: VolumeId, gate: &Gate<P::Env>) {
        if !gate.admits_writes() {
            gate.admit_writes(true);
            self.context.claims.hold(&self.context.env, id, gate);
        }
    }

    /// Directs this reactor's hosts and gateways to `home`, which serves a volume or part under `epoch`.
    pub fn serve_from(&self, key: PartKey, home: ReactorId, info: VolumeInfo, epoch: u64) {
        self.check_for_peers();
        if self.is_serving(key, epoch) {
            return;
        }
        self.owner.redirect(key, epoch, home.0);
        let handle = Some(OwnerVolume::OtherReactor(self.context.exchange.remote(home, info)));
        self.serving.borrow_mut().insert(key, Serving { epoch, handle, home: None });
        self.reroute(key);
    }

    fn is_serving(&self, key: PartKey, epoch: u64) -> bool {
        self.serving.borrow().get(&key).is_some_and(|it| it.epoch == epoch && it.handle.is_some())
    }

    fn keys(&self, id: VolumeId) -> Vec<PartKey> {
        self.serving.borrow().range(PartKey::all(id)).map(|(key, _)| *key).collect()
    }

    /// Returns the gates that this reactor has for a volume and its parts, also if they are withdrawn.
    pub fn gates(&self, id: VolumeId) -> Vec<Gate<P::Env>> {
        self.serving.borrow().range(PartKey::all(id)).filter_map(|(_, it)| it.gate().cloned()).collect()
    }

    /// Returns the delays of the volumes that this reactor serves. Their errors are left to the gateways, which
    /// retry most of them.
    pub fn delays(&self) -> Vec<(VolumeId, Symptom)> {
        let serving = self.serving.borrow();
        let served = serving.iter().filter(|(_, it)| it.handle.is_some());
        served.filter_map(|(key, it)| Some((key.volume, it.home.as_ref()?.observer.delay()?))).collect()
    }

    /// Returns the progress of the volumes and parts at home on this reactor that were not idle since the last call.
    pub fn take_progress(&self) -> Vec<(PartKey, Progress)> {
        let serving = self.serving.borrow();
        let all = serving.iter().filter_map(|(key, it)| Some((*key, it.gate()?.take_progress())));
        all.filter(|(_, progress)| *progress != Progress::default()).collect()
    }

    /// Starts no more operations on this node's open volume.
    pub fn withdraw(&self, id: VolumeId) {
        // This also forgets the requests for a volume that was never served.
        self.owner.withdraw(PartKey::whole(id));
        for key in self.keys(id) {
            self.owner.withdraw(key);
            if let Some(serving) = self.serving.borrow_mut().get_mut(&key) {
                if let Some(filter) = serving.filter() {
                    self.context.histories.keep(key, filter);
                }
                serving.handle = None;
                serving.gate().into_iter().for_each(Gate::close);
            }
            self.reroute(key);
        }
    }

    /// Withdraws a volume, and drops all references to it.
    pub fn close(&self, id: VolumeId) {
        self.withdraw(id);
        for key in self.keys(id) {
            self.serving.borrow_mut().remove(&key);
            let _ = self.context.exchange.withdraw(key.id());
        }
    }

    /// Applies the attachments and incarnations of `state`, and its owners and sizes to a slice of the routes. The caller
    /// must repeat that while [`Self::has_outdated_routes`]. An outdated route is as safe as a state that lags.
    pub fn update(&self, state: &State) {
        let before = self.applied.replace(Some(state.clone()));
        // Most changes are updates of lanes, usage reports and snapshots, which must not cost a scan of all volumes.
        // The assignment version covers the owners and epochs of groups, and their lane counts are fixed.
        let is_same = |before: &State| {
            before.assignment_version() == state.assignment_version()
                && before.catalog().volumes().is_clone_of(state.catalog().volumes())
                && before.membership().nodes().is_clone_of(state.membership().nodes())
        };
        let has_changed = !before.as_ref().is_some_and(is_same);
        if has_changed {
            self.sweep.borrow_mut().request();
        }
        let slice = self.sweep.borrow_mut().next_slice(&self.paths.borrow());
        self.update_routes(state, &slice);
        let mut volumes = self.newly_gated.take();
        let changed = before.iter().flat_map(|it| it.exports().differently_attached(state.exports()));
        volumes.extend(changed.map(|id| VolumeId(id.0)));
        self.apply_attachments(state, volumes);
        if has_changed {
            self.apply_incarnations(state);
            if self.context.reactor == MANAGER_REACTOR {
                // `state` may predate a volume that another reactor has closed meanwhile.
                self.context.histories.forget_deleted(&self.context.control.state());
            }
        }
    }

    pub fn has_outdated_routes(&self) -> bool {
        !self.sweep.borrow().is_complete()
    }

    /// Applies the owners and sizes of `state` to the handles of `volumes`.
    pub fn update_routes(&self, state: &State, volumes: &[VolumeId]) {
        let paths = self.paths.borrow();
        let paths = volumes.iter().filter_map(|id| paths.get_key_value(id));
        let has_new_epoch = |(id, path): &(&VolumeId, &Path<P>)| {
            let epoch = epoch_of(state, **id);
            path.epoch.replace(epoch) != epoch
        };
        // A new epoch has lost the SPC-2 reservations.
        for (id, _) in paths.clone().filter(has_new_epoch) {
            for nexus in self.context.scsi.nexuses_with(*id) {
                nexus.report_lost_reservations(|unit| unit == *id);
            }
        }
        paths.for_each(|(id, path)| self.route(state, *id, path));
    }

    fn apply_incarnations(&self, state: &State) {
        let local = state.local_node();
        if self
            .incarnations
            .borrow()
            .get(&local)
            .is_some_and(|it| state.membership().incarnation_of(local) != Some(*it))
        {
            // The owners release the SPC-2 reservations of an incarnation that has ended.
            for nexus in self.context.scsi.nexuses() {
                nexus.report_lost_reservations(|unit| self.paths.borrow().contains_key(&unit));
            }
            for branch in self.paths.borrow().values().flat_map(|path| &path.branches) {
                branch.handle.expire_unprovable_sessions();
            }
        }
        self.incarnations.borrow_mut().retain(|node, number| {
            let is_live = state.membership().incarnation_of(*node) == Some(*number);
            if !is_live {
                self.owner.expire_confirmations(ashlar_peer::NodeId(node.0));
                self.owner.release_units(ashlar_peer::NodeId(node.0));
            }
            is_live
        });
        let live = state
            .membership()
            .nodes()
            .keys()
            .filter_map(|node| Some((*node, state.membership().incarnation_of(*node)?)));
        self.incarnations.borrow_mut().extend(live);
        let lapsed = state
            .membership()
            .nodes()
            .keys()
            .filter(|node| state.membership().incarnation_of(**node).is_none());
        self.owner.suspend_gateways(lapsed.map(|node| ashlar_peer::NodeId(node.0)).collect());
    }

    /// Keeps writes from a volume that has been detached, and may be restored or given to another host: those of
    /// a gateway whose state lags, and those that are still throttled when it is attached again.
    fn apply_attachments(&self, state: &State, volumes: BTreeSet<VolumeId>) {
        let mut detached = Vec::new();
        for id in volumes {
            for (key, serving) in self.serving.borrow().range(PartKey::all(id)) {
                let Some(gate) = serving.gate() else { continue };
                if is_attached(state, id) {
                    self.admit_hosts(id, gate);
                } else if gate.admits_writes() {
                    detached.push(*key);
                }
            }
        }
        // The next host must not read blocks that a write of the previous one is about to change.
        detached.into_iter().for_each(|key| self.replace_gate(key));
    }

    /// Routes the handle of a volume or part, if there is one, after a change of how this node serves it.
    fn reroute(&self, key: PartKey) {
        if let Some(path) = self.paths.borrow().get(&key.volume) {
            path.branches.iter().filter(|branch| branch.key == key).for_each(|branch| branch.route.set(None));
            self.update_routes(&self.context.control.state(), &[key.volume]);
        }
    }

    fn route(&self, state: &State, id: VolumeId, path: &Path<P>) {
        let Some(volume) = state.catalog().volumes().get(&state::VolumeId(id.0)) else { return };
        let (Some(info), Some(group)) =
            (routed_info(state, volume), state.catalog().groups().get(&volume.group()))
        else {
            return;
        };
        if let Routed::Striped(striped) = &path.handle {
            striped.set_info(info);
        }
        let epoch = group.epoch;
        let is_owner = group.owner == state.local_node();
        let serving = self.serving.borrow();
        let mut has_changed = false;
        let mut is_foreign = false;
        for Branch { key, handle, route } in &path.branches {
            handle.set_info(key.index.map_or(info, |index| {
                let stripes = Stripes::of_blocks(path.branches.len() - 1, info.block_size);
                striped::part_info(info, stripes, index.into())
            }));
            handle.set_isolated(self.is_isolated.get());
            let local =
                serving.get(key).filter(|it| is_owner && it.epoch == epoch).and_then(|it| it.handle.as_ref());
            is_foreign |= local.is_none();
            let current = Some((epoch, local.is_some()));
            if route.replace(current) != current {
                has_changed = true;
                let way = match local {
                    Some(local) if self.has_had_peers.get() => Way::Local(local.clone()),
                    Some(local) => Way::Sole(local.clone()),
                    None if is_owner => Way::Closed,
                    None => Way::Peer(self.link(group.owner)),
                };
                handle.set_route(Route { epoch, way });
            }
        }
        if has_changed {
            self.context.scsi.tokens.set_foreign(id, is_foreign, self.context.env.now());
        }
    }

    /// Returns the connections to `node`, which close when no route uses them any more.
    fn link(&self, node: NodeId) -> Rc<Link<P::Env>> {
        if let Some(link) = self.links.borrow().get(&node).and_then(Weak::upgrade) {
            return link;
        }
        let peers = Rc::clone(&self.context.peers);
        let link = Link::new(move |reactor| peers.connect(node, Destination::Reactor(reactor)));
        self.links.borrow_mut().insert(node, Rc::downgrade(&link));
        link
    }
}

/// The recipients of this node's reservation notices.
struct OtherGateways<E> {
    control: ControlHandle,
    peers: Rc<Peers<E>>,
}

impl<E: Env> Gateways<E> for OtherGateways<E> {
    fn nodes(&self) -> BTreeSet<ashlar_peer::NodeId> {
        let state = self.control.state();
        let others = state.membership().gateways().filter(|node| node.node_id != state.local_node());
        others.map(|node| ashlar_peer::NodeId(node.node_id.0)).collect()
    }

    fn connect(&self, node: ashlar_peer::NodeId) -> Option<Rc<Client<E>>> {
        self.peers.connect(NodeId(node.0), Destination::Reactor(MANAGER_REACTOR.0))
    }
}

fn epoch_of(state: &State, id: VolumeId) -> Option<u64> {
    Some(state.catalog().groups().get(&state.catalog().volumes().get(&state::VolumeId(id.0))?.group())?.epoch)
}

fn is_attached(state: &State, id: VolumeId) -> bool {
    !state.exports().attachments(state::VolumeId(id.0)).is_empty()
}
