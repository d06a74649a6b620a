//! The fixture: a simulated target with two volumes, witness hosts whose I/O must be unaffected, and the
//! checks that run after every case.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_env::buf::PoolPlan;
use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::rdma::Rdma;
use ashlar_env::rejection::Rejection;
use ashlar_env::reservation::{HostId, Notice};
use ashlar_env::share::ProjectNumber;
use ashlar_env::units::{BlockRange, BlockSize, Lba, VolumeId};
use ashlar_env::volume::{InitiatorKey, Issuer, Operation, Outcome, VolumeError, VolumeInfo, WritePolicy};
use ashlar_env::{Clock, Env, Volume};
use ashlar_nvmeof::controller_manager::{ControllerReport, ManagerConfig};
use ashlar_nvmeof::limits::Limits;
use ashlar_nvmeof::server::Server;
use ashlar_nvmeof::server::message::Message;
use ashlar_nvmeof::view::{
    Access, AnaState, Fabric, HostCredentials, Namespace, Port, Subsystem, Targets, TlsPolicy,
};
use ashlar_nvmeof::wire::sqe::io as opcode;
use ashlar_sim::{Control, DiskGeometry, DiskId, NodeId, Profile, Sim, SimDisk, SimEnv, SimMesh};
use ashlar_volume::qos::{self, Admission, Limiter, RateLimit, RateLimits, Throttle, Throttled};
use ashlar_volume::reservation::record::ReservationRecord;
use ashlar_volume::{
    BlockVolume, OperationResult, ReservationStore, Reservations, Settings, Start, StoreError, scratch_pool,
};

use crate::bytes::{self, Digests, Identity};
use crate::raw::Raw;

/// The subsystem with both volumes, as namespaces 1 and 2.
pub const SUBSYSTEM: &str = "nqn.2026-11.io.ashlar:hostile";
/// A second subsystem with the same volumes. It exists only if [`Fixture::tls_policy`] is set.
pub const TLS_SUBSYSTEM: &str = "nqn.2026-11.io.ashlar:tls";
/// Further subsystems with the same volumes, each in its own project. They exist only if [`Fixture::has_projects`] is set.
pub const PROJECT_SUBSYSTEMS: [&str; 2] = ["nqn.2026-11.io.ashlar:acme.t", "nqn.2026-11.io.ashlar:shop.t"];
/// Cases use this many blocks from LBA 0; the witnesses' blocks follow.
pub const CASE_BLOCKS: u64 = 1024;
const VOLUME_BYTES: u64 = 4 << 20;
/// Size of the second volume, which is slow to zero: its disk does not guarantee zeros after a discard.
const LARGE_VOLUME_BYTES: u64 = 16 << 30;
/// Blocks of the second volume.
pub const LARGE_VOLUME_BLOCKS: u64 = LARGE_VOLUME_BYTES / 512;
/// The NSID under which a case can attach a volume.
pub const ATTACHED: u32 = 3;
const REACTORS: u16 = 2;
/// Timeout for the target's resources to return to their baseline.
pub const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

type MeshMessage = Message<ashlar_sim::SimAccepted>;
type TestServer = Server<SimEnv, TestVolume, MeshMessage, SimMesh<MeshMessage>>;

/// A volume behind its rate limits.
#[derive(Clone)]
pub struct TestVolume {
    admission: Admission<SimEnv>,
    volume: BlockVolume<SimEnv, SimDisk, Store>,
    /// The number of writes in each batch so far.
    batches: Rc<RefCell<Vec<u64>>>,
    /// A block at which no write can start.
    unwritable: Rc<Cell<Option<Lba>>>,
}

impl Volume for TestVolume {
    fn info(&self) -> VolumeInfo {
        self.volume.info()
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = OperationResult> + 'static {
        if matches!(operation, Operation::WriteBatch { .. }) {
            self.batches.borrow_mut().push(operation.commands());
        }
        let written = match &operation {
            Operation::Write { range, .. } => std::slice::from_ref(range),
            Operation::WriteBatch { ranges, .. } => ranges,
            _ => &[],
        };
        let fails = written.iter().any(|range| Some(range.first()) == self.unwritable.get());
        let running =
            (!fails).then(|| match self.admission.enter(issuer, &operation, || self.info().block_size) {
                Some(delay) => {
                    let volume = self.volume.clone();
                    delay.then(move || volume.start(issuer, operation))
                }
                None => Throttled::Running(self.volume.start(issuer, operation)),
            });
        async move { running.ok_or(VolumeError::WriteFault)?.await }
    }

    fn try_execute(&self, issuer: Issuer, operation: &Operation) -> Option<Outcome> {
        if self.admission.throttle().is_enabled() { None } else { self.volume.try_execute(issuer, operation) }
    }

    fn prefers_batches(&self) -> bool {
        !self.admission.throttle().is_enabled()
    }

    fn abort_queued(&self, issuer: Issuer) {
        self.admission.abort_queued(issuer);
    }

    fn set_write_policy(&self, issuer: Issuer, policy: WritePolicy) {
        self.admission.throttle().set_write_policy(issuer, policy);
    }
}

/// Limits small enough to be reached.
pub fn limits() -> Limits {
    Limits {
        max_transfer_bytes: 128 << 10,
        io_queue_entries_max: 128,
        io_queues_max: 4,
        controllers_max: 16,
        connections_max: 40,
        unauthenticated_per_address_max: 8,
        ..Limits::default()
    }
}

/// The host that misbehaves in the cases.
pub const ATTACKER: u8 = 0xC1;
/// The witnesses: description, host, NSID, and block count of every eighth command. The last one is the
/// misbehaving host itself, on another controller.
const WITNESSES: [(&str, u8, u32, u32); 3] = [
    ("another host on the same volume", 0xA1, 1, 256),
    ("another host on another volume", 0xA2, 2, 8),
    ("the same host", ATTACKER, 1, 128),
];
/// Blocks of each witness.
const WITNESS_BLOCKS: u64 = 1024;

/// Buffer pool of each reactor. It suffices for the witnesses plus one hostile connection that holds as many
/// buffers as it is allowed, but not for everything that connection requests.
const POOL: PoolPlan = PoolPlan { limits: [64, 32, 16, 72, 8] };

/// The environment of a test case.
#[derive(Clone)]
pub struct Fixture {
    pub env: SimEnv,
    /// A second client node, separate from the witnesses.
    pub attackers: SimEnv,
    pub control: Control,
    pub address: SocketAddr,
    /// The policy of [`TLS_SUBSYSTEM`] from the next change of the configuration.
    pub tls_policy: Rc<Cell<Option<TlsPolicy>>>,
    /// Whether [`PROJECT_SUBSYSTEMS`] exist from the next change of the configuration.
    pub has_projects: Rc<Cell<bool>>,
    target: NodeId,
    servers: Rc<Vec<TestServer>>,
    volumes: Rc<Vec<TestVolume>>,
    throttle: Throttle<SimEnv>,
    disks: [DiskId; 2],
    store: Store,
    credentials: Rc<RefCell<BTreeMap<String, HostCredentials>>>,
    /// Reservation notices forwarded to other protocols.
    forwarded: Rc<RefCell<Vec<Notice>>>,
    /// Name of the current case, for the witnesses' failure messages.
    current_case: Rc<RefCell<String>>,
    /// The target's resource usage with only idle witnesses connected.
    baseline: Option<Resources>,
}

/// An in-memory stand-in for the persistent reservation store.
#[derive(Clone)]
struct Store {
    env: SimEnv,
    records: Rc<RefCell<BTreeMap<VolumeId, ReservationRecord>>>,
}

/// Latency of persisting a reservation state.
pub const STORE_LATENCY: Duration = Duration::from_millis(1);

impl ReservationStore for Store {
    fn save(
        &self,
        volume: VolumeId,
        state: &Reservations,
    ) -> impl Future<Output = Result<(), StoreError>> + 'static {
        let (this, record) = (self.clone(), state.clone().into());
        async move {
            this.env.sleep_until(this.env.now().plus(STORE_LATENCY)).await;
            this.records.borrow_mut().insert(volume, record);
            Ok(())
        }
    }
}

/// Returns the ID of the volume behind a namespace.
pub fn volume_of(nsid: u32) -> VolumeId {
    VolumeId(uuid::Uuid::from_u128(nsid.into()))
}

/// The target's resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resources {
    connections: usize,
    controllers: usize,
    tasks: usize,
    free_buffers: usize,
}

/// Returns the identity of host `name`.
pub fn identity(name: u8) -> Identity {
    Identity {
        host_id: [name; 16],
        host_nqn: format!("nqn.2014-08.org.nvmexpress:uuid:00000000-0000-4000-8000-0000000000{name:02x}"),
        subsystem: SUBSYSTEM.to_owned(),
    }
}

/// Runs `body` against a new target while the witnesses do I/O.
pub fn run<F: Future<Output = Result<(), String>> + 'static>(
    seed: u64,
    body: impl FnOnce(Fixture) -> F + 'static,
) {
    let profile = Profile { pool: POOL, ..Profile::fault_free() };
    let sim = Sim::new(seed, profile).reproduce_by("cargo test -p ashlar-nvmeof --test nvmeof hostile::");
    let target = sim.node("target", REACTORS);
    let fixture = Fixture {
        env: sim.env(sim.node("case", 1), 0),
        attackers: sim.env(sim.node("attackers", 1), 0),
        control: sim.control(),
        address: (target.ip(0), 4420).into(),
        target,
        servers: Rc::default(),
        volumes: Rc::default(),
        throttle: Throttle::new(sim.env(target, 0)),
        forwarded: Rc::default(),
        current_case: Rc::default(),
        credentials: Rc::default(),
        tls_policy: Rc::default(),
        has_projects: Rc::default(),
        baseline: None,
        store: Store { env: sim.env(target, 0), records: Rc::default() },
        disks: [VOLUME_BYTES, LARGE_VOLUME_BYTES].map(|bytes| {
            let discard_zeroes = bytes < LARGE_VOLUME_BYTES;
            let geometry =
                DiskGeometry { volatile_cache: false, discard_zeroes, ..DiskGeometry::of_bytes(bytes) };
            sim.disk(&format!("disk of {bytes} bytes"), geometry)
        }),
    };
    let fixture = Fixture { volumes: Rc::new(open(&sim, &fixture)), ..fixture };
    let fixture = Fixture { servers: Rc::new(serve(&sim, &fixture)), ..fixture };
    fixture.attach(None);
    let ready = Rc::new(Cell::new(0));
    let finished = Rc::new(Cell::new(false));
    let case = fixture.env.node();
    for (index, (name, host, nsid, blocks)) in WITNESSES.into_iter().enumerate() {
        let node = if host == ATTACKER { case } else { sim.node(name, 1) };
        let (ready, finished, address) = (Rc::clone(&ready), Rc::clone(&finished), fixture.address);
        let current_case = Rc::clone(&fixture.current_case);
        let range = (CASE_BLOCKS + index as u64 * WITNESS_BLOCKS, blocks);
        sim.goal_on(node, 0, move |env| async move {
            if let Err(error) = witness(&env, address, (host, nsid), range, &ready, &finished).await {
                env.fail("witness", format!("{}: {name}: {error}", current_case.borrow()));
            }
        });
    }
    sim.goal_on(case, 0, move |env| async move {
        while ready.get() < WITNESSES.len() {
            fixture.sleep(Duration::from_millis(1)).await;
        }
        fixture.warm_up_throttle().await;
        let baseline = Some(fixture.idle_resources().await);
        if let Err(error) = body(Fixture { baseline, ..fixture }).await {
            env.fail("hostile", error);
        }
        finished.set(true);
    });
    if let Err(failure) = sim.run() {
        panic!("{failure}");
    }
}

fn open(sim: &Sim, fixture: &Fixture) -> Vec<TestVolume> {
    let here = sim.env(fixture.target, 0);
    (fixture.disks.iter().zip(1..))
        .map(|(disk, nsid)| {
            let settings = Settings {
                id: volume_of(nsid),
                block_size: BlockSize::B512,
                read_only: false,
                reservations: Reservations::default().into(),
                scratch: scratch_pool(),
            };
            let disk = here.open_disk(*disk);
            let volume = BlockVolume::new(here.clone(), disk, settings, fixture.store.clone());
            let admission = Admission::new(volume_of(nsid), fixture.throttle.clone());
            TestVolume {
                admission,
                volume: volume.expect("a valid disk"),
                batches: Rc::default(),
                unwritable: Rc::default(),
            }
        })
        .collect()
}

fn serve(sim: &Sim, fixture: &Fixture) -> Vec<TestServer> {
    let config = ManagerConfig {
        limits: limits(),
        cntlid_min: 1,
        cntlid_max: 0xFFEF,
        model: "Ashlar".into(),
        firmware: "0.1.0".into(),
        first_session: 1,
    };
    let mut servers = Vec::new();
    for (reactor, mesh) in sim.mesh::<MeshMessage>(fixture.target).into_iter().enumerate() {
        let env = sim.env(fixture.target, reactor as u16);
        let manager = (reactor == 0).then(|| config.clone());
        let server = Server::new(env, mesh.clone(), limits(), ReactorId(0), manager);
        if reactor == 0 {
            server.listen(fixture.address).expect("the address is free");
        }
        let receiver = server.clone();
        sim.spawn_on(fixture.target, reactor as u16, move |_| async move {
            loop {
                let (_, message) = poll_fn(|cx| mesh.poll_recv(cx)).await;
                receiver.deliver(message);
            }
        });
        let forwarded = Rc::clone(&fixture.forwarded);
        server.set_notice_forwarder(move |notices| forwarded.borrow_mut().extend_from_slice(notices));
        servers.push(server);
    }
    servers
}

/// Runs a well-behaved host that writes and reads back its own blocks until the test ends. Fails on an error,
/// a data mismatch, or a latency above 1 s.
async fn witness(
    env: &SimEnv,
    address: SocketAddr,
    (host, nsid): (u8, u32),
    (first, blocks): (u64, u32),
    ready: &Cell<usize>,
    finished: &Cell<bool>,
) -> Result<(), String> {
    let mut connected = Host::connect(env, address, &identity(host), Digests::BOTH).await?;
    let mut round = 0;
    ready.set(ready.get() + 1);
    while !finished.get() {
        // Large transfers dominate the test's run time.
        let blocks = if round % 8 == 0 { blocks } else { 8 };
        let data = vec![host ^ round; blocks as usize * 512];
        let lba = first + u64::from(round) * u64::from(blocks) % WITNESS_BLOCKS;
        connected.write(nsid, lba, &data).await?;
        if connected.read(nsid, lba, blocks).await? != data {
            return Err(format!("round {round}: read data differs from written data"));
        }
        round = round.wrapping_add(1);
        env.sleep_until(env.now().plus(Duration::from_millis(500))).await;
    }
    Ok(())
}

/// A well-behaved host with one I/O queue.
pub struct Host {
    /// The admin queue: the controller lives as long as it.
    _admin: Raw,
    io: Raw,
}

impl Host {
    /// Connects both queues.
    pub async fn connect(
        env: &SimEnv,
        address: SocketAddr,
        host_identity: &Identity,
        digests: Digests,
    ) -> Result<Self, String> {
        let (admin, cntlid) = admin_queue(env, address, host_identity, digests).await?;
        let io = io_queue(env, address, host_identity, cntlid, 1, 127, digests).await?;
        Ok(Self { _admin: admin, io })
    }

    /// Writes whole blocks.
    pub async fn write(&mut self, nsid: u32, lba: u64, data: &[u8]) -> Result<(), String> {
        let mut sqe = bytes::io(opcode::WRITE, 1, lba, (data.len() / 512) as u32);
        sqe.nsid = nsid.into();
        self.io.command(&sqe, data).await?.ok().map(drop)
    }

    /// Reads whole blocks.
    pub async fn read(&mut self, nsid: u32, lba: u64, blocks: u32) -> Result<Vec<u8>, String> {
        let mut sqe = bytes::io(opcode::READ, 2, lba, blocks);
        sqe.nsid = nsid.into();
        Ok(self.io.command(&sqe, &[]).await?.ok()?.data)
    }
}

/// Connects an admin queue and enables its controller. Returns the queue and the CNTLID.
pub async fn admin_queue(
    env: &SimEnv,
    address: SocketAddr,
    host_identity: &Identity,
    digests: Digests,
) -> Result<(Raw, u16), String> {
    let mut raw = Raw::open(env, address).await?;
    raw.initialize(digests).await?;
    let done = raw.connect(0, 31, host_identity, 0xFFFF, 0).await?.ok()?;
    raw.command(&bytes::property_set(1, 0x14, 0x46_0001), &[]).await?.ok()?;
    let ready = raw.command(&bytes::property_get(2, 0x1C, false), &[]).await?.ok()?;
    if ready.cqe.dw0.get() != 1 {
        return Err(format!("CSTS {:X}h", ready.cqe.dw0.get()));
    }
    Ok((raw, done.cqe.dw0.get() as u16))
}

/// Connects an I/O queue with `sqsize` + 1 entries.
pub async fn io_queue(
    env: &SimEnv,
    address: SocketAddr,
    host_identity: &Identity,
    cntlid: u16,
    qid: u16,
    sqsize: u16,
    digests: Digests,
) -> Result<Raw, String> {
    let mut raw = Raw::open(env, address).await?;
    raw.initialize(digests).await?;
    raw.connect(qid, sqsize, host_identity, cntlid, 0).await?.ok()?;
    Ok(raw)
}

impl Fixture {
    pub async fn sleep(&self, time: Duration) {
        self.env.sleep_until(self.env.now().plus(time)).await;
    }

    /// Lets the target listen for NVMe/RDMA too. The address is in use at first, so the server has to try again.
    pub async fn with_rdma(self) -> Self {
        let occupant = self.control.env(self.target, 0).listen_rdma(self.address).await;
        let failures = Rc::new(RefCell::new(Vec::new()));
        let reported = Rc::clone(&failures);
        self.servers[0]
            .listen_rdma(self.address, move |error| reported.borrow_mut().push(error.is_some()))
            .await;
        drop(occupant);
        self.sleep(Duration::from_secs(1)).await;
        let baseline = Some(self.idle_resources().await);
        assert_eq!(failures.take(), [true, false]);
        Self { baseline, ..self }
    }

    /// Creates or heals a network partition between [`Self::attackers`] and the target.
    pub fn partition_attackers(&self, partitioned: bool) {
        self.control.set_partition(self.attackers.node(), self.target, partitioned);
    }

    /// Attaches `volume` as namespace [`ATTACHED`], replacing the previous one. `None` only detaches.
    pub fn attach(&self, volume: Option<usize>) {
        let attached = volume.map(|at| (ATTACHED, &self.volumes[at]));
        let namespaces: BTreeMap<u32, _> = ((1..).zip(self.volumes.iter()).chain(attached))
            .map(|(nsid, volume)| (nsid, Namespace { volume: volume.info(), ana_group: 1 }))
            .collect();
        let subsystem = Subsystem {
            serial: "HOSTILE".into(),
            volatile_cache: namespaces.values().any(|ns| ns.volume.volatile_cache),
            access: Access::AnyHost,
            listen: std::collections::BTreeSet::new(),
            namespaces,
            ana_groups: [(1, AnaState::Optimized)].into(),
            remote_ports: Vec::new(),
            project: None,
            tls: Default::default(),
        };
        let second = self
            .tls_policy
            .get()
            .map(|tls| (TLS_SUBSYSTEM.to_owned(), Subsystem { tls, ..subsystem.clone() }));
        let of_projects = PROJECT_SUBSYSTEMS.into_iter().zip(1..).filter(|_| self.has_projects.get()).map(
            |(nqn, number)| {
                (nqn.to_owned(), Subsystem { project: ProjectNumber::new(number), ..subsystem.clone() })
            },
        );
        let targets = Arc::new(Targets {
            subsystems: of_projects
                .chain(second)
                .chain([(SUBSYSTEM.to_owned(), subsystem.clone())])
                .collect(),
            ports: [(1, Fabric::Tcp), (2, Fabric::Rdma)]
                .map(|(id, fabric)| Port { id, fabric, listen: self.address, advertise: None })
                .into(),
            hosts: self.credentials.borrow().clone().into_iter().collect(),
            referrals: Vec::new(),
        });
        let open = |id| self.volumes.iter().find(|volume| volume.info().id == id).cloned();
        self.servers.iter().for_each(|server| ashlar_sim::run_to_end(server.set_targets(&targets, open)));
    }

    /// Replaces the credentials of host `name`.
    pub fn set_credentials(&self, name: u8, credentials: HostCredentials) {
        self.credentials.borrow_mut().insert(identity(name).host_nqn, credentials);
        self.attach(None);
    }

    pub fn controllers(&self) -> Vec<ControllerReport> {
        self.servers[0].controllers()
    }

    /// Counts the rejections over RDMA that the listening reactor reports from now on.
    pub fn count_rdma_rejections(&self) -> Rc<Cell<u32>> {
        let count = Rc::new(Cell::new(0_u32));
        let counter = Rc::clone(&count);
        self.servers[0].on_rejection(Rc::new(move |rejection: &Rejection| {
            counter.set(counter.get() + u32::from(rejection.is_rdma));
        }));
        count
    }

    pub fn authentication_failures(&self) -> u64 {
        self.servers.iter().map(|server| server.stats().snapshot().refused_logins).sum()
    }

    /// Returns the numbers of completed and of failed TLS handshakes.
    pub fn tls_handshakes(&self) -> (u64, u64) {
        let counts = || self.servers.iter().map(|server| server.stats().snapshot());
        (counts().map(|it| it.tls_handshakes).sum(), counts().map(|it| it.tls_handshake_failures).sum())
    }

    /// Limits `host` to 1 IOPS. `None` removes the limit.
    pub fn limit(&self, host: Option<&Identity>) {
        let rates = RateLimits { ios: Some(RateLimit { rate: 1, burst: 1 }), bytes: None };
        let account = |host: &Identity| {
            (InitiatorKey::from_name(&host.host_nqn), Limiter::updated(rates, None, self.env.now()))
        };
        let hosts = host.into_iter().map(account).collect();
        self.throttle.set(Arc::new(qos::Limits { hosts, ..qos::Limits::default() }));
    }

    /// Throttles one operation, so that the throttle's lazily created resources are part of the baseline.
    async fn warm_up_throttle(&self) {
        let host_identity = identity(0xC3);
        self.limit(Some(&host_identity));
        let initiator = InitiatorKey::from_name(&host_identity.host_nqn);
        let issuer = Issuer { initiator, ..Issuer::new(HostId(host_identity.host_id), 0) };
        let range = BlockRange::new(Lba(0), 1).expect("a block");
        for _ in 0..2 {
            self.volumes[0].execute(issuer, Operation::Read { range }).await.expect("a valid disk");
        }
        self.limit(None);
    }

    /// Returns the number of free buffers across the target's reactors.
    pub fn free_buffers(&self) -> usize {
        let free = |reactor| self.control.env(self.target, reactor).buffers().free_count();
        (0..REACTORS).map(free).sum()
    }

    pub fn resources(&self) -> Resources {
        Resources {
            connections: self.servers.iter().map(|server| server.connections()).sum(),
            controllers: self.servers[0].controllers().len(),
            tasks: self.control.task_count(self.target),
            free_buffers: self.free_buffers(),
        }
    }

    /// Returns the notices forwarded to other protocols since the last call.
    pub fn forwarded(&self) -> Vec<Notice> {
        self.forwarded.take()
    }

    /// Injects reservation notices from another protocol on the last reactor.
    pub fn notify(&self, notices: &[Notice]) {
        self.servers[usize::from(REACTORS) - 1].notify(notices);
    }

    /// Returns the last persisted reservation state of a namespace's volume.
    pub fn stored(&self, nsid: u32) -> Option<ReservationRecord> {
        self.store.records.borrow().get(&volume_of(nsid)).cloned()
    }

    /// Returns the number of writes in each batch that the first volume has received since the last call.
    pub fn take_batches(&self) -> Vec<u64> {
        self.volumes[0].batches.take()
    }

    /// Makes every operation of the first volume fail that has a write starting at `block`.
    pub fn set_unwritable(&self, block: Option<Lba>) {
        self.volumes[0].unwritable.set(block);
    }

    /// Returns the disk contents of both volumes in the range that cases use.
    pub fn media(&self) -> [Vec<u8>; 2] {
        self.disks.map(|disk| self.control.image(disk).read(0, CASE_BLOCKS as usize * 512))
    }

    /// Runs one case, then checks that the disks are unchanged, a host can connect and read, and all
    /// resources are released.
    pub async fn case<F: Future<Output = Result<(), String>>>(
        &self,
        name: &str,
        body: F,
    ) -> Result<(), String> {
        self.current_case.replace(name.to_owned());
        let media = self.media();
        let in_case = |error: String| format!("{name}: {error}");
        body.await.map_err(in_case)?;
        if self.media() != media {
            return Err(in_case("the media changed".into()));
        }
        let after = Host::connect(&self.env, self.address, &identity(0xC0), Digests::NONE).await;
        let mut host = after.map_err(|error| in_case(format!("no host can connect afterwards: {error}")))?;
        let read = host.read(1, 0, 8).await.map_err(in_case)?;
        if read != media[0][..4096] {
            return Err(in_case("a read after the case returned wrong data".into()));
        }
        drop(host);
        self.settle().await.map_err(in_case)
    }

    /// Samples resource usage while no witness command is in flight.
    pub async fn idle_resources(&self) -> Resources {
        // Wait until lazily created resources exist.
        self.sleep(Duration::from_secs(2)).await;
        let mut best = self.resources();
        for _ in 0..20 {
            self.sleep(Duration::from_millis(10)).await;
            let now = self.resources();
            if now.free_buffers > best.free_buffers {
                best = now;
            }
        }
        best
    }

    /// Waits until resource usage has returned to the baseline.
    pub async fn settle(&self) -> Result<(), String> {
        let until = self.env.now().plus(SETTLE_TIMEOUT);
        while Some(self.resources()) != self.baseline {
            if self.env.now() >= until {
                return Err(format!("{:?} became {:?}", self.baseline, self.resources()));
            }
            self.sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }
}
