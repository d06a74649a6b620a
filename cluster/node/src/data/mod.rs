//! The state of one data reactor: its share of both targets, its volume handles, and its part of the engine.

pub(crate) mod calls;
mod claims;
mod disk;
mod either;
pub(crate) mod engine;
mod gateway_volume;
pub(crate) mod hangs;
mod histories;
mod hosts;
pub(crate) mod interface;
mod owner_volume;
mod parents;
mod peers;
pub(crate) mod port_groups;
mod rejection_log;
mod reservations;
mod routing;
mod serving;
mod sweep;
mod volume_table;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use ashlar_control::service::ControlHandle;
use ashlar_env::counts::VolumeCounts;
use ashlar_env::ipc::{Accounts, MissingPages};
use ashlar_env::spawn::yield_now;
use ashlar_env::sync::WaitList;
use ashlar_env::time_slice::TimeSlicer;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::Issuer;
use ashlar_env::{Clock, Instant, Mesh, Net, ReactorId, Spawn};
use ashlar_forwarding::BootId;
use ashlar_iscsi::scsi::Shared;
use ashlar_iscsi::server::SessionReport;
use ashlar_nvmeof::authentication::Worker;
use ashlar_nvmeof::controller_manager::{ControllerReport, ManagerConfig};
use ashlar_nvmeof::server::stats::VolumeStats;
use ashlar_state::State;
use ashlar_vhost::server::DeviceReport;
use ashlar_volume::qos::Throttle;
use ashlar_volume::remote;
use ashlar_volume::{Lease, Symptom};

use crate::counters::TargetCounters;
pub(crate) use crate::data::calls::{Inbox, Reactors, Stopped};
pub(crate) use crate::data::claims::{Claim, Claims, Writer};
use crate::data::disk::{LogDisk, NodeDisk};
use crate::data::engine::{Engine, EngineSetup};
use crate::data::gateway_volume::GatewayVolume;
pub use crate::data::gateway_volume::operation_future_bytes;
use crate::data::histories::Histories;
use crate::data::hosts::SessionNumbers;
use crate::data::peers::Peers;
pub(crate) use crate::data::peers::{PeerSetup, open_data_port};
use crate::data::port_groups::PortGroupChanges;
use crate::data::rejection_log::RejectionLog;
pub(crate) use crate::data::reservations::report_power_loss;
pub(crate) use crate::data::routing::{has_peers, routed_info};
pub(crate) use crate::data::volume_table::{Part, VolumeSpec};
use crate::data::volume_table::{TableSetup, VolumeTable};
use crate::platform::message::Message;
use crate::platform::{DiskAccess, MeshMessage, Platform, ReactorSetup};
use crate::settings::{FlowLimits, Planted, Protocol, Settings, TargetLimits};

/// The reactor that accepts connections and runs the NVMe controller manager and the iSCSI session registry.
pub(crate) const MANAGER_REACTOR: ReactorId = ReactorId(0);

/// The bit that distinguishes iSCSI session numbers from those of NVMe.
const ISCSI_SESSION_BIT: u64 = 1 << 62;

/// The bit that distinguishes the session numbers of vhost-user-blk, which each reactor assigns itself.
const VHOST_SESSION_BIT: u64 = Issuer::ON_GATEWAY_SESSION_BIT;

/// The position of the reactor's number in such a session number.
const VHOST_REACTOR_SHIFT: u32 = 44;

type NvmeServer<P> = ashlar_nvmeof::server::Server<
    <P as DiskAccess>::Env,
    GatewayVolume<P>,
    MeshMessage<P>,
    <P as Platform>::Mesh,
>;
type IscsiServer<P> = ashlar_iscsi::server::Server<
    <P as DiskAccess>::Env,
    GatewayVolume<P>,
    MeshMessage<P>,
    <P as Platform>::Mesh,
>;
type VhostServer<P> = ashlar_vhost::server::Server<<P as DiskAccess>::Env, GatewayVolume<P>>;

/// The parameters and the shared state with which every data reactor of a node starts.
#[derive(Clone)]
pub(crate) struct Common {
    limits: TargetLimits,
    vhost_accounts: Accounts,
    flow: FlowLimits,
    sessions: SessionNumbers,
    histories: Histories,
    control: ControlHandle,
    access_lease: Lease,
    scsi: Arc<Shared>,
    rejection_log: RejectionLog,
    dh_worker: Arc<dyn Worker>,
    peers: Option<PeerSetup>,
    planted: Planted,
}

impl Common {
    pub fn new(
        dh_worker: Arc<dyn Worker>,
        settings: &Settings,
        control: ControlHandle,
        access_lease: Lease,
        reactors: &Reactors,
        peers: Option<PeerSetup>,
    ) -> Self {
        let scsi = Arc::<Shared>::default();
        let manager = reactors.clone();
        // Hosts of both protocols learn of a reservation change, whichever protocol made it.
        scsi.set_notice_forwarder(move |notices| hosts::notify_nvme(&manager, notices.to_vec()));
        Self {
            limits: settings.targets.clone(),
            vhost_accounts: Accounts::new(
                settings.targets.vhost_descriptors,
                settings.targets.vhost_mapped_bytes,
            )
            .with_missing_pages(match settings.config.vhost.require_prealloc {
                true => MissingPages::Fail,
                false => MissingPages::Allocate,
            }),
            flow: settings.flow,
            sessions: SessionNumbers { first: settings.first_session, count: Arc::default() },
            histories: Histories::default(),
            control,
            access_lease,
            scsi,
            rejection_log: RejectionLog::default(),
            dh_worker,
            peers,
            planted: settings.planted,
        }
    }
}

/// The contents of a [`ReactorSetup`].
pub(crate) struct Setup {
    pub reactors: Reactors,
    pub common: Common,
    pub engine: EngineSetup,
    pub inbox: Inbox,
}

/// Sets up the current reactor as a data reactor, and spawns the tasks that receive its messages and calls.
///
/// The whole data path is compiled in the crate that instantiates this function.
pub fn start_reactor<P: Platform>(env: &P::Env, mesh: &P::Mesh, setup: ReactorSetup) {
    Reactor::<P>::start(env, mesh, interface::unbox(setup.0));
}

/// One data reactor's part of the node. Other reactors reach it through [`Reactors`].
struct Reactor<P: Platform> {
    this: std::rc::Weak<Self>,
    env: P::Env,
    nvme: NvmeServer<P>,
    iscsi: IscsiServer<P>,
    vhost: VhostServer<P>,
    scsi: Arc<Shared>,
    volumes: VolumeTable<P>,
    engine: Rc<Engine<P>>,
    control: ControlHandle,
    peers: Rc<Peers<P::Env>>,
    /// The version of the newest configuration of the targets that the reactor has begun to apply.
    targets_version: Cell<u64>,
    is_applying_targets: Cell<bool>,
    targets_applied: WaitList,
}

impl<P: Platform> Reactor<P> {
    fn start(env: &P::Env, mesh: &P::Mesh, Setup { reactors, common, engine, inbox }: Setup) {
        let Common {
            limits,
            vhost_accounts,
            flow,
            sessions,
            histories,
            control,
            access_lease,
            scsi,
            rejection_log,
            dh_worker,
            peers,
            planted,
        } = common;
        let first_session = sessions.first;
        let peers = Peers::new(env, control.clone(), peers);
        let manager = (mesh.local_id() == MANAGER_REACTOR).then(|| ManagerConfig {
            limits: limits.nvmeof.clone(),
            cntlid_min: 1,
            cntlid_max: 0xFFEF,
            model: "Ashlar".into(),
            firmware: env!("CARGO_PKG_VERSION").into(),
            first_session,
        });
        let time_slicer = TimeSlicer::default();

        let nvme = NvmeServer::<P>::new(env.clone(), mesh.clone(), limits.nvmeof, MANAGER_REACTOR, manager);
        nvme.share_session_count(Arc::clone(&sessions.count));
        nvme.set_dh_worker(dh_worker);
        nvme.set_time_slicer(&time_slicer);
        nvme.on_rejection(rejection_log.callback(env.clone(), Protocol::Nvme));
        let scsi_hosts = Arc::clone(&scsi);
        nvme.set_notice_forwarder(move |notices| scsi_hosts.notify(notices));

        let iscsi = IscsiServer::<P>::new(
            env.clone(),
            mesh.clone(),
            limits.iscsi,
            MANAGER_REACTOR,
            Arc::clone(&scsi),
            first_session | ISCSI_SESSION_BIT,
        );
        iscsi.share_session_count(Arc::clone(&sessions.count));
        iscsi.set_time_slicer(&time_slicer);
        iscsi.on_rejection(rejection_log.callback(env.clone(), Protocol::Iscsi));
        let changes = Rc::new(PortGroupChanges::new(env.clone(), control.clone()));
        iscsi.on_change_group(Rc::new(move |target, group, state| {
            let changes = Rc::clone(&changes);
            let target = target.to_owned();
            Box::pin(async move { changes.submit(target, group, state).await })
        }));

        let engine = Engine::<P>::new(env, mesh, &peers, engine);
        let throttle = Throttle::new(env.clone());
        let setup = TableSetup {
            boot: BootId(first_session),
            claims: reactors.claims().clone(),
            control: control.clone(),
            hosts: Rc::new(hosts::NodeHosts::<P>::new(
                reactors.clone(),
                Arc::clone(&scsi),
                throttle.clone(),
                sessions,
                planted,
            )),
            histories,
            access_lease,
            peers: Rc::clone(&peers),
            scsi: Arc::clone(&scsi),
            throttle,
            operations: Arc::clone(&engine.counters().volume_operations),
            flow,
            planted,
        };
        let volumes = VolumeTable::new(env, mesh, setup);
        // Only one reactor sends notices, so that they stay in order and need one connection to each gateway.
        volumes.routing().owner().divert_notices(move |batch| {
            let published = reactors.call_typed(MANAGER_REACTOR, move |reactor: Rc<Self>| async move {
                reactor.volumes.routing().owner().publish_notices(batch).await;
            });
            // It fails only while the node is stopping.
            async move { _ = published.await }
        });
        let reactor = Rc::new_cyclic(|this| Self {
            this: this.clone(),
            env: env.clone(),
            nvme,
            iscsi,
            vhost: Self::new_vhost(env, mesh.local_id(), time_slicer, vhost_accounts, this.clone()),
            scsi,
            volumes,
            engine,
            control,
            peers,
            targets_version: Cell::new(0),
            is_applying_targets: Cell::new(false),
            targets_applied: WaitList::default(),
        });
        env.spawn(Rc::clone(&reactor).run_follower());

        let receiver = Rc::clone(&reactor);
        env.spawn(reactor.volumes.exchange().run(move |event| match event {
            remote::Event::Other(_, Message::Nvme(message)) => receiver.nvme.deliver(message),
            remote::Event::Other(_, Message::Iscsi(message)) => receiver.iscsi.deliver(message),
            remote::Event::Other(_, Message::Store(message)) => receiver.engine.receive(message),
            _ => {}
        }));
        env.spawn(inbox.run(reactor));
    }

    fn new_vhost(
        env: &P::Env,
        id: ReactorId,
        slicer: TimeSlicer,
        accounts: Accounts,
        this: std::rc::Weak<Self>,
    ) -> VhostServer<P> {
        let first_session = VHOST_SESSION_BIT | (u64::from(id.0) << VHOST_REACTOR_SHIFT);
        VhostServer::<P>::new(env.clone(), slicer, accounts, first_session, move |id| {
            this.upgrade()?.volumes.exported(id)
        })
    }

    /// Recovers the type of the reactor that a job has received.
    fn downcast(reactor: Rc<dyn std::any::Any>) -> Rc<Self> {
        reactor.downcast().expect("all reactors of a node have the same platform")
    }

    /// Prepares the reactor for connections from other nodes.
    fn set_has_peers(&self) {
        self.volumes.routing().set_has_peers();
        self.apply_state(&self.control.state());
    }

    /// Follows the control state directly, because the control reactor may be busy with a long request.
    async fn run_follower(self: Rc<Self>) {
        let mut applied = Weak::new();
        loop {
            let newer = || Some(self.control.state()).filter(|state| Arc::as_ptr(state) != applied.as_ptr());
            if self.volumes.is_outdated() {
                yield_now().await;
            } else {
                self.control.wait_for(newer).await;
            }
            let state = self.control.state();
            self.apply_state(&state);
            applied = Arc::downgrade(&state);
        }
    }

    fn apply_state(&self, state: &State) {
        self.engine.apply_state(state);
        self.peers.update(state);
        self.volumes.update(state).into_iter().for_each(|volume| self.forget_counters(volume));
    }

    /// Serves a connection from another node.
    fn accept_peer(&self, accepted: <P::Env as Net>::Accepted) {
        if let (Some(endpoint), Ok(stream)) = (self.peers.endpoint(), self.env.adopt(accepted)) {
            endpoint.accept(stream);
        }
    }

    pub fn counters(&self) -> TargetCounters {
        TargetCounters { nvme: self.nvme.stats(), iscsi: self.iscsi.stats(), vhost: self.vhost.stats() }
    }

    /// Returns the per-volume counters of one target.
    pub fn volume_stats(&self, protocol: Protocol) -> &VolumeStats {
        match protocol {
            Protocol::Nvme => self.nvme.volume_stats(),
            Protocol::Iscsi => self.iscsi.volume_stats(),
            Protocol::Vhost => self.vhost.volume_stats(),
        }
    }

    /// Closes a volume. Operations in flight complete normally.
    pub fn close(&self, volume: VolumeId) {
        if self.volumes.remove(volume) {
            self.forget_counters(volume);
        }
    }

    fn forget_counters(&self, volume: VolumeId) {
        self.nvme.forget_volume(volume);
        self.iscsi.forget_volume(volume);
        self.vhost.volume_stats().remove(volume);
    }

    /// Applies a new configuration to both targets, in slices of its volumes. Visits only the targets that the previous one does
    /// not share. Later configurations have higher versions.
    pub async fn set_targets(
        &self,
        version: u64,
        nvmeof: Arc<ashlar_nvmeof::view::Targets>,
        iscsi: Arc<ashlar_iscsi::view::Targets>,
        controller_ids: RangeInclusive<u16>,
    ) {
        // A call continues if its caller is dropped, and so may overlap with the next one.
        self.targets_applied.wait_until(|| !self.is_applying_targets.replace(true)).await;
        if version > self.targets_version.get() {
            self.targets_version.set(version);
            self.nvme.set_cntlids(controller_ids);
            // The configuration may be derived from a state that this reactor has not applied yet.
            self.apply_state(&self.control.state());
            self.volumes.set_targets(&nvmeof).await;
            self.nvme.set_targets(&nvmeof, |id| self.volumes.exported(id)).await;
            self.iscsi.set_targets(&iscsi, |id| self.volumes.exported(id)).await;
        }
        self.is_applying_targets.set(false);
        self.targets_applied.notify();
    }

    /// Accepts connections at `address`. Returns the bound address, which has a port even if `address` has
    /// none.
    pub fn listen(&self, protocol: Protocol, address: SocketAddr) -> Result<SocketAddr, String> {
        let bound = match protocol {
            Protocol::Nvme => self.nvme.listen(address),
            Protocol::Iscsi => self.iscsi.listen(address),
            Protocol::Vhost => return Err(format!("{protocol} has no network address")),
        };
        bound.map_err(|error| error.to_string())
    }

    /// Lifts all QoS limits, and closes each connection once its commands have completed.
    pub fn drain(&self) {
        self.volumes.set_limits(Arc::default());
        self.nvme.drain();
        self.iscsi.drain();
        self.vhost.drain();
    }

    /// Returns the number of connections of all protocols.
    pub fn connections(&self) -> usize {
        self.nvme.connections() + self.iscsi.connections() + self.vhost.connections()
    }

    pub fn report(&self) -> ReactorReport {
        ReactorReport {
            now: self.env.now(),
            nvme_connections: self.nvme.connections(),
            iscsi_connections: self.iscsi.connections(),
            controllers: self.nvme.controllers(),
            sessions: self.iscsi.sessions(),
            vhost_devices: self.vhost.devices(),
            vhost_failures: self.vhost.failures(),
            volumes: [self.nvme.volume_stats(), self.iscsi.volume_stats(), self.vhost.volume_stats()]
                .map(VolumeStats::snapshot)
                .concat(),
            image_faults: self.volumes.image_faults(),
            symptoms: self.volumes.symptoms(),
            throttled: self.volumes.throttled(),
        }
    }
}

/// The connections and I/O counts of one reactor.
pub(crate) struct ReactorReport {
    /// The reactor's time, to which the start times of controllers and sessions refer.
    pub now: Instant,
    pub nvme_connections: usize,
    pub iscsi_connections: usize,
    pub controllers: Vec<ControllerReport>,
    pub sessions: Vec<SessionReport>,
    pub vhost_devices: Vec<DeviceReport>,
    /// The number of sockets that could not be created, and the path and the error of one.
    pub vhost_failures: Option<(usize, String)>,
    /// The I/O counts of volumes, with one entry per volume and protocol.
    pub volumes: Vec<(VolumeId, VolumeCounts)>,
    /// The pass-through volumes whose disks have failed or refuse writes.
    pub image_faults: Vec<(VolumeId, ashlar_control::service::DataFault)>,
    pub symptoms: Vec<(VolumeId, Symptom)>,
    /// The volumes whose operations wait for a QoS limit.
    pub throttled: BTreeSet<VolumeId>,
}
