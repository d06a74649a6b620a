//! The engine's part in the chunk service: the clients and the server of each reactor.

use std::rc::Rc;
use std::sync::Arc;

use ashlar_chunk_service::{Cluster, Relay, RelayMessage, RelayServer, Server};
use ashlar_control::service::ControlHandle;
use ashlar_engine::ids::{Epoch, LaneKey};
use ashlar_engine::log::Planted;
use ashlar_engine::store::pool::Pool;
use ashlar_env::{Disk, Env, ReactorId, Spawn};
use ashlar_peer::{Client, Destination, Endpoint};
use ashlar_state::{GroupId, NodeId, State};

use super::DeviceDisk;
use super::generation::is_generation_key;
use crate::counters::StorageCounters;
use crate::data::Peers;
use crate::platform::Platform;

/// The cluster as the control state describes it.
pub(super) struct ControlCluster<E> {
    control: ControlHandle,
    peers: Rc<Peers<E>>,
}

impl<E> ControlCluster<E> {
    pub fn new(control: ControlHandle, peers: Rc<Peers<E>>) -> Self {
        Self { control, peers }
    }
}

impl<E: Env> Cluster<E> for ControlCluster<E> {
    fn is_local(&self, node: u64) -> bool {
        self.control.state().local_node() == NodeId(node)
    }

    fn is_down(&self, node: u64) -> bool {
        let state = self.control.state();
        state.incarnation_of(NodeId(node)).is_none() || state.is_removed(NodeId(node))
    }

    fn connect(&self, node: u64) -> Option<Rc<Client<E>>> {
        self.peers.connect(NodeId(node), Destination::Devices)
    }
}

/// One reactor's part in serving the pool to other nodes.
pub(super) enum ChunkService {
    /// This reactor has the pool.
    Server(RelayServer),
    /// Another reactor has the pool.
    Relay(Rc<Relay>),
}

impl ChunkService {
    /// Executes the requests of `endpoint`, and those that other reactors relay.
    pub fn serve<P: Platform>(
        env: &P::Env,
        mesh: &P::Mesh,
        endpoint: &Endpoint<P::Env>,
        server: Server<P::Env, DeviceDisk<P>>,
        counters: Arc<StorageCounters>,
    ) -> Self {
        let (server, endpoint) = (Rc::new(server), endpoint.clone());
        let relayed = RelayServer::start(env, mesh, &server);
        env.spawn(async move { server.serve(&endpoint, &counters.replica_requests).await });
        Self::Server(relayed)
    }

    /// Relays the requests of `endpoint` to the pool's reactor, `to`.
    pub fn relay<P: Platform>(
        env: &P::Env,
        mesh: &P::Mesh,
        endpoint: &Endpoint<P::Env>,
        to: ReactorId,
        counters: Arc<StorageCounters>,
    ) -> Self {
        let relay = Rc::new(Relay::new(env, mesh, to));
        let (task, endpoint, own_env) = (Rc::clone(&relay), endpoint.clone(), env.clone());
        env.spawn(async move { task.serve(&own_env, &endpoint, &counters.replica_requests).await });
        Self::Relay(relay)
    }

    pub fn handle_message(&self, from: ReactorId, message: RelayMessage) {
        match self {
            Self::Server(server) => server.handle_message(from, message),
            Self::Relay(relay) => relay.handle_message(message),
        }
    }
}

/// Returns the server of `pool`, which admits the epochs that the control state allows.
pub(super) fn new_server<E: Env, D: Disk>(
    env: &E,
    pool: Pool<E, D>,
    control: ControlHandle,
    planted: Planted,
) -> Server<E, D> {
    // A state that is current acts as a second fence, which would hide the planted bug.
    let issued = move |epoch| if planted.list_before_fence() { Epoch(0) } else { epoch };
    Server::new(env, pool, move |key| epoch_min(&control.state(), key).map(issued))
}

/// Returns the last epoch that was issued for lane `key`, or `None` if only this node may change the lane. An
/// unknown lane is admitted, because the state may lag behind its creation.
fn epoch_min(state: &State, key: LaneKey) -> Option<Epoch> {
    (!is_generation_key(key)).then(|| Epoch(state.lane_writer(GroupId(key.0), 0).epoch))
}
