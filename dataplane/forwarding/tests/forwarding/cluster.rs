//! Three nodes that are each a gateway and a possible owner of one volume, and the sessions of their hosts.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::disk::Durability;
use ashlar_env::reservation::{HostId, Notice};
use ashlar_env::stripes::PartKey;
use ashlar_env::units::{BlockRange, BlockSize, Lba, VolumeId};
use ashlar_env::volume::{InitiatorKey, Issuer, Operation, VolumeInfo, WritePolicy};
use ashlar_env::{Buf, Clock, Instant, Net, Rng, Spawn, Volume};
use ashlar_forwarding::{
    BootId, Forwarded, Hosts, Limits, Link, Liveness, Local, Owner, Route, Way, services,
};
use ashlar_peer::{
    Client, ClusterCa, ClusterId, Config, Encryption, Endpoint, Identity, JoinFuture, JoinRequest,
    Membership, NodeId, PrivateKey, Refusal,
};
use ashlar_sim::conformance::sleep;
use ashlar_sim::{Control, SimEnv};
use ashlar_volume::Null;

pub const NODES: usize = 3;
pub const BOOT: BootId = BootId(1);
pub const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(1));
pub const WHOLE: PartKey = PartKey::whole(VOLUME);
const PORT: u16 = 7000;

pub fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

pub fn info() -> VolumeInfo {
    Null::new(VOLUME, BlockSize::B512, 4096).unwrap().info()
}

pub fn block(lba: u64) -> BlockRange {
    BlockRange::new(Lba(lba), 1).unwrap()
}

/// Returns a block that starts with two numbers.
pub fn data(value: u64, attempt: u64) -> Buf {
    Buf::from_heap([&value.to_le_bytes()[..], &attempt.to_le_bytes(), &[0; 496]].concat().into())
}

pub fn number(data: &Buf, index: usize) -> u64 {
    u64::from_le_bytes(data[8 * index..][..8].try_into().unwrap())
}

pub fn write(lba: u64, data: Buf) -> Operation {
    Operation::Write { range: block(lba), data, durability: Durability::Fua }
}

pub fn issuer(host: u8, session: u64) -> Issuer {
    Issuer {
        initiator: InitiatorKey::from_name(&host.to_string()),
        ..Issuer::new(HostId([host; 16]), session)
    }
}

/// The sessions of one node.
pub struct Sessions {
    env: SimEnv,
    /// The sessions that their hosts have given up. The node learns that only by a round trip.
    pub abandoned: Rc<RefCell<BTreeSet<u64>>>,
    /// The sessions on which a probe gets no answer until they are disconnected.
    pub silent: RefCell<BTreeSet<u64>>,
    pub disconnected: RefCell<BTreeSet<u64>>,
    pub notices: RefCell<Vec<Notice>>,
    pub confirmations: Cell<u64>,
    pub write_policy: Cell<WritePolicy>,
    /// A planted bug: sessions are confirmed without asking the host.
    pub skips_round_trip: Cell<bool>,
    /// The sessions whose hosts answer no probes, with their starts.
    without_probes: RefCell<BTreeMap<u64, Instant>>,
    /// A planted bug: those sessions are confirmed for as long as they are open.
    pub trusts_open_sessions: Cell<bool>,
    /// The number of sessions that [`Self::begin`] has returned.
    begun: Cell<u64>,
}

impl Sessions {
    /// Returns the number of a new session, for the tests that depend on the order in which sessions begin.
    pub fn begin(&self) -> u64 {
        self.begun.update(|count| count + 1);
        self.begun.get()
    }

    pub fn open_without_probes(&self, session: u64) {
        self.without_probes.borrow_mut().insert(session, self.env.now_uncached());
    }
}

impl Hosts for Sessions {
    fn confirm(&self, session: u64) -> Pin<Box<dyn Future<Output = Liveness>>> {
        self.confirmations.update(|count| count + 1);
        if self.silent.borrow().contains(&session) && !self.disconnected.borrow().contains(&session) {
            return Box::pin(std::future::pending());
        }
        let began = self.without_probes.borrow().get(&session).copied();
        let began = began.filter(|_| !self.disconnected.borrow().contains(&session));
        let trusts = self.trusts_open_sessions.get();
        let (env, abandoned, skips) =
            (self.env.clone(), Rc::clone(&self.abandoned), self.skips_round_trip.get());
        Box::pin(async move {
            sleep(&env, ms(env.random_below(2))).await;
            let is_used = !abandoned.borrow().contains(&session);
            sleep(&env, ms(env.random_below(4))).await;
            match began {
                Some(_) if trusts => Liveness::Proven,
                Some(began) => Liveness::Unprovable { began },
                None if is_used || skips => Liveness::Proven,
                None => Liveness::Ended,
            }
        })
    }

    fn disconnect(&self, session: u64) {
        self.disconnected.borrow_mut().insert(session);
        self.abandoned.borrow_mut().insert(session);
    }

    fn sessions_begun(&self) -> u64 {
        self.begun.get()
    }

    fn session_ordinal(&self, session: u64) -> Option<u64> {
        Some(session)
    }

    fn write_policy(&self, _: Issuer) -> WritePolicy {
        self.write_policy.get()
    }

    fn notify(&self, notice: Notice) {
        self.notices.borrow_mut().push(notice);
    }
}

struct Everyone;

impl Membership for Everyone {
    fn is_member(&self, _: NodeId) -> bool {
        true
    }

    fn is_key_of(&self, _: NodeId, _: &ashlar_peer::PublicKey) -> bool {
        true
    }

    fn join(&self, _: JoinRequest) -> JoinFuture<'_> {
        Box::pin(async { Err(Refusal::UnknownToken) })
    }
}

pub struct Node<V> {
    pub env: SimEnv,
    pub sessions: Rc<Sessions>,
    pub owner: Owner<SimEnv, V>,
    /// Initially routed to node 0 under epoch 1.
    pub forwarded: Forwarded<SimEnv, Local<SimEnv, V>>,
    pub clients: [Rc<Client<SimEnv>>; NODES],
}

impl<V: Volume> Node<V> {
    pub fn route(&self, owner: usize, epoch: u64) {
        self.forwarded.set_route(Route { epoch, way: Way::Peer(self.link(owner)) });
    }

    pub fn link(&self, owner: usize) -> Rc<Link<SimEnv>> {
        // The next node stands in for each further reactor of the owner.
        let clients = self.clients.clone();
        Link::new(move |reactor| Some(Rc::clone(&clients[(owner + usize::from(reactor)) % NODES])))
    }
}

pub fn start<V: Volume>(control: &Control) -> [Node<V>; NODES] {
    start_with(control, Limits::default())
}

pub fn start_with<V: Volume>(control: &Control, limits: Limits) -> [Node<V>; NODES] {
    let key = |number: usize| PrivateKey::from_secret_bytes([number as u8; 32]);
    let id = |index: usize| NodeId(index as u64 + 1);
    let ca = ClusterCa::create(ClusterId(1), key(NODES));
    let machines = [(); NODES].map(|()| control.node("node", 1));
    std::array::from_fn(|index| {
        let env = control.env(machines[index], 0);
        let identity = Identity::new(ca.issue(id(index), &key(index).public_key()), key(index)).unwrap();
        let config = Config { services: services(Encryption::Optional, limits).into(), ..Config::default() };
        let endpoint = Endpoint::new(env.clone(), &identity, Rc::new(Everyone), config);
        let clients: [_; NODES] = std::array::from_fn(|to| {
            Rc::new(endpoint.client(id(to), &[(machines[to].ip(0), PORT).into()], Encryption::Optional))
        });
        let (abandoned, disconnected, notices, confirmations, skips_round_trip) = Default::default();
        let sessions = Rc::new(Sessions {
            env: env.clone(),
            abandoned,
            disconnected,
            notices,
            confirmations,
            write_policy: Cell::new(WritePolicy::Run),
            skips_round_trip,
            without_probes: RefCell::default(),
            trusts_open_sessions: Cell::new(false),
            begun: Cell::new(0),
            silent: RefCell::default(),
        });
        let owner = Owner::new(env.clone(), sessions.clone(), limits);
        let forwarded = Forwarded::new(env.clone(), BOOT, sessions.clone(), WHOLE, info(), limits);
        let (listener, server) = (env.listen(([0, 0, 0, 0], PORT).into()).unwrap(), owner.clone());
        env.spawn(async move {
            futures_lite::future::zip(endpoint.serve(listener), server.run(&endpoint)).await;
        });
        let node = Node { env, sessions, owner, forwarded, clients };
        node.route(0, 1);
        node
    })
}
