//! One reactor's part in the paths to log-structured volumes: it serves the volumes that the node owns, and
//! keeps each host-facing handle routed to its volume's owner. See `docs/design/forwarding.md`.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use ashlar_control::service::ControlHandle;
use ashlar_env::stripes::{PARTS_MAX, STRIPE_BYTES, part_id};
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::volume::VolumeInfo;
use ashlar_env::{Clock, ReactorId, Spawn};
use ashlar_forwarding::{BootId, Forwarded, Hosts, Limits, Link, Local, Owner, Route, Way, watch_notices};
use ashlar_iscsi::scsi::Shared;
use ashlar_peer::Destination;
use ashlar_state::{self as state, Backing, NodeId, State};
use ashlar_volume::qos::{Limited, Throttle};
use ashlar_volume::striped::info_of;
use ashlar_volume::{
    AnyVolume, Gated, Lease, Leased, Observed, OneOf, Progress, Switch, Symptom, Watched, Watcher,
    volume_info,
};
use futures_lite::future::or;

use super::volume_table::{BareVolume, VolumeExchange};
use super::{Claims, MANAGER_REACTOR, Peers};
use crate::platform::{DiskAccess, Platform};

type Env<P> = <P as DiskAccess>::Env;

/// An owned volume below its rate limits, so that draining it does not wait for throttled operations.
pub(super) type Gate<P> = Gated<Env<P>, Guarded<P>>;

/// An open volume under the lease guard.
type Guarded<P> = Observed<Leased<Env<P>, Switch<BareVolume<P>>>>;

/// An owned volume below the order of its updates, where the operations of all paths pass.
type Owned<P> = Watched<Limited<Env<P>, Gate<P>>>;

/// A volume as other reactors reach it: directly, or in the order of its updates.
pub(super) type Published<P> = OneOf<BareVolume<P>, Local<Env<P>, Owned<P>>>;

/// A handle that follows its volume's owner.
pub(super) type Routed<P> = Forwarded<Env<P>, Published<P>>;

/// Returns the geometry that hosts see if every gateway has a path to `volume`, whether or not it is open. That
/// is the case for the log-structured volumes of a cluster of several nodes, and for those of shared groups.
pub(crate) fn routed_info(state: &State, volume: &state::Volume) -> Option<VolumeInfo> {
    log_info(state, volume)
}

/// Returns true if the cluster has several members.
pub(crate) fn has_peers(state: &State) -> bool {
    state.nodes().values().filter(|node| !node.removed).nth(1).is_some()
}

/// Returns the geometry that a log-structured volume has when it is open.
fn log_info(state: &State, volume: &state::Volume) -> Option<VolumeInfo> {
    let Backing::Log { .. } = volume.backing else { return None };
    let (id, block_size) = (VolumeId(volume.id.0), BlockSize::new(volume.block_size_bytes)?);
    let disk = ashlar_engine::lane::disk_info(volume.size_bytes, volume.block_size_bytes);
    let whole = volume_info(id, block_size, volume.read_only, disk);
    if state.groups().get(&volume.group())?.policy.lanes <= 1 {
        return Some(whole);
    }
    Some(info_of(id, STRIPE_BYTES >> block_size.shift(), &[whole, VolumeInfo { blocks: 0, ..whole }]))
}

/// Returns the id under which the mesh reaches the ordered handle of `volume`. No part has this index.
fn ordered_id(volume: VolumeId) -> VolumeId {
    part_id(volume, PARTS_MAX)
}

/// The parts of a reactor that routing uses.
pub(super) struct Context<P: Platform> {
    pub env: P::Env,
    pub reactor: ReactorId,
    pub boot: BootId,
    pub claims: Claims,
    pub control: ControlHandle,
    pub hosts: Rc<dyn Hosts>,
    pub limits: Limits,
    /// Valid while the targets have every revocation that the cluster has acknowledged.
    pub access_lease: Lease,
    pub peers: Rc<Peers<P::Env>>,
    pub scsi: Arc<Shared>,
    pub exchange: VolumeExchange<P>,
    pub throttle: Throttle<P::Env>,
    pub watcher: Watcher,
}

/// A volume that this node serves or has served, until it is closed.
struct Serving<P: Platform> {
    epoch: u64,
    /// The way to the order of its updates. `None` once the volume has been withdrawn.
    handle: Option<Published<P>>,
    /// Present on the volume's home reactor.
    gate: Option<Gate<P>>,
}

/// A handle that targets export.
struct Path<P: Platform> {
    handle: Routed<P>,
    /// The epoch of its route, and whether that leads to this node's open volume.
    route: Cell<Option<(u64, bool)>>,
    /// The epoch of its group at the last update.
    epoch: Cell<Option<u64>>,
}

pub(super) struct Routing<P: Platform> {
    context: Context<P>,
    owner: Owner<P::Env, Owned<P>>,
    serving: RefCell<BTreeMap<VolumeId, Serving<P>>>,
    paths: RefCell<BTreeMap<VolumeId, Path<P>>>,
    links: RefCell<BTreeMap<NodeId, Weak<Link<P::Env>>>>,
    /// The nodes whose reservation notices this reactor receives.
    watched: RefCell<BTreeSet<NodeId>>,
    /// The latest live incarnation of each node.
    incarnations: RefCell<BTreeMap<NodeId, u64>>,
    /// True once the node has had peers. All log-structured volumes are routed from then on.
    has_had_peers: Cell<bool>,
    is_isolated: Cell<bool>,
    /// The latest state that [`Self::update`] has seen.
    applied: RefCell<Option<State>>,
}

impl<P: Platform> Routing<P> {
    /// Starts to answer the operations that other nodes forward to this reactor.
    pub fn start(context: Context<P>) -> Self {
        let owner = Owner::new(context.env.clone(), Rc::clone(&context.hosts), context.limits);
        if let Some(endpoint) = context.peers.endpoint().cloned() {
            let owner = owner.clone();
            context.env.spawn(async move { owner.run(&endpoint).await });
        }
        let (serving, paths, links, watched, incarnations, has_had_peers, is_isolated, applied) =
            Default::default();
        Self {
            context,
            owner,
            serving,
            paths,
            links,
            watched,
            incarnations,
            has_had_peers,
            is_isolated,
            applied,
        }
    }

    pub fn owner(&self) -> &Owner<P::Env, Owned<P>> {
        &self.owner
    }

    /// Routes all log-structured volumes from now on.
    pub fn set_has_peers(&self) {
        self.has_had_peers.set(true);
    }

    /// Sets whether the node is cut off from its cluster, which fails the operations that need the cluster.
    pub fn set_isolated(&self, is_isolated: bool) {
        self.is_isolated.set(is_isolated);
        self.applied.take();
        self.update(&self.context.control.state());
    }

    /// Returns true if a handle follows the control state.
    pub fn has_paths(&self) -> bool {
        !self.paths.borrow().is_empty()
    }

    /// Returns the volumes for which this reactor's hosts, or the gateways that use it, wait for this node.
    pub fn awaited_volumes(&self) -> Vec<VolumeId> {
        let paths = self.paths.borrow();
        let local = paths.iter().filter(|(_, path)| path.handle.is_waiting_for_volume()).map(|(id, _)| *id);
        local.chain(self.owner.requested_volumes()).collect()
    }

    /// Creates the routed handle of a volume, or returns `None` if hosts use the volume directly.
    pub fn add_path(&self, state: &State, volume: &state::Volume) -> Option<Routed<P>> {
        let info =
            if self.has_had_peers.get() { log_info(state, volume) } else { routed_info(state, volume) }?;
        let Context { env, boot, hosts, access_lease, .. } = &self.context;
        let handle = Forwarded::new(env.clone(), *boot, Rc::clone(hosts), info, self.context.limits);
        if !volume.is_base() {
            handle.set_access_lease(access_lease.clone());
        }
        let path = Path {
            handle: handle.clone(),
            route: Cell::new(None),
            epoch: Cell::new(epoch_of(state, info.id)),
        };
        self.route(state, info.id, &path);
        self.paths.borrow_mut().insert(info.id, path);
        Some(handle)
    }

    /// Removes the routed handle of a detached volume. Returns false if it has none.
    pub fn remove_path(&self, id: VolumeId) -> bool {
        let Some(path) = self.paths.borrow_mut().remove(&id) else { return false };
        path.handle.abort_all();
        self.context.scsi.tokens.set_foreign(id, false, self.context.env.now());
        true
    }

    /// Serves `volume`, whose home is this reactor, unless it is already served under `epoch`.
    pub fn serve_at_home(&self, id: VolumeId, volume: BareVolume<P>, epoch: u64, lease: Lease) {
        if !self.is_serving(id, epoch) {
            let env = &self.context.env;
            let leased = Leased::new(env.clone(), Switch::new(volume), lease);
            self.open_gate(id, Observed::new(env.clone(), leased), epoch);
        }
    }

    /// Serves `volume` through a new gate. The operations that wait before the previous one never start.
    fn open_gate(&self, id: VolumeId, volume: Guarded<P>, epoch: u64) {
        let Context { env, throttle, watcher, exchange, control, .. } = &self.context;
        let gate = match self.gate(id) {
            Some(previous) => previous.replace(env.clone(), volume),
            None => Gated::new(env.clone(), volume),
        };
        let owned = |throttle| Watched::new(Limited::new(gate.clone(), throttle), watcher.clone());
        // The operations of this node's hosts have passed the rate limits on their own reactors.
        let local = self.owner.serve_split(owned(throttle.clone()), owned(Throttle::new(env.clone())), epoch);
        let handle = OneOf::Second(local);
        exchange.publish_as(ordered_id(id), handle.clone());
        gate.admit_writes(false);
        if is_attached(&control.state(), id) {
            self.admit_hosts(id, &gate);
        }
        self.serving.borrow_mut().insert(id, Serving { epoch, handle: Some(handle), gate: Some(gate) });
        self.reroute(id);
    }

    /// Opens `gate` to the writes of hosts, behind those that have bypassed it.
    fn admit_hosts(&self, id: VolumeId, gate: &Gate<P>) {
        if !gate.admits_writes() {
            gate.admit_writes(true);
            self.context.claims.hold(&self.context.env, id, gate);
        }
    }

    /// Directs this reactor's hosts and gateways to `home`, which serves the volume under `epoch`.
    pub fn serve_from(&self, home: ReactorId, info: VolumeInfo, epoch: u64) {
        if self.is_serving(info.id, epoch) {
            return;
        }
        self.owner.redirect(info.id, epoch, home.0);
        let remote = self.context.exchange.remote(home, VolumeInfo { id: ordered_id(info.id), ..info });
        let handle = Some(OneOf::First(AnyVolume::Remote(remote)));
        self.serving.borrow_mut().insert(info.id, Serving { epoch, handle, gate: None });
        self.reroute(info.id);
    }

    fn is_serving(&self, id: VolumeId, epoch: u64) -> bool {
        self.serving.borrow().get(&id).is_some_and(|it| it.epoch == epoch && it.handle.is_some())
    }

    /// Returns the gate of a volume that this reactor serves or has withdrawn.
    pub fn gate(&self, id: VolumeId) -> Option<Gate<P>> {
        self.serving.borrow().get(&id)?.gate.clone()
    }

    /// Returns the delays of the volumes that this reactor serves. Their errors are left to the gateways, which
    /// retry most of them.
    pub fn delays(&self) -> Vec<(VolumeId, Symptom)> {
        let serving = self.serving.borrow();
        let served = serving.iter().filter(|(_, it)| it.handle.is_some());
        served.filter_map(|(id, it)| Some((*id, it.gate.as_ref()?.volume().delay()?))).collect()
    }

    /// Returns the progress of the volumes at home on this reactor that were not idle since the last call.
    pub fn take_progress(&self) -> Vec<(VolumeId, Progress)> {
        let serving = self.serving.borrow();
        let all = serving.iter().filter_map(|(id, it)| Some((*id, it.gate.as_ref()?.take_progress())));
        all.filter(|(_, progress)| *progress != Progress::default()).collect()
    }

    /// Starts no more operations on this node's open volume.
    pub fn withdraw(&self, id: VolumeId) {
        self.owner.withdraw(id);
        if let Some(serving) = self.serving.borrow_mut().get_mut(&id) {
            serving.handle = None;
            serving.gate.iter().for_each(Gated::close);
        }
        self.reroute(id);
    }

    /// Withdraws a volume, and drops all references to it.
    pub fn close(&self, id: VolumeId) {
        self.withdraw(id);
        if self.serving.borrow_mut().remove(&id).is_some() {
            let _ = self.context.exchange.withdraw(ordered_id(id));
        }
    }

    /// Applies the owners, sizes, attachments and incarnations of `state`.
    pub fn update(&self, state: &State) {
        // Most changes are updates of lanes, which must not cost a scan of all volumes.
        let is_same = |applied: &State| {
            applied.assignment_version() == state.assignment_version()
                && applied.volumes().is_clone_of(state.volumes())
                && applied.groups().is_clone_of(state.groups())
                && applied.targets().is_clone_of(state.targets())
                && applied.nodes().is_clone_of(state.nodes())
        };
        if self.applied.replace(Some(state.clone())).as_ref().is_some_and(is_same) {
            return;
        }
        self.report_lost_reservations(state);
        for (id, path) in self.paths.borrow().iter() {
            self.route(state, *id, path);
        }
        self.apply_attachments(state);
        self.incarnations.borrow_mut().retain(|node, number| {
            let is_live = state.incarnation_of(*node) == Some(*number);
            if !is_live {
                self.owner.expire_confirmations(ashlar_peer::NodeId(node.0));
                self.owner.release_units(ashlar_peer::NodeId(node.0));
            }
            is_live
        });
        let live = state.nodes().keys().filter_map(|node| Some((*node, state.incarnation_of(*node)?)));
        self.incarnations.borrow_mut().extend(live);
        let lapsed = state.nodes().keys().filter(|node| state.incarnation_of(**node).is_none());
        self.owner.suspend_gateways(lapsed.map(|node| ashlar_peer::NodeId(node.0)).collect());
    }

    /// Keeps writes from a volume that has been detached, and may be restored or given to another host: those of
    /// a gateway whose state lags, and those that are still throttled when it is attached again.
    fn apply_attachments(&self, state: &State) {
        let mut detached = Vec::new();
        for (id, serving) in self.serving.borrow().iter() {
            let Some(gate) = &serving.gate else { continue };
            if is_attached(state, *id) {
                self.admit_hosts(*id, gate);
            } else if gate.admits_writes() {
                detached.push((*id, gate.volume().clone(), serving.epoch));
            }
        }
        for (id, volume, epoch) in detached {
            self.open_gate(id, volume, epoch);
            // The next host must not read blocks that a write of the previous one is about to change.
            self.gate(id).iter().for_each(Gated::hold_until_drained);
        }
    }

    /// Notifies the holders of SPC-2 reservations that a new epoch has lost, or that owners release because this
    /// node's incarnation has ended.
    fn report_lost_reservations(&self, state: &State) {
        let local = state.local_node();
        let has_lapsed =
            self.incarnations.borrow().get(&local).is_some_and(|it| state.incarnation_of(local) != Some(*it));
        let paths = self.paths.borrow();
        let is_lost = |(id, path): &(&VolumeId, &Path<P>)| {
            let epoch = epoch_of(state, **id);
            path.epoch.replace(epoch) != epoch || has_lapsed
        };
        let lost: BTreeSet<VolumeId> = paths.iter().filter(is_lost).map(|(id, _)| *id).collect();
        if !lost.is_empty() {
            for nexus in self.context.scsi.nexuses() {
                nexus.report_lost_reservations(|unit| lost.contains(&unit));
            }
        }
    }

    /// Routes the handle of a volume, if it has one, after a change of how this node serves it.
    fn reroute(&self, id: VolumeId) {
        if let Some(path) = self.paths.borrow().get(&id) {
            path.route.set(None);
            self.route(&self.context.control.state(), id, path);
        }
    }

    fn route(&self, state: &State, id: VolumeId, path: &Path<P>) {
        let Some(volume) = state.volumes().get(&state::VolumeId(id.0)) else { return };
        let (Some(info), Some(group)) = (log_info(state, volume), state.groups().get(&volume.group())) else {
            return;
        };
        path.handle.set_info(info);
        let (epoch, is_owner) = (group.epoch, group.owner == state.local_node());
        path.handle.set_isolated(self.is_isolated.get());
        let serving = self.serving.borrow();
        let local =
            serving.get(&id).filter(|it| is_owner && it.epoch == epoch).and_then(|it| it.handle.as_ref());
        let route = Some((epoch, local.is_some()));
        if path.route.replace(route) == route {
            return;
        }
        self.context.scsi.tokens.set_foreign(id, local.is_none(), self.context.env.now());
        let way = match local {
            Some(local) => Way::Local(local.clone()),
            None if is_owner => Way::Closed,
            None => Way::Peer(self.link(group.owner)),
        };
        path.handle.set_route(Route { epoch, way });
    }

    /// Returns the connections to `node`, which close when no route uses them any more.
    fn link(&self, node: NodeId) -> Rc<Link<P::Env>> {
        if let Some(link) = self.links.borrow().get(&node).and_then(Weak::upgrade) {
            return link;
        }
        if self.context.reactor == MANAGER_REACTOR && self.watched.borrow_mut().insert(node) {
            self.watch_notices(node);
        }
        let peers = Rc::clone(&self.context.peers);
        let link = Link::new(move |reactor| peers.connect(node, Destination::Reactor(reactor)));
        self.links.borrow_mut().insert(node, Rc::downgrade(&link));
        link
    }

    /// Receives the reservation notices of `node` until it is removed. A new watch would repeat recent ones.
    fn watch_notices(&self, node: NodeId) {
        let Context { env, boot, hosts, peers, control, .. } = &self.context;
        let Some(client) = peers.connect(node, Destination::Reactor(MANAGER_REACTOR.0)) else { return };
        let (clock, boot, hosts, control) = (env.clone(), *boot, Rc::clone(hosts), control.clone());
        env.spawn(async move {
            let removed = control.wait_for(|| control.state().is_removed(node).then_some(()));
            or(removed, watch_notices(&clock, &client, boot, &*hosts)).await;
        });
    }
}

fn epoch_of(state: &State, id: VolumeId) -> Option<u64> {
    Some(state.groups().get(&state.volumes().get(&state::VolumeId(id.0))?.group())?.epoch)
}

fn is_attached(state: &State, id: VolumeId) -> bool {
    !state.attachments(state::VolumeId(id.0)).is_empty()
}
