//! Calls between the lanes of a dedup domain, on whichever nodes and reactors they are open.
//!
//! The control state names the lane's node, and that node's [`LaneDirectory`] its reactor. The reply of a
//! lane is released only under the lease of its owner, like the result of a host's read.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_engine::dedup::{Call, CallError, Domains, Participation, message};
use ashlar_engine::ids::LaneKey;
use ashlar_env::units::VolumeId;
use ashlar_env::{Buf, Clock, Instant, ReactorId, Spawn};
use ashlar_peer::{
    Client, Destination, Encryption, Outgoing, Payload, ReplySpace, Request, Service, ServiceId,
};
use ashlar_state::{DedupRole, GroupId, NodeId, State};
use ashlar_volume::Lease;
use futures_lite::future::or;

use super::Engine;
use crate::data::{Peers, Reactor, Reactors};
use crate::ownership::lane_keys;
use crate::platform::Platform;

/// The services of the requests of rounds, and of the accesses to block stores that those wait for.
const SERVICES: [ServiceId; 2] = [ServiceId::new(15).unwrap(), ServiceId::new(10).unwrap()];

/// A request has the lane's key as its arguments. A reply has one of the following codes.
const DONE: u8 = 0;
const UNAVAILABLE: u8 = 1;
/// The payload is the cause.
const FAILED: u8 = 2;

/// Maximum length of the cause of a failure, in bytes.
const CAUSE_BYTES_MAX: usize = 512;

/// The transport's deadline. Callers have their own, and a call also ends when its lane changes owner.
const CALL_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// Maximum number of requests of each service that a reactor executes at a time.
const REQUESTS_MAX: usize = 4096;

/// How long writes use one copy of the control state. Taking a new one contends with the other reactors.
const STATE_AGE_MAX: Duration = Duration::from_millis(100);

/// Returns the services that every data reactor offers. `window_bytes` limits the accesses to block stores.
pub(crate) const fn lane_call_services(encryption: Encryption, window_bytes: u32) -> [Service; 2] {
    // The requests of rounds also wait for each other, so their window must never be the limit.
    [
        Service { id: SERVICES[0], window_bytes: u32::MAX, encryption },
        Service { id: SERVICES[1], window_bytes, encryption },
    ]
}

/// Returns the index of the service of `request` in [`SERVICES`].
fn service_index(request: &[u8]) -> usize {
    message::Request::is_block_access(request).into()
}

/// The control reactor's view of the node's lanes, for the data reactors. Clones share state.
#[derive(Clone, Default)]
pub(crate) struct LaneDirectory(Arc<Directory>);

#[derive(Default)]
struct Directory {
    reactors: RwLock<BTreeMap<LaneKey, ReactorId>>,
    /// The lease under which each lane of a group is open.
    leases: RwLock<BTreeMap<LaneKey, Lease>>,
}

fn set<V>(map: &RwLock<BTreeMap<LaneKey, V>>, key: LaneKey, value: Option<V>) {
    let mut map = map.write().expect("no panic while held");
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

fn get<V: Clone>(map: &RwLock<BTreeMap<LaneKey, V>>, key: LaneKey) -> Option<V> {
    map.read().expect("no panic while held").get(&key).cloned()
}

impl LaneDirectory {
    pub fn set_reactor(&self, key: LaneKey, reactor: Option<ReactorId>) {
        set(&self.0.reactors, key, reactor);
    }

    /// Sets the lease of a lane after it has been opened, or removes it before the lane is closed.
    pub fn set_lease(&self, key: LaneKey, lease: Option<Lease>) {
        set(&self.0.leases, key, lease);
    }
}

/// One reactor's calls to lanes, and its service for those of other nodes. Clones share state.
pub(crate) struct LaneCalls<P: Platform>(Rc<Inner<P>>);

impl<P: Platform> Clone for LaneCalls<P> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

/// What a lane is to a dedup domain. Both fields are `None` for a lane outside all domains.
#[derive(Clone, Copy)]
struct Role {
    participation: Option<Participation>,
    store_volume: Option<VolumeId>,
}

impl Role {
    fn of(state: &State, lane: LaneKey) -> Self {
        let catalog = state.catalog();
        let id = GroupId(lane.0);
        let participation = catalog.group_of_lane(id).and_then(|(name, group)| {
            let (_, store) = catalog.block_store_of(name)?;
            Some(Participation { store: LaneKey(store.id.0), may_share: store.is_as_redundant_as(group) })
        });
        let volume = catalog.group_by_id(id).and_then(|(name, _)| catalog.block_store_volume(name));
        Self { participation, store_volume: volume.map(|volume| VolumeId(volume.id.0)) }
    }
}

/// A recent control state.
struct Recent {
    state: Arc<State>,
    expiry: Instant,
    /// The roles in `state` of the lanes that have asked. Every write asks, and a search of the state is slow.
    roles: BTreeMap<LaneKey, Role>,
}

struct Inner<P: Platform> {
    env: P::Env,
    reactor: ReactorId,
    reactors: Reactors,
    control: ControlHandle,
    directory: LaneDirectory,
    peers: Rc<Peers<P::Env>>,
    clients: RefCell<BTreeMap<NodeId, Rc<Client<P::Env>>>>,
    recent: RefCell<Recent>,
    /// Indexed like [`SERVICES`].
    requests: [Cell<usize>; 2],
}

impl<P: Platform> LaneCalls<P> {
    /// Creates the calls of `reactor`, and starts to answer those of other nodes.
    pub fn start(
        env: &P::Env,
        reactor: ReactorId,
        reactors: Reactors,
        control: ControlHandle,
        directory: LaneDirectory,
        peers: &Rc<Peers<P::Env>>,
    ) -> Self {
        let calls = Self(Rc::new(Inner {
            env: env.clone(),
            reactor,
            reactors,
            recent: RefCell::new(Recent {
                state: control.state(),
                expiry: Instant(0),
                roles: BTreeMap::new(),
            }),
            control,
            directory,
            peers: Rc::clone(peers),
            clients: RefCell::default(),
            requests: Default::default(),
        }));
        for service in SERVICES {
            let Some(endpoint) = peers.endpoint().cloned() else { break };
            let calls = calls.clone();
            env.spawn(async move {
                loop {
                    let request = endpoint.receive(service).await;
                    calls.0.env.spawn(calls.clone().answer(request));
                }
            });
        }
        calls
    }

    /// Makes the next write see the latest control state.
    pub fn refresh_state(&self) {
        self.0.recent.borrow_mut().expiry = Instant(0);
    }

    /// Returns the role of `lane` in a recent control state.
    fn role_of(&self, lane: LaneKey) -> Role {
        let recent = &mut *self.0.recent.borrow_mut();
        let now = self.0.env.now();
        if now >= recent.expiry {
            recent.expiry = now.plus(STATE_AGE_MAX);
            let state = self.0.control.state();
            if !Arc::ptr_eq(&state, &recent.state) {
                recent.state = state;
                recent.roles.clear();
            }
        }
        *recent.roles.entry(lane).or_insert_with(|| Role::of(&recent.state, lane))
    }

    async fn answer(self, mut request: Request) {
        let key = <[u8; 8]>::try_from(&request.message.args[..]).map(|key| LaneKey(u64::from_le_bytes(key)));
        let Ok(key) = key else { return };
        let message = single_buffer(std::mem::take(&mut request.message.payload));
        let cancelled = async {
            request.cancelled().await;
            Err(CallError::Unavailable)
        };
        match or(self.call_local(key, message), cancelled).await {
            Ok(reply) => request.reply(&[DONE], &[reply]),
            Err(CallError::Unavailable) => request.reply(&[UNAVAILABLE], &[]),
            Err(CallError::Failed(cause)) => {
                let cause = &cause.as_bytes()[..cause.len().min(CAUSE_BYTES_MAX)];
                request.reply(&[FAILED], &[Buf::from_heap(cause.into())]);
            }
        }
    }

    /// Calls a lane of this node.
    async fn call_local(&self, key: LaneKey, request: Buf) -> Result<Buf, CallError> {
        let reactor = get(&self.0.directory.0.reactors, key).ok_or(CallError::Unavailable)?;
        let served = self.0.reactors.call_typed(reactor, move |it: Rc<Reactor<P>>| async move {
            serve(&it.engine, key, request).await
        });
        served.await.unwrap_or(Err(CallError::Unavailable))
    }

    async fn call_remote(
        &self,
        node: NodeId,
        key: LaneKey,
        request: Buf,
        reply_bytes_max: usize,
    ) -> Result<Buf, CallError> {
        let client = self.client(node).ok_or(CallError::Unavailable)?;
        let args = key.0.to_le_bytes();
        let deadline = self.0.env.now().plus(CALL_TIMEOUT);
        let service = SERVICES[service_index(&request)];
        let request = Outgoing { service, args: &args, payload: &[request], deadline };
        let reply = client.call(request, ReplySpace::UpTo(reply_bytes_max.max(CAUSE_BYTES_MAX))).await;
        let reply = reply.map_err(|_| CallError::Unavailable)?;
        match (&reply.args[..], single_buffer(reply.payload)) {
            ([DONE], payload) => Ok(payload),
            ([FAILED], cause) => Err(CallError::Failed(String::from_utf8_lossy(&cause).into_owned())),
            _ => Err(CallError::Unavailable),
        }
    }

    fn client(&self, node: NodeId) -> Option<Rc<Client<P::Env>>> {
        let mut clients = self.0.clients.borrow_mut();
        if !clients.contains_key(&node) {
            let state = self.0.control.state();
            clients.retain(|node, _| state.membership().nodes().get(node).is_some_and(|it| !it.removed));
            clients.insert(node, self.0.peers.connect(node, Destination::Reactor(self.0.reactor.0))?);
        }
        clients.get(&node).cloned()
    }

    async fn route(self, key: LaneKey, request: Buf, reply_bytes_max: usize) -> Result<Buf, CallError> {
        let route_of = |state: &State| {
            let (_, group) = state.catalog().group_of_lane(GroupId(key.0))?;
            Some((group.owner, group.epoch, state.membership().incarnation_of(group.owner)))
        };
        let (route, local) = {
            let state = self.0.control.state();
            (route_of(&state), state.local_node())
        };
        let (owner, ..) = route.ok_or(CallError::Unavailable)?;
        if owner == local {
            return self.call_local(key, request).await;
        }
        let rerouted = async {
            self.0.control.wait_for_state(|state| (route_of(state) != route).then_some(())).await;
            Err(CallError::Unavailable)
        };
        or(self.call_remote(owner, key, request, reply_bytes_max), rerouted).await
    }
}

/// Executes a request for a lane of the calling reactor.
async fn serve<P: Platform>(engine: &Engine<P>, key: LaneKey, request: Buf) -> Result<Buf, CallError> {
    let calls = &*engine.lane_calls().0;
    let lease = get(&calls.directory.0.leases, key);
    let requests = &calls.requests[service_index(&request)];
    let lease = lease.filter(|_| requests.get() < REQUESTS_MAX).ok_or(CallError::Unavailable)?;
    requests.update(|count| count + 1);
    let reply = engine.lanes().serve(key, &request).await;
    requests.update(|count| count - 1);
    if lease.is_valid(&calls.env) { reply } else { Err(CallError::Unavailable) }
}

/// Returns the payload of a message, none of which exceeds one buffer.
fn single_buffer(payload: Payload) -> Buf {
    payload.into_iter().next().map_or_else(|| Buf::zeroes(0), |buf| buf.freeze())
}

impl<P: Platform> Domains for LaneCalls<P> {
    fn participation(&self, lane: LaneKey) -> Option<Participation> {
        self.role_of(lane).participation
    }

    fn store_volume(&self, lane: LaneKey) -> Option<VolumeId> {
        self.role_of(lane).store_volume
    }

    fn participants(&self, store: LaneKey) -> Option<Vec<LaneKey>> {
        // This state has the epoch of the store's opening, and thus every participant that earlier owners
        // knew.
        let state = self.0.control.state();
        let Some(DedupRole::Store(domain)) = &state.catalog().group_by_id(GroupId(store.0))?.1.dedup else {
            return None;
        };
        state.lists_all_groups().then(|| {
            state.catalog().dedup_participants(domain).flat_map(|(_, group)| lane_keys(group)).collect()
        })
    }

    fn call(&self, lane: LaneKey, request: Buf, reply_bytes_max: usize) -> Call {
        Box::pin(self.clone().route(lane, request, reply_bytes_max))
    }
}
