//! The device's side of a split virtqueue (VIRTIO 1.2, section 2.7).
//!
//! Each field that the guest controls is read once, into a private copy, and validated there.

use std::ops::Range;
use std::sync::atomic::{Ordering, fence};

use ashlar_env::ipc::{MemoryFault, SharedMemory};

use crate::inflight::Inflight;
use crate::memory::{Fault, GuestMemory};
use crate::wire::{Reader, RingAddresses};

pub(crate) const DESCRIPTOR_BYTES: u64 = 16;
/// The flag of a descriptor that has a successor.
pub(crate) const NEXT: u16 = 1;
/// The flag of a descriptor of a buffer that the device writes.
pub(crate) const WRITABLE: u16 = 2;
/// The flag of a descriptor that refers to a table of descriptors.
pub(crate) const INDIRECT: u16 = 4;
/// The flag of the available ring with which a guest declines interrupts.
const NO_INTERRUPT: u16 = 1;
/// Maximum number of descriptors of a request, which also ends a loop. Not all drivers obey `seg_max`.
const DESCRIPTORS_MAX: usize = 1024 + 3;

impl RingAddresses {
    pub(crate) fn available_index(self) -> u64 {
        self.available + 2
    }

    /// Returns the address of an entry of the available ring. The guest's event index follows the last.
    pub(crate) fn available_entry(self, entry: u16) -> u64 {
        self.available + 4 + 2 * u64::from(entry)
    }

    pub(crate) fn used_index(self) -> u64 {
        self.used + 2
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

    fn push(&mut self, address: u64, bytes: u32, is_writable: bool) -> Result<(), Fault> {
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
    pub queue: usize,
    /// The number of entries, a power of two.
    pub size: u16,
    /// In the front end's process.
    pub addresses: RingAddresses,
    /// The index of the next available entry, unless there is a record of requests in flight.
    pub base: u16,
    pub has_event_index: bool,
}

/// A queue that has started.
pub(crate) struct Ring {
    queue: usize,
    size: u16,
    /// In the guest.
    addresses: RingAddresses,
    has_event_index: bool,
    next_available: u16,
    /// The available index when it was last read.
    seen_available: u16,
    /// The available index that the device has last named for the next kick.
    kick_at: Option<u16>,
    next_used: u16,
    /// The used index at the last decision about an interrupt.
    signalled_used: u16,
    /// The heads of the requests that an earlier connection has taken and not completed.
    unfinished: Vec<u16>,
}

impl Ring {
    /// Starts a queue. Writes nothing to the guest's memory.
    pub fn open(memory: &GuestMemory<impl SharedMemory>, setup: RingSetup) -> Result<Self, Fault> {
        let RingSetup { queue, size, addresses, base, has_event_index } = setup;
        let translate = |address, entry_bytes: u64, other_bytes: u64| {
            let address = memory.guest_address(address, entry_bytes * u64::from(size) + other_bytes);
            address.ok_or(Fault("a ring is outside the shared memory"))
        };
        let addresses = RingAddresses {
            descriptors: translate(addresses.descriptors, DESCRIPTOR_BYTES, 0)?,
            used: translate(addresses.used, 8, 6)?,
            available: translate(addresses.available, 2, 6)?,
        };
        let next_used = memory.load(addresses.used_index())?;
        let unfinished = Inflight { memory: memory.inflight.as_ref(), queue }.recover(size, next_used)?;
        // After a lost connection, the front end does not know how many requests were taken.
        let next_available = unfinished.as_ref().map_or(base, |it| next_used.wrapping_add(it.len() as u16));
        Ok(Self {
            queue,
            size,
            addresses,
            has_event_index,
            next_available,
            seen_available: next_available,
            kick_at: None,
            next_used,
            signalled_used: next_used,
            unfinished: unfinished.unwrap_or_default(),
        })
    }

    fn inflight<'a, M>(&self, memory: &'a GuestMemory<M>) -> Inflight<'a, M> {
        Inflight { memory: memory.inflight.as_ref(), queue: self.queue }
    }

    /// Returns the index of the next available entry.
    pub fn base(&self) -> u16 {
        self.next_available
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
            return self.walk(memory, head, chain).map(|()| Some(head));
        }
        if !takes_new || (self.next_available == self.seen_available && !self.has_more(memory)?) {
            return Ok(None);
        }
        let head = memory.load(self.addresses.available_entry(self.next_available & (self.size - 1)))?;
        self.walk(memory, head, chain)?;
        self.inflight(memory).start(head)?;
        self.next_available = self.next_available.wrapping_add(1);
        Ok(Some(head))
    }

    /// Reads the available index. Asks for a kick if it has not advanced.
    fn has_more(&mut self, memory: &GuestMemory<impl SharedMemory>) -> Result<bool, Fault> {
        let mut index = memory.load(self.addresses.available_index())?;
        if index == self.next_available && self.has_event_index && self.kick_at != Some(index) {
            memory.store(self.addresses.used_entry(self.size), index)?;
            self.kick_at = Some(index);
            // Either the guest sees the request for a kick, or the device sees the guest's next entry.
            fence(Ordering::SeqCst);
            index = memory.load(self.addresses.available_index())?;
        }
        if index.wrapping_sub(self.next_available) > self.size {
            return Err(Fault("the available index has advanced by more than the size of the queue"));
        }
        self.seen_available = index;
        Ok(index != self.next_available)
    }

    fn walk(
        &self,
        memory: &GuestMemory<impl SharedMemory>,
        head: u16,
        chain: &mut Chain,
    ) -> Result<(), Fault> {
        chain.buffers.clear();
        (chain.readable_bytes, chain.total_bytes) = (0, 0);
        let (mut table, mut entries) = (self.addresses.descriptors, u64::from(self.size));
        let (mut index, mut is_indirect) = (u64::from(head), false);
        for _ in 0..DESCRIPTORS_MAX {
            if index >= entries {
                return Err(Fault("a descriptor is outside its table"));
            }
            let mut descriptor = [0; DESCRIPTOR_BYTES as usize];
            memory.read(table + index * DESCRIPTOR_BYTES, &mut descriptor)?;
            let (address, bytes, flags, next) =
                decode(&descriptor).ok_or(Fault("a buffer extends beyond the address space"))?;
            if flags & INDIRECT != 0 {
                if is_indirect || !u64::from(bytes).is_multiple_of(DESCRIPTOR_BYTES) {
                    return Err(Fault("an indirect table is nested, or has an invalid size"));
                }
                (table, entries, index, is_indirect) =
                    (address, u64::from(bytes) / DESCRIPTOR_BYTES, 0, true);
                continue;
            }
            chain.push(address, bytes, flags & WRITABLE != 0)?;
            if flags & NEXT == 0 {
                let has_status = chain.total_bytes > chain.readable_bytes;
                return if has_status { Ok(()) } else { Err(Fault("a request has no writable buffer")) };
            }
            index = next.into();
        }
        Err(Fault("a chain of descriptors is too long, or has a loop"))
    }

    /// Returns the request at `head` to the guest, with `written_bytes` bytes in its writable buffers.
    pub fn push(
        &mut self,
        memory: &GuestMemory<impl SharedMemory>,
        head: u16,
        written_bytes: u32,
    ) -> Result<(), MemoryFault> {
        let (index, next) = (self.next_used, self.next_used.wrapping_add(1));
        let entry = u64::from(head) | (u64::from(written_bytes) << 32);
        memory.write(self.addresses.used_entry(index & (self.size - 1)), &entry.to_le_bytes())?;
        self.inflight(memory).complete(head, index, || memory.store(self.addresses.used_index(), next))?;
        self.next_used = next;
        Ok(())
    }

    /// Returns true if the guest wants an interrupt for the completions since the last call.
    pub fn needs_interrupt(&mut self, memory: &GuestMemory<impl SharedMemory>) -> Result<bool, MemoryFault> {
        let before = std::mem::replace(&mut self.signalled_used, self.next_used);
        if before == self.next_used {
            return Ok(false);
        }
        // Either the guest sees the completions, or the device sees its request for an interrupt.
        fence(Ordering::SeqCst);
        Ok(match self.has_event_index {
            true => {
                has_passed(memory.load(self.addresses.available_entry(self.size))?, before, self.next_used)
            }
            false => memory.load(self.addresses.available)? & NO_INTERRUPT == 0,
        })
    }
}

/// Returns the address, the size, the flags and the successor of a descriptor, unless its buffer's end overflows.
#[inline]
fn decode(descriptor: &[u8]) -> Option<(u64, u32, u16, u16)> {
    let mut reader = Reader(descriptor);
    let (address, bytes) = (reader.u64()?, reader.u32()?);
    address.checked_add(bytes.into())?;
    Some((address, bytes, reader.u16()?, reader.u16()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_passed_once_also_when_the_index_wraps() {
        let passed = |old, new| [u16::MAX - 1, u16::MAX, 0, 1].map(|event| has_passed(event, old, new));
        assert_eq!(passed(u16::MAX, 1), [false, true, true, false]);
        assert_eq!(passed(0, 0), [false; 4]);
    }
}
