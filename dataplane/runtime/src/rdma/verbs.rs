//! Owners of the objects of rdma-core. Creating and destroying them may take milliseconds, so only a listener's thread
//! does. Reactors use [`Handles`].
//!
//! Fields are declared in the order in which they must be destroyed.

use std::collections::VecDeque;
use std::ffi::c_int;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::BorrowedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::{io, mem, ptr, slice};

use ashlar_env::buf::MAX_BYTES;
use ashlar_env::rdma::{Setup, Work};
use rustix::io::ioctl_fionbio;
use socket2::SockAddr;

use super::abi::{self, Library, Segment, WorkCompletion, WorkRequest};
use super::send_queue::{Layout, Shared};
use crate::memory::BufferMemory;
use crate::sys::check;
use crate::uring::SlabRange;

/// The number of connection requests that may wait in the kernel, and also in this process.
pub(super) const BACKLOG: usize = 1024;
/// The retry count that means "without limit".
const RETRY_FOREVER: u8 = 7;

fn created<T>(pointer: *mut T) -> io::Result<*mut T> {
    if pointer.is_null() { Err(io::Error::last_os_error()) } else { Ok(pointer) }
}

/// Converts the result of a verb that returns an error number.
fn succeeded(result: c_int) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(result.saturating_abs())) }
}

/// An object and its destructor.
struct Owned<T> {
    pointer: *mut T,
    destroy: unsafe extern "C" fn(*mut T) -> c_int,
}

impl<T> Owned<T> {
    /// Takes the result of a constructor.
    ///
    /// # Safety
    /// `pointer` must be null, or a new object that `destroy` destroys. Its parents must outlive it.
    unsafe fn new(pointer: *mut T, destroy: unsafe extern "C" fn(*mut T) -> c_int) -> io::Result<Self> {
        Ok(Self { pointer: created(pointer)?, destroy })
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        // SAFETY: by the contract of `new`. A failure, as after the removal of the device, only leaks the object.
        unsafe { (self.destroy)(self.pointer) };
    }
}

/// Zeroed anonymous memory. Its pages stay pinned while they are registered, even after it is dropped.
struct Memory(SlabRange);

impl Memory {
    fn map(bytes: usize) -> io::Result<Self> {
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: a fresh anonymous mapping touches no memory that exists.
        let start = unsafe { libc::mmap(ptr::null_mut(), bytes, access, flags, -1, 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Self(SlabRange { address: start.expose_provenance(), bytes }))
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        // SAFETY: the mapping is ours, and its users are gone.
        unsafe { libc::munmap(ptr::with_exposed_provenance_mut(self.0.address), self.0.bytes) };
    }
}

/// The connection manager's queue of events, for one listener and its connections.
pub(super) struct Channel {
    library: &'static Library,
    pointer: *mut abi::EventChannel,
}

/// An event of the connection manager.
pub(super) enum Event {
    Request {
        id: Id,
        peer: Option<SocketAddr>,
        private_data: Vec<u8>,
        read_depth: u8,
    },
    Established,
    /// The connection or listener with this [`Id::number`] is no longer usable.
    Ended(usize),
}

impl Channel {
    pub fn open(library: &'static Library) -> io::Result<Rc<Self>> {
        // SAFETY: the function has no preconditions.
        let pointer = created(unsafe { (library.rdma_create_event_channel)() })?;
        let channel = Rc::new(Self { library, pointer });
        ioctl_fionbio(channel.fd(), true)?;
        Ok(channel)
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the descriptor is open until the channel is destroyed.
        unsafe { BorrowedFd::borrow_raw((*self.pointer).fd) }
    }

    /// Returns an ID that is bound to `address`.
    pub fn bind(self: &Rc<Self>, address: SocketAddr) -> io::Result<Id> {
        let library = self.library;
        let mut pointer = ptr::null_mut();
        // SAFETY: the channel is valid, and outlives the new ID.
        let raw = unsafe {
            check((library.rdma_create_id)(
                self.pointer,
                &raw mut pointer,
                ptr::null_mut(),
                abi::PORT_SPACE_TCP,
            ))?;
            Owned::new(pointer, library.rdma_destroy_id)?
        };
        let address = SockAddr::from(address);
        // SAFETY: the ID and the address are valid.
        check(unsafe { (library.rdma_bind_addr)(pointer, address.as_ptr().cast()) })?;
        Ok(Id { raw, channel: Rc::clone(self) })
    }

    /// Returns the next event, or fails with [`io::ErrorKind::WouldBlock`].
    pub fn next_event(self: &Rc<Self>) -> io::Result<Event> {
        let library = self.library;
        let mut event = ptr::null_mut();
        // SAFETY: the channel is valid. The event and its private data are valid until it is acknowledged, which
        // happens before its ID can be destroyed. The ID of a request is new.
        unsafe {
            check((library.rdma_get_cm_event)(self.pointer, &raw mut event))?;
            let id = (*event).id;
            let parameters = (*event).parameters;
            let result = match (*event).kind {
                abi::EVENT_CONNECT_REQUEST => {
                    Owned::new(id, library.rdma_destroy_id).map(|raw| Event::Request {
                        id: Id { raw, channel: Rc::clone(self) },
                        peer: ip_address((*id).peer),
                        private_data: if parameters.private_data.is_null() {
                            Vec::new()
                        } else {
                            slice::from_raw_parts(
                                parameters.private_data,
                                parameters.private_data_bytes.into(),
                            )
                            .to_vec()
                        },
                        read_depth: parameters.initiator_depth,
                    })
                }
                abi::EVENT_ESTABLISHED => Ok(Event::Established),
                _ => Ok(Event::Ended(id.addr())),
            };
            (library.rdma_ack_cm_event)(event);
            result
        }
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        // SAFETY: every ID holds a reference to its channel, so all are destroyed.
        unsafe { (self.library.rdma_destroy_event_channel)(self.pointer) };
    }
}

fn ip_address(storage: libc::sockaddr_storage) -> Option<SocketAddr> {
    match c_int::from(storage.ss_family) {
        libc::AF_INET => {
            // SAFETY: the storage is large enough for any address, and has one of this family.
            let address: libc::sockaddr_in = unsafe { mem::transmute_copy(&storage) };
            Some(
                (Ipv4Addr::from(u32::from_be(address.sin_addr.s_addr)), u16::from_be(address.sin_port))
                    .into(),
            )
        }
        libc::AF_INET6 => {
            // SAFETY: as above.
            let address: libc::sockaddr_in6 = unsafe { mem::transmute_copy(&storage) };
            Some((Ipv6Addr::from(address.sin6_addr.s6_addr), u16::from_be(address.sin6_port)).into())
        }
        _ => None,
    }
}

/// A listener or a connection. The context of its device is valid for as long as any ID on that device exists.
pub(super) struct Id {
    raw: Owned<abi::Id>,
    channel: Rc<Channel>,
}

impl Id {
    /// Returns a number that no other existing ID has.
    pub fn number(&self) -> usize {
        self.raw.pointer.addr()
    }

    fn context(&self) -> *mut abi::Context {
        // SAFETY: the ID is valid.
        unsafe { (*self.raw.pointer).context }
    }

    /// Returns true for InfiniBand and RoCE, and `None` if the ID has no device.
    pub fn is_infiniband(&self) -> Option<bool> {
        let context = self.context();
        // SAFETY: a context and its device are valid while an ID refers to them.
        (!context.is_null()).then(|| unsafe { (*(*context).device).transport } == abi::TRANSPORT_INFINIBAND)
    }

    pub fn listen(&self) -> io::Result<()> {
        // SAFETY: the ID is valid.
        check(unsafe { (self.channel.library.rdma_listen)(self.raw.pointer, BACKLOG as c_int) }).map(drop)
    }

    /// Rejects a request. It has no effect if the peer has given up.
    pub fn reject(&self, private_data: &[u8]) {
        let data = private_data.as_ptr();
        let bytes = private_data.len() as u8;
        // SAFETY: the ID is valid, and the data has at least this length.
        unsafe { (self.channel.library.rdma_reject)(self.raw.pointer, data, bytes) };
    }
}

/// A protection domain in which the node's buffers are registered. No peer may access them.
pub(super) struct Domain {
    _regions: Vec<Owned<abi::Mr>>,
    pd: Owned<abi::Pd>,
    _zeroes: Memory,
    shared: Arc<Shared>,
    pub read_depth_max: u8,
    context: *mut abi::Context,
}

/// Pins `range`, and returns its region and its local key.
///
/// # Safety
/// `pd` must be valid, and outlive the region.
unsafe fn register(
    library: &Library,
    pd: *mut abi::Pd,
    range: SlabRange,
) -> io::Result<(Owned<abi::Mr>, u32)> {
    let start = ptr::with_exposed_provenance_mut(range.address);
    // SAFETY: the kernel checks the range. The device accesses it only for this side's requests.
    unsafe {
        let region = (library.ibv_reg_mr)(pd, start, range.bytes, abi::ACCESS_LOCAL_WRITE);
        Ok((Owned::new(region, library.ibv_dereg_mr)?, (*region).local_key))
    }
}

impl Domain {
    /// Creates a domain on the device of `id`, and registers all slabs.
    ///
    /// # Safety
    /// `id` must have a device, and some ID on that device must exist for as long as the domain does.
    pub unsafe fn new(id: &Id, memory: &BufferMemory) -> io::Result<Self> {
        let library = id.channel.library;
        let context = id.context();
        let mut attributes = abi::DeviceAttributes::default();
        // SAFETY: the caller keeps the context valid.
        let pd = unsafe {
            succeeded((library.ibv_query_device)(context, &raw mut attributes))?;
            Owned::new((library.ibv_alloc_pd)(context), library.ibv_dealloc_pd)?
        };
        let zeroes = Memory::map(MAX_BYTES)?;
        let mut regions = Vec::new();
        let mut key_of = |range: SlabRange| -> io::Result<u32> {
            // SAFETY: `regions` is dropped before `pd`, both here and in the domain.
            let (region, key) = unsafe { register(library, pd.pointer, range) }?;
            regions.push(region);
            Ok(key)
        };
        let mut slabs = Vec::new();
        for &(slab, _) in memory.hosts.iter().chain(&memory.internal) {
            slabs.push((slab, key_of(slab)?));
        }
        slabs.sort_by_key(|(slab, _)| slab.address);
        let shared = Arc::new(Shared {
            slabs,
            zeroes: Segment { address: zeroes.0.address as u64, bytes: 0, key: key_of(zeroes.0)? },
            can_invalidate: attributes.capabilities & abi::DEVICE_CAN_INVALIDATE != 0,
        });
        let read_depth_max = attributes.read_depth_max.clamp(0, u8::MAX.into()) as u8;
        Ok(Self { _regions: regions, pd, _zeroes: zeroes, shared, read_depth_max, context })
    }
}

/// A reactor's access to a queue pair. It is valid until the [`Connection`] is dropped.
#[derive(Clone)]
pub(super) struct Handles {
    library: &'static Library,
    context: *mut abi::Context,
    qp: *mut abi::Qp,
    cq: *mut abi::Cq,
    channel: *mut abi::CompletionChannel,
    pub layout: Layout,
    pub shared: Arc<Shared>,
}

// SAFETY: the verbs may be called from any thread.
unsafe impl Send for Handles {}

/// Requests that are passed to the device in one call.
#[derive(Default)]
pub(super) struct Batch {
    requests: Vec<WorkRequest>,
    segments: Vec<Segment>,
}

impl Batch {
    pub fn push(&mut self, request: WorkRequest, segment: Segment) {
        self.requests.push(WorkRequest { segment_count: (segment.bytes > 0).into(), ..request });
        self.segments.push(segment);
    }

    pub fn push_receive(&mut self, layout: &Layout, index: u16) {
        self.push(WorkRequest { id: index.into(), ..WorkRequest::default() }, layout.receive_buffer(index));
    }

    /// Posts all requests, and empties the batch.
    ///
    /// # Safety
    /// As for [`Handles::post`].
    unsafe fn post(&mut self, qp: *mut abi::Qp, post: abi::Post) -> io::Result<()> {
        let count = self.requests.len();
        let mut refused = ptr::null_mut();
        if count == 0 {
            return Ok(());
        }
        let requests = self.requests.as_mut_ptr();
        let segments = self.segments.as_mut_ptr();
        // SAFETY: both vectors have `count` entries, and the verb does not keep pointers to them.
        let result = unsafe {
            for at in 0..count {
                let request = requests.add(at);
                (*request).segments = segments.add(at).expose_provenance();
                (*request).next = if at + 1 < count { request.add(1).expose_provenance() } else { 0 };
            }
            post(qp, requests, &raw mut refused)
        };
        self.requests.clear();
        self.segments.clear();
        succeeded(result)
    }
}

impl Handles {
    /// Posts `receives`, and then `sends`.
    ///
    /// # Safety
    /// The handles must be valid. The memory of each request belongs to the device until the request has completed
    /// or the connection has been dropped.
    pub unsafe fn post(&self, receives: &mut Batch, sends: &mut Batch) -> io::Result<()> {
        // SAFETY: guaranteed by the caller.
        unsafe {
            let received = receives.post(self.qp, (*self.context).post_receive);
            received.and(sends.post(self.qp, (*self.context).post_send))
        }
    }

    /// Fills the start of `completions`, and returns their number.
    ///
    /// # Safety
    /// The handles must be valid.
    pub unsafe fn poll(&self, completions: &mut [WorkCompletion]) -> io::Result<usize> {
        // SAFETY: the verb writes no more than the given number of entries.
        let count = unsafe {
            ((*self.context).poll_cq)(self.cq, completions.len() as c_int, completions.as_mut_ptr())
        };
        usize::try_from(count).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Makes the next completion signal [`Self::fd`].
    ///
    /// # Safety
    /// The handles must be valid.
    pub unsafe fn arm(&self) -> io::Result<()> {
        // SAFETY: guaranteed by the caller.
        succeeded(unsafe { ((*self.context).request_notification)(self.cq, 0) })
    }

    /// Consumes all signals.
    ///
    /// # Safety
    /// The handles must be valid.
    pub unsafe fn take_signals(&self) -> io::Result<()> {
        let mut cq = ptr::null_mut();
        let mut user_data = ptr::null_mut();
        // SAFETY: guaranteed by the caller. Each event is acknowledged, so the queue can be destroyed at any time.
        unsafe {
            while (self.library.ibv_get_cq_event)(self.channel, &raw mut cq, &raw mut user_data) == 0 {
                (self.library.ibv_ack_cq_events)(cq, 1);
            }
        }
        let error = io::Error::last_os_error();
        if error.kind() == io::ErrorKind::WouldBlock { Ok(()) } else { Err(error) }
    }

    /// Returns the non-blocking descriptor that is readable while there are signals.
    ///
    /// # Safety
    /// The handles must be valid while the result is in use.
    pub unsafe fn fd(&self) -> BorrowedFd<'_> {
        // SAFETY: guaranteed by the caller.
        unsafe { BorrowedFd::borrow_raw((*self.channel).fd) }
    }
}

/// The source of a completion queue's signals.
struct CompletionChannel {
    pointer: *mut abi::CompletionChannel,
    destroy: unsafe extern "C" fn(*mut abi::CompletionChannel) -> c_int,
}

impl Drop for CompletionChannel {
    fn drop(&mut self) {
        // After the removal of the device, rdma-core fails to destroy the queue, and then refuses the channel.
        // SAFETY: the channel is ours. A refused channel is still allocated, and nothing uses its descriptor again.
        unsafe {
            if (self.destroy)(self.pointer) == libc::EBUSY {
                libc::close((*self.pointer).fd);
            }
        }
    }
}

/// The memory and the completion queue of a queue pair.
struct Resources {
    _region: Owned<abi::Mr>,
    _memory: Memory,
    _cq: Owned<abi::Cq>,
    _channel: CompletionChannel,
}

/// A connection, from its request onward. Dropping it disconnects.
pub(super) struct Connection {
    /// Incomplete work. Its buffers are freed once the device has stopped.
    pub work: VecDeque<Work>,
    resources: Option<Resources>,
    is_accepted: bool,
    domain: Rc<Domain>,
    id: Id,
}

impl Connection {
    /// Takes a request to the listener of `domain`. Returns `None`, and so rejects it, if it is on another device.
    pub fn new(id: Id, domain: &Rc<Domain>) -> Option<Self> {
        (id.context() == domain.context).then(|| Self {
            work: VecDeque::new(),
            resources: None,
            is_accepted: false,
            domain: Rc::clone(domain),
            id,
        })
    }

    /// Creates the queue pair, and posts all receive buffers. `sequence` spreads interrupts over the device's vectors.
    pub fn prepare(&mut self, setup: &Setup, sequence: u16) -> io::Result<Handles> {
        assert!(self.resources.is_none(), "a request is accepted only once");
        let library = self.id.channel.library;
        let id = self.id.raw.pointer;
        let context = self.domain.context;
        let pd = self.domain.pd.pointer;
        let layout = Layout::new(setup);
        let memory = Memory::map(layout.total_bytes())?;
        let entries = c_int::from(setup.receives) + c_int::from(setup.send_depth);
        // SAFETY: the ID keeps the context valid. The objects are dropped in reverse order, after the queue pair and
        // before the domain. No one accesses the receive buffers until they complete.
        unsafe {
            let pointer = created((library.ibv_create_comp_channel)(context))?;
            let channel = CompletionChannel { pointer, destroy: library.ibv_destroy_comp_channel };
            let vector = c_int::from(sequence) % (*context).interrupt_vectors.max(1);
            let cq = (library.ibv_create_cq)(context, entries, ptr::null_mut(), channel.pointer, vector);
            let owned_cq = Owned::new(cq, library.ibv_destroy_cq)?;
            let (region, key) = register(library, pd, memory.0)?;
            let mut attributes = abi::QpAttributes {
                user_data: 0,
                send_cq: cq,
                receive_cq: cq,
                shared_receive_queue: 0,
                send_depth: setup.send_depth.into(),
                receive_depth: setup.receives.into(),
                send_segments: 1,
                receive_segments: 1,
                inline_bytes: 0,
                kind: abi::RELIABLE_CONNECTED,
                signals_all: 1,
            };
            check((library.rdma_create_qp)(id, pd, &raw mut attributes))?;
            let layout = Layout { address: memory.0.address, key, ..layout };
            let shared = Arc::clone(&self.domain.shared);
            let handles =
                Handles { library, context, qp: (*id).qp, cq, channel: channel.pointer, layout, shared };
            self.resources =
                Some(Resources { _region: region, _memory: memory, _cq: owned_cq, _channel: channel });
            ioctl_fionbio(handles.fd(), true)?;
            let mut receives = Batch::default();
            (0..setup.receives).for_each(|index| receives.push_receive(&layout, index));
            handles.post(&mut receives, &mut Batch::default())?;
            Ok(handles)
        }
    }

    /// Accepts the request, after [`Self::prepare`]. The peer gets no resources for RDMA READs of its own.
    pub fn accept(&mut self, setup: &Setup) -> io::Result<()> {
        let mut parameters = abi::Parameters {
            private_data: setup.private_data.as_ptr(),
            private_data_bytes: setup.private_data.len() as u8,
            responder_resources: 0,
            initiator_depth: setup.read_depth,
            flow_control: 1,
            retries: 0,
            receiver_not_ready_retries: RETRY_FOREVER,
            shared_receive_queue: 0,
            qp_number: 0,
        };
        // SAFETY: the ID is valid, and the private data has at least the given length.
        check(unsafe { (self.id.channel.library.rdma_accept)(self.id.raw.pointer, &raw mut parameters) })?;
        self.is_accepted = true;
        Ok(())
    }

    /// Rejects the request, unless it was accepted.
    pub fn reject(&self, private_data: &[u8]) {
        if !self.is_accepted {
            self.id.reject(private_data);
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if self.resources.is_none() {
            return;
        }
        let library = self.id.channel.library;
        let id = self.id.raw.pointer;
        // SAFETY: the ID has a queue pair, which no reactor uses any more. `rdma_destroy_qp` would hide the result.
        let result = unsafe {
            (library.rdma_disconnect)(id);
            (library.ibv_destroy_qp)(ptr::replace(&raw mut (*id).qp, ptr::null_mut()))
        };
        // EIO means that the kernel has destroyed it together with the device.
        if result != 0 && result != libc::EIO {
            let error = io::Error::from_raw_os_error(result);
            tracing::error!(%error, "cannot destroy an RDMA queue pair; its buffers are lost");
            mem::forget((mem::take(&mut self.work), self.resources.take()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::IntoRawFd;
    use std::os::unix::net::UnixStream;
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_descriptor_of_a_removed_device_is_closed() {
        extern "C" fn refuse(_: *mut abi::CompletionChannel) -> c_int {
            libc::EBUSY
        }
        let (descriptor, mut peer) = UnixStream::pair().unwrap();
        // SAFETY: the structure consists of integers.
        let mut raw: abi::CompletionChannel = unsafe { mem::zeroed() };
        raw.fd = descriptor.into_raw_fd();
        drop(CompletionChannel { pointer: &raw mut raw, destroy: refuse });
        peer.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        assert_eq!(peer.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn addresses_of_both_families_are_decoded() {
        for text in ["192.0.2.1:4420", "[2001:db8::1]:258"] {
            let address: SocketAddr = text.parse().unwrap();
            // SAFETY: a `SockAddr` holds an initialized `sockaddr_storage`.
            let storage = unsafe { SockAddr::from(address).as_ptr().cast::<libc::sockaddr_storage>().read() };
            assert_eq!(ip_address(storage), Some(address));
        }
    }
}
