//! The guest's memory by guest address, and the dirty log of a live migration.

use std::iter::FusedIterator;
use std::sync::atomic::Ordering;

use ashlar_env::ipc::{MemoryFault, SharedMemory};
use vm_memory::bitmap::BS;
use vm_memory::guest_memory::GuestMemorySliceIterator;
use vm_memory::{
    Bytes, GuestAddress, GuestMemoryError, GuestMemoryMmap, GuestMemoryResult, Permissions, VolatileSlice,
};

use crate::wire::Region;

/// Maximum number of regions.
pub(crate) const REGIONS_MAX: usize = 64;
/// Maximum size of all regions, and of the dirty log, so that one device cannot use up the address space.
pub(crate) const MEMORY_BYTES_MAX: u64 = 4 << 40;
/// The size of a page in the dirty log, whatever that of the machine.
pub(crate) const LOG_PAGE_BYTES: u64 = 4096;
/// The address of [`QueueMemory::private`]. No machine has memory there.
pub(crate) const PRIVATE_ADDRESS: u64 = u64::MAX - 15;

/// Why a queue cannot continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fault(pub &'static str);

impl From<MemoryFault> for Fault {
    fn from(_: MemoryFault) -> Self {
        Self("an address is misaligned, or outside the shared memory or its dirty log")
    }
}

/// The memory that a front end has shared. Every access checks its address, so regions may come and go while
/// requests are in flight.
pub(crate) struct GuestMemory<M> {
    pub regions: Vec<(Region, M)>,
    /// One bit for each page.
    pub log: Option<M>,
    /// Whether writes must be marked in `log`.
    pub is_logging: bool,
}

impl<M> Default for GuestMemory<M> {
    fn default() -> Self {
        Self { regions: Vec::new(), log: None, is_logging: false }
    }
}

impl<M: SharedMemory> GuestMemory<M> {
    /// Returns true if `region` would stay within the limits.
    pub fn has_space_for(&self, region: Region) -> bool {
        let mapped_bytes: u64 = self.regions.iter().map(|(region, _)| region.bytes).sum();
        self.regions.len() < REGIONS_MAX && region.bytes <= MEMORY_BYTES_MAX - mapped_bytes
    }

    /// Returns true if an access has found a page missing, in a region or in the dirty log.
    #[inline]
    pub fn has_failed(&self) -> bool {
        self.regions.iter().map(|(_, mapping)| mapping).chain(&self.log).any(M::has_failed)
    }

    /// Translates an address of the front end's process, if `bytes` bytes from there lie in one region.
    pub fn guest_address(&self, user_address: u64, bytes: u64) -> Option<u64> {
        self.regions.iter().find_map(|(region, _)| {
            let offset = user_address.checked_sub(region.user_address)?;
            (bytes <= region.bytes.checked_sub(offset)?).then(|| region.guest_address + offset)
        })
    }

    /// Returns the mapping that contains `address`, the offset there, and how many of `bytes` bytes it has.
    #[inline]
    fn find(&self, address: u64, bytes: usize) -> Result<(&M, u64, usize), MemoryFault> {
        for (region, mapping) in &self.regions {
            let offset = address.wrapping_sub(region.guest_address);
            if offset < region.bytes && !mapping.has_failed() {
                return Ok((mapping, offset, (region.bytes - offset).min(bytes as u64) as usize));
            }
        }
        Err(MemoryFault)
    }

    #[inline]
    pub fn read(&self, address: u64, to: &mut [u8]) -> Result<(), MemoryFault> {
        let mut done = 0;
        while done < to.len() {
            let (mapping, offset, bytes) = self.find(address + done as u64, to.len() - done)?;
            mapping.read(offset, &mut to[done..done + bytes])?;
            done += bytes;
        }
        Ok(())
    }

    #[inline]
    pub fn write(&self, address: u64, from: &[u8]) -> Result<(), MemoryFault> {
        let mut done = 0;
        while done < from.len() {
            let (mapping, offset, bytes) = self.find(address + done as u64, from.len() - done)?;
            mapping.write(offset, &from[done..done + bytes])?;
            self.mark(address + done as u64, bytes)?;
            done += bytes;
        }
        Ok(())
    }

    #[inline]
    pub fn load(&self, address: u64) -> Result<u16, MemoryFault> {
        let (mapping, offset, _) = self.find(address, 2)?;
        mapping.load(offset)
    }

    /// Fails if the region at `address` is gone, so that earlier accesses through [`QueueMemory`] may have missed it.
    #[inline]
    pub fn check(&self, address: u64) -> Result<(), MemoryFault> {
        self.find(address, 1).map(drop)
    }

    /// Returns the memory for `virtio-queue`.
    #[inline]
    pub fn for_queue(&self) -> QueueMemory<'_, M> {
        QueueMemory { shared: self, private: None }
    }

    /// Marks the pages of a write as dirty. It must follow the write, because the front end may copy a page as soon as
    /// it sees the mark.
    #[inline]
    pub fn mark(&self, address: u64, bytes: usize) -> Result<(), MemoryFault> {
        if !self.is_logging {
            return Ok(());
        }
        let log = self.log.as_ref().ok_or(MemoryFault)?;
        let mut pages = address / LOG_PAGE_BYTES..(address + bytes as u64).div_ceil(LOG_PAGE_BYTES);
        pages.try_for_each(|page| log.set_bits(page / 8, 1 << (page % 8)))
    }
}

/// Atomic access to aligned, little-endian words of the guest's memory.
pub(crate) trait Words {
    /// Reads a word, before any later access.
    fn load_word(&self, address: u64) -> Result<u32, MemoryFault>;

    /// Writes a word, after all earlier accesses, and marks it in the dirty log.
    fn store_word(&self, address: u64, value: u32) -> Result<(), MemoryFault>;
}

impl<M: SharedMemory> Words for GuestMemory<M> {
    fn load_word(&self, address: u64) -> Result<u32, MemoryFault> {
        let (mapping, offset, _) = self.find(address, 4)?;
        let loaded = mapping.slice().load::<u32>(offset as usize, Ordering::Acquire);
        loaded.ok().filter(|_| !mapping.has_failed()).map(u32::from_le).ok_or(MemoryFault)
    }

    #[inline]
    fn store_word(&self, address: u64, value: u32) -> Result<(), MemoryFault> {
        let (mapping, offset, _) = self.find(address, 4)?;
        let stored = mapping.slice().store(value.to_le(), offset as usize, Ordering::Release);
        if stored.is_err() || mapping.has_failed() {
            return Err(MemoryFault);
        }
        self.mark(address, 4)
    }
}

/// The guest's memory as `virtio-queue` sees it. The caller marks what that writes.
pub(crate) struct QueueMemory<'a, M> {
    pub shared: &'a GuestMemory<M>,
    /// A few bytes of the node's own memory, which appear at [`PRIVATE_ADDRESS`].
    pub private: Option<VolatileSlice<'a>>,
}

impl<'a, M: SharedMemory> QueueMemory<'a, M> {
    /// Returns as many of the `bytes` bytes at `address` as are contiguous, and at least one.
    #[inline]
    fn part(&self, address: u64, bytes: usize) -> Option<VolatileSlice<'a>> {
        if let Some(private) = &self.private
            && let Some(offset) = address.checked_sub(PRIVATE_ADDRESS)
        {
            return private.subslice(offset as usize, bytes).ok();
        }
        let (mapping, offset, bytes) = self.shared.find(address, bytes).ok()?;
        mapping.slice().subslice(offset as usize, bytes).ok()
    }
}

impl<M: SharedMemory> vm_memory::GuestMemory for QueueMemory<'_, M> {
    /// Never instantiated.
    type PhysicalMemory = GuestMemoryMmap<()>;
    type Bitmap = ();

    fn check_range(&self, address: GuestAddress, bytes: usize, _: Permissions) -> bool {
        Parts { memory: self, address: address.0, bytes }.all(|part| part.is_ok())
    }

    #[inline]
    fn get_slices<'a>(
        &'a self,
        address: GuestAddress,
        bytes: usize,
        _: Permissions,
    ) -> GuestMemoryResult<impl GuestMemorySliceIterator<'a, BS<'a, Self::Bitmap>>> {
        Ok(Parts::<'a, M> { memory: self, address: address.0, bytes })
    }
}

/// The contiguous parts of a range. An error is the last item.
struct Parts<'a, M> {
    memory: &'a QueueMemory<'a, M>,
    address: u64,
    bytes: usize,
}

impl<'a, M: SharedMemory> Iterator for Parts<'a, M> {
    type Item = GuestMemoryResult<VolatileSlice<'a>>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.bytes == 0 {
            return None;
        }
        let Some(part) = self.memory.part(self.address, self.bytes) else {
            self.bytes = 0;
            return Some(Err(GuestMemoryError::InvalidGuestAddress(GuestAddress(self.address))));
        };
        self.address += part.len() as u64;
        self.bytes -= part.len();
        Some(Ok(part))
    }
}

impl<M: SharedMemory> FusedIterator for Parts<'_, M> {}

impl<'a, M: SharedMemory> GuestMemorySliceIterator<'a, ()> for Parts<'a, M> {}

#[cfg(test)]
mod tests {
    use ashlar_sim::SimMemory;

    use super::*;

    /// Returns two adjacent regions from page 7 to page 10, whose order is reversed in the front end.
    fn memory() -> GuestMemory<SimMemory> {
        let region = |page: u64, user_address| {
            (Region { guest_address: page << 12, bytes: 8192, user_address, offset: 0 }, SimMemory::new(8192))
        };
        GuestMemory { regions: vec![region(7, 1 << 20), region(9, 0)], ..GuestMemory::default() }
    }

    #[test]
    fn a_transfer_crosses_regions_but_does_not_leave_them() {
        let (memory, mut bytes) = (memory(), [0; 4]);
        memory.write(0x8ffe, &[1, 2, 3, 4]).unwrap();
        memory.read(0x8ffe, &mut bytes).unwrap();
        assert_eq!((bytes, memory.regions[1].1.load(0)), ([1, 2, 3, 4], Ok(0x0403)));
        let read = |address| memory.for_queue().read_obj::<u32>(GuestAddress(address)).ok();
        assert_eq!([0x8ffe, 0xaffd, PRIVATE_ADDRESS].map(read), [Some(0x0403_0201), None, None]);
        for address in [0, 0x6fff, 0xaffd, u64::MAX] {
            assert_eq!(memory.read(address, &mut bytes), Err(MemoryFault), "{address:#x}");
        }
        let translated =
            [(8, 8184), (8, 8185), (u64::MAX, 1)].map(|(at, bytes)| memory.guest_address(at, bytes));
        assert_eq!(translated, [Some(0x9008), None, None]);
    }

    #[test]
    fn exactly_the_written_pages_are_logged() {
        let log = SimMemory::new(2);
        let mut memory = GuestMemory { log: Some(log.clone()), ..memory() };
        memory.write(0x9000, &[1]).unwrap();
        memory.is_logging = true;
        memory.write(0x7fff, &[1; 4097]).unwrap();
        memory.write(0xa000, &[1]).unwrap();
        assert_eq!(log.load(0), Ok(0b101_1000_0000));
        memory.log = Some(SimMemory::new(1));
        assert_eq!(memory.write(0xa000, &[1]), Err(MemoryFault));
    }
}
