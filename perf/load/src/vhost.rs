//! A front end of vhost-user-blk, which takes the place of QEMU and its guest. It also works with other back ends.

use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use ashlar_initiator::wait_readable;
use ashlar_runtime::{SharedMapping, receive_with_descriptors, sealed_memory, send_with_descriptors};
use ashlar_vhost::driver::{self, Attachment, Layout};
use ashlar_vhost::wire::{EventKind, HEADER_BYTES, Header, Request, feature, protocol};
use rustix::event::{EventfdFlags, eventfd};

use crate::client::{ClientError, Result};

/// The longest wait for a message.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A connection that carries vhost-user messages.
pub struct Socket(UnixStream);

impl Socket {
    /// Connects, and sends nothing.
    ///
    /// # Errors
    /// The kernel's.
    pub fn connect(path: &Path) -> Result<Self> {
        Ok(Self(UnixStream::connect(path)?))
    }

    /// Sends any bytes.
    ///
    /// # Errors
    /// The kernel's.
    pub fn send(&self, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> Result<()> {
        Ok(send_with_descriptors(self.0.as_fd(), bytes, descriptors)?)
    }

    /// Waits for a message, and returns its payload.
    ///
    /// # Errors
    /// The connection has ended, or no valid message has arrived in time.
    pub fn receive(&self) -> Result<Vec<u8>> {
        let (mut bytes, mut descriptors, mut len) = (vec![0; HEADER_BYTES], Vec::<OwnedFd>::new(), 0);
        let deadline = Instant::now() + TIMEOUT;
        while len < bytes.len() {
            match receive_with_descriptors(self.0.as_fd(), &mut bytes[len..], &mut descriptors) {
                Ok(0) => return Err(ClientError::Closed),
                Ok(count) => len += count,
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error.into()),
                Err(_) if Instant::now() >= deadline => return Err(ClientError::Timeout("a message")),
                Err(_) => wait_readable([self.0.as_fd()], Duration::from_secs(1)),
            }
            if len == HEADER_BYTES {
                let header = Header::decode(&bytes).ok_or_else(|| violation("an invalid header"))?;
                bytes.resize(HEADER_BYTES + header.payload_bytes, 0);
            }
        }
        Ok(bytes.split_off(HEADER_BYTES))
    }

    /// Sends a request, and returns the payload of its reply.
    ///
    /// # Errors
    /// As for [`Self::send`] and [`Self::receive`].
    pub fn call(&self, request: &Request, descriptors: &[BorrowedFd<'_>]) -> Result<Vec<u8>> {
        self.send(&request.encode(), descriptors)?;
        self.receive()
    }

    /// Sends a request, and returns the number that is its reply.
    ///
    /// # Errors
    /// As for [`Self::call`].
    pub fn ask(&self, request: &Request) -> Result<u64> {
        let payload = self.call(request, &[])?;
        payload.try_into().map(u64::from_le_bytes).map_err(|_| violation("a reply that is not a number"))
    }

    /// Returns the size of the disk and of its blocks, in bytes.
    ///
    /// # Errors
    /// As for [`Self::call`].
    pub fn geometry(&self) -> Result<(u64, u32)> {
        let payload = self.call(&driver::GET_CONFIG, &[])?;
        driver::geometry(&payload).ok_or_else(|| violation("an invalid configuration"))
    }

    /// Checks, without waiting, that the back end has neither closed the connection nor sent anything.
    ///
    /// # Errors
    /// It has.
    pub fn check_idle(&self) -> Result<()> {
        match receive_with_descriptors(self.0.as_fd(), &mut [0], &mut Vec::new()) {
            Ok(0) => Err(ClientError::Closed),
            Ok(_) => Err(violation("an unexpected message")),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

fn violation(what: &str) -> ClientError {
    ClientError::Protocol(what.to_owned())
}

/// The connections of a device that has started.
pub struct Device {
    /// For requests of the front end.
    pub socket: Socket,
    /// For notices of the back end.
    pub channel: Socket,
}

/// What outlasts a connection: the guest's memory and its events.
pub struct Guest {
    /// The arrangement of the memory.
    pub layout: Layout,
    /// The memory.
    pub memory: SharedMapping,
    /// The file of the memory.
    pub file: OwnedFd,
    /// Those of each queue, in the order of [`EventKind`].
    events: Vec<[OwnedFd; 3]>,
}

impl Guest {
    /// Creates a guest with zeroed memory.
    ///
    /// # Errors
    /// The kernel's.
    pub fn new(layout: Layout) -> io::Result<Self> {
        let file = sealed_memory(layout.memory_bytes())?;
        let memory = SharedMapping::new(file.as_fd(), 0, layout.memory_bytes())?;
        let event = || eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK);
        let mut events = Vec::new();
        for _ in 0..layout.queues {
            events.push([event()?, event()?, event()?]);
        }
        Ok(Self { layout, memory, file, events })
    }

    /// Returns an event of a queue.
    #[must_use]
    pub fn event(&self, queue: u16, kind: EventKind) -> BorrowedFd<'_> {
        self.events[usize::from(queue)][kind as usize - EventKind::Kick as usize].as_fd()
    }

    /// Tells the device that a queue has new requests.
    ///
    /// # Errors
    /// The kernel's.
    pub fn kick(&self, queue: u16) -> io::Result<()> {
        rustix::io::write(self.event(queue, EventKind::Kick), &1_u64.to_le_bytes())?;
        Ok(())
    }

    /// Returns true if an event was signalled since the last call.
    #[must_use]
    pub fn take_event(&self, queue: u16, kind: EventKind) -> bool {
        rustix::io::read(self.event(queue, kind), &mut [0_u8; 8]).is_ok()
    }

    /// Waits for an event. Returns false if it was not signalled within `timeout`.
    #[must_use]
    pub fn await_event(&self, queue: u16, kind: EventKind, timeout: Duration) -> bool {
        wait_readable([self.event(queue, kind)], timeout);
        self.take_event(queue, kind)
    }

    /// Connects to the socket at `path`, and starts the queues where they were.
    ///
    /// # Errors
    /// The connection has failed, or the back end lacks a feature.
    pub fn connect(&self, path: &Path) -> Result<Device> {
        let socket = Socket::connect(path)?;
        let features = socket.ask(&Request::GetFeatures)? & driver::FEATURES;
        let needed = feature::INDIRECT_DESCRIPTORS | feature::EVENT_INDEX | feature::PROTOCOL;
        if features & needed != needed {
            return Err(ClientError::Setup(format!("the back end has only the features {features:#x}")));
        }
        let protocol_features = socket.ask(&Request::GetProtocolFeatures)? & driver::PROTOCOL_FEATURES;
        for request in [
            Request::SetProtocolFeatures(protocol_features),
            Request::SetOwner,
            Request::SetFeatures(features),
        ] {
            socket.ask(&request)?;
        }
        let (channel, other_end) = UnixStream::pair()?;
        if protocol_features & protocol::BACKEND_CHANNEL != 0 {
            socket.call(&Request::SetBackendChannel, &[other_end.as_fd()])?;
        }
        socket.geometry()?;
        for (request, attachment) in self.layout.start_messages(&self.memory) {
            let descriptor = attachment.map(|attachment| match attachment {
                Attachment::Memory => self.file.as_fd(),
                Attachment::Event(queue, kind) => self.event(queue as u16, kind),
            });
            socket.call(&request, descriptor.as_slice())?;
        }
        Ok(Device { socket, channel: Socket(channel) })
    }
}
