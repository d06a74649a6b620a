//! A data reactor's connections to the data reactors of other nodes.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::service::{ControlHandle, DataPort, ReportedRemovals};
use ashlar_env::buf::PoolPlan;
use ashlar_env::{Env, ReactorId};
use ashlar_peer::{
    Client, Config, Destination, Encryption, Endpoint, Identity, JoinFuture, JoinRequest, Membership,
    Refusal, Service,
};
use ashlar_state::{KeyRotation, NodeId, PublicKey, State};

use super::Reactors;
use super::engine::lane_call_services;
use super::interface::DynReactor;
use super::routing::has_peers;
use crate::platform::Platform;
use crate::settings::{FlowLimits, Settings};

/// The delays before a client reconnects. I/O may be waiting for a node that has just returned.
const BACKOFF: std::ops::RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_millis(200);

/// The size of each reactor's pool for received payloads.
const RECEIVE_POOL_BYTES: usize = 64 << 20;

/// The most connections that may wait for one reactor. They are not authenticated yet, and must neither fill its
/// queue nor exhaust the file descriptors while it is busy.
const HANDOVERS_MAX: usize = 64;

/// Returns the services that every data reactor offers.
fn services(encryption: Encryption, limits: &FlowLimits) -> Vec<Service> {
    let mut services = ashlar_chunk_service::services(encryption).to_vec();
    services.extend(lane_call_services(encryption, limits.block_store_window_bytes));
    services.extend(ashlar_forwarding::services(encryption, limits.forwarding));
    services
}

/// The parameters of a data reactor's endpoint.
#[derive(Clone)]
pub(crate) struct PeerSetup {
    identity: Identity,
    config: Config,
    encryption: Encryption,
    removals: ReportedRemovals,
}

impl PeerSetup {
    pub fn new<E: Env>(port: &DataPort<E>, settings: &Settings) -> Self {
        let encrypt_data = settings.config.cluster.encrypt_data;
        let encryption = if encrypt_data { Encryption::Required } else { Encryption::Optional };
        let config = Config {
            services: services(encryption, &settings.flow),
            backoff: BACKOFF,
            receive_pool: PoolPlan::for_bytes(RECEIVE_POOL_BYTES),
            ..port.transport().clone()
        };
        Self {
            identity: port.identity().clone(),
            config,
            encryption,
            removals: port.reported_removals().clone(),
        }
    }
}

/// Admits only the members that the control state lists, each with its recorded key.
struct Members {
    /// The reactor's copy, sorted by node. It is searched for every message, and needs no lock.
    keys: RefCell<Vec<(NodeId, [u8; 32])>>,
    /// Returns the latest published state.
    state: Box<dyn Fn() -> Arc<State>>,
    removals: ReportedRemovals,
}

impl Members {
    fn key_of(&self, node: ashlar_peer::NodeId) -> Option<[u8; 32]> {
        let node = NodeId(node.0);
        let keys = self.keys.borrow();
        match keys.binary_search_by_key(&node, |(id, _)| *id) {
            Ok(at) => Some(keys[at].1),
            // The copy may not have a node that has just joined.
            Err(_) => key_in(&(self.state)(), node),
        }
    }

    fn update(&self, state: &State) {
        let mut keys = self.keys.borrow_mut();
        keys.clear();
        keys.extend(
            state.membership().nodes().keys().filter_map(|node| Some((*node, key_in(state, *node)?))),
        );
    }
}

fn key_in(state: &State, node: NodeId) -> Option<[u8; 32]> {
    Some(state.membership().nodes().get(&node).filter(|it| !it.removed)?.public_key?.0)
}

impl Membership for Members {
    fn is_member(&self, node: ashlar_peer::NodeId) -> bool {
        self.key_of(node).is_some()
    }

    fn is_key_of(&self, node: ashlar_peer::NodeId, key: &ashlar_peer::PublicKey) -> bool {
        if self.removals.contains(node) {
            return false;
        }
        // The copy has only one key of a node that is rotating it.
        self.key_of(node) == Some(key.0)
            || (self.state)().membership().is_key_of(NodeId(node.0), PublicKey(key.0))
    }

    fn is_key_retiring(&self, node: ashlar_peer::NodeId, key: &ashlar_peer::PublicKey) -> bool {
        let retiring = KeyRotation::Retiring { key: PublicKey(key.0) };
        self.key_of(node) != Some(key.0)
            && (self.state)().membership().key_rotation(NodeId(node.0)) == Some(retiring)
    }

    fn join(&self, _: JoinRequest) -> JoinFuture<'_> {
        Box::pin(async { Err(Refusal::Rejected("a data reactor admits no nodes".into())) })
    }
}

/// A data reactor's endpoint and its clients.
pub(crate) struct Peers<E> {
    endpoint: Option<Endpoint<E>>,
    encryption: Encryption,
    control: ControlHandle,
    members: Rc<Members>,
    clients: RefCell<Vec<Connected<E>>>,
}

/// A client, and the address that it was last given.
struct Connected<E> {
    node: NodeId,
    address: Option<SocketAddr>,
    client: Weak<Client<E>>,
}

impl<E: Env> Peers<E> {
    /// Creates the endpoint, unless the node has no peer port and `setup` is therefore `None`.
    pub(super) fn new(env: &E, control: ControlHandle, setup: Option<PeerSetup>) -> Rc<Self> {
        let removals = setup.as_ref().map(|setup| setup.removals.clone()).unwrap_or_default();
        let handle = control.clone();
        let state = Box::new(move || handle.state());
        let members = Rc::new(Members { keys: RefCell::default(), state, removals });
        let encryption = setup.as_ref().map_or(Encryption::Required, |setup| setup.encryption);
        let endpoint =
            setup.map(|setup| Endpoint::new(env.clone(), &setup.identity, members.clone(), setup.config));
        Rc::new(Self { endpoint, encryption, control, members, clients: RefCell::default() })
    }

    /// Returns the endpoint, or `None` if the node has no peer port.
    pub fn endpoint(&self) -> Option<&Endpoint<E>> {
        self.endpoint.as_ref()
    }

    /// Returns a new client with its own connection, or `None` if the node has no peer port. The client follows
    /// the address that the control state has for `node`.
    pub fn connect(&self, node: NodeId, to: Destination) -> Option<Rc<Client<E>>> {
        let peer = ashlar_peer::NodeId(node.0);
        let address = address_of(&self.control.state(), node);
        let client = Rc::new(self.endpoint()?.client_of(peer, to, address.as_slice(), self.encryption));
        let mut clients = self.clients.borrow_mut();
        clients.retain(|connected| connected.client.strong_count() > 0);
        clients.push(Connected { node, address, client: Rc::downgrade(&client) });
        Some(client)
    }

    /// Applies the members and the addresses of `state`.
    pub(super) fn update(&self, state: &State) {
        self.members.update(state);
        for connected in self.clients.borrow_mut().iter_mut() {
            let address = address_of(state, connected.node);
            if std::mem::replace(&mut connected.address, address) != address
                && let Some(client) = connected.client.upgrade()
            {
                client.set_addresses(address.as_slice());
            }
        }
    }
}

fn address_of(state: &State, node: NodeId) -> Option<SocketAddr> {
    state.membership().nodes().get(&node)?.profile.peer_address
}

fn has_several_devices(state: &State) -> bool {
    state.local_devices().filter(|device| device.is_open()).nth(1).is_some()
}

/// Waits until the cluster has a second node, and from then on passes the connections of `port` to the data
/// reactors. Runs on the control reactor.
pub(crate) async fn open_data_port<P: Platform>(
    port: DataPort<P::Env>,
    control: ControlHandle,
    reactors: Reactors,
    device_reactor: ReactorId,
) {
    control.wait_for(|| has_peers(&control.state()).then_some(())).await;
    // No operation may be forwarded here while a reactor still bypasses the order of a volume's updates.
    reactors.run_on_all(DynReactor::set_has_peers).await;
    let next = Cell::new(device_reactor.0);
    let handovers: Vec<Arc<()>> = (0..reactors.count()).map(|_| Arc::default()).collect();
    port.open(move |destination, stream| {
        let id = match destination {
            // With one device, the hop to another reactor would only add latency.
            Destination::Devices if !has_several_devices(&control.state()) => device_reactor,
            Destination::Devices => ReactorId(next.replace((next.get() + 1) % reactors.count())),
            Destination::Reactor(number) => ReactorId(number % reactors.count()),
        };
        let waiting = &handovers[usize::from(id.0)];
        // After any failure the connection is closed, and the client reconnects.
        if Arc::strong_count(waiting) <= HANDOVERS_MAX
            && let Some(accepted) = P::release(stream)
        {
            let permit = Arc::clone(waiting);
            reactors.notify(id, move |reactor| {
                reactor.accept_peer(Box::new(accepted));
                drop(permit);
            });
        }
    });
}

#[cfg(test)]
mod tests {
    use ashlar_state::testing::{N2, N3, cluster_of};

    use super::*;

    #[test]
    fn a_data_reactor_refuses_a_listed_node_that_was_reported_as_removed() {
        let state = Arc::new(cluster_of(3));
        let published = Arc::clone(&state);
        let members = Members {
            keys: RefCell::default(),
            state: Box::new(move || Arc::clone(&published)),
            removals: [ashlar_peer::NodeId(N2.0)].into_iter().collect(),
        };
        let is_admitted = |node: NodeId| {
            let key = ashlar_peer::PublicKey(key_in(&state, node).unwrap());
            members.is_key_of(ashlar_peer::NodeId(node.0), &key)
        };
        assert_eq!([N2, N3].map(is_admitted), [false, true], "with the published state");
        members.update(&state);
        assert_eq!([N2, N3].map(is_admitted), [false, true], "with the reactor's copy");
        assert!(members.is_member(ashlar_peer::NodeId(N2.0)), "a mere report must not halt the other node");
    }
}
