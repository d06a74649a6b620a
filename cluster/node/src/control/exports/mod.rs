//! The configuration of both targets, derived from the control state: addresses, targets and QoS limits.

mod identifiers;
mod iscsi;
mod isolation;
mod listen;
mod nvme_keys;
mod nvmeof;
mod qos;
mod rdma;
mod rollout;
#[cfg(test)]
mod tests;
mod vhost;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_api::{Finding, codes};
use ashlar_control::service::ControlHandle;
use ashlar_env::sync::WaitList;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::VolumeInfo;
use ashlar_env::{Clock, Instant};
use ashlar_iscsi::view::Portal;
use ashlar_nvmeof::view::{Fabric, Port, addresses_on};
use ashlar_state::{AnaState, Group, GroupId, Name, Node, State, Volume};
use ashlar_volume::qos::Limits;
use ashlar_volume::{Lease, LeasePublisher};

use super::disks::POLL_INTERVAL;
use super::exports::listen::PendingAddress;
use super::exports::rdma::RdmaFailures;
use super::exports::rollout::{Configuration, Rollout};
use super::slices;
use super::storage::NodeStorage;
use super::volumes::Volumes;
pub use crate::control::exports::listen::{Addresses, CannotListen};
use crate::counters::ThrottleTable;
use crate::data::{MANAGER_REACTOR, Reactors, has_peers, routed_info};
use crate::platform::Platform;
use crate::settings::{Protocol, Settings};

/// Distributes the targets' configuration to the data reactors.
pub(crate) struct Exports<P: Platform> {
    platform: Rc<P>,
    settings: Rc<Settings>,
    control: ControlHandle,
    reactors: Reactors,
    storage: Rc<NodeStorage<P>>,
    volumes: Rc<Volumes<P>>,
    /// The NVMe ports for I/O, on both fabrics.
    ports: RefCell<Vec<Port>>,
    portals: RefCell<Vec<Portal>>,
    pending: RefCell<Vec<PendingAddress>>,
    rdma_failures: RdmaFailures,
    /// The QoS limits that the reactors have.
    limits: RefCell<Arc<Limits>>,
    /// The groups that some reactor may still report to hosts as offline.
    offline: RefCell<BTreeSet<GroupId>>,
    /// True while the node is cut off from its cluster.
    is_isolated: Cell<bool>,
    access_lease: LeasePublisher,
    throttles: ThrottleTable,
    updates: Updates,
    /// The latest configuration that was sent to the reactors.
    configuration: RefCell<Configuration>,
    /// The number of configurations that were sent.
    version: Cell<u64>,
    /// Its inputs, unless its rollout is incomplete.
    inputs: Cell<Option<Inputs>>,
    sockets: vhost::SocketTable,
}

/// Everything variable on which the configuration depends. Several tasks request an update for the same change.
struct Inputs {
    state: State,
    key_generation: u64,
    open: BTreeMap<VolumeId, VolumeInfo>,
    offline: BTreeSet<GroupId>,
    ports: Vec<Port>,
    portals: Vec<Portal>,
}

impl Inputs {
    fn is_same(&self, other: &Self) -> bool {
        let Self { state, key_generation, open, offline, ports, portals } = self;
        state.exports().targets().is_clone_of(other.state.exports().targets())
            && state.exports().hosts().is_clone_of(other.state.exports().hosts())
            && state.catalog().volumes().is_clone_of(other.state.catalog().volumes())
            && state.catalog().groups().is_clone_of(other.state.catalog().groups())
            && state.membership().nodes().is_clone_of(other.state.membership().nodes())
            && state.tenancy().projects().is_clone_of(other.state.tenancy().projects())
            && (key_generation, open, offline) == (&other.key_generation, &other.open, &other.offline)
            && (ports, portals) == (&other.ports, &other.portals)
    }
}

/// Runs the updates of the targets one at a time, so that an older configuration never replaces a newer one.
#[derive(Default)]
struct Updates {
    started: Cell<u64>,
    completed: Cell<u64>,
    is_running: Cell<bool>,
    ended: WaitList,
}

impl Updates {
    /// Returns once an update that started after this call has completed. Runs `update` if no other caller does.
    async fn run(&self, update: impl Future<Output = ()>) {
        struct Running<'a>(&'a Updates);
        impl Drop for Running<'_> {
            fn drop(&mut self) {
                self.0.is_running.set(false);
                self.0.ended.notify();
            }
        }
        let earlier = self.started.get();
        self.ended.wait_until(|| self.completed.get() > earlier || !self.is_running.get()).await;
        if self.completed.get() <= earlier {
            self.is_running.set(true);
            let _running = Running(self);
            self.started.update(|count| count + 1);
            update.await;
            self.completed.set(self.started.get());
        }
    }
}

impl<P: Platform> Exports<P> {
    pub fn new(
        platform: Rc<P>,
        settings: Rc<Settings>,
        control: ControlHandle,
        reactors: Reactors,
        storage: Rc<NodeStorage<P>>,
        volumes: Rc<Volumes<P>>,
    ) -> Rc<Self> {
        Rc::new(Self {
            platform,
            settings,
            control,
            reactors,
            storage,
            volumes,
            ports: RefCell::default(),
            portals: RefCell::default(),
            pending: RefCell::default(),
            rdma_failures: RdmaFailures::default(),
            limits: RefCell::default(),
            offline: RefCell::default(),
            is_isolated: Cell::new(false),
            access_lease: LeasePublisher::default(),
            throttles: ThrottleTable::default(),
            updates: Updates::default(),
            configuration: RefCell::default(),
            version: Cell::new(0),
            inputs: Cell::new(None),
            sockets: vhost::SocketTable::default(),
        })
    }

    /// Returns the configuration that the reactors have, in its debug format.
    #[cfg(feature = "testing")]
    pub fn describe(&self) -> String {
        format!("{:?}", self.configuration.borrow())
    }

    pub fn throttles(&self) -> ThrottleTable {
        self.throttles.clone()
    }

    /// Starts serving the targets of `state` at the configured addresses. An address that no interface has yet
    /// is left to [`Self::watch_addresses`].
    pub async fn start(&self, state: &State) -> Result<Addresses, CannotListen> {
        let config = &self.settings.config;
        let nvme = [&config.nvmeof.listen[..], &config.nvmeof.discovery[..]].concat();
        let mut addresses = Addresses { nvme, iscsi: config.iscsi.listen.clone() };
        // Hosts that wait for this node connect at once, and give up permanently if their target is unknown.
        self.update_limits(state).await;
        self.set_addresses(state, &addresses).await;
        for (protocol, addresses) in
            [(Protocol::Nvme, &mut addresses.nvme), (Protocol::Iscsi, &mut addresses.iscsi)]
        {
            for address in addresses {
                // Discovery announces a pending address from the start, so its port must be known.
                if address.port() != 0 && !self.platform.is_assigned(*address) {
                    self.pending.borrow_mut().push(PendingAddress::new(Some(protocol), *address));
                } else {
                    let bound = self.listen(protocol, *address).await;
                    *address = bound.map_err(|cause| CannotListen { protocol, address: *address, cause })?;
                }
            }
        }
        if !self.platform.is_assigned(config.api.listen) {
            self.pending.borrow_mut().push(PendingAddress::new(None, config.api.listen));
        }
        self.set_addresses(state, &addresses).await;
        for &address in &config.nvmeof.rdma_listen {
            self.listen_rdma(address).await;
        }
        Ok(addresses)
    }

    async fn set_addresses(&self, state: &State, addresses: &Addresses) {
        let config = &self.settings.config;
        let bound = &addresses.nvme[..config.nvmeof.listen.len()];
        self.ports.replace(nvmeof::ports(local_slot(state), bound, &config.nvmeof));
        self.portals.replace(iscsi::portals(state, &addresses.iscsi, &config.iscsi));
        self.update_targets().await;
    }

    async fn listen(&self, protocol: Protocol, address: SocketAddr) -> Result<SocketAddr, String> {
        self.reactors.run(MANAGER_REACTOR, move |reactor| reactor.listen(protocol, address)).await?
    }

    /// Returns after the first attempt. The reactor makes further ones.
    async fn listen_rdma(&self, address: SocketAddr) {
        let failures = self.rdma_failures.clone();
        let listening = self.reactors.call(MANAGER_REACTOR, async move |reactor| {
            reactor.listen_rdma(address, Box::new(move |error| failures.record(address, error))).await;
        });
        // A reactor stops only with its node.
        let _ = listening.await;
    }

    /// Listens at each pending address once an interface has it. Returns when none is left, or when
    /// `is_serving` returns false.
    pub async fn watch_addresses(self: Rc<Self>, is_serving: impl Fn() -> bool) {
        let env = self.platform.env();
        while !self.pending.borrow().is_empty() {
            env.sleep_until(env.now().plus(POLL_INTERVAL)).await;
            if !is_serving() {
                return;
            }
            let pending: Vec<_> = self.pending.borrow().iter().map(|it| (it.protocol, it.address)).collect();
            for (index, (protocol, address)) in pending.into_iter().enumerate().rev() {
                if !self.platform.is_assigned(address) {
                    continue;
                }
                if let Some(protocol) = protocol
                    && let Err(cause) = self.listen(protocol, address).await
                {
                    self.pending.borrow_mut()[index].cause = cause;
                    continue;
                }
                tracing::info!(%address, "configured address was assigned to an interface; now listening");
                self.pending.borrow_mut().remove(index);
            }
        }
    }

    /// Gives all reactors the targets of the latest control state. Calls may overlap.
    pub async fn update_targets(&self) {
        self.updates.run(async { self.distribute_targets(&self.control.state()).await }).await;
    }

    /// Applies changes of targets and hosts as soon as Raft has them, for as long as the node runs. The other
    /// nodes acknowledge a revocation without this one's reconciler, which may be waiting for a disk.
    pub async fn watch_access(self: Rc<Self>) {
        let state = self.control.state();
        let mut known = (state.exports().targets().clone(), state.exports().hosts().clone());
        drop(state);
        loop {
            let changed = self.control.wait_for_state(|state| {
                let is_same = known.0.is_clone_of(state.exports().targets())
                    && known.1.is_clone_of(state.exports().hosts());
                (!is_same && has_peers(state))
                    .then(|| (state.exports().targets().clone(), state.exports().hosts().clone()))
            });
            known = changed.await;
            self.update_targets().await;
        }
    }

    /// Returns the lease under which this node may forward the operations of its hosts.
    pub fn access_lease(&self) -> Lease {
        self.access_lease.lease()
    }

    /// Copies the node's lease to [`Self::access_lease`], but that of a new incarnation only once the targets have
    /// the state that created it. Revocations do not wait for a node that is between two incarnations.
    pub async fn publish_access_lease(self: Rc<Self>) {
        let mut leases = self.control.ownership().follow_lease();
        let mut applied = None;
        loop {
            let known = leases.next().await;
            if known.map(|lease| lease.incarnation) != applied {
                self.access_lease.publish(Instant(0));
                let state = self.control.state();
                applied = state.membership().incarnation_of(state.local_node());
                if has_peers(&state) {
                    self.update_targets().await;
                }
            }
            if let Some(lease) = known.filter(|lease| Some(lease.incarnation) == applied) {
                self.access_lease.publish(lease.expires);
            }
        }
    }

    fn offline_groups(&self, state: &State) -> BTreeSet<GroupId> {
        let mut offline = self.storage.lanes().offline();
        offline.extend(self.volumes.offline_groups(state));
        if self.is_isolated.get() {
            let groups = state.catalog().groups().values();
            offline
                .extend(groups.filter(|it| it.has_lanes() || it.owner != state.local_node()).map(|it| it.id));
        }
        offline
    }

    async fn distribute_targets(&self, state: &State) {
        let offline = self.offline_groups(state);
        self.offline.borrow_mut().extend(&offline);
        let attached = state.local_targets().flat_map(|target| target.namespaces.values());
        let info =
            |id| routed_info(state, state.catalog().volumes().get(id)?).or_else(|| self.volumes.info(*id));
        let open: BTreeMap<_, _> =
            slices::collect(attached.filter_map(|id| Some((VolumeId(id.0), info(id)?)))).await;
        let ports = self.ports.borrow().clone();
        let portals = self.portals.borrow().clone();
        let key_generation = self.control.keys().generation();
        let inputs = Inputs { state: state.clone(), key_generation, open, offline, ports, portals };
        let current = self.configuration.borrow().clone();
        // Even an unchanged configuration is sent, because the reactors also apply the control state then.
        let rollout = if self.inputs.take().is_some_and(|previous| previous.is_same(&inputs)) {
            Rollout::unchanged(current)
        } else {
            self.sockets
                .update(&self.settings.config.vhost, state, &inputs.open, self.reactors.count())
                .await;
            let names = state.local_targets().map(|target| (target.nqn.to_string(), target.iqn.to_string()));
            Rollout::plan(current, self.derive(&inputs).await, names).await
        };
        let controllers_max = self.settings.targets.nvmeof.controllers_max;
        let cntlids = identifiers::controller_ids(
            local_slot(state),
            state.membership().nodes().len() <= 1,
            controllers_max,
        );
        self.sockets.restrict(&self.reactors).await;
        for step in rollout {
            self.configuration.replace(step.clone());
            self.version.update(|version| version + 1);
            // Reactor 0 is last, because it announces changes to hosts.
            for id in self.reactors.ids().rev() {
                let (Configuration { nvmeof, iscsi }, cntlids) = (step.clone(), cntlids.clone());
                let version = self.version.get();
                let applied = self
                    .reactors
                    .call(id, async move |it| it.set_targets(version, nvmeof, iscsi, cntlids).await);
                // A reactor stops only with its node.
                let _ = applied.await;
            }
        }
        self.sockets.publish(&self.reactors).await;
        self.offline.replace(inputs.offline.clone());
        self.inputs.set(Some(inputs));
    }

    async fn derive(&self, inputs: &Inputs) -> Configuration {
        let (Inputs { state, open, offline, ports, portals, .. }, keys) = (inputs, self.control.keys());
        let open_to_all = self.settings.open_to_all;
        let referrals = &self.settings.config.nvmeof.referrals;
        let nvmeof = nvmeof::targets(state, keys, open, offline, open_to_all, ports, referrals).await;
        let iscsi = iscsi::targets(state, keys, open, offline, open_to_all, portals).await;
        Configuration { nvmeof: Arc::new(nvmeof), iscsi: Arc::new(iscsi) }
    }

    /// Returns the attached volumes whose disks have returned, but which hosts cannot access until the next
    /// update of the targets.
    pub fn inaccessible_volumes(&self, state: &State) -> Vec<ashlar_state::VolumeId> {
        let reported = self.offline.borrow();
        let current = self.offline_groups(state);
        let groups = reported.difference(&current).filter_map(|id| state.catalog().group_by_id(*id));
        let volumes = groups.flat_map(|(name, _)| state.catalog().volumes_of(name)).map(|volume| volume.id);
        volumes.filter(|id| !state.exports().attachments(*id).is_empty()).collect()
    }

    /// Gives all reactors the QoS limits of `state`.
    pub async fn update_limits(&self, state: &State) {
        let before = Arc::clone(&self.limits.borrow());
        let (limits, rows) =
            qos::limits(state, self.settings.open_to_all, &before, self.platform.env().now());
        self.throttles.replace(rows);
        if !qos::is_same(&before, &limits) {
            let limits = Arc::new(limits);
            self.limits.replace(Arc::clone(&limits));
            self.reactors.run_on_all(move |reactor| reactor.volumes().set_limits(limits)).await;
        }
    }

    /// Returns the addresses at which the NVMe/TCP target accepts I/O, and those of the iSCSI target.
    pub fn listen_addresses(&self) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
        let ports = self.ports.borrow();
        let portals = self.portals.borrow();
        (
            on(Fabric::Tcp, &ports).map(|(listen, _)| listen).collect(),
            portals.iter().map(|portal| portal.listen).collect(),
        )
    }

    /// Returns the NVMe/TCP and the iSCSI addresses that discovery announces for a target that is restricted
    /// to `listen`, or unrestricted if that is empty.
    pub fn announced_addresses(&self, listen: &BTreeSet<SocketAddr>) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
        let ports = self.ports.borrow();
        let portals = self.portals.borrow();
        (
            announced(listen, on(Fabric::Tcp, &ports)),
            announced(listen, portals.iter().map(|portal| (portal.listen, portal.advertise))),
        )
    }

    /// Returns the NVMe/RDMA addresses, like [`Self::announced_addresses`].
    pub fn rdma_addresses(&self, listen: &BTreeSet<SocketAddr>) -> Vec<SocketAddr> {
        announced(listen, on(Fabric::Rdma, &self.ports.borrow()))
    }

    /// Returns the portal group tag of each iSCSI address.
    pub fn portal_tags(&self) -> Vec<u16> {
        self.portals.borrow().iter().map(|portal| portal.tag).collect()
    }

    /// Returns the findings about the listeners, the sockets and the lease of this node, whose name is `node`.
    pub fn findings(&self, node: &str) -> Vec<Finding> {
        let mut findings: Vec<_> = self.pending.borrow().iter().map(|it| it.finding(node)).collect();
        findings.extend(self.rdma_failures.findings(node));
        findings.extend(self.sockets.findings());
        if self.is_isolated.get() {
            let cause = format!("Node {node} has no lease, so it serves no group.");
            findings.push(Finding::new(&codes::node::NODE_WITHOUT_LEASE, node, cause));
        }
        findings
    }
}

/// Returns the volumes of `target`, each with its namespace id, its group and the name of that group.
fn attached<'a>(
    state: &'a State,
    target: &'a ashlar_state::Target,
) -> impl Iterator<Item = (u32, &'a Volume, Name, &'a Group)> {
    target.namespaces.iter().filter_map(|(&nsid, id)| {
        let volume = state.catalog().volumes().get(id)?;
        let name = volume.group();
        let group = state.catalog().groups().get(&name)?;
        Some((nsid, volume, name, group))
    })
}

/// Returns `volume` as the hosts of `target` see it.
fn exported(target: &ashlar_state::Target, volume: &VolumeInfo) -> VolumeInfo {
    VolumeInfo { read_only: volume.read_only || target.read_only, ..*volume }
}

fn local_slot(state: &State) -> u16 {
    state.node().map_or(0, |node| node.slot)
}

/// Returns the gateways other than the local node.
fn remote_gateways(state: &State) -> impl Iterator<Item = &Node> {
    state.membership().gateways().filter(|node| node.node_id != state.local_node())
}

/// Returns the bound and the advertised address of each port on `fabric`.
fn on(fabric: Fabric, ports: &[Port]) -> impl Iterator<Item = (SocketAddr, Option<SocketAddr>)> {
    ports.iter().filter(move |port| port.fabric == fabric).map(|port| (port.listen, port.advertise))
}

/// Returns the addresses to announce for a target that is restricted to `wanted`, or unrestricted if that is
/// empty. `listeners` yields each bound address, and the address to advertise in its place.
fn announced(
    wanted: &BTreeSet<SocketAddr>,
    listeners: impl Iterator<Item = (SocketAddr, Option<SocketAddr>)>,
) -> Vec<SocketAddr> {
    let of_listener = |(bound, advertise): (SocketAddr, Option<SocketAddr>)| {
        let addresses: Vec<_> = addresses_on(wanted, bound).collect();
        advertise.filter(|_| !addresses.is_empty()).map_or(addresses, |advertise| vec![advertise])
    };
    listeners.flat_map(of_listener).collect()
}

/// Returns the address to advertise for the listener at `index`: the entry of `advertise` with the same port,
/// or else the one at the same index.
fn advertised(advertise: &[SocketAddr], index: usize, listen: SocketAddr) -> Option<SocketAddr> {
    let same_port = advertise.iter().find(|address| address.port() == listen.port());
    same_port.or_else(|| advertise.get(index)).copied()
}

/// Returns the path state of a group: the configured one, unless the group is temporarily offline.
fn path_state(configured: AnaState, is_offline: bool) -> AnaState {
    match configured {
        AnaState::Optimized | AnaState::NonOptimized if is_offline => AnaState::Inaccessible,
        _ => configured,
    }
}
