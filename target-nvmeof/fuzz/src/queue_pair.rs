//! RDMA connections whose work completes under script control. They check every work request of the server.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::ready;
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use ashlar_env::net::NetError;
use ashlar_env::rdma::{
    Completion, ConnectRequest, Pending, QueuePair, Rdma, RdmaListener, RemoteMemory, Setup, Work,
};
use ashlar_nvmeof::wire::rdma::KeyedSgl;
use ashlar_nvmeof::wire::{Cqe, Sqe};
use zerocopy::FromBytes;

/// The device, and its only listener. Clones share the same state.
#[derive(Clone, Default)]
pub struct ScriptRdma(Rc<RefCell<Requests>>);

#[derive(Default)]
struct Requests {
    peers: Vec<Rc<RefCell<Peer>>>,
    backlog: VecDeque<ConnectRequest>,
    listener: Option<Waker>,
}

/// The host's end of a connection.
#[derive(Default)]
pub struct Peer {
    /// What an RDMA READ returns, repeated as often as needed.
    pub memory: Vec<u8>,
    /// The responses, in order.
    pub responses: Vec<Cqe>,
    /// True while the server has the queue pair.
    pub is_open: bool,
    /// The sends, writes and reads that may still complete; `None` for all.
    credit: Option<usize>,
    is_down: bool,
    capsules: VecDeque<Vec<u8>>,
    received: usize,
    /// The keyed SGLs of all capsules so far.
    granted: Vec<KeyedSgl>,
    waker: Option<Waker>,
}

impl Peer {
    /// Sends a capsule.
    pub fn send(&mut self, capsule: &[u8]) {
        self.granted
            .extend(Sqe::read_from_prefix(capsule).ok().and_then(|(sqe, _)| KeyedSgl::parse(&sqe.sgl)));
        self.capsules.push_back(capsule.to_vec());
        self.wake();
    }

    /// Lets `count` more sends, writes and reads complete, and no others.
    pub fn allow(&mut self, count: usize) {
        *self.credit.get_or_insert(0) += count;
        self.wake();
    }

    /// Breaks the connection.
    pub fn disconnect(&mut self) {
        self.is_down = true;
        self.wake();
    }

    fn wake(&mut self) {
        self.waker.take().into_iter().for_each(Waker::wake);
    }

    fn check_access(&self, memory: RemoteMemory, len: usize) {
        let covers = |sgl: &KeyedSgl| {
            let offset = memory.address.checked_sub(sgl.memory.address);
            let end = offset.and_then(|offset| offset.checked_add(len as u64));
            sgl.memory.key == memory.key && end.is_some_and(|end| end <= u64::from(sgl.length))
        };
        assert!(len == 0 || self.granted.iter().any(covers), "no SGL covers {len} bytes at {memory:?}");
    }

    fn execute(&mut self, work: Work) -> Completion {
        match work {
            Work::Send { message, invalidate } => {
                let asks = |key| self.granted.iter().any(|sgl| sgl.invalidate && sgl.memory.key == key);
                assert!(invalidate.is_none_or(asks), "an invalidation that no SGL has asked for");
                self.responses.push(zerocopy::transmute!(message));
                assert!(self.responses.len() <= self.received, "more responses than commands");
                Completion::Sent
            }
            Work::Write(data, memory) => {
                self.check_access(memory, data.len());
                Completion::Written(data)
            }
            Work::Read(mut buf, memory) => {
                self.check_access(memory, buf.len());
                let contents = self.memory.iter().cycle().chain(std::iter::repeat(&0));
                buf.iter_mut().zip(contents).for_each(|(to, from)| *to = *from);
                Completion::Read(buf)
            }
            Work::Receive(_) => unreachable!("receives are not queued"),
        }
    }
}

impl ScriptRdma {
    /// Requests a connection from and to `address`.
    #[must_use]
    pub fn connect(&self, address: SocketAddr, private_data: &[u8], read_depth: u8) -> Rc<RefCell<Peer>> {
        let (mut requests, peer) = (self.0.borrow_mut(), Rc::<RefCell<Peer>>::default());
        let (private_data, handle) = (private_data.to_vec(), Box::new(requests.peers.len()));
        let request = ConnectRequest { peer: address, local: address, private_data, read_depth, handle };
        requests.backlog.push_back(request);
        requests.peers.push(Rc::clone(&peer));
        requests.listener.take().into_iter().for_each(Waker::wake);
        peer
    }
}

impl RdmaListener for ScriptRdma {
    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Result<ConnectRequest, NetError>> {
        let mut requests = self.0.borrow_mut();
        requests.listener = Some(cx.waker().clone());
        requests.backlog.pop_front().map_or(Poll::Pending, |request| Poll::Ready(Ok(request)))
    }
}

impl Rdma for ScriptRdma {
    fn listen_rdma(&self, _: SocketAddr) -> Pending<Box<dyn RdmaListener>> {
        let listener: Box<dyn RdmaListener> = Box::new(self.clone());
        Box::pin(ready(Ok(listener)))
    }

    fn accept_rdma(&self, request: ConnectRequest, setup: Setup) -> Pending<Box<dyn QueuePair>> {
        assert!(setup.read_depth <= request.read_depth && setup.receives <= 128, "{setup:?}");
        let number = request.handle.downcast::<usize>().expect("the request is from this device");
        let peer = Rc::clone(&self.0.borrow().peers[*number]);
        peer.borrow_mut().is_open = true;
        let queue_pair: Box<dyn QueuePair> = Box::new(ScriptQueuePair {
            peer,
            receives: (0..setup.receives).collect(),
            messages: vec![None; setup.receives.into()],
            work: VecDeque::new(),
            submitted: 0,
            setup,
        });
        Box::pin(ready(Ok(queue_pair)))
    }

    fn reject_rdma(&self, _: ConnectRequest, private_data: &[u8]) {
        assert!(matches!(private_data, [0, 0, 1..=7, 0]), "a rejection with {private_data:?}");
    }
}

struct ScriptQueuePair {
    peer: Rc<RefCell<Peer>>,
    setup: Setup,
    receives: VecDeque<u16>,
    /// The message in each receive buffer; `None` while it is posted.
    messages: Vec<Option<Vec<u8>>>,
    /// The incomplete sends, writes and reads.
    work: VecDeque<Work>,
    /// How many of them were submitted.
    submitted: usize,
}

impl QueuePair for ScriptQueuePair {
    fn post(&mut self, work: Work) {
        if let Work::Receive(index) = work {
            assert!(self.messages[usize::from(index)].take().is_some(), "a receive buffer is posted twice");
            self.receives.push_back(index);
            return self.peer.borrow_mut().wake();
        }
        self.work.push_back(work);
        let reads = self.work.iter().filter(|work| matches!(work, Work::Read(..))).count();
        assert!(self.work.len() <= usize::from(self.setup.send_depth), "the send queue overflows");
        assert!(reads <= usize::from(self.setup.read_depth), "the read depth is exceeded");
    }

    fn submit(&mut self) {
        if self.submitted < self.work.len() {
            self.submitted = self.work.len();
            self.peer.borrow_mut().wake();
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Completion, NetError>> {
        let mut peer = self.peer.borrow_mut();
        if peer.is_down || peer.capsules.front().is_some_and(|next| next.len() > self.setup.receive_bytes) {
            return Poll::Ready(Err(NetError::Reset));
        }
        if self.submitted > 0
            && peer.credit != Some(0)
            && let Some(work) = self.work.pop_front()
        {
            self.submitted -= 1;
            peer.credit = peer.credit.map(|credit| credit - 1);
            return Poll::Ready(Ok(peer.execute(work)));
        }
        if !peer.capsules.is_empty()
            && let Some(index) = self.receives.pop_front()
        {
            self.messages[usize::from(index)] = peer.capsules.pop_front();
            peer.received += 1;
            return Poll::Ready(Ok(Completion::Received(index)));
        }
        peer.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    fn message(&self, index: u16) -> &[u8] {
        self.messages[usize::from(index)].as_deref().expect("the receive buffer is not posted")
    }
}

impl Drop for ScriptQueuePair {
    fn drop(&mut self) {
        self.peer.borrow_mut().is_open = false;
    }
}
