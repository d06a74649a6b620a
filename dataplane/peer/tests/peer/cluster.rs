//! A simulated cluster: an authority, a control state shared by all nodes, and helpers.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::{Buf, BufMut, Clock, Net, Spawn};
use ashlar_peer::{
    Call, Client, ClusterCa, ClusterId, Config, ConnectionError, Encryption, Endpoint, Identity, JoinFuture,
    JoinGrant, JoinRequest, Membership, Message, NodeId, Outgoing, PrivateKey, Refusal, ReplySpace, Request,
    Service, ServiceId, TokenHash, TokenRecord,
};
use ashlar_sim::{Control, Failure, Profile, Report, Sim, SimEnv};

/// A service that allows plaintext.
pub const BULK: ServiceId = ServiceId::new(0).unwrap();
/// A service that requires encryption.
pub const CONTROL: ServiceId = ServiceId::new(15).unwrap();
pub const WINDOW_BYTES: u32 = 32 << 10;
pub const MODES: [Encryption; 2] = [Encryption::Required, Encryption::Optional];
const PORT: u16 = 7000;

pub fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

pub async fn sleep(env: &SimEnv, time: Duration) {
    env.sleep_until(env.now().plus(time)).await;
}

/// Waits for `condition`, and fails unless it holds within `limit`.
pub async fn eventually(env: &SimEnv, limit: Duration, what: &str, condition: impl Fn() -> bool) {
    let deadline = env.now().plus(limit);
    while !condition() {
        assert!(env.now() < deadline, "not within {limit:?}: {what}");
        sleep(env, limit / 200).await;
    }
}

pub fn key(number: u64) -> PrivateKey {
    PrivateKey::from_secret_bytes([number as u8; 32])
}

pub fn config() -> Config {
    let service = |id, encryption| Service { id, window_bytes: WINDOW_BYTES, encryption };
    let services = vec![service(BULK, Encryption::Optional), service(CONTROL, Encryption::Required)];
    Config { services, ..Config::default() }
}

/// Returns `len` bytes that depend on `seed` and on their position.
pub fn pattern(seed: u64, len: usize) -> Buf {
    let mut bytes = vec![0; len];
    ashlar_sim::Prng::new(seed).fill(&mut bytes);
    Buf::from_heap(bytes.into())
}

pub fn payload_of(message: &Message) -> Vec<u8> {
    message.payload.iter().map(|buf| &buf[..]).collect::<Vec<_>>().concat()
}

pub fn echo(mut request: Request) {
    let message = std::mem::take(&mut request.message);
    let payload: Vec<Buf> = message.payload.into_iter().map(BufMut::freeze).collect();
    request.reply(&message.args, &payload);
}

/// The control state.
pub struct Directory {
    pub ca: ClusterCa,
    pub removed: RefCell<BTreeSet<NodeId>>,
    pub tokens: RefCell<BTreeMap<TokenHash, TokenRecord>>,
    /// The number of join requests that have reached this state.
    pub joins: Cell<u64>,
    /// A grant's details are those of the request, followed by these bytes.
    pub grant_suffix: RefCell<Vec<u8>>,
    control: Control,
}

impl Membership for Directory {
    fn is_member(&self, node: NodeId) -> bool {
        !self.removed.borrow().contains(&node)
    }

    fn is_key_of(&self, _: NodeId, _: &ashlar_peer::PublicKey) -> bool {
        true
    }

    fn join(&self, request: JoinRequest) -> JoinFuture<'_> {
        Box::pin(async move {
            self.joins.update(|count| count + 1);
            let mut tokens = self.tokens.borrow_mut();
            let record = tokens.get_mut(&request.token).ok_or(Refusal::UnknownToken)?;
            let node = record.redeem(
                request.key,
                self.control.time().0 / 1_000_000,
                NodeId(100 + self.joins.get()),
            )?;
            let details = [&request.details[..], &self.grant_suffix.borrow()].concat();
            Ok(JoinGrant { credentials: self.ca.issue(node, &request.key), details })
        })
    }
}

#[derive(Clone)]
pub struct Cluster {
    pub control: Control,
    pub directory: Rc<Directory>,
}

#[derive(Clone)]
pub struct Node {
    pub id: NodeId,
    pub env: SimEnv,
    pub endpoint: Endpoint<SimEnv>,
}

impl Cluster {
    /// Creates a cluster whose id is always the same, and whose authority has key number `ca_key`.
    pub fn new(control: Control, ca_key: u64) -> Self {
        let (removed, tokens, joins, grant_suffix) = Default::default();
        let ca = ClusterCa::create(ClusterId(42), key(ca_key));
        Self {
            directory: Rc::new(Directory {
                ca,
                removed,
                tokens,
                joins,
                grant_suffix,
                control: control.clone(),
            }),
            control,
        }
    }

    pub fn machine(&self) -> SimEnv {
        self.control.env(self.control.node("machine", 1), 0)
    }

    pub fn identity(&self, id: u64) -> Identity {
        Identity::new(self.directory.ca.issue(NodeId(id), &key(id).public_key()), key(id)).unwrap()
    }

    pub fn node(&self, id: u64) -> Node {
        self.start(self.machine(), &self.identity(id), config())
    }

    pub fn start(&self, env: SimEnv, identity: &Identity, config: Config) -> Node {
        let endpoint = Endpoint::new(env.clone(), identity, self.directory.clone(), config);
        let listener = env.listen(([0, 0, 0, 0], PORT).into()).unwrap();
        let server = endpoint.clone();
        env.spawn(async move { server.serve(listener).await });
        Node { id: identity.credentials().node, env, endpoint }
    }
}

impl Node {
    /// Returns the node's address on network `path`.
    pub fn address_on(&self, path: u8) -> SocketAddr {
        (self.env.node().ip(path), PORT).into()
    }

    pub fn contact(&self) -> (NodeId, SocketAddr) {
        (self.id, self.address_on(0))
    }

    pub fn client(&self, server: &Self, encryption: Encryption) -> Client<SimEnv> {
        self.endpoint.client(server.id, &[server.address_on(0)], encryption)
    }

    pub fn echoing(self, service: ServiceId) -> Self {
        let endpoint = self.endpoint.clone();
        self.env.spawn(async move {
            loop {
                echo(endpoint.receive(service).await);
            }
        });
        self
    }

    pub fn outgoing<'a>(&self, service: ServiceId, args: &'a [u8], timeout: Duration) -> Outgoing<'a> {
        Outgoing { service, args, payload: &[], deadline: self.env.now().plus(timeout) }
    }

    /// Makes a call without payload that times out after a minute.
    pub fn call(&self, client: &Client<SimEnv>, service: ServiceId, args: &[u8]) -> Call {
        client.call(self.outgoing(service, args, ms(60_000)), ReplySpace::UpTo(0))
    }

    pub fn last_failure(&self) -> Option<ConnectionError> {
        self.endpoint.stats().last_failure.map(|(_, error)| error)
    }
}

/// Runs `test` on a machine of its own, whose environment it receives.
pub fn try_run(
    seed: u64,
    profile: Profile,
    test: impl AsyncFnOnce(Cluster, SimEnv) + 'static,
) -> Result<Report, Failure> {
    run_in(Sim::new(seed, profile), test)
}

pub fn run_in(sim: Sim, test: impl AsyncFnOnce(Cluster, SimEnv) + 'static) -> Result<Report, Failure> {
    let sim =
        sim.reproduce_by("ASHLAR_FIRST_SEED={seed} ASHLAR_SEEDS=1 cargo test -p ashlar-peer --test peer");
    let cluster = Cluster::new(sim.control(), 200);
    sim.goal_on(sim.node("test", 1), 0, move |env| test(cluster, env));
    sim.run()
}

/// Runs `test` on a network that fragments but does not fail.
pub fn run(test: impl AsyncFnOnce(Cluster, SimEnv) + 'static) {
    try_run(seeds(1).start, Profile::fault_free(), test).unwrap_or_else(|failure| panic!("{failure}"));
}

pub fn seeds(usual: u64) -> std::ops::Range<u64> {
    ashlar_sim::selection::seeds(0..usual)
}
