//! The assembly of a node, its startup and shutdown, and its side of the interface to the control plane.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_api::{Finding, Phase, codes};
use ashlar_config::{Bytes, Config};
use ashlar_control::load_history::{LoadHistory, LoadQuery, LoadSeries};
use ashlar_control::service::{
    ControlHandle, DataFaultKind, DataPlane, DataPort, Live, LiveStorage, LocalBoxFuture, Scope, Storage,
};
use ashlar_env::counts::VolumeCounts;
use ashlar_env::join::join;
use ashlar_env::{Clock, Instant, Spawn};
use ashlar_state::{
    Action, ApiError, Backing, Event, NodeChange, NodeProfile, NodeReport, Reason, State, Volume, VolumeId,
};

use super::disks::Disks;
use super::disks::monitor::Monitor;
use super::exports::{Addresses, CannotListen, Exports};
use super::groups::{Groups, is_attached};
use super::load_sampler::LoadSampler;
use super::storage::NodeStorage;
use super::volumes::Volumes;
use super::{disks, report, slices};
use crate::counters::Counters;
use crate::data::interface::DynReactor;
use crate::data::{Common, PeerSetup, Reactors, Setup, has_peers, open_data_port, report_power_loss};
use crate::platform::{Platform, ReactorSetup};
use crate::settings::Settings;

/// How long a shutdown waits for the commands that hosts have in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(8);

/// The interval at which a shutdown checks for remaining connections.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The data plane of one node. It lives on the control reactor and holds no part of the I/O path; it sends
/// messages to the data reactors, which do.
pub struct Node<P: Platform> {
    platform: Rc<P>,
    settings: Rc<Settings>,
    control: ControlHandle,
    reactors: Reactors,
    disks: Rc<Disks<P>>,
    storage: Rc<NodeStorage<P>>,
    volumes: Rc<Volumes<P>>,
    exports: Rc<Exports<P>>,
    groups: Rc<Groups<P>>,
    monitor: Rc<Monitor<P>>,
    routes: ashlar_peer::Routes,
    counters: Counters,
    load_history: Rc<RefCell<LoadHistory>>,
    started: Instant,
}

impl<P: Platform> Node<P> {
    /// Sets up the data reactors of `platform`. The node opens no disk and accepts no connection until
    /// [`Self::start`], except from other nodes on `port`.
    pub async fn new(
        platform: P,
        settings: Settings,
        control: ControlHandle,
        port: Option<DataPort<P::Env>>,
    ) -> Rc<Self> {
        let platform = Rc::new(platform);
        let settings = Rc::new(settings);
        let (reactors, inboxes) = Reactors::new(platform.reactors());
        let disks = Disks::new(platform.clone());
        let storage =
            NodeStorage::new(platform.clone(), disks.clone(), reactors.clone(), control.clone(), &settings);
        let device_timeout = settings.config.repair.device_timeout;
        let volumes =
            Volumes::new(platform.clone(), reactors.clone(), disks.clone(), storage.clone(), device_timeout);
        let exports = Exports::new(
            platform.clone(),
            settings.clone(),
            control.clone(),
            reactors.clone(),
            storage.clone(),
            volumes.clone(),
        );
        let groups = Groups::new(
            platform.env().clone(),
            control.clone(),
            reactors.clone(),
            storage.clone(),
            volumes.clone(),
            settings.planted,
        );
        let monitor =
            Rc::new(Monitor::new(disks.clone(), storage.clone(), volumes.clone(), &control, &settings));

        let routes = port.as_ref().map(|port| port.transport().routes.clone()).unwrap_or_default();
        let peers = port.as_ref().map(|port| PeerSetup::new(port, &settings));
        let common = Common::new(
            platform.dh_worker(),
            &settings,
            control.clone(),
            exports.access_lease(),
            &reactors,
            peers,
        );
        for (id, inbox) in reactors.ids().zip(inboxes) {
            let setup = Setup {
                reactors: reactors.clone(),
                common: common.clone(),
                engine: storage.engine_setup(),
                inbox,
            };
            platform.start_reactor(id, ReactorSetup(Box::new(setup)));
        }
        if let Some(port) = port {
            let opened =
                open_data_port::<P>(port, control.clone(), reactors.clone(), storage.device_reactor());
            platform.env().spawn(opened);
        }
        let counters = Counters {
            reactors: reactors.run_on_all(DynReactor::counters).await.into_iter().rev().collect(),
            storage: reactors.run_on_all(|it| it.engine().counters()).await.into_iter().rev().collect(),
            engine: storage.counters(),
            throttles: exports.throttles(),
        };
        let started = platform.env().now();
        Rc::new(Self {
            platform,
            settings,
            control,
            reactors,
            disks,
            storage,
            volumes,
            exports,
            groups,
            monitor,
            routes,
            counters,
            load_history: Rc::default(),
            started,
        })
    }

    /// Scrubs a lane now, if it is open on this node. A simulation cannot wait a day for the next pass.
    #[cfg(feature = "testing")]
    pub async fn scrub(&self, key: ashlar_engine::ids::LaneKey) {
        self.storage.scrub(key).await;
    }

    /// Returns the recorded length of a sealed segment in bytes, if its lane is open on this node.
    #[cfg(feature = "testing")]
    pub async fn sealed_bytes(&self, chunk: ashlar_engine::ids::ChunkId) -> Option<u32> {
        self.storage.sealed_bytes(chunk.lane.key, chunk.segment).await
    }

    /// Returns the objects in the data plane, or `None` if the node is stopping.
    #[cfg(feature = "testing")]
    pub async fn objects(&self) -> Option<crate::objects::Objects> {
        let mut objects = self.storage.objects().await?;
        objects.served_volumes =
            self.volumes.open_ids().into_iter().filter_map(|id| self.volumes.info(id)).collect();
        objects.exports = self.exports.describe();
        Some(objects)
    }

    /// Returns the number of buffers that forwarded reads and reads of bases hold.
    #[cfg(feature = "testing")]
    pub async fn read_buffers_in_use(&self) -> usize {
        let limit: usize = self.settings.flow.read_pool.limits.iter().sum();
        self.reactors
            .run_on_all(move |it| limit - it.volumes().read_pool().free_count())
            .await
            .into_iter()
            .sum()
    }

    /// Returns the node's counters.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters.clone()
    }

    /// Opens the node's disks, recovers its groups, starts serving hosts, and sets the phase to ready. A device
    /// or volume that cannot be opened becomes a fault, and the others are served. Groups that depend on other nodes
    /// open in the background.
    ///
    /// The control task must be running, because recovery may have to persist metadata. The caller must have
    /// awaited [`ControlHandle::wait_until_current`], because recovery deletes data that the control state does
    /// not list.
    ///
    /// # Errors
    /// A target cannot listen at a configured address.
    pub async fn start(&self) -> Result<Addresses, CannotListen> {
        let (state, rejected) = self.monitor.locate_all(&self.control.state()).await;
        for (id, fault) in &rejected {
            if let Some(device) = state.devices().all().get(id) {
                tracing::error!(path = device.path, "cannot open device: {}", fault.cause);
                self.storage.skip_device(*id, fault.clone());
            }
        }
        self.storage.start(&state, self.settings.drop_newer).await;
        if !has_peers(&state) || self.settings.planted.drop_reservations_at_startup() {
            report_power_loss(&self.control, &state).await;
        }
        self.groups.start(self.settings.config.placement, self.routes.clone());
        self.groups.await_first_attempts().await;
        self.storage.resume_operations(&state);
        for volume in state.local_volumes().filter(|volume| is_resident(&state, volume)) {
            match rejected.get(&volume.id.0).filter(|_| volume.failure.is_none()).map(|fault| &fault.cause) {
                Some(cause) => {
                    tracing::error!(volume = %volume.name, "cannot open volume: {cause}");
                    self.volumes.mark_offline(volume, DataFaultKind::DiskMissing.because(cause));
                }
                None => self.open_volume(&state, volume).await,
            }
        }
        // Recovery may have taken minutes, during which other nodes may have revoked a host's access.
        let addresses = self.exports.start(&self.control.state()).await?;
        self.platform.env().spawn(self.exports.clone().publish_access_lease());
        if self.settings.config.publishes_addresses() {
            self.record_addresses().await;
        }
        self.monitor.finish_startup().await;
        self.control.set_phase(Phase::Ready);

        let env = self.platform.env();
        let monitor = self.monitor.clone();
        let control = self.control.clone();
        env.spawn(async move { monitor.run().await });
        let sampler = LoadSampler::<P> {
            env: env.clone(),
            control: control.clone(),
            reactors: self.reactors.clone(),
            counters: self.counters.reactors.clone(),
            history: self.load_history.clone(),
        };
        env.spawn(sampler.run());
        env.spawn(follow_owners(self.groups.clone(), self.exports.clone()));
        env.spawn(self.volumes.clone().watch_images(control.clone()));
        env.spawn(self.exports.clone().watch_access());
        env.spawn(self.exports.clone().watch_isolation());
        env.spawn(self.exports.clone().watch_addresses(move || control.phase() == Phase::Ready));
        Ok(addresses)
    }

    /// Applies the rebuild bandwidth and the devices of `config` to a running node. Devices are added and
    /// extended in the background, by the same rules as at startup.
    pub fn reload(&self, config: &Config) {
        self.storage.set_rebuild_bandwidth(config.repair.bandwidth.map_or(0, Bytes::get));
        self.monitor.reload(&config.devices);
    }

    /// Moves the groups to other nodes, for at most 10 s. Then closes all host connections once their
    /// commands have completed, waiting at most 8 s, makes all volumes durable and closes the engine. The
    /// control task must still be running.
    pub async fn stop(&self) {
        self.groups.evacuate().await;
        self.control.set_phase(Phase::Draining);
        let env = self.platform.env();
        let deadline = env.now().plus(DRAIN_TIMEOUT);
        self.reactors.run_on_all(DynReactor::drain).await;
        while self.reactors.run_on_all(DynReactor::connections).await.iter().any(|count| *count > 0)
            && env.now() < deadline
        {
            env.sleep_until(env.now().plus(DRAIN_POLL_INTERVAL)).await;
        }
        let flush = |id| self.reactors.call(id, async |reactor| reactor.volumes().flush().await);
        join(self.reactors.ids().map(flush)).await;
        self.groups.stop().await;
        self.storage.stop().await;
    }

    /// Records the addresses for hosts, so that other nodes can report them while this one is down.
    async fn record_addresses(&self) {
        let (nvme, iscsi) = self.exports.announced_addresses(&BTreeSet::new());
        let state = self.control.state();
        let tags = self.exports.portal_tags();
        let rdma = self.exports.rdma_addresses(&BTreeSet::new());
        let is_recorded = |profile: &NodeProfile| {
            profile.nvme_addresses == nvme
                && profile.iscsi_addresses == iscsi
                && profile.portal_tags == tags
                && profile.rdma_addresses == rdma
        };
        let Some(node) = state.node().filter(|node| !is_recorded(&node.profile)) else { return };
        let change = NodeChange {
            nvme_addresses: Some(nvme),
            rdma_addresses: Some(rdma).filter(|rdma| *rdma != node.profile.rdma_addresses),
            iscsi_addresses: Some(iscsi),
            portal_tags: Some(tags),
            ..NodeChange::default()
        };
        // A full disk must not prevent startup.
        if let Err(error) =
            self.control.for_startup().submit(Action::UpdateNode { node: node.node_id, change }).await
        {
            tracing::warn!("cannot record the node's listen addresses: {}", error.cause);
        }
    }

    async fn open_volume(&self, state: &State, volume: &Volume) {
        if let Err(cause) = self.volumes.open(state, volume).await {
            tracing::error!(volume = %volume.name, "cannot open volume: {cause}");
        }
    }

    /// Implements [`DataPlane::prepare`].
    async fn prepare_action(&self, state: &State, action: &mut Action) -> Result<(), Reason> {
        match action {
            Action::AddDevice(_) => self.platform.check_disk_count(state.disks().count())?,
            Action::CreateVolume(new) if matches!(new.backing, Backing::Image { .. }) => {
                self.platform.check_disk_count(state.disks().count())?;
            }
            Action::CreateVolume(new) => self.storage.check_lane_limit(state, new).await?,
            _ => {}
        }
        disks::admit(&self.disks, &self.storage, state, action).await?;
        match action {
            Action::CreateVolume(new) => self.volumes.prepare(new).await?,
            Action::ResizeVolume { volume, size_bytes, .. } => {
                if let Some(volume) =
                    state.catalog().volume(volume).filter(|volume| *size_bytes > volume.size_bytes)
                {
                    self.volumes.grow(state, volume, *size_bytes).await?;
                }
            }
            Action::Report(NodeReport::LoseVolume { volume, failure }) => {
                *failure = self.volumes.lose_image(*volume).await
            }
            Action::ReopenVolume { volume } => {
                self.volumes.reopen_image(state, &state.catalog().volumes()[volume]).await?
            }
            _ if action.reassigned_group().is_some() => self.groups.release(state, action).await?,
            Action::Report(NodeReport::FinishOperation { operation, failure: failure @ None }) => {
                *failure = self.storage.drain_failure(state, *operation).await;
            }
            _ => {}
        }
        Ok(())
    }

    /// Implements [`DataPlane::changed`].
    async fn reconcile(&self, state: &State, events: &[Event]) {
        for event in events {
            match event {
                Event::VolumeCreated { volume } => {
                    if let Some(volume) = local_volume(state, *volume) {
                        self.open_volume(state, volume).await;
                    }
                }
                Event::VolumeResized { volume, size_bytes, .. } if local_volume(state, *volume).is_some() => {
                    if let Err(cause) = self.volumes.resize(*volume, *size_bytes).await {
                        tracing::error!(%volume, "cannot apply the new volume size: {cause}");
                    }
                }
                _ => {}
            }
        }
        self.groups.apply(state, events).await;
        if events.iter().any(|event| affects_limits(state, event)) {
            self.exports.update_limits(state).await;
        }
        if events.iter().any(|event| affects_targets(state, event)) {
            self.exports.update_targets().await;
        }
        for event in events {
            if let Event::VolumeDeleted { volume, .. } = event {
                self.volumes.close(volume.id).await;
            }
        }
    }

    /// Implements [`DataPlane::resync`].
    async fn reconcile_all(&self, state: &State) {
        self.groups.resync().await;
        for volume in state.local_volumes().filter(|volume| is_resident(state, volume)) {
            let Some(info) = self.volumes.info(volume.id) else {
                // A volume with a fault is reopened when its disks return.
                if !self.volumes.has_fault(volume.id) {
                    self.open_volume(state, volume).await;
                }
                continue;
            };
            if info.blocks << info.block_size.shift() != volume.size_bytes
                && let Err(cause) = self.volumes.resize(volume.id, volume.size_bytes).await
            {
                tracing::error!(volume = %volume.name, "cannot apply the new volume size: {cause}");
            }
        }
        self.exports.update_limits(state).await;
        self.exports.update_targets().await;
        for id in self.volumes.open_ids().into_iter().chain(self.volumes.faults().into_keys()) {
            // The task of a group closes its volumes, unless it has ended with the group.
            let is_log =
                self.control.state().catalog().volumes().get(&id).is_some_and(|it| it.backing.is_log());
            if local_volume(state, id).is_none() && !is_log {
                self.volumes.close(id).await;
            }
        }
    }

    /// Implements [`DataPlane::live`].
    async fn report(&self, state: &Arc<State>, scope: &Scope) -> Live {
        // Every other call to a hung reactor would wait for ever.
        let reports = report::ask_reactors(self.platform.env(), state, &self.reactors).await;
        let storage = match reports {
            Ok(_) => self.storage.report_of(scope).await,
            Err(_) => LiveStorage { is_incomplete: true, ..LiveStorage::default() },
        };
        let (nvme_listen, iscsi_listen) = self.exports.listen_addresses();
        let mut live = Live {
            uptime_ms: self.platform.env().now().since(self.started).as_millis() as u64,
            reactors: self.reactors.count().into(),
            reduced_limits: self.settings.reduced_limits.clone(),
            storage,
            open_to_all: self.settings.open_to_all,
            nvme_listen,
            rdma_listen: self.settings.config.nvmeof.rdma_listen.clone(),
            iscsi_listen,
            vhost_directory: self.settings.config.vhost.directory.clone(),
            faults: self.volumes.faults(),
            bad_links: crate::control::links::bad_links(&self.routes, state),
            findings: crate::control::links::findings(&self.routes, state),
            ..Live::default()
        };
        let node = state.membership().node_name(state.local_node());
        live.findings.extend(self.exports.findings(&node));
        live.findings.extend(self.monitor.findings(state));
        let reports = match reports {
            Ok(reports) => reports,
            Err(finding) => {
                live.findings.push(*finding);
                live.unknown.insert(state.local_node(), format!("a reactor of node {node} does not answer"));
                return live;
            }
        };
        live.findings.extend(report::socket_finding(&node, &reports));
        for id in self.exports.inaccessible_volumes(state) {
            live.faults.entry(id).or_insert_with(|| "its paths are not accessible yet".into());
        }
        for group in live.storage.unavailable.keys() {
            let Some((name, _)) = state.catalog().group_by_id(*group) else {
                continue;
            };
            for volume in
                state.catalog().volumes_of(name).filter(|volume| self.volumes.info(volume.id).is_none())
            {
                live.faults.entry(volume.id).or_insert_with(|| format!("group {name} is not open").into());
            }
        }
        let open = match scope {
            Scope::All => {
                self.storage.add_findings(state, &mut live).await;
                self.volumes.open_ids()
            }
            Scope::Summary => {
                self.storage.add_findings(state, &mut live).await;
                Vec::new()
            }
            Scope::Objects { volumes, .. } => {
                volumes.iter().copied().filter(|id| self.volumes.info(*id).is_some()).collect()
            }
        };
        live.io = open.into_iter().map(|id| (id, VolumeCounts::default())).collect();

        slices::for_each(state.local_targets(), |target| {
            let entry = live.targets.entry(target.name.clone()).or_default();
            (entry.nvme_addresses, entry.iscsi_addresses) = self.exports.announced_addresses(&target.listen);
            entry.rdma_addresses = self.exports.rdma_addresses(&target.listen);
            let mut others = state.membership().gateways().filter(|node| node.node_id != state.local_node());
            let has_address = |node: &ashlar_state::Node| {
                let lists = [
                    &node.profile.nvme_addresses,
                    &node.profile.rdma_addresses,
                    &node.profile.iscsi_addresses,
                ];
                lists.into_iter().any(|recorded| !target.addresses_on(&node.profile, recorded).is_empty())
            };
            if !others.any(has_address)
                && entry.nvme_addresses.is_empty()
                && entry.rdma_addresses.is_empty()
                && entry.iscsi_addresses.is_empty()
                && !live.nvme_listen.is_empty()
            {
                let cause = format!("No node listens on an address of target {}.", target.name);
                live.findings.push(Finding::new(&codes::node::TARGET_UNREACHABLE, &target.name, cause));
            }
        })
        .await;

        let mut nvme_connections = 0;
        let mut iscsi_connections = 0;
        for (id, report) in reports {
            nvme_connections += report.nvme_connections;
            iscsi_connections += report.iscsi_connections;
            report::add_reactor(&mut live, state, id, self.platform.load(id), &report).await;
            report::add_hosts(&mut live, state, &report).await;
        }
        live.findings.extend(self.settings.targets.findings(&node, nvme_connections, iscsi_connections));
        live
    }
}

impl<P: Platform> DataPlane for Node<P> {
    fn prepare<'a>(
        &'a self,
        state: &'a Arc<State>,
        action: &'a mut Action,
    ) -> LocalBoxFuture<'a, Result<(), ApiError>> {
        Box::pin(async move {
            let request = action.describe();
            self.prepare_action(state, action).await.map_err(|reason| reason.into_error(request))
        })
    }

    fn abandoned<'a>(&'a self, state: &'a Arc<State>, action: &'a Action) -> LocalBoxFuture<'a, ()> {
        tracing::warn!(action = action.describe(), "change was prepared but not committed; rolling back");
        Box::pin(async move {
            self.volumes.discard_prepared();
            self.groups.resume(state, action);
            if let Action::ResizeVolume { volume, .. } = action
                && let Some(volume) = state.catalog().volume(volume)
            {
                self.volumes.cancel_growth(volume).await;
            }
        })
    }

    fn changed<'a>(&'a self, state: &'a Arc<State>, events: &'a [Event]) -> LocalBoxFuture<'a, ()> {
        Box::pin(self.reconcile(state, events))
    }

    fn resync<'a>(&'a self, state: &'a Arc<State>) -> LocalBoxFuture<'a, ()> {
        Box::pin(self.reconcile_all(state))
    }

    fn storage(&self) -> &dyn Storage {
        &*self.storage
    }

    fn live<'a>(&'a self, state: &'a Arc<State>, scope: &'a Scope) -> LocalBoxFuture<'a, Live> {
        Box::pin(self.report(state, scope))
    }

    fn load_series(&self, query: LoadQuery) -> LoadSeries {
        self.load_history.borrow().series(query)
    }
}

/// Updates the path states whenever an attached volume gets another owner, without waiting for an intent.
async fn follow_owners<P: Platform>(groups: Rc<Groups<P>>, exports: Rc<Exports<P>>) {
    loop {
        groups.paths_changed().await;
        exports.update_targets().await;
    }
}

/// Returns true if `volume` is a pass-through, memory or null volume of this node. [`Groups`] opens and closes all others.
fn is_resident(state: &State, volume: &Volume) -> bool {
    state.is_local(volume) && !volume.backing.is_log()
}

/// Returns a volume if it [`is_resident`].
fn local_volume(state: &State, id: VolumeId) -> Option<&Volume> {
    state.catalog().volumes().get(&id).filter(|volume| is_resident(state, volume))
}

/// Returns false if `event` cannot change the QoS limits, or the names under which their metrics appear.
fn affects_limits(state: &State, event: &Event) -> bool {
    match event {
        Event::VolumeCreated { volume } | Event::VolumeRenamed { volume, .. } => {
            state.catalog().volumes().get(volume).is_some_and(|volume| !volume.limits.is_none())
        }
        Event::VolumeDeleted { volume, .. } => !volume.limits.is_none(),
        Event::VolumeLimitsChanged { .. }
        | Event::HostLimitsChanged { .. }
        | Event::HostCreated { .. }
        | Event::HostChanged { .. }
        | Event::HostDeleted { .. } => true,
        // The targets decide where the limit of a project's host applies.
        _ => affects_targets(state, event),
    }
}

/// Returns false if `event` cannot change what hosts see. Rebuilding the targets' configuration takes time in
/// proportion to the number of attached volumes.
fn affects_targets(state: &State, event: &Event) -> bool {
    match event {
        Event::VolumeResized { volume, .. } | Event::VolumeRenamed { volume, .. } => {
            !state.exports().attachments(*volume).is_empty()
        }
        Event::GroupsReassigned { groups } => groups.iter().any(|group| is_attached(state, *group)),
        Event::VolumeCreated { .. }
        | Event::VolumeDeleted { .. }
        | Event::VolumeLimitsChanged { .. }
        | Event::HostLimitsChanged { .. }
        | Event::ImportChanged { .. }
        | Event::ImportEnded { .. }
        | Event::SafeguardChanged
        | Event::SnapshotCreated { .. }
        | Event::SnapshotDeleted { .. }
        | Event::GroupLabelsChanged { .. }
        | Event::GroupPolicyChanged { .. }
        | Event::DedupDomainJoined { .. }
        | Event::DeviceClassChanged { .. }
        | Event::OperationEnded { .. }
        | Event::LaneUpdated { .. }
        | Event::ReservationSaved { .. }
        | Event::DiskLocated { .. } => false,
        _ => true,
    }
}
