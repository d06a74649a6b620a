//! The test fixture: a simulated target with three volumes, the witnesses (well-behaved initiators that must
//! never be disturbed), and the checks that follow every case.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_env::buf::PoolPlan;
use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::{Clock, Env, Volume};
use ashlar_iscsi::limits::Limits;
use ashlar_iscsi::scsi::Shared;
use ashlar_iscsi::server::Server;
use ashlar_iscsi::server::message::Message;
use ashlar_iscsi::view::{Access, AluaState, Credentials, Host, Portal, Secret, Target, Targets, Unit};
use ashlar_iscsi::wire::request::ScsiCommand;
use ashlar_sim::{
    Control, DiskGeometry, DiskId, NodeId, Profile, Sim, SimAccepted, SimDisk, SimEnv, SimMesh,
};
use ashlar_volume::{BlockVolume, NoStore, Reservations, Settings, scratch_pool};

use crate::bytes::Digests;
use crate::raw::Raw;

/// The target that any host may use, with a unit for each volume.
pub const TARGET: &str = "iqn.2026-11.io.ashlar:hostile";
/// A target with the same units that requires CHAP.
pub const GUARDED: &str = "iqn.2026-11.io.ashlar:guarded";
/// The CHAP secret of [`ATTACKER`]. [`MUTUAL`] is the target's secret.
pub const SECRET: &[u8] = b"secret-of-the-culprit";
const MUTUAL: &[u8] = b"secret-of-the-target";

/// The LUNs: one shared by the cases and two witnesses, one for the third witness, and one that cases may
/// reset.
pub const UNITS: [u16; 3] = [1, 2, 3];
/// The unit that cases may reset.
pub const RESET_UNIT: u16 = 3;
/// The LUN at which a case can attach a volume.
pub const ATTACHED_UNIT: u16 = 4;
/// The number of blocks, from LBA 0, that cases may use. The witnesses' blocks follow.
const CASE_BLOCKS: u64 = 1024;
const VOLUME_BYTES: u64 = 4 << 20;
/// Blocks of a volume.
pub const VOLUME_BLOCKS: u64 = VOLUME_BYTES / 512;
const REACTORS: u16 = 2;
/// Timeout for the target's resource usage to return to the baseline.
const SETTLE: Duration = Duration::from_secs(30);

type MeshMessage = Message<SimAccepted>;
type TestVolume = BlockVolume<SimEnv, SimDisk, NoStore>;
type TestServer = Server<SimEnv, TestVolume, MeshMessage, SimMesh<MeshMessage>>;

/// Limits small enough to be reached.
pub fn limits() -> Limits {
    Limits {
        connections_max: 40,
        unauthenticated_per_address_max: 8,
        sessions_max: 16,
        queue_depth: 64,
        ..Limits::default()
    }
}

/// The initiator name that the cases use.
pub const ATTACKER: &str = "iqn.2026-11.test:culprit";
/// The witnesses: description, initiator name, LUN, and the block count of every 8th command. The last one is
/// the attacker's own host on another session.
const WITNESSES: [(&str, &str, u16, u16); 3] = [
    ("another host on the same volume", "iqn.2026-11.test:neighbour", 1, 256),
    ("another host on another volume", "iqn.2026-11.test:stranger", 2, 8),
    ("the same host", ATTACKER, 1, 128),
];
/// The last byte of a witness's ISID; cases use other values.
const WITNESS_ISID: u8 = 0xEE;
/// The number of blocks that each witness uses.
const WITNESS_BLOCKS: u64 = 1024;

/// Buffers per reactor: enough for the witnesses plus one hostile connection at its limits, but fewer than
/// that connection requests.
const POOL: PoolPlan = PoolPlan { limits: [64, 32, 16, 72, 8] };

/// The environment of a case.
#[derive(Clone)]
pub struct Fixture {
    pub env: SimEnv,
    /// Another host, distinct from all witnesses.
    pub other_host: SimEnv,
    pub address: SocketAddr,
    control: Control,
    target: NodeId,
    servers: Rc<Vec<TestServer>>,
    volumes: Rc<Vec<TestVolume>>,
    disks: [DiskId; UNITS.len()],
    /// The name of the current case, for the witnesses' error messages.
    current_case: Rc<RefCell<String>>,
    /// The target's resource usage with only idle witnesses connected.
    baseline: Option<Resources>,
}

/// The target's resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resources {
    connections: usize,
    sessions: usize,
    tasks: usize,
    free_buffers: usize,
}

/// Runs `body` against a fresh target while the witnesses do I/O.
pub fn run<F: Future<Output = Result<(), String>> + 'static>(
    seed: u64,
    body: impl FnOnce(Fixture) -> F + 'static,
) {
    let profile = Profile { pool: POOL, ..Profile::fault_free() };
    let sim = Sim::new(seed, profile).reproduce_by("cargo test -p ashlar-iscsi --test iscsi hostile::");
    let target = sim.node("target", REACTORS);
    let fixture = Fixture {
        env: sim.env(sim.node("case", 1), 0),
        other_host: sim.env(sim.node("crowd", 1), 0),
        address: (target.ip(0), 3260).into(),
        control: sim.control(),
        target,
        servers: Rc::default(),
        volumes: Rc::default(),
        disks: UNITS.map(|unit| {
            let geometry = DiskGeometry { volatile_cache: false, ..DiskGeometry::of_bytes(VOLUME_BYTES) };
            sim.disk(&format!("disk {unit}"), geometry)
        }),
        current_case: Rc::default(),
        baseline: None,
    };
    let volumes = Rc::new(open(&sim, &fixture));
    let fixture = Fixture { servers: Rc::new(serve(&sim, &fixture)), volumes, ..fixture };
    fixture.attach(None);
    let ready = Rc::new(Cell::new(0));
    let finished = Rc::new(Cell::new(false));
    let case = fixture.env.node();
    for (place, (name, host, unit, blocks)) in WITNESSES.into_iter().enumerate() {
        let node = if host == ATTACKER { case } else { sim.node(name, 1) };
        let (ready, finished, address) = (Rc::clone(&ready), Rc::clone(&finished), fixture.address);
        let current_case = Rc::clone(&fixture.current_case);
        let range = (CASE_BLOCKS + place as u64 * WITNESS_BLOCKS, blocks);
        sim.goal_on(node, 0, move |env| async move {
            if let Err(error) = witness(&env, address, (host, unit), range, &ready, &finished).await {
                env.fail("witness", format!("{}: {name}: {error}", current_case.borrow()));
            }
        });
    }
    sim.goal_on(case, 0, move |env| async move {
        while ready.get() < WITNESSES.len() {
            fixture.sleep(Duration::from_millis(1)).await;
        }
        let baseline = Some(fixture.resources_at_rest().await);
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
    (fixture.disks.iter().zip(UNITS))
        .map(|(disk, unit)| {
            let settings = Settings {
                id: VolumeId(uuid::Uuid::from_u128(unit.into())),
                block_size: BlockSize::B512,
                read_only: false,
                reservations: Reservations::default().into(),
                scratch: scratch_pool(),
            };
            BlockVolume::new(here.clone(), here.open_disk(*disk), settings, NoStore).expect("a valid disk")
        })
        .collect()
}

fn serve(sim: &Sim, fixture: &Fixture) -> Vec<TestServer> {
    let shared = Arc::new(Shared::default());
    let mut servers = Vec::new();
    for (reactor, mesh) in sim.mesh::<MeshMessage>(fixture.target).into_iter().enumerate() {
        let env = sim.env(fixture.target, reactor as u16);
        let server = Server::new(env, mesh.clone(), limits(), ReactorId(0), Arc::clone(&shared), 1);
        if reactor == 0 {
            server.listen(fixture.address).expect("a free address");
        }
        let receiver = server.clone();
        sim.spawn_on(fixture.target, reactor as u16, move |_| async move {
            loop {
                let (_, message) = poll_fn(|cx| mesh.poll_recv(cx)).await;
                receiver.deliver(message);
            }
        });
        servers.push(server);
    }
    servers
}

/// Builds both targets, optionally with volume `attached` also mapped at [`ATTACHED_UNIT`].
fn targets(volumes: &[TestVolume], attached: Option<usize>, listen: SocketAddr) -> Targets {
    let attached = attached.map(|at| (&volumes[at], ATTACHED_UNIT));
    let unit = |(volume, unit): (&TestVolume, u16)| {
        let name = format!("volume {unit}");
        (unit, Unit { volume: volume.info(), name, port_group: 1, shares_space: false })
    };
    let target = |name: &str, access| Target {
        name: name.into(),
        alias: "hostile".into(),
        access,
        listen: BTreeSet::new(),
        units: volumes.iter().zip(UNITS).chain(attached).map(unit).collect(),
        ports: BTreeMap::new(),
        port_groups: BTreeMap::from([(1, AluaState::Optimized)]),
        remote_nodes: Vec::new(),
        project: None,
    };
    let credentials =
        |user: &str, secret| Some(Credentials { user: user.into(), secret: Secret::new(secret) });
    let known = Host { chap: credentials("culprit", SECRET), mutual: credentials("target", MUTUAL) };
    let guarded = Access::Hosts(BTreeMap::from([(ATTACKER.to_owned(), known)]));
    let targets = [(TARGET, Access::any_host()), (GUARDED, guarded)];
    Targets {
        targets: targets.map(|(name, access)| (name.to_owned(), target(name, access))).into(),
        portals: vec![Portal { tag: 1, listen, advertise: None }],
    }
}

impl Raw {
    /// Logs `host` in to [`TARGET`], with `isid` as the last ISID byte, and clears all unit attentions.
    pub async fn log_in(
        env: &SimEnv,
        address: SocketAddr,
        (host, isid): (&str, u8),
        digests: Digests,
        keys: &str,
    ) -> Result<Self, String> {
        let mut raw = Self::open(env, address).await?;
        raw.ctx.isid[5] = isid;
        let keys = format!("InitiatorName={host} TargetName={TARGET} {keys}");
        raw.log_in_with(digests, &keys).await?;
        for unit in UNITS {
            let mut rounds = 0;
            while raw.command(unit, 0, &[0; 6], &[], 0).await?.status != 0 {
                rounds += 1;
                if rounds > 4 {
                    return Err(format!("unit {unit} does not become ready"));
                }
            }
        }
        Ok(raw)
    }
}

/// Runs a well-behaved initiator that writes and verifies its own blocks until the test ends. Fails on any
/// error, data mismatch, or latency above 1 s.
async fn witness(
    env: &SimEnv,
    address: SocketAddr,
    (host, unit): (&str, u16),
    (first, blocks): (u64, u16),
    ready: &Cell<usize>,
    finished: &Cell<bool>,
) -> Result<(), String> {
    let mut raw = Raw::log_in(env, address, (host, WITNESS_ISID), Digests::ALL[3], "").await?;
    // A registration that no case may change.
    let keys = [&[0; 8][..], &[host.len() as u8; 8], &[0; 8]].concat();
    raw.command(unit, ScsiCommand::WRITE, &[0x5F, 0, 0, 0, 0, 0, 0, 0, 24, 0], &keys, 24).await?.ok()?;
    let mut round: u8 = 0;
    ready.set(ready.get() + 1);
    while !finished.get() {
        // Large transfers dominate the test's run time, so keep them rare.
        let blocks = if round.is_multiple_of(8) { blocks } else { 8 };
        let data = vec![host.len() as u8 ^ round; usize::from(blocks) * 512];
        let lba = first + u64::from(round) * u64::from(blocks) % WITNESS_BLOCKS;
        raw.write(unit, lba, &data).await?;
        if raw.read(unit, lba, blocks).await? != data {
            return Err(format!("round {round}: read data differs from written data"));
        }
        round = round.wrapping_add(1);
        env.sleep_until(env.now().plus(Duration::from_millis(500))).await;
    }
    Ok(())
}

impl Fixture {
    pub async fn sleep(&self, time: Duration) {
        self.env.sleep_until(self.env.now().plus(time)).await;
    }

    /// Maps `volume` at [`ATTACHED_UNIT`], replacing any volume there. `None` unmaps the LUN.
    pub fn attach(&self, volume: Option<usize>) {
        let targets = Arc::new(targets(&self.volumes, volume, self.address));
        let open = |id| self.volumes.iter().find(|volume| volume.info().id == id).cloned();
        self.servers.iter().for_each(|server| ashlar_sim::run_to_end(server.set_targets(&targets, open)));
    }

    /// Returns the number of free buffers across the target's reactors.
    pub fn free_buffers(&self) -> usize {
        let free = |reactor| self.control.env(self.target, reactor).buffers().free_count();
        (0..REACTORS).map(free).sum()
    }

    /// Returns the number of the target's connections.
    pub fn connections(&self) -> usize {
        self.servers.iter().map(|server| server.connections()).sum()
    }

    fn resources(&self) -> Resources {
        Resources {
            connections: self.connections(),
            sessions: self.servers[0].sessions().len(),
            tasks: self.control.task_count(self.target),
            free_buffers: self.free_buffers(),
        }
    }

    /// Returns the content of the blocks that cases use, for each volume.
    fn media(&self) -> [Vec<u8>; UNITS.len()] {
        self.disks.map(|disk| self.control.image(disk).read(0, CASE_BLOCKS as usize * 512))
    }

    /// Returns the reservation state of the units that the witnesses use.
    fn reservations(&self) -> Vec<Reservations> {
        let used = self.volumes.iter().zip(UNITS).filter(|(_, unit)| *unit != RESET_UNIT);
        used.map(|(volume, _)| volume.reservations()).collect()
    }

    /// Runs one case. Then checks that media and reservations are unchanged, that a host can log in and read,
    /// and that all resources have been released.
    pub async fn case<F: Future<Output = Result<(), String>>>(
        &self,
        name: &str,
        body: F,
    ) -> Result<(), String> {
        self.current_case.replace(name.to_owned());
        let (media, reservations) = (self.media(), self.reservations());
        let in_case = |error: String| format!("{name}: {error}");
        body.await.map_err(in_case)?;
        if self.media() != media {
            return Err(in_case("the media changed".into()));
        }
        if self.reservations() != reservations {
            return Err(in_case("the reservations changed".into()));
        }
        let who = ("iqn.2026-11.test:after", 1);
        let after = Raw::log_in(&self.env, self.address, who, Digests::default(), "").await;
        let mut host = after.map_err(|error| in_case(format!("no host can log in afterwards: {error}")))?;
        let read = host.read(1, 0, 8).await.map_err(in_case)?;
        if read != media[0][..4096] {
            return Err(in_case("a read after the case returned wrong data".into()));
        }
        drop(host);
        self.settle().await.map_err(in_case)
    }

    /// Returns the resource usage while no witness command is in flight.
    async fn resources_at_rest(&self) -> Resources {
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

    /// Waits until the target's resource usage is back at the baseline.
    pub async fn settle(&self) -> Result<(), String> {
        let until = self.env.now().plus(SETTLE);
        while Some(self.resources()) != self.baseline {
            if self.env.now() >= until {
                return Err(format!("{:?} became {:?}", self.baseline, self.resources()));
            }
            self.sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }
}
