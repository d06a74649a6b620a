//! RDMA reliable connections on rdma-core, which is loaded by the first listener.
//!
//! Each listener has a thread for everything that may block: the connection manager, and creating and destroying queue
//! pairs. A reactor posts the work of its connections and polls their completions without involving that thread.

mod abi;
mod manager;
mod queue_pair;
mod send_queue;
mod verbs;

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use ashlar_env::net::NetError;
use ashlar_env::rdma::{ConnectRequest, Pending, QueuePair, Rdma, RdmaListener, Setup};

use crate::env::ReactorEnv;
use manager::{Backlog, Ticket};
use queue_pair::DeviceQueuePair;

struct Listener(Arc<Backlog>);

impl RdmaListener for Listener {
    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Result<ConnectRequest, NetError>> {
        self.0.waker.register(cx.waker());
        self.0.requests.pop().map_or(Poll::Pending, Poll::Ready)
    }
}

fn ticket_of(request: ConnectRequest) -> Ticket {
    *request.handle.downcast::<Ticket>().expect("the request is from a listener of the runtime")
}

impl Rdma for ReactorEnv {
    fn listen_rdma(&self, address: SocketAddr) -> Pending<Box<dyn RdmaListener>> {
        let memory = Arc::clone(self.disks().memory());
        Box::pin(async move {
            let backlog = manager::listen(address, memory).await.map_err(NetError::Other)?;
            let listener: Box<dyn RdmaListener> = Box::new(Listener(backlog));
            Ok(listener)
        })
    }

    fn accept_rdma(&self, request: ConnectRequest, setup: Setup) -> Pending<Box<dyn QueuePair>> {
        let reactor = Rc::clone(self.reactor());
        let ticket = ticket_of(request);
        Box::pin(async move {
            let handles = ticket.accept(setup).await.unwrap_or(Err(NetError::Reset))?;
            // SAFETY: the handles are the reply for this ticket.
            let attached = unsafe { DeviceQueuePair::new(reactor, ticket, handles) };
            let queue_pair: Box<dyn QueuePair> =
                Box::new(attached.map_err(|error| NetError::Exhausted(error.to_string()))?);
            Ok(queue_pair)
        })
    }

    fn reject_rdma(&self, request: ConnectRequest, private_data: &[u8]) {
        ticket_of(request).private_data.extend(private_data);
    }
}
