//! The active side of a simulated RDMA connection.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use ashlar_env::rdma::RemoteMemory;
use ashlar_env::{Net, Spawn};

use super::wake;
use super::wire::{Kind, Packet, Wire, carrier};
use crate::env::SimEnv;

/// Why there is no connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refused {
    /// Nothing listens, the network has failed, or the request was dropped.
    Unreachable,
    /// The request was rejected with this private data.
    Rejected(Vec<u8>),
}

/// A message to the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Its contents.
    pub bytes: Vec<u8>,
    /// The key that it has invalidated.
    pub invalidated: Option<u32>,
}

/// Memory that the host has registered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Region {
    /// Its contents.
    pub bytes: Vec<u8>,
    /// The total length of the peer's writes to it.
    pub written_bytes: usize,
    /// True if the peer has invalidated its key.
    pub is_invalidated: bool,
}

/// A host's end of a connection. It has unlimited receive buffers. Dropping it disconnects.
pub struct RdmaHost {
    device: Rc<RefCell<Device>>,
}

#[derive(Default)]
struct Device {
    unsent: Vec<Packet>,
    /// The peer's requests that have not been executed.
    requests: VecDeque<Packet>,
    messages: VecDeque<Message>,
    regions: BTreeMap<u32, Region>,
    last_key: u32,
    is_stalled: bool,
    is_down: bool,
    violation: Option<String>,
    task: Option<Waker>,
    user: Option<Waker>,
}

/// Returns the address of the region with `key`.
fn address_of(key: u32) -> u64 {
    u64::from(key) << 24
}

impl RdmaHost {
    /// Connects, and allows the peer `read_depth` concurrent reads. Returns the private data of the acceptance too.
    ///
    /// # Errors
    /// [`Refused`]. There is no timeout for a peer that never answers.
    pub async fn connect(
        env: &SimEnv,
        address: SocketAddr,
        private_data: &[u8],
        read_depth: u8,
    ) -> Result<(Self, Vec<u8>), Refused> {
        let mut wire = Wire::new(env.connect(carrier(address)).await.map_err(|_| Refused::Unreachable)?);
        wire.push(&Packet { number: read_depth.into(), ..Packet::new(Kind::Connect, private_data) });
        let reply = poll_fn(|cx| wire.poll(cx)).await.ok_or(Refused::Unreachable)?;
        if reply.kind != Kind::Accept {
            return Err(Refused::Rejected(reply.data));
        }
        let device = Rc::new(RefCell::new(Device::default()));
        let shared = Rc::clone(&device);
        env.spawn(poll_fn(move |cx| {
            let mut device = shared.borrow_mut();
            let ended = device.run(&mut wire, cx);
            device.is_down = ended.is_ready();
            if device.is_down || !device.messages.is_empty() {
                wake(&mut device.user);
            }
            ended
        }));
        Ok((Self { device }, reply.data))
    }

    /// Lets the peer read and write `bytes`. Keys count from 1.
    pub fn register(&self, bytes: Vec<u8>) -> RemoteMemory {
        let mut device = self.device.borrow_mut();
        device.last_key += 1;
        let key = device.last_key;
        device.regions.insert(key, Region { bytes, ..Region::default() });
        RemoteMemory { address: address_of(key), key }
    }

    /// Ends the peer's access to a region, and returns it.
    pub fn deregister(&self, key: u32) -> Option<Region> {
        self.device.borrow_mut().regions.remove(&key)
    }

    /// Sends a message, unless the connection ends first.
    pub fn send(&self, message: &[u8]) {
        let mut device = self.device.borrow_mut();
        device.unsent.push(Packet::new(Kind::Send, message));
        wake(&mut device.task);
    }

    /// Waits for the next message. Returns `None` once the connection has ended. One task may wait at a time.
    pub async fn receive(&self) -> Option<Message> {
        poll_fn(|cx| {
            let mut device = self.device.borrow_mut();
            device.user = Some(cx.waker().clone());
            match device.messages.pop_front() {
                None if !device.is_down => Poll::Pending,
                message => Poll::Ready(message),
            }
        })
        .await
    }

    /// Stops or resumes the execution of the peer's sends, writes and reads, as a lack of receive buffers does.
    pub fn set_stalled(&self, is_stalled: bool) {
        let mut device = self.device.borrow_mut();
        device.is_stalled = is_stalled;
        wake(&mut device.task);
    }

    /// Disconnects. Messages that are on their way may still arrive.
    pub fn close(&self) {
        let mut device = self.device.borrow_mut();
        device.is_down = true;
        wake(&mut device.task);
    }

    /// Returns true if the connection has ended.
    #[must_use]
    pub fn is_down(&self) -> bool {
        self.device.borrow().is_down
    }

    /// Describes the invalid access of the peer that has ended the connection, if one has.
    #[must_use]
    pub fn violation(&self) -> Option<String> {
        self.device.borrow().violation.clone()
    }
}

impl Drop for RdmaHost {
    fn drop(&mut self) {
        self.close();
    }
}

impl Device {
    /// Sends messages and executes the peer's requests. Returns `Ready` when the connection has ended.
    fn run(&mut self, wire: &mut Wire, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_down {
            return Poll::Ready(());
        }
        self.task = Some(cx.waker().clone());
        for packet in self.unsent.drain(..) {
            wire.push(&packet);
        }
        loop {
            while !self.is_stalled
                && let Some(request) = self.requests.pop_front()
            {
                let Some(data) = self.execute(&request) else {
                    self.violation = Some(format!("{:?} of {:?}", request.kind, request.memory));
                    return Poll::Ready(());
                };
                wire.push(&Packet::new(Kind::Acknowledge, &data));
            }
            let Some(request) = std::task::ready!(wire.poll(cx)) else { return Poll::Ready(()) };
            self.requests.push_back(request);
        }
    }

    /// Returns the data of the acknowledgement, or `None` if the access is invalid.
    fn execute(&mut self, request: &Packet) -> Option<Vec<u8>> {
        let Packet { kind, memory, number, data } = request;
        let region = self.regions.get_mut(&memory.key).filter(|region| !region.is_invalidated);
        let offset = memory.address.checked_sub(address_of(memory.key)).map(|offset| offset as usize);
        match kind {
            Kind::Send => self.messages.push_back(Message { bytes: data.clone(), invalidated: None }),
            Kind::SendInvalidate => {
                region?.is_invalidated = true;
                self.messages.push_back(Message { bytes: data.clone(), invalidated: Some(memory.key) });
            }
            Kind::Write if data.is_empty() => {}
            Kind::Write => {
                let region = region?;
                region.bytes.get_mut(offset?..)?.get_mut(..data.len())?.copy_from_slice(data);
                region.written_bytes += data.len();
            }
            Kind::Read => return Some(region?.bytes.get(offset?..)?.get(..*number as usize)?.to_vec()),
            Kind::Connect | Kind::Accept | Kind::Reject | Kind::Acknowledge => return None,
        }
        Some(Vec::new())
    }
}
