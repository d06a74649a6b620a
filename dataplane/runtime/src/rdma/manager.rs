//! The thread of one listener. It runs the connection manager, and owns the objects of all its connections.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{io, mem, thread};

use ashlar_env::net::NetError;
use ashlar_env::rdma::{ConnectRequest, Setup, Work};
use atomic_waker::AtomicWaker;
use crossbeam_queue::SegQueue;
use rustix::event::{PollFd, PollFlags};

use super::abi::Library;
use super::verbs::{BACKLOG, Channel, Connection, Domain, Event, Handles, Id};
use crate::memory::BufferMemory;
use crate::messaging::reply::{Reply, ReplySender, reply};
use crate::sys;

/// The maximum number of events between two looks at the commands.
const EVENTS_PER_ROUND: usize = 64;
/// The pause after an unexpected error of the event channel.
const ERROR_PAUSE: Duration = Duration::from_millis(100);
/// rdma-core reports a device that it cannot open like one that does not exist.
const NO_DEVICE: &str = "no RDMA device has this address, or it cannot be opened; check 'rdma link', \
                         and access to /dev/infiniband";

enum Command {
    Accept { number: usize, setup: Setup, reply: ReplySender<Result<Handles, NetError>> },
    Close { number: usize, private_data: Vec<u8>, work: VecDeque<Work> },
    StopListening,
}

/// The thread's commands. A connection causes at most two.
struct Mailbox {
    commands: SegQueue<Command>,
    event: OwnedFd,
}

impl Mailbox {
    fn send(&self, command: Command) {
        self.commands.push(command);
        sys::signal_eventfd(self.event.as_fd());
    }
}

/// The requests that wait for the listener's task, possibly followed by the error that has ended the listener. Dropping
/// it stops listening.
pub(super) struct Backlog {
    pub requests: SegQueue<Result<ConnectRequest, NetError>>,
    pub waker: AtomicWaker,
    mailbox: Arc<Mailbox>,
}

impl Backlog {
    fn push(&self, request: Result<ConnectRequest, NetError>) {
        self.requests.push(request);
        self.waker.wake();
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        self.mailbox.send(Command::StopListening);
    }
}

/// Whether a connection has ended, and the task to tell.
#[derive(Default)]
pub(super) struct Status {
    has_ended: AtomicBool,
    pub waker: AtomicWaker,
}

impl Status {
    pub fn end(&self) {
        self.has_ended.store(true, Ordering::Release);
        self.waker.wake();
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Acquire)
    }
}

/// Keeps a connection's objects valid. Dropping it rejects the request, or disconnects.
pub(super) struct Ticket {
    mailbox: Arc<Mailbox>,
    number: usize,
    pub status: Arc<Status>,
    /// The private data of the rejection.
    pub private_data: Vec<u8>,
    /// The work to drop once the device has stopped.
    pub work: VecDeque<Work>,
}

impl Ticket {
    /// Accepts the request. May be called once.
    pub fn accept(&self, setup: Setup) -> Reply<Result<Handles, NetError>> {
        let (reply, receiver) = reply();
        self.mailbox.send(Command::Accept { number: self.number, setup, reply });
        receiver
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let private_data = mem::take(&mut self.private_data);
        let work = mem::take(&mut self.work);
        self.mailbox.send(Command::Close { number: self.number, private_data, work });
    }
}

/// Starts a thread that listens at `address`, and returns once it does. The thread ends with its last connection.
pub(super) async fn listen(address: SocketAddr, memory: Arc<BufferMemory>) -> Result<Arc<Backlog>, String> {
    let event = sys::eventfd().map_err(|error| error.to_string())?;
    let mailbox = Arc::new(Mailbox { commands: SegQueue::new(), event });
    let backlog = Arc::new(Backlog {
        requests: SegQueue::new(),
        waker: AtomicWaker::new(),
        mailbox: Arc::clone(&mailbox),
    });
    let (weak, (sender, started)) = (Arc::downgrade(&backlog), reply::<Result<(), String>>());
    let body = move || {
        sys::unpin_thread();
        match open(address, &memory) {
            Ok((channel, listener)) => {
                sender.send(Ok(Ok(())));
                let listener = Some(listener);
                let connections = BTreeMap::new();
                Manager { address, channel, listener, connections, mailbox, backlog: weak, accepted: 0 }
                    .run();
            }
            Err(error) => sender.send(Ok(Err(error))),
        }
    };
    thread::Builder::new().name("rdma".to_owned()).spawn(body).map_err(|error| error.to_string())?;
    started.await.map_err(|error| error.to_string())??;
    Ok(backlog)
}

/// The domain is dropped first, as in a [`Connection`].
struct Listener {
    domain: Rc<Domain>,
    id: Id,
}

fn explain_bind_error(error: &io::Error) -> String {
    match error.raw_os_error() {
        Some(libc::ENODEV | libc::EADDRNOTAVAIL) => NO_DEVICE.to_owned(),
        _ => error.to_string(),
    }
}

fn open(address: SocketAddr, memory: &BufferMemory) -> Result<(Rc<Channel>, Listener), String> {
    let channel = Channel::open(Library::get()?).map_err(|error| {
        format!(
            "no RDMA device is usable ({error}); check 'rdma link', the kernel module rdma_ucm, the package \
             ibverbs-providers, and access to /dev/infiniband"
        )
    })?;
    let id = channel.bind(address).map_err(|error| explain_bind_error(&error))?;
    // With iWARP, a peer could write to any memory that an RDMA READ can fill.
    if !id.is_infiniband().ok_or(NO_DEVICE)? {
        return Err("iWARP is not supported; use RoCE or InfiniBand".to_owned());
    }
    // SAFETY: the ID has a device. Each owner of the domain has an ID on that device, and drops it afterwards.
    let domain = unsafe { Domain::new(&id, memory) }.map_err(|error| {
        format!("cannot register the I/O buffers with the device ({error}); check the limit on locked memory")
    })?;
    let listener = Listener { domain: Rc::new(domain), id };
    listener.id.listen().map_err(|error| error.to_string())?;
    Ok((channel, listener))
}

struct Manager {
    address: SocketAddr,
    channel: Rc<Channel>,
    listener: Option<Listener>,
    /// The connection of each [`Ticket`], by number.
    connections: BTreeMap<usize, (Connection, Arc<Status>)>,
    mailbox: Arc<Mailbox>,
    backlog: Weak<Backlog>,
    /// Counts acceptances, and wraps around.
    accepted: u16,
}

impl Manager {
    fn run(mut self) {
        while self.listener.is_some() || !self.connections.is_empty() {
            self.wait();
            while let Some(command) = self.mailbox.commands.pop() {
                self.execute(command);
            }
            for _ in 0..EVENTS_PER_ROUND {
                match self.channel.next_event() {
                    Ok(event) => self.handle(event),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    Err(error) => {
                        tracing::debug!(%error, "cannot read an event of the RDMA connection manager");
                        thread::sleep(ERROR_PAUSE);
                        break;
                    }
                }
            }
        }
    }

    /// Blocks until there may be a command or an event.
    fn wait(&self) {
        let descriptors = [self.channel.fd(), self.mailbox.event.as_fd()];
        // After an interruption, the caller finds nothing and waits again.
        let _ =
            rustix::event::poll(&mut descriptors.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)), None);
        sys::take_eventfd(self.mailbox.event.as_fd());
    }

    fn execute(&mut self, command: Command) {
        match command {
            Command::Accept { number, setup, reply } => reply.send(Ok(self.accept(number, &setup))),
            Command::Close { number, private_data, work } => {
                if let Some((mut connection, _)) = self.connections.remove(&number) {
                    connection.reject(&private_data);
                    connection.work.extend(work);
                }
            }
            Command::StopListening => self.listener = None,
        }
    }

    fn accept(&mut self, number: usize, setup: &Setup) -> Result<Handles, NetError> {
        let (connection, _) = self.connections.get_mut(&number).ok_or(NetError::Reset)?;
        self.accepted = self.accepted.wrapping_add(1);
        let handles = connection.prepare(setup, self.accepted).map_err(|error| {
            tracing::debug!(%error, "cannot create an RDMA queue pair");
            // The connection manager reports this for a request that its peer has withdrawn.
            if error.kind() == io::ErrorKind::InvalidInput {
                NetError::Reset
            } else {
                NetError::Exhausted(error.to_string())
            }
        })?;
        connection.accept(setup).map_err(|error| {
            tracing::debug!(%error, "cannot accept an RDMA connection");
            NetError::Reset
        })?;
        Ok(handles)
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Request { id, peer: Some(peer), private_data, read_depth } => {
                self.offer(id, peer, private_data, read_depth);
            }
            Event::Request { .. } | Event::Established => {}
            Event::Ended(number) => {
                if let Some((_, status)) = self.connections.get(&number) {
                    status.end();
                } else if self.listener.take_if(|listener| listener.id.number() == number).is_some()
                    && let Some(backlog) = self.backlog.upgrade()
                {
                    backlog.push(Err(NetError::Other(
                        "the RDMA device was removed, or its address has moved".to_owned(),
                    )));
                }
            }
        }
    }

    /// Passes a request to the listener's task if there is room. Destroying an ID rejects its request.
    fn offer(&mut self, id: Id, peer: SocketAddr, private_data: Vec<u8>, read_depth: u8) {
        let backlog = self.backlog.upgrade().filter(|backlog| backlog.requests.len() < BACKLOG);
        let (Some(backlog), Some(listener), number) = (backlog, &self.listener, id.number()) else { return };
        let Some(connection) = Connection::new(id, &listener.domain) else { return };
        let mailbox = Arc::clone(&self.mailbox);
        let status = Arc::<Status>::default();
        self.connections.insert(number, (connection, Arc::clone(&status)));
        let handle =
            Box::new(Ticket { mailbox, number, status, private_data: Vec::new(), work: VecDeque::new() });
        let read_depth = read_depth.min(listener.domain.read_depth_max);
        backlog.push(Ok(ConnectRequest { peer, local: self.address, private_data, read_depth, handle }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_device_may_be_an_inaccessible_one() {
        let explain = |code| explain_bind_error(&io::Error::from_raw_os_error(code));
        assert!(explain(libc::ENODEV).contains("/dev/infiniband"));
        assert!(!explain(libc::EADDRINUSE).contains("/dev/infiniband"));
    }
}
