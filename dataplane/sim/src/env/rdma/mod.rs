//! A model of RDMA reliable connections. They run over the model of TCP, as iWARP does, and so have all its faults.
//!
//! A task for each end stands for its device, and works while the user of the connection does not.
//!
//! * A message waits, with all behind it, until a receive buffer is posted. One that is too long breaks the connection.
//! * So does an access with an unknown or invalidated key, or beyond its region ([`RdmaHost`]).
//! * The buffers of incomplete work are freed some time after their queue pair is dropped.
//! * Work beyond the depths of the [`Setup`] fails the run.

mod host;
mod wire;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::{poll_fn, ready};
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ashlar_env::net::NetError;
use ashlar_env::rdma::{Completion, ConnectRequest, Pending, QueuePair, Rdma, RdmaListener, Setup, Work};
use ashlar_env::timeout::within;
use ashlar_env::{Listener, Spawn, Stream};

use super::SimEnv;
use super::listen::{SimAccepted, SimListener};
pub use host::{Message, RdmaHost, Refused, Region};
use wire::{Kind, Packet, Wire, carrier};

/// The mark of a message that has arrived while no receive buffer was posted.
pub const RECEIVER_NOT_READY: &str = "rdma: receiver not ready";

/// How long the connection manager waits for a peer.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(20);

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

fn wire_of(env: &SimEnv, request: ConnectRequest) -> Result<Wire, NetError> {
    let accepted =
        request.handle.downcast::<SimAccepted>().expect("the request is from a simulated listener");
    accepted.adopt(env).map(Wire::new)
}

impl Rdma for SimEnv {
    fn listen_rdma(&self, address: SocketAddr) -> Pending<Box<dyn RdmaListener>> {
        let listener = SimListener::bind(self, carrier(address)).map(|socket| -> Box<dyn RdmaListener> {
            Box::new(SimRdmaListener { env: self.clone(), socket, backlog: Rc::default() })
        });
        Box::pin(ready(listener))
    }

    fn accept_rdma(&self, request: ConnectRequest, setup: Setup) -> Pending<Box<dyn QueuePair>> {
        assert!(setup.read_depth <= request.read_depth, "the read depth was negotiated");
        let queue_pair = wire_of(self, request)
            .map(|wire| -> Box<dyn QueuePair> { Box::new(SimQueuePair::new(self, wire, setup)) });
        Box::pin(ready(queue_pair))
    }

    fn reject_rdma(&self, request: ConnectRequest, private_data: &[u8]) {
        let Ok(mut wire) = wire_of(self, request) else { return };
        wire.push(&Packet::new(Kind::Reject, private_data));
        let env = self.clone();
        self.spawn(async move {
            within(&env, MANAGER_TIMEOUT, poll_fn(|cx| wire.poll_flush(cx))).await;
        });
    }
}

struct SimRdmaListener {
    env: SimEnv,
    socket: SimListener,
    backlog: Rc<RefCell<Backlog>>,
}

#[derive(Default)]
struct Backlog {
    requests: VecDeque<ConnectRequest>,
    waker: Option<Waker>,
}

impl RdmaListener for SimRdmaListener {
    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Result<ConnectRequest, NetError>> {
        while let Poll::Ready(accepted) = pin!(self.socket.accept()).poll(cx) {
            if let Ok(stream) = accepted.and_then(|(accepted, _)| accepted.adopt(&self.env)) {
                self.env.spawn(await_request(self.env.clone(), Wire::new(stream), Rc::clone(&self.backlog)));
            }
        }
        let mut backlog = self.backlog.borrow_mut();
        backlog.waker = Some(cx.waker().clone());
        backlog.requests.pop_front().map_or(Poll::Pending, |request| Poll::Ready(Ok(request)))
    }
}

/// Adds the request of a new connection to `backlog`.
async fn await_request(env: SimEnv, mut wire: Wire, backlog: Rc<RefCell<Backlog>>) {
    let Some(packet) = within(&env, MANAGER_TIMEOUT, poll_fn(|cx| wire.poll(cx))).await.flatten() else {
        return;
    };
    let (peer, local) = (wire.stream.peer_addr(), carrier(wire.stream.local_addr()));
    let (private_data, read_depth) = (packet.data, packet.number as u8);
    let handle = Box::new(wire.stream.release());
    let mut backlog = backlog.borrow_mut();
    backlog.requests.push_back(ConnectRequest { peer, local, private_data, read_depth, handle });
    wake(&mut backlog.waker);
}

struct SimQueuePair {
    setup: Setup,
    device: Rc<RefCell<Device>>,
    unsubmitted: Vec<Work>,
    /// The message in each receive buffer; `None` while it is posted.
    messages: Vec<Option<Vec<u8>>>,
    /// The sends, writes and reads whose completion has not been polled.
    incomplete: u16,
    /// The reads among them.
    incomplete_reads: u8,
}

/// The part of a queue pair that its device's task works on.
#[derive(Default)]
struct Device {
    submitted: VecDeque<Work>,
    unacknowledged: VecDeque<Work>,
    receives: VecDeque<u16>,
    /// Messages that wait for a receive buffer.
    unreceived: VecDeque<Vec<u8>>,
    /// The completion queue, with the message of each receive.
    completions: VecDeque<(Completion, Vec<u8>)>,
    is_down: bool,
    task: Option<Waker>,
    user: Option<Waker>,
}

impl SimQueuePair {
    fn new(env: &SimEnv, mut wire: Wire, setup: Setup) -> Self {
        wire.push(&Packet::new(Kind::Accept, &setup.private_data));
        let device = Device { receives: (0..setup.receives).collect(), ..Device::default() };
        let device = Rc::new(RefCell::new(device));
        let (shared, task_env, receive_bytes) = (Rc::clone(&device), env.clone(), setup.receive_bytes);
        env.spawn(poll_fn(move |cx| {
            let mut device = shared.borrow_mut();
            let ended = device.run(&task_env, &mut wire, receive_bytes, cx);
            device.is_down = ended.is_ready();
            if device.is_down || !device.completions.is_empty() {
                wake(&mut device.user);
            }
            ended
        }));
        let messages = vec![None; setup.receives.into()];
        Self { setup, device, unsubmitted: Vec::new(), messages, incomplete: 0, incomplete_reads: 0 }
    }
}

impl Device {
    /// Executes work and handles packets. Returns `Ready` when the connection has ended.
    fn run(&mut self, env: &SimEnv, wire: &mut Wire, receive_bytes: usize, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_down {
            return Poll::Ready(());
        }
        self.task = Some(cx.waker().clone());
        while let Some(work) = self.submitted.pop_front() {
            let packet = match &work {
                Work::Receive(index) => {
                    self.receives.push_back(*index);
                    continue;
                }
                Work::Send { message, invalidate: None } => Packet::new(Kind::Send, message),
                Work::Send { message, invalidate: Some(key) } => {
                    let mut packet = Packet::new(Kind::SendInvalidate, message);
                    packet.memory.key = *key;
                    packet
                }
                Work::Write(data, memory) => Packet { memory: *memory, ..Packet::new(Kind::Write, data) },
                Work::Read(buf, memory) => {
                    Packet { memory: *memory, number: buf.len() as u32, ..Packet::new(Kind::Read, &[]) }
                }
            };
            wire.push(&packet);
            self.unacknowledged.push_back(work);
        }
        while let Poll::Ready(packet) = wire.poll(cx) {
            match packet {
                Some(Packet { kind: Kind::Send, data, .. }) if data.len() <= receive_bytes => {
                    if self.unreceived.len() >= self.receives.len() {
                        env.marks().hit(RECEIVER_NOT_READY);
                    }
                    self.unreceived.push_back(data);
                }
                Some(Packet { kind: Kind::Acknowledge, data, .. }) => self.acknowledged(&data),
                _ => return Poll::Ready(()),
            }
        }
        let count = self.receives.len().min(self.unreceived.len());
        let received = self.receives.drain(..count).map(Completion::Received);
        self.completions.extend(received.zip(self.unreceived.drain(..count)));
        Poll::Pending
    }

    fn acknowledged(&mut self, data: &[u8]) {
        let completion = match self.unacknowledged.pop_front() {
            Some(Work::Send { .. }) => Completion::Sent,
            Some(Work::Write(written, _)) => Completion::Written(written),
            Some(Work::Read(mut buf, _)) => {
                buf.copy_from_slice(data);
                Completion::Read(buf)
            }
            Some(Work::Receive(_)) | None => unreachable!("the host acknowledges only what was sent"),
        };
        self.completions.push_back((completion, Vec::new()));
    }
}

impl QueuePair for SimQueuePair {
    fn post(&mut self, work: Work) {
        if let Work::Receive(index) = work {
            assert!(self.messages[usize::from(index)].take().is_some(), "a receive buffer is posted twice");
        } else {
            self.incomplete += 1;
            self.incomplete_reads += u8::from(matches!(work, Work::Read(..)));
            assert!(self.incomplete <= self.setup.send_depth, "the send queue overflows");
            assert!(self.incomplete_reads <= self.setup.read_depth, "the read depth is exceeded");
        }
        self.unsubmitted.push(work);
    }

    fn submit(&mut self) {
        if !self.unsubmitted.is_empty() {
            let mut device = self.device.borrow_mut();
            device.submitted.extend(self.unsubmitted.drain(..));
            wake(&mut device.task);
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Completion, NetError>> {
        let mut device = self.device.borrow_mut();
        if device.is_down {
            return Poll::Ready(Err(NetError::Reset));
        }
        let Some((completion, message)) = device.completions.pop_front() else {
            device.user = Some(cx.waker().clone());
            return Poll::Pending;
        };
        if let Completion::Received(index) = completion {
            self.messages[usize::from(index)] = Some(message);
        } else {
            self.incomplete -= 1;
            self.incomplete_reads -= u8::from(matches!(completion, Completion::Read(_)));
        }
        Poll::Ready(Ok(completion))
    }

    fn message(&self, index: u16) -> &[u8] {
        self.messages[usize::from(index)].as_deref().expect("the receive buffer is not posted")
    }
}

impl Drop for SimQueuePair {
    fn drop(&mut self) {
        let mut device = self.device.borrow_mut();
        device.is_down = true;
        wake(&mut device.task);
    }
}
