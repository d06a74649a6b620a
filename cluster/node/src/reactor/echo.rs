//! Checks whether this node can exchange full-size packets with other nodes. Its lease proves that only for small ones.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::join::join;
use ashlar_env::{Buf, Env};
use ashlar_peer::{Client, Destination, Encryption, Outgoing, ReplySpace, Service, ServiceId};
use ashlar_state::NodeId;

use super::{MANAGER_REACTOR, Peers, Reactors};
use crate::platform::Platform;

/// Requests and replies have no arguments, and a payload of zeros.
const SERVICE: ServiceId = ServiceId::new(7).unwrap();

/// The size of both payloads. It exceeds a jumbo frame.
const PAYLOAD_BYTES: usize = 12 << 10;

/// Returns the service that every data reactor offers.
pub(super) const fn service(encryption: Encryption) -> Service {
    Service { id: SERVICE, window_bytes: 64 << 10, encryption }
}

/// One reactor's client and server.
pub(super) struct Echo<E> {
    /// The node that answered the last check, and the connection to it. No I/O shares that connection.
    last: RefCell<Option<(NodeId, Rc<Client<E>>)>>,
}

impl<E: Env> Echo<E> {
    /// Starts to answer the checks of other nodes.
    pub fn start(env: &E, peers: &Peers<E>) -> Self {
        if let Some(endpoint) = peers.endpoint().cloned() {
            env.spawn(async move {
                loop {
                    endpoint.receive(SERVICE).await.reply(&[], &[Buf::zeroes(PAYLOAD_BYTES)]);
                }
            });
        }
        Self { last: RefCell::default() }
    }

    /// Asks the node that answered last, or all `nodes` if there is none. Returns true if one answers within `timeout`.
    async fn check(&self, env: &E, peers: &Peers<E>, nodes: Vec<NodeId>, timeout: Duration) -> bool {
        let connect = |node| Some((node, peers.connect(node, Destination::Reactor(MANAGER_REACTOR.0))?));
        let clients = match self.last.take().filter(|(node, _)| nodes.contains(node)) {
            Some(last) => vec![last],
            None => nodes.into_iter().filter_map(connect).collect(),
        };
        let (payload, deadline) = ([Buf::zeroes(PAYLOAD_BYTES)], env.now().plus(timeout));
        let replies = join(clients.iter().map(|(_, client)| {
            let request = Outgoing { service: SERVICE, args: &[], payload: &payload, deadline };
            client.call(request, ReplySpace::UpTo(PAYLOAD_BYTES))
        }))
        .await;
        let answered = clients.into_iter().zip(replies).find(|(_, reply)| reply.is_ok());
        self.last.replace(answered.map(|(client, _)| client));
        self.last.borrow().is_some()
    }
}

impl<P: Platform> Reactors<P> {
    /// Returns true if one of `nodes` answers a full-size request within `timeout`. After a success, the next call asks
    /// only the same node.
    pub async fn reaches_any(&self, nodes: Vec<NodeId>, timeout: Duration) -> bool {
        let check = self.call(MANAGER_REACTOR, move |it| async move {
            it.echo.check(&it.env, &it.peers, nodes, timeout).await
        });
        // A node that is stopping has nothing to give up.
        check.await.unwrap_or(true)
    }
}
