//! The engine's part in the chunk service: what its clients and its server know of the cluster.

use std::rc::Rc;

use ashlar_chunk_service::Cluster;
use ashlar_control::service::ControlHandle;
use ashlar_engine::ids::{Epoch, LaneKey};
use ashlar_engine::log::Planted;
use ashlar_engine::remote::PoolServer;
use ashlar_engine::store::pool::Pool;
use ashlar_env::{Disk, Env};
use ashlar_peer::{Client, Destination};
use ashlar_state::{GroupId, NodeId, State};

use crate::data::Peers;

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
        state.membership().incarnation_of(NodeId(node)).is_none()
            || state.membership().is_removed(NodeId(node))
    }

    fn connect(&self, node: u64) -> Option<Rc<Client<E>>> {
        self.peers.connect(NodeId(node), Destination::Devices)
    }
}

/// Starts the server of `pool`, which admits the epochs that the control state allows.
pub(super) fn start_server<E: Env, D: Disk>(
    env: &E,
    pool: Pool<E, D>,
    control: ControlHandle,
    planted: Planted,
) -> Rc<PoolServer<E, D>> {
    // A state that is current acts as a second fence, which would hide the planted bug.
    let issued = move |epoch| if planted.list_before_fence() { Epoch(0) } else { epoch };
    PoolServer::start(env, pool, move |key| issued(epoch_min(&control.state(), key)))
}

/// Returns the last epoch that was issued for lane `key`. An unknown lane is admitted, because the state may lag behind
/// its creation.
fn epoch_min(state: &State, key: LaneKey) -> Epoch {
    Epoch(state.lanes().writer(GroupId(key.0), 0).epoch)
}
