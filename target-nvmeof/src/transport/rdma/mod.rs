//! Sans-IO state machine of one NVMe/RDMA connection. It turns received capsules into command and data events, and
//! completions into work requests. It handles keyed SGLs and the depths of the queue pair, but does not interpret
//! commands.
//!
//! [`negotiate`] sizes the queue pair. The caller then loops: pass each completion to [`RdmaTransport::received`] or
//! [`RdmaTransport::completed`]; handle the events of [`QueueTransport`]; supply buffers while
//! [`RdmaTransport::buffer_request`] asks for them; post the work from [`RdmaTransport::poll_work`].
//!
//! **Memory.** A command keeps its receive buffer until its response is the next to be posted. A host that exceeds
//! its queue, or accepts no responses, therefore only stalls itself, and the queues here have a few entries per receive
//! buffer. Data is bounded as for TCP: [`RECEIVING_BYTES_MAX`] for outstanding RDMA READs, and [`SENDING_BYTES_MAX`] for
//! replies, or 16 KiB before an I/O queue is connected.
//!
//! ```text
//! command:  Free -> Arrived -+-> Executing -> Free                    no data, or data to the host (RDMA WRITE)
//!                            +-> WaitBuffer -> Executing              in-capsule data
//!                            +-> WaitBuffer -> Reading -> Executing   data from the host (RDMA READ)
//! ```

mod send_queue;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

use ashlar_env::buf::PoolPlan;
use ashlar_env::clock::Instant;
use ashlar_env::memcpy::{self, CopyPath};
use ashlar_env::rdma::{Completion, RemoteMemory, Setup, Work};
use ashlar_env::share::ProjectNumber;
use ashlar_env::{Buf, BufMut, BufPool};
use zerocopy::little_endian::U16;
use zerocopy::{FromBytes, FromZeros, IntoBytes};

use super::commands::{Commands, InsertError, State};
use super::{Admission, Event, QueueTransport, RECEIVING_BYTES_MAX, SENDING_BYTES_MAX, Slot, Transfer};
use crate::limits::{ADMIN_QUEUE_ENTRIES_MAX, Limits, RDMA_IN_CAPSULE_BYTES};
use crate::view::Fabric;
use crate::wire::rdma::{CmAccept, CmError, CmRequest, KeyedSgl};
use crate::wire::sqe::{Fuse, SGL_IN_CAPSULE, SGL_TRANSPORT, Sgl, admin};
use crate::wire::{Cqe, Sqe, Status};
use send_queue::SendQueue;

/// The size of a receive buffer in bytes: the largest command capsule.
pub const CAPSULE_BYTES_MAX: usize = size_of::<Sqe>() + RDMA_IN_CAPSULE_BYTES as usize;
/// The silence after which an admin queue is probed. Nothing else would reveal a dead host that uses no keep-alive.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(120);
/// Backpressure threshold in bytes of any connection but an I/O queue.
const SENDING_BYTES_ADMIN: usize = 16 << 10;

/// Validates a connection request, and returns the dimensions of its queue pair. `read_depth` is the number of concurrent
/// RDMA READs that the connection can have.
///
/// # Errors
/// The status to reject the request with.
pub fn negotiate(private_data: &[u8], read_depth: u8, limits: &Limits) -> Result<Setup, CmError> {
    let Ok((request, _)) = CmRequest::read_from_prefix(private_data) else { return Err(CmError::Length) };
    if request.record_format.get() != 0 {
        return Err(CmError::RecordFormat);
    }
    let entries_max = match request.queue_id.get() {
        0 => ADMIN_QUEUE_ENTRIES_MAX,
        qid if qid <= limits.io_queues_max => limits.io_queue_entries_on(Fabric::Rdma),
        _ => return Err(CmError::QueueId),
    };
    if !(1..entries_max).contains(&request.send_queue_size.get()) {
        return Err(CmError::SendQueueSize);
    }
    if request.receive_queue_size.get() == 0 {
        return Err(CmError::ReceiveQueueSize);
    }
    if read_depth == 0 {
        return Err(CmError::ReadDepth);
    }
    let receives = request.send_queue_size.get() + 1;
    let accept = CmAccept { receive_queue_size: U16::new(receives), ..CmAccept::new_zeroed() };
    Ok(Setup {
        receives,
        receive_bytes: CAPSULE_BYTES_MAX,
        // A transfer and a response for each command.
        send_depth: 2 * receives,
        read_depth,
        private_data: Vec::from(accept.as_bytes()),
    })
}

/// The parts of a command's capsule besides its SQE.
#[derive(Clone, Copy, Default)]
struct Capsule {
    /// The index of its receive buffer.
    buffer: u16,
    in_capsule_bytes: u32,
    /// The SGL, if it is keyed. The SQE has an equivalent transport SGL instead.
    keyed: Option<KeyedSgl>,
    /// The length of the admitted transfer to the host, in bytes.
    to_host_bytes: u32,
}

/// The state machine of one NVMe/RDMA connection. See the module documentation.
pub struct RdmaTransport {
    buffers: BufPool,
    /// Capsules that have not been reported, oldest first.
    arrived: VecDeque<(Sqe, Capsule)>,
    commands: Commands,
    /// The capsule of the command in each slot.
    capsules: Vec<Capsule>,
    /// Commands whose data has no buffer yet, in the order in which they get one.
    waiting: VecDeque<Slot>,
    /// Commands with an incomplete RDMA READ, oldest first.
    reading: VecDeque<Slot>,
    reading_bytes: u32,
    read_depth: usize,
    /// Commands whose data is complete, but has not been reported.
    fetched: VecDeque<(Slot, Buf)>,
    send_queue: SendQueue,
    /// Number of submission queue entries; 0 before Connect.
    queue_entries: u16,
    queue_head: u16,
    no_flow_control: bool,
    is_io: bool,
    is_closed: bool,
    max_transfer_bytes: u32,
    step_timeout: Duration,
    /// Deadline of Connect or of the authentication; `None` once the queue is connected.
    step_deadline: Option<Instant>,
    /// When the host last sent a capsule, or was probed.
    heard_at: Instant,
}

impl RdmaTransport {
    /// Creates the transport for a queue pair that was accepted with `setup`.
    #[must_use]
    pub fn new(setup: &Setup, limits: &Limits, buffers: BufPool, now: Instant) -> Self {
        Self {
            buffers,
            arrived: VecDeque::new(),
            commands: Commands::before_connect(),
            capsules: Vec::new(),
            waiting: VecDeque::new(),
            reading: VecDeque::new(),
            reading_bytes: 0,
            read_depth: setup.read_depth.into(),
            fetched: VecDeque::new(),
            send_queue: SendQueue::new(setup.send_depth),
            queue_entries: 0,
            queue_head: 0,
            no_flow_control: false,
            is_io: false,
            is_closed: false,
            max_transfer_bytes: limits.max_transfer_bytes,
            step_timeout: limits.handshake_timeout,
            step_deadline: Some(now.plus(limits.handshake_timeout)),
            heard_at: now,
        }
    }

    /// Takes the `message` that has arrived in the receive buffer with the index `buffer`.
    pub fn received(&mut self, buffer: u16, message: &[u8], now: Instant) {
        let Ok((mut sqe, data)) = Sqe::read_from_prefix(message) else {
            // Without a command identifier, there can be no error response.
            self.is_closed = true;
            return;
        };
        let keyed = KeyedSgl::parse(&sqe.sgl);
        if let Some(keyed) = keyed {
            sqe.sgl = Sgl { length: keyed.length.into(), identifier: SGL_TRANSPORT, ..Sgl::new_zeroed() };
        }
        let capsule = Capsule { buffer, in_capsule_bytes: data.len() as u32, keyed, to_host_bytes: 0 };
        self.arrived.push_back((sqe, capsule));
        self.heard_at = now;
    }

    /// Takes the completion of a send, a write or a read.
    ///
    /// # Panics
    /// If no such work is incomplete.
    pub fn completed(&mut self, completion: Completion, now: Instant) {
        self.send_queue.completed(&completion, now);
        if let Completion::Read(buf) = completion {
            let slot = self.reading.pop_front().expect("a read completes only once");
            self.reading_bytes -= buf.len() as u32;
            self.data_fetched(slot, buf);
        }
    }

    /// Returns the next work to post, unless the send queue is full.
    pub fn poll_work(&mut self) -> Option<Work> {
        self.send_queue.pop()
    }

    /// Returns the command whose data gets the next buffer, and its length, unless that has to wait for earlier reads.
    fn next_transfer(&self) -> Option<(Slot, u32)> {
        let slot = *self.waiting.front()?;
        let len = self.sqe(slot).sgl.length.get();
        let may_read = self.reading.len() < self.read_depth
            && (self.reading.is_empty() || self.reading_bytes + len <= RECEIVING_BYTES_MAX);
        (may_read || self.capsule(slot).keyed.is_none()).then_some((slot, len))
    }

    /// Returns the pool and the size in bytes of the buffer that a command's data is waiting for, if any.
    #[must_use]
    pub fn buffer_request(&self) -> Option<(&BufPool, usize)> {
        self.next_transfer().map(|(_, len)| (&self.buffers, len as usize))
    }

    /// Returns the buffer for [`Self::buffer_request`], if there is one without waiting.
    #[must_use]
    pub fn try_allocate(&self) -> Option<BufMut> {
        let (slot, len) = self.next_transfer()?;
        if !self.is_io {
            // The peer may have no credentials, and have claimed the address, and so the quota, of another host.
            Some(BufPool::on_heap(PoolPlan { limits: [1; _] }).alloc_now(len as usize))
        } else if self.is_control(slot) || self.sqe(slot).fuse() == Fuse::Second {
            // The first command of a fused pair may hold the buffer that the second would wait for.
            Some(self.buffers.alloc_now(len as usize))
        } else {
            self.buffers.try_alloc(len as usize)
        }
    }

    /// Supplies the buffer for [`Self::buffer_request`]. `message` returns the contents of a receive buffer.
    ///
    /// # Panics
    /// If no buffer of this size is requested.
    pub fn supply_buffer<'a>(
        &mut self,
        mut buf: BufMut,
        message: impl FnOnce(u16) -> &'a [u8],
        now: Instant,
    ) {
        let (slot, len) = self.next_transfer().expect("a command is waiting for this buffer");
        assert_eq!(buf.len(), len as usize, "a buffer has the requested size");
        self.waiting.pop_front();
        let capsule = self.capsule(slot);
        if let Some(keyed) = capsule.keyed {
            self.commands.get_mut(slot).state = State::Reading;
            self.reading.push_back(slot);
            self.reading_bytes += len;
            self.send_queue.push(Work::Read(buf, keyed.memory), now);
        } else {
            let data = &message(capsule.buffer)[size_of::<Sqe>()..][..len as usize];
            memcpy::copy(CopyPath::NvmeReceive, &mut buf, data);
            self.data_fetched(slot, buf);
        }
    }

    fn data_fetched(&mut self, slot: Slot, buf: BufMut) {
        self.commands.get_mut(slot).state = State::Executing;
        self.fetched.push_back((slot, buf.freeze()));
    }

    fn capsule(&self, slot: Slot) -> Capsule {
        self.capsules[usize::from(slot.0)]
    }

    /// Returns true for an admin or Fabrics command. Its data has at most 4 KiB, and must not wait behind that of I/O.
    fn is_control(&self, slot: Slot) -> bool {
        !self.is_io || self.sqe(slot).opcode == admin::FABRICS
    }

    /// Validates the SGL of the command in `slot` against its transfer of `len` bytes, which is not empty.
    fn check_sgl(&self, slot: Slot, len: u32, from_host: bool) -> Result<(), Status> {
        let sgl = self.sqe(slot).sgl;
        let capsule = self.capsule(slot);
        let fits = match capsule.keyed {
            Some(keyed) => keyed.memory.address.checked_add(len.into()).is_some(),
            None if sgl.identifier != SGL_IN_CAPSULE => return Err(Status::SGL_TYPE_INVALID),
            None if !from_host => return Err(Status::INVALID_FIELD),
            None if sgl.address.get() != 0 => return Err(Status::SGL_OFFSET_INVALID),
            None => len <= capsule.in_capsule_bytes,
        };
        let is_valid = fits && sgl.length.get() == len && len <= self.max_transfer_bytes;
        if is_valid { Ok(()) } else { Err(Status::DATA_SGL_LENGTH_INVALID) }
    }

    /// Queues `data`, padded with zeros to the length of the command's transfer, and then the response.
    fn respond(&mut self, capsule: Capsule, mut cqe: Cqe, data: Option<Buf>, now: Instant) {
        // The host may send its next command as soon as it has the response.
        self.send_queue.push(Work::Receive(capsule.buffer), now);
        if let (Some(data), Some(KeyedSgl { memory, .. })) = (data, capsule.keyed) {
            let len = capsule.to_host_bytes as usize;
            let data = if data.len() > len { data.slice(0, len) } else { data };
            let filled = data.len();
            if filled > 0 {
                self.send_queue.push(Work::Write(data, memory), now);
            }
            if filled < len {
                let rest = RemoteMemory { address: memory.address + filled as u64, ..memory };
                self.send_queue.push(Work::Write(Buf::zeroes(len - filled), rest), now);
            }
        }
        cqe.sq_head = U16::new(if self.no_flow_control { u16::MAX } else { self.queue_head });
        let invalidate = capsule.keyed.filter(|keyed| keyed.invalidate).map(|keyed| keyed.memory.key);
        self.send_queue.push(Work::Send { message: zerocopy::transmute!(cqe), invalidate }, now);
    }

    /// Returns when the connection times out, unless the host makes progress.
    fn expiry(&self) -> Instant {
        self.send_queue.deadline().min(self.step_deadline.unwrap_or(Instant::FAR_FUTURE))
    }

    /// Returns when to probe the host. I/O queues need no probes, because they end with their admin queue.
    fn next_probe(&self) -> Instant {
        if self.is_io { Instant::FAR_FUTURE } else { self.heard_at.plus(PROBE_INTERVAL) }
    }
}

impl QueueTransport for RdmaTransport {
    const FABRIC: Fabric = Fabric::Rdma;

    fn next_event(&mut self, now: Instant) -> Option<Event> {
        if self.is_closed {
            return None;
        }
        if let Some((slot, data)) = self.fetched.pop_front() {
            return Some(Event::Data(slot, data));
        }
        while !self.is_congested() {
            let (sqe, capsule) = *self.arrived.front()?;
            let cid = sqe.cid.get();
            let inserted = self.commands.arrive(&sqe, capsule.in_capsule_bytes, true);
            if matches!(inserted, Err(InsertError::InUse))
                && let Some(holder) = self.commands.find(cid)
                && self.commands.release_parked(cid)
            {
                let buffer = self.capsule(holder).buffer;
                self.send_queue.push(Work::Receive(buffer), now);
                // The new command arrives with the next event.
                return Some(Event::Abandoned(cid));
            }
            self.arrived.pop_front();
            self.queue_head = (self.queue_head + 1).checked_rem(self.queue_entries).unwrap_or(0);
            match inserted {
                Ok(slot) => {
                    let index = usize::from(slot.0);
                    if self.capsules.len() <= index {
                        self.capsules.resize(index + 1, Capsule::default());
                    }
                    self.capsules[index] = capsule;
                    return Some(Event::Command(slot));
                }
                Err(InsertError::InUse) => {
                    // The key may be that of the other command, which still needs it.
                    let capsule = Capsule { keyed: None, ..capsule };
                    self.respond(capsule, Cqe::new(cid, Status::COMMAND_ID_CONFLICT, 0, 0), None, now);
                }
                Err(InsertError::Full) => {
                    self.is_closed = true;
                    break;
                }
            }
        }
        None
    }

    #[inline]
    fn sqe(&self, slot: Slot) -> &Sqe {
        &self.commands.get(slot).sqe
    }

    fn find(&self, cid: u16) -> Option<Slot> {
        self.commands.find(cid)
    }

    fn admit(&mut self, slot: Slot, transfer: Transfer, _: Instant) -> Admission {
        let entry = self.commands.get(slot);
        assert!(matches!(entry.state, State::Arrived { .. }), "a command must be admitted only once");
        if !entry.sqe.has_supported_pointers() {
            return Admission::Rejected(Status::INVALID_FIELD);
        }
        let (len, from_host) = match transfer {
            Transfer::None => (0, false),
            Transfer::ToHost(len) => (len, false),
            Transfer::FromHost(len) => (len, true),
        };
        if len > 0
            && let Err(status) = self.check_sgl(slot, len, from_host)
        {
            return Admission::Rejected(status);
        }
        if len == 0 || !from_host {
            self.capsules[usize::from(slot.0)].to_host_bytes = len;
            self.commands.get_mut(slot).state = State::Executing;
            return Admission::Ready(None);
        }
        self.commands.get_mut(slot).state = State::WaitBuffer { len };
        if self.is_control(slot) {
            // Ahead of I/O, but in order with its own kind.
            let at = self.waiting.iter().take_while(|waiting| self.is_control(**waiting)).count();
            self.waiting.insert(at, slot);
        } else {
            self.waiting.push_back(slot);
        }
        Admission::Waiting
    }

    fn park(&mut self, slot: Slot) {
        self.commands.park(slot);
    }

    fn complete(&mut self, slot: Slot, mut cqe: Cqe, data: Option<Buf>, now: Instant) {
        let entry = self.commands.release(slot);
        if matches!(entry.state, State::WaitBuffer { .. }) {
            self.waiting.retain(|waiting| *waiting != slot);
        }
        cqe.cid = entry.sqe.cid;
        self.respond(self.capsule(slot), cqe, data, now);
    }

    fn authenticating(&mut self, entries: u16, no_flow_control: bool, now: Instant) {
        (self.queue_entries, self.no_flow_control) = (entries, no_flow_control);
        self.step_deadline = Some(now.plus(self.step_timeout));
    }

    fn connected(&mut self, entries: u16, no_flow_control: bool, io: bool) {
        (self.queue_entries, self.no_flow_control, self.is_io) = (entries, no_flow_control, io);
        self.step_deadline = None;
        self.commands.resize(entries);
    }

    fn set_project(&mut self, project: Option<ProjectNumber>) {
        self.buffers.set_project(project);
    }

    #[inline]
    fn waits_for_buffer(&self) -> bool {
        !self.waiting.is_empty()
    }

    #[inline]
    fn pending_bytes(&self) -> usize {
        self.send_queue.written_bytes()
    }

    #[inline]
    fn is_congested(&self) -> bool {
        self.pending_bytes() > if self.is_io { SENDING_BYTES_MAX } else { SENDING_BYTES_ADMIN }
    }

    #[inline]
    fn has_output(&self) -> bool {
        !self.send_queue.is_idle()
    }

    fn deadline(&self) -> Instant {
        self.expiry().min(self.next_probe())
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.is_closed |= now >= self.expiry();
        if now >= self.next_probe() {
            // The host's device acknowledges an empty write without involving the host.
            self.send_queue.push(Work::Write(Buf::zeroes(0), RemoteMemory::default()), now);
            self.heard_at = now;
        }
    }

    #[inline]
    fn is_finished(&self) -> bool {
        self.is_closed
    }
}
