//! The task of an NVMe/TCP connection.

use std::future::poll_fn;
use std::io::{IoSlice, IoSliceMut};
use std::rc::Rc;

use ashlar_env::buf::BufOwner;
use ashlar_env::clock::Instant;
use ashlar_env::mesh::Mesh;
use ashlar_env::net::Stream;
use ashlar_env::volume::{Issuer, Operation, Volume};
use ashlar_env::{BufMut, BufPool, Env};
use ashlar_target_common::connection::{Protocol, Socket};
use ashlar_target_common::dispatcher::NewConnection;

use super::connection::{Connection, Ends};
use super::message::{Message, Reply};
use super::split::{self, QueueLiveness};
use super::stats::IoCounts;
use super::tls::{Channel, Opening};
use super::{Accepted, Server};
use crate::transport::{Closed, SEND_SLICES_MAX, Transport};

/// Serves a connection until it ends.
pub(super) async fn serve<E, V, M, X>(server: Server<E, V, M, X>, new: NewConnection<E::Stream, Reply>)
where
    E: Env,
    V: Volume,
    M: From<Message<Accepted<E>>> + Send + 'static,
    X: Mesh<M>,
{
    let env = server.inner.env.clone();
    let NewConnection { id, stream, permit, inbox } = new;
    let peer = stream.peer_addr();
    let local = stream.local_addr();
    let buffers = env.buffers().for_owner(BufOwner::for_address(peer.ip()));
    let mut transport = Transport::new(&server.inner.limits, buffers, env.now());
    let dispatcher = &server.inner.dispatcher;
    let mut channel = Channel::new(stream);
    let tls = match server.inner.handshakes.open(&env, &mut channel, &mut transport, &inbox).await {
        Opening::Plain => None,
        Opening::Secured(peer) => {
            dispatcher.stats().add(&IoCounts { tls_handshakes: 1, ..IoCounts::default() });
            Some(peer)
        }
        ended @ (Opening::Refused(_) | Opening::Silent) => {
            if let Opening::Refused(rejection) = ended {
                dispatcher.stats().add(&IoCounts { tls_handshake_failures: 1, ..IoCounts::default() });
                dispatcher.report_rejection(&rejection);
            }
            channel.shutdown();
            return dispatcher.remove(id);
        }
    };
    let mut socket: Socket<E, SEND_SLICES_MAX, Channel<E::Stream>> =
        Socket::new(env, channel, dispatcher.slice_handle());
    let liveness = Rc::new(QueueLiveness::default());
    let mut connection = Connection::new(
        server.clone(),
        NewConnection { id, stream: Ends { peer, local, tls }, permit, inbox },
        transport,
        Rc::clone(&liveness),
        |volume: &V, issuer: Issuer, operation: Operation| {
            split::execute(volume.clone(), issuer, operation, Rc::clone(&liveness))
        },
    );
    poll_fn(|cx| connection.poll(cx, |cx, now, connection| socket.run_slice(cx, now, connection))).await;
    let terminated = matches!(connection.close_reason(), Some(Closed::ProtocolError(_)));
    if !terminated {
        socket.shutdown();
    }
    socket.cancel_allocation();
    let permit = connection.finish().await;
    if terminated {
        socket.linger().await;
    }
    drop((socket, permit));
    dispatcher.remove(id);
}

impl Protocol for Transport {
    #[inline]
    fn recv_slices(&mut self) -> [IoSliceMut<'_>; 2] {
        Self::recv_slices(self)
    }

    #[inline]
    fn received(&mut self, n: usize, now: Instant) {
        Self::received(self, n, now);
    }

    #[inline]
    fn has_output(&self) -> bool {
        Self::has_output(self)
    }

    #[inline]
    fn send_slices<'a>(&'a mut self, slices: &mut [IoSlice<'a>]) -> usize {
        Self::send_slices(self, slices)
    }

    #[inline]
    fn sent(&mut self, n: usize, now: Instant) {
        Self::sent(self, n, now);
    }

    #[inline]
    fn pending_bytes(&self) -> usize {
        Self::pending_bytes(self)
    }

    #[inline]
    fn pending_bytes_max(&self) -> usize {
        self.sending_bytes_max()
    }

    #[inline]
    fn buffer_request(&self) -> Option<(&BufPool, usize)> {
        self.wants_buffer().map(|len| (self.buffers(), len))
    }

    #[inline]
    fn supply_buffer(&mut self, buf: BufMut, now: Instant) {
        Self::supply_buffer(self, buf, now);
    }
}
