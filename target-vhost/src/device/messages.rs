//! The messages of the front end. Any that is invalid closes the connection.

use std::future::Future;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ashlar_env::disk::Durability;
use ashlar_env::ipc::{DESCRIPTORS_MAX, Ipc, IpcError, LocalStream};
use ashlar_env::time_slice::TimeSlice;
use ashlar_env::{Env, Instant, Volume};
use ashlar_target_common::connection::Timer;

use super::Device;
use super::queue::Queue;
use crate::block::{self, Status};
use crate::memory::{Fault, LOG_PAGE_BYTES, MEMORY_BYTES_MAX, REGIONS_MAX};
use crate::ring::{Ring, RingSetup};
use crate::wire::{
    self, EventKind, HEADER_BYTES, Header, PAYLOAD_BYTES_MAX, QUEUE_SIZE_MAX, QUEUES_MAX, Region, Request,
    feature, protocol,
};

/// The time within which the rest of a message must follow its first byte.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the requests of a stopping device may take before they are abandoned. It exceeds a takeover.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// The charge for a message in a time slice, in bytes. Most take several system calls.
const MESSAGE_COST_BYTES: usize = 64 << 10;

const FEATURES: u64 = feature::LOG_ALL
    | feature::INDIRECT_DESCRIPTORS
    | feature::EVENT_INDEX
    | feature::PROTOCOL
    | feature::VERSION_1;
const PROTOCOL_FEATURES: u64 = protocol::MULTIQUEUE
    | protocol::LOG_MEMORY
    | protocol::REPLY_ACK
    | protocol::BACKEND_CHANNEL
    | protocol::CONFIG
    | protocol::MEMORY_SLOTS;

fn invalid(cause: &str) -> IpcError {
    IpcError(cause.to_owned())
}

/// A whole message with its descriptors.
type Message<D> = (Header, Request, Vec<D>);

/// Assembles messages. It never reads beyond the end of one, so that descriptors stay with their message.
pub(super) struct Inbox<D> {
    bytes: [u8; HEADER_BYTES + PAYLOAD_BYTES_MAX],
    len: usize,
    descriptors: Vec<D>,
    /// When the current message must be complete, once it has had to wait for more bytes.
    deadline: Option<Instant>,
    timer: Timer,
}

impl<D> Default for Inbox<D> {
    fn default() -> Self {
        Self { bytes: [0; _], len: 0, descriptors: Vec::new(), deadline: None, timer: Timer::default() }
    }
}

impl<D> Inbox<D> {
    /// Returns the next message, or `None` at the end of the stream.
    fn poll(
        &mut self,
        env: &impl Env,
        stream: &impl LocalStream<Descriptor = D>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Message<D>>, IpcError>> {
        loop {
            let mut end = HEADER_BYTES;
            if self.len >= HEADER_BYTES {
                let header = Header::decode(&self.bytes).ok_or_else(|| invalid("a header is invalid"))?;
                end += header.payload_bytes;
                if self.len == end {
                    (self.len, self.deadline) = (0, None);
                    let request = Request::decode(header.code, &self.bytes[HEADER_BYTES..end])
                        .ok_or_else(|| IpcError(format!("request {} is unknown or invalid", header.code)))?;
                    return Poll::Ready(Ok(Some((header, request, std::mem::take(&mut self.descriptors)))));
                }
            }
            match stream.poll_receive(cx, &mut self.bytes[self.len..end], &mut self.descriptors)? {
                Poll::Ready(0) => return Poll::Ready(Ok(None)),
                Poll::Ready(count) => self.len += count,
                Poll::Pending if self.len == 0 => return Poll::Pending,
                Poll::Pending => {
                    let deadline = *self.deadline.get_or_insert_with(|| env.now().plus(MESSAGE_TIMEOUT));
                    if env.now() >= deadline {
                        return Poll::Ready(Err(invalid("a message is incomplete")));
                    }
                    ready!(self.timer.poll(env, cx, deadline));
                }
            }
            if self.descriptors.len() > DESCRIPTORS_MAX {
                return Poll::Ready(Err(invalid("a message has too many descriptors")));
            }
        }
    }
}

impl<E: Ipc, V: Volume, F: Future<Output = (crate::request::Request, Status)>> Device<E, V, F> {
    /// Handles the next message, or ends the connection if the front end has. Returns true if there was a message.
    pub(super) fn poll_message(
        &mut self,
        cx: &mut Context<'_>,
        slice: &mut TimeSlice,
    ) -> Result<bool, IpcError> {
        let Poll::Ready(message) = self.inbox.poll(&self.connection.env, &self.connection.stream, cx)? else {
            return Ok(false);
        };
        let Some((header, request, descriptors)) = message else {
            self.connection.end();
            return Ok(false);
        };
        if self.stopping.is_some() {
            return Err(invalid("a message has arrived before the reply to the previous one"));
        }
        slice.charge_transfer(MESSAGE_COST_BYTES);
        self.handle(header, request, descriptors)?;
        self.open_rings();
        Ok(true)
    }

    fn handle(
        &mut self,
        header: Header,
        request: Request,
        descriptors: Vec<E::Descriptor>,
    ) -> Result<(), IpcError> {
        // Surplus descriptors are closed.
        let mut descriptors = descriptors.into_iter();
        let mut descriptor = || descriptors.next().ok_or_else(|| invalid("a message lacks a descriptor"));
        match request {
            Request::GetFeatures => {
                return self.reply_with(header, FEATURES | block::features(&self.connection.info()));
            }
            Request::GetProtocolFeatures => return self.reply_with(header, PROTOCOL_FEATURES),
            Request::GetQueueCount => return self.reply_with(header, QUEUES_MAX.into()),
            Request::GetRegionCount => return self.reply_with(header, REGIONS_MAX as u64),
            Request::GetConfig { offset, bytes } => {
                let info = self.connection.info();
                self.known_blocks = Some(info.blocks);
                return self.reply(header, &wire::config_payload(offset, bytes, &block::config(&info)));
            }
            Request::GetRingBase(index) => {
                self.queue(index)?.kick = None;
                self.stopping = Some((index as usize, header));
                return Ok(());
            }
            Request::SetLog { bytes, offset } => {
                if bytes > MEMORY_BYTES_MAX / LOG_PAGE_BYTES {
                    return Err(invalid("the dirty log is too large"));
                }
                let log = self.connection.env.map_memory(&descriptor()?, offset, bytes)?;
                self.connection.memory.borrow_mut().log = Some(log);
                // This reply is not optional.
                return self.reply_with(header, 0);
            }
            Request::SetOwner | Request::SetProtocolFeatures(_) | Request::SetConfig => {}
            Request::SetFeatures(features) => self.set_features(features)?,
            Request::SetMemoryTable(regions) => {
                self.connection.memory.borrow_mut().regions.clear();
                for region in regions {
                    self.add_region(region, &descriptor()?)?;
                }
            }
            Request::AddRegion(region) => self.add_region(region, &descriptor()?)?,
            Request::RemoveRegion(removed) => {
                let is_removed = |region: Region| Region { offset: removed.offset, ..region } == removed;
                self.connection.memory.borrow_mut().regions.retain(|(region, _)| !is_removed(*region));
            }
            Request::SetBackendChannel => {
                self.channel = Some(self.connection.env.open_stream(descriptor()?)?);
            }
            Request::SetRingSize(index, size) => {
                if !size.is_power_of_two() || size > u32::from(QUEUE_SIZE_MAX) {
                    return Err(invalid("the size of a queue is not a power of two up to 1024"));
                }
                self.queue(index)?.size = Some(size as u16);
            }
            Request::SetRingAddresses(index, addresses) => self.queue(index)?.addresses = Some(addresses),
            Request::SetRingBase(index, base) => self.queue(index)?.base = base as u16,
            Request::EnableRing(index, is_enabled) => self.queue(index)?.is_enabled = is_enabled,
            Request::SetEvent(index, kind, has_descriptor) => {
                self.set_event(index, kind, has_descriptor.then(descriptor).transpose()?)?;
            }
        }
        if header.needs_reply { self.reply_with(header, 0) } else { Ok(()) }
    }

    fn reply(&self, header: Header, payload: &[u8]) -> Result<(), IpcError> {
        let stream = &self.connection.stream;
        match stream.send(&header.reply(payload)) {
            Err(error) if stream.is_open() => Err(error),
            // The next receive finds the end of the stream.
            _ => Ok(()),
        }
    }

    fn reply_with(&self, header: Header, value: u64) -> Result<(), IpcError> {
        self.reply(header, &value.to_le_bytes())
    }

    /// Returns the queue that the front end has named.
    fn queue(&mut self, index: u32) -> Result<&mut Queue<E>, IpcError> {
        if index >= u32::from(QUEUES_MAX) {
            return Err(IpcError(format!("there is no queue {index}; the maximum is {QUEUES_MAX} queues")));
        }
        while self.queues.len() <= index as usize {
            self.queues.push(Queue::new());
        }
        Ok(&mut self.queues[index as usize])
    }

    /// Accepts features that were not offered, if they are harmless: QEMU passes on those of its own part of the device.
    fn set_features(&mut self, features: u64) -> Result<(), IpcError> {
        if features & (feature::PACKED_RING | feature::ACCESS_PLATFORM) != 0 {
            return Err(invalid("packed queues and IOMMUs are not supported"));
        }
        self.features = features;
        let flushes = features & block::feature::FLUSH != 0;
        self.connection.durability.set(if flushes { Durability::Cached } else { Durability::Fua });
        let is_logging = features & feature::LOG_ALL != 0;
        self.connection.memory.borrow_mut().is_logging = is_logging;
        self.is_current |= !is_logging;
        if !self.is_current && self.common.may_warn(self.connection.env.now()) {
            tracing::warn!(
                socket = self.connection.path.as_str(),
                "a vhost-user-blk disk waits, because its guest is migrating or has left; cancel an unfinished migration"
            );
        }
        Ok(())
    }

    fn add_region(&self, region: Region, descriptor: &E::Descriptor) -> Result<(), IpcError> {
        let mut memory = self.connection.memory.borrow_mut();
        if !memory.has_space_for(region) {
            return Err(invalid("the guest's memory is too large, or has too many regions"));
        }
        memory
            .regions
            .push((region, self.connection.env.map_memory(descriptor, region.offset, region.bytes)?));
        Ok(())
    }

    fn set_event(
        &mut self,
        index: u32,
        kind: EventKind,
        descriptor: Option<E::Descriptor>,
    ) -> Result<(), IpcError> {
        let env = self.connection.env.clone();
        let queue = self.queue(index)?;
        match kind {
            EventKind::Kick => {
                let descriptor =
                    descriptor.ok_or_else(|| invalid("a queue without kicks is not supported"))?;
                queue.kick = Some(env.open_receiver(descriptor)?);
            }
            EventKind::Call => {
                queue.call = descriptor.map(|it| env.open_sender(it)).transpose()?;
                queue.owes_interrupt = true;
            }
            EventKind::Error => queue.error = descriptor.map(|it| env.open_sender(it)).transpose()?,
        }
        Ok(())
    }

    /// Opens the rings of the queues that are both started and enabled. It does not wait for a kick, which an earlier
    /// process may have consumed.
    fn open_rings(&mut self) {
        if !self.is_current && self.features & feature::LOG_ALL != 0 {
            return;
        }
        let has_event_index = self.features & feature::EVENT_INDEX != 0;
        for index in 0..self.queues.len() {
            let queue = &mut self.queues[index];
            if queue.ring.is_some() || queue.has_failed || !queue.is_running(self.features) {
                continue;
            }
            let ring = match (queue.size, queue.addresses) {
                (Some(size), Some(addresses)) => {
                    let setup = RingSetup { size, addresses, has_event_index };
                    Ring::open(&self.connection.memory.borrow(), setup)
                }
                _ => Err(Fault("it was started without a size or without addresses")),
            };
            match ring {
                Ok(ring) => {
                    (queue.ring, queue.owes_interrupt) = (Some(ring), true);
                    self.connection.queues.update(|count| count + 1);
                    (self.announced_blocks, self.stop_deadline) = (None, None);
                }
                Err(fault) => self.fail_queue(index, fault),
            }
        }
    }

    /// Answers the request that stops a queue, once that has nothing in flight. The guest may then reuse its memory,
    /// or continue on another machine. The front end hangs meanwhile, so requests that take too long are abandoned.
    pub(super) fn finish_stop(&mut self, cx: &mut Context<'_>) -> Result<(), IpcError> {
        let Some((index, header)) = self.stopping else { return Ok(()) };
        let queue = &mut self.queues[index];
        if !queue.is_idle() {
            let env = &self.connection.env;
            let deadline = *self.stop_deadline.get_or_insert_with(|| env.now().plus(STOP_TIMEOUT));
            while env.now() < deadline {
                if self.stop_timer.poll(env, cx, deadline).is_pending() {
                    return Ok(());
                }
            }
            if queue.in_flight > 0 {
                if self.connection.abandoned_queue.replace(Some(index)).is_none() {
                    self.connection.abort_queued();
                }
                // Only the end of an operation shows that it cannot take effect after its repetition.
                return Ok(());
            }
        }
        self.connection.abandoned_queue.set(None);
        if let Some(ring) = queue.ring.take() {
            queue.base = ring.base();
            self.connection.queues.update(|count| count - 1);
        }
        (queue.has_failed, self.stopping) = (false, None);
        let state = wire::ring_state(index as u32, queue.base.into());
        self.reply(header, &state)
    }
}
