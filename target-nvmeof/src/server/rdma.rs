//! NVMe/RDMA: the listener, and the task of a connection.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::buf::BufOwner;
use ashlar_env::clock::Instant;
use ashlar_env::mesh::Mesh;
use ashlar_env::net::NetError;
use ashlar_env::rdma::{Completion, ConnectRequest, QueuePair, RdmaListener, Setup};
use ashlar_env::rejection::Rejection;
use ashlar_env::spawn::yield_now;
use ashlar_env::time_slice::SliceHandle;
use ashlar_env::volume::{Issuer, Operation, Volume};
use ashlar_target_common::admission::ConnectionPermit;
use ashlar_target_common::connection::{Allocation, Handler};
use ashlar_target_common::dispatcher::NewConnection;

use super::connection::{Connection, Ends};
use super::message::{Message, Reply, Routed};
use super::split::{self, QueueLiveness};
use super::{Accepted, Server};
use crate::transport::rdma::{RdmaTransport, negotiate};
use crate::wire::rdma::CmError;

/// The time between two attempts to listen.
const LISTEN_RETRY_INTERVAL: Duration = Duration::from_secs(2);

impl<E, V, M, X> Server<E, V, M, X>
where
    E: Env,
    V: Volume,
    M: From<Message<Accepted<E>>> + Send + 'static,
    X: Mesh<M>,
{
    /// Listens for NVMe/RDMA on `address`, and returns after the first attempt. Devices come and go, so the server tries
    /// again for as long as it runs. `report` gets the error of each attempt or of a lost listener, and `None` after a
    /// success.
    pub async fn listen_rdma(&self, address: SocketAddr, report: impl Fn(Option<&NetError>) + 'static) {
        let listener = self.open_listener(address, &report).await;
        self.inner.env.spawn(self.clone().run_listener(address, listener, report));
    }

    async fn open_listener(
        &self,
        address: SocketAddr,
        report: &impl Fn(Option<&NetError>),
    ) -> Option<Box<dyn RdmaListener>> {
        let opened = match self.inner.env.rdma() {
            Some(rdma) => rdma.listen_rdma(address).await,
            None => Err(NetError::Other("this platform has no RDMA".to_owned())),
        };
        report(opened.as_ref().err());
        opened.ok()
    }

    async fn run_listener(
        self,
        address: SocketAddr,
        mut listener: Option<Box<dyn RdmaListener>>,
        report: impl Fn(Option<&NetError>),
    ) {
        let env = &self.inner.env;
        while self.inner.dispatcher.is_accepting() {
            let Some(mut open) = listener.take() else {
                env.sleep_until(env.now().plus(LISTEN_RETRY_INTERVAL)).await;
                listener = self.open_listener(address, &report).await;
                continue;
            };
            let next = poll_fn(|cx| open.poll_request(cx)).await;
            match next {
                Ok(request) => {
                    self.admit_rdma(request);
                    listener = Some(open);
                }
                Err(error) => report(Some(&error)),
            }
            yield_now().await;
        }
    }

    /// Assigns a connection request to a reactor, or rejects it.
    fn admit_rdma(&self, request: ConnectRequest) {
        let dispatcher = &self.inner.dispatcher;
        let peer = request.peer;
        let local = request.local;
        let error = match negotiate(&request.private_data, request.read_depth, &self.inner.limits) {
            Ok(setup) => match dispatcher.admit(peer, local, true) {
                Some((to, permit)) if to == dispatcher.local_id() => {
                    return self.adopt_rdma(request, setup, permit);
                }
                Some((to, permit)) => {
                    return dispatcher.send_request(to, Routed::Rdma(Box::new((request, setup)), permit));
                }
                None => CmError::NoResources,
            },
            Err(error) => {
                self.report_cm_error(peer, local, error);
                error
            }
        };
        if let Some(rdma) = self.inner.env.rdma() {
            rdma.reject_rdma(request, &error.private_data());
        }
    }

    fn report_cm_error(&self, peer: SocketAddr, local: SocketAddr, error: CmError) {
        let host = String::new();
        let target = String::new();
        let reason = error.reason();
        self.inner.dispatcher.report_rejection(&Rejection {
            host,
            target,
            peer,
            local,
            is_rdma: true,
            reason,
        });
    }

    /// Serves an admitted connection request on this reactor.
    pub(super) fn adopt_rdma(&self, request: ConnectRequest, setup: Setup, permit: ConnectionPermit) {
        let dispatcher = &self.inner.dispatcher;
        if dispatcher.is_accepting() {
            let ends = Ends { peer: request.peer, local: request.local, tls: None };
            let new = dispatcher.register(ends, permit);
            let server = self.clone();
            let id = new.id;
            self.inner.env.spawn(async move {
                server.serve_rdma(new, request, setup).await;
                server.inner.dispatcher.remove(id);
            });
        }
    }

    /// Accepts a connection, and serves it until it ends.
    async fn serve_rdma(&self, new: NewConnection<Ends, Reply>, request: ConnectRequest, setup: Setup) {
        let env = &self.inner.env;
        let peer = request.peer;
        let local = request.local;
        let Some(rdma) = env.rdma() else { return };
        let queue_pair = match rdma.accept_rdma(request, setup.clone()).await {
            Ok(queue_pair) => queue_pair,
            Err(NetError::Exhausted(_)) => return self.report_cm_error(peer, local, CmError::NoResources),
            // The host has given up.
            Err(_) => return,
        };
        let slice_handle = self.inner.dispatcher.slice_handle();
        let mut link = Link { queue_pair, slice_handle, allocation: Allocation::default() };
        let buffers = env.buffers().for_owner(BufOwner::for_address(peer.ip()));
        let liveness = Rc::new(QueueLiveness::default());
        let mut connection = Connection::new(
            self.clone(),
            new,
            RdmaTransport::new(&setup, &self.inner.limits, buffers, env.now()),
            Rc::clone(&liveness),
            |volume: &V, issuer: Issuer, operation: Operation| {
                split::execute(volume.clone(), issuer, operation, Rc::clone(&liveness))
            },
        );
        poll_fn(|cx| {
            let ended = connection.poll(cx, |cx, now, connection| link.run_slice(env, cx, now, connection));
            // The timer may have queued a probe.
            link.transmit(connection.protocol());
            ended
        })
        .await;
        // Incomplete work holds buffers that in-flight operations may be waiting for.
        drop(link);
        drop(connection.finish().await);
    }
}

/// A connection's queue pair and the loop that drives it.
struct Link {
    queue_pair: Box<dyn QueuePair>,
    slice_handle: SliceHandle,
    allocation: Allocation,
}

impl Link {
    /// Runs one time slice. Returns `Ready` when the handler has finished or the queue pair has failed.
    fn run_slice(
        &mut self,
        env: &impl Env,
        cx: &mut Context<'_>,
        now: Instant,
        handler: &mut impl Handler<Protocol = RdmaTransport>,
    ) -> Poll<()> {
        let mut slice = self.slice_handle.begin(now);
        // Replies are not collected into batches, and the transport applies its own backpressure.
        slice.batch_bytes = usize::MAX;
        loop {
            if self.take_completions(cx, now, handler).is_ready() {
                return Poll::Ready(());
            }
            handler.process_events(cx, now, &mut slice);
            let supplied = self.supply_buffers(cx, now, handler.protocol());
            handler.poll_completions(cx, now, &mut slice);
            let started = handler.start_deferred(cx, now, &mut slice);
            self.transmit(handler.protocol());
            if handler.is_finished() {
                return Poll::Ready(());
            }
            if slice.is_exhausted() {
                env.yield_task(cx);
                break;
            }
            if !supplied && !started {
                break;
            }
            // Admin commands are not charged, and must not keep this loop going.
            slice.charge_transfer(1);
        }
        self.slice_handle.end(&slice, now);
        Poll::Pending
    }

    /// Passes all completions to the transport; the depths of the queue pair bound their number. Returns `Ready` if it
    /// has failed.
    fn take_completions(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        handler: &mut impl Handler<Protocol = RdmaTransport>,
    ) -> Poll<()> {
        let mut received_bytes = 0;
        while let Poll::Ready(completion) = self.queue_pair.poll(cx) {
            match completion {
                Ok(Completion::Received(buffer)) => {
                    let message = self.queue_pair.message(buffer);
                    received_bytes += message.len();
                    handler.protocol().received(buffer, message, now);
                }
                Ok(completion) => handler.protocol().completed(completion, now),
                Err(_) => return Poll::Ready(()),
            }
        }
        // Only capsules show that the host is alive. Its device completes transfers on its own.
        if received_bytes > 0 {
            handler.on_received(received_bytes, now);
        }
        Poll::Pending
    }

    /// Polls for the buffers that the transport is waiting for. Returns true if at least one was supplied.
    fn supply_buffers(&mut self, cx: &mut Context<'_>, now: Instant, transport: &mut RdmaTransport) -> bool {
        let queue_pair = &*self.queue_pair;
        let mut supplied = false;
        loop {
            let ready = transport.try_allocate();
            let Some(buf) = ready.or_else(|| self.allocation.poll(cx, transport.buffer_request())) else {
                return supplied;
            };
            transport.supply_buffer(buf, |buffer| queue_pair.message(buffer), now);
            supplied = true;
        }
    }

    fn transmit(&mut self, transport: &mut RdmaTransport) {
        while let Some(work) = transport.poll_work() {
            self.queue_pair.post(work);
        }
        self.queue_pair.submit();
    }
}
