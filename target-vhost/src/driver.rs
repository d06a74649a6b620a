//! The front end's and the guest's side of a device, without any I/O, for tests and the load generator.
//!
//! Like Linux, it uses one indirect table for each request, and event indexes. It panics if the device violates the
//! protocol.

use std::sync::atomic::{Ordering, fence};

use ashlar_env::ipc::SharedMemory;

use crate::block::{self, HEADER_BYTES, kind};
use crate::ring::{DESCRIPTOR_BYTES, has_passed};
use crate::wire::{EventKind, Reader, Region, Request, RingAddresses, Writer, feature, protocol};

/// The address of the memory in the guest.
pub const GUEST_ADDRESS: u64 = 1 << 20;
/// The address that the memory is said to have in the front end's process.
const USER_ADDRESS: u64 = 0x7f00_0000_0000;

/// The features that the driver accepts, if they are offered.
pub const FEATURES: u64 = feature::INDIRECT_DESCRIPTORS
    | feature::EVENT_INDEX
    | feature::PROTOCOL
    | feature::VERSION_1
    | block::feature::BLOCK_SIZE
    | block::feature::FLUSH
    | block::feature::MULTIQUEUE
    | block::feature::DISCARD
    | block::feature::WRITE_ZEROES;
/// The protocol features that the front end accepts, if they are offered.
pub const PROTOCOL_FEATURES: u64 = protocol::MULTIQUEUE
    | protocol::LOG_MEMORY
    | protocol::REPLY_ACK
    | protocol::BACKEND_CHANNEL
    | protocol::CONFIG;

/// The flag of a descriptor that has a successor.
const NEXT: u16 = 1;
/// The flag of a descriptor of a buffer that the device writes.
const WRITABLE: u16 = 2;
/// The flag of a descriptor that refers to a table of descriptors.
const INDIRECT: u16 = 4;

const PAGE_BYTES: u64 = 4096;
/// The size of a slot's table of descriptors, header and status.
const CONTROL_BYTES: u64 = 256;
/// Maximum number of descriptors in a slot's table.
pub const TABLE_ENTRIES_MAX: usize = 8;
const HEADER_OFFSET: u64 = TABLE_ENTRIES_MAX as u64 * DESCRIPTOR_BYTES;
const STATUS_OFFSET: u64 = HEADER_OFFSET + HEADER_BYTES as u64;
/// The status of a request that the device has not completed.
const NO_STATUS: u8 = 0xff;
const WITHIN: &str = "the layout lies within the memory";

impl RingAddresses {
    fn used_index(self) -> u64 {
        self.used + 2
    }
}

/// The arrangement of a guest's memory. Its methods return offsets into that memory.
#[derive(Clone, Copy, Debug)]
pub struct Layout {
    /// The number of queues.
    pub queues: u16,
    /// The number of slots of each queue, each for one request. At most 1024.
    pub depth: u16,
    /// The size of each slot's buffer for data.
    pub payload_bytes: u32,
}

/// The descriptor that accompanies a message.
#[derive(Clone, Copy, Debug)]
pub enum Attachment {
    /// The guest's memory.
    Memory,
    /// An event of the queue with this index.
    Event(usize, EventKind),
}

impl Layout {
    /// Returns the number of entries of each queue.
    #[must_use]
    pub fn size(self) -> u16 {
        self.depth.next_power_of_two().max(4)
    }

    /// Returns the size of each part of a queue, and of the control areas of its slots. They share no page.
    fn part_bytes(self) -> u64 {
        (u64::from(self.size()) * CONTROL_BYTES).next_multiple_of(PAGE_BYTES)
    }

    fn slot_bytes(self) -> u64 {
        u64::from(self.payload_bytes).next_multiple_of(PAGE_BYTES)
    }

    fn start(self, queue: u16) -> u64 {
        u64::from(queue) * (4 * self.part_bytes() + u64::from(self.depth) * self.slot_bytes())
    }

    /// Returns the size of the memory.
    #[must_use]
    pub fn memory_bytes(self) -> u64 {
        self.start(self.queues)
    }

    /// Returns the parts of a queue.
    #[must_use]
    pub fn ring(self, queue: u16) -> RingAddresses {
        self.ring_from(0, queue)
    }

    fn ring_from(self, base: u64, queue: u16) -> RingAddresses {
        let part = |index: u64| base + self.start(queue) + index * self.part_bytes();
        RingAddresses { descriptors: part(0), used: part(1), available: part(2) }
    }

    fn control(self, queue: u16, slot: u16) -> u64 {
        self.start(queue) + 3 * self.part_bytes() + u64::from(slot) * CONTROL_BYTES
    }

    /// Returns a slot's buffer for data.
    #[must_use]
    pub fn payload(self, queue: u16, slot: u16) -> u64 {
        self.start(queue) + 4 * self.part_bytes() + u64::from(slot) * self.slot_bytes()
    }

    /// Returns the only region.
    #[must_use]
    pub fn region(self) -> Region {
        Region {
            guest_address: GUEST_ADDRESS,
            bytes: self.memory_bytes(),
            user_address: USER_ADDRESS,
            offset: 0,
        }
    }

    /// Returns the messages that start the device, once the features are set.
    /// Like QEMU after a lost connection, they let each queue continue from its used index.
    #[must_use]
    pub fn start_messages(self, memory: &impl SharedMemory) -> Vec<(Request, Option<Attachment>)> {
        let mut messages = vec![(Request::SetMemoryTable(vec![self.region()]), Some(Attachment::Memory))];
        for queue in 0..self.queues {
            let index = u32::from(queue);
            let base = memory.load(self.ring(queue).used_index()).expect(WITHIN);
            messages.push((Request::SetRingSize(index, self.size().into()), None));
            messages.push((Request::SetRingBase(index, base.into()), None));
            messages.push((Request::SetRingAddresses(index, self.ring_from(USER_ADDRESS, queue)), None));
            for kind in [EventKind::Call, EventKind::Error, EventKind::Kick] {
                messages.push((
                    Request::SetEvent(index, kind, true),
                    Some(Attachment::Event(queue.into(), kind)),
                ));
            }
        }
        messages.extend((0..self.queues).map(|queue| (Request::EnableRing(queue.into(), true), None)));
        messages
    }
}

/// The request that reads the configuration space.
pub const GET_CONFIG: Request = Request::GetConfig { offset: 0, bytes: block::CONFIG_BYTES };

/// Returns the size of the device and of its blocks, in bytes, from the payload of the reply to [`GET_CONFIG`].
#[must_use]
pub fn geometry(payload: &[u8]) -> Option<(u64, u32)> {
    let space = payload.get(12..)?;
    Some((Reader(space).u64()?.checked_mul(block::SECTOR_BYTES)?, Reader(space.get(20..)?).u32()?))
}

/// Returns the data of a discard or of a write of zeros.
#[must_use]
pub fn range(sector: u64, sectors: u32, flags: u32) -> Vec<u8> {
    Writer::default().u64(sector).u32(sectors).u32(flags).0
}

/// An entry of a table of descriptors.
#[derive(Clone, Copy, Debug, Default)]
pub struct Descriptor {
    /// The address of the buffer in the guest.
    pub address: u64,
    /// Its size.
    pub bytes: u32,
    /// Whether the device writes it.
    pub is_writable: bool,
    /// Whether it is another table.
    pub is_indirect: bool,
    /// The index of the next descriptor.
    pub next: Option<u16>,
}

impl Descriptor {
    fn write_to(self, memory: &impl SharedMemory, offset: u64) {
        let flag = |is_set: bool, bit: u16| if is_set { u64::from(bit) } else { 0 };
        let flags = flag(self.next.is_some(), NEXT)
            | flag(self.is_writable, WRITABLE)
            | flag(self.is_indirect, INDIRECT);
        let rest = u64::from(self.bytes) | (flags << 32) | (u64::from(self.next.unwrap_or(0)) << 48);
        memory.write(offset, [self.address, rest].map(u64::to_le_bytes).as_flattened()).expect(WITHIN);
    }
}

/// The guest's side of one queue. The head descriptor of a request is the number of its slot.
pub struct DriverQueue {
    layout: Layout,
    queue: u16,
    ring: RingAddresses,
    next_available: u16,
    /// The available index at the last decision about a kick.
    kicked_available: u16,
    next_used: u16,
    is_pending: Vec<bool>,
}

impl DriverQueue {
    /// Creates the driver of a queue in zeroed memory.
    #[must_use]
    pub fn new(layout: Layout, queue: u16) -> Self {
        let ring = layout.ring(queue);
        let is_pending = vec![false; layout.depth.into()];
        Self { layout, queue, ring, next_available: 0, kicked_available: 0, next_used: 0, is_pending }
    }

    /// Writes the header of a request, and returns its descriptors: the header, `bytes` bytes of the slot's buffer, and the
    /// status. Without data, the first leads to the last.
    pub fn prepare(
        &self,
        memory: &impl SharedMemory,
        slot: u16,
        (kind, sector, bytes): (u32, u64, u32),
    ) -> [Descriptor; 3] {
        let control = self.layout.control(self.queue, slot);
        let header = [u64::from(kind), sector].map(u64::to_le_bytes);
        memory.write(control + HEADER_OFFSET, header.as_flattened()).expect(WITHIN);
        memory.write(control + STATUS_OFFSET, &[NO_STATUS]).expect(WITHIN);
        let descriptor = |offset: u64, bytes: u32, is_writable: bool, next: Option<u16>| Descriptor {
            address: GUEST_ADDRESS + offset,
            bytes,
            is_writable,
            is_indirect: false,
            next,
        };
        let is_input = matches!(kind, kind::READ | kind::GET_ID);
        [
            descriptor(control + HEADER_OFFSET, HEADER_BYTES, false, Some(if bytes == 0 { 2 } else { 1 })),
            descriptor(self.layout.payload(self.queue, slot), bytes, is_input, Some(2)),
            descriptor(control + STATUS_OFFSET, 1, true, None),
        ]
    }

    /// Makes the request with the descriptors of `table` available in a free slot.
    pub fn submit(&mut self, memory: &impl SharedMemory, slot: u16, table: &[Descriptor]) {
        assert!(table.len() <= TABLE_ENTRIES_MAX, "the table fits its slot");
        assert!(!std::mem::replace(&mut self.is_pending[usize::from(slot)], true), "slot {slot} is in use");
        let control = self.layout.control(self.queue, slot);
        for (index, descriptor) in (0_u64..).zip(table) {
            descriptor.write_to(memory, control + index * DESCRIPTOR_BYTES);
        }
        let address = GUEST_ADDRESS + control;
        let bytes = table.len() as u32 * DESCRIPTOR_BYTES as u32;
        let head = Descriptor { address, bytes, is_indirect: true, ..Descriptor::default() };
        head.write_to(memory, self.ring.descriptors + u64::from(slot) * DESCRIPTOR_BYTES);
        memory
            .store(self.ring.available_entry(self.next_available % self.layout.size()), slot)
            .expect(WITHIN);
        self.next_available = self.next_available.wrapping_add(1);
        memory.store(self.ring.available_index(), self.next_available).expect(WITHIN);
    }

    /// Returns true if the device wants a kick for the requests since the last call.
    pub fn needs_kick(&mut self, memory: &impl SharedMemory) -> bool {
        let before = std::mem::replace(&mut self.kicked_available, self.next_available);
        before != self.next_available && {
            fence(Ordering::SeqCst);
            let event = memory.load(self.ring.used_entry(self.layout.size())).expect(WITHIN);
            has_passed(event, before, self.next_available)
        }
    }

    /// Returns the slot and the status of the next completion. After `None`, the device interrupts for the next.
    pub fn reap(&mut self, memory: &impl SharedMemory) -> Option<(u16, u8)> {
        let size = self.layout.size();
        let event = self.ring.available_entry(self.layout.size());
        let is_empty = || memory.load(self.ring.used_index()).expect(WITHIN) == self.next_used;
        if is_empty() {
            if memory.load(event) == Ok(self.next_used) {
                return None;
            }
            memory.store(event, self.next_used).expect(WITHIN);
            fence(Ordering::SeqCst);
            if is_empty() {
                return None;
            }
        }
        let slot = memory.load(self.ring.used_entry(self.next_used % size)).expect(WITHIN);
        self.next_used = self.next_used.wrapping_add(1);
        let was_pending = self.is_pending.get_mut(usize::from(slot)).is_some_and(std::mem::take);
        assert!(was_pending, "the device has completed slot {slot}, which has no request");
        let mut status = [0];
        memory.read(self.layout.control(self.queue, slot) + STATUS_OFFSET, &mut status).expect(WITHIN);
        Some((slot, status[0]))
    }
}
