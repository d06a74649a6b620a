//! Local sockets, shared memory and events.
//!
//! A process that is to outlive the crashes of a node runs on another simulated node, and reaches the sockets of the
//! first with [`SimEnv::connect_at`]. Transfers take no time. A receive may return any part of the available bytes.

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll};

use ashlar_env::Rng;
use ashlar_env::ipc::{
    Account, Charge, EventReceiver, EventSender, Ipc, IpcError, LocalListener, LocalStream,
    RECEIVED_DESCRIPTORS_MAX, SharedMemory,
};
use vm_memory::{MmapRegion, VolatileMemory, VolatileSlice};

use super::SimEnv;
use crate::world::local::{Listening, Pipe, SimDescriptor, SimEvent, SimMemory, SocketEnd};
use crate::world::node::NodeId;

/// The number of unread bytes from which a send fails.
const UNREAD_BYTES_MAX: usize = 16 << 10;

fn error(text: &str) -> IpcError {
    IpcError(text.to_owned())
}

impl SimDescriptor {
    /// Separates the kernel object from its charge.
    fn into_parts(self) -> (Self, Option<Rc<Charge>>) {
        match self {
            Self::Charged(object, charge) => (*object, Some(charge)),
            object => (object, None),
        }
    }
}

impl SimMemory {
    /// Creates `bytes` bytes of zeroed memory.
    #[must_use]
    pub fn new(bytes: u64) -> Self {
        let file = MmapRegion::<()>::new(bytes.max(1) as usize).expect("the process has enough memory");
        Self { file: Rc::new(file), offset: 0, bytes, _charge: None }
    }
}

impl SharedMemory for SimMemory {
    fn slice(&self) -> VolatileSlice<'_> {
        self.file
            .get_slice(self.offset as usize, self.bytes as usize)
            .expect("the range lies within its file")
    }

    fn has_failed(&self) -> bool {
        false
    }
}

impl SimEvent {
    /// Returns true if the event was signalled since the last call.
    #[must_use]
    pub fn take(&self) -> bool {
        self.0.0.take()
    }
}

impl EventReceiver for SimEvent {
    fn register(&self, cx: &Context<'_>) {
        self.0.1.register(cx.waker());
    }
}

impl EventSender for SimEvent {
    fn signal(&self) {
        self.0.0.set(true);
        self.0.1.notify();
    }
}

/// An event that another process has passed.
pub struct SimPassedEvent {
    event: SimEvent,
    _charge: Option<Rc<Charge>>,
}

impl EventReceiver for SimPassedEvent {
    fn register(&self, cx: &Context<'_>) {
        self.event.register(cx);
    }
}

impl EventSender for SimPassedEvent {
    fn signal(&self) {
        self.event.signal();
    }
}

/// A listening local socket.
pub struct SimLocalListener {
    env: SimEnv,
    listening: Rc<Listening>,
    charge: Charge,
}

impl LocalListener for SimLocalListener {
    type Stream = SimLocalStream;

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<Result<SimLocalStream, IpcError>> {
        if self.listening.backlog.borrow().is_empty() {
            self.listening.arrived.register(cx.waker());
            return Poll::Pending;
        }
        let charge = Some(Rc::new(self.charge.account().charge_descriptors(1)?));
        let end = self.listening.backlog.borrow_mut().pop_front().expect("it is not empty");
        Poll::Ready(Ok(SimLocalStream { env: self.env.clone(), end, charge }))
    }
}

/// One end of a local connection.
pub struct SimLocalStream {
    env: SimEnv,
    end: Rc<SocketEnd>,
    /// Absent at the end that has connected.
    charge: Option<Rc<Charge>>,
}

impl SimLocalStream {
    /// Like [`LocalStream::send`], with `descriptors`, as a front end sends them.
    ///
    /// # Errors
    /// As for that.
    pub fn send_with_descriptors(
        &self,
        bytes: &[u8],
        descriptors: &[&SimDescriptor],
    ) -> Result<(), IpcError> {
        let pipe = &self.end.outgoing;
        if !self.is_open() || pipe.unread.borrow().len() >= UNREAD_BYTES_MAX {
            return Err(error("the connection has ended, or its peer does not read"));
        }
        let mut attached: Vec<_> = descriptors.iter().copied().cloned().collect();
        pipe.unread.borrow_mut().extend(bytes.iter().map(|byte| (*byte, std::mem::take(&mut attached))));
        pipe.changed.notify();
        Ok(())
    }
}

impl LocalStream for SimLocalStream {
    type Descriptor = SimDescriptor;

    fn poll_receive(
        &self,
        cx: &mut Context<'_>,
        bytes: &mut [u8],
        descriptors: &mut Vec<SimDescriptor>,
    ) -> Poll<Result<usize, IpcError>> {
        let mut unread = self.end.incoming.unread.borrow_mut();
        let mut count = unread.len().min(bytes.len());
        if count == 0 && self.is_open() {
            self.end.incoming.changed.register(cx.waker());
            return Poll::Pending;
        }
        if count > 1 && self.env.random_below(4) == 0 {
            count = 1 + self.env.random_below(count as u64) as usize;
        }
        let has_descriptors = unread.iter().take(count).any(|(_, attached)| !attached.is_empty());
        let mut room = match self.charge.as_ref().filter(|_| has_descriptors) {
            Some(own) => Some(own.account().charge_descriptors(RECEIVED_DESCRIPTORS_MAX)?),
            None => None,
        };
        for (to, (byte, attached)) in bytes.iter_mut().zip(unread.drain(..count)) {
            *to = byte;
            descriptors.extend(attached.into_iter().map(|object| match &mut room {
                Some(room) => SimDescriptor::Charged(Box::new(object), Rc::new(room.split_descriptor())),
                None => object,
            }));
        }
        Poll::Ready(Ok(count))
    }

    fn send(&self, bytes: &[u8]) -> Result<(), IpcError> {
        self.send_with_descriptors(bytes, &[])
    }

    fn is_open(&self) -> bool {
        !self.end.has_ended.get()
    }

    fn shutdown(&self) {
        self.end.close();
    }
}

impl SimEnv {
    /// Connects to the socket at `path` of `node`. Returns `None` if nothing listens there.
    #[must_use]
    pub fn connect_at(&self, node: NodeId, path: &str) -> Option<SimLocalStream> {
        let listening = self.world().local_sockets.borrow().get(&(node.0, path.to_owned()))?.upgrade()?;
        let (stream, end) = self.pair();
        listening.backlog.borrow_mut().push_back(end);
        listening.arrived.notify();
        Some(stream)
    }

    /// Creates a connection, and a descriptor of its other end.
    #[must_use]
    pub fn socket_pair(&self) -> (SimLocalStream, SimDescriptor) {
        let (stream, end) = self.pair();
        (stream, SimDescriptor::Socket(end))
    }

    fn pair(&self) -> (SimLocalStream, Rc<SocketEnd>) {
        let (one, other, has_ended) =
            (Rc::<Pipe>::default(), Rc::<Pipe>::default(), Rc::new(Cell::new(false)));
        let end = |incoming: &Rc<Pipe>, outgoing: &Rc<Pipe>| {
            let (incoming, outgoing) = (Rc::clone(incoming), Rc::clone(outgoing));
            Rc::new(SocketEnd { incoming, outgoing, has_ended: Rc::clone(&has_ended) })
        };
        (SimLocalStream { env: self.clone(), end: end(&one, &other), charge: None }, end(&other, &one))
    }
}

impl Ipc for SimEnv {
    type Descriptor = SimDescriptor;
    type LocalListener = SimLocalListener;
    type LocalStream = SimLocalStream;
    type SharedMemory = SimMemory;
    type EventReceiver = SimPassedEvent;
    type EventSender = SimPassedEvent;

    async fn listen_at(&self, path: &str, account: &Account) -> Result<SimLocalListener, IpcError> {
        let charge = account.charge_descriptors(1)?;
        let mut sockets = self.world().local_sockets.borrow_mut();
        let entry: &mut Weak<Listening> = sockets.entry((self.node().0, path.to_owned())).or_default();
        if entry.strong_count() > 0 {
            return Err(error("the address is in use"));
        }
        let listening = Rc::<Listening>::default();
        *entry = Rc::downgrade(&listening);
        Ok(SimLocalListener { env: self.clone(), listening, charge })
    }

    async fn remove_socket(&self, path: &str) {
        self.world().local_sockets.borrow_mut().remove(&(self.node().0, path.to_owned()));
    }

    fn open_stream(&self, descriptor: SimDescriptor) -> Result<SimLocalStream, IpcError> {
        let (SimDescriptor::Socket(end), charge) = descriptor.into_parts() else {
            return Err(error("a descriptor is not a socket"));
        };
        Ok(SimLocalStream { env: self.clone(), end, charge })
    }

    fn open_receiver(&self, descriptor: SimDescriptor) -> Result<SimPassedEvent, IpcError> {
        let (SimDescriptor::Event(event), charge) = descriptor.into_parts() else {
            return Err(error("a descriptor is not an event"));
        };
        Ok(SimPassedEvent { event, _charge: charge })
    }

    fn open_sender(&self, descriptor: SimDescriptor) -> Result<SimPassedEvent, IpcError> {
        self.open_receiver(descriptor)
    }

    fn map_memory(&self, descriptor: &SimDescriptor, offset: u64, bytes: u64) -> Result<SimMemory, IpcError> {
        let (SimDescriptor::Memory(memory), charge) = descriptor.clone().into_parts() else {
            return Err(error("a descriptor is not sealed memory"));
        };
        if bytes == 0 || offset.checked_add(bytes).is_none_or(|end| end > memory.bytes) {
            return Err(error("a range of memory is empty, or extends beyond its file"));
        }
        let charge = charge.map(|it| it.account().charge_mapping(bytes)).transpose()?.map(Rc::new);
        Ok(SimMemory { file: memory.file, offset: memory.offset + offset, bytes, _charge: charge })
    }
}
