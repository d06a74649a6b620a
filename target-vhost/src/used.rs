//! The used ring of a queue, which also records the requests that the device has taken and not completed.
//!
//! The record is in the guest's memory, so it outlasts the node's process and migrates with the guest. A *position* is
//! a value of a ring index. Once a driver has made a position available, it has consumed the previous content of that
//! position's used entry, and it does not read the entry again until the used index has passed it. Meanwhile, the
//! entry's length holds a *tag*, which names a head.
//!
//! **Invariant:** the tags from the used index on name exactly the unfinished requests, unless [`COMPLETING`] is set.
//! The id at the used index then names a request whose tag may be gone, and the tag at that index may have a copy.
//!
//! The process may die between any two stores. The record is read only when a queue starts, so a guest that damages it
//! can at most make the device repeat or forget that guest's requests.

use ashlar_env::ipc::MemoryFault;

use crate::memory::{Fault, Words};
use crate::wire::QUEUE_SIZE_MAX;

/// The top bits of a tag, whose head and position follow. Every published length is less. A guest that outlasts an
/// upgrade retains its tags, so their format must stay readable.
const MARKER: u32 = 0xf400_0000;
const HEAD_BITS: u32 = 0x03ff_0000;
const _: () = assert!(QUEUE_SIZE_MAX as u32 == (HEAD_BITS >> 16) + 1);
/// The ring's only flag. It asks a driver without event indexes not to kick, and any other ignores it.
const COMPLETING: u32 = 1;

/// The device's private copy of the record.
#[cfg_attr(test, derive(Clone, PartialEq, Eq, PartialOrd, Ord))]
pub(crate) struct UsedRing {
    address: u64,
    /// The used index.
    index: u16,
    /// The position after the last tag.
    end: u16,
    /// The head in the tag of each entry.
    heads: Vec<u16>,
    /// The position of the tag of each head.
    positions: Vec<Option<u16>>,
    /// True if a completion has failed halfway. A further one would destroy what [`Self::open`] needs to undo it.
    is_torn: bool,
}

impl UsedRing {
    /// Reads and repairs the ring at `address`. Its `size` is a power of two, and `available` is the available index.
    pub fn open(memory: &impl Words, address: u64, size: u16, available: u16) -> Result<Self, Fault> {
        let header = memory.load_word(address)?;
        let index = (header >> 16) as u16;
        let heads = vec![0; size.into()];
        let positions = vec![None; size.into()];
        let mut ring = Self { address, index, end: index, heads, positions, is_torn: false };
        let outstanding = available.wrapping_sub(index).min(size);
        if header & COMPLETING != 0 {
            if outstanding > 0 {
                ring.undo_completion(memory, outstanding)?;
            }
            ring.store_header(memory, 0)?;
        }
        while ring.count() < outstanding
            && let Some(head) = ring.load_tag(memory, ring.end)?
        {
            ring.append(head)?;
        }
        // A driver that has not zeroed its ring after a reset may have left tags, which could later pass for current.
        for offset in ring.count()..size {
            let length = ring.length_address(index.wrapping_add(offset));
            if memory.load_word(length)? >= MARKER {
                memory.store_word(length, 0)?;
            }
        }
        Ok(ring)
    }

    /// Makes the request whose completion was not published unfinished again, with its tag at the used index. This may
    /// itself be interrupted and repeated.
    #[cold]
    fn undo_completion(&self, memory: &impl Words, outstanding: u16) -> Result<(), Fault> {
        let head = memory.load_word(self.id_address(self.index))?;
        if head as usize >= self.heads.len() {
            return Err(Fault("the used ring is damaged"));
        }
        if let Some(first) = self.load_tag(memory, self.index)? {
            for position in (1..outstanding).map(|offset| self.index.wrapping_add(offset)) {
                if self.load_tag(memory, position)? == Some(head as u16) {
                    self.store_tag(memory, position, first)?;
                }
            }
        }
        Ok(self.store_tag(memory, self.index, head as u16)?)
    }

    /// Returns the used index.
    pub fn index(&self) -> u16 {
        self.index
    }

    /// Returns the position of the next request to take.
    pub fn end(&self) -> u16 {
        self.end
    }

    fn count(&self) -> u16 {
        self.end.wrapping_sub(self.index)
    }

    /// Returns the heads of the requests that were taken and have not completed.
    pub fn unfinished(&self) -> Vec<u16> {
        (0..self.count()).map(|offset| self.heads[self.entry(self.index.wrapping_add(offset))]).collect()
    }

    /// Records that the request at [`Self::end`] was taken. After an error, no further one may be.
    #[inline]
    pub fn take(&mut self, memory: &impl Words, head: u16) -> Result<(), Fault> {
        let position = self.end;
        self.append(head)?;
        Ok(self.store_tag(memory, position, head)?)
    }

    /// Publishes the completion of the unfinished request at `head`.
    #[inline]
    pub fn complete(
        &mut self,
        memory: &impl Words,
        head: u16,
        written_bytes: u32,
    ) -> Result<(), MemoryFault> {
        if std::mem::replace(&mut self.is_torn, true) {
            return Err(MemoryFault);
        }
        let position = self.positions[usize::from(head)].take().expect("the request is unfinished");
        memory.store_word(self.id_address(self.index), head.into())?;
        self.store_header(memory, COMPLETING)?;
        if position != self.index {
            let first = self.heads[self.entry(self.index)];
            self.store_tag(memory, position, first)?;
            self.place(position, first);
        }
        // A device may report fewer bytes than it has written.
        memory.store_word(self.length_address(self.index), written_bytes.min(MARKER - 1))?;
        self.index = self.index.wrapping_add(1);
        self.store_header(memory, 0)?;
        self.is_torn = false;
        Ok(())
    }

    /// Adds `head` to the private copy. Heads are distinct, so they never exceed the ring.
    #[inline]
    fn append(&mut self, head: u16) -> Result<(), Fault> {
        if self.positions.get(usize::from(head)) != Some(&None) {
            return Err(Fault("a head descriptor is outside its table, or is used by two requests"));
        }
        self.place(self.end, head);
        self.end = self.end.wrapping_add(1);
        Ok(())
    }

    #[inline]
    fn place(&mut self, position: u16, head: u16) {
        let entry = self.entry(position);
        self.heads[entry] = head;
        self.positions[usize::from(head)] = Some(position);
    }

    #[inline]
    fn entry(&self, position: u16) -> usize {
        usize::from(position) & (self.heads.len() - 1)
    }

    #[inline]
    fn id_address(&self, position: u16) -> u64 {
        self.address + 4 + 8 * self.entry(position) as u64
    }

    #[inline]
    fn length_address(&self, position: u16) -> u64 {
        self.id_address(position) + 4
    }

    /// Writes the flags and the used index at once.
    #[inline]
    fn store_header(&self, memory: &impl Words, flags: u32) -> Result<(), MemoryFault> {
        memory.store_word(self.address, (u32::from(self.index) << 16) | flags)
    }

    #[inline]
    fn store_tag(&self, memory: &impl Words, position: u16, head: u16) -> Result<(), MemoryFault> {
        memory
            .store_word(self.length_address(position), MARKER | (u32::from(head) << 16) | u32::from(position))
    }

    /// Returns the head in the tag for `position`, if its entry has that.
    fn load_tag(&self, memory: &impl Words, position: u16) -> Result<Option<u16>, MemoryFault> {
        let word = memory.load_word(self.length_address(position))?;
        let is_tag = (word & !HEAD_BITS) == (MARKER | u32::from(position));
        Ok(is_tag.then_some(((word & HEAD_BITS) >> 16) as u16))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeSet;

    use super::*;

    const SIZE: u16 = 4;
    /// The header, and the id and the length of each entry.
    type Content = [u32; 1 + 2 * SIZE as usize];

    /// A used ring at address 0, whose device dies after a number of stores.
    struct Memory {
        content: Cell<Content>,
        stores_left: Cell<u32>,
    }

    impl Memory {
        fn new(content: Content) -> Self {
            Self { content: Cell::new(content), stores_left: Cell::new(u32::MAX) }
        }

        fn open(&self, available: u16) -> Result<UsedRing, Fault> {
            UsedRing::open(self, 0, SIZE, available)
        }

        /// Returns a ring from which `heads` were taken, and its device.
        fn with_taken(heads: &[u16]) -> (Self, UsedRing) {
            let memory = Self::new(Content::default());
            let mut ring = memory.open(0).unwrap();
            for head in heads {
                ring.take(&memory, *head).unwrap();
            }
            (memory, ring)
        }
    }

    impl Words for Memory {
        fn load_word(&self, address: u64) -> Result<u32, MemoryFault> {
            Ok(self.content.get()[address as usize / 4])
        }

        fn store_word(&self, address: u64, value: u32) -> Result<(), MemoryFault> {
            self.stores_left.set(self.stores_left.get().checked_sub(1).ok_or(MemoryFault)?);
            let mut content = self.content.get();
            content[address as usize / 4] = value;
            self.content.set(content);
            Ok(())
        }
    }

    /// The requests fill the ring and reuse an entry, and their positions wrap.
    const FIRST: u16 = u16::MAX - 2;
    const LAST: u16 = FIRST.wrapping_add(SIZE + 1);

    /// A driver, its used ring, and the device if that is alive.
    #[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
    struct World {
        content: Content,
        available_ring: [u16; SIZE as usize],
        available: u16,
        consumed: u16,
        is_pending: [bool; SIZE as usize],
        device: Option<UsedRing>,
    }

    fn between(start: u16, end: u16) -> impl Iterator<Item = u16> {
        (0..end.wrapping_sub(start)).map(move |offset| start.wrapping_add(offset))
    }

    impl World {
        fn offered(&self, position: u16) -> u16 {
            self.available_ring[usize::from(position % SIZE)]
        }

        /// Returns the head that was published at `position`, whose length must be right.
        fn published(&self, position: u16) -> u16 {
            let id = 1 + 2 * usize::from(position % SIZE);
            assert_eq!(self.content[id + 1], 100 + self.content[id]);
            self.content[id] as u16
        }

        /// Adds the world after `step`, and those in which the device has died before each of its stores.
        fn run(&self, next: &mut Vec<Self>, step: impl Fn(&Memory) -> Option<UsedRing>) {
            for stores in 0..8 {
                let memory = Memory { content: Cell::new(self.content), stores_left: Cell::new(stores) };
                let device = step(&memory);
                let is_done = device.is_some();
                next.push(Self { content: memory.content.get(), device, ..self.clone() });
                if is_done {
                    return;
                }
            }
            panic!("the device has failed");
        }

        /// Checks this world, and returns all that can follow it.
        fn successors(&self) -> Vec<Self> {
            let (mut next, used) = (Vec::new(), (self.content[0] >> 16) as u16);
            // A successor may replace any device, so that also dies after the last store of a step.
            self.run(&mut next, |memory| memory.open(self.available).ok());
            if let Some(device) = &self.device {
                let mut heads = device.unfinished();
                heads.extend(between(self.consumed, used).map(|position| self.published(position)));
                heads.extend(between(device.end(), self.available).map(|position| self.offered(position)));
                heads.sort_unstable();
                let pending: Vec<u16> =
                    (0..SIZE).filter(|head| self.is_pending[usize::from(*head)]).collect();
                assert_eq!(heads, pending, "each request is unfinished, published or available");
                assert_eq!(self.content[0], u32::from(device.index()) << 16, "the flag is clear");
                if device.end() != self.available {
                    self.run(&mut next, |memory| {
                        let mut ring = device.clone();
                        ring.take(memory, self.offered(device.end())).is_ok().then_some(ring)
                    });
                }
                for head in device.unfinished() {
                    self.run(&mut next, |memory| {
                        let mut ring = device.clone();
                        ring.complete(memory, head, 100 + u32::from(head)).is_ok().then_some(ring)
                    });
                }
            }
            if self.available != LAST
                && let Some(head) = self.is_pending.iter().position(|is_pending| !is_pending)
            {
                let mut world = Self { available: self.available.wrapping_add(1), ..self.clone() };
                world.available_ring[usize::from(self.available % SIZE)] = head as u16;
                world.is_pending[head] = true;
                next.push(world);
            }
            if self.consumed != used {
                let mut world = Self { consumed: self.consumed.wrapping_add(1), ..self.clone() };
                let head = usize::from(self.published(self.consumed));
                assert!(std::mem::take(&mut world.is_pending[head]), "a request has completed twice");
                next.push(world);
            }
            next
        }
    }

    /// Visits every order of the driver's and the device's steps, with any number of deaths.
    #[test]
    fn each_request_completes_once_wherever_the_device_dies() {
        let mut start = World { available: FIRST, consumed: FIRST, ..World::default() };
        start.content[0] = u32::from(FIRST) << 16;
        let (mut seen, mut unvisited) = (BTreeSet::new(), vec![start]);
        while let Some(world) = unvisited.pop() {
            if !seen.contains(&world) {
                unvisited.extend(world.successors());
                seen.insert(world);
            }
        }
        assert!(seen.iter().any(|world| world.consumed == LAST));
    }

    #[test]
    fn tags_from_before_a_reset_are_never_resumed() {
        let (memory, _) = Memory::with_taken(&[3, 1]);
        // The driver resets only its indexes. It then adds two requests, which the first device does not take.
        for available in [0, 2] {
            assert_eq!(memory.open(available).unwrap().end(), 0);
        }
        // It adds them before any device has started, and the tags are from another turn of the ring.
        let (memory, _) = Memory::with_taken(&[3, 1]);
        memory.store_word(0, u32::from(SIZE) << 16).unwrap();
        assert_eq!(memory.open(SIZE + 2).unwrap().end(), SIZE);
    }

    #[test]
    fn no_length_passes_for_a_tag() {
        let (memory, mut ring) = Memory::with_taken(&[3]);
        ring.complete(&memory, 3, u32::MAX).unwrap();
        memory.open(1).unwrap();
        assert_eq!(memory.load_word(8), Ok(MARKER - 1));
    }

    #[test]
    fn nothing_completes_after_a_completion_that_has_failed_halfway() {
        let (memory, mut ring) = Memory::with_taken(&[0, 1, 2]);
        memory.stores_left.set(3);
        assert_eq!(ring.complete(&memory, 1, 1), Err(MemoryFault));
        memory.stores_left.set(u32::MAX);
        assert_eq!(ring.complete(&memory, 2, 1), Err(MemoryFault));
        assert_eq!(memory.open(3).unwrap().unfinished(), [1, 0, 2]);
    }

    #[test]
    fn a_damaged_record_does_not_affect_its_device_and_fails_the_next() {
        let (memory, mut ring) = Memory::with_taken(&[0, 1]);
        assert!(ring.take(&memory, 1).is_err() && ring.take(&memory, SIZE).is_err());
        memory.content.set([u32::MAX; _]);
        ring.complete(&memory, 1, 7).unwrap();
        ring.complete(&memory, 0, 8).unwrap();
        assert_eq!(memory.content.get()[..5], [2_u32 << 16, 1, 7, 0, 8]);
        // An id outside the table, a head outside it, and one head twice.
        for (address, word) in [(4, 4), (16, MARKER | (4 << 16) | 1), (24, MARKER | (1 << 16) | 2)] {
            let (memory, _) = Memory::with_taken(&[0, 1, 2]);
            memory.store_word(0, COMPLETING).unwrap();
            memory.store_word(address, word).unwrap();
            assert!(memory.open(3).is_err(), "{address}");
        }
    }
}
