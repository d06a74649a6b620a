//! The device's side of a split virtqueue (VIRTIO 1.2, section 2.7).
//!
//! `virtio-queue` reads the available ring and the descriptors, and asks for kicks. This module adds the dirty log and the
//! checks of a chain, which it copies once. [`UsedRing`] publishes the completions.

use std::ops::Range;
use std::sync::atomic::{Ordering, fence};

use ashlar_env::ipc::{MemoryFault, SharedMemory};
use virtio_queue::{DescriptorChain, Queue, QueueOwnedT, QueueState, QueueT};
use vm_memory::{ByteValued, Le64};

use crate::memory::{Fault, GuestMemory, PRIVATE_ADDRESS, QueueMemory};
use crate::used::UsedRing;
use crate::wire::RingAddresses;

pub(crate) const DESCRIPTOR_BYTES: u64 = 16;
/// The flag of the available ring with which a guest declines interrupts.
const NO_INTERRUPT: u16 = 1;
/// Maximum number of descriptors of a request. Not all drivers obey `seg_max`.
const DESCRIPTORS_MAX: usize = 1024 + 3;

impl RingAddresses {
    pub(crate) fn available_index(self) -> u64 {
        self.available + 2
    }

    /// Returns the address of an entry of the available ring. The guest's event index follows the last.
    pub(crate) fn available_entry(self, entry: u16) -> u64 {
        self.available + 4 + 2 * u64::from(entry)
    }

    /// Returns the address of an entry of the used ring. The device's event index follows the last.
    pub(crate) fn used_entry(self, entry: u16) -> u64 {
        self.used + 4 + 8 * u64::from(entry)
    }
}

/// Returns true if a ring index has passed `event` on its way from `old` to `new`.
pub(crate) fn has_passed(event: u16, old: u16, new: u16) -> bool {
    event.wrapping_sub(old) < new.wrapping_sub(old)
}

impl From<virtio_queue::Error> for Fault {
    fn from(error: virtio_queue::Error) -> Self {
        match error {
            virtio_queue::Error::InvalidAvailRingIndex => {
                Self("the available index has advanced by more than the size of the queue")
            }
            _ => MemoryFault.into(),
        }
    }
}

/// The buffers of one request as one sequence of bytes: those that the device reads, and then those that it writes.
#[derive(Default)]
pub(crate) struct Chain {
    /// The address and the size of each buffer.
    buffers: Vec<(u64, u32)>,
    pub readable_bytes: u32,
    pub total_bytes: u32,
}

impl Chain {
    /// Returns the number of buffers.
    pub fn buffer_count(&self) -> usize {
        self.buffers.len()
    }

    /// Replaces the buffers with those of `descriptors`, and returns their head.
    fn fill<M: SharedMemory>(
        &mut self,
        descriptors: DescriptorChain<&QueueMemory<'_, M>>,
    ) -> Result<u16, Fault> {
        self.buffers.clear();
        (self.readable_bytes, self.total_bytes) = (0, 0);
        let head = descriptors.head_index();
        for descriptor in descriptors.take(DESCRIPTORS_MAX) {
            self.push(descriptor.addr().0, descriptor.len(), descriptor.is_write_only())?;
            if !descriptor.has_next() {
                let has_status = self.total_bytes > self.readable_bytes;
                return if has_status { Ok(head) } else { Err(Fault("a request has no writable buffer")) };
            }
        }
        // The iterator ends without an error at whatever it cannot follow.
        Err(Fault("a chain of descriptors is too long, has a loop or an invalid table, or leaves its table"))
    }

    fn push(&mut self, address: u64, bytes: u32, is_writable: bool) -> Result<(), Fault> {
        address.checked_add(bytes.into()).ok_or(Fault("a buffer extends beyond the address space"))?;
        if !is_writable && self.readable_bytes != self.total_bytes {
            return Err(Fault("a readable buffer follows a writable one"));
        }
        self.total_bytes = self.total_bytes.checked_add(bytes).ok_or(Fault("a request exceeds 4 GiB"))?;
        if !is_writable {
            self.readable_bytes = self.total_bytes;
        }
        self.buffers.push((address, bytes));
        Ok(())
    }

    /// Calls `copy` with the address of each part of the `bytes` bytes at `start`, and its range within them.
    #[inline]
    fn for_each_part(
        &self,
        mut start: u32,
        bytes: usize,
        mut copy: impl FnMut(u64, Range<usize>) -> Result<(), MemoryFault>,
    ) -> Result<(), MemoryFault> {
        let mut done = 0;
        for &(address, size) in &self.buffers {
            if start < size {
                let end = bytes.min(done + (size - start) as usize);
                copy(address + u64::from(start), done..end)?;
                done = end;
                if done == bytes {
                    return Ok(());
                }
            }
            start = start.saturating_sub(size);
        }
        Err(MemoryFault)
    }

    /// Copies the bytes at `start` into `to`, which is not empty.
    #[inline]
    pub fn read(
        &self,
        memory: &GuestMemory<impl SharedMemory>,
        start: u32,
        to: &mut [u8],
    ) -> Result<(), MemoryFault> {
        self.for_each_part(start, to.len(), |address, range| memory.read(address, &mut to[range]))
    }

    /// Copies `from`, which is not empty, to `start`.
    #[inline]
    pub fn write(
        &self,
        memory: &GuestMemory<impl SharedMemory>,
        start: u32,
        from: &[u8],
    ) -> Result<(), MemoryFault> {
        assert!(start >= self.readable_bytes, "the guest has allowed the write");
        self.for_each_part(start, from.len(), |address, range| memory.write(address, &from[range]))
    }
}

/// The settings with which a queue starts.
#[derive(Clone, Copy)]
pub(crate) struct RingSetup {
    /// The number of entries, a power of two.
    pub size: u16,
    /// In the front end's process.
    pub addresses: RingAddresses,
    pub has_event_index: bool,
}

/// A queue that has started.
pub(crate) struct Ring {
    queue: Queue,
    used: UsedRing,
    /// In the guest.
    addresses: RingAddresses,
    /// The available index that the device has last named for the next kick.
    kick_at: Option<u16>,
    /// The used index at the last decision about an interrupt.
    decided_at: u16,
    /// The heads of the requests that an earlier connection has taken and not completed.
    unfinished: Vec<u16>,
}

impl Ring {
    /// Starts a queue where its used ring says. The front end's index is of no use: after a lost connection, that does
    /// not know how many requests were taken.
    pub fn open(memory: &GuestMemory<impl SharedMemory>, setup: RingSetup) -> Result<Self, Fault> {
        let RingSetup { size, addresses, has_event_index } = setup;
        let translate = |address, entry_bytes: u64, other_bytes: u64| {
            let address = memory.guest_address(address, entry_bytes * u64::from(size) + other_bytes);
            address.ok_or(Fault("a ring is outside the shared memory"))
        };
        // Some drivers, such as that of SeaBIOS, have no room for the event indexes that they do not use.
        let fields_bytes = if has_event_index { 6 } else { 4 };
        let addresses = RingAddresses {
            descriptors: translate(addresses.descriptors, DESCRIPTOR_BYTES, 0)?,
            used: translate(addresses.used, 8, fields_bytes)?,
            available: translate(addresses.available, 2, fields_bytes)?,
        };
        let mut queue = Queue::try_from(QueueState {
            max_size: size,
            size,
            next_avail: 0,
            next_used: 0,
            event_idx_enabled: has_event_index,
            ready: true,
            desc_table: addresses.descriptors,
            avail_ring: addresses.available,
            used_ring: addresses.used,
        })?;
        let used = UsedRing::open(memory, addresses.used, size, memory.load(addresses.available_index())?)?;
        queue.set_next_avail(used.end());
        let decided_at = used.index();
        let unfinished = used.unfinished();
        let ring = Self { queue, used, addresses, kick_at: None, decided_at, unfinished };
        ring.expose_flags();
        Ok(ring)
    }

    /// Follows a store that has cleared the flag of the used ring. A guest without event indexes has not kicked while
    /// that was set, so the next [`Self::pop`] must see what it has added.
    #[inline]
    fn expose_flags(&self) {
        if !self.queue.event_idx_enabled() {
            fence(Ordering::SeqCst);
        }
    }

    /// Returns the index of the next available entry.
    pub fn base(&self) -> u16 {
        self.queue.next_avail()
    }

    /// Returns true if [`Self::pop`] has yet to return a request that [`Self::base`] counts as taken.
    pub fn has_unfinished(&self) -> bool {
        !self.unfinished.is_empty()
    }

    /// Takes the next request into `chain`, and returns its head. Unless `takes_new`, only unfinished ones count. With it,
    /// `None` means that the guest will kick for the next.
    pub fn pop(
        &mut self,
        memory: &GuestMemory<impl SharedMemory>,
        chain: &mut Chain,
        takes_new: bool,
    ) -> Result<Option<u16>, Fault> {
        if let Some(head) = self.unfinished.pop() {
            return self.resume(memory, head, chain).map(Some);
        }
        if !takes_new {
            return Ok(None);
        }
        let view = memory.for_queue();
        let base = self.base();
        let mut next = self.queue.iter(&view)?.next();
        if next.is_none() && self.queue.event_idx_enabled() && self.kick_at != Some(base) {
            let has_more = self.queue.enable_notification(&view)?;
            memory.mark(self.addresses.used_entry(self.queue.size()), 2)?;
            self.kick_at = Some(base);
            if has_more {
                next = self.queue.iter(&view)?.next();
            }
        }
        let take = || -> Result<Option<u16>, Fault> {
            // A missing page reads as head 0, which would repeat an old request.
            memory.check(self.addresses.available)?;
            let Some(descriptors) = next else { return Ok(None) };
            let head = chain.fill(descriptors)?;
            self.used.take(memory, head)?;
            Ok(Some(head))
        };
        let taken = take();
        if taken.is_err() {
            self.queue.set_next_avail(base);
        }
        taken
    }

    /// Takes the request at `head` into `chain`. `virtio-queue` follows only the heads in an available ring, where later
    /// ones may have replaced this one, so it is given a private ring.
    #[cold]
    fn resume(
        &self,
        memory: &GuestMemory<impl SharedMemory>,
        head: u16,
        chain: &mut Chain,
    ) -> Result<u16, Fault> {
        // No flags, the index 1, and the first entry.
        let mut available = Le64::from((1_u64 << 16) | (u64::from(head) << 32));
        let view = QueueMemory { shared: memory, private: Some(available.as_bytes()) };
        let mut queue =
            Queue::try_from(QueueState { avail_ring: PRIVATE_ADDRESS, next_avail: 0, ..self.queue.state() })?;
        let descriptors = queue.iter(&view)?.next().ok_or(MemoryFault)?;
        chain.fill(descriptors)
    }

    /// Returns the request at `head` to the guest, with `written_bytes` bytes in its writable buffers. The caller must
    /// [`Self::pop`] before it waits for a kick.
    pub fn push(
        &mut self,
        memory: &GuestMemory<impl SharedMemory>,
        head: u16,
        written_bytes: u32,
    ) -> Result<(), MemoryFault> {
        self.used.complete(memory, head, written_bytes)?;
        self.expose_flags();
        Ok(())
    }

    /// Returns true if the guest wants an interrupt for the completions since the last call.
    pub fn needs_interrupt(&mut self, memory: &GuestMemory<impl SharedMemory>) -> Result<bool, MemoryFault> {
        let new = self.used.index();
        let old = std::mem::replace(&mut self.decided_at, new);
        if old == new {
            return Ok(false);
        }
        // The guest states its wish, and then reads the used index.
        fence(Ordering::SeqCst);
        Ok(if self.queue.event_idx_enabled() {
            has_passed(memory.load(self.addresses.available_entry(self.queue.size()))?, old, new)
        } else {
            memory.load(self.addresses.available)? & NO_INTERRUPT == 0
        })
    }
}

#[cfg(test)]
mod tests {
    use ashlar_sim::SimMemory;
    use virtio_queue::desc::split::Descriptor;

    use super::*;
    use crate::wire::Region;

    const ADDRESSES: RingAddresses = RingAddresses { descriptors: 0, available: 0x1000, used: 0x2000 };
    const SETUP: RingSetup = RingSetup { size: 4, addresses: ADDRESSES, has_event_index: false };

    /// Returns a memory in which head 2 is available, with an indirect table of `count` writable buffers.
    fn memory(count: u16) -> GuestMemory<SimMemory> {
        let region = Region { guest_address: 0, bytes: 0x8000, user_address: 0, offset: 0 };
        let memory =
            GuestMemory { regions: vec![(region, SimMemory::new(0x8000))], ..GuestMemory::default() };
        memory.write(32, Descriptor::new(0x3000, 16 * u32::from(count), 4, 0).as_slice()).unwrap();
        for index in 0..count {
            let descriptor = Descriptor::new(0, 1, if index + 1 < count { 3 } else { 2 }, index + 1);
            memory.write(0x3000 + 16 * u64::from(index), descriptor.as_slice()).unwrap();
        }
        memory.write(ADDRESSES.available, &[0, 0, 1, 0, 2, 0]).unwrap();
        memory
    }

    #[test]
    fn an_event_is_passed_once_also_when_the_index_wraps() {
        let passed = |old, new| [u16::MAX - 1, u16::MAX, 0, 1].map(|event| has_passed(event, old, new));
        assert_eq!(passed(u16::MAX, 1), [false, true, true, false]);
        assert_eq!(passed(0, 0), [false; 4]);
    }

    #[test]
    fn an_indirect_chain_may_exceed_the_queue_but_not_the_limit() {
        for (count, expected) in [(1027, (Some(Some(2)), 1)), (1028, (None, 0))] {
            let memory = memory(count);
            let mut ring = Ring::open(&memory, SETUP).unwrap();
            assert_eq!((ring.pop(&memory, &mut Chain::default(), true).ok(), ring.base()), expected);
        }
    }

    #[test]
    fn a_successor_resumes_a_head_that_has_left_the_ring() {
        let (memory, mut chain) = (memory(5), Chain::default());
        assert_eq!(
            Ring::open(&memory, SETUP).unwrap().pop(&memory, &mut Chain::default(), true),
            Ok(Some(2))
        );
        memory.write(ADDRESSES.available + 4, &[0, 0]).unwrap();
        let mut ring = Ring::open(&memory, SETUP).unwrap();
        assert_eq!(ring.pop(&memory, &mut chain, false), Ok(Some(2)));
        assert_eq!((chain.total_bytes, ring.base()), (5, 1));
    }

    #[test]
    fn the_record_of_a_request_is_logged() {
        let (mut memory, log) = (memory(1), SimMemory::new(2));
        let mut ring = Ring::open(&memory, SETUP).unwrap();
        (memory.log, memory.is_logging) = (Some(log.clone()), true);
        assert_eq!(ring.pop(&memory, &mut Chain::default(), true), Ok(Some(2)));
        assert_eq!(log.load(0), Ok(0b100));
    }

    #[test]
    fn a_ring_needs_room_for_an_event_index_only_if_it_has_one() {
        let at_the_end = [
            RingAddresses { used: 0x8000 - 36, ..ADDRESSES },
            RingAddresses { available: 0x8000 - 12, ..ADDRESSES },
        ];
        for (addresses, has_event_index) in at_the_end.into_iter().flat_map(|it| [(it, false), (it, true)]) {
            let ring = Ring::open(&memory(1), RingSetup { addresses, has_event_index, ..SETUP });
            assert_eq!(ring.is_err(), has_event_index);
        }
    }

    #[test]
    fn a_guest_without_event_indexes_may_decline_interrupts() {
        for flags in [0, 1] {
            let memory = memory(1);
            let mut ring = Ring::open(&memory, SETUP).unwrap();
            memory.write(ADDRESSES.available, &[flags]).unwrap();
            assert_eq!(ring.pop(&memory, &mut Chain::default(), true), Ok(Some(2)));
            ring.push(&memory, 2, 1).unwrap();
            assert_eq!(
                [ring.needs_interrupt(&memory), ring.needs_interrupt(&memory)],
                [Ok(flags == 0), Ok(false)]
            );
        }
    }
}
