//! A small state machine, and simulated machines that run members.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_consensus::DecodeError;
use ashlar_consensus::codec::{Put, Reader};
use ashlar_env::{Clock, Spawn};
use ashlar_member::testing::{self, MemoryDisk};
use ashlar_member::{
    Authority, Bytes, Committed, Config, Error, Input, JoinToken, KeyRotation, Machine, NewNode, NodeId,
    Notice, PeerId, PublicKey, RotationStep, Start, StartError, StateMachine, Token,
};
use ashlar_sim::{Control, Crash, Profile, Report, Sim, SimEnv};
use futures_channel::oneshot;
use futures_lite::FutureExt;

pub type Member = ashlar_member::Member<SimEnv, Ledger>;

const APPEND: u8 = 0;
const SET_ADDRESS: u8 = 1;
const ADD_TOKEN: u8 = 2;
/// A command that no member can decode, but that a leader appends like a faulty one.
pub const UNDECODABLE_COMMAND: &[u8] = &[3];
pub const PREPARE_CA: u8 = 4;
pub const SWITCH_CA: u8 = 5;
pub const RETIRE_CA: u8 = 6;
pub const REQUEST_KEY: u8 = 7;
const CONFIRM: u8 = 8;
const ANNOUNCE_KEY: u8 = 9;
const SWITCH_KEY: u8 = 10;
const RETIRE_KEY: u8 = 11;
/// A value that makes a snapshot undecodable.
pub const UNDECODABLE_VALUE: u64 = u64::MAX;

/// A list of numbers, and the cluster's records. A node's details are its name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ledger {
    pub values: Vec<u64>,
    pub names: BTreeMap<NodeId, Vec<u8>>,
    addresses: BTreeMap<NodeId, SocketAddr>,
    keys: BTreeMap<NodeId, [u8; 32]>,
    tokens: BTreeMap<[u8; 32], Token>,
    authority: Option<Authority>,
    /// The other trusted authority during a rotation.
    second_authority: Option<Authority>,
    /// The members that have not confirmed `step`.
    pub unconfirmed: BTreeSet<NodeId>,
    step: u64,
    /// The last command and the second key of each member that is rotating its key.
    pub rotating: BTreeMap<NodeId, (u8, [u8; 32])>,
}

pub fn put_authority<'a>(out: &'a mut Vec<u8>, authority: &Authority) -> &'a mut Vec<u8> {
    out.cluster(authority.cluster).raw(&authority.key.unwrap()).bytes(&authority.certificate)
}

fn read_authority(r: &mut Reader<'_>) -> Result<Authority, DecodeError> {
    Ok(Authority { cluster: r.cluster()?, key: Some(r.array()?), certificate: r.bytes(4096)?.into() })
}

fn read_address(r: &mut Reader<'_>) -> Result<SocketAddr, DecodeError> {
    Ok(str::from_utf8(r.bytes(64)?).unwrap().parse().unwrap())
}

impl Ledger {
    pub fn with_values(values: &[u64]) -> Self {
        Self { values: values.into(), ..Self::default() }
    }

    fn execute(&mut self, proposer: NodeId, r: &mut Reader<'_>) -> Result<(), DecodeError> {
        match r.u8()? {
            APPEND => self.values.push(r.u64()?),
            SET_ADDRESS => _ = self.addresses.insert(r.node()?, read_address(r)?),
            PREPARE_CA => {
                self.second_authority = Some(read_authority(r)?);
                self.begin_step();
            }
            SWITCH_CA => {
                std::mem::swap(&mut self.authority, &mut self.second_authority);
                self.begin_step();
            }
            RETIRE_CA => self.second_authority = None,
            REQUEST_KEY => _ = self.rotating.insert(r.node()?, (REQUEST_KEY, [0; 32])),
            CONFIRM => {
                if r.u64()? == self.step {
                    self.unconfirmed.remove(&proposer);
                }
            }
            command @ (ANNOUNCE_KEY | SWITCH_KEY | RETIRE_KEY) => {
                self.rotate_key(proposer, command, r.array()?)
            }
            _ => _ = self.tokens.insert(r.array()?, Token { expires_at_ms: r.u64()?, used_by: None }),
        }
        Ok(())
    }

    fn begin_step(&mut self) {
        (self.step, self.unconfirmed) = (self.step + 1, self.names.keys().copied().collect());
    }

    fn rotate_key(&mut self, node: NodeId, command: u8, key: [u8; 32]) {
        match (command, self.rotating.get(&node).copied()) {
            (ANNOUNCE_KEY, Some((REQUEST_KEY, _))) => {
                self.rotating.insert(node, (command, key));
                self.begin_step();
            }
            (SWITCH_KEY, Some((ANNOUNCE_KEY, next))) if next == key => {
                self.rotating.insert(node, (command, self.keys.insert(node, key).unwrap()));
            }
            (RETIRE_KEY, Some((SWITCH_KEY, previous))) if previous == key => _ = self.rotating.remove(&node),
            _ => {}
        }
    }

    fn record(&mut self, node: &NewNode) {
        self.keys.insert(node.id, node.key);
        self.names.insert(node.id, node.details.clone());
        self.addresses.extend(node.address.map(|address| (node.id, address)));
    }
}

impl StateMachine for Ledger {
    /// The number of values after the command.
    type Output = usize;

    fn apply(&mut self, batch: &[Committed]) -> Vec<usize> {
        let mut outputs = Vec::new();
        for committed in batch {
            match &committed.input {
                Input::Command { proposer, data } => {
                    Reader::all(data, |r| self.execute(*proposer, r)).unwrap();
                    outputs.push(self.values.len());
                }
                Input::Notice(Notice::Removed(node)) => {
                    self.names.remove(node);
                    self.addresses.remove(node);
                    self.tokens.clear();
                }
                Input::Notice(_) => {}
            }
        }
        outputs
    }

    fn check_command(data: &[u8]) -> Result<(), String> {
        if data == UNDECODABLE_COMMAND { Err("unknown command".to_owned()) } else { Ok(()) }
    }

    fn can_all_members_decode(&self, _: &[u8]) -> bool {
        true
    }

    fn snapshot(&self, out: &mut Vec<u8>) {
        put_authority(out, self.authority.as_ref().unwrap()).flag(self.second_authority.is_some());
        self.second_authority.iter().for_each(|second| _ = put_authority(out, second));
        out.u64(self.step).length(self.unconfirmed.len());
        self.unconfirmed.iter().for_each(|node| _ = out.node(*node));
        out.length(self.rotating.len());
        self.rotating.iter().for_each(|(node, (command, key))| _ = out.node(*node).u8(*command).raw(key));
        out.length(self.values.len());
        self.values.iter().for_each(|value| _ = out.u64(*value));
        out.length(self.names.len());
        self.names.iter().for_each(|(node, name)| _ = out.node(*node).bytes(name));
        out.length(self.addresses.len());
        self.addresses.iter().for_each(|(node, at)| _ = out.node(*node).bytes(at.to_string().as_bytes()));
        out.length(self.keys.len());
        self.keys.iter().for_each(|(node, key)| _ = out.node(*node).raw(key));
        out.length(self.tokens.len());
        for (hash, token) in &self.tokens {
            let (key, node) = token.used_by.map_or(([0; 32], 0), |(key, node)| (key, node.get()));
            out.raw(hash).u64(token.expires_at_ms).raw(&key).u64(node);
        }
    }

    fn restore(bytes: &[u8]) -> Result<Self, String> {
        fn list<T, C: FromIterator<T>>(
            r: &mut Reader<'_>,
            read: impl Fn(&mut Reader<'_>) -> Result<T, DecodeError>,
        ) -> Result<C, DecodeError> {
            (0..r.length(usize::MAX)?).map(|_| read(r)).collect()
        }
        let ledger = Reader::all(bytes, |r| {
            Ok(Self {
                authority: Some(read_authority(r)?),
                second_authority: r.flag()?.then(|| read_authority(r)).transpose()?,
                step: r.u64()?,
                unconfirmed: list(r, |r| r.node())?,
                rotating: list(r, |r| Ok((r.node()?, (r.u8()?, r.array()?))))?,
                values: list(r, |r| r.u64())?,
                names: list(r, |r| Ok((r.node()?, r.bytes(4096)?.into())))?,
                addresses: list(r, |r| Ok((r.node()?, read_address(r)?)))?,
                keys: list(r, |r| Ok((r.node()?, r.array()?)))?,
                tokens: list(r, |r| {
                    let (hash, expires_at_ms, key) = (r.array()?, r.u64()?, r.array()?);
                    Ok((
                        hash,
                        Token { expires_at_ms, used_by: NodeId::new(r.u64()?).map(|node| (key, node)) },
                    ))
                })?,
            })
        });
        let ledger = ledger.map_err(|error| error.to_string())?;
        if ledger.values.contains(&UNDECODABLE_VALUE) { Err("unknown value".to_owned()) } else { Ok(ledger) }
    }
}

/// The details with which a member of another quorum applies.
const FORMER_MEMBER: &[u8] = b"former member";

impl Machine for Ledger {
    fn bootstrap(&mut self, authority: Authority, bootstrap_node: &NewNode) {
        self.authority = Some(authority);
        self.tokens.clear();
        self.record(bootstrap_node);
    }

    fn authority(&self) -> Option<Authority> {
        self.authority.clone()
    }

    fn public_key(&self, node: NodeId) -> Option<[u8; 32]> {
        self.keys.get(&node).copied()
    }

    fn ca_certificates(&self) -> [Option<&[u8]>; 2] {
        [&self.authority, &self.second_authority].map(|it| Some(it.as_ref()?.certificate.as_slice()))
    }

    fn key_rotation(&self, node: NodeId) -> Option<KeyRotation> {
        Some(match *self.rotating.get(&node)? {
            (REQUEST_KEY, _) => KeyRotation::Requested,
            (ANNOUNCE_KEY, key) if self.unconfirmed.is_empty() => KeyRotation::Confirmed(key),
            (ANNOUNCE_KEY, key) => KeyRotation::Announced(key),
            (_, key) => KeyRotation::Retiring(key),
        })
    }

    fn unconfirmed_step(&self, node: NodeId) -> Option<u64> {
        self.unconfirmed.contains(&node).then_some(self.step)
    }

    fn rotation_command(&self, step: RotationStep, _: u64) -> Bytes {
        let mut out = Vec::new();
        match step {
            RotationStep::Confirm(step) => out.u8(CONFIRM).u64(step),
            RotationStep::Announce(key) => out.u8(ANNOUNCE_KEY).raw(&key),
            RotationStep::Switch(key) => out.u8(SWITCH_KEY).raw(&key),
            RotationStep::Retire(key) => out.u8(RETIRE_KEY).raw(&key),
        };
        out.into()
    }

    fn can_certify(&self, _: NodeId) -> bool {
        true
    }

    fn token(&self, hash: &[u8; 32], _: &[u8; 32]) -> Option<Token> {
        self.tokens.get(hash).copied()
    }

    fn add_node(&mut self, token: &[u8; 32], node: &NewNode) -> Result<Option<NodeId>, String> {
        if node.details == FORMER_MEMBER {
            return Err("it has the state of another quorum".to_owned());
        }
        if self.names.values().any(|name| *name == node.details) {
            return Err("the name is taken".to_owned());
        }
        self.tokens.get_mut(token).unwrap().used_by = Some((node.key, node.id));
        self.record(node);
        Ok(None)
    }

    fn has_live_namesake(&self, _: &[u8]) -> bool {
        false
    }

    fn succession(&self, _: ashlar_member::ClusterId, _: &[u8]) -> ashlar_member::Succession {
        ashlar_member::Succession::Join(FORMER_MEMBER.to_vec())
    }

    fn is_recovering(&self) -> bool {
        false
    }

    fn peer_address(&self, node: NodeId) -> Option<SocketAddr> {
        self.addresses.get(&node).copied()
    }

    fn address_command(&self, node: NodeId, address: SocketAddr, _: u64) -> Bytes {
        Vec::new().u8(SET_ADDRESS).node(node).bytes(address.to_string().as_bytes()).clone().into()
    }
}

pub fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// The simulation, as seen from a machine that runs no member.
#[derive(Clone)]
pub struct World {
    pub control: Control,
    pub env: SimEnv,
}

impl World {
    pub async fn sleep(&self, time: Duration) {
        self.env.sleep_until(self.env.now().plus(time)).await;
    }

    /// Waits for `condition`, and fails unless it holds within 20 s.
    pub async fn eventually(&self, what: &str, condition: impl Fn() -> bool) {
        let deadline = self.env.now().plus(ms(20_000));
        while !condition() {
            assert!(self.env.now() < deadline, "not in time: {what}");
            self.sleep(ms(10)).await;
        }
    }

    /// Returns the output of `work`, and fails unless it ends within `limit`.
    pub async fn within<T>(&self, limit: Duration, work: impl Future<Output = T>) -> T {
        futures_lite::future::or(work, async {
            self.sleep(limit).await;
            panic!("not within {limit:?}")
        })
        .await
    }

    /// Returns a machine with an empty disk.
    pub fn host(&self, name: &str) -> Host {
        let disk = MemoryDisk::default();
        disk.set_latency(ms(2));
        self.host_with(name, disk)
    }

    pub fn host_with(&self, name: &str, disk: MemoryDisk) -> Host {
        let (control, machine) = (self.control.clone(), self.control.node(name, 1));
        Host {
            control,
            machine,
            disk,
            name: name.to_owned(),
            port: Cell::new(Some(7000)),
            member: Rc::default(),
        }
    }

    /// Returns a cluster in which every node is a voter.
    pub async fn cluster<const N: usize>(&self) -> [Host; N] {
        let hosts: [Host; N] = std::array::from_fn(|at| self.host(&format!("node{at}")));
        hosts[0].create().await.unwrap();
        for host in &hosts[1..] {
            host.start(Start::Join(hosts[0].token().await)).await.unwrap();
        }
        let is_formed = |host: &Host| host.member().members().voters().count() == N;
        self.eventually("all nodes vote", || hosts.iter().all(is_formed)).await;
        hosts
    }

    /// Appends `value` through `host`, once a leader is reachable.
    pub async fn commit(&self, host: &Host, value: u64) {
        self.within(ms(30_000), async { while host.read().await.is_err() {} }).await;
        host.append(value).await.unwrap();
    }

    pub fn isolate(&self, host: &Host, hosts: &[Host], is_down: bool) {
        for other in hosts.iter().filter(|other| other.machine != host.machine) {
            self.control.set_partition(host.machine, other.machine, is_down);
        }
    }
}

/// A machine and its disk.
pub struct Host {
    control: Control,
    pub machine: ashlar_sim::NodeId,
    pub disk: MemoryDisk,
    name: String,
    /// `None` for no listener.
    pub port: Cell<Option<u16>>,
    member: Rc<RefCell<Option<Member>>>,
}

impl Host {
    pub fn env(&self) -> SimEnv {
        self.control.env(self.machine, 0)
    }

    pub fn member(&self) -> Member {
        self.member.borrow().clone().expect("the member has started")
    }

    pub fn id(&self) -> NodeId {
        self.member().id()
    }

    pub fn values(&self) -> Vec<u64> {
        self.member().with_machine(|ledger| ledger.values.clone())
    }

    /// Starts `work` on this machine. The future returns `None` after a crash.
    fn spawn<T: 'static, F: Future<Output = T> + 'static>(
        &self,
        work: F,
    ) -> impl Future<Output = Option<T>> + use<T, F> {
        let (sender, receiver) = oneshot::channel();
        self.env().spawn(async move { _ = sender.send(work.await) });
        async { receiver.await.ok() }
    }

    /// Starts a request of the member on its machine. The future must not outlive the process.
    pub fn ask<T: 'static, F: AsyncFnOnce(Member) -> T + 'static>(
        &self,
        request: F,
    ) -> impl Future<Output = T> + use<T, F> {
        let member = self.member();
        let result = self.spawn(async move { request(member).await });
        async { result.await.expect("no crash") }
    }

    /// Starts the member at once. The future must not outlive the process.
    pub fn start(&self, start: Start<Ledger>) -> impl Future<Output = Result<(), StartError>> + use<> {
        let listen = self.port.get().map(|port| (self.machine.ip(0), port).into());
        // Nothing renews these certificates, so all tests also show that their expiry does no harm.
        let mut config = Config {
            listen,
            details: self.name.clone().into(),
            certificate_lifetime: ms(1000),
            ..testing::config()
        };
        (config.consensus.snapshot_interval_bytes, config.consensus.retained_entries) = (4096, 4);
        let (env, executor, slot) = (self.env(), self.disk.executor(self.env()), Rc::clone(&self.member));
        let result = self.spawn(async move {
            slot.replace(Some(Member::start(env, executor, config, start).await?));
            Ok(())
        });
        async { result.await.expect("no crash") }
    }

    /// Lets this process take part in rotations.
    pub fn follow_rotations(&self) {
        let member = self.member();
        self.env().spawn(async move {
            let certify = |key: PublicKey| {
                let ca = member.with_machine(Machine::authority).unwrap().into_ca().unwrap();
                std::future::ready(Ok::<_, String>(ca.issue(PeerId(member.id().get()), &key).certificate))
                    .boxed_local()
            };
            match member.follow_rotations(&certify).await {}
        });
    }

    /// Creates a cluster, or restarts.
    pub async fn create(&self) -> Result<(), StartError> {
        self.start(Start::Create(Ledger::default())).await
    }

    /// Ends the process. The machine is then ready for another.
    pub fn crash(&self, how: Crash) {
        self.control.crash(self.machine, how);
        self.member.take();
        self.control.restart(self.machine);
    }

    pub async fn restart(&self) {
        self.crash(Crash::Power);
        self.create().await.unwrap();
    }

    pub fn append(&self, value: u64) -> impl Future<Output = Result<usize, Error>> + use<> {
        self.ask(async move |member| member.propose(Vec::new().u8(APPEND).u64(value).clone().into()).await)
    }

    /// Reads the values linearizably.
    pub async fn read(&self) -> Result<Vec<u64>, Error> {
        self.ask(async |member| member.read_barrier().await).await.map(|()| self.values())
    }

    pub async fn token(&self) -> JoinToken {
        self.token_until(u64::MAX).await
    }

    pub async fn token_until(&self, expires_at_ms: u64) -> JoinToken {
        let (token, hash) = self.member().generate_token().unwrap();
        let command = Vec::new().u8(ADD_TOKEN).raw(&hash).u64(expires_at_ms).clone().into();
        self.ask(async |member| member.propose(command).await).await.unwrap();
        token
    }
}

pub fn leader(hosts: &[Host]) -> usize {
    hosts.iter().position(|host| host.member().status().leader == Some(host.id())).expect("there is a leader")
}

pub fn run_with(seed: u64, profile: Profile, test: impl AsyncFnOnce(World) + 'static) -> Report {
    let command = "ASHLAR_FIRST_SEED={seed} ASHLAR_SEEDS=1 cargo test -p ashlar-member --test member";
    let sim = Sim::new(seed, profile).reproduce_by(command);
    let control = sim.control();
    sim.goal_on(sim.node("test", 1), 0, move |env| test(World { control, env }));
    sim.run().unwrap_or_else(|failure| panic!("{failure}"))
}

/// Runs `test` on a network that fragments but does not fail.
pub fn run(test: impl AsyncFnOnce(World) + Clone + 'static) {
    seeds(1).for_each(|seed| _ = run_with(seed, Profile::fault_free(), test.clone()));
}

pub fn seeds(usual: u64) -> std::ops::Range<u64> {
    ashlar_sim::selection::seeds(0..usual)
}
